//! State shared by the propose, apply and read paths: pending requests and the applied index.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use parking_lot::{Mutex, RwLock};
use tokio::{sync::watch, time::Instant};
use tripod_storage::command::Applied;

use crate::{
    counters::Counters,
    error::{ProposeError, ReadError},
    queue::{
        Queues,
        responses::{Delivery, Dest, Outcome, ProposeResponse},
    },
    types::{BatchId, LogId, NodeId},
};

/// The callers waiting for an in-flight batch.
#[derive(Debug)]
struct PendingBatch {
    dests: Vec<Dest>,
    deadline: Instant,
    /// The index at which the leader applied the batch, once known.
    leader_index: Option<u64>,
    /// Whether the leader that received the batch was deposed.
    leader_lost: bool,
}

impl PendingBatch {
    /// Returns the error to report when the deadline passes.
    fn timeout_error(&self) -> ProposeError {
        if self.leader_lost { ProposeError::LeaderLost } else { ProposeError::Timeout }
    }
}

/// Reads confirmed at an index that is not applied yet.
#[derive(Debug)]
struct PendingReads {
    index: u64,
    dests: Vec<Dest>,
    deadline: Instant,
}

#[derive(Debug)]
pub(crate) struct SharedState {
    pub(crate) node_id: NodeId,
    /// Distinguishes restarts of this member.
    pub(crate) incarnation: u64,
    pub(crate) queues: Arc<Queues>,
    pub(crate) counters: Arc<Counters>,
    batches: Mutex<BTreeMap<u64, PendingBatch>>,
    reads: Mutex<Vec<PendingReads>>,
    /// The last applied index plus one.
    applied_next: AtomicU64,
    applied: watch::Sender<u64>,
    /// IDs of removed members.
    removed: RwLock<BTreeSet<NodeId>>,
    /// Set once openraft has finished recovery.
    running: AtomicBool,
    /// Set during a snapshot installation, which can hold the state lock for a long time.
    installing: AtomicBool,
    /// When apply started blocking on the store.
    stalled: Mutex<Option<Instant>>,
    /// This member was added as a voter and has yet to catch up.
    joining: watch::Sender<bool>,
    /// See [`RaftNode::makes_room`](crate::RaftNode::makes_room).
    pub(crate) makes_room: AtomicBool,
}

impl SharedState {
    pub(crate) fn new(node_id: NodeId, incarnation: u64, queues: Arc<Queues>) -> Self {
        Self {
            node_id,
            incarnation,
            queues,
            counters: Arc::default(),
            batches: Mutex::default(),
            reads: Mutex::default(),
            applied_next: AtomicU64::new(0),
            applied: watch::Sender::new(0),
            removed: RwLock::default(),
            running: AtomicBool::new(false),
            installing: AtomicBool::new(false),
            stalled: Mutex::default(),
            joining: watch::Sender::new(false),
            makes_room: AtomicBool::new(false),
        }
    }

    pub(crate) fn is_running(&self) -> bool {
        self.running.load(Ordering::SeqCst)
    }

    pub(crate) fn set_running(&self) {
        self.running.store(true, Ordering::SeqCst);
    }

    pub(crate) fn is_installing(&self) -> bool {
        self.installing.load(Ordering::SeqCst)
    }

    pub(crate) fn set_installing(&self, installing: bool) {
        self.installing.store(installing, Ordering::SeqCst);
    }

    /// Records when apply started blocking on the store, or `None` once it resumes.
    pub(crate) fn set_stalled(&self, since: Option<Instant>) {
        *self.stalled.lock() = since;
    }

    /// Returns how long apply has been blocked on the store.
    pub(crate) fn stalled_for(&self) -> Option<Duration> {
        self.stalled.lock().map(|since| since.elapsed())
    }

    /// Records whether this member is a voter, and whether it awaits the end of its promotion.
    pub(crate) fn set_voter_status(&self, is_voter: bool, is_joining: bool) {
        self.queues.set_learner(!is_voter);
        self.joining.send_replace(is_joining);
    }

    /// Waits until a pending voter is promoted or the member stops.
    pub(crate) async fn wait_joined(&self) {
        let _ = self.joining.subscribe().wait_for(|joining| !joining).await;
    }

    /// Returns whether `id` belongs to a removed member.
    pub(crate) fn is_removed(&self, id: NodeId) -> bool {
        self.removed.read().contains(&id)
    }

    /// Returns the IDs of all removed members.
    pub(crate) fn removed(&self) -> BTreeSet<NodeId> {
        self.removed.read().clone()
    }

    pub(crate) fn set_removed(&self, removed: BTreeSet<NodeId>) {
        *self.removed.write() = removed;
    }

    /// Subscribes to the last applied index plus one. Updated once per group of applied entries.
    pub(crate) fn watch_applied(&self) -> watch::Receiver<u64> {
        self.applied.subscribe()
    }

    /// Returns the last applied index.
    pub(crate) fn applied_index(&self) -> Option<u64> {
        self.applied_next.load(Ordering::Acquire).checked_sub(1)
    }

