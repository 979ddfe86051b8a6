//! Extreme values in Kubernetes objects must not stop a member or its controllers, including after
//! a restart with those objects in the store.

mod amplification;
mod every_field;
mod fields;
mod long_lists;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tripod_test_support::{
    cluster::{Cluster, Options, START_TIMEOUT},
    kube::Kube,
    port::Port,
    wait,
};

/// Limits the data segment to 3 GiB, so that a regression cannot exhaust the host's memory.
const MEMORY_LIMIT: [&str; 3] = ["sh", "-c", "ulimit -d 3145728 && exec \"$0\" \"$@\""];

/// One member with the Kubernetes API and a simulated node.
pub(super) struct Fixture {
    pub(super) cluster: Cluster,
    pub(super) port: Port,
    pub(super) kube: Kube,
}

impl Fixture {
    pub(super) async fn start(flags: &[&str]) -> Result<Self> {
        Self::start_with(flags, 0).await
    }

    /// Uses a variable, which a binary from before that setting ignores.
    async fn start_with_memory_limit(bytes: u64) -> Result<Self> {
        Self::start_with(&[], bytes).await
    }

    async fn start_with(flags: &[&str], memory_limit_bytes: u64) -> Result<Self> {
        let port = Port::claim()?;
        let listen = format!("--orchestrator-listen=127.0.0.1:{}", port.number);
        let mut options = Options::candidate(1)?.flag("--sim-nodes=1").flag(listen);
        options.flags.extend(flags.iter().map(|flag| (*flag).to_owned()));
        let mut cluster = Cluster::prepare(options)?;
        cluster.members[0].set_env("ETCD_MEMORY_LIMIT_BYTES", &memory_limit_bytes.to_string());
        cluster.members[0].start_under(&MEMORY_LIMIT)?;
        cluster.wait_healthy().await?;
        let dir = &cluster.members[0].data_dir;
        let kube =
            wait::eventually("a kubeconfig", START_TIMEOUT, || async { Kube::from_data_dir(dir) })
                .await?;
        Ok(Self { cluster, port, kube })
    }

    pub(super) async fn call(&self, method: &str, path: &str, body: Value) -> Result<Value> {
        let call = || self.kube.call(self.port.number, method, path, &body);
        wait::eventually(path, START_TIMEOUT, call).await
    }

    /// Waits until the field at the JSON `pointer` has the expected value, and returns the object.
    pub(super) async fn wait_for(
        &self,
        path: &str,
        pointer: &str,
        expected: Value,
    ) -> Result<Value> {
        wait::eventually(path, START_TIMEOUT * 3, || async {
            let object = self.kube.call(self.port.number, "GET", path, &Value::Null).await?;
            let actual = object.pointer(pointer);
            ensure!(actual == Some(&expected), "{pointer} is {actual:?}, expected {expected}");
            Ok(object)
        })
        .await
    }

    /// Creates a workload in a new namespace with a quota of two pods, and waits for both pods.
    async fn run_workload(&self, namespace: &str, kind: &str, mut spec: Value) -> Result<()> {
        self.call("POST", "/api/v1/namespaces", json!({ "metadata": { "name": namespace } }))
            .await?;
        let quotas = format!("/api/v1/namespaces/{namespace}/resourcequotas");
        let quota = json!({ "metadata": { "name": "q" }, "spec": { "hard": { "pods": "2" } } });
        self.call("POST", &quotas, quota).await?;
        self.wait_for(&quotas, "/items/0/status/used/pods", json!("0")).await?;
        spec["template"]["metadata"] = json!({ "labels": { "app": "a" } });
        let group = if kind == "Job" {
            spec["template"]["spec"]["restartPolicy"] = "Never".into();
            "batch"
        } else {
            spec["selector"] = json!({ "matchLabels": { "app": "a" } });
            "apps"
        };
        let path = format!("/apis/{group}/v1/namespaces/{namespace}/{}s", kind.to_lowercase());
        self.call("POST", &path, json!({ "metadata": { "name": "a" }, "spec": spec })).await?;
        self.wait_for(&quotas, "/items/0/status/used/pods", json!("2")).await.map(drop)
    }

    /// Checks that controllers reconcile new objects before and after a restart, without a panic.
    async fn assert_survives_restart(mut self) -> Result<()> {
        let spec = json!({ "replicas": 2, "template": sleep_template("infinity") });
        self.run_workload("before-restart", "ReplicaSet", spec.clone()).await?;
        self.restart().await?;
        self.run_workload("after-restart", "ReplicaSet", spec).await?;
        self.assert_no_panic()?;
        self.cluster.close()
    }

    pub(super) fn resident_bytes(&self) -> Result<u64> {
        tripod_test_support::target::resident_bytes(self.cluster.members[0].pid()?)
    }

    /// Kills the member and starts it again.
    pub(super) async fn restart(&mut self) -> Result<()> {
        self.cluster.members[0].kill()?;
        self.cluster.members[0].start_under(&MEMORY_LIMIT)?;
        self.cluster.wait_healthy().await?;
        self.call("GET", "/api/v1/nodes", Value::Null).await.map(drop)
    }

    fn assert_no_panic(&self) -> Result<()> {
        let log = self.cluster.members[0].log();
        // In a debug build, h2 asserts that a connection which is dropped has counted its streams.
        let is_ours =
            |line: &&str| line.contains("panicked") && !line.contains("streams/counts.rs");
        let panics: Vec<&str> = log.lines().filter(is_ours).take(20).collect();
        ensure!(panics.is_empty(), "{}", panics.join("\n"));
        Ok(())
    }
}

pub(super) fn sleep_template(seconds: &str) -> Value {
    json!({ "spec": { "containers": [{ "name": "c", "image": "i", "command": ["sleep", seconds] }] } })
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
        fixture.run_workload(namespace, kind, spec).await?;
    }
    let status = json!({ "status": { "completedIndexes": "2-2147483640" } });
    fixture.call("PATCH", "/apis/batch/v1/namespaces/indexed/jobs/a/status", status).await?;
    fixture.assert_survives_restart().await
}

#[tokio::test]
async fn large_pod_templates_do_not_exhaust_memory() -> Result<()> {
    let fixture = Fixture::start(&[]).await?;
    let mut spec = json!({ "replicas": 500, "template": sleep_template("infinity") });
    spec["template"]["spec"]["containers"][0]["args"] = vec!["a"; 200_000].into();
    fixture.run_workload("large", "ReplicaSet", spec).await?;
    fixture.assert_survives_restart().await
}

#[tokio::test]
async fn maximum_durations_do_not_stop_controllers() -> Result<()> {
    let fixture = Fixture::start(&[]).await?;
    let mut template = sleep_template(&i64::MAX.to_string());
    template["spec"]["terminationGracePeriodSeconds"] = i64::MAX.into();
    template["spec"]["tolerations"] =
        json!([{ "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": i64::MAX }]);
    let spec = json!({ "parallelism": 2, "activeDeadlineSeconds": i64::MAX, "template": template });
    fixture.run_workload("durations", "Job", spec).await?;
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

    fixture.assert_survives_restart().await
}
