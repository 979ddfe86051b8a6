//! Site durability, node failures and extensions, on members that run the Kubernetes API from
//! rendered files.

mod combined;
mod durability;
mod encryption;
mod nodes;

use std::{
    collections::BTreeMap,
    fs,
    net::{Ipv4Addr, SocketAddr},
    path::PathBuf,
    process::{Child, Command},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tempfile::TempDir;
use tripod::centers::planning::deploy;
use tripod_test_support::{
    http::Http, kube::Kube, port::Port, process, recovery::is_promotable, wait::eventually,
};

/// Timeout for a condition, long enough for a node to time out on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(120);
/// Name, site and role of each center. Each has one member, with the same name.
const CENTERS: [(&str, &str, &str); 3] = [
    ("production", "east", "production"),
    ("recovery", "east", "local-recovery"),
    ("remote", "west", "remote-recovery"),
];

/// Three members on their own loopback addresses. Dropping it kills them and prints their logs.
struct Deployment {
    members: BTreeMap<&'static str, Child>,
    dir: TempDir,
    /// A claimed port number is unique among concurrent tests, so it also serves as a subnet ID.
    subnet: Port,
}

impl Deployment {
    /// Starts the members and waits until all of them serve the Kubernetes API.
    async fn start(durability: &str) -> Result<(Self, Kube)> {
        Self::start_with(durability, "allow-anonymous-admin: true\n").await
    }

    /// Like [`Self::start`], with the lines of `settings` added to each rendered config file.
    async fn start_with(durability: &str, settings: &str) -> Result<(Self, Kube)> {
        let mut deployment =
            Self { members: BTreeMap::new(), dir: tempfile::tempdir()?, subnet: Port::claim()? };
        let centers = CENTERS.map(|(name, site, role)| {
            let member = json!({ "name": name, "address": deployment.address(name) });
            json!({ "name": name, "site": site, "role": role, "members": [member] })
        });
        let manifest = json!({
            "cluster": "test", "tls": false, "kubernetes": true, "durability": durability,
            "round-trip-ms": { "within-center": 0.2, "within-site": 1, "between-sites": 200 },
            "centers": centers,
        });
        fs::write(deployment.dir.path().join("manifest.yaml"), manifest.to_string())?;
        deployment.tripod("center render manifest.yaml --out tripod-centers")?;
        deployment.restart_all(|config| config + settings)?;
        let data_dir = deployment.member_dir("production").join("data");
        let kube = eventually("a kubeconfig", TIMEOUT, || async { Kube::from_data_dir(&data_dir) })
            .await?;
        for (name, ..) in CENTERS {
            for namespace in ["default", "kube-node-lease"] {
                let path = format!("/api/v1/namespaces/{namespace}");
                let get = || kube.call_at(deployment.api(name), "GET", &path, &Value::Null);
                eventually(&path, TIMEOUT, get).await?;
            }
        }
        // Site writes are rejected until the remote member has caught up.
        let endpoint = format!("http://{}:2379", deployment.address("production"));
        let put = format!("ctl --endpoints {endpoint} put ready yes");
        eventually("a write", TIMEOUT, || async { deployment.tripod(&put) }).await?;
        Ok((deployment, kube))
    }

    /// Waits until `production` leads, as the rendered preference says.
    async fn wait_for_preferred_leader(&self) -> Result<()> {
        eventually("production leads", TIMEOUT, || async {
            let mut http = self.http("production");
            let status = http.post("/v3/maintenance/status", &json!({}))?.json()?;
            match &status["leader"] {
                leader if leader.is_string() && *leader == status["header"]["member_id"] => Ok(()),
                _ => anyhow::bail!("{status}"),
            }
        })
        .await
    }

    /// Waits until the remote member meets the preconditions of `center promote`.
    async fn wait_promotable(&self) -> Result<()> {
        eventually("remote can be promoted", TIMEOUT, || async {
            let report = self.http("remote").get("/tripod/member")?.text();
            ensure!(is_promotable(&serde_json::from_str(&report)?), "{report}");
            Ok(())
        })
        .await
    }

    /// Kills the running members, applies `edit` to each config file, and starts all members.
    fn restart_all(&mut self, edit: impl Fn(String) -> String) -> Result<()> {
        while let Some(name) = self.members.keys().next().copied() {
            self.kill(name)?;
        }
        for (name, ..) in CENTERS {
            let dir = self.member_dir(name);
            let config = dir.join(deploy::CONFIG_FILE);
            fs::write(&config, edit(fs::read_to_string(&config)?))?;
            self.spawn(name)?;
        }
        Ok(())
    }

    fn spawn(&mut self, name: &'static str) -> Result<()> {
        let dir = self.member_dir(name);
        let log = fs::File::options().create(true).append(true).open(dir.join("log"))?;
        let mut serve = Command::new(env!("CARGO_BIN_EXE_tripod"));
        serve.args(["serve", "--config-file", deploy::CONFIG_FILE]).current_dir(&dir);
        self.members.insert(name, serve.stderr(log).spawn()?);
        Ok(())
    }

    fn address(&self, name: &str) -> Ipv4Addr {
        let [high, low] = self.subnet.number.to_be_bytes();
        let host = (1..).zip(CENTERS).find(|(_, center)| center.0 == name);
        Ipv4Addr::new(127, high, low, host.map_or(0, |(host, _)| host))
    }

    fn api(&self, name: &str) -> SocketAddr {
        (self.address(name), deploy::KUBERNETES_PORT).into()
    }

    fn http(&self, name: &str) -> Http {
        Http::with_host(self.address(name), deploy::CLIENT_PORT).timeout(TIMEOUT)
    }

    fn member_dir(&self, name: &str) -> PathBuf {
        self.dir.path().join("tripod-centers").join(name)
    }

    fn tripod(&self, args: &str) -> Result<String> {
        let mut command = Command::new(env!("CARGO_BIN_EXE_tripod"));
        process::run(command.current_dir(self.dir.path()).args(args.split(' ')))
    }

    fn signal(&self, name: &str, signal: Signal) -> Result<()> {
        Ok(kill_process(Pid::from_child(&self.members[name]), signal)?)
    }

    fn kill(&mut self, name: &str) -> Result<()> {
        let mut member = self.members.remove(name).context("the member is not running")?;
        member.kill()?;
        member.wait()?;
        Ok(())
    }
}

impl Drop for Deployment {
    fn drop(&mut self) {
        for (name, ..) in CENTERS {
            drop(self.kill(name));
            let log = fs::read_to_string(self.member_dir(name).join("log")).unwrap_or_default();
            eprintln!("--- {name}\n{log}");
        }
    }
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
    let (deployment, _kube) = Deployment::start("quorum").await?;
    let text = deployment
        .tripod("kubeconfig --data-dir tripod-centers/recovery/data --server https://other:1")?;
    ensure!(text.contains("- name: \"tripod\"\n  cluster:\n    server: https://other:1\n"));
    let file = deployment.dir.path().join("kubeconfig");
    for (center, ..) in CENTERS {
        let context = format!("current-context: {center}");
        fs::write(&file, text.replace("current-context: tripod", &context))?;
        let config = tripod_agent::ClientConfig::from_kubeconfig(&file, deployment.dir.path())?;
        ensure!(config.servers == [deployment.api(center).to_string()], "{center}: {config:?}");
    }
    Ok(())
}
