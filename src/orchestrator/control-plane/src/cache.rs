//! The watch cache: the current state of all objects and the recent changes of each resource.
//!
//! One task feeds it with the store's applied events. API threads, controllers and informers read
//! from it. Invariants:
//! - a watcher never misses a change: if the history was evicted, it gets [`TooOld`];
//! - each object is decoded once and shared by all readers;
//! - a slow watcher uses no extra memory, because it holds a revision instead of a queue.

pub mod snapshot;

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use parking_lot::RwLock;
use tokio::sync::watch;
use tripod_kube_api::{
    catalog::Catalog,
    kinds::{self, Resource},
};
use tripod_storage::{
    KeyValue, Revision,
    command::{Event, EventKind},
};

use crate::{
    object::{Key, Object},
    store::{ROOT, WatchEvent},
};

/// Maximum number of changes retained per resource for watchers.
const CHANGES_MAX: usize = 4096;
/// Maximum object bytes retained per resource by those changes.
const CHANGE_BYTES_MAX: usize = 8 << 20;
/// Maximum number of changes in the log that this member's controllers read.
const LOG_MAX: usize = 65_536;
/// Maximum object bytes retained by that log. A reader that falls further behind must resync.
const LOG_BYTES_MAX: usize = 64 << 20;

/// The creation, update or deletion of an object.
#[derive(Clone, Debug)]
pub struct Change {
    /// The revision of the change.
    pub revision: Revision,
    /// The previous state, or `None` if the object was created.
    pub old: Option<Arc<Object>>,
    /// The new state, or `None` if the object was deleted.
    pub new: Option<Arc<Object>>,
}

impl Change {
    /// Returns the new state, or the last state of a deleted object.
    ///
    /// # Panics
    /// Panics if both states are `None`, which the cache never produces.
    #[must_use]
    pub fn object(&self) -> &Arc<Object> {
        self.new.as_ref().or(self.old.as_ref()).expect("a change has an old or a new state")
    }

    /// Returns the size of the objects that this change retains.
    fn bytes(&self) -> usize {
        [&self.old, &self.new].into_iter().flatten().map(|object| object.raw.len()).sum()
    }
}

/// The requested changes were evicted from the cache. The caller must relist.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("too old resource version: {requested} ({oldest})")]
pub struct TooOld {
    /// The requested revision.
    pub requested: Revision,
    /// The oldest revision that a watch can start from.
    pub oldest: Revision,
}

/// The objects and recent changes of one resource.
#[derive(Debug)]
struct ResourceCache {
    objects: BTreeMap<Key, Arc<Object>>,
    changes: VecDeque<Arc<Change>>,
    bytes: usize,
    /// Every change after this revision is in `changes`.
    oldest_revision: Revision,
}

/// A member's in-memory cache of all API objects and their recent changes.
#[derive(Debug)]
pub struct WatchCache {
    catalog: RwLock<Arc<Catalog>>,
    resources: Vec<RwLock<ResourceCache>>,
    /// Publishes the revision of each resource's last change.
    notifiers: Vec<watch::Sender<Revision>>,
    /// Recent changes of all resources, addressed by sequence number.
    log: RwLock<ChangeLog>,
    revision: watch::Sender<Revision>,
}

#[derive(Debug, Default)]
struct ChangeLog {
    first_seq: u64,
    changes: VecDeque<Arc<Change>>,
    bytes: usize,
    /// Incremented on every relist. A reader with a different epoch must resync.
    epoch: u64,
}

/// The result of reading the change log.
#[derive(Debug)]
pub(crate) enum Deltas {
    /// Changes in order.
    Changes(Vec<Arc<Change>>),
    /// The reader fell behind and must take a new snapshot.
    Resync,
}

impl Default for WatchCache {
    fn default() -> Self {
        let resource_cache = || ResourceCache {
            objects: BTreeMap::new(),
            changes: VecDeque::new(),
            bytes: 0,
            oldest_revision: Revision::MAX,
        };
        Self {
            resources: kinds::builtin().iter().map(|_| RwLock::new(resource_cache())).collect(),
            notifiers: kinds::builtin().iter().map(|_| watch::Sender::new(0)).collect(),
            catalog: RwLock::new(Catalog::builtin()),
            log: RwLock::default(),
            revision: watch::Sender::new(0),
        }
    }
}

/// Returns the cache index of a resource. Resources with the same key prefix share an index.
#[must_use]
pub fn resource_index(resource: &Resource) -> usize {
    kinds::builtin().iter().position(|candidate| candidate.is(resource)).unwrap_or(0)
}

/// Parses a store key into its resource, cache index and object key.
fn parse_storage_key(key: &str) -> Option<(Resource, usize, Key)> {
    let catalog = Catalog::builtin();
    let (resource, namespace, name) = catalog.parse_key(key.strip_prefix(ROOT)?)?;
    Some((resource.clone(), resource_index(resource), Key::new(namespace, name)))
}

