//! A load thread, which drives a set of connections and collects their statistics.

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
        mpsc,
    },
    time::{Duration, Instant},
};

use futures::future::try_join_all;
use tokio::task::{JoinSet, LocalSet};

use super::{
    LoadError, Message, ThreadResult,
    connection::{self, Client, Connection},
};
use crate::{
    plan::{Plan, StopCondition},
    process,
    render::Renderer,
    stats::ThreadStats,
    wire::Outcome,
};

/// How long to wait for in-flight requests after the window closes.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// The run is aborted if no request completes for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval between checks of the drain and stall timeouts.
const WATCHDOG_INTERVAL: Duration = Duration::from_millis(200);
/// Size of the socket read buffer.
const READ_BYTES: usize = 64 * 1024;

/// State shared by the connections of one thread. It never leaves the thread, so cells suffice.
pub(super) struct Shared {
    pub(super) plan: Plan,
    pub(super) renderer: Renderer,
    open_at: Instant,
    stop_at: Option<Instant>,
    /// Measured requests still to complete; only with [`StopCondition::Total`].
    remaining: Cell<u64>,
    opened: Cell<Option<(Instant, Option<Duration>)>>,
    closed: Cell<Option<(Instant, Option<Duration>)>>,
    pub(super) stats: RefCell<ThreadStats>,
    pub(super) in_flight: Cell<u64>,
    /// Next key in sequential mode. Threads take interleaved keys, so a total equal to the key
    /// space writes each key once regardless of client speed.
    next_key: Cell<u64>,
    /// Scratch buffer for reads. The codec copies out any trailing partial frame.
    pub(super) input: RefCell<Vec<u8>>,
    /// Scratch buffer for request bodies.
    pub(super) body: RefCell<Vec<u8>>,
    completed: Arc<AtomicU64>,
    sender: mpsc::Sender<Message>,
}

impl Shared {
    /// Returns whether to stop sending requests. Also opens and closes the measurement window when
    /// due.
    pub(super) fn should_stop(&self, now: Instant) -> bool {
        if self.opened.get().is_none() && now >= self.open_at {
            self.opened.set(Some((now, process::thread_cpu_time())));
        }
        if self.closed.get().is_none() && self.stop_at.is_some_and(|stop| now >= stop) {
            self.close_window(now);
        }
        self.closed.get().is_some()
    }

    /// Returns the end of a timed run, when idle connections must wake up.
    pub(super) fn stop_at(&self) -> Option<Instant> {
        self.stop_at
    }

    /// Returns the next key in sequential mode.
    pub(super) fn next_key(&self) -> Option<u64> {
        let number = self.next_key.get();
        self.next_key.set(number + u64::try_from(self.plan.thread_count()).unwrap_or(1));
        self.plan.sequential.then_some(number % self.plan.key_space)
    }

    fn close_window(&self, now: Instant) {
        self.closed.set(Some((now, process::thread_cpu_time())));
        // The receiver is dropped only if the run was aborted.
        let _ = self.sender.send(Message::WindowClosed);
    }

    /// Records a completed request.
    pub(super) fn complete(
        &self,
        now: Instant,
        latency: Duration,
        outcome: &Outcome,
        short_read: bool,
    ) {
        self.in_flight.set(self.in_flight.get() - 1);
        let mut stats = self.stats.borrow_mut();
        stats.record_outcome(outcome);
        stats.short_reads += u64::from(short_read);
        let measured = self.opened.get().is_some_and(|(opened, _)| now >= opened)
            && self.closed.get().is_none();
        if !measured {
            return;
        }
        if outcome.is_ok() {
            stats.record_success(latency);
        }
        // Failures also count toward the total, so the run ends even if the server rejects
        // everything.
        self.remaining.set(self.remaining.get() - 1);
        if self.remaining.get() == 0 {
            drop(stats);
            self.close_window(now);
        }
    }

    pub(super) fn add_completed(&self, count: u64) {
        self.completed.fetch_add(count, Ordering::Relaxed);
    }
}

/// Entry point of a load thread.
pub(super) fn run(
    plan: &Plan,
    index: usize,
    start: &mpsc::Receiver<Instant>,
    sender: &mpsc::Sender<Message>,
    completed: Arc<AtomicU64>,
) {
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            let _ = sender.send(Message::Failed(LoadError::Thread(error)));
            return;
        }
    };
    let local = LocalSet::new();
    let result = local.block_on(&runtime, drive(plan, index, start, sender, completed));
    let message = match result {
        Ok(result) => Message::Finished(Box::new(result)),
        Err(error) => Message::Failed(error),
    };
    let _ = sender.send(message);
}

