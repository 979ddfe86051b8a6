//! The objects of one resource, indexed by key, label and node.
//!
//! Index entries refer to slots, so an update that keeps an object's labels and node touches no
//! index.

use std::{
    collections::BTreeMap,
    hash::{BuildHasher as _, RandomState},
    sync::{Arc, LazyLock},
};

use tripod_kube_api::selector::{Operator, Requirement, Selector};

use crate::object::{Key, Object};

/// The hash of an indexed property. The hash is keyed, so that users cannot construct collisions;
/// no result or order depends on its value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Term(u64);

impl Term {
    fn new(class: u8, key: &str, value: &str) -> Self {
        static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);
        Self(HASHER.hash_one((class, key, value)))
    }

    fn label(key: &str, value: &str) -> Self {
        Self::new(0, key, value)
    }

    /// Pods bound to `node`.
    pub(super) fn node(node: &str) -> Self {
        Self::new(1, node, "")
    }

    /// Objects without a controller.
    pub(super) fn orphan() -> Self {
        Self::new(2, "", "")
    }

    /// Dependents of the object with `uid`.
    pub(super) fn owner(uid: &str) -> Self {
        Self::new(3, uid, "")
    }
}

fn terms(object: &Object) -> impl Iterator<Item = Term> {
    let node = &object.pod().node;
    let labels = object.labels.iter().map(|(key, value)| Term::label(key, value));
    labels
        .chain((!node.is_empty()).then(|| Term::node(node)))
        .chain(object.controller().is_none().then(Term::orphan))
}

fn has_same_terms(old: &Object, new: &Object) -> bool {
    old.labels == new.labels
        && old.pod().node == new.pod().node
        && old.controller().is_some() == new.controller().is_some()
}

/// An indexed set of objects. A `namespace` argument that is empty selects all namespaces.
#[derive(Clone, Debug, Default)]
pub(super) struct Indexer {
    slots: Vec<Option<Arc<Object>>>,
    free_slots: Vec<usize>,
    by_key: BTreeMap<Key, usize>,
    by_term: BTreeMap<(Term, Key), usize>,
}

impl Indexer {
    /// Stores an object. Returns its slot and the version that it replaces.
    pub(super) fn insert(&mut self, object: &Arc<Object>) -> (usize, Option<Arc<Object>>) {
        let slot = *self.by_key.entry(object.key.clone()).or_insert_with(|| {
            self.free_slots.pop().unwrap_or_else(|| {
                self.slots.push(None);
                self.slots.len() - 1
            })
        });
        let old = self.slots[slot].replace(Arc::clone(object));
        if !old.as_ref().is_some_and(|old| has_same_terms(old, object)) {
            if let Some(old) = &old {
                self.remove_terms(old);
            }
            self.by_term.extend(terms(object).map(|term| ((term, object.key.clone()), slot)));
        }
        (slot, old)
    }

    pub(super) fn remove(&mut self, key: &Key) -> Option<Arc<Object>> {
        let slot = self.by_key.remove(key)?;
        self.free_slots.push(slot);
        let old = self.slots[slot].take()?;
        self.remove_terms(&old);
        Some(old)
    }

    fn remove_terms(&mut self, object: &Object) {
        for term in terms(object) {
            self.by_term.remove(&(term, object.key.clone()));
        }
    }

    pub(super) fn len(&self) -> usize {
        self.by_key.len()
    }

    pub(super) fn slot(&self, slot: usize) -> Option<&Arc<Object>> {
        self.slots.get(slot)?.as_ref()
    }

    /// Returns all objects with their slots, in no particular order.
    pub(super) fn slots(&self) -> impl Iterator<Item = (usize, &Arc<Object>)> {
        self.slots.iter().enumerate().filter_map(|(slot, object)| Some((slot, object.as_ref()?)))
    }

    pub(super) fn get(&self, key: &Key) -> Option<&Arc<Object>> {
        self.slot(*self.by_key.get(key)?)
    }

    /// Returns the objects in `namespace`, in key order.
    pub(super) fn in_namespace<'a>(
        &'a self,
        namespace: &str,
    ) -> impl Iterator<Item = &'a Arc<Object>> + use<'a> {
        let start = Key::new(namespace, "");
        self.by_key
            .range(start.clone()..)
            .take_while(move |(key, _)| is_within(&start, key))
            .filter_map(|(_, slot)| self.slot(*slot))
    }

    /// Returns the objects in `namespace` that have `term`, in key order.
    pub(super) fn with_term<'a>(
        &'a self,
        term: Term,
        namespace: &str,
    ) -> impl Iterator<Item = &'a Arc<Object>> + use<'a> {
        let start = Key::new(namespace, "");
        self.by_term
            .range((term, start.clone())..)
            .take_while(move |((found, key), _)| *found == term && is_within(&start, key))
            .filter_map(|(_, slot)| self.slot(*slot))
    }

    /// Returns a superset of the objects in `namespace` that match `selector`, in key order: those
    /// that satisfy its most selective `In` requirement, or else the whole namespace.
    pub(super) fn candidates(&self, namespace: &str, selector: &Selector) -> Vec<&Arc<Object>> {
        let indexed = || selector.0.iter().filter(|required| required.operator == Operator::In);
        // Advance all requirements in lockstep, so that the cost depends only on the smallest set.
        let mut cursors: Vec<_> =
            indexed().map(|required| self.satisfying(required, namespace)).collect();
        if cursors.is_empty() {
            return self.in_namespace(namespace).collect();
        }
        let mut smallest = (cursors.len() == 1).then_some(0);
        while smallest.is_none() {
            smallest = cursors.iter_mut().position(|cursor| cursor.next().is_none());
        }
        let required = smallest.and_then(|position| indexed().nth(position));
        let mut found: Vec<_> = required
            .into_iter()
            .flat_map(|required| self.satisfying(required, namespace))
            .collect();
        if required.is_some_and(|required| required.values.len() > 1) {
            found.sort_by(|a, b| a.key.cmp(&b.key));
        }
        found
    }

    fn satisfying<'a, 'b>(
        &'a self,
        required: &'b Requirement,
        namespace: &'b str,
    ) -> impl Iterator<Item = &'a Arc<Object>> + use<'a, 'b> {
        let terms = required.values.iter().map(|value| Term::label(&required.key, value));
        terms.flat_map(move |term| self.with_term(term, namespace))
    }
}

fn is_within(start: &Key, key: &Key) -> bool {
    start.namespace.is_empty() || start.namespace == key.namespace
}
