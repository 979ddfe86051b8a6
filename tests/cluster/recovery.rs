//! Data and leases must survive shutdowns, restarts and long outages.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use tripod_proto::etcdserverpb as pb;
use tripod_test_support::{
    client::Client,
    cluster::{Cluster, Member, Options, START_TIMEOUT},
    purged_log, wait,
};

/// Number of entries that etcd 3.5 retains after a snapshot. Not configurable.
const ETCD_35_CATCHUP_ENTRIES: usize = 5_000;
/// Kept low because concurrent writes share a log entry, and this test needs many entries.
const WRITERS: usize = 12;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lagging_member_catches_up_by_snapshot() -> Result<()> {
    let mut options = Options::candidate(3)?.flag("--snapshot-count=100");
    let mut writes = 6_000;
    if options.binary.etcd_version >= (3, 6) {
        options = options.flag("--snapshot-catchup-entries=50");
    } else {
        writes += ETCD_35_CATCHUP_ENTRIES;
    }
    let mut cluster = Cluster::start(options).await?;
    cluster.members[0].client().put("before", "1").await?;
    let lagging = (cluster.leader().await? + 1) % 3;
    cluster.members[lagging].kill()?;
    let stopped_index = purged_log::raft_index(&cluster).await?;
    let before = cluster.members[lagging].log().len();
    let others: Vec<Client> =
        cluster.members.iter().filter(|member| member.is_started()).map(Member::client).collect();
    let start = Instant::now();
    fill(&others, writes).await?;
    eprintln!("catch-up: {writes} writes during the outage took {:?}", start.elapsed());

    // Make the request timeout (over two election timeouts) exceed `START_TIMEOUT`, so the start
    // fails if the member waits for a request already covered by the snapshot. etcd may do that.
    let is_tripod = std::env::var_os("TRIPOD_SERVER_BIN").is_none();
    if is_tripod {
        purged_log::wait_purged(&cluster, stopped_index).await?;
        let flag = format!("--election-timeout={}", START_TIMEOUT.as_millis());
        cluster.members[lagging].add_flag(flag);
    }
    let start = Instant::now();
    cluster.start_stopped().await?;
    let revision = cluster.members[lagging].client().revision().await?;
    cluster.wait_consistent(revision).await?;
    let catch_up_time = start.elapsed();
    eprintln!("catch-up: reached revision {revision} {catch_up_time:?} after the restart");
    let log = cluster.members[lagging].log()[before..].to_lowercase();
    assert!(
        ["applied snapshot", "installed snapshot"].iter().any(|phrase| log.contains(phrase)),
        "the member caught up without a snapshot, so this proves nothing"
    );
    // The snapshot must be persisted, so it survives another restart.
    cluster.members[lagging].kill()?;
    cluster.start_stopped().await?;
    cluster.wait_consistent(revision).await?;
    // etcd hashes its database file, which differs between members.
    if is_tripod {
        let old_hash = state_hash(&cluster).await?;
        cluster.members[lagging].client().put("after", "1").await?;
        cluster.wait_consistent(revision + 1).await?;
        ensure!(state_hash(&cluster).await? != old_hash, "write did not change the hash");
    }
    cluster.close()
}

/// Returns `Maintenance.Hash` after checking that all members agree on it.
async fn state_hash(cluster: &Cluster) -> Result<u32> {
    let mut hashes = Vec::new();
    for member in &cluster.members {
        let response = member.client().maintenance().hash(pb::HashRequest::default()).await?;
        hashes.push(response.into_inner().hash);
    }
    hashes.dedup();
    ensure!(hashes.len() == 1, "members differ: {hashes:?}");
    Ok(hashes[0])
}

