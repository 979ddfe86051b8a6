//! Kills members under load and checks durability, linearizability and consistency between members.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};

use crate::{
    load::{Load, Watcher},
    support::{
        checker::{self, Summary},
        client::Client,
        cluster::{Cluster, Member, Options},
        history::{Change, History, Pair, text},
        random::{Random, env_number, seed},
    },
};

/// Default for `TRIPOD_CHAOS_ROUNDS`: 20 rounds kill one or two members, 5 kill all.
const ROUNDS: u64 = 25;
/// Number of concurrent client tasks.
const CLIENTS: usize = 8;
/// Every Nth round kills all members at once.
const KILL_ALL_EVERY: u64 = 5;
/// Number of revisions that a compaction retains.
const RETAINED_REVISIONS: i64 = 300;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_writes_survive_kills_under_load() -> Result<()> {
    let seed = seed();
    let rounds = env_number("TRIPOD_CHAOS_ROUNDS").unwrap_or(ROUNDS);
    eprintln!("chaos: TRIPOD_TEST_SEED={seed} TRIPOD_CHAOS_ROUNDS={rounds}");
    let outcome = chaos(seed, rounds).await;
    let report = outcome.with_context(|| format!("seed {seed}"))?;
    eprintln!("chaos: {report:?}");
    ensure!(report.summary.completed > 100, "too little load to prove anything: {report:?}");
    ensure!(report.watch_reconnects > 0, "the watcher never had to reconnect: {report:?}");
    Ok(())
}

/// Statistics of one run.
#[derive(Debug, Default)]
struct Report {
    kills: usize,
    leader_kills: usize,
    watch_reconnects: i64,
    slowest_recovery: Duration,
    summary: Summary,
}

async fn chaos(seed: u64, rounds: u64) -> Result<Report> {
    let mut random = Random::new(seed);
    // Snapshot often, so that restarts and catch-up also exercise snapshots.
    let options = Options::candidate(3)?.flag("--snapshot-count=500");
    let mut cluster = Cluster::start(options).await?;
    let urls: Vec<String> = cluster.members.iter().map(Member::client_url).collect();
    let first = cluster.members[0].client().revision().await?;
    let load = Load::start(urls.clone(), CLIENTS, &mut random);
    let watcher = Watcher::start(urls, first + 1);
    let mut report = Report::default();
    let mut changes = Vec::new();
    for round in 1..=rounds {
        sleep_between(300, 900, &mut random).await;
        kill_members(&mut cluster, round, &mut random, &mut report).await?;
        sleep_between(0, 900, &mut random).await;
        let start = Instant::now();
        cluster.start_stopped().await.with_context(|| format!("round {round}: restart"))?;
        report.slowest_recovery = report.slowest_recovery.max(start.elapsed());

        let guard = load.quiesce().await;
        let checked = verify(&cluster, first, &mut changes, &load, &mut random).await;
        report.summary = checked.with_context(|| format!("round {round}"))?;
        watcher.check(&changes).await.with_context(|| format!("round {round}"))?;
        if random.chance(30) {
            compact(&cluster, &changes, &mut random).await?;
        }
        drop(guard);
        eprintln!("chaos: round {round}: {:?}", report.summary);
    }
    load.finish().await?;
    report.watch_reconnects = watcher.reconnects();
    cluster.close()?;
    Ok(report)
}

pub(crate) async fn sleep_between(low_ms: i64, high_ms: i64, random: &mut Random) {
    let time = random.between(low_ms, high_ms).unsigned_abs();
    tokio::time::sleep(Duration::from_millis(time)).await;
}

async fn kill_members(
    cluster: &mut Cluster,
    round: u64,
    random: &mut Random,
    report: &mut Report,
) -> Result<()> {
    if round.is_multiple_of(KILL_ALL_EVERY) {
        for member in &mut cluster.members {
            member.kill()?;
            report.kills += 1;
        }
        return Ok(());
    }
    let leader = cluster.leader().await?;
    let victim = if random.chance(40) { leader } else { random.below(cluster.members.len()) };
    cluster.members[victim].kill()?;
    report.kills += 1;
    report.leader_kills += usize::from(victim == leader);
    // Occasionally kill a second member, which breaks quorum until the restart.
    if random.chance(15) {
        cluster.members[(victim + 1) % 3].kill()?;
        report.kills += 1;
    }
    Ok(())
}

/// Checks every member's state against the acknowledged operations.
pub(crate) async fn verify(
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
    let history = History { operations: load.operations(), changes: changes.clone() };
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

pub(crate) async fn compact(
    cluster: &Cluster,
    changes: &[Change],
    random: &mut Random,
) -> Result<()> {
    let Some(last) = changes.last() else { return Ok(()) };
    let revision = last.revision - RETAINED_REVISIONS;
    if revision < 2 {
        return Ok(());
    }
    let request = tripod::etcd::proto::etcdserverpb::CompactionRequest { revision, physical: true };
    let member = random.pick(&cluster.members);
    match member.client().kv().compact(request).await {
        Ok(_) => Ok(()),
        // An earlier round may have compacted there already.
        Err(status) if status.message().contains("compacted") => Ok(()),
        Err(status) => Err(status.into()),
    }
}
