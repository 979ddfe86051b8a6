//! The recommended 2-2-1 topology, started from rendered files. Each member has its own network
//! namespace and its own file system.

use std::{
    fs,
    fs::File,
    io::Write as _,
    ops::Range,
    path::{Path, PathBuf},
    process::{Child, Command},
};

use anyhow::{Context as _, Result};
use serde_json::{Value, json};
use tripod::centers::protocol::MemberReport;
use tripod_test_support::{
    client::Client,
    deployment::{self, Member},
    namespaces::NetNs,
    power::LoopDisk,
    process::run,
};

use super::client::Dialer;

/// Member names and namespace numbers.
const MEMBERS: [(&str, u8); 7] =
    [("p1", 1), ("p2", 2), ("d1", 3), ("d2", 4), ("r1", 9), ("r2", 10), ("r3", 11)];
/// The addresses of namespaces 0 to 7.
pub(super) const FIRST_SITE_SUBNET: &str = "10.77.0.0/21";
/// Those of namespaces 8 to 15.
pub(super) const REMOTE_SITE_SUBNET: &str = "10.77.8.0/21";
/// The tiebreaker's namespace, and its address.
const TIEBREAKER_NAMESPACE: u8 = 16;
pub(super) const TIEBREAKER_ADDRESS: &str = "10.77.16.1";
/// Indexes of the members of the first site.
pub(super) const FIRST_SITE: Range<usize> = 0..4;
/// Indexes of the members of the remote site.
pub(super) const REMOTE_SITE: Range<usize> = 4..7;
/// Indexes of the manifest's voters. Learners accept writes only while their site is promoted.
pub(super) const VOTERS: Range<usize> = 0..5;
/// Number of log lines per member that a failure prints.
const LOG_LINES_MAX: usize = 20;

/// Who decides that a site goes on without the other.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Failover {
    /// The default durability is `quorum`, so `promote` needs no proof that the first site has stopped.
    ByOperator,
    ByTiebreaker,
}

/// Adds or deletes the router's rules that drop packets between two addresses or subnets.
pub(super) fn blackhole(verb: &str, a: &str, b: &str) -> Result<()> {
    for (from, to) in [(a, b), (b, a)] {
        let rule = ["rule", verb, "pref", "100", "from", from, "to", to, "blackhole"];
        run(Command::new("ip").args(rule))?;
    }
    Ok(())
}

/// The tiebreaker's process, which ends on drop.
struct Tiebreaker {
    process: Child,
    _netns: NetNs,
}

impl Drop for Tiebreaker {
    fn drop(&mut self) {
        // An error means that the process has already exited.
        let _ = self.process.kill().and_then(|()| self.process.wait());
    }
}

/// The machine of one member.
pub(super) struct Machine {
    pub(super) name: &'static str,
    pub(super) client: Client,
    http: Dialer,
    // Dropped before the disk that it runs on.
    member: Member,
    /// The rendered files.
    rendered: PathBuf,
    disk: LoopDisk,
    netns: NetNs,
}

impl Machine {
    /// Copies the rendered files to the disk, like `install.sh`.
    fn install(&self) -> Result<()> {
        run(Command::new("cp").arg("-aT").arg(&self.rendered).arg(self.disk.path()))?;
        run(Command::new("sync").arg("-f").arg(self.disk.path())).map(drop)
    }

    /// Starts the member unless it was started before and not stopped by the test.
    pub(super) fn start(&mut self) -> Result<()> {
        self.member.start(Some(&self.netns))
    }

    pub(super) fn kill(&mut self) -> Result<()> {
        self.member.kill()
    }

    /// Replaces the disk of a stopped member with one that has only the rendered files.
    pub(super) fn replace_disk(&self) -> Result<()> {
        run(Command::new("find").arg(self.disk.path()).args(["-mindepth", "1", "-delete"]))?;
        self.install()
    }

    /// Returns the member's `/tripod/member` report.
    pub(super) async fn report(&self) -> Result<MemberReport> {
        self.http.report().await.context(self.name)
    }

    /// Drops all packets between this remote member and the first site.
    pub(super) fn cut_wan(&self) -> Result<()> {
        blackhole("add", FIRST_SITE_SUBNET, &self.netns.address().to_string())
    }

    pub(super) fn heal_wan(&self) -> Result<()> {
        blackhole("del", FIRST_SITE_SUBNET, &self.netns.address().to_string())
    }
}

/// All machines, and the operator's directory.
pub(super) struct Deployment {
    pub(super) machines: Vec<Machine>,
    tiebreaker: Option<Tiebreaker>,
    // Dropped last, because the disks are mounted under it.
    rendered: deployment::Deployment,
}

