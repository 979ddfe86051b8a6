//! Generates a paced put workload from concurrent clients and records latencies.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    time::Duration,
};

use futures::future::join_all;
use tokio::time::{Instant, sleep_until};
use tripod::{bench::Progress, etcd::proto::etcdserverpb::PutRequest};

use super::super::{
    Session,
    args::GlobalFlags,
    client::{Client, Retry},
    exit::Exit,
};

/// Workload parameters.
pub(super) struct Load<'a> {
    /// Key prefix.
    pub(super) prefix: &'a str,
    /// Number of connections, each with one put in flight.
    pub(super) clients: usize,
    pub(super) key_bytes: usize,
    pub(super) value_bytes: usize,
    pub(super) pace: Pace,
}

/// The rate and length of a workload.
#[derive(Clone, Copy)]
pub(super) enum Pace {
    /// A fixed rate for a fixed duration. Delayed puts are not made up with a burst.
    Rate { per_s: u32, duration: Duration },
    /// A fixed number of puts, without a rate limit.
    Count(u64),
}

/// The results of a workload.
#[derive(Debug, Default)]
pub(super) struct Outcome {
    latencies_s: Vec<f64>,
    /// Number of occurrences of each error.
    pub(super) errors: BTreeMap<String, u64>,
    /// Time from the first put to the last response.
    pub(super) elapsed: Duration,
}

impl Outcome {
    /// Records one put.
    pub(super) fn add(&mut self, latency: Duration, error: Option<String>) {
        match error {
            None => self.latencies_s.push(latency.as_secs_f64()),
            Some(error) => *self.errors.entry(error).or_default() += 1,
        }
    }

    fn count(&self) -> f64 {
        self.latencies_s.len() as f64
    }

    /// Returns successful puts per second.
    pub(super) fn throughput(&self) -> f64 {
        self.count() / self.elapsed.as_secs_f64().max(f64::EPSILON)
    }

    /// Returns the maximum latency, in seconds.
    pub(super) fn slowest_s(&self) -> f64 {
        self.latencies_s.iter().copied().fold(0.0, f64::max)
    }

    /// Returns the standard deviation of the latencies, in seconds.
    pub(super) fn stddev_s(&self) -> f64 {
        if self.latencies_s.is_empty() {
            return 0.0;
        }
        let mean = self.latencies_s.iter().sum::<f64>() / self.count();
        let squares = self.latencies_s.iter().map(|latency| (latency - mean).powi(2));
        (squares.sum::<f64>() / self.count()).sqrt()
    }
}

/// State shared by the clients.
struct Run<'a> {
    load: &'a Load<'a>,
    started: Instant,
    sent: Cell<u64>,
    /// When the next put may be sent.
    next: Cell<Instant>,
    outcome: RefCell<Outcome>,
    progress: RefCell<Progress>,
}

/// Runs the workload on dedicated connections, distributed round-robin across the endpoints.
///
/// # Errors
/// Fails if a client cannot be created. Failed puts are recorded in the outcome.
pub(super) async fn put(
    session: &Session,
    global: &GlobalFlags,
    load: &Load<'_>,
) -> Result<Outcome, Exit> {
    let endpoints = global.endpoints.iter().cycle().take(load.clients);
    let clients = endpoints
        .map(|endpoint| session.client.for_endpoint(global, endpoint))
        .collect::<Result<Vec<_>, _>>()?;
    let started = Instant::now();
    let run = Run {
        load,
        started,
        sent: Cell::new(0),
        next: Cell::new(started),
        outcome: RefCell::default(),
        progress: RefCell::new(Progress::new(run_length(load.pace))),
    };
    join_all(clients.iter().map(|client| run.run_client(client))).await;
    run.progress.borrow().finish();
    let mut outcome = run.outcome.into_inner();
    outcome.elapsed = started.elapsed();
    Ok(outcome)
}

/// Returns the length of the progress bar, in seconds or puts.
fn run_length(pace: Pace) -> u64 {
    match pace {
        Pace::Rate { duration, .. } => duration.as_secs(),
        Pace::Count(count) => count,
    }
}

impl Run<'_> {
    /// Sends puts from one client until the workload is complete.
    async fn run_client(&self, client: &Client) {
        while let Some(number) = self.next_sequence().await {
            let request = PutRequest {
                key: key(self.load.prefix, number, self.load.key_bytes).into(),
                value: vec![0; self.load.value_bytes].into(),
                ..PutRequest::default()
            };
            let started = Instant::now();
            let result = client.call(Retry::Never, &request).await;
            self.outcome.borrow_mut().add(started.elapsed(), result.err().map(|exit| exit.message));
            let position = match self.load.pace {
                Pace::Rate { .. } => self.started.elapsed().as_secs(),
                Pace::Count(_) => number + 1,
            };
            let length = run_length(self.load.pace);
            self.progress.borrow_mut().set(position, length, String::new);
        }
    }

    /// Waits until the next put is due and returns its sequence number, or `None` when the workload
    /// is complete.
    async fn next_sequence(&self) -> Option<u64> {
        match self.load.pace {
            Pace::Count(count) if self.sent.get() >= count => return None,
            Pace::Count(_) => {}
            Pace::Rate { per_s, duration } => {
                let due = self.next.get().max(Instant::now());
                if due.duration_since(self.started) >= duration {
                    return None;
                }
                self.next.set(due + Duration::from_secs(1) / per_s.max(1));
                sleep_until(due).await;
            }
        }
        let number = self.sent.get();
        self.sent.set(number + 1);
        Some(number)
    }
}

/// Returns a unique key for each put, scattering consecutive puts across the key space.
fn key(prefix: &str, number: u64, bytes: usize) -> Vec<u8> {
    let mut key =
        format!("{prefix}{:016x}", number.wrapping_mul(0x9e37_79b9_7f4a_7c15)).into_bytes();
    let bytes = bytes.max(key.len());
    key.resize(bytes, b'.');
    key
}
