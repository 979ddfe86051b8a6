//! The loss of a site or of the link between two: by itself, which needs no operator if there is a
//! tiebreaker or a third site, and together with faults of the tiebreaker.

use std::time::Duration;

use tripod_test_support::random::Random;

use crate::{
    clients,
    director::{Faults, UNTIL_END},
    faults::Kind,
    health::{self, Write},
    member,
    operator::{self, COMMAND_TIME_MAX, Command},
    os::{self, Disk, MILLISECOND, MachineId, Machines, SECOND, Time, log_uniform},
    safety,
    scenario::{Sites, each},
    tiebreaker,
    world::{self, note, scenario, violation},
};

/// The figures that a batch of these seeds must have.
pub(crate) const EFFECTS: [&str; 7] = [
    "automatic takeovers",
    "losses that the primary site survived alone",
    "tiebreaker faults that stopped nothing",
    "primary sites lost while alone",
    "remote sites with older disks",
    "restarts while one of three sites was lost",
    "commands to go on alone",
];
/// With this drift in opposite directions, the rates of two clocks differ by almost the tenth that the read
/// lease allows.
pub(crate) const DRIFT_PPM_MAX: i64 = 47_000;
/// Long enough for a takeover, whether or not it should happen.
const TAKEOVER_TIME: Time = 16 * SECOND;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Loss {
    /// It loses power, or all of its links.
    Primary,
    Remote,
    /// In one direction or both. Each site still reaches the tiebreaker.
    Link,
}

impl Loss {
    const ALL: [Self; 3] = [Self::Primary, Self::Remote, Self::Link];

    fn start(self, faults: &mut Faults, time: Time, random: &mut Random) {
        let (primary, remote) = (scenario().primary_site(), scenario().remote_site());
        match self {
            Self::Primary => lose(primary, faults, time, random),
            Self::Remote => lose(remote, faults, time, random),
            Self::Link => {
                let directions = [(primary, remote), (remote, primary)];
                let cut = [&directions[..], &directions, &directions[..1], &directions[1..]];
                random.pick(&cut).iter().for_each(|(from, to)| faults.cut(*from, *to, time));
            }
        }
    }
}

fn lose(site: Machines, faults: &mut Faults, time: Time, random: &mut Random) {
    if random.chance(45) {
        return faults.start(Kind::PowerCut, site, time, random.fork());
    }
    let others = ((1 << scenario().operator()) - 1) & !site;
    faults.cut(site, others, time);
    faults.cut(others, site, time);
}

fn members(site: Machines) -> Machines {
    site & scenario().all_members()
}

/// Leaves a cluster that the advice of `status` must repair. It needs several centers.
pub(crate) async fn run(random: &mut Random) {
    for remaining in (0..2 + random.below(2)).rev() {
        operator::repair(random).await;
        os::sleep(random.bits() % (3 * SECOND)).await;
        let mut faults = Faults::default();
        match (scenario().layout, random.weighted(&[38, 10, 17, 35])) {
            (Sites::Three, _) => lose_one_of_three(&mut faults, random).await,
            (Sites::Tiebreaker, _) if remaining == 0 && random.chance(20) => {
                roll_back_remote_site(&mut faults, random).await;
            }
            (Sites::Tiebreaker, 0) => lose_one(&mut faults, random).await,
            (Sites::Tiebreaker, 1) => lose_tiebreaker(&mut faults, random).await,
            (_, 0..=2) => lose_both_in_turn(&mut faults, random).await,
            _ => overlap(&mut faults, random).await,
        }
        faults.end().await;
        // `status` learns only from the members' next poll that the tiebreaker has just restarted.
        if remaining > 0 && scenario().tiebreaker().is_some() {
            os::sleep(2 * SECOND).await;
        }
    }
}

/// Checks that a healthy tiebreaker is all that the loss of a site or of the link needs.
async fn lose_one(faults: &mut Faults, random: &mut Random) {
    let (loss, before) = (Loss::ALL[random.weighted(&[50, 20, 30])], safety::newest_cluster());
    loss.start(faults, UNTIL_END, random);
    os::sleep(MILLISECOND).await;
    let (site, when) = match loss {
        Loss::Primary => (scenario().remote_site(), "after the loss of the primary site"),
        _ => (scenario().primary_site(), "without the remote site"),
    };
    health::check_writes(members(site), Write::Default, when).await;
    os::sleep(random.bits() % TAKEOVER_TIME).await;
    if loss != Loss::Primary {
        if safety::newest_cluster() != before {
            violation("liveness", "the remote site has replaced a working primary site");
        }
        world::count(EFFECTS[1]);
    }
}

/// Checks that no request waits for the tiebreaker.
async fn lose_tiebreaker(faults: &mut Faults, random: &mut Random) {
    let client = clients::connect(0, Duration::from_secs(2));
    health::check_writes(1, Write::Default, "in a healthy cluster").await;
    // As in etcd, a change of permissions rejects the writes that it overtakes.
    world::with(|world| world.keeps_permissions = true);
    os::sleep(2 * SECOND).await;
    let time = log_uniform(random, SECOND, TAKEOVER_TIME);
    faults.start_on_tiebreaker(*random.pick(&tiebreaker::Kind::ALL), time, random.fork());
    let (end, mut failures) = (os::now() + time + 3 * SECOND, 0);
    while os::now() < end {
        let result = async { client.put("probe", "").await.and(client.get("probe").await) }.await;
        // The leader may be moving to the preferred center.
        failures += usize::from(result.is_err());
        if failures > 1 {
            violation("liveness", format_args!("a fault of the tiebreaker causes {result:?}"));
        }
        os::sleep(250 * MILLISECOND).await;
    }
    world::with(|world| world.keeps_permissions = false);
    world::count(EFFECTS[2]);
}

