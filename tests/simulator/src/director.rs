//! The phases of a run.
//!
//! 1. The cluster and its clients start.
//! 2. Faults of any kind overlap, on any number of members.
//! 3. Faults remain on a minority, and the others must serve. This may repeat with other faults.
//!    Meanwhile, a new leader may be added; or the primary site is lost too, and a majority of the
//!    remote members must take over.
//! 4. All faults end, and the operator follows `status` until it is healthy.
//! 5. All machines lose power, and the members must come back with the same data.

use std::{process::ExitCode, time::Duration};

use tokio::{sync::watch, task::JoinSet};
use tripod_test_support::random::Random;

use crate::{
    clients, equal_links, failover,
    faults::{self, Fault, Kind},
    health::{self, Write},
    interrupted, latent, member, operator,
    os::{self, LinkFaultKind, MILLISECOND, Machines, SECOND, Time, log_uniform},
    planned, safety,
    scenario::{Scenario, Sites, each},
    self_repair, tiebreaker,
    world::{self, note, scenario, violation},
};

/// The faults that can remain on a minority without an operator's doing, with their weights. Most of
/// them look like a dead member, so the others are chosen more often.
const LASTING: [(Kind, usize); 14] = [
    (Kind::Partition, 2),
    (Kind::OneWay, 2),
    (Kind::Partial, 2),
    (Kind::Delay, 4),
    (Kind::Loss, 1),
    (Kind::Resets, 1),
    (Kind::Narrow, 5),
    (Kind::Kill, 1),
    (Kind::Pause, 1),
    (Kind::PowerCut, 1),
    (Kind::SlowDisk, 5),
    (Kind::HungDisk, 1),
    (Kind::FullDisk, 2),
    (Kind::DiskErrors, 1),
];
/// The seeds of [storms](Scenario::is_storm). A timestamp used as a seed must run every phase.
pub(crate) const STORMS: std::ops::Range<u64> = 1_000_000_000..1_010_000_000;
/// The seeds that start with [planned changes](planned), and go on as storms.
pub(crate) const PLANNED: std::ops::Range<u64> = 1_005_000_000..STORMS.end;
/// The seeds that go straight to phase 3, with one of [`POOR_LINKS`], and mostly on the leader. Some
/// have [equal links](equal_links) instead.
pub(crate) const LINK_SEEDS: std::ops::Range<u64> = STORMS.end..1_011_000_000;
/// The seeds that go straight to phase 3 or to the [latent] faults, and check `status` many times.
pub(crate) const STATUS_SEEDS: std::ops::Range<u64> = LINK_SEEDS.end..1_012_000_000;
/// The seeds that run only the checks of [self-repair](self_repair), and phase 5.
pub(crate) const REPAIR_SEEDS: std::ops::Range<u64> = STATUS_SEEDS.end..1_013_000_000;
/// The seeds that run only [interrupted] promotions and failbacks, the repair, and phase 5.
pub(crate) const PROMOTION_SEEDS: std::ops::Range<u64> = REPAIR_SEEDS.end..1_014_000_000;
/// The seeds without a manifest in which a majority starts without its disks, followed by phase 5.
pub(crate) const FOUNDING_SEEDS: std::ops::Range<u64> = PROMOTION_SEEDS.end..1_015_000_000;
/// The seeds that run only the losses of sites and links in [failover], and phase 5.
pub(crate) const FAILOVER_SEEDS: std::ops::Range<u64> = FOUNDING_SEEDS.end..1_016_000_000;
pub(crate) const POOR_LINKS: [Kind; 4] = [Kind::Delay, Kind::Loss, Kind::Resets, Kind::Narrow];
/// Faults that take members away for a while.
pub(crate) const OUTAGES: [Kind; 3] = [Kind::Partition, Kind::Pause, Kind::PowerCut];
/// The duration of a fault that lasts until [`Faults::end`].
pub(crate) const UNTIL_END: Time = 1_000 * SECOND;
/// No phase waits this long, so the simulator itself is stuck.
const RUN_TIME_MAX: Duration = Duration::from_secs(1_800);

