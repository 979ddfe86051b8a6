//! Scheduled backups: to directories, to a full disk and to a real S3 server.

mod directory;
mod proxy;
mod s3;
mod seaweed;

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use tripod_test_support::{
    binary::tripod, client::Client, http::Http, snapshot::try_run, wait::eventually_blocking,
};

const TIMEOUT: Duration = Duration::from_secs(90);
const SUCCESSES: &str = "tripod_backup_attempts_total{result=\"success\"}";
const FAILURES: &str = "tripod_backup_attempts_total{result=\"failure\"}";
const ALARM: &str = "tripod_alarms{type=\"BACKUP\"}";

fn metric(mut http: Http, name: &str) -> Result<u64> {
    let text = http.get("/metrics")?.text();
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    Ok(value.with_context(|| format!("no metric {name}"))?.parse()?)
}

fn wait_until(description: &str, mut condition: impl FnMut() -> Result<bool>) -> Result<()> {
    eventually_blocking(description, TIMEOUT, || {
        std::thread::sleep(Duration::from_millis(80));
        ensure!(condition()?, "not yet");
        Ok(())
    })
}

/// Waits until a counter has grown by `count`.
fn wait_for_more(http: impl Fn() -> Http, name: &str, count: u64) -> Result<()> {
    let before = eventually_blocking(name, TIMEOUT, || metric(http(), name))?;
    wait_until(name, || Ok(metric(http(), name)? >= before + count))
}

/// Runs `tripod ARGS`. Returns whether it succeeded, and all of its output.
fn cli(args: &str) -> Result<(bool, String)> {
    try_run(&tripod(), &args.split_whitespace().collect::<Vec<_>>())
}

/// Returns the names in the output of `backup list`.
fn names(listing: &str) -> Vec<String> {
    let names = listing.lines().filter_map(|line| line.split(' ').next());
    names.filter(|name| name.ends_with(".db")).map(str::to_owned).collect()
}

/// Stores `count` values of 256 KiB. Returns the revision.
async fn fill(client: &Client, count: u8, byte: u8) -> Result<i64> {
    for index in 0..count {
        client.put(format!("key{index}"), vec![byte; 256 << 10]).await?;
    }
    client.revision().await
}
