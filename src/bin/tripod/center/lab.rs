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
    control::{Door, How, Request},
    render, status,
    wan::{self, Wan},
};
use crate::signals::StopSignals;

/// As `RestartSec` of the units.
const RESTART_AFTER: Duration = Duration::from_secs(2);
/// How often the members are looked after.
const LOOK: Duration = Duration::from_millis(100);
/// Time for the members to stop.
const STOP_LIMIT: Duration = Duration::from_secs(20);
/// A start that takes longer says where to look.
const SLOW_START: Duration = Duration::from_secs(30);
/// Held while the members run: there is one such network on a machine.
const LOCK_FILE: &str = "/run/tripod-center-up.lock";
/// The log of a member, in its folder.
const LOG_FILE: &str = "log";
/// Longest time for which a center is taken away.
const AWAY_SECONDS_MAX: u64 = 3_600;

/// One member and its process.
struct Machine {
    name: String,
    center: usize,
    folder: PathBuf,
    namespace: String,
    child: Option<Child>,
    /// When it is started again; not before.
    rests_until: Instant,
}

/// A center that is away until then.
struct Away {
    center: usize,
    how: How,
    until: Instant,
}

/// Runs until it is told to stop.
pub(super) async fn run(file: &Path, dir: &Path) -> anyhow::Result<()> {
    let (manifest, text) = super::read(file)?;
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
    let door = Door::open(dir)?;
    let mut lab = Lab::new(&manifest, dir, wan)?;
    let greeting = greet(&manifest, dir);
    tokio::pin!(greeting);
    let mut has_greeted = false;
    loop {
        lab.look_after()?;
        tokio::select! {
            _ = signals.wait() => break,
            greeted = &mut greeting, if !has_greeted => {
                greeted?;
                has_greeted = true;
            }
            asked = door.asked() => Door::answer(asked, |request| lab.take_away(&request)).await,
            () = sleep(LOOK) => {}
        }
    }
    output::line("stopping the members");
    signals.abortable(lab.stop()).await;
    Ok(())
}

/// Tells when everybody serves, and what to do then.
async fn greet(manifest: &Manifest, dir: &Path) -> anyhow::Result<()> {
    let count = manifest.members().count();
    output::line(&format!(
        "starting {count} members, each in a network of its own, under {}",
        dir.display()
    ));
    let began = Instant::now();
    let mut told = 0;
    let mut has_complained = false;
    while told < count {
        let serving = status::serving(manifest, dir).await?;
        if serving.len() > told {
            told = serving.len();
            output::line(&format!(
                "[{:.1} s] {told} of {count} serve",
                began.elapsed().as_secs_f64()
            ));
        }
        if began.elapsed() > SLOW_START && !has_complained {
            has_complained = true;
            let missing = manifest.members().find(|(_, member)| !serving.contains(&member.name));
            if let Some((_, member)) = missing {
                let log = dir.join(&member.name).join(LOG_FILE);
                output::line(&format!(
                    "{} does not serve yet; its log may say why: {}",
                    member.name,
                    log.display()
                ));
            }
        }
        sleep(LOOK).await;
    }
    let env = dir.join(CLIENT_DIR).join(render::ENV_FILE);
    let production =
        manifest.preference().first().map(|name| (*name).to_owned()).unwrap_or_default();
    output::line(&format!(
        "\nAll members serve. In another shell, in this folder:\n\n  \
         tripod center status                  # who leads, who lags\n  \
         tripod center drill {production}        # lose that center for half a minute\n  \
         set -a; . {}; set +a   # for tripod ctl and etcdctl\n  \
         tripod ctl put hello world\n\nCtrl-C stops them. The data stays in {}.",
        env.display(),
        dir.display()
    ));
    Ok(())
}

struct Lab {
    /// This one; what is put in its place meanwhile runs from the next start on.
    program: PathBuf,
    wan: Wan,
    centers: Vec<String>,
    machines: Vec<Machine>,
    away: Vec<Away>,
}

impl Lab {
    fn new(manifest: &Manifest, dir: &Path, wan: Wan) -> anyhow::Result<Self> {
        let centers: Vec<String> = manifest.centers().map(|center| center.name.clone()).collect();
        let machine = |(center, member): (
            &tripod::centers::planning::manifest::Center,
            &tripod::centers::planning::manifest::Member,
        )| Machine {
            name: member.name.clone(),
            center: centers.iter().position(|name| *name == center.name).unwrap_or_default(),
            folder: dir.join(&member.name),
            namespace: wan::namespace(&manifest.cluster.value, &member.name),
            child: None,
            rests_until: Instant::now(),
        };
        let machines = manifest.members().map(machine).collect();
        let program = std::env::current_exe().context("cannot find this program")?;
        Ok(Self { program, wan, centers, machines, away: Vec::new() })
    }

