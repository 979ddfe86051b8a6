//! Handing leadership over before a member stops, so that the others need not find out that it is
//! gone.

use std::{cmp::Reverse, time::Duration};

use tripod_raft::Status;

use super::Member;
use crate::centers::planning::preference::rank;

impl Member {
    /// Makes another voter the leader if this member leads: writes then wait for milliseconds and not
    /// for an election timeout. Gives up after one, as the others may be on their way out, too.
    pub async fn hand_over(&self) {
        if !self.node.is_leader() {
            return;
        }
        let election = self.node.config().election_timeout();
        let successors = successors(&self.node.status(), election, &self.leader_preference);
        let trying = async {
            for successor in successors {
                match self.node.transfer_leader(successor).await {
                    Ok(()) => {
                        tracing::info!(successor = format!("{successor:x}"), "handed over");
                        return;
                    }
                    Err(error) => tracing::warn!(%error, "leadership was not handed over"),
                }
            }
        };
        if tokio::time::timeout(election, trying).await.is_err() {
            tracing::warn!("leadership was not handed over in time");
        }
    }
}

/// The voters that answered lately: those of centers that should lead first, and of these who has most of the log.
fn successors(status: &Status, election: Duration, order: &[String]) -> Vec<u64> {
    let others = status.members.iter().filter(|(id, member)| {
        let is_well = member.acknowledged_ago.is_some_and(|ago| ago < election);
        **id != status.node_id && !member.is_learner && is_well
    });
    let mut others: Vec<_> = others
        .map(|(id, member)| (rank(order, &member.peer.center), Reverse(member.match_index), *id))
        .collect();
    others.sort_unstable();
    others.into_iter().map(|(.., id)| id).collect()
}
