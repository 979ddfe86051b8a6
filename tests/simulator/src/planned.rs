//! `apply` and `switchover`: undisturbed, killed at any step, during faults, and with a site lost halfway.

use std::{cell::Cell, fmt, time::Duration};

use anyhow::Result;
use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use tripod::{
    centers::deploy::{
        apply::{MachineState, StepKind},
        coordinator::{self, Downtime},
        rendered,
    },
    config::CenterMember,
    deployment::{Coordinator, ProblemKind},
};
use tripod_proto::etcdserverpb as pb;
use tripod_test_support::random::Random;

use crate::{
    clients,
    director::{Faults, UNTIL_END, any_lasting},
    faults::{self, Kind},
    health::{self, Write},
    member,
    operator::{self, Command},
    os::{self, MILLISECOND, MachineId, Machines, SECOND, Time, log_uniform},
    scenario::each,
    world::{self, note, scenario, violation},
};

/// The figures that a batch of these seeds must have.
pub(crate) const EFFECTS: [&str; 7] = [
    "undisturbed switchovers",
    "undisturbed applies",
    "promotions during a switchover",
    "machines bootstrapped",
    "machines replaced",
    "applies beside a cut-off member",
    "switchovers that outlasted a fault",
];
/// The figure that counts how often a leader has begun to add a learner.
pub(crate) const ADDITIONS: &str = "additions begun";
/// The longest time without a successful write during an undisturbed command.
const PAUSE_MAX: Time = 3 * SECOND;
const COMMAND_TIME_MAX: Time = 150 * SECOND;

/// The text of a manifest.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Text(pub(crate) &'static str);

impl fmt::Debug for Text {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let lines = self.0.lines().filter(|it| it.contains("address") || it.contains("settings"));
        lines.map(str::trim).try_for_each(|line| f.write_str(line))
    }
}

/// What the simulator knows about the runs of `apply`.
struct Applies {
    /// The members of the last manifest that was applied completely.
    previous: Vec<CenterMember>,
    /// Whether the last plan had any step, and one with downtime.
    last_plan: (bool, bool),
    restarted: Machines,
}

static APPLIES: Mutex<Applies> =
    Mutex::new(Applies { previous: Vec::new(), last_plan: (false, false), restarted: 0 });

/// Leaves a healthy cluster with the scenario's members. Either site may be the primary one.
pub(crate) async fn run(random: &mut Random) {
    if random.chance(30) {
        each(scenario().all_members()).for_each(uninstall);
        converge(&scenario().text, false, random).await;
    }
    for _ in 0..=random.below(2) {
        operator::repair(random).await;
        world::with(|world| world.needs_operator = true);
        if scenario().centers > 1 && random.chance(65) {
            switch_over(random).await;
        } else {
            change_members(random).await;
        }
    }
    operator::repair(random).await;
    if scenario().centers > 1 {
        world::with(|world| world.needs_operator = true);
        interrupt_membership_changes(random).await;
        operator::repair(random).await;
    }
}

/// Interrupts the quorum just as a switchover changes the voters. If it then reports success, the voters
/// must be the promised ones, and stay so.
async fn interrupt_membership_changes(random: &mut Random) {
    let (site, mut faults) = (scenario().remote_site() & member::wanted(), Faults::default());
    let interrupt = async {
        let has_moved = || member::select(|member| member.is_leader) & site != 0;
        let (waits_for_leader, deadline) = (random.chance(70), os::now() + 10 * SECOND);
        while waits_for_leader && !has_moved() && os::now() < deadline {
            os::sleep(5 * MILLISECOND).await;
        }
        os::sleep(random.bits() % (600 * MILLISECOND)).await;
        let leaders = member::select(|member| member.is_leader);
        let targets = *random.pick(&[leaders, member::wanted() & !leaders]);
        let kind = *random.pick(&[Kind::Pause, Kind::Partition, Kind::Kill]);
        faults.start(kind, targets, log_uniform(random, SECOND / 2, 3 * SECOND), random.fork());
    };
    let command = Command::Switchover(scenario().sites()[1]);
    let run = operator::run(command, scenario().operator(), COMMAND_TIME_MAX, usize::MAX);
    let (has_succeeded, ()) = tokio::join!(run, interrupt);
    faults.end().await;
    os::sleep(5 * SECOND).await;
    let problems = operator::status().await.problems;
    if has_succeeded && problems.iter().any(|it| it.kind == ProblemKind::Layout) {
        violation("switchover", format_args!("it has reported success, but: {problems:?}"));
    }
    world::with(|world| world.count(EFFECTS[6], has_succeeded.into()));
}

