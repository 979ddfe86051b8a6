//! Periodically measures the reachability and round-trip time of every peer.
//!
//! Probes do not count toward a quorum. Unlike heartbeats, they run on every member. Each
//! probe also carries the sender's advertised URLs, in case the membership's are stale. The
//! response says how long the peer's log syncs take, and its round trips to a quorum. A slow
//! leader uses both to make way for another.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::future::join_all;
use openraft::async_runtime::WatchReceiver;
use tokio::time::{Instant, MissedTickBehavior};
use tripod_storage::codec;

use crate::{
    lifecycle::Raft,
    metrics::Latencies,
    peer::{
        link_test,
        network::Network,
        transport::Lane,
        wire::{self, kind},
    },
    request::shared_state::SharedState,
    types::{Peer, voters},
};

/// Interval between probes, similar to etcd's.
const INTERVAL: Duration = Duration::from_secs(3);
/// Probe timeout. Shorter than the interval so that probes do not pile up.
const TIMEOUT: Duration = Duration::from_secs(2);
/// More than an Ethernet packet holds. A path with a wrong MTU would carry probes and heartbeats, but
/// no large entry. The padding is a separate frame, because the previous release rejects a longer probe.
const PADDING_BYTES: usize = 1_500;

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
        let membership = raft.metrics().borrow_watched().membership_config.clone();
        let voters = voters(membership.membership());
        // Where large packets are lost, the padding stalls the connection. It must not cost the
        // cluster its leader, whose links are tested by use.
        let leader = raft.metrics().borrow_watched().current_leader;
        let is_standby = |id| leader.is_some_and(|it| it != id && it != shared.node_id);
        let probes = membership.membership().nodes().map(|(&id, peer)| {
            let (shared, network, urls, voters) = (&shared, &network, &advertised_urls, &voters);
            let is_padded = is_standby(id);
            async move {
                let round_trip = match id == shared.node_id {
                    true => Some(Duration::ZERO),
                    false => probe(shared, network, id, peer, urls, is_padded).await,
                };
                round_trip.filter(|_| voters.contains(&id))
            }
        });
        let mut round_trips: Vec<_> = join_all(probes).await.into_iter().flatten().collect();
        round_trips.sort_unstable();
        if let Some(time) = round_trips.get(voters.len() / 2) {
            shared.counters.quorum_round_trips.record(*time);
        }
    }
}

/// Returns the round-trip time, or `None` if the peer has not responded.
async fn probe(
    shared: &SharedState,
    network: &Network,
    id: u64,
    peer: &Peer,
    advertised_urls: &Bytes,
    is_padded: bool,
) -> Option<Duration> {
    let sent = Instant::now();
    let link = network.shared(id, Lane::Control);
    let encode = |request| {
        let mut frames = match is_padded {
            // No request has the ID 0, so the response is dropped.
            true => link_test::encode_payload(0, &[0; PADDING_BYTES])?,
            false => BytesMut::new(),
        };
        frames.extend_from_slice(&wire::encode_frame(kind::PROBE, request, &[advertised_urls])?);
        Ok(frames)
    };
    let response = link.request(encode, sent + TIMEOUT).await;
    let metrics = shared.counters.peers.get(id);
    // The previous release responds with an empty body.
    match response.as_ref().ok().and_then(|body| codec::decode(body).ok()) {
        Some(latencies) => *metrics.latencies.lock() = latencies,
        // A slow disk can delay one probe that long. After two, its report is outdated.
        None if metrics.is_reachable() => {}
        None => *metrics.latencies.lock() = Latencies::default(),
    }
    let round_trip = response.is_ok().then(|| sent.elapsed());
    if metrics.record_probe(round_trip) {
        let (member_id, urls) = (format!("{id:x}"), peer.peer_urls.join(","));
        match response {
            Ok(_) => tracing::info!(member_id, urls, "peer is reachable again"),
            Err(error) => tracing::warn!(member_id, urls, %error, "peer is unreachable"),
        }
    }
    round_trip
}
