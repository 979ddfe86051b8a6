//! Tests the write pipeline on an in-memory store.

mod custom;
mod webhooks;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use futures::future::{BoxFuture, join_all, ready};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tripod_kube_api::{kinds::Resource, meta::text, status::Status};
use tripod_storage::{
    KeyValue, Revision,
    command::{
        CompareTarget, Event, EventKind, Range, RangeResponse, Txn, TxnOp, TxnOpResponse,
        TxnResponse,
    },
};

use super::{PodBinding, Preconditions, Registry};
use crate::{
    cache::WatchCache,
    resources::{
        claims, config_maps, deployments, namespaces, pods, quotas, service_accounts, services,
    },
    settings::{Settings, tests::FakeEnvironment},
    store::{Store, StoreError, WatchEvent, WriteDurability},
    strategy::{DeleteOptions, Subresource},
};

#[derive(Debug, Default)]
struct State {
    revision: Revision,
    pairs: BTreeMap<Vec<u8>, KeyValue>,
    /// Events that are kept from the cache, if it is made to lag.
    withheld: Option<Vec<Event>>,
}

impl State {
    fn range(&self, range: &Range) -> RangeResponse {
        let is_selected = |key: &[u8]| key == range.key || key < &range.range_end[..];
        let kvs = self.pairs.range(range.key.to_vec()..).take_while(|(key, _)| is_selected(key));
        RangeResponse {
            revision: 0,
            kvs: kvs.map(|(_, kv)| kv.clone()).collect(),
            more: false,
            count: 0,
        }
    }
}

/// A store that applies a transaction at once and responds after other tasks have run.
#[derive(Debug, Default)]
pub(crate) struct MemoryStore {
    state: Mutex<State>,
    pub(crate) cache: Arc<WatchCache>,
    txns: AtomicUsize,
    keys_read: AtomicUsize,
    /// Additional turns that other tasks get before each response.
    extra_yields: usize,
    /// Transactions on keys with this prefix never complete.
    pub(crate) stalled_prefix: Mutex<Option<&'static str>>,
    pub(crate) stalled: AtomicUsize,
    /// Cloned by each unanswered transaction.
    pending: Arc<()>,
    /// Highest number of unanswered transactions.
    pub(crate) pending_peak: AtomicUsize,
}

impl MemoryStore {
    /// Returns a store that responds only after a controller manager has started all it may.
    pub(crate) fn slow() -> Self {
        Self { extra_yields: 99, ..Self::default() }
    }

    pub(crate) fn lag(&self) {
        self.state.lock().withheld = Some(Vec::new());
    }

    pub(crate) fn catch_up(&self) {
        let events = self.state.lock().withheld.take().unwrap();
        self.cache.apply(WatchEvent::Events(events), Duration::ZERO);
    }
}

impl Store for MemoryStore {
    fn effective_durability(
        &self,
        _: Option<WriteDurability>,
    ) -> Result<WriteDurability, StoreError> {
        Ok(WriteDurability::Quorum)
    }

