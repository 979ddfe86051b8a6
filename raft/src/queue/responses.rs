//! Delivers responses to the threads that submitted the requests.
//!
//! Each cross-thread wakeup costs a system call. Every [`Submitter`](crate::Submitter) therefore
//! has a response list, which the consensus thread fills, and a driver task ([`Driver`]) on its own
//! thread. The driver is woken once per batch and then wakes the waiting futures locally.
//!
//! Invariants:
//! - every allocated slot receives exactly one outcome, even at shutdown;
//! - a slot whose future was dropped is reused only after its outcome has arrived, so an outcome
//!   never reaches the wrong request.

use std::{
    future::Future,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering},
    },
    task::{Context, Poll, Waker},
    time::Duration,
};

use futures_util::task::AtomicWaker;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;
use tripod_storage::command::Applied;

use crate::error::{ProposeError, ReadError};

/// The result of an applied command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProposeResponse {
    /// Output of this member's state machine at `index`.
    pub applied: Applied,
    /// Raft term of the entry.
    pub term: u64,
    /// Raft index of the entry.
    pub index: u64,
}

/// The result that completes a slot.
#[derive(Debug)]
pub(crate) enum Outcome {
    Proposed(Result<ProposeResponse, ProposeError>),
    Read(Result<(), ReadError>),
    /// The member stopped while the request was in flight.
    Stopped,
    /// The consensus thread is stalled and has not even reported a timeout.
    Stalled,
}

/// The destination of an outcome.
#[derive(Debug)]
pub(crate) enum Dest {
    /// A future on a front-end thread.
    Slot { slots: Arc<Slots>, slot: u32 },
    /// A ReadIndex request from a peer, which waits for the returned index itself.
    Remote(oneshot::Sender<Result<u64, ReadError>>),
}

/// Response slots of one submitter.
#[derive(Debug, Default)]
pub(crate) struct Slots {
    waiters: Mutex<Waiters>,
    done: Mutex<Vec<(u32, Outcome)>>,
    driver: AtomicWaker,
    closed: AtomicBool,
    /// Number of timeout checks so far.
    ticks: AtomicU32,
    /// Reads served without a quorum check. Counted per submitter to avoid cache line contention.
    sole_voter_reads: AtomicU64,
}

#[derive(Debug, Default)]
struct Waiters {
    slots: Vec<Waiter>,
    free: Vec<u32>,
}

#[derive(Debug)]
enum Waiter {
    Free,
    /// The waker, and the tick at which the wait started.
    Waiting(Option<Waker>, u32),
    Done(Outcome),
    /// The future will resolve to [`Outcome::Stalled`]; the real outcome is still pending.
    TimedOut,
    /// The future was dropped; the outcome is still pending.
    Abandoned,
}

