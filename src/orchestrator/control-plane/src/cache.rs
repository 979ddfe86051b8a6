//! The cache of a member: every object as it is now, and the latest changes of each kind.
//!
//! One task feeds it with what the store has applied; API threads, controllers and informers read it. Invariants:
//! - whoever reads changes from a revision on misses none: what is no longer held is refused ([`TooOld`]);
//! - an object is decoded once for all its readers;
//! - a reader that does not read costs nothing: it has a revision, no queue.

pub mod snapshot;

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use parking_lot::RwLock;
use tokio::sync::watch;
use tripod_kube_api::kinds::{RESOURCES, Resource};
use tripod_storage::{
    KeyValue, Revision,
    command::{Event, EventKind},
};

use crate::{
    object::{Key, Object},
    store::{ROOT, WatchEvent},
};

/// Changes of one kind that are held for watchers.
const CHANGES_MAX: usize = 4096;
/// Bytes of objects that they may keep alive.
const CHANGE_BYTES_MAX: usize = 8 << 20;
/// Changes of all kinds held for the controllers of this member.
const LOG_MAX: usize = 65_536;
/// Bytes of objects that these may keep alive: who falls behind by more takes the state as it is.
const LOG_BYTES_MAX: usize = 64 << 20;

/// One object that came, changed or went.
#[derive(Clone, Debug)]
pub struct Change {
    /// The revision of it.
    pub revision: Revision,
    /// As it was before; `None` if it was not there.
    pub old: Option<Arc<Object>>,
    /// As it is since; `None` if it is gone.
    pub new: Option<Arc<Object>>,
}

impl Change {
    /// The object, or what it was last.
    ///
    /// # Panics
    /// Never: there is no change of nothing.
    #[must_use]
    pub fn object(&self) -> &Arc<Object> {
        self.new.as_ref().or(self.old.as_ref()).expect("a change is of an object")
    }

    /// Bytes that it keeps alive.
    fn bytes(&self) -> usize {
        [&self.old, &self.new].into_iter().flatten().map(|object| object.raw.len()).sum()
    }
}

/// The changes asked for are no longer held: read the present state and go on from there.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("too old resource version: {requested} ({oldest})")]
pub struct TooOld {
    /// The revision asked for.
    pub requested: Revision,
    /// The oldest one that changes are known from.
    pub oldest: Revision,
}

/// All objects of one kind.
#[derive(Debug)]
struct ResourceCache {
    objects: BTreeMap<Key, Arc<Object>>,
    changes: VecDeque<Arc<Change>>,
    bytes: usize,
    /// Every change after this revision is in `changes`.
    floor: Revision,
}

/// See the module.
#[derive(Debug)]
pub struct WatchCache {
    resources: Vec<RwLock<ResourceCache>>,
    /// One for each shelf: the revision of its last change.
    notifiers: Vec<watch::Sender<Revision>>,
    /// The latest changes of all kinds, each with its number.
    log: RwLock<ChangeLog>,
    revision: watch::Sender<Revision>,
}

#[derive(Debug, Default)]
struct ChangeLog {
    first: u64,
    changes: VecDeque<Arc<Change>>,
    bytes: usize,
    /// Counts listings: who sees another number must begin anew.
    epoch: u64,
}

/// What a reader of all changes sees next.
#[derive(Debug)]
pub(crate) enum Deltas {
    /// Changes in order.
    Changes(Vec<Arc<Change>>),
    /// Too much happened: take the state as it is.
    Resync,
}

impl Default for WatchCache {
    fn default() -> Self {
        let resource_cache = || ResourceCache {
            objects: BTreeMap::new(),
            changes: VecDeque::new(),
            bytes: 0,
            floor: Revision::MAX,
        };
        Self {
            resources: RESOURCES.iter().map(|_| RwLock::new(resource_cache())).collect(),
            notifiers: RESOURCES.iter().map(|_| watch::Sender::new(0)).collect(),
            log: RwLock::default(),
            revision: watch::Sender::new(0),
        }
    }
}

