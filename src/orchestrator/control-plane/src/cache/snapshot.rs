//! The controllers' view of the cluster: a consistent snapshot of all objects, with secondary
//! indexes.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use tripod_kube_api::{
    catalog::Catalog,
    kinds::{self, Resource},
};
use tripod_storage::Revision;

use crate::{
    cache::{Change, resource_index},
    object::{Key, Object},
    resources,
};

/// The resource index and key of an object.
type Location = (usize, Key);

/// All objects at one revision, indexed by UID, owner and node.
#[derive(Debug, Default)]
pub struct Snapshot {
    catalog: Arc<Catalog>,
    revision: Revision,
    kinds: Vec<BTreeMap<Key, Arc<Object>>>,
    by_uid: HashMap<Box<str>, Location>,
    /// Objects by owner UID.
    by_owner: HashMap<Box<str>, BTreeSet<Location>>,
    /// Pods by the node they are bound to.
    by_node: HashMap<Box<str>, BTreeSet<Key>>,
    /// Pods without a controller.
    orphans: BTreeSet<Key>,
}

impl Snapshot {
    /// Creates a snapshot of `objects` at `revision`.
    #[must_use]
    pub fn new(revision: Revision, objects: Vec<Arc<Object>>) -> Self {
        let mut snapshot = Self {
            revision,
            kinds: kinds::builtin().iter().map(|_| BTreeMap::new()).collect(),
            ..Self::default()
        };
        for object in objects {
            snapshot.add(object);
        }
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

    /// Applies a change.
    pub fn apply(&mut self, change: &Change) {
        self.revision = self.revision.max(change.revision);
        if let Some(old) = &change.old {
            self.remove(old);
        }
        if let Some(new) = &change.new {
            self.add(Arc::clone(new));
        }
    }

    /// Advances the revision without changing any object.
    pub(crate) fn advance_to(&mut self, revision: Revision) {
        self.revision = self.revision.max(revision);
    }

    fn add(&mut self, object: Arc<Object>) {
        let index = resource_index(&object.resource);
        self.by_uid.insert(object.uid.clone(), (index, object.key.clone()));
        for owner in &object.owners {
            self.by_owner.entry(owner.uid.clone()).or_default().insert((index, object.key.clone()));
        }
        if object.pod.is_some() && object.controller().is_none() {
            self.orphans.insert(object.key.clone());
        }
        if let Some(pod) = &object.pod
            && !pod.node.is_empty()
        {
            self.by_node.entry(pod.node.clone()).or_default().insert(object.key.clone());
        }
        self.kinds[index].insert(object.key.clone(), object);
    }

    fn remove(&mut self, object: &Object) {
        let index = resource_index(&object.resource);
        self.kinds[index].remove(&object.key);
        self.by_uid.remove(&object.uid);
        for owner in &object.owners {
            if let Some(owned) = self.by_owner.get_mut(&owner.uid) {
                owned.remove(&(index, object.key.clone()));
                if owned.is_empty() {
                    self.by_owner.remove(&owner.uid);
                }
            }
        }
        if object.pod.is_some() {
            self.orphans.remove(&object.key);
        }
        if let Some(pod) = &object.pod
            && let Some(pods) = self.by_node.get_mut(&pod.node)
        {
            pods.remove(&object.key);
            if pods.is_empty() {
                self.by_node.remove(&pod.node);
            }
        }
    }

    /// Returns an object by key.
    #[must_use]
    pub fn get(&self, resource: &Resource, key: &Key) -> Option<&Arc<Object>> {
        self.kinds.get(resource_index(resource))?.get(key)
    }

    /// Returns the objects of all resources.
    pub fn all_objects(&self) -> impl Iterator<Item = &Arc<Object>> {
        self.kinds.iter().flat_map(BTreeMap::values)
    }

    /// Returns all objects of a resource.
    pub fn all(&self, resource: &Resource) -> impl Iterator<Item = &Arc<Object>> {
        self.kinds.get(resource_index(resource)).into_iter().flat_map(BTreeMap::values)
    }

    /// Returns the objects of a resource in `namespace`.
    pub fn in_namespace<'a>(
        &'a self,
        resource: &Resource,
        namespace: &'a str,
    ) -> impl Iterator<Item = &'a Arc<Object>> + use<'a> {
        let range = self
            .kinds
            .get(resource_index(resource))
            .map(|kind| kind.range(Key::new(namespace, "")..));
        let in_namespace = move |(key, _): &(&Key, _)| &*key.namespace == namespace;
        range.into_iter().flatten().take_while(in_namespace).map(|(_, object)| object)
    }

    /// Returns an object by UID.
    #[must_use]
    pub fn get_by_uid(&self, uid: &str) -> Option<&Arc<Object>> {
        let (index, key) = self.by_uid.get(uid)?;
        self.kinds[*index].get(key)
    }

    /// Returns all objects with an owner reference to `uid`.
    pub fn owned_by<'a>(&'a self, uid: &str) -> impl Iterator<Item = &'a Arc<Object>> + use<'a> {
        let locations = self.by_owner.get(uid).into_iter().flatten();
        locations.filter_map(|(index, key)| self.kinds[*index].get(key))
    }

    /// Returns the objects of a resource whose controller is `uid`.
    pub fn controlled_by<'a>(
        &'a self,
        resource: &Resource,
        uid: &'a str,
    ) -> impl Iterator<Item = &'a Arc<Object>> + use<'a> {
        let index = resource_index(resource);
        let is_controlled = move |object: &&Arc<Object>| {
            resource_index(&object.resource) == index
                && object.controller().is_some_and(|owner| &*owner.uid == uid)
        };
        self.owned_by(uid).filter(is_controlled)
    }

    /// Returns the pods in `namespace` that have no controller.
    pub fn orphan_pods<'a>(
        &'a self,
        namespace: &'a str,
    ) -> impl Iterator<Item = &'a Arc<Object>> + use<'a> {
        let pods = &self.kinds[resource_index(resources::pods())];
        let range = self.orphans.range(Key::new(namespace, "")..);
        range.take_while(move |key| &*key.namespace == namespace).filter_map(|key| pods.get(key))
    }

    /// Returns the pods bound to `node`.
    pub fn pods_on<'a>(&'a self, node: &str) -> impl Iterator<Item = &'a Arc<Object>> + use<'a> {
        let pods = &self.kinds[resource_index(resources::pods())];
        self.by_node.get(node).into_iter().flatten().filter_map(|key| pods.get(key))
    }
}
