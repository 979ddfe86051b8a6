//! The controllers' view of the cluster: a consistent snapshot of all objects, with secondary
//! indexes.
//!
//! Unless stated otherwise, a query returns objects in key order, and its cost depends on the size
//! of its result and only logarithmically on the size of the cluster.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use tripod_kube_api::{
    catalog::Catalog,
    kinds::{Resource, ResourceId},
    selector::Selector,
};
use tripod_storage::Revision;

use super::{
    Change,
    index::{Index, IndexData},
    indexer::{Indexer, Term},
};
use crate::{
    object::{Key, Object},
    resources::{custom_resource_definitions, pods},
};

/// All objects at one revision, indexed by UID, owner, label and node.
#[derive(Debug)]
pub struct Snapshot {
    revision: Revision,
    catalog: Arc<Catalog>,
    /// The custom resources whose last removed object was deleted rather than hidden, by group and
    /// kind.
    custom_resources: BTreeMap<(String, String), Resource>,
    collections: BTreeMap<ResourceId, Indexer>,
    /// Resource and slot by UID.
    by_uid: HashMap<Box<str>, (ResourceId, usize)>,
    /// Resource and slot of dependents, by owner.
    by_owner: BTreeMap<(Term, Option<ResourceId>, Key), (ResourceId, usize)>,
    indexes: Vec<IndexData>,
    reads: AtomicU64,
}

impl Default for Snapshot {
    fn default() -> Self {
        Self::from_collections(0, Catalog::builtin(), BTreeMap::new())
    }
}

impl Snapshot {
    /// Creates a snapshot of `objects` at `revision`, with the built-in catalog.
    #[must_use]
    pub fn new(revision: Revision, objects: Vec<Arc<Object>>) -> Self {
        let mut snapshot = Self::default();
        for object in objects {
            snapshot.insert(&object);
        }
        snapshot.advance_to(revision);
        snapshot
    }

    pub(super) fn from_collections(
        revision: Revision,
        catalog: Arc<Catalog>,
        collections: BTreeMap<ResourceId, Indexer>,
    ) -> Self {
        let mut snapshot = Self {
            revision,
            catalog,
            custom_resources: BTreeMap::new(),
            collections: BTreeMap::new(),
            by_uid: HashMap::new(),
            by_owner: BTreeMap::new(),
            indexes: Vec::new(),
            reads: AtomicU64::new(0),
        };
        for (slot, object) in collections.values().flat_map(Indexer::slots) {
            snapshot.link(object, slot);
        }
        snapshot.collections = collections;
        snapshot
    }

    /// Returns the revision up to which the snapshot is complete.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns the resources that are served at the snapshot's revision.
    #[must_use]
    pub fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    /// Returns the resource of a kind that is served, or whose objects this snapshot saw being
    /// deleted, without exception, before their CustomResourceDefinition was.
    pub(crate) fn known_resource(&self, group: &str, kind: &str) -> Option<&Resource> {
        let removed = || self.custom_resources.get(&(group.to_owned(), kind.to_owned()));
        self.catalog.find_group_kind(group, kind).or_else(removed)
    }

    /// Replaces the catalog.
    pub fn set_catalog(&mut self, catalog: Arc<Catalog>) {
        if !Arc::ptr_eq(&self.catalog, &catalog) {
            self.collections.retain(|_, collection| collection.len() > 0);
            self.catalog = catalog;
        }
    }

    /// Builds `index` and maintains it from now on. The manager does this for every index in a
    /// controller's watches.
    pub fn add_index(&mut self, index: &'static Index) {
        if self.indexes.iter().any(|data| std::ptr::eq(data.index, index)) {
            return;
        }
        let mut data = IndexData::new(index);
        let resource = self.catalog.find_group_kind(index.kind.group, index.kind.kind);
        for object in resource.into_iter().flat_map(|resource| self.all(resource)) {
            data.insert(object);
        }
        self.indexes.push(data);
    }

    /// Applies a change.
    pub fn apply(&mut self, change: &Change) {
        self.advance_to(change.revision);
        match &change.new {
            Some(new) => self.insert(new),
            None => self.remove(change.object(), change.revision),
        }
    }

    /// Advances the revision without changing any object.
    pub(crate) fn advance_to(&mut self, revision: Revision) {
        self.revision = self.revision.max(revision);
    }

