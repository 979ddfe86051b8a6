//! Recent v2 events, ordered by index.

use std::{collections::BTreeMap, sync::Arc};

use super::{
    Action, Error, ErrorCode, Event, FIRST_INDEX, HISTORY_BYTES_MAX, HISTORY_EVENTS_MAX, NodeView,
    path,
};

/// Size counted per event, in addition to its keys and values.
const EVENT_OVERHEAD_BYTES: usize = 256;

/// All events with an index of at least `start`.
#[derive(Debug)]
pub(super) struct History {
    pub(super) events: BTreeMap<u64, Arc<Event>>,
    /// The oldest index that can be watched.
    pub(super) start: u64,
    /// Index of the newest event.
    last: u64,
    bytes: usize,
}

impl Default for History {
    fn default() -> Self {
        Self { events: BTreeMap::new(), start: 1, last: FIRST_INDEX, bytes: 0 }
    }
}

impl History {
    /// Appends the next event and returns the indexes of the evicted ones.
    pub(super) fn push(&mut self, event: Arc<Event>) -> Vec<u64> {
        self.last = event.node.modified;
        self.bytes += event_bytes(&event);
        self.events.insert(self.last, event);
        let first = (self.last + 1).saturating_sub(HISTORY_EVENTS_MAX as u64);
        self.start = self.start.max(first);
        let mut evicted = Vec::new();
        while let Some(entry) = self.events.first_entry() {
            let is_over_limit = self.bytes > HISTORY_BYTES_MAX && *entry.key() < self.last;
            if *entry.key() >= self.start && !is_over_limit {
                break;
            }
            let (index, event) = entry.remove_entry();
            self.bytes -= event_bytes(&event);
            self.start = self.start.max(index + 1);
            evicted.push(index);
        }
        evicted
    }

    /// Loads a stored event.
    pub(super) fn load(&mut self, event: Event) {
        self.last = self.last.max(event.node.modified);
        self.bytes += event_bytes(&event);
        self.events.insert(event.node.modified, Arc::new(event));
    }

    /// Returns the first event at or after `index` that matches a watch on `key`.
    pub(super) fn find(
        &self,
        key: &[u8],
        recursive: bool,
        index: u64,
    ) -> Result<Option<Arc<Event>>, Error> {
        if index < self.start {
            let cause = format!("the requested history has been cleared [{}/{index}]", self.start);
            return Err(Error::new(ErrorCode::EventIndexCleared, cause));
        }
        let is_match = |event: &&Arc<Event>| !event.refresh && matches_watch(event, key, recursive);
        Ok(self.events.range(index..).map(|(_, event)| event).find(is_match).cloned())
    }
}

/// Returns true if a past event is for `key`, is below `key` and the watch is recursive, or removed
/// a directory whose path is a prefix of `key`. As in etcd, that prefix is bytewise, so removing
/// `/a` also matches `/ab`.
fn matches_watch(event: &Event, key: &[u8], recursive: bool) -> bool {
    let event_key = &event.node.key[..];
    let is_removal = matches!(event.action, Action::Delete | Action::Expire);
    let removed_dir = event.prev.as_ref().filter(|prev| is_removal && prev.dir);
    event_key == key
        || recursive && path::is_within(event_key, key)
        || removed_dir.is_some_and(|prev| key.starts_with(&prev.key))
}

fn event_bytes(event: &Event) -> usize {
    let node = |node: &NodeView| node.key.len() + node.value.as_ref().map_or(0, bytes::Bytes::len);
    EVENT_OVERHEAD_BYTES + node(&event.node) + event.prev.as_ref().map_or(0, node)
}
