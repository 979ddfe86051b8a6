//! Overlapping faults: for example, one member is paused while another loses power and the third is
//! partitioned.
//!
//! Each member has two independent fault injectors: one for its process and disk, and one for its
//! network. After each round all faults are healed and the client history is verified.
//! Set `TRIPOD_CHAOS_SECONDS=3600` to run for an hour.

use std::{
    collections::BTreeMap,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use tripod_test_support::{
    cluster::Member,
    consistency::{compact, verify},
    namespaces,
    namespaces::{NetNs, PacketLoss},
    power::LoopDisk,
    random::{Random, env_number, seed},
    slow_disk::SlowDisk,
    workload::{Load, Watcher},
};

use crate::power_loss::DiskCluster;

/// Default for `TRIPOD_CHAOS_SECONDS`, the shortest duration of the run.
const SECONDS: u64 = 60;
/// How much longer it may run until every fault has been injected and enough operations checked.
const EXTENSION_MAX: Duration = Duration::from_secs(400);
const OPERATIONS_MIN: usize = 1_000;
/// Duration of fault injection between verifications.
const ROUND: Duration = Duration::from_secs(20);
/// Ranges for the duration of a fault and of the idle time before it, in ms.
const FAULT_MS: (i64, i64) = (200, 6_000);
const IDLE_MS: (i64, i64) = (0, 4_000);
/// Number of concurrent client tasks.
const CLIENTS: usize = 8;

/// A process or disk fault.
#[derive(Clone, Copy, Debug)]
enum Fault {
    Killed,
    Paused,
    DiskHangs,
    PowerLoss,
}

const FAULTS: [Fault; 4] = [Fault::Killed, Fault::Paused, Fault::DiskHangs, Fault::PowerLoss];
const LOSSES: [PacketLoss; 3] = [PacketLoss::Egress, PacketLoss::Ingress, PacketLoss::All];

/// Number of injections per fault kind.
type FaultCounts = BTreeMap<String, usize>;

/// Sleeps for a random time within `bounds` (ms), but not past `end`. Returns false once `end` is
/// reached.
fn sleep(bounds: (i64, i64), end: Instant, random: &mut Random) -> bool {
    let time = Duration::from_millis(random.between(bounds.0, bounds.1).unsigned_abs());
    thread::sleep(time.min(end.saturating_duration_since(Instant::now())));
    Instant::now() < end
}

/// Injects process and disk faults into a member until `end`. The member may not be serving
/// afterwards.
fn inject_process_faults(
    member: &mut Member,
    disk: &LoopDisk,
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
                // Delay every sync beyond the fault's duration. A starting member may spawn threads
                // faster than strace attaches, in which case the fault is skipped.
                let slow = SlowDisk::attach(member, 2 * ROUND);
                if slow.is_ok() {
                    sleep(FAULT_MS, end, &mut random);
                }
                drop(slow);
            }
            Fault::PowerLoss => {
                disk.power_off()?;
                // The process keeps running briefly and must not acknowledge its last writes.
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

/// Injects packet loss between a member and its peers until `end`.
fn inject_network_faults(netns: &NetNs, end: Instant, mut random: Random) -> Result<FaultCounts> {
    let mut counts = FaultCounts::new();
    while sleep(IDLE_MS, end, &mut random) {
        let loss = *random.pick(&LOSSES);
        *counts.entry(format!("Drop{loss:?}")).or_default() += 1;
        netns.drop_packets(loss)?;
        sleep(FAULT_MS, end, &mut random);
        netns.heal()?;
    }
    Ok(counts)
}

/// Injects faults into all members concurrently for one round. The network is healed on return.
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
            injectors.push(scope.spawn(move || inject_network_faults(&netns, end, network)));
            injectors.push(scope.spawn(move || {
                let name = member.name.clone();
                inject_process_faults(member, disk, end, process).context(name)
            }));
        }
        for injector in injectors {
            for (fault, times) in injector.join().expect("fault injector panicked")? {
                *counts.entry(fault).or_default() += times;
            }
        }
        Ok(())
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stays_linearizable_under_overlapping_faults() -> Result<()> {
    if !namespaces::enter()? {
        return Ok(());
    }
    let (seed, seconds) = (seed(), env_number("TRIPOD_CHAOS_SECONDS").unwrap_or(SECONDS));
    eprintln!("faults: TRIPOD_TEST_SEED={seed} TRIPOD_CHAOS_SECONDS={seconds}");
    let mut random = Random::new(seed);
    let namespaces =
        (0..3).map(|index| Ok(NetNs::create(index)?.into())).collect::<Result<Vec<_>>>()?;
    let mut fixture = DiskCluster::start("xfs", 3, namespaces).await?;
    let urls: Vec<String> = fixture.cluster.members.iter().map(Member::client_url).collect();
    let first = fixture.cluster.members[0].client().revision().await?;
    let load = Load::start(urls.clone(), CLIENTS, &mut random);
    let watcher = Watcher::start(urls, first + 1);
    let (mut changes, mut counts) = (Vec::new(), FaultCounts::new());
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
        let summary = checked.with_context(context)?;
        watcher.check(&changes).await.with_context(context)?;
        if random.chance(40) {
            compact(&fixture.cluster, &changes, &mut random).await.with_context(context)?;
        }
        drop(guard);
        eprintln!("faults: round {round}: {summary:?}");
        let is_enough =
            counts.len() == FAULTS.len() + LOSSES.len() && summary.completed > OPERATIONS_MIN;
        if is_enough && Instant::now() >= end {
            break;
        }
        ensure!(
            Instant::now() < end + EXTENSION_MAX,
            "too little to prove anything: {counts:?}, {summary:?}"
        );
    }
    load.finish().await?;
    eprintln!(
        "faults: {counts:?}; all healthy at most {slowest:?} after the last fault of a round"
    );
    fixture.cluster.close()
}
