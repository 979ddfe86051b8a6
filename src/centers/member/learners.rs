//! Adds the learners from the configuration to the cluster, once each.
//!
//! A learner that was removed is not added again, because IDs are never reused.

use std::{collections::BTreeMap, time::Duration};

use tripod_raft::{Peer, RaftNode};

/// Interval between membership checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Runs until every learner in `pending` has started or was removed, or until this member stops.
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
        let name_of = |id: u64| node.state().read().member_attributes(id).map(|it| it.name.clone());
        let find = |learner_id: u64, (name, learner): &(String, Peer)| {
            let found = members.iter().find(|(id, member)| {
                **id == learner_id
                    || name_of(**id).as_ref() == Some(name)
                    || member.peer.peer_urls.iter().any(|url| learner.peer_urls.contains(url))
            });
            found.map(|(id, _)| *id)
        };
        // Until a learner has published its name, a new leader may discard the change that added it.
        pending
            .retain(|id, it| find(*id, it).and_then(name_of).is_none() && !node.was_removed(*id));
        let missing = pending.iter().find(|(id, it)| node.is_leader() && find(**id, it).is_none());
        let Some((id, (_, peer))) = missing else { continue };
        match node.add_learner(*id, peer.clone()).await {
            Ok(()) => tracing::info!(node_id = id, "added configured learner"),
            Err(error) => {
                tracing::info!(node_id = id, %error, "failed to add learner; retrying")
            }
        }
    }
}