    fn wait_for_remote_site(
        &self,
        _: bool,
    ) -> BoxFuture<'static, Result<WriteDurability, StoreError>> {
        Box::pin(ready(Err(StoreError::Unconfirmed)))
    }

    fn range(
        &self,
        range: Range,
        _: bool,
    ) -> BoxFuture<'static, Result<(Revision, RangeResponse), StoreError>> {
        let state = self.state.lock();
        let response = state.range(&range);
        self.keys_read.fetch_add(response.kvs.len().max(1), Relaxed);
        Box::pin(ready(Ok((state.revision, response))))
    }

    fn txn(
        &self,
        txn: Txn,
        _: Option<u64>,
    ) -> BoxFuture<'static, Result<(Revision, TxnResponse), StoreError>> {
        self.txns.fetch_add(1, Relaxed);
        let is_stalled = |prefix: &str| {
            txn.compare.iter().any(|compare| compare.key.starts_with(prefix.as_bytes()))
        };
        if self.stalled_prefix.lock().is_some_and(is_stalled) {
            self.stalled.fetch_add(1, Relaxed);
            return Box::pin(std::future::pending());
        }
        let mut state = self.state.lock();
        let succeeded = txn.compare.iter().all(|compare| {
            let kv = state.pairs.get(&compare.key[..]);
            compare.target == CompareTarget::Mod(kv.map_or(0, |kv| kv.mod_revision))
                || kv.is_some_and(|kv| compare.target == CompareTarget::Value(kv.value.clone()))
        });
        let (mod_revision, mut events, mut responses) =
            (state.revision + 1, Vec::new(), Vec::new());
        for operation in if succeeded { txn.success } else { txn.failure } {
            match operation {
                TxnOp::Range(range) => responses.push(TxnOpResponse::Range(state.range(&range))),
                TxnOp::Put(put) => {
                    let kv = KeyValue {
                        key: put.key,
                        value: put.value,
                        mod_revision,
                        ..KeyValue::default()
                    };
                    state.pairs.insert(kv.key.to_vec(), kv.clone());
                    events.push(Event { kind: EventKind::Put, kv, prev_kv: None });
                }
                TxnOp::DeleteRange(delete) => {
                    state.pairs.remove(&delete.key[..]);
                    let kv = KeyValue { key: delete.key, mod_revision, ..KeyValue::default() };
                    events.push(Event { kind: EventKind::Delete, kv, prev_kv: None });
                }
                other => panic!("{other:?}"),
            }
        }
        state.revision += Revision::from(!events.is_empty());
        match &mut state.withheld {
            Some(withheld) => withheld.extend(events),
            None => self.cache.apply(WatchEvent::Events(events), Duration::ZERO),
        }
        self.pending_peak.fetch_max(Arc::strong_count(&self.pending), Relaxed);
        let (revision, extra_yields) = (state.revision, self.extra_yields);
        let pending = Arc::clone(&self.pending);
        Box::pin(async move {
            for _ in 0..=extra_yields {
                tokio::task::yield_now().await;
            }
            drop(pending);
            Ok((revision, TxnResponse { succeeded, responses }))
        })
    }
}

/// A registry with the namespace `default`.
struct Fixture {
    registry: Registry,
    store: Arc<MemoryStore>,
}

/// Returns another member's registry on the same store.
pub(crate) fn member(store: &Arc<MemoryStore>, settings: Settings) -> Registry {
    let env = Arc::new(FakeEnvironment::default());
    Registry::new(
        Arc::clone(&store.cache),
        Arc::clone(store) as _,
        env,
        Arc::new(settings),
        "ca".into(),
    )
}

impl Fixture {
    async fn new(settings: Settings) -> Self {
        let store = Arc::<MemoryStore>::default();
        store.cache.apply(WatchEvent::List { revision: 0, kvs: Vec::new() }, Duration::ZERO);
        let fixture = Self { registry: member(&store, settings), store };
        fixture.create(namespaces(), named("default")).await.unwrap();
        fixture
    }

    async fn create(&self, resource: &Resource, object: Value) -> Result<Value, Status> {
        let namespace = if resource.is_namespaced { "default" } else { "" };
        self.registry.create(resource, namespace, object, false).await
    }

    async fn get(&self, resource: &Resource, name: &str) -> Value {
        self.registry.get(resource, "default", name).await.unwrap()
    }

    /// Applies a JSON merge patch.
    async fn patch(
        &self,
        resource: &Resource,
        name: &str,
        subresource: Subresource,
        patch: Value,
    ) -> Result<Value, Status> {
        let change = |old: &Value| {
            let mut new = old.clone();
            tripod_kube_api::patch::merge(&mut new, &patch);
            Ok(new)
        };
        let namespace = if resource.is_namespaced { "default" } else { "" };
        self.registry.update(resource, namespace, name, subresource, false, change).await
    }

    async fn delete(&self, resource: &Resource, name: &str) -> Result<(), Status> {
        let (options, preconditions) = (DeleteOptions::default(), Preconditions::default());
        let namespace = if resource.is_namespaced { "default" } else { "" };
        self.registry
            .delete(resource, namespace, name, &options, &preconditions, false)
            .await
            .map(drop)
    }
}

