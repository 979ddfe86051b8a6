//! The watch cache: the current state of all objects and the recent changes of each resource.
//!
//! One thread feeds it with the store's applied events. API threads, controllers and informers read
//! from it. Invariants:
//! - every read sees the state of one revision, and the catalog of that revision;
//! - a watcher never misses a change: if the history was evicted, it gets [`TooOld`];
//! - each object is decoded once, outside the lock, and shared by all readers;
//! - a slow watcher uses no extra memory, because it holds a revision instead of a queue.

mod definitions;
mod history;
pub mod index;
mod indexer;
pub mod lister;
pub mod snapshot;
mod state;
#[cfg(test)]
mod tests;
pub(crate) mod usage;
mod watch;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::{Mutex, RwLock};
use serde_json::Value;
use tokio::sync::Notify;
use tripod_kube_api::{catalog::Catalog, kinds::Resource, selector::Selector};
use tripod_storage::{
    KeyValue, Revision,
    command::{Event, EventKind},
};

use self::{
    definitions::{Unclaimed, catalog_after, catalog_of_listing, definition_name},
    indexer::{Indexer, Term},
    snapshot::Snapshot,
    state::{Backlog, State},
};
pub use self::{history::Scope, watch::Watch};
use crate::{
    memory::{Memory, Pressure},
    object::{
        Key, Object,
        typed::{GroupKind, Kind, RetentionBudget},
    },
    resources::pods,
    store::{ROOT, WatchEvent},
};

/// Why the cache is not loaded, and what to do.
pub(crate) const OVERFULL: &str = "the Kubernetes objects do not fit into this member's memory, so it \
    serves only the store; raise --memory-limit-bytes, or delete objects with 'tripod ctl del --prefix \
    /registry/RESOURCE/NAMESPACE/', which needs a client certificate or a user of the store";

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

    /// Returns the old state and then the new one, where they exist.
    pub fn states(&self) -> impl Iterator<Item = &Arc<Object>> {
        self.old.iter().chain(&self.new)
    }

    /// Returns whether the object is of kind `K`.
    #[must_use]
    pub fn is<K: Kind>(&self) -> bool {
        GroupKind::of::<K>().matches(&self.object().resource)
    }

    /// Returns whether `property` differs between the states. True for creations and deletions.
    pub fn changed<'a, T: PartialEq>(&'a self, property: impl Fn(&'a Object) -> T) -> bool {
        self.old.as_deref().map(&property) != self.new.as_deref().map(&property)
    }

    /// Returns whether `metadata.generation` changed, or the object started terminating.
    #[must_use]
    pub fn generation_changed(&self) -> bool {
        self.changed(|object| (object.generation, object.is_terminating))
    }

    /// Returns whether the labels changed.
    #[must_use]
    pub fn labels_changed(&self) -> bool {
        self.changed(|object| &object.labels)
    }

    /// Returns the approximate memory that this change keeps alive. Its new state is not counted,
    /// because that is either current or the old state of a later change.
    fn retained_bytes(&self) -> usize {
        const OVERHEAD: usize = 64;
        OVERHEAD + self.old.as_ref().map_or(0, |object| object.raw.len())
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

/// A member's in-memory cache of all API objects and their recent changes.
#[derive(Debug, Default)]
pub struct WatchCache {
    state: RwLock<State>,
    /// Publishes the revision of `state`.
    revision: tokio::sync::watch::Sender<Revision>,
    progress_request: Notify,
    store_space: Mutex<(u64, u64)>,
    typed_forms: RetentionBudget,
    pub(crate) memory: Arc<Memory>,
    is_overfull: AtomicBool,
    /// Used only by the thread that feeds the cache.
    unclaimed: Mutex<Unclaimed>,
}

/// A subscription to the changes of all resources.
#[derive(Debug)]
pub(crate) struct Subscription(Arc<Mutex<Backlog>>);

/// The changes since a [`Subscription`] was last read.
#[derive(Debug)]
pub(crate) struct Deltas {
    /// The changes, in order.
    pub(crate) changes: Vec<Arc<Change>>,
    /// The revision and catalog after the changes.
    pub(crate) revision: Revision,
    pub(crate) catalog: Arc<Catalog>,
}

/// Parses a store key into its resource and object key.
fn parse_key<'a>(catalog: &'a Catalog, key: &[u8]) -> Option<(&'a Resource, Key)> {
    let path = std::str::from_utf8(key).ok()?.strip_prefix(ROOT)?;
    let (resource, namespace, name) = catalog.parse_key(path)?;
    Some((resource, Key::new(namespace, name)))
}

