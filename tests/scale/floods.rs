//! Floods of logins and TLS handshakes.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use tokio::{io::AsyncWriteExt as _, net::TcpStream};
use tonic::Code;
use tripod_test_support::{
    auth::{USER_PASSWORD, enable, login, put},
    client::Client,
    cluster::{Cluster, Options},
    latency,
    process::require_open_files,
    target::OPEN_FILES_MIN,
    tls,
    tls::Certificates,
};

/// CVE-2020-15115: short passwords invite brute-force logins, so the resources spent on logins are
/// bounded.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn login_flood_is_rejected_without_blocking_other_clients() -> Result<()> {
    const LOGINS: usize = 400;
    require_open_files(OPEN_FILES_MIN)?;
    let cluster = Cluster::start(Options::candidate(1)?).await?;
    let client = cluster.members[0].client();
    enable(&client).await?;
    let user = login(&client, "user", USER_PASSWORD).await?;
    let url = cluster.members[0].client_url();
    let flood: Vec<_> = (0..LOGINS)
        .map(|_| {
            let client = Client::with_timeout(&url, Duration::from_secs(60));
            tokio::spawn(async move { login(&client, "user", "wrong").await })
        })
        .collect();
    let mut latencies = Vec::new();
    for _ in 0..50 {
        let start = Instant::now();
        put(&client, &user, "k").await?;
        latencies.push(start.elapsed());
    }
    // If puts queued behind the logins, all of them would be slow.
    latencies.sort_unstable();
    let slow = latencies[latencies.len() - 3];
    let mut rejected = 0;
    for login in flood {
        let status = login.await?.err().context("wrong password was accepted")?;
        match status.code() {
            Code::ResourceExhausted => rejected += 1,
            Code::InvalidArgument => {}
            _ => anyhow::bail!("{status:?}"),
        }
    }
    eprintln!("flood: {rejected} of {LOGINS} logins rejected, third slowest put {slow:?}");
    ensure!(rejected > 0, "login queue is unbounded");
    latency::report("put p95", slow);
    cluster.close()
}

/// Unfinished handshakes that an attacker keeps open.
const HALF_OPEN: usize = 5_000;
/// Number of probe requests, each with its own handshake.
const PROBE_REQUESTS: usize = 50;

/// GHSA-6vch-q96h-7gc3: handshakes had no timeout or concurrency limit.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn half_open_handshakes_do_not_block_other_clients() -> Result<()> {
    let certificates = Certificates::generate()?;
    require_open_files(OPEN_FILES_MIN)?;
    let root = certificates.connector(Some("root"))?;
    let options =
        Options { tls: Some(root.clone()), flags: certificates.flags(), ..Options::candidate(1)? };
    let cluster = Cluster::start(options).await?;
    let port = cluster.members[0].client_port();
    let probe = async || -> Result<(Duration, Duration)> {
        let mut latencies = Vec::new();
        for _ in 0..PROBE_REQUESTS {
            let start = Instant::now();
            ensure!(tls::is_healthy(&root, port).await, "probe request failed");
            latencies.push(start.elapsed());
        }
        latencies.sort();
        Ok((latencies[PROBE_REQUESTS / 2], latencies[PROBE_REQUESTS - 1]))
    };
    let before = probe().await?;
    let mut open = Vec::new();
    for number in 0..HALF_OPEN {
        let mut socket = TcpStream::connect(("127.0.0.1", port)).await?;
        // Half of the connections send nothing, and half send a partial ClientHello.
        if number % 2 == 0 {
            // The server may have already evicted the connection.
            let _ = socket.write_all(&[0x16, 3, 1, 1, 0, 1, 0, 0, 252, 3, 3]).await;
        }
        open.push(socket);
    }
    let during = probe().await?;
    eprintln!(
        "probe handshake and request (median, worst): {before:?} idle, {during:?} with \
         {HALF_OPEN} half-open handshakes"
    );
    latency::report("handshake max", during.1);
    drop(open);
    cluster.close()
}
