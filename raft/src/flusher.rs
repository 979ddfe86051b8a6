//! Write-behind: one thread that moves applied changes from memory into the engine.
//!
//! Nothing acknowledged depends on it, the write-ahead log has everything. It decides how long
//! recovery takes and how far the log may be cut: only behind a finished `Engine::sync`.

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
    sync::{Notify, oneshot},
    time::Instant,
};
use tripod_allocator::{IdleTracker, release_memory};
use tripod_storage::{
    apply::{LastApplied, StateMachine},
    engine::Engine,
};

use crate::{Error, Platform, fatal::Fatal, log_store::DurableIndex, metrics::Histogram};

/// Bytes written to the engine without a sync after which one is made. Few: a sync of the write-ahead
/// log, which clients wait for, queues behind this one on the same disk.
const SYNC_BYTES: u64 = 1 << 20;
/// Bytes written in one turn from which on the thread has worked.
const BUSY_BYTES: u64 = 64 << 10;

/// When to flush and sync.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FlushSettings {
    pub(crate) bytes: u64,
    pub(crate) interval: Duration,
    pub(crate) sync_interval: Duration,
    /// Keys of compacted history pruned under one write lock.
    pub(crate) compact_keys: usize,
    /// Pause between two pruning steps, so that readers get the lock.
    pub(crate) compact_pause: Duration,
    /// Longest time for one flush while proposals wait for it.
    pub(crate) stall_max: Duration,
}

#[derive(Debug, Default)]
struct Requests {
    /// Pending bytes went over the threshold.
    flush: bool,
    /// Answered once everything applied before is synced.
    sync: Vec<oneshot::Sender<Option<LastApplied>>>,
    stop: bool,
}

#[derive(Debug)]
struct Shared {
    state: Arc<RwLock<StateMachine>>,
    engine: Arc<dyn Engine>,
    settings: FlushSettings,
    durable: DurableIndex,
    durable_mark: Mutex<Option<LastApplied>>,
    fatal: Fatal,
    requests: Mutex<Requests>,
    wake: Condvar,
    /// Held while the thread uses state and engine, and while a snapshot replaces them.
    busy: Mutex<()>,
    pending: AtomicU64,
    flushed: Notify,
    /// Told after each pruning step that left nothing to prune.
    pruned: Notify,
    abandoned: AtomicBool,
    metrics: FlushMetrics,
}

