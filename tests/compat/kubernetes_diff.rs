//! Compares the Kubernetes API with kube-apiserver. See `tests/compat/kubernetes-diff/README.md`.

use std::{process::Command, time::Duration};

use anyhow::Result;
use tripod_test_support::{
    binary::{repository, tripod},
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
