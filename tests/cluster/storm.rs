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
    power::Powered,
    slow_disk::SlowDisk,
    support::{
        checker::Summary,
        cluster::Member,
        lab::{self, Loss, Room},
        power::{PowerDisk, may_skip},
        random::{Random, number, seed},
    },
};

/// Length of the run in seconds when `TRIPOD_STORM_SECONDS` does not say otherwise.
const SECONDS: u64 = 300;
/// Time of trouble between two looks at what is there.
const ROUND: Duration = Duration::from_secs(20);
/// Bounds of the time that a fault lasts, and of the calm before it, in ms.
const FAULT_MS: (i64, i64) = (200, 6_000);
const CALM_MS: (i64, i64) = (0, 4_000);
/// Tasks that read and write.
const CLIENTS: usize = 8;

/// What can happen to a process and its disk.
#[derive(Clone, Copy, Debug)]
enum Fault {
    Killed,
    Paused,
    DiskHangs,
    PowerCut,
}

const FAULTS: [Fault; 4] = [Fault::Killed, Fault::Paused, Fault::DiskHangs, Fault::PowerCut];
const LOSSES: [Loss; 3] = [Loss::Sent, Loss::Heard, Loss::All];

/// How often each kind of fault struck.
type Struck = BTreeMap<String, usize>;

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
) -> Result<Struck> {
    let mut struck = Struck::new();
    while sleep(CALM_MS, end, &mut random) {
        let fault = *random.pick(&FAULTS);
        *struck.entry(format!("{fault:?}")).or_default() += 1;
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
                let slow = SlowDisk::of(member, 2 * ROUND);
                if slow.is_ok() {
                    sleep(FAULT_MS, end, &mut random);
                }
                drop(slow);
            }
            Fault::PowerCut => {
                disk.cut()?;
                // The machine itself goes on for a moment, and must not tell anybody about its last writes.
                sleep((0, 500), end, &mut random);
                member.kill()?;
                disk.bring_back()?;
                sleep(FAULT_MS, end, &mut random);
            }
        }
        if !member.is_started() {
            member.start()?;
        }
        member.check_running()?;
    }
    Ok(struck)
}

/// One loss after another between a member and the others until `end`.
fn network_faults(room: &Room, end: Instant, mut random: Random) -> Result<Struck> {
    let mut struck = Struck::new();
    while sleep(CALM_MS, end, &mut random) {
        let loss = *random.pick(&LOSSES);
        *struck.entry(format!("Loses{loss:?}")).or_default() += 1;
        room.lose(loss)?;
        sleep(FAULT_MS, end, &mut random);
        room.heal()?;
    }
    Ok(struck)
}

/// Troubles all members at once for a round; the network is well when this returns.
fn trouble(powered: &mut Powered, random: &mut Random, struck: &mut Struck) -> Result<()> {
    let end = Instant::now() + ROUND;
    thread::scope(|scope| {
        let mut troubles = Vec::new();
        for (member, disk) in powered.cluster.members.iter_mut().zip(&powered.disks) {
            let (process, network) = (random.fork(), random.fork());
            let room = member.room()?.clone();
            troubles.push(scope.spawn(move || network_faults(&room, end, network)));
            troubles.push(scope.spawn(move || {
                let name = member.name.clone();
                process_faults(member, disk, end, process).context(name)
            }));
        }
        for one in troubles {
            for (fault, times) in one.join().expect("no panic")? {
                *struck.entry(fault).or_default() += times;
            }
        }
        Ok(())
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_were_told_the_truth_whatever_faults_overlapped() -> Result<()> {
    if may_skip("a power cut")? || !lab::enter()? {
        return Ok(());
    }
    let (seed, seconds) = (seed(), number("TRIPOD_STORM_SECONDS").unwrap_or(SECONDS));
    eprintln!("storm: TRIPOD_TEST_SEED={seed} TRIPOD_STORM_SECONDS={seconds}");
    let mut random = Random::new(seed);
    let rooms = (0..3).map(|at| Ok(Room::make(at)?.into())).collect::<Result<Vec<_>>>()?;
    let mut powered = Powered::start("xfs", 3, rooms).await?;
    let urls: Vec<String> = powered.cluster.members.iter().map(Member::client_url).collect();
    let first = powered.cluster.members[0].client().revision().await?;
    let load = Load::start(urls.clone(), CLIENTS, &mut random);
    let watcher = Watcher::start(urls, first + 1);
    let (mut changes, mut struck, mut summary) = (Vec::new(), Struck::new(), Summary::default());
    let mut slowest = Duration::ZERO;
    let end = Instant::now() + Duration::from_secs(seconds);
    for round in 1.. {
        let context = || format!("seed {seed}, round {round}");
        let troubled =
            tokio::task::block_in_place(|| trouble(&mut powered, &mut random, &mut struck));
        troubled.with_context(context)?;
        let well = Instant::now();
        powered.cluster.restart_missing().await.with_context(context)?;
        slowest = slowest.max(well.elapsed());
        let guard = load.quiet().await;
        let checked = verify(&powered.cluster, first, &mut changes, &load, &mut random).await;
        summary = checked.with_context(context)?;
        watcher.check(&changes).await.with_context(context)?;
        if random.chance(40) {
            compact(&powered.cluster, &changes, &mut random).await.with_context(context)?;
        }
        drop(guard);
        eprintln!("storm: round {round}: {summary:?}");
        if Instant::now() >= end {
            break;
        }
    }
    load.finish().await?;
    eprintln!("storm: {struck:?}; all healthy at most {slowest:?} after the last fault of a round");
    ensure!(struck.len() == FAULTS.len() + LOSSES.len(), "too short to prove anything: {struck:?}");
    ensure!(summary.answered > 1_000, "too little load to prove anything: {summary:?}");
    powered.cluster.close()
}
