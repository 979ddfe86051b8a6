//! Timeouts and limits of a member.

use std::{path::PathBuf, sync::Arc, time::Duration};

use tripod_storage::version::{FORMAT_VERSION_MAX, FormatVersion};

use crate::{
    Error,
    platform::{Platform, SystemPlatform},
    types::NodeId,
};

/// Headroom above etcd's request size limit for the command envelope, such as the user name.
const ENVELOPE_BYTES: usize = 64 << 10;

/// The largest request that can be allowed, which is also the most that etcd recommends. Its batch,
/// and a snapshot chunk with two such values, each fit in a frame of every format version.
pub const REQUEST_BYTES_LIMIT: usize = 10 << 20;

/// Raft configuration of a member. Names and defaults follow etcd where possible.
#[derive(Clone, Debug)]
pub struct Config {
    /// This member's ID. Must not be the ID of a removed member.
    pub node_id: NodeId,
    /// The cluster ID. Peers with a different one are rejected.
    pub cluster_id: u64,
    /// Directory for the write-ahead log and incoming snapshots.
    pub data_dir: PathBuf,
    /// Directory for the write-ahead log, if it is not inside `data_dir`.
    pub wal_dir: Option<PathBuf>,
    /// Advertised peer URLs. Peers fall back to them if the membership's URLs fail, so a member
    /// that has moved keeps serving until the membership is updated.
    pub peer_urls: Vec<String>,
    /// URLs on the hosts of all intended members. While this member has no leader, its membership
    /// may be outdated, so it admits an unknown peer whose certificate is valid for one of them.
    pub expected_urls: Vec<String>,
    /// If set, the leader grants a [`JoinRequest`](crate::JoinRequest) that comes with this token.
    pub join_token: Option<u64>,
    /// Until a joining member has a membership, it admits only the certificates of these URLs' hosts,
    /// or any if there are none.
    pub join_urls: Vec<String>,
    /// Time between leader heartbeats, in milliseconds. Set it near the longest round trip
    /// between members.
    pub heartbeat_interval_ms: u64,
    /// Time without a heartbeat before a follower campaigns, in milliseconds. Must be at least five
    /// heartbeat intervals. Writes resume about 1 to 1.4 election timeouts after the leader fails.
    pub election_timeout_ms: u64,
    /// Enables PreVote, which keeps a partitioned member from disrupting a healthy leader.
    pub pre_vote: bool,
    /// Number of log entries between attempts to purge the log.
    pub snapshot_count: u64,
    /// Number of entries retained before the durable state, for slow followers. Fewer remain
    /// if they exceed 2 to 16 segments, depending on the size of the store.
    pub snapshot_catchup_entries: u64,
    /// Maximum request size in bytes.
    pub request_bytes_max: usize,
    /// Bytes of recent log entries kept in memory for replication.
    pub log_cache_bytes: usize,
    /// Size of one segment file of the write-ahead log.
    pub wal_segment_bytes: u64,
    /// State machine limits.
    pub state: tripod_storage::apply::Options,
    /// Bytes of applied but unflushed changes that trigger a flush.
    pub flush_bytes: u64,
    /// Bytes of applied but unflushed changes at which proposals block.
    pub flush_bytes_max: u64,
    /// Maximum time before a change is flushed to the engine, in milliseconds.
    pub flush_interval_ms: u64,
    /// Maximum time before flushed data is synced, in milliseconds. The log is purged only after an
    /// engine sync; the durability of acknowledged writes does not depend on it.
    pub engine_sync_interval_ms: u64,
    /// Number of keys pruned per compaction step. Each step blocks apply.
    pub compact_keys: usize,
    /// Interval between compaction steps.
    pub compact_interval: Duration,
    /// Threshold above which an apply is logged and counted as slow.
    pub slow_apply: Duration,
    /// Maximum number of learners. etcd allows 1; a remote center needs more.
    pub learners_max: usize,
    /// Rejects membership changes that risk losing quorum (etcd's strict reconfiguration check).
    pub strict_reconfiguration: bool,
    /// How long the consensus thread busy-polls for a single client's next request before it
    /// sleeps. Use zero if the client may need the same CPU.
    pub spin: Duration,
    /// The highest format version that this member supports. Only tests lower it.
    pub format_version_max: FormatVersion,
    /// Operating system services.
    pub platform: Arc<dyn Platform>,
}