impl WatchCache {
    pub(crate) fn new(memory: Arc<Memory>) -> Self {
        Self { typed_forms: RetentionBudget::new(Arc::clone(&memory)), memory, ..Self::default() }
    }

    /// Returns whether nothing has been listed yet.
    pub(crate) fn is_unloaded(&self) -> bool {
        self.state.read().listed_revision.is_none()
    }

    /// Returns whether the first list does not fit into memory.
    pub(crate) fn is_overfull(&self) -> bool {
        self.is_overfull.load(Relaxed)
    }

    /// Says what the API refuses for lack of memory, if anything.
    #[must_use]
    pub fn memory_shortage(&self) -> Option<&'static str> {
        match self.memory.level() {
            _ if self.is_overfull() => Some("the objects do not fit, so it serves only the store"),
            // One tenant can cause high pressure, and only it is then refused.
            Pressure::None | Pressure::High => self.memory.stoppage(),
            Pressure::Critical => self.memory.stoppage().or(Some("all tenants are refused")),
        }
    }

    /// Returns whether a thread of the control plane waits for memory. It may hold the cache's lock,
    /// and may never end.
    #[must_use]
    pub fn is_stalled(&self) -> bool {
        self.memory.is_stalled()
    }

    /// Returns whether to attempt the first list, of objects with `stored_bytes`.
    pub(crate) fn may_load(&self, stored_bytes: u64) -> bool {
        let fits = stored_bytes <= self.memory.limit_bytes() / 2;
        self.is_overfull.fetch_or(!fits, Relaxed);
        fits
    }

    /// Returns the memory that the current objects count as, and the part that `account` has.
    pub(crate) fn object_memory(&self, account: &usage::Account) -> (u64, u64) {
        let usage = &self.state.read().usage;
        (usage.memory, usage.get(account).memory)
    }

    /// Returns whether `new` would count as more than `old`, against the limit of its namespace or
    /// that of the member. A shorter text can, because labels take more than annotations.
    pub(crate) fn grows(&self, resource: &Resource, old: &Value, new: &Value) -> bool {
        let [(old_cost, old_memory), (cost, memory)] = [old, new].map(|object| {
            let kv = KeyValue { value: object.to_string().into(), ..KeyValue::default() };
            // The first clone of a `Bytes` can allocate, which would be measured.
            let object = self.decode(resource, &Key::new("", ""), &kv.clone(), Duration::ZERO);
            object.map_or((0, 0), |object| (object.cost, object.memory))
        });
        cost > old_cost || memory > old_memory
    }

    fn decode(
        &self,
        resource: &Resource,
        key: &Key,
        kv: &KeyValue,
        now: Duration,
    ) -> Option<Arc<Object>> {
        let resource = resource.detached();
        let (object, summary) =
            tripod_allocator::measure(|| Object::decode(resource, key, kv, now));
        let Some(mut object) = object else {
            let kind = &resource.kind;
            tracing::warn!(kind, name = %key, "ignoring stored value that is not a valid object");
            return None;
        };
        // The indexes have an entry for each label and owner, in the cache and for the controllers.
        let indexed = 3 * summary.net.max(0).unsigned_abs() as u64;
        object.memory = (kv.value.len() + size_of::<Object>()) as u64 + indexed;
        object.cost += indexed;
        object.budget = Some(self.typed_forms.clone());
        Some(Arc::new(object))
    }

    /// Applies a store event. `observed_at` is this member's monotonic time.
    pub fn apply(&self, watch_event: WatchEvent, observed_at: Duration) {
        match watch_event {
            WatchEvent::List { revision, kvs } => self.replace(revision, &kvs, observed_at),
            WatchEvent::Events(events) => self.apply_events(&events, observed_at),
            WatchEvent::Progress(revision) => {
                let mut state = self.state.write();
                state.revision = state.revision.max(revision);
            }
        }
        let is_short = self.memory.pressure() > Pressure::None;
        let revision = {
            let mut state = self.state.write();
            state.expire_history(observed_at);
            if is_short {
                state.shed(self.memory.heavy_bytes(), self.typed_forms.is_used());
            }
            state.revision
        };
        self.revision.send_replace(revision);
    }

    fn replace(&self, revision: Revision, kvs: &[KeyValue], observed_at: Duration) {
        let (catalog, mut unclaimed) = (catalog_of_listing(kvs), self.unclaimed.lock());
        *unclaimed = Unclaimed::default();
        let decode_pair = |kv: &KeyValue| {
            let Some((resource, key)) = parse_key(&catalog, &kv.key) else {
                unclaimed.record(EventKind::Put, kv);
                return None;
            };
            self.decode(resource, &key, kv, observed_at)
        };
        // Later lists must go through, because the controllers already act on the objects.
        let is_first = self.is_unloaded();
        let fits = |_: &&KeyValue| !is_first || self.memory.pressure() < Pressure::Critical;
        let mut count = 0;
        let listed = kvs.iter().take_while(fits).inspect(|_| count += 1);
        let objects: Vec<_> = listed.filter_map(decode_pair).collect();
        // The indexes are yet to be built.
        let bytes: u64 = objects.iter().map(|object| object.memory).sum();
        let is_too_large = is_first && bytes > self.memory.limit_bytes() / 2;
        self.is_overfull.store(count < kvs.len() || is_too_large, Relaxed);
        if self.is_overfull() {
            return;
        }
        let mut state = self.state.write();
        state.replace(revision, &objects);
        state.set_catalog(catalog);
    }

    fn apply_events(&self, mut events: &[Event], observed_at: Duration) {
        // A revision that changes a definition is a batch of its own.
        while let Some(found) = events.iter().find(|event| definition_name(&event.kv.key).is_some())
        {
            let revision = found.kv.mod_revision;
            let (before, rest) =
                events.split_at(events.partition_point(|event| event.kv.mod_revision < revision));
            let (batch, after) =
                rest.split_at(rest.partition_point(|event| event.kv.mod_revision == revision));
            self.apply_batch(before, observed_at);
            self.apply_batch(batch, observed_at);
            events = after;
        }
        self.apply_batch(events, observed_at);
    }

    /// Applies events, all of which are interpreted by the catalog that results from them.
    fn apply_batch(&self, events: &[Event], observed_at: Duration) {
        let Some(revision) = events.last().map(|event| event.kv.mod_revision) else { return };
        let (previous, mut unclaimed) = (self.catalog(), self.unclaimed.lock());
        let catalog = catalog_after(&previous, events);
        let mut claimed = Vec::new();
        if !Arc::ptr_eq(&previous, &catalog) {
            for removed in previous.stored().filter(|resource| catalog.get(resource.id).is_none()) {
                self.objects(removed, "").iter().for_each(|object| unclaimed.release(object));
            }
            for added in catalog.stored().filter(|resource| previous.get(resource.id).is_none()) {
                claimed.extend(unclaimed.claim(added));
            }
        }
        let claimed = claimed.iter().map(|kv| (EventKind::Put, kv, revision));
        let written = events.iter().map(|event| (event.kind, &event.kv, event.kv.mod_revision));
        let mut updates = Vec::with_capacity(events.len());
        for (kind, kv, revision) in claimed.chain(written) {
            let Some((resource, key)) = parse_key(&catalog, &kv.key) else {
                unclaimed.record(kind, kv);
                continue;
            };
            let new = match kind {
                EventKind::Put => self.decode(resource, &key, kv, observed_at),
                EventKind::Delete => None,
            };
            updates.push((revision, resource.id, key, new));
        }
        let mut state = self.state.write();
        for (revision, id, key, new) in updates {
            state.change(revision, id, &key, new);
        }
        state.revision = state.revision.max(revision);
        state.set_catalog(catalog);
    }

    /// Returns the resources that are served at the cache's revision.
    #[must_use]
    pub fn catalog(&self) -> Arc<Catalog> {
        Arc::clone(&self.state.read().catalog)
    }

    /// Returns the revision up to which the cache is complete.
    #[must_use]
    pub fn revision(&self) -> Revision {
        *self.revision.borrow()
    }

    /// Waits until the cache has reached `revision`.
    pub async fn wait_for_revision(&self, revision: Revision) {
        let mut receiver = self.revision.subscribe();
        if self.revision() < revision {
            self.request_progress();
        }
        // The channel cannot close, because `self` owns the sender.
        let _ = receiver.wait_for(|current| *current >= revision).await;
    }

    /// Asks to be advanced to the store's revision, which may belong to a write outside the API's
    /// keys and then produces no event.
    pub(crate) fn request_progress(&self) {
        self.progress_request.notify_one();
    }

    /// Waits until a reader needs a [`WatchEvent::Progress`]. For the thread that feeds the cache.
    pub async fn progress_requested(&self) {
        self.progress_request.notified().await;
    }

    /// Subscribes to the cache revision.
    pub(crate) fn revisions(&self) -> tokio::sync::watch::Receiver<Revision> {
        self.revision.subscribe()
    }

    /// Returns the revision of the last change to any of `resources`.
    #[must_use]
    pub fn latest_revision(&self, resources: &[&Resource]) -> Revision {
        let state = self.state.read();
        let collections =
            resources.iter().filter_map(|resource| state.collections.get(&resource.id));
        collections.map(|collection| collection.revision).max().unwrap_or(0)
    }

    /// Runs a query on the objects of a resource. An unknown resource gives the default result.
    fn query<T: Default>(&self, resource: &Resource, query: impl FnOnce(&Indexer) -> T) -> T {
        self.state.read().objects(resource.id).map(query).unwrap_or_default()
    }

    /// Returns the current state of an object.
    #[must_use]
    pub fn object(&self, resource: &Resource, namespace: &str, name: &str) -> Option<Arc<Object>> {
        let key = Key::new(namespace, name);
        self.query(resource, |objects| objects.get(&key).cloned())
    }

    /// Returns all objects of a resource in `namespace`, or in all namespaces if it is empty.
    #[must_use]
    pub fn objects(&self, resource: &Resource, namespace: &str) -> Vec<Arc<Object>> {
        self.query(resource, |objects| objects.in_namespace(namespace).cloned().collect())
    }

    /// Like [`WatchCache::objects`], but returns only those that match `selector`. Uses the label
    /// index if the selector has an equality or `In` term.
    #[must_use]
    pub fn matching(
        &self,
        resource: &Resource,
        namespace: &str,
        selector: &Selector,
    ) -> Vec<Arc<Object>> {
        let (_, mut objects) = self.candidates(resource, namespace, &Scope::All, selector);
        objects.retain(|object| selector.matches(|key| object.label(key)));
        objects
    }

    /// Returns the cache's revision and, in key order, a superset of the objects in `namespace` and
    /// `scope` that match `selector`, using the best index. The caller filters them outside the
    /// lock.
    pub(crate) fn candidates(
        &self,
        resource: &Resource,
        namespace: &str,
        scope: &Scope,
        selector: &Selector,
    ) -> (Revision, Vec<Arc<Object>>) {
        let state = self.state.read();
        let found = state.objects(resource.id).map(|objects| match scope {
            Scope::Node(node) if !node.is_empty() => {
                objects.with_term(Term::node(node), namespace).collect()
            }
            Scope::Name(name) if resource.is_namespaced != namespace.is_empty() => {
                objects.get(&Key::new(namespace, name)).into_iter().collect()
            }
            _ => objects.candidates(namespace, selector),
        });
        (state.revision, found.into_iter().flatten().cloned().collect())
    }

    /// Returns a [placeholder](crate::unreadable) that satisfies `is_wanted`.
    pub(crate) fn find_unreadable(
        &self,
        is_wanted: impl Fn(&Object) -> bool,
    ) -> Option<Arc<Object>> {
        self.state.read().unreadable.values().find(|object| is_wanted(object)).cloned()
    }

    /// Returns the pods bound to `node`, in key order.
    #[must_use]
    pub fn pods_on_node(&self, node: &str) -> Vec<Arc<Object>> {
        self.query(pods(), |pods| pods.with_term(Term::node(node), "").cloned().collect())
    }

    /// Returns each node with its number of pods that are neither terminating nor finished. Returns
    /// nothing if the cache stays locked, for which a thread of the store must not wait.
    pub(crate) fn try_nodes(&self) -> Option<Vec<(Arc<Object>, u32)>> {
        let state = self.state.try_read_for(Duration::from_secs(1))?;
        let count = |node: &Object| state.active_pods.get(&*node.key.name).copied().unwrap_or(0);
        let nodes = state.objects(crate::resources::nodes().id)?.in_namespace("");
        Some(nodes.map(|node| (Arc::clone(node), count(node))).collect())
    }

    /// Returns the number of objects of a resource.
    #[must_use]
    pub fn count(&self, resource: &Resource) -> usize {
        self.query(resource, Indexer::len)
    }

    /// Returns how much `account` stores and has recently written.
    pub(crate) fn usage(&self, account: &usage::Account) -> usage::AccountUsage {
        self.state.read().usage.get(account)
    }

    /// Records the size of the store, including history, and its quota. Both are in bytes.
    pub fn set_store_size(&self, used: u64, quota: u64) {
        *self.store_space.lock() = (used, quota.saturating_sub(used));
    }

    /// Returns the used and free bytes of the store. Both are zero if it has no quota.
    pub(crate) fn store_space(&self) -> (u64, u64) {
        *self.store_space.lock()
    }

    /// Returns a snapshot of all objects and a subscription to exactly the changes after it.
    pub(crate) fn subscribe(&self) -> (Snapshot, Subscription) {
        let backlog = Arc::default();
        let mut state = self.state.write();
        state.subscribers.push(Arc::downgrade(&backlog));
        let state = parking_lot::RwLockWriteGuard::downgrade(state);
        let (revision, catalog) = (state.revision, Arc::clone(&state.catalog));
        let collections = state.collections.iter();
        let collections = collections.map(|(id, found)| (*id, found.objects.clone())).collect();
        drop(state);
        (Snapshot::from_collections(revision, catalog, collections), Subscription(backlog))
    }

    /// Takes the unread changes. Returns `None` if the subscriber fell too far behind or the cache
    /// was relisted, so that it must subscribe again.
    pub(crate) fn deltas(&self, subscription: &Subscription) -> Option<Deltas> {
        let state = self.state.read();
        let mut backlog = subscription.0.lock();
        if backlog.is_lost {
            return None;
        }
        let changes = std::mem::take(&mut *backlog).changes;
        Some(Deltas { changes, revision: state.revision, catalog: Arc::clone(&state.catalog) })
    }
}
