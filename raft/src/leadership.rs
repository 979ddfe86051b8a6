//! Notifications of this member's leadership changes.

use openraft::{ServerState, alias::WatchReceiverOf, async_runtime::WatchReceiver, metrics};

use crate::types::{NodeId, TypeConfig};

type ServerMetrics = metrics::RaftServerMetrics<TypeConfig>;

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
pub struct Leadership {
    metrics: WatchReceiverOf<TypeConfig, ServerMetrics>,
    last_reported: Option<LeaderState>,
}

impl std::fmt::Debug for Leadership {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Leadership")
            .field("last_reported", &self.last_reported)
            .finish_non_exhaustive()
    }
}

impl Leadership {
    pub(crate) fn new(metrics: WatchReceiverOf<TypeConfig, ServerMetrics>) -> Self {
        Self { metrics, last_reported: None }
    }

    /// Returns the current state on the first call, then waits for each change. Intermediate terms
    /// may be skipped. Returns `None` once the member has stopped. Cancel safe.
    pub async fn next(&mut self) -> Option<LeaderState> {
        loop {
            let state = {
                let current = self.metrics.borrow_and_update();
                leader_state(
                    current.id,
                    current.state,
                    current.current_leader,
                    current.vote.leader_id.term,
                )
            };
            if self.last_reported != Some(state) {
                self.last_reported = Some(state);
                return self.last_reported;
            }
            self.metrics.changed().await.ok()?;
        }
    }
}

fn leader_state(id: NodeId, state: ServerState, leader: Option<NodeId>, term: u64) -> LeaderState {
    if state == ServerState::Leader && leader == Some(id) {
        LeaderState::Leader { term }
    } else {
        LeaderState::NotLeader
    }
}
