//! Site durability, node failures and extensions, on members that run the Kubernetes API from
//! rendered files.

mod combined;
mod durability;
mod encryption;
mod nodes;

use std::{fs, net::SocketAddr, time::Duration};

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use tripod::centers::deploy::rendered;
use tripod_test_support::{
    deployment::{Deployment, center},
    http::Http,
    kube::Kube,
    wait::eventually,
};

/// Timeout for a condition, long enough for a node to time out on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(120);
/// Name, site and role of each center. Each has one member, with the same name.
const CENTERS: [(&str, &str, &str); 3] = [
    ("production", "east", "production"),
    ("recovery", "east", "local-recovery"),
    ("remote", "west", "remote-recovery"),
];
const MEMBERS: [&str; 3] = [CENTERS[0].0, CENTERS[1].0, CENTERS[2].0];

/// Starts the members and waits until all of them serve the Kubernetes API.
async fn start(durability: &str) -> Result<(Deployment, Kube)> {
    start_with(durability, "allow-anonymous-admin: true\n").await
}

/// Like [`start`], with the lines of `settings` added to each rendered config file.
async fn start_with(durability: &str, settings: &str) -> Result<(Deployment, Kube)> {
    let centers = CENTERS.map(|(name, site, role)| center(name, site, role, &[name]));
    let mut deployment = Deployment::render(json!({
        "cluster": "test", "tls": false, "kubernetes": true, "durability": durability,
        "round-trip-ms": { "within-center": 0.2, "within-site": 1, "between-sites": 200 },
        "centers": centers,
    }))?;
    deployment.timeout = TIMEOUT;
    restart_all(&mut deployment, |config| config + settings)?;
    let data_dir = deployment.path("production/data");
    let kube =
        eventually("a kubeconfig", TIMEOUT, || async { Kube::from_data_dir(&data_dir) }).await?;
    for name in MEMBERS {
        for namespace in ["default", "kube-node-lease"] {
            let path = format!("/api/v1/namespaces/{namespace}");
            let get = || kube.call_at(api_address(&deployment, name), "GET", &path, &Value::Null);
            eventually(&path, TIMEOUT, get).await?;
        }
    }
    // Site writes are rejected until the remote member has caught up.
    let endpoint = format!("http://{}:2379", deployment.address("production"));
    let put = format!("ctl --endpoints {endpoint} put ready yes");
    eventually("a write", TIMEOUT, || async { deployment.stdout(&put) }).await?;
    Ok((deployment, kube))
}

/// Waits until `production` leads, as the rendered preference says.
async fn wait_for_preferred_leader(deployment: &Deployment) -> Result<()> {
    eventually("production leads", TIMEOUT, || async {
        let mut http = http_client(deployment, "production");
        let status = http.post("/v3/maintenance/status", &json!({}))?.json()?;
        match &status["leader"] {
            leader if leader.is_string() && *leader == status["header"]["member_id"] => Ok(()),
            _ => anyhow::bail!("{status}"),
        }
    })
    .await
}

/// Kills the running members, applies `edit` to each config file, and starts all members.
fn restart_all(deployment: &mut Deployment, edit: impl Fn(String) -> String) -> Result<()> {
    deployment.kill(&MEMBERS)?;
    deployment.edit_config(&MEMBERS, edit)?;
    deployment.start(&MEMBERS)
}

fn api_address(deployment: &Deployment, name: &str) -> SocketAddr {
    (deployment.address(name), rendered::KUBERNETES_PORT).into()
}

fn http_client(deployment: &Deployment, name: &str) -> Http {
    deployment.http(name).timeout(TIMEOUT)
}

/// Returns a Deployment or StatefulSet whose pods have the label `app: NAME`.
fn workload(kind: &str, name: &str, replicas: usize) -> Value {
    let labels = json!({ "app": name });
    let spec = json!({ "containers": [{ "name": "main", "image": "busybox" }] });
    json!({
        "apiVersion": "apps/v1", "kind": kind, "metadata": { "name": name },
        "spec": {
            "replicas": replicas, "selector": { "matchLabels": labels },
            "template": { "metadata": { "labels": labels }, "spec": spec },
        },
    })
}

/// Returns the sorted nodes of a workload's pods, with a `!` after those that are terminating.
async fn placement(kube: &Kube, api: SocketAddr, app: &str) -> Result<Vec<String>> {
    let path = format!("/api/v1/namespaces/default/pods?labelSelector=app%3D{app}");
    let list = kube.call_at(api, "GET", &path, &Value::Null).await?;
    let describe = |pod: &Value| {
        let mark = if pod["metadata"]["deletionTimestamp"].is_string() { "!" } else { "" };
        format!("{}{mark}", pod["spec"]["nodeName"].as_str().unwrap_or_default())
    };
    let mut nodes: Vec<String> =
        list["items"].as_array().into_iter().flatten().map(describe).collect();
    nodes.sort();
    Ok(nodes)
}

#[tokio::test]
async fn kubeconfig_has_a_context_per_center() -> Result<()> {
    let (deployment, _kube) = start("quorum").await?;
    let text = deployment
        .stdout("kubeconfig --data-dir tripod-centers/recovery/data --server https://other:1")?;
    ensure!(text.contains("- name: \"tripod\"\n  cluster:\n    server: https://other:1\n"));
    let file = deployment.root().join("kubeconfig");
    for (center, ..) in CENTERS {
        let context = format!("current-context: {center}");
        fs::write(&file, text.replace("current-context: tripod", &context))?;
        let config = tripod_agent::ClientConfig::from_kubeconfig(&file, deployment.root())?;
        ensure!(
            config.servers == [api_address(&deployment, center).to_string()],
            "{center}: {config:?}"
        );
    }
    Ok(())
}
