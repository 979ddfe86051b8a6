//! TLS of a running server: every port, revocation, stalled handshakes.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use tokio::{io::AsyncWriteExt as _, net::TcpStream};

use crate::support::{
    cluster::{Cluster, Options},
    port::Port,
    tls::{self, Certificates},
    wait,
};

/// Unfinished handshakes that an attacker keeps open.
const HALF_OPEN: usize = 5_000;
/// Requests of the innocent client, each with a handshake of its own.
const PROBE_REQUESTS: usize = 50;
/// Longest wait of the innocent client; a quiet machine needs a hundredth of it.
const PROBE_LATENCY_MAX: Duration = Duration::from_secs(2);
/// Files are looked at once a second.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(10);

async fn start(certificates: &Certificates, flags: &[String]) -> Result<Cluster> {
    let mut options = Options::candidate(1)?;
    options.tls = Some(certificates.connector(Some("root"))?);
    options.flags = certificates.flags();
    options.flags.extend(flags.iter().cloned());
    Cluster::start(options).await
}

/// GHSA-3wh4: the CRL was not looked at on the gRPC port once HTTP had a port of its own.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_revoked_certificate_on_all_listeners() -> Result<()> {
    let certificates = Certificates::generate()?;
    let http = Port::claim()?;
    let http_flag = format!("--listen-client-http-urls=https://127.0.0.1:{}", http.number);
    let mut options = Options::candidate(1)?;
    options.tls = Some(certificates.connector(Some("root"))?);
    options.flags = certificates.flags();
    options.flags.push(http_flag);
    // Health is on the HTTP port alone now.
    let mut cluster = Cluster::prepare(options)?;
    cluster.members[0].start()?;
    let root = certificates.connector(Some("root"))?;
    wait::eventually(
        "the HTTP port is healthy",
        crate::support::cluster::START_TIMEOUT,
        || async {
            ensure!(tls::is_healthy(&root, http.number).await, "not yet");
            Ok(())
        },
    )
    .await?;
    let member = &cluster.members[0];
    let (grpc, peer) = (member.client_port(), member.peer_port());
    let (status, body) = tls::get(&root, grpc, "/health").await?;
    ensure!(status == 415 && body.contains("gRPC alone"), "{status} {body}");
    let (eve, anonymous) = (certificates.connector(Some("eve"))?, certificates.connector(None)?);
    for port in [grpc, http.number, peer] {
        ensure!(tls::connects(&eve, port).await, "{port}: refused though not revoked");
        ensure!(!tls::connects(&anonymous, port).await, "{port}: let in without a certificate");
    }
    certificates.revoke(&["eve"])?;
    for port in [grpc, http.number, peer] {
        wait::eventually("the CRL is in force", RELOAD_TIMEOUT, || async {
            ensure!(!tls::connects(&eve, port).await, "{port}: a revoked certificate is let in");
            Ok(())
        })
        .await?;
        ensure!(tls::connects(&root, port).await, "{port}: the others are let in");
    }
    cluster.close()
}

