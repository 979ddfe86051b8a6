//! Promotions and failbacks that stop at any step, with power cuts between them.
//!
//! Storms reach these states too, but rarely combine more than two of the interruptions.

use tripod_test_support::random::Random;

use crate::{
    director::{Faults, UNTIL_END},
    faults::{self, Kind},
    operator::{self, COMMAND_TIME_MAX, Command},
    os::{self, MILLISECOND, MachineId, SECOND, log_uniform},
    world::{self, scenario},
};

/// The figures that a batch of these seeds must have.
pub(crate) const EFFECTS: [&str; 2] = ["promotions interrupted", "failbacks interrupted"];

/// Leaves a cluster that the advice of `status` must repair. It needs a remote site.
pub(crate) async fn run(random: &mut Random) {
    for round in 0..=random.below(3) {
        // Otherwise the site is lost again before the last loss has been repaired.
        if round == 0 || random.chance(60) {
            operator::repair(random).await;
        }
        world::with(|world| world.needs_operator = true);
        let mut loss = Faults::default();
        let kind = *random.pick(&[Kind::Partition, Kind::PowerCut]);
        loss.start(kind, scenario().primary_site(), UNTIL_END, random.fork());
        os::sleep(2 * SECOND).await;
        let remote = scenario().members + scenario().remote_center();
        interrupt(Command::Promote, remote, EFFECTS[0], random).await;
        loss.end().await;
        os::sleep(log_uniform(random, 500 * MILLISECOND, 6 * SECOND)).await;
        for _ in 0..random.below(3) {
            interrupt(Command::Failback, scenario().operator(), EFFECTS[1], random).await;
        }
    }
}

/// Kills `command` after one of its first steps, and may cut the power of some members at once.
async fn interrupt(
    command: Command,
    machine: MachineId,
    figure: &'static str,
    random: &mut Random,
) {
    let steps_max = 1 + random.weighted(&[35, 25, 15, 10, 5, 5, 5]);
    let kills = || world::with(|world| world.figures.get("killed command").copied());
    let before = kills();
    operator::run(command, machine, COMMAND_TIME_MAX, steps_max).await;
    // A command that refuses has not been interrupted.
    if kills() > before {
        world::count(figure);
    }
    let (all, remote) = (scenario().all_members(), scenario().remote_site());
    let others = faults::any_targets(random);
    let targets = *random.pick(&[0, all, all & remote, all & !remote, others]);
    if targets != 0 {
        let mut cut = Faults::default();
        cut.start(Kind::PowerCut, targets, UNTIL_END, random.fork());
        os::sleep(log_uniform(random, 100 * MILLISECOND, 3 * SECOND)).await;
        cut.end().await;
    }
}
