//! Defines and renders the metric families.

use std::{
    collections::BTreeMap,
    io::Write as _,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
};

use flate2::{Compression, write::GzEncoder};
use parking_lot::Mutex;
use tripod_net::transport::service::{MethodKind, RpcType};
use tripod_raft::{Distribution, MetricsSnapshot, Status};
use tripod_storage::command::AlarmKind;

use super::{
    calls::{CODES, CallMetrics, LATENCY_BOUNDS_MS},
    components::{audit, disk, maintenance, versions, watches},
    process,
    text::{NANOS_PER_SEC, TextEncoder},
};
use crate::{
    audit::AuditLog,
    centers::member::tiebreaker::Tiebreaker,
    service::{ClientStats, Service},
    version,
};

/// The bucket bound closest to etcd's first apply bucket (0.1 ms).
const APPLY_FIRST_NS: u64 = 80_000;

/// The results of one health check.
#[derive(Clone, Copy, Debug, Default)]
struct CheckCounts {
    successes: u64,
    errors: u64,
    passed_last: bool,
}

/// Health check results across all threads.
#[derive(Debug, Default)]
pub(crate) struct HealthCounts {
    healthy: AtomicU64,
    unhealthy: AtomicU64,
    /// Keyed by probe and check name.
    checks: Mutex<BTreeMap<(&'static str, &'static str), CheckCounts>>,
}

impl HealthCounts {
    /// Records the result of a `/health` request.
    pub(crate) fn record_health(&self, healthy: bool) {
        let counter = if healthy { &self.healthy } else { &self.unhealthy };
        counter.fetch_add(1, Ordering::Relaxed);
    }

    /// Records the result of a `/livez` or `/readyz` check.
    pub(crate) fn record_check(&self, probe: &'static str, check: &'static str, passed: bool) {
        let mut checks = self.checks.lock();
        let counts = checks.entry((probe, check)).or_default();
        counts.successes += u64::from(passed);
        counts.errors += u64::from(!passed);
        counts.passed_last = passed;
    }
}

/// The sources of a member's metrics. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct MetricsSource {
    /// The member's system client.
    pub client: Service,
    /// gRPC calls of all threads.
    pub calls: Arc<CallMetrics>,
    /// Health checks of all threads.
    pub health: Arc<HealthCounts>,
    /// Number of open client connections.
    pub connections: Arc<AtomicUsize>,
    /// Scheduled backups.
    pub backups: crate::backup::Monitor,
    /// The audit log.
    pub audit_log: AuditLog,
    /// The tiebreaker, if there is one.
    pub tiebreaker: Option<Arc<Tiebreaker>>,
}

impl MetricsSource {
    /// Renders all metrics. Blocks on reading `/proc`, and briefly on the state lock.
    #[must_use]
    pub(crate) fn render(&self) -> String {
        let mut text = TextEncoder::default();
        let status = self.client.node().status();
        let raft_metrics = self.client.node().metrics_snapshot();
        let stats = self.client.stats();
        self.server(&mut text, &status, &raft_metrics);
        self.store(&mut text, stats);
        watches(&mut text, stats);
        disk(&mut text, &raft_metrics);
        maintenance(&mut text, self.client.maintenance_metrics());
        super::components::headroom(&mut text, &self.client);
        super::components::quotas(&mut text, &self.client);
        self.peers(&mut text, &status, &raft_metrics);
        self.sites(&mut text);
        super::backups::families(&mut text, self.backups.stats());
        versions(&mut text, self.client.node(), &status);
        self.tripod_specific(&mut text, &status, &raft_metrics, stats);
        super::certificates::families(&mut text, &self.client);
        super::components::encryption(&mut text, self.client.encryption());
        audit(&mut text, &self.audit_log);
        self.grpc(&mut text);
        process::families(&mut text);
        text.finish()
    }

    /// Like [`Self::render`], but compressed with gzip.
    #[must_use]
    pub(crate) fn render_gzip(&self) -> Vec<u8> {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        // Writing to memory does not fail.
        let _ = encoder.write_all(self.render().as_bytes());
        encoder.finish().unwrap_or_default()
    }

