//! Killed and paused leaders: writes must resume, and reads must never be stale.

use std::{
    io::{Read as _, Write as _},
    net::TcpStream,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, bail, ensure};
use tokio::task::JoinHandle;
use tonic::Code;
use tripod_proto::etcdserverpb as pb;
use tripod_test_support::{
    client::{Client, open_ended},
    cluster::{Cluster, Options, START_TIMEOUT},
    latency, wait,
};

/// Leaders killed in one run.
const KILLS: usize = 5;
/// Timeout for one write attempt. Kept short because an attempt on a failed leader wastes time.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(400);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_resume_after_leader_kill() -> Result<()> {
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
        let response = cluster.members[survivor].client().get("kept").await?;
        let value = response.kvs.first().map(|kv| kv.value.to_vec());
        assert_eq!(value, Some(acknowledged.into_bytes()), "lost with leader {leader}");
        cluster.start_stopped().await?;
    }
    gaps.sort_unstable();
    latency::report("outage median", gaps[KILLS / 2]);
    latency::report("outage max", gaps[KILLS - 1]);
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_transfers_leadership_on_shutdown() -> Result<()> {
    /// Long enough to tell a leadership transfer from an election on a busy machine.
    const ELECTION_TIMEOUT: Duration = Duration::from_secs(5);
    let flag = format!("--election-timeout={}", ELECTION_TIMEOUT.as_millis());
    let mut cluster = Cluster::start(Options::candidate(3)?.flag(flag)).await?;
    let mut gaps = Vec::new();
    for round in 0..3 {
        let leader = cluster.leader().await?;
        let url = cluster.members[(leader + 1) % 3].client_url();
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let writer = tokio::spawn(async move {
            let client = Client::with_timeout(&url, ATTEMPT_TIMEOUT);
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
        first_write(&cluster, "transferred").await?;
        stop.store(true, Ordering::SeqCst);
        gaps.push(writer.await?);
        cluster.start_stopped().await?;
    }
    gaps.sort_unstable();
    latency::report("outage median", gaps[1]);
    ensure!(gaps[1] < ELECTION_TIMEOUT * 4 / 5, "writes waited for an election: {gaps:?}");
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_that_becomes_the_leader_during_its_shutdown_transfers_leadership() -> Result<()> {
    let options = Options::candidate(3)?.flag("--election-timeout=3000");
    let mut cluster = Cluster::start(options).await?;
    // On a busy machine, the member may be gone before it is made the leader.
    for _ in 0..5 {
        let leader = cluster.leader().await?;
        let mut maintenance = cluster.members[leader].client().maintenance();
        let follower = &mut cluster.members[(leader + 1) % 3];
        let status = follower.client().maintenance().status(pb::StatusRequest {}).await?;
        let target_id = status.into_inner().header.context("no header")?.member_id;
        let transfers = follower.log().matches("transferred leadership").count();

        // An unfinished request keeps it running for two seconds.
        let url = follower.client_url();
        let address = url.trim_start_matches("http://");
        let mut client = TcpStream::connect(address)?;
        client.write_all(
            b"POST /v3/kv/put HTTP/1.1\r\nHost: a\r\nContent-Length: 9\r\nExpect: 100-continue\r\n\r\n",
        )?;
        client.set_read_timeout(Some(START_TIMEOUT))?;
        client.read_exact(&mut [0])?;
        follower.signal(rustix::process::Signal::TERM)?;
        wait::eventually_blocking("the client port closes", START_TIMEOUT, || {
            TcpStream::connect(address).err().context("it accepts connections")
        })?;

        let moved = maintenance.move_leader(pb::MoveLeaderRequest { target_id }).await;
        ensure!(follower.wait_exit(START_TIMEOUT)?.success());
        if moved.is_ok() {
            let log = follower.log();
            ensure!(log.matches("transferred leadership").count() > transfers, "no transfer");
            return cluster.close();
        }
        cluster.start_stopped().await?;
    }
    bail!("a member that was stopping never became the leader")
}

/// Watches never finish on their own, so shutdown must close them instead of waiting.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn open_watches_do_not_delay_shutdown() -> Result<()> {
    let mut cluster = Cluster::start(Options::candidate(1)?).await?;
    let mut watches = Vec::new();
    for _ in 0..12 {
        // Use one connection per watch, so that some land on the thread that stops last.
        let mut watch = cluster.members[0].client().watch_all(0).await?;
        ensure!(watch.message().await?.is_some_and(|message| message.created));
        watches.push(watch);
    }
    let start = Instant::now();
    let status = tokio::task::block_in_place(|| cluster.members[0].stop())?;
    let elapsed = start.elapsed();
    eprintln!("failover: stopped with {} watches in {elapsed:?}", watches.len());
    ensure!(status.success(), "{status}");
    ensure!(!cluster.members[0].log().contains("drain timed out"), "shutdown waited for a client");
    let is_tripod = std::env::var_os("TRIPOD_SERVER_BIN").is_none();
    for mut watch in watches {
        let error = watch.message().await.err().context("watch should fail on shutdown")?;
        // A watch that lasts until the drain deadline gets a transport error instead.
        ensure!(!is_tripod || error.message() == "etcdserver: server stopped", "{error}");
    }
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_without_quorum_reports_no_leader() -> Result<()> {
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
    for other in (0..3).filter(|index| *index != survivor) {
        cluster.members[other].kill()?;
    }
    let killed = Instant::now();
    wait::eventually("status reports no leader", START_TIMEOUT, || async {
        let status = client.status().await?;
        ensure!(status.leader == 0 && status.errors == ["etcdserver: no leader"], "{status:?}");
        Ok(())
    })
    .await?;
    eprintln!("failover: no leader in the status after {:?}", killed.elapsed());
    let result = tokio::time::timeout(START_TIMEOUT, watch.message()).await?;
    let status = result.expect_err("watch requires a leader");
    assert_eq!((status.code(), status.message()), (Code::Unavailable, "etcdserver: no leader"));
    eprintln!("failover: the watch ended after {:?}", killed.elapsed());
    ensure!(cluster.members[survivor].log().contains("peer is unreachable"));
    cluster.start_stopped().await?;
    cluster.close()
}

/// Writes to all running members and returns the index of the first to acknowledge.
async fn first_write(cluster: &Cluster, value: &str) -> Result<usize> {
    let attempts = cluster.members.iter().enumerate().filter(|(_, member)| member.is_started());
    let attempts = attempts.map(|(index, member)| {
        let client = Client::with_timeout(&member.client_url(), ATTEMPT_TIMEOUT);
        Box::pin(async move {
            wait::eventually("a write succeeds", START_TIMEOUT, || async {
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
async fn resumed_leader_serves_no_stale_reads() -> Result<()> {
    let mut cluster = Cluster::start(Options::candidate(3)?).await?;
    for round in 0..3 {
        let paused = cluster.leader().await?;
        let client = cluster.members[paused].client();
        let (old, fresh) = (format!("old {round}"), format!("new {round}"));
        client.put("k", old.clone()).await?;
        cluster.members[paused].pause()?;
        // Reads issued before the new write may see either value, or fail.
        let early = spawn_reads(&client);
        let survivor = (paused + 1) % 3;
        let other = Client::with_timeout(&cluster.members[survivor].client_url(), ATTEMPT_TIMEOUT);
        wait::eventually("the others elect a leader", START_TIMEOUT, || async {
            other.put("k", fresh.clone()).await.context("put")
        })
        .await?;
        // These reads start after the new write was acknowledged, and reach the old leader as it
        // resumes.
        let late = spawn_reads(&client);
        cluster.members[paused].resume()?;
        let early = values(early).await?;
        let late = values(late).await?;
        assert!(early.iter().all(|value| [&old, &fresh].contains(&value)), "{early:?}");
        assert!(late.iter().all(|value| *value == fresh), "round {round}: {late:?}");
        cluster.wait_healthy().await?;
        eprintln!(
            "paused leader: round {round}: served {} reads issued before the write, {} after",
            early.len(),
            late.len()
        );
    }
    cluster.close()
}

/// A write queued at a paused leader predates newer writes, and its client has already
/// disconnected.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resumed_leader_does_not_forward_stale_writes() -> Result<()> {
    let mut cluster = Cluster::start(Options::candidate(3)?).await?;
    let paused = cluster.leader().await?;
    let other =
        Client::with_timeout(&cluster.members[(paused + 1) % 3].client_url(), ATTEMPT_TIMEOUT);
    cluster.members[paused].pause()?;
    let port = cluster.members[paused].client_port();
    let mut abandoned = std::net::TcpStream::connect(("127.0.0.1", port))?;
    let put = r#"{"key":"aw==","value":"b2xk"}"#;
    let head =
        format!("POST /v3/kv/put HTTP/1.1\r\nHost: a\r\nContent-Length: {}\r\n\r\n", put.len());
    abandoned.write_all((head + put).as_bytes())?;
    drop(abandoned);
    wait::eventually("the others elect a leader", START_TIMEOUT, || async {
        other.put("k", "new").await.context("put")
    })
    .await?;
    // Keep the old leader paused for several election timeouts.
    tokio::time::sleep(Duration::from_secs(5)).await;
    cluster.members[paused].resume()?;
    cluster.wait_healthy().await?;
    // Give the stale write time to show up.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let response = other.get("k").await?;
    assert_eq!(response.kvs.first().map(|kv| &kv.value[..]), Some(&b"new"[..]));
    cluster.close()
}

/// Starts concurrent reads of `k`.
fn spawn_reads(client: &Client) -> Vec<JoinHandle<Result<String>>> {
    let read = |client: Client| async move {
        let response = client.get("k").await?;
        let kv = response.kvs.first().context("key is missing")?;
        Ok(String::from_utf8_lossy(&kv.value).into_owned())
    };
    (0..20).map(|_| tokio::spawn(read(client.clone()))).collect()
}

/// Returns the values of the reads that succeeded.
async fn values(reads: Vec<JoinHandle<Result<String>>>) -> Result<Vec<String>> {
    let mut values = Vec::new();
    for read in reads {
        values.extend(read.await?.ok());
    }
    Ok(values)
}