/// Simulates `seed`, and exits the process with the result.
pub(crate) fn run(seed: u64, variant: u16, is_named: bool, logs: bool) -> ExitCode {
    let mut random = Random::new(seed).fork();
    let is_planned = PLANNED.contains(&seed) || REPAIR_SEEDS.contains(&seed);
    let (needs_sites, is_failover) =
        (PROMOTION_SEEDS.contains(&seed), FAILOVER_SEEDS.contains(&seed));
    // A draw from `random` would change the scenarios of the regression seeds.
    let mut own = Random::new(!seed).fork();
    let sites = Sites::ALL[own.weighted(match () {
        () if is_named => &[1, 0, 0, 0],
        () if is_failover => &[8, 8, 72, 12],
        () if is_planned || needs_sites => &[45, 20, 35, 0],
        () => &[40, 15, 30, 15],
    })];
    let is_storm = STORMS.contains(&seed) || is_failover;
    let mut draw = || Scenario::new(is_storm, is_planned, sites, &mut random);
    let mut drawn = draw();
    while is_failover && drawn.centers == 1 {
        drawn = draw();
    }
    if is_failover {
        drawn.drift_ppm_max = failover::DRIFT_PPM_MAX;
        drawn.site_drift_ppm = own.between(-1, 1) * failover::DRIFT_PPM_MAX;
    }
    if STATUS_SEEDS.contains(&seed) || REPAIR_SEEDS.contains(&seed) || needs_sites {
        while !drawn.is_managed || drawn.members < 3 || needs_sites && drawn.remote_site() == 0 {
            drawn = draw();
        }
        (drawn.status_checks, drawn.workload.clients) = (30, 2);
    }
    while FOUNDING_SEEDS.contains(&seed)
        && (drawn.is_managed || drawn.manifest.members().count() < 3)
    {
        drawn = draw();
    }
    world::create(seed, logs, drawn);
    world::catch_panics();
    let mut kernel = scenario().kernel(&mut random);
    for _ in 0..variant {
        kernel.random = kernel.random.fork();
    }
    kernel.spawn(scenario().operator(), move || {
        os::block_on(async {
            let _ = tokio::time::timeout(RUN_TIME_MAX, Box::pin(direct(seed, random))).await;
        });
        violation("progress", "the run does not end");
    });
    os::run(kernel);
    violation("progress", "all threads wait forever")
}