impl Deployment {
    /// Renders, installs and starts all members.
    pub(super) fn start(failover: Failover) -> Result<Self> {
        let namespaces = MEMBERS.iter().map(|(_, number)| NetNs::create(*number));
        let namespaces = namespaces.collect::<Result<Vec<_>>>()?;
        let mut manifest = manifest(&namespaces);
        match failover {
            Failover::ByOperator => manifest["durability"] = "quorum".into(),
            Failover::ByTiebreaker => {
                manifest["tiebreaker"] = json!({ "address": TIEBREAKER_ADDRESS })
            }
        }
        let mut rendered = deployment::Deployment::render_to("deploy", manifest)?;
        let members = std::mem::take(&mut rendered.members);
        let mut deployment = Self { machines: Vec::new(), tiebreaker: None, rendered };
        if failover == Failover::ByTiebreaker {
            let netns = NetNs::create(TIEBREAKER_NAMESPACE)?;
            let log = File::create(deployment.rendered.root().join("tiebreaker.log"))?;
            let mut serve =
                netns.wrap(&deployment.rendered.command("serve --config-file tripod.yaml"));
            let process =
                serve.current_dir(deployment.dir().join("tiebreaker")).stderr(log).spawn()?;
            deployment.tiebreaker = Some(Tiebreaker { process, _netns: netns });
        }
        let env = fs::read_to_string(deployment.dir().join("client/env"))?;
        for (((name, _), netns), mut member) in MEMBERS.into_iter().zip(namespaces).zip(members) {
            let disk = LoopDisk::create("xfs", &deployment.rendered.root().join(name))?;
            let machine = Machine {
                name,
                client: Dialer::new(netns.address(), &env, &[b"h2"])?.into_client()?,
                http: Dialer::new(netns.address(), &env, &[])?,
                rendered: std::mem::replace(&mut member.dir, disk.path().to_owned()),
                member,
                disk,
                netns,
            };
            machine.install()?;
            deployment.machines.push(machine);
        }
        deployment.machines.iter_mut().try_for_each(Machine::start)?;
        Ok(deployment)
    }

    /// Returns the output directory of `render`.
    pub(super) fn dir(&self) -> PathBuf {
        self.rendered.root().join("deploy")
    }

    /// Cuts the power of `members` together. They lose their unsynced data and stay down.
    pub(super) fn cut_power(&mut self, members: Range<usize>) -> Result<()> {
        let machines = &mut self.machines[members];
        machines.iter().try_for_each(|machine| machine.disk.power_off())?;
        machines.iter_mut().try_for_each(Machine::kill)?;
        machines.iter().try_for_each(|machine| machine.disk.power_on())
    }

    /// Builds `tripod center ARGS` for an operator at the remote site.
    pub(super) fn center(&self, args: &str) -> Command {
        let mut command = self.rendered.command(&format!("center {args} --dir"));
        self.machines[REMOTE_SITE.start].netns.wrap(command.arg(self.dir()))
    }

    /// Appends a command's output to the operator's log.
    pub(super) fn record(&self, output: &str) -> Result<()> {
        let path = self.rendered.root().join("operator.log");
        Ok(File::options().create(true).append(true).open(path)?.write_all(output.as_bytes())?)
    }

    /// Deletes the data that members set aside, as `failback` tells the operator to.
    pub(super) fn delete_old_data(&self) -> Result<()> {
        for machine in &self.machines {
            for entry in fs::read_dir(machine.disk.path().join("data"))? {
                let entry = entry?;
                if entry.file_name().to_string_lossy().starts_with("diverged-") {
                    fs::remove_dir_all(entry.path())?;
                }
            }
        }
        Ok(())
    }

    /// Prints the end of every log, and keeps the logs in `dir`.
    pub(super) fn save_logs(&self, dir: &Path) -> Result<()> {
        fs::create_dir_all(dir)?;
        for name in
            self.machines.iter().map(|machine| machine.name).chain(["operator", "tiebreaker"])
        {
            // The last two may not exist.
            let text = fs::read_to_string(self.rendered.root().join(format!("{name}.log")));
            let text = text.unwrap_or_default();
            let lines: Vec<&str> = text.lines().collect();
            let tail = lines[lines.len().saturating_sub(LOG_LINES_MAX)..].join("\n");
            eprintln!("--- {name}\n{tail}");
            fs::write(dir.join(format!("{name}.log")), &text)?;
        }
        eprintln!("the complete logs are in {}", dir.display());
        Ok(())
    }
}

fn manifest(namespaces: &[NetNs]) -> Value {
    let center = |name: &str, site: &str, role: &str, members: Range<usize>| {
        let member = |index: usize| {
            let (name, address) = (MEMBERS[index].0, namespaces[index].address());
            json!({ "name": name, "address": address, "learner": !VOTERS.contains(&index) })
        };
        let members: Vec<Value> = members.map(member).collect();
        json!({ "name": name, "site": site, "role": role, "members": members })
    };
    json!({
        "cluster": "city",
        "centers": [
            center("production", "shanghai", "production", 0..2),
            center("recovery", "shanghai", "local-recovery", 2..4),
            center("remote", "beijing", "remote-recovery", REMOTE_SITE),
        ],
    })
}
