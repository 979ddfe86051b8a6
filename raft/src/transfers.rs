//! States on their way to other members, for whose sake the log is not cut.
//!
//! Who has received a state needs the entries behind it. Were they cut while it was on its way, it would need
//! another state, and under load never catch up.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;

/// Least time to catch up after a state has arrived.
const CATCH_UP_MIN: Duration = Duration::from_secs(5);
/// Longest time for which transfers keep the log, one or many in a row.
pub(crate) const RETENTION_MAX: Duration = Duration::from_secs(30 * 60);

/// See the module. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Transfers {
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    /// Beginnings of those under way.
    running: Vec<Instant>,
    /// Somebody may still catch up until then.
    retain_until: Option<Instant>,
}

/// A transfer that the other member has accepted, until dropped.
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

    /// Whether somebody needs the log as it is.
    pub(crate) fn need_log(&self, now: Instant) -> bool {
        let state = self.state.lock();
        state.retain_until.is_some_and(|retain_until| now < retain_until)
            || state.running.iter().any(|started| now < *started + RETENTION_MAX)
    }
}

impl Transfer {
    /// The state has arrived: to catch up takes about as long as it took.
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
    use super::*;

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
        assert!(!transfers.need_log(start + 51 * second + RETENTION_MAX), "not for ever");
        drop(hung);
        assert!(!needed(60), "it did not arrive");
    }
}
