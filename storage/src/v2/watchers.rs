//! This member's v2 watchers. They belong to client connections and are not replicated.
//!
//! During apply, each event is pushed to the bounded queue of every matching watcher, and the
//! watcher's task is woken through its [`Waker`].

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll, Waker},
};

use bytes::Bytes;

use super::{Event, path};

/// Maximum number of watchers per member.
pub const WATCHERS_MAX: usize = 10_000;

/// Maximum number of queued events per watcher, as in etcd. Overflow closes the watcher.
const QUEUE_EVENTS_MAX: usize = 100;

/// The registry of active watchers.
#[derive(Debug, Default)]
pub(super) struct Watchers {
    inner: Mutex<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    watchers: BTreeMap<u64, Watcher>,
    /// IDs of the waiting watchers by watched path, in registration order.
    by_path: BTreeMap<Bytes, Vec<u64>>,
    next_id: u64,
}

#[derive(Debug)]
struct Watcher {
    spec: WatchSpec,
    queue: VecDeque<Arc<Event>>,
    waker: Option<Waker>,
    /// No more events will be queued.
    closed: bool,
}

/// The parameters of a watch.
#[derive(Clone, Debug)]
pub(super) struct WatchSpec {
    pub(super) path: Bytes,
    pub(super) recursive: bool,
    /// Whether to keep delivering events after the first.
    pub(super) stream: bool,
    /// The first index to deliver.
    pub(super) since: u64,
}

impl WatchSpec {
    /// Returns true if `event` matches this watcher, which is registered at `node_path`. `removed`
    /// means that the event removed the node at that path.
    fn matches(&self, event: &Event, node_path: &[u8], removed: bool) -> bool {
        let is_exact = event.node.key == node_path;
        let hidden = !is_exact && is_hidden_below(node_path, &event.node.key);
        !hidden && (self.recursive || is_exact || removed) && event.node.modified >= self.since
    }
}

/// Returns true if any component of `key` below `watched` is hidden.
fn is_hidden_below(watched: &[u8], key: &[u8]) -> bool {
    let suffix = key.get(watched.len()..).unwrap_or_default();
    let mut parts = suffix.split(|&byte| byte == b'/');
    parts.any(path::is_hidden)
}

impl Watchers {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notifies the watchers of the event's node and of its ancestors.
    pub(super) fn notify(&self, event: &Arc<Event>) {
        let mut inner = self.lock();
        if inner.by_path.is_empty() {
            return;
        }
        for prefix in path::prefixes(&event.node.key) {
            inner.notify_at(event, prefix, false);
        }
    }

    /// Notifies the watchers of `node_path`, which `event` removed.
    pub(super) fn notify_removed(&self, event: &Arc<Event>, node_path: &[u8]) {
        self.lock().notify_at(event, node_path, true);
    }

    pub(super) fn has_watchers(&self) -> bool {
        !self.lock().by_path.is_empty()
    }

    pub(super) fn count(&self) -> usize {
        self.lock().watchers.len()
    }

    /// Registers a watcher. If `past` is set, the watcher receives only that event. Returns `None`
    /// if there are too many watchers.
    pub(super) fn add(
        self: &Arc<Self>,
        spec: WatchSpec,
        past: Option<Arc<Event>>,
        start_index: u64,
    ) -> Option<Watch> {
        let mut inner = self.lock();
        if inner.watchers.len() >= WATCHERS_MAX {
            return None;
        }
        let id = inner.next_id;
        inner.next_id += 1;
        if past.is_none() {
            inner.by_path.entry(spec.path.clone()).or_default().push(id);
        }
        // As in etcd, a stream that starts in the past gets one event and then blocks forever.
        let closed = past.is_some() && !spec.stream;
        let queue = past.into_iter().collect();
        inner.watchers.insert(id, Watcher { spec, queue, waker: None, closed });
        Some(Watch { watchers: Arc::clone(self), id, start_index })
    }

    /// Closes all watchers. Called when the tree is dropped.
    pub(super) fn close(&self) {
        let mut inner = self.lock();
        inner.by_path.clear();
        for watcher in inner.watchers.values_mut() {
            watcher.close();
        }
    }
}

impl Inner {
    fn notify_at(&mut self, event: &Arc<Event>, node_path: &[u8], removed: bool) {
        let Self { watchers, by_path, .. } = self;
        let Some(ids) = by_path.get_mut(node_path) else { return };
        ids.retain(|id| {
            let Some(watcher) = watchers.get_mut(id) else { return false };
            if !watcher.spec.matches(event, node_path, removed) {
                return true;
            }
            watcher.push(event)
        });
        if ids.is_empty() {
            by_path.remove(node_path);
        }
    }

    fn remove(&mut self, id: u64) {
        let Some(watcher) = self.watchers.remove(&id) else { return };
        if let Some(ids) = self.by_path.get_mut(&watcher.spec.path) {
            ids.retain(|other| *other != id);
            if ids.is_empty() {
                self.by_path.remove(&watcher.spec.path);
            }
        }
    }
}

impl Watcher {
    /// Queues an event. Returns true if the watcher expects more.
    fn push(&mut self, event: &Arc<Event>) -> bool {
        if self.queue.len() >= QUEUE_EVENTS_MAX {
            self.close();
            return false;
        }
        self.queue.push_back(Arc::clone(event));
        if !self.spec.stream {
            self.closed = true;
        }
        self.wake();
        self.spec.stream
    }

    fn close(&mut self) {
        self.closed = true;
        self.wake();
    }

    fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

/// The receiving side of a watcher. Dropping it cancels the watch.
#[derive(Debug)]
pub struct Watch {
    watchers: Arc<Watchers>,
    id: u64,
    start_index: u64,
}

impl Watch {
    /// Returns the tree's index at the time the watch was created.
    #[must_use]
    pub fn start_index(&self) -> u64 {
        self.start_index
    }

    /// Polls for the next event. Returns `None` after the last one, or if the watcher fell too far
    /// behind.
    pub fn poll_next(&self, context: &mut Context<'_>) -> Poll<Option<Arc<Event>>> {
        let mut inner = self.watchers.lock();
        let Some(watcher) = inner.watchers.get_mut(&self.id) else { return Poll::Ready(None) };
        match watcher.queue.pop_front() {
            Some(event) => Poll::Ready(Some(event)),
            None if watcher.closed => Poll::Ready(None),
            None => {
                watcher.waker = Some(context.waker().clone());
                Poll::Pending
            }
        }
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.watchers.lock().remove(self.id);
    }
}
