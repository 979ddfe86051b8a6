//! Leadership goes home: to the center that should lead, as soon as a member there has kept up for a while.
//!
//! `tripod-centers` decides; here is what the leader sees, and the transfer.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tokio::time::Instant;
use tripod_raft::{Node, Status};

use crate::centers::planning::preference::{Candidate, successor};

/// Time between two looks at the others.
const LOOK: Duration = Duration::from_secs(1);
/// A member further behind, in entries, does not keep up.
const LAG_MAX: u64 = 1_000;

/// Runs until the member stops. `order` has the centers that should lead, the first before all others.
pub(super) async fn keep(node: Node, own_center: String, order: Arc<[String]>) {
    let mut steady = Steady::default();
    let mut handed_over: Option<Instant> = None;
    while !order.is_empty() && !node.is_stopped() {
        tokio::time::sleep(LOOK).await;
        if !node.is_leader() {
            steady = Steady::default();
            continue;
        }
        let candidates =
            steady.look(&node.status(), node.config().election_timeout(), Instant::now());
        let since_last = handed_over.map(|at| at.elapsed());
        let Some(successor) = successor(&order, &own_center, &candidates, since_last) else {
            continue;
        };
        handed_over = Some(Instant::now());
        let successor_id = format!("{successor:x}");
        match node.transfer_leader(successor).await {
            Ok(()) => tracing::info!(successor_id, "handed over to the center that should lead"),
            Err(error) => {
                tracing::info!(successor_id, %error, "not handed over, trying again soon");
                // It has not been away: only whoever is to have it has to be steady anew.
                handed_over = None;
                steady = Steady::default();
            }
        }
    }
}

/// Since when each voter has answered and kept up.
#[derive(Debug, Default)]
struct Steady(BTreeMap<u64, Instant>);

impl Steady {
    fn look(
        &mut self,
        status: &Status,
        election_timeout: Duration,
        now: Instant,
    ) -> Vec<Candidate> {
        let keeps_up = |id: &u64| {
            let member = status.members.get(id);
            member.is_some_and(|member| {
                let answers = member.acknowledged_ago.is_some_and(|ago| ago < election_timeout);
                let near =
                    member.match_index.is_some_and(|at| at + LAG_MAX >= status.last_log_index);
                !member.is_learner && answers && near
            })
        };
        self.0.retain(|id, _| keeps_up(id));
        let others = status.members.iter().filter(|(id, _)| **id != status.node_id && keeps_up(id));
        let candidate = |(id, member): (&u64, &tripod_raft::MemberStatus)| {
            let since = *self.0.entry(*id).or_insert(now);
            let steady_for = now.duration_since(since);
            Candidate { id: *id, center: member.peer.center.clone(), steady_for }
        };
        others.map(candidate).collect()
    }
}

#[cfg(test)]
mod tests {
    use tripod_raft::{MemberStatus, Peer};

    use super::*;

    #[test]
    fn whoever_fell_behind_begins_anew() {
        let member = |match_index, ago_ms| MemberStatus {
            peer: Peer { center: "home".to_owned(), ..Peer::default() },
            match_index: Some(match_index),
            acknowledged_ago: Some(Duration::from_millis(ago_ms)),
            ..MemberStatus::default()
        };
        let (mut steady, start) = (Steady::default(), Instant::now());
        let second = Duration::from_secs(1);
        let mut look = |match_index, ago_ms, at: u32| {
            let members = [(1, member(0, 0)), (2, member(match_index, ago_ms))].into();
            let status = Status { node_id: 1, last_log_index: 5_000, members, ..Status::default() };
            let found = steady.look(&status, second, start + at * second);
            found.first().map(|candidate| candidate.steady_for.as_secs())
        };
        assert_eq!(look(5_000, 10, 0), Some(0));
        assert_eq!(look(4_500, 10, 7), Some(7));
        assert_eq!(look(3_000, 10, 8), None, "behind");
        assert_eq!(look(5_000, 10, 9), Some(0));
        assert_eq!(look(5_000, 1_500, 10), None, "silent");
    }
}
