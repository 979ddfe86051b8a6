//! Renders a manifest with `tripod center render`, then starts, kills and queries its members.
//!
//! Rendered members use fixed ports, so each one gets its own loopback address.

use std::{
    fs::{self, File},
    net::Ipv4Addr,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tempfile::TempDir;
use tripod::centers::protocol::{Grant, MemberReport, Phase, RecoveryClient, TiebreakerReport};
use tripod_net::tls::{Connector, Settings, Trust};

use crate::{
    binary::tripod,
    http::Http,
    namespaces::NetNs,
    port::Port,
    process,
    recovery::{is_leaderless, is_promotable},
    runbook::Runbook,
    wait::eventually_blocking,
};

/// The manifest's file in [`Deployment::root`], named as in the runbooks.
pub const MANIFEST_FILE: &str = "city.yaml";
/// The directory that commands use without `--dir`.
const DEFAULT_DIR: &str = "tripod-centers";
const CONFIG_FILE: &str = "tripod.yaml";
const CLIENT_PORT: u16 = 2379;
/// Default for [`Deployment::timeout`].
const TIMEOUT: Duration = Duration::from_secs(90);
/// Timeout for one report.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of lines printed from the end of each log.
const LOG_LINES_MAX: usize = 200;

/// Returns a center of a manifest, in which all `members` vote.
pub fn center(name: &str, site: &str, role: &str, members: &[&str]) -> Value {
    let members: Vec<Value> = members.iter().map(|name| json!({ "name": name })).collect();
    json!({ "name": name, "site": site, "role": role, "members": members })
}

/// One member of the manifest. Dropping it kills its process.
#[derive(Debug)]
pub struct Member {
    pub name: String,
    pub address: Ipv4Addr,
    /// Its working directory, with `tripod.yaml` and `data`. At first, this is the rendered one.
    pub dir: PathBuf,
    log: PathBuf,
    process: Option<Child>,
}

impl Member {
    /// Starts the member without waiting for it, unless it was started and not killed since.
    pub fn start(&mut self, netns: Option<&NetNs>) -> Result<()> {
        if self.process.is_none() {
            let mut serve = Command::new(tripod());
            serve.args(["serve", "--config-file", CONFIG_FILE]);
            if let Some(netns) = netns {
                serve = netns.wrap(&serve);
            }
            let log = File::options().create(true).append(true).open(&self.log)?;
            serve.current_dir(&self.dir).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
            let process = serve.spawn().with_context(|| format!("cannot start {}", self.name))?;
            self.process = Some(process);
        }
        Ok(())
    }

    /// Sends SIGKILL and waits for the process to exit, if there is one.
    pub fn kill(&mut self) -> Result<()> {
        if let Some(mut process) = self.process.take() {
            process.kill()?;
            process.wait()?;
        }
        Ok(())
    }

    pub fn signal(&self, signal: Signal) -> Result<()> {
        let process = self.process.as_ref().context("the member is not started")?;
        Ok(kill_process(Pid::from_child(process), signal)?)
    }

    /// Returns the output of all its runs. It is kept in `NAME.log` in [`Deployment::root`].
    pub fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        // An error means that the process has already exited.
        drop(self.kill());
    }
}

/// A rendered manifest. Dropping it kills the members and prints the end of their logs.
///
/// Methods that take a member's name panic if the manifest has no such member.
#[derive(Debug)]
pub struct Deployment {
    /// The members, in the manifest's order.
    pub members: Vec<Member>,
    /// Timeout of the methods that wait.
    pub timeout: Duration,
    pub has_tls: bool,
    /// The name of the rendered directory.
    out: &'static str,
    root: TempDir,
    /// Its number is unique among concurrent tests, so it serves as the subnet ID.
    _subnet: Port,
}

impl Deployment {
    /// Renders `manifest` into `tripod-centers`, where commands look by default. Starts no member.
    ///
    /// Members without an `address` get one on loopback, and `round-trip-ms` defaults to that of two
    /// sites 30 ms apart.
    pub fn render(manifest: Value) -> Result<Self> {
        Self::render_to(DEFAULT_DIR, manifest)
    }

    /// Like [`Self::render`], into the directory `out`.
    pub fn render_to(out: &'static str, mut manifest: Value) -> Result<Self> {
        let (root, subnet) = (tempfile::tempdir()?, Port::claim()?);
        let [high, low] = subnet.number.to_be_bytes();
        let mut members = Vec::new();
        for center in manifest["centers"].as_array_mut().context("the manifest has no centers")? {
            for member in center["members"].as_array_mut().context("a center has no members")? {
                if member["address"].is_null() {
                    let host = u8::try_from(members.len() + 1)?;
                    member["address"] = Ipv4Addr::new(127, high, low, host).to_string().into();
                }
                let name = member["name"].as_str().context("a member has no name")?;
                members.push(Member {
                    name: name.to_owned(),
                    address: member["address"].as_str().context("invalid address")?.parse()?,
                    dir: root.path().join(out).join(name),
                    log: root.path().join(format!("{name}.log")),
                    process: None,
                });
            }
        }
        if manifest["round-trip-ms"].is_null() {
            manifest["round-trip-ms"] =
                json!({ "within-center": 0.2, "within-site": 1, "between-sites": 30 });
        }
        fs::write(root.path().join(MANIFEST_FILE), manifest.to_string())?;
        let has_tls = manifest["tls"].as_bool().unwrap_or(true);
        let deployment = Self { members, timeout: TIMEOUT, out, has_tls, root, _subnet: subnet };
        deployment.stdout(&format!("center render {MANIFEST_FILE} --out {out}"))?;
        Ok(deployment)
    }

