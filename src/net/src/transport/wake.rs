//! Per-call wakers within a connection task.
//!
//! One task polls all calls of a connection. Each slot has a waker that queues the slot's index and
//! then wakes the task. Wakers are reused along with their slots, so a call does not allocate one.

use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Wake, Waker},
};

use futures::task::AtomicWaker;
use parking_lot::Mutex;

/// The indexes of the woken slots, and the task that polls them.
#[derive(Debug, Default)]
pub(super) struct ReadyQueue {
    indexes: Mutex<Vec<u32>>,
    has_ready: AtomicBool,
    task: AtomicWaker,
}

impl ReadyQueue {
    /// Registers the task to wake.
    pub(super) fn register(&self, task: &Waker) {
        self.task.register(task);
    }

    /// Moves the queued indexes to the end of `run_queue`.
    pub(super) fn drain_into(&self, run_queue: &mut VecDeque<u32>) {
        if self.has_ready.swap(false, Ordering::AcqRel) {
            run_queue.extend(self.indexes.lock().drain(..));
        }
    }
}

/// One slot's waker.
#[derive(Debug)]
pub(super) struct SlotWaker {
    ready: Arc<ReadyQueue>,
    index: u32,
    /// Whether the slot is queued and has not been polled yet.
    queued: AtomicBool,
}

impl SlotWaker {
    pub(super) fn new(ready: Arc<ReadyQueue>, index: u32) -> Arc<Self> {
        Arc::new(Self { ready, index, queued: AtomicBool::new(false) })
    }

    /// Called before the slot is polled, so that a later wake queues it again.
    pub(super) fn reset(&self) {
        self.queued.store(false, Ordering::Release);
    }
}

impl Wake for SlotWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.queued.swap(true, Ordering::AcqRel) {
            let mut indexes = self.ready.indexes.lock();
            indexes.push(self.index);
            let first = indexes.len() == 1;
            drop(indexes);
            self.ready.has_ready.store(true, Ordering::Release);
            if first {
                self.ready.task.wake();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slot_is_queued_once_until_polled() {
        let ready = Arc::new(ReadyQueue::default());
        let signals = [0, 1].map(|index| SlotWaker::new(Arc::clone(&ready), index));
        for signal in [&signals[1], &signals[0], &signals[1]] {
            signal.wake_by_ref();
        }
        let mut run_queue = VecDeque::new();
        ready.drain_into(&mut run_queue);
        assert_eq!(run_queue, [1, 0]);
        signals[1].reset();
        signals[1].wake_by_ref();
        signals[0].wake_by_ref();
        run_queue.clear();
        ready.drain_into(&mut run_queue);
        assert_eq!(run_queue, [1]);
    }
}
