//! Client metrics, recorded per thread and summed on read.

use std::{
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tripod_raft::Histogram;

use super::{
    Error,
    rejections::Rejections,
    watch::dispatcher::{Dispatcher, DispatcherStats},
};

/// The counters of one thread's client, shared by its clones.
#[derive(Debug)]
struct ThreadCounters {
    dispatcher: Arc<Dispatcher>,
    ranges: AtomicU64,
}

/// Metrics of maintenance operations. Histograms use etcd's buckets.
#[derive(Debug)]
pub struct MaintenanceMetrics {
    /// Duration of `Hash` calls.
    pub hash: Histogram,
    /// Duration of `HashKV` calls.
    pub hash_revision: Histogram,
    /// Time taken to write a snapshot file.
    pub snapshot: Histogram,
    /// Duration of defragmentations.
    pub defragment: Histogram,
    /// Number of defragmentations in progress.
    pub defragmenting: AtomicUsize,
    /// Number of learners promoted.
    pub promotions: AtomicU64,
    /// Requests that a limit rejected.
    pub(crate) rejections: Rejections,
}

impl Default for MaintenanceMetrics {
    fn default() -> Self {
        let histogram =
            |first_ms, buckets| Histogram::for_durations(Duration::from_millis(first_ms), buckets);
        Self {
            hash: histogram(10, 15),
            hash_revision: histogram(10, 15),
            snapshot: histogram(10, 17),
            defragment: histogram(100, 13),
            defragmenting: 0.into(),
            promotions: 0.into(),
            rejections: Rejections::default(),
        }
    }
}

/// A client's counters, and the registry of all threads' counters.
#[derive(Clone, Debug)]
pub(super) struct ClientMetrics {
    pub(super) maintenance: Arc<MaintenanceMetrics>,
    local: Arc<ThreadCounters>,
    all_threads: Arc<Mutex<Vec<Weak<ThreadCounters>>>>,
}

/// Statistics summed over all clients of a member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClientStats {
    /// Range requests served without a log entry.
    pub ranges: u64,
    /// Watch statistics. `lag` is the maximum over all dispatchers.
    pub watch: DispatcherStats,
}

impl ClientMetrics {
    pub(super) fn new(dispatcher: Arc<Dispatcher>) -> Self {
        Self::register(dispatcher, Arc::default(), Arc::default())
    }

    /// Creates the counters for another thread of the same member.
    pub(super) fn fork(&self, dispatcher: Arc<Dispatcher>) -> Self {
        Self::register(dispatcher, Arc::clone(&self.maintenance), Arc::clone(&self.all_threads))
    }

    fn register(
        dispatcher: Arc<Dispatcher>,
        maintenance: Arc<MaintenanceMetrics>,
        all_threads: Arc<Mutex<Vec<Weak<ThreadCounters>>>>,
    ) -> Self {
        let local = Arc::new(ThreadCounters { dispatcher, ranges: AtomicU64::new(0) });
        all_threads.lock().push(Arc::downgrade(&local));
        Self { maintenance, local, all_threads }
    }

    pub(super) fn count_ranges(&self, ranges: usize) {
        self.local.ranges.fetch_add(ranges as u64, Ordering::Relaxed);
    }

    /// Counts `error` if a limit caused it, and returns it.
    pub(super) fn rejected(&self, error: impl Into<Error>) -> Error {
        self.maintenance.rejections.count(error)
    }

    pub(super) fn read(&self) -> ClientStats {
        let threads: Vec<_> = self.all_threads.lock().iter().filter_map(Weak::upgrade).collect();
        let mut sum = ClientStats::default();
        for thread in threads {
            let dispatcher = thread.dispatcher.stats();
            sum.ranges += thread.ranges.load(Ordering::Relaxed);
            sum.watch = DispatcherStats {
                streams: sum.watch.streams + dispatcher.streams,
                watchers: sum.watch.watchers + dispatcher.watchers,
                unsynced: sum.watch.unsynced + dispatcher.unsynced,
                sent: sum.watch.sent + dispatcher.sent,
                pending: sum.watch.pending + dispatcher.pending,
                lag: sum.watch.lag.max(dispatcher.lag),
            };
        }
        sum
    }
}