    fn server(&self, text: &mut TextEncoder, status: &Status, raft_metrics: &MetricsSnapshot) {
        let counters = self.client.node().metrics();
        let id = format!("{:x}", self.client.identity().member_id);
        let minor = version::ETCD.rsplit_once('.').map_or(version::ETCD, |(minor, _)| minor);
        let mut info = |name, help, label, value: &str| {
            text.family(name, "gauge", help).sample(&[(label, value)], 1);
        };
        info(
            "etcd_cluster_version",
            "Version of the cluster, as a label.",
            "cluster_version",
            minor,
        );
        info(
            "etcd_server_version",
            "etcd version that this server is compatible with, as a label.",
            "server_version",
            version::ETCD,
        );
        info("etcd_server_id", "Member ID in hexadecimal, as a label.", "server_id", &id);
        info("tripod_build_info", "Tripod version, as a label.", "version", version::TRIPOD);
        let leader = self.client.node().live_leader();
        let is_leader = leader == Some(status.node_id);
        text.gauge(
            "etcd_server_has_leader",
            "Whether a live leader is known (1) or not (0).",
            u8::from(leader.is_some()),
        );
        text.gauge(
            "etcd_server_is_leader",
            "Whether this member is the leader.",
            u8::from(is_leader),
        );
        text.gauge(
            "etcd_server_is_learner",
            "Whether this member is a learner.",
            u8::from(status.is_learner),
        );
        text.counter(
            "etcd_server_leader_changes_seen_total",
            "Number of leader changes observed.",
            counters.leader_changes,
        );
        text.gauge(
            "etcd_server_proposals_committed_total",
            "Last log index known to be committed.",
            status.committed_index,
        );
        text.gauge(
            "etcd_server_proposals_applied_total",
            "Last log index applied.",
            status.applied_index,
        );
        text.gauge(
            "etcd_server_proposals_pending",
            "Number of this member's proposals awaiting a result.",
            raft_metrics.proposals_pending,
        );
        text.counter(
            "etcd_server_proposals_failed_total",
            "Number of this member's proposals that failed.",
            counters.proposals_failed,
        );
        text.counter(
            "etcd_server_slow_apply_total",
            "Number of log entries that took longer than --warning-apply-duration to apply.",
            raft_metrics.slow_applies,
        );
        text.counter(
            "etcd_server_slow_read_indexes_total",
            "Number of ReadIndex rounds retried after a failure or timeout.",
            raft_metrics.slow_reads,
        );
        text.counter(
            "etcd_server_read_indexes_failed_total",
            "Number of linearizable read batches that failed.",
            raft_metrics.failed_reads,
        );
        text.gauge(
            "etcd_server_snapshot_apply_in_progress_total",
            "1 while a snapshot from the leader is being installed.",
            u8::from(raft_metrics.installing_snapshot),
        );
        let entry_labels = [("version", "v3"), ("op", "entry"), ("success", "true")];
        text.family(
            "etcd_server_apply_duration_seconds",
            "histogram",
            "Time to apply one log entry, which may batch many requests.",
        )
        .histogram(&entry_labels, &raft_metrics.apply, NANOS_PER_SEC, APPLY_FIRST_NS);
        text.gauge(
            "etcd_server_quota_backend_bytes",
            "Database quota in bytes, or 0 if unlimited.",
            self.client.limits().quota_bytes,
        );
        let health = &self.health;
        text.counter(
            "etcd_server_health_success",
            "Number of successful /health checks.",
            health.healthy.load(Ordering::Relaxed),
        );
        text.counter(
            "etcd_server_health_failures",
            "Number of failed /health checks.",
            health.unhealthy.load(Ordering::Relaxed),
        );
        let checks = health.checks.lock();
        let mut last = text.family(
            "etcd_server_healthcheck",
            "gauge",
            "Whether the last run of a /livez or /readyz check passed.",
        );
        for ((probe, check), counts) in &*checks {
            last.sample(&[("type", probe), ("name", check)], u8::from(counts.passed_last));
        }
        let mut total = text.family(
            "etcd_server_healthchecks_total",
            "counter",
            "Number of /livez and /readyz check runs.",
        );
        for ((probe, check), counts) in &*checks {
            for (status, count) in [("success", counts.successes), ("error", counts.errors)] {
                total.sample(&[("type", probe), ("name", check), ("status", status)], count);
            }
        }
    }

