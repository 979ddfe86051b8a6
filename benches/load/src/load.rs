//! Runs one workload. Connections are tasks on one or two threads, and each client occupies a slot
//! on a connection.
//!
//! The load is closed-loop: a client sends its next request after receiving the previous response.
//! With a target rate, requests are scheduled at fixed times and latency is measured from the
//! scheduled time, which avoids coordinated omission.
//!
//! Invariants:
//! - only requests that succeed within the measurement window are counted;
//! - every request is accounted for as succeeded, failed or unanswered;
//! - the window closes by time or count; requests still in flight are then drained but not
//!   measured.

mod connection;
mod worker;

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
        mpsc,
    },
    thread,
    time::{Duration, Instant},
};

use super::{
    plan::{Plan, PlanError, StopCondition},
    stats::{Summary, ThreadStats},
    verify::AckedWrites,
};

/// Interval between progress updates.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
/// Delay between the last connection and the first request, so that all threads start together.
const START_DELAY: Duration = Duration::from_millis(20);

/// An error that aborts a run.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LoadError {
    /// The plan is invalid.
    #[error(transparent)]
    Plan(#[from] PlanError),
    /// Connecting or the handshake failed.
    #[error("cannot connect to {endpoint}")]
    Connect {
        /// The target endpoint.
        endpoint: String,
        /// The underlying error.
        source: std::io::Error,
    },
    /// More clients share a connection than the server's concurrent stream limit allows.
    #[error(
        "{endpoint} allows {allowed} concurrent requests per connection, but {needed} are \
         needed; increase --conns"
    )]
    TooManyStreams {
        /// The target endpoint.
        endpoint: String,
        /// The server's limit.
        allowed: usize,
        /// Number of clients per connection.
        needed: usize,
    },
    /// A load thread failed to start.
    #[error("failed to start load thread")]
    Thread(#[source] std::io::Error),
    /// A load thread exited without a result.
    #[error("load thread exited unexpectedly")]
    ThreadExited,
}

/// Receives progress callbacks on the calling thread.
pub trait Observer {
    /// Called when measurement starts.
    fn on_window_open(&mut self) {}
    /// Called when measurement ends. Requests may still be in flight.
    fn on_window_close(&mut self) {}
    /// Called ten times per second with the number of completed requests, including warm-up.
    fn on_progress(&mut self, _completed: u64, _elapsed: Duration) {}
}

/// The no-op observer.
impl Observer for () {}

/// The results of a run and the data needed to verify its writes.
#[derive(Debug)]
pub struct RunResult {
    /// Summary statistics.
    pub summary: Summary,
    /// The acknowledged writes of each client.
    pub acked_writes: Vec<AckedWrites>,
}

/// A message from a load thread to the calling thread.
enum Message {
    Connected,
    WindowClosed,
    Finished(Box<ThreadResult>),
    Failed(LoadError),
}

/// The result of one load thread.
struct ThreadResult {
    stats: ThreadStats,
    opened: Instant,
    closed: Instant,
    cpu: Option<Duration>,
    acked_writes: Vec<AckedWrites>,
}

/// Runs a plan to completion.
///
/// # Errors
/// Fails if the plan is invalid or an endpoint is unreachable at startup. Connections lost later
/// are counted and reestablished.
pub fn run(plan: &Plan, observer: &mut dyn Observer) -> Result<RunResult, LoadError> {
    plan.validate()?;
    let threads = plan.thread_count();
    let completed = Arc::new(AtomicU64::new(0));
    let (sender, messages) = mpsc::channel();
    let mut start_txs = vec![];
    for index in 0..threads {
        let (start_tx, start_rx) = mpsc::channel();
        start_txs.push(start_tx);
        let (plan, sender, completed) = (plan.clone(), sender.clone(), completed.clone());
        thread::Builder::new()
            .name(format!("load-{index}"))
            .spawn(move || worker::run(&plan, index, &start_rx, &sender, completed))
            .map_err(LoadError::Thread)?;
    }
    drop(sender);
    for _ in 0..threads {
        match messages.recv() {
            Ok(Message::Connected) => {}
            Ok(Message::Failed(error)) => return Err(error),
            _ => return Err(LoadError::ThreadExited),
        }
    }
    let start = Instant::now() + START_DELAY;
    for sender in &start_txs {
        // A thread that has exited is detected below.
        let _ = sender.send(start);
    }
    let results = collect_results(&messages, observer, start, start + plan.warmup, &completed)?;
    Ok(combine(plan, results))
}

/// Waits for all threads to finish, reporting progress to `observer`.
fn collect_results(
    messages: &mpsc::Receiver<Message>,
    observer: &mut dyn Observer,
    start: Instant,
    open_at: Instant,
    completed: &AtomicU64,
) -> Result<Vec<ThreadResult>, LoadError> {
    let (mut opened, mut closed) = (false, false);
    let mut results = vec![];
    loop {
        let now = Instant::now();
        if !opened && now >= open_at {
            opened = true;
            observer.on_window_open();
        }
        let wait = if opened { PROGRESS_INTERVAL } else { PROGRESS_INTERVAL.min(open_at - now) };
        match messages.recv_timeout(wait) {
            Ok(Message::WindowClosed) if !closed => {
                closed = true;
                observer.on_window_close();
            }
            Ok(Message::Finished(result)) => results.push(*result),
            Ok(Message::Failed(error)) => return Err(error),
            Ok(Message::Connected | Message::WindowClosed) => {}
            Err(mpsc::RecvTimeoutError::Timeout) => {
                observer.on_progress(completed.load(Ordering::Relaxed), start.elapsed());
            }
            Err(mpsc::RecvTimeoutError::Disconnected) => return Ok(results),
        }
    }
}

fn combine(plan: &Plan, results: Vec<ThreadResult>) -> RunResult {
    let mut stats = ThreadStats::default();
    let mut acked_writes = vec![];
    let opened = results.iter().map(|r| r.opened).min();
    let closed = results.iter().map(|r| r.closed).max();
    let window = opened.zip(closed).map_or(Duration::ZERO, |(from, to)| to - from);
    let cpu = results.iter().map(|r| r.cpu).sum::<Option<Duration>>();
    for result in results {
        stats.merge(result.stats);
        acked_writes.extend(result.acked_writes);
    }
    RunResult { summary: Summary::new(plan, &stats, window, cpu), acked_writes }
}

/// Preloads every key in the plan's key space, so that reads do not miss.
///
/// # Errors
/// Fails under the same conditions as [`run`]. Failed writes are reported in the summary.
pub fn preload(plan: &Plan, observer: &mut dyn Observer) -> Result<RunResult, LoadError> {
    let plan = Plan {
        op: super::Op::Put,
        sequential: true,
        warmup: Duration::ZERO,
        stop: StopCondition::Total(plan.key_space),
        rate: None,
        ..plan.clone()
    };
    run(&plan, observer)
}
