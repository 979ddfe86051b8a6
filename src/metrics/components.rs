//! Metric families for watches, disk I/O and maintenance operations.

use std::sync::atomic::Ordering;

use tripod_common::fs::free_bytes;
use tripod_raft::{MetricsSnapshot, RaftNode, Status};
use tripod_storage::{quota::Quota, version::FORMAT_VERSION_MAX};

use super::text::TextEncoder;
use crate::{
    audit::AuditLog,
    service::{ClientStats, MaintenanceMetrics, Service},
};

/// First bucket bound of etcd's disk latency histograms.
const DISK_FIRST_NS: u64 = 1_000_000;

pub(super) fn watches(text: &mut TextEncoder, stats: ClientStats) {
    let watch = stats.watch;
    text.gauge("etcd_debugging_mvcc_watch_stream_total", "Open watch streams.", watch.streams);
    text.gauge("etcd_debugging_mvcc_watcher_total", "Active watchers.", watch.watchers);
    text.gauge(
        "etcd_debugging_mvcc_slow_watcher_total",
        "Watchers that are catching up from history.",
        watch.unsynced,
    );
    text.counter("etcd_debugging_mvcc_events_total", "Events sent to watchers.", watch.sent);
    text.gauge(
        "etcd_debugging_mvcc_pending_events_total",
        "Events queued for delivery to watch streams.",
        watch.pending,
    );
}

/// Renders the counts of the audit log under kube-apiserver's names.
pub(super) fn audit(text: &mut TextEncoder, log: &AuditLog) {
    let (events, dropped) = log.counts().map_or((0, 0), |counts| (counts.events, counts.dropped));
    text.counter("apiserver_audit_event_total", "Audit events generated.", events);
    text.counter("apiserver_audit_error_total", "Audit events that were not written.", dropped);
}

pub(super) fn disk(text: &mut TextEncoder, raft_metrics: &MetricsSnapshot) {
    text.seconds(
        "etcd_disk_wal_fsync_duration_seconds",
        "WAL sync latency.",
        &raft_metrics.wal_sync,
        DISK_FIRST_NS,
    );
    text.seconds(
        "etcd_disk_backend_commit_duration_seconds",
        "Time to commit a batch to the engine, including any sync.",
        &raft_metrics.engine_commit,
        DISK_FIRST_NS,
    );
    text.counter(
        "etcd_disk_wal_write_bytes_total",
        "Entry bytes written to the WAL, excluding record headers.",
        raft_metrics.wal_bytes,
    );
}

pub(super) fn maintenance(text: &mut TextEncoder, metrics: &MaintenanceMetrics) {
    let help = "Requests to this member that the quota or a size limit rejected.";
    let mut family = text.family("tripod_limit_rejections_total", "counter", help);
    metrics.rejections.read().for_each(|(limit, count)| family.sample(&[("limit", limit)], count));
    for (name, help, histogram) in [
        ("etcd_mvcc_hash_duration_seconds", "Duration of Hash calls.", &metrics.hash),
        (
            "etcd_mvcc_hash_rev_duration_seconds",
            "Duration of HashKV calls.",
            &metrics.hash_revision,
        ),
        (
            "etcd_disk_backend_snapshot_duration_seconds",
            "Time to write the file for a Snapshot call.",
            &metrics.snapshot,
        ),
        (
            "etcd_disk_backend_defrag_duration_seconds",
            "Duration of online defragmentations.",
            &metrics.defragment,
        ),
    ] {
        text.seconds(name, help, &histogram.read(), 0);
    }
    text.gauge(
        "etcd_disk_defrag_inflight",
        "Defragmentations in progress.",
        metrics.defragmenting.load(Ordering::Relaxed),
    );
    text.counter(
        "etcd_server_learner_promote_successes",
        "Learners promoted at the request of this member's clients.",
        metrics.promotions.load(Ordering::Relaxed),
    );
}

/// Renders what is left before the member rejects requests or stops.
pub(super) fn headroom(text: &mut TextEncoder, client: &Service) {
    let node = client.node();
    let help = "Percentage of a limit that is in use, rounded down.";
    let mut family = text.family("tripod_limit_used_percent", "gauge", help);
    for (limit, percent) in client.usage().percentages(node) {
        family.sample(&[("limit", limit)], percent);
    }
    let help = "Free space for the store or the log, whichever has less.";
    let mut family = text.family("tripod_disk_free_bytes", "gauge", help);
    if let Some(bytes) = free_bytes(&[node.config().data_dir.clone(), node.config().wal_dir()]) {
        family.sample(&[], bytes);
    }
}

/// Renders the limits and usage of each quota.
pub(super) fn quotas(text: &mut TextEncoder, client: &Service) {
    let quotas = client.node().state().read().quotas();
    let mut rows = Vec::new();
    for (quota, usage) in &quotas {
        match quota {
            Quota::Prefix { prefix, bytes_max, keys_max } => {
                let prefix = prefix.escape_ascii().to_string();
                rows.push(("prefix", prefix.clone(), "bytes", *bytes_max, usage.bytes));
                rows.push(("prefix", prefix, "keys", *keys_max, usage.keys));
            }
            Quota::User { name, requests_per_s_max: max } => {
                let used = client.used_requests_per_s(name).into();
                rows.push(("user", name.clone(), "requests_per_second", (*max).into(), used));
            }
        }
    }
    let mut family = text.family("tripod_quota_limit", "gauge", "Limit of a prefix or user.");
    for (kind, subject, resource, max, _) in rows.iter().filter(|row| row.3 > 0) {
        family.sample(&[(kind, subject), ("resource", resource)], max);
    }
    let mut family = text.family("tripod_quota_used", "gauge", "Usage of a quota.");
    for (kind, subject, resource, _, used) in &rows {
        family.sample(&[(kind, subject), ("resource", resource)], used);
    }
}

/// Renders the state of encryption at rest.
pub(super) fn encryption(text: &mut TextEncoder, state: &crate::encryption::Encryption) {
    let summary = state.summary();
    let help = "Whether Secrets and private keys are encrypted when they are written.";
    text.gauge("tripod_encryption_enabled", help, u8::from(summary.is_enabled));
    let help = "Whether the encryption key file is unreadable or lacks a key that is in use.";
    text.gauge("tripod_encryption_key_error", help, u8::from(summary.has_key_error));
    let help = "Whether the newest key in the encryption key file is not the write key yet.";
    text.gauge("tripod_encryption_key_pending", help, u8::from(summary.is_pending));
    let help = "Secrets and private keys, by how they are stored.";
    let mut family = text.family("tripod_encryption_values", "gauge", help);
    for (state, count) in [
        ("current", summary.current),
        ("old_key", summary.old_key),
        ("plaintext", summary.plaintext),
        ("unreadable", summary.unreadable),
    ] {
        family.sample(&[("state", state)], count);
    }
}

/// Renders the cluster version and the format version of each member that is known.
pub(super) fn versions(text: &mut TextEncoder, node: &RaftNode, status: &Status) {
    let help = "Highest format version that members may use.";
    text.gauge("tripod_cluster_version", help, node.cluster_version());
    let help = "Highest format version that this build supports, whatever the configured limit.";
    text.gauge("tripod_build_format_version", help, FORMAT_VERSION_MAX);
    let help = "Highest format version that the member supports and its configuration allows.";
    let mut family = text.family("tripod_member_format_version", "gauge", help);
    for id in status.members.keys() {
        if let Some(version) = node.member_version(*id) {
            family.sample(&[("member_id", &format!("{id:x}"))], version);
        }
    }
}
