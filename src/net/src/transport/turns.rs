//! Shares a thread's time among the connections of the store's port.
//!
//! The runtime polls tasks in turn, so a request would wait for one turn of every connection that
//! floods the thread. On a crowded thread, only a connection whose turns have been short runs as soon
//! as it is woken. The others wait in two queues, which get equal time:
//! - new connections, oldest first, so that a flood of them does not delay those that came before;
//! - the rest by the CPU time that they have used (start-time fair queueing).
//!
//! A thread is crowded if it has many connections, or several and a recent turn was very long. Such
//! turns delay the acceptor, so a flood may never reach a high count by itself.

mod subtasks;
#[cfg(test)]
mod tests;

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    future::poll_fn,
    pin::Pin,
    rc::{Rc, Weak},
    task::{Context, Poll, ready},
    time::Duration,
};

use futures::future::LocalBoxFuture;
use rustix::time::{ClockId, clock_gettime};
use tokio::{sync::oneshot, time::Instant};

use self::subtasks::Subtasks;
use super::connection::DrainSignal;

/// Number of connections of a thread above which it is crowded.
const CROWD: usize = 64;
/// Number of connections of a thread up to which it is never crowded.
const FEW: usize = 8;
/// After a turn of this length, the runtime polls for I/O before the connection continues.
const LONG_TURN: Duration = Duration::from_millis(5);
/// How long such a turn makes a thread with more than [`FEW`] connections crowded.
const CROWDED_PERIOD: Duration = Duration::from_secs(1);
/// Each turn earns this much credit, and costs its CPU time.
const SHORT_TURN: Duration = Duration::from_micros(200);
/// The credit with which a connection skips the queues.
const CREDIT_MIN: Duration = Duration::from_millis(2);
const CREDIT_MAX: Duration = Duration::from_millis(6);
/// A connection is new for this many turns, or until one is not short.
const NEW_TURNS: u8 = 16;
/// The length of a [`Slice`] on a crowded thread. A turn takes up to three, and the steps that end them.
const SLICE: Duration = Duration::from_millis(1);
/// Its length otherwise, which leaves room for large batches.
const LONG_SLICE: Duration = Duration::from_millis(10);
/// Steps of a long slice between two readings of the clock.
const LONG_SLICE_STRIDE: u8 = 16;
/// Limits how long one large request makes its connection wait afterwards.
const CHARGE_MAX: Duration = Duration::from_millis(20);
/// The most time that a queue gets at once.
const RELEASE_MAX: Duration = Duration::from_millis(100);

thread_local!(static THREAD: Rc<Turns> = Rc::default());

/// The time for one part of a turn. A count of bytes or calls would not limit it: a kilobyte can
/// decompress to a megabyte.
#[derive(Clone, Copy)]
pub(super) struct Slice {
    pub(super) started: Instant,
    pub(super) is_crowded: bool,
    steps: u8,
}

impl Slice {
    pub(super) fn start(now: Instant, is_crowded: bool) -> Self {
        Self { started: now, is_crowded, steps: 0 }
    }

    /// Returns the slice of the connection that [`share`] is polling.
    pub(super) fn current() -> Option<Self> {
        THREAD.with(|turns| turns.slice.get())
    }

    pub(super) fn has_ended(self) -> bool {
        self.ends_by(Instant::now())
    }

    pub(super) fn ends_by(self, now: Instant) -> bool {
        now >= self.started + if self.is_crowded { SLICE } else { LONG_SLICE }
    }

    /// Counts a step, such as a frame or a call, and returns whether it must be the last.
    pub(super) fn step(&mut self) -> bool {
        self.steps = (self.steps + 1) % LONG_SLICE_STRIDE;
        (self.is_crowded || self.steps == 0) && self.has_ended()
    }
}

#[derive(Default)]
struct Queue {
    /// By virtual time, and then by connection.
    waiting: RefCell<BTreeMap<(Duration, u64), oneshot::Sender<()>>>,
    /// The virtual time of the connection that left last.
    clock: Cell<Duration>,
    /// A moving average of the turns of those that left.
    turn: Cell<Duration>,
}

