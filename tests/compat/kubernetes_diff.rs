//! Compares the Kubernetes API with kube-apiserver. See `tests/compat/kubernetes-diff/README.md`.

use std::{process::Command, time::Duration};

use anyhow::Result;
use tripod_test_support::{
    binary::{ServerBinary, repository, tool_path, tripod},
    process::run_with_timeout,
    random::env_number,
};

/// The seed of a run without `TRIPOD_TEST_SEED`.
const DEFAULT_SEED: u64 = 1;
/// Mutants per object and mode. The full run takes all of them.
const MUTANTS: &str = "6";
const TIMEOUT: Duration = Duration::from_secs(840);

#[test]
fn responses_match_kube_apiserver() -> Result<()> {
    let seed = env_number("TRIPOD_TEST_SEED").unwrap_or(DEFAULT_SEED).to_string();
    eprintln!("kubernetes-diff: TRIPOD_TEST_SEED={seed}");
    let mut command = Command::new(repository().join("tests/compat/kubernetes-diff/run.sh"));
    command.arg(tripod()).args(["--seed", &seed, "--each", MUTANTS, "--sequences", "1"]);
    eprint!("{}", run_with_timeout(&mut command, TIMEOUT)?);
    Ok(())
}

#[test]
fn reads_credentials_policies_and_defaults_match_kube_apiserver() -> Result<()> {
    let mut command = Command::new(repository().join("tests/compat/kubernetes-diff/probes.sh"));
    eprint!("{}", run_with_timeout(command.arg(tripod()).env("BASE_PORT", "12830"), TIMEOUT)?);
    Ok(())
}

#[test]
fn optional_authenticators_match_kube_apiserver() -> Result<()> {
    let mut command = Command::new(repository().join("tests/compat/kubernetes-diff/probes.sh"));
    command.arg(tripod()).arg("authenticators.py").env("BASE_PORT", "12850");
    eprint!("{}", run_with_timeout(&mut command, TIMEOUT)?);
    Ok(())
}

#[test]
fn audit_events_match_kube_apiserver() -> Result<()> {
    let (here, logs) = (repository().join("tests/compat/kubernetes-diff"), tempfile::tempdir()?);
    let mut command = Command::new(here.join("pair.sh"));
    command
        .arg(ServerBinary::reference()?.path)
        .arg(tool_path("kube-apiserver/bin/kube-apiserver")?);
    command.arg(tripod()).arg(here.join("audit.py")).arg(tool_path("kubectl/bin/kubectl")?);
    // Each test has its own ports.
    command.env("AUDIT_DIR", logs.path()).env("BASE_PORT", "12810");
    eprint!("{}", run_with_timeout(&mut command, TIMEOUT)?);
    Ok(())
}
