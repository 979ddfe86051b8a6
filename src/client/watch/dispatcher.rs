//! Fan-out of applied events to watchers: one dispatcher for each front-end thread.
//!
//! The dispatcher is a cursor over the state machine's ring of recent events. When entries are applied
//! it wakes once, matches what is new against its watchers and drops deliveries into the
//! mailboxes of the streams concerned, waking each of them once. The events of a revision, and
//! their encoding, are shared by all who receive them. A stream that has nothing else to say may
//! take them at once instead ([`DirectSender`](super::mailbox::Direct)), without being woken.
//!
//! Invariants:
//! - every event below `cursor` has been delivered to every registered watcher that wants it;
//! - a watcher whose mailbox is full is unregistered and told from which revision it lags; it then
//!   reads history. So memory is bounded and no event is skipped.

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

use super::mailbox::{Delivery, EventBatch, Mailbox, SharedEvent, SharedEvents};

pub use tripod_storage::watch::Filters;

/// Room for watchers of one event that a dispatcher keeps.
const MATCHED_CAPACITY: usize = 4096;
/// Deliveries of one page that go around the mailboxes: the streams' connections send them before
/// they count against any other limit.
const DIRECT_MAX: usize = 1 << 16;
/// Events taken from the ring under one read lock.
const DISPATCH_EVENTS_MAX: usize = 4096;

/// Names a registered watcher inside one dispatcher.
pub type WatcherKey = u64;

#[derive(Debug)]
struct Registration {
    mailbox: Arc<Mailbox>,
    watch_id: i64,
    options: WatchOptions,
    from: Revision,
    /// No event since it was asked last.
    is_idle: bool,
}

/// What a watcher wants of the events in its range.
#[derive(Clone, Copy, Debug, Default)]
pub struct WatchOptions {
    /// Kinds to leave out.
    pub filters: Filters,
    /// The version before each event too.
    pub prev_kv: bool,
}

#[derive(Debug)]
struct State {
    watchers: WatcherSet<WatcherKey>,
    registered: HashMap<WatcherKey, Registration>,
    next_key: WatcherKey,
    /// Watchers of the event at hand; empty but for its room.
    matched: Vec<WatcherKey>,
    /// First revision not dispatched yet.
    cursor: Revision,
    /// Has events kept; there while there are watchers.
    listener: Option<Listener>,
}

/// See the module's text.
#[derive(Debug)]
pub struct Dispatcher {
    node: RaftNode,
    /// Held while events move from the ring to mailboxes, so that none is delivered twice.
    dispatching: Mutex<()>,
    state: Mutex<State>,
    /// For metrics.
    counts: DispatcherCounts,
    /// Signalled when there is a watcher again: without one the dispatcher sleeps, so that writes of a
    /// store that nobody watches wake no front-end thread.
    watcher_added: Notify,
    /// Bytes in all mailboxes.
    mailbox_bytes: Arc<AtomicUsize>,
}

