//! Runs external commands and checks the privileges and limits of the test process.

use std::{
    path::Path,
    process::{Child, Command, ExitStatus, Stdio},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use rustix::process::{Pid, Resource, Rlimit, Signal, geteuid, getrlimit, kill_process, setrlimit};

use crate::{binary::repository, wait::eventually_blocking};

/// Timeout for one client process.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(90);
/// How long a process that has timed out may take to clean up.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs a command to completion and returns its stdout. Errors include stdout and stderr.
pub fn run(command: &mut Command) -> Result<String> {
    run_with_timeout(command, COMMAND_TIMEOUT)
}

/// Like [`run`], for a command that may take longer.
pub fn run_with_timeout(command: &mut Command, timeout: Duration) -> Result<String> {
    let name = format!("{command:?}");
    let out = tempfile::NamedTempFile::new()?;
    let err = tempfile::NamedTempFile::new()?;
    let mut child = command
        .stdin(Stdio::null())
        .stdout(out.reopen()?)
        .stderr(err.reopen()?)
        .spawn()
        .with_context(|| format!("cannot run {name}: run scripts/setup.sh"))?;
    let status = wait_or_stop(&mut child, &name, timeout);
    let stdout = std::fs::read_to_string(out.path())?;
    let stderr = std::fs::read_to_string(err.path())?;
    let status = status.with_context(|| format!("{stdout}{stderr}"))?;
    ensure!(status.success(), "{name}: {status}\n{stdout}{stderr}");
    Ok(stdout)
}

/// Runs a check script, which prints each result as it completes.
pub fn run_checks(script: &str, arguments: &[&Path], timeout: Duration) -> Result<()> {
    let mut child = Command::new("python3")
        .env("PYTHONDONTWRITEBYTECODE", "1")
        .arg(repository().join(script))
        .args(arguments)
        .stdin(Stdio::null())
        .spawn()
        .context("python3 is missing: run scripts/setup.sh")?;
    let status = wait_or_stop(&mut child, script, timeout)?;
    ensure!(status.success(), "some checks of {script} failed: see above");
    Ok(())
}

/// Waits for a child to exit. After `timeout`, it gets SIGTERM before SIGKILL, so that a script can
/// stop its servers. They would otherwise take CPU time from all later tests.
fn wait_or_stop(child: &mut Child, name: &str, timeout: Duration) -> Result<ExitStatus> {
    let wait = |child: &mut Child, timeout| {
        eventually_blocking(name, timeout, || child.try_wait()?.context("still running"))
    };
    let status = wait(child, timeout);
    if status.is_err() {
        kill_process(Pid::from_child(child), Signal::TERM)?;
        if wait(child, CLEANUP_TIMEOUT).is_err() {
            child.kill()?;
            child.wait()?;
        }
    }
    status
}

/// Fails unless the test runs as root.
pub fn require_root() -> Result<()> {
    ensure!(geteuid().is_root(), "this test requires root: use sudo or tests/verify.sh");
    Ok(())
}

/// Raises the soft open file limit to the hard limit, which must be at least `count`.
pub fn require_open_files(count: u64) -> Result<()> {
    let maximum = getrlimit(Resource::Nofile).maximum;
    ensure!(
        maximum.is_none_or(|maximum| maximum >= count),
        "this test requires {count} open files: raise `ulimit -Hn`"
    );
    Ok(setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })?)
}
