//! Handing leadership over before a member stops, so that the others need not find out that it is
//! gone.

use std::{cmp::Reverse, time::Duration};

use tripod_raft::Status;

use super::Member;
use crate::centers::planning::preference::rank;

impl Member {
    /// Makes another voter the leader if this member leads: writes then wait for milliseconds and not
    /// for an election timeout. Gives up after one, as the others may be on their way out, too.
    pub async fn transfer_leadership(&self) {
        if !self.node.is_leader() {
            return;
        }
        let election_timeout = self.node.config().election_timeout();
        let successors = successors(&self.node.status(), election_timeout, &self.leader_preference);
        let transfer = async {
            for successor in successors {
                match self.node.transfer_leader(successor).await {
                    Ok(()) => {
                        tracing::info!(
                            successor = format!("{successor:x}"),
                            "transferred leadership"
                        );
                        return;
                    }
                    Err(error) => tracing::warn!(%error, "leadership was not handed over"),
                }
            }
        };
        if tokio::time::timeout(election_timeout, transfer).await.is_err() {
            tracing::warn!("leadership was not handed over in time");
        }
    }
}

/// The voters that answered lately: those of centers that should lead first, and of these who has most of the log.
fn successors(status: &Status, election_timeout: Duration, order: &[String]) -> Vec<u64> {
    let others = status.members.iter().filter(|(id, member)| {
        let is_responsive = member.acknowledged_ago.is_some_and(|ago| ago < election_timeout);
        **id != status.node_id && !member.is_learner && is_responsive
    });
    let mut others: Vec<_> = others
        .map(|(id, member)| (rank(order, &member.peer.center), Reverse(member.match_index), *id))
        .collect();
    others.sort_unstable();
    others.into_iter().map(|(.., id)| id).collect()
}
