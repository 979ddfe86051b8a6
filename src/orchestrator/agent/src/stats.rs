//! Samples the resource usage of the node and its containers, and reports it to the members.
//!
//! Container statistics come from the runtime, so they do not depend on the cgroup version. Those
//! of the node come from `/proc`.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
    time::Duration,
};

use tokio::{
    io::{AsyncWrite, AsyncWriteExt as _},
    sync::watch,
    time::{Instant, MissedTickBehavior, interval},
};
use tripod_kube_api::usage::{REPORT_BYTES_MAX, REPORT_INTERVAL, Usage, UsageReport};

use crate::{
    cri::{CriClient, CriError, proto},
    node::{meminfo_bytes, read_trimmed},
    pod::POD_UID_LABEL,
};

/// The unit of `/proc/stat`, which is the same on all supported architectures.
const TICK_NS: u64 = 10_000_000;

/// The counters of one container at one time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ContainerSample {
    pub(crate) pod_uid: String,
    pub(crate) name: String,
    /// CPU time since the start, or `None` if the container is not running.
    pub(crate) cpu_total_ns: Option<u64>,
    pub(crate) memory_bytes: u64,
    /// Size and inode count of the writable layer, which the runtime measures about every 10 s.
    pub(crate) layer_bytes: u64,
    pub(crate) layer_inodes: u64,
}

/// Returns the counters of all containers, by container ID.
pub(crate) async fn sample_containers(
    runtime: &CriClient,
) -> Result<BTreeMap<String, ContainerSample>, CriError> {
    let response = runtime.list_container_stats(proto::ListContainerStatsRequest {}).await?;
    let value = |number: Option<proto::UInt64Value>| number.map(|number| number.value);
    let convert = |stats: proto::ContainerStats| {
        let (mut attributes, layer) = (stats.attributes?, stats.writable_layer.unwrap_or_default());
        let sample = ContainerSample {
            pod_uid: attributes.labels.remove(POD_UID_LABEL)?,
            name: attributes.metadata?.name,
            cpu_total_ns: stats.cpu.and_then(|cpu| value(cpu.usage_core_nano_seconds)),
            memory_bytes: stats.memory.and_then(|used| value(used.working_set_bytes)).unwrap_or(0),
            layer_bytes: value(layer.used_bytes).unwrap_or(0),
            layer_inodes: value(layer.inodes_used).unwrap_or(0),
        };
        Some((attributes.id, sample))
    };
    Ok(response.stats.into_iter().filter_map(convert).collect())
}

/// The counters of the node and its containers at one time.
#[derive(Debug, Default)]
struct Sample {
    cpu_total_ns: u64,
    memory_bytes: u64,
    containers: BTreeMap<String, ContainerSample>,
}

/// Returns the time that all cores have spent running code, given the text of `/proc/stat`.
fn busy_ns(stat: &str) -> u64 {
    // The columns are user, nice, system, idle, iowait, irq and softirq.
    let columns = stat.split_whitespace().skip(1).take(7).enumerate();
    let busy = columns.filter(|(index, _)| ![3, 4].contains(index));
    busy.filter_map(|(_, ticks)| ticks.parse::<u64>().ok()).sum::<u64>().saturating_mul(TICK_NS)
}

/// Returns the node's CPU time in nanoseconds, and the bytes of memory that it uses.
pub(crate) fn sample_node() -> (u64, u64) {
    let [total, available] = meminfo_bytes(["MemTotal", "MemAvailable"]);
    (busy_ns(&read_trimmed("/proc/stat")), total.saturating_sub(available))
}

/// Computes the usage between two samples that are `window` apart.
fn build_report(old: &Sample, new: &Sample, window: Duration, timestamp_s: u32) -> UsageReport {
    let usage = |old_ns: u64, cpu_total_ns: u64, memory_bytes| {
        let used = u128::from(cpu_total_ns.saturating_sub(old_ns));
        let rate = used * 1_000_000_000 / window.as_nanos().max(1);
        Usage { cpu_total_ns, cpu_nanocores: rate.try_into().unwrap_or(u64::MAX), memory_bytes }
    };
    let mut report = UsageReport {
        timestamp_s,
        window_ms: window.as_millis().try_into().unwrap_or(u32::MAX),
        node: usage(old.cpu_total_ns, new.cpu_total_ns, new.memory_bytes),
        pods: BTreeMap::new(),
    };
    // A partial sum would make a pod look idle to an autoscaler.
    let mut incomplete = BTreeSet::new();
    for (id, container) in &new.containers {
        let Some(total_ns) = container.cpu_total_ns else { continue };
        match old.containers.get(id).and_then(|old| old.cpu_total_ns) {
            Some(old_ns) => {
                let pod = report.pods.entry(container.pod_uid.clone()).or_default();
                pod.insert(container.name.clone(), usage(old_ns, total_ns, container.memory_bytes));
            }
            None => _ = incomplete.insert(&container.pod_uid),
        }
    }
    report.pods.retain(|uid, _| !incomplete.contains(uid));
    report
}

