//! All objects as the controllers see them: one consistent state, with the ways between objects that they follow.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use tripod_kube_api::kinds::{RESOURCES, Resource};
use tripod_storage::Revision;

use crate::{
    cache::{Change, place_of},
    object::{Key, Object},
    resources,
};

/// Where an object is: the place of its kind, and its key.
type Place = (usize, Key);

/// See the module.
#[derive(Debug, Default)]
pub struct World {
    revision: Revision,
    kinds: Vec<BTreeMap<Key, Arc<Object>>>,
    by_uid: HashMap<Box<str>, Place>,
    /// Objects by the uid of each of their owners.
    by_owner: HashMap<Box<str>, BTreeSet<Place>>,
    /// Pods by the node they are bound to.
    by_node: HashMap<Box<str>, BTreeSet<Key>>,
    /// Pods that nobody controls.
    alone: BTreeSet<Key>,
}

impl World {
    /// The state at a revision.
    #[must_use]
    pub fn new(revision: Revision, objects: Vec<Arc<Object>>) -> Self {
        let mut world = Self {
            revision,
            kinds: RESOURCES.iter().map(|_| BTreeMap::new()).collect(),
            ..Self::default()
        };
        for object in objects {
            world.add(object);
        }
        world
    }

    /// Everything up to this revision is in it.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Takes in a change.
    pub fn apply(&mut self, change: &Change) {
        self.revision = self.revision.max(change.revision);
        if let Some(before) = &change.before {
            self.remove(before);
        }
        if let Some(now) = &change.now {
            self.add(Arc::clone(now));
        }
    }

    /// It has seen everything up to here, though nothing changed.
    pub(crate) fn reached(&mut self, revision: Revision) {
        self.revision = self.revision.max(revision);
    }

    fn add(&mut self, object: Arc<Object>) {
        let place = place_of(object.resource);
        self.by_uid.insert(object.uid.clone(), (place, object.key.clone()));
        for owner in &object.owners {
            self.by_owner.entry(owner.uid.clone()).or_default().insert((place, object.key.clone()));
        }
        if object.pod.is_some() && object.controller().is_none() {
            self.alone.insert(object.key.clone());
        }
        if let Some(pod) = &object.pod
            && !pod.node.is_empty()
        {
            self.by_node.entry(pod.node.clone()).or_default().insert(object.key.clone());
        }
        self.kinds[place].insert(object.key.clone(), object);
    }

    fn remove(&mut self, object: &Object) {
        let place = place_of(object.resource);
        self.kinds[place].remove(&object.key);
        self.by_uid.remove(&object.uid);
        for owner in &object.owners {
            if let Some(owned) = self.by_owner.get_mut(&owner.uid) {
                owned.remove(&(place, object.key.clone()));
                if owned.is_empty() {
                    self.by_owner.remove(&owner.uid);
                }
            }
        }
        if object.pod.is_some() {
            self.alone.remove(&object.key);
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

    /// One object.
    #[must_use]
    pub fn get(&self, resource: &Resource, key: &Key) -> Option<&Arc<Object>> {
        self.kinds.get(place_of(resource))?.get(key)
    }

    /// All objects of all kinds.
    pub fn everything(&self) -> impl Iterator<Item = &Arc<Object>> {
        self.kinds.iter().flat_map(BTreeMap::values)
    }

    /// All objects of a kind.
    pub fn all(&self, resource: &Resource) -> impl Iterator<Item = &Arc<Object>> {
        self.kinds.get(place_of(resource)).into_iter().flat_map(BTreeMap::values)
    }

    /// Those of one namespace.
    pub fn of_namespace<'a>(
        &'a self,
        resource: &Resource,
        namespace: &'a str,
    ) -> impl Iterator<Item = &'a Arc<Object>> + use<'a> {
        let from =
            self.kinds.get(place_of(resource)).map(|kind| kind.range(Key::new(namespace, "")..));
        let same = move |(key, _): &(&Key, _)| &*key.namespace == namespace;
        from.into_iter().flatten().take_while(same).map(|(_, object)| object)
    }

    /// The object with a uid.
    #[must_use]
    pub fn of_uid(&self, uid: &str) -> Option<&Arc<Object>> {
        let (place, key) = self.by_uid.get(uid)?;
        self.kinds[*place].get(key)
    }

    /// Objects of any kind that name an owner.
    pub fn owned_by<'a>(&'a self, uid: &str) -> impl Iterator<Item = &'a Arc<Object>> + use<'a> {
        let places = self.by_owner.get(uid).into_iter().flatten();
        places.filter_map(|(place, key)| self.kinds[*place].get(key))
    }

    /// Objects of a kind that an owner controls.
    pub fn controlled_by<'a>(
        &'a self,
        resource: &Resource,
        uid: &'a str,
    ) -> impl Iterator<Item = &'a Arc<Object>> + use<'a> {
        let place = place_of(resource);
        let is_it = move |object: &&Arc<Object>| {
            place_of(object.resource) == place
                && object.controller().is_some_and(|owner| &*owner.uid == uid)
        };
        self.owned_by(uid).filter(is_it)
    }

    /// Pods of a namespace that nobody controls.
    pub fn pods_alone<'a>(
        &'a self,
        namespace: &'a str,
    ) -> impl Iterator<Item = &'a Arc<Object>> + use<'a> {
        let pods = &self.kinds[place_of(resources::pods())];
        let from = self.alone.range(Key::new(namespace, "")..);
        from.take_while(move |key| &*key.namespace == namespace).filter_map(|key| pods.get(key))
    }

    /// Pods bound to a node.
    pub fn pods_on<'a>(&'a self, node: &str) -> impl Iterator<Item = &'a Arc<Object>> + use<'a> {
        let pods = &self.kinds[place_of(resources::pods())];
        self.by_node.get(node).into_iter().flatten().filter_map(|key| pods.get(key))
    }
}
