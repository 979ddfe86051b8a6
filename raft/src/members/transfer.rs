//! Transfers leadership to a voter that has the entire log.

use std::sync::atomic::{AtomicBool, Ordering};

use openraft::async_runtime::WatchReceiver;
use tokio::time::Instant;

use super::Worker;
use crate::{
    error::MemberError,
    types::{NodeId, voters},
};

/// Resumes proposals when dropped.
struct PauseGuard<'a>(&'a AtomicBool);

impl Drop for PauseGuard<'_> {
    fn drop(&mut self) {
        self.0.store(false, Ordering::SeqCst);
    }
}

impl Worker {
    /// Transfers leadership to `to`.
    ///
    /// A transfer cannot be aborted: the leader rejects writes and sends no heartbeats until
    /// the next election. The transfer therefore starts only once the target is responsive and
    /// fully caught up. Proposals are paused briefly to let it catch up.
    pub(super) async fn transfer(&self, to: NodeId) -> Result<(), MemberError> {
        if to == self.node_id {
            return Ok(());
        }
        let membership = self.membership();
        let membership = membership.membership();
        if membership.get_node(&to).is_none() {
            return Err(MemberError::NotFound);
        }
        if !voters(membership).contains(&to) {
            return Err(MemberError::TransfereeNotReady("it is a learner".into()));
        }
        // Acknowledgments and the writes in flight may each wait for a slow disk and a slow link.
        let sync_time = self.log.metrics().recent_syncs.shortest().unwrap_or_default();
        let write_time = sync_time + self.shared.counters.quorum_round_trips.longest();
        let silence_max = self.limits.election_timeout + 2 * write_time;
        // On a poor link, the responses to heartbeats come too late to count as acknowledgments.
        let tested_at = *self.shared.counters.peers.get(to).tested_at.lock();
        let is_tested = tested_at.is_some_and(|at| at.elapsed() < self.limits.election_timeout);
        let responds = is_tested || self.time_since_ack(to).is_some_and(|it| it < silence_max);
        if !self.is_near_end(to) || !responds {
            return Err(MemberError::TransfereeNotReady("it is unresponsive or lagging".into()));
        }
        self.paused.store(true, Ordering::SeqCst);
        let _paused = PauseGuard(&self.paused);
        let deadline = Instant::now() + self.limits.election_timeout + 4 * write_time;
        let mut confirmations = 0;
        // Require two consecutive checks, because the metrics may lag the Raft core by one
        // iteration.
        while confirmations < 2 {
            if Instant::now() >= deadline {
                return Err(MemberError::TransfereeNotReady("it did not catch up in time".into()));
            }
            tokio::time::sleep(self.limits.heartbeat_interval / 20).await;
            let is_ready = self.is_caught_up(to) && (is_tested || self.is_active(to));
            confirmations = if is_ready { confirmations + 1 } else { 0 };
        }
        let guard = self.sole_voter.begin_change();
        let result = self.start_transfer(to).await;
        drop(guard);
        result?;
        let mut metrics = self.raft.server_metrics();
        let transferred = async {
            while metrics.borrow_watched().current_leader != Some(to) {
                if metrics.changed().await.is_err() {
                    return;
                }
            }
        };
        match tokio::time::timeout(2 * self.limits.election_timeout, transferred).await {
            Ok(()) => Ok(()),
            Err(_) => Err(MemberError::TransferTimeout),
        }
    }

    /// Asks `to` to take over.
    ///
    /// openraft lets the old leader campaign if that takes about half an election timeout. With the
    /// longest log it could win, although it is the one to replace, so the others go first.
    pub(super) async fn start_transfer(&self, to: NodeId) -> Result<(), MemberError> {
        let (raft, limit) = (self.raft.clone(), 2 * self.limits.election_timeout);
        raft.runtime_config().elect(false);
        tokio::spawn(async move {
            let _ = raft.wait(Some(limit)).metrics(|it| !it.state.is_leader(), "a successor").await;
            raft.runtime_config().elect(true);
        });
        self.raft.trigger().transfer_leader(to).await.map_err(|_| MemberError::Stopped)
    }

    /// Returns whether no local proposals are in flight and the target has the entire log.
    fn is_caught_up(&self, to: NodeId) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let matched = metrics
            .replication
            .as_ref()
            .and_then(|by_member| by_member.get(&to).copied().flatten());
        self.shared.pending_batches() == 0
            && metrics.last_log_index.is_some()
            && metrics.last_log_index == matched.map(|log_id| log_id.index)
    }
}