/// Puts `count` values over a thousand keys from many tasks, each acknowledged.
async fn fill(members: &[Client], count: usize) -> Result<()> {
    let tasks: Vec<_> = (0..WRITERS)
        .map(|writer| {
            let client = members[writer % members.len()].clone();
            tokio::spawn(async move {
                for number in (writer..count).step_by(WRITERS) {
                    let key = format!("fill/{:04}", number % 1_000);
                    let value = format!("{number} {}", "x".repeat(200));
                    client.put(key, value).await.context("put")?;
                }
                anyhow::Ok(())
            })
        })
        .collect();
    for task in tasks {
        task.await??;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_restart_preserves_state() -> Result<()> {
    let mut cluster = Cluster::start(Options::candidate(3)?).await?;
    let client = cluster.members[0].client();
    let lease = grant(&client, 600).await?;
    for number in 0..300 {
        client.put(format!("key/{:02}", number % 40), number.to_string()).await?;
    }
    client.delete("key/07").await?;
    put_with_lease(&client, "leased", lease).await?;
    let compaction = pb::CompactionRequest { revision: 100, physical: true };
    client.kv().compact(compaction).await?;
    let revision = client.revision().await?;
    let (hash, pairs) = (cluster.wait_consistent(revision).await?, client.range_all(0).await?.kvs);

    let start = Instant::now();
    for member in &cluster.members {
        member.signal(rustix::process::Signal::TERM)?;
    }
    for member in &mut cluster.members {
        let status = member.wait_exit(tripod_test_support::cluster::STOP_TIMEOUT)?;
        // etcd re-raises the signal after shutdown. Exit code 0 is also fine.
        let by_signal = std::os::unix::process::ExitStatusExt::signal(&status) == Some(15);
        ensure!(status.success() || by_signal, "{}: {status}", member.name);
    }
    let stop_time = start.elapsed();
    let start = Instant::now();
    cluster.start_stopped().await?;
    eprintln!("restart: all stopped in {stop_time:?}, healthy again in {:?}", start.elapsed());

    for member in &cluster.members {
        let client = member.client();
        ensure!(client.revision().await? == revision, "{}: revision changed", member.name);
        ensure!(client.range_all(0).await?.kvs == pairs, "{}: contents changed", member.name);
        let error =
            client.range_all(99).await.err().context("compacted revision is readable again")?;
        ensure!(error.message().contains("compacted"), "{error}");
        let events = client.events(101, revision).await?;
        ensure!(events.len() == usize::try_from(revision - 100)?, "{} events", events.len());
    }
    ensure!(cluster.wait_consistent(revision).await? == hash, "the hash changed");
    let client = cluster.members[1].client();
    let remaining = time_to_live(&client, lease).await?;
    ensure!(remaining.granted_ttl == 600 && remaining.ttl > 500, "lease: {remaining:?}");
    ensure!(remaining.keys == [Bytes::from_static(b"leased")], "lease: {remaining:?}");
    let next = client.put("next", "1").await?.header.map(|header| header.revision);
    ensure!(next == Some(revision + 1), "the next revision is {next:?}, not {revision} + 1");
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lease_survives_full_crash_and_expires() -> Result<()> {
    const TTL_S: i64 = 3;
    let mut cluster = Cluster::start(Options::candidate(3)?).await?;
    let client = cluster.members[0].client();
    let granted = Instant::now();
    let lease = grant(&client, TTL_S).await?;
    put_with_lease(&client, "short", lease).await?;
    client.put("forever", "1").await?;
    for member in &mut cluster.members {
        member.kill()?;
    }
    cluster.start_stopped().await?;
    let client = cluster.members[1].client();
    let early = client.get("short").await?;
    if granted.elapsed() < Duration::from_secs(TTL_S.unsigned_abs()) {
        ensure!(early.kvs.len() == 1, "key was deleted before its lease expired");
    }
    wait::eventually("the lease expires", START_TIMEOUT, || async {
        ensure!(client.get("short").await?.kvs.is_empty(), "still there");
        Ok(())
    })
    .await?;
    let age = granted.elapsed();
    eprintln!("lease: {TTL_S} s lease with a restart in between was gone after {age:?}");
    ensure!(age >= Duration::from_secs(TTL_S.unsigned_abs()), "expired early");
    ensure!(client.get("forever").await?.kvs.len() == 1, "key without a lease was deleted");
    ensure!(time_to_live(&client, lease).await?.ttl == -1, "lease still exists");
    let revision = client.revision().await?;
    cluster.wait_consistent(revision).await?;
    cluster.close()
}

/// A new leader extends existing leases, which could not be renewed during the election. It must
/// not extend leases granted afterwards.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lease_granted_after_election_is_not_extended() -> Result<()> {
    const TTL_S: u64 = 5;
    let mut cluster =
        Cluster::start(Options::candidate(3)?.flag("--election-timeout=3000")).await?;
    let leader = cluster.leader().await?;
    let client = cluster.members[(leader + 1) % 3].client();
    cluster.members[leader].kill()?;
    // The grant blocks until a new leader is elected.
    let lease = grant(&client, TTL_S.cast_signed()).await?;
    let granted = Instant::now();
    put_with_lease(&client, "short", lease).await?;
    wait::eventually("the lease expires", START_TIMEOUT, || async {
        ensure!(client.get("short").await?.kvs.is_empty(), "still there");
        Ok(())
    })
    .await?;
    let age = granted.elapsed();
    eprintln!("lease: {TTL_S} s lease granted in a new term expired after {age:?}");
    // Expiry is checked every 500 ms. With the extension, the lease would last 8 s.
    let expected = Duration::from_millis(4_500)..Duration::from_millis(7_500);
    ensure!(expected.contains(&age), "{age:?}");
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn graceful_handover_keeps_the_remaining_ttl() -> Result<()> {
    const TTL_S: i64 = 600;
    let options = Options::candidate(3)?.flag("--experimental-enable-lease-checkpoint");
    // The checkpoint gets one election timeout.
    let mut cluster = Cluster::start(options.flag("--election-timeout=3000")).await?;
    let leader = cluster.leader().await?;
    let client = cluster.members[(leader + 1) % 3].client();
    let id = grant(&client, TTL_S).await?;
    let remaining_s = || async {
        let request = pb::LeaseTimeToLiveRequest { id, keys: false };
        anyhow::Ok(client.lease().lease_time_to_live(request).await?.into_inner().ttl)
    };
    // A new leader may add an election timeout.
    wait::eventually("the lease has aged", START_TIMEOUT, || async {
        ensure!(remaining_s().await? < TTL_S - 7);
        Ok(())
    })
    .await?;
    cluster.members[leader].stop()?;
    let after = wait::eventually("a new leader", START_TIMEOUT, remaining_s).await?;
    ensure!((1..TTL_S - 2).contains(&after), "{after} s remain");
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_member_stops_on_sigterm_under_load() -> Result<()> {
    let mut cluster = Cluster::start(Options::candidate(1)?).await?;
    let client = cluster.members[0].client();
    let _watch = client.watch_all(0).await?;
    let writer = tokio::spawn({
        let client = client.clone();
        async move {
            let mut acknowledged = 0_u64;
            while client.put("busy", (acknowledged + 1).to_string()).await.is_ok() {
                acknowledged += 1;
            }
            acknowledged
        }
    });
    wait::eventually("writes go through", START_TIMEOUT, || async {
        ensure!(!client.get("busy").await?.kvs.is_empty(), "no write yet");
        Ok(())
    })
    .await?;
    cluster.members[0].stop()?;
    let acknowledged = writer.await?;
    cluster.start_stopped().await?;
    let response = cluster.members[0].client().get("busy").await?;
    let value = response.kvs.first().context("key is missing")?.value.clone();
    let value: u64 = String::from_utf8_lossy(&value).parse()?;
    // The last write may have been applied without being acknowledged.
    ensure!((acknowledged..=acknowledged + 1).contains(&value), "{value}, not {acknowledged}");
    cluster.close()
}

async fn grant(client: &Client, ttl: i64) -> Result<i64> {
    let request = pb::LeaseGrantRequest { ttl, id: 0 };
    Ok(client.lease().lease_grant(request).await?.into_inner().id)
}

async fn put_with_lease(client: &Client, key: &'static str, lease: i64) -> Result<()> {
    let request = pb::PutRequest {
        key: Bytes::from_static(key.as_bytes()),
        value: Bytes::from_static(b"leased"),
        lease,
        ..Default::default()
    };
    client.kv().put(request).await?;
    Ok(())
}

async fn time_to_live(client: &Client, id: i64) -> Result<pb::LeaseTimeToLiveResponse> {
    let request = pb::LeaseTimeToLiveRequest { id, keys: true };
    Ok(client.lease().lease_time_to_live(request).await?.into_inner())
}
