//! Verifies a cluster against the history of its workload.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Context as _, Result, ensure};

use crate::{
    checker,
    checker::Summary,
    client::Client,
    cluster::Cluster,
    history::{Change, History, Pair, text},
    random::Random,
    workload::Load,
};

/// Number of revisions that a compaction retains.
const RETAINED_REVISIONS: i64 = 300;

pub async fn sleep_between(low_ms: i64, high_ms: i64, random: &mut Random) {
    let time = random.between(low_ms, high_ms).unsigned_abs();
    tokio::time::sleep(Duration::from_millis(time)).await;
}

/// Checks every member's state against the acknowledged operations.
pub async fn verify(
    cluster: &Cluster,
    first: i64,
    changes: &mut Vec<Change>,
    load: &Load,
    random: &mut Random,
) -> Result<Summary> {
    let witness = random.pick(&cluster.members).client();
    let last = witness.revision().await?;
    let known = changes.last().map_or(first, |change| change.revision);
    for event in witness.events(known + 1, last).await? {
        changes.push(Change::from_event(&event).context("event has no key")?);
    }
    cluster.wait_consistent(last).await?;
    let expected = replay(changes);
    for member in &cluster.members {
        let actual = contents(&member.client(), last).await?;
        ensure!(actual == expected, "{} differs from its history at {last}", member.name);
    }
    let history =
        History { operations: load.operations(), changes: changes.clone(), ..History::default() };
    checker::check(&history, first).map_err(|violations| {
        let lines: Vec<String> = violations.iter().map(ToString::to_string).collect();
        anyhow::anyhow!("not linearizable:\n{}", lines.join("\n"))
    })
}

fn replay(changes: &[Change]) -> BTreeMap<String, Pair> {
    let mut state = BTreeMap::new();
    for Change { key, pair, .. } in changes {
        match pair {
            Some(pair) => state.insert(key.clone(), pair.clone()),
            None => state.remove(key),
        };
    }
    state
}

async fn contents(client: &Client, revision: i64) -> Result<BTreeMap<String, Pair>> {
    let response = client.range_all(revision).await?;
    Ok(response.kvs.iter().map(|kv| (text(&kv.key), Pair::from(kv))).collect())
}

pub async fn compact(cluster: &Cluster, changes: &[Change], random: &mut Random) -> Result<()> {
    let Some(last) = changes.last() else { return Ok(()) };
    let revision = last.revision - RETAINED_REVISIONS;
    if revision < 2 {
        return Ok(());
    }
    let request = tripod_proto::etcdserverpb::CompactionRequest { revision, physical: true };
    let member = random.pick(&cluster.members);
    match member.client().kv().compact(request).await {
        Ok(_) => Ok(()),
        // An earlier round may have compacted there already.
        Err(status) if status.message().contains("compacted") => Ok(()),
        Err(status) => Err(status.into()),
    }
}
