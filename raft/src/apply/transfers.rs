//! Tracks outgoing snapshot transfers so that log purging waits for them.
//!
//! The receiver needs the entries that follow its snapshot. If they were purged during the
//! transfer, it would need another snapshot and might never catch up under load. An interrupted
//! transfer also holds its history for a while, so that it can be resumed.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;
use tripod_storage::{Revision, apply::Pin, snapshot::Progress};

use crate::types::NodeId;

/// Minimum time allowed for catching up after a transfer.
const CATCH_UP_MIN: Duration = Duration::from_secs(5);
/// Maximum time for which transfers can delay a purge, including back-to-back ones.
pub(crate) const RETENTION_MAX: Duration = Duration::from_secs(30 * 60);

/// How long an interrupted transfer delays pruning.
const RESUME_TIME: Duration = Duration::from_secs(120);

/// How long a transfer is resumed without progress.
const STUCK_TIME: Duration = Duration::from_secs(600);

/// The outgoing snapshot transfers. Clones share the same state.
#[derive(Clone, Debug, Default)]
pub(crate) struct Transfers {
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    /// Start times of the transfers in progress.
    running: Vec<Instant>,
    /// End of the catch-up period of completed transfers.
    retain_until: Option<Instant>,
    /// The pins of interrupted transfers, and when each was last interrupted.
    interrupted: BTreeMap<Revision, (Pin, Instant)>,
    /// What each member had when its transfer was last resumed, and since when.
    resumed: BTreeMap<NodeId, (Progress, Instant)>,
}

/// Guard for a transfer to a peer that responds.
#[derive(Debug)]
pub(crate) struct Transfer {
    transfers: Transfers,
    started: Instant,
}

impl Transfers {
    pub(crate) fn start(&self, started: Instant) -> Transfer {
        self.state.lock().running.push(started);
        Transfer { transfers: self.clone(), started }
    }

    /// Keeps the `pin` of an interrupted transfer.
    pub(crate) fn interrupt(&self, pin: Pin, now: Instant) {
        self.state.lock().interrupted.insert(pin.revision(), (pin, now));
    }

    /// Returns false if member `id` has been stuck at `progress` for too long. Resuming its transfer
    /// again and again would keep history from being pruned.
    pub(crate) fn advances(&self, id: NodeId, progress: &Progress, now: Instant) -> bool {
        let resumed = &mut self.state.lock().resumed;
        let since = resumed
            .get(&id)
            .filter(|(old, _)| old.from == progress.from)
            .map_or(now, |(_, since)| *since);
        resumed.insert(id, (progress.clone(), since));
        let is_stuck = now >= since + STUCK_TIME;
        if is_stuck {
            tracing::warn!(
                to = id,
                "a snapshot transfer keeps breaking without progress; starting over, so check the link"
            );
        }
        !is_stuck
    }

    /// Releases the pins of transfers that were not resumed.
    pub(crate) fn expire(&self, now: Instant) {
        let State { interrupted, resumed, .. } = &mut *self.state.lock();
        interrupted.retain(|_, (_, at)| now < *at + RESUME_TIME);
        resumed.retain(|_, (_, since)| now < *since + 2 * STUCK_TIME);
    }

    /// Returns whether the log must be retained for a transfer.
    pub(crate) fn need_log(&self, now: Instant) -> bool {
        let state = self.state.lock();
        state.retain_until.is_some_and(|retain_until| now < retain_until)
            || state.running.iter().any(|started| now < *started + RETENTION_MAX)
    }
}

impl Transfer {
    /// Completes the transfer and allows about as long again for the peer to catch up.
    pub(crate) fn complete(self, now: Instant) {
        let retain_until = now + (now - self.started).clamp(CATCH_UP_MIN, RETENTION_MAX);
        let mut state = self.transfers.state.lock();
        state.retain_until = state.retain_until.max(Some(retain_until));
    }
}

impl Drop for Transfer {
    fn drop(&mut self) {
        let mut state = self.transfers.state.lock();
        let index = state.running.iter().position(|started| *started == self.started);
        index.map(|index| state.running.swap_remove(index));
    }
}

#[cfg(test)]
mod tests {
    use tripod_storage::codec;

    use super::*;

    #[test]
    fn transfer_starts_over_after_a_time_without_progress() {
        let (transfers, start) = (Transfers::default(), Instant::now());
        let at = |main: Revision| -> Progress {
            codec::decode(&codec::encode(&(1_u64, "", 0_i64, (main, 0_u32), 0_u32))).unwrap()
        };
        assert!(transfers.advances(2, &at(5), start));
        assert!(transfers.advances(2, &at(5), start + STUCK_TIME / 2));
        assert!(transfers.advances(3, &at(5), start + STUCK_TIME), "another member");
        assert!(!transfers.advances(2, &at(5), start + STUCK_TIME));
        assert!(transfers.advances(2, &at(6), start + STUCK_TIME));
    }

    #[test]
    fn log_is_retained_during_transfer_and_catch_up() {
        let transfers = Transfers::default();
        let (start, second) = (Instant::now(), Duration::from_secs(1));
        let needed = |seconds: u32| transfers.need_log(start + seconds * second);
        assert!(!needed(0));
        let (succeeding, failing) = (transfers.start(start), transfers.start(start + second));
        drop(failing);
        assert!(needed(20));
        succeeding.complete(start + 20 * second);
        assert!(needed(39) && !needed(41));
        let hung = transfers.start(start + 50 * second);
        assert!(needed(60));
        assert!(!transfers.need_log(start + 51 * second + RETENTION_MAX), "retention is bounded");
        drop(hung);
        assert!(!needed(60), "failed transfer gets no catch-up period");
    }
}