/// The place of a resource's shelf; resources that share a folder share it.
#[must_use]
pub fn resource_index(resource: &Resource) -> usize {
    let has_same_prefix =
        |candidate: &Resource| candidate.key_prefix == resource.key_prefix && candidate.is_stored();
    RESOURCES.iter().position(has_same_prefix).unwrap_or(0)
}

/// The resource and place of a stored key.
fn parse_storage_key(key: &str) -> Option<(&'static Resource, usize, Key)> {
    let rest = key.strip_prefix(ROOT)?;
    let (index, suffix) = RESOURCES.iter().enumerate().find_map(|(index, candidate)| {
        let suffix = rest.strip_prefix(candidate.key_prefix)?.strip_prefix('/')?;
        candidate.is_stored().then_some((index, suffix))
    })?;
    let resource = &RESOURCES[index];
    let key = match suffix.split_once('/') {
        Some((namespace, name)) if resource.is_namespaced => Key::new(namespace, name),
        None if !resource.is_namespaced => Key::new("", suffix),
        _ => return None,
    };
    Some((resource, index, key))
}

impl WatchCache {
    /// Takes in what the store has applied. `at` is this member's own time.
    pub fn apply(&self, watch_event: WatchEvent, observed_at: Duration) {
        match watch_event {
            WatchEvent::List { revision, kvs } => self.replace(revision, &kvs, observed_at),
            WatchEvent::Events(events) => {
                let (mut revision, mut changed) = (self.revision(), BTreeMap::new());
                for event in &events {
                    revision = revision.max(event.kv.mod_revision);
                    changed.extend(self.apply_event(event, observed_at));
                }
                // Only now: changes of one revision are seen together.
                self.revision.send_replace(revision);
                for (index, revision) in changed {
                    self.notifiers[index].send_replace(revision);
                }
            }
        }
    }

    fn replace(&self, revision: Revision, kvs: &[KeyValue], observed_at: Duration) {
        let mut objects: Vec<BTreeMap<Key, Arc<Object>>> =
            RESOURCES.iter().map(|_| BTreeMap::new()).collect();
        for kv in kvs {
            if let Some((index, key, object)) = decode(kv, observed_at) {
                objects[index].insert(key, Arc::new(object));
            }
        }
        for ((resource_cache, objects), notifier) in
            self.resources.iter().zip(objects).zip(&self.notifiers)
        {
            let mut resource_cache = resource_cache.write();
            *resource_cache =
                ResourceCache { objects, changes: VecDeque::new(), bytes: 0, floor: revision };
            drop(resource_cache);
            notifier.send_replace(revision);
        }
        {
            let mut log = self.log.write();
            log.first += u64::try_from(log.changes.len()).unwrap_or(0);
            log.changes.clear();
            log.bytes = 0;
            log.epoch += 1;
        }
        self.revision.send_replace(revision);
    }

