//! Transfers leadership to a more preferred center once a member there is stable, or to a voter
//! that reaches the remote site if the leader does not.
//!
//! The policy is in [`successor`]. This module tracks follower health and performs the transfer.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tokio::time::Instant;
use tripod_raft::{RaftNode, Status};

use crate::centers::{
    member::{durability, layout::SharedLayout, reachability},
    rules::preference::{CHECK_INTERVAL, Candidate, Incumbent, TRANSFER_COOLDOWN, rank, successor},
};

/// Maximum lag, in entries, for a follower to count as caught up.
const LAG_MAX: u64 = 1_000;

/// Runs until the member stops.
pub(super) async fn run(node: RaftNode, local_center: String, layout: SharedLayout) {
    reachability::register_handlers(&node);
    let mut tracker = StabilityTracker::default();
    let mut last_transfer: Option<Instant> = None;
    while !layout.get().preference.is_empty() && !node.is_stopped() {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let links = probe_links(&node, &local_center, &layout.get().preference).await;
        // On a promoted site, failback decides when leadership returns.
        if !node.is_leader() || node.state().read().promoted_site().is_some() {
            tracker = StabilityTracker::default();
            continue;
        }
        let (now, status) = (Instant::now(), node.status());
        let candidates = tracker.observe(&status, &links, node.config().election_timeout(), now);
        let leader = Incumbent {
            center: &local_center,
            remote_lost_for: tracker.remote_lost_since.map_or(Duration::ZERO, |since| now - since),
            is_congested: durability::is_congested(&links.ack_set, &status),
            since_transfer: last_transfer.map(|time| time.elapsed()),
        };
        let Some(successor) = successor(&layout.get().preference, leader, &candidates) else {
            continue;
        };
        last_transfer = Some(Instant::now());
        let successor_id = format!("{successor:x}");
        let is_rescue = links.is_leader_partitioned && links.connected.contains(&successor);
        // Otherwise the preference would return to the narrow link within seconds.
        let steps_aside = is_rescue && leader.is_congested;
        let result = match steps_aside {
            true => node.try_step_aside(successor).await,
            false => node.transfer_leader(successor).await,
        };
        match result {
            Ok(()) if steps_aside => tracing::warn!(
                successor_id,
                "links to the remote site hold up writes; transferred leadership, and suspended the \
                 leader preference for this center for 20 minutes"
            ),
            Ok(()) if is_rescue => {
                tracing::warn!(
                    successor_id,
                    "cannot reach the remote site; transferred leadership to a voter that can"
                )
            }
            Ok(()) => tracing::info!(successor_id, "transferred leadership to preferred center"),
            Err(error) => {
                tracing::info!(successor_id, %error, "failed to transfer leadership; retrying");
                // Leadership did not move, so skip the cooldown, but require the target to be
                // stable again.
                last_transfer = None;
                tracker = StabilityTracker::default();
            }
        }
    }
}

/// Which members reach the remote site.
#[derive(Debug, Default)]
struct RemoteLinks {
    /// The remote members that acknowledge writes. Empty in a single-site cluster.
    ack_set: Vec<u64>,
    is_leader_partitioned: bool,
    /// The voters that were asked and reach the remote site.
    connected: BTreeSet<u64>,
}

/// Probes the links of the voters that could take over. Sends nothing from a follower, or from a
/// leader in the preferred center whose remote members respond.
async fn probe_links(node: &RaftNode, local_center: &str, order: &[String]) -> RemoteLinks {
    let ack_set = node.state().read().remote_members().to_vec();
    if ack_set.is_empty() || !node.is_leader() {
        return RemoteLinks::default();
    }
    let (status, timeout) = (node.status(), node.config().election_timeout());
    let is_suspect = !durability::is_available(&ack_set, &status, timeout);
    let voters = status.members.iter().filter(|(id, member)| {
        let is_responsive = member.since_last_ack.is_some_and(|ago| ago < timeout);
        let is_preferred = rank(order, &member.peer.center) < rank(order, local_center);
        **id != status.node_id
            && !member.is_learner
            && is_responsive
            && (is_suspect || is_preferred)
    });
    let voters: Vec<u64> = voters.map(|(id, _)| *id).collect();
    // The leader takes the same test as the voters. Otherwise, remote members that answer pings but
    // do not replicate would make leadership go around in circles.
    let (is_leader_partitioned, connected) = tokio::join!(
        async { is_suspect && !reachability::reaches_remote_site(node).await },
        reachability::voters_reaching_remote_site(node, &voters),
    );
    RemoteLinks { ack_set, is_leader_partitioned, connected }
}

/// Tracks how long the conditions for a transfer have held.
#[derive(Debug, Default)]
struct StabilityTracker {
    /// Since when each voter has been responsive and caught up.
    healthy_since: BTreeMap<u64, Instant>,
    /// Since when each voter has reached the remote site.
    connected_since: BTreeMap<u64, Instant>,
    /// When each member last had a slow or unstable link, within [`TRANSFER_COOLDOWN`]. One fast
    /// probe does not show that it has recovered.
    slow_link_at: BTreeMap<u64, Instant>,
    /// Since when the leader has not reached the remote site.
    remote_lost_since: Option<Instant>,
}

