//! Batched ReadIndex: one leadership confirmation serves all reads that arrived before it started.
//!
//! Invariants:
//! - a confirmation never serves a read that arrived after it started, and every retry starts a new
//!   one (etcd#20418);
//! - a follower queries the leader only for its own reads, never for another member's;
//! - when the leader changes, pending requests are sent to the new leader without waiting for the
//!   old one.

use std::{future::poll_fn, sync::Arc, sync::atomic::Ordering, time::Duration};

use openraft::LinearizerOption;
use tokio::time::{Instant, timeout_at};
use tripod_storage::codec;

use crate::{
    error::ReadError,
    lifecycle::Raft,
    peer::{network::Network, server::PeerServer},
    queue::{
        responses::{Delivery, Dest},
        route::{Route, Routes, until_leader_changes},
        shared_state::{SharedState, fail_reads},
    },
    transport::Lane,
    types::NodeId,
    wire::{self, ReadIndexReply, kind},
};

/// Delay before retrying a failed confirmation.
const RETRY_BACKOFF: Duration = Duration::from_millis(20);

pub(crate) struct Reads {
    pub(crate) raft: Raft,
    pub(crate) shared: Arc<SharedState>,
    pub(crate) network: Network,
    pub(crate) server: Arc<PeerServer>,
    pub(crate) routes: Routes,
    /// Timeout for a read.
    pub(crate) timeout: Duration,
    /// Timeout for one confirmation.
    pub(crate) confirm_timeout: Duration,
}

impl Reads {
    /// Runs until dropped.
    pub(crate) async fn run(mut self) {
        let shared = self.shared.clone();
        loop {
            let (dests, queued_at) = poll_fn(|context| shared.queues.poll_reads(context)).await;
            let deadline = queued_at + self.timeout;
            if let Err((dests, error)) = self.round(dests, deadline).await {
                shared.counters.failed_reads.fetch_add(1, Ordering::Relaxed);
                let mut delivery = Delivery::default();
                fail_reads(dests, &error, &mut delivery);
                delivery.wake();
            }
        }
    }

    /// Serves `dests`, retrying until `deadline`.
    async fn round(
        &mut self,
        mut dests: Vec<Dest>,
        deadline: Instant,
    ) -> Result<(), (Vec<Dest>, ReadError)> {
        loop {
            self.shared.counters.read_rounds.fetch_add(1, Ordering::Relaxed);
            let route = *self.routes.borrow_and_update();
            let confirmed = match route {
                Route::Local => timeout_at(deadline, self.confirm()).await.ok().flatten(),
                Route::Remote(leader) => {
                    dests = reject_remote(dests);
                    let request = self.request_index(leader, deadline);
                    until_leader_changes(&self.routes, route, Duration::ZERO, request)
                        .await
                        .flatten()
                }
                Route::None => {
                    dests = reject_remote(dests);
                    None
                }
            };
            if let Some(index) = confirmed {
                self.complete(dests, index, deadline);
                return Ok(());
            }
            self.shared.counters.slow_reads.fetch_add(1, Ordering::Relaxed);
            if Instant::now() >= deadline {
                let error =
                    if route == Route::None { ReadError::NoLeader } else { ReadError::Timeout };
                return Err((dests, error));
            }
            // Retry after the backoff, or as soon as the leader changes.
            if let Ok(Err(_)) = tokio::time::timeout(RETRY_BACKOFF, self.routes.changed()).await {
                return Err((dests, ReadError::Stopped));
            }
        }
    }

    /// Confirms leadership with a quorum and returns the read index.
    async fn confirm(&self) -> Option<u64> {
        let option = LinearizerOption::new(Some(Duration::ZERO), true)
            .with_wait_timeout(self.confirm_timeout);
        match self.raft.get_read_linearizer(option).await {
            Ok(linearizer) => {
                let is_allowed = self.server.read_guard.get().is_none_or(|allows| allows());
                is_allowed.then(|| linearizer.read_log_id().index())
            }
            Err(error) => {
                tracing::debug!(%error, "failed to confirm leadership");
                None
            }
        }
    }

    /// Requests a read index from the leader.
    async fn request_index(&self, leader: NodeId, deadline: Instant) -> Option<u64> {
        // A single lost response must not use up the whole read timeout.
        let deadline = deadline.min(Instant::now() + 2 * self.confirm_timeout);
        let index_min = self.server.read_index_min(leader, deadline).await?;
        let reply = self
            .network
            .shared(leader, Lane::Control)
            .request(|id| wire::encode_frame(kind::READ_INDEX, id, &[]), deadline)
            .await
            .ok()?;
        match codec::decode(&reply) {
            Ok(ReadIndexReply::Index(index)) if index >= index_min => Some(index),
            Ok(ReadIndexReply::Index(_)) => {
                self.server.forget_comparison(leader).await;
                None
            }
            Ok(ReadIndexReply::NotLeader | ReadIndexReply::Failed) | Err(_) => None,
        }
    }

    fn complete(&self, dests: Vec<Dest>, index: u64, deadline: Instant) {
        let mut local = Vec::with_capacity(dests.len());
        for dest in dests {
            match dest {
                Dest::Remote(sender) => {
                    // The receiver may have been dropped.
                    let _ = sender.send(Ok(index));
                }
                local_dest @ Dest::Slot { .. } => local.push(local_dest),
            }
        }
        if !local.is_empty() {
            self.shared.read_at(index, local, deadline);
        }
    }
}

/// Rejects forwarded reads because this member is not the leader, and returns the local ones.
fn reject_remote(dests: Vec<Dest>) -> Vec<Dest> {
    let mut local = Vec::with_capacity(dests.len());
    for dest in dests {
        match dest {
            Dest::Remote(sender) => {
                let _ = sender.send(Err(ReadError::NoLeader));
            }
            local_dest @ Dest::Slot { .. } => local.push(local_dest),
        }
    }
    local
}
