//! The write-behind thread, which flushes applied changes from memory to the engine.
//!
//! Acknowledged writes are already durable in the write-ahead log. Flushing determines the recovery
//! time and how far the log can be purged: only up to the last completed `Engine::sync`.

use std::{
    panic::AssertUnwindSafe,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread::JoinHandle,
    time::Duration,
};

use parking_lot::{Condvar, Mutex, RwLock};
use tokio::{
    sync::{Notify, oneshot, watch},
    time::Instant,
};
use tripod_allocator::{IdleTracker, release_memory};
use tripod_storage::{
    Revision,
    apply::{ColdBlocks, LastApplied, StateMachine},
    disk::DiskFile,
    engine::Engine,
};

use crate::{Error, Platform, fatal::Fatal, log::log_store::DurableIndex, metrics::Histogram};

/// Unsynced bytes that trigger an engine sync. Kept small because WAL fsyncs, which clients wait
/// for, queue behind it on the same disk.
const SYNC_BYTES: u64 = 1 << 20;
/// Bytes written in one iteration for the thread to count as busy.
const BUSY_BYTES: u64 = 64 << 10;
/// Bytes for which a flush gets another [`FlushSettings::stall_max`]. One delete can write gigabytes.
const STALL_UNIT_BYTES: u64 = 128 << 20;

/// When to flush and sync.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FlushSettings {
    pub(crate) bytes: u64,
    pub(crate) interval: Duration,
    pub(crate) sync_interval: Duration,
    /// Keys of compacted history pruned under one write lock.
    pub(crate) compact_keys: usize,
    /// Interval between pruning steps, so that readers get the lock.
    pub(crate) compact_interval: Duration,
    /// Maximum duration of a flush while proposals wait for it.
    pub(crate) stall_max: Duration,
}

#[derive(Debug, Default)]
struct Requests {
    /// Pending bytes exceeded the threshold.
    flush: bool,
    /// Completed once all previously applied changes are synced.
    sync: Vec<oneshot::Sender<Option<LastApplied>>>,
    stop: bool,
}

#[derive(Debug)]
struct Shared {
    state: Arc<RwLock<StateMachine>>,
    engine: Arc<dyn Engine>,
    settings: FlushSettings,
    durable: DurableIndex,
    last_durable: Mutex<Option<LastApplied>>,
    fatal: Fatal,
    requests: Mutex<Requests>,
    wake: Condvar,
    /// Held while the thread uses the state and engine, and while a snapshot replaces them.
    busy: Mutex<()>,
    pending: AtomicU64,
    flushed: Notify,
    /// The revision that pruning has reached, or cannot reach for now. Sent after each step.
    pruned: watch::Sender<Revision>,
    abandoned: AtomicBool,
    /// The log's watermark. `None` once the thread has stopped.
    watermark: Mutex<Option<Arc<dyn DiskFile>>>,
    metrics: FlushMetrics,
}

/// Latency metrics of the flush thread.
#[derive(Debug)]
pub(crate) struct FlushMetrics {
    /// Time to write a batch to the engine, including the sync if there was one.
    pub(crate) commit: Histogram,
    pub(crate) sync: Histogram,
}

/// Handle of the write-behind thread.
#[derive(Clone, Debug)]
pub(crate) struct Flusher {
    shared: Arc<Shared>,
    thread: Arc<Mutex<Option<JoinHandle<()>>>>,
}

impl Flusher {
    /// Starts the thread. The current [`LastApplied`] was read from the engine, so it counts as
    /// durable.
    pub(crate) fn start(
        state: Arc<RwLock<StateMachine>>,
        engine: Arc<dyn Engine>,
        settings: FlushSettings,
        durable: DurableIndex,
        fatal: Fatal,
        platform: &dyn Platform,
    ) -> Result<Self, Error> {
        let last_applied = state.read().last_applied().cloned();
        if let Some(last_applied) = &last_applied {
            durable.advance(last_applied.index + 1);
        }
        let shared = Arc::new(Shared {
            state,
            engine,
            settings,
            durable,
            last_durable: Mutex::new(last_applied),
            fatal,
            requests: Mutex::default(),
            wake: Condvar::new(),
            busy: Mutex::new(()),
            pending: AtomicU64::new(0),
            flushed: Notify::new(),
            pruned: watch::Sender::new(0),
            abandoned: AtomicBool::new(false),
            watermark: Mutex::new(None),
            metrics: FlushMetrics {
                // Same buckets as etcd.
                commit: Histogram::for_durations(Duration::from_millis(1), 14),
                sync: Histogram::for_durations(Duration::from_millis(1), 14),
            },
        });
        let thread_shared = shared.clone();
        let thread = platform
            .spawn("tripod-flush", Box::new(move || thread_shared.run()))
            .map_err(|source| Error::Io { action: "start the flush thread".into(), source })?;
        Ok(Self { shared, thread: Arc::new(Mutex::new(Some(thread))) })
    }