    /// Takes in one change; the place of its shelf and its revision, if it is one of an object.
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
            resource_cache.floor = evicted.revision;
        }
        drop(resource_cache);
        {
            let mut log = self.log.write();
            log.bytes += change.bytes();
            log.changes.push_back(change);
            while log.changes.len() > LOG_MAX || log.bytes > LOG_BYTES_MAX {
                let Some(evicted) = log.changes.pop_front() else { break };
                log.bytes -= evicted.bytes();
                log.first += 1;
            }
        }
        Some((index, revision))
    }

    /// Every change up to this revision is in it.
    #[must_use]
    pub fn revision(&self) -> Revision {
        *self.revision.borrow()
    }

    /// Waits until every change up to a revision is in it.
    pub async fn wait_for_revision(&self, revision: Revision) {
        let mut receiver = self.revision.subscribe();
        // It never closes before the hub goes.
        let _ = receiver.wait_for(|current| *current >= revision).await;
    }

    /// Follows the revision.
    pub(crate) fn revisions(&self) -> watch::Receiver<Revision> {
        self.revision.subscribe()
    }

    /// The revision of the last change of any of these kinds.
    #[must_use]
    pub fn latest_revision(&self, resources: &[&Resource]) -> Revision {
        resources
            .iter()
            .map(|resource| *self.notifiers[resource_index(resource)].borrow())
            .max()
            .unwrap_or(0)
    }

    /// One object as it is now.
    #[must_use]
    pub fn object(&self, resource: &Resource, namespace: &str, name: &str) -> Option<Arc<Object>> {
        let resource_cache = self.resources[resource_index(resource)].read();
        resource_cache.objects.get(&Key::new(namespace, name)).cloned()
    }

    /// All objects of a kind, of one namespace if one is given.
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

    /// Everything that is there, and from where to read on.
    pub(crate) fn snapshot(&self) -> (Cursor, Revision, Vec<Arc<Object>>) {
        // First: what comes in meanwhile is read again as news, which does no harm.
        let cursor = {
            let log = self.log.read();
            let length = u64::try_from(log.changes.len()).unwrap_or(0);
            Cursor { next: log.first + length, epoch: log.epoch }
        };
        let objects = self.resources.iter().flat_map(|resource_cache| {
            resource_cache.read().objects.values().cloned().collect::<Vec<_>>()
        });
        (cursor, self.revision(), objects.collect())
    }

    /// What happened since.
    pub(crate) fn deltas(&self, cursor: &mut Cursor) -> Deltas {
        let log = self.log.read();
        if log.epoch != cursor.epoch || cursor.next < log.first {
            return Deltas::Resync;
        }
        let skipped = usize::try_from(cursor.next - log.first).unwrap_or(usize::MAX);
        let changes: Vec<_> =
            log.changes.range(skipped.min(log.changes.len())..).cloned().collect();
        cursor.next += u64::try_from(changes.len()).unwrap_or(0);
        Deltas::Changes(changes)
    }

    /// Follows the changes of a kind after a revision.
    #[must_use]
    pub fn watch(self: &Arc<Self>, resource: &Resource, after: Revision) -> Watch {
        let index = resource_index(resource);
        let mut notifier = self.notifiers[index].subscribe();
        notifier.mark_changed();
        Watch { cache: Arc::clone(self), index, after, notifier }
    }
}

/// Where a reader of all changes is.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cursor {
    next: u64,
    epoch: u64,
}

fn decode(kv: &KeyValue, observed_at: Duration) -> Option<(usize, Key, Object)> {
    let text = std::str::from_utf8(&kv.key).ok()?;
    let (resource, index, key) = parse_storage_key(text)?;
    let object = Object::decode(resource, &key, kv, observed_at);
    if object.is_none() {
        tracing::warn!(key = text, "what is stored there is no object; it is left alone");
    }
    Some((index, key, object?))
}

/// A reader of one kind's changes.
#[derive(Debug)]
pub struct Watch {
    cache: Arc<WatchCache>,
    index: usize,
    after: Revision,
    notifier: watch::Receiver<Revision>,
}

impl Watch {
    /// Waits for changes; never returns none. Cancel safe.
    ///
    /// # Errors
    /// [`TooOld`] when they are no longer held.
    pub async fn next(&mut self) -> Result<Vec<Arc<Change>>, TooOld> {
        loop {
            // The hub lives as long as this one.
            let _ = self.notifier.changed().await;
            self.notifier.borrow_and_update();
            let changes = self.try_next()?;
            if !changes.is_empty() {
                return Ok(changes);
            }
        }
    }

    /// What is there already.
    ///
    /// # Errors
    /// As [`Watch::next`].
    pub fn try_next(&mut self) -> Result<Vec<Arc<Change>>, TooOld> {
        // Before the shelf: what is in it up to here is whole.
        let cache_revision = self.cache.revision();
        let resource_cache = self.cache.resources[self.index].read();
        if resource_cache.floor > self.after {
            return Err(TooOld { requested: self.after, oldest: resource_cache.floor });
        }
        let start = resource_cache.changes.partition_point(|change| change.revision <= self.after);
        let rest = resource_cache.changes.iter().skip(start);
        let changes =
            rest.take_while(|change| change.revision <= cache_revision).cloned().collect();
        self.after = self.after.max(cache_revision);
        Ok(changes)
    }

    /// Everything of the kind up to this revision has been delivered by the last call.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.after
    }
}