async fn drive(
    plan: &Plan,
    index: usize,
    start: &mpsc::Receiver<Instant>,
    sender: &mpsc::Sender<Message>,
    completed: Arc<AtomicU64>,
) -> Result<ThreadResult, LoadError> {
    let groups = assign_clients(plan, index);
    let conns =
        try_join_all(groups.iter().map(|group| Connection::connect(plan, group.connection)))
            .await?;
    for (conn, group) in conns.iter().zip(&groups) {
        conn.check_slots(group.clients.len())?;
    }
    let _ = sender.send(Message::Connected);
    // Nothing else runs on this thread yet, so blocking is fine.
    let Ok(start_at) = start.recv() else { return Err(LoadError::ThreadExited) };
    let shared = Rc::new(new_shared(plan, index, start_at, sender.clone(), completed));
    tokio::time::sleep_until(start_at.into()).await;
    let mut tasks = JoinSet::new();
    for (conn, group) in conns.into_iter().zip(groups) {
        tasks.spawn_local(connection::run(shared.clone(), conn, group));
    }
    let mut clients: Vec<Client> = vec![];
    let mut watchdog = Watchdog { completed: 0, since: Instant::now() };
    loop {
        match tokio::time::timeout(WATCHDOG_INTERVAL, tasks.join_next()).await {
            Ok(Some(Ok(done))) => clients.extend(done),
            // The task panicked. Its requests stay in flight and count as unanswered.
            Ok(Some(Err(_))) => {}
            Ok(None) => break,
            Err(_) if watchdog.should_abort(&shared) => {
                tasks.shutdown().await;
                break;
            }
            Err(_) => {}
        }
    }
    Ok(finish(&shared, clients))
}

fn finish(shared: &Shared, clients: Vec<Client>) -> ThreadResult {
    let now = Instant::now();
    if shared.closed.get().is_none() {
        shared.close_window(now);
    }
    let mut stats = shared.stats.take();
    if shared.in_flight.get() > 0 {
        let text = "no response before the end of the run";
        stats.record_failure("unanswered".into(), shared.in_flight.get(), &text);
    }
    let (closed, cpu_after) = shared.closed.get().unwrap_or((now, None));
    let (opened, cpu_before) = shared.opened.get().unwrap_or((closed, None));
    let cpu = cpu_after.zip(cpu_before).and_then(|(after, before)| after.checked_sub(before));
    let acked_writes = clients.into_iter().map(|client| client.acked).collect();
    ThreadResult { stats, opened, closed, cpu, acked_writes }
}

fn new_shared(
    plan: &Plan,
    index: usize,
    start: Instant,
    sender: mpsc::Sender<Message>,
    completed: Arc<AtomicU64>,
) -> Shared {
    let open_at = start + plan.warmup;
    let threads = u64::try_from(plan.thread_count()).unwrap_or(1);
    let (stop_at, remaining) = match plan.stop {
        StopCondition::After(time) => (Some(open_at + time), u64::MAX),
        // The first thread takes the remainder.
        StopCondition::Total(total) => {
            (None, total / threads + if index == 0 { total % threads } else { 0 })
        }
    };
    Shared {
        renderer: Renderer::new(plan),
        plan: plan.clone(),
        open_at,
        stop_at,
        remaining: Cell::new(remaining.max(1)),
        opened: Cell::new(None),
        closed: Cell::new(None),
        stats: RefCell::default(),
        in_flight: Cell::new(0),
        next_key: Cell::new(u64::try_from(index).unwrap_or(0)),
        input: RefCell::new(vec![0; READ_BYTES]),
        body: RefCell::default(),
        completed,
        sender,
    }
}

/// The clients of one connection.
pub(super) struct ClientGroup {
    /// Index of the connection within the run.
    pub(super) connection: usize,
    /// The clients, indexed by slot.
    pub(super) clients: Vec<Client>,
}

/// Returns one thread's connections and their clients. Both are assigned round-robin.
fn assign_clients(plan: &Plan, thread: usize) -> Vec<ClientGroup> {
    let connections = plan.connection_count();
    (thread..connections)
        .step_by(plan.thread_count())
        .map(|connection| ClientGroup {
            connection,
            clients: (connection..plan.clients)
                .step_by(connections)
                .map(|number| Client::new(plan, number))
                .collect(),
        })
        .collect()
}

/// Detects a stalled run.
struct Watchdog {
    completed: u64,
    since: Instant,
}

impl Watchdog {
    fn should_abort(&mut self, shared: &Shared) -> bool {
        let now = Instant::now();
        if shared.should_stop(now)
            && shared.closed.get().is_some_and(|(closed, _)| now > closed + DRAIN_TIMEOUT)
        {
            return true;
        }
        let completed = shared.completed.load(Ordering::Relaxed);
        if completed != self.completed {
            *self = Self { completed, since: now };
        }
        now > self.since + STALL_TIMEOUT
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn assigns_each_client_exactly_once() {
        for (clients, connections, threads) in [(1, None, 2), (64, None, 2), (1000, Some(7), 1)] {
            let plan = Plan { clients, connections, threads, ..Plan::default() };
            let mut numbers: Vec<u32> = (0..plan.thread_count())
                .flat_map(|thread| assign_clients(&plan, thread))
                .flat_map(|group| group.clients)
                .map(|client| client.acked.client)
                .collect();
            numbers.sort_unstable();
            let want: Vec<u32> = (0..u32::try_from(clients).unwrap()).collect();
            assert_eq!(numbers, want);
        }
    }
}