fn named(name: &str) -> Value {
    json!({ "metadata": { "name": name } })
}

fn with_spec(name: &str, spec: Value) -> Value {
    json!({ "metadata": { "name": name }, "spec": spec })
}

fn pod(name: &str) -> Value {
    with_spec(name, json!({ "containers": [{ "name": "main", "image": "image" }] }))
}

fn deployment(name: &str) -> Value {
    let labels = json!({ "app": name });
    let template = json!({ "metadata": { "labels": labels }, "spec": pod("")["spec"] });
    with_spec(name, json!({ "selector": { "matchLabels": labels }, "template": template }))
}

fn node_port_service(name: &str, node_port: Option<u16>) -> Value {
    let mut service = with_spec(name, json!({ "type": "NodePort", "ports": [{ "port": 80 }] }));
    if let Some(node_port) = node_port {
        service["spec"]["ports"][0]["nodePort"] = node_port.into();
    }
    service
}

#[test]
fn writes_can_run_on_any_thread() {
    fn is_send(_: impl Send) {}
    let registry = member(&Arc::default(), Settings::default());
    is_send(registry.create(pods(), "", Value::Null, false));
    is_send(registry.update(pods(), "", "", Subresource::Main, false, |old| Ok(old.clone())));
    is_send(registry.delete(
        pods(),
        "",
        "",
        &DeleteOptions::default(),
        &Preconditions::default(),
        false,
    ));
    is_send(registry.bind_group("", &[]));
}

#[tokio::test]
async fn binds_a_group_in_one_transaction_or_not_at_all() {
    let fixture = Fixture::new(Settings::default()).await;
    let mut group = Vec::new();
    for name in ["a", "b", "c"] {
        let uid =
            text(&fixture.create(pods(), pod(name)).await.unwrap(), "metadata.uid").to_owned();
        group.push(PodBinding { name: name.to_owned(), uid, node: format!("node-{name}") });
    }
    // The cache still shows the pod that was deleted.
    fixture.store.lag();
    fixture.delete(pods(), "c").await.unwrap();
    assert!(fixture.registry.bind_group("default", &group).await.unwrap_err().is_conflict());
    assert_eq!(text(&fixture.get(pods(), "a").await, "spec.nodeName"), "");
    let revision = fixture.registry.bind_group("default", &group[..2]).await.unwrap();
    for name in ["a", "b"] {
        let bound = fixture.get(pods(), name).await;
        assert_eq!(text(&bound, "spec.nodeName"), format!("node-{name}"));
        assert_eq!(text(&bound, "metadata.resourceVersion"), revision.to_string());
    }
    assert!(fixture.registry.bind_group("default", &group[..2]).await.unwrap_err().is_conflict());
}

#[tokio::test]
async fn admission_waits_for_an_object_that_the_cache_has_not_seen() {
    let fixture = Fixture::new(Settings::default()).await;
    let mut pod = pod("p");
    pod["spec"]["serviceAccountName"] = "robot".into();
    assert_eq!(fixture.create(pods(), pod.clone()).await.unwrap_err().code, 403);
    fixture.store.lag();
    fixture.create(service_accounts(), named("robot")).await.unwrap();
    let (created, ()) =
        tokio::join!(biased; fixture.create(pods(), pod), async { fixture.store.catch_up() });
    created.unwrap();
}

#[tokio::test]
async fn concurrent_creates_charge_a_quota_without_conflicts() {
    let fixture = Fixture::new(Settings::default()).await;
    fixture.create(quotas(), with_spec("q", json!({ "hard": { "pods": "100" } }))).await.unwrap();
    fixture.store.lag();
    let before = fixture.store.txns.load(Relaxed);
    let creates = (0..120).map(|index| fixture.create(pods(), pod(&format!("p{index}"))));
    let outcomes = join_all(creates).await;
    assert_eq!(outcomes.iter().filter(|outcome| outcome.is_ok()).count(), 100);
    assert_eq!(fixture.store.txns.load(Relaxed) - before, 100);
    assert_eq!(fixture.get(quotas(), "q").await["status"]["used"]["pods"], "100");
    // A raised limit applies even before the cache shows it.
    let raise = json!({ "spec": { "hard": { "pods": "101" } } });
    fixture.patch(quotas(), "q", Subresource::Main, raise).await.unwrap();
    fixture.create(pods(), pod("last")).await.unwrap();
}

