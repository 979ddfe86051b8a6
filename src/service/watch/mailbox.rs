//! The bounded queue between the dispatcher and a watch stream, and the fast path that bypasses it.
//!
//! Invariants:
//! - a mailbox holds at most [`MAILBOX_DELIVERIES_MAX`] deliveries and [`MAILBOX_BYTES_MAX`] bytes,
//!   and a dispatcher's mailboxes exceed their total by at most one delivery, and
//!   [`PRESSURE_BYTES_MAX`] each;
//! - events bypass the mailbox only while it is empty and its stream is idle, which preserves
//!   ordering.

use std::{
    cell::OnceCell,
    collections::VecDeque,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    task::Waker,
};

use bytes::Bytes;
use futures::task::AtomicWaker;
use parking_lot::Mutex;
use tripod_storage::{KeyValue, Revision, command::Event};

use super::dispatcher::WatcherKey;

/// Maximum deliveries in a mailbox before its watchers fall back to history.
pub const MAILBOX_DELIVERIES_MAX: usize = 1024;
/// Maximum bytes in a mailbox. Without memory pressure, a single delivery of any size is accepted.
pub const MAILBOX_BYTES_MAX: usize = 4 << 20;
/// Total bytes in a dispatcher's mailboxes above which each is limited to [`PRESSURE_BYTES_MAX`],
/// unless the memory limit is low.
pub const MAILBOXES_BYTES_MAX: usize = 256 << 20;
/// Maximum bytes in a mailbox under memory pressure.
pub const PRESSURE_BYTES_MAX: usize = 16 << 10;
/// Memory overhead of a delivery, excluding its events.
const DELIVERY_OVERHEAD_BYTES: usize = 256;
/// Memory of a pair in a delivery, excluding its key and value.
const PAIR_OVERHEAD_BYTES: usize = 32;
/// Capacity retained by an empty mailbox.
const IDLE_CAPACITY: usize = 16;

/// An event with a cached encoding shared by all watchers.
#[derive(Debug)]
pub struct SharedEvent {
    /// The event.
    pub event: Arc<Event>,
    /// The encoding without `prev_kv`, computed on first use.
    pub wire: OnceLock<Bytes>,
}

impl From<Arc<Event>> for SharedEvent {
    fn from(event: Arc<Event>) -> Self {
        Self { event, wire: OnceLock::new() }
    }
}

/// The ordered events of one revision, shared by all watchers that receive the same set.
pub type SharedEvents = Arc<[Arc<SharedEvent>]>;

/// Events of one revision for one watcher.
#[derive(Debug)]
pub struct Delivery {
    /// The watcher's ID on its stream.
    pub watch_id: i64,
    /// The target registration, needed because a watch ID can be reused.
    pub key: WatcherKey,
    /// The revision all events share.
    pub revision: Revision,
    /// The events, ordered by sub-revision.
    pub events: SharedEvents,
}

impl Delivery {
    /// Returns the memory that this delivery retains. Shared events count once per mailbox.
    fn bytes(&self) -> usize {
        let pair = |kv: &KeyValue| PAIR_OVERHEAD_BYTES + kv.key.len() + kv.value.len();
        let event = |shared: &Arc<SharedEvent>| {
            pair(&shared.event.kv) + shared.event.prev_kv.as_ref().map_or(0, pair)
        };
        DELIVERY_OVERHEAD_BYTES + self.events.iter().map(event).sum::<usize>()
    }
}

/// Events being sent to many streams, with a cache for the common parts of the encoding.
#[derive(Debug)]
pub struct EventBatch<'e> {
    /// The revision all events share.
    pub revision: Revision,
    /// The events, ordered by sub-revision.
    pub events: &'e SharedEvents,
    /// The encoded bytes before and after the watch ID, computed on first use.
    pub wire: OnceCell<(Bytes, Bytes)>,
}

impl<'e> EventBatch<'e> {
    /// Creates a batch with an empty encoding cache.
    #[must_use]
    pub fn new(revision: Revision, events: &'e SharedEvents) -> Self {
        Self { revision, events, wire: OnceCell::new() }
    }
}