/// What the thread measures.
#[derive(Debug)]
pub(crate) struct FlushMetrics {
    /// A batch for the engine, its sync included where one was made.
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
    /// Starts the thread. The state's present mark counts as durable: it was read from there.
    pub(crate) fn start(
        state: Arc<RwLock<StateMachine>>,
        engine: Arc<dyn Engine>,
        settings: FlushSettings,
        durable: DurableIndex,
        fatal: Fatal,
        platform: &dyn Platform,
    ) -> Result<Self, Error> {
        let mark = state.read().last_applied().cloned();
        if let Some(mark) = &mark {
            durable.advance(mark.index + 1);
        }
        let shared = Arc::new(Shared {
            state,
            engine,
            settings,
            durable,
            durable_mark: Mutex::new(mark),
            fatal,
            requests: Mutex::default(),
            wake: Condvar::new(),
            busy: Mutex::new(()),
            pending: AtomicU64::new(0),
            flushed: Notify::new(),
            pruned: Notify::new(),
            abandoned: AtomicBool::new(false),
            metrics: FlushMetrics {
                // etcd's bounds.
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

    /// Notes how much is pending after an apply.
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

    /// What was measured since the start.
    pub(crate) fn metrics(&self) -> &FlushMetrics {
        &self.shared.metrics
    }

    /// Bytes applied and not in the engine, about.
    pub(crate) fn pending_bytes(&self) -> u64 {
        self.shared.pending.load(Ordering::Relaxed)
    }

    /// Waits while more than `bytes_max` is pending, and calls `flushed_some` before and whenever it is less. An engine that takes nothing for too long stops the
    /// member: sled's threads may wait for ever after an error of the disk.
    pub(crate) async fn wait_below(&self, bytes_max: u64, on_progress: impl Fn()) {
        loop {
            on_progress();
            let flushed = self.shared.flushed.notified();
            if self.shared.pending.load(Ordering::Relaxed) < bytes_max
                || self.shared.fatal.tripped()
            {
                return;
            }
            if tokio::time::timeout(self.shared.settings.stall_max, flushed).await.is_err() {
                let message = "the store takes nothing any more: its disk hangs or has failed";
                self.shared.fatal.report_message(message);
                return;
            }
        }
    }

    /// Makes everything applied so far durable in the engine and returns the mark it reached;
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

    /// Waits for a pruning step that begins from now on and leaves nothing to prune.
    pub(crate) async fn wait_pruned(&self) {
        let pruned = self.shared.pruned.notified();
        {
            let mut requests = self.shared.requests.lock();
            if requests.stop {
                return;
            }
            requests.flush = true;
        }
        self.shared.wake.notify_one();
        pruned.await;
    }

    /// The last mark known to be durable.
    pub(crate) fn durable_mark(&self) -> Option<LastApplied> {
        self.shared.durable_mark.lock().clone()
    }

    /// Keeps the thread away from state and engine while `replace` runs, which must leave the
    /// engine synced at the mark it returns.
    pub(crate) fn exclusive<E>(
        &self,
        replace: impl FnOnce() -> Result<Option<LastApplied>, E>,
    ) -> Result<(), E> {
        let _busy = self.shared.busy.lock();
        let mark = replace()?;
        if let Some(mark) = &mark {
            self.shared.durable.advance(mark.index + 1);
        }
        *self.shared.durable_mark.lock() = mark;
        self.shared.pending.store(0, Ordering::Relaxed);
        Ok(())
    }

    /// Lets the thread end without writing anything more, as a crash would.
    pub(crate) fn abandon(&self) {
        self.shared.abandoned.store(true, Ordering::SeqCst);
    }

    /// Flushes and syncs everything, then ends the thread and closes the engine.
    pub(crate) fn stop(&self) {
        self.shared.requests.lock().stop = true;
        self.shared.wake.notify_one();
        if let Some(thread) = self.thread.lock().take()
            && thread.join().is_err()
        {
            tracing::error!("the flush thread panicked");
        }
        // An installation that outlives its task still has the engine.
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
        // Whoever waits is told, also after an error.
        let mut requests = self.requests.lock();
        requests.stop = true;
        requests.sync.clear();
        self.flushed.notify_waiters();
        self.pruned.notify_waiters();
    }

    fn flush_loop(&self) -> Result<(), tripod_storage::Error> {
        let mut last_sync = Instant::now();
        let mut unsynced = 0;
        let mut idle = IdleTracker::default();
        let (mut more_to_prune, mut more_to_remove) = (false, false);
        let mut compacted = self.state.read().compact_revision();
        loop {
            let (syncs, stop) = self.wait(more_to_prune || more_to_remove);
            if self.fatal.tripped() || self.abandoned.load(Ordering::SeqCst) {
                return Ok(());
            }
            let busy = self.busy.lock();
            let started = Instant::now();
            let (written, mark) = self.flush()?;
            unsynced += written;
            let due = last_sync.elapsed() >= self.settings.sync_interval || unsynced >= SYNC_BYTES;
            if stop || !syncs.is_empty() || (due && unsynced > 0) {
                let sync_started = Instant::now();
                self.engine.sync()?;
                last_sync = Instant::now();
                self.metrics.sync.observe_time(last_sync - sync_started);
                unsynced = 0;
                if let Some(mark) = &mark {
                    self.durable.advance(mark.index + 1);
                }
                (*self.durable_mark.lock()).clone_from(&mark);
                for sender in syncs {
                    // A requester that is gone needs no answer.
                    let _ = sender.send(mark.clone());
                }
            }
            if written > 0 {
                self.metrics.commit.observe_time(started.elapsed());
            }
            if stop {
                return Ok(());
            }
            more_to_prune = self.state.write().compact_step(self.settings.compact_keys)?;
            if !more_to_prune {
                self.pruned.notify_waiters();
                let revision = self.state.read().compact_revision();
                if revision > compacted {
                    compacted = revision;
                    tracing::info!(compact_revision = revision, "finished scheduled compaction");
                }
            }
            more_to_remove = self.state.read().pending_maintenance() > 0;
            drop(busy);
            if idle.should_release(written >= BUSY_BYTES || more_to_prune) {
                release_memory();
            }
        }
    }

    /// Waits for a request or the interval.
    fn wait(&self, has_more: bool) -> (Vec<oneshot::Sender<Option<LastApplied>>>, bool) {
        let settings = &self.settings;
        let interval = if has_more { settings.compact_pause } else { settings.interval };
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

    /// Writes what is pending; returns about how many bytes, and the mark that is then in the
    /// engine.
    fn flush(&self) -> Result<(u64, Option<LastApplied>), tripod_storage::Error> {
        let (flush, mark, bytes) = {
            let mut state = self.state.write();
            let bytes = state.pending_bytes();
            (state.begin_flush(), state.last_applied().cloned(), bytes)
        };
        let Some(flush) = flush else {
            // Whoever waits may have noted more than there still is.
            self.pending.store(bytes, Ordering::Relaxed);
            self.flushed.notify_waiters();
            return Ok((0, mark));
        };
        flush.write(&*self.engine)?;
        let pending = {
            let mut state = self.state.write();
            state.end_flush(flush);
            state.pending_bytes()
        };
        self.pending.store(pending, Ordering::Relaxed);
        self.flushed.notify_waiters();
        Ok((bytes.max(1), mark))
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

    /// A disk that hangs at the first write, until the test is over.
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
            // Ends with an error once the other side is gone.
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

    /// A flusher with one put of `value_bytes` to write, and no sync that is due by the clock.
    fn start_flusher(engine: Arc<dyn Engine>, value_bytes: usize, fatal: Fatal) -> Flusher {
        let state = StateMachine::open(engine.clone(), Default::default()).unwrap();
        let state = Arc::new(RwLock::new(state));
        let settings = FlushSettings {
            bytes: 1,
            interval: Duration::from_secs(3600),
            sync_interval: Duration::from_secs(3600),
            compact_keys: 1,
            compact_pause: Duration::from_millis(1),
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
        let fatal = Fatal::new(Arc::new(|_: &str| {}));
        let flusher = start_flusher(
            Arc::new(HangingEngine(MemoryEngine::new(), Mutex::new(blocked))),
            1,
            fatal.clone(),
        );
        flusher.wait_below(1, || {}).await;
        assert!(fatal.tripped());
        drop(unblock);
        flusher.stop();
    }

    #[tokio::test]
    async fn syncs_only_above_byte_threshold() {
        for (value_bytes, is_synced) in [(1 << 20, true), (1 << 10, false)] {
            let fatal = Fatal::new(Arc::new(|_: &str| {}));
            let flusher = start_flusher(Arc::new(MemoryEngine::new()), value_bytes, fatal);
            // Pruning ends a turn of the thread.
            flusher.wait_pruned().await;
            assert_eq!(flusher.pending_bytes(), 0);
            assert_eq!(flusher.durable_mark().is_some(), is_synced, "{value_bytes} bytes");
            flusher.stop();
        }
    }
}
