//! Checks that the examples work as the README describes. Build them first with `cargo test
//! --examples`.

use std::{path::PathBuf, process::Command};

use anyhow::{Context as _, Result, ensure};

use super::plain_http::Server;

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

/// curl's exit code when `--max-time` expires.
const CURL_TIMED_OUT: i32 = 28;
/// Expected output substrings of the README's curl commands, in order.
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
    // Enable the Kubernetes API as the quick start does, because it restricts access to some keys.
    let server = Server::start(&["--orchestrator-listen=127.0.0.1:0"])?;
    let calls: Vec<&str> = readme.lines().filter(|line| line.starts_with("curl ")).collect();
    ensure!(calls.len() == CURL_RESPONSES.len(), "{calls:#?}");
    for (call, expected) in calls.into_iter().zip(CURL_RESPONSES) {
        // Watches (-N) never finish, so they rely on curl's timeout.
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
