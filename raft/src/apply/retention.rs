//! Purges the log, and discards what interrupted snapshot transfers have left behind.
//!
//! The log is bounded in entries, as in etcd. But an entry is a batch of up to megabytes, and a start
//! reads all that remain, so it is also bounded in bytes, as far as the members that respond allow.
//!
//! openraft's own purging is off: it could lower the target of a purge that is still pending.

use std::{sync::Arc, time::Duration};

use openraft::{Instant as _, LogIdOptionExt as _, RaftMetrics, async_runtime::WatchReceiver};
use parking_lot::RwLock;
use tokio::time::Instant;
use tripod_storage::apply::StateMachine;

use crate::{
    Config,
    apply::{snapshot::SnapshotDir, transfers::RETENTION_MAX},
    lifecycle::Raft,
    log::log_store::LogStore,
    types::TypeConfig,
};

const INTERVAL: Duration = Duration::from_millis(250);
/// The log keeps this fraction of the store's size, within the following numbers of segments. A
/// snapshot then costs a bounded multiple of the entries that it replaces.
const STORE_DIVISOR: u64 = 8;
const SEGMENTS_MIN: u64 = 2;
const SEGMENTS_MAX: u64 = 16;
/// From this fraction of a segment, the first entry goes. New members then get a snapshot, which
/// the members of a site can share, instead of the whole log each.
const FIRST_PURGE_DIVISOR: u64 = 4;
/// A member that has been silent for this long no longer holds the log.
const SILENCE_MAX: Duration = Duration::from_secs(10);

/// Returns the last index that the bound in bytes purges.
fn index_by_size(
    log: &LogStore,
    metrics: &RaftMetrics<TypeConfig>,
    store_bytes: u64,
    segment_bytes: u64,
) -> Option<u64> {
    let bytes = (store_bytes / STORE_DIVISOR)
        .clamp(SEGMENTS_MIN * segment_bytes, SEGMENTS_MAX * segment_bytes);
    let first = || log.index_before(segment_bytes / FIRST_PURGE_DIVISOR).map(|_| 0);
    let index = log.index_before(bytes).or_else(first)?.min(metrics.last_applied.index()?);
    let responds = |id| {
        let answered_at = metrics.heartbeat.as_ref().and_then(|it| it.get(id).copied()?);
        answered_at.is_some_and(|at| at.elapsed() < SILENCE_MAX)
    };
    // A member that is further behind needs a snapshot anyway.
    let followers = metrics.replication.iter().flatten();
    let needed = followers.filter(|(id, matched)| responds(*id) && **matched >= metrics.purged);
    Some(needed.filter_map(|(_, matched)| matched.index()).fold(index, u64::min))
}

/// Runs until Raft stops.
pub(crate) async fn run(
    config: Config,
    raft: Raft,
    log: LogStore,
    state: Arc<RwLock<StateMachine>>,
    snapshots: SnapshotDir,
) {
    let mut held_since = Instant::now();
    loop {
        tokio::time::sleep(INTERVAL).await;
        snapshots.expire().await;
        // Transfers that keep starting over must not hold the log forever.
        if snapshots.transfers.need_log(Instant::now()) && held_since.elapsed() < RETENTION_MAX {
            continue;
        }
        held_since = Instant::now();
        let store_bytes = state.read().size_in_use_bytes();
        let (by_size, durable, purged) = {
            let metrics = raft.metrics();
            let metrics = metrics.borrow_watched();
            let by_size = index_by_size(&log, &metrics, store_bytes, config.wal_segment_bytes);
            (by_size, metrics.snapshot.index(), metrics.purged.index())
        };
        let by_count = durable.and_then(|index| index.checked_sub(config.snapshot_catchup_entries));
        if let Some(index) = by_size.min(durable).max(by_count).filter(|it| Some(*it) > purged)
            && raft.trigger().purge_log(index).await.is_err()
        {
            return;
        }
        if by_size > durable && raft.trigger().snapshot().await.is_err() {
            return;
        }
    }
}
