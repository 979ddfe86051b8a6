//! Typed caches of API objects, each kept current by one watch.
//!
//! Invariants:
//! - [`Informers::all`] starts at most one watch for each kind, however many components ask;
//! - a [`Store`] is empty until its first list has arrived, and keeps its last state while the API
//!   server is unreachable;
//! - an object that cannot be decoded is absent from the store and does not affect the others.

use std::{
    any::{Any, TypeId},
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::{Arc, Mutex, PoisonError},
};

use k8s_openapi::{
    api::{
        core::v1::{PersistentVolume, Pod},
        discovery::v1::EndpointSlice,
    },
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use kube::runtime::watcher::Config;
use tokio::sync::watch;
use tripod_kube_api::local_volume::NODE_LABEL;

pub(crate) use crate::client::Object;
use crate::client::{Client, Decoded, Update, pods_of_node};

/// The label that assigns an EndpointSlice to a Service.
const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";

/// Returns the namespace (empty for a cluster-scoped kind) and the name of an object.
pub(crate) fn key_of<K: Object>(object: &K) -> (&str, &str) {
    let ObjectMeta { namespace, name, .. } = object.metadata();
    (namespace.as_deref().unwrap_or_default(), name.as_deref().unwrap_or_default())
}

/// A namespace and a name.
type Key = (String, String);

fn key(namespace: &str, name: &str) -> Key {
    (namespace.to_owned(), name.to_owned())
}

/// The objects of one kind. Iteration is ordered by namespace, then name.
#[derive(Debug)]
pub(crate) struct Store<K> {
    objects: BTreeMap<Key, Arc<K>>,
    /// Names of the objects that carry [`SERVICE_NAME_LABEL`], by the Service that it names.
    by_service: BTreeMap<Key, BTreeSet<String>>,
    is_synced: bool,
}

impl<K> Default for Store<K> {
    fn default() -> Self {
        Self { objects: BTreeMap::new(), by_service: BTreeMap::new(), is_synced: false }
    }
}

impl<K: Object> Store<K> {
    /// Returns a synced store of the given objects, which must be valid.
    #[cfg(test)]
    pub(crate) fn from_json(objects: impl IntoIterator<Item = serde_json::Value>) -> Self {
        let decode = |object| Ok(Arc::new(serde_json::from_value(object).unwrap()));
        let mut store = Self::default();
        store.apply(Update::Listed(objects.into_iter().map(decode).collect()));
        store
    }

    /// Returns whether the first list has arrived.
    pub(crate) fn is_synced(&self) -> bool {
        self.is_synced
    }

    /// Looks up an object. `namespace` is empty for a cluster-scoped kind.
    pub(crate) fn get(&self, namespace: &str, name: &str) -> Option<&Arc<K>> {
        self.objects.get(&key(namespace, name))
    }

    /// Returns all objects.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Arc<K>> {
        self.objects.values()
    }

    /// Returns the objects of one namespace.
    pub(crate) fn in_namespace(&self, namespace: &str) -> impl Iterator<Item = &Arc<K>> {
        let from_first = self.objects.range(key(namespace, "")..);
        from_first.take_while(move |(key, _)| key.0 == namespace).map(|(_, object)| object)
    }

    fn apply(&mut self, update: Update<K>) {
        match update {
            Update::Listed(objects) => {
                *self = Self { is_synced: true, ..Self::default() };
                objects.into_iter().for_each(|object| self.insert(object));
            }
            Update::Changed(object) => self.insert(object),
            Update::Deleted(metadata) => self.remove(&metadata_key(&metadata)),
        }
    }

    fn insert(&mut self, object: Decoded<K>) {
        let object = match object {
            Ok(object) => object,
            Err(metadata) => return self.remove(&metadata_key(&metadata)),
        };
        let key = metadata_key(object.metadata());
        self.remove(&key);
        if let Some(service) = service_key(&*object) {
            self.by_service.entry(service).or_default().insert(key.1.clone());
        }
        self.objects.insert(key, object);
    }

    fn remove(&mut self, key: &Key) {
        let Some(service) = self.objects.remove(key).and_then(|old| service_key(&*old)) else {
            return;
        };
        if let Some(names) = self.by_service.get_mut(&service) {
            names.remove(&key.1);
            if names.is_empty() {
                self.by_service.remove(&service);
            }
        }
    }
}

impl Store<EndpointSlice> {
    /// Returns the EndpointSlices of a Service, of all address types.
    pub(crate) fn of_service(&self, namespace: &str, service: &str) -> Vec<&Arc<EndpointSlice>> {
        let names = self.by_service.get(&key(namespace, service)).into_iter().flatten();
        names.filter_map(|name| self.get(namespace, name)).collect()
    }
}

fn metadata_key(ObjectMeta { namespace, name, .. }: &ObjectMeta) -> Key {
    (namespace.clone().unwrap_or_default(), name.clone().unwrap_or_default())
}

fn service_key<K: Object>(object: &K) -> Option<Key> {
    let service = object.metadata().labels.as_ref()?.get(SERVICE_NAME_LABEL)?;
    Some(key(key_of(object).0, service))
}

