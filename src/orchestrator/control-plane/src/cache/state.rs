//! The contents of the watch cache, and the limits on its history.

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    sync::{Arc, Weak},
    time::Duration,
};

use parking_lot::Mutex;
use tripod_kube_api::{catalog::Catalog, kinds::ResourceId};
use tripod_storage::Revision;

use super::{Change, history::History, indexer::Indexer, usage::Usage};
use crate::object::{Key, Object};

/// Changes retained per resource for watchers, in addition to a share of its object count.
const CHANGES_BASE: usize = 4096;
/// Bytes retained per resource by those changes, in addition to a share of its objects' size.
const HISTORY_BYTES_BASE: usize = 8 << 20;
/// The same for all resources together, of which there can be any number.
const TOTAL_HISTORY_BYTES_BASE: usize = 48 << 20;
/// Age after which a change is dropped, as the store's history is by default. With the size limits
/// alone, the memory of a quiet cluster would grow for days.
const HISTORY_AGE_MAX: Duration = Duration::from_secs(300);
/// Granularity of that age.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(30);
/// History grows by the live data divided by this, since a larger cluster changes faster and takes
/// longer to list.
const HISTORY_SHARE: usize = 8;
/// Bytes of changes that the controllers may fall behind by, in addition to the same share.
const BACKLOG_BYTES_BASE: usize = 64 << 20;

/// The objects and recent changes of one resource.
#[derive(Debug)]
pub(super) struct Collection {
    pub(super) objects: Indexer,
    pub(super) history: History,
    /// JSON size of the objects.
    bytes: usize,
    /// The revision of the last change or relist.
    pub(super) revision: Revision,
}

/// The changes that one subscriber has not read yet.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    pub(super) changes: Vec<Arc<Change>>,
    bytes: usize,
    /// Whether changes were dropped, so that the subscriber needs a new snapshot.
    pub(super) is_lost: bool,
}

impl Backlog {
    fn lost() -> Self {
        Self { is_lost: true, ..Self::default() }
    }
}

/// Everything that the cache holds at one revision.
#[derive(Debug)]
pub(super) struct State {
    pub(super) revision: Revision,
    pub(super) catalog: Arc<Catalog>,
    pub(super) collections: BTreeMap<ResourceId, Collection>,
    pub(super) usage: Usage,
    /// Number of pods on each node that are neither terminating nor finished.
    pub(super) active_pods: HashMap<Box<str>, u32>,
    /// The Secrets that are only [placeholders](crate::unreadable).
    pub(super) unreadable: BTreeMap<Key, Arc<Object>>,
    pub(super) subscribers: Vec<Weak<Mutex<Backlog>>>,
    /// The revision of the last relist, if any.
    pub(super) listed_revision: Option<Revision>,
    object_bytes: usize,
    history_bytes: usize,
    /// The revision at some monotonic times within [`HISTORY_AGE_MAX`], oldest first.
    checkpoints: VecDeque<(Duration, Revision)>,
}

impl Default for State {
    fn default() -> Self {
        Self {
            revision: 0,
            catalog: Catalog::builtin(),
            collections: BTreeMap::new(),
            usage: Usage::default(),
            active_pods: HashMap::new(),
            unreadable: BTreeMap::new(),
            subscribers: Vec::new(),
            listed_revision: None,
            object_bytes: 0,
            history_bytes: 0,
            checkpoints: VecDeque::new(),
        }
    }
}

impl State {
    pub(super) fn objects(&self, id: ResourceId) -> Option<&Indexer> {
        self.collections.get(&id).map(|collection| &collection.objects)
    }

    pub(super) fn collection_mut(&mut self, id: ResourceId) -> &mut Collection {
        self.collections.entry(id).or_insert_with(|| Collection {
            objects: Indexer::default(),
            // No watch can start before the first list.
            history: History::new(self.listed_revision.unwrap_or(Revision::MAX)),
            bytes: 0,
            revision: self.listed_revision.unwrap_or(0),
        })
    }

    /// Replaces all objects, which expires all watches and subscriptions.
    pub(super) fn replace(&mut self, revision: Revision, objects: &[Arc<Object>]) {
        (self.revision, self.listed_revision) = (revision, Some(revision));
        (self.object_bytes, self.history_bytes) = (0, 0);
        self.usage.clear_objects();
        self.active_pods.clear();
        self.unreadable.clear();
        for collection in self.collections.values_mut() {
            collection.objects = Indexer::default();
            collection.history.clear(revision);
            (collection.bytes, collection.revision) = (0, revision);
        }
        for object in objects {
            self.store(object.resource.id, &object.key, Some(object));
        }
        for backlog in self.subscribers.drain(..).filter_map(|backlog| backlog.upgrade()) {
            *backlog.lock() = Backlog::lost();
        }
    }

    /// Stores or removes an object. Returns its previous version.
    fn store(
        &mut self,
        id: ResourceId,
        key: &Key,
        new: Option<&Arc<Object>>,
    ) -> Option<Arc<Object>> {
        let collection = self.collection_mut(id);
        let old = match new {
            Some(new) => collection.objects.insert(new).1,
            None => collection.objects.remove(key),
        };
        let size = |object: Option<&Arc<Object>>| object.map_or(0, |object| object.raw.len());
        let (added, removed) = (size(new), size(old.as_ref()));
        collection.bytes = collection.bytes + added - removed;
        self.object_bytes = self.object_bytes + added - removed;
        self.usage.replace(old.as_deref(), new.map(|new| &**new));
        self.count_active_pod(old.as_deref(), new.map(|new| &**new));
        if let Some(new) = new.filter(|new| new.is_unreadable()) {
            self.unreadable.insert(key.clone(), Arc::clone(new));
        } else if old.as_ref().is_some_and(|old| old.is_unreadable()) {
            self.unreadable.remove(key);
        }
        old
    }

