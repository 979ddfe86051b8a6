//! Health and metrics accessors of [`RaftNode`].

use std::sync::atomic::{AtomicU64, Ordering};

use openraft::async_runtime::WatchReceiver;

use super::{Inner, RaftNode};
use crate::{
    consensus::is_joining,
    metrics::MetricsSnapshot,
    types::{NodeId, voters},
};

impl RaftNode {
    /// Returns the leader, unless it appears to be lost: for two election timeouts, this member has
    /// had no contact with a quorum (as leader) or with the leader (as follower). For clients and
    /// monitoring only; Raft does not use it.
    pub fn live_leader(&self) -> Option<NodeId> {
        let leader = self.leader()?;
        let timeout = 2 * self.inner.config.election_timeout();
        if leader != self.inner.config.node_id {
            let shared = &self.inner.shared;
            let peer = shared.counters.peers.get(leader);
            // During a snapshot installation, the leader's messages are handled only once it
            // completes. That may take minutes, so the probes decide meanwhile.
            let is_live =
                shared.is_installing() && !peer.fails_probes() || peer.is_live_leader(timeout);
            return is_live.then_some(leader);
        }
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        let is_sole_voter = voters(metrics.membership_config.membership()).len() < 2;
        let since_quorum = self.inner.shared.counters.since_quorum(&metrics);
        (is_sole_voter || since_quorum <= timeout).then_some(leader)
    }

    /// Like [`RaftNode::live_leader`], but ignores a leader that is known only from the vote stored
    /// before a restart.
    pub fn confirmed_leader(&self) -> Option<NodeId> {
        let Inner { config, shared, .. } = &*self.inner;
        self.live_leader()
            .filter(|id| *id == config.node_id || shared.counters.peers.get(*id).has_led())
    }

    /// Returns whether this member was added as a voter, and its promotion is not complete.
    pub fn is_pending_voter(&self) -> bool {
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        is_joining(metrics.membership_config.membership(), self.inner.config.node_id)
    }

    /// Returns whether this member's last two small or large probes of the peer port of member `id` have
    /// failed. That takes up to eight seconds, and a recovery shows within five.
    pub fn fails_probes(&self, id: NodeId) -> bool {
        let membership = self.inner.raft.metrics().borrow_watched().membership_config.clone();
        let peer =
            membership.membership().get_node(&id).map(|_| self.inner.shared.counters.peers.get(id));
        peer.is_some_and(|peer| peer.fails_probes() || peer.fails_large_probes())
    }

    /// Returns whether this member has synced new data to its log in the last `age_max`.
    pub fn has_synced_within(&self, age_max: std::time::Duration) -> bool {
        self.inner.log.metrics().recent_syncs.has_any_within(age_max)
    }

    /// Connects once to member `id` at `peer_urls`, and stops this member if that one has applied its
    /// removal. A member that has not received the membership has nobody to ask by itself.
    pub async fn stop_if_removed(&self, id: NodeId, peer_urls: &[String]) {
        let _ = self.inner.network.dialer().connect(id, peer_urls, crate::Lane::Control).await;
    }

    /// Returns whether `id` belongs to a removed member. IDs are never reused.
    pub fn was_removed(&self, id: NodeId) -> bool {
        self.inner.shared.is_removed(id)
    }

    /// Returns the current histograms and gauges.
    pub fn metrics_snapshot(&self) -> MetricsSnapshot {
        let Inner { shared, log, flusher, config, raft, .. } = &*self.inner;
        let (queues, counters) = (&shared.queues, &shared.counters);
        let get = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let members = raft.metrics().borrow_watched().membership_config.membership().clone();
        let is_peer = |id| id != config.node_id && members.get_node(&id).is_some();
        MetricsSnapshot {
            wal_sync: log.metrics().sync.read(),
            wal_bytes: get(&log.metrics().bytes),
            engine_commit: flusher.metrics().commit.read(),
            engine_sync: flusher.metrics().sync.read(),
            commit: counters.commit.read(),
            apply: counters.apply.read(),
            slow_applies: get(&counters.slow_applies),
            batch_commands: counters.batch_commands.read(),
            proposals_pending: queues.queued_proposals() + shared.proposals_in_flight(),
            flush_pending_bytes: flusher.pending_bytes(),
            flush_lag_entries: (shared.applied_index().map_or(0, |index| index + 1))
                .saturating_sub(log.durable_next()),
            sole_voter_reads: queues
                .submitters()
                .iter()
                .map(|slots| slots.sole_voter_reads())
                .sum(),
            slow_reads: get(&counters.slow_reads),
            failed_reads: get(&counters.failed_reads),
            installing_snapshot: shared.is_installing(),
            peers: counters.peers.read(is_peer),
        }
    }
}
