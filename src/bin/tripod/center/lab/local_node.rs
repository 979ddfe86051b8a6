//! A node of `tripod center up`: the agent, its containerd and all of its containers.
//!
//! They run in the machine's network namespace, and in mount and PID namespaces of their own, so
//! that killing one process stops all of them, as a power cut would. Everything that they write is
//! under `node` in the member's directory.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
    process::Stdio,
};

use anyhow::{Context as _, bail};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tokio::process::{Child, Command};
use tripod::centers::deploy::rendered;

/// The node's directory, relative to the member's.
const DIR: &str = "node";
/// The agent's log, relative to the member's directory.
pub(super) const LOG_FILE: &str = "node.log";
/// The machine's `/run`, relative to [`DIR`]. It is emptied at each boot.
const RUN_DIR: &str = "run";
/// Where runc records each container, relative to [`RUN_DIR`].
const RUNC_STATE_DIR: &str = "containerd/runc/k8s.io";
/// The programs that a node needs, and their Debian packages.
const PROGRAMS: [(&str, &str); 3] =
    [("containerd", "containerd"), ("runc", "runc"), ("nft", "nftables")];

/// The machine's init process. Its arguments are the kubeconfig, which the member writes when it
/// first serves, and the agent's command line. The loop does what `Restart=` does in the unit.
const INIT_SCRIPT: &str = r#"set -e
mkdir -p node/run node/log /var/lib/cni
mount --bind node/run /run
mount --bind node/log /var/log
mount -t tmpfs tmpfs /var/lib/cni
until [ -e "$0" ]; do sleep 0.2; done
while :; do "$@" || true; sleep 5; done"#;

/// One node and its init process.
pub(super) struct LocalNode {
    /// Absolute path of the member's directory.
    member_dir: PathBuf,
    /// Arguments of `tripod`, as in the systemd unit.
    arguments: Vec<String>,
    /// The parent of the init process, outside the PID namespace.
    child: Option<Child>,
}

/// Checks that the programs that nodes need are installed.
///
/// # Errors
/// Names the missing packages.
pub(super) fn check_prerequisites() -> anyhow::Result<()> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let is_installed = |name| std::env::split_paths(&path).any(|dir| dir.join(name).exists());
    let missing = PROGRAMS.iter().filter(|(program, _)| !is_installed(program));
    let packages: Vec<&str> = missing.map(|(_, package)| *package).collect();
    if !packages.is_empty() {
        bail!(
            "cannot run nodes for 'kubernetes: true'; on Debian and Ubuntu: sudo apt install {} \
             containernetworking-plugins",
            packages.join(" ")
        );
    }
    Ok(())
}

impl LocalNode {
    /// Prepares a node that runs `tripod ARGUMENTS` and imports `images` (absolute paths).
    pub(super) fn new(member_dir: PathBuf, mut arguments: Vec<String>, images: &[PathBuf]) -> Self {
        arguments.push(format!("--data-dir={}", member_dir.join(DIR).display()));
        // There is no registry from which a removed image could be pulled again.
        arguments.push("--image-gc-high-threshold=100".to_owned());
        // All nodes share this machine's disk and memory, so evicting pods would not relieve it.
        arguments.push("--eviction-hard=".to_owned());
        arguments.extend(images.iter().map(|image| format!("--image-archive={}", image.display())));
        Self { member_dir, arguments, child: None }
    }

    pub(super) fn is_running(&self) -> bool {
        self.child.is_some()
    }