impl Dispatcher {
    /// A dispatcher that starts at the node's present revision. [`Dispatcher::run`] must be polled for
    /// deliveries to happen.
    #[must_use]
    pub fn new(node: RaftNode) -> Arc<Self> {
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
        })
    }

    /// A mailbox for one stream.
    #[must_use]
    pub fn mailbox(&self) -> Arc<Mailbox> {
        Arc::new(Mailbox::new(Arc::clone(&self.mailbox_bytes)))
    }

    /// Dispatches until the node stops.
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

    /// Whether there is nobody to dispatch for; nobody needs events then.
    fn pause_if_unused(&self) -> bool {
        let mut state = self.state.lock();
        let is_unused = state.registered.is_empty();
        if is_unused {
            state.listener = None;
        }
        is_unused
    }

    /// Registers a watcher for events from `from` on, if the dispatcher has not dispatched `from` yet;
    /// otherwise answers how far it is, and the caller reads history first.
    ///
    /// # Errors
    /// The dispatcher's cursor: the first revision it has yet to dispatch.
    pub fn register(
        &self,
        mailbox: &Arc<Mailbox>,
        watch_id: i64,
        range: &KeyRange,
        from: Revision,
        options: WatchOptions,
    ) -> Result<WatcherKey, Revision> {
        let (newest, listener) = {
            let machine = self.node.state().read();
            (machine.revision(), machine.listen())
        };
        let mut state = self.state.lock();
        if state.registered.is_empty() {
            // The dispatcher may have slept through these; nobody here has waited for them.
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

    /// Forgets a watcher; deliveries already in the mailbox stay there.
    pub fn unregister(&self, key: WatcherKey) {
        let mut state = self.state.lock();
        state.registered.remove(&key);
        state.watchers.remove(&key);
    }

    /// Whether a watcher had no event since this was asked last.
    pub fn take_idle(&self, key: WatcherKey) -> bool {
        let mut state = self.state.lock();
        state
            .registered
            .get_mut(&key)
            .is_none_or(|watcher| std::mem::replace(&mut watcher.is_idle, true))
    }

    /// The store's revision, if all events up to it are out of the dispatcher and out of `mailbox`,
    /// which means that its stream has seen them. `None` while something waits there.
    pub fn progress(&self, mailbox: &Mailbox) -> Option<Revision> {
        self.dispatch_all();
        let state = self.state.lock();
        mailbox.is_empty().then_some(state.cursor - 1)
    }

    fn dispatch_all(&self) {
        let _guard = self.dispatching.lock();
        while self.dispatch() {}
    }

    /// Takes one page of events from the ring; true when there may be more.
    fn dispatch(&self) -> bool {
        let from = self.state.lock().cursor;
        let (events, newest) = {
            let machine = self.node.state().read();
            (machine.recent_events(from, DISPATCH_EVENTS_MAX), machine.revision())
        };
        let mut state = self.state.lock();
        let Some(events) = events else {
            state.mark_all_lagging(newest + 1);
            return true;
        };
        if events.is_empty() {
            // Revisions without events do not exist but after an installed snapshot.
            state.cursor = state.cursor.max(newest + 1);
            return false;
        }
        let delivered = state.deliver(&events);
        self.counts.queued.fetch_add(delivered.queued, Ordering::Relaxed);
        self.counts.sent.fetch_add(delivered.sent, Ordering::Relaxed);
        true
    }
}

/// What a dispatcher and the streams on it count.
#[derive(Debug, Default)]
pub(super) struct DispatcherCounts {
    pub(super) streams: AtomicU64,
    pub(super) watchers: AtomicU64,
    /// Events put into mailboxes, and taken out.
    queued: AtomicU64,
    pub(super) dequeued: AtomicU64,
    /// Bytes of the keys that are watched.
    pub(super) key_bytes: AtomicUsize,
    /// Events handed to clients.
    pub(super) sent: AtomicU64,
}

/// A dispatcher as read for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DispatcherStats {
    /// Watch streams.
    pub streams: u64,
    /// Watchers on them.
    pub watchers: u64,
    /// Those that read history because they are behind.
    pub unsynced: u64,
    /// Events handed to clients.
    pub sent: u64,
    /// Events that wait in mailboxes.
    pub pending: u64,
    /// Revisions the dispatcher has yet to look at; 0 while nobody watches.
    pub lag: u64,
}

impl Dispatcher {
    pub(super) fn counts(&self) -> &DispatcherCounts {
        &self.counts
    }

    /// Counters and backlog.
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
    /// The ring has moved on without this dispatcher: every watcher must read history from the cursor.
    fn mark_all_lagging(&mut self, cursor: Revision) {
        let mut registered: Vec<_> = self.registered.drain().collect();
        // The oldest first, whatever the table's order.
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

    /// `events` share one revision.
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
        for event in &*shared {
            self.watchers.matches(&event.event.kv.key, |&key| {
                let index = *position.entry(key).or_insert_with(|| {
                    by_watcher.push((key, Vec::new()));
                    by_watcher.len() - 1
                });
                by_watcher[index].1.push(Arc::clone(event));
            });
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

    /// Hands one watcher those of the events that it wants.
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

/// What became of a page of events.
#[derive(Debug, Default)]
struct DeliveryCounts {
    /// Deliveries that went around the mailboxes.
    direct: usize,
    /// Events in them.
    sent: u64,
    /// Events that went into mailboxes.
    queued: u64,
}
