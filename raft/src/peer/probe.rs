//! Periodically measures the reachability and round-trip time of every peer.
//!
//! Probes do not count toward a quorum. Unlike heartbeats, they run on every member. Each
//! probe also carries the sender's advertised URLs, in case the membership's are stale. The
//! response says how long the peer's log syncs take, and its round trips to a quorum. A slow
//! leader uses both to make way for another.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use futures_util::future::join_all;
use openraft::async_runtime::WatchReceiver;
use tokio::time::{Instant, MissedTickBehavior};
use tripod_storage::codec;

use crate::{
    lifecycle::Raft,
    metrics::Latencies,
    peer::{
        link::{DISTANT_ROUND_TRIP, LinkError, SharedLink},
        link_test,
        network::Network,
    },
    queue::shared_state::SharedState,
    transport::Lane,
    types::{Peer, voters},
    wire::{self, kind},
};

/// Interval between probes, similar to etcd's.
const INTERVAL: Duration = Duration::from_secs(3);
/// Probe timeout. Shorter than the interval so that probes do not pile up.
const TIMEOUT: Duration = Duration::from_secs(2);
/// More than an Ethernet packet holds. A path with a wrong MTU would carry probes and heartbeats, but
/// no large entry.
const LARGE_PROBE_BYTES: usize = 1_500;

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
    let (mut spare_links, mut shortest) = (BTreeMap::new(), BTreeMap::new());
    loop {
        tick.tick().await;
        let membership = raft.metrics().borrow_watched().membership_config.clone();
        let voters = voters(membership.membership());
        let (shared, network, urls) = (&shared, &network, &advertised_urls);
        let probes = membership.membership().nodes().map(|(&id, peer)| {
            let mut spare = spare_links.remove(&id);
            async move {
                if id == shared.node_id {
                    return (id, Some(Duration::ZERO), None);
                }
                let round_trip = probe(shared, network, id, peer, urls).await;
                match round_trip {
                    Some(time) if time < TIMEOUT / 4 => {
                        spare = probe_large(network, id, spare).await
                    }
                    // On a slower link, a timeout says nothing about the size.
                    Some(_) => shared.counters.peers.get(id).failed_large_probes.clear(),
                    None => {}
                }
                (id, round_trip, spare)
            }
        });
        let (results, mut round_trips) = (join_all(probes).await, Vec::new());
        spare_links.clear();
        let previous = std::mem::take(&mut shortest);
        for (id, round_trip, spare) in results {
            if let Some(time) = round_trip.filter(|_| voters.contains(&id)) {
                round_trips.push(time);
                // A busy machine delays probes too, so the estimate rises only slowly.
                let limit =
                    previous.get(&id).map_or(time, |it| *it * 3 / 2 + DISTANT_ROUND_TRIP / 10);
                shortest.insert(id, time.min(limit));
            }
            spare_links.extend(spare.map(|link| (id, link)));
        }
        let distant = shortest.values().copied().filter(|time| *time >= DISTANT_ROUND_TRIP);
        *shared.counters.distance.lock() = distant.min().unwrap_or_default();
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
) -> Option<Duration> {
    let sent = Instant::now();
    let link = network.shared(id, Lane::Control);
    let encode = |request| wire::encode_frame(kind::PROBE, request, &[advertised_urls]);
    let response = link.request(encode, sent + TIMEOUT).await;
    let metrics = shared.counters.peers.get(id);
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

/// Sends a large probe on a `link` of its own, because a lost packet stalls everything behind it. Returns
/// the link for the next one.
async fn probe_large(network: &Network, id: u64, link: Option<SharedLink>) -> Option<SharedLink> {
    let link = link.unwrap_or_else(|| SharedLink::spare(network.dialer().clone(), id));
    let encode = |request| link_test::encode_payload(request, &[0; LARGE_PROBE_BYTES]);
    let response = link.request(encode, Instant::now() + TIMEOUT).await;
    let metrics = network.dialer().counters.peers.get(id);
    let was_failing = metrics.fails_large_probes();
    metrics.failed_large_probes.record(response.is_err());
    if let (Err(error), false, true) = (&response, was_failing, metrics.fails_large_probes()) {
        tracing::warn!(
            member_id = format!("{id:x}"),
            %error,
            "peer answers small probes, but not large ones on another connection; check the MTU and \
             the firewalls on the path"
        );
    }
    // TCP may wait for many seconds before it retransmits on a repaired path.
    (!matches!(response, Err(LinkError::NoResponse(_)))).then_some(link)
}