/// Default time to busy-poll for a single client's next request.
const DEFAULT_SPIN: Duration = Duration::from_micros(200);

/// Returns whether a client can run in parallel with the consensus thread.
fn has_multiple_cpus() -> bool {
    std::thread::available_parallelism().is_ok_and(|cores| cores.get() > 1)
}

/// Name of the write-ahead log directory inside the data directory.
const WAL_DIR: &str = "wal";

/// Minimum number of heartbeats per election timeout, as in etcd.
const HEARTBEATS_PER_ELECTION_MIN: u64 = 5;

/// Maximum election timeout, as in etcd.
const ELECTION_TIMEOUT_MS_MAX: u64 = 50_000;

/// Maximum lag, in entries, at which a follower counts as in sync: it needs no snapshot and, if it
/// is a learner, can be promoted. etcd requires 90% of the leader's index instead.
pub(crate) const LEARNER_LAG_MAX: u64 = 1_000;

impl Config {
    /// Creates a configuration with etcd's defaults.
    pub fn new(node_id: NodeId, cluster_id: u64, data_dir: impl Into<PathBuf>) -> Self {
        Self {
            node_id,
            cluster_id,
            data_dir: data_dir.into(),
            wal_dir: None,
            peer_urls: Vec::new(),
            expected_urls: Vec::new(),
            join_token: None,
            join_urls: Vec::new(),
            heartbeat_interval_ms: 100,
            election_timeout_ms: 1_000,
            pre_vote: true,
            snapshot_count: 10_000,
            snapshot_catchup_entries: 5_000,
            request_bytes_max: (3 << 19) + ENVELOPE_BYTES,
            log_cache_bytes: 4 << 20,
            wal_segment_bytes: 64 << 20,
            state: tripod_storage::apply::Options {
                cache_bytes: 256 << 20,
                ..tripod_storage::apply::Options::default()
            },
            flush_bytes: 1 << 20,
            flush_bytes_max: 128 << 20,
            flush_interval_ms: 1_000,
            engine_sync_interval_ms: 5_000,
            compact_keys: 512,
            compact_interval: Duration::from_millis(2),
            slow_apply: Duration::from_millis(100),
            learners_max: 16,
            strict_reconfiguration: true,
            spin: if has_multiple_cpus() { DEFAULT_SPIN } else { Duration::ZERO },
            format_version_max: FORMAT_VERSION_MAX,
            platform: Arc::new(SystemPlatform),
        }
    }

    /// Validates the configuration.
    ///
    /// # Errors
    /// Returns [`Error::Config`] with the invalid values.
    pub fn validate(&self) -> Result<(), Error> {
        let reject = |message: String| Err(Error::Config(message));
        if self.node_id == 0 {
            return reject("member id 0 is reserved".into());
        }
        if self.heartbeat_interval_ms == 0 {
            return reject("--heartbeat-interval must be >0 (set to 0ms)".into());
        }
        if self.election_timeout_ms < HEARTBEATS_PER_ELECTION_MIN * self.heartbeat_interval_ms {
            return reject(format!(
                "--election-timeout[{}ms] should be at least as 5 times as \
                 --heartbeat-interval[{}ms]",
                self.election_timeout_ms, self.heartbeat_interval_ms
            ));
        }
        if self.election_timeout_ms > ELECTION_TIMEOUT_MS_MAX {
            return reject(format!(
                "--election-timeout[{}ms] is too long, and should be set less than {}ms",
                self.election_timeout_ms, ELECTION_TIMEOUT_MS_MAX
            ));
        }
        if self.request_bytes_max == 0 {
            return reject("the request size limit must be greater than 0".into());
        }
        if self.request_bytes_max > REQUEST_BYTES_LIMIT + ENVELOPE_BYTES {
            return reject(format!(
                "request limit of {} bytes exceeds {REQUEST_BYTES_LIMIT}",
                self.request_bytes_max
            ));
        }
        Ok(())
    }

