//! Asks a voter whether it could confirm site-durable writes if it were the leader.
//!
//! Only the leader sees replication progress, so each member answers by pinging the others.

use std::{collections::BTreeSet, future::ready};

use bytes::Bytes;
use futures::future::join_all;
use tripod_raft::RaftNode;

use crate::centers::{member::durability::member_locations, rules::durability::can_confirm};

/// ID of the member call that does nothing.
const CALL_PING: u8 = 15;
/// ID of the member call that returns the callee's [`reaches_remote_site`].
const CALL_REACHES_REMOTE_SITE: u8 = 16;
/// The response of a member that reaches the remote site.
const REACHES: &[u8] = b"1";

/// Registers the handlers of both calls.
pub(super) fn register_handlers(node: &RaftNode) {
    node.on_member_call(CALL_PING, |_| Box::pin(ready(Bytes::new())));
    let weak = node.downgrade();
    node.on_member_call(CALL_REACHES_REMOTE_SITE, move |_| {
        let node = weak.upgrade();
        Box::pin(async move {
            match node {
                Some(node) if reaches_remote_site(&node).await => Bytes::from_static(REACHES),
                _ => Bytes::new(),
            }
        })
    });
}

/// Returns whether this member reaches enough members to confirm a site-durable write. Takes up to
/// one election timeout.
pub(super) async fn reaches_remote_site(node: &RaftNode) -> bool {
    let status = node.status();
    let ack_set = node.state().read().remote_members().to_vec();
    let ping = async |id: u64| {
        let response = node.call_member(id, CALL_PING, &[], node.config().election_timeout()).await;
        response.is_ok().then_some(id)
    };
    let others = status.members.keys().copied().filter(|id| *id != status.node_id);
    let responsive: BTreeSet<u64> =
        join_all(others.map(ping)).await.into_iter().flatten().collect();
    can_confirm(status.node_id, &ack_set, &member_locations(&status), |id| responsive.contains(&id))
}

/// Returns those of `voters` that could lead without losing a link to the remote site that this member
/// has.
pub(crate) async fn keeping_remote_site(node: &RaftNode, mut voters: Vec<u64>) -> Vec<u64> {
    if !voters.is_empty() && !node.state().read().remote_members().is_empty() {
        let (own, connected) =
            tokio::join!(reaches_remote_site(node), voters_reaching_remote_site(node, &voters));
        voters.retain(|id| !own || connected.contains(id));
    }
    voters
}

/// Returns those of `voters` that respond and reach the remote site. Takes up to two election
/// timeouts, one of them for the voter's own pings.
pub(super) async fn voters_reaching_remote_site(node: &RaftNode, voters: &[u64]) -> BTreeSet<u64> {
    let timeout = 2 * node.config().election_timeout();
    let ask = async |id: u64| {
        let response = node.call_member(id, CALL_REACHES_REMOTE_SITE, &[], timeout).await;
        (response.as_deref() == Ok(REACHES)).then_some(id)
    };
    join_all(voters.iter().copied().map(ask)).await.into_iter().flatten().collect()
}
