//! A center that stays lost loses its votes until it is back, so that one more member may fail meanwhile.
//!
//! `tripod-centers` decides; here is what the leader sees, and the change.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use futures::future::join_all;
use tokio::time::Instant;
use tripod_raft::{Node, Status};
use tripod_storage::codec;

use crate::centers::planning::votes::{Voter, lost};

/// Time between two looks at the others.
const LOOK: Duration = Duration::from_secs(1);
/// Number of the question among the members' whether one of some others is reached. Nobody is asked for: an answer is enough.
const CALL_REACHED: u8 = 6;
/// Members that one question may name.
const ASKED_MAX: usize = 16;

/// Runs until the member stops. Centers are lost after `patience`; zero: never.
pub(super) async fn keep(node: Node, patience: Duration) {
    answer(&node);
    let mut silences = Silences::default();
    let mut is_told = false;
    while !patience.is_zero() && !node.is_stopped() {
        tokio::time::sleep(LOOK).await;
        if !node.is_leader() {
            silences = Silences::default();
            continue;
        }
        let voters =
            silences.look(&node.status(), node.config().election_timeout(), Instant::now());
        let lost = lost(&voters, patience);
        if lost.is_empty() {
            is_told = false;
            continue;
        }
        let ids: Vec<String> = lost.iter().map(|id| format!("{id:x}")).collect();
        if others_reach(&node, &voters, &lost).await {
            // Only the line to it is cut. Should this center be lost next, the others need its votes.
            if !std::mem::replace(&mut is_told, true) {
                tracing::warn!(
                    members = ids.join(" "),
                    "only others reach this center: its members keep their votes"
                );
            }
            continue;
        }
        match node.suspend_votes(lost.into_iter().collect()).await {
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
fn answer(node: &Node) {
    let weak = node.downgrade();
    node.on_member_call(CALL_REACHED, move |request| {
        let node = weak.upgrade();
        Box::pin(async move {
            let named: Vec<u64> = codec::decode(&request).unwrap_or_default();
            let Some(node) = node.filter(|_| !named.is_empty()) else { return Bytes::new() };
            Bytes::from(codec::encode(&reach(&node, &named, &[]).await))
        })
    });
}

/// Whether a voter that answers this member reaches one of the `lost`.
async fn others_reach(node: &Node, voters: &[Voter], lost: &[u64]) -> bool {
    let own = node.status().node_id;
    let running = voters.iter().filter(|voter| voter.silent_for.is_zero() && voter.id != own);
    let running: Vec<u64> = running.map(|voter| voter.id).collect();
    reach(node, &running, lost).await
}

/// Whether one of `members` answers, and says that it reaches one of `named` where these are given.
async fn reach(node: &Node, members: &[u64], named: &[u64]) -> bool {
    // Whoever is asked about others waits for them first.
    let patience = node.config().election_timeout() * if named.is_empty() { 1 } else { 2 };
    let question = codec::encode(&named);
    let ask = |id: &u64| node.call_member(*id, CALL_REACHED, &question, patience);
    let answers = join_all(members.iter().take(ASKED_MAX).map(ask)).await;
    answers
        .into_iter()
        .flatten()
        .any(|answer| named.is_empty() || codec::decode(&answer).unwrap_or(false))
}

/// Since when each voter has been silent.
#[derive(Debug, Default)]
struct Silences(BTreeMap<u64, Instant>);

impl Silences {
    fn look(&mut self, status: &Status, election_timeout: Duration, now: Instant) -> Vec<Voter> {
        let voters = status.members.iter().filter(|(_, member)| !member.is_learner);
        let voter = |(id, member): (&u64, &tripod_raft::MemberStatus)| {
            let answers = member.acknowledged_ago.is_some_and(|ago| ago < election_timeout);
            if answers || *id == status.node_id {
                self.0.remove(id);
            } else {
                self.0.entry(*id).or_insert(now);
            }
            let silent_for =
                self.0.get(id).map_or(Duration::ZERO, |since| now.duration_since(*since));
            // Just gone silent is not answering either.
            let silent_for =
                if self.0.contains_key(id) { silent_for.max(LOOK) } else { silent_for };
            Voter { id: *id, center: member.peer.center.clone(), silent_for }
        };
        voters.map(voter).collect()
    }
}
