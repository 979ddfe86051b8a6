//! Kills members under load and checks durability, linearizability and consistency between members.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use tripod_test_support::{
    checker::Summary,
    cluster::{Cluster, Member, Options},
    consistency::{compact, sleep_between, verify},
    random::{Random, env_number, seed},
    workload::{Load, Watcher},
};

/// Default for `TRIPOD_CHAOS_ROUNDS`: 8 rounds kill one or two members, 2 kill all.
const ROUNDS: u64 = 10;
/// Number of concurrent client tasks.
const CLIENTS: usize = 8;
/// Every Nth round kills all members at once.
const KILL_ALL_EVERY: u64 = 5;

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
    let first_revision = cluster.members[0].client().revision().await?;
    let load = Load::start(urls.clone(), CLIENTS, &mut random);
    let watcher = Watcher::start(urls, first_revision + 1);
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
        let checked = verify(&cluster, first_revision, &mut changes, &load, &mut random).await;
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
