//! Observability: metrics, health checks, debug endpoints and reflection, and their consistency
//! with the docs.

mod names;
mod parser;
mod services;

use std::{io::Read as _, time::Duration};

use anyhow::{Context as _, Result, ensure};
use parser::{Families, parse};
use tokio_stream::StreamExt as _;
use tripod_proto::etcdserverpb as pb;
use tripod_test_support::{
    cluster::{Cluster, Options},
    http::Http,
    port::Port,
    wait,
};

/// Timeout for a probe, watch or health change to become visible.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Scrapes the metrics of a server on 127.0.0.1.
fn scrape(port: u16) -> Result<Families> {
    let response = Http::new(port).get("/metrics")?;
    ensure!(response.status == 200, "{}", response.text());
    let content_type = response.header("content-type");
    ensure!(content_type == Some("text/plain; version=0.0.4; charset=utf-8"), "{content_type:?}");
    parse(&response.text())
}

/// Returns the value of the only sample with these labels.
fn value(families: &Families, name: &str, labels: &[(&str, &str)]) -> Result<f64> {
    let family = name.strip_suffix("_count").filter(|base| families.contains_key(*base));
    let family = families.get(family.unwrap_or(name)).with_context(|| format!("no {name}"))?;
    let matches = |sample: &&parser::Sample| {
        let has =
            |(label, want): &(&str, &str)| sample.labels.get(*label).is_some_and(|v| v == want);
        sample.name == name && labels.iter().all(has)
    };
    let found: Vec<_> = family.samples.iter().filter(matches).collect();
    ensure!(found.len() == 1, "{name} {labels:?}: {found:?}");
    Ok(found[0].value)
}

/// The WAL is synced before each response, and the store far less often.
#[tokio::test(flavor = "multi_thread")]
async fn syncs_wal_per_write_and_store_rarely() -> Result<()> {
    const WRITES: u32 = 1_000;
    const STORE_SYNCS_MAX: u32 = WRITES / 30;
    let cluster = Cluster::start(Options::candidate(1)?).await?;
    let member = &cluster.members[0];
    let syncs = || -> Result<[f64; 2]> {
        let metrics = scrape(member.client_port())?;
        let wal = value(&metrics, "etcd_disk_wal_fsync_duration_seconds_count", &[])?;
        Ok([wal, value(&metrics, "etcd_disk_backend_commit_duration_seconds_count", &[])?])
    };
    let before = syncs()?;
    let client = member.client();
    for number in 0..WRITES {
        client.put(format!("key/{number}"), vec![b'x'; 256]).await?;
    }
    let [wal, store] = syncs()?;
    let (wal, store) = (wal - before[0], store - before[1]);
    eprintln!("{WRITES} sequential writes: {wal} WAL syncs, {store} store syncs");
    ensure!((f64::from(WRITES)..f64::from(WRITES + STORE_SYNCS_MAX)).contains(&wal), "{wal}");
    ensure!(store <= f64::from(STORE_SYNCS_MAX), "{store}");
    cluster.close()
}