impl Queue {
    /// Wakes the connections that are expected to take `time`. Returns whether any was waiting.
    fn release(&self, mut time: Duration) -> bool {
        let mut waiting = self.waiting.borrow_mut();
        let has_any = !waiting.is_empty();
        while !time.is_zero()
            && let Some(((clock, _), sender)) = waiting.pop_first()
        {
            self.clock.set(clock);
            let _ = sender.send(());
            time = time.saturating_sub(self.turn.get().max(SHORT_TURN));
        }
        has_any
    }
}

/// The state of a thread. Each connection holds a reference.
#[derive(Default)]
struct Turns {
    new: Queue,
    established: Queue,
    /// The time of the turns that skipped the queues since connections last left them.
    free: Cell<Duration>,
    /// When the last [`LONG_TURN`] of a thread that was not crowded ended.
    long_turn: Cell<Option<Instant>>,
    /// When the thread's CPU time was last read, and its value.
    cpu: Cell<Option<(Instant, Duration)>>,
    connections: Cell<u64>,
    /// Alive while the queues have a task.
    dispatcher: RefCell<Weak<()>>,
    /// Set during a turn.
    slice: Cell<Option<Slice>>,
    /// What [`spawn`] has been given during this turn.
    spawned: RefCell<Vec<LocalBoxFuture<'static, ()>>>,
}

impl Turns {
    fn is_crowded(self: &Rc<Self>, now: Instant) -> bool {
        let (count, is_recent) = (Rc::strong_count(self), |ended| now < ended + CROWDED_PERIOD);
        count > CROWD || count > FEW && self.long_turn.get().is_some_and(is_recent)
    }

    /// Gives each queue a slice at a time, or as much time as the other connections take.
    async fn dispatch(self: Rc<Self>, _token: Rc<()>) {
        loop {
            let time = self.free.take().clamp(SLICE, RELEASE_MAX);
            if [&self.new, &self.established].map(|queue| queue.release(time)) == [false; 2] {
                return;
            }
            // This also lets the runtime see the sockets that have become readable.
            tokio::task::yield_now().await;
        }
    }

    /// Returns the thread's CPU time, plus at most a [`SHORT_TURN`]. Reading it is a system call.
    fn cpu_time(&self, now: Instant) -> Duration {
        if let Some((read, time)) = self.cpu.get().filter(|(read, _)| now <= *read + SHORT_TURN) {
            return time + (now - read);
        }
        let time = clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default();
        self.cpu.set(Some((now, time)));
        time
    }
}

/// What a connection has used.
struct Account {
    turns: Rc<Turns>,
    id: u64,
    credit: Duration,
    new_turns: u8,
    /// The virtual time at which its last turn ended.
    finish: Duration,
    was_long: bool,
    ticket: Option<oneshot::Receiver<()>>,
}

impl Account {
    fn open() -> Self {
        let turns = THREAD.with(Rc::clone);
        let id = turns.connections.replace(turns.connections.get() + 1);
        let (credit, finish, was_long, ticket) = Default::default();
        Self { turns, id, credit, new_turns: NEW_TURNS, finish, was_long, ticket }
    }

    fn queue(&self) -> &Queue {
        if self.new_turns > 0 { &self.turns.new } else { &self.turns.established }
    }

    fn poll_turn(&mut self, context: &mut Context<'_>, is_crowded: bool) -> Poll<()> {
        let must_wait = if is_crowded { self.credit < CREDIT_MIN } else { self.was_long };
        if must_wait && self.ticket.is_none() {
            if self.turns.dispatcher.borrow().strong_count() == 0 {
                let token = Rc::new(());
                self.turns.dispatcher.replace(Rc::downgrade(&token));
                self.turns.free.take();
                tokio::task::spawn_local(Rc::clone(&self.turns).dispatch(token));
            }
            let ((sender, ticket), queue) = (oneshot::channel(), self.queue());
            let key = (self.finish.max(queue.clock.get()), self.id);
            queue.waiting.borrow_mut().insert(key, sender);
            self.ticket = Some(ticket);
        }
        self.ticket.as_mut().map_or(Poll::Ready(()), |it| Pin::new(it).poll(context).map(drop))
    }

