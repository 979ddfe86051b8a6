//! Sends the leader's snapshot to a member.

use std::{
    collections::VecDeque,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use openraft::{
    StorageError,
    errors::{ErrorSource, NetworkError, RPCError, StreamingError, Unreachable},
};
use tokio::{
    sync::OwnedMutexGuard,
    time::{Instant, timeout, timeout_at},
};
use tripod_storage::codec;

use super::Client;
use crate::{
    apply::snapshot::{ExportError, Outgoing, Reply, SnapshotBegin},
    peer::link::{DISTANT_ROUND_TRIP, Pipeline},
    types::{TypeConfig, Vote},
    wire::{self, kind, transfer_time},
};

type Result<T> = std::result::Result<T, StreamingError<TypeConfig>>;

/// Timeouts for acknowledging a part of the snapshot, and for installing it.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);
const INSTALL_TIMEOUT: Duration = Duration::from_secs(600);

/// A member waits for another one of its site for as long as the store takes at this rate, and at least
/// for one interval. That one may be slow by itself.
const SITE_BYTES_PER_S: u64 = 1 << 20;
const SITE_INTERVAL: Duration = Duration::from_secs(2);
const SITE_REMINDER_CHECKS: u64 = 30;

/// Limits of the unacknowledged bytes.
const WINDOW_BYTES_MIN: usize = 128 << 10;
const WINDOW_BYTES_MAX: usize = 32 << 20;
/// How long the snapshot may queue, in addition to half a round trip. Heartbeats wait as long.
const QUEUE_TIME_MAX: Duration = Duration::from_millis(25);

/// How many bytes may be unacknowledged. It doubles or halves in each round trip, so that it fills the
/// link but not its queue. Source: LEDBAT, RFC 6817.
#[derive(Debug)]
struct Window {
    bytes: usize,
    shortest: Duration,
}

impl Window {
    fn new() -> Self {
        Self { bytes: WINDOW_BYTES_MIN, shortest: Duration::MAX }
    }

    fn acknowledge(&mut self, bytes: usize, after: Duration) {
        self.shortest = self.shortest.min(after);
        let has_queued = after > self.shortest * 3 / 2 + QUEUE_TIME_MAX;
        let next =
            if has_queued { self.bytes.saturating_sub(bytes / 2) } else { self.bytes + bytes };
        self.bytes = next.clamp(WINDOW_BYTES_MIN, WINDOW_BYTES_MAX);
    }
}

/// The messages of one transfer.
struct Sender<'a> {
    pipeline: Pipeline<'a>,
    window: Window,
    /// When each unacknowledged message was sent, and its size.
    in_flight: VecDeque<(Instant, usize)>,
}

impl Sender<'_> {
    fn bytes_in_flight(&self) -> usize {
        self.in_flight.iter().map(|(_, bytes)| bytes).sum()
    }

    async fn send(&mut self, kind: u8, body: &[u8]) -> Result<()> {
        self.in_flight.push_back((Instant::now(), body.len()));
        let deadline = Instant::now() + CHUNK_TIMEOUT + transfer_time(self.bytes_in_flight());
        let sent = self.pipeline.send(|id| wire::encode_frame(kind, id, &[body]), deadline).await;
        Ok(sent.map_err(RPCError::<TypeConfig>::from)?)
    }

    async fn receive(&mut self, limit: Duration) -> Result<Reply> {
        let deadline = Instant::now() + limit + transfer_time(self.bytes_in_flight());
        let body = timeout_at(deadline, self.pipeline.recv()).await;
        let body = body.unwrap_or_else(|_| Err(self.pipeline.abort("deadline exceeded")));
        match codec::decode(&body.map_err(RPCError::<TypeConfig>::from)?) {
            // `Unreachable` makes openraft back off before it retries.
            Ok(Reply::Rejected(reason)) => Err(Unreachable::from_string(reason).into()),
            reply => reply.map_err(|error| network_error(&error.to_string())),
        }
    }

    /// Sends a message that is not a part of the snapshot, and waits for the response.
    async fn request(&mut self, kind: u8, body: &[u8]) -> Result<Reply> {
        self.wait_below(1).await?;
        self.send(kind, body).await?;
        let reply = self.receive(INSTALL_TIMEOUT).await;
        self.in_flight.clear();
        reply
    }

    async fn wait_below(&mut self, bytes_max: usize) -> Result<()> {
        while let Some(&(sent_at, bytes)) = self.in_flight.front()
            && self.bytes_in_flight() + self.in_flight.len() >= bytes_max.min(self.window.bytes)
        {
            if self.receive(CHUNK_TIMEOUT).await? != Reply::Continue {
                return Err(network_error("unexpected response to a part of the snapshot"));
            }
            self.in_flight.pop_front();
            self.window.acknowledge(bytes, sent_at.elapsed());
        }
        Ok(())
    }

    /// Takes note of the acknowledgments that have arrived. Their times would be wrong later.
    fn poll(&mut self) -> Result<()> {
        futures_util::FutureExt::now_or_never(self.wait_below(1)).unwrap_or(Ok(()))
    }
}