pub(crate) async fn switch_over(random: &mut Random) {
    let ([old, new], mut faults) = (scenario().sites(), Faults::default());
    match random.weighted(&[25, 35, 40]) {
        0 => {
            run_undisturbed(Command::Switchover(new), EFFECTS[0]).await;
            let status = operator::status().await;
            if status.primary_site.as_deref() != Some(new) {
                violation("status", format_args!("{new} is not the primary site: {status:?}"));
            }
        }
        1 => {
            let (mut own, mut rival) = (random.fork(), random.fork());
            let revert = async {
                os::sleep(rival.bits() % (3 * SECOND)).await;
                if rival.chance(40) {
                    run_killed(Command::Switchover(old), 7, &mut rival).await;
                }
            };
            tokio::join!(
                run_killed(Command::Switchover(new), 7, &mut own),
                revert,
                disturb(&mut faults, random)
            );
        }
        _ => {
            run_killed(Command::Switchover(new), 5, random).await;
            lose_site(&mut faults, random).await;
        }
    }
    faults.end().await;
}

/// Loses either site, when only one member of the other has the latest writes.
async fn lose_site(faults: &mut Faults, random: &mut Random) {
    if random.chance(50) {
        scenario().reverse();
    }
    let survivors = scenario().remote_site() & scenario().all_members();
    let ahead = 1 << random.pick(&each(survivors).collect::<Vec<_>>());
    let lead = log_uniform(random, 200 * MILLISECOND, 5 * SECOND);
    if survivors != ahead && random.chance(70) {
        faults.start(Kind::PowerCut, survivors & !ahead, lead + SECOND, random.fork());
        os::sleep(lead).await;
        faults.start(Kind::Pause, ahead, 12 * SECOND, random.fork());
    }
    faults.start(
        *random.pick(&[Kind::Partition, Kind::PowerCut]),
        scenario().primary_site(),
        UNTIL_END,
        random.fork(),
    );
    let (machine, end) = (scenario().members + scenario().remote_center(), os::now() + 25 * SECOND);
    // It is refused while a member is missing, and if these members have a quorum.
    while os::now() < end {
        os::sleep(3 * SECOND).await;
        if operator::run(Command::Promote, machine, COMMAND_TIME_MAX, usize::MAX).await {
            world::count(EFFECTS[2]);
            break;
        }
    }
    operator::run(Command::StartWithoutRemote, machine, COMMAND_TIME_MAX, usize::MAX).await;
    health::check_writes(survivors, Write::Quorum, "after the loss of a site in a switchover")
        .await;
}

/// Applies a manifest with fewer members, other voters or another setting, may replace a machine, and
/// returns to the scenario's manifest.
async fn change_members(random: &mut Random) {
    let (hosts, mut text, mut kept) = (&scenario().hosts, scenario().text.clone(), 0);
    for center in 0..scenario().centers {
        let members = scenario().in_centers(|it| it == center) & scenario().all_members();
        let voter = *random.pick(&each(members).collect::<Vec<_>>());
        for id in each(members) {
            let entry =
                format!("      - {{ name: {}, address: {},", hosts[id].name, hosts[id].address);
            let old = format!(
                "{}\n",
                text.lines().find(|it| it.starts_with(&entry)).expect("it is listed")
            );
            let (is_kept, is_learner) =
                (id == voter || random.chance(60), id != voter && random.chance(25));
            let new = is_kept.then(|| format!("{entry} learner: {is_learner} }}\n"));
            text = text.replace(&old, &new.unwrap_or_default());
            kept |= Machines::from(is_kept) << id;
        }
    }
    let setting = "settings: { max-txn-ops: 200 }\n";
    if random.chance(25) && scenario().members >= 3 {
        check_waits_for_cut_off_member(&(scenario().text.clone() + setting), random).await;
        text += setting;
    } else if random.chance(40) {
        text += setting;
    }
    APPLIES.lock().restarted = 0;
    let is_undisturbed = converge(&text, true, random).await;
    let restarted = APPLIES.lock().restarted;
    if is_undisturbed && !text.ends_with(setting) && restarted != 0 {
        violation("waste", format_args!("apply has restarted {}", scenario().names(restarted)));
    }
    let old = *random.pick(&each(kept).collect::<Vec<_>>());
    let free =
        each(scenario().all_members() & !kept).find(|id| hosts[*id].center == hosts[old].center);
    let voters = count_voters(&text);
    if let Some(new) = free.filter(|_| voters >= 2) {
        let (is_lost, mut faults) = (voters >= 3 && random.chance(50), Faults::default());
        if is_lost {
            faults.start(Kind::PowerCut, 1 << old, UNTIL_END, random.fork());
            os::sleep(5 * SECOND).await;
        }
        let [from, to] = [old, new].map(|id| format!("{},", hosts[id].address));
        converge(&text.replace(&from, &to), !is_lost, random).await;
        faults.end().await;
        converge(&text, true, random).await;
        world::count(EFFECTS[4]);
    }
    converge(&scenario().text, true, random).await;
}

