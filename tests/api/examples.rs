//! Checks that the examples work as the README describes. Build them first with `cargo test
//! --examples`.

use std::{path::PathBuf, process::Command};

use anyhow::{Context as _, Result};

/// Runs an example to completion and returns its stdout.
fn run(name: &str, args: &[&str]) -> Result<String> {
    let binary = PathBuf::from(env!("CARGO_BIN_EXE_tripod"));
    let path = binary.parent().context("no target directory")?.join("examples").join(name);
    let output = Command::new(&path)
        .args(args)
        .output()
        .with_context(|| format!("cannot run {}: cargo build --examples first", path.display()))?;
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    anyhow::ensure!(
        output.status.success(),
        "{name} failed: {}\n{stdout}{}",
        output.status,
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(stdout)
}

#[test]
fn embed_example_runs() -> Result<()> {
    let stdout = run("embed", &[])?;
    for line in [
        "put at revision 2",
        "get: hello",
        "transaction succeeded: true at revision 3",
        "session: None",
        "watched: Put hello again",
    ] {
        assert!(stdout.contains(line), "{line:?} is missing in:\n{stdout}");
    }
    Ok(())
}

#[test]
fn controller_example_runs() -> Result<()> {
    let stdout = run("controller", &[])?;
    let (created, deleted) =
        ("\"shop\" got the address \"10.96.", "\"shop\" was deleted with its Deployment");
    assert!(stdout.contains(created) && stdout.contains(deleted), "{stdout}");
    Ok(())
}

#[test]
fn election_example_runs() -> Result<()> {
    let stdout = run("election", &[])?;
    for line in ["a leads", "b leads", "c leads", "3 jobs are done"] {
        assert!(stdout.contains(line), "{line:?} is missing in:\n{stdout}");
    }
    Ok(())
}

#[test]
fn three_members_example_runs() -> Result<()> {
    let stdout = run("three_members", &[])?;
    for member in ["a", "b", "c"] {
        assert!(stdout.contains(&format!("{member} reads world")), "{stdout}");
    }
    Ok(())
}

#[test]
fn three_centers_example_fails_over_and_back_without_a_loss() -> Result<()> {
    let stdout = run("three_centers", &[])?;
    let lines = |prefix| stdout.lines().filter_map(move |line| line.strip_prefix(prefix));
    assert!(stdout.contains("beijing has taken over"), "{stdout}");
    assert_eq!(lines("lost write: ").count(), 0, "{stdout}");
    assert_eq!(lines("p1 has ").collect::<Vec<_>>(), ["orders/1 = paid", "orders/2 = paid"]);
    Ok(())
}

#[test]
fn tls_cluster_example_runs() -> Result<()> {
    let stdout = run("tls_cluster", &[])?;
    assert!(stdout.contains("d reads done, and sees 4 members"), "{stdout}");
    Ok(())
}
