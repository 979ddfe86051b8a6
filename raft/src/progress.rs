//! Where proposing, applying and reading meet: batches whose callers wait, and how far this
//! member has applied.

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
    queue::Queues,
    responses::{Delivery, Dest, Outcome, ProposeResponse},
    types::{BatchId, LogId, NodeId},
};

/// Callers of one batch under way.
#[derive(Debug)]
struct PendingBatch {
    dests: Vec<Dest>,
    deadline: Instant,
    /// Where the leader has applied it, once that is known.
    leader_index: Option<u64>,
    /// The leader it was given to has lost its place.
    leader_lost: bool,
}

impl PendingBatch {
    /// Why it has no answer at its deadline.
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
pub(crate) struct Progress {
    pub(crate) node_id: NodeId,
    /// Tells two starts of this member apart.
    pub(crate) incarnation: u64,
    pub(crate) queues: Arc<Queues>,
    pub(crate) counters: Arc<Counters>,
    batches: Mutex<BTreeMap<u64, PendingBatch>>,
    reads: Mutex<Vec<PendingReads>>,
    /// One above the last applied index.
    applied_next: AtomicU64,
    applied: watch::Sender<u64>,
    /// Ids of members that left the cluster.
    removed: RwLock<BTreeSet<NodeId>>,
    /// openraft has recovered and runs.
    running: AtomicBool,
    /// A snapshot is replacing the state: locking it may take long.
    installing: AtomicBool,
    /// Since when nothing is applied because the store takes nothing.
    stalled: Mutex<Option<Instant>>,
    /// This member was added as a voter and has yet to catch up.
    joining: watch::Sender<bool>,
}

impl Progress {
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

    /// Applying has to wait for the store from now on, or need not any more.
    pub(crate) fn set_stalled(&self, since: Option<Instant>) {
        *self.stalled.lock() = since;
    }

    /// How long applying has waited for the store.
    pub(crate) fn stalled_for(&self) -> Option<Duration> {
        self.stalled.lock().map(|since| since.elapsed())
    }

    /// Notes whether this member votes, and whether it is to as soon as it has caught up.
    pub(crate) fn set_voter_status(&self, is_voter: bool, will_vote: bool) {
        self.queues.set_learner(!is_voter);
        self.joining.send_replace(will_vote && !is_voter);
    }

    /// Waits until this member votes, if it is to. Returns when the member stops, too.
    pub(crate) async fn wait_joined(&self) {
        let _ = self.joining.subscribe().wait_for(|joining| !joining).await;
    }

    /// The id belonged to a member that was removed.
    pub(crate) fn is_removed(&self, id: NodeId) -> bool {
        self.removed.read().contains(&id)
    }

    /// Ids of all members that were removed.
    pub(crate) fn removed(&self) -> BTreeSet<NodeId> {
        self.removed.read().clone()
    }

    pub(crate) fn set_removed(&self, removed: BTreeSet<NodeId>) {
        *self.removed.write() = removed;
    }

    /// Wakes with one above the last applied index, once for each applied group of entries.
    pub(crate) fn watch_applied(&self) -> watch::Receiver<u64> {
        self.applied.subscribe()
    }

    /// Last applied index.
    pub(crate) fn applied_index(&self) -> Option<u64> {
        self.applied_next.load(Ordering::Acquire).checked_sub(1)
    }

    /// Remembers who waits for the batch `sequence` of this incarnation.
    pub(crate) fn register_batch(&self, sequence: u64, dests: Vec<Dest>, deadline: Instant) {
        let pending = PendingBatch { dests, deadline, leader_index: None, leader_lost: false };
        self.batches.lock().insert(sequence, pending);
    }

    /// Another member leads now. What it has of the batches that the one before was given, it commits at
    /// once; the callers of the others hear by `until` that nobody knows. `is_held` tells which batches
    /// were given to nobody.
    pub(crate) fn on_leader_change(&self, until: Instant, is_unsent: impl Fn(u64) -> bool) {
        for (&sequence, pending) in &mut *self.batches.lock() {
            if pending.leader_index.is_none() && !is_unsent(sequence) {
                pending.leader_lost = true;
                pending.deadline = pending.deadline.min(until);
            }
        }
    }

