//! DNS discovery, and peer URLs that use different names for the same address.

use std::{process::Command, time::Duration};

use anyhow::{Result, ensure};
use tokio::{net::UdpSocket, task::JoinHandle};
use tripod_test_support::{
    cluster::{Cluster, Options},
    process::run,
};

/// Type of SRV records.
const SRV: u16 = 33;

/// Serves SRV queries on loopback. Each record is a service name and a port on localhost.
async fn serve_dns(records: Vec<(String, u16)>) -> Result<(String, JoinHandle<()>)> {
    let socket = UdpSocket::bind(("127.0.0.1", 0)).await?;
    let address = socket.local_addr()?.to_string();
    let task = tokio::spawn(async move {
        let mut query = [0; 1500];
        while let Ok((length, from)) = socket.recv_from(&mut query).await {
            if let Some(response) = dns_response(&records, &query[..length]) {
                let _ = socket.send_to(&response, from).await;
            }
        }
    });
    Ok((address, task))
}

fn dns_response(records: &[(String, u16)], query: &[u8]) -> Option<Vec<u8>> {
    let (mut offset, mut labels) = (12, Vec::new());
    while let length @ 1.. = usize::from(*query.get(offset)?) {
        labels.push(
            String::from_utf8_lossy(query.get(offset + 1..offset + 1 + length)?).to_lowercase(),
        );
        offset += 1 + length;
    }
    let (name, kind) = (labels.join("."), query.get(offset + 1..offset + 3)?);
    let is_srv = kind == SRV.to_be_bytes();
    let found: Vec<u16> = records
        .iter()
        .filter(|(service, _)| is_srv && *service == name)
        .map(|(_, port)| *port)
        .collect();
    let mut bytes = query.get(..2)?.to_vec();
    bytes.extend([0x85, if found.is_empty() { 0x83 } else { 0x80 }, 0, 1]);
    bytes.extend(u16::try_from(found.len()).ok()?.to_be_bytes());
    bytes.extend([0; 4]);
    bytes.extend_from_slice(query.get(12..offset + 5)?);
    for port in found {
        bytes.extend([0xc0, 12, 0, 33, 0, 1, 0, 0, 0, 60, 0, 17, 0, 0, 0, 10]);
        bytes.extend(port.to_be_bytes());
        bytes.extend(b"\x09localhost\0");
    }
    Some(bytes)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn discovers_cluster_from_srv_records() -> Result<()> {
    let mut cluster = Cluster::prepare(Options::candidate(3)?)?;
    let mut records = Vec::new();
    for member in &cluster.members {
        records.push(("_etcd-server._tcp.example.test".to_owned(), member.peer_port()));
        records.push(("_etcd-client._tcp.example.test".to_owned(), member.client_port()));
    }
    let (dns, task) = serve_dns(records).await?;
    for member in &mut cluster.members {
        member.clear_initial_cluster();
        member.add_flag("--discovery-srv=example.test");
        member.set_env("TRIPOD_DNS_RESOLVER", &dns);
        member.start()?;
    }
    cluster.wait_healthy().await?;
    let members = cluster.members.len();
    tokio::task::spawn_blocking(move || -> Result<()> {
        let ctl = |arguments: &[&str]| {
            run(Command::new(env!("CARGO_BIN_EXE_tripod"))
                .env("TRIPOD_DNS_RESOLVER", &dns)
                .args(["ctl", "--discovery-srv=example.test"])
                .args(arguments))
        };
        ensure!(ctl(&["put", "foo", "bar"])? == "OK\n");
        ensure!(ctl(&["get", "foo"])? == "foo\nbar\n");
        let healthy = ctl(&["endpoint", "health"])?;
        ensure!(healthy.lines().count() == members, "{healthy}");
        let listed = ctl(&["member", "list"])?;
        ensure!(listed.matches("started").count() == members, "{listed}");
        let secure_only = ctl(&[
            "--insecure-discovery=false",
            "--endpoints=127.0.0.1:1",
            "--command-timeout=1s",
            "endpoint",
            "health",
        ]);
        ensure!(secure_only.is_err(), "cleartext endpoints should be skipped: {secure_only:?}");
        Ok(())
    })
    .await??;
    // Membership is now in the log, so a restart does not need DNS.
    task.abort();
    cluster.members[0].stop()?;
    cluster.start_stopped().await?;
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_joins_with_equivalent_peer_urls() -> Result<()> {
    let mut cluster = Cluster::start(Options::candidate(1)?).await?;
    let index = cluster.prepare_member()?;
    let by_name = |url: String| url.replace("127.0.0.1", "localhost");
    let (m0, m1) = (cluster.members[0].peer_url(), cluster.members[index].peer_url());
    run(Command::new(env!("CARGO_BIN_EXE_tripod"))
        .arg("ctl")
        .arg(format!("--endpoints={}", cluster.endpoints().split(',').next().unwrap_or("")))
        .args(["member", "add", "m1", &format!("--peer-urls={m1}")]))?;
    let list = format!("--initial-cluster=m0={},m1={}", by_name(m0), by_name(m1));
    cluster.members[index].add_flag(list);
    cluster.members[index].start()?;
    cluster.wait_healthy().await?;
    cluster.close()
}

/// Each slow-request warning is one log line that contains neither key nor value.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_request_warnings_omit_keys_and_values() -> Result<()> {
    let options = Options::candidate(1)?
        .flag("--warning-apply-duration=1ns")
        .flag("--warning-unary-request-duration=1ns");
    let cluster = Cluster::start(options).await?;
    cluster.members[0].client().put("secret-key", "secret-value").await?;
    let timeout = Duration::from_secs(10);
    tripod_test_support::wait::eventually("both lines", timeout, || async {
        cluster.members[0].client().put("secret-key", "secret-value").await?;
        let log = cluster.members[0].log();
        ensure!(log.contains("apply request took too long"), "{log}");
        let unary = log.lines().any(|line| {
            line.contains("request stats")
                && line.contains("kv::put")
                && line.contains("request-size")
                && line.contains("response-size")
        });
        ensure!(unary, "{log}");
        Ok(())
    })
    .await?;
    ensure!(!cluster.members[0].log().contains("secret-"), "a key or value is in the log");
    cluster.close()
}

#[test]
fn ctl_check_points_to_bench() -> Result<()> {
    for line in ["ctl --endpoints 127.0.0.1:1 check perf", "ctl check datascale --load=s"] {
        let output = Command::new(env!("CARGO_BIN_EXE_tripod")).args(line.split(' ')).output()?;
        let stderr = String::from_utf8(output.stderr)?;
        ensure!(output.status.code() == Some(4), "{line}: {}: {stderr}", output.status);
        ensure!(stderr.lines().count() == 1 && stderr.contains("'tripod bench'"), "{stderr}");
    }
    Ok(())
}