async fn direct(seed: u64, mut random: Random) {
    note(scenario().describe());
    if scenario().manifest.tls {
        scenario().install_certificates();
    }
    // Separate generators keep the faults of a seed the same when the code under test changes.
    let (mut operator, mut lasting) = (random.fork(), random.fork());
    tokio::task::spawn_local(member::supervise());
    if let Some(machine) = scenario().tiebreaker() {
        tokio::task::spawn_local(tiebreaker::supervise(machine));
    }
    clients::start(&mut random);
    if PLANNED.contains(&seed) {
        Box::pin(planned::run(&mut random.fork())).await;
    }
    if random.chance(if scenario().is_storm { 65 } else { 85 }) {
        operator::repair(&mut operator).await;
        health::check_ready().await;
    }
    let mut faults = Faults::default();
    if LINK_SEEDS.contains(&seed) {
        operator::repair(&mut operator).await;
        let link = *random.pick(&POOR_LINKS);
        if random.chance(30) {
            equal_links::check(&mut lasting).await;
        } else if scenario().remote_site() != 0 && operator.chance(20) {
            equal_links::check_site_link(&mut lasting).await;
        } else {
            inject_on_minority(&mut faults, Some(link), false, &mut lasting).await;
            // The best successor may now be a member that has stepped aside.
            if random.chance(40) {
                faults.end().await;
                operator::repair(&mut operator).await;
                let link = *random.pick(&POOR_LINKS);
                inject_on_minority(&mut faults, Some(link), false, &mut lasting).await;
            }
        }
        safety::check(None);
        world::pass();
    }
    if STATUS_SEEDS.contains(&seed) {
        operator::repair(&mut operator).await;
        match random.chance(15) {
            true => {
                latent::check(&mut lasting).await;
                latent::delete_directory(&mut lasting).await;
            }
            false => inject_on_minority(&mut faults, None, false, &mut lasting).await,
        }
        safety::check(None);
        world::pass();
    }
    if REPAIR_SEEDS.contains(&seed) {
        Box::pin(self_repair::run(&mut lasting)).await;
        return finish(&mut operator).await;
    }
    if FOUNDING_SEEDS.contains(&seed) {
        operator::repair(&mut operator).await;
        Box::pin(self_repair::unmount_majority(&mut lasting)).await;
        return finish(&mut operator).await;
    }
    if PROMOTION_SEEDS.contains(&seed) {
        Box::pin(interrupted::run(&mut lasting)).await;
        return finish(&mut operator).await;
    }
    if FAILOVER_SEEDS.contains(&seed) {
        Box::pin(failover::run(&mut lasting)).await;
        return finish(&mut operator).await;
    }
    inject_freely(&mut faults, &mut random).await;
    faults.end().await;
    let rounds = if scenario().is_storm { 0 } else { lasting.weighted(&[20, 60, 20]) };
    for remaining in (0..rounds).rev() {
        // A site that has just started needs the remote members, which may be the faulty ones.
        // The first start of a manifest needs all members.
        if world::with(|world| world.needs_operator)
            || scenario().centers > 1
            || lasting.chance(50)
            || scenario().is_managed && member::select(|it| it.revision > 0) == 0
        {
            operator::repair(&mut operator).await;
        }
        inject_on_minority(&mut faults, None, remaining == 0, &mut lasting).await;
        faults.end().await;
    }
    // A mistake that no other problem draws attention to.
    let has_mistakes = scenario().is_managed && !scenario().is_storm;
    if has_mistakes && lasting.chance(25) {
        operator::repair(&mut operator).await;
        let _ = operator::maintain(Kind::Membership, &mut lasting).await;
    } else if has_mistakes && scenario().members >= 3 && lasting.chance(25) {
        operator::repair(&mut operator).await;
        latent::check(&mut lasting).await;
    }
    finish(&mut operator).await;
}

/// Runs the end of phase 4, and phase 5.
async fn finish(operator: &mut Random) {
    world::with(|world| world.is_quiet = true);
    operator::repair(operator).await;
    health::check_writes(member::wanted(), Write::Default, "in a healthy cluster").await;
    health::check_converged().await;
    safety::check_no_silent_loss();
    note("all machines lose power");
    os::with(|kernel| {
        kernel.cut_power(scenario().all_members());
        kernel.machines.iter_mut().for_each(|machine| machine.is_on = true);
    });
    operator::repair(operator).await;
    safety::check(Some(health::check_converged().await));
    world::pass();
}

/// The faults in progress.
#[derive(Default)]
pub(crate) struct Faults {
    tasks: JoinSet<()>,
    count: usize,
    ended: watch::Sender<()>,
}

impl Faults {
    /// Injects a fault that lasts for `time`, or until [`Faults::end`].
    pub(crate) fn start(&mut self, kind: Kind, targets: Machines, time: Time, random: Random) {
        self.start_then(kind, targets, time, None, random);
    }

    /// Like [`Faults::start`]. The moment that the fault ends, `then` hits all the other members.
    fn start_then(
        &mut self,
        kind: Kind,
        targets: Machines,
        time: Time,
        then: Option<(Kind, Time)>,
        mut random: Random,
    ) {
        let (id, ended) = (self.count + 1, self.ended.subscribe());
        self.count += 1 + usize::from(then.is_some());
        let end = move |time| wait_for_end(ended.clone(), time);
        self.tasks.spawn_local(async move {
            let hit = Fault { id, kind, targets, random: random.fork() }.run(end(time)).await;
            let targets = member::wanted() & !hit;
            if let Some((kind, time)) = then.filter(|_| targets != 0) {
                Fault { id: id + 1, kind, targets, random }.run(end(time)).await;
            }
        });
        world::count("faults injected");
    }

