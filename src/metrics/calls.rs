//! gRPC call metrics by method and status, recorded per front-end thread and summed on scrape.
//!
//! Invariants:
//! - each counter is written only by its own thread ([`ThreadCallMetrics`] is not `Send`), so an
//!   increment is a plain load and store without locks or shared cache lines;
//! - every started call records exactly one status. A dropped call counts as canceled or deadline
//!   exceeded.

use std::{
    collections::HashMap,
    marker::PhantomData,
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use parking_lot::Mutex;
use tripod_net::transport::service::{
    CLIENT_MINOR_VERSIONS, ClientVersion, Code, MessageCounter, MethodKind, MethodName,
    SharedMessageCounter, Status,
};

/// Names of gRPC's status codes, by number.
pub(super) const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

/// Upper bounds of the latency buckets, matching the standard gRPC Prometheus middleware.
pub(super) const LATENCY_BOUNDS_MS: [u64; 11] =
    [5, 10, 25, 50, 100, 250, 500, 1000, 2500, 5000, 10_000];

/// Methods checked before the hash lookup, because they receive most calls.
const HOT_METHODS: [&str; 4] = [
    "/etcdserverpb.KV/Range",
    "/etcdserverpb.KV/Put",
    "/etcdserverpb.KV/Txn",
    "/etcdserverpb.KV/DeleteRange",
];

/// A counter with one writer.
#[derive(Debug, Default)]
struct Counter(AtomicU64);

impl Counter {
    fn add(&self, amount: u64) {
        self.0.store(self.get().wrapping_add(amount), Ordering::Relaxed);
    }

    /// Increments a counter with multiple writers. Must not be mixed with [`Counter::add`].
    fn add_shared(&self, amount: u64) {
        self.0.fetch_add(amount, Ordering::Relaxed);
    }

    fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// The counters of one method on one thread.
#[derive(Debug, Default)]
struct MethodCounters {
    started: Counter,
    handled: [Counter; CODES.len()],
    messages_received: Counter,
    messages_sent: Counter,
    bytes_received: Counter,
    bytes_sent: Counter,
    latencies: [Counter; LATENCY_BOUNDS_MS.len() + 1],
    latency_sum_ns: Counter,
}

/// All counters of one thread.
#[derive(Debug)]
struct ThreadCounters {
    methods: Box<[MethodCounters]>,
    /// Calls by kind (unary, streaming) and client version. Slot 0 is an unknown version.
    clients: [[Counter; CLIENT_MINOR_VERSIONS + 1]; 2],
}

/// Returns the counter slot for a client version.
fn version_slot(client: ClientVersion) -> usize {
    client.minor().map_or(0, |minor| usize::from(minor) + 1)
}

/// All methods, with the hot ones first.
#[derive(Debug)]
struct MethodTable {
    methods: Vec<MethodName>,
    rest: HashMap<String, usize>,
}

/// The gRPC call metrics of a member.
#[derive(Debug)]
pub(crate) struct CallMetrics {
    table: Arc<MethodTable>,
    is_timed: bool,
    threads: Mutex<Vec<Arc<ThreadCounters>>>,
}

impl CallMetrics {
    /// Creates counters for `methods`. `is_timed` enables latency histograms.
    #[must_use]
    pub(crate) fn new(mut methods: Vec<MethodName>, is_timed: bool) -> Arc<Self> {
        let rank = |path: &str| HOT_METHODS.iter().position(|known| *known == path);
        methods.sort_by_key(|method| rank(&method.path).unwrap_or(HOT_METHODS.len()));
        let indexed = methods.iter().enumerate().skip(HOT_METHODS.len());
        let rest = indexed.map(|(index, method)| (method.path.clone(), index)).collect();
        let table = Arc::new(MethodTable { methods, rest });
        Arc::new(Self { table, is_timed, threads: Mutex::default() })
    }

    /// Allocates counters for the calling thread.
    #[must_use]
    pub(crate) fn register_thread(&self) -> ThreadCallMetrics {
        let methods = self.table.methods.iter().map(|_| MethodCounters::default()).collect();
        let counts = Arc::new(ThreadCounters { methods, clients: Default::default() });
        self.threads.lock().push(Arc::clone(&counts));
        let (table, is_timed) = (Arc::clone(&self.table), self.is_timed);
        ThreadCallMetrics { table, counts, is_timed, _not_send: PhantomData }
    }

    /// Returns whether latencies are recorded.
    pub(super) fn is_timed(&self) -> bool {
        self.is_timed
    }

    /// Returns `(kind, client minor version, calls)` for every nonzero counter.
    pub(super) fn read_clients(&self) -> Vec<(MethodKind, Option<usize>, u64)> {
        let threads = self.threads.lock();
        let mut totals = Vec::new();
        for (index, kind) in [MethodKind::Unary, MethodKind::Streaming].into_iter().enumerate() {
            for slot in 0..=CLIENT_MINOR_VERSIONS {
                let calls = threads.iter().map(|counts| counts.clients[index][slot].get()).sum();
                if calls > 0 {
                    totals.push((kind, slot.checked_sub(1), calls));
                }
            }
        }
        totals
    }

    /// Returns each method's totals across all threads.
    pub(super) fn read(&self) -> Vec<(&MethodName, Totals)> {
        let threads = self.threads.lock();
        let total = |(index, method)| {
            let mut sum = Totals::default();
            for counts in threads.iter().filter_map(|counts| counts.methods.get(index)) {
                sum.add(counts);
            }
            (method, sum)
        };
        self.table.methods.iter().enumerate().map(total).collect()
    }
}

/// A method's counters, summed over all threads.
#[derive(Clone, Debug, Default)]
pub(super) struct Totals {
    pub(super) started: u64,
    /// By status code.
    pub(super) handled: [u64; CODES.len()],
    pub(super) messages_received: u64,
    pub(super) messages_sent: u64,
    pub(super) bytes_received: u64,
    pub(super) bytes_sent: u64,
    /// Counts per bucket. The last bucket is `+Inf`.
    pub(super) latencies: [u64; LATENCY_BOUNDS_MS.len() + 1],
    pub(super) latency_sum_ns: u64,
}

impl Totals {
    fn add(&mut self, counts: &MethodCounters) {
        self.started += counts.started.get();
        self.messages_received += counts.messages_received.get();
        self.messages_sent += counts.messages_sent.get();
        self.bytes_received += counts.bytes_received.get();
        self.bytes_sent += counts.bytes_sent.get();
        self.latency_sum_ns += counts.latency_sum_ns.get();
        let by_code = self.handled.iter_mut().zip(&counts.handled);
        let by_bucket = self.latencies.iter_mut().zip(&counts.latencies);
        for (sum, count) in by_code.chain(by_bucket) {
            *sum += count.get();
        }
    }
}

/// A thread's handle for recording calls.
#[derive(Clone, Debug)]
pub(crate) struct ThreadCallMetrics {
    table: Arc<MethodTable>,
    counts: Arc<ThreadCounters>,
    is_timed: bool,
    /// Opts out of `Send` and `Sync` to guarantee a single writer.
    _not_send: PhantomData<Rc<()>>,
}

impl ThreadCallMetrics {
    /// Returns the index of the method at `path`.
    #[must_use]
    pub(crate) fn find(&self, path: &str) -> Option<usize> {
        let hot = self.table.methods.iter().take(HOT_METHODS.len());
        hot.enumerate()
            .find_map(|(index, method)| (method.path == path).then_some(index))
            .or_else(|| self.table.rest.get(path).copied())
    }

    /// Records the client library version of a call.
    pub(crate) fn record_client(&self, client: ClientVersion, kind: MethodKind) {
        let by_version = &self.counts.clients[usize::from(kind != MethodKind::Unary)];
        by_version[version_slot(client)].add(1);
    }

    /// Records the start of a call. The returned guard records its end when finished or dropped.
    #[must_use]
    pub(crate) fn start_call(
        &self,
        method: Option<usize>,
        timeout: Option<Duration>,
        start: Instant,
    ) -> InFlightCall<'_> {
        let counts = method.and_then(|index| self.counts.methods.get(index));
        if let Some(counts) = counts {
            counts.started.add(1);
        }
        InFlightCall { counts, start, timeout, is_timed: self.is_timed }
    }

    /// Returns the message counters for a streaming call, or `None` for an unknown method.
    #[must_use]
    pub(crate) fn traffic(&self, path: &str) -> Option<SharedMessageCounter> {
        Some(Arc::new(StreamCounters {
            method: self.find(path)?,
            counts: Arc::clone(&self.counts),
        }))
    }
}

/// A guard that records the status and duration of a call.
#[derive(Debug)]
pub(crate) struct InFlightCall<'a> {
    /// `None` once the call has been recorded.
    counts: Option<&'a MethodCounters>,
    start: Instant,
    timeout: Option<Duration>,
    is_timed: bool,
}