impl WatchCache {
    /// Applies a store event. `observed_at` is this member's monotonic time.
    pub fn apply(&self, watch_event: WatchEvent, observed_at: Duration) {
        match watch_event {
            WatchEvent::List { revision, kvs } => self.replace(revision, &kvs, observed_at),
            WatchEvent::Events(events) => {
                let (mut revision, mut changed) = (self.revision(), BTreeMap::new());
                for event in &events {
                    revision = revision.max(event.kv.mod_revision);
                    changed.extend(self.apply_event(event, observed_at));
                }
                // Publish last, so that all changes of a revision become visible together.
                self.revision.send_replace(revision);
                for (index, revision) in changed {
                    self.notifiers[index].send_replace(revision);
                }
            }
        }
    }

    fn replace(&self, revision: Revision, kvs: &[KeyValue], observed_at: Duration) {
        let mut objects: Vec<BTreeMap<Key, Arc<Object>>> =
            kinds::builtin().iter().map(|_| BTreeMap::new()).collect();
        for kv in kvs {
            if let Some((index, key, object)) = decode(kv, observed_at) {
                objects[index].insert(key, Arc::new(object));
            }
        }
        for ((resource_cache, objects), notifier) in
            self.resources.iter().zip(objects).zip(&self.notifiers)
        {
            let mut resource_cache = resource_cache.write();
            *resource_cache = ResourceCache {
                objects,
                changes: VecDeque::new(),
                bytes: 0,
                oldest_revision: revision,
            };
            drop(resource_cache);
            notifier.send_replace(revision);
        }
        {
            let mut log = self.log.write();
            log.first_seq += u64::try_from(log.changes.len()).unwrap_or(0);
            log.changes.clear();
            log.bytes = 0;
            log.epoch += 1;
        }
        self.revision.send_replace(revision);
    }

    /// Applies one event. Returns the resource index and revision if it changed an object.
    fn apply_event(&self, event: &Event, observed_at: Duration) -> Option<(usize, Revision)> {
        let text = std::str::from_utf8(&event.kv.key).ok()?;
        let (_, index, key) = parse_storage_key(text)?;
        let revision = event.kv.mod_revision;
        let new = match event.kind {
            EventKind::Delete => None,
            EventKind::Put => decode(&event.kv, observed_at).map(|(_, _, object)| Arc::new(object)),
        };
        let mut resource_cache = self.resources[index].write();
        let old = match &new {
            Some(new) => resource_cache.objects.insert(key, Arc::clone(new)),
            None => resource_cache.objects.remove(&key),
        };
        if old.is_none() && new.is_none() {
            return None;
        }
        let change = Arc::new(Change { revision, old, new });
        resource_cache.bytes += change.bytes();
        resource_cache.changes.push_back(Arc::clone(&change));
        while resource_cache.changes.len() > CHANGES_MAX
            || resource_cache.bytes > CHANGE_BYTES_MAX && resource_cache.changes.len() > 1
        {
            let Some(evicted) = resource_cache.changes.pop_front() else { break };
            resource_cache.bytes -= evicted.bytes();
            resource_cache.oldest_revision = evicted.revision;
        }
        drop(resource_cache);
        {
            let mut log = self.log.write();
            log.bytes += change.bytes();
            log.changes.push_back(change);
            while log.changes.len() > LOG_MAX || log.bytes > LOG_BYTES_MAX {
                let Some(evicted) = log.changes.pop_front() else { break };
                log.bytes -= evicted.bytes();
                log.first_seq += 1;
            }
        }
        Some((index, revision))
    }

    /// Returns the resources that are served at the cache's revision.
    #[must_use]
    pub fn catalog(&self) -> Arc<Catalog> {
        Arc::clone(&self.catalog.read())
    }

    /// Returns the revision up to which the cache is complete.
    #[must_use]
    pub fn revision(&self) -> Revision {
        *self.revision.borrow()
    }

    /// Waits until the cache has reached `revision`.
    pub async fn wait_for_revision(&self, revision: Revision) {
        let mut receiver = self.revision.subscribe();
        // The channel cannot close, because `self` owns the sender.
        let _ = receiver.wait_for(|current| *current >= revision).await;
    }

    /// Subscribes to the cache revision.
    pub(crate) fn revisions(&self) -> watch::Receiver<Revision> {
        self.revision.subscribe()
    }

    /// Returns the revision of the last change to any of `resources`.
    #[must_use]
    pub fn latest_revision(&self, resources: &[&Resource]) -> Revision {
        resources
            .iter()
            .map(|resource| *self.notifiers[resource_index(resource)].borrow())
            .max()
            .unwrap_or(0)
    }

