//! A test network: one network namespace per member, joined by a router that can drop a member's
//! egress or ingress traffic.
//!
//! The test runs in the router's namespace, so it can reach every member during a partition. It
//! gets there by re-executing itself ([`enter`]). All processes and namespaces are removed when it
//! exits.

use std::{
    fs,
    net::Ipv4Addr,
    process::{Child, Command, Stdio},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};

use crate::{process::require_root, wait};

/// Environment variable that is set inside the router's namespace.
const MARKER_ENV_VAR: &str = "TRIPOD_TEST_IN_NAMESPACES";
/// The members' subnet. Member N has 10.77.N.1, and the router's end of its link has 10.78.N.1.
const MEMBER_SUBNET: &str = "10.77.0.0/16";
/// Priority of the first blackhole rule. Each member has two.
const FIRST_RULE_PRIORITY: u32 = 1000;
/// Timeout for a namespace to come up.
const START_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns whether this process runs in the router's namespace.
pub fn is_inside() -> bool {
    std::env::var_os(MARKER_ENV_VAR).is_some()
}

/// Returns true in the router's namespace. Outside it, runs the calling test there and returns
/// false once it has passed.
pub fn enter() -> Result<bool> {
    require_root()?;
    let thread = std::thread::current();
    let test =
        thread.name().context("namespaces::enter must be called on the test's own thread")?;
    if let Some(marker) = std::env::var_os(MARKER_ENV_VAR) {
        fs::write(marker, test)?;
        run("ip", &["link", "set", "lo", "up"])?;
        fs::write("/proc/sys/net/ipv4/ip_forward", "1").context("cannot forward packets")?;
        return Ok(true);
    }
    let mut command = Command::new("unshare");
    command.args(["--net", "--pid", "--fork", "--kill-child", "--mount-proc"]);

    run_child_test(command.arg(std::env::current_exe()?), test)?;
    Ok(false)
}

/// Runs `test` in a child test binary and checks that it called [`enter`] and passed.
///
/// The exit status is not enough: the test harness also succeeds when no test matches the name.
pub fn run_child_test(command: &mut Command, test: &str) -> Result<()> {
    let marker = tempfile::NamedTempFile::new()?;
    command
        .args(["--exact", test, "--include-ignored", "--nocapture"])
        .env(MARKER_ENV_VAR, marker.path());
    let status = command.status().with_context(|| format!("cannot run {command:?}"))?;
    ensure!(status.success(), "{test} failed in its network namespace: {status}");
    ensure!(fs::read_to_string(marker.path())? == test, "the child process did not run {test}");
    Ok(())
}

/// The direction in which the router drops a member's peer traffic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PacketLoss {
    /// Packets from the member.
    Egress,
    /// Packets to the member.
    Ingress,
    /// Both directions.
    All,
}

/// The network namespace of one member.
#[derive(Debug)]
pub struct NetNs {
    number: u8,
    holder: Child,
}

impl NetNs {
    /// Creates namespace `number`, which must be unused.
    pub fn create(number: u8) -> Result<Self> {
        let holder = Command::new("unshare")
            .args(["--net", "sleep", "infinity"])
            .stdin(Stdio::null())
            .spawn()
            .context("cannot run unshare")?;
        let netns = Self { number, holder };
        wait::eventually_blocking("a network namespace", START_TIMEOUT, || {
            let parent = fs::read_link("/proc/self/ns/net")?;
            let child = fs::read_link(netns.namespace())?;
            ensure!(parent != child, "not unshared yet");
            Ok(())
        })?;
        let (address, router) = (netns.address().to_string(), format!("10.78.{number}.1"));
        let (link, pid) = (format!("member{number}"), netns.holder.id().to_string());
        run("ip", &["link", "add", &link, "type", "veth", "peer", "name", "eth0", "netns", &pid])?;
        run("ip", &["address", "add", &router, "peer", &address, "dev", &link])?;
        run("ip", &["link", "set", &link, "up"])?;
        for args in [
            &["link", "set", "lo", "up"][..],
            &["address", "add", &address, "peer", &router, "dev", "eth0"],
            &["link", "set", "eth0", "up"],
            &["route", "add", "default", "via", &router],
        ] {
            let mut command = Command::new("ip");
            run_command(&mut netns.wrap(command.args(args)))?;
        }
        Ok(netns)
    }

    /// Returns the address of the member in this namespace.
    pub fn address(&self) -> Ipv4Addr {
        Ipv4Addr::new(10, 77, self.number, 1)
    }

    fn namespace(&self) -> String {
        format!("/proc/{}/ns/net", self.holder.id())
    }

    /// Wraps `command` to run in this namespace, preserving the PID.
    pub fn wrap(&self, command: &Command) -> Command {
        let mut nsenter = Command::new("nsenter");
        nsenter.arg(format!("--net={}", self.namespace()));
        nsenter.arg(command.get_program()).args(command.get_args());
        nsenter
    }

    /// Drops packets between this member and its peers, including on established connections.
    pub fn drop_packets(&self, loss: PacketLoss) -> Result<()> {
        let address = self.address().to_string();
        for (direction, from, to) in
            [(0, address.as_str(), MEMBER_SUBNET), (1, MEMBER_SUBNET, address.as_str())]
        {
            let is_dropped =
                loss == PacketLoss::All || (loss == PacketLoss::Egress) == (direction == 0);
            if is_dropped {
                let priority = self.rule_priority(direction);
                run(
                    "ip",
                    &["rule", "add", "pref", &priority, "from", from, "to", to, "blackhole"],
                )?;
            }
        }
        Ok(())
    }

    /// Drops or resumes forwarding the packets that this member sends to `peer`.
    pub fn set_link_down(&self, peer: &Self, is_down: bool) -> Result<()> {
        let (from, to) = (self.address().to_string(), peer.address().to_string());
        let verb = if is_down { "add" } else { "del" };
        run("ip", &["rule", verb, "from", &from, "to", &to, "blackhole"])
    }

    /// Stops dropping packets.
    pub fn heal(&self) -> Result<()> {
        for direction in 0..2 {
            // The rule may not exist.
            let _ = Command::new("ip")
                .args(["rule", "del", "pref", &self.rule_priority(direction)])
                .stderr(Stdio::null())
                .status()?;
        }
        Ok(())
    }

    fn rule_priority(&self, direction: u32) -> String {
        (FIRST_RULE_PRIORITY + 2 * u32::from(self.number) + direction).to_string()
    }
}

impl Drop for NetNs {
    fn drop(&mut self) {
        // Errors mean the process has already exited.
        drop(self.holder.kill());
        drop(self.holder.wait());
    }
}

fn run(program: &str, args: &[&str]) -> Result<()> {
    run_command(Command::new(program).args(args))
}

fn run_command(command: &mut Command) -> Result<()> {
    let output = command.output().with_context(|| format!("cannot run {command:?}"))?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command:?}: {}: {stderr}", output.status);
    Ok(())
}
