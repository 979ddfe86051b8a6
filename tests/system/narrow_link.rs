//! Links that carry heartbeats in time, but not large appends.

use std::{process::Command, time::Duration};

use anyhow::{Result, ensure};
use tripod_test_support::{
    cluster::{Cluster, Options},
    namespaces::{self, NetNs},
    process::run,
    wait,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_catches_up() -> Result<()> {
    if !namespaces::enter()? {
        return Ok(());
    }
    let namespaces = (0..3).map(|index| Ok(NetNs::create(index)?.into())).collect::<Result<_>>()?;
    let mut cluster = Cluster::start(Options { namespaces, ..Options::candidate(3)? }).await?;
    let leader = cluster.leader().await?;
    let (client, follower) = (cluster.members[leader].client(), (leader + 1) % 3);
    cluster.members[follower].kill()?;
    client.put("large", vec![1; 1 << 20]).await?;
    let revision = client.revision().await?;
    let limit = format!("qdisc add dev member{follower} root tbf rate 1mbit burst 32kb limit 64kb");
    run(Command::new("tc").args(limit.split(' ')))?;
    cluster.members[follower].start()?;
    let client = cluster.members[follower].client();
    let timeout = Duration::from_secs(90);
    wait::eventually("the follower has the write", timeout, || client.hash_kv(revision)).await?;
    cluster.wait_consistent(revision).await?;
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_hands_over() -> Result<()> {
    if !namespaces::enter()? {
        return Ok(());
    }
    let namespaces = (0..3).map(|index| Ok(NetNs::create(index)?.into())).collect::<Result<_>>()?;
    let cluster = Cluster::start(Options { namespaces, ..Options::candidate(3)? }).await?;
    let leader = cluster.leader().await?;
    let (member, client) = (&cluster.members[leader], cluster.members[leader].client());
    // With a short queue, neither probes nor heartbeats reveal the link.
    let limit = "qdisc add dev eth0 root tbf rate 4mbit burst 4kb limit 48kb";
    run(&mut member.netns()?.wrap(Command::new("tc").args(limit.split(' '))))?;
    wait::eventually("another member leads", Duration::from_secs(90), || async {
        client.put("large", vec![1; 100_000]).await?;
        ensure!(
            member.log().contains("links to a quorum hold up writes"),
            "no link test has failed"
        );
        ensure!(cluster.leader().await? != leader, "the leader is the same");
        Ok(())
    })
    .await?;
    cluster.close()
}
