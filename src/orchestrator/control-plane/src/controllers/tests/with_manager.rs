//! Tests a controller with the real manager and registry on an in-memory store.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};
use tripod_kube_api::meta::{is_condition_true, text};

use super::{super::replica_set::ReplicaSetController, template};
use crate::{
    cache::{WatchCache, snapshot::Snapshot},
    object::{Key, Object},
    registry::{Registry, tests::MemoryStore},
    resources::{events, namespaces, pods, replica_sets, service_accounts},
    runtime::{
        controller::{Controller, Now, Plan, Watches, Write},
        manager::ControllerManager,
    },
    settings::{Settings, tests::FakeEnvironment},
};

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
    let store = Arc::new(MemoryStore::slow());
    let cache = Arc::clone(&store.cache);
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
    let store = Arc::new(MemoryStore::slow());
    let (env, settings) = (Arc::new(FakeEnvironment::default()), Arc::new(Settings::default()));
    let registry = Registry::new(
        Arc::clone(&store.cache),
        Arc::<MemoryStore>::clone(&store),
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
    store.pending_peak.load(Relaxed)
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
    assert_eq!(peak_concurrency(remove_labels).await, 2);
}