#[tokio::test]
async fn members_and_failed_creates_cannot_miscount_a_quota() {
    let fixture = Fixture::new(Settings::default()).await;
    fixture
        .create(quotas(), with_spec("q", json!({ "hard": { "count/configmaps": "21" } })))
        .await
        .unwrap();
    let members = [fixture.registry.clone(), member(&fixture.store, Settings::default())];
    // Each name is requested twice, and the namespace already has one ConfigMap.
    let create = |index: usize| {
        members[index % 3 % 2].create(
            config_maps(),
            "default",
            named(&format!("c{}", index / 2)),
            false,
        )
    };
    let outcomes = join_all((0..60).map(create)).await;
    assert_eq!(outcomes.iter().filter(|outcome| outcome.is_ok()).count(), 20);
    assert_eq!(fixture.get(quotas(), "q").await["status"]["used"]["count/configmaps"], "21");
}

#[tokio::test]
async fn quota_limits_storage_by_class() {
    let fixture = Fixture::new(Settings::default()).await;
    let hard = json!({ "gold.storageclass.storage.k8s.io/requests.storage": "3Gi" });
    fixture.create(quotas(), with_spec("q", json!({ "hard": hard }))).await.unwrap();
    let claim = |name, class: &str| {
        let resources = json!({ "requests": { "storage": "2Gi" } });
        with_spec(
            name,
            json!({ "storageClassName": class, "accessModes": ["ReadWriteOnce"], "resources": resources }),
        )
    };
    fixture.create(claims(), claim("a", "gold")).await.unwrap();
    fixture.create(claims(), claim("b", "silver")).await.unwrap();
    let rejection = fixture.create(claims(), claim("c", "gold")).await.unwrap_err();
    assert!(
        rejection
            .message
            .ends_with("limited: gold.storageclass.storage.k8s.io/requests.storage=3Gi"),
        "{rejection}"
    );
}

#[tokio::test]
async fn node_ports_are_unique_and_free_at_once() {
    let fixture =
        Fixture::new(Settings { node_ports: 30_000..=30_019, ..Settings::default() }).await;
    fixture.store.lag();
    let creates = (0..20)
        .map(|index| fixture.create(services(), node_port_service(&format!("s{index}"), None)));
    let node_port = |service: &Value| {
        u16::try_from(service["spec"]["ports"][0]["nodePort"].as_u64().unwrap()).unwrap()
    };
    let ports: Vec<u16> =
        join_all(creates).await.into_iter().map(|created| node_port(&created.unwrap())).collect();
    assert_eq!(BTreeSet::from_iter(&ports).len(), 20);
    let full = fixture.create(services(), node_port_service("full", None)).await.unwrap_err();
    assert!(full.message.ends_with("range is full"), "{full}");
    let taken =
        fixture.create(services(), node_port_service("a", Some(ports[0]))).await.unwrap_err();
    assert!(taken.message.ends_with("provided port is already allocated"), "{taken}");
    fixture.store.catch_up();
    fixture.store.lag();
    fixture.delete(services(), "s0").await.unwrap();
    fixture.create(services(), node_port_service("a", Some(ports[0]))).await.unwrap();
    let external = json!({ "spec": { "type": "ExternalName", "externalName": "example.com" } });
    let changed = fixture.patch(services(), "s1", Subresource::Main, external).await.unwrap();
    assert!(
        changed["spec"]["ports"][0]["nodePort"].is_null() && changed["spec"]["clusterIP"].is_null()
    );
    fixture.create(services(), node_port_service("b", Some(ports[1]))).await.unwrap();
}