    /// Makes the thread sync the log's watermark too, whenever writes have paused.
    pub(crate) fn set_watermark(&self, file: Option<Arc<dyn DiskFile>>) {
        *self.shared.watermark.lock() = file;
    }

    /// Records the unflushed bytes after an apply and triggers a flush if needed.
    pub(crate) fn set_pending(&self, bytes: u64) {
        self.shared.pending.store(bytes, Ordering::Relaxed);
        if bytes >= self.shared.settings.bytes {
            let mut requests = self.shared.requests.lock();
            if !requests.flush {
                requests.flush = true;
                self.shared.wake.notify_one();
            }
        }
    }

    /// Returns the metrics collected since startup.
    pub(crate) fn metrics(&self) -> &FlushMetrics {
        &self.shared.metrics
    }

    /// Returns the approximate size of applied but unflushed changes.
    pub(crate) fn pending_bytes(&self) -> u64 {
        self.shared.pending.load(Ordering::Relaxed)
    }

    /// Waits until fewer than `bytes_max` bytes are pending, calling `on_progress` initially and
    /// after each flush. A stalled engine is fatal, because sled's threads can block forever after
    /// a disk error.
    pub(crate) async fn wait_below(&self, bytes_max: u64, on_progress: impl Fn()) {
        loop {
            on_progress();
            let flushed = self.shared.flushed.notified();
            let pending = self.pending_bytes();
            if pending < bytes_max || self.shared.fatal.has_failed() {
                return;
            }
            let units = u32::try_from(pending / STALL_UNIT_BYTES).unwrap_or(u32::MAX).max(1);
            let stall_max = self.shared.settings.stall_max.saturating_mul(units);
            if tokio::time::timeout(stall_max, flushed).await.is_err() {
                let message = "timed out flushing to the store: the disk is hung or has failed";
                self.shared.fatal.report_message(message);
                return;
            }
        }
    }

    /// Makes everything applied so far durable in the engine and returns the position reached, or
    /// `None` if nothing was ever applied or the thread has stopped.
    pub(crate) async fn sync(&self) -> Option<LastApplied> {
        let (sender, receiver) = oneshot::channel();
        {
            let mut requests = self.shared.requests.lock();
            if requests.stop {
                return None;
            }
            requests.sync.push(sender);
        }
        self.shared.wake.notify_one();
        receiver.await.ok().flatten()
    }

    /// Waits until pruning has reached the current compact revision. Later compactions do not count,
    /// because they may come faster than they are pruned.
    pub(crate) async fn wait_pruned(&self) {
        let revision = self.shared.state.read().compact_revision();
        let mut pruned = self.shared.pruned.subscribe();
        {
            let mut requests = self.shared.requests.lock();
            if requests.stop {
                return;
            }
            requests.flush = true;
        }
        self.shared.wake.notify_one();
        while pruned.changed().await.is_ok() && *pruned.borrow_and_update() < revision {}
    }

    /// Returns the last applied position known to be durable.
    pub(crate) fn last_durable(&self) -> Option<LastApplied> {
        self.shared.last_durable.lock().clone()
    }

    /// Runs `replace` with exclusive access to the state and engine. It must leave the engine
    /// synced at the position it returns.
    pub(crate) fn exclusive<E>(
        &self,
        replace: impl FnOnce() -> Result<Option<LastApplied>, E>,
    ) -> Result<(), E> {
        let _busy = self.shared.busy.lock();
        let last_applied = replace()?;
        if let Some(last_applied) = &last_applied {
            self.shared.durable.advance(last_applied.index + 1);
        }
        *self.shared.last_durable.lock() = last_applied;
        self.shared.pending.store(0, Ordering::Relaxed);
        Ok(())
    }

    /// Makes the thread exit without further writes, to simulate a crash.
    pub(crate) fn abandon(&self) {
        self.shared.abandoned.store(true, Ordering::SeqCst);
    }