    /// The batch `sequence` was certainly not appended and may wait until `deadline` for another try;
    /// false if its callers wait no more.
    pub(crate) fn reset_deadline(&self, sequence: u64, deadline: Instant) -> bool {
        let mut batches = self.batches.lock();
        let Some(pending) = batches.get_mut(&sequence) else { return false };
        (pending.deadline, pending.leader_lost) = (deadline, false);
        true
    }

    /// The callers of a batch that will not be applied; `None` if they were answered meanwhile.
    pub(crate) fn remove_batch(&self, sequence: u64) -> Option<Vec<Dest>> {
        Some(self.batches.lock().remove(&sequence)?.dests)
    }

    /// The leader has applied the batch `sequence` at `index`. Its answers come when this member
    /// applies it too.
    pub(crate) fn set_leader_index(&self, sequence: u64, index: u64) {
        if let Some(pending) = self.batches.lock().get_mut(&sequence) {
            pending.leader_index = Some(index);
        }
        self.fail_skipped_batches();
    }

    /// Fails batches whose entries came inside a snapshot: they are done, but their answers are known to
    /// nobody. To be called when a snapshot is installed; entries are answered as they are applied.
    pub(crate) fn fail_skipped_batches(&self) {
        let applied_next = self.applied_next.load(Ordering::Acquire);
        let is_skipped = |index: u64| index < applied_next;
        let mut delivery = Delivery::default();
        for pending in self.take_batches(|pending| pending.leader_index.is_some_and(is_skipped)) {
            self.fail(pending.dests, &ProposeError::Timeout, &mut delivery);
        }
        delivery.wake();
    }

    fn take_batches(&self, predicate: impl Fn(&PendingBatch) -> bool) -> Vec<PendingBatch> {
        let mut batches = self.batches.lock();
        let sequences: Vec<u64> =
            batches.iter().filter(|(_, pending)| predicate(pending)).map(|(&s, _)| s).collect();
        sequences.iter().filter_map(|sequence| batches.remove(sequence)).collect()
    }

    /// Batches of this member that are not answered.
    pub(crate) fn pending_batches(&self) -> usize {
        self.batches.lock().len()
    }

    /// Proposals of batches that are not answered.
    pub(crate) fn proposals_in_flight(&self) -> u64 {
        self.batches.lock().values().map(|pending| pending.dests.len() as u64).sum()
    }

    /// Hands the answers of an applied batch to its callers, if they are here.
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
        debug_assert_eq!(pending.dests.len(), responses.len(), "one answer for each command");
        let (term, index) = (log_id.leader_id.term, log_id.index);
        delivery.deliver(pending.dests.into_iter().zip(responses).map(|(dest, applied)| {
            (dest, Outcome::Proposed(Ok(ProposeResponse { applied, term, index })))
        }));
    }

    /// Notes that everything up to `index` is applied; reads that waited for it go on.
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

    /// Lets confirmed reads go on once `index` is applied.
    pub(crate) fn read_at(&self, index: u64, dests: Vec<Dest>, deadline: Instant) {
        let mut reads = self.reads.lock();
        // Under the lock: `applied` stores before it looks into the list.
        if self.applied_next.load(Ordering::Acquire) > index {
            drop(reads);
            let mut delivery = Delivery::default();
            delivery.deliver(dests.into_iter().map(|dest| (dest, Outcome::Read(Ok(())))));
            delivery.wake();
            return;
        }
        reads.push(PendingReads { index, dests, deadline });
    }

    /// Fails what has waited past its deadline.
    pub(crate) fn expire(&self, now: Instant) {
        let mut delivery = Delivery::default();
        for pending in self.take_batches(|pending| pending.deadline <= now) {
            let error = pending.timeout_error();
            self.fail(pending.dests, &error, &mut delivery);
        }
        let expired: Vec<_> =
            self.reads.lock().extract_if(.., |pending| pending.deadline <= now).collect();
        for pending in expired {
            fail_reads(pending.dests, &ReadError::Timeout, &mut delivery);
        }
        delivery.wake();
    }

