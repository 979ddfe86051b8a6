//! Adds a member to a cluster that was deployed from a manifest.

use std::{
    fs,
    process::{Child, Command, Stdio},
    time::Duration,
};

use anyhow::{Result, ensure};
use tripod_test_support::wait::eventually_blocking;

/// Timeout for members to start.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A new voter needs only the rendered files and the advice of `status`.
/// Also covers center names that YAML would parse as
/// non-strings.
#[test]
fn rendered_voter_joins_running_cluster() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let tripod = |args: &str| -> Result<String> {
        let mut command = Command::new(env!("CARGO_BIN_EXE_tripod"));
        command.args(args.split(' ')).current_dir(dir.path());
        let output = command.env("ETCDCTL_ENDPOINTS", "http://127.0.9.1:2379").output()?;
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
        ensure!(output.status.success(), "tripod {args}: {stdout}{stderr}");
        Ok(stdout)
    };
    let member = |name: &str, extra: &str| {
        let address = name.replace(['p', 'r'], "127.0.9.");
        format!("      - {{ name: {name}, address: {address}{extra} }}\n")
    };
    let center = |name: &str, site: &str, role: &str| {
        format!("  - name: \"{name}\"\n    site: {site}\n    role: {role}\n    members:\n")
    };
    let manifest = |voters: &[&str]| {
        let voters: String = voters.iter().map(|name| member(name, "")).collect();
        let (production, remote) =
            (center("no", "a", "production"), center("2", "b", "remote-recovery"));
        let learner = member("r4", ", learner: true");
        let round_trips =
            "round-trip-ms: { within-center: 0.2, within-site: 1, between-sites: 30 }\n";
        let text = format!(
            "cluster: \"1\"\ntls: false\ncenters:\n{production}{voters}{remote}{learner}{round_trips}"
        );
        fs::write(dir.path().join("small.yaml"), text)
    };
    let start = |running: &mut Processes, name: &str| -> Result<()> {
        let mut serve = Command::new(env!("CARGO_BIN_EXE_tripod"));
        serve.args(["serve", "--config-file", "tripod.yaml"]).stderr(Stdio::null());
        running.0.push(serve.current_dir(dir.path().join("deploy").join(name)).spawn()?);
        Ok(())
    };
    let wait_for_members = |expected: usize| {
        eventually_blocking("all members", TIMEOUT, || {
            let list = tripod("ctl member list")?;
            ensure!(list.matches(", started,").count() == expected, "{list}");
            Ok(())
        })
    };
    manifest(&["p1", "p2"])?;
    tripod("center render small.yaml --out deploy")?;
    let mut running = Processes::default();
    ["p1", "p2", "r4"].into_iter().try_for_each(|name| start(&mut running, name))?;
    wait_for_members(3)?;
    manifest(&["p1", "p2", "p3"])?;
    tripod("center render small.yaml --out deploy")?;
    running = Processes::default();
    ["p3", "p1", "p2", "r4"].into_iter().try_for_each(|name| start(&mut running, name))?;
    let advice = "center failback --dir deploy";
    eventually_blocking("the advice", TIMEOUT, || {
        let status = format!("{:?}", tripod("center status --dir deploy"));
        ensure!(status.contains(advice), "{status}");
        Ok(())
    })?;
    tripod(advice)?;
    wait_for_members(4)
}

/// Member processes, killed on drop.
#[derive(Default)]
struct Processes(Vec<Child>);

impl Drop for Processes {
    fn drop(&mut self) {
        for member in &mut self.0 {
            let _ = member.kill();
            let _ = member.wait();
        }
    }
}
