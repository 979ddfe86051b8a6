//! The learners that the configuration names: the leader adds each once.
//!
//! One that was removed stays away, since ids never come back.

use std::{collections::BTreeMap, time::Duration};

use tripod_raft::{Peer, RaftNode};

/// Time between looks at the membership.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Keeps at it until the membership has known all of `wanted`, by name and place, or the member stops.
pub(super) async fn add(node: RaftNode, mut pending: BTreeMap<u64, (String, Peer)>) {
    while !pending.is_empty() && !node.is_stopped() {
        tokio::time::sleep(CHECK_INTERVAL).await;
        // Before anything is applied nobody is known, removed ones included.
        if node.leader().is_none() {
            continue;
        }
        let members = node.status().members;
        // One that has moved, or was added by hand, has another id; its name or its place tells.
        let is_member = |name: &str, learner: &Peer| {
            let state = node.state().read();
            members.iter().any(|(id, member)| {
                let named =
                    state.member_attributes(*id).is_some_and(|attributes| attributes.name == name);
                named || member.peer.peer_urls.iter().any(|url| learner.peer_urls.contains(url))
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
            Ok(()) => tracing::info!(node_id = id, "added a learner of the configuration"),
            Err(error) => {
                tracing::info!(node_id = id, %error, "learner not added yet, trying again")
            }
        }
    }
}
