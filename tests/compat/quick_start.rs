//! Runs the curl and etcdctl commands from the README and the startup banner.

use std::{path::Path, process::Command};

use anyhow::{Context as _, Result, ensure};
use tripod_test_support::{
    binary::tool,
    dev::{Dev, TIMEOUT},
    server::Server,
    wait::eventually_blocking,
};

/// curl's exit code when `--max-time` expires.
const CURL_TIMED_OUT: i32 = 28;
/// Expected output substrings of the curl commands of the README and of `docs/store.md`, in order.
const CURL_RESPONSES: [&str; 11] = [
    "",
    "hello",
    "\"value\":\"aGVsbG8=\"",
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
    let read = |path| std::fs::read_to_string(tripod_test_support::binary::repository().join(path));
    let readme = read("README.md")? + &read("docs/store.md")?;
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

#[test]
fn readme_walkthrough_works_with_curl() -> Result<()> {
    let server = Server::start(&[])?;
    let url = format!("http://127.0.0.1:{}", server.port());
    let curl = |args: &[&str]| -> Result<String> {
        let output = Command::new("curl").args(["-sS", "--max-time", "20"]).args(args).output();
        let output = output.context("curl is missing")?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    };
    let kv = format!("{url}/kv/greeting");
    curl(&["-X", "PUT", "--data-binary", "hello", &kv])?;
    assert_eq!(curl(&[&kv])?, "hello");
    let etag = curl(&["-o", "/dev/null", "-w", "%header{etag}", &kv])?;
    let etag = if etag.starts_with('"') { etag } else { "\"2\"".to_owned() };
    let put = ["-X", "PUT", "-w", "%{http_code}", "--data-binary", "again", "-H"];
    let matching = format!("If-Match: {etag}");
    assert_eq!(curl(&[&put[..], &[&matching, &kv]].concat())?, "204");
    assert!(curl(&[&put[..], &[&matching, &kv]].concat())?.ends_with("412"));
    assert_eq!(curl(&[&format!("{url}/kv/?prefix")])?, "greeting\n");
    assert_eq!(curl(&["-X", "DELETE", &kv])?, "1\n");
    let v2 = format!("{url}/v2/keys/message");
    assert!(curl(&[&v2, "-XPUT", "-d", "value=Hello world"])?.contains("\"action\":\"set\""));
    assert!(curl(&[&v2])?.contains("Hello world"));
    server.close()
}

/// Runs each command suggested by the startup banner in a shell and returns the outputs.
fn run_suggested_commands(output: &Path) -> Result<Vec<String>> {
    let banner = std::fs::read_to_string(output)?;
    let (_, lines) = banner
        .split_once("Try:\n")
        .with_context(|| format!("banner suggests no commands: {banner}"))?;
    let tools = tool("etcdctl")?;
    let dir = tools.parent().context("no tools directory")?.display().to_string();
    let path = format!("{dir}:{}", std::env::var("PATH")?);
    lines
        .lines()
        .take_while(|line| !line.is_empty())
        .map(|line| {
            let output = Command::new("sh").args(["-c", line]).env("PATH", &path).output()?;
            let stderr = String::from_utf8_lossy(&output.stderr);
            anyhow::ensure!(output.status.success(), "{line}: {}: {stderr}", output.status);
            Ok(String::from_utf8(output.stdout)?)
        })
        .collect()
}

#[test]
fn banner_commands_work() -> Result<()> {
    /// Must differ from the base ports of other tests.
    const BASE_PORT: u16 = 2_290;
    let dir = tempfile::tempdir()?;
    let output = dir.path().join("stdout");
    let dev = Dev::start(dir.path(), &output, BASE_PORT)?;
    let outputs = eventually_blocking("suggested commands succeed", TIMEOUT, || {
        run_suggested_commands(&output)
    })?;
    let [put, range, get] = &outputs[..] else {
        anyhow::bail!("expected three outputs: {outputs:?}")
    };
    assert_eq!([put, range, get], ["", "world", "hello\nworld\n"]);
    dev.stop()
}