/// A handle to a [`Store`] that a watch keeps current. Cheap to clone; each clone tracks for itself
/// which changes it has seen.
#[derive(Debug)]
pub(crate) struct Informer<K>(watch::Receiver<Store<K>>);

impl<K> Clone for Informer<K> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<K: Object> Informer<K> {
    /// Starts an unshared watch of the selected objects. It ends when the last clone is dropped.
    pub(crate) fn watch(client: &Client, config: Config) -> Self {
        let (sender, receiver) = watch::channel(Store::<K>::default());
        let mut events = client.watch_objects(config);
        tokio::spawn(async move {
            loop {
                tokio::select! {
                    event = events.next() => sender.send_modify(|store| store.apply(event)),
                    () = sender.closed() => return,
                }
            }
        });
        Self(receiver)
    }

    /// Returns the current objects. The guard blocks updates: drop it before awaiting, and never
    /// hold two guards of the same store.
    pub(crate) fn store(&self) -> watch::Ref<'_, Store<K>> {
        self.0.borrow()
    }

    /// Returns whether the first list has arrived.
    pub(crate) fn is_synced(&self) -> bool {
        self.store().is_synced()
    }

    /// Waits until the store has changed since the last call. Changes coalesce. Cancel safe.
    pub(crate) async fn changed(&mut self) {
        if self.0.changed().await.is_err() {
            // The watch task outlives its handles, except while the runtime shuts down.
            std::future::pending::<()>().await;
        }
    }
}

/// A kind with its field selector and label selector.
type Selection = (TypeId, Option<String>, Option<String>);

/// The informers that the components of the agent share. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Informers {
    client: Client,
    node: Arc<str>,
    started: Arc<Mutex<HashMap<Selection, Box<dyn Any + Send>>>>,
}

impl Informers {
    pub(crate) fn new(client: Client, node: &str) -> Self {
        Self { client, node: node.into(), started: Arc::default() }
    }

    /// Returns the informer for all objects of a kind. Its watch starts on first use and runs as
    /// long as the agent. The node needs permission to list and watch the kind.
    pub(crate) fn all<K: Object>(&self) -> Informer<K> {
        self.shared(Config::default())
    }

    /// Returns the informer for the pods that are bound to this node.
    pub(crate) fn local_pods(&self) -> Informer<Pod> {
        self.shared(pods_of_node(&self.node))
    }

    /// Returns the informer for the provisioned volumes whose data is on this node.
    pub(crate) fn local_volumes(&self) -> Informer<PersistentVolume> {
        self.shared(Config::default().labels(&format!("{NODE_LABEL}={}", self.node)))
    }

    fn shared<K: Object>(&self, config: Config) -> Informer<K> {
        let key = (TypeId::of::<K>(), config.field_selector.clone(), config.label_selector.clone());
        let mut started = self.started.lock().unwrap_or_else(PoisonError::into_inner);
        let informer = started
            .entry(key)
            .or_insert_with(|| Box::new(Informer::<K>::watch(&self.client, config)));
        informer.downcast_ref::<Informer<K>>().expect("entries are keyed by their kind").clone()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn slice(namespace: &str, name: &str, service: &str) -> Decoded<EndpointSlice> {
        let labels = json!({ SERVICE_NAME_LABEL: service });
        let metadata = json!({ "namespace": namespace, "name": name, "labels": labels });
        let slice = json!({ "metadata": metadata, "addressType": "IPv4", "endpoints": [] });
        Ok(Arc::new(serde_json::from_value(slice).unwrap()))
    }

    fn metadata(namespace: &str, name: &str) -> Box<ObjectMeta> {
        serde_json::from_value(json!({ "namespace": namespace, "name": name })).unwrap()
    }

    fn names<'a>(slices: impl IntoIterator<Item = &'a Arc<EndpointSlice>>) -> Vec<&'a str> {
        slices.into_iter().map(|slice| key_of(&**slice).1).collect()
    }

    #[test]
    fn service_index_follows_relabeling_deletion_and_relisting() {
        let mut store = Store::<EndpointSlice>::default();
        assert!(!store.is_synced());
        let listed = vec![slice("a", "1", "web"), slice("a", "2", "web"), slice("ab", "3", "web")];
        store.apply(Update::Listed(listed));
        assert!(store.is_synced());
        assert_eq!(names(store.of_service("a", "web")), ["1", "2"]);
        assert_eq!(names(store.in_namespace("a")), ["1", "2"]);
        store.apply(Update::Changed(slice("a", "1", "db")));
        store.apply(Update::Deleted(metadata("a", "2")));
        assert!(store.of_service("a", "web").is_empty());
        assert_eq!(names(store.of_service("a", "db")), ["1"]);
        store.apply(Update::Listed(Vec::new()));
        assert!(store.by_service.is_empty() && store.iter().next().is_none());
    }

    #[test]
    fn undecodable_object_is_skipped() {
        let mut store = Store::default();
        store.apply(Update::Listed(vec![Err(metadata("a", "1")), slice("a", "2", "web")]));
        assert_eq!(names(store.iter()), ["2"]);
        store.apply(Update::Changed(Err(metadata("a", "2"))));
        assert!(store.by_service.is_empty() && store.iter().next().is_none());
    }
}
