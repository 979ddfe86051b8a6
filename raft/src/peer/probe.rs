//! Periodically measures the reachability and round-trip time of every peer.
//!
//! Probes do not affect elections or quorums. Unlike heartbeats, they run on every member. Each
//! probe also carries the sender's advertised URLs, in case the membership's are stale. The
//! response says how long the peer's log syncs take.

use std::time::Duration;

use bytes::Bytes;
use openraft::async_runtime::WatchReceiver;
use tokio::time::{Instant, MissedTickBehavior};
use tripod_storage::codec;

use crate::{
    lifecycle::Raft,
    peer::{
        network::Network,
        transport::Lane,
        wire::{self, kind},
    },
    request::shared_state::SharedState,
    types::Peer,
};

/// Interval between probes, similar to etcd's.
const INTERVAL: Duration = Duration::from_secs(3);
/// Probe timeout. Shorter than the interval so that probes do not pile up.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Probes until dropped.
pub(crate) async fn run(
    shared: std::sync::Arc<SharedState>,
    raft: Raft,
    network: Network,
    advertised_urls: Vec<String>,
) {
    let advertised_urls: Bytes = codec::encode(&advertised_urls).into();
    let mut tick = tokio::time::interval(INTERVAL);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tick.tick().await;
        let peers: Vec<(u64, Peer)> = {
            let metrics = raft.metrics();
            let metrics = metrics.borrow_watched();
            let nodes = metrics.membership_config.membership().nodes();
            nodes
                .filter(|(id, _)| **id != shared.node_id)
                .map(|(id, peer)| (*id, peer.clone()))
                .collect()
        };
        for (id, peer) in peers {
            tokio::spawn(probe(shared.clone(), network.clone(), id, peer, advertised_urls.clone()));
        }
    }
}

async fn probe(
    shared: std::sync::Arc<SharedState>,
    network: Network,
    id: u64,
    peer: Peer,
    advertised_urls: Bytes,
) {
    let sent = Instant::now();
    let link = network.shared(id, Lane::Control);
    let encode = |request| wire::encode_frame(kind::PROBE, request, &[&advertised_urls]);
    let response = link.request(encode, sent + TIMEOUT).await;
    let metrics = shared.counters.peers.get(id);
    // The previous release responds with an empty body.
    if let Some(time) = response.as_ref().ok().and_then(|body| codec::decode(body).ok()) {
        *metrics.sync_time.lock() = time;
    }
    if !metrics.record_probe(response.is_ok().then(|| sent.elapsed())) {
        return;
    }
    let (member_id, urls) = (format!("{id:x}"), peer.peer_urls.join(","));
    match response {
        Ok(_) => tracing::info!(member_id, urls, "peer is reachable again"),
        Err(error) => tracing::warn!(member_id, urls, %error, "peer is unreachable"),
    }
}
