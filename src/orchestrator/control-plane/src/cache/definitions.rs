//! Derives the catalog from the stored CustomResourceDefinitions.
//!
//! The store can hold custom objects whose definition is missing: while a backup is restored key
//! by key, or after the definition's finalizer was removed by hand. As in Kubernetes, they are
//! served again once the definition is. The cache keeps them undecoded until then, so that it
//! always agrees with the store.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use tripod_kube_api::{catalog::Catalog, kinds::Resource};
use tripod_storage::{
    KeyValue,
    command::{Event, EventKind},
};

use crate::{
    object::Object,
    resources::custom_resource_definitions,
    store::{ROOT, key_prefix, object_key},
};

/// Returns the name of the CustomResourceDefinition that a store key holds, if it holds one.
pub(super) fn definition_name(key: &[u8]) -> Option<&str> {
    let prefix = custom_resource_definitions().key_prefix.as_bytes();
    let name = key.strip_prefix(ROOT.as_bytes())?.strip_prefix(prefix)?.strip_prefix(b"/")?;
    std::str::from_utf8(name).ok()
}

fn insert(catalog: &mut Arc<Catalog>, name: &str, kv: &KeyValue) {
    let inserted =
        Arc::make_mut(catalog).insert_definition(name, kv.value.clone(), kv.mod_revision);
    if let Err(error) = inserted {
        tracing::warn!(name, %error, "ignoring malformed CustomResourceDefinition");
    }
}

/// Builds the catalog of a full listing, in which definitions may follow their objects.
pub(super) fn catalog_of_listing(kvs: &[KeyValue]) -> Arc<Catalog> {
    let mut catalog = Catalog::builtin();
    for kv in kvs {
        if let Some(name) = definition_name(&kv.key) {
            insert(&mut catalog, name, kv);
        }
    }
    catalog
}

/// Returns the catalog after `events`. It is the same `Arc` if they change no definition.
pub(super) fn catalog_after(catalog: &Arc<Catalog>, events: &[Event]) -> Arc<Catalog> {
    let mut catalog = Arc::clone(catalog);
    for Event { kind, kv, .. } in events {
        match (definition_name(&kv.key), kind) {
            (Some(name), EventKind::Put) => insert(&mut catalog, name, kv),
            (Some(name), EventKind::Delete) => {
                drop(Arc::make_mut(&mut catalog).remove_definition(name))
            }
            (None, _) => {}
        }
    }
    catalog
}

/// The stored custom objects that no definition in the catalog claims, by store key.
#[derive(Debug, Default)]
pub(super) struct Unclaimed(BTreeMap<Bytes, KeyValue>);

impl Unclaimed {
    /// Records the write of a key that belongs to no resource, if it could be a custom object.
    pub(super) fn record(&mut self, kind: EventKind, kv: &KeyValue) {
        let path = kv.key.strip_prefix(ROOT.as_bytes()).unwrap_or_default();
        let is_in_group = path.iter().take_while(|byte| **byte != b'/').any(|byte| *byte == b'.');
        match kind {
            EventKind::Put if is_in_group => self.0.insert(kv.key.clone(), kv.clone()),
            _ => self.0.remove(&kv.key),
        };
    }

    /// Keeps an object whose resource is removed from the catalog.
    pub(super) fn release(&mut self, object: &Object) {
        let key =
            Bytes::from(object_key(&object.resource, &object.key.namespace, &object.key.name));
        let (value, mod_revision) = (object.raw.clone(), object.revision);
        self.0.insert(key.clone(), KeyValue { key, value, mod_revision, ..KeyValue::default() });
    }

    /// Takes the objects of a resource that is added to the catalog.
    pub(super) fn claim(&mut self, resource: &Resource) -> Vec<KeyValue> {
        let prefix = Bytes::from(key_prefix(resource, ""));
        let keys = self.0.range(prefix.clone()..).map(|(key, _)| key.clone());
        let keys: Vec<Bytes> = keys.take_while(|key| key.starts_with(&prefix)).collect();
        keys.iter().filter_map(|key| self.0.remove(key)).collect()
    }
}
