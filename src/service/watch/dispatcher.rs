//! Fan-out of applied events to watchers: one dispatcher for each front-end thread.
//!
//! The dispatcher is a cursor over the state machine's ring of recent events. After entries are
//! applied, it matches the new events against its watchers, queues them in the streams' mailboxes
//! and wakes each stream once. Recipients share the events and their encoding. Events for an idle
//! stream can be written directly ([`DirectSender`](super::mailbox::DirectSender)) without waking
//! it.
//!
//! Invariants:
//! - every event below `cursor` has been delivered to every matching registered watcher;
//! - a watcher with a full mailbox is unregistered and catches up from history, so memory is
//!   bounded and no event is skipped.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
};

use parking_lot::Mutex;
use tokio::sync::Notify;
use tripod_raft::RaftNode;
use tripod_storage::{
    Revision,
    command::Event,
    types::KeyRange,
    watch::{Listener, WatcherSet},
};

use super::mailbox::{
    Delivery, EventBatch, MAILBOXES_BYTES_MAX, Mailbox, SharedEvent, SharedEvents,
};

pub use tripod_storage::watch::Filters;

/// Maximum total size of the keys watched by one thread's streams.
const KEYS_BYTES_MAX: usize = 64 << 20;
/// Memory of a watcher in its stream and its dispatcher, without its keys.
const WATCHER_BYTES: usize = 1 << 10;
/// Capacity retained by the buffer of matched watchers.
const MATCHED_CAPACITY: usize = 4096;
/// Maximum direct deliveries per page. They bypass the mailbox limits, so they need their own.
const DIRECT_MAX: usize = 1 << 16;
/// Maximum pairs of an event and a watcher in one revision. Each takes eight bytes.
const MATCHES_MAX: usize = 1 << 21;
/// Maximum events read from the ring per lock acquisition.
const DISPATCH_EVENTS_MAX: usize = 4096;

/// Identifies a watcher's registration within a dispatcher.
pub type WatcherKey = u64;

#[derive(Debug)]
struct Registration {
    mailbox: Arc<Mailbox>,
    watch_id: i64,
    options: WatchOptions,
    from: Revision,
    /// Whether no event was delivered since the last `take_idle`.
    is_idle: bool,
}

/// Per-watcher delivery options.
#[derive(Clone, Copy, Debug, Default)]
pub struct WatchOptions {
    /// Event types to omit.
    pub filters: Filters,
    /// Whether to include the previous key-value pair.
    pub prev_kv: bool,
}

#[derive(Debug)]
struct State {
    watchers: WatcherSet<WatcherKey>,
    registered: HashMap<WatcherKey, Registration>,
    next_key: WatcherKey,
    /// Reusable buffer for the watchers that match an event.
    matched: Vec<WatcherKey>,
    /// First revision not dispatched yet.
    cursor: Revision,
    /// Makes the state machine record events. Present while there are watchers.
    listener: Option<Listener>,
}

/// Delivers applied events to the watchers of one thread.
#[derive(Debug)]
pub struct Dispatcher {
    node: RaftNode,
    /// Held while events move from the ring to mailboxes, so that none is delivered twice.
    dispatching: Mutex<()>,
    state: Mutex<State>,
    /// Counters for metrics.
    counts: DispatcherCounts,
    /// Signaled when the first watcher registers. The dispatcher sleeps until then, so unwatched
    /// writes wake no front-end thread.
    watcher_added: Notify,
    /// Bytes in all mailboxes.
    mailbox_bytes: Arc<AtomicUsize>,
    /// Memory of the watchers of all threads, and its limit.
    watcher_bytes: Arc<AtomicUsize>,
    watcher_bytes_max: usize,
}

impl Dispatcher {
    /// Creates a dispatcher at the current revision. It delivers events only while
    /// [`Dispatcher::run`] is polled. Its watchers and those of its forks may take `watcher_bytes_max`,
    /// and their mailboxes twice that.
    #[must_use]
    pub fn new(node: RaftNode, watcher_bytes_max: usize) -> Arc<Self> {
        Self::sharing(node, Arc::default(), watcher_bytes_max)
    }

    /// Creates a dispatcher for another thread.
    pub(crate) fn fork(&self) -> Arc<Self> {
        Self::sharing(self.node.clone(), Arc::clone(&self.watcher_bytes), self.watcher_bytes_max)
    }

