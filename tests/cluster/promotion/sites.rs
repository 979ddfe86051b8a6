//! Two sites on loopback, started from rendered files: p1, p2, d1 and d2 in `east`, and r1, r2 and
//! r3 in `west`.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    net::Ipv4Addr,
    path::PathBuf,
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use tripod::centers::recovery::{Action, MemberReport, Phase};
use tripod_test_support::{
    http::Http, port::Port, recovery::is_leaderless, wait::eventually_blocking,
};

pub(super) const EAST: [&str; 4] = ["p1", "p2", "d1", "d2"];
pub(super) const WEST: [&str; 3] = ["r1", "r2", "r3"];
pub(super) const ALL: [&str; 7] = ["p1", "p2", "d1", "d2", "r1", "r2", "r3"];
pub(super) const PROMOTE: &str = "center promote remote --confirm west";
pub(super) const TIMEOUT: Duration = Duration::from_secs(90);

pub(super) struct Sites {
    dir: tempfile::TempDir,
    /// Its number is unique among concurrent tests, so it serves as the subnet ID.
    subnet: Port,
    processes: BTreeMap<&'static str, Child>,
}

impl Sites {
    /// Renders the deployment with the manifest `options`, and starts no member.
    pub(super) fn render(options: &Value) -> Result<Self> {
        let sites =
            Self { dir: tempfile::tempdir()?, subnet: Port::claim()?, processes: BTreeMap::new() };
        let center = |name: &str, site: &str, role: &str, members: &[&str]| {
            let member = |name: &&str| json!({ "name": name, "address": sites.address(name), "learner": WEST[1..].contains(name) });
            let members: Vec<Value> = members.iter().map(member).collect();
            json!({ "name": name, "site": site, "role": role, "members": members })
        };
        let mut manifest = json!({
            "cluster": "city",
            "centers": [
                center("production", "east", "production", &EAST[..2]),
                center("recovery", "east", "local-recovery", &EAST[2..]),
                center("remote", "west", "remote-recovery", &WEST),
            ],
            "round-trip-ms": { "within-center": 0.2, "within-site": 1, "between-sites": 30 },
            // Peer certificates are checked against the source address, which is 127.0.0.1 here.
            "tls": false,
        });
        for (name, value) in options.as_object().into_iter().flatten() {
            manifest[name] = value.clone();
        }
        fs::write(sites.dir.path().join("city.yaml"), manifest.to_string())?;
        sites.run("center render city.yaml --out tripod-centers")?;
        Ok(sites)
    }

    /// Starts all members and waits until they are [healthy](Sites::wait_healthy).
    pub(super) fn up(options: &Value) -> Result<Self> {
        let mut sites = Self::render(options)?;
        sites.start(&ALL)?;
        sites.wait_healthy()?;
        Ok(sites)
    }

    pub(super) fn address(&self, name: &str) -> Ipv4Addr {
        let [high, low] = self.subnet.number.to_be_bytes();
        let host = (1..).zip(ALL).find(|(_, member)| *member == name).map_or(0, |(host, _)| host);
        Ipv4Addr::new(127, high, low, host)
    }

    /// Returns a path inside the rendered directory.
    pub(super) fn path(&self, path: &str) -> PathBuf {
        self.dir.path().join("tripod-centers").join(path)
    }