/// Encodes a report as a line. Drops the pods with the most containers until it fits.
fn encode(mut report: UsageReport) -> Vec<u8> {
    loop {
        let mut line = serde_json::to_vec(&report).expect("a report has only string keys");
        line.push(b'\n');
        let largest = report.pods.iter().max_by_key(|(_, containers)| containers.len());
        let Some((uid, _)) = largest.filter(|_| line.len() > REPORT_BYTES_MAX) else { return line };
        let uid = uid.clone();
        tracing::warn!(uid, "too many containers on this node; reporting no usage for a pod");
        report.pods.remove(&uid);
    }
}

/// Publishes the latest encoded usage report. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct UsageReporter(watch::Sender<Arc<Vec<u8>>>);

impl UsageReporter {
    /// Takes a sample in every report interval. Never returns.
    pub(crate) async fn run(&self, runtime: &CriClient) {
        let mut ticker = interval(REPORT_INTERVAL);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut previous: Option<(Instant, Sample)> = None;
        loop {
            ticker.tick().await;
            let containers = sample_containers(runtime).await.unwrap_or_else(|error| {
                tracing::debug!(%error, "failed to get container statistics");
                BTreeMap::new()
            });
            let (cpu_total_ns, memory_bytes) = sample_node();
            let sample = Sample { cpu_total_ns, memory_bytes, containers };
            let now = Instant::now();
            if let Some((then, old)) = &previous {
                let timestamp_s = crate::client::now().try_into().unwrap_or(0);
                let report = build_report(old, &sample, now - *then, timestamp_s);
                self.0.send_replace(Arc::new(encode(report)));
            }
            previous = Some((now, sample));
        }
    }

    /// Writes the latest report and then each new one, until a write fails. A slow member misses
    /// reports instead of queueing them.
    pub(crate) async fn send(&self, mut tunnel: impl AsyncWrite + Unpin) -> io::Result<()> {
        let mut reports = self.0.subscribe();
        loop {
            let line = Arc::clone(&reports.borrow_and_update());
            tunnel.write_all(&line).await?;
            tunnel.flush().await?;
            reports.changed().await.map_err(io::Error::other)?;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each container is an ID, a pod UID and its CPU time.
    fn sample(cpu_total_ns: u64, containers: &[(&str, &str, Option<u64>)]) -> Sample {
        let container = |&(id, uid, cpu_total_ns): &(&str, &str, Option<u64>)| {
            let (pod_uid, name) = (uid.to_owned(), id.to_owned());
            (name.clone(), ContainerSample { pod_uid, name, cpu_total_ns, ..Default::default() })
        };
        Sample {
            cpu_total_ns,
            memory_bytes: 7,
            containers: containers.iter().map(container).collect(),
        }
    }

    #[test]
    fn reports_rates_only_for_pods_with_two_samples_of_each_running_container() {
        let old = sample(100, &[("a", "steady", Some(1000)), ("b", "restarted", Some(1))]);
        let new = sample(
            500,
            &[
                ("a", "steady", Some(3000)),
                ("exited", "steady", None),
                ("b", "restarted", Some(2)),
                ("c", "restarted", Some(9)),
            ],
        );
        let report = build_report(&old, &new, Duration::from_secs(4), 1);
        assert_eq!(report.node, Usage { cpu_total_ns: 500, cpu_nanocores: 100, memory_bytes: 7 });
        let a = Usage { cpu_total_ns: 3000, cpu_nanocores: 500, memory_bytes: 0 };
        assert_eq!(report.pods, [("steady".to_owned(), [("a".to_owned(), a)].into())].into());
    }

    #[test]
    fn idle_and_stolen_time_is_not_usage() {
        assert_eq!(busy_ns("cpu  1 2 3 900 900 4 5 900 0 0\ncpu0 1 1 1"), 15 * TICK_NS);
    }

    #[test]
    fn oversized_pod_does_not_displace_the_others() {
        let pod = |count: u32| (0..count).map(|n| (n.to_string(), Usage::default())).collect();
        let pods = [("huge".to_owned(), pod(10_000)), ("small".to_owned(), pod(2))].into();
        let line = encode(UsageReport { pods, ..UsageReport::default() });
        let report: UsageReport = serde_json::from_slice(&line).unwrap();
        assert_eq!(report.pods.keys().collect::<Vec<_>>(), ["small"]);
    }
}