/// Returns the number of voters that the manifest `text` has with the current primary site.
fn count_voters(text: &str) -> usize {
    let manifest = tripod::deployment::Manifest::parse(text).expect("it is valid");
    let reversed = manifest.reversed().filter(|it| it.primary_site() == scenario().sites()[0]);
    reversed.unwrap_or(manifest).members().filter(|(_, member)| !member.learner).count()
}

async fn check_waits_for_cut_off_member(text: &str, random: &mut Random) {
    let followers: Vec<_> = each(member::select(|member| !member.is_leader)).collect();
    let (cut_off, mut faults) = (1 << random.pick(&followers), Faults::default());
    faults.start(Kind::Partition, cut_off, UNTIL_END, random.fork());
    os::sleep(3 * SECOND).await;
    APPLIES.lock().restarted = 0;
    let command = Command::Apply(Text(text.to_owned().leak()));
    let (has_handovers, mut behind) = (random.chance(50), 0);
    // `apply` may restart a member that has lagged for four seconds. Samples lose up to half a second of that.
    let find_lagging = async {
        let mut newest = Vec::new();
        loop {
            newest.push(each(member::wanted()).map(|id| member::with(id, |it| it.revision)).max());
            os::sleep(100 * MILLISECOND).await;
            let due = newest.iter().nth_back(34).copied().flatten();
            behind |= member::select(|it| Some(it.revision) < due) & !APPLIES.lock().restarted;
        }
    };
    tokio::select! {
        _ = operator::run(command, scenario().operator(), 12 * SECOND, usize::MAX) => {}
        () = keep_moving_leader(member::wanted() & !cut_off, random), if has_handovers => {}
        () = find_lagging => {}
    }
    let others = APPLIES.lock().restarted & !cut_off & !behind;
    if others != 0 {
        violation(
            "apply",
            format_args!("it has restarted {} while another is cut off", scenario().names(others)),
        );
    }
    faults.end().await;
    operator::repair(random).await;
    world::count(EFFECTS[5]);
}

/// Hands the leadership around among `members`, so that some reports show no leader. Never returns.
async fn keep_moving_leader(members: Machines, random: &mut Random) {
    let members: Vec<_> = each(members).collect();
    loop {
        os::sleep(log_uniform(random, 50 * MILLISECOND, SECOND)).await;
        let leader = each(member::select(|member| member.is_leader)).next();
        let target = member::with(*random.pick(&members), |member| member.serving);
        if let (Some(leader), Some(target)) = (leader, target) {
            let request = pb::MoveLeaderRequest { target_id: target.member_id };
            let client = clients::connect(leader, Duration::from_secs(1));
            // A learner is refused.
            let _ = client.maintenance().move_leader(request).await;
        }
    }
}

