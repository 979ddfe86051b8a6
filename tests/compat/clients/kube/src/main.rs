//! Smoke test for the kube crate: client, server-side apply, watcher, reflector and controller
//! runtime.
//!
//! Usage: `KUBECONFIG=FILE kube-smoke [IMAGE]`; omit the variable when running in a cluster. The
//! cluster's nodes must be able to run IMAGE.

use std::{error::Error, pin::pin, sync::Arc, time::Duration};

use futures::{StreamExt, TryStreamExt};
use k8s_openapi::api::{
    apps::v1::Deployment,
    core::v1::{ConfigMap, Pod},
};
use kube::{
    Api, Client, Resource, ResourceExt,
    api::{DeleteParams, ListParams, Patch, PatchParams, PostParams},
    runtime::{Controller, WatchStreamExt, controller::Action, reflector, watcher},
};
use serde_json::json;

/// Timeout for the whole test.
const TIMEOUT: Duration = Duration::from_secs(60);
const MANAGER: &str = "kube-smoke";

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    tokio::time::timeout(TIMEOUT, smoke()).await??;
    println!("kube ok");
    Ok(())
}

async fn smoke() -> Result<(), Box<dyn Error>> {
    let client = Client::try_default().await?;
    let version = client.apiserver_version().await?;
    assert_eq!((version.major.as_str(), version.minor.as_str()), ("1", "36"));
    check_crud(&client).await?;
    let reflector = check_reflector(&client).await?;
    check_controller(&client).await?;
    reflector.abort();
    Ok(())
}

/// Checks create, update, conflicts, apply and delete with typed objects.
async fn check_crud(client: &Client) -> Result<(), Box<dyn Error>> {
    let maps: Api<ConfigMap> = Api::default_namespaced(client.clone());
    let map: ConfigMap =
        serde_json::from_value(json!({ "metadata": { "name": "kube" }, "data": { "a": "1" } }))?;
    let created = maps.create(&PostParams::default(), &map).await?;
    let twice = maps.create(&PostParams::default(), &map).await.unwrap_err();
    assert!(matches!(&twice, kube::Error::Api(status) if status.is_already_exists()), "{twice}");
    let mut changed = created.clone();
    changed.data.get_or_insert_default().insert("b".into(), "2".into());
    maps.replace("kube", &PostParams::default(), &changed).await?;
    let stale = maps.replace("kube", &PostParams::default(), &changed).await.unwrap_err();
    assert!(matches!(&stale, kube::Error::Api(status) if status.is_conflict()), "{stale}");
    let patch = json!({ "apiVersion": "v1", "kind": "ConfigMap", "data": { "c": "3" } });
    let applied = maps.patch("kube", &PatchParams::apply(MANAGER), &Patch::Apply(patch)).await?;
    let data: Vec<_> = applied.data.into_iter().flatten().collect();
    assert_eq!(data.len(), 3, "{data:?}");
    assert!(
        applied
            .metadata
            .managed_fields
            .unwrap()
            .iter()
            .any(|entry| entry.manager.as_deref() == Some(MANAGER))
    );
    maps.delete("kube", &DeleteParams::default()).await?;
    assert!(maps.get_opt("kube").await?.is_none());
    Ok(())
}

/// Runs a pod reflector on a streaming list while a Deployment creates pods.
async fn check_reflector(client: &Client) -> Result<tokio::task::JoinHandle<()>, Box<dyn Error>> {
    let pods: Api<Pod> = Api::default_namespaced(client.clone());
    let (reader, writer) = reflector::store();
    let config = watcher::Config::default().labels("app=kube").streaming_lists();
    let stream = watcher(pods.clone(), config).default_backoff().reflect(writer).applied_objects();
    let task = tokio::spawn(async move {
        let mut stream = pin!(stream);
        while stream.next().await.is_some() {}
    });
    reader.wait_until_ready().await?;
    assert!(reader.is_empty());
    let deployments: Api<Deployment> = Api::default_namespaced(client.clone());
    let image = std::env::args().nth(1).unwrap_or_else(|| "nginx".into());
    let deployment = json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": { "name": "kube" },
        "spec": {
            "replicas": 3, "selector": { "matchLabels": { "app": "kube" } },
            "template": {
                "metadata": { "labels": { "app": "kube" } },
                "spec": {
                    "terminationGracePeriodSeconds": 1,
                    "containers": [{ "name": "main", "image": image }],
                },
            },
        },
    });
    deployments.patch("kube", &PatchParams::apply(MANAGER), &Patch::Apply(deployment)).await?;
    let is_running = |pod: &Arc<Pod>| {
        pod.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Running")
    };
    while reader.state().iter().filter(|pod| is_running(pod)).count() < 3 {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let listed = pods.list(&ListParams::default().labels("app=kube")).await?;
    let mut names: [Vec<String>; 2] = [
        listed.iter().map(ResourceExt::name_any).collect(),
        reader.state().iter().map(|pod| pod.name_any()).collect(),
    ];
    names.iter_mut().for_each(|names| names.sort());
    assert_eq!(names[0], names[1]);
    Ok(task)
}

/// Runs a controller that maintains one ConfigMap per Deployment and recreates it after deletion.
async fn check_controller(client: &Client) -> Result<(), Box<dyn Error>> {
    async fn reconcile(
        deployment: Arc<Deployment>,
        client: Arc<Client>,
    ) -> Result<Action, kube::Error> {
        let maps: Api<ConfigMap> = Api::default_namespaced(Client::clone(&client));
        let name = format!("{}-facts", deployment.name_any());
        let replicas = deployment.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(1);
        let map = json!({
            "apiVersion": "v1", "kind": "ConfigMap",
            "metadata": { "name": name, "ownerReferences": [deployment.controller_owner_ref(&())] },
            "data": { "replicas": replicas.to_string() },
        });
        maps.patch(&name, &PatchParams::apply(MANAGER).force(), &Patch::Apply(map)).await?;
        Ok(Action::await_change())
    }
    let deployments: Api<Deployment> = Api::default_namespaced(client.clone());
    let maps: Api<ConfigMap> = Api::default_namespaced(client.clone());
    let controller = Controller::new(deployments.clone(), watcher::Config::default())
        .owns(maps.clone(), watcher::Config::default())
        .run(
            reconcile,
            |_, _, _| Action::requeue(Duration::from_millis(100)),
            Arc::new(client.clone()),
        );
    let running = tokio::spawn(controller.for_each(|_| async {}));
    let wait_for_replicas = async |replicas: &str| loop {
        let found = maps.get_opt("kube-facts").await?;
        if found.is_some_and(|map| map.data.is_some_and(|data| data["replicas"] == replicas)) {
            return Ok::<_, kube::Error>(());
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    };
    wait_for_replicas("3").await?;
    maps.delete("kube-facts", &DeleteParams::default()).await?;
    wait_for_replicas("3").await?;
    let scale = json!({ "spec": { "replicas": 1 } });
    deployments.patch_scale("kube", &PatchParams::default(), &Patch::Merge(scale)).await?;
    wait_for_replicas("1").await?;
    // Foreground deletion removes the dependents before the owner.
    deployments.delete("kube", &DeleteParams::foreground()).await?;
    running.abort();
    let mut updates = pin!(watcher::watch_object(deployments, "kube"));
    while updates.try_next().await?.flatten().is_some() {}
    assert!(maps.get_opt("kube-facts").await?.is_none());
    Ok(())
}
