//! The examples run as the README says. `cargo test --examples` builds them before.

use std::{path::PathBuf, process::Command};

use anyhow::{Context as _, Result, ensure};

use super::plain_http::Server;

/// Runs one example to its end and returns what it printed.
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
        ("\"shop\" got the address \"10.96.", "\"shop\" went with its Deployment");
    assert!(stdout.contains(created) && stdout.contains(deleted), "{stdout}");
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

/// Exit code of curl where `--max-time` has passed.
const CURL_TIMED_OUT: i32 = 28;
/// What the README's calls by curl answer, in their order.
const CURL_RESPONSES: [&str; 8] = [
    "\"revision\":",
    "\"value\":\"YmFy\"",
    "\"TTL\":\"60\"",
    "\"created\":true",
    "",
    "hello",
    "",
    "\"action\":\"set\"",
];

#[test]
fn readme_curl_commands_work() -> Result<()> {
    let readme = std::fs::read_to_string(crate::support::binary::repository().join("README.md"))?;
    // As the README's main command has it: some keys are not for everybody then.
    let server = Server::start(&["--orchestrator-listen=127.0.0.1:0"])?;
    let calls: Vec<&str> = readme.lines().filter(|line| line.starts_with("curl ")).collect();
    ensure!(calls.len() == CURL_RESPONSES.len(), "{calls:#?}");
    for (call, expected) in calls.into_iter().zip(CURL_RESPONSES) {
        // Watches (-N) do not end by themselves: curl's own limit has to end them.
        let (timeout_s, code) = if call.contains(" -N ") { (1, CURL_TIMED_OUT) } else { (20, 0) };
        let command = call.replacen("curl", &format!("curl -sSf --max-time {timeout_s}"), 1);
        let command = command.replace(":2379/", &format!(":{}/", server.port()));
        let output = Command::new("sh").args(["-c", &command]).output()?;
        let response = String::from_utf8_lossy(&output.stdout);
        ensure!(output.status.code() == Some(code), "{call}: {output:?}");
        ensure!(response.contains(expected), "{call}: {response}");
    }
    server.close()
}