    /// Drops everything that `from` sends to `to`, for `time` or until [`Faults::end`].
    pub(crate) fn cut(&mut self, from: Machines, to: Machines, time: Time) {
        self.count += 1;
        let end = wait_for_end(self.ended.subscribe(), time);
        self.tasks.spawn_local(faults::disturb_link(
            self.count,
            from,
            to,
            LinkFaultKind::Down,
            end,
        ));
    }

    /// Like [`Faults::start`]. Does nothing without a tiebreaker.
    pub(crate) fn start_on_tiebreaker(
        &mut self,
        kind: tiebreaker::Kind,
        time: Time,
        random: Random,
    ) {
        self.count += 1;
        let end = wait_for_end(self.ended.subscribe(), time);
        self.tasks.spawn_local(tiebreaker::disturb(self.count, kind, end, random));
    }

    pub(crate) async fn end(&mut self) {
        self.ended.send_replace(());
        while self.tasks.join_next().await.is_some() {}
        note("all faults have ended");
    }
}

async fn wait_for_end(mut ended: watch::Receiver<()>, time: Time) {
    let _ = tokio::time::timeout(Duration::from_nanos(time), ended.changed()).await;
}

async fn inject_freely(faults: &mut Faults, random: &mut Random) {
    let kinds = &scenario().faults;
    let end = os::now() + log_uniform(random, 10 * SECOND, 50 * SECOND);
    let interval = *random.pick(if scenario().is_storm { &[1, 1, 3] } else { &[1, 3, 6] }) * SECOND;
    // These do nothing unless all members serve, which is rare later on.
    let mut openings = kinds.clone();
    openings.retain(|kind| kind.is_damage() || matches!(kind, Kind::Membership | Kind::SiteLoss));
    openings.extend(kinds.iter().filter(|kind| **kind == Kind::BitFlip));
    let mut opening = (!openings.is_empty() && random.chance(70)).then(|| *random.pick(&openings));
    let mut site_losses = 0;
    while os::now() < end && !kinds.is_empty() {
        os::sleep(random.bits() % interval).await;
        let kind = opening.take().unwrap_or_else(|| *random.pick(kinds));
        let mut random = random.fork();
        let mut time = log_uniform(&mut random, 100 * MILLISECOND, 16 * SECOND);
        if kind == Kind::SiteLoss {
            site_losses += 1;
            time += 4 * SECOND;
        }
        if scenario().tiebreaker().is_some() && random.chance(20) {
            faults.start_on_tiebreaker(*random.pick(&tiebreaker::Kind::ALL), time, random.fork());
        }
        // Members that have just recovered must then do without the others.
        let then = (*random.pick(&OUTAGES), 2 * SECOND + random.bits() % (6 * SECOND));
        let percent = if kind == Kind::Rollback { 70 } else { 15 };
        let then = Some(then).filter(|_| kind != Kind::SiteLoss && random.chance(percent));
        if kind != Kind::SiteLoss || site_losses <= 2 {
            faults.start_then(kind, faults::any_targets(&mut random), time, then, random);
        }
    }
    os::sleep(2 * SECOND).await;
}

pub(crate) fn any_lasting(random: &mut Random) -> Kind {
    LASTING[random.weighted(&LASTING.map(|(_, weight)| weight))].0
}

/// Returns whether a quorum remains without `machines`.
pub(crate) fn is_minority(machines: Machines) -> bool {
    let voters = |set| each(set & member::wanted()).filter(|id| scenario().is_voter(*id)).count();
    2 * voters(machines) < voters(Machines::MAX)
}

/// Returns a member or a center without which `plan` promises writes. It often has the leader.
fn survivable_loss(random: &mut Random) -> Option<Machines> {
    let centers = (0..scenario().centers).map(|center| scenario().in_centers(|it| it == center));
    let members = each(member::wanted()).map(|id| 1 << id);
    let losses: Vec<Machines> = centers.chain(members).filter(|it| is_minority(*it)).collect();
    let leaders = member::select(|member| member.is_leader && member.is_wanted);
    // The centers come first.
    let worst = losses.iter().find(|lost| *lost & leaders != 0);
    if worst.is_some() && random.chance(60) {
        return worst.copied();
    }
    (!losses.is_empty()).then(|| *random.pick(&losses))
}