    /// Returns the memory of the watchers of all threads, and its limit.
    pub(crate) fn watcher_bytes(&self) -> (Arc<AtomicUsize>, usize) {
        (Arc::clone(&self.watcher_bytes), self.watcher_bytes_max)
    }

    fn sharing(
        node: RaftNode,
        watcher_bytes: Arc<AtomicUsize>,
        watcher_bytes_max: usize,
    ) -> Arc<Self> {
        let cursor = node.state().read().revision() + 1;
        let state = State {
            watchers: WatcherSet::default(),
            registered: HashMap::new(),
            next_key: 1,
            matched: Vec::new(),
            cursor,
            listener: None,
        };
        let (dispatching, state) = (Mutex::new(()), Mutex::new(state));
        let counts = DispatcherCounts::default();
        let mailbox_bytes = Arc::default();
        Arc::new(Self {
            node,
            dispatching,
            state,
            counts,
            watcher_added: Notify::new(),
            mailbox_bytes,
            watcher_bytes,
            watcher_bytes_max,
        })
    }

    /// Counts a new watcher whose keys have `key_bytes`. Returns `false` if there is no room. A small
    /// watcher that `is_first` on its stream may exceed the member's limit, so that a client that
    /// exhausts it does not block all watches and locks.
    pub(super) fn reserve(&self, key_bytes: usize, is_first: bool) -> bool {
        let keys = self.counts.key_bytes.fetch_add(key_bytes, Ordering::Relaxed) + key_bytes;
        let bytes = WATCHER_BYTES + key_bytes;
        let total = self.watcher_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        let is_exempt = is_first && key_bytes <= WATCHER_BYTES;
        let has_room = keys <= KEYS_BYTES_MAX && (is_exempt || total <= self.watcher_bytes_max);
        if !has_room {
            self.release(key_bytes);
        }
        has_room
    }

    pub(super) fn release(&self, key_bytes: usize) {
        self.counts.key_bytes.fetch_sub(key_bytes, Ordering::Relaxed);
        self.watcher_bytes.fetch_sub(WATCHER_BYTES + key_bytes, Ordering::Relaxed);
    }

    /// Creates a mailbox for a new stream.
    #[must_use]
    pub fn mailbox(&self) -> Arc<Mailbox> {
        let dispatchers = Arc::strong_count(&self.watcher_bytes);
        let total_bytes_max =
            MAILBOXES_BYTES_MAX.min(self.watcher_bytes_max.saturating_mul(2) / dispatchers);
        Arc::new(Mailbox::new(Arc::clone(&self.mailbox_bytes), total_bytes_max))
    }

    /// Dispatches events until the member stops.
    pub async fn run(self: Arc<Self>) {
        let mut applied = self.node.applied();
        loop {
            if self.pause_if_unused() {
                self.watcher_added.notified().await;
            }
            self.dispatch_all();
            if applied.changed().await.is_err() {
                return;
            }
        }
    }

    /// Stops listening for events and returns true if there are no watchers.
    fn pause_if_unused(&self) -> bool {
        let mut state = self.state.lock();
        let is_unused = state.registered.is_empty();
        if is_unused {
            state.listener = None;
        }
        is_unused
    }

    /// Registers a watcher for events at or after revision `from`.
    ///
    /// # Errors
    /// If `from` was already dispatched, returns the next revision to dispatch. The caller must
    /// catch up from history first.
    pub fn register(
        &self,
        mailbox: &Arc<Mailbox>,
        watch_id: i64,
        range: &KeyRange,
        from: Revision,
        options: WatchOptions,
    ) -> Result<WatcherKey, Revision> {
        let (newest, listener) = {
            let state_machine = self.node.state().read();
            (state_machine.revision(), state_machine.listen())
        };
        let mut state = self.state.lock();
        if state.registered.is_empty() {
            // Skip the revisions applied while there were no watchers.
            state.cursor = state.cursor.max(newest + 1);
            state.listener = Some(listener);
            self.watcher_added.notify_one();
        }
        if from < state.cursor {
            return Err(state.cursor);
        }
        let key = state.next_key;
        state.next_key += 1;
        state.watchers.insert(key, range.clone());
        let mailbox = Arc::clone(mailbox);
        let registered = Registration { mailbox, watch_id, options, from, is_idle: true };
        state.registered.insert(key, registered);
        Ok(key)
    }