impl Slots {
    /// Counts a read that needed no quorum check.
    pub(crate) fn record_sole_voter_read(&self) {
        self.sole_voter_reads.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn sole_voter_reads(&self) -> u64 {
        self.sole_voter_reads.load(Ordering::Relaxed)
    }

    pub(crate) fn allocate(&self) -> u32 {
        let waiter = Waiter::Waiting(None, self.ticks.load(Ordering::Relaxed));
        let mut waiters = self.waiters.lock();
        if let Some(slot) = waiters.free.pop() {
            waiters.slots[slot as usize] = waiter;
            return slot;
        }
        waiters.slots.push(waiter);
        u32::try_from(waiters.slots.len() - 1).expect("the queue limits keep slots far below 2^32")
    }

    /// Moves delivered outcomes to their slots and wakes their futures.
    fn distribute(&self) {
        let mut done = std::mem::take(&mut *self.done.lock());
        if done.is_empty() {
            return;
        }
        let mut waiters = self.waiters.lock();
        let mut wakers = Vec::with_capacity(done.len());
        for (slot, outcome) in done.drain(..) {
            let waiter = &mut waiters.slots[slot as usize];
            match std::mem::replace(waiter, Waiter::Free) {
                Waiter::Waiting(waker, _) => {
                    *waiter = Waiter::Done(outcome);
                    wakers.extend(waker);
                }
                Waiter::TimedOut => *waiter = Waiter::Done(outcome),
                Waiter::Abandoned => waiters.free.push(slot),
                Waiter::Free | Waiter::Done(_) => unreachable!("one outcome for each slot"),
            }
        }
        drop(waiters);
        for waker in wakers {
            waker.wake();
        }
    }

    /// Fails the requests that were still in flight when the consensus thread exited.
    fn fail_remaining(&self) {
        let mut wakers = Vec::new();
        for waiter in &mut self.waiters.lock().slots {
            if let Waiter::Waiting(waker, _) = waiter {
                wakers.extend(waker.take());
                *waiter = Waiter::Done(Outcome::Stopped);
            }
        }
        for waker in wakers {
            waker.wake();
        }
    }

    /// Times out waiters older than `ticks_max` ticks. The consensus thread normally enforces
    /// deadlines, but cannot while it is blocked on the disk.
    fn expire_waiters(&self, ticks_max: u32) {
        let now = self.ticks.fetch_add(1, Ordering::Relaxed) + 1;
        let mut wakers = Vec::new();
        for waiter in &mut self.waiters.lock().slots {
            if let Waiter::Waiting(waker, since) = waiter
                && now.wrapping_sub(*since) > ticks_max
            {
                wakers.extend(waker.take());
                *waiter = Waiter::TimedOut;
            }
        }
        for waker in wakers {
            waker.wake();
        }
    }

    fn poll(&self, slot: u32, context: &mut Context<'_>) -> Poll<Outcome> {
        let mut waiters = self.waiters.lock();
        let waiter = &mut waiters.slots[slot as usize];
        match waiter {
            Waiter::Waiting(waker, _) => {
                match waker {
                    Some(old) if old.will_wake(context.waker()) => {}
                    _ => *waker = Some(context.waker().clone()),
                }
                Poll::Pending
            }
            Waiter::Done(_) => {
                let Waiter::Done(outcome) = std::mem::replace(waiter, Waiter::Free) else {
                    unreachable!("matched above")
                };
                waiters.free.push(slot);
                Poll::Ready(outcome)
            }
            Waiter::TimedOut => {
                *waiter = Waiter::Abandoned;
                Poll::Ready(Outcome::Stalled)
            }
            Waiter::Free | Waiter::Abandoned => unreachable!("polled after completion"),
        }
    }

    fn abandon(&self, slot: u32) {
        let mut waiters = self.waiters.lock();
        let waiter = &mut waiters.slots[slot as usize];
        match waiter {
            Waiter::Waiting(..) | Waiter::TimedOut => *waiter = Waiter::Abandoned,
            Waiter::Done(_) => {
                *waiter = Waiter::Free;
                waiters.free.push(slot);
            }
            Waiter::Free | Waiter::Abandoned => {}
        }
    }
}

/// Delivers outcomes, waking the driver of each submitter once.
#[derive(Debug, Default)]
pub(crate) struct Delivery {
    to_wake: Vec<Arc<Slots>>,
}

impl Delivery {
    /// Delivers `outcomes` in order, locking once for consecutive slots of the same submitter.
    pub(crate) fn deliver(&mut self, outcomes: impl IntoIterator<Item = (Dest, Outcome)>) {
        let mut outcomes = outcomes.into_iter();
        let Some(mut next) = outcomes.next() else { return };
        loop {
            let (slots, mut slot, mut outcome) = match next {
                (Dest::Slot { slots, slot }, outcome) => (slots, slot, outcome),
                (Dest::Remote(_), _) => {
                    // Dropping the sender signals that there is no read index.
                    match outcomes.next() {
                        Some(following) => next = following,
                        None => return,
                    }
                    continue;
                }
            };
            let mut done: MutexGuard<'_, Vec<(u32, Outcome)>> = slots.done.lock();
            let following = loop {
                done.push((slot, outcome));
                match outcomes.next() {
                    Some((Dest::Slot { slots: other, slot: other_slot }, other_outcome))
                        if Arc::ptr_eq(&other, &slots) =>
                    {
                        (slot, outcome) = (other_slot, other_outcome);
                    }
                    following => break following,
                }
            };
            drop(done);
            if !self.to_wake.iter().any(|other| Arc::ptr_eq(other, &slots)) {
                self.to_wake.push(slots);
            }
            match following {
                Some(following) => next = following,
                None => return,
            }
        }
    }