    /// Registers the callers waiting for batch `sequence` of this incarnation.
    pub(crate) fn register_batch(&self, sequence: u64, dests: Vec<Dest>, deadline: Instant) {
        let pending = PendingBatch { dests, deadline, leader_index: None, leader_lost: false };
        self.batches.lock().insert(sequence, pending);
    }

    /// Shortens the deadline of batches sent to the previous leader to `until`. The new leader
    /// promptly commits those it has; the rest fail with an unknown outcome. Batches for which
    /// `is_unsent` holds are unaffected.
    pub(crate) fn on_leader_change(&self, until: Instant, is_unsent: impl Fn(u64) -> bool) {
        for (&sequence, pending) in &mut *self.batches.lock() {
            if pending.leader_index.is_none() && !is_unsent(sequence) {
                pending.leader_lost = true;
                pending.deadline = pending.deadline.min(until);
            }
        }
    }

    /// Restores the deadline of a batch that was definitely not appended and will be retried.
    /// Returns `false` if the batch has already failed.
    pub(crate) fn reset_deadline(&self, sequence: u64, deadline: Instant) -> bool {
        let mut batches = self.batches.lock();
        let Some(pending) = batches.get_mut(&sequence) else { return false };
        (pending.deadline, pending.leader_lost) = (deadline, false);
        true
    }

    /// Removes a batch that will not be applied and returns its callers, unless it has already
    /// completed.
    pub(crate) fn remove_batch(&self, sequence: u64) -> Option<Vec<Dest>> {
        Some(self.batches.lock().remove(&sequence)?.dests)
    }

    /// Records that the leader applied batch `sequence` at `index`. Callers get their responses
    /// when this member applies it too.
    pub(crate) fn set_leader_index(&self, sequence: u64, index: u64) {
        if let Some(pending) = self.batches.lock().get_mut(&sequence) {
            pending.leader_index = Some(index);
        }
        self.fail_skipped_batches();
    }

    /// Fails batches that were applied as part of a snapshot, whose responses are therefore
    /// unavailable. Must be called after installing a snapshot.
    pub(crate) fn fail_skipped_batches(&self) {
        let applied_next = self.applied_next.load(Ordering::Acquire);
        let is_skipped = |index: u64| index < applied_next;
        let mut delivery = Delivery::default();
        for pending in self.take_batches(|pending| pending.leader_index.is_some_and(is_skipped)) {
            self.fail_proposals(pending.dests, &ProposeError::Timeout, &mut delivery);
        }
        delivery.wake();
    }

    fn take_batches(&self, predicate: impl Fn(&PendingBatch) -> bool) -> Vec<PendingBatch> {
        let mut batches = self.batches.lock();
        let sequences: Vec<u64> =
            batches.iter().filter(|(_, pending)| predicate(pending)).map(|(&s, _)| s).collect();
        sequences.iter().filter_map(|sequence| batches.remove(sequence)).collect()
    }

    /// Returns the number of this member's batches in flight.
    pub(crate) fn pending_batches(&self) -> usize {
        self.batches.lock().len()
    }

    /// Returns the number of proposals in those batches.
    pub(crate) fn proposals_in_flight(&self) -> u64 {
        self.batches.lock().values().map(|pending| pending.dests.len() as u64).sum()
    }

    /// Delivers the responses of an applied batch, if this member proposed it.
    pub(crate) fn respond(
        &self,
        id: BatchId,
        log_id: LogId,
        responses: Vec<Applied>,
        delivery: &mut Delivery,
    ) {
        if id.node != self.node_id || id.incarnation != self.incarnation {
            return;
        }
        let Some(pending) = self.batches.lock().remove(&id.sequence) else { return };
        debug_assert_eq!(pending.dests.len(), responses.len(), "one response per command");
        let (term, index) = (log_id.leader_id.term, log_id.index);
        delivery.deliver(pending.dests.into_iter().zip(responses).map(|(dest, applied)| {
            (dest, Outcome::Proposed(Ok(ProposeResponse { applied, term, index })))
        }));
    }

    /// Advances the applied index and releases the reads that were waiting for it.
    pub(crate) fn set_applied(&self, index: u64, delivery: &mut Delivery) {
        self.applied_next.store(index + 1, Ordering::Release);
        let mut reads = self.reads.lock();
        if !reads.is_empty() {
            let ready: Vec<_> = reads.extract_if(.., |pending| pending.index <= index).collect();
            drop(reads);
            for pending in ready {
                delivery
                    .deliver(pending.dests.into_iter().map(|dest| (dest, Outcome::Read(Ok(())))));
            }
        }
        self.applied.send_replace(index + 1);
    }

    /// Releases confirmed reads once `index` is applied.
    pub(crate) fn read_at(&self, index: u64, dests: Vec<Dest>, deadline: Instant) {
        let mut reads = self.reads.lock();
        // Check under the lock: `set_applied` stores the index before it scans the list.
        if self.applied_next.load(Ordering::Acquire) > index {
            drop(reads);
            let mut delivery = Delivery::default();
            delivery.deliver(dests.into_iter().map(|dest| (dest, Outcome::Read(Ok(())))));
            delivery.wake();
            return;
        }
        reads.push(PendingReads { index, dests, deadline });
    }

