//! Compares the members' v2 keys.
//!
//! They have no history, so members are compared only while they are at the same v2 index. A rejected
//! write can create directories without taking an index, so a difference counts only if it lasts.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use futures::future::join_all;
use tripod_raft::RaftNode;
use tripod_storage::codec;

use super::{HASH_TIMEOUT, mismatched_members, raise_alarm};
use crate::client::{Client, KvHash};

/// Member call kind of hash requests.
const CALL_HASH_V2: u8 = 7;
/// How many rounds a check may take, and in how many of them a member must differ.
const ROUNDS_MAX: u32 = 20;
const MISMATCHES_MIN: u32 = 3;
const ROUND_INTERVAL: Duration = Duration::from_millis(200);

/// Returns the hash, with the v2 index as its revision.
async fn hash(node: &RaftNode) -> Option<KvHash> {
    let (index, hasher) = {
        let state = node.state().read();
        (state.v2().index(), state.v2().hasher())
    };
    let hash = tokio::task::spawn_blocking(hasher).await.ok()?;
    Some(KvHash { hash, revision: index.cast_signed(), compact_revision: 0 })
}

pub(super) fn register_handler(node: &RaftNode) {
    let weak = node.downgrade();
    node.on_member_call(CALL_HASH_V2, move |_| {
        let node = weak.upgrade();
        Box::pin(async move {
            let Some(node) = node else { return Bytes::new() };
            codec::encode(&hash(&node).await).into()
        })
    });
}

/// Raises the alarm for the members that differ from the majority.
pub(super) async fn compare(client: &Client) {
    let (node, local_id) = (client.node(), client.identity().member_id);
    let fetch = async |id| {
        let response = node.call_member(id, CALL_HASH_V2, &[], HASH_TIMEOUT).await.ok()?;
        Some((id, codec::decode::<Option<KvHash>>(&response).ok()??))
    };
    let mut mismatches = BTreeMap::new();
    for _ in 0..ROUNDS_MAX {
        let others = node.status().members.into_keys().filter(|id| *id != local_id);
        let (Some(local), peers) = tokio::join!(hash(node), join_all(others.map(fetch))) else {
            return;
        };
        let peers: BTreeMap<_, _> = peers.into_iter().flatten().collect();
        // Among fewer members, the majority could be wrong.
        if peers.values().all(|peer| peer.revision == local.revision) {
            let differing = mismatched_members(local_id, local, &peers);
            mismatches = differing
                .into_iter()
                .map(|id| (id, mismatches.get(&id).unwrap_or(&0) + 1))
                .collect();
            if mismatches.values().all(|count| *count >= MISMATCHES_MIN) {
                for member_id in mismatches.into_keys() {
                    tracing::error!(
                        member_id,
                        index = local.revision,
                        "found hash mismatch in the v2 keys"
                    );
                    raise_alarm(client, member_id).await;
                }
                return;
            }
        }
        tokio::time::sleep(ROUND_INTERVAL).await;
    }
    tracing::warn!(
        "cannot compare the v2 keys, because the members were not at the same index; trying again at the next check"
    );
}
