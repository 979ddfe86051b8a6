//! The CPU and memory usage that an agent reports to the members. It is never stored.
//!
//! A report is one JSON line on the agent's tunnel.

use std::{collections::BTreeMap, time::Duration};

use serde::{Deserialize, Serialize};

/// Interval between reports.
pub const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum length of an encoded report, including its newline. Enough for about 1,500 containers.
pub const REPORT_BYTES_MAX: usize = 256 << 10;

/// The resource usage of a node or a container.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// CPU time since the start, in nanoseconds.
    pub cpu_total_ns: u64,
    /// Average CPU usage during the report's window, in billionths of a core.
    pub cpu_nanocores: u64,
    /// The working set in bytes.
    pub memory_bytes: u64,
}

impl std::iter::Sum for Usage {
    /// Saturates on overflow.
    fn sum<I: Iterator<Item = Self>>(parts: I) -> Self {
        parts.fold(Self::default(), |sum, part| Self {
            cpu_total_ns: sum.cpu_total_ns.saturating_add(part.cpu_total_ns),
            cpu_nanocores: sum.cpu_nanocores.saturating_add(part.cpu_nanocores),
            memory_bytes: sum.memory_bytes.saturating_add(part.memory_bytes),
        })
    }
}

/// The usage of a pod's running containers, by container name.
pub type PodUsage = BTreeMap<String, Usage>;

/// The usage of one node and its pods.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageReport {
    /// The end of the window on the node's clock, in Unix seconds.
    pub timestamp_s: u32,
    /// The length of the window in milliseconds.
    pub window_ms: u32,
    /// The usage of the whole machine.
    pub node: Usage,
    /// The pods whose running containers all ran throughout the window, by UID.
    pub pods: BTreeMap<String, PodUsage>,
}

/// What the `kubeletVersion` of a node with an agent contains.
pub const AGENT_VERSION_MARK: &str = "-tripod.";

/// Returns the content type of the document that an agent serves at a `path` of the kubelet's API.
#[must_use]
pub fn metrics_content_type(path: &str) -> Option<&'static str> {
    match path {
        "/metrics" | "/metrics/cadvisor" => Some("text/plain; version=0.0.4; charset=utf-8"),
        "/stats/summary" => Some("application/json"),
        _ => None,
    }
}