    /// Removes a watcher. Deliveries already in its mailbox remain.
    pub fn unregister(&self, key: WatcherKey) {
        let mut state = self.state.lock();
        state.registered.remove(&key);
        state.watchers.remove(&key);
    }

    /// Returns whether the watcher has had no events since the previous call.
    pub fn take_idle(&self, key: WatcherKey) -> bool {
        let mut state = self.state.lock();
        state
            .registered
            .get_mut(&key)
            .is_none_or(|watcher| std::mem::replace(&mut watcher.is_idle, true))
    }

    /// Dispatches pending events and returns the revision that the stream has fully received, or
    /// `None` if `mailbox` is not empty.
    pub fn progress(&self, mailbox: &Mailbox) -> Option<Revision> {
        self.dispatch_all();
        let state = self.state.lock();
        mailbox.is_empty().then_some(state.cursor - 1)
    }

    fn dispatch_all(&self) {
        let _guard = self.dispatching.lock();
        while self.dispatch() {}
    }

    /// Dispatches one page of events. Returns true if there may be more.
    fn dispatch(&self) -> bool {
        let from = self.state.lock().cursor;
        let (events, newest) = {
            let state_machine = self.node.state().read();
            (state_machine.recent_events(from, DISPATCH_EVENTS_MAX), state_machine.revision())
        };
        let mut state = self.state.lock();
        let Some(events) = events else {
            state.mark_all_lagging(newest + 1);
            return true;
        };
        if events.is_empty() {
            // Revisions without events occur only after a snapshot is installed. If other members have
            // lost data, that may even lower the revision, and no watcher could then reach the cursor.
            state.cursor =
                if from > newest + 1 { newest + 1 } else { state.cursor.max(newest + 1) };
            return false;
        }
        let delivered = state.deliver(&events);
        self.counts.queued.fetch_add(delivered.queued, Ordering::Relaxed);
        self.counts.sent.fetch_add(delivered.sent, Ordering::Relaxed);
        true
    }
}

/// Counters shared by a dispatcher and its streams.
#[derive(Debug, Default)]
pub(super) struct DispatcherCounts {
    pub(super) streams: AtomicU64,
    pub(super) watchers: AtomicU64,
    /// Events added to mailboxes.
    queued: AtomicU64,
    pub(super) dequeued: AtomicU64,
    /// Total size of the watched keys.
    key_bytes: AtomicUsize,
    /// Events sent to clients.
    pub(super) sent: AtomicU64,
}

/// A point-in-time copy of a dispatcher's metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DispatcherStats {
    /// Watch streams.
    pub streams: u64,
    /// Watchers across all streams.
    pub watchers: u64,
    /// Watchers that are catching up from history.
    pub unsynced: u64,
    /// Events sent to clients.
    pub sent: u64,
    /// Events queued in mailboxes.
    pub pending: u64,
    /// Revisions not yet dispatched, or 0 if there are no watchers.
    pub lag: u64,
}

impl Dispatcher {
    pub(super) fn counts(&self) -> &DispatcherCounts {
        &self.counts
    }

    /// Returns the current counters and backlog.
    #[must_use]
    pub fn stats(&self) -> DispatcherStats {
        let get = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let newest = self.node.state().read().revision();
        let (registered, lag) = {
            let state = self.state.lock();
            let registered = state.registered.len() as u64;
            let lag = u64::try_from(newest + 1 - state.cursor).unwrap_or(0);
            (registered, if registered == 0 { 0 } else { lag })
        };
        let counts = &self.counts;
        let dequeued = get(&counts.dequeued);
        DispatcherStats {
            streams: get(&counts.streams),
            watchers: get(&counts.watchers),
            unsynced: get(&counts.watchers).saturating_sub(registered),
            sent: get(&counts.sent),
            pending: get(&counts.queued).saturating_sub(dequeued),
            lag,
        }
    }
}

impl State {
    /// Moves every watcher to history, because the events at the cursor cannot be dispatched.
    fn mark_all_lagging(&mut self, cursor: Revision) {
        let mut registered: Vec<_> = self.registered.drain().collect();
        // Sort by registration order for determinism.
        registered.sort_unstable_by_key(|(key, _)| *key);
        for (key, watcher) in registered {
            self.watchers.remove(&key);
            let from = watcher.from.max(self.cursor);
            watcher.mailbox.push_lagging(watcher.watch_id, key, from);
            watcher.mailbox.wake();
        }
        self.cursor = cursor;
    }