    /// Boots the node in a network namespace. It is killed if this process dies.
    pub(super) fn start(&mut self, binary: &Path, namespace: &str) -> anyhow::Result<()> {
        // An earlier `up` may have been killed before it could clean up.
        self.clean_up()?;
        let log = self.member_dir.join(LOG_FILE);
        let log_file = fs::File::options().create(true).append(true).open(&log);
        let log_file = log_file.with_context(|| format!("cannot write {}", log.display()))?;
        // `ip netns exec` would hide the control groups in /sys.
        let child = Command::new("nsenter")
            .arg(format!("--net={}", super::wan::namespace_path(namespace).display()))
            .args(["setpriv", "--pdeathsig", "KILL"])
            .args(["unshare", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"])
            .args(["sh", "-c", INIT_SCRIPT, rendered::KUBECONFIG_FILE])
            .arg(binary)
            .args(&self.arguments)
            .current_dir(&self.member_dir)
            .stdin(Stdio::null())
            .stdout(log_file.try_clone()?)
            .stderr(log_file)
            .kill_on_drop(true)
            .process_group(0)
            .spawn();
        self.child = Some(child.context("cannot run 'nsenter' (Debian package util-linux)")?);
        Ok(())
    }

    /// Signals every process of the node. After `KILL`, the child exits only once all are gone.
    pub(super) fn signal(&self, signal: Signal) {
        let Some(root) = self.child.as_ref().and_then(Child::id) else { return };
        let mut targets = descendants(root);
        if targets.is_empty() {
            // The init process has not started yet.
            targets.push(root);
        }
        let pids = targets.into_iter().filter_map(|pid| Pid::from_raw(i32::try_from(pid).ok()?));
        for pid in pids {
            // The process may already have exited.
            let _ = kill_process(pid, signal);
        }
    }

    /// Cleans up if the node has stopped, and returns whether it has since the last call.
    pub(super) fn reap(&mut self) -> anyhow::Result<bool> {
        if self.child.as_mut().map(Child::try_wait).transpose()?.flatten().is_none() {
            return Ok(false);
        }
        self.child = None;
        self.clean_up().map(|()| true)
    }

    /// Kills the node and cleans up after it.
    pub(super) async fn stop(&mut self) -> anyhow::Result<()> {
        self.signal(Signal::KILL);
        if let Some(mut child) = self.child.take() {
            child.wait().await?;
        }
        self.clean_up()
    }

    /// Removes what a reboot would: the containers' control groups and the contents of `/run`.
    fn clean_up(&self) -> anyhow::Result<()> {
        let run = self.member_dir.join(DIR).join(RUN_DIR);
        for container in fs::read_dir(run.join(RUNC_STATE_DIR)).into_iter().flatten().flatten() {
            let state = fs::read(container.path().join("state.json")).unwrap_or_default();
            let state: Value = serde_json::from_slice(&state).unwrap_or_default();
            let groups = state["cgroup_paths"].as_object().into_iter().flat_map(|map| map.values());
            for group in groups.filter_map(Value::as_str) {
                // Controllers can share a directory, and the host may have rebooted.
                let _ = fs::remove_dir(group);
            }
        }
        match fs::remove_dir_all(&run) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(error).with_context(|| format!("cannot remove {}", run.display()))
            }
            _ => Ok(()),
        }
    }
}

/// Returns the IDs of all processes below `root`, parents first.
fn descendants(root: u32) -> Vec<u32> {
    let mut children: BTreeMap<u32, Vec<u32>> = BTreeMap::new();
    let pid_and_parent = |entry: fs::DirEntry| {
        let pid = entry.file_name().to_str()?.parse().ok()?;
        let stat = fs::read_to_string(entry.path().join("stat")).ok()?;
        // The name in parentheses is followed by the state and the parent's ID.
        Some((pid, stat.rsplit_once(") ")?.1.split(' ').nth(1)?.parse().ok()?))
    };
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    for (pid, parent) in processes.filter_map(pid_and_parent) {
        children.entry(parent).or_default().push(pid);
    }
    let (mut found, mut pending) = (Vec::new(), vec![root]);
    while let Some(parent) = pending.pop() {
        let children = children.remove(&parent).unwrap_or_default();
        found.extend(&children);
        pending.extend(children);
    }
    found
}
