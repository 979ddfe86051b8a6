//! The learners that the configuration names: the leader adds each once.
//!
//! One that was removed stays away, since ids never come back.

use std::{collections::BTreeMap, time::Duration};

use tripod_raft::{Node, Peer};

/// Time between looks at the membership.
const RETRY: Duration = Duration::from_millis(500);

/// Keeps at it until the membership has known all of `wanted`, by name and place, or the member stops.
pub(super) async fn add(node: Node, mut wanted: BTreeMap<u64, (String, Peer)>) {
    while !wanted.is_empty() && !node.is_stopped() {
        tokio::time::sleep(RETRY).await;
        // Before anything is applied nobody is known, removed ones included.
        if node.leader().is_none() {
            continue;
        }
        let known = node.status().members;
        // One that has moved, or was added by hand, has another id; its name or its place tells.
        let is_there = |name: &str, wanted: &Peer| {
            let state = node.state().read();
            known.iter().any(|(id, one)| {
                let named = state.member_attributes(*id).is_some_and(|found| found.name == name);
                named || one.peer.peer_urls.iter().any(|url| wanted.peer_urls.contains(url))
            })
        };
        wanted.retain(|id, (name, peer)| {
            !known.contains_key(id) && !is_there(name, peer) && !node.was_removed(*id)
        });
        if !node.is_leader() {
            continue;
        }
        let Some((id, (_, peer))) = wanted.first_key_value() else { return };
        match node.add_learner(*id, peer.clone()).await {
            Ok(()) => tracing::info!(node_id = id, "added a learner of the configuration"),
            Err(error) => {
                tracing::info!(node_id = id, %error, "learner not added yet, trying again")
            }
        }
    }
}