/// Writes events directly to an idle stream's connection. Used only on the dispatcher's thread.
pub trait DirectSender: Send + Sync + std::fmt::Debug {
    /// Sends the events for a watcher. Returns `false` and sends nothing if there is no capacity.
    fn send(&self, watch_id: i64, batch: &EventBatch<'_>) -> bool;
}

/// An entry in a [`Mailbox`].
#[derive(Debug)]
pub enum MailboxItem {
    /// Events for one watcher.
    Delivery(Delivery),
    /// The watcher fell behind and was unregistered. Its earlier deliveries precede this item.
    Lagging {
        /// The watcher's ID on its stream.
        watch_id: i64,
        /// The registration that ended.
        key: WatcherKey,
        /// The first undelivered revision.
        from: Revision,
    },
}

/// A stream's queue of dispatched events.
#[derive(Debug)]
pub struct Mailbox {
    inbox: Mutex<Inbox>,
    /// Bytes in all mailboxes of the dispatcher, and the total above which they are under pressure.
    total_bytes: Arc<AtomicUsize>,
    total_bytes_max: usize,
    /// Whether the stream is waiting only for events. Never true while the mailbox has items.
    idle: AtomicBool,
    direct: OnceLock<Box<dyn DirectSender>>,
    /// Wakes the stream after a dispatch has queued items.
    waker: AtomicWaker,
}

/// The contents of a [`Mailbox`].
#[derive(Debug, Default)]
struct Inbox {
    /// In dispatch order.
    items: VecDeque<MailboxItem>,
    /// Total size of the queued deliveries.
    bytes: usize,
}

impl Mailbox {
    pub(super) fn new(total_bytes: Arc<AtomicUsize>, total_bytes_max: usize) -> Self {
        Self {
            inbox: Mutex::default(),
            total_bytes,
            total_bytes_max,
            idle: AtomicBool::new(false),
            direct: OnceLock::new(),
            waker: AtomicWaker::new(),
        }
    }

    /// Installs the fast path. Later calls have no effect.
    pub fn set_direct(&self, direct: Box<dyn DirectSender>) {
        let _ = self.direct.set(direct);
    }

    /// Marks the stream as having pending output, which disables the fast path.
    pub fn set_busy(&self) {
        self.idle.store(false, Ordering::Release);
    }

    /// Marks the stream as idle, which enables the fast path if the mailbox is empty.
    pub fn set_idle(&self) {
        if self.direct.get().is_some() {
            let inbox = self.inbox.lock();
            self.idle.store(inbox.items.is_empty(), Ordering::Release);
        }
    }

    /// Tries the fast path. Returns `false` if the events must be queued.
    pub(super) fn send_directly(&self, watch_id: i64, batch: &EventBatch<'_>) -> bool {
        self.idle.load(Ordering::Acquire)
            && self.direct.get().is_some_and(|direct| direct.send(watch_id, batch))
    }

    /// Registers the stream's waker. Call this before checking the mailbox to avoid a lost wakeup.
    pub fn register(&self, waker: &Waker) {
        self.waker.register(waker);
    }

    /// Wakes the stream.
    pub(super) fn wake(&self) {
        self.waker.wake();
    }

    /// Removes and returns the oldest item.
    pub fn pop(&self) -> Option<MailboxItem> {
        let mut inbox = self.inbox.lock();
        let item = inbox.items.pop_front()?;
        if inbox.items.is_empty() {
            inbox.items.shrink_to(IDLE_CAPACITY);
        }
        if let MailboxItem::Delivery(delivery) = &item {
            let bytes = delivery.bytes();
            inbox.bytes -= bytes;
            self.total_bytes.fetch_sub(bytes, Ordering::Relaxed);
        }
        Some(item)
    }

    /// Queues a delivery, or a `Lagging` marker if the mailbox is full. Returns `(is_queued,
    /// was_empty)`.
    pub(super) fn push(&self, delivery: Delivery) -> (bool, bool) {
        let bytes = delivery.bytes();
        let mut inbox = self.inbox.lock();
        self.set_busy();
        let was_empty = inbox.items.is_empty();
        let under_pressure = self.total_bytes.load(Ordering::Relaxed) > self.total_bytes_max;
        let bytes_max = if under_pressure { PRESSURE_BYTES_MAX } else { MAILBOX_BYTES_MAX };
        let full = inbox.items.len() >= MAILBOX_DELIVERIES_MAX
            || ((under_pressure || inbox.bytes > 0) && inbox.bytes + bytes > bytes_max);
        if full {
            let Delivery { watch_id, key, revision, .. } = delivery;
            inbox.items.push_back(MailboxItem::Lagging { watch_id, key, from: revision });
        } else {
            inbox.bytes += bytes;
            self.total_bytes.fetch_add(bytes, Ordering::Relaxed);
            inbox.items.push_back(MailboxItem::Delivery(delivery));
        }
        (!full, was_empty)
    }

