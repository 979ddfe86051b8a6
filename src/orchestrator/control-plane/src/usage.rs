//! The latest resource usage of every node, in this member's memory only.
//!
//! Each agent reports to all members, and each member asks the kubelets, so any member can serve the metrics API, and a new leader can
//! autoscale at once.
//!
//! Invariants:
//! - a node has at most one report, of bounded size;
//! - a pod's usage is taken only from the node that it is bound to;
//! - a report is ignored 30 s after it was received, whatever the node's clock says.

use std::{collections::HashMap, sync::Arc};

use parking_lot::RwLock;
use serde::Deserialize;
use tripod_kube_api::usage::{PodUsage, Usage, UsageReport};

use crate::object::Object;

/// Age in seconds at which a report is ignored.
const REPORT_TTL_S: u64 = 30;
/// The time over which a kubelet averages CPU usage.
const KUBELET_WINDOW_MS: u32 = 10_000;

/// The usage reports by node, each with the Unix second of its receipt. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct UsageStore(Arc<RwLock<HashMap<String, Received>>>);

#[derive(Debug)]
struct Received {
    at: i64,
    report: Arc<UsageReport>,
}

impl Received {
    fn is_fresh(&self, now: i64) -> bool {
        now.abs_diff(self.at) < REPORT_TTL_S
    }
}

/// The usage of one pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PodSample {
    /// The end of the window on the node's clock, in Unix seconds.
    pub(crate) timestamp_s: u32,
    pub(crate) window_ms: u32,
    pub(crate) containers: PodUsage,
}

/// The parts of a kubelet's `/stats/summary` that are used.
#[derive(Deserialize)]
struct Summary {
    node: Stats,
    #[serde(default)]
    pods: Vec<PodStats>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct PodStats {
    pod_ref: PodReference,
    #[serde(default)]
    containers: Vec<Stats>,
}

#[derive(Deserialize)]
struct PodReference {
    uid: String,
}

#[derive(Deserialize)]
struct Stats {
    #[serde(default)]
    name: String,
    cpu: Option<Figures>,
    memory: Option<Figures>,
}

#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Figures {
    usage_core_nano_seconds: Option<u64>,
    usage_nano_cores: Option<u64>,
    working_set_bytes: Option<u64>,
}

impl Stats {
    /// Returns `None` until the kubelet has taken two samples.
    fn usage(&self) -> Option<Usage> {
        Some(Usage {
            cpu_total_ns: self.cpu?.usage_core_nano_seconds?,
            cpu_nanocores: self.cpu?.usage_nano_cores?,
            memory_bytes: self.memory?.working_set_bytes?,
        })
    }
}

impl UsageStore {
    /// Replaces a node's report with the JSON in `line`, unless that is invalid.
    pub(crate) fn insert(&self, node: &str, line: &[u8], now: i64) {
        match serde_json::from_slice(line) {
            Ok(report) => {
                let received = Received { at: now, report: Arc::new(report) };
                self.0.write().insert(node.to_owned(), received);
            }
            Err(error) => tracing::debug!(%error, node, "failed to decode usage report"),
        }
    }

    /// Likewise, with a kubelet's `/stats/summary`.
    pub(crate) fn insert_summary(&self, node: &str, json: &[u8], now: i64) {
        let Summary { node: total, pods } = match serde_json::from_slice(json) {
            Ok(summary) => summary,
            Err(error) => return tracing::debug!(%error, node, "failed to decode usage summary"),
        };
        let Some(total) = total.usage() else { return };
        let pod = |PodStats { pod_ref, containers }| {
            let container = |stats: Stats| Some((stats.name.clone(), stats.usage()?));
            let usage: PodUsage = containers.into_iter().map(container).collect::<Option<_>>()?;
            (!usage.is_empty()).then_some((pod_ref.uid, usage))
        };
        let (timestamp_s, pods) =
            (u32::try_from(now).unwrap_or(0), pods.into_iter().filter_map(pod).collect());
        let report = UsageReport { timestamp_s, window_ms: KUBELET_WINDOW_MS, node: total, pods };
        self.0.write().insert(node.to_owned(), Received { at: now, report: Arc::new(report) });
    }

    /// Frees the reports that have expired.
    pub(crate) fn prune(&self, now: i64) {
        self.0.write().retain(|_, received| received.is_fresh(now));
    }

    /// Returns a node's report, unless it has expired.
    pub(crate) fn node(&self, name: &str, now: i64) -> Option<Arc<UsageReport>> {
        let reports = self.0.read();
        Some(Arc::clone(&reports.get(name).filter(|received| received.is_fresh(now))?.report))
    }

    /// Returns the usage of a pod that has not finished.
    pub(crate) fn pod(&self, pod: &Object, now: i64) -> Option<PodSample> {
        let report = self.node(&pod.pod().node, now).filter(|_| !pod.pod().phase.is_terminal())?;
        let containers = report.pods.get(&*pod.uid)?.clone();
        Some(PodSample { timestamp_s: report.timestamp_s, window_ms: report.window_ms, containers })
    }
}