    fn store(&self, text: &mut TextEncoder, stats: ClientStats) {
        // This cannot be denied, because the client has system privileges.
        let status = self.client.status().map(|(_, status)| status).unwrap_or_default();
        let (counts, keys, leases, cached, revision, compacted, auth_revision) = {
            let state = self.client.node().state().read();
            (
                state.counters(),
                state.live_keys_count(),
                state.leases_count(),
                state.cached_bytes(),
                state.revision(),
                state.compact_revision(),
                state.auth_revision(),
            )
        };
        text.gauge(
            "etcd_mvcc_db_total_size_in_bytes",
            "Size of the database on disk in bytes.",
            status.db_size_bytes,
        );
        text.gauge(
            "etcd_mvcc_db_total_size_in_use_in_bytes",
            "Size of live and historical data in bytes.",
            status.db_size_in_use_bytes,
        );
        text.counter(
            "etcd_mvcc_put_total",
            "Number of puts applied, including those in transactions.",
            counts.puts,
        );
        text.counter(
            "etcd_mvcc_delete_total",
            "Number of deletes applied, including those from transactions and lease \
             revocations.",
            counts.deletes,
        );
        text.counter(
            "etcd_mvcc_range_total",
            "Number of range operations served.",
            counts.ranges + stats.ranges,
        );
        text.counter(
            "etcd_mvcc_txn_total",
            "Number of multi-operation commands applied.",
            counts.txns,
        );
        text.counter(
            "etcd_debugging_mvcc_total_put_size_in_bytes",
            "Total size of the keys and values written by puts.",
            counts.put_bytes,
        );
        text.gauge("etcd_debugging_mvcc_keys_total", "Number of live keys.", keys);
        text.gauge("etcd_debugging_mvcc_current_revision", "Revision of the store.", revision);
        text.gauge(
            "etcd_debugging_mvcc_compact_revision",
            "Revision of the last compaction, or -1 if there was none.",
            compacted,
        );
        text.gauge("etcd_debugging_auth_revision", "Revision of users and roles.", auth_revision);
        text.counter(
            "etcd_debugging_lease_granted_total",
            "Leases granted.",
            counts.leases_granted,
        );
        text.counter(
            "etcd_debugging_lease_revoked_total",
            "Leases revoked, including by expiry.",
            counts.leases_revoked,
        );
        text.counter(
            "etcd_debugging_lease_renewed_total",
            "Leases renewed by this member as the leader.",
            self.client.lease_renewals(),
        );
        text.counter(
            "etcd_debugging_server_lease_expired_total",
            "Leases that expired.",
            counts.leases_expired,
        );
        text.gauge("tripod_leases", "Current number of leases.", leases);
        text.gauge(
            "tripod_cached_bytes",
            "Bytes of current keys and values held in memory.",
            cached,
        );
        let mut alarms = text.family("tripod_alarms", "gauge", "Members that raised this alarm.");
        for (name, kind) in [
            ("NOSPACE", AlarmKind::NoSpace),
            ("CORRUPT", AlarmKind::Corrupt),
            ("REMOTE", AlarmKind::Remote),
            ("PROMOTED", AlarmKind::Promoted),
            ("BACKUP", AlarmKind::Backup),
            ("MIGRATING", AlarmKind::Migrating),
            ("ALONE", AlarmKind::Alone),
            ("TIEBREAKER", AlarmKind::Tiebreaker),
        ] {
            let raised = status.alarms.iter().filter(|(_, alarm)| *alarm == kind).count();
            alarms.sample(&[("type", name)], raised);
        }
    }