    pub(super) fn start(&mut self, names: &[&'static str]) -> Result<()> {
        for name in names {
            let log =
                File::options().create(true).append(true).open(self.path(name).join("log"))?;
            let mut serve = self.command("serve --config-file tripod.yaml");
            self.processes.insert(name, serve.current_dir(self.path(name)).stderr(log).spawn()?);
        }
        Ok(())
    }

    pub(super) fn kill(&mut self, names: &[&str]) -> Result<()> {
        let mut killed: Vec<_> =
            names.iter().filter_map(|name| self.processes.remove(*name)).collect();
        killed.iter_mut().try_for_each(Child::kill)?;
        Ok(killed.iter_mut().try_for_each(|process| process.wait().map(drop))?)
    }

    pub(super) fn command(&self, args: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_tripod"));
        command.current_dir(self.dir.path()).args(args.split(' ')).stdin(Stdio::null());
        command
    }

    /// Runs `tripod ARGS` and returns its output.
    pub(super) fn run(&self, args: &str) -> Result<String> {
        let output = self.command(args).output()?;
        let text = String::from_utf8([output.stdout, output.stderr].concat())?;
        ensure!(output.status.success(), "tripod {args}: {text}");
        if args.starts_with("center") {
            eprintln!("$ tripod {args}\n{text}");
        }
        Ok(text)
    }

    /// Expects `tripod ARGS` to fail with `reason`.
    pub(super) fn refuse(&self, args: &str, reason: &str) -> Result<()> {
        let error = self.run(args).err().with_context(|| format!("tripod {args} succeeded"))?;
        ensure!(error.to_string().contains(reason), "expected {reason:?} from {error}");
        Ok(())
    }

    /// Returns the arguments of `tripod ctl ARGS` against one member.
    pub(super) fn ctl_args(&self, name: &str, args: &str) -> String {
        format!("ctl --endpoints http://{}:2379 {args}", self.address(name))
    }

    /// Runs an idempotent `tripod ctl` command, with retries.
    pub(super) fn ctl(&self, name: &str, args: &str) -> Result<String> {
        eventually_blocking(args, TIMEOUT, || self.run(&self.ctl_args(name, args)))
    }

    pub(super) fn get(&self, name: &str, key: &str) -> Result<String> {
        Ok(self.ctl(name, &format!("get {key} --print-value-only"))?.trim().to_owned())
    }

    pub(super) fn http(&self, name: &str) -> Http {
        Http::with_host(self.address(name), 2379)
    }

    pub(super) fn report(&self, name: &str) -> Result<MemberReport> {
        Ok(serde_json::from_value(self.http(name).get("/tripod/member")?.json()?)?)
    }

    /// Posts `action` and returns the HTTP status. Retries only if there is no response, because a
    /// member closes its connections when it is fenced.
    pub(super) fn act(&self, name: &str, action: &Action) -> Result<u16> {
        let body = serde_json::to_value(action)?;
        let post = || self.http(name).post("/tripod/action", &body);
        Ok(eventually_blocking("a response", TIMEOUT, post)?.status)
    }

    /// Waits until each of `names` has received a new report from `peer`.
    pub(super) fn wait_polled(&self, names: &[&str], peer: &str) -> Result<()> {
        let start = Instant::now();
        names.iter().try_for_each(|name| {
            eventually_blocking("a poll", TIMEOUT, || {
                let elapsed_ms = u64::try_from(start.elapsed().as_millis())?;
                let peers = self.report(name)?.peers;
                let contact = peers.iter().find(|contact| contact.name == peer);
                let age_ms = contact.and_then(|contact| contact.last_contact_ms);
                ensure!(age_ms.is_some_and(|age_ms| age_ms < elapsed_ms), "{name}: {contact:?}");
                Ok(())
            })
        })
    }

    /// Waits until the report of each of `names` satisfies `condition`.
    pub(super) fn wait(
        &self,
        names: &[&str],
        what: &str,
        condition: impl Fn(&MemberReport) -> bool,
    ) -> Result<()> {
        eventually_blocking(what, TIMEOUT, || {
            names.iter().try_for_each(|name| {
                let report = self.report(name)?;
                ensure!(condition(&report), "{report:?}");
                Ok(())
            })
        })
    }

    pub(super) fn wait_phase(&self, names: &[&str], phase: Phase) -> Result<()> {
        self.wait(names, phase.name(), |report| report.phase == phase)
    }

    /// Waits until `names` have loaded their logs and have no leader.
    pub(super) fn wait_leaderless(&self, names: &[&str]) -> Result<()> {
        self.wait(names, "no leader", is_leaderless)
    }

    /// Waits for the manifest's layout, with no alarm and the full ack set on every disk.
    pub(super) fn wait_healthy(&self) -> Result<()> {
        self.wait(&ALL, "the manifest's layout", |report| {
            let raft = report.raft.clone().unwrap_or_default();
            let mut learners: Vec<_> = raft.members.iter().filter(|m| m.is_learner).collect();
            learners.sort_by_key(|member| &member.name);
            report.phase == Phase::Serving
                && raft.leader.is_some()
                && (raft.members.len(), raft.ack_set.len(), raft.alarms.len()) == (7, 3, 0)
                && learners.iter().map(|member| &member.name).eq(&WEST[1..])
        })?;
        // The commit index reaches the log with the next entry.
        self.ctl("p1", "put --durability site settled 1")?;
        self.ctl("p1", "put --durability site settled 2").map(drop)
    }

    /// Returns the lost writes of the saved report, and its summary.
    pub(super) fn divergence(&self, epoch: u64) -> Result<(Vec<Value>, Value)> {
        let text = fs::read_to_string(self.path(&format!("divergence-{epoch}.jsonl")))?;
        let mut lines =
            text.lines().map(serde_json::from_str).collect::<Result<Vec<Value>, _>>()?;
        let summary = lines.pop().context("the report is empty")?;
        Ok((lines, summary))
    }
}

impl Drop for Sites {
    fn drop(&mut self) {
        drop(self.kill(&ALL));
        for name in ALL {
            let log = fs::read_to_string(self.path(name).join("log")).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            eprintln!("--- {name}\n{}", lines[lines.len().saturating_sub(25)..].join("\n"));
        }
    }
}
