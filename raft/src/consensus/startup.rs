//! The steps that follow the start of openraft: recovery, the initial membership and elections.

use std::collections::BTreeMap;

use openraft::async_runtime::WatchReceiver;

use crate::{
    Config,
    lifecycle::{Bootstrap, Raft},
    peer::addresses::same_urls,
    types::{NodeId, Peer},
};

/// Lets a promoted member campaign once it has a membership from `epoch_term` or later. The previous
/// epoch's voters could elect a leader that lacks the promotion.
pub(super) async fn enable_elections(raft: Raft, epoch_term: u64) {
    let mut metrics = raft.server_metrics();
    loop {
        let log_id = *metrics.borrow_and_update().membership_config.log_id();
        if log_id.map_or(0, |log_id| log_id.leader_id.term) >= epoch_term {
            return raft.runtime_config().elect(true);
        }
        if metrics.changed().await.is_err() {
            return;
        }
    }
}

/// Warns if the advertised peer URLs differ from the membership's. Peers fall back to the
/// advertised ones.
pub(super) fn warn_if_moved(config: &Config, raft: &Raft) {
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    let Some(peer) = metrics.membership_config.membership().get_node(&config.node_id) else {
        return;
    };
    if !config.peer_urls.is_empty() && !same_urls(&peer.peer_urls, &config.peer_urls) {
        let (registered, advertised) = (peer.peer_urls.join(","), config.peer_urls.join(","));
        tracing::warn!(
            registered,
            advertised,
            "this member has moved: run 'member update {:x} --peer-urls={advertised}' once \
             it is ready",
            config.node_id
        );
    }
}

/// Waits until openraft publishes the recovered membership. Until then, a restarted member appears
/// to have no peers, and checks that query them would be skipped.
pub(super) async fn wait_for_recovery(raft: &Raft) {
    if !matches!(raft.is_initialized().await, Ok(true)) {
        return;
    }
    let mut metrics = raft.metrics();
    loop {
        let is_known =
            metrics.borrow_watched().membership_config.membership().nodes().next().is_some();
        if is_known || metrics.changed().await.is_err() {
            return;
        }
    }
}

/// Writes the initial membership, which is identical on all members. The member with the lowest ID
/// does so immediately and campaigns. The others wait for one election timeout, to avoid a split
/// vote when all members start together.
pub(super) async fn initialize(config: Config, bootstrap: Bootstrap, raft: Raft) {
    let Bootstrap::New { members } = bootstrap else { return };
    if members.keys().next() != Some(&config.node_id) {
        tokio::time::sleep(config.election_timeout()).await;
    }
    if !matches!(raft.is_initialized().await, Ok(false)) {
        return;
    }
    let members: BTreeMap<NodeId, Peer> = members;
    if let Err(error) = raft.initialize(members).await {
        tracing::info!(%error, "cluster is already initialized");
    }
}
