//! Secondary indexes that controllers declare on a snapshot.

use std::{
    collections::{BTreeMap, HashMap},
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};

use tripod_kube_api::selector::{Operator, Requirement, Selector};

use crate::object::{
    Key, Object,
    typed::{GroupKind, Kind},
};

/// Maximum number of label values under which a selector is indexed. Each takes about a KiB.
const BUCKETS_MAX: usize = 16;

/// The definition of a secondary index. It is identified by its address, so declare it as a
/// `static`.
#[derive(Debug)]
pub struct Index {
    pub(super) name: &'static str,
    pub(super) kind: GroupKind,
    extractor: Extractor,
}

#[derive(Debug)]
enum Extractor {
    Values(fn(&Arc<Object>) -> Vec<String>),
    Selector(fn(&Arc<Object>) -> Option<Selector>),
}

impl Index {
    /// Indexes the objects of kind `K` under each of their `values`, which is called for every
    /// change of that kind. Query it with [`Snapshot::indexed`](super::snapshot::Snapshot::indexed).
    #[must_use]
    pub const fn new<K: Kind>(name: &'static str, values: fn(&Arc<Object>) -> Vec<String>) -> Self {
        Self { name, kind: GroupKind::of::<K>(), extractor: Extractor::Values(values) }
    }

    /// Indexes the objects of kind `K` by their label selector. Query it with
    /// [`Snapshot::selecting`](super::snapshot::Snapshot::selecting).
    #[must_use]
    pub const fn selector<K: Kind>(
        name: &'static str,
        selector: fn(&Arc<Object>) -> Option<Selector>,
    ) -> Self {
        Self { name, kind: GroupKind::of::<K>(), extractor: Extractor::Selector(selector) }
    }
}

/// What one object is indexed under.
#[derive(Debug, Default)]
struct Entry {
    values: Vec<String>,
    selector: Option<Selector>,
}

/// The contents of an [`Index`].
#[derive(Debug)]
pub(super) struct IndexData {
    pub(super) index: &'static Index,
    buckets: HashMap<String, BTreeMap<Key, Arc<Object>>>,
    entries: HashMap<Key, Entry>,
}

fn label_bucket(namespace: &str, key: &str, value: &str) -> String {
    format!("{namespace}/{key}={value}")
}

impl IndexData {
    pub(super) fn new(index: &'static Index) -> Self {
        Self { index, buckets: HashMap::new(), entries: HashMap::new() }
    }

    pub(super) fn insert(&mut self, object: &Arc<Object>) {
        self.remove(&object.key);
        let entry = catch_unwind(AssertUnwindSafe(|| self.entry(object))).unwrap_or_else(|_| {
            let (index, name) = (self.index.name, &object.key);
            tracing::error!(index, %name, "index function panicked; the object is not indexed");
            Entry::default()
        });
        for value in &entry.values {
            let bucket = self.buckets.entry(value.clone()).or_default();
            bucket.insert(object.key.clone(), Arc::clone(object));
        }
        if !entry.values.is_empty() {
            self.entries.insert(object.key.clone(), entry);
        }
    }

    pub(super) fn remove(&mut self, key: &Key) {
        for value in self.entries.remove(key).unwrap_or_default().values {
            if let Some(bucket) = self.buckets.get_mut(&value) {
                bucket.remove(key);
                if bucket.is_empty() {
                    self.buckets.remove(&value);
                }
            }
        }
    }

    fn entry(&self, object: &Arc<Object>) -> Entry {
        let selector = match self.index.extractor {
            Extractor::Values(values) => return Entry { values: values(object), selector: None },
            Extractor::Selector(selector) => selector(object),
        };
        let Some(selector) = selector else { return Entry::default() };
        // Any one `In` requirement suffices to find the selector. Use the least crowded, so that a
        // label that all selectors share does not turn lookups into scans.
        let namespace = &object.key.namespace;
        let buckets = |required: &Requirement| -> Vec<String> {
            let values = required.values.iter();
            values.map(|value| label_bucket(namespace, &required.key, value)).collect()
        };
        let choices = selector.0.iter().filter(|required| {
            required.operator == Operator::In && required.values.len() <= BUCKETS_MAX
        });
        let values = choices
            .map(buckets)
            .min_by_key(|values| values.iter().map(|value| self.count(value)).sum::<usize>())
            .unwrap_or_else(|| vec![namespace.to_string()]);
        Entry { values, selector: Some(selector) }
    }

    pub(super) fn count(&self, value: &str) -> usize {
        self.buckets.get(value).map_or(0, BTreeMap::len)
    }

    pub(super) fn get<'a>(
        &'a self,
        value: &str,
    ) -> impl Iterator<Item = &'a Arc<Object>> + use<'a> {
        self.buckets.get(value).into_iter().flat_map(BTreeMap::values)
    }

    /// Returns the objects whose selector may match the labels of `target`.
    pub(super) fn candidates(&self, target: &Object) -> Vec<&Arc<Object>> {
        if self.buckets.is_empty() {
            return Vec::new();
        }
        let namespace = &target.key.namespace;
        let by_label =
            |(key, value): &(Box<str>, Box<str>)| self.get(&label_bucket(namespace, key, value));
        target.labels.iter().flat_map(by_label).chain(self.get(namespace)).collect()
    }

    /// Returns whether the selector of the object at `key` matches the labels of `target`.
    pub(super) fn selects(&self, key: &Key, target: &Object) -> bool {
        let selector = self.entries.get(key).and_then(|entry| entry.selector.as_ref());
        selector.is_some_and(|selector| selector.matches(|key| target.label(key)))
    }
}
