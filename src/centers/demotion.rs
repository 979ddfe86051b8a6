//! Demotes the voters of a failed center until it recovers, which restores fault tolerance.
//!
//! The policy is in [`voters_to_demote`]. This module tracks reachability and changes the
//! membership.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use futures::future::join_all;
use tokio::time::Instant;
use tripod_raft::{RaftNode, Status};
use tripod_storage::codec;

use crate::centers::planning::demotion::{Voter, voters_to_demote};

/// Interval between reachability checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Member call kind that checks whether the callee can reach any of the listed members. With an
/// empty list, it is a ping.
const CALL_PROBE: u8 = 6;
/// Maximum number of members probed per call.
const PROBE_TARGETS_MAX: usize = 16;

/// Runs until the member stops. A center counts as failed after `timeout`; zero disables demotion.
pub(super) async fn run(node: RaftNode, timeout: Duration) {
    register_handler(&node);
    let mut outages = OutageTracker::default();
    let mut has_warned = false;
    while !timeout.is_zero() && !node.is_stopped() {
        tokio::time::sleep(CHECK_INTERVAL).await;
        if !node.is_leader() {
            outages = OutageTracker::default();
            continue;
        }
        let voters =
            outages.observe(&node.status(), node.config().election_timeout(), Instant::now());
        let lost = voters_to_demote(&voters, timeout);
        if lost.is_empty() {
            has_warned = false;
            continue;
        }
        let ids: Vec<String> = lost.iter().map(|id| format!("{id:x}")).collect();
        if is_reachable_indirectly(&node, &voters, &lost).await {
            // Only the leader's link to that center is down. If the leader's center fails next, the
            // remaining members need those voters for quorum.
            if !std::mem::replace(&mut has_warned, true) {
                tracing::warn!(
                    members = ids.join(" "),
                    "center is reachable only from other members; not demoting its voters"
                );
            }
            continue;
        }
        match node.demote_voters(lost.into_iter().collect()).await {
            Ok(()) => tracing::warn!(
                members = ids.join(" "),
                "center is unreachable; demoted its voters to learners until they recover"
            ),
            Err(error) => {
                tracing::info!(members = ids.join(" "), %error, "failed to demote voters of unreachable center")
            }
        }
    }
}

/// Registers the handler for [`CALL_PROBE`].
fn register_handler(node: &RaftNode) {
    let weak = node.downgrade();
    node.on_member_call(CALL_PROBE, move |request| {
        let node = weak.upgrade();
        Box::pin(async move {
            let targets: Vec<u64> = codec::decode(&request).unwrap_or_default();
            let Some(node) = node.filter(|_| !targets.is_empty()) else { return Bytes::new() };
            Bytes::from(codec::encode(&probe(&node, &targets, &[]).await))
        })
    });
}

/// Returns whether any reachable voter can reach one of `lost`.
async fn is_reachable_indirectly(node: &RaftNode, voters: &[Voter], lost: &[u64]) -> bool {
    let local_id = node.status().node_id;
    let running =
        voters.iter().filter(|voter| voter.unreachable_for.is_zero() && voter.id != local_id);
    let running: Vec<u64> = running.map(|voter| voter.id).collect();
    probe(node, &running, lost).await
}

/// Returns whether any of `members` responds and, unless `targets` is empty, can reach one of them.
async fn probe(node: &RaftNode, members: &[u64], targets: &[u64]) -> bool {
    // An indirect probe includes the callee's own probe timeout.
    let timeout = node.config().election_timeout() * if targets.is_empty() { 1 } else { 2 };
    let request = codec::encode(&targets);
    let call = |id: &u64| node.call_member(*id, CALL_PROBE, &request, timeout);
    let responses = join_all(members.iter().take(PROBE_TARGETS_MAX).map(call)).await;
    responses
        .into_iter()
        .flatten()
        .any(|response| targets.is_empty() || codec::decode(&response).unwrap_or(false))
}

/// Tracks since when each voter has been unreachable.
#[derive(Debug, Default)]
struct OutageTracker(BTreeMap<u64, Instant>);

impl OutageTracker {
    fn observe(&mut self, status: &Status, election_timeout: Duration, now: Instant) -> Vec<Voter> {
        let voters = status.members.iter().filter(|(_, member)| !member.is_learner);
        let voter = |(id, member): (&u64, &tripod_raft::MemberStatus)| {
            let is_responsive = member.since_last_ack.is_some_and(|ago| ago < election_timeout);
            if is_responsive || *id == status.node_id {
                self.0.remove(id);
            } else {
                self.0.entry(*id).or_insert(now);
            }
            let unreachable_for =
                self.0.get(id).map_or(Duration::ZERO, |since| now.duration_since(*since));
            // Zero means reachable, so round up for an outage that has just started.
            let unreachable_for = if self.0.contains_key(id) {
                unreachable_for.max(CHECK_INTERVAL)
            } else {
                unreachable_for
            };
            Voter { id: *id, center: member.peer.center.clone(), unreachable_for }
        };
        voters.map(voter).collect()
    }
}
