//! Futures that run in the task of their connection.

use std::{
    collections::VecDeque,
    pin::pin,
    sync::Arc,
    task::{Context, Poll, Waker},
};

use futures::future::LocalBoxFuture;
use tokio::task::unconstrained;

use super::Slice;
use crate::transport::wake::{ReadyQueue, SlotWaker};

/// Unlike `FuturesUnordered`, this can stop between two futures, and resume with the next.
#[derive(Default)]
pub(super) struct Subtasks {
    slots: Vec<(Arc<SlotWaker>, Option<LocalBoxFuture<'static, ()>>)>,
    vacant: Vec<u32>,
    ready: Arc<ReadyQueue>,
    run_queue: VecDeque<u32>,
    /// Whether a slice ended before the round did.
    is_interrupted: bool,
}

impl Subtasks {
    /// Adds `work`, which starts in the next turn.
    pub(super) fn push(&mut self, context: &Context<'_>, work: LocalBoxFuture<'static, ()>) {
        let index = self.vacant.pop().unwrap_or_else(|| {
            let index = u32::try_from(self.slots.len()).expect("streams are limited");
            self.slots.push((SlotWaker::new(Arc::clone(&self.ready), index), None));
            index
        });
        self.slots[index as usize].1 = Some(work);
        self.run_queue.push_back(index);
        context.waker().wake_by_ref();
    }

    /// Polls the woken futures once each. If `slice` ends first, the next call continues the round.
    pub(super) fn poll_round(&mut self, context: &Context<'_>, slice: Slice) -> Poll<()> {
        self.ready.register(context.waker());
        if std::mem::take(&mut self.is_interrupted) {
            // For the futures that were woken meanwhile.
            context.waker().wake_by_ref();
        } else {
            self.ready.drain_into(&mut self.run_queue);
        }
        while let Some(index) = self.run_queue.pop_front() {
            let (waker, slot) = &mut self.slots[index as usize];
            waker.reset();
            let Some(work) = slot else { continue };
            let waker = Waker::from(Arc::clone(waker));
            // The task's cooperative budget is left for the socket.
            if pin!(unconstrained(work)).poll(&mut Context::from_waker(&waker)).is_ready() {
                *slot = None;
                self.vacant.push(index);
            }
            if !self.run_queue.is_empty() && slice.has_ended() {
                self.is_interrupted = true;
                context.waker().wake_by_ref();
                return Poll::Pending;
            }
        }
        Poll::Ready(())
    }
}
