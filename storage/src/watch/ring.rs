//! A ring buffer of recent events, shared by all watchers. Events are created only while a listener
//! exists, because they account for a quarter of the cost of a put.

use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use crate::{Revision, command::Event};

/// Size counted per event, in addition to its keys and values.
const EVENT_OVERHEAD_BYTES: usize = 256;

/// A guard that keeps events being buffered until it is dropped.
#[derive(Debug)]
pub struct Listener(Arc<AtomicUsize>);

impl Drop for Listener {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Release);
    }
}

/// Events in revision order, bounded by count and size. Evicts whole revisions, oldest first.
#[derive(Debug)]
pub(crate) struct EventRing {
    events: VecDeque<Arc<Event>>,
    bytes: usize,
    events_max: usize,
    bytes_max: usize,
    /// All events at or above this revision are buffered.
    floor: Revision,
    listeners: Arc<AtomicUsize>,
}

impl EventRing {
    /// Creates an empty buffer for a store whose next revision is `floor`.
    pub(crate) fn new(floor: Revision, events_max: usize, bytes_max: usize) -> Self {
        let listeners = Arc::default();
        Self { events: VecDeque::new(), bytes: 0, events_max, bytes_max, floor, listeners }
    }

    /// Starts buffering events with the next change.
    pub(crate) fn listen(&self) -> Listener {
        self.listeners.fetch_add(1, Ordering::Acquire);
        Listener(Arc::clone(&self.listeners))
    }

    /// Returns true if events must be pushed. Otherwise writers [skip](Self::set_floor) the
    /// revision.
    pub(crate) fn has_listeners(&self) -> bool {
        self.listeners.load(Ordering::Acquire) > 0
    }

    /// Takes over the listeners of `other`.
    pub(crate) fn inherit_listeners(&mut self, other: &Self) {
        self.listeners = Arc::clone(&other.listeners);
    }

    /// Clears the buffer and restarts it at `floor`.
    pub(crate) fn set_floor(&mut self, floor: Revision) {
        self.events.clear();
        self.bytes = 0;
        self.floor = floor;
    }

    /// Appends an event. The caller must call `trim` after the last event of a revision.
    pub(crate) fn push(&mut self, event: Arc<Event>) {
        self.bytes += event_bytes(&event);
        self.events.push_back(event);
    }

    /// Returns the maximum number of buffered events.
    pub(crate) fn events_max(&self) -> usize {
        self.events_max
    }

    /// Returns false if [`Self::trim`] would certainly evict a revision that changes `keys`.
    pub(crate) fn can_hold(&self, keys: impl ExactSizeIterator<Item: AsRef<[u8]>>) -> bool {
        keys.len() <= self.events_max
            && keys.map(|key| EVENT_OVERHEAD_BYTES + key.as_ref().len()).sum::<usize>()
                <= self.bytes_max
    }

    /// Returns an upper bound of the number of events that were ever buffered at once.
    #[cfg(test)]
    pub(crate) fn capacity(&self) -> usize {
        self.events.capacity()
    }

    /// Evicts the oldest revisions until the buffer is within its limits.
    pub(crate) fn trim(&mut self) {
        while self.events.len() > self.events_max || self.bytes > self.bytes_max {
            let Some(revision) = self.events.front().map(|event| event.kv.mod_revision) else {
                return;
            };
            while self.events.front().is_some_and(|event| event.kv.mod_revision == revision) {
                if let Some(event) = self.events.pop_front() {
                    self.bytes -= event_bytes(&event);
                }
            }
            self.floor = revision + 1;
        }
    }

    /// Returns roughly `max` events starting at revision `from`, without splitting a revision.
    /// Returns `None` if `from` is no longer buffered.
    pub(crate) fn since(&self, from: Revision, max: usize) -> Option<Vec<Arc<Event>>> {
        if from < self.floor {
            return None;
        }
        let start = self.events.partition_point(|event| event.kv.mod_revision < from);
        let mut events: Vec<Arc<Event>> = Vec::new();
        for event in self.events.range(start..) {
            let last = events.last().map(|event| event.kv.mod_revision);
            if events.len() >= max && last != Some(event.kv.mod_revision) {
                break;
            }
            events.push(Arc::clone(event));
        }
        Some(events)
    }
}

fn event_bytes(event: &Event) -> usize {
    let prev = event.prev_kv.as_ref().map_or(0, |kv| kv.key.len() + kv.value.len());
    EVENT_OVERHEAD_BYTES + event.kv.key.len() + event.kv.value.len() + prev
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{KeyValue, command::EventKind};

    fn event(revision: Revision) -> Arc<Event> {
        let kv = KeyValue { mod_revision: revision, ..KeyValue::default() };
        Arc::new(Event { kind: EventKind::Put, kv, prev_kv: None })
    }

    fn revisions(ring: &EventRing, from: Revision, max: usize) -> Option<Vec<Revision>> {
        ring.since(from, max)
            .map(|events| events.iter().map(|event| event.kv.mod_revision).collect())
    }

    #[test]
    fn evicts_and_reads_whole_revisions() {
        let mut ring = EventRing::new(2, 4, usize::MAX);
        for revision in [2, 2, 3, 3, 3] {
            ring.push(event(revision));
        }
        ring.trim();
        assert_eq!(revisions(&ring, 2, 9), None, "revision 2 is evicted entirely");
        assert_eq!(revisions(&ring, 3, 1), Some(vec![3, 3, 3]), "max does not split a revision");
        assert_eq!(revisions(&ring, 4, 9), Some(vec![]));
        for _ in 0..5 {
            ring.push(event(4));
        }
        ring.trim();
        assert_eq!(revisions(&ring, 4, 9), None, "an oversized revision is evicted");
        assert_eq!(revisions(&ring, 5, 9), Some(vec![]));
    }

    #[test]
    fn enforces_byte_limit() {
        let mut ring = EventRing::new(2, usize::MAX, 3 * EVENT_OVERHEAD_BYTES);
        for revision in 2..10 {
            ring.push(event(revision));
            ring.trim();
        }
        assert_eq!(revisions(&ring, 6, 9), None);
        assert_eq!(revisions(&ring, 7, 9), Some(vec![7, 8, 9]));
    }
}
