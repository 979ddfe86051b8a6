//! `tripod center up`: runs every member of a manifest locally, each in its own network namespace.
//!
//! The output of `render` is used unmodified: each member runs in its own directory with the same
//! configuration, certificates and command line as in production. Members that exit are restarted
//! after a delay, as their systemd units would be. With `kubernetes: true`, each machine also runs a
//! node. The tiebreaker runs like a member without one.

use std::{
    fs::{File, OpenOptions},
    path::{Path, PathBuf},
    process::{ExitStatus, Stdio},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use rustix::process::{Pid, Signal, kill_process};
use tokio::{
    process::{Child, Command},
    time::{Instant, sleep, timeout},
};
use tripod::centers::deploy::{
    manifest::{CLIENT_DIR, Center, Manifest, Member},
    rendered,
};

use super::{
    control::{ControlSocket, Request, Response},
    faults::{Faults, MachineState},
    local_node::{self, LocalNode},
    members,
    wan::{self, Wan},
};
use crate::{
    center::{kubernetes, render},
    output,
    signals::StopSignals,
};

/// Matches `RestartSec` in the systemd units.
const RESTART_DELAY: Duration = Duration::from_secs(2);
/// Interval between supervision passes.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long to wait for members to stop before killing them.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// If startup takes longer than this, print the log path of a member that is not ready.
const SLOW_START_THRESHOLD: Duration = Duration::from_secs(30);
/// Locked while the members run, because a host supports only one simulated network.
const LOCK_FILE: &str = "/run/tripod-center-up.lock";
/// Name of the log file in each member's directory.
const LOG_FILE: &str = "log";

/// One member and its process, and the node on the same machine.
struct Machine {
    name: String,
    dir: PathBuf,
    namespace: String,
    child: Option<Child>,
    node: Option<LocalNode>,
    /// Earliest time at which the process is restarted.
    restart_at: Instant,
    /// The effect of the faults that has been applied.
    state: MachineState,
}

/// Runs the cluster until a stop signal arrives. Each node imports the archives in `images`.
pub(in crate::center) async fn run(
    file: &Path,
    dir: &Path,
    images: &[PathBuf],
) -> anyhow::Result<()> {
    let (manifest, text) = Manifest::read_with_text(file)?;
    let is_root = rustix::process::geteuid().is_root();
    ensure!(is_root, "'tripod center up' creates network namespaces and must be run as root");
    ensure!(
        manifest.kubernetes || images.is_empty(),
        "--image-archive needs nodes; set 'kubernetes: true' in the manifest"
    );
    if manifest.kubernetes {
        crate::kubernetes::require("a manifest with 'kubernetes: true'")?;
        local_node::check_prerequisites()?;
    }
    let images: Vec<PathBuf> =
        images.iter().map(|file| absolute(file)).collect::<Result<_, _>>()?;
    let mut signals = StopSignals::new()?;
    // Lock first, since two instances would use the same network devices.
    let lock = File::create(LOCK_FILE).with_context(|| format!("cannot write {LOCK_FILE}"))?;
    ensure!(
        lock.try_lock().is_ok(),
        "'tripod center up' is already running on this machine; stop it first"
    );
    let wan = Wan::new(&manifest)?;
    ensure!(
        render::cluster_state(&manifest, dir) == tripod::config::ClusterState::New
            || manifest.members().any(|(_, member)| dir.join(&member.name).join("data").exists()),
        "{} belongs to a cluster that has other voters, or runs elsewhere; use another --dir",
        dir.display()
    );
    render::write(&manifest, &text, dir)?;
    let control = ControlSocket::bind(dir)?;
    let mut cluster = LocalCluster::new(&manifest, &absolute(dir)?, wan, &images)?;
    let result = tokio::select! {
        _ = signals.wait() => Ok(()),
        Err(error) = report_startup(&manifest, dir) => Err(error),
        Err(error) = cluster.serve(&control) => Err(error),
    };
    output::print_line("stopping the members");
    signals.abortable(cluster.stop()).await;
    result
}

fn absolute(path: &Path) -> anyhow::Result<PathBuf> {
    path.canonicalize().with_context(|| format!("cannot read {}", path.display()))
}

/// Prints startup progress, then usage hints once all members and nodes are ready.
async fn report_startup(manifest: &Manifest, dir: &Path) -> anyhow::Result<()> {
    let count = manifest.members().count();
    let tiebreaker = manifest.tiebreaker_machine().map_or("", |_| " and the tiebreaker");
    output::print_line(&format!(
        "starting {count} members{tiebreaker} in separate network namespaces, with data in {}",
        dir.display()
    ));
    let progress = Progress { manifest, dir, started: Instant::now() };
    progress.wait_for_all("members", LOG_FILE, || members::serving_members(manifest, dir)).await?;
    let mut kubectl_hint = String::new();
    if manifest.kubernetes {
        while !kubernetes::export_kubeconfig(manifest, dir)? {
            sleep(POLL_INTERVAL).await;
        }
        let client = kubernetes::client(dir, manifest.members().map(|(_, member)| member))?;
        let ready_nodes = || async { Ok(kubernetes::ready_nodes(&client).await) };
        progress.wait_for_all("nodes", local_node::LOG_FILE, ready_nodes).await?;
        kubectl_hint = format!(
            "\n  export KUBECONFIG={}\n  \
             kubectl get nodes -o wide             # --context CENTER selects a center",
            output::shell_quote(absolute(&kubernetes::kubeconfig_path(dir))?)
        );
    }
    let env = dir.join(CLIENT_DIR).join(render::ENV_FILE);
    let preferred_center =
        manifest.preference().first().map(|name| (*name).to_owned()).unwrap_or_default();
    output::print_line(&format!(
        "\nAll members are ready. In another shell, run as root from this directory:\n\n  \
         tripod center status                  # roles, replication lag and RPO\n  \
         tripod center drill {preferred_center}        # partition that center for 30 s\n  \
         set -a; . {}; set +a   # for tripod ctl and etcdctl\n  \
         tripod ctl put hello world{kubectl_hint}\n\nPress Ctrl-C to stop. Data is kept in {}.",
        output::shell_quote(env),
        dir.display()
    ));
    Ok(())
}

/// Reports how many machines have started.
struct Progress<'a> {
    manifest: &'a Manifest,
    dir: &'a Path,
    started: Instant,
}

