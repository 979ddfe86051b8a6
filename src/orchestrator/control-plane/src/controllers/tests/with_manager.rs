//! Tests a controller with the real manager and registry on an in-memory store.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::future::{BoxFuture, ready};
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
    cache::WatchCache,
    registry::Registry,
    resources::{events, namespaces, pods, replica_sets, service_accounts},
    runtime::manager::ControllerManager,
    settings::{Settings, tests::FakeEnvironment},
    store::{Store, StoreError, WatchEvent},
};

type Pairs = BTreeMap<Vec<u8>, KeyValue>;

/// An in-memory store that updates the watch cache synchronously.
#[derive(Debug, Default)]
struct MapStore {
    state: Mutex<(Revision, Pairs)>,
    cache: Arc<WatchCache>,
}

fn read(pairs: &Pairs, range: &Range) -> RangeResponse {
    let kvs = pairs.get(&range.key[..]).cloned().into_iter().collect();
    RangeResponse { revision: 0, kvs, more: false, count: 0 }
}

impl Store for MapStore {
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
        Box::pin(ready(Ok((state.0, TxnResponse { succeeded, responses }))))
    }
}

/// Waits until `predicate` holds for the cache.
async fn wait_until(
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
    tokio::time::timeout(Duration::from_secs(20), wait).await.expect(description);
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
