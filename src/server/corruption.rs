//! Corruption detection by comparing the members' key space hashes at the same revision.
//!
//! As in etcd, there are three checks: at startup (`initial-corrupt-check`, which fails the start),
//! periodically on the leader (`corrupt-check-time`), and on the leader after compaction
//! (`compact-hash-check`). The last two raise the CORRUPT alarm for members that differ from the
//! majority, and the cluster rejects writes until an operator clears it.
//!
//! The periodic check also compares the v2 keys.
//!
//! Invariants:
//! - hashes are compared only at equal revisions and compact revisions, so a slow member is never
//!   mistaken for a corrupt one;
//! - hashing never holds a lock for long ([`compute_kv_hash`]).

mod v2;

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use futures::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep_until, timeout};
use tripod_raft::{NodeId, RaftNode};
use tripod_storage::{
    Rejected, Revision,
    command::{AlarmAction, AlarmKind},
};

use crate::{
    config::Config,
    service::{Error, KvHash, Service, compute_kv_hash},
};

/// Member call kind of hash requests (see [`RaftNode::call_member`]).
const CALL_HASH: u8 = 1;
/// Timeout for one member's hash, plus the time to read its store at the given rate.
const HASH_TIMEOUT: Duration = Duration::from_secs(30);
const HASH_BYTES_PER_S: u64 = 16 << 20;
/// How long a member waits to reach a requested future revision.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for the startup check, during which peers may be down.
const START_TIMEOUT: Duration = Duration::from_secs(5);

/// This member's data differs from a peer's at the same revision.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "found data inconsistency with peers: at revision {revision} this member has hash \
     {local_hash:08x}, member {peer:x} has {peer_hash:08x}; compare with the other members, \
     then remove the inconsistent one and add it again"
)]
pub struct Mismatch {
    /// Revision of both hashes.
    pub revision: Revision,
    /// Hash of this member.
    pub local_hash: u32,
    /// The other member.
    pub peer: u64,
    /// Hash of the other member.
    pub peer_hash: u32,
}

/// The response to a hash request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum HashResponse {
    Hash(KvHash),
    /// The revision is compacted or in the future, or hashing failed.
    Unknown,
}

/// The schedule of the leader's checks.
#[derive(Clone, Copy, Debug)]
pub(super) struct Checks {
    /// Interval between checks at the current revision.
    periodic_interval: Option<Duration>,
    /// Interval between checks at the compact revision.
    compaction_interval: Option<Duration>,
}

impl Checks {
    pub(super) fn from_config(config: &Config) -> Self {
        let periodic_interval = config.corrupt_check_time;
        Self {
            periodic_interval: (!periodic_interval.is_zero()).then_some(periodic_interval),
            compaction_interval: config
                .compact_hash_check
                .then_some(config.compact_hash_check_time),
        }
    }
}

/// Registers the handler for peers' hash requests.
pub(super) fn register_handler(node: &RaftNode) {
    v2::register_handler(node);
    // The node owns the handler, so a strong handle would create a reference cycle.
    let weak = node.downgrade();
    node.on_member_call(CALL_HASH, move |request| {
        let node = weak.upgrade();
        Box::pin(async move {
            let Some(node) = node else { return Bytes::new() };
            let revision = tripod_storage::codec::decode::<Revision>(&request).unwrap_or(0);
            let response = match wait_and_hash(&node, revision).await {
                Ok(hash) => HashResponse::Hash(hash),
                Err(_) => HashResponse::Unknown,
            };
            tripod_storage::codec::encode(&response).into()
        })
    });
}

/// Waits until `revision` is applied and returns the hash at that revision.
async fn wait_and_hash(node: &RaftNode, revision: Revision) -> Result<KvHash, Error> {
    let mut applied = node.applied();
    let caught_up = async {
        while node.state().read().revision() < revision && applied.changed().await.is_ok() {}
    };
    if timeout(CATCH_UP_TIMEOUT, caught_up).await.is_err() {
        return Err(Rejected::FutureRevision.into());
    }
    compute_kv_hash(node, revision).await
}

/// Fetches the hash at `revision` from all peers, omitting those that fail.
async fn fetch_peer_hashes(node: &RaftNode, revision: Revision) -> BTreeMap<NodeId, KvHash> {
    let status = node.status();
    let others = status.members.into_keys().filter(|id| *id != status.node_id);
    let request = tripod_storage::codec::encode(&revision);
    let limit = HASH_TIMEOUT
        + Duration::from_secs(node.state().read().size_in_use_bytes() / HASH_BYTES_PER_S);
    let fetch = |id| {
        let request = &request;
        async move {
            let response = node.call_member(id, CALL_HASH, request, limit).await;
            match response.map(|bytes| tripod_storage::codec::decode::<HashResponse>(&bytes)) {
                Ok(Ok(HashResponse::Hash(hash))) => Some((id, hash)),
                Ok(Ok(HashResponse::Unknown) | Err(_)) => None,
                Err(error) => {
                    tracing::debug!(peer = id, %error, "failed to fetch hash from peer");
                    None
                }
            }
        }
    };
    join_all(others.map(fetch)).await.into_iter().flatten().collect()
}

