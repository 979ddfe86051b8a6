//! Leaders that die or freeze: writes go on soon, and nothing old is ever read.

use std::{
    io::Write as _,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use tokio::task::JoinHandle;
use tonic::Code;
use tripod::etcd::proto::etcdserverpb as pb;

use crate::support::{
    client::{Client, open_ended},
    cluster::{Cluster, Options, START_LIMIT},
    wait,
};

/// Leaders killed in one run.
const KILLS: usize = 5;
/// Default election timeout is 1 s, drawn up to twice that, and a round of votes.
const USUAL_GAP: Duration = Duration::from_secs(3);
/// A split vote costs one more election.
const WORST_GAP: Duration = Duration::from_secs(5);
/// Limit of one attempt to write: short, as an attempt at a dying leader is lost time.
const ATTEMPT: Duration = Duration::from_millis(400);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_go_on_within_three_seconds_of_a_leaders_death() -> Result<()> {
    let mut cluster = Cluster::start(Options::candidate(3)?).await?;
    let mut gaps = Vec::new();
    for kill in 0..KILLS {
        let leader = cluster.leader().await?;
        let acknowledged = format!("before {kill}");
        cluster.members[leader].client().put("kept", acknowledged.clone()).await?;
        cluster.members[leader].kill()?;
        let start = Instant::now();
        let survivor = first_write(&cluster, &format!("after {kill}")).await?;
        gaps.push(start.elapsed());
        let kept = cluster.members[survivor].client().get("kept").await?;
        let value = kept.kvs.first().map(|kv| kv.value.to_vec());
        assert_eq!(value, Some(acknowledged.into_bytes()), "lost with leader {leader}");
        cluster.restart_missing().await?;
    }
    gaps.sort_unstable();
    let (median, worst) = (gaps[gaps.len() / 2], gaps[gaps.len() - 1]);
    eprintln!("failover: {KILLS} leaders killed, no writes for median {median:?}, worst {worst:?}");
    assert!(median <= USUAL_GAP && worst <= WORST_GAP, "gaps {gaps:?}");
    cluster.close()
}

/// Most that a rolling restart may hold writes up: less than an election timeout.
const HAND_OVER_GAP: Duration = Duration::from_millis(900);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_is_stopped_hands_over_first() -> Result<()> {
    let mut cluster = Cluster::start(Options::candidate(3)?).await?;
    let mut gaps = Vec::new();
    for round in 0..3 {
        let leader = cluster.leader().await?;
        let url = cluster.members[(leader + 1) % 3].client_url();
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let writer = tokio::spawn(async move {
            let client = Client::with_limit(&url, ATTEMPT);
            let (mut last, mut longest) = (Instant::now(), Duration::ZERO);
            while !stopped.load(Ordering::SeqCst) {
                if client.put("k", "v").await.is_ok() {
                    longest = longest.max(last.elapsed());
                    last = Instant::now();
                }
            }
            longest.max(last.elapsed())
        });
        tokio::time::sleep(Duration::from_millis(200)).await;
        let status = tokio::task::block_in_place(|| cluster.members[leader].stop())?;
        ensure!(status.success(), "round {round}: {status}");
        tokio::time::sleep(2 * HAND_OVER_GAP).await;
        stop.store(true, Ordering::SeqCst);
        gaps.push(writer.await?);
        cluster.restart_missing().await?;
    }
    gaps.sort_unstable();
    eprintln!("failover: leaders stopped, no writes for {gaps:?}");
    ensure!(gaps[1] <= HAND_OVER_GAP, "median of {gaps:?}");
    cluster.close()
}

/// Watches never end by themselves: a member that stops ends them, and does not wait.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn open_watches_do_not_hold_a_stop_up() -> Result<()> {
    let mut cluster = Cluster::start(Options::candidate(1)?).await?;
    let mut watches = Vec::new();
    for _ in 0..12 {
        // A connection each: some live on the thread that stops last.
        let mut watch = cluster.members[0].client().watch_everything(0).await?;
        ensure!(watch.message().await?.is_some_and(|message| message.created));
        watches.push(watch);
    }
    let start = Instant::now();
    let status = tokio::task::block_in_place(|| cluster.members[0].stop())?;
    let took = start.elapsed();
    eprintln!("failover: stopped with {} watches in {took:?}", watches.len());
    ensure!(status.success() && took < Duration::from_secs(3), "{status} after {took:?}");
    for mut watch in watches {
        ensure!(watch.message().await.is_err(), "it is told");
    }
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_without_a_quorum_names_no_leader() -> Result<()> {
    let mut cluster = Cluster::start(Options::candidate(3)?).await?;
    let survivor = cluster.leader().await?;
    let client = cluster.members[survivor].client();
    let create = pb::WatchCreateRequest { key: "k".into(), ..Default::default() };
    let union = pb::watch_request::RequestUnion::CreateRequest(create);
    let request = pb::WatchRequest { request_union: Some(union) };
    let mut requests = tonic::Request::new(open_ended(vec![request]));
    requests.metadata_mut().insert("hasleader", "true".parse()?);
    let mut watch = client.watch_service().watch(requests).await?.into_inner();
    ensure!(watch.message().await?.is_some_and(|message| message.created));
    for other in (0..3).filter(|at| *at != survivor) {
        cluster.members[other].kill()?;
    }
    let killed = Instant::now();
    wait::eventually("the status names no leader", START_LIMIT, || async {
        let status = client.status().await?;
        ensure!(status.leader == 0 && status.errors == ["etcdserver: no leader"], "{status:?}");
        Ok(())
    })
    .await?;
    eprintln!("failover: no leader in the status after {:?}", killed.elapsed());
    let ended = tokio::time::timeout(START_LIMIT, watch.message()).await?;
    let ended = ended.expect_err("a watch that wants a leader");
    assert_eq!((ended.code(), ended.message()), (Code::Unavailable, "etcdserver: no leader"));
    eprintln!("failover: the watch ended after {:?}", killed.elapsed());
    ensure!(cluster.members[survivor].log().contains("a member does not answer"));
    cluster.restart_missing().await?;
    cluster.close()
}

/// Writes at all started members until one acknowledges; its position.
async fn first_write(cluster: &Cluster, value: &str) -> Result<usize> {
    let attempts = cluster.members.iter().enumerate().filter(|(_, member)| member.is_started());
    let attempts = attempts.map(|(index, member)| {
        let client = Client::with_limit(&member.client_url(), ATTEMPT);
        Box::pin(async move {
            wait::eventually("a write succeeds", START_LIMIT, || async {
                client.put("probe", value.to_owned()).await.context("put")
            })
            .await
            .map(|_| index)
        })
    });
    let (index, _) = futures::future::select_ok(attempts).await?;
    Ok(index)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_frozen_leader_serves_no_old_read_when_it_wakes() -> Result<()> {
    let mut cluster = Cluster::start(Options::candidate(3)?).await?;
    for round in 0..3 {
        let frozen = cluster.leader().await?;
        let client = cluster.members[frozen].client();
        let (old, fresh) = (format!("old {round}"), format!("new {round}"));
        client.put("k", old.clone()).await?;
        cluster.members[frozen].pause()?;
        // Asked before the fresh write: may see either value, or fail.
        let early = ask(&client);
        let survivor = (frozen + 1) % 3;
        let other = Client::with_limit(&cluster.members[survivor].client_url(), ATTEMPT);
        wait::eventually("the others elect a leader", START_LIMIT, || async {
            other.put("k", fresh.clone()).await.context("put")
        })
        .await?;
        // Asked after the fresh write was acknowledged, answered by the old leader as it wakes.
        let late = ask(&client);
        cluster.members[frozen].resume()?;
        let early = values(early).await?;
        let late = values(late).await?;
        assert!(early.iter().all(|value| [&old, &fresh].contains(&value)), "{early:?}");
        assert!(late.iter().all(|value| *value == fresh), "round {round}: {late:?}");
        cluster.healthy().await?;
        eprintln!(
            "frozen leader: round {round}: answered {} reads asked before, {} after",
            early.len(),
            late.len()
        );
    }
    cluster.close()
}

/// What waits at a frozen leader is older than what was written since, and its client has given up.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_frozen_leader_hands_on_no_old_write_when_it_wakes() -> Result<()> {
    let mut cluster = Cluster::start(Options::candidate(3)?).await?;
    let frozen = cluster.leader().await?;
    let other = Client::with_limit(&cluster.members[(frozen + 1) % 3].client_url(), ATTEMPT);
    cluster.members[frozen].pause()?;
    let port = cluster.members[frozen].client_port();
    let mut given_up = std::net::TcpStream::connect(("127.0.0.1", port))?;
    let put = r#"{"key":"aw==","value":"b2xk"}"#;
    let head =
        format!("POST /v3/kv/put HTTP/1.1\r\nHost: a\r\nContent-Length: {}\r\n\r\n", put.len());
    given_up.write_all((head + put).as_bytes())?;
    drop(given_up);
    wait::eventually("the others elect a leader", START_LIMIT, || async {
        other.put("k", "new").await.context("put")
    })
    .await?;
    tokio::time::sleep(WORST_GAP).await;
    cluster.members[frozen].resume()?;
    cluster.healthy().await?;
    // Time for a write that should not come.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let kept = other.get("k").await?;
    assert_eq!(kept.kvs.first().map(|kv| &kv.value[..]), Some(&b"new"[..]));
    cluster.close()
}

/// Many reads of `k`, under way when this returns.
fn ask(client: &Client) -> Vec<JoinHandle<Result<String>>> {
    let read = |client: Client| async move {
        let answer = client.get("k").await?;
        let kv = answer.kvs.first().context("the key is there")?;
        Ok(String::from_utf8_lossy(&kv.value).into_owned())
    };
    (0..20).map(|_| tokio::spawn(read(client.clone()))).collect()
}

/// The values of those reads that were answered.
async fn values(reads: Vec<JoinHandle<Result<String>>>) -> Result<Vec<String>> {
    let mut values = Vec::new();
    for read in reads {
        values.extend(read.await?.ok());
    }
    Ok(values)
}
