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
    Metadata, api::discovery::v1::EndpointSlice, apimachinery::pkg::apis::meta::v1::ObjectMeta,
    serde::de::DeserializeOwned,
};
use serde_json::Value;
use tokio::sync::watch;
use tripod_kube_api::meta::text;

use crate::client::{Client, WatchEvent};

/// The label that assigns an EndpointSlice to a Service.
const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";

/// A built-in kind that can be cached.
pub(crate) trait Object:
    Metadata<Ty = ObjectMeta> + DeserializeOwned + Send + Sync + 'static
{
}

impl<K: Metadata<Ty = ObjectMeta> + DeserializeOwned + Send + Sync + 'static> Object for K {}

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
    /// Returns a synced store of the given objects.
    pub(crate) fn from_json(objects: impl IntoIterator<Item = Value>) -> Self {
        let mut store = Self { is_synced: true, ..Self::default() };
        for object in objects {
            store.insert(object);
        }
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

    fn apply(&mut self, event: WatchEvent) {
        match event {
            WatchEvent::Listed(objects) => *self = Self::from_json(objects),
            WatchEvent::Changed(object) => self.insert(object),
            WatchEvent::Deleted(object) => self.remove(&json_key(&object)),
        }
    }

    fn insert(&mut self, object: Value) {
        let key = json_key(&object);
        self.remove(&key);
        match serde_json::from_value::<K>(object) {
            Ok(mut object) => {
                // Often the larger part of an object, and of no use to a node.
                object.metadata_mut().managed_fields = None;
                if let Some(service) = service_key(&object) {
                    self.by_service.entry(service).or_default().insert(key.1.clone());
                }
                self.objects.insert(key, Arc::new(object));
            }
            Err(error) => {
                let (kind, (namespace, name)) = (K::KIND, key);
                tracing::warn!(%error, kind, namespace, name, "failed to decode object; skipping");
            }
        }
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

fn json_key(object: &Value) -> Key {
    key(text(object, "metadata.namespace"), text(object, "metadata.name"))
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
    /// Starts an unshared watch of the collection at `path`, which may have selectors in its query.
    /// The watch ends when the last clone is dropped.
    pub(crate) fn start(client: &Client, path: &str) -> Self {
        let (sender, receiver) = watch::channel(Store::<K>::default());
        let mut events = client.watch(path);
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

/// The informers that the components of the agent share. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Informers {
    client: Client,
    started: Arc<Mutex<HashMap<TypeId, Box<dyn Any + Send>>>>,
}

impl Informers {
    pub(crate) fn new(client: Client) -> Self {
        Self { client, started: Arc::default() }
    }

    /// Returns the informer for all objects of a kind. Its watch starts on first use and runs as
    /// long as the agent. The node needs permission to list and watch the kind.
    pub(crate) fn all<K: Object>(&self) -> Informer<K> {
        let mut started = self.started.lock().unwrap_or_else(PoisonError::into_inner);
        let informer = started.entry(TypeId::of::<K>()).or_insert_with(|| {
            Box::new(Informer::<K>::start(&self.client, &collection_path::<K>()))
        });
        informer.downcast_ref::<Informer<K>>().expect("entries are keyed by their kind").clone()
    }
}

/// Returns the API path of a kind's objects in all namespaces.
pub(crate) fn collection_path<K: Object>() -> String {
    let root = if K::GROUP.is_empty() { "api" } else { "apis" };
    format!("/{root}/{}/{}", K::API_VERSION, K::URL_PATH_SEGMENT)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn slice(namespace: &str, name: &str, service: &str) -> Value {
        let labels = json!({ SERVICE_NAME_LABEL: service });
        let metadata = json!({ "namespace": namespace, "name": name, "labels": labels });
        json!({ "metadata": metadata, "addressType": "IPv4", "endpoints": [] })
    }

    fn names<'a>(slices: impl IntoIterator<Item = &'a Arc<EndpointSlice>>) -> Vec<&'a str> {
        slices.into_iter().map(|slice| key_of(&**slice).1).collect()
    }

    #[test]
    fn service_index_follows_relabeling_deletion_and_relisting() {
        let mut store = Store::<EndpointSlice>::default();
        assert!(!store.is_synced());
        let listed = vec![slice("a", "1", "web"), slice("a", "2", "web"), slice("ab", "3", "web")];
        store.apply(WatchEvent::Listed(listed));
        assert!(store.is_synced());
        assert_eq!(names(store.of_service("a", "web")), ["1", "2"]);
        assert_eq!(names(store.in_namespace("a")), ["1", "2"]);
        store.apply(WatchEvent::Changed(slice("a", "1", "db")));
        store.apply(WatchEvent::Deleted(slice("a", "2", "web")));
        assert!(store.of_service("a", "web").is_empty());
        assert_eq!(names(store.of_service("a", "db")), ["1"]);
        store.apply(WatchEvent::Listed(Vec::new()));
        assert!(store.by_service.is_empty() && store.iter().next().is_none());
    }

    #[test]
    fn undecodable_object_is_skipped() {
        let mut broken = slice("a", "1", "web");
        broken["endpoints"] = json!("none");
        let store = Store::<EndpointSlice>::from_json([broken, slice("a", "2", "web")]);
        assert_eq!(names(store.iter()), ["2"]);
    }
}