    pub(super) fn push_lagging(&self, watch_id: i64, key: WatcherKey, from: Revision) {
        let mut inbox = self.inbox.lock();
        self.set_busy();
        inbox.items.push_back(MailboxItem::Lagging { watch_id, key, from });
    }

    pub(super) fn is_empty(&self) -> bool {
        self.inbox.lock().items.is_empty()
    }
}

impl Drop for Mailbox {
    fn drop(&mut self) {
        self.total_bytes.fetch_sub(self.inbox.get_mut().bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use tripod_storage::command::EventKind;

    use super::*;

    fn delivery(revision: Revision, value_bytes: usize) -> Delivery {
        let kv = KeyValue {
            key: "k".into(),
            value: vec![0; value_bytes].into(),
            mod_revision: revision,
            ..KeyValue::default()
        };
        let event = Arc::new(Event { kind: EventKind::Put, kv, prev_kv: None });
        let events = [Arc::new(SharedEvent::from(event))].into();
        Delivery { watch_id: 1, key: 1, revision, events }
    }

    /// Fills a mailbox and returns the number of accepted deliveries.
    fn fill(mailbox: &Mailbox, value_bytes: usize) -> usize {
        (1..).take_while(|revision| mailbox.push(delivery(*revision, value_bytes)).0).count()
    }

    #[test]
    fn is_bounded_by_count_and_bytes() {
        let total_bytes = Arc::<AtomicUsize>::default();
        let small = Mailbox::new(Arc::clone(&total_bytes), MAILBOXES_BYTES_MAX);
        assert_eq!(fill(&small, 1), MAILBOX_DELIVERIES_MAX);
        let large = Mailbox::new(Arc::clone(&total_bytes), MAILBOXES_BYTES_MAX);
        assert_eq!(fill(&large, 1 << 20), MAILBOX_BYTES_MAX / (1 << 20) - 1);
        let huge = Mailbox::new(Arc::clone(&total_bytes), MAILBOXES_BYTES_MAX);
        assert_eq!(fill(&huge, 2 * MAILBOX_BYTES_MAX), 1, "a single delivery fits");
    }

    #[test]
    fn lowers_limit_under_memory_pressure() {
        let total_bytes = Arc::<AtomicUsize>::default();
        let large: Vec<_> = (0..MAILBOXES_BYTES_MAX / MAILBOX_BYTES_MAX + 40)
            .map(|_| {
                let mailbox = Mailbox::new(Arc::clone(&total_bytes), MAILBOXES_BYTES_MAX);
                fill(&mailbox, MAILBOX_BYTES_MAX / 8);
                mailbox
            })
            .collect();
        assert!(total_bytes.load(Ordering::Relaxed) > MAILBOXES_BYTES_MAX);
        let late = Mailbox::new(Arc::clone(&total_bytes), MAILBOXES_BYTES_MAX);
        assert_eq!(fill(&late, PRESSURE_BYTES_MAX), 0);
        assert!(fill(&late, 1000) <= PRESSURE_BYTES_MAX / 1000);
        drop(large);
        while late.pop().is_some() {}
        assert_eq!(total_bytes.load(Ordering::Relaxed), 0);
        assert_eq!(fill(&late, 1000), MAILBOX_DELIVERIES_MAX);
    }

    #[test]
    fn lag_marker_follows_earlier_deliveries() {
        let mailbox = Mailbox::new(Arc::default(), MAILBOXES_BYTES_MAX);
        let count = fill(&mailbox, 1);
        let mut seen = 0;
        while let Some(MailboxItem::Delivery(delivery)) = mailbox.pop() {
            seen += 1;
            assert_eq!(delivery.revision, seen);
            if seen == count as Revision {
                break;
            }
        }
        let Some(MailboxItem::Lagging { from, .. }) = mailbox.pop() else {
            panic!("expected a lag marker")
        };
        assert_eq!((from, seen), (seen + 1, count as Revision));
        assert!(mailbox.is_empty());
    }
}
