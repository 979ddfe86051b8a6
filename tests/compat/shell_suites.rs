//! Runs the shell suites that compare Tripod with etcd.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use tripod_test_support::binary::{repository, tool, tripod};

fn script(path: &str) -> Command {
    Command::new(repository().join(path))
}

fn run(command: &mut Command) -> Result<()> {
    let status = command.status().with_context(|| format!("cannot run {command:?}"))?;
    ensure!(status.success(), "{command:?}: {status}");
    Ok(())
}

#[test]
fn ctl_output_matches_etcdctl() -> Result<()> {
    let etcd = tool("etcd")?;
    run(script("tests/compat/ctl-diff.sh")
        .arg(etcd.parent().context("no etcd directory")?)
        .arg(tripod()))
}

/// Checks only that the script works, because numbers from a debug build are meaningless.
#[test]
fn wrk_benchmark_runs() -> Result<()> {
    run(script("benches/json-put.sh").args(["1", "1"]).arg(tripod()))
}