impl StabilityTracker {
    fn observe(
        &mut self,
        status: &Status,
        links: &RemoteLinks,
        election_timeout: Duration,
        now: Instant,
    ) -> Vec<Candidate> {
        self.remote_lost_since =
            links.is_leader_partitioned.then(|| self.remote_lost_since.unwrap_or(now));
        self.connected_since.retain(|id, _| links.connected.contains(id));
        // The members of a center share its links.
        let is_avoided = |center: &String| {
            status.members.values().any(|it| it.has_stepped_aside && it.peer.center == *center)
        };
        // A slow disk delays probes too.
        let slow = status.members.keys().filter(|id| {
            status.members[id].has_unstable_link
                || is_avoided(&status.members[id].peer.center)
                || status.has_slow_link(**id) && !status.has_slow_disk(**id)
        });
        self.slow_link_at.extend(slow.map(|id| (*id, now)));
        self.slow_link_at.retain(|_, at| now - *at < TRANSFER_COOLDOWN);
        let is_healthy = |id: &u64| {
            let member = status.members.get(id);
            member.is_some_and(|member| {
                let is_responsive = member.since_last_ack.is_some_and(|ago| ago < election_timeout);
                let is_caught_up = member
                    .match_index
                    .is_some_and(|index| index + LAG_MAX >= status.last_log_index);
                !member.is_learner && is_responsive && is_caught_up
            })
        };
        self.healthy_since.retain(|id, _| is_healthy(id));
        let others =
            status.members.iter().filter(|(id, _)| **id != status.node_id && is_healthy(id));
        let candidate = |(id, member): (&u64, &tripod_raft::MemberStatus)| {
            let since = *self.healthy_since.entry(*id).or_insert(now);
            let stable_for = now.duration_since(since);
            let reaches_remote_for = if links.ack_set.is_empty() {
                Some(Duration::MAX)
            } else {
                let is_connected = links.connected.contains(id);
                is_connected.then(|| now - *self.connected_since.entry(*id).or_insert(now))
            };
            let (center, is_remote) = (member.peer.center.clone(), links.ack_set.contains(id));
            let is_slow = status.has_slow_disk(*id) || self.slow_link_at.contains_key(id);
            Candidate { id: *id, center, stable_for, is_remote, is_slow, reaches_remote_for }
        };
        others.map(candidate).collect()
    }
}

#[cfg(test)]
mod tests {
    use tripod_raft::{MemberStatus, Peer};

    use super::*;

    #[test]
    fn link_stays_slow_until_it_has_been_fast_for_the_cooldown() {
        let member = |round_trip_ms| MemberStatus {
            match_index: Some(0),
            since_last_ack: Some(Duration::ZERO),
            quorum_round_trip: Some(Duration::from_millis(round_trip_ms)),
            ..MemberStatus::default()
        };
        let (mut tracker, start) = (StabilityTracker::default(), Instant::now());
        for (at_s, round_trip_ms, want) in
            [(0, 190, false), (1, 210, true), (30, 190, true), (31, 190, false)]
        {
            let members = [(1, member(1)), (2, member(round_trip_ms))].into();
            let status = Status { node_id: 1, members, ..Status::default() };
            let now = start + Duration::from_secs(at_s);
            let candidates = tracker.observe(&status, &RemoteLinks::default(), CHECK_INTERVAL, now);
            assert_eq!(candidates[0].is_slow, want, "after {at_s} s");
        }
    }

    #[test]
    fn member_whose_connections_break_counts_as_slow() {
        for (has_unstable_link, has_stepped_aside) in [(true, false), (false, true)] {
            let (match_index, since_last_ack) = (Some(0), Some(Duration::ZERO));
            let member = MemberStatus {
                match_index,
                since_last_ack,
                has_unstable_link,
                has_stepped_aside,
                ..MemberStatus::default()
            };
            let status = Status { node_id: 1, members: [(2, member)].into(), ..Status::default() };
            let (mut tracker, links) = (StabilityTracker::default(), RemoteLinks::default());
            assert!(tracker.observe(&status, &links, CHECK_INTERVAL, Instant::now())[0].is_slow);
        }
    }

    #[test]
    fn whole_center_of_a_member_that_has_stepped_aside_counts_as_slow() {
        let member = |(center, has_stepped_aside): (&str, bool)| MemberStatus {
            peer: Peer { center: center.to_owned(), ..Peer::default() },
            match_index: Some(0),
            since_last_ack: Some(Duration::ZERO),
            has_stepped_aside,
            ..MemberStatus::default()
        };
        let members = (2..).zip([("a", true), ("a", false), ("b", false)].map(member)).collect();
        let status = Status { node_id: 1, members, ..Status::default() };
        let (mut tracker, links) = (StabilityTracker::default(), RemoteLinks::default());
        let candidates = tracker.observe(&status, &links, CHECK_INTERVAL, Instant::now());
        assert_eq!(candidates.iter().map(|it| it.is_slow).collect::<Vec<_>>(), [true, true, false]);
    }

    #[test]
    fn lag_resets_stability() {
        let member = |match_index, ago_ms| MemberStatus {
            peer: Peer { center: "home".to_owned(), ..Peer::default() },
            match_index: Some(match_index),
            since_last_ack: Some(Duration::from_millis(ago_ms)),
            ..MemberStatus::default()
        };
        let (mut tracker, start) = (StabilityTracker::default(), Instant::now());
        let second = Duration::from_secs(1);
        let mut observe = |match_index, ago_ms, now_s: u32| {
            let members = [(1, member(0, 0)), (2, member(match_index, ago_ms))].into();
            let status = Status { node_id: 1, last_log_index: 5_000, members, ..Status::default() };
            let candidates =
                tracker.observe(&status, &RemoteLinks::default(), second, start + now_s * second);
            candidates.first().map(|candidate| candidate.stable_for.as_secs())
        };
        assert_eq!(observe(5_000, 10, 0), Some(0));
        assert_eq!(observe(4_500, 10, 7), Some(7));
        assert_eq!(observe(3_000, 10, 8), None, "lagging");
        assert_eq!(observe(5_000, 10, 9), Some(0));
        assert_eq!(observe(5_000, 1_500, 10), None, "unresponsive");
    }
}
