//! The phases of a run.
//!
//! 1. The cluster and its clients start.
//! 2. Faults of any kind overlap, on any number of members.
//! 3. Faults remain on a minority, and the others must serve. If the primary site is then lost too,
//!    a majority of the remote members must take over.
//! 4. All faults end, and the operator follows `status` until it is healthy.
//! 5. All machines lose power, and the members must come back with the same data.

use std::{process::ExitCode, time::Duration};

use tokio::{sync::watch, task::JoinSet};
use tripod_test_support::random::Random;

use crate::{
    clients,
    faults::{self, Fault, Kind},
    health, member, operator,
    os::{self, MILLISECOND, MachineId, Machines, SECOND, Time, log_uniform},
    safety,
    scenario::{Scenario, each},
    world::{self, note, scenario, violation},
};

/// The faults that can remain on a minority without an operator's doing.
const LASTING: [Kind; 14] = [
    Kind::Partition,
    Kind::OneWay,
    Kind::Partial,
    Kind::Delay,
    Kind::Loss,
    Kind::Resets,
    Kind::Narrow,
    Kind::Kill,
    Kind::Pause,
    Kind::PowerCut,
    Kind::SlowDisk,
    Kind::HungDisk,
    Kind::FullDisk,
    Kind::DiskErrors,
];
/// No phase waits this long, so the simulator itself is stuck.
const RUN_TIME_MAX: Duration = Duration::from_secs(1_800);

/// Simulates `seed`, and exits the process with the result.
pub(crate) fn run(seed: u64, logs: bool) -> ExitCode {
    let mut random = Random::new(seed).fork();
    world::create(seed, logs, Scenario::new(&mut random));
    world::catch_panics();
    let mut kernel = scenario().kernel(&mut random);
    kernel.spawn(scenario().operator(), move || {
        os::block_on(async {
            let _ = tokio::time::timeout(RUN_TIME_MAX, Box::pin(direct(random))).await;
        });
        violation("progress", "the run does not end");
    });
    os::run(kernel);
    violation("progress", "all threads wait forever")
}

async fn direct(mut random: Random) {
    note(scenario().describe());
    if scenario().manifest.tls {
        scenario().install_certificates();
    }
    // Separate generators keep the faults of a seed the same when the code under test changes.
    let (mut operator, mut lasting) = (random.fork(), random.fork());
    tokio::task::spawn_local(member::supervise());
    clients::start(&mut random);
    if random.chance(85) {
        operator::repair(&mut operator).await;
    }
    let mut faults = Faults::default();
    inject_freely(&mut faults, &mut random).await;
    faults.end().await;
    if lasting.chance(60) {
        // A site that has just started needs the remote members, which may be the faulty ones.
        if world::with(|world| world.needs_operator) || scenario().centers > 1 || lasting.chance(50)
        {
            operator::repair(&mut operator).await;
        }
        inject_on_minority(&mut faults, &mut lasting).await;
        faults.end().await;
    }
    world::with(|world| world.is_quiet = true);
    operator::repair(&mut operator).await;
    health::check_converged().await;
    note("all machines lose power");
    os::with(|kernel| {
        kernel.cut_power(scenario().all_members());
        kernel.machines.iter_mut().for_each(|machine| machine.is_on = true);
    });
    operator::repair(&mut operator).await;
    safety::check(health::check_converged().await);
    world::pass();
}

/// The faults in progress.
#[derive(Default)]
struct Faults {
    tasks: JoinSet<()>,
    count: usize,
    ended: watch::Sender<()>,
}

impl Faults {
    /// Injects a fault that lasts for `time`, or until [`Faults::end`].
    fn start(&mut self, kind: Kind, targets: Machines, time: Time, random: Random) {
        self.count += 1;
        let (fault, mut ended) =
            (Fault { id: self.count, kind, targets, random }, self.ended.subscribe());
        let end = async move {
            let _ = tokio::time::timeout(Duration::from_nanos(time), ended.changed()).await;
        };
        self.tasks.spawn_local(fault.run(end));
        world::count("faults injected");
    }

    async fn end(&mut self) {
        self.ended.send_replace(());
        while self.tasks.join_next().await.is_some() {}
        note("all faults have ended");
    }
}

async fn inject_freely(faults: &mut Faults, random: &mut Random) {
    let kinds = &scenario().faults;
    let end = os::now() + log_uniform(random, 10 * SECOND, 50 * SECOND);
    let interval = *random.pick(&[1, 3, 6]) * SECOND;
    let mut site_losses = 0;
    while os::now() < end && !kinds.is_empty() {
        os::sleep(random.bits() % interval).await;
        let (kind, mut random) = (*random.pick(kinds), random.fork());
        let mut time = log_uniform(&mut random, 100 * MILLISECOND, 16 * SECOND);
        if kind == Kind::SiteLoss {
            site_losses += 1;
            time += 4 * SECOND;
        }
        if kind != Kind::SiteLoss || site_losses <= 2 {
            faults.start(kind, faults::any_targets(&mut random), time, random);
        }
    }
    os::sleep(2 * SECOND).await;
}

async fn inject_on_minority(faults: &mut Faults, random: &mut Random) {
    let is_voter = |id: &MachineId| !scenario().hosts[*id].is_learner;
    let voters = |machines: Machines| each(machines & member::wanted()).filter(is_voter).count();
    let is_minority = |machines| 2 * voters(machines) < voters(Machines::MAX);
    let mut choices = (0..10).map(|_| faults::any_targets(random) & member::wanted());
    let Some(faulty) = choices.find(|targets| *targets != 0 && is_minority(*targets)) else {
        return;
    };
    let kinds: Vec<Kind> = (0..=random.below(2)).map(|_| *random.pick(&LASTING)).collect();
    for kind in &kinds {
        faults.start(*kind, faulty, 1_000 * SECOND, random.fork());
    }
    os::sleep(MILLISECOND).await;
    health::check_degraded(faulty, &kinds).await;
    let remote = scenario().remote_site() & scenario().all_members();
    let can_promote = 2 * (faulty & remote).count_ones() < remote.count_ones();
    // `promote` keeps waiting for a member whose link works now and then.
    let is_flaky = faulty & remote != 0 && kinds.contains(&Kind::Resets);
    if can_promote && !is_flaky && !world::with(|world| world.has_damage) && random.chance(50) {
        world::with(|world| world.needs_operator = true);
        faults.start(
            Kind::PowerCut,
            scenario().all_members() & !remote,
            1_000 * SECOND,
            random.fork(),
        );
        // A member that fails only now may have the best log.
        if faulty & remote == 0 && remote.count_ones() >= 3 && random.chance(60) {
            let kinds = [Kind::Partition, Kind::FullDisk, *random.pick(&LASTING)];
            let (kind, member) =
                (*random.pick(&kinds), *random.pick(&each(remote).collect::<Vec<_>>()));
            if kind != Kind::Resets {
                faults.start(kind, 1 << member, 1_000 * SECOND, random.fork());
            }
        }
        operator::promote_or_fail().await;
    }
}