    /// Fails requests whose deadline has passed.
    pub(crate) fn expire(&self, now: Instant) {
        let mut delivery = Delivery::default();
        for pending in self.take_batches(|pending| pending.deadline <= now) {
            let error = pending.timeout_error();
            self.fail_proposals(pending.dests, &error, &mut delivery);
        }
        let expired: Vec<_> =
            self.reads.lock().extract_if(.., |pending| pending.deadline <= now).collect();
        for pending in expired {
            fail_reads(pending.dests, &ReadError::Timeout, &mut delivery);
        }
        delivery.wake();
    }

    pub(crate) fn fail_proposals(
        &self,
        dests: Vec<Dest>,
        error: &ProposeError,
        delivery: &mut Delivery,
    ) {
        self.counters.proposals_failed.fetch_add(dests.len() as u64, Ordering::Relaxed);
        delivery
            .deliver(dests.into_iter().map(|dest| (dest, Outcome::Proposed(Err(error.clone())))));
    }

    /// Fails all pending requests and closes every submitter.
    pub(crate) fn stop(&self) {
        let mut delivery = Delivery::default();
        let (chunks, reads) = self.queues.close();
        for chunk in chunks {
            self.fail_proposals(chunk.dests, &ProposeError::Stopped, &mut delivery);
        }
        fail_reads(reads, &ReadError::Stopped, &mut delivery);
        let batches = std::mem::take(&mut *self.batches.lock());
        for (_, pending) in batches {
            self.fail_proposals(pending.dests, &ProposeError::Stopped, &mut delivery);
        }
        let reads = std::mem::take(&mut *self.reads.lock());
        for pending in reads {
            fail_reads(pending.dests, &ReadError::Stopped, &mut delivery);
        }
        delivery.wake();
        self.queues.close_submitters();
        self.joining.send_replace(false);
    }
}

/// Fails both local and forwarded reads.
pub(crate) fn fail_reads(dests: Vec<Dest>, error: &ReadError, delivery: &mut Delivery) {
    let (remote, local): (Vec<_>, Vec<_>) =
        dests.into_iter().partition(|dest| matches!(dest, Dest::Remote(_)));
    for dest in remote {
        if let Dest::Remote(sender) = dest {
            // The receiver may have been dropped.
            let _ = sender.send(Err(error.clone()));
        }
    }
    delivery.deliver(local.into_iter().map(|dest| (dest, Outcome::Read(Err(error.clone())))));
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[test]
    fn leader_change_shortens_deadline_of_sent_batches() {
        let shared = SharedState::new(1, 7, Arc::new(Queues::new(1 << 20)));
        let second = std::time::Duration::from_secs(1);
        let now = Instant::now();
        let register = |sequence| {
            let (sender, caller) = oneshot::channel();
            shared.register_batch(sequence, vec![Dest::Remote(sender)], now + 7 * second);
            caller
        };
        let callers: Vec<_> = (1..=4).map(register).collect();
        shared.set_leader_index(2, 9);
        shared.on_leader_change(now + second, |sequence| sequence == 3);
        // Batch 4 was rejected, so it was definitely not appended.
        assert!(shared.reset_deadline(4, now + 7 * second));
        shared.expire(now + 2 * second);
        assert_eq!(shared.pending_batches(), 3, "applied, unsent and retried batches remain");
        assert!(!shared.reset_deadline(1, now + 7 * second), "batch has already failed");
        shared.on_leader_change(now + 9 * second, |_| false);
        shared.expire(now + 7 * second);
        assert_eq!(shared.pending_batches(), 0, "deadlines are never extended");
        drop(callers);
    }

    #[test]
    fn only_batches_covered_by_snapshot_fail() {
        let shared = SharedState::new(1, 7, Arc::new(Queues::new(1 << 20)));
        let deadline = Instant::now() + std::time::Duration::from_secs(60);
        let register = |sequence| {
            let (sender, caller) = oneshot::channel();
            shared.register_batch(sequence, vec![Dest::Remote(sender)], deadline);
            caller
        };
        let (mut before, mut within, mut after) = (register(1), register(2), register(3));
        shared.set_applied(9, &mut Delivery::default());
        // Each batch's index is either unknown or not yet applied.
        shared.set_leader_index(2, 10);
        shared.set_leader_index(3, 21);
        shared.fail_skipped_batches();
        assert_eq!(shared.pending_batches(), 3);
        // Install a snapshot at index 20.
        shared.set_applied(20, &mut Delivery::default());
        shared.fail_skipped_batches();
        assert_eq!(shared.pending_batches(), 2);
        assert!(within.try_recv() != Err(oneshot::error::TryRecvError::Empty));
        // The leader's response arrives after the snapshot.
        shared.set_leader_index(1, 12);
        assert_eq!(shared.pending_batches(), 1);
        assert!(before.try_recv() != Err(oneshot::error::TryRecvError::Empty));
        assert!(after.try_recv() == Err(oneshot::error::TryRecvError::Empty));
    }
}