/// Returns the current revision, and the hash at it of every member that has a comparable one.
pub(super) async fn hash_all_members(
    node: &RaftNode,
) -> Result<(Revision, BTreeMap<NodeId, u32>), Error> {
    let local = compute_kv_hash(node, 0).await?;
    let mut hashes = fetch_peer_hashes(node, local.revision).await;
    hashes.insert(node.config().node_id, local);
    hashes.retain(|_, other| are_comparable(&local, other));
    Ok((local.revision, hashes.into_iter().map(|(id, other)| (id, other.hash)).collect()))
}

/// Compares this member's data with that of all reachable peers before it serves clients.
///
/// # Errors
/// Returns a [`Mismatch`] if a peer's hash differs.
pub(super) async fn check_at_start(node: &RaftNode) -> Result<(), Mismatch> {
    let Ok(local) = compute_kv_hash(node, 0).await else { return Ok(()) };
    let peers =
        timeout(START_TIMEOUT, fetch_peer_hashes(node, local.revision)).await.unwrap_or_default();
    let compared = peers.len();
    match peers.into_iter().find(|(_, remote)| differ(&local, remote)) {
        Some((peer, remote)) => Err(Mismatch {
            revision: local.revision,
            local_hash: local.hash,
            peer,
            peer_hash: remote.hash,
        }),
        None => {
            tracing::info!(
                revision = local.revision,
                compared,
                "initial corruption checking passed"
            );
            Ok(())
        }
    }
}

fn are_comparable(a: &KvHash, b: &KvHash) -> bool {
    (a.revision, a.compact_revision) == (b.revision, b.compact_revision)
}

fn differ(a: &KvHash, b: &KvHash) -> bool {
    are_comparable(a, b) && a.hash != b.hash
}

/// Returns the members whose hash differs from the majority of comparable hashes. Without a
/// majority, the leader's hash is authoritative.
fn mismatched_members(
    local_id: NodeId,
    local: KvHash,
    peers: &BTreeMap<NodeId, KvHash>,
) -> Vec<NodeId> {
    let mut hashes: BTreeMap<NodeId, u32> = peers
        .iter()
        .filter(|(_, remote)| are_comparable(&local, remote))
        .map(|(id, remote)| (*id, remote.hash))
        .collect();
    hashes.insert(local_id, local.hash);
    let mut votes: BTreeMap<u32, usize> = BTreeMap::new();
    for hash in hashes.values() {
        *votes.entry(*hash).or_default() += 1;
    }
    let majority = votes.iter().find(|(_, count)| **count * 2 > hashes.len());
    let expected = majority.map_or(local.hash, |(hash, _)| *hash);
    hashes.into_iter().filter(|(_, hash)| *hash != expected).map(|(id, _)| id).collect()
}

/// Runs the configured checks while this member is the leader. Returns when it stops.
pub(super) async fn run(client: Service, checks: Checks) {
    let Checks { periodic_interval, compaction_interval } = checks;
    let never = Duration::from_secs(u64::from(u32::MAX));
    let next = |interval: Option<Duration>| Instant::now() + interval.unwrap_or(never);
    let (mut periodic, mut compaction) = (next(periodic_interval), next(compaction_interval));
    let mut checked: Revision = 0;
    while !client.node().is_stopped()
        && (periodic_interval.is_some() || compaction_interval.is_some())
    {
        sleep_until(periodic.min(compaction)).await;
        let now = Instant::now();
        if now >= periodic {
            if client.node().is_leader() {
                compare(&client, 0).await;
                v2::compare(&client).await;
            }
            periodic = next(periodic_interval);
        }
        if now >= compaction {
            let revision = client.node().state().read().compact_revision();
            if client.node().is_leader() && revision > checked {
                if compare(&client, revision).await {
                    checked = revision;
                }
                tracing::info!(revision, "finished compaction hash check");
            }
            compaction = next(compaction_interval);
        }
    }
}

/// Compares all members at `revision` (0 for the latest) and raises the alarm for those that
/// differ. Returns whether any peer provided a hash.
async fn compare(client: &Service, revision: Revision) -> bool {
    let local_id = client.identity().member_id;
    // Run a ReadIndex first, so that a deposed leader cannot flag healthy members.
    if client.submitter().read_index().await.is_err() {
        return false;
    }
    let Ok((_, local)) = client.hash_kv(revision).await else { return false };
    let peers = fetch_peer_hashes(client.node(), local.revision).await;
    for member_id in mismatched_members(local_id, local, &peers) {
        tracing::error!(member_id, revision = local.revision, "found hash mismatch");
        raise_alarm(client, member_id).await;
    }
    !peers.is_empty()
}

async fn raise_alarm(client: &Service, member_id: NodeId) {
    let raised = client.set_alarm(AlarmAction::Activate, member_id, AlarmKind::Corrupt).await;
    if let Err(error) = raised {
        tracing::error!(%error, member_id, "failed to raise the CORRUPT alarm");
    }
}

#[cfg(test)]
mod tests;