    /// Returns the current state of an object.
    #[must_use]
    pub fn object(&self, resource: &Resource, namespace: &str, name: &str) -> Option<Arc<Object>> {
        let resource_cache = self.resources[resource_index(resource)].read();
        resource_cache.objects.get(&Key::new(namespace, name)).cloned()
    }

    /// Returns all objects of a resource in `namespace`, or in all namespaces if it is empty.
    #[must_use]
    pub fn objects(&self, resource: &Resource, namespace: &str) -> Vec<Arc<Object>> {
        let resource_cache = self.resources[resource_index(resource)].read();
        if namespace.is_empty() {
            return resource_cache.objects.values().cloned().collect();
        }
        let range = resource_cache.objects.range(Key::new(namespace, "")..);
        range
            .take_while(|(key, _)| &*key.namespace == namespace)
            .map(|(_, object)| Arc::clone(object))
            .collect()
    }

    /// Returns a change log cursor, the cache revision and all objects.
    pub(crate) fn snapshot(&self) -> (Cursor, Revision, Vec<Arc<Object>>) {
        // Take the cursor first. Concurrent changes are then replayed as deltas, which is harmless.
        let cursor = {
            let log = self.log.read();
            let length = u64::try_from(log.changes.len()).unwrap_or(0);
            Cursor { next_seq: log.first_seq + length, epoch: log.epoch }
        };
        let objects = self.resources.iter().flat_map(|resource_cache| {
            resource_cache.read().objects.values().cloned().collect::<Vec<_>>()
        });
        (cursor, self.revision(), objects.collect())
    }

    /// Returns the changes since `cursor` and advances it.
    pub(crate) fn deltas(&self, cursor: &mut Cursor) -> Deltas {
        let log = self.log.read();
        if log.epoch != cursor.epoch || cursor.next_seq < log.first_seq {
            return Deltas::Resync;
        }
        let skipped = usize::try_from(cursor.next_seq - log.first_seq).unwrap_or(usize::MAX);
        let changes: Vec<_> =
            log.changes.range(skipped.min(log.changes.len())..).cloned().collect();
        cursor.next_seq += u64::try_from(changes.len()).unwrap_or(0);
        Deltas::Changes(changes)
    }

    /// Watches a resource for changes after the given revision.
    #[must_use]
    pub fn watch(self: &Arc<Self>, resource: &Resource, after: Revision) -> Watch {
        let index = resource_index(resource);
        let mut notifier = self.notifiers[index].subscribe();
        notifier.mark_changed();
        Watch { cache: Arc::clone(self), index, after, notifier }
    }
}

/// A position in the change log.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cursor {
    next_seq: u64,
    epoch: u64,
}

fn decode(kv: &KeyValue, observed_at: Duration) -> Option<(usize, Key, Object)> {
    let text = std::str::from_utf8(&kv.key).ok()?;
    let (resource, index, key) = parse_storage_key(text)?;
    let object = Object::decode(&resource, &key, kv, observed_at);
    if object.is_none() {
        tracing::warn!(key = text, "ignoring stored value that is not a valid object");
    }
    Some((index, key, object?))
}

/// A watch on one resource.
#[derive(Debug)]
pub struct Watch {
    cache: Arc<WatchCache>,
    index: usize,
    after: Revision,
    notifier: watch::Receiver<Revision>,
}

impl Watch {
    /// Waits for at least one change. Cancel safe.
    ///
    /// # Errors
    /// Returns [`TooOld`] if the next changes were evicted.
    pub async fn next(&mut self) -> Result<Vec<Arc<Change>>, TooOld> {
        loop {
            // The channel cannot close, because the watch keeps the cache alive.
            let _ = self.notifier.changed().await;
            self.notifier.borrow_and_update();
            let changes = self.try_next()?;
            if !changes.is_empty() {
                return Ok(changes);
            }
        }
    }

    /// Returns the available changes without waiting.
    ///
    /// # Errors
    /// Same as [`Watch::next`].
    pub fn try_next(&mut self) -> Result<Vec<Arc<Change>>, TooOld> {
        // Read the revision before locking, so that all changes up to it are present.
        let cache_revision = self.cache.revision();
        let resource_cache = self.cache.resources[self.index].read();
        if resource_cache.oldest_revision > self.after {
            return Err(TooOld { requested: self.after, oldest: resource_cache.oldest_revision });
        }
        let start = resource_cache.changes.partition_point(|change| change.revision <= self.after);
        let rest = resource_cache.changes.iter().skip(start);
        let changes =
            rest.take_while(|change| change.revision <= cache_revision).cloned().collect();
        self.after = self.after.max(cache_revision);
        Ok(changes)
    }

    /// Returns the revision up to which all changes have been delivered.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.after
    }
}