/// Applies `text` until that succeeds, and checks that nothing is left to do. Returns whether it ran
/// undisturbed.
async fn converge(text: &str, is_healthy: bool, random: &mut Random) -> bool {
    let (command, is_undisturbed) =
        (Command::Apply(Text(text.to_owned().leak())), is_healthy && random.chance(40));
    let run =
        async || operator::run(command, scenario().operator(), COMMAND_TIME_MAX, usize::MAX).await;
    if is_undisturbed {
        run_undisturbed(command, EFFECTS[1]).await;
    } else {
        let (mut faults, mut own) = (Faults::default(), random.fork());
        let attempts = async {
            for _ in 0..=own.below(3) {
                run_killed(command, 6, &mut own).await;
            }
        };
        let disturbance = async {
            // A draw from `random` would change the scenarios of the regression seeds.
            let mut own = Random::new(os::now()).fork();
            if own.chance(50) {
                interrupt_addition(text, &mut faults, &mut own).await;
            }
            disturb(&mut faults, random).await;
        };
        tokio::join!(attempts, disturbance);
        faults.end().await;
        os::sleep(5 * SECOND).await;
        // After a cold start, the primary site waits for its only remote member, if that is lost or new.
        let is_listed =
            |id: &MachineId| text.contains(&format!("{},", scenario().hosts[*id].address));
        let may_wait = each(scenario().remote_site()).filter(is_listed).count() == 1;
        // A plan that is made without a leader lacks the changes of the membership.
        let (mut failures, mut has_waited) = (0, false);
        while !run().await {
            let error = world::with(|world| world.last_error.take()).unwrap_or_default();
            if may_wait && !has_waited && error.contains("start --without-remote") {
                has_waited = true;
                let start = Command::StartWith(Text(text.to_owned().leak()));
                operator::run(start, scenario().operator(), COMMAND_TIME_MAX, usize::MAX).await;
                continue;
            }
            failures += 1;
            if failures == 2 {
                violation("apply", "it fails, although all faults have ended");
            }
        }
    }
    if !run().await || APPLIES.lock().last_plan.0 {
        violation("apply", "a second run has steps to take");
    }
    // As the command advises for a machine that it could not reach.
    let is_former = |id: &MachineId| !text.contains(&format!("{},", scenario().hosts[*id].address));
    for id in each(member::select(|it| it.installed.is_some())).filter(is_former) {
        if is_undisturbed {
            violation("apply", format_args!("{} is still installed", scenario().hosts[id].name));
        }
        uninstall(id);
    }
    is_undisturbed
}

/// Cuts the leader off together with the new members of `text`, just before it logs their addition.
async fn interrupt_addition(text: &str, faults: &mut Faults, random: &mut Random) {
    let is_listed = |id: &MachineId| text.contains(&format!("{},", scenario().hosts[*id].address));
    let new = each(member::select(|it| it.installed.is_none())).filter(is_listed);
    let (new, deadline) = (new.fold(0, |all: Machines, id| all | 1 << id), os::now() + 5 * SECOND);
    let additions = || world::with(|world| world.figures.get(ADDITIONS).copied());
    let before = additions();
    while additions() == before {
        if new == 0 || os::now() >= deadline {
            return;
        }
        os::sleep(5 * MILLISECOND).await;
    }
    // The leader waits half a second for a silent voter, and then trusts the earlier responses of the others.
    let leader = member::select(|it| it.is_leader);
    let others: Vec<_> = each(scenario().all_members() & !leader & !new).collect();
    if !others.is_empty() {
        faults.start(Kind::Pause, 1 << random.pick(&others), SECOND, random.fork());
    }
    os::sleep(300 * MILLISECOND).await;
    faults.start(Kind::Partition, leader | new, 4 * SECOND, random.fork());
}

pub(crate) async fn disturb(faults: &mut Faults, random: &mut Random) {
    for _ in 0..random.below(5) {
        os::sleep(log_uniform(random, 20 * MILLISECOND, 3 * SECOND)).await;
        let time = log_uniform(random, 100 * MILLISECOND, 8 * SECOND);
        faults.start(any_lasting(random), faults::any_targets(random), time, random.fork());
    }
}

/// Kills `command` at any time, or after up to `steps` steps.
async fn run_killed(command: Command, steps: usize, random: &mut Random) {
    let (limit, steps_max) = match random.chance(40) {
        true => (log_uniform(random, 50 * MILLISECOND, 4 * SECOND), usize::MAX),
        false => (15 * SECOND, 1 + random.below(steps)),
    };
    operator::run(command, scenario().operator(), limit, steps_max).await;
}

