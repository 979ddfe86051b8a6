//! Leader failure during a rolling update. The rollout must resume and respect `maxSurge`
//! and `maxUnavailable` at every revision.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use tonic::Streaming;
use tripod_proto::{
    etcdserverpb as pb, etcdserverpb::watch_request::RequestUnion, mvccpb::event::EventType,
};
use tripod_test_support::{
    client::{Client, open_ended},
    cluster::{Cluster, Options, START_TIMEOUT},
    kube::Kube,
    latency,
    port::Port,
    wait,
};

const REPLICAS: usize = 50;
/// The Deployment's `maxSurge` and `maxUnavailable`.
const SURGE: usize = 5;
const UNAVAILABLE: usize = 5;
/// Timeout for the rollout on a busy machine.
const ROLLOUT_TIMEOUT: Duration = Duration::from_secs(120);
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";
const PODS: &str = "/registry/pods/default/";
const PODS_END: &str = "/registry/pods/default0";

#[derive(Clone, Copy, Debug)]
enum Fault {
    Killed,
    Paused,
}

struct Fixture {
    cluster: Cluster,
    ports: Vec<Port>,
    kube: Kube,
}

impl Fixture {
    async fn start() -> Result<Self> {
        let options = Options::candidate(3)?.flag("--sim-nodes=10");
        let mut cluster = Cluster::prepare(options.flag("--allow-anonymous-admin"))?;
        let mut ports = Vec::new();
        for member in &mut cluster.members {
            let port = Port::claim()?;
            member.serve_kubernetes(format!("127.0.0.1:{}", port.number))?;
            ports.push(port);
            member.start()?;
        }
        cluster.wait_healthy().await?;
        let dir = &cluster.members[0].data_dir;
        let kube =
            wait::eventually("a kubeconfig", START_TIMEOUT, || async { Kube::from_data_dir(dir) })
                .await?;
        Ok(Self { cluster, ports, kube })
    }

    /// Calls a member's API server, retrying until it succeeds.
    async fn call(&self, member: usize, method: &str, path: &str, body: &Value) -> Result<Value> {
        let port = self.ports[member].number;
        wait::eventually(path, START_TIMEOUT, || self.kube.call(port, method, path, body)).await
    }

    /// Waits until `expected` pods of the current template are available.
    async fn wait_for(&self, member: usize, expected: usize) -> Result<()> {
        wait::eventually("pods of the new template", ROLLOUT_TIMEOUT, || async {
            let path = format!("{DEPLOYMENTS}/web");
            let object =
                self.kube.call(self.ports[member].number, "GET", &path, &Value::Null).await?;
            let status = &object["status"];
            ensure!(
                status["observedGeneration"] == object["metadata"]["generation"],
                "generation not observed yet"
            );
            let number = |field: &str| {
                status[field].as_u64().and_then(|number| usize::try_from(number).ok()).unwrap_or(0)
            };
            ensure!(
                number("updatedReplicas").min(number("availableReplicas")) >= expected,
                "{status}"
            );
            ensure!(expected < REPLICAS || number("replicas") == REPLICAS, "{status}");
            Ok(())
        })
        .await
    }
}

fn deployment() -> Value {
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": { "name": "web" },
        "spec": {
            "replicas": REPLICAS, "selector": { "matchLabels": { "app": "web" } },
            "strategy": { "rollingUpdate": { "maxSurge": SURGE, "maxUnavailable": UNAVAILABLE } },
            "template": {
                "metadata": { "labels": { "app": "web" } },
                "spec": { "containers": [{ "name": "c", "image": "web:1" }], "terminationGracePeriodSeconds": 1 },
            },
        },
    })
}

async fn watch_pods(client: &Client, start_revision: i64) -> Result<Streaming<pb::WatchResponse>> {
    let create = pb::WatchCreateRequest {
        key: PODS.into(),
        range_end: PODS_END.into(),
        start_revision,
        ..Default::default()
    };
    let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    Ok(client.watch_service().watch(open_ended(vec![request])).await?.into_inner())
}

/// Returns the time until a member observes the next pod change.
async fn time_to_next_pod_change(client: &Client) -> Result<Duration> {
    let started = Instant::now();
    let mut events = watch_pods(client, 0).await?;
    while events.message().await?.context("the watch ended")?.events.is_empty() {}
    Ok(started.elapsed())
}

