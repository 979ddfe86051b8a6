//! A network for a cluster: each member in a namespace of its own, and a router between them that can lose
//! what one of them sends, or is sent.
//!
//! The test itself runs on the router, so that it reaches every member whatever happens between them. It
//! comes there by starting itself anew ([`enter`]); what it leaves behind ends with it.

use std::{
    fs,
    net::Ipv4Addr,
    process::{Child, Command, Stdio},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};

use super::wait;

/// Set for a test that runs on the router.
const ENTERED: &str = "TRIPOD_TEST_LAB";
/// Addresses of members, and of the router towards them: 10.77.N.1 and 10.78.N.1.
const MEMBERS: &str = "10.77.0.0/16";
/// First of the router's rules for lost packets; two for each member.
const RULES: u32 = 1000;
/// Time for a namespace to come up.
const START_LIMIT: Duration = Duration::from_secs(10);

/// True if this process runs on the router; else runs the calling test there and tells how it went.
pub(crate) fn enter() -> Result<bool> {
    let thread = std::thread::current();
    let test = thread.name().context("lab::enter must be called on the test's own thread")?;
    if let Some(marker) = std::env::var_os(ENTERED) {
        fs::write(marker, test)?;
        run("ip", &["link", "set", "lo", "up"])?;
        fs::write("/proc/sys/net/ipv4/ip_forward", "1").context("cannot forward packets")?;
        return Ok(true);
    }
    let mut command = Command::new("unshare");
    command.args(["--net", "--pid", "--fork", "--kill-child", "--mount-proc"]);
    if !rustix::process::geteuid().is_root() {
        command.arg("--map-root-user");
    }
    run_child_test(command.arg(std::env::current_exe()?), test)?;
    Ok(false)
}

/// Runs `test` in a child test binary and checks that it called [`enter`] and passed.
///
/// The exit status is not enough: the test harness also succeeds when no test matches the name.
fn run_child_test(command: &mut Command, test: &str) -> Result<()> {
    let marker = tempfile::NamedTempFile::new()?;
    command.args(["--exact", test, "--include-ignored", "--nocapture"]).env(ENTERED, marker.path());
    let status = command.status().with_context(|| format!("cannot run {command:?}"))?;
    ensure!(status.success(), "{test} failed in its network namespace: {status}");
    ensure!(fs::read_to_string(marker.path())? == test, "the child process did not run {test}");
    Ok(())
}

/// What the router loses of a member's traffic with the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Loss {
    /// What it sends.
    Sent,
    /// What it is sent.
    Heard,
    /// Everything.
    All,
}

/// The network namespace of one member.
#[derive(Debug)]
pub(crate) struct Room {
    number: u8,
    holder: Child,
}

impl Room {
    /// Makes the room `number`, which nobody has yet.
    pub(crate) fn make(number: u8) -> Result<Self> {
        let holder = Command::new("unshare")
            .args(["--net", "sleep", "infinity"])
            .stdin(Stdio::null())
            .spawn()
            .context("cannot run unshare")?;
        let room = Self { number, holder };
        wait::eventually_blocking("a network namespace", START_LIMIT, || {
            let ours = fs::read_link("/proc/self/ns/net")?;
            let theirs = fs::read_link(room.namespace())?;
            ensure!(ours != theirs, "still in ours");
            Ok(())
        })?;
        let (own, router) = (room.address().to_string(), format!("10.78.{number}.1"));
        let (link, pid) = (format!("member{number}"), room.holder.id().to_string());
        run("ip", &["link", "add", &link, "type", "veth", "peer", "name", "eth0", "netns", &pid])?;
        run("ip", &["address", "add", &router, "peer", &own, "dev", &link])?;
        run("ip", &["link", "set", &link, "up"])?;
        for args in [
            &["link", "set", "lo", "up"][..],
            &["address", "add", &own, "peer", &router, "dev", "eth0"],
            &["link", "set", "eth0", "up"],
            &["route", "add", "default", "via", &router],
        ] {
            let mut command = Command::new("ip");
            finish(&mut room.within(command.args(args)))?;
        }
        Ok(room)
    }

    /// Where a member in this room is reached.
    pub(crate) fn address(&self) -> Ipv4Addr {
        Ipv4Addr::new(10, 77, self.number, 1)
    }

    fn namespace(&self) -> String {
        format!("/proc/{}/ns/net", self.holder.id())
    }

    /// `command` in this room, under the same process id.
    pub(crate) fn within(&self, command: &Command) -> Command {
        let mut entering = Command::new("nsenter");
        entering.arg(format!("--net={}", self.namespace()));
        entering.arg(command.get_program()).args(command.get_args());
        entering
    }

    /// Loses packets between this member and the others; what is under way included.
    pub(crate) fn lose(&self, loss: Loss) -> Result<()> {
        let own = self.address().to_string();
        for (at, from, to) in [(0, own.as_str(), MEMBERS), (1, MEMBERS, own.as_str())] {
            let is_lost = loss == Loss::All || (loss == Loss::Sent) == (at == 0);
            if is_lost {
                let rule = self.rule(at);
                run("ip", &["rule", "add", "pref", &rule, "from", from, "to", to, "blackhole"])?;
            }
        }
        Ok(())
    }

    /// Lets everything pass again.
    pub(crate) fn heal(&self) -> Result<()> {
        for at in 0..2 {
            // It may never have been there.
            let _ = Command::new("ip")
                .args(["rule", "del", "pref", &self.rule(at)])
                .stderr(Stdio::null())
                .status()?;
        }
        Ok(())
    }

    fn rule(&self, at: u32) -> String {
        (RULES + 2 * u32::from(self.number) + at).to_string()
    }
}

impl Drop for Room {
    fn drop(&mut self) {
        // Errors mean that it is gone already.
        drop(self.holder.kill());
        drop(self.holder.wait());
    }
}

fn run(program: &str, args: &[&str]) -> Result<()> {
    finish(Command::new(program).args(args))
}

fn finish(command: &mut Command) -> Result<()> {
    let output = command.output().with_context(|| format!("cannot run {command:?}"))?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command:?}: {}: {said}", output.status);
    Ok(())
}

#[test]
fn a_child_process_that_runs_no_test_is_an_error() -> Result<()> {
    let mut command = Command::new(std::env::current_exe()?);
    let result = run_child_test(command.stdout(Stdio::null()), "no_such_test");
    ensure!(result.is_err_and(|error| error.to_string().contains("did not run")));
    Ok(())
}
