//! Leadership transfer before shutdown, which spares the cluster an election timeout.

use std::{cmp::Reverse, time::Duration};

use tripod_raft::Status;

use super::Member;
use crate::centers::planning::preference::rank;

impl Member {
    /// If this member is the leader, transfers leadership to another voter, so that writes pause
    /// only for milliseconds. Gives up after one election timeout, since the other members may be
    /// stopping too.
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
                    Err(error) => tracing::warn!(%error, "failed to transfer leadership"),
                }
            }
        };
        if tokio::time::timeout(election_timeout, transfer).await.is_err() {
            tracing::warn!("leadership transfer timed out");
        }
    }
}

/// Returns the responsive voters, ordered by leader preference and then by replication progress.
fn successors(status: &Status, election_timeout: Duration, order: &[String]) -> Vec<u64> {
    let others = status.members.iter().filter(|(id, member)| {
        let is_responsive = member.since_last_ack.is_some_and(|ago| ago < election_timeout);
        **id != status.node_id && !member.is_learner && is_responsive
    });
    let mut others: Vec<_> = others
        .map(|(id, member)| (rank(order, &member.peer.center), Reverse(member.match_index), *id))
        .collect();
    others.sort_unstable();
    others.into_iter().map(|(.., id)| id).collect()
}
