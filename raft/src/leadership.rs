//! Notifications of this member's leadership changes.

use tokio::sync::watch;

/// Whether this member is the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaderState {
    /// This member is the only leader of the term.
    Leader {
        /// The Raft term.
        term: u64,
    },
    /// Another member is the leader, or there is none.
    NotLeader,
}

/// Watches a member's leadership, to start and stop leader-only work.
///
/// A deposed leader finds out with a delay, so its writes must still compare revisions.
#[derive(Debug)]
pub struct Leadership(watch::Receiver<LeaderState>);

impl Leadership {
    pub(crate) fn new(mut states: watch::Receiver<LeaderState>) -> Self {
        states.mark_changed();
        Self(states)
    }

    /// Returns the current state on the first call, then waits for each change. Intermediate terms
    /// may be skipped. Returns `None` once the member has stopped. Cancel safe.
    pub async fn next(&mut self) -> Option<LeaderState> {
        self.0.changed().await.ok()?;
        Some(*self.0.borrow_and_update())
    }
}