impl Client {
    /// Waits until no other member of the target's site gets a snapshot, if that site is not the
    /// leader's. The target can then fetch it from that member.
    async fn wait_for_site(&self, store_bytes: u64, is_voter: bool) -> Option<OwnedMutexGuard<()>> {
        let turn = Arc::clone(self.network.sites.lock().entry(self.site.clone()).or_default());
        let (mut turn, log) = (std::pin::pin!(turn.lock_owned()), &self.network.log);
        for check in 0..=store_bytes / SITE_BYTES_PER_S / SITE_INTERVAL.as_secs() {
            let last = log.last_log_id();
            if let Ok(guard) = timeout(SITE_INTERVAL, &mut turn).await {
                return Some(guard);
            }
            // The quorum may need it.
            if is_voter && log.term_and_committed().1 < last {
                break;
            }
            if check % SITE_REMINDER_CHECKS == 0 {
                let (target, site) = (self.target, &self.site);
                tracing::info!(
                    target,
                    site,
                    "snapshot waits for the transfer to another member of the site"
                );
            }
        }
        None
    }

    /// Sends a snapshot, or the rest of one. Returns the receiver's vote.
    pub(super) async fn send_snapshot(
        &mut self,
        begin: SnapshotBegin,
        mut outgoing: Box<Outgoing>,
    ) -> Result<Vote> {
        let (target, network) = (self.target, self.network.clone());
        let peer = network.dialer.counters.peers.get(target);
        // The receiver may fetch the snapshot from a closer peer before it responds, and needs the
        // entries that follow it in that case too.
        let transfer = peer.is_reachable().then(|| outgoing.start_transfer());
        let members = begin.meta.last_membership.membership();
        let own = members.get_node(&network.dialer.node_id);
        let is_other_site = !self.site.is_empty() && own.is_some_and(|own| own.site != self.site);
        // Also if it seems unreachable: a new member has not been probed yet, and one that is down fails soon.
        let _turn = match is_other_site {
            true => {
                self.wait_for_site(
                    outgoing.store_bytes(),
                    members.voter_ids().any(|id| id == target),
                )
                .await
            }
            false => None,
        };
        let (window, in_flight) = (Window::new(), VecDeque::new());
        let mut sender = Sender { pipeline: self.exclusive.pipeline(), window, in_flight };
        let reply = sender.request(kind::SNAPSHOT_BEGIN, &codec::encode(&begin)).await?;
        let transfer = transfer.unwrap_or_else(|| outgoing.start_transfer());
        match reply {
            Reply::Done(vote) | Reply::HigherVote(vote) => {
                transfer.complete(Instant::now());
                return Ok(vote);
            }
            Reply::Resume(progress) => {
                let is_distant = is_other_site || peer.last_round_trip() >= DISTANT_ROUND_TRIP;
                outgoing.resume(target, progress.as_ref(), &network.log.landmarks(), is_distant);
            }
            Reply::Continue | Reply::Rejected(_) => {
                return Err(network_error("unexpected response to start of snapshot"));
            }
        }
        tracing::info!(target, log_id = ?begin.meta.last_log_id, "sending snapshot");
        loop {
            let (remaining, chunk) = outgoing.next().await.map_err(export_error)?;
            outgoing = remaining;
            let Some(chunk) = chunk else { break };
            sender.poll()?;
            for (kind, body) in wire::chunk_frames(&chunk, sender.window.bytes / 4) {
                sender.wait_below(usize::MAX).await?;
                sender.send(kind, body).await?;
            }
        }
        sender.wait_below(1).await?;
        if network.log.purged() > begin.meta.last_log_id {
            // The receiver would need a whole new snapshot. The next attempt sends only the difference.
            return Err(network_error("the log after the snapshot has been purged"));
        }
        outgoing.finish();
        let landmarks = codec::encode(&network.log.landmarks());
        let (Reply::Done(vote) | Reply::HigherVote(vote)) =
            sender.request(kind::SNAPSHOT_END, &landmarks).await?
        else {
            return Err(network_error("unexpected response to end of snapshot"));
        };
        transfer.complete(Instant::now());
        network.dialer.counters.snapshots_sent.fetch_add(1, Ordering::Relaxed);
        tracing::info!(target, "sent database snapshot");
        Ok(vote)
    }
}

fn network_error(message: &str) -> StreamingError<TypeConfig> {
    StreamingError::Network(NetworkError::from_string(message))
}

fn export_error(error: ExportError) -> StreamingError<TypeConfig> {
    if matches!(error, ExportError::Replaced) {
        return network_error(&error.to_string());
    }
    // Failed to read the local state. openraft stops the member.
    let source = openraft::impls::BoxedErrorSource::from_error(&error);
    StreamingError::StorageError(StorageError::read_snapshot(None, source))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends for a minute over a link with an unlimited queue and a round trip of 30 ms.
    #[test]
    fn window_fills_the_link_but_not_its_queue() {
        for bytes_per_s in [1_250_000.0, 12_500_000.0, 125_000_000.0] {
            let (mut window, mut in_flight) = (Window::new(), VecDeque::<(f64, f64, usize)>::new());
            let (mut now, mut free_at, mut total, mut queue_max) = (0.0_f64, 0.0_f64, 0, 0.0_f64);
            while now < 60.0 {
                while in_flight.iter().map(|it| it.2).sum::<usize>() < window.bytes {
                    let bytes = if total == 0 { 100 } else { (window.bytes / 4).min(1 << 20) };
                    queue_max = queue_max.max(free_at - now);
                    free_at = free_at.max(now) + bytes as f64 / bytes_per_s;
                    in_flight.push_back((now, free_at + 0.03, bytes));
                    total += bytes;
                }
                let (sent_at, acknowledged_at, bytes) = in_flight.pop_front().unwrap();
                now = acknowledged_at;
                window.acknowledge(bytes, Duration::from_secs_f64(now - sent_at));
            }
            assert!(total as f64 > 0.9 * 60.0 * bytes_per_s, "{total} bytes at {bytes_per_s}");
            assert!(queue_max < 0.15, "{queue_max} s at {bytes_per_s}");
        }
    }
}
