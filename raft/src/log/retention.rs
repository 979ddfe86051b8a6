//! Bounds the log in bytes, and discards what interrupted snapshot transfers have left behind.
//!
//! openraft purges by the number of entries, but an entry is a batch of up to megabytes, and a start
//! reads all that remain. Nothing is purged here that a member which responds still needs.

use std::{sync::Arc, time::Duration};

use openraft::{Instant as _, LogIdOptionExt as _, async_runtime::WatchReceiver};
use parking_lot::RwLock;
use tokio::time::Instant;
use tripod_storage::apply::StateMachine;

use crate::{
    apply::{snapshot::SnapshotDir, transfers::RETENTION_MAX},
    lifecycle::Raft,
    log::log_store::LogStore,
};

const INTERVAL: Duration = Duration::from_secs(1);
/// The log keeps this fraction of the store's size, so a snapshot costs at most so many times as much
/// as the entries that it replaces...
const STORE_DIVISOR: u64 = 8;
/// ...within these numbers of segments.
const SEGMENTS_MIN: u64 = 2;
const SEGMENTS_MAX: u64 = 16;
/// From this fraction of a segment, the first entry goes. New members then get a snapshot, which
/// the members of a site can share, instead of the whole log each.
const FIRST_PURGE_DIVISOR: u64 = 4;
/// A member that has been silent for this long no longer holds the log.
const SILENCE_MAX: Duration = Duration::from_secs(10);

/// Runs until Raft stops.
pub(crate) async fn run(
    raft: Raft,
    log: LogStore,
    state: Arc<RwLock<StateMachine>>,
    snapshots: SnapshotDir,
    segment_bytes: u64,
) {
    // When a purge was last made, or possible.
    let mut purged_at = Instant::now();
    loop {
        tokio::time::sleep(INTERVAL).await;
        if !snapshots.transfers.need_log(Instant::now()) {
            purged_at = Instant::now();
        }
        snapshots.expire().await;
        let bytes = state.read().size_in_use_bytes() / STORE_DIVISOR;
        let bytes = bytes.clamp(SEGMENTS_MIN * segment_bytes, SEGMENTS_MAX * segment_bytes);
        let is_whole = || {
            log.purged().is_none()
                && log.index_before(segment_bytes / FIRST_PURGE_DIVISOR).is_some()
        };
        let Some(index) = log.index_before(bytes).or_else(|| is_whole().then_some(0)) else {
            continue;
        };
        let (index, durable) = {
            let (metrics, purged) = (raft.metrics(), log.purged());
            let metrics = metrics.borrow_watched();
            let responds = |id| {
                let answered_at = metrics.heartbeat.as_ref().and_then(|it| it.get(id).copied()?);
                answered_at.is_some_and(|at| at.elapsed() < SILENCE_MAX)
            };
            let followers = metrics.replication.iter().flatten();
            let needed = followers.filter(|(id, matched)| responds(*id) && **matched >= purged);
            let needed = needed.filter_map(|(_, matched)| matched.index());
            let index = needed.fold(index, u64::min);
            (metrics.last_applied.index().min(Some(index)), metrics.snapshot.index())
        };
        let Some(index) = index.filter(|index| Some(*index) > log.purged().index()) else {
            continue;
        };
        // Transfers that keep starting over must not hold the log forever.
        if snapshots.transfers.need_log(Instant::now()) && purged_at.elapsed() < RETENTION_MAX {
            continue;
        }
        let mut triggered = Ok(());
        if let Some(index) = durable.min(Some(index)).filter(|it| Some(*it) > log.purged().index())
        {
            (triggered, purged_at) = (raft.trigger().purge_log(index).await, Instant::now());
        }
        if durable < Some(index) {
            triggered = raft.trigger().snapshot().await;
        }
        if triggered.is_err() {
            return;
        }
    }
}
