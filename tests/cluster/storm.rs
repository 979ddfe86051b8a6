//! Faults that overlap: while one member is paused, another loses its power and the third cannot be heard.
//!
//! Each member has two troubles of its own, one with its process and disk, one with its network, and none
//! waits for the others. Now and then everything is well again, and what the clients were told must hold.
//! `TRIPOD_STORM_SECONDS=3600 cargo test --test cluster storm -- --nocapture` goes on for an hour.

use std::{
    collections::BTreeMap,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};

use crate::{
    chaos::{compact, verify},
    load::{Load, Watcher},
    power::DiskCluster,
    slow_disk::SlowDisk,
    support::{
        checker::Summary,
        cluster::Member,
        lab::{self, NetNs, PacketLoss},
        power::{PowerDisk, skip_without_root},
        random::{Random, env_number, seed},
    },
};

/// Length of the run in seconds when `TRIPOD_STORM_SECONDS` does not say otherwise.
const SECONDS: u64 = 300;
/// Time of trouble between two looks at what is there.
const ROUND: Duration = Duration::from_secs(20);
/// Bounds of the time that a fault lasts, and of the calm before it, in ms.
const FAULT_MS: (i64, i64) = (200, 6_000);
const IDLE_MS: (i64, i64) = (0, 4_000);
/// Tasks that read and write.
const CLIENTS: usize = 8;

/// What can happen to a process and its disk.
#[derive(Clone, Copy, Debug)]
enum Fault {
    Killed,
    Paused,
    DiskHangs,
    PowerLoss,
}

const FAULTS: [Fault; 4] = [Fault::Killed, Fault::Paused, Fault::DiskHangs, Fault::PowerLoss];
const LOSSES: [PacketLoss; 3] = [PacketLoss::Egress, PacketLoss::Ingress, PacketLoss::All];

/// How often each kind of fault struck.
type FaultCounts = BTreeMap<String, usize>;

/// Sleeps for a random time between two bounds in ms, though not beyond `end`; false once that has come.
fn sleep(bounds: (i64, i64), end: Instant, random: &mut Random) -> bool {
    let time = Duration::from_millis(random.between(bounds.0, bounds.1).unsigned_abs());
    thread::sleep(time.min(end.saturating_duration_since(Instant::now())));
    Instant::now() < end
}

/// One fault after another for a member's process and disk until `end`; its process may be down then.
fn process_faults(
    member: &mut Member,
    disk: &PowerDisk,
    end: Instant,
    mut random: Random,
) -> Result<FaultCounts> {
    let mut counts = FaultCounts::new();
    while sleep(IDLE_MS, end, &mut random) {
        let fault = *random.pick(&FAULTS);
        *counts.entry(format!("{fault:?}")).or_default() += 1;
        match fault {
            Fault::Killed => {
                member.kill()?;
                sleep(FAULT_MS, end, &mut random);
            }
            Fault::Paused => {
                member.pause()?;
                sleep(FAULT_MS, end, &mut random);
                member.resume()?;
            }
            Fault::DiskHangs => {
                // Every sync takes longer than the fault does. A member that is just starting may make threads
                // faster than strace follows them: then this fault is left out.
                let slow = SlowDisk::attach(member, 2 * ROUND);
                if slow.is_ok() {
                    sleep(FAULT_MS, end, &mut random);
                }
                drop(slow);
            }
            Fault::PowerLoss => {
                disk.power_off()?;
                // The machine itself goes on for a moment, and must not tell anybody about its last writes.
                sleep((0, 500), end, &mut random);
                member.kill()?;
                disk.power_on()?;
                sleep(FAULT_MS, end, &mut random);
            }
        }
        if !member.is_started() {
            member.start()?;
        }
        member.check_running()?;
    }
    Ok(counts)
}

/// One loss after another between a member and the others until `end`.
fn network_faults(netns: &NetNs, end: Instant, mut random: Random) -> Result<FaultCounts> {
    let mut counts = FaultCounts::new();
    while sleep(IDLE_MS, end, &mut random) {
        let loss = *random.pick(&LOSSES);
        *counts.entry(format!("Loses{loss:?}")).or_default() += 1;
        netns.drop_packets(loss)?;
        sleep(FAULT_MS, end, &mut random);
        netns.heal()?;
    }
    Ok(counts)
}

/// Troubles all members at once for a round; the network is well when this returns.
fn run_round(
    fixture: &mut DiskCluster,
    random: &mut Random,
    counts: &mut FaultCounts,
) -> Result<()> {
    let end = Instant::now() + ROUND;
    thread::scope(|scope| {
        let mut injectors = Vec::new();
        for (member, disk) in fixture.cluster.members.iter_mut().zip(&fixture.disks) {
            let (process, network) = (random.fork(), random.fork());
            let netns = member.netns()?.clone();
            injectors.push(scope.spawn(move || network_faults(&netns, end, network)));
            injectors.push(scope.spawn(move || {
                let name = member.name.clone();
                process_faults(member, disk, end, process).context(name)
            }));
        }
        for injector in injectors {
            for (fault, times) in injector.join().expect("no panic")? {
                *counts.entry(fault).or_default() += times;
            }
        }
        Ok(())
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stays_linearizable_under_overlapping_faults() -> Result<()> {
    if skip_without_root("a power cut")? || !lab::enter()? {
        return Ok(());
    }
    let (seed, seconds) = (seed(), env_number("TRIPOD_STORM_SECONDS").unwrap_or(SECONDS));
    eprintln!("storm: TRIPOD_TEST_SEED={seed} TRIPOD_STORM_SECONDS={seconds}");
    let mut random = Random::new(seed);
    let namespaces =
        (0..3).map(|index| Ok(NetNs::create(index)?.into())).collect::<Result<Vec<_>>>()?;
    let mut fixture = DiskCluster::start("xfs", 3, namespaces).await?;
    let urls: Vec<String> = fixture.cluster.members.iter().map(Member::client_url).collect();
    let first = fixture.cluster.members[0].client().revision().await?;
    let load = Load::start(urls.clone(), CLIENTS, &mut random);
    let watcher = Watcher::start(urls, first + 1);
    let (mut changes, mut counts, mut summary) =
        (Vec::new(), FaultCounts::new(), Summary::default());
    let mut slowest = Duration::ZERO;
    let end = Instant::now() + Duration::from_secs(seconds);
    for round in 1.. {
        let context = || format!("seed {seed}, round {round}");
        let result =
            tokio::task::block_in_place(|| run_round(&mut fixture, &mut random, &mut counts));
        result.with_context(context)?;
        let healed_at = Instant::now();
        fixture.cluster.start_stopped().await.with_context(context)?;
        slowest = slowest.max(healed_at.elapsed());
        let guard = load.quiesce().await;
        let checked = verify(&fixture.cluster, first, &mut changes, &load, &mut random).await;
        summary = checked.with_context(context)?;
        watcher.check(&changes).await.with_context(context)?;
        if random.chance(40) {
            compact(&fixture.cluster, &changes, &mut random).await.with_context(context)?;
        }
        drop(guard);
        eprintln!("storm: round {round}: {summary:?}");
        if Instant::now() >= end {
            break;
        }
    }
    load.finish().await?;
    eprintln!("storm: {counts:?}; all healthy at most {slowest:?} after the last fault of a round");
    ensure!(counts.len() == FAULTS.len() + LOSSES.len(), "too short to prove anything: {counts:?}");
    ensure!(summary.completed > 1_000, "too little load to prove anything: {summary:?}");
    fixture.cluster.close()
}
