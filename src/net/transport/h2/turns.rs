//! Shares a thread's time among many HTTP/2 connections.
//!
//! The runtime polls tasks in turn, so a request would wait for one turn of every connection that
//! floods the thread. Instead, a connection whose turn was long waits in a fair queue, ordered by the
//! time that each has used. They leave it one by one, and all other tasks run in between.
//!
//! That applies while a thread is crowded: it has many connections, or several and a recent turn was
//! very long. Such turns delay the acceptor, so a flood may never reach a high count by itself.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    future::poll_fn,
    pin::Pin,
    rc::{Rc, Weak},
    task::{Context, Poll, ready},
    time::Duration,
};

use tokio::{sync::oneshot, time::Instant};

use crate::net::transport::connection::DrainSignal;

/// Number of connections of a thread above which they take turns.
const CROWD: usize = 64;
/// Number of connections of a thread up to which their turns are not measured.
const FEW: usize = 8;
/// A turn of this length makes a thread with more than [`FEW`] connections crowded.
const LONG_TURN: Duration = Duration::from_millis(5);
/// How long it then stays so.
const CROWDED_PERIOD: Duration = Duration::from_secs(1);
/// A turn up to this long is free.
const SHORT_TURN: Duration = Duration::from_micros(200);
/// The length of a [`Slice`]. A turn takes up to two, and the frame and the call that end them.
const SLICE: Duration = Duration::from_millis(1);
/// A longer turn means that the process was paused.
const CHARGE_MAX: Duration = Duration::from_millis(20);
/// After this many short turns, a long one is free too. The thread may just have been preempted.
const SHORT_TURNS_PER_PARDON: u8 = 8;

thread_local!(static THREAD: Rc<Turns> = Rc::default());

/// The time for one part of a turn. A count of bytes or calls would not limit it: a kilobyte can
/// decompress to a megabyte, and a new connection waits for one turn of each that came before it.
#[derive(Clone, Copy)]
pub(super) struct Slice(Option<Instant>);

impl Slice {
    /// Starts a slice, which ends only if the thread `is_crowded`.
    pub(super) fn start(is_crowded: bool) -> Self {
        Self(is_crowded.then(|| Instant::now() + SLICE))
    }

    pub(super) fn has_ended(self) -> bool {
        self.0.is_some_and(|end| Instant::now() >= end)
    }
}

/// By time used, and then by arrival, with the length of the last turn.
type Queue = BTreeMap<(Duration, u64), (oneshot::Sender<()>, Duration)>;

/// The queue of a thread. Each connection holds a reference.
#[derive(Default)]
struct Turns {
    /// The time used by the connection that left the queue last.
    clock: Cell<Duration>,
    /// The average first turn, which a new connection pays in advance.
    first_turn: Cell<Duration>,
    /// The time of the free turns since connections last left the queue.
    free: Cell<Duration>,
    /// When the last [`LONG_TURN`] of a thread that was not crowded ended.
    long_turn: Cell<Option<Instant>>,
    arrivals: Cell<u64>,
    waiting: RefCell<Queue>,
    /// Alive while the queue has a task.
    dispatcher: RefCell<Weak<()>>,
}

impl Turns {
    fn enqueue(self: &Rc<Self>, charge: Duration) -> oneshot::Receiver<()> {
        if self.dispatcher.borrow().strong_count() == 0 {
            let token = Rc::new(());
            self.dispatcher.replace(Rc::downgrade(&token));
            self.free.take();
            tokio::task::spawn_local(Rc::clone(self).dispatch(token));
        }
        let (sender, receiver) = oneshot::channel();
        let key = (self.clock.get() + charge, self.arrivals.replace(self.arrivals.get() + 1));
        self.waiting.borrow_mut().insert(key, (sender, charge));
        receiver
    }

    /// Gives the queue one turn at a time, or as much time as the free turns take.
    async fn dispatch(self: Rc<Self>, _token: Rc<()>) {
        let (next, mut due) = (|| self.waiting.borrow_mut().pop_first(), self.free.take());
        while let Some(((used, _), (sender, charge))) = next() {
            self.clock.set(used);
            let _ = sender.send(());
            due = due.saturating_sub(charge);
            if due.is_zero() {
                // This also lets the runtime see the sockets that have become readable.
                tokio::task::yield_now().await;
                due = self.free.take();
            }
        }
    }
}