#[tokio::test(flavor = "multi_thread")]
async fn counters_track_client_requests() -> Result<()> {
    let cluster = Cluster::start(Options::candidate(1)?).await?;
    let member = &cluster.members[0];
    let client = member.client();
    let before = scrape(member.client_port())?;
    let create = pb::WatchCreateRequest { key: "k".into(), ..Default::default() };
    let create = pb::watch_request::RequestUnion::CreateRequest(create);
    let create = pb::WatchRequest { request_union: Some(create) };
    let requests = tokio_stream::iter([create]);
    let mut watch = client.watch_service().watch(requests).await?.into_inner();
    watch.next().await.context("the watch ended")??;
    for _ in 0..3 {
        client.put("k", "12345").await?;
    }
    client.get("k").await?;
    client.delete("k").await?;
    let rejected = client.put("", "v").await;
    assert!(rejected.is_err(), "an empty key");
    let mut seen = 0;
    while seen < 4 {
        seen += watch.next().await.context("the watch ended")??.events.len();
    }
    let after = scrape(member.client_port())?;
    let delta = |name: &str, labels: &[(&str, &str)]| -> Result<f64> {
        Ok(value(&after, name, labels)? - value(&before, name, labels)?)
    };
    let put = [("grpc_method", "Put"), ("grpc_service", "etcdserverpb.KV")];
    let put_handled = |code| [("grpc_code", code), put[0], put[1]];
    assert_eq!(delta("grpc_server_started_total", &put)?, 4.0);
    assert_eq!(delta("grpc_server_handled_total", &put_handled("OK"))?, 3.0);
    assert_eq!(delta("grpc_server_handled_total", &put_handled("InvalidArgument"))?, 1.0);
    assert_eq!(delta("grpc_server_msg_sent_total", &put)?, 3.0);
    let watch_labels = [("grpc_method", "Watch"), ("grpc_service", "etcdserverpb.Watch")];
    assert_eq!(delta("grpc_server_started_total", &watch_labels)?, 1.0);
    assert_eq!(delta("grpc_server_msg_received_total", &watch_labels)?, 1.0);
    assert!(delta("grpc_server_msg_sent_total", &watch_labels)? >= 2.0);
    let unary = [("client_api_version", "unknown"), ("type", "unary")];
    assert!(value(&after, "etcd_server_client_requests_total", &unary)? >= 6.0);
    assert_eq!(value(&after, "etcd_debugging_mvcc_keys_total", &[])?, 0.0, "it was deleted");
    assert_eq!(delta("etcd_mvcc_put_total", &[])?, 3.0);
    assert_eq!(delta("etcd_mvcc_delete_total", &[])?, 1.0);
    assert_eq!(delta("etcd_debugging_mvcc_total_put_size_in_bytes", &[])?, 18.0);
    assert_eq!(delta("etcd_debugging_mvcc_current_revision", &[])?, 4.0);
    assert_eq!(delta("etcd_debugging_mvcc_events_total", &[])?, 4.0);
    assert_eq!(delta("etcd_debugging_mvcc_watcher_total", &[])?, 1.0);
    assert!(delta("etcd_mvcc_range_total", &[])? >= 1.0);
    assert!(delta("etcd_disk_wal_fsync_duration_seconds_count", &[])? >= 4.0);
    assert!(delta("tripod_batch_commands_count", &[])? >= 4.0);
    assert!(delta("tripod_commit_seconds_count", &[])? >= 3.0);
    assert!(delta("tripod_sole_voter_reads_total", &[])? >= 1.0);
    assert!(delta("etcd_network_client_grpc_received_bytes_total", &[])? > 30.0);
    assert!(value(&after, "tripod_client_connections", &[])? >= 2.0);
    assert_eq!(value(&after, "etcd_server_is_leader", &[])?, 1.0);
    assert!(value(&after, "etcd_server_health_success", &[])? >= 1.0, "startup polls /health");
    assert!(!after.contains_key("grpc_server_handling_seconds"), "histogram is opt-in");
    drop(watch);
    wait::eventually("the watch is gone", TIMEOUT, || async {
        let metrics = scrape(member.client_port())?;
        ensure!(value(&metrics, "etcd_debugging_mvcc_watcher_total", &[])? == 0.0, "watchers");
        ensure!(value(&metrics, "etcd_debugging_mvcc_watch_stream_total", &[])? == 0.0, "streams");
        let canceled = [("grpc_code", "Canceled"), watch_labels[0], watch_labels[1]];
        ensure!(value(&metrics, "grpc_server_handled_total", &canceled)? == 1.0, "handled count");
        Ok(())
    })
    .await?;
    cluster.close()
}

/// Prometheus requests gzip.
#[tokio::test(flavor = "multi_thread")]
async fn compresses_metrics_when_client_accepts_gzip() -> Result<()> {
    let cluster = Cluster::start(Options::candidate(1)?).await?;
    let mut http = cluster.members[0].http();
    let plain = http.get("/metrics")?;
    ensure!(plain.header("content-encoding").is_none());
    let compressed = http.request("GET", "/metrics", &[("Accept-Encoding", "gzip")], b"")?;
    ensure!(compressed.header("content-encoding") == Some("gzip"), "{:?}", compressed.headers);
    ensure!(compressed.body.len() < plain.body.len() / 5, "{} bytes", compressed.body.len());
    let mut text = String::new();
    flate2::read::GzDecoder::new(&compressed.body[..]).read_to_string(&mut text)?;
    ensure!(parse(&text)?.keys().eq(parse(&plain.text())?.keys()));
    cluster.close()
}

