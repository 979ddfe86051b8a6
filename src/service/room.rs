//! Compacts ahead of the retention when history, not live data, is about to fill the quota.
//!
//! Only a member with automatic compaction does so. Writes wait for it rather than raise NOSPACE.

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use tokio::{
    sync::Notify,
    time::{Instant, sleep, timeout},
};
use tripod_raft::ProposeResponse;
use tripod_storage::{
    Rejected,
    command::{Command, Compact},
    mvcc::validate::quota_cost_bytes,
};

use super::{Error, Service};

/// Compaction starts when less than this part of the quota is free, and writes wait below the second.
const START_DIVISOR: u64 = 4;
const WAIT_DIVISOR: u64 = 8;
/// What a live key takes in addition to its name and value, generously.
const KEY_OVERHEAD_BYTES: u64 = 48;
/// How long a write waits.
const WAIT_MAX: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Delay after finding that compaction would not help. Measuring the live data visits every key.
const RETRY_BACKOFF: Duration = Duration::from_secs(10);

/// Connects a member's writers to its [`Service::compact_early`].
#[derive(Debug, Default)]
pub(super) struct Room {
    is_short: Notify,
    /// The largest write that has asked for room since the last round.
    wanted_bytes: AtomicU64,
}

impl Service {
    /// Returns whether less than `1 / divisor` of the quota would be free after `cost_bytes` more.
    fn is_short(&self, cost_bytes: u64, divisor: u64) -> bool {
        let quota = self.limits.quota_bytes.unsigned_abs();
        self.node.state().read().is_over_quota(cost_bytes + quota / divisor)
    }

    /// Returns whether a write must call [`Service::wait_for_room`].
    pub(super) fn needs_room(&self, cost_bytes: u64) -> bool {
        cost_bytes > 0
            && self.node.makes_room().load(Relaxed)
            && self.is_short(cost_bytes, START_DIVISOR)
    }

    pub(super) async fn wait_for_room(&self, cost_bytes: u64) -> Result<(), Error> {
        let wait = async {
            loop {
                self.room.wanted_bytes.fetch_max(cost_bytes, Relaxed);
                self.room.is_short.notify_one();
                if !self.node.makes_room().load(Relaxed) || !self.is_short(cost_bytes, WAIT_DIVISOR)
                {
                    return;
                }
                sleep(POLL_INTERVAL).await;
            }
        };
        timeout(WAIT_MAX, wait).await.map_err(|_| Error::TooManyRequests)
    }

    /// Returns whether the leader could find the store full. It may prune later than this member, and
    /// counts the writes in flight.
    pub(super) fn may_lack_room(&self) -> bool {
        let quota = self.limits.quota_bytes.unsigned_abs();
        self.node.makes_room().load(Relaxed) && self.is_short(quota / 2, START_DIVISOR)
    }

    /// Proposes `command`, and does so again while the leader has no room for it.
    pub(super) async fn propose_with_room(
        &self,
        command: &Command,
    ) -> Result<ProposeResponse, Error> {
        let deadline = Instant::now() + WAIT_MAX;
        while Instant::now() < deadline {
            let proposed = self.submitter.propose(command.clone()).await?;
            if !matches!(proposed.applied.outcome, Err(Rejected::SpaceReserved))
                || self.node.state().read().has_quota(command)
            {
                return Ok(proposed);
            }
            sleep(5 * POLL_INTERVAL).await;
            self.wait_for_room(quota_cost_bytes(command)).await?;
        }
        Err(Error::TooManyRequests)
    }

    /// Compacts whenever a write finds the store nearly full. Runs until it is dropped.
    pub(crate) async fn compact_early(self) {
        loop {
            self.node.makes_room().store(true, Relaxed);
            self.room.is_short.notified().await;
            let wanted = self.room.wanted_bytes.swap(0, Relaxed);
            if self.is_short(wanted, START_DIVISOR) && !self.drop_oldest_history(wanted).await {
                self.node.makes_room().store(false, Relaxed);
                sleep(RETRY_BACKOFF).await;
            }
        }
    }

    /// Compacts half of the retained revisions. Returns false if live data fills the store instead.
    async fn drop_oldest_history(&self, wanted_bytes: u64) -> bool {
        // An earlier compaction may be enough, once it is pruned.
        self.wait_pruned().await;
        if !self.is_short(wanted_bytes, START_DIVISOR) {
            return true;
        }
        // A snapshot or a hash holds pruning back, so more compaction would free nothing yet.
        let is_held = {
            let state = self.node.state().read();
            state.pruned_revision() < state.compact_revision()
        };
        if is_held {
            sleep(50 * POLL_INTERVAL).await;
            return true;
        }
        let revision = {
            let state = self.node.state().read();
            let live = state.prefix_bytes(b"")
                + state.v2().bytes()
                + state.live_keys_count() as u64 * KEY_OVERHEAD_BYTES;
            let (oldest, newest) = (state.compact_revision(), state.revision());
            if oldest >= newest
                || live > self.limits.quota_bytes.unsigned_abs() / 2
                || state.is_migrating()
            {
                return false;
            }
            oldest.midpoint(newest + 1)
        };
        match self.propose_as_system(Command::Compact(Compact { revision })).await {
            Ok(response) if response.applied.outcome.is_ok() => tracing::warn!(
                revision,
                "compacted earlier than --auto-compaction-retention says, because history has nearly \
                 filled the store; raise --quota-backend-bytes to keep more"
            ),
            // Another member was quicker, or the cluster is unavailable.
            _ => sleep(50 * POLL_INTERVAL).await,
        }
        true
    }
}