    /// Flushes and syncs all changes, then stops the thread and closes the engine.
    pub(crate) fn stop(&self) {
        self.shared.requests.lock().stop = true;
        self.shared.wake.notify_one();
        if let Some(thread) = self.thread.lock().take()
            && thread.join().is_err()
        {
            tracing::error!("the flush thread panicked");
        }
        // A snapshot installation can outlive its task and still be using the engine.
        drop(self.shared.busy.lock());
        self.shared.engine.close();
    }
}

impl Shared {
    fn run(&self) {
        match std::panic::catch_unwind(AssertUnwindSafe(|| self.flush_loop())) {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                self.fatal.report(&error);
            }
            Err(_) => self.fatal.report_message("the flush thread panicked"),
        }
        *self.watermark.lock() = None;
        // Wake all waiters, even after an error.
        let mut requests = self.requests.lock();
        requests.stop = true;
        requests.sync.clear();
        self.flushed.notify_waiters();
        self.pruned.send_replace(Revision::MAX);
    }

    fn flush_loop(&self) -> Result<(), tripod_storage::Error> {
        let mut last_sync = Instant::now();
        let (mut unsynced, mut is_watermark_stale) = (0, false);
        let mut idle = IdleTracker::default();
        let (mut more_to_prune, mut more_to_remove, mut more_to_warm) = (false, false, true);
        let mut compacted = self.state.read().pruned_revision();
        loop {
            let (syncs, stop) = self.wait(more_to_prune || more_to_remove || more_to_warm);
            if self.fatal.has_failed() || self.abandoned.load(Ordering::SeqCst) {
                return Ok(());
            }
            let busy = self.busy.lock();
            let started = Instant::now();
            let (written, last_applied) = self.flush()?;
            unsynced += written;
            let due = last_sync.elapsed() >= self.settings.sync_interval || unsynced >= SYNC_BYTES;
            if stop || !syncs.is_empty() || (due && unsynced > 0) {
                let sync_started = Instant::now();
                self.engine.sync()?;
                last_sync = Instant::now();
                self.metrics.sync.observe_time(last_sync - sync_started);
                unsynced = 0;
                if let Some(last_applied) = &last_applied {
                    self.durable.advance(last_applied.index + 1);
                }
                (*self.last_durable.lock()).clone_from(&last_applied);
                for sender in syncs {
                    // The receiver may have been dropped.
                    let _ = sender.send(last_applied.clone());
                }
            }
            is_watermark_stale |= written > 0;
            if is_watermark_stale && unsynced == 0 && (written == 0 || stop) {
                is_watermark_stale = false;
                // A failure only weakens the detection of corruption.
                let _ = self.watermark.lock().as_ref().map(|file| file.sync());
            }
            if written > 0 {
                self.metrics.commit.observe_time(started.elapsed());
            }
            if stop {
                return Ok(());
            }
            let (pruned, reachable) = {
                let mut state = self.state.write();
                more_to_prune = state.compact_step(self.settings.compact_keys)?;
                let pruned = state.pruned_revision();
                (pruned, if more_to_prune { pruned } else { state.compact_revision() })
            };
            self.pruned.send_replace(reachable);
            if pruned > compacted {
                compacted = pruned;
                tracing::info!(compact_revision = pruned, "finished scheduled compaction");
            }
            more_to_remove = self.state.read().pending_maintenance() > 0;
            more_to_warm = self.warm();
            drop(busy);
            if idle.should_release(written >= BUSY_BYTES || more_to_prune) {
                release_memory();
            }
        }
    }

    /// Reads some of the values that the start has skipped. Returns false once that is done.
    fn warm(&self) -> bool {
        let blocks = self.state.read().cold_blocks().unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to fill the cache of values");
            Some(ColdBlocks::default())
        });
        blocks.map(|blocks| self.state.write().warm(&blocks)).is_some()
    }

    /// Waits for a request or the interval.
    fn wait(&self, has_more: bool) -> (Vec<oneshot::Sender<Option<LastApplied>>>, bool) {
        let settings = &self.settings;
        let interval = if has_more { settings.compact_interval } else { settings.interval };
        let deadline = Instant::now() + interval;
        let mut requests = self.requests.lock();
        while !(requests.flush || requests.stop || !requests.sync.is_empty()) {
            if self.wake.wait_until(&mut requests, deadline.into_std()).timed_out() {
                break;
            }
        }
        requests.flush = false;
        (std::mem::take(&mut requests.sync), requests.stop)
    }

    /// Writes pending changes. Returns their approximate size and the [`LastApplied`] now in the
    /// engine.
    fn flush(&self) -> Result<(u64, Option<LastApplied>), tripod_storage::Error> {
        let (flush, last_applied, bytes) = {
            let mut state = self.state.write();
            let bytes = state.pending_bytes();
            (state.begin_flush(), state.last_applied().cloned(), bytes)
        };
        let Some(flush) = flush else {
            // A waiter may have stored a stale, higher value.
            self.pending.store(bytes, Ordering::Relaxed);
            self.flushed.notify_waiters();
            return Ok((0, last_applied));
        };
        flush.write(&*self.engine)?;
        let pending = {
            let mut state = self.state.write();
            state.end_flush(flush);
            state.pending_bytes()
        };
        self.pending.store(pending, Ordering::Relaxed);
        self.flushed.notify_waiters();
        Ok((bytes.max(1), last_applied))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use tripod_storage::{
        command::{Command, Put},
        engine::{MemoryEngine, WriteBatch},
    };

    use super::*;

    /// An engine whose writes block until the test ends.
    #[derive(Debug)]
    struct HangingEngine(MemoryEngine, Mutex<mpsc::Receiver<()>>);

    impl Engine for HangingEngine {
        fn get(&self, key: &[u8]) -> Result<Option<bytes::Bytes>, tripod_storage::Error> {
            self.0.get(key)
        }
        fn scan(
            &self,
            range: (std::ops::Bound<&[u8]>, std::ops::Bound<&[u8]>),
            limit: usize,
        ) -> Result<Vec<(bytes::Bytes, bytes::Bytes)>, tripod_storage::Error> {
            self.0.scan(range, limit)
        }
        fn last_at_or_below(
            &self,
            key: &[u8],
        ) -> Result<Option<(bytes::Bytes, bytes::Bytes)>, tripod_storage::Error> {
            self.0.last_at_or_below(key)
        }
        fn write(&self, batch: WriteBatch) -> Result<(), tripod_storage::Error> {
            // Returns an error once the sender is dropped.
            let _ = self.1.lock().recv();
            self.0.write(batch)
        }
        fn sync(&self) -> Result<(), tripod_storage::Error> {
            self.0.sync()
        }
        fn size_bytes(&self) -> Result<u64, tripod_storage::Error> {
            self.0.size_bytes()
        }
        fn clear(&self) -> Result<(), tripod_storage::Error> {
            self.0.clear()
        }
    }

    /// Starts a flusher with one pending put of `value_bytes` and no periodic sync due.
    fn start_flusher(engine: Arc<dyn Engine>, value_bytes: usize, fatal: Fatal) -> Flusher {
        let state = StateMachine::open(engine.clone(), Default::default()).unwrap();
        let state = Arc::new(RwLock::new(state));
        let settings = FlushSettings {
            bytes: 1,
            interval: Duration::from_secs(3600),
            sync_interval: Duration::from_secs(3600),
            compact_keys: 1,
            compact_interval: Duration::from_millis(1),
            stall_max: Duration::from_millis(50),
        };
        let (durable, platform) = (DurableIndex::default(), &crate::SystemPlatform);
        let flusher =
            Flusher::start(state.clone(), engine, settings, durable, fatal, platform).unwrap();
        let put = Put { key: "k".into(), value: vec![7; value_bytes].into(), ..Put::default() };
        let mut state = state.write();
        state
            .apply(LastApplied { index: 1, payload: "mark".into() }, vec![Command::Put(put)])
            .unwrap();
        flusher.set_pending(state.pending_bytes());
        flusher
    }

    #[tokio::test]
    async fn stalled_store_is_fatal() {
        let (unblock, blocked) = mpsc::channel();
        let fatal = Fatal::new(Arc::new(|_| {}));
        let flusher = start_flusher(
            Arc::new(HangingEngine(MemoryEngine::new(), Mutex::new(blocked))),
            1,
            fatal.clone(),
        );
        flusher.wait_below(1, || {}).await;
        assert!(fatal.has_failed());
        drop(unblock);
        flusher.stop();
    }

    #[tokio::test]
    async fn syncs_only_above_byte_threshold() {
        for (value_bytes, is_synced) in [(1 << 20, true), (1 << 10, false)] {
            let fatal = Fatal::new(Arc::new(|_| {}));
            let flusher = start_flusher(Arc::new(MemoryEngine::new()), value_bytes, fatal);
            // Pruning is the last step of each iteration.
            flusher.wait_pruned().await;
            assert_eq!(flusher.pending_bytes(), 0);
            assert_eq!(flusher.last_durable().is_some(), is_synced, "{value_bytes} bytes");
            flusher.stop();
        }
    }
}
