//! `tripod center up`: every member of a manifest on this machine, each on a machine of its own as far as it can tell.
//!
//! What `render` writes is started as it stands: the same configuration, certificates and command line, in the
//! member's folder. Members that end are started again after a while, as their systemd unit says.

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
use tripod::{
    bench::output,
    centers::planning::{
        deploy,
        manifest::{CLIENT_DIR, Manifest},
    },
};

use super::{
    control::{ControlSocket, FaultKind, Request},
    render, status,
    wan::{self, Wan},
};
use crate::signals::StopSignals;

/// As `RestartSec` of the units.
const RESTART_DELAY: Duration = Duration::from_secs(2);
/// How often the members are looked after.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time for the members to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// A start that takes longer says where to look.
const SLOW_START_THRESHOLD: Duration = Duration::from_secs(30);
/// Held while the members run: there is one such network on a machine.
const LOCK_FILE: &str = "/run/tripod-center-up.lock";
/// The log of a member, in its folder.
const LOG_FILE: &str = "log";
/// Longest time for which a center is taken away.
const FAULT_SECONDS_MAX: u64 = 3_600;

/// One member and its process.
struct Machine {
    name: String,
    center: usize,
    dir: PathBuf,
    namespace: String,
    child: Option<Child>,
    /// When it is started again; not before.
    restart_at: Instant,
}

/// A center that is away until then.
struct ActiveFault {
    center: usize,
    kind: FaultKind,
    until: Instant,
}

/// Runs until it is told to stop.
pub(super) async fn run(file: &Path, dir: &Path) -> anyhow::Result<()> {
    let (manifest, text) = super::read_manifest(file)?;
    let is_root = rustix::process::geteuid().is_root();
    ensure!(is_root, "'tripod center up' makes network namespaces: run it as root");
    let mut signals = StopSignals::new()?;
    // Before anything is touched: two would take each other's devices.
    let lock = File::create(LOCK_FILE).with_context(|| format!("cannot write {LOCK_FILE}"))?;
    ensure!(
        lock.try_lock().is_ok(),
        "another 'tripod center up' runs on this machine: stop it first"
    );
    let wan = Wan::new(&manifest)?;
    render::write(&manifest, &text, dir, &[])?;
    let control = ControlSocket::bind(dir)?;
    let mut cluster = LocalCluster::new(&manifest, dir, wan)?;
    let startup = report_startup(&manifest, dir);
    tokio::pin!(startup);
    let mut is_ready = false;
    loop {
        cluster.supervise()?;
        tokio::select! {
            _ = signals.wait() => break,
            result = &mut startup, if !is_ready => {
                result?;
                is_ready = true;
            }
            accepted = control.accept() => ControlSocket::serve(accepted, |request| cluster.inject_fault(&request)).await,
            () = sleep(POLL_INTERVAL) => {}
        }
    }
    output::print_line("stopping the members");
    signals.abortable(cluster.stop()).await;
    Ok(())
}

/// Tells when everybody serves, and what to do then.
async fn report_startup(manifest: &Manifest, dir: &Path) -> anyhow::Result<()> {
    let count = manifest.members().count();
    output::print_line(&format!(
        "starting {count} members, each in a network of its own, under {}",
        dir.display()
    ));
    let started = Instant::now();
    let mut ready = 0;
    let mut has_warned = false;
    while ready < count {
        let serving = status::serving_members(manifest, dir).await?;
        if serving.len() > ready {
            ready = serving.len();
            output::print_line(&format!(
                "[{:.1} s] {ready} of {count} serve",
                started.elapsed().as_secs_f64()
            ));
        }
        if started.elapsed() > SLOW_START_THRESHOLD && !has_warned {
            has_warned = true;
            let missing = manifest.members().find(|(_, member)| !serving.contains(&member.name));
            if let Some((_, member)) = missing {
                let log = dir.join(&member.name).join(LOG_FILE);
                output::print_line(&format!(
                    "{} does not serve yet; its log may say why: {}",
                    member.name,
                    log.display()
                ));
            }
        }
        sleep(POLL_INTERVAL).await;
    }
    let env = dir.join(CLIENT_DIR).join(render::ENV_FILE);
    let production =
        manifest.preference().first().map(|name| (*name).to_owned()).unwrap_or_default();
    output::print_line(&format!(
        "\nAll members are ready. In another shell, run from this directory:\n\n  \
         tripod center status                  # roles, replication lag and RPO\n  \
         tripod center drill {production}        # partition that center for 30 s\n  \
         set -a; . {}; set +a   # for tripod ctl and etcdctl\n  \
         tripod ctl put hello world\n\nPress Ctrl-C to stop. Data is kept in {}.",
        env.display(),
        dir.display()
    ));
    Ok(())
}

struct LocalCluster {
    /// This one; what is put in its place meanwhile runs from the next start on.
    binary: PathBuf,
    wan: Wan,
    centers: Vec<String>,
    machines: Vec<Machine>,
    faults: Vec<ActiveFault>,
}