    /// Fails proposals.
    pub(crate) fn fail(&self, dests: Vec<Dest>, error: &ProposeError, delivery: &mut Delivery) {
        self.counters.proposals_failed.fetch_add(dests.len() as u64, Ordering::Relaxed);
        delivery
            .deliver(dests.into_iter().map(|dest| (dest, Outcome::Proposed(Err(error.clone())))));
    }

    /// The member stops: everything that waits is told, and every submitter closed.
    pub(crate) fn stop(&self) {
        let mut delivery = Delivery::default();
        let (chunks, reads) = self.queues.close();
        for chunk in chunks {
            self.fail(chunk.dests, &ProposeError::Stopped, &mut delivery);
        }
        fail_reads(reads, &ReadError::Stopped, &mut delivery);
        let batches = std::mem::take(&mut *self.batches.lock());
        for (_, pending) in batches {
            self.fail(pending.dests, &ProposeError::Stopped, &mut delivery);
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

/// Fails reads; other members are told too.
pub(crate) fn fail_reads(dests: Vec<Dest>, error: &ReadError, delivery: &mut Delivery) {
    let (remote, local): (Vec<_>, Vec<_>) =
        dests.into_iter().partition(|dest| matches!(dest, Dest::Remote(_)));
    for dest in remote {
        if let Dest::Remote(sender) = dest {
            // A receiver that is gone has given up waiting.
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
        let progress = Progress::new(1, 7, Arc::new(Queues::new(1 << 20)));
        let second = std::time::Duration::from_secs(1);
        let now = Instant::now();
        let register = |sequence| {
            let (sender, caller) = oneshot::channel();
            progress.register_batch(sequence, vec![Dest::Remote(sender)], now + 7 * second);
            caller
        };
        let callers: Vec<_> = (1..=4).map(register).collect();
        progress.set_leader_index(2, 9);
        progress.on_leader_change(now + second, |sequence| sequence == 3);
        // It comes back after all: certainly not appended.
        assert!(progress.reset_deadline(4, now + 7 * second));
        progress.expire(now + 2 * second);
        assert_eq!(progress.pending_batches(), 3, "applied there, held here, and taken back");
        assert!(!progress.reset_deadline(1, now + 7 * second), "its callers have been told");
        progress.on_leader_change(now + 9 * second, |_| false);
        progress.expire(now + 7 * second);
        assert_eq!(progress.pending_batches(), 0, "nobody waits longer for it");
        drop(callers);
    }

    #[test]
    fn only_batches_covered_by_snapshot_fail() {
        let progress = Progress::new(1, 7, Arc::new(Queues::new(1 << 20)));
        let deadline = Instant::now() + std::time::Duration::from_secs(60);
        let register = |sequence| {
            let (sender, caller) = oneshot::channel();
            progress.register_batch(sequence, vec![Dest::Remote(sender)], deadline);
            caller
        };
        let (mut before, mut within, mut after) = (register(1), register(2), register(3));
        progress.set_applied(9, &mut Delivery::default());
        // Where it is applied is not known, or not reached.
        progress.set_leader_index(2, 10);
        progress.set_leader_index(3, 21);
        progress.fail_skipped_batches();
        assert_eq!(progress.pending_batches(), 3);
        // A snapshot up to 20.
        progress.set_applied(20, &mut Delivery::default());
        progress.fail_skipped_batches();
        assert_eq!(progress.pending_batches(), 2);
        assert!(within.try_recv() != Err(oneshot::error::TryRecvError::Empty));
        // The leader's word comes after the snapshot.
        progress.set_leader_index(1, 12);
        assert_eq!(progress.pending_batches(), 1);
        assert!(before.try_recv() != Err(oneshot::error::TryRecvError::Empty));
        assert!(after.try_recv() == Err(oneshot::error::TryRecvError::Empty));
    }
}