    fn peers(&self, text: &mut TextEncoder, status: &Status, raft_metrics: &MetricsSnapshot) {
        let local_id = format!("{:x}", status.node_id);
        let peers: Vec<_> = raft_metrics.peers.iter().map(|p| (format!("{:x}", p.id), p)).collect();
        let mut family =
            text.family("etcd_network_peer_sent_bytes_total", "counter", "Bytes sent to a peer.");
        for (id, peer) in &peers {
            family.sample(&[("To", id)], peer.sent_bytes);
        }
        let mut family = text.family(
            "etcd_network_peer_received_bytes_total",
            "counter",
            "Bytes received from a peer.",
        );
        for (id, peer) in &peers {
            family.sample(&[("From", id)], peer.received_bytes);
        }
        let mut family = text.family(
            "etcd_network_peer_sent_failures_total",
            "counter",
            "Failed requests to a peer, including connection attempts.",
        );
        for (id, peer) in &peers {
            family.sample(&[("To", id)], peer.send_failures);
        }
        let mut family = text.family(
            "etcd_network_active_peers",
            "gauge",
            "Whether the peer responded to the last probe.",
        );
        for (id, peer) in &peers {
            family.sample(&[("Local", &local_id), ("Remote", id)], u8::from(peer.reachable));
        }
        let mut family = text.family(
            "etcd_network_known_peers",
            "gauge",
            "1 for each member, including this one.",
        );
        for id in status.members.keys() {
            family.sample(&[("Local", &local_id), ("Remote", &format!("{id:x}"))], 1);
        }
        let mut family = text.family(
            "etcd_network_peer_round_trip_time_seconds",
            "histogram",
            "Probe round-trip time, including queuing on the peer's consensus thread.",
        );
        for (id, peer) in &peers {
            family.histogram(&[("To", id)], &peer.round_trip, NANOS_PER_SEC, 0);
        }
    }

    fn tripod_specific(
        &self,
        text: &mut TextEncoder,
        status: &Status,
        raft_metrics: &MetricsSnapshot,
        stats: ClientStats,
    ) {
        let counters = self.client.node().metrics();
        text.gauge("tripod_raft_term", "Raft term.", status.term);
        let mut members = text.family("tripod_members", "gauge", "Members by role.");
        let learners = status.members.values().filter(|member| member.is_learner).count();
        members.sample(&[("role", "voter")], status.members.len() - learners);
        members.sample(&[("role", "learner")], learners);
        text.counter(
            "tripod_proposals_total",
            "Proposals submitted by this member.",
            counters.proposals,
        );
        text.counter(
            "tripod_forwarded_batches_total",
            "Batches of proposals sent to the leader.",
            counters.forwarded,
        );
        let sizes = &raft_metrics.batch_commands;
        text.family("tripod_batch_commands", "histogram", "Proposals per batch on this member.")
            .histogram(&[], sizes, 1.0, 0);
        text.seconds(
            "tripod_commit_seconds",
            "Time for the leader to replicate, commit and apply one batch.",
            &raft_metrics.commit,
            0,
        );
        text.seconds(
            "tripod_apply_seconds",
            "Time to apply one log entry.",
            &raft_metrics.apply,
            0,
        );
        text.seconds(
            "tripod_wal_sync_seconds",
            "WAL sync latency, with finer buckets than etcd's.",
            &raft_metrics.wal_sync,
            0,
        );
        text.seconds(
            "tripod_engine_sync_seconds",
            "Storage engine sync latency.",
            &raft_metrics.engine_sync,
            0,
        );
        text.gauge("tripod_wal_size_bytes", "Size of the WAL on disk in bytes.", status.log_bytes);
        text.gauge(
            "tripod_flush_pending_bytes",
            "Bytes applied but not yet flushed to the engine.",
            raft_metrics.flush_pending_bytes,
        );
        text.gauge(
            "tripod_flush_lag_entries",
            "Log entries applied but not yet durable in the engine.",
            raft_metrics.flush_lag_entries,
        );
        text.counter(
            "tripod_read_index_reads_total",
            "Linearizable reads that waited for a ReadIndex round.",
            counters.reads,
        );
        text.counter(
            "tripod_read_index_rounds_total",
            "ReadIndex rounds. Each serves all pending reads.",
            counters.read_rounds,
        );
        text.counter(
            "tripod_sole_voter_reads_total",
            "Linearizable reads served by a sole voter without a ReadIndex round.",
            raft_metrics.sole_voter_reads,
        );
        text.counter(
            "tripod_snapshots_sent_total",
            "Snapshots sent to other members.",
            counters.snapshots_sent,
        );
        text.counter(
            "tripod_snapshots_received_total",
            "Snapshots installed from a leader.",
            counters.snapshots_received,
        );
        text.counter(
            "tripod_peers_refused_total",
            "Peer connections rejected or closed because of an error.",
            counters.peers_rejected,
        );
        text.gauge(
            "tripod_watch_lag_revisions",
            "Revisions not yet dispatched to watchers by the slowest thread.",
            stats.watch.lag,
        );
        text.gauge(
            "tripod_client_connections",
            "Number of open client connections.",
            self.connections.load(Ordering::Relaxed),
        );
    }