/// Checks that `command` succeeds, and that writes go on meanwhile.
async fn run_undisturbed(command: Command, figure: &'static str) {
    health::check_writes(member::wanted(), Write::Default, "before a planned change").await;
    APPLIES.lock().last_plan = (false, false);
    let (written_at, pause) = (Cell::new(os::now()), Cell::new(0));
    let record = || pause.set(pause.get().max(os::now() - written_at.replace(os::now())));
    let write = async |id| {
        let client = clients::connect(id, Duration::from_secs(1));
        loop {
            if client.put("probe", "").await.is_ok() {
                record();
            }
            os::sleep(200 * MILLISECOND).await;
        }
    };
    let has_succeeded = tokio::select! {
        has_succeeded = operator::run(command, scenario().operator(), COMMAND_TIME_MAX, usize::MAX) => has_succeeded,
        _ = join_all(each(member::wanted()).map(write)) => unreachable!(),
    };
    record();
    let pause = if APPLIES.lock().last_plan.1 { 0 } else { pause.get() };
    note(format_args!("writes have paused for {} ms", pause / MILLISECOND));
    if !has_succeeded || pause > PAUSE_MAX {
        violation("liveness", "a planned change has failed or stopped the writes, without a fault");
    }
    world::count(figure);
    world::with(|world| {
        world.count("undisturbed changes that paused writes for 1 s", (pause > SECOND).into())
    });
}

/// The command, in the operator's process.
pub(crate) async fn apply(coordinator: &Coordinator) -> Result<()> {
    let previous = APPLIES.lock().previous.clone();
    let plan = coordinator.plan_apply(&Ssh, &previous, Downtime::Accept).await?;
    note(format_args!(
        "plan: {:?}",
        plan.steps.iter().map(ToString::to_string).collect::<Vec<_>>()
    ));
    APPLIES.lock().last_plan =
        (!plan.steps.is_empty(), plan.steps.iter().any(|it| it.downtime.is_some()));
    coordinator.apply(&Ssh, &plan).await?;
    APPLIES.lock().previous = rendered::center_members(coordinator.manifest());
    Ok(())
}

fn uninstall(id: MachineId) {
    member::with(id, |it| (it.is_enabled, it.installed, it.error) = (false, None, None));
    operator::move_data_aside(id);
}

/// Takes the place of SSH and systemd.
struct Ssh;

async fn log_in(member: &CenterMember) -> Result<MachineId, String> {
    os::sleep(30 * MILLISECOND).await;
    let id =
        scenario().hosts.iter().position(|it| it.address.to_string() == member.client_url.host());
    id.filter(|id| os::with(|kernel| kernel.machines[*id].is_on))
        .ok_or_else(|| "it is off".to_owned())
}

impl coordinator::Machines for Ssh {
    fn inspect<'a>(
        &'a self,
        member: &'a CenterMember,
    ) -> BoxFuture<'a, Result<MachineState, String>> {
        Box::pin(async move {
            let id = log_in(member).await?;
            Ok(MachineState {
                config: member::with(id, |member| member.installed.clone()),
                has_data: os::with(|it| it.machines[id].disk.exists("/data/member/identity.json")),
                is_running: member::process(id).is_some(),
                status: member::with(id, |member| member.error.clone()).unwrap_or_default(),
                ..MachineState::default()
            })
        })
    }

    fn prepare<'a>(&'a self, _: &'a CenterMember) -> BoxFuture<'a, Result<bool, String>> {
        Box::pin(async { Ok(false) })
    }

    fn install<'a>(
        &'a self,
        member: &'a CenterMember,
        config: String,
        kind: StepKind,
    ) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async move {
            let id = log_in(member).await?;
            member::with(id, |it| {
                (it.installed, it.is_enabled, it.failed_at) = (Some(config), true, 0)
            });
            world::with(|world| world.count(EFFECTS[3], (kind == StepKind::Bootstrap).into()));
            if kind == StepKind::Reload {
                member::reload(id);
                return Ok(());
            }
            let (old, deadline) = (member::process(id), os::now() + 20 * SECOND);
            if let Some(stop) = old.and_then(|_| member::with(id, |member| member.stop.take())) {
                APPLIES.lock().restarted |= 1 << id;
                let _ = stop.send(());
            }
            while [None, old].contains(&member::process(id)) && os::now() < deadline {
                os::sleep(20 * MILLISECOND).await;
            }
            Ok(())
        })
    }

    fn uninstall<'a>(&'a self, member: &'a CenterMember) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async move { log_in(member).await.map(uninstall) })
    }
}