    /// Records a turn. Only its CPU time counts against the connection, since a busy machine preempts
    /// the thread in short turns too.
    fn charge(&mut self, elapsed: Duration, cpu: Duration) {
        let (elapsed, cpu) = (elapsed.min(CHARGE_MAX), cpu.min(CHARGE_MAX));
        if self.ticket.take().is_some() {
            self.queue().turn.update(|turn| (turn * 7 + elapsed) / 8);
        } else {
            self.turns.free.update(|free| free + cpu);
        }
        self.was_long = elapsed >= LONG_TURN;
        // One large request among many small ones must not delay the keep-alives that follow it.
        let floor = if self.credit == CREDIT_MAX { CREDIT_MIN } else { Duration::ZERO };
        self.credit = (self.credit + SHORT_TURN).saturating_sub(cpu).clamp(floor, CREDIT_MAX);
        self.new_turns = if cpu > SHORT_TURN { 0 } else { self.new_turns.saturating_sub(1) };
        if self.new_turns == 0 {
            self.finish = self.turns.established.clock.get() + cpu;
        }
    }
}

impl Drop for Account {
    /// A connection that panics leaves its turn unfinished.
    fn drop(&mut self) {
        self.turns.slice.set(None);
        drop(self.turns.spawned.take());
    }
}

/// Runs `work` in the turns of the connection that is being polled, and at most until that closes.
/// As a task of its own, each stream would get as much time as a connection. Outside a connection, this
/// spawns a task on the thread's `LocalSet`.
pub fn spawn(work: impl Future<Output = ()> + 'static) {
    let work: LocalBoxFuture<'static, ()> = Box::pin(work);
    THREAD.with(|turns| match turns.slice.get() {
        Some(_) => turns.spawned.borrow_mut().push(work),
        None => drop(tokio::task::spawn_local(work)),
    });
}

/// Runs `connection`, which should yield once [`Slice::current`] ends. Once `drain` starts, it no longer
/// waits for turns.
pub(super) async fn share(
    mut drain: DrainSignal,
    mut connection: Pin<&mut dyn Future<Output = ()>>,
) {
    let (mut account, mut subtasks) = (Account::open(), None::<Box<Subtasks>>);
    poll_fn(|context| {
        let started = Instant::now();
        let is_crowded = !drain.is_draining() && account.turns.is_crowded(started);
        if !drain.is_draining() {
            drain.register(context.waker());
            ready!(account.poll_turn(context, is_crowded));
        }
        let (turns, slice) = (&account.turns, Slice::start(started, is_crowded));
        let cpu = turns.cpu_time(started);
        turns.slice.set(Some(slice));
        let mut polled = Poll::Ready(());
        if let Some(subtasks) = &mut subtasks {
            polled = subtasks.poll_round(context, slice);
            turns.slice.set(Some(Slice::start(Instant::now(), is_crowded)));
        }
        // A client could otherwise open and reset streams faster than their subtasks end.
        if polled.is_ready() {
            polled = connection.as_mut().poll(context);
        }
        turns.slice.set(None);
        for work in turns.spawned.take() {
            subtasks.get_or_insert_default().push(context, work);
        }
        let ended = Instant::now();
        let elapsed = ended - started;
        if elapsed >= LONG_TURN && !is_crowded {
            turns.long_turn.set(Some(ended));
        }
        let cpu = match elapsed > SHORT_TURN {
            true => turns.cpu_time(ended).saturating_sub(cpu).min(elapsed),
            false => elapsed,
        };
        account.charge(elapsed, cpu);
        polled
    })
    .await;
}