impl InFlightCall<'_> {
    /// Records the request of a unary call.
    pub(crate) fn record_request(&self, bytes: usize) {
        if let Some(counts) = self.counts {
            counts.messages_received.add(1);
            counts.bytes_received.add(bytes as u64);
        }
    }

    /// Records the response, status and duration of a unary call.
    pub(crate) fn finish_unary(mut self, result: &Result<Bytes, Status>, elapsed: Duration) {
        if let (Ok(response), Some(counts)) = (result, self.counts) {
            counts.messages_sent.add(1);
            counts.bytes_sent.add(response.len() as u64);
        }
        self.record_status(
            result.as_ref().map_or_else(|status| status.code, |_| Code::Ok),
            elapsed,
        );
    }

    /// Records the status and duration of a streaming call.
    pub(crate) fn finish_stream(mut self, result: &Result<(), Status>) {
        let elapsed = self.start.elapsed();
        self.record_status(
            result.as_ref().map_or_else(|status| status.code, |()| Code::Ok),
            elapsed,
        );
    }

    fn record_status(&mut self, code: Code, elapsed: Duration) {
        let Some(counts) = self.counts.take() else { return };
        counts.handled[code as usize].add(1);
        if self.is_timed {
            let bucket =
                LATENCY_BOUNDS_MS.partition_point(|ms| Duration::from_millis(*ms) < elapsed);
            counts.latencies[bucket].add(1);
            counts.latency_sum_ns.add(u64::try_from(elapsed.as_nanos()).unwrap_or(u64::MAX));
        }
    }
}

