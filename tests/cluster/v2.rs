//! The v2 API on three members: cross-member reads and watches, and consistency after a crash.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use tripod_test_support::{
    cluster::{Cluster, Options},
    http::{Http, Lines},
    purged_log, wait,
};

fn deadline() -> Instant {
    Instant::now() + Duration::from_secs(20)
}

/// Returns a member's v2 index and all its keys.
fn contents(port: u16) -> Result<(String, String)> {
    let response = Http::new(port).form("GET", "/v2/keys/?recursive=true", "")?;
    Ok((response.header("x-etcd-index").unwrap_or_default().to_owned(), response.text()))
}

fn check_cross_member_watch(ports: &[u16], leader: usize) -> Result<()> {
    let (writer, waiter) = (ports[(leader + 1) % 3], ports[(leader + 2) % 3]);
    let mut lines = Lines::get(waiter, "/v2/keys/q?wait=true&recursive=true&stream=true", &[])?;
    ensure!(lines.read_status(deadline())? == 200);
    let mut http = Http::new(writer);
    for index in 0..5 {
        let posted = http.form("POST", "/v2/keys/q", &format!("value={index}"))?;
        ensure!(posted.status == 201, "{}", posted.text());
        let event = lines.next(deadline())?.context("missing event")?;
        assert_eq!(event, posted.json()?, "watch event should match the write response");
        let read = Http::new(ports[leader]).form("GET", "/v2/keys/q?quorum=true", "")?;
        let count = read.json()?["node"]["nodes"].as_array().map(Vec::len);
        assert_eq!(count, Some(index + 1), "a quorum read sees an acknowledged write");
    }
    let response = http.form("PUT", "/v2/keys/q/short", "value=1&ttl=1")?;
    ensure!(response.status == 201);
    for want in ["set", "expire", "expire"] {
        let event = lines.next(deadline())?.context("missing event")?;
        assert_eq!(event["action"], want);
        if want == "expire" {
            break;
        }
    }
    Ok(())
}

fn wait_for_agreement(ports: &[u16]) -> Result<()> {
    wait::eventually_blocking("members agree", Duration::from_secs(20), || {
        let first = contents(ports[0])?;
        for port in &ports[1..] {
            ensure!(contents(*port)? == first, "{port} differs");
        }
        Ok(())
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn v2_keys_replicate_to_all_members() -> Result<()> {
    // Retain few entries, so that the lagging member needs a snapshot.
    let options =
        Options::candidate(3)?.flag("--snapshot-count=100").flag("--snapshot-catchup-entries=10");
    let mut cluster = Cluster::start(options).await?;
    let leader = cluster.leader().await?;
    let ports: Vec<u16> = cluster.members.iter().map(|member| member.client_port()).collect();
    let task_ports = ports.clone();
    tokio::task::spawn_blocking(move || check_cross_member_watch(&task_ports, leader)).await??;

    let lagging = (leader + 1) % 3;
    cluster.members[lagging].kill()?;
    let stopped_index = purged_log::raft_index(&cluster).await?;
    let port = ports[leader];
    tokio::task::spawn_blocking(move || -> Result<()> {
        let mut http = Http::new(port);
        for index in 0..600 {
            let set =
                http.form("PUT", &format!("/v2/keys/n/{}", index % 50), &format!("value={index}"))?;
            ensure!(set.status < 300, "{}", set.text());
        }
        Ok(())
    })
    .await??;
    purged_log::wait_purged(&cluster, stopped_index).await?;
    let before = cluster.members[lagging].log().len();
    cluster.start_stopped().await?;
    tokio::task::spawn_blocking(move || wait_for_agreement(&ports)).await??;
    let log = cluster.members[lagging].log()[before..].to_lowercase();
    ensure!(log.contains("applied snapshot"), "member caught up without a snapshot");
    cluster.close()
}