    /// Brings back centers whose time is over, and starts members that do not run.
    fn look_after(&mut self) -> anyhow::Result<()> {
        let now = Instant::now();
        let back: Vec<Away> = self.away.extract_if(.., |away| away.until <= now).collect();
        for Away { center, how, .. } in back {
            match how {
                How::Cut => self.wan.cut(center, false),
                How::Freeze => self.signal(center, Signal::CONT),
                How::Kill | How::Move => {}
            }
            output::line(&format!("center {} is back", self.centers[center]));
        }
        for machine in &mut self.machines {
            if let Some(child) = &mut machine.child {
                let Some(ended) = child.try_wait()? else { continue };
                machine.child = None;
                machine.rests_until = machine.rests_until.max(now + RESTART_AFTER);
                machine.tell_end(ended);
            } else if machine.rests_until <= now {
                machine.child = Some(machine.start(&self.program)?);
            }
        }
        Ok(())
    }

    fn take_away(&mut self, request: &Request) -> Result<(), String> {
        let Request { center: name, how, seconds } = request;
        let Some(center) = self.centers.iter().position(|center| center == name) else {
            return Err(format!("there is no center {name}, only {}", self.centers.join(", ")));
        };
        if let Some(away) = self.away.first() {
            let name = &self.centers[away.center];
            return Err(format!("center {name} is away already: wait until it is back"));
        }
        if !(1..=AWAY_SECONDS_MAX).contains(seconds) {
            return Err(format!("a center is taken away for 1 to {AWAY_SECONDS_MAX} seconds"));
        }
        let until = Instant::now() + Duration::from_secs(*seconds);
        match how {
            How::Cut => self.wan.cut(center, true),
            How::Freeze => self.signal(center, Signal::STOP),
            How::Kill => {
                for machine in self.machines.iter_mut().filter(|machine| machine.center == center) {
                    machine.rests_until = until;
                }
                self.signal(center, Signal::KILL);
            }
            How::Move => return Err("a leader moves by itself: nothing is taken away".to_owned()),
        }
        self.away.push(Away { center, how: *how, until });
        output::line(&format!("center {name} is away for {seconds} s"));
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
        let deadline = Instant::now() + STOP_LIMIT;
        for machine in &mut self.machines {
            let Some(child) = &mut machine.child else { continue };
            let left = deadline.saturating_duration_since(Instant::now());
            if timeout(left, child.wait()).await.is_err() {
                output::line(&format!("{} does not stop and is killed", machine.name));
                // It has ended meanwhile.
                let _ = child.kill().await;
            }
        }
    }
}

impl Machine {
    /// The command of its systemd unit, in its network and with the death of this process as its own.
    fn start(&self, program: &Path) -> anyhow::Result<Child> {
        let log = self.folder.join(LOG_FILE);
        let open = OpenOptions::new().create(true).append(true).open(&log);
        let open = open.with_context(|| format!("cannot write {}", log.display()))?;
        Command::new("ip")
            .args(["netns", "exec", &self.namespace, "setpriv", "--pdeathsig", "KILL"])
            .arg(program)
            .args(["serve", "--config-file", deploy::CONFIG_FILE])
            .current_dir(&self.folder)
            .stdin(Stdio::null())
            .stdout(open.try_clone()?)
            .stderr(open)
            .kill_on_drop(true)
            .process_group(0)
            .spawn()
            .context("cannot run 'ip netns exec'")
    }

    fn signal(&self, signal: Signal) {
        let id = self.child.as_ref().and_then(Child::id).and_then(|id| i32::try_from(id).ok());
        if let Some(id) = id.and_then(Pid::from_raw) {
            // It has ended meanwhile.
            let _ = kill_process(id, signal);
        }
    }

    fn tell_end(&self, ended: ExitStatus) {
        let (name, log) = (&self.name, self.folder.join(LOG_FILE));
        output::line(&format!(
            "member {name} has ended ({ended}) and is started again; its log: {}",
            log.display()
        ));
    }
}