impl Drop for InFlightCall<'_> {
    fn drop(&mut self) {
        if self.counts.is_none() {
            return; // already recorded; skip reading the clock
        }
        let elapsed = self.start.elapsed();
        let timed_out = self.timeout.is_some_and(|timeout| elapsed >= timeout);
        self.record_status(
            if timed_out { Code::DeadlineExceeded } else { Code::Cancelled },
            elapsed,
        );
    }
}

/// The message counters of a streaming method, which other threads may update. Unary calls never
/// write to them.
#[derive(Debug)]
struct StreamCounters {
    counts: Arc<ThreadCounters>,
    method: usize,
}

impl MessageCounter for StreamCounters {
    fn received(&self, bytes: usize) {
        if let Some(counts) = self.counts.methods.get(self.method) {
            counts.messages_received.add_shared(1);
            counts.bytes_received.add_shared(bytes as u64);
        }
    }

    fn sent(&self, bytes: usize) {
        if let Some(counts) = self.counts.methods.get(self.method) {
            counts.messages_sent.add_shared(1);
            counts.bytes_sent.add_shared(bytes as u64);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PUT: &str = "/etcdserverpb.KV/Put";
    const WATCH: &str = "/etcdserverpb.Watch/Watch";

    fn methods() -> Vec<MethodName> {
        crate::etcd::descriptors::Descriptors::compiled().methods().to_vec()
    }

    fn totals(calls: &CallMetrics, path: &str) -> Totals {
        calls.read().into_iter().find(|(method, _)| method.path == path).unwrap().1
    }

    #[test]
    fn finds_index_of_every_method() {
        let calls = CallMetrics::new(methods(), false);
        let thread = calls.register_thread();
        for (index, method) in calls.table.methods.iter().enumerate() {
            assert_eq!(thread.find(&method.path), Some(index), "{}", method.path);
        }
        assert_eq!(thread.find("/etcdserverpb.KV/Nope"), None);
        for path in HOT_METHODS {
            assert!(thread.find(path) < Some(HOT_METHODS.len()), "{path}");
        }
    }

    #[test]
    fn sums_threads_and_records_one_status_per_call() {
        let calls = CallMetrics::new(methods(), true);
        let count = |thread: &ThreadCallMetrics, result: Option<Result<Bytes, Status>>| {
            let in_flight = thread.start_call(thread.find(PUT), None, Instant::now());
            in_flight.record_request(10);
            if let Some(result) = result {
                in_flight.finish_unary(&result, Duration::from_millis(1));
            }
        };
        let thread = calls.register_thread();
        count(&thread, Some(Ok("1234".into())));
        count(&thread, Some(Err(Status::new(Code::Unavailable, "no leader"))));
        std::thread::scope(|scope| {
            scope.spawn(|| count(&calls.register_thread(), None));
        });
        let put = totals(&calls, PUT);
        assert_eq!((put.started, put.handled.iter().sum::<u64>()), (3, 3));
        let handled = |code: Code| put.handled[code as usize];
        assert_eq!(
            (handled(Code::Ok), handled(Code::Unavailable), handled(Code::Cancelled)),
            (1, 1, 1)
        );
        assert_eq!((put.bytes_received, put.bytes_sent, put.messages_sent), (30, 4, 1));
        assert_eq!(put.latencies.iter().sum::<u64>(), 3);
    }

    #[test]
    fn dropped_call_counts_as_canceled_or_timed_out() {
        let calls = CallMetrics::new(methods(), false);
        let thread = calls.register_thread();
        for timeout in [Duration::ZERO, Duration::from_secs(60)] {
            drop(thread.start_call(thread.find(WATCH), Some(timeout), Instant::now()));
        }
        let watch = totals(&calls, WATCH);
        assert_eq!(watch.handled[Code::DeadlineExceeded as usize], 1);
        assert_eq!(watch.handled[Code::Cancelled as usize], 1);
        assert_eq!(watch.latencies.iter().sum::<u64>(), 0, "not timed");
    }
}