/// GHSA-6vch-q96h-7gc3: handshakes without deadline or bound.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn half_open_handshakes_do_not_delay_other_clients() -> Result<()> {
    let certificates = Certificates::generate()?;
    let cluster = start(&certificates, &[]).await?;
    let port = cluster.members[0].client_port();
    let root = certificates.connector(Some("root"))?;
    let probe = async || -> Result<(Duration, Duration)> {
        let mut latencies = Vec::new();
        for _ in 0..PROBE_REQUESTS {
            let start = Instant::now();
            ensure!(tls::is_healthy(&root, port).await, "no answer for the innocent client");
            latencies.push(start.elapsed());
        }
        latencies.sort();
        Ok((latencies[PROBE_REQUESTS / 2], latencies[PROBE_REQUESTS - 1]))
    };
    let before = probe().await?;
    let mut open = Vec::new();
    for number in 0..HALF_OPEN {
        let mut socket = TcpStream::connect(("127.0.0.1", port)).await?;
        // Half of them say nothing, half begin a hello.
        if number % 2 == 0 {
            // Whoever was the oldest may be closed already.
            let _ = socket.write_all(&[0x16, 3, 1, 1, 0, 1, 0, 0, 252, 3, 3]).await;
        }
        open.push(socket);
    }
    let during = probe().await?;
    eprintln!(
        "handshake and request of an innocent client, median and worst: {before:?} alone, \
         {during:?} beside {HALF_OPEN} half-open handshakes"
    );
    ensure!(during.1 < PROBE_LATENCY_MAX, "the innocent client waited {:?}", during.1);
    drop(open);
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn serves_mixed_listeners_and_rejects_cleartext_on_tls_port() -> Result<()> {
    let certificates = Certificates::generate()?;
    let plain = Port::claim()?;
    let metrics = Port::claim()?;
    let metrics_flag = format!("--listen-metrics-urls=http://127.0.0.1:{}", metrics.number);
    let cluster = {
        let mut options = Options::candidate(1)?;
        options.tls = Some(certificates.connector(Some("root"))?);
        options.flags = certificates.flags();
        options.flags.push(metrics_flag);
        let mut cluster = Cluster::prepare(options)?;
        let member = &mut cluster.members[0];
        let urls = format!("{},http://127.0.0.1:{}", member.client_url(), plain.number);
        member.add_flag(format!("--listen-client-urls={urls}"));
        member.start()?;
        cluster.wait_healthy().await?;
        cluster
    };
    let response = tokio::task::spawn_blocking(move || {
        crate::support::http::Http::new(plain.number).get("/health")
    })
    .await??;
    ensure!(response.status == 200, "the cleartext listener beside TLS: {}", response.text());
    let port = cluster.members[0].client_port();
    let rejected = tokio::task::spawn_blocking(move || {
        crate::support::http::Http::new(port).get("/health").map(|response| response.status)
    })
    .await?;
    ensure!(rejected.is_err(), "cleartext on the TLS port: {rejected:?}");
    drop(metrics);
    cluster.close()
}

/// A metrics URL has the certificates and rules of the client port, revocation included (GHSA-3wh4),
/// as in etcd: also where the client port itself is cleartext.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tls_metrics_listener_requires_client_certificate() -> Result<()> {
    for client_tls in [false, true] {
        let certificates = Certificates::generate()?;
        let metrics = Port::claim()?;
        let root = certificates.connector(Some("root"))?;
        let mut options = Options::candidate(1)?;
        options.tls = client_tls.then(|| root.clone());
        options.flags = certificates.flags();
        options.flags.push(format!("--listen-metrics-urls=https://127.0.0.1:{}", metrics.number));
        let cluster = Cluster::start(options).await?;
        let port = metrics.number;
        let context = format!("clients speak TLS: {client_tls}");
        for (path, want) in [
            ("/metrics", "etcd_server_has_leader 1"),
            ("/health", "\"health\":\"true\""),
            ("/readyz", "ok"),
        ] {
            let (status, body) = tls::get(&root, port, path).await?;
            ensure!(status == 200 && body.contains(want), "{context}: {path} {status} {body}");
        }
        let cleartext = tokio::task::spawn_blocking(move || {
            crate::support::http::Http::new(port).get("/metrics").map(|response| response.status)
        })
        .await?;
        ensure!(cleartext.is_err(), "{context}: cleartext is answered: {cleartext:?}");
        let anonymous = certificates.connector(None)?;
        ensure!(!tls::connects(&anonymous, port).await, "{context}: let in without a certificate");
        let eve = certificates.connector(Some("eve"))?;
        ensure!(tls::connects(&eve, port).await, "{context}: refused though not revoked");
        certificates.revoke(&["eve"])?;
        wait::eventually("the CRL is in force", RELOAD_TIMEOUT, || async {
            ensure!(!tls::connects(&eve, port).await, "{context}: a revoked one is let in");
            Ok(())
        })
        .await?;
        cluster.close()?;
    }
    Ok(())
}