#[tokio::test]
async fn cluster_ip_allocation_does_not_read_other_services() {
    let fixture = Fixture::new(Settings::default()).await;
    let before = fixture.store.keys_read.load(Relaxed);
    for index in 0..100 {
        let service = with_spec(&format!("s{index}"), json!({ "ports": [{ "port": 80 }] }));
        fixture.create(services(), service).await.unwrap();
    }
    assert!(fixture.store.keys_read.load(Relaxed) - before < 150);
}

#[tokio::test]
async fn object_in_an_older_form_does_not_count_as_changed() {
    let fixture = Fixture::new(Settings::default()).await;
    let mut stored = super::without_revision(fixture.create(pods(), pod("p")).await.unwrap());
    let container = stored["spec"]["containers"][0].as_object_mut().unwrap();
    assert!(
        container.remove("resources").is_some()
            && container.remove("terminationMessagePath").is_some()
    );
    let success = vec![super::put("/registry/pods/default/p", &stored)];
    fixture.store.txn(Txn { success, ..Txn::default() }, None).await.unwrap();
    let label = json!({ "metadata": { "labels": { "a": "b" } } });
    let updated = fixture.patch(pods(), "p", Subresource::Main, label).await.unwrap();
    assert_eq!(updated["metadata"]["generation"], 1);
}

#[tokio::test]
async fn status_writes_change_annotations_but_not_the_spec() {
    let fixture = Fixture::new(Settings::default()).await;
    fixture.create(deployments(), deployment("d")).await.unwrap();
    let patch = json!({ "metadata": { "annotations": { "a": "b" }, "labels": { "c": "d" } }, "spec": { "replicas": 7 } });
    let updated = fixture.patch(deployments(), "d", Subresource::Status, patch).await.unwrap();
    assert_eq!(updated["metadata"]["annotations"]["a"], "b");
    assert!(updated["metadata"]["labels"]["c"].is_null() && updated["spec"]["replicas"] == 1);
}

#[tokio::test]
async fn autoscaled_replicas_stay_when_the_applier_drops_them() {
    use tripod_kube_api::managed_fields::{FieldManager, apply};
    let (fixture, schema) =
        (Fixture::new(Settings::default()).await, deployments().schema().unwrap());
    let manager = FieldManager { api_version: "apps/v1".to_owned(), ..FieldManager::default() };
    let mut config = deployment("d");
    config["spec"]["replicas"] = 2.into();
    let applied = apply(&Value::Null, &config, schema, &manager, false).unwrap();
    fixture.create(deployments(), applied).await.unwrap();
    let scale = json!({ "spec": { "replicas": 5 } });
    let scaled = fixture.patch(deployments(), "d", Subresource::Scale, scale).await.unwrap();
    let reapplied = apply(&scaled, &deployment("d"), schema, &manager, false).unwrap();
    assert_eq!(reapplied["spec"]["replicas"], 5);
}

#[tokio::test]
async fn largest_object_leaves_room_for_its_deletion() {
    let fixture = Fixture::new(Settings { request_bytes_max: 20_000, ..Settings::default() }).await;
    let create = async |bytes: &usize| {
        let metadata = json!({ "name": "a", "finalizers": ["a.test/a", "a.test/b"] });
        let object = json!({ "metadata": metadata, "data": { "a": "a".repeat(*bytes) } });
        fixture.create(config_maps(), object).await
    };
    let mut bytes = 20_000;
    while let Err(error) = create(&bytes).await {
        assert_eq!(error.message, "etcdserver: request is too large");
        bytes -= 20;
    }
    fixture.delete(config_maps(), "a").await.unwrap();
    assert!(fixture.get(config_maps(), "a").await.to_string().len() < 18_000);
    let release = json!({ "metadata": { "finalizers": ["a.test/a"] } });
    fixture.patch(config_maps(), "a", Subresource::Main, release).await.unwrap();
    let padding = json!({ "data": { "b": "b".repeat(1000) } });
    assert_eq!(
        fixture.patch(config_maps(), "a", Subresource::Main, padding).await.unwrap_err().code,
        400
    );
}
