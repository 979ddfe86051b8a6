//! Slow disks: a write is acknowledged as soon as a majority has synced it, and no earlier.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use tripod_test_support::{
    client::Client,
    cluster::{Cluster, Options},
    slow_disk::SlowDisk,
    wait,
};

/// Delay added to every sync. Well below the election timeout, to avoid elections.
const DELAY: Duration = Duration::from_millis(300);
/// Only the fastest put counts: host noise may delay some puts, but only the disk delays all.
const PUTS: usize = 4;

/// Returns the lowest latency of `PUTS` puts.
async fn fastest_put(client: &Client) -> Result<Duration> {
    let mut fastest = Duration::MAX;
    for number in 0..PUTS {
        let start = Instant::now();
        client.put(format!("slow/{number}"), "1").await?;
        fastest = fastest.min(start.elapsed());
    }
    Ok(fastest)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_member_acknowledges_after_sync() -> Result<()> {
    // etcd 3.5.1, the benchmark baseline, does not wait for the sync. Fixed in 3.5.5 and 3.4.21.
    let servers = [
        ("the server under test", Options::candidate(1)?, true),
        ("etcd 3.4.23", Options::older_reference()?, true),
        ("etcd 3.5.1", Options::reference()?, false),
    ];
    for (name, options, waits_for_sync) in servers {
        let cluster = Cluster::start(options).await?;
        let client = cluster.members[0].client();
        client.put("before", "1").await?;
        let slow = SlowDisk::attach(&cluster.members[0], DELAY)?;
        let elapsed = fastest_put(&client).await?;
        drop(slow);
        eprintln!(
            "slow disk: {name} acknowledges a put after {elapsed:?}, a sync takes over {DELAY:?}"
        );
        ensure!((elapsed >= DELAY) == waits_for_sync, "{name}: after {elapsed:?}");
        cluster.close()?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_members_acknowledge_after_majority_sync() -> Result<()> {
    let cluster = Cluster::start(Options::candidate(3)?).await?;
    let leader = cluster.leader().await?;
    let client = cluster.members[leader].client();
    client.put("before", "1").await?;
    let first = SlowDisk::attach(&cluster.members[(leader + 1) % 3], DELAY)?;
    let with_one = fastest_put(&client).await?;
    let second = SlowDisk::attach(&cluster.members[(leader + 2) % 3], DELAY)?;
    let with_two = fastest_put(&client).await?;
    drop((first, second));
    eprintln!("slow disk: one of three members slow: {with_one:?}, two slow: {with_two:?}");
    ensure!(with_one < DELAY, "one slow disk delayed the write: {with_one:?}");
    ensure!(with_two >= DELAY, "acknowledged after only one of three syncs: {with_two:?}");
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_with_a_slow_disk_hands_over() -> Result<()> {
    let cluster = Cluster::start(Options::candidate(3)?).await?;
    let leader = cluster.leader().await?;
    let client = cluster.members[leader].client();
    let slow = SlowDisk::attach(&cluster.members[leader], DELAY)?;
    wait::eventually("another member leads", Duration::from_secs(90), || async {
        client.put("key", "1").await?;
        ensure!(cluster.leader().await? != leader, "the leader is the same");
        Ok(())
    })
    .await?;
    drop(slow);
    cluster.close()
}