    fn deliver(&mut self, events: &[Arc<Event>]) -> DeliveryCounts {
        let mut delivered = DeliveryCounts::default();
        let mut to_wake: Vec<Arc<Mailbox>> = Vec::new();
        for revision in events.chunk_by(|a, b| a.kv.mod_revision == b.kv.mod_revision) {
            self.deliver_revision(revision, &mut to_wake, &mut delivered);
            self.cursor = revision[0].kv.mod_revision + 1;
        }
        for mailbox in to_wake {
            mailbox.wake();
        }
        delivered
    }

    /// Delivers the events of a single revision.
    fn deliver_revision(
        &mut self,
        events: &[Arc<Event>],
        to_wake: &mut Vec<Arc<Mailbox>>,
        delivered: &mut DeliveryCounts,
    ) {
        let revision = events[0].kv.mod_revision;
        let shared: SharedEvents =
            events.iter().map(|event| Arc::new(SharedEvent::from(Arc::clone(event)))).collect();
        let batch = EventBatch::new(revision, &shared);
        if let [event] = events {
            let mut matched = std::mem::take(&mut self.matched);
            self.watchers.matches(&event.kv.key, |&key| matched.push(key));
            for key in matched.drain(..) {
                self.deliver_to(key, &batch, to_wake, delivered);
            }
            matched.shrink_to(MATCHED_CAPACITY);
            self.matched = matched;
            return;
        }
        let mut by_watcher: Vec<(WatcherKey, Vec<Arc<SharedEvent>>)> = Vec::new();
        let mut position: HashMap<WatcherKey, usize> = HashMap::new();
        let mut matches = 0;
        for event in &*shared {
            self.watchers.matches(&event.event.kv.key, |&key| {
                let index = *position.entry(key).or_insert_with(|| {
                    by_watcher.push((key, Vec::new()));
                    by_watcher.len() - 1
                });
                by_watcher[index].1.push(Arc::clone(event));
                matches += 1;
            });
            if matches > MATCHES_MAX {
                return self.mark_all_lagging(revision + 1);
            }
        }
        for (key, matching) in by_watcher {
            if matching.len() == shared.len() {
                self.deliver_to(key, &batch, to_wake, delivered);
            } else {
                let matching: SharedEvents = matching.into();
                self.deliver_to(key, &EventBatch::new(revision, &matching), to_wake, delivered);
            }
        }
    }

    /// Delivers the events that pass a watcher's filters.
    fn deliver_to(
        &mut self,
        key: WatcherKey,
        batch: &EventBatch<'_>,
        to_wake: &mut Vec<Arc<Mailbox>>,
        delivered: &mut DeliveryCounts,
    ) {
        let Some(watcher) = self.registered.get_mut(&key) else { return };
        let Registration { ref mailbox, watch_id, options, from, ref mut is_idle } = *watcher;
        if batch.revision < from {
            return;
        }
        let passes = |shared: &&Arc<SharedEvent>| options.filters.allows(shared.event.kind);
        let filtered: SharedEvents;
        let filtered_batch;
        let batch = if batch.events.iter().all(|shared| passes(&shared)) {
            batch
        } else {
            filtered = batch.events.iter().filter(passes).cloned().collect();
            filtered_batch = EventBatch::new(batch.revision, &filtered);
            &filtered_batch
        };
        if batch.events.is_empty() {
            return;
        }
        let count = batch.events.len() as u64;
        if !options.prev_kv
            && delivered.direct < DIRECT_MAX
            && mailbox.send_directly(watch_id, batch)
        {
            *is_idle = false;
            delivered.direct += 1;
            delivered.sent += count;
            return;
        }
        let (revision, events) = (batch.revision, Arc::clone(batch.events));
        let (is_queued, was_empty) = mailbox.push(Delivery { watch_id, key, revision, events });
        if was_empty {
            to_wake.push(Arc::clone(mailbox));
        }
        if is_queued {
            *is_idle = false;
            delivered.queued += count;
        } else {
            self.registered.remove(&key);
            self.watchers.remove(&key);
        }
    }
}

/// Delivery counts for one page of events.
#[derive(Debug, Default)]
struct DeliveryCounts {
    /// Deliveries that bypassed the mailboxes.
    direct: usize,
    /// Events in those deliveries.
    sent: u64,
    /// Events queued in mailboxes.
    queued: u64,
}
