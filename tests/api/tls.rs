//! TLS on a running server: all listeners, revocation and stalled handshakes.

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
/// Number of probe requests, each with its own handshake.
const PROBE_REQUESTS: usize = 50;
/// Maximum probe latency. An idle machine needs about 1% of this.
const PROBE_LATENCY_MAX: Duration = Duration::from_secs(2);
/// Timeout for a reload. The server polls its TLS files once per second.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(10);

async fn start(certificates: &Certificates, flags: &[String]) -> Result<Cluster> {
    let mut options = Options::candidate(1)?;
    options.tls = Some(certificates.connector(Some("root"))?);
    options.flags = certificates.flags();
    options.flags.extend(flags.iter().cloned());
    Cluster::start(options).await
}

/// GHSA-3wh4: the CRL was not checked on the gRPC port when HTTP had a separate listener.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_revoked_certificate_on_all_listeners() -> Result<()> {
    let certificates = Certificates::generate()?;
    let http = Port::claim()?;
    let http_flag = format!("--listen-client-http-urls=https://127.0.0.1:{}", http.number);
    let mut options = Options::candidate(1)?;
    options.tls = Some(certificates.connector(Some("root"))?);
    options.flags = certificates.flags();
    options.flags.push(http_flag);
    // With a separate HTTP listener, only that port serves /health.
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
        ensure!(tls::connects(&eve, port).await, "{port}: rejected a valid certificate");
        ensure!(
            !tls::connects(&anonymous, port).await,
            "{port}: accepted a client without a certificate"
        );
    }
    certificates.revoke(&["eve"])?;
    for port in [grpc, http.number, peer] {
        wait::eventually("CRL takes effect", RELOAD_TIMEOUT, || async {
            ensure!(!tls::connects(&eve, port).await, "{port}: accepted a revoked certificate");
            Ok(())
        })
        .await?;
        ensure!(tls::connects(&root, port).await, "{port}: rejected a valid certificate");
    }
    cluster.close()
}

/// GHSA-6vch-q96h-7gc3: handshakes had no timeout or concurrency limit.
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
    ensure!(during.1 < PROBE_LATENCY_MAX, "slowest probe took {:?}", during.1);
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
    ensure!(response.status == 200, "cleartext listener: {}", response.text());
    let port = cluster.members[0].client_port();
    let rejected = tokio::task::spawn_blocking(move || {
        crate::support::http::Http::new(port).get("/health").map(|response| response.status)
    })
    .await?;
    ensure!(rejected.is_err(), "cleartext on the TLS port: {rejected:?}");
    drop(metrics);
    cluster.close()
}

/// As in etcd, a TLS metrics URL uses the client port's certificates and rules, including
/// revocation (GHSA-3wh4), even if the client port is cleartext.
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
        let context = format!("client TLS: {client_tls}");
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
        ensure!(cleartext.is_err(), "{context}: served a cleartext request: {cleartext:?}");
        let anonymous = certificates.connector(None)?;
        ensure!(
            !tls::connects(&anonymous, port).await,
            "{context}: accepted a client without a certificate"
        );
        let eve = certificates.connector(Some("eve"))?;
        ensure!(tls::connects(&eve, port).await, "{context}: rejected a valid certificate");
        certificates.revoke(&["eve"])?;
        wait::eventually("CRL takes effect", RELOAD_TIMEOUT, || async {
            ensure!(!tls::connects(&eve, port).await, "{context}: accepted a revoked certificate");
            Ok(())
        })
        .await?;
        cluster.close()?;
    }
    Ok(())
}
