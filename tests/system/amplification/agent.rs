//! A real agent beside the member, on a node that gets only the pods which name it.

use std::{
    fs::{self, File},
    net::Ipv4Addr,
    process::{Child, Command},
    sync::{
        Arc, Weak,
        atomic::{AtomicU32, AtomicU64, Ordering::Relaxed},
    },
    thread,
    time::Duration,
};

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use tempfile::TempDir;
use tripod_test_support::{
    binary::{tool_path, tripod},
    cluster::START_TIMEOUT,
    namespaces,
    process::run,
    tenants::{Fixture, MEMORY_LIMIT},
    wait,
};

pub(super) const NODE: &str = "real";
pub(super) const ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 168, 77, 1);
/// The only image of the node. Its command ends at once.
pub(super) const IMAGE: &str = "redis:7.0";

/// Runs a pod whose volume and variables each have over 1 MiB, so that it needs a turn for both.
pub(super) async fn run_pod(fixture: &Fixture, name: &str) -> Result<()> {
    let (metadata, prefixes) = (json!({ "name": name }), ["A", "B"]);
    let data: Value = (0..10).map(|key| (key.to_string(), "a".repeat(60_000))).collect();
    let config_map = json!({ "metadata": metadata, "data": data });
    fixture.call("POST", "/api/v1/namespaces/default/configmaps", config_map).await?;
    let items: Value =
        (0..20).map(|i| json!({ "key": (i / 2).to_string(), "path": i.to_string() })).collect();
    let container = json!({
        "name": "a", "image": IMAGE, "volumeMounts": [{ "name": "a", "mountPath": "/a" }],
        "envFrom": prefixes.map(|prefix| json!({ "prefix": prefix, "configMapRef": metadata })),
        "command": ["sh", "-c", "read -r text </a/19; test ${#text}/${#A0}/${#B9} = 60000/60000/60000"],
    });
    let spec = json!({
        "nodeName": NODE, "restartPolicy": "Never", "containers": [container],
        "volumes": [{ "name": "a", "configMap": { "name": name, "items": items } }],
    });
    let pods = "/api/v1/namespaces/default/pods";
    fixture.call("POST", pods, json!({ "metadata": metadata, "spec": spec })).await?;
    let path = format!("{pods}/{name}");
    fixture.wait_for(&path, "/status/phase", json!("Succeeded")).await?;
    fixture.call("DELETE", &path, Value::Null).await.map(drop)
}

/// The memory of the agent's `nft` processes.
#[derive(Default)]
struct Children {
    parent: AtomicU32,
    peak_bytes: AtomicU64,
}

impl Children {
    /// Samples them until the agent is dropped. One that ends between two samples has taken little.
    fn watch(this: &Weak<Self>) {
        let read = |path: String| fs::read_to_string(path).unwrap_or_default();
        while let Some(this) = this.upgrade() {
            let threads = fs::read_dir(format!("/proc/{}/task", this.parent.load(Relaxed)));
            let threads = threads.into_iter().flatten().flatten();
            let pids: String =
                threads.map(|it| read(format!("{}/children", it.path().display()))).collect();
            let pids = pids.split_whitespace().filter_map(|pid| pid.parse::<u32>().ok());
            let pids = pids.filter(|pid| read(format!("/proc/{pid}/comm")) == "nft\n");
            let peaks = pids.filter_map(|pid| super::proc_number(pid, "status", "VmHWM:").ok());
            this.peak_bytes.fetch_max(peaks.sum::<u64>() << 10, Relaxed);
            thread::sleep(Duration::from_millis(50));
        }
    }
}

pub(super) struct Agent {
    command: Command,
    process: Child,
    children: Arc<Children>,
    dir: TempDir,
}

impl Agent {
    pub(super) async fn start(fixture: &Fixture) -> Result<Self> {
        ensure!(namespaces::is_inside(), "an agent would change this machine's network");
        let machine = format!(
            "ip link add eth0 type veth peer name wire; ip link set wire up; ip link set eth0 up
             ip address add {ADDRESS}/24 dev eth0; ip route add default via 192.168.77.9
             for dir in /run /var/lib/cni /var/log; do mkdir -p $dir; mount -t tmpfs tmpfs $dir; done"
        );
        run(Command::new("sh").args(["-ec", &machine]))?;
        let dir = tempfile::tempdir()?;
        let mut command = Command::new(MEMORY_LIMIT[0]);
        command.args(&MEMORY_LIMIT[1..]).arg(tripod()).current_dir(&dir);
        command.args(["node", "--name", NODE, "--eviction-hard=", &format!("--node-ip={ADDRESS}")]);
        for (flag, path) in [
            (
                "--kubeconfig",
                fixture.cluster.members[0].data_dir.join("kubernetes/admin.kubeconfig"),
            ),
            ("--data-dir", dir.path().join("node")),
            ("--containerd", dir.path().join("c.sock")),
            ("--image-archive", tool_path("shop-images/redis.tar")?),
        ] {
            command.arg(flag).arg(path);
        }
        let process = command.stderr(File::create(dir.path().join("log"))?).spawn()?;
        let cordon = json!({ "spec": { "unschedulable": true } });
        let path = format!("/api/v1/nodes/{NODE}");
        let register = || fixture.kube.call(fixture.port.number, "PATCH", &path, &cordon);
        wait::eventually("the node", START_TIMEOUT * 3, register).await?;
        let children = Arc::new(Children { parent: process.id().into(), ..Children::default() });
        let watched = Arc::downgrade(&children);
        thread::spawn(move || Children::watch(&watched));
        Ok(Self { command, process, children, dir })
    }

    /// Returns the most memory that `nft` has taken since the last call.
    pub(super) fn take_nft_peak(&self) -> u64 {
        self.children.peak_bytes.swap(0, Relaxed)
    }

    /// Fails if the kernel has ever refused rules, or `nft` has timed out.
    pub(super) fn assert_rules_were_loaded(&self) -> Result<()> {
        let log = fs::read_to_string(self.dir.path().join("log"))?;
        let is_failure = |line: &&str| line.contains("failed") && line.contains("nft");
        let failures: Vec<_> = log.lines().filter(is_failure).take(5).collect();
        ensure!(failures.is_empty(), "{failures:?}");
        Ok(())
    }

    pub(super) fn pid(&self) -> u32 {
        self.process.id()
    }

    pub(super) fn restart(&mut self) -> Result<()> {
        self.process.kill()?;
        self.process.wait()?;
        self.process = self.command.spawn()?;
        self.children.parent.store(self.pid(), Relaxed);
        Ok(())
    }

    /// Runs a pod to its end, and waits until the agent has removed all pods with their cgroups.
    pub(super) async fn assert_runs_pods(&self, fixture: &Fixture) -> Result<()> {
        run_pod(fixture, "last").await?;
        wait::eventually("the removal of the pods", START_TIMEOUT * 6, || async {
            let left: Vec<_> = fs::read_dir(self.dir.path().join("node/pods"))?.collect();
            ensure!(left.is_empty(), "{left:?}");
            Ok(())
        })
        .await?;
        let log = fs::read_to_string(self.dir.path().join("log"))?;
        let is_ours =
            |line: &&str| line.contains("panicked") && !line.contains("streams/counts.rs");
        let panics: Vec<_> = log.lines().filter(is_ours).take(20).collect();
        ensure!(panics.is_empty(), "{panics:?}");
        Ok(())
    }
}
