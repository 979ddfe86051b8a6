//! TLS on a running server: listeners and certificate revocation.

use std::time::Duration;

use anyhow::{Result, ensure};
use tripod_test_support::{
    cluster::{Cluster, Options},
    port::Port,
    tls,
    tls::Certificates,
    wait,
};

/// Timeout for a reload. The server polls its TLS files once per second.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(10);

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
        tripod_test_support::cluster::START_TIMEOUT,
        || async {
            ensure!(tls::is_healthy(&root, http.number).await, "not yet");
            Ok(())
        },
    )
    .await?;
    let member = &cluster.members[0];
    let (grpc, peer) = (member.client_port(), member.peer_port());
    let (status, body) = tls::get(&root, grpc, "/health").await?;
    ensure!(status == 415 && body.contains("only gRPC"), "{status} {body}");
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
        tripod_test_support::http::Http::new(plain.number).get("/health")
    })
    .await??;
    ensure!(response.status == 200, "cleartext listener: {}", response.text());
    let port = cluster.members[0].client_port();
    let rejected = tokio::task::spawn_blocking(move || {
        tripod_test_support::http::Http::new(port).get("/health").map(|response| response.status)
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
            tripod_test_support::http::Http::new(port)
                .get("/metrics")
                .map(|response| response.status)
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
