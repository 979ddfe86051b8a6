//! Runs the scripts that test Tripod against etcd, and those that check the files of a release.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use tripod_test_support::binary::{repository, tool, tool_path, tripod};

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

#[test]
fn accepts_the_safe_certificates_that_etcd_accepts() -> Result<()> {
    run(script("tests/compat/certificates.py").arg(tripod()))
}

#[test]
fn migration_keeps_kube_apiserver_and_patroni_running() -> Result<()> {
    run(script("tests/compat/migration/clients.py").arg(tripod()))
}

#[test]
fn migration_survives_kills_at_each_step() -> Result<()> {
    run(script("tests/compat/migration/faults.py").arg(tripod()).arg("kills"))
}

#[test]
fn migration_that_cannot_finish_changes_nothing() -> Result<()> {
    run(script("tests/compat/migration/faults.py").arg(tripod()).arg("refusals"))
}

#[test]
fn migration_survives_the_past_of_its_source() -> Result<()> {
    run(script("tests/compat/migration/pasts.py").arg(tripod()))
}

#[test]
fn migration_keeps_the_certificates_of_clients() -> Result<()> {
    run(script("tests/compat/migration/pki.py").arg(tripod()))
}

#[test]
fn workflows_pass_actionlint() -> Result<()> {
    let workflows = ["test", "release"].map(|name| format!(".github/workflows/{name}.yml"));
    run(Command::new(tool_path("actionlint/bin/actionlint")?)
        .args(workflows)
        .current_dir(repository()))
}

#[test]
fn crates_package_with_their_licenses() -> Result<()> {
    run(script("scripts/package-crates.sh").arg("--no-verify"))
}