/// Polls a connection until it is ready. `poll` learns whether it should keep its turn short. Once
/// `drain` starts, the connection no longer waits.
pub(super) async fn share(
    mut drain: DrainSignal,
    mut poll: impl FnMut(&mut Context<'_>, bool) -> Poll<()>,
) {
    let turns = THREAD.with(Rc::clone);
    // Nothing is known about a new connection, so it starts in the queue.
    let (mut charge, mut is_new) = (Some(turns.first_turn.get().max(SHORT_TURN)), true);
    let (mut ticket, mut short_turns) = (None, 0_u8);
    poll_fn(|context| {
        let count = Rc::strong_count(&turns);
        let is_recent = |ended: Instant| ended.elapsed() < CROWDED_PERIOD;
        let is_crowded =
            count > CROWD || count > FEW && turns.long_turn.get().is_some_and(is_recent);
        if !is_crowded || drain.is_draining() {
            (charge, is_new, ticket) = (None, false, None);
            let started = (count > FEW).then(Instant::now);
            let polled = poll(context, false);
            if started.is_some_and(|started| started.elapsed() >= LONG_TURN) {
                turns.long_turn.set(Some(Instant::now()));
            }
            return polled;
        }
        if let Some(charge) = charge.take() {
            ticket = Some(turns.enqueue(charge));
        }
        if let Some(waiting) = &mut ticket {
            drain.register(context.waker());
            let _ = ready!(Pin::new(waiting).poll(context));
        }
        let started = Instant::now();
        let polled = poll(context, true);
        let spent = started.elapsed().min(CHARGE_MAX);
        if ticket.take().is_none() {
            turns.free.set(turns.free.get() + spent);
        }
        if std::mem::take(&mut is_new) {
            turns.first_turn.set((turns.first_turn.get() * 7 + spent) / 8);
        }
        if spent <= SHORT_TURN {
            short_turns = short_turns.saturating_add(1);
        } else if std::mem::take(&mut short_turns) < SHORT_TURNS_PER_PARDON {
            charge = Some(spent);
        }
        polled
    })
    .await;
}

#[cfg(test)]
mod tests {
    use tokio::task::{LocalSet, spawn_local};

    use super::*;

    #[tokio::test]
    async fn long_turn_makes_several_connections_take_short_ones() {
        let drain = Rc::<crate::net::transport::connection::Drain>::default();
        let turn = async |length| {
            let mut is_short = false;
            share(drain.subscribe(), |_, is_crowded| {
                std::thread::sleep(length);
                is_short = is_crowded;
                Poll::Ready(())
            })
            .await;
            is_short
        };
        let test = async {
            assert!(!turn(LONG_TURN).await && !turn(Duration::ZERO).await, "it is alone");
            let others = [(); FEW].map(|()| THREAD.with(Rc::clone));
            assert!(!turn(LONG_TURN).await && turn(Duration::ZERO).await);
            others[0].long_turn.set(Some(Instant::now() - CROWDED_PERIOD));
            assert!(!turn(Duration::ZERO).await);
        };
        LocalSet::new().run_until(test).await;
    }

    #[tokio::test]
    async fn light_connection_does_not_wait_for_a_turn_of_each_busy_one() {
        const BUSY: usize = 2 * CROWD;
        let counts = Rc::new(RefCell::new([0; BUSY]));
        let drain = Rc::<crate::net::transport::connection::Drain>::default();
        let total = || counts.borrow().iter().sum::<usize>();
        let test = async {
            for index in 0..BUSY {
                let counts = Rc::clone(&counts);
                spawn_local(share(drain.subscribe(), move |context, _| {
                    counts.borrow_mut()[index] += 1;
                    std::thread::sleep(SHORT_TURN * 2);
                    context.waker().wake_by_ref();
                    Poll::Pending
                }));
            }
            while counts.borrow().iter().any(|count| *count < 3) {
                tokio::task::yield_now().await;
            }
            let mut seen = Vec::new();
            share(drain.subscribe(), |context, _| {
                seen.push(total());
                context.waker().wake_by_ref();
                if seen.len() < 50 { Poll::Pending } else { Poll::Ready(()) }
            })
            .await;
            let mut gaps: Vec<_> = seen.windows(2).map(|pair| pair[1] - pair[0]).collect();
            gaps.sort_unstable();
            assert!(gaps[gaps.len() / 2] <= 2, "{gaps:?}");
        };
        LocalSet::new().run_until(test).await;
    }
}
