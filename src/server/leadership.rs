//! Leadership transfers before a shutdown, which spares the cluster an election timeout, and away
//! from a slow disk.

use std::{cmp::Reverse, time::Duration};

use tripod_raft::{RaftNode, Status};

use super::Member;
use crate::centers::{planning::preference::rank, reachability::keeping_remote_site};

/// Interval between the leader's checks of its disk.
const DISK_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Hands leadership over whenever this member's disk is much slower than another voter's. Runs until
/// the member stops. `order` lists the centers from most to least preferred.
pub(super) async fn avoid_slow_disk(node: RaftNode, order: Vec<String>) {
    while !node.is_stopped() {
        tokio::time::sleep(DISK_CHECK_INTERVAL).await;
        let status = node.status();
        if status.leader != Some(status.node_id) || !status.has_slow_disk(status.node_id) {
            continue;
        }
        let sync_time = status.members.get(&status.node_id).and_then(|member| member.sync_time);
        // Its own syncs delay the responses that it sees.
        let silence_max = node.config().election_timeout() + 2 * sync_time.unwrap_or_default();
        let is_fast =
            |id: &u64| status.members[id].sync_time.is_some() && !status.has_slow_disk(*id);
        let fast = successors(&status, silence_max, &order).into_iter().filter(is_fast).collect();
        if let Some(&successor) = keeping_remote_site(&node, fast).await.first() {
            let result = node.transfer_leader(successor).await;
            let successor = format!("{successor:x}");
            tracing::warn!(
                ?sync_time,
                successor,
                ?result,
                "log syncs are slow; transferring leadership"
            );
        }
    }
}

impl Member {
    /// If this member is the leader, transfers leadership to another voter, so that writes pause
    /// only for milliseconds. Gives up after one election timeout, since the other members may be
    /// stopping too.
    pub async fn transfer_leadership(&self) {
        if !self.node.is_leader() {
            return;
        }
        self.client.checkpoint_leases().await;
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
