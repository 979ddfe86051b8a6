//! Compares the members' v2 keys.
//!
//! They have no history, so members are compared only while they are at the same v2 index or log entry.
//! A rejected write can create directories without taking an index, so a difference counts only if it
//! lasts.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use futures::future::join_all;
use serde::{Deserialize, Serialize};
use tripod_raft::RaftNode;
use tripod_storage::codec;

use super::{HASH_TIMEOUT, mismatched_members, raise_alarm};
use crate::service::{KvHash, Service};

/// Member call kind of hash requests.
const CALL_HASH_V2: u8 = 7;
/// How many rounds a check may take, and in how many of them a member must differ.
const ROUNDS_MAX: u32 = 20;
const MISMATCHES_MIN: u32 = 3;
const ROUND_INTERVAL: Duration = Duration::from_millis(200);

/// The state of a member's v2 keys.
#[derive(Clone, Copy, Deserialize, Serialize)]
struct V2Hash {
    hash: u32,
    index: u64,
    applied: u64,
}

impl V2Hash {
    /// Returns the form in which it is compared, where the index counts as data.
    fn comparable(self) -> KvHash {
        let hash = crc32c::crc32c_append(self.hash, &self.index.to_le_bytes());
        KvHash { hash, revision: 0, compact_revision: 0 }
    }
}

async fn hash(node: &RaftNode) -> Option<V2Hash> {
    let (index, applied, hasher) = {
        let state = node.state().read();
        (state.v2().index(), state.last_applied()?.index, state.v2().hasher())
    };
    Some(V2Hash { hash: tokio::task::spawn_blocking(hasher).await.ok()?, index, applied })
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
pub(super) async fn compare(client: &Service) {
    let (node, local_id) = (client.node(), client.identity().member_id);
    let fetch = async |id| {
        let response = node.call_member(id, CALL_HASH_V2, &[], HASH_TIMEOUT).await.ok()?;
        Some((id, codec::decode::<Option<V2Hash>>(&response).ok()??))
    };
    let mut mismatches = BTreeMap::new();
    for _ in 0..ROUNDS_MAX {
        let others = node.status().members.into_keys().filter(|id| *id != local_id);
        let (Some(local), peers) = tokio::join!(hash(node), join_all(others.map(fetch))) else {
            return;
        };
        let (peers, others): (Vec<_>, Vec<_>) = peers
            .into_iter()
            .flatten()
            .partition(|(_, peer)| peer.index == local.index || peer.applied == local.applied);
        let peers: BTreeMap<_, _> =
            peers.into_iter().map(|(id, it)| (id, it.comparable())).collect();
        let differing = mismatched_members(local_id, local.comparable(), &peers);
        // A member that could not be compared keeps its count.
        mismatches.retain(|id, _| differing.contains(id) || others.iter().any(|it| it.0 == *id));
        for member_id in differing {
            let count = mismatches.entry(member_id).or_insert(0);
            *count += 1;
            if *count == MISMATCHES_MIN {
                tracing::error!(
                    member_id,
                    index = local.index,
                    "found hash mismatch in the v2 keys"
                );
                raise_alarm(client, member_id).await;
            }
        }
        if others.is_empty() && mismatches.values().all(|count| *count >= MISMATCHES_MIN) {
            return;
        }
        tokio::time::sleep(ROUND_INTERVAL).await;
    }
    tracing::warn!(
        "cannot compare the v2 keys of all members, because they were not at the same index; trying again at the next check"
    );
}
