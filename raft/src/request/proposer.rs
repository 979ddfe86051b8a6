//! Batches queued proposals into Raft entries, and appends them or forwards them to the leader.
//!
//! Invariants:
//! - a batch is retried only if it was definitely not appended anywhere;
//! - responses come from the local state machine, so a caller reads its own writes on this member;
//! - batches sent to a deposed leader do not count toward the in-flight limit. The next leader
//!   commits them, or they fail with an unknown outcome;
//! - a leader that resumes from a stall never forwards the proposals that queued up meanwhile,
//!   because their callers may have timed out and written newer values;
//! - a forwarded batch is never forwarded again: a receiver that is not the leader rejects it;
//! - every batch passes the leader's quota check, which counts the batches in flight.
//!
//! The leader works in rounds. While one is in flight, local and forwarded proposals accumulate for
//! the next, and share one fsync and one message per follower. Rounds overlap only while they wait
//! for a distant voter (see `pacing`).

use std::{
    collections::VecDeque,
    future::poll_fn,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::{StreamExt, future::BoxFuture, stream::FuturesUnordered};
use openraft::{errors::ClientWriteError, impls::ProgressResponder};
use parking_lot::RwLock;
use tokio::time::{Instant, MissedTickBehavior, sleep_until};
use tripod_storage::{
    Command,
    apply::{QuotaLedger, StateMachine},
    codec,
};

use crate::{
    counters::TICK,
    error::ProposeError,
    fatal::Fatal,
    lifecycle::Raft,
    peer::{
        link::{LinkError, SharedLink},
        network::Network,
    },
    queue::{
        Chunk, Forwarded,
        responses::Delivery,
        route::{Route, Routes, until_leader_changes},
        shared_state::SharedState,
    },
    request::{pacing::Pacing, spin::Spin},
    transport::Lane,
    types::{Batch, BatchId},
    wire::{self, ForwardReply, kind},
};

/// Number of ticks after a stall during which incoming requests may be a stale backlog. Unlike a
/// fixed time, they stretch while this thread is busy with that backlog.
const STALE_TICKS: u8 = 3;

/// Number of batches that a follower may always have in flight: one in the leader's current round and
/// one for the next.
const FORWARDS_MAX: usize = 2;

/// Attempts in flight.
type Attempts = FuturesUnordered<BoxFuture<'static, AttemptOutcome>>;

/// What the attempts in flight have used.
#[derive(Default)]
struct Flight {
    ledger: QuotaLedger,
    pacing: Pacing,
}

/// The outcome of one attempt.
enum AttemptOutcome {
    /// Applied locally, or waiting to be.
    Done,
    /// Applied by this member as the leader. Holds the time at which it was proposed.
    Committed(Instant),
    /// The leader applied the batch. Holds the sequence number and the log index.
    AppliedByLeader(u64, u64),
    /// Definitely not appended, so it is safe to retry.
    NotAppended(Attempt),
    /// Appended, then the leader was lost.
    LeaderLost(u64),
    /// The leader could not decode the batch, which indicates a bug.
    Rejected(u64),
    /// Consensus has stopped.
    Stopped(u64),
}

/// A batch in flight.
#[derive(Clone, Debug)]
struct Attempt {
    batch: Batch,
    sequence: u64,
    deadline: Instant,
    /// The route on which a peer last rejected the batch, and when.
    rejected: Option<(Route, Instant)>,
}

impl Attempt {
    /// Returns whether it is too early to send the batch on `route` again. A leader rejects batches
    /// throughout a transfer, and repeating a large one on every tick would fill the link.
    fn is_backing_off(&self, route: Route, delay_max: Duration) -> bool {
        let delay = wire::transfer_time(self.batch.bytes().len()).min(delay_max);
        self.rejected.is_some_and(|(on, at)| on == route && at.elapsed() < delay)
    }
}

pub(crate) struct Proposer {
    pub(crate) raft: Raft,
    pub(crate) shared: Arc<SharedState>,
    pub(crate) state: Arc<RwLock<StateMachine>>,
    pub(crate) network: Network,
    pub(crate) routes: Routes,
    pub(crate) timeout: Duration,
    /// Time allowed for a new leader to commit the batches that it inherited.
    pub(crate) failover_grace: Duration,
    /// A longer gap between loop iterations counts as a stall. Equal to the election timeout.
    pub(crate) stall_threshold: Duration,
    /// See [`Config::spin`](crate::Config::spin).
    pub(crate) spin: Duration,
    pub(crate) fatal: Fatal,
    /// Set during a leadership transfer.
    pub(crate) paused: Arc<AtomicBool>,
}

impl Proposer {
    /// Runs until dropped.
    pub(crate) async fn run(mut self) {
        let mut in_flight = Attempts::new();
        // Attempts sent to deposed leaders.
        let mut orphaned = Attempts::new();
        let mut retry: VecDeque<Attempt> = VecDeque::new();
        let mut route = Route::None;
        let mut sequence = 0;
        let mut flight = Flight::default();
        let mut spin = Spin::new(self.spin);
        let (mut last_iteration, mut stale_ticks) = (Instant::now(), 0);
        let mut tick = tokio::time::interval(TICK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let now = Instant::now();
            if route == Route::Local && now - last_iteration > self.stall_threshold {
                stale_ticks = STALE_TICKS;
            }
            last_iteration = now;
            let is_stale = stale_ticks > 0;
            let new_route = *self.routes.borrow_and_update();
            if new_route != route {
                route = new_route;
                orphaned.extend(std::mem::take(&mut in_flight));
                if route != Route::None {
                    let is_unsent =
                        |sequence| retry.iter().any(|attempt| attempt.sequence == sequence);
                    self.shared.on_leader_change(Instant::now() + self.failover_grace, is_unsent);
                }
            }
            let paused = self.paused.load(Ordering::SeqCst);
            flight.ledger.keep_newest(in_flight.len());
            flight.pacing.keep_newest(in_flight.len(), now);
            let limit = if route == Route::Local { 1 } else { FORWARDS_MAX };
            let next_round = match in_flight.len() < limit {
                true => Some(now),
                false => flight.pacing.next_round(*self.shared.counters.distance.lock(), now),
            };
            let next_round =
                next_round.filter(|_| route != Route::None && !paused && retry.is_empty());
            let can_propose = next_round.is_some_and(|at| at <= now);
            let queues = &self.shared.queues;
            tokio::select! {
                biased;
                Some(outcome) = in_flight.next() => {
                    self.finish(outcome, is_stale, &mut retry);
                    let is_idle = in_flight.is_empty() && queues.is_sole_voter();
                    spin.round_finished(is_idle, Instant::now());
                }
                Some(outcome) = orphaned.next() => self.finish(outcome, is_stale, &mut retry),
                round = poll_fn(|context| queues.poll_round(context)), if can_propose => {
                    for forwarded in round.forwarded {
                        in_flight.extend(self.append(forwarded, route, &mut flight).await);
                    }
                    if let Some(chunk) = round.chunk {
                        spin.round_started(chunk.dests.len(), Instant::now());
                        sequence += 1;
                        let attempt = self.build_batch(chunk, sequence);
                        if is_stale && route != Route::Local {
                            self.fail(attempt.sequence, &ProposeError::NoLeader);
                            continue;
                        }
                        in_flight.extend(self.start(attempt, route, &mut retry, &mut flight).await);
                    }
                }
                () = async { sleep_until(next_round.unwrap_or(now)).await }, if next_round > Some(now) => {}
                changed = self.routes.changed() => {
                    if changed.is_err() {
                        return;
                    }
                }
                () = tokio::task::yield_now(), if spin.should_spin(Instant::now()) => {}
                _ = tick.tick() => {
                    stale_ticks = stale_ticks.saturating_sub(1);
                    self.shared.counters.blocked_time();
                    self.shared.expire(Instant::now());
                    self.expire_queued();
                    if paused || route != Route::Local {
                        self.shared.queues.take_forwarded().into_iter().for_each(reject);
                    }
                    // They wait together, or a small batch would change places with a large one.
                    let is_held =
                        retry.iter().any(|it| it.is_backing_off(route, self.stall_threshold));
                    retry.make_contiguous().sort_by_key(|attempt| attempt.sequence);
                    for attempt in std::mem::take(&mut retry) {
                        if attempt.deadline <= Instant::now() + TICK {
                            self.fail(attempt.sequence, &ProposeError::NoLeader);
                        } else if is_held {
                            retry.push_back(attempt);
                        } else {
                            let started = self.start(attempt, route, &mut retry, &mut flight);
                            in_flight.extend(started.await);
                        }
                    }
                }
            }
        }
    }

    /// Builds a batch from queued proposals and registers its callers.
    fn build_batch(&self, mut chunk: Chunk, sequence: u64) -> Attempt {
        let id =
            BatchId { node: self.shared.node_id, incarnation: self.shared.incarnation, sequence };
        let deadline = chunk.queued_at + self.timeout;
        let batch = Batch::decoded(chunk.writer.finish(id), chunk.commands);
        self.shared.queues.recycle(chunk.writer);
        self.shared.counters.batch_commands.observe(chunk.dests.len() as u64);
        self.shared.register_batch(sequence, chunk.dests, deadline);
        self.shared.counters.batches.fetch_add(1, Ordering::Relaxed);
        Attempt { batch, sequence, deadline, rejected: None }
    }

    /// Returns the batch to append: `batch`, with a rejection in place of each write over the quota.
    fn admit(&self, batch: &Batch, Flight { ledger, pacing }: &mut Flight) -> Batch {
        pacing.start(Instant::now(), batch.bytes().len());
        batch.edited(|commands| {
            let state = self.state.read();
            let is_over = state.admit(ledger, self.shared.node_id, commands);
            let mut over =
                commands.iter_mut().filter(|it| is_over && matches!(it, Command::OverQuota { .. }));
            if is_over
                && self.shared.makes_room.load(Ordering::Relaxed)
                && state.cluster_version() >= Command::OverReserve.min_cluster_version()
            {
                over.for_each(|command| *command = Command::OverReserve);
            } else if over.next().is_some() {
                tracing::warn!("database space exceeded; raising NOSPACE alarm");
            }
            is_over
        })
    }

    /// Submits a batch to the leader and returns a future for the outcome.
    async fn start(
        &self,
        attempt: Attempt,
        route: Route,
        retry: &mut VecDeque<Attempt>,
        flight: &mut Flight,
    ) -> Option<BoxFuture<'static, AttemptOutcome>> {
        match route {
            Route::None => {
                retry.push_back(attempt);
                None
            }
            Route::Local => {
                let proposed_at = Instant::now();
                let (responder, result) = ProgressResponder::complete_only();
                let batch = self.admit(&attempt.batch, flight);
                let sent = self.raft.client_write_ff(batch, Some(responder)).await;
                if let Err(error) = sent {
                    self.on_raft_stopped(&error.to_string());
                    self.fail(attempt.sequence, &ProposeError::Stopped);
                    return None;
                }
                Some(Box::pin(async move {
                    match result.await {
                        Ok(Ok(_)) => AttemptOutcome::Committed(proposed_at),
                        Ok(Err(ClientWriteError::ForwardToLeader(_))) => {
                            AttemptOutcome::NotAppended(attempt)
                        }
                        Ok(Err(_)) => AttemptOutcome::LeaderLost(attempt.sequence),
                        Err(_) => AttemptOutcome::Stopped(attempt.sequence),
                    }
                }))
            }
            Route::Remote(leader) => {
                flight.pacing.start(Instant::now(), attempt.batch.bytes().len());
                self.shared.counters.forwarded.fetch_add(1, Ordering::Relaxed);
                let link = self.network.shared(leader, Lane::Forward);
                let routes = self.routes.clone();
                Some(Box::pin(async move {
                    if !link.is_open() {
                        // The batch has not been sent yet, so it can go to another leader.
                        let opened =
                            until_leader_changes(&routes, route, Duration::ZERO, link.open());
                        if !matches!(opened.await, Some(Ok(()))) {
                            return AttemptOutcome::NotAppended(attempt);
                        }
                    }
                    forward(&link, route, attempt).await
                }))
            }
        }
    }

    /// Appends a forwarded batch and returns a future that replies to the peer.
    async fn append(
        &self,
        forwarded: Forwarded,
        route: Route,
        flight: &mut Flight,
    ) -> Option<BoxFuture<'static, AttemptOutcome>> {
        if route != Route::Local {
            reject(forwarded);
            return None;
        }
        let proposed_at = Instant::now();
        let (responder, result) = ProgressResponder::complete_only();
        let batch = self.admit(&forwarded.batch, flight);
        if let Err(error) = self.raft.client_write_ff(batch, Some(responder)).await {
            // Dropping the reply sender signals to the peer that this member is stopping.
            self.on_raft_stopped(&error.to_string());
            return None;
        }
        Some(Box::pin(async move {
            let reply = match result.await {
                Ok(Ok(response)) => ForwardReply::Applied(response.log_id.index),
                Ok(Err(ClientWriteError::ForwardToLeader(_))) => ForwardReply::NotLeader,
                Ok(Err(_)) => ForwardReply::LeaderLost,
                Err(_) => ForwardReply::Stopped,
            };
            let is_applied = matches!(reply, ForwardReply::Applied(_));
            // The receiver may have been dropped.
            let _ = forwarded.reply.send(reply);
            if is_applied { AttemptOutcome::Committed(proposed_at) } else { AttemptOutcome::Done }
        }))
    }

    fn finish(&self, outcome: AttemptOutcome, is_stale: bool, retry: &mut VecDeque<Attempt>) {
        match outcome {
            AttemptOutcome::Done => {}
            AttemptOutcome::Committed(proposed_at) => {
                let (counters, time) = (&self.shared.counters, proposed_at.elapsed());
                counters.commit.observe_time(time);
                let mut longest = counters.longest_commit.lock();
                *longest = time.max(*longest);
            }
            AttemptOutcome::NotAppended(attempt) if is_stale => {
                self.fail(attempt.sequence, &ProposeError::NoLeader);
            }
            AttemptOutcome::AppliedByLeader(sequence, index) => {
                self.shared.set_leader_index(sequence, index)
            }
            AttemptOutcome::NotAppended(attempt) => {
                if self.shared.reset_deadline(attempt.sequence, attempt.deadline) {
                    retry.push_back(attempt);
                }
            }
            AttemptOutcome::LeaderLost(sequence) => self.fail(sequence, &ProposeError::LeaderLost),
            AttemptOutcome::Rejected(sequence) => {
                tracing::error!("leader failed to decode a forwarded batch");
                self.fail(sequence, &ProposeError::Timeout);
            }
            AttemptOutcome::Stopped(sequence) => self.fail(sequence, &ProposeError::Stopped),
        }
    }

    fn fail(&self, sequence: u64, error: &ProposeError) {
        if let Some(dests) = self.shared.remove_batch(sequence) {
            let mut delivery = Delivery::default();
            self.shared.fail_proposals(dests, error, &mut delivery);
            delivery.wake();
        }
    }

    /// Fails proposals that timed out in the queue without being sent.
    fn expire_queued(&self) {
        let Some(oldest) = Instant::now().checked_sub(self.timeout) else { return };
        let mut delivery = Delivery::default();
        while let Some(chunk) = self.shared.queues.pop_older_than(oldest) {
            self.shared.fail_proposals(chunk.dests, &ProposeError::NoLeader, &mut delivery);
        }
        delivery.wake();
    }

    fn on_raft_stopped(&self, reason: &str) {
        tracing::debug!(reason, "failed to submit proposal to Raft");
        if self.fatal.has_failed() {
            self.shared.stop();
        }
    }
}

