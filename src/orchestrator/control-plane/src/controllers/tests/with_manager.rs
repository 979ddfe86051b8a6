//! Tests a controller with the real manager and registry on an in-memory store.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures::future::{BoxFuture, ready};
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tripod_kube_api::meta::{is_condition_true, text};
use tripod_storage::{
    KeyValue, Revision,
    command::{
        CompareTarget, DeleteRangeResponse, Event, EventKind, PutResponse, Range, RangeResponse,
        Txn, TxnOp, TxnOpResponse, TxnResponse,
    },
};

use super::{super::replica_set::ReplicaSetController, template};
use crate::{
    cache::{WatchCache, snapshot::Snapshot},
    object::{Key, Object},
    registry::Registry,
    resources::{events, namespaces, pods, replica_sets, service_accounts},
    runtime::{
        controller::{Controller, Now, Plan, Watches, Write},
        manager::ControllerManager,
    },
    settings::{Settings, tests::FakeEnvironment},
    store::{Store, StoreError, WatchEvent, WriteDurability},
};

type Pairs = BTreeMap<Vec<u8>, KeyValue>;

/// An in-memory store that updates the watch cache synchronously.
#[derive(Debug, Default)]
pub(super) struct MapStore {
    state: Mutex<(Revision, Pairs)>,
    pub(super) cache: Arc<WatchCache>,
    /// Transactions on keys with this prefix never complete.
    pub(super) stalled_prefix: Mutex<Option<&'static str>>,
    pub(super) stalled: AtomicUsize,
    /// Cloned by each unanswered transaction.
    pending: Arc<()>,
    /// Highest number of unanswered transactions.
    pending_peak: Mutex<usize>,
}

fn read(pairs: &Pairs, range: &Range) -> RangeResponse {
    let kvs = pairs.get(&range.key[..]).cloned().into_iter().collect();
    RangeResponse { revision: 0, kvs, more: false, count: 0 }
}

impl Store for MapStore {
    fn effective_durability(
        &self,
        _requested: Option<WriteDurability>,
    ) -> Result<WriteDurability, StoreError> {
        Ok(WriteDurability::Quorum)
    }

    fn wait_for_remote_site(&self) -> BoxFuture<'static, Result<WriteDurability, StoreError>> {
        Box::pin(ready(Err(StoreError::Unconfirmed)))
    }

    fn range(
        &self,
        range: Range,
        _linearizable: bool,
    ) -> BoxFuture<'static, Result<(Revision, RangeResponse), StoreError>> {
        let state = self.state.lock();
        Box::pin(ready(Ok((state.0, read(&state.1, &range)))))
    }

    fn txn(
        &self,
        txn: Txn,
        _term: Option<u64>,
    ) -> BoxFuture<'static, Result<(Revision, TxnResponse), StoreError>> {
        let is_stalled = |prefix: &str| {
            txn.compare.iter().any(|compare| compare.key.starts_with(prefix.as_bytes()))
        };
        if self.stalled_prefix.lock().is_some_and(is_stalled) {
            self.stalled.fetch_add(1, Ordering::Relaxed);
            return Box::pin(std::future::pending());
        }
        let mut state = self.state.lock();
        let succeeded = txn.compare.iter().all(|compare| {
            let revision = state.1.get(&compare.key[..]).map_or(0, |kv| kv.mod_revision);
            compare.target == CompareTarget::Mod(revision)
        });
        let mod_revision = state.0 + 1;
        let (mut changes, mut responses) = (Vec::new(), Vec::new());
        for operation in if succeeded { txn.success } else { txn.failure } {
            let (kind, kv, response) = match operation {
                TxnOp::Range(range) => {
                    responses.push(TxnOpResponse::Range(read(&state.1, &range)));
                    continue;
                }
                TxnOp::Put(put) => {
                    let kv = KeyValue {
                        key: put.key,
                        value: put.value,
                        mod_revision,
                        ..KeyValue::default()
                    };
                    state.1.insert(kv.key.to_vec(), kv.clone());
                    (EventKind::Put, kv, TxnOpResponse::Put(PutResponse::default()))
                }
                TxnOp::DeleteRange(delete) => {
                    state.1.remove(&delete.key[..]);
                    let kv = KeyValue { key: delete.key, mod_revision, ..KeyValue::default() };
                    let response = DeleteRangeResponse::default();
                    (EventKind::Delete, kv, TxnOpResponse::DeleteRange(response))
                }
                other => panic!("{other:?}"),
            };
            changes.push(Event { kind, kv, prev_kv: None });
            responses.push(response);
        }
        if !changes.is_empty() {
            state.0 = mod_revision;
            self.cache.apply(WatchEvent::Events(changes), Duration::ZERO);
        }
        let mut peak = self.pending_peak.lock();
        *peak = Arc::strong_count(&self.pending).max(*peak);
        let (revision, pending) = (state.0, Arc::clone(&self.pending));
        Box::pin(async move {
            // Respond only after the manager has had enough turns to start all it may.
            for _ in 0..100 {
                tokio::task::yield_now().await;
            }
            drop(pending);
            Ok((revision, TxnResponse { succeeded, responses }))
        })
    }
}