    fn insert(&mut self, object: &Arc<Object>) {
        let (slot, old) = self.collections.entry(object.resource.id).or_default().insert(object);
        if !old.as_ref().is_some_and(|old| old.uid == object.uid && old.owners == object.owners) {
            if let Some(old) = &old {
                self.unlink(old);
            }
            self.link(object, slot);
        }
        for data in &mut self.indexes {
            if data.index.kind.matches(&object.resource) {
                data.insert(object);
            }
        }
    }

    fn remove(&mut self, object: &Object, revision: Revision) {
        let collection = self.collections.get_mut(&object.resource.id);
        let Some(old) = collection.and_then(|collection| collection.remove(&object.key)) else {
            return;
        };
        self.unlink(&old);
        let resource = &object.resource;
        if resource.is_custom() {
            let name = (resource.group.clone(), resource.kind.clone());
            // Objects that go at the revision which removes or unpublishes their definition are
            // only hidden. They are still stored, and still own their dependents.
            let key = Key::new("", &resource.qualified_name());
            let definition = self.get(custom_resource_definitions(), &key);
            if definition.is_some_and(|definition| definition.revision < revision) {
                self.custom_resources.insert(name, resource.clone());
            } else {
                self.custom_resources.remove(&name);
            }
        }
        for data in &mut self.indexes {
            if data.index.kind.matches(&object.resource) {
                data.remove(&object.key);
            }
        }
    }

    fn link(&mut self, object: &Object, slot: usize) {
        let id = object.resource.id;
        self.by_uid.insert(object.uid.clone(), (id, slot));
        for owner in &object.owners {
            let entry = (Term::owner(&owner.uid), Some(id), object.key.clone());
            self.by_owner.insert(entry, (id, slot));
        }
    }

    fn unlink(&mut self, object: &Object) {
        self.by_uid.remove(&object.uid);
        for owner in &object.owners {
            let id = Some(object.resource.id);
            self.by_owner.remove(&(Term::owner(&owner.uid), id, object.key.clone()));
        }
    }

    /// Returns the number of objects that queries have visited. Tests use it to check that the
    /// work per change does not grow with the cluster.
    #[must_use]
    pub fn reads(&self) -> u64 {
        self.reads.load(Ordering::Relaxed)
    }

    fn count_read(&self) {
        // Not an atomic increment, which would be slower. The count is only a statistic.
        self.reads.store(self.reads() + 1, Ordering::Relaxed);
    }

    /// Flattens the result of a query on an optional collection, and counts the objects read.
    fn visit<'a, I: IntoIterator<Item = &'a Arc<Object>>>(
        &'a self,
        objects: Option<I>,
    ) -> impl Iterator<Item = &'a Arc<Object>> + use<'a, I> {
        objects.into_iter().flatten().inspect(|_| self.count_read())
    }

    fn collection(&self, resource: &Resource) -> Option<&Indexer> {
        self.collections.get(&resource.id)
    }

    /// Returns an object by key.
    #[must_use]
    pub fn get(&self, resource: &Resource, key: &Key) -> Option<&Arc<Object>> {
        self.count_read();
        self.collection(resource)?.get(key)
    }

    /// Returns an object by UID.
    #[must_use]
    pub fn get_by_uid(&self, uid: &str) -> Option<&Arc<Object>> {
        self.count_read();
        let (id, slot) = self.by_uid.get(uid)?;
        self.collections.get(id)?.slot(*slot)
    }

    /// Returns the number of objects of a resource.
    #[must_use]
    pub fn count(&self, resource: &Resource) -> usize {
        self.collection(resource).map_or(0, Indexer::len)
    }

