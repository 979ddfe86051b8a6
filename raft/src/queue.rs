//! The proposal and read queues of the consensus thread.
//!
//! Front-end threads push under a short lock; the consensus thread is woken only if it sleeps.
//! Proposals are encoded by the front-end thread before it takes the lock.

pub(crate) mod responses;
pub(crate) mod route;
pub(crate) mod shared_state;
pub(crate) mod sole_voter;
pub(crate) mod submitter;

use std::{
    cell::RefCell,
    collections::VecDeque,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, Waker},
};

use parking_lot::Mutex;
use tokio::{sync::oneshot, time::Instant};
use tripod_storage::{codec, command::Command};

use crate::{
    error::{ProposeError, ReadError},
    queue::responses::{Dest, Slots},
    types::{Batch, BatchWriter},
    versions::Versions,
    wire::ForwardReply,
};

/// Size at which a batch is closed. It may be exceeded by one request.
pub(crate) const BATCH_BYTES_MAX: usize = 1 << 20;

/// Maximum number of commands in a batch.
pub(crate) const BATCH_COMMANDS_MAX: usize = 4_096;

/// Maximum bytes of existing values that a batch may rewrite, counting each at the request size
/// limit. The store commits a whole batch in one write.
const BATCH_COPIED_BYTES_MAX: usize = 1 << 30;

/// Limits of the proposal queue. Further proposals are rejected with "too many requests", as in
/// etcd.
const QUEUE_COMMANDS_MAX: usize = 100_000;
const QUEUE_BYTES_MAX: usize = 128 << 20;

/// Maximum number of queued reads.
const READS_MAX: usize = 200_000;

/// The proposals that will form one Raft entry.
#[derive(Debug)]
pub(crate) struct Chunk {
    pub(crate) writer: BatchWriter,
    pub(crate) commands: Vec<Command>,
    pub(crate) dests: Vec<Dest>,
    /// Upper bound on the bytes of existing values that the commands rewrite.
    copied: usize,
    /// When the oldest proposal was queued.
    pub(crate) queued_at: Instant,
}

/// A batch that a peer forwarded to this leader.
#[derive(Debug)]
pub(crate) struct Forwarded {
    pub(crate) batch: Batch,
    pub(crate) reply: oneshot::Sender<ForwardReply>,
}

/// Batches that are appended together, sharing one fsync and one message per follower.
#[derive(Debug)]
pub(crate) struct Round {
    pub(crate) chunk: Option<Chunk>,
    pub(crate) forwarded: Vec<Forwarded>,
}

/// A member's request queues, and role flags that front-end threads read directly.
#[derive(Debug)]
pub(crate) struct Queues {
    proposals: Mutex<Proposals>,
    reads: Mutex<Reads>,
    submitters: Mutex<Vec<Weak<Slots>>>,
    sole_voter: AtomicBool,
    learner: AtomicBool,
    request_bytes_max: usize,
    pub(crate) versions: Arc<Versions>,
}

#[derive(Debug, Default)]
struct Proposals {
    chunks: VecDeque<Chunk>,
    /// Bounded by the peer server's concurrency limit.
    forwarded: Vec<Forwarded>,
    commands: usize,
    bytes: usize,
    /// Total number of proposals since startup.
    total: u64,
    /// The previous batch's writer, kept for reuse.
    spare: Option<BatchWriter>,
    closed: bool,
    waker: Option<Waker>,
}

#[derive(Debug, Default)]
struct Reads {
    waiting: Vec<Dest>,
    /// Total number of reads since startup.
    total: u64,
    queued_at: Option<Instant>,
    closed: bool,
    waker: Option<Waker>,
}

