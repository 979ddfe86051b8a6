//! A center that stays lost loses its votes until it is back, so that one more member may fail meanwhile.
//!
//! `tripod-centers` decides; here is what the leader sees, and the change.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use futures::future::join_all;
use tokio::time::Instant;
use tripod_raft::{RaftNode, Status};
use tripod_storage::codec;

use crate::centers::planning::demotion::{Voter, voters_to_demote};

/// Time between two looks at the others.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Number of the question among the members' whether one of some others is reached. Nobody is asked for: an answer is enough.
const CALL_PROBE: u8 = 6;
/// Members that one question may name.
const PROBE_TARGETS_MAX: usize = 16;

/// Runs until the member stops. Centers are lost after `patience`; zero: never.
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
            // Only the line to it is cut. Should this center be lost next, the others need its votes.
            if !std::mem::replace(&mut has_warned, true) {
                tracing::warn!(
                    members = ids.join(" "),
                    "only others reach this center: its members keep their votes"
                );
            }
            continue;
        }
        match node.demote_voters(lost.into_iter().collect()).await {
            Ok(()) => tracing::warn!(
                members = ids.join(" "),
                "a center is lost: its members have no vote until they are back"
            ),
            Err(error) => {
                tracing::info!(members = ids.join(" "), %error, "the votes of a lost center stay for now")
            }
        }
    }
}

/// Answers the leader whether this member reaches any of those that it names.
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

/// Whether a voter that answers this member reaches one of the `lost`.
async fn is_reachable_indirectly(node: &RaftNode, voters: &[Voter], lost: &[u64]) -> bool {
    let local_id = node.status().node_id;
    let running =
        voters.iter().filter(|voter| voter.unreachable_for.is_zero() && voter.id != local_id);
    let running: Vec<u64> = running.map(|voter| voter.id).collect();
    probe(node, &running, lost).await
}

/// Whether one of `members` answers, and says that it reaches one of `named` where these are given.
async fn probe(node: &RaftNode, members: &[u64], targets: &[u64]) -> bool {
    // Whoever is asked about others waits for them first.
    let timeout = node.config().election_timeout() * if targets.is_empty() { 1 } else { 2 };
    let request = codec::encode(&targets);
    let call = |id: &u64| node.call_member(*id, CALL_PROBE, &request, timeout);
    let responses = join_all(members.iter().take(PROBE_TARGETS_MAX).map(call)).await;
    responses
        .into_iter()
        .flatten()
        .any(|response| targets.is_empty() || codec::decode(&response).unwrap_or(false))
}

/// Since when each voter has been silent.
#[derive(Debug, Default)]
struct OutageTracker(BTreeMap<u64, Instant>);

impl OutageTracker {
    fn observe(&mut self, status: &Status, election_timeout: Duration, now: Instant) -> Vec<Voter> {
        let voters = status.members.iter().filter(|(_, member)| !member.is_learner);
        let voter = |(id, member): (&u64, &tripod_raft::MemberStatus)| {
            let is_responsive = member.acknowledged_ago.is_some_and(|ago| ago < election_timeout);
            if is_responsive || *id == status.node_id {
                self.0.remove(id);
            } else {
                self.0.entry(*id).or_insert(now);
            }
            let unreachable_for =
                self.0.get(id).map_or(Duration::ZERO, |since| now.duration_since(*since));
            // Just gone silent is not answering either.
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
