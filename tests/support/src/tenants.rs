//! One member with the Kubernetes API, and requests of its administrator and its tenants.

use std::net::Ipv4Addr;

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use crate::{
    cluster::{Cluster, Options, START_TIMEOUT},
    http::HttpResponse,
    kube::Kube,
    port::Port,
    wait,
};

/// Limits the data segment to 3 GiB, so that a regression cannot exhaust the host's memory.
pub const MEMORY_LIMIT: [&str; 3] = ["sh", "-c", "ulimit -d 3145728 && exec \"$0\" \"$@\""];

/// One member with the Kubernetes API and a simulated node.
pub struct Fixture {
    pub cluster: Cluster,
    pub port: Port,
    pub kube: Kube,
}

impl Fixture {
    pub async fn start(flags: &[&str]) -> Result<Self> {
        Self::start_with(flags, 0).await
    }

    /// Sets the limit by a variable, which a binary from before that setting ignores.
    pub async fn start_with(flags: &[&str], memory_limit_bytes: u64) -> Result<Self> {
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

    pub async fn call(&self, method: &str, path: &str, body: Value) -> Result<Value> {
        let call = || self.kube.call(self.port.number, method, path, &body);
        wait::eventually(path, START_TIMEOUT, call).await
    }

    /// Waits until the field at the JSON `pointer` has the expected value, and returns the object.
    pub async fn wait_for(&self, path: &str, pointer: &str, expected: Value) -> Result<Value> {
        wait::eventually(path, START_TIMEOUT * 3, || async {
            let object = self.kube.call(self.port.number, "GET", path, &Value::Null).await?;
            let actual = object.pointer(pointer);
            ensure!(actual == Some(&expected), "{pointer} is {actual:?}, expected {expected}");
            Ok(object)
        })
        .await
    }

    pub fn resident_bytes(&self) -> Result<u64> {
        crate::target::resident_bytes(self.cluster.members[0].pid()?)
    }

    /// Kills the member and starts it again.
    pub async fn restart(&mut self) -> Result<()> {
        self.cluster.members[0].kill()?;
        self.cluster.members[0].start_under(&MEMORY_LIMIT)?;
        self.cluster.wait_healthy().await?;
        self.call("GET", "/api/v1/nodes", Value::Null).await.map(drop)
    }

    pub fn assert_no_panic(&self) -> Result<()> {
        let log = self.cluster.members[0].log();
        // In a debug build, h2 asserts that a connection which is dropped has counted its streams.
        let is_ours =
            |line: &&str| line.contains("panicked") && !line.contains("streams/counts.rs");
        let panics: Vec<&str> = log.lines().filter(is_ours).take(20).collect();
        ensure!(panics.is_empty(), "{}", panics.join("\n"));
        Ok(())
    }

    /// Creates a namespace whose service accounts have `role` in it.
    pub async fn add_tenant(&self, namespace: &str, role: &str) -> Result<()> {
        self.call("POST", "/api/v1/namespaces", json!({ "metadata": { "name": namespace } }))
            .await?;
        let binding = json!({
            "metadata": { "name": "tenant" }, "roleRef": { "kind": "ClusterRole", "name": role },
            "subjects": [{ "kind": "Group", "name": format!("system:serviceaccounts:{namespace}") }],
        });
        let path =
            format!("/apis/rbac.authorization.k8s.io/v1/namespaces/{namespace}/rolebindings");
        self.call("POST", &path, binding).await?;
        wait::eventually("the tenant's permissions", START_TIMEOUT, || async {
            expect(200, self.as_tenant(namespace, "GET", &path, &Value::Null).await?)
        })
        .await
        .map(drop)
    }

    pub async fn send(
        &self,
        headers: &[(&str, &str)],
        method: &str,
        path: &str,
        body: &Value,
    ) -> Result<HttpResponse> {
        let address = (Ipv4Addr::LOCALHOST, self.port.number).into();
        self.kube.request(address, method, path, headers, body).await
    }

    pub async fn as_tenant(
        &self,
        namespace: &str,
        method: &str,
        path: &str,
        body: &Value,
    ) -> Result<HttpResponse> {
        let user = format!("system:serviceaccount:{namespace}:default");
        self.send(&[("impersonate-user", &user)], method, path, body).await
    }

    pub async fn text(&self, path: &str) -> Result<String> {
        Ok(expect(200, self.send(&[], "GET", path, &Value::Null).await?)?.text())
    }

    /// Rolls out a Deployment as a new tenant, and writes to the store directly.
    pub async fn assert_others_are_served(&self, namespace: &str) -> Result<()> {
        self.add_tenant(namespace, "admin").await?;
        let path = format!("/apis/apps/v1/namespaces/{namespace}/deployments");
        expect(201, self.as_tenant(namespace, "POST", &path, &workload(2)).await?)?;
        self.wait_for(&path, "/items/0/status/availableReplicas", json!(2)).await?;
        self.cluster.members[0].client().put(namespace.to_owned(), "written").await?;
        Ok(())
    }
}

pub fn expect(status: u16, response: HttpResponse) -> Result<HttpResponse> {
    ensure!(
        response.status == status,
        "expected {status}: {} {}",
        response.status,
        response.text()
    );
    Ok(response)
}

pub fn workload(replicas: i32) -> Value {
    let mut template = sleep_template("infinity");
    template["metadata"] = json!({ "labels": { "app": "a" } });
    let spec = json!({ "replicas": replicas, "selector": { "matchLabels": { "app": "a" } }, "template": template });
    json!({ "metadata": { "name": "a" }, "spec": spec })
}

pub fn sleep_template(seconds: &str) -> Value {
    json!({ "spec": { "containers": [{ "name": "c", "image": "i", "command": ["sleep", seconds] }] } })
}