    /// Returns the operator's working directory, which contains the rendered one.
    pub fn root(&self) -> &Path {
        self.root.path()
    }

    /// Returns a path inside the rendered directory.
    pub fn path(&self, path: &str) -> PathBuf {
        self.root().join(self.out).join(path)
    }

    fn index(&self, name: &str) -> usize {
        let index = self.members.iter().position(|member| member.name == name);
        index.unwrap_or_else(|| panic!("the manifest has no member {name}"))
    }

    pub fn member(&self, name: &str) -> &Member {
        &self.members[self.index(name)]
    }

    fn member_mut(&mut self, name: &str) -> &mut Member {
        let index = self.index(name);
        &mut self.members[index]
    }

    pub fn address(&self, name: &str) -> Ipv4Addr {
        self.member(name).address
    }

    /// Returns the names of the members that were started and not killed since.
    pub fn started(&self) -> Vec<&str> {
        let started = self.members.iter().filter(|member| member.process.is_some());
        started.map(|member| member.name.as_str()).collect()
    }

    /// Makes a member run in a copy of its rendered directory, as on its own machine. `dir` is
    /// relative to [`Self::root`].
    pub fn install(&mut self, name: &str, dir: &str) -> Result<()> {
        let dir = self.root().join(dir);
        process::run(Command::new("cp").arg("-R").arg(self.path(name)).arg(&dir))?;
        self.member_mut(name).dir = dir;
        Ok(())
    }

    /// Rewrites the config file of each of `names`.
    pub fn edit_config(&self, names: &[&str], edit: impl Fn(String) -> String) -> Result<()> {
        for name in names {
            let path = self.member(name).dir.join(CONFIG_FILE);
            fs::write(&path, edit(fs::read_to_string(&path)?))?;
        }
        Ok(())
    }

    /// Starts `names` without waiting for them.
    pub fn start(&mut self, names: &[&str]) -> Result<()> {
        names.iter().try_for_each(|name| self.member_mut(name).start(None))
    }

    /// Kills `names` together, and waits for them to exit.
    pub fn kill(&mut self, names: &[&str]) -> Result<()> {
        for name in names {
            if let Some(process) = &mut self.member_mut(name).process {
                process.kill()?;
            }
        }
        names.iter().try_for_each(|name| self.member_mut(name).kill())
    }

    /// Sends `signal` to each of `names`.
    pub fn signal(&self, names: &[&str], signal: Signal) -> Result<()> {
        names.iter().try_for_each(|name| self.member(name).signal(signal))
    }

    /// Builds `tripod ARGS` in [`Self::root`]. `args` is split at spaces.
    pub fn command(&self, args: &str) -> Command {
        let mut command = Command::new(tripod());
        command.current_dir(self.root()).args(args.split(' ')).stdin(Stdio::null());
        command
    }

    /// Runs `tripod ARGS` and returns its stdout.
    pub fn stdout(&self, args: &str) -> Result<String> {
        process::run(&mut self.command(args))
    }

    /// Runs `tripod ARGS` and returns its stdout and stderr. Prints those of `center` commands.
    pub fn run(&self, args: &str) -> Result<String> {
        let output = self.command(args).output()?;
        let text = String::from_utf8([output.stdout, output.stderr].concat())?;
        ensure!(output.status.success(), "tripod {args}: {text}");
        if args.starts_with("center") {
            eprintln!("$ tripod {args}\n{text}");
        }
        Ok(text)
    }

    /// Expects `tripod ARGS` to fail with `reason`.
    pub fn refuse(&self, args: &str, reason: &str) -> Result<()> {
        let error = self.run(args).err().with_context(|| format!("tripod {args} succeeded"))?;
        ensure!(error.to_string().contains(reason), "expected {reason:?} from {error}");
        Ok(())
    }

    /// Returns the variables that point `tripod ctl` and etcdctl at the members, as the operator.
    pub fn client_env(&self) -> Result<Vec<(String, String)>> {
        let text = fs::read_to_string(self.path("client/env"))?;
        let variables = text.lines().filter_map(|line| line.split_once('='));
        Ok(variables.map(|(name, value)| (name.to_owned(), value.to_owned())).collect())
    }

