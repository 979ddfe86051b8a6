//! Tests the re-execution of a test in a child process.

use std::process::{Command, Stdio};

use anyhow::{Result, ensure};
use tripod_test_support::namespaces::run_child_test;

#[test]
fn a_child_process_that_runs_no_test_is_an_error() -> Result<()> {
    let mut command = Command::new(std::env::current_exe()?);
    let result = run_child_test(command.stdout(Stdio::null()), "no_such_test");
    ensure!(result.is_err_and(|error| error.to_string().contains("did not run")));
    Ok(())
}