impl Progress<'_> {
    /// Waits until `ready` returns the names of all members. `what` and `log` are for messages.
    async fn wait_for_all<F>(
        &self,
        what: &str,
        log: &str,
        ready: impl Fn() -> F,
    ) -> anyhow::Result<()>
    where
        F: Future<Output = anyhow::Result<Vec<String>>>,
    {
        let count = self.manifest.members().count();
        let (mut reported, mut has_warned) = (0, false);
        loop {
            let ready = ready().await?;
            let names = self.manifest.members().map(|(_, member)| &member.name);
            let missing: Vec<&String> = names.filter(|name| !ready.contains(name)).collect();
            if count - missing.len() > reported {
                reported = count - missing.len();
                let seconds = self.started.elapsed().as_secs_f64();
                output::print_line(&format!("[{seconds:.1} s] {reported} of {count} {what} ready"));
            }
            let Some(name) = missing.first() else { return Ok(()) };
            if self.started.elapsed() > SLOW_START_THRESHOLD && !has_warned {
                has_warned = true;
                let log = self.dir.join(name).join(log);
                let log = log.display();
                output::print_line(&format!("{name} is not ready yet; check its log: {log}"));
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

struct LocalCluster {
    /// Path to the current executable. If the file is replaced, members pick it up on their next
    /// restart.
    binary: PathBuf,
    wan: Wan,
    machines: Vec<Machine>,
    faults: Faults,
}

impl LocalCluster {
    fn new(manifest: &Manifest, dir: &Path, wan: Wan, images: &[PathBuf]) -> anyhow::Result<Self> {
        let machine = |(center, member): (Option<&Center>, &Member)| Machine {
            name: member.name.clone(),
            dir: dir.join(&member.name),
            namespace: wan::namespace(&manifest.cluster.value, &member.name),
            child: None,
            node: center.filter(|_| manifest.kubernetes).map(|center| {
                let arguments = rendered::node_arguments(center, member);
                LocalNode::new(dir.join(&member.name), arguments, images)
            }),
            restart_at: Instant::now(),
            state: MachineState::default(),
        };
        let members = manifest.members().map(|(center, member)| (Some(center), member));
        let tiebreaker = manifest.tiebreaker_machine().map(|it| (None, it));
        let machines = members.chain(tiebreaker).map(machine).collect();
        let binary = std::env::current_exe().context("failed to locate the current executable")?;
        Ok(Self { binary, wan, machines, faults: Faults::new(manifest) })
    }

    /// Supervises the machines and serves the control socket. Returns only on failure.
    async fn serve(&mut self, control: &ControlSocket) -> anyhow::Result<()> {
        loop {
            self.supervise()?;
            if let Ok(accepted) = timeout(POLL_INTERVAL, control.accept()).await {
                ControlSocket::serve(accepted, |request| self.handle(&request)).await;
            }
        }
    }

    /// Clears expired faults, boots restored machines and starts members that are not running.
    fn supervise(&mut self) -> anyhow::Result<()> {
        let now = Instant::now();
        for change in self.faults.expire(now.into_std()) {
            output::print_line(&change);
        }
        self.apply_faults();
        for (index, machine) in self.machines.iter_mut().enumerate() {
            machine.reap(now)?;
            if machine.state.is_off && !self.faults.state(index).is_off && machine.is_stopped() {
                self.wan.power_on(index)?;
                (machine.state.is_off, machine.restart_at) = (false, now);
            }
            if !machine.state.is_off && !machine.state.is_paused {
                machine.start_missing(&self.binary, now)?;
            }
        }
        Ok(())
    }

    fn handle(&mut self, request: &Request) -> Response {
        let change = self.faults.handle(request, Instant::now().into_std())?;
        self.apply_faults();
        output::print_line(&change);
        Ok(change)
    }

    /// Applies the faults to the network and the processes. Machines boot in [`Self::supervise`],
    /// once their old processes have exited.
    fn apply_faults(&mut self) {
        // Disconnect all machines first, so that none of them sees another one's connections close.
        for index in 0..self.machines.len() {
            let state = self.faults.state(index);
            self.wan.set_partition(index, state.partition, state.spans);
            if state.is_off {
                self.wan.power_off(index);
            }
        }
        for (index, machine) in self.machines.iter_mut().enumerate() {
            let (old, new) = (machine.state, self.faults.state(index));
            if new.is_off && !old.is_off {
                machine.signal_all(Signal::KILL);
            } else if new.is_paused != old.is_paused {
                machine.signal_all(if new.is_paused { Signal::STOP } else { Signal::CONT });
            }
            machine.state = MachineState { is_off: old.is_off || new.is_off, ..new };
        }
    }

    async fn stop(mut self) {
        for node in self.machines.iter_mut().filter_map(|machine| machine.node.as_mut()) {
            if let Err(error) = node.stop().await {
                output::print_line(&format!("failed to clean up after a node: {error:#}"));
            }
        }
        for machine in &self.machines {
            // A paused process cannot handle SIGTERM.
            machine.signal(Signal::CONT);
            machine.signal(Signal::TERM);
        }
        let deadline = Instant::now() + STOP_TIMEOUT;
        for machine in &mut self.machines {
            let Some(child) = &mut machine.child else { continue };
            let remaining = deadline.saturating_duration_since(Instant::now());
            if timeout(remaining, child.wait()).await.is_err() {
                output::print_line(&format!("{} did not stop in time; killing it", machine.name));
                // The process may already have exited.
                let _ = child.kill().await;
            }
        }
    }
}

impl Machine {
    /// Collects the processes that have exited.
    fn reap(&mut self, now: Instant) -> anyhow::Result<()> {
        if let Some(status) = self.child.as_mut().map(Child::try_wait).transpose()?.flatten() {
            (self.child, self.restart_at) = (None, now + RESTART_DELAY);
            if !self.state.is_off {
                self.report_exit(status);
            }
        }
        let has_node_stopped = self.node.as_mut().map_or(Ok(false), LocalNode::reap)?;
        // Its init process restarts the agent, so this is a problem with the namespaces or mounts.
        ensure!(
            !has_node_stopped || self.state.is_off,
            "node {} has stopped; see {}",
            self.name,
            self.dir.join(local_node::LOG_FILE).display()
        );
        Ok(())
    }

    fn is_stopped(&self) -> bool {
        self.child.is_none() && !self.node.as_ref().is_some_and(LocalNode::is_running)
    }

    /// Starts the processes that are not running.
    fn start_missing(&mut self, binary: &Path, now: Instant) -> anyhow::Result<()> {
        if self.child.is_none() && self.restart_at <= now {
            self.child = Some(self.start(binary)?);
        }
        if let Some(node) = self.node.as_mut().filter(|node| !node.is_running()) {
            node.start(binary, &self.namespace)?;
        }
        Ok(())
    }

    /// Runs the systemd unit's command in the member's namespace. The child is killed if this
    /// process dies.
    fn start(&self, binary: &Path) -> anyhow::Result<Child> {
        let log = self.dir.join(LOG_FILE);
        let log_file = OpenOptions::new().create(true).append(true).open(&log);
        let log_file = log_file.with_context(|| format!("cannot write {}", log.display()))?;
        Command::new("ip")
            .args(["netns", "exec", &self.namespace, "setpriv", "--pdeathsig", "KILL"])
            .arg(binary)
            .args(["serve", "--config-file", rendered::CONFIG_FILE])
            .current_dir(&self.dir)
            .stdin(Stdio::null())
            .stdout(log_file.try_clone()?)
            .stderr(log_file)
            .kill_on_drop(true)
            .process_group(0)
            .spawn()
            .context("cannot run 'ip netns exec'")
    }

    /// Signals the member and all processes of the node.
    fn signal_all(&self, signal: Signal) {
        self.signal(signal);
        if let Some(node) = &self.node {
            node.signal(signal);
        }
    }

    /// Signals the member.
    fn signal(&self, signal: Signal) {
        let pid = self.child.as_ref().and_then(Child::id).and_then(|pid| i32::try_from(pid).ok());
        if let Some(pid) = pid.and_then(Pid::from_raw) {
            // The process may already have exited.
            let _ = kill_process(pid, signal);
        }
    }

    fn report_exit(&self, status: ExitStatus) {
        let (name, log) = (&self.name, self.dir.join(LOG_FILE));
        output::print_line(&format!(
            "member {name} exited ({status}) and will be restarted; see {}",
            log.display()
        ));
    }
}