    fn grpc(&self, text: &mut TextEncoder) {
        let mut family = text.family(
            "etcd_server_client_requests_total",
            "counter",
            "Calls started, by etcd client library version.",
        );
        for (kind, minor, calls) in self.calls.read_clients() {
            let kind = if kind == MethodKind::Unary { "unary" } else { "stream" };
            let version = minor.map_or_else(|| "unknown".to_owned(), |minor| format!("3.{minor}"));
            family.sample(&[("type", kind), ("client_api_version", &version)], calls);
        }
        let totals = self.calls.read();
        let labels: Vec<[(&str, &str); 3]> = totals
            .iter()
            .map(|(method, _)| {
                let grpc_type = match method.rpc_type {
                    RpcType::Unary => "unary",
                    RpcType::ClientStream => "client_stream",
                    RpcType::ServerStream => "server_stream",
                    RpcType::BidiStream => "bidi_stream",
                };
                [
                    ("grpc_method", &*method.name),
                    ("grpc_service", &*method.service),
                    ("grpc_type", grpc_type),
                ]
            })
            .collect();
        let per_method = || labels.iter().zip(totals.iter().map(|(_, totals)| totals));
        let sum = |count: fn(&super::calls::Totals) -> u64| {
            per_method().map(|(_, t)| count(t)).sum::<u64>()
        };
        text.counter(
            "etcd_network_client_grpc_received_bytes_total",
            "Message bytes received from gRPC and JSON gateway clients.",
            sum(|t| t.bytes_received),
        );
        text.counter(
            "etcd_network_client_grpc_sent_bytes_total",
            "Message bytes sent to gRPC and JSON gateway clients.",
            sum(|t| t.bytes_sent),
        );
        let mut family = text.family("grpc_server_started_total", "counter", "Calls started.");
        per_method().for_each(|(labels, totals)| family.sample(labels, totals.started));
        let mut family =
            text.family("grpc_server_msg_received_total", "counter", "Messages received.");
        per_method().for_each(|(labels, totals)| family.sample(labels, totals.messages_received));
        let mut family = text.family("grpc_server_msg_sent_total", "counter", "Messages sent.");
        per_method().for_each(|(labels, totals)| family.sample(labels, totals.messages_sent));
        let mut family =
            text.family("grpc_server_handled_total", "counter", "Calls completed, by status code.");
        for ([method, service, grpc_type], totals) in per_method() {
            for (code, count) in CODES.iter().zip(totals.handled) {
                family.sample(&[("grpc_code", code), *method, *service, *grpc_type], count);
            }
        }
        if !self.calls.is_timed() {
            return;
        }
        let mut family =
            text.family("grpc_server_handling_seconds", "histogram", "Duration of calls.");
        for (labels, totals) in per_method() {
            let buckets = LATENCY_BOUNDS_MS.iter().map(|ms| ms * 1_000_000);
            let distribution = Distribution {
                buckets: buckets.zip(totals.latencies).collect(),
                overflow: totals.latencies[LATENCY_BOUNDS_MS.len()],
                sum: totals.latency_sum_ns,
            };
            family.histogram(labels, &distribution, NANOS_PER_SEC, 0);
        }
    }
}