    /// Returns all objects of a resource.
    pub fn all<'a>(
        &'a self,
        resource: &Resource,
    ) -> impl Iterator<Item = &'a Arc<Object>> + use<'a> {
        self.visit(self.collection(resource).map(|objects| objects.in_namespace("")))
    }

    /// Returns the objects of a resource in `namespace`, which is empty for cluster-scoped objects.
    pub fn in_namespace<'a>(
        &'a self,
        resource: &Resource,
        namespace: &str,
    ) -> impl Iterator<Item = &'a Arc<Object>> + use<'a> {
        let collection =
            self.collection(resource).filter(|_| resource.is_namespaced != namespace.is_empty());
        self.visit(collection.map(|objects| objects.in_namespace(namespace)))
    }

    /// Returns the objects of a resource that match `selector`, in `namespace` or, if that is
    /// empty, in all namespaces. Scans them only if the selector has no equality or `In` term.
    pub fn matching<'a>(
        &'a self,
        resource: &Resource,
        namespace: &str,
        selector: &Selector,
    ) -> impl Iterator<Item = &'a Arc<Object>> + use<'a> {
        let candidates =
            self.collection(resource).map(|objects| objects.candidates(namespace, selector));
        let matches = |object: &&Arc<Object>| selector.matches(|key| object.label(key));
        self.visit(candidates).filter(matches).collect::<Vec<_>>().into_iter()
    }

    /// Returns the dependents of `uid`, either of one resource or of all.
    fn dependents<'a>(
        &'a self,
        uid: &str,
        only: Option<ResourceId>,
    ) -> impl Iterator<Item = &'a Arc<Object>> + use<'a> {
        let term = Term::owner(uid);
        let range = self.by_owner.range((term, only, Key::new("", ""))..);
        let entries = range.take_while(move |((found, id, _), _)| {
            *found == term && (only.is_none() || *id == only)
        });
        self.visit(Some(
            entries.filter_map(|(_, (id, slot))| self.collections.get(id)?.slot(*slot)),
        ))
    }

    /// Returns all objects with an owner reference to `uid`, grouped by resource.
    pub fn owned_by<'a>(&'a self, uid: &str) -> impl Iterator<Item = &'a Arc<Object>> + use<'a> {
        self.dependents(uid, None)
    }

    /// Returns the objects of a resource whose controller is `uid`.
    pub fn controlled_by<'a>(
        &'a self,
        resource: &Resource,
        uid: &str,
    ) -> impl Iterator<Item = &'a Arc<Object>> + use<'a> {
        let owner_uid = Box::<str>::from(uid);
        self.dependents(uid, Some(resource.id))
            .filter(move |object| object.controller().is_some_and(|owner| owner.uid == owner_uid))
    }

    /// Returns the objects of a resource in `namespace` that have no controller.
    pub fn orphans<'a>(
        &'a self,
        resource: &Resource,
        namespace: &str,
    ) -> impl Iterator<Item = &'a Arc<Object>> + use<'a> {
        let collection = self.collection(resource);
        self.visit(collection.map(|objects| objects.with_term(Term::orphan(), namespace)))
    }

    /// Returns the pods bound to `node`.
    pub fn pods_on<'a>(&'a self, node: &str) -> impl Iterator<Item = &'a Arc<Object>> + use<'a> {
        self.visit(self.collection(pods()).map(|pods| pods.with_term(Term::node(node), "")))
    }

    fn index_data(&self, index: &Index) -> &IndexData {
        let found = self.indexes.iter().find(|data| std::ptr::eq(data.index, index));
        found.unwrap_or_else(|| panic!("index {:?} is not declared in Watches", index.name))
    }

    /// Returns the objects that `index` lists under `value`.
    ///
    /// # Panics
    /// Panics if no controller declared the index.
    pub fn indexed<'a>(
        &'a self,
        index: &Index,
        value: &str,
    ) -> impl Iterator<Item = &'a Arc<Object>> + use<'a> {
        self.visit(Some(self.index_data(index).get(value)))
    }

    /// Returns the number of objects that `index` lists under `value`, in constant time.
    ///
    /// # Panics
    /// Panics if no controller declared the index.
    #[must_use]
    pub fn indexed_count(&self, index: &Index, value: &str) -> usize {
        self.index_data(index).count(value)
    }

    /// Returns the objects in the namespace of `target` whose selector matches its labels. `index`
    /// comes from [`Index::selector`].
    ///
    /// # Panics
    /// Panics if no controller declared the index.
    #[must_use]
    pub fn selecting(&self, index: &Index, target: &Object) -> Vec<&Arc<Object>> {
        let data = self.index_data(index);
        let candidates = self.visit(Some(data.candidates(target)));
        let mut found: Vec<_> =
            candidates.filter(|object| data.selects(&object.key, target)).collect();
        found.sort_by(|a, b| a.key.cmp(&b.key));
        found
    }
}
