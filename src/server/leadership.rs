//! Leadership transfers before a shutdown, which spares the cluster an election timeout, and away
//! from a slow member.

use std::{cmp::Reverse, time::Duration};

use tokio::time::Instant;
use tripod_raft::{MemberStatus, RaftNode, Status};

use super::Member;
use crate::centers::{
    layout::SharedLayout, planning::preference::rank, reachability::keeping_remote_site,
};

/// Interval between the leader's comparisons with the other voters.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Delay after a failed handover, which has paused the writes.
const RETRY_BACKOFF: Duration = Duration::from_secs(3);
/// How long round trips to the former quorum may be reported after the voters have changed.
const SETTLING_TIME: Duration = Duration::from_secs(10);

/// Hands leadership over whenever this member's disk or link is much slower than another voter's. Runs
/// until the member stops.
pub(super) async fn hand_over_if_slow(node: RaftNode, layout: SharedLayout) {
    let (mut voters, mut changed_at) = (0, Instant::now());
    while !node.is_stopped() {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let status = node.status();
        let count = status.members.values().filter(|member| !member.is_learner).count();
        if std::mem::replace(&mut voters, count) != count {
            changed_at = Instant::now();
        }
        let has_slow_link =
            changed_at.elapsed() >= SETTLING_TIME && status.has_slow_link(status.node_id);
        let has_slow_disk = status.has_slow_disk(status.node_id);
        let is_slow = has_slow_disk || has_slow_link;
        if status.leader != Some(status.node_id) || !is_slow {
            continue;
        }
        let MemberStatus { sync_time, quorum_round_trip, .. } = status.members[&status.node_id];
        // Its own syncs delay the responses that it sees.
        let silence_max = node.config().election_timeout() + 2 * sync_time.unwrap_or_default();
        // The disk takes precedence, so that two slow members do not take turns.
        let is_faster = |id: &u64| {
            let member = &status.members[id];
            !status.has_slow_disk(*id)
                && !member.has_unstable_link
                && match has_slow_disk {
                    true => member.sync_time.is_some(),
                    false => member.quorum_round_trip.is_some() && !status.has_slow_link(*id),
                }
        };
        let faster = successors(&status, silence_max, &layout.get().preference)
            .into_iter()
            .filter(is_faster)
            .collect();
        if let Some(&successor) = keeping_remote_site(&node, faster).await.first() {
            let result = node.transfer_leader(successor).await;
            let successor = format!("{successor:x}");
            let cause = if has_slow_disk { "log syncs" } else { "round trips to a quorum" };
            tracing::warn!(
                ?sync_time,
                ?quorum_round_trip,
                successor,
                ?result,
                "{cause} are slow; transferring leadership"
            );
            if result.is_err() {
                tokio::time::sleep(RETRY_BACKOFF).await;
            }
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
        let successors =
            successors(&self.node.status(), election_timeout, &self.layout.get().preference);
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

/// Returns the responsive voters, slow ones last, and then by leader preference and progress.
fn successors(status: &Status, election_timeout: Duration, order: &[String]) -> Vec<u64> {
    let others = status.members.iter().filter(|(id, member)| {
        let is_responsive = member.since_last_ack.is_some_and(|ago| ago < election_timeout);
        **id != status.node_id && !member.is_learner && is_responsive
    });
    let mut others: Vec<_> = others
        .map(|(id, member)| {
            let is_slow =
                status.has_slow_disk(*id) || status.has_slow_link(*id) || member.has_unstable_link;
            (is_slow, rank(order, &member.peer.center), Reverse(member.match_index), *id)
        })
        .collect();
    others.sort_unstable();
    others.into_iter().map(|(.., id)| id).collect()
}
