//! Status and counters of a member.

use std::{collections::BTreeMap, time::Duration};

use crate::{
    config::LEARNER_LAG_MAX,
    types::{NodeId, Peer},
};

/// A member's view of itself and the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// This member's ID.
    pub node_id: NodeId,
    /// Current Raft term.
    pub term: u64,
    /// The leader, if known.
    pub leader: Option<NodeId>,
    /// Whether this member is a learner.
    pub is_learner: bool,
    /// Last index in the log; 0 for an empty log.
    pub last_log_index: u64,
    /// Last index purged from the log; 0 if none is. A member that is further behind needs a
    /// snapshot.
    pub purged_index: u64,
    /// Last index known to be committed. In a single-member cluster, includes entries still being
    /// synced.
    pub committed_index: u64,
    /// Last index applied.
    pub applied_index: u64,
    /// The term of the last applied entry, or 0 if there is none.
    pub applied_term: u64,
    /// The effective membership, without a new member whose addition is not known to be committed.
    pub members: BTreeMap<NodeId, MemberStatus>,
    /// Bytes of the write-ahead log on disk.
    pub log_bytes: u64,
}

/// The status of one cluster member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberStatus {
    /// The member's URLs and location.
    pub peer: Peer,
    /// Whether the member is a learner. A new voter is a learner until it has caught up.
    pub is_learner: bool,
    /// Last index that the member has persisted. Set only on the leader.
    pub match_index: Option<u64>,
    /// Time since the member's last acknowledgment. Set only on the leader.
    pub since_last_ack: Option<Duration>,
    /// How long its recent log syncs took, if it has said so.
    pub sync_time: Option<Duration>,
    /// How long it recently took a quorum to answer it, if it has said so.
    pub quorum_round_trip: Option<Duration>,
    /// How many of its last 16 responses to heartbeats took longer than a vote may. Set only on the
    /// leader.
    pub late_heartbeats: u32,
    /// Whether this member's connections to it have broken five times in the last 15 seconds.
    pub has_unstable_link: bool,
    /// Whether it has said that its links made it give up leadership in the last 20 minutes.
    pub has_stepped_aside: bool,
}

/// Syncs that take less than this are never slow. etcd warns of a slow apply at the same duration.
const SLOW_SYNC_MIN: Duration = Duration::from_millis(100);
/// Round trips that take less than this are never slow, so that a distant center can be preferred.
const SLOW_ROUND_TRIP_MIN: Duration = Duration::from_millis(200);
/// How many times longer than another member a slow one takes.
const SLOW_FACTOR: u32 = 5;
/// With this many late heartbeats of 16, most elections fail, since each takes two round trips.
const LATE_HEARTBEATS_MIN: u32 = 5;

impl Status {
    /// Returns whether the log syncs of member `id` are much slower than those of some voter. Such a
    /// member delays every write while it leads, because its syncs block its consensus thread.
    #[must_use]
    pub fn has_slow_disk(&self, id: NodeId) -> bool {
        self.is_slow(id, SLOW_SYNC_MIN, |member| member.sync_time)
    }

    /// Returns whether member `id` takes much longer than some voter to reach a quorum.
    #[must_use]
    pub fn has_slow_link(&self, id: NodeId) -> bool {
        self.is_slow(id, SLOW_ROUND_TRIP_MIN, |member| member.quorum_round_trip)
    }

    /// Returns whether member `id` is too far behind this leader for a leadership transfer.
    #[must_use]
    pub fn is_lagging(&self, id: NodeId) -> bool {
        let matched = self.members.get(&id).and_then(|member| member.match_index);
        matched.is_none_or(|matched| self.last_log_index.saturating_sub(matched) > LEARNER_LAG_MAX)
    }

    /// Returns the voters whose links take longer than `vote_timeout` to reach a quorum, always or
    /// often. They cannot be relied on to win an election, or to help to win one.
    #[must_use]
    pub fn unelectable_voters(&self, vote_timeout: Duration) -> Vec<NodeId> {
        // Syncs delay probes on both sides, and that is not the link's fault.
        let sync_time = self.members.values().filter_map(|member| member.sync_time).max();
        let limit = vote_timeout.max(sync_time.unwrap_or_default().saturating_mul(SLOW_FACTOR));
        let voters = || self.members.iter().filter(|(_, it)| !it.is_learner);
        let is_late =
            |it: &MemberStatus| limit == vote_timeout && it.late_heartbeats >= LATE_HEARTBEATS_MIN;
        // If no quorum answers reliably, it is the leader's own link that is at fault.
        let worst = voters().map(|(_, it)| it.late_heartbeats).max().unwrap_or(0);
        let is_own = 2 * voters().filter(|(_, it)| 3 * it.late_heartbeats > worst).count()
            > voters().count();
        let slow = voters().filter(|(id, it)| {
            it.quorum_round_trip > Some(limit)
                || match is_own {
                    true => **id == self.node_id && voters().any(|(_, it)| is_late(it)),
                    false => is_late(it),
                }
        });
        slow.map(|(id, _)| *id).collect()
    }

    fn is_slow(
        &self,
        id: NodeId,
        time_min: Duration,
        time: fn(&MemberStatus) -> Option<Duration>,
    ) -> bool {
        let fastest =
            self.members.values().filter(|member| !member.is_learner).filter_map(time).min();
        let own = self.members.get(&id).and_then(time);
        own.zip(fastest)
            .is_some_and(|(own, fastest)| own >= time_min.max(fastest.saturating_mul(SLOW_FACTOR)))
    }
}

/// Counters since the member started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Metrics {
    /// Proposals accepted into the queue.
    pub proposals: u64,
    /// Proposals that failed.
    pub proposals_failed: u64,
    /// Batches proposed by this member.
    pub batches: u64,
    /// Batches forwarded to the leader.
    pub forwarded: u64,
    /// ReadIndex requests.
    pub reads: u64,
    /// Confirmations of leadership for reads.
    pub read_rounds: u64,
    /// Leader changes observed.
    pub leader_changes: u64,
    /// Syncs of the write-ahead log.
    pub log_syncs: u64,
    /// Snapshots sent to followers.
    pub snapshots_sent: u64,
    /// Snapshots received and installed.
    pub snapshots_received: u64,
    /// Bytes sent in requests to peers.
    pub peer_bytes_sent: u64,
    /// Bytes received in responses from peers.
    pub peer_bytes_received: u64,
    /// Peer connections that were rejected or closed with an error.
    pub peers_rejected: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_heartbeats_are_blamed_on_the_side_that_has_them_in_common() {
        let cases: [(_, _, &[NodeId]); 5] = [
            ([0, 4, 0], 1, &[]),
            ([0, 5, 0], 1, &[2]),
            ([0, 5, 2], 1, &[1]),
            ([0, 16, 1], 1, &[2]),
            ([0, 9, 0], 800, &[]),
        ];
        for (late, sync_ms, want) in cases {
            let sync_time = Some(Duration::from_millis(sync_ms));
            let member =
                |late_heartbeats| MemberStatus { late_heartbeats, sync_time, ..Default::default() };
            let members = (1..).zip(late.map(member)).collect();
            let status = Status { node_id: 1, members, ..Status::default() };
            assert_eq!(status.unelectable_voters(Duration::from_millis(350)), want, "{late:?}");
        }
    }
}