async fn inject_on_minority(
    faults: &mut Faults,
    link: Option<Kind>,
    is_last: bool,
    random: &mut Random,
) {
    let aims_at_leader = link.is_some() && random.chance(60);
    let leader = member::select(|member| member.is_leader && aims_at_leader);
    let mut choices = (0..10).map(|_| (faults::any_targets(random) | leader) & member::wanted());
    let Some(faulty) = choices.find(|targets| *targets != 0 && is_minority(*targets)) else {
        return;
    };
    let mut kinds: Vec<Kind> =
        (0..=random.weighted(&[70, 30])).map(|_| any_lasting(random)).collect();
    kinds[0] = link.unwrap_or(kinds[0]);
    for kind in &kinds {
        faults.start(*kind, faulty, UNTIL_END, random.fork());
    }
    os::sleep(MILLISECOND).await;
    if health::check_degraded(faulty, &kinds, random).await
        && let Some(lost) = survivable_loss(&mut random.fork())
    {
        faults.start(Kind::PowerCut, lost, UNTIL_END, random.fork());
        os::sleep(MILLISECOND).await;
        world::count("losses while healthy");
        let when =
            format!("after the loss of {}, although `status` was healthy", scenario().names(lost));
        let remote = scenario().remote_site() & scenario().all_members();
        let keeps_remote_site = 2 * (lost & remote).count_ones() < remote.count_ones();
        let write = if keeps_remote_site { Write::Default } else { Write::Quorum };
        let narrow = if kinds.contains(&Kind::Narrow) { faulty & !lost } else { 0 };
        return health::check_writes_after_copy(narrow, member::wanted() & !lost, write, &when)
            .await;
    }
    if !is_last {
        return;
    }
    if !scenario().is_managed && !world::with(|world| world.has_damage) && random.chance(80) {
        faults.start(*random.pick(&OUTAGES), faulty, UNTIL_END, random.fork());
        os::sleep(3 * SECOND).await;
        let _ = operator::add_leader(member::wanted() & !faulty).await;
    }
    let remote = scenario().remote_site() & scenario().all_members();
    let can_promote = 2 * (faulty & remote).count_ones() < remote.count_ones();
    if can_promote && !world::with(|world| world.has_damage) && random.chance(70) {
        world::with(|world| world.needs_operator = true);
        let (kind, primary) = match random.chance(50) {
            true => (Kind::Partition, scenario().primary_site()),
            false => (Kind::PowerCut, scenario().all_members() & !remote),
        };
        faults.start(kind, primary, UNTIL_END, random.fork());
        if random.chance(40) {
            faults.start(Kind::PowerCut, remote, SECOND, random.fork());
            os::sleep(2 * SECOND).await;
        }
        // A member that fails only now may have the best log.
        if faulty & remote == 0 && remote.count_ones() >= 3 && random.chance(70) {
            let kinds = [
                Kind::Partition,
                Kind::FullDisk,
                Kind::FullDisk,
                Kind::Delay,
                Kind::Resets,
                any_lasting(random),
            ];
            let (kind, member) =
                (*random.pick(&kinds), *random.pick(&each(remote).collect::<Vec<_>>()));
            faults.start(kind, 1 << member, UNTIL_END, random.fork());
        }
        operator::run_killed(operator::Command::Promote, random.below(2), random).await;
        operator::promote_or_fail().await;
        health::check_writes(remote, Write::Default, "after a promotion").await;
        // The old site carries on, and its leases run out.
        for _ in 0..if kind == Kind::Partition { 3 } else { 0 } {
            os::sleep(random.bits() % (6 * SECOND)).await;
            let _ = operator::maintain(Kind::Compact, random).await;
        }
    }
}