    /// Opens `docs/runbooks/<name>.md`, whose commands then run in [`Self::root`].
    pub fn runbook(&self, name: &str) -> Result<Runbook> {
        Runbook::open(name, tripod(), self.root())
    }

    /// Returns the output of `tripod center status --json`, and whether the command succeeded.
    pub fn status(&self) -> Result<(Value, bool)> {
        let output = self.command(&format!("center status --dir {} --json", self.out)).output()?;
        let status: Value = serde_json::from_slice(&output.stdout)
            .with_context(|| String::from_utf8_lossy(&output.stderr).into_owned())?;
        Ok((status, output.status.success()))
    }

    /// Returns the status, or fails unless the cluster is healthy.
    pub fn healthy_status(&self) -> Result<Value> {
        let (status, is_success) = self.status()?;
        ensure!(is_success, "the cluster is not healthy: {status:#}");
        Ok(status)
    }

    pub fn wait_for_healthy_status(&self) -> Result<()> {
        eventually_blocking("a healthy cluster", self.timeout, || self.healthy_status().map(drop))
    }

    /// Returns a client for a member of a manifest with `tls: false`.
    pub fn http(&self, name: &str) -> Http {
        Http::with_host(self.address(name), CLIENT_PORT)
    }

    /// Fetches a member's report from the recovery API, as the operator.
    pub fn report(&self, name: &str) -> Result<MemberReport> {
        let (scheme, tls) = if self.has_tls {
            let settings = Settings {
                cert_file: self.path("client/member.pem"),
                key_file: self.path("client/member-key.pem"),
                ..Settings::default()
            };
            let connector = Connector::new(settings, Trust::File(self.path("client/ca.pem")))?;
            ("https", Some(Arc::new(connector)))
        } else {
            ("http", None)
        };
        let url = format!("{scheme}://{}:{CLIENT_PORT}", self.address(name));
        let fetch = move || -> Result<MemberReport> {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            let mut client = RecoveryClient::new(url.parse()?, tls);
            Ok(runtime.block_on(client.report(REPORT_TIMEOUT))?)
        };
        // An async test cannot start a second runtime on its own thread.
        let report = std::thread::spawn(fetch).join().expect("the request does not panic");
        report.with_context(|| format!("no report from {name}"))
    }

    /// Waits until the report of each of `names` satisfies `condition`.
    pub fn wait(
        &self,
        names: &[&str],
        what: &str,
        condition: impl Fn(&MemberReport) -> bool,
    ) -> Result<()> {
        eventually_blocking(what, self.timeout, || {
            names.iter().try_for_each(|name| {
                let report = self.report(name)?;
                ensure!(condition(&report), "{report:?}");
                Ok(())
            })
        })
    }

    pub fn wait_phase(&self, names: &[&str], phase: Phase) -> Result<()> {
        self.wait(names, phase.name(), |report| report.phase == phase)
    }

    /// Waits until `names` serve, have a leader, and know of exactly these `alarms`.
    pub fn wait_alarms(&self, names: &[&str], alarms: &[&str]) -> Result<()> {
        self.wait(names, &format!("the alarms {alarms:?}"), |report| {
            let raised = report.raft.clone().unwrap_or_default().alarms;
            report.phase == Phase::Serving
                && report.leader().is_some()
                && raised.len() == alarms.len()
                && raised.iter().all(|name| alarms.contains(&name.as_str()))
        })
    }

    /// Waits until the tiebreaker has answered `grant` to each of `names`.
    pub fn wait_grant(&self, names: &[&str], grant: Option<Grant>) -> Result<()> {
        let answer = Some(TiebreakerReport { grant, error: None });
        self.wait(names, &format!("{answer:?}"), |report| report.tiebreaker == answer)
    }

    /// Waits until one of `names` has logged `text`.
    pub fn wait_logged(&self, names: &[&str], text: &str) -> Result<()> {
        eventually_blocking(text, self.timeout, || {
            ensure!(names.iter().any(|name| self.member(name).log().contains(text)), "not logged");
            Ok(())
        })
    }

    /// Waits until `names` have loaded their logs and have no leader.
    pub fn wait_leaderless(&self, names: &[&str]) -> Result<()> {
        self.wait(names, "no leader", is_leaderless)
    }

    /// Waits until the remote members `names` meet the preconditions of `center promote`.
    pub fn wait_promotable(&self, names: &[&str]) -> Result<()> {
        self.wait(names, "members with data and without a leader", is_promotable)
    }
}

impl Drop for Deployment {
    fn drop(&mut self) {
        for member in &mut self.members {
            // An error means that the process has already exited.
            drop(member.kill());
            let log = member.log();
            let lines: Vec<&str> = log.lines().collect();
            let tail = lines[lines.len().saturating_sub(LOG_LINES_MAX)..].join("\n");
            eprintln!("--- {}\n{tail}", member.name);
        }
    }
}