thread_local! {
    static SCRATCH: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// Scratch capacity kept between requests of a thread.
const SCRATCH_CAPACITY: usize = 64 << 10;

impl Queues {
    pub(crate) fn new(request_bytes_max: usize) -> Self {
        Self {
            proposals: Mutex::default(),
            reads: Mutex::default(),
            submitters: Mutex::default(),
            sole_voter: AtomicBool::new(false),
            learner: AtomicBool::new(true),
            request_bytes_max,
            versions: Arc::default(),
        }
    }

    pub(crate) fn with_versions(self, versions: Arc<Versions>) -> Self {
        Self { versions, ..self }
    }

    /// Registers a submitter's slots so that they are closed at shutdown.
    pub(crate) fn register(&self, slots: &Arc<Slots>) {
        let mut submitters = self.submitters.lock();
        submitters.retain(|slots| slots.strong_count() > 0);
        submitters.push(Arc::downgrade(slots));
        drop(submitters);
        if self.proposals.lock().closed {
            slots.close();
        }
    }

    pub(crate) fn propose(&self, command: Command, dest: Dest) -> Result<(), ProposeError> {
        let (required, current) = (command.min_cluster_version(), self.versions.cluster());
        if required > current {
            return Err(ProposeError::ClusterVersion { required, current });
        }
        SCRATCH.with_borrow_mut(|scratch| {
            scratch.clear();
            codec::encode_into(&command, scratch);
            if scratch.len() > self.request_bytes_max {
                scratch.shrink_to(SCRATCH_CAPACITY);
                return Err(ProposeError::TooLarge);
            }
            let result = self.push(command, scratch, dest);
            scratch.shrink_to(SCRATCH_CAPACITY);
            result
        })
    }

    fn push(&self, command: Command, encoded: &[u8], dest: Dest) -> Result<(), ProposeError> {
        let copied = command.copied_values().saturating_mul(self.request_bytes_max);
        if copied > BATCH_COPIED_BYTES_MAX {
            return Err(ProposeError::TooLarge);
        }
        let mut proposals = self.proposals.lock();
        if proposals.closed {
            return Err(ProposeError::Stopped);
        }
        if proposals.commands >= QUEUE_COMMANDS_MAX || proposals.bytes >= QUEUE_BYTES_MAX {
            return Err(ProposeError::Overloaded);
        }
        let has_capacity = proposals.chunks.back().is_some_and(|chunk| {
            chunk.commands.len() < BATCH_COMMANDS_MAX
                && chunk.writer.len() < BATCH_BYTES_MAX
                && chunk.copied + copied <= BATCH_COPIED_BYTES_MAX
        });
        if !has_capacity {
            let writer = proposals.spare.take().unwrap_or_default();
            proposals.chunks.push_back(Chunk {
                writer,
                commands: Vec::with_capacity(16),
                dests: Vec::with_capacity(16),
                copied: 0,
                queued_at: Instant::now(),
            });
        }
        let chunk = proposals.chunks.back_mut().expect("pushed above");
        chunk.writer.push(encoded);
        chunk.copied += copied;
        chunk.commands.push(command);
        chunk.dests.push(dest);
        proposals.commands += 1;
        proposals.total += 1;
        proposals.bytes += encoded.len();
        let waker = proposals.waker.take();
        drop(proposals);
        if let Some(waker) = waker {
            waker.wake();
        }
        Ok(())
    }

    /// Keeps the writer of a finished batch for reuse.
    pub(crate) fn recycle(&self, writer: BatchWriter) {
        if let Some(writer) = writer.recycle() {
            self.proposals.lock().spare = Some(writer);
        }
    }

    /// Queues a forwarded batch. Returns `None` if the queue is closed.
    pub(crate) fn forward(&self, batch: Batch) -> Option<oneshot::Receiver<ForwardReply>> {
        let (reply, receiver) = oneshot::channel();
        let mut proposals = self.proposals.lock();
        if proposals.closed {
            return None;
        }
        proposals.forwarded.push(Forwarded { batch, reply });
        let waker = proposals.waker.take();
        drop(proposals);
        if let Some(waker) = waker {
            waker.wake();
        }
        Some(receiver)
    }

    /// Polls for the oldest chunk of proposals and all forwarded batches.
    pub(crate) fn poll_round(&self, context: &mut Context<'_>) -> Poll<Round> {
        let mut proposals = self.proposals.lock();
        let (chunk, forwarded) = (proposals.pop(), std::mem::take(&mut proposals.forwarded));
        if chunk.is_some() || !forwarded.is_empty() {
            return Poll::Ready(Round { chunk, forwarded });
        }
        proposals.waker = Some(context.waker().clone());
        Poll::Pending
    }

    /// Drains the queued forwarded batches.
    pub(crate) fn take_forwarded(&self) -> Vec<Forwarded> {
        std::mem::take(&mut self.proposals.lock().forwarded)
    }

    /// Pops the first chunk if it was queued no later than `oldest`.
    pub(crate) fn pop_older_than(&self, oldest: Instant) -> Option<Chunk> {
        let mut proposals = self.proposals.lock();
        if proposals.chunks.front()?.queued_at > oldest {
            return None;
        }
        proposals.pop()
    }

    pub(crate) fn read(&self, dest: Dest) -> Result<(), ReadError> {
        let mut reads = self.reads.lock();
        if reads.closed {
            return Err(ReadError::Stopped);
        }
        if reads.waiting.len() >= READS_MAX {
            return Err(ReadError::Overloaded);
        }
        reads.waiting.push(dest);
        reads.total += 1;
        if reads.queued_at.is_none() {
            reads.queued_at = Some(Instant::now());
        }
        let waker = reads.waker.take();
        drop(reads);
        if let Some(waker) = waker {
            waker.wake();
        }
        Ok(())
    }

    /// Polls for all queued reads and the time at which the oldest was queued.
    pub(crate) fn poll_reads(&self, context: &mut Context<'_>) -> Poll<(Vec<Dest>, Instant)> {
        let mut reads = self.reads.lock();
        if let Some(queued_at) = reads.queued_at.take() {
            return Poll::Ready((std::mem::take(&mut reads.waiting), queued_at));
        }
        reads.waker = Some(context.waker().clone());
        Poll::Pending
    }

    /// Returns the number of queued proposals.
    pub(crate) fn queued_proposals(&self) -> u64 {
        self.proposals.lock().commands as u64
    }

    /// Returns the total numbers of proposals and reads since startup.
    pub(crate) fn totals(&self) -> (u64, u64) {
        (self.proposals.lock().total, self.reads.lock().total)
    }

    /// Returns the slots of all live submitters.
    pub(crate) fn submitters(&self) -> Vec<Arc<Slots>> {
        self.submitters.lock().iter().filter_map(Weak::upgrade).collect()
    }

    /// Rejects all further requests and returns the queued ones.
    pub(crate) fn close(&self) -> (Vec<Chunk>, Vec<Dest>) {
        let chunks = {
            let mut proposals = self.proposals.lock();
            proposals.closed = true;
            // Dropping the reply senders signals to the peers that this member is stopping.
            proposals.forwarded.clear();
            proposals.chunks.drain(..).collect()
        };
        let mut reads = self.reads.lock();
        reads.closed = true;
        (chunks, std::mem::take(&mut reads.waiting))
    }

    /// Returns whether the member is stopping or has stopped.
    pub(crate) fn is_closed(&self) -> bool {
        self.proposals.lock().closed
    }

    /// Signals to every submitter that no more outcomes will arrive.
    pub(crate) fn close_submitters(&self) {
        for slots in self.submitters.lock().drain(..) {
            if let Some(slots) = slots.upgrade() {
                slots.close();
            }
        }
    }

    /// Returns whether this member is the only voter, is the leader and has applied an entry of its
    /// own term. If so, every acknowledged write is applied locally.
    pub(crate) fn is_sole_voter(&self) -> bool {
        self.sole_voter.load(Ordering::SeqCst)
    }

    pub(crate) fn set_sole_voter(&self, sole_voter: bool) {
        self.sole_voter.store(sole_voter, Ordering::SeqCst);
    }

    /// Returns whether this member is a learner. Called for every request.
    pub(crate) fn is_learner(&self) -> bool {
        self.learner.load(Ordering::Relaxed)
    }

    pub(crate) fn set_learner(&self, learner: bool) {
        self.learner.store(learner, Ordering::Relaxed);
    }
}

impl Proposals {
    fn pop(&mut self) -> Option<Chunk> {
        let chunk = self.chunks.pop_front()?;
        self.commands -= chunk.commands.len();
        if self.chunks.is_empty() {
            self.bytes = 0;
        } else {
            self.bytes = self.bytes.saturating_sub(chunk.writer.len());
        }
        Some(chunk)
    }
}

#[cfg(test)]
mod tests {
    use tripod_storage::command::{Command, Put};

    use super::*;

    fn round(queues: &Queues) -> Option<Round> {
        match queues.poll_round(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(round) => Some(round),
            Poll::Pending => None,
        }
    }

    #[test]
    fn round_takes_one_chunk_and_all_forwarded_batches() {
        let queues = Queues::new(1 << 20);
        assert!(round(&queues).is_none());
        let first = queues.forward(Batch::from_commands(Vec::new())).unwrap();
        let second = queues.forward(Batch::from_commands(Vec::new())).unwrap();
        let (sender, _receiver) = oneshot::channel();
        queues.propose(Command::Noop, Dest::Remote(sender)).unwrap();
        let next = round(&queues).unwrap();
        assert_eq!(next.chunk.map(|chunk| chunk.commands.len()), Some(1));
        assert_eq!(next.forwarded.len(), 2);
        assert!(round(&queues).is_none());
        for forwarded in next.forwarded {
            forwarded.reply.send(ForwardReply::Applied(5)).unwrap();
        }
        assert_eq!(first.blocking_recv(), Ok(ForwardReply::Applied(5)));
        assert_eq!(second.blocking_recv(), Ok(ForwardReply::Applied(5)));
    }

    #[test]
    fn batch_respects_copied_bytes_limit() {
        let queues = Queues::new(1 << 20);
        let put = Put { key: "k".into(), ignore_value: true, ..Put::default() };
        let limit = BATCH_COPIED_BYTES_MAX >> 20;
        for _ in 0..=limit {
            let (sender, _receiver) = oneshot::channel();
            queues.propose(Command::Put(put.clone()), Dest::Remote(sender)).unwrap();
        }
        let commands =
            || round(&queues).and_then(|next| next.chunk).map(|chunk| chunk.commands.len());
        assert_eq!([commands(), commands(), commands()], [Some(limit), Some(1), None]);
    }

    #[test]
    fn close_fails_queued_forwarded_batches() {
        let queues = Queues::new(1 << 20);
        let waiting = queues.forward(Batch::from_commands(Vec::new())).unwrap();
        queues.close();
        assert!(waiting.blocking_recv().is_err());
        assert!(queues.forward(Batch::from_commands(Vec::new())).is_none());
    }
}