    /// Raises the request size limit, if needed, so that a client request of `bytes` fits.
    pub fn allow_request_bytes(&mut self, bytes: usize) {
        self.request_bytes_max = self.request_bytes_max.max(bytes + ENVELOPE_BYTES);
    }

    /// Returns the write-ahead log directory.
    pub fn wal_dir(&self) -> PathBuf {
        self.wal_dir.clone().unwrap_or_else(|| self.data_dir.join(WAL_DIR))
    }

    /// Returns the proposal timeout: 5 s plus two election timeouts, as in etcd.
    pub fn request_timeout(&self) -> Duration {
        Duration::from_millis(5_000 + 2 * self.election_timeout_ms)
    }

    /// Returns the election timeout.
    pub fn election_timeout(&self) -> Duration {
        Duration::from_millis(self.election_timeout_ms)
    }

    /// Returns the heartbeat interval.
    pub fn heartbeat_interval(&self) -> Duration {
        Duration::from_millis(self.heartbeat_interval_ms)
    }

    /// Builds the openraft configuration.
    ///
    /// A voter honors the leader lease for `election_timeout_max` after the last message, then
    /// campaigns after a random delay in `min..max` (openraft `engine_config.rs`). `min + max`
    /// equals the configured timeout, so no member campaigns earlier, as in etcd. Campaigns are
    /// spread over 30% of the timeout, compared with 100% in etcd. `min` exceeds one heartbeat
    /// interval because the timeout is at least five. It is also the vote RPC timeout, including
    /// the voter's fsync.
    ///
    /// openraft uses its heartbeat interval as the heartbeat RPC timeout. On a high-latency link
    /// every response would be late and the leader would lose its lease. The interval is therefore
    /// set to its maximum, and the `heartbeats` module triggers additional heartbeats.
    pub(crate) fn to_openraft(&self) -> Result<Arc<openraft::Config>, Error> {
        let campaign_min = self.vote_timeout_ms();
        let config = openraft::Config {
            cluster_name: format!("{:016x}", self.cluster_id),
            heartbeat_interval: campaign_min - 1,
            heartbeat_min_interval: None,
            election_timeout_min: campaign_min,
            election_timeout_max: self.election_timeout_ms - campaign_min,
            enable_pre_vote: Some(self.pre_vote),
            // Otherwise a former leader campaigns at its start, without a pre-vote and even before a
            // promotion allows elections.
            enable_leader_restore: Some(false),
            // A member that restarts from an older copy of its data must catch up, not crash the
            // leader. `server::history` handles the entries that the cluster may lose that way.
            allow_log_reversion: Some(true),
            broadcast_submitted_on_append: Some(true),
            snapshot_policy: openraft::SnapshotPolicy::LogsSinceLast(self.snapshot_count),
            // See `log::retention`.
            max_in_snapshot_log_to_keep: u64::MAX,
            replication_lag_threshold: LEARNER_LAG_MAX,
            max_payload_entries: 4096,
            install_snapshot_timeout: 60_000,
            backoff: Some("50ms 100ms ..1000ms".into()),
            ..openraft::Config::default()
        };
        let config = config.validate().map_err(|error| Error::Config(error.to_string()))?;
        Ok(Arc::new(config))
    }

    /// Returns how long a candidate waits for a vote, in milliseconds.
    #[must_use]
    pub fn vote_timeout_ms(&self) -> u64 {
        (self.election_timeout_ms * 7 / 20).max(self.heartbeat_interval_ms + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn election_timeout_must_be_at_least_five_heartbeats() {
        let cases = [
            (100, 1000, true),
            (100, 500, true),
            (1, 5, true),
            (100, 499, false),
            (0, 1000, false),
        ];
        for (heartbeat, election, want) in cases {
            let mut config = Config::new(1, 1, "");
            config.heartbeat_interval_ms = heartbeat;
            config.election_timeout_ms = election;
            assert_eq!(config.validate().is_ok(), want, "{heartbeat}/{election}");
            if want {
                config.to_openraft().expect("openraft accepts what we accept");
            }
        }
    }
}