    fn count_active_pod(&mut self, old: Option<&Object>, new: Option<&Object>) {
        for (object, delta) in [(new, 1), (old, -1)] {
            let pod = object.filter(|pod| !pod.is_terminating).map(Object::pod);
            if let Some(pod) = pod.filter(|pod| !pod.node.is_empty() && !pod.phase.is_terminal()) {
                let count = self.active_pods.entry(pod.node.clone()).or_default();
                *count = count.saturating_add_signed(delta);
                if *count == 0 {
                    self.active_pods.remove(&pod.node);
                }
            }
        }
    }

    /// Stores or removes an object and records the change.
    pub(super) fn change(
        &mut self,
        revision: Revision,
        id: ResourceId,
        key: &Key,
        new: Option<Arc<Object>>,
    ) {
        let old = self.store(id, key, new.as_ref());
        if old.is_none() && new.is_none() {
            return;
        }
        new.iter().for_each(|new| self.usage.record_write(new));
        let change = Arc::new(Change { revision, old, new });
        let collection = self.collection_mut(id);
        collection.revision = revision;
        collection.history.push(&change);
        self.history_bytes += change.retained_bytes();
        self.trim_history(id);
        let backlog_bytes_max = BACKLOG_BYTES_BASE + self.object_bytes / HISTORY_SHARE;
        self.subscribers.retain(|subscriber| {
            let Some(backlog) = subscriber.upgrade() else { return false };
            let mut backlog = backlog.lock();
            backlog.bytes += change.retained_bytes();
            backlog.changes.push(Arc::clone(&change));
            if backlog.bytes > backlog_bytes_max {
                *backlog = Backlog::lost();
            }
            !backlog.is_lost
        });
    }

    /// Drops the changes that are older than [`HISTORY_AGE_MAX`]. `now` is monotonic.
    pub(super) fn expire_history(&mut self, now: Duration) {
        if self.checkpoints.back().is_none_or(|(time, _)| now >= *time + CHECKPOINT_INTERVAL) {
            self.checkpoints.push_back((now, self.revision));
        }
        while let Some(&(time, revision)) = self.checkpoints.front()
            && now >= time + HISTORY_AGE_MAX
        {
            self.checkpoints.pop_front();
            for collection in self.collections.values_mut() {
                self.history_bytes -= collection.history.evict_through(revision);
            }
        }
    }

    fn trim_history(&mut self, id: ResourceId) {
        if let Some(Collection { objects, history, bytes, .. }) = self.collections.get_mut(&id) {
            while history.len() > CHANGES_BASE + objects.len() / HISTORY_SHARE
                || history.bytes() > HISTORY_BYTES_BASE + *bytes / HISTORY_SHARE
            {
                self.history_bytes -= history.evict();
            }
        }
        self.trim_all_history(TOTAL_HISTORY_BYTES_BASE);
    }

    /// Drops what can be rebuilt: the typed forms if there are any, and the history and the backlog
    /// of the controllers beyond `bytes_max` and their share.
    pub(super) fn shed(&mut self, bytes_max: usize, has_typed_forms: bool) {
        self.trim_all_history(bytes_max);
        for backlog in self.subscribers.iter().filter_map(Weak::upgrade) {
            let mut backlog = backlog.lock();
            if backlog.bytes > bytes_max + self.object_bytes / HISTORY_SHARE {
                *backlog = Backlog::lost();
            }
        }
        for collection in self.collections.values().filter(|_| has_typed_forms) {
            collection.objects.in_namespace("").for_each(|object| object.drop_typed_form());
        }
    }

    fn trim_all_history(&mut self, base_bytes: usize) {
        while self.history_bytes > base_bytes + self.object_bytes / HISTORY_SHARE {
            // Evict from the resource that exceeds its share the most.
            let excess = |collection: &&mut Collection| {
                collection.history.bytes().saturating_sub(collection.bytes / HISTORY_SHARE)
            };
            let Some(largest) = self.collections.values_mut().max_by_key(excess) else { break };
            self.history_bytes -= largest.history.evict();
        }
    }

    /// Replaces the catalog. The remaining objects of a removed resource are reported as deleted
    /// at the current revision, and then its watches end.
    pub(super) fn set_catalog(&mut self, catalog: Arc<Catalog>) {
        if Arc::ptr_eq(&self.catalog, &catalog) {
            return;
        }
        let ids = self.collections.keys().copied();
        let removed: Vec<ResourceId> = ids.filter(|id| catalog.get(*id).is_none()).collect();
        self.catalog = catalog;
        for id in removed {
            let collection = self.collection_mut(id);
            collection.history.wake_all();
            let objects: Vec<_> = collection.objects.in_namespace("").cloned().collect();
            for object in objects {
                self.change(self.revision, id, &object.key, None);
            }
        }
        self.drop_unused_collections();
    }

    /// Frees the history of removed resources that nobody watches any more.
    pub(super) fn drop_unused_collections(&mut self) {
        self.collections.retain(|id, collection| {
            let is_used = self.catalog.get(*id).is_some() || collection.history.has_watchers();
            if !is_used {
                self.history_bytes -= collection.history.bytes();
            }
            is_used
        });
    }
}
