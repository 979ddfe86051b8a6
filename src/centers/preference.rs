//! Transfers leadership to a more preferred center once a member there is stable.
//!
//! The policy is in [`successor`]. This module tracks follower health and performs the transfer.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tokio::time::Instant;
use tripod_raft::{RaftNode, Status};

use crate::centers::planning::preference::{Candidate, successor};

/// Interval between follower health checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum lag, in entries, for a follower to count as caught up.
const LAG_MAX: u64 = 1_000;

/// Runs until the member stops. `order` lists the centers from most to least preferred.
pub(super) async fn run(node: RaftNode, local_center: String, order: Arc<[String]>) {
    let mut tracker = StabilityTracker::default();
    let mut last_transfer: Option<Instant> = None;
    while !order.is_empty() && !node.is_stopped() {
        tokio::time::sleep(CHECK_INTERVAL).await;
        if !node.is_leader() {
            tracker = StabilityTracker::default();
            continue;
        }
        let candidates =
            tracker.observe(&node.status(), node.config().election_timeout(), Instant::now());
        let since_last = last_transfer.map(|time| time.elapsed());
        let Some(successor) = successor(&order, &local_center, &candidates, since_last) else {
            continue;
        };
        last_transfer = Some(Instant::now());
        let successor_id = format!("{successor:x}");
        match node.transfer_leader(successor).await {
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

/// Tracks since when each voter has been responsive and caught up.
#[derive(Debug, Default)]
struct StabilityTracker(BTreeMap<u64, Instant>);

impl StabilityTracker {
    fn observe(
        &mut self,
        status: &Status,
        election_timeout: Duration,
        now: Instant,
    ) -> Vec<Candidate> {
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
        self.0.retain(|id, _| is_healthy(id));
        let others =
            status.members.iter().filter(|(id, _)| **id != status.node_id && is_healthy(id));
        let candidate = |(id, member): (&u64, &tripod_raft::MemberStatus)| {
            let since = *self.0.entry(*id).or_insert(now);
            let stable_for = now.duration_since(since);
            Candidate { id: *id, center: member.peer.center.clone(), stable_for }
        };
        others.map(candidate).collect()
    }
}

#[cfg(test)]
mod tests {
    use tripod_raft::{MemberStatus, Peer};

    use super::*;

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
            let candidates = tracker.observe(&status, second, start + now_s * second);
            candidates.first().map(|candidate| candidate.stable_for.as_secs())
        };
        assert_eq!(observe(5_000, 10, 0), Some(0));
        assert_eq!(observe(4_500, 10, 7), Some(7));
        assert_eq!(observe(3_000, 10, 8), None, "lagging");
        assert_eq!(observe(5_000, 10, 9), Some(0));
        assert_eq!(observe(5_000, 1_500, 10), None, "unresponsive");
    }
}