impl LocalCluster {
    fn new(manifest: &Manifest, dir: &Path, wan: Wan) -> anyhow::Result<Self> {
        let centers: Vec<String> = manifest.centers().map(|center| center.name.clone()).collect();
        let machine = |(center, member): (
            &tripod::centers::planning::manifest::Center,
            &tripod::centers::planning::manifest::Member,
        )| Machine {
            name: member.name.clone(),
            center: centers.iter().position(|name| *name == center.name).unwrap_or_default(),
            dir: dir.join(&member.name),
            namespace: wan::namespace(&manifest.cluster.value, &member.name),
            child: None,
            restart_at: Instant::now(),
        };
        let machines = manifest.members().map(machine).collect();
        let binary = std::env::current_exe().context("cannot find this program")?;
        Ok(Self { binary, wan, centers, machines, faults: Vec::new() })
    }

    /// Brings back centers whose time is over, and starts members that do not run.
    fn supervise(&mut self) -> anyhow::Result<()> {
        let now = Instant::now();
        let expired: Vec<ActiveFault> =
            self.faults.extract_if(.., |fault| fault.until <= now).collect();
        for ActiveFault { center, kind, .. } in expired {
            match kind {
                FaultKind::Partition => self.wan.set_partitioned(center, false),
                FaultKind::Pause => self.signal(center, Signal::CONT),
                FaultKind::Kill | FaultKind::MoveLeader => {}
            }
            output::print_line(&format!("center {} is back", self.centers[center]));
        }
        for machine in &mut self.machines {
            if let Some(child) = &mut machine.child {
                let Some(status) = child.try_wait()? else { continue };
                machine.child = None;
                machine.restart_at = machine.restart_at.max(now + RESTART_DELAY);
                machine.report_exit(status);
            } else if machine.restart_at <= now {
                machine.child = Some(machine.start(&self.binary)?);
            }
        }
        Ok(())
    }

    fn inject_fault(&mut self, request: &Request) -> Result<(), String> {
        let Request { center: name, fault: kind, seconds } = request;
        let Some(center) = self.centers.iter().position(|center| center == name) else {
            return Err(format!(
                "unknown center {name}; expected one of: {}",
                self.centers.join(", ")
            ));
        };
        if let Some(fault) = self.faults.first() {
            let name = &self.centers[fault.center];
            return Err(format!("center {name} is away already: wait until it is back"));
        }
        if !(1..=FAULT_SECONDS_MAX).contains(seconds) {
            return Err(format!("a center is taken away for 1 to {FAULT_SECONDS_MAX} seconds"));
        }
        let until = Instant::now() + Duration::from_secs(*seconds);
        match kind {
            FaultKind::Partition => self.wan.set_partitioned(center, true),
            FaultKind::Pause => self.signal(center, Signal::STOP),
            FaultKind::Kill => {
                for machine in self.machines.iter_mut().filter(|machine| machine.center == center) {
                    machine.restart_at = until;
                }
                self.signal(center, Signal::KILL);
            }
            FaultKind::MoveLeader => {
                return Err("a leader moves by itself: nothing is taken away".to_owned());
            }
        }
        self.faults.push(ActiveFault { center, kind: *kind, until });
        output::print_line(&format!("center {name} is away for {seconds} s"));
        Ok(())
    }

    fn signal(&self, center: usize, signal: Signal) {
        for machine in self.machines.iter().filter(|machine| machine.center == center) {
            machine.signal(signal);
        }
    }

    async fn stop(mut self) {
        for machine in &self.machines {
            // A frozen one hears nothing.
            machine.signal(Signal::CONT);
            machine.signal(Signal::TERM);
        }
        let deadline = Instant::now() + STOP_TIMEOUT;
        for machine in &mut self.machines {
            let Some(child) = &mut machine.child else { continue };
            let remaining = deadline.saturating_duration_since(Instant::now());
            if timeout(remaining, child.wait()).await.is_err() {
                output::print_line(&format!("{} does not stop and is killed", machine.name));
                // It has ended meanwhile.
                let _ = child.kill().await;
            }
        }
    }
}

impl Machine {
    /// The command of its systemd unit, in its network and with the death of this process as its own.
    fn start(&self, binary: &Path) -> anyhow::Result<Child> {
        let log = self.dir.join(LOG_FILE);
        let log_file = OpenOptions::new().create(true).append(true).open(&log);
        let log_file = log_file.with_context(|| format!("cannot write {}", log.display()))?;
        Command::new("ip")
            .args(["netns", "exec", &self.namespace, "setpriv", "--pdeathsig", "KILL"])
            .arg(binary)
            .args(["serve", "--config-file", deploy::CONFIG_FILE])
            .current_dir(&self.dir)
            .stdin(Stdio::null())
            .stdout(log_file.try_clone()?)
            .stderr(log_file)
            .kill_on_drop(true)
            .process_group(0)
            .spawn()
            .context("cannot run 'ip netns exec'")
    }

    fn signal(&self, signal: Signal) {
        let pid = self.child.as_ref().and_then(Child::id).and_then(|pid| i32::try_from(pid).ok());
        if let Some(pid) = pid.and_then(Pid::from_raw) {
            // It has ended meanwhile.
            let _ = kill_process(pid, signal);
        }
    }

    fn report_exit(&self, status: ExitStatus) {
        let (name, log) = (&self.name, self.dir.join(LOG_FILE));
        output::print_line(&format!(
            "member {name} has ended ({status}) and is started again; its log: {}",
            log.display()
        ));
    }
}