    /// Wakes the driver of every submitter that received an outcome.
    pub(crate) fn wake(&mut self) {
        for slots in self.to_wake.drain(..) {
            slots.driver.wake();
        }
    }
}

/// Waits for the outcome of one slot.
pub(crate) struct SlotFuture {
    shared: Arc<Slots>,
    slot: Option<u32>,
}

impl SlotFuture {
    /// A rejected request never gets an outcome, so its future must not be polled.
    pub(crate) fn new(shared: Arc<Slots>, slot: u32, rejected: bool) -> Self {
        if rejected {
            let mut waiters = shared.waiters.lock();
            waiters.slots[slot as usize] = Waiter::Free;
            waiters.free.push(slot);
        }
        Self { shared, slot: (!rejected).then_some(slot) }
    }
}

impl Future for SlotFuture {
    type Output = Outcome;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Outcome> {
        let slot = self.slot.expect("not polled after completion");
        let outcome = self.shared.poll(slot, context);
        if outcome.is_ready() {
            self.slot = None;
        }
        outcome
    }
}

impl Drop for SlotFuture {
    fn drop(&mut self) {
        if let Some(slot) = self.slot {
            self.shared.abandon(slot);
        }
    }
}

/// Interval between checks for timed-out waiters.
const TICK_INTERVAL: Duration = Duration::from_secs(1);

/// Delivers outcomes to one submitter's futures on their own thread until the member stops. Fails
/// requests that have waited longer than `timeout`.
pub(crate) async fn drive(shared: Arc<Slots>, timeout: Duration) {
    let ticks_max = u32::try_from(timeout.as_secs()).unwrap_or(u32::MAX).saturating_add(1);
    let mut ticks = tokio::time::interval(TICK_INTERVAL);
    // Time during which this thread was suspended does not count toward the timeout.
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut driver = Driver { shared: shared.clone() };
    loop {
        tokio::select! {
            biased;
            () = &mut driver => return,
            _ = ticks.tick() => shared.expire_waiters(ticks_max),
        }
    }
}

struct Driver {
    shared: Arc<Slots>,
}

impl Future for Driver {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        self.shared.driver.register(context.waker());
        self.shared.distribute();
        if self.shared.closed.load(Ordering::Acquire) {
            // Outcomes pushed before the close are visible once the flag has been read.
            self.shared.distribute();
            self.shared.fail_remaining();
            return Poll::Ready(());
        }
        Poll::Pending
    }
}

impl Slots {
    /// Signals that no more outcomes will arrive.
    pub(crate) fn close(&self) {
        self.closed.store(true, Ordering::Release);
        self.driver.wake();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcome(index: u64) -> Outcome {
        let applied = Applied {
            revision: i64::try_from(index).unwrap(),
            outcome: Ok(tripod_storage::command::Response::Done),
        };
        Outcome::Proposed(Ok(ProposeResponse { applied, term: 1, index }))
    }

    fn is_index(outcome: Poll<Outcome>, want: u64) -> bool {
        matches!(outcome, Poll::Ready(Outcome::Proposed(Ok(response))) if response.index == want)
    }

    #[test]
    fn abandoned_slot_is_reused_only_after_outcome() {
        let slots = Arc::<Slots>::default();
        let mut context = Context::from_waker(Waker::noop());
        let (first, second) = (slots.allocate(), slots.allocate());
        slots.abandon(first);
        let third = slots.allocate();
        assert_ne!(third, first);
        let mut delivery = Delivery::default();
        let dest = |slot| Dest::Slot { slots: slots.clone(), slot };
        delivery.deliver([(dest(first), outcome(1)), (dest(third), outcome(3))]);
        delivery.deliver([(dest(second), outcome(2))]);
        assert_eq!(delivery.to_wake.len(), 1, "one wake for three outcomes");
        delivery.wake();
        slots.distribute();
        assert!(is_index(slots.poll(second, &mut context), 2));
        assert!(is_index(slots.poll(third, &mut context), 3));
        let mut reused = [slots.allocate(), slots.allocate(), slots.allocate()];
        reused.sort_unstable();
        assert_eq!(reused, [0, 1, 2]);
    }

    #[test]
    fn timed_out_slot_stays_reserved_until_outcome() {
        let slots = Arc::<Slots>::default();
        let mut context = Context::from_waker(Waker::noop());
        let slot = slots.allocate();
        slots.expire_waiters(1);
        assert!(slots.poll(slot, &mut context).is_pending());
        slots.expire_waiters(1);
        assert!(matches!(slots.poll(slot, &mut context), Poll::Ready(Outcome::Stalled)));
        assert_ne!(slots.allocate(), slot);
        let mut delivery = Delivery::default();
        delivery.deliver([(Dest::Slot { slots: slots.clone(), slot }, outcome(1))]);
        slots.distribute();
        assert_eq!(slots.allocate(), slot);
    }

    /// A read that is being confirmed when the member stops is not in any queue.
    #[tokio::test]
    async fn close_fails_orphaned_requests() {
        let slots = Arc::<Slots>::default();
        let (completed, orphaned) = (slots.allocate(), slots.allocate());
        let futures = [completed, orphaned].map(|slot| SlotFuture::new(slots.clone(), slot, false));
        let waiting = tokio::spawn(futures_util::future::join_all(futures));
        tokio::task::yield_now().await;
        let mut delivery = Delivery::default();
        delivery.deliver([(Dest::Slot { slots: slots.clone(), slot: completed }, outcome(1))]);
        slots.close();
        Driver { shared: slots }.await;
        let outcomes = waiting.await.unwrap();
        assert!(
            matches!(outcomes[..], [Outcome::Proposed(Ok(_)), Outcome::Stopped]),
            "{outcomes:?}"
        );
    }
}
