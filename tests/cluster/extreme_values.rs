//! Extreme values in Kubernetes objects must not stop a member or its controllers, including after
//! a restart with those objects in the store.

mod every_field;
mod long_lists;

use anyhow::Result;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tripod_test_support::{
    cluster::START_TIMEOUT,
    tenants::{Fixture, sleep_template},
};

/// Creates a workload in a new namespace with a quota of two pods, and waits for both pods.
async fn run_workload(
    fixture: &Fixture,
    namespace: &str,
    kind: &str,
    mut spec: Value,
) -> Result<()> {
    fixture
        .call("POST", "/api/v1/namespaces", json!({ "metadata": { "name": namespace } }))
        .await?;
    let quotas = format!("/api/v1/namespaces/{namespace}/resourcequotas");
    let quota = json!({ "metadata": { "name": "q" }, "spec": { "hard": { "pods": "2" } } });
    fixture.call("POST", &quotas, quota).await?;
    fixture.wait_for(&quotas, "/items/0/status/used/pods", json!("0")).await?;
    spec["template"]["metadata"] = json!({ "labels": { "app": "a" } });
    let group = if kind == "Job" {
        spec["template"]["spec"]["restartPolicy"] = "Never".into();
        "batch"
    } else {
        spec["selector"] = json!({ "matchLabels": { "app": "a" } });
        "apps"
    };
    let path = format!("/apis/{group}/v1/namespaces/{namespace}/{}s", kind.to_lowercase());
    fixture.call("POST", &path, json!({ "metadata": { "name": "a" }, "spec": spec })).await?;
    fixture.wait_for(&quotas, "/items/0/status/used/pods", json!("2")).await.map(drop)
}

/// Checks that controllers reconcile new objects before and after a restart, without a panic.
async fn assert_survives_restart(mut fixture: Fixture) -> Result<()> {
    let spec = json!({ "replicas": 2, "template": sleep_template("infinity") });
    run_workload(&fixture, "before-restart", "ReplicaSet", spec.clone()).await?;
    fixture.restart().await?;
    run_workload(&fixture, "after-restart", "ReplicaSet", spec).await?;
    fixture.assert_no_panic()?;
    fixture.cluster.close()
}

#[tokio::test]
async fn maximum_replica_counts_do_not_exhaust_memory() -> Result<()> {
    let fixture = Fixture::start(&[]).await?;
    let indexed = json!({
        "completionMode": "Indexed", "completions": i32::MAX, "parallelism": 2,
        "successPolicy": { "rules": [{ "succeededIndexes": "0-2147483646" }] },
    });
    let stateful = json!({ "podManagementPolicy": "Parallel", "replicas": i32::MAX });
    for (namespace, kind, mut spec) in [
        ("indexed", "Job", indexed),
        ("completions", "Job", json!({ "completions": i32::MAX, "parallelism": 2 })),
        ("parallel", "Job", json!({ "parallelism": i32::MAX })),
        ("stateful", "StatefulSet", stateful),
    ] {
        spec["template"] = sleep_template("infinity");
        run_workload(&fixture, namespace, kind, spec).await?;
    }
    let status = json!({ "status": { "completedIndexes": "2-2147483640" } });
    fixture.call("PATCH", "/apis/batch/v1/namespaces/indexed/jobs/a/status", status).await?;
    assert_survives_restart(fixture).await
}

#[tokio::test]
async fn large_pod_templates_do_not_exhaust_memory() -> Result<()> {
    let fixture = Fixture::start(&[]).await?;
    let mut spec = json!({ "replicas": 500, "template": sleep_template("infinity") });
    spec["template"]["spec"]["containers"][0]["args"] = vec!["a"; 200_000].into();
    run_workload(&fixture, "large", "ReplicaSet", spec).await?;
    assert_survives_restart(fixture).await
}

#[tokio::test]
async fn maximum_durations_do_not_stop_controllers() -> Result<()> {
    let fixture = Fixture::start(&[]).await?;
    let mut template = sleep_template(&i64::MAX.to_string());
    template["spec"]["terminationGracePeriodSeconds"] = i64::MAX.into();
    template["spec"]["tolerations"] =
        json!([{ "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": i64::MAX }]);
    let spec = json!({ "parallelism": 2, "activeDeadlineSeconds": i64::MAX, "template": template });
    run_workload(&fixture, "durations", "Job", spec).await?;
    let pods = "/api/v1/namespaces/durations/pods";
    fixture.wait_for(pods, "/items/1/status/phase", json!("Running")).await?;
    let list = fixture.wait_for(pods, "/items/0/status/phase", json!("Running")).await?;
    let pod = &list["items"][0];

    let node = pod["spec"]["nodeName"].as_str().unwrap_or_default();
    let taint = json!({ "spec": { "taints": [{ "key": "test", "effect": "NoExecute" }] } });
    fixture.call("PATCH", &format!("/api/v1/nodes/{node}"), taint).await?;

    let name = pod["metadata"]["name"].as_str().unwrap_or_default();
    let deleted = fixture.call("DELETE", &format!("{pods}/{name}"), Value::Null).await?;
    assert_eq!(deleted["metadata"]["deletionTimestamp"], "9999-12-30T22:00:00Z");

    let mut watch = fixture.kube.connect(fixture.port.number, &[]).await?;
    let request =
        format!("GET {pods}?watch=1&timeoutSeconds={} HTTP/1.1\r\nhost: a\r\n\r\n", i64::MAX);
    watch.write_all(request.as_bytes()).await?;
    watch.flush().await?;
    let mut status = [0; 12];
    tokio::time::timeout(START_TIMEOUT, watch.read_exact(&mut status)).await??;
    assert_eq!(&status, b"HTTP/1.1 200");

    assert_survives_restart(fixture).await
}
