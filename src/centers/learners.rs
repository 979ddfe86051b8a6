//! Adds the learners from the configuration to the cluster, once each.
//!
//! A learner that was removed is not added again, because IDs are never reused.

use std::{collections::BTreeMap, time::Duration};

use tripod_raft::{Peer, RaftNode};

/// Interval between membership checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Runs until every learner in `pending` is or has been a member, or until this member stops.
pub(super) async fn add(node: RaftNode, mut pending: BTreeMap<u64, (String, Peer)>) {
    while !pending.is_empty() && !node.is_stopped() {
        tokio::time::sleep(CHECK_INTERVAL).await;
        // Until entries are applied, neither current nor removed members are known.
        if node.leader().is_none() {
            continue;
        }
        let members = node.status().members;
        // A learner that moved or was added manually has a different ID, so also match by name or
        // URL.
        let is_member = |name: &str, learner: &Peer| {
            let state = node.state().read();
            members.iter().any(|(id, member)| {
                let has_same_name =
                    state.member_attributes(*id).is_some_and(|attributes| attributes.name == name);
                has_same_name
                    || member.peer.peer_urls.iter().any(|url| learner.peer_urls.contains(url))
            })
        };
        pending.retain(|id, (name, peer)| {
            !members.contains_key(id) && !is_member(name, peer) && !node.was_removed(*id)
        });
        if !node.is_leader() {
            continue;
        }
        let Some((id, (_, peer))) = pending.first_key_value() else { return };
        match node.add_learner(*id, peer.clone()).await {
            Ok(()) => tracing::info!(node_id = id, "added configured learner"),
            Err(error) => {
                tracing::info!(node_id = id, %error, "failed to add learner; retrying")
            }
        }
    }
}