/// Only successful maintenance calls are timed.
#[tokio::test(flavor = "multi_thread")]
async fn maintenance_is_timed() -> Result<()> {
    let cluster = Cluster::start(Options::candidate(1)?).await?;
    let member = &cluster.members[0];
    let mut http = member.http();
    let empty = serde_json::json!({});
    for path in ["hash", "hashkv", "hashkv", "defragment", "snapshot"] {
        let response = http.post(&format!("/v3/maintenance/{path}"), &empty)?;
        ensure!(response.status == 200, "{path}: {}", response.text());
    }
    let response = http.post("/v3/maintenance/hashkv", &serde_json::json!({"revision": 99}))?;
    ensure!(response.status == 400, "{}", response.text());
    let families = scrape(member.client_port())?;
    for (name, count) in [
        ("etcd_mvcc_hash_duration_seconds_count", 1.0),
        ("etcd_mvcc_hash_rev_duration_seconds_count", 2.0),
        ("etcd_disk_backend_defrag_duration_seconds_count", 1.0),
        ("etcd_disk_backend_snapshot_duration_seconds_count", 1.0),
        ("etcd_disk_defrag_inflight", 0.0),
        ("etcd_debugging_auth_revision", 1.0),
    ] {
        assert_eq!(value(&families, name, &[])?, count, "{name}");
    }
    cluster.close()
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_listener_serves_without_quorum() -> Result<()> {
    let port = Port::claim()?;
    let flag = format!("--listen-metrics-urls=http://127.0.0.1:{}", port.number);
    let mut cluster = Cluster::prepare(Options::candidate(3)?)?;
    cluster.members[0].add_flag(flag);
    cluster.members[0].add_flag("--allow-partial-bootstrap");
    cluster.members[0].start()?;
    let mut http = Http::new(port.number);
    wait::eventually("metrics URL responds", TIMEOUT, || async {
        Http::new(port.number).get("/livez").map(drop)
    })
    .await?;
    let response = http.get("/health")?;
    let reason = "{\"health\":\"false\",\"reason\":\"RAFT NO LEADER\"}\n";
    assert_eq!((response.status, response.text().as_str()), (503, reason));
    assert_eq!(response.header("access-control-allow-origin"), None);
    assert_eq!(http.get("/livez?verbose")?.text(), "[+]serializable_read ok\nok\n");
    for path in ["/version", "/v3/kv/put", "/debug/vars", "/"] {
        let response = http.get(path)?;
        assert_eq!(
            (response.status, response.text().as_str()),
            (404, "404 page not found\n"),
            "{path}"
        );
    }
    assert_eq!(http.call("POST", "/health", b"")?.status, 405);
    let mut socket = std::net::TcpStream::connect(("127.0.0.1", port.number))?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    std::io::Write::write_all(&mut socket, tripod_test_support::frames::PREFACE)?;
    assert_eq!(std::io::Read::read(&mut socket, &mut [0])?, 0, "HTTP/2 is refused");
    let families = scrape(port.number)?;
    assert_eq!(value(&families, "etcd_server_has_leader", &[])?, 0.0);
    assert!(value(&families, "etcd_server_health_failures", &[])? >= 1.0);
    let check = [("type", "livez"), ("name", "serializable_read"), ("status", "success")];
    assert!(value(&families, "etcd_server_healthchecks_total", &check)? >= 1.0);
    let mut client_http = cluster.members[0].http().timeout(Duration::from_millis(500));
    assert!(client_http.get("/version").is_err(), "clients are served without a quorum");
    cluster.start_stopped().await?;
    assert_eq!(http.get("/health")?.status, 200);
    assert_eq!(client_http.get("/version")?.status, 200);
    assert_eq!(http.get("/readyz")?.text(), "ok\n");
    let single = http.get("/readyz/non_learner?exclude=non_learner&verbose")?;
    assert_eq!(single.text(), "[+]non_learner ok\nok\n", "not excluded under its own path");
    cluster.close()
}

#[tokio::test(flavor = "multi_thread")]
async fn pprof_endpoints_are_opt_in() -> Result<()> {
    let plain = Cluster::start(Options::candidate(1)?).await?;
    let mut http = plain.members[0].http();
    let response = http.get("/debug/vars")?;
    assert_eq!(response.header("content-type"), Some("application/json"));
    let vars = response.json()?;
    assert_eq!(vars["raft.status"]["raftState"], "StateLeader");
    assert_eq!(vars["raft.status"]["id"], vars["raft.status"]["lead"]);
    assert!(vars["file_descriptor_limit"].as_u64() > Some(0));
    let disabled = http.get("/debug/pprof/threads")?;
    assert_eq!(disabled.status, 404);
    assert!(disabled.text().contains("--enable-pprof"), "{}", disabled.text());
    assert_eq!(http.get("/debug/requests")?.text(), "404 page not found\n");
    plain.close()?;

    let with_pprof = Cluster::start(Options::candidate(1)?.flag("--enable-pprof")).await?;
    let mut http = with_pprof.members[0].http();
    for path in ["/debug/pprof", "/debug/pprof/"] {
        let index = http.get(path)?.text();
        assert!(index.contains("/debug/pprof/threads"), "{index}");
    }
    assert!(http.get("/debug/pprof/threads")?.text().contains("tripod-consensu"));
    assert!(http.get("/debug/pprof/heap")?.text().contains("resident_bytes"));
    let missing = http.get("/debug/pprof/profile")?;
    assert_eq!(missing.status, 404);
    assert!(missing.text().contains("perf record"), "{}", missing.text());
    with_pprof.close()
}