/// Returns whether a pod is active (not terminating) and whether it is ready.
fn pod_state(pod: &[u8]) -> Result<(bool, bool)> {
    let pod: Value = serde_json::from_slice(pod)?;
    let is_active = pod["metadata"]["deletionTimestamp"].is_null();
    let conditions = pod["status"]["conditions"].as_array();
    let ready = conditions
        .into_iter()
        .flatten()
        .any(|condition| condition["type"] == "Ready" && condition["status"] == "True");
    Ok((is_active, is_active && ready))
}

/// Replays the pod history from `first` and checks the rollout limits at each revision.
async fn replay(client: &Client, first: i64) -> Result<()> {
    let initial = pb::RangeRequest {
        key: PODS.into(),
        range_end: PODS_END.into(),
        revision: first,
        ..Default::default()
    };
    let start = client.kv().range(initial).await?.into_inner();
    let mut pods = BTreeMap::new();
    for kv in start.kvs {
        pods.insert(kv.key, pod_state(&kv.value)?);
    }
    ensure!(pods.len() == REPLICAS, "history starts with {} pods", pods.len());
    let last = client.revision().await?;
    // Find the last revision to replay.
    let latest =
        pb::RangeRequest { key: PODS.into(), range_end: PODS_END.into(), ..Default::default() };
    let end = client
        .kv()
        .range(latest)
        .await?
        .into_inner()
        .kvs
        .iter()
        .map(|kv| kv.mod_revision)
        .max()
        .unwrap_or(last);
    let (mut events, mut revision) = (watch_pods(client, first + 1).await?, first);
    while revision < end {
        let message = events.message().await?.context("the watch ended")?;
        ensure!(!message.canceled, "watch was canceled: {message:?}");
        for event in &message.events {
            let kv = event.kv.as_ref().context("event has no key")?;
            if event.r#type == EventType::Put as i32 {
                pods.insert(kv.key.clone(), pod_state(&kv.value)?);
            } else {
                pods.remove(&kv.key);
            }
            revision = kv.mod_revision;
            let active = pods.values().filter(|(is_active, _)| *is_active).count();
            let ready = pods.values().filter(|(_, ready)| *ready).count();
            ensure!(active <= REPLICAS + SURGE, "{active} pods at revision {revision}");
            ensure!(ready >= REPLICAS - UNAVAILABLE, "{ready} are ready at revision {revision}");
        }
    }
    Ok(())
}

async fn run_rollout_with_fault(fault: Fault) -> Result<()> {
    let mut fixture = Fixture::start().await?;
    fixture.call(0, "GET", "/api/v1/namespaces/default", &Value::Null).await?;
    fixture.call(0, "POST", DEPLOYMENTS, &deployment()).await?;
    fixture.wait_for(0, REPLICAS).await?;
    let first = fixture.cluster.members[0].client().revision().await?;
    let change = json!({ "spec": { "template": { "spec": { "containers": [{ "name": "c", "image": "web:2" }] } } } });
    fixture.call(0, "PATCH", &format!("{DEPLOYMENTS}/web"), &change).await?;
    wait::eventually("some pods are replaced", ROLLOUT_TIMEOUT, || async {
        let list = fixture
            .kube
            .call(fixture.ports[0].number, "GET", "/api/v1/namespaces/default/pods", &Value::Null)
            .await?;
        let is_new = |pod: &&Value| {
            pod["spec"]["containers"][0]["image"] == "web:2" && pod["status"]["phase"] == "Running"
        };
        ensure!(list["items"].as_array().into_iter().flatten().filter(is_new).count() >= 10);
        Ok(())
    })
    .await?;
    let leader = fixture.cluster.leader().await?;
    let other = (leader + 1) % 3;
    match fault {
        Fault::Killed => fixture.cluster.members[leader].kill()?,
        Fault::Paused => fixture.cluster.members[leader].pause()?,
    }
    let client =
        Client::with_timeout(&fixture.cluster.members[other].client_url(), ROLLOUT_TIMEOUT);
    let gap = tokio::time::timeout(ROLLOUT_TIMEOUT, time_to_next_pod_change(&client))
        .await
        .context("the rollout did not resume")??;
    if matches!(fault, Fault::Paused) {
        tokio::time::sleep(Duration::from_secs(10).saturating_sub(gap)).await;
        fixture.cluster.members[leader].resume()?;
    }
    fixture.wait_for(other, REPLICAS).await?;
    replay(&client, first).await?;
    latency::report("rollout stall", gap);
    fixture.cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rollout_survives_leader_kill() -> Result<()> {
    run_rollout_with_fault(Fault::Killed).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rollout_survives_leader_pause_and_resume() -> Result<()> {
    run_rollout_with_fault(Fault::Paused).await
}
