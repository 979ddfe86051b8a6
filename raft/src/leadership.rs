//! Whether this member leads, and in which term, as something to wait for.

use openraft::{ServerState, alias::WatchReceiverOf, async_runtime::WatchReceiver, metrics};

use crate::types::{NodeId, TypeConfig};

type ServerMetrics = metrics::RaftServerMetrics<TypeConfig>;

/// What this member is to its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaderState {
    /// It leads in this term; no other member ever does.
    Leader {
        /// The Raft term.
        term: u64,
    },
    /// Another member leads, or nobody.
    NotLeader,
}

/// Follows the leadership of one member. Work that belongs to the leader begins and ends with it.
///
/// A member learns late that it was deposed: what it still writes must compare revisions.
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

    /// The present state at first, then every later one that differs from what was told before; a
    /// term that came and went meanwhile is left out. `None` once the member has stopped. Cancel
    /// safe.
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