/// The primary site goes on alone, and is then lost. Meanwhile, the tiebreaker may forget that.
async fn lose_both_in_turn(faults: &mut Faults, random: &mut Random) {
    let (primary, remote) = (members(scenario().primary_site()), members(scenario().remote_site()));
    let (mut first, mut forgetting) = (Faults::default(), Faults::default());
    let loses_tiebreaker = scenario().tiebreaker().is_some() && random.chance(20);
    let needs_command =
        loses_tiebreaker || scenario().confirms_writes() && !scenario().falls_back();
    if loses_tiebreaker {
        forgetting.start_on_tiebreaker(tiebreaker::Kind::Lost, UNTIL_END, random.fork());
    } else if random.chance(70) {
        forgetting.start_on_tiebreaker(tiebreaker::Kind::RolledBack, UNTIL_END, random.fork());
    }
    if needs_command {
        first.start(Kind::PowerCut, remote, UNTIL_END, random.fork());
        os::sleep(8 * SECOND).await;
        if !operator::run(Command::GoAlone, scenario().operator(), COMMAND_TIME_MAX, usize::MAX)
            .await
        {
            violation("liveness", "go-alone fails, although only the remote site is down");
        }
        world::count(EFFECTS[6]);
    } else {
        random.pick(&[Loss::Remote, Loss::Link, Loss::Link]).start(&mut first, UNTIL_END, random);
        os::sleep(MILLISECOND).await;
    }
    health::check_writes(primary, Write::Default, "without the remote site").await;
    os::sleep(SECOND + random.bits() % (4 * SECOND)).await;
    // The remote site may catch up first, or get partway.
    if random.chance(30) {
        first.end().await;
        os::sleep(log_uniform(random, 100 * MILLISECOND, 5 * SECOND)).await;
    }
    Loss::Primary.start(faults, UNTIL_END, random);
    os::sleep(MILLISECOND).await;
    first.end().await;
    forgetting.end().await;
    world::count(EFFECTS[3]);
    os::sleep(if scenario().tiebreaker().is_some() { TAKEOVER_TIME } else { 2 * SECOND }).await;
    if random.chance(40) {
        world::with(|world| world.needs_operator = true);
        operator::promote_or_fail().await;
        health::check_writes(remote, Write::Default, "after a promotion").await;
    }
}

/// Losses come and go at any moment of each other's handling, and so do faults of the tiebreaker.
async fn overlap(faults: &mut Faults, random: &mut Random) {
    for _ in 0..2 + random.below(5) {
        let time = log_uniform(random, 2 * SECOND, 2 * TAKEOVER_TIME);
        match random.weighted(&[50, 30, 20]) {
            0 => random.pick(&Loss::ALL).start(faults, time, random),
            1 => {
                let kind = *random.pick(&tiebreaker::Kind::ALL);
                faults.start_on_tiebreaker(kind, time, random.fork());
            }
            _ => {
                let kind = *random.pick(&[Kind::Pause, Kind::Pause, Kind::Kill, Kind::SlowDisk]);
                faults.start(kind, crate::faults::any_targets(random), time / 2, random.fork());
            }
        }
        os::sleep(random.bits() % (7 * SECOND)).await;
    }
    if random.chance(25) {
        world::with(|world| world.needs_operator = true);
        operator::run_killed(Command::Promote, 1 + random.below(2), random).await;
    }
    os::sleep(random.bits() % TAKEOVER_TIME).await;
}

/// Remote members restart with older disks as the primary site is lost. No operator steps in, and a
/// takeover must not rely on them.
async fn roll_back_remote_site(faults: &mut Faults, random: &mut Random) {
    let remote = members(scenario().remote_site());
    let one = 1 << random.pick(&each(remote).collect::<Vec<_>>());
    let targets = *random.pick(&[remote, remote & !one, one]);
    let copy = |id: MachineId| {
        let mut disk: Disk = os::with(|kernel| kernel.machines[id].disk.clone());
        disk.lose_power(random);
        (id, disk)
    };
    let copies: Vec<_> = each(targets).map(copy).collect();
    os::sleep(10 * SECOND).await;
    faults.start(Kind::PowerCut, members(scenario().primary_site()), UNTIL_END, random.fork());
    os::sleep(MILLISECOND + random.bits() % (3 * SECOND)).await;
    note(format_args!("{} get older disks", scenario().names(targets)));
    world::with(|world| (world.has_damage, world.needs_operator) = (true, true));
    for (id, disk) in copies {
        member::kill(id);
        os::with(|kernel| kernel.machines[id].disk = disk);
    }
    os::sleep(2 * TAKEOVER_TIME).await;
    world::count(EFFECTS[4]);
}

/// Checks that the other two sites serve, also after any of their members have restarted.
async fn lose_one_of_three(faults: &mut Faults, random: &mut Random) {
    let lost = scenario().site_of(random.below(scenario().centers));
    let others = members(!lost);
    lose(lost, faults, UNTIL_END, random);
    os::sleep(MILLISECOND).await;
    health::check_writes(others, Write::Default, "in two of three sites").await;
    let one = 1 << random.pick(&each(others).collect::<Vec<_>>());
    let restarted = *random.pick(&[others, one]);
    faults.start(*random.pick(&[Kind::PowerCut, Kind::Kill]), restarted, SECOND, random.fork());
    os::sleep(SECOND).await;
    health::check_writes(one, Write::Default, "after a restart in two of three sites").await;
    world::count(EFFECTS[5]);
}