/// Waits until `predicate` holds for the cache.
pub(super) async fn wait_until(
    cache: &WatchCache,
    description: &str,
    predicate: impl Fn(&WatchCache) -> bool,
) {
    let mut revisions = cache.revisions();
    let wait = async {
        while !predicate(cache) {
            revisions.changed().await.unwrap();
        }
    };
    tokio::time::timeout(Duration::from_secs(60), wait).await.expect(description);
}

#[tokio::test]
async fn replica_set_reports_and_recovers_from_rejected_pods() {
    let cache = Arc::new(WatchCache::default());
    let store = Arc::new(MapStore { cache: Arc::clone(&cache), ..MapStore::default() });
    let (env, settings) = (Arc::new(FakeEnvironment::default()), Arc::new(Settings::default()));
    let registry = Registry::new(Arc::clone(&cache), store, env, settings, "".into());
    let meta = |name: &str| json!({ "metadata": { "name": name } });
    registry.create(namespaces(), "", meta("default"), false).await.unwrap();
    let mut set = meta("s");
    set["spec"] = json!({ "replicas": 2, "selector": { "matchLabels": { "app": "a" } }, "template": template(0) });
    set["spec"]["template"]["spec"]["serviceAccountName"] = "robot".into();
    registry.create(replica_sets(), "default", set, false).await.unwrap();

    let started = tokio::time::Instant::now();
    let manager = ControllerManager::new(
        registry.clone(),
        vec![Box::new(ReplicaSetController::for_replica_sets())],
        started,
    );
    let has_failed = |cache: &WatchCache| {
        let set = cache.object(replica_sets(), "default", "s").unwrap();
        is_condition_true(&set.value(), "ReplicaFailure")
    };
    let test = async {
        let is_failed_create = |event: &Value| {
            text(event, "reason") == "FailedCreate"
                && text(event, "message")
                    .starts_with("Error creating: pods \"s-\" is forbidden: error looking up")
        };
        wait_until(&cache, "the rejection is reported", |cache| {
            let events = cache.objects(events(), "default");
            has_failed(cache) && events.iter().any(|event| is_failed_create(&event.value()))
        })
        .await;
        registry.create(service_accounts(), "default", meta("robot"), false).await.unwrap();
        wait_until(&cache, "the pods are created", |cache| {
            cache.objects(pods(), "default").len() == 2 && !has_failed(cache)
        })
        .await;
    };
    tokio::select! {
        () = manager.run(0) => panic!("the manager has stopped"),
        () = test => {}
    }
}

/// Plans one write for each pod that has labels.
struct WriteLabeledPods(fn(&Object) -> Write);

impl Controller for WriteLabeledPods {
    fn name(&self) -> &'static str {
        "test"
    }

    fn watches(&self) -> Watches {
        Watches::of::<Pod>()
    }

    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, _now: Now) -> Plan {
        let pod = snapshot.get(pods(), key).filter(|pod| !pod.labels.is_empty());
        pod.map(|pod| vec![self.0(pod)].into()).unwrap_or_default()
    }
}

/// Applies `write` to 12 pods of 1 MB each. Returns the highest number of concurrent writes.
async fn peak_concurrency(write: fn(&Object) -> Write) -> usize {
    let store = Arc::new(MapStore::default());
    let (env, settings) = (Arc::new(FakeEnvironment::default()), Arc::new(Settings::default()));
    let registry = Registry::new(
        Arc::clone(&store.cache),
        Arc::<MapStore>::clone(&store),
        env,
        settings,
        "".into(),
    );
    let default = json!({ "metadata": { "name": "default" } });
    registry.create(namespaces(), "", default, false).await.unwrap();
    for index in 0..12 {
        let mut pod = template(0);
        pod["metadata"]["name"] = format!("p{index}").into();
        pod["spec"]["containers"][0]["args"] = json!(["a".repeat(1_000_000)]);
        registry.create(pods(), "default", pod, false).await.unwrap();
    }
    let controller = Box::new(WriteLabeledPods(write));
    let manager = ControllerManager::new(registry, vec![controller], tokio::time::Instant::now());
    let written = wait_until(&store.cache, "all pods are written", |cache| {
        cache.objects(pods(), "default").iter().all(|pod| pod.labels.is_empty())
    });
    tokio::select! {
        () = manager.run(0) => panic!("the manager has stopped"),
        () = written => {}
    }
    *store.pending_peak.lock()
}

#[tokio::test]
async fn concurrent_deletes_are_bounded_by_size() {
    assert_eq!(peak_concurrency(Write::delete).await, 4);
}

#[tokio::test]
async fn concurrent_updates_are_bounded_by_size() {
    let remove_labels = |pod: &Object| {
        let mut value = pod.value();
        value["metadata"]["labels"] = json!({});
        Write::update(pod, value)
    };
    assert_eq!(peak_concurrency(remove_labels).await, 9);
}
