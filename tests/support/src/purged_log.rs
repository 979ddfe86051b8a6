//! Populates members until they purge their logs, so that startup depends on the store and a
//! lagging member needs a snapshot.

use anyhow::{Result, ensure};

use crate::{
    client::Client,
    cluster::{Cluster, Member, Options, START_TIMEOUT},
    wait,
};

/// Enough puts to purge the log several times.
const PUTS: usize = 900;

/// Returns options that purge the log frequently.
pub fn options(size: usize) -> Result<Options> {
    Ok(Options::candidate(size)?.flag("--snapshot-count=50").flag("--snapshot-catchup-entries=20"))
}

pub async fn fill(client: &Client) -> Result<i64> {
    for number in 0..PUTS {
        client
            .put(format!("key/{:02}", number % 60), format!("{number} {}", "x".repeat(700)))
            .await?;
    }
    client.revision().await
}

/// Returns the KV hash and event count, which cover all client-visible state and history.
pub async fn fingerprint(client: &Client, revision: i64) -> Result<(u32, usize)> {
    let hash = client.hash_kv(revision).await?.hash;
    Ok((hash, client.events(2, revision).await?.len()))
}

/// Returns the leader's commit index. On an idle cluster, the log of a member that has just stopped
/// ends no later.
pub async fn raft_index(cluster: &Cluster) -> Result<u64> {
    Ok(cluster.members[cluster.leader().await?].client().status().await?.raft_index)
}

/// Waits until every running member has purged its log beyond `index`.
///
/// A saved snapshot does not imply this: the leader keeps the entries that it is sending to a
/// stopped member until that attempt fails, which the replication backoff delays by up to a second.
pub async fn wait_purged(cluster: &Cluster, index: u64) -> Result<()> {
    wait::eventually("the log is purged", START_TIMEOUT, || async {
        for member in cluster.members.iter().filter(|member| member.is_started()) {
            let purged = purged_index(member);
            ensure!(purged > Some(index), "{} purged up to {purged:?}, not {index}", member.name);
        }
        Ok(())
    })
    .await
}

fn purged_index(member: &Member) -> Option<u64> {
    let log = member.log();
    let line = log.lines().rfind(|line| line.contains("compacted Raft logs"))?;
    serde_json::from_str::<serde_json::Value>(line).ok()?["compact-index"].as_u64()
}