/// Notifies a peer that its batch was not appended.
fn reject(forwarded: Forwarded) {
    let _ = forwarded.reply.send(ForwardReply::NotLeader);
}

/// Sends a batch to the leader.
async fn forward(link: &SharedLink, route: Route, attempt: Attempt) -> AttemptOutcome {
    let bytes = attempt.batch.bytes().clone();
    let reply =
        link.request(|id| wire::encode_frame(kind::FORWARD, id, &[&bytes]), attempt.deadline).await;
    let sequence = attempt.sequence;
    match reply {
        Err(LinkError::NotSent(_)) => AttemptOutcome::NotAppended(attempt),
        // The batch may still be applied, so its callers wait until their deadline.
        Err(LinkError::NoResponse(_)) => AttemptOutcome::Done,
        Ok(body) => match codec::decode(&body) {
            Ok(ForwardReply::Applied(index)) => AttemptOutcome::AppliedByLeader(sequence, index),
            Ok(ForwardReply::NotLeader) => {
                let rejected = Some((route, Instant::now()));
                AttemptOutcome::NotAppended(Attempt { rejected, ..attempt })
            }
            Ok(ForwardReply::LeaderLost) => AttemptOutcome::LeaderLost(sequence),
            Ok(ForwardReply::Invalid) => AttemptOutcome::Rejected(sequence),
            Ok(ForwardReply::Stopped) | Err(_) => AttemptOutcome::Done,
        },
    }
}
