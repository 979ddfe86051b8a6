//! The single-member fast path: linearizable reads without a quorum check, and fsync deferred until
//! apply.
//!
//! While this member is the only voter, no other member can commit, and responses are sent after
//! apply. Every acknowledged write is therefore in the local state. To stay safe across membership
//! changes, the fast path is disabled *before* a change is proposed. It is enabled again only after
//! Raft reports a single-member configuration and no change has started in the meantime.

use std::{collections::BTreeSet, sync::Arc};

use openraft::LinearizerOption;
use parking_lot::Mutex;

use crate::{
    lifecycle::Raft,
    log::log_store::LogStore,
    queue::{Queues, shared_state::SharedState},
    types::{NodeId, StoredMembership},
};

pub(crate) struct SoleVoter {
    queues: Arc<Queues>,
    log: LogStore,
    state: Mutex<Changes>,
}

#[derive(Debug, Default)]
struct Changes {
    /// Number of membership changes in progress.
    running: u32,
    /// Incremented on every change and every loss of leadership.
    generation: u64,
}

/// Held while a change is in progress.
pub(crate) struct ChangeGuard<'a>(&'a SoleVoter);

impl Drop for ChangeGuard<'_> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.running -= 1;
        state.generation += 1;
    }
}

impl SoleVoter {
    pub(crate) fn new(queues: Arc<Queues>, log: LogStore) -> Self {
        Self { queues, log, state: Mutex::default() }
    }

    fn set_enabled(&self, is_enabled: bool) {
        self.queues.set_sole_voter(is_enabled);
        self.log.set_single_member(is_enabled);
    }

    /// Disables the fast path for the duration of a change.
    pub(crate) fn begin_change(&self) -> ChangeGuard<'_> {
        let mut state = self.state.lock();
        state.running += 1;
        state.generation += 1;
        self.set_enabled(false);
        ChangeGuard(self)
    }

    /// Disables the fast path after a loss of leadership.
    pub(crate) fn disable(&self) {
        let mut state = self.state.lock();
        state.generation += 1;
        self.set_enabled(false);
    }

    /// Returns whether the fast path is enabled.
    pub(crate) fn is_enabled(&self) -> bool {
        self.queues.is_sole_voter()
    }

    /// Enables the fast path if it is safe. Queries the Raft core, so that all earlier proposals
    /// are visible.
    pub(crate) async fn try_enable(&self, node_id: NodeId, raft: &Raft, shared: &SharedState) {
        let generation = {
            let state = self.state.lock();
            if state.running > 0 {
                return;
            }
            state.generation
        };
        let single_member = raft.with_raft_state(move |state| {
            let members = &state.membership_state;
            is_only_member(node_id, members.effective())
                && is_only_member(node_id, members.committed())
        });
        if !matches!(single_member.await, Ok(true)) {
            return;
        }
        // Fails unless this member is the leader. The index covers everything that earlier leaders
        // committed.
        let option = LinearizerOption::new(Some(std::time::Duration::ZERO), true);
        let Ok(linearizer) = raft.get_read_linearizer(option).await else { return };
        let index = linearizer.read_log_id().index();
        let mut applied = shared.watch_applied();
        while *applied.borrow_and_update() <= index {
            if applied.changed().await.is_err() {
                return;
            }
        }
        let state = self.state.lock();
        if state.running == 0 && state.generation == generation {
            self.set_enabled(true);
        }
    }
}

/// Returns whether `node_id` is the only member. Learners count too, because one could apply and
/// acknowledge a write before this member does.
fn is_only_member(node_id: NodeId, membership: &StoredMembership) -> bool {
    let membership = membership.membership();
    let configs = membership.get_joint_config();
    let is_sole_voter = configs.len() == 1 && configs[0] == BTreeSet::from([node_id]);
    is_sole_voter && membership.nodes().count() == 1
}
