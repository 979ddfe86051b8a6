//! The operator, who knows only what `status`, the members' errors and the runbooks say.

mod maintenance;

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use tokio::sync::watch;
use tripod::{
    Tls,
    centers::deploy::rendered::{self, CA_FILE, PEER_PORT},
    deployment::{
        Assessment, Cause, Coordinator, DataLoss, Health, HttpMembers, LostWrite, Members as _,
        Progress, Values,
    },
};
use tripod_proto::etcdserverpb as pb;
use tripod_test_support::{client::Client, random::Random};

pub(crate) use self::maintenance::{add_leader, maintain};
use self::maintenance::{change_membership, list};
use crate::{
    clients,
    director::is_minority,
    faults::{self, Kind},
    health, member,
    os::{self, MILLISECOND, MachineId, Machines, SECOND, Time, log_uniform},
    planned::{self, Text},
    safety,
    scenario::{certificate_files, each},
    world::{self, World, note, scenario, violation},
};

/// How long a cluster gets to recover by itself, before the operator acts on its advice.
const GRACE_PERIOD: Time = 15 * SECOND;
/// How long a repair may take once all faults have ended.
const REPAIR_TIME_MAX: Time = 100 * SECOND;
/// How long a command may run while faults last.
pub(crate) const COMMAND_TIME_MAX: Time = 40 * SECOND;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Command {
    /// If it asks for the operator's word, it is followed by one of the next two.
    Promote,
    /// With `--primary-is-down`.
    VouchedPromote,
    /// With `--accept-data-loss`, which excuses no lost `site` write.
    ForcePromote,
    GoAlone,
    Failback,
    StartWithoutRemote,
    /// The same, with a manifest that is being applied.
    StartWith(Text),
    Switchover(&'static str),
    /// With the text of the manifest.
    Apply(Text),
}

impl Command {
    fn from_advice(advice: &str) -> Option<Self> {
        let mut words = advice.strip_prefix("tripod center ")?.split(' ');
        match words.next()? {
            "promote" => {
                if words.next() == Some(scenario().sites()[0]) {
                    scenario().reverse();
                }
                let is_forced = advice.contains("add --accept-data-loss");
                Some(if is_forced { Self::ForcePromote } else { Self::Promote })
            }
            // The advice allows either site.
            "switchover" => {
                Some(Self::Switchover(scenario().sites()[Random::new(os::now()).fork().below(2)]))
            }
            "failback" => Some(Self::Failback),
            "start" => Some(Self::StartWithoutRemote),
            _ => None,
        }
    }
}

fn members() -> HttpMembers {
    if !scenario().manifest.tls {
        return HttpMembers::plaintext();
    }
    let (cert, key) = certificate_files("operator");
    HttpMembers::with_tls(Tls::from_files(cert, key).trust_file(CA_FILE)).expect("it is installed")
}

pub(crate) async fn status() -> Assessment {
    Coordinator::new(&scenario().manifest, members()).status().await
}

/// Counts the steps that it has completed in `steps`. It is killed after `steps_max`.
async fn execute(command: Command, steps: watch::Sender<usize>, steps_max: usize) -> Result<()> {
    let manifest = match command {
        Command::Apply(Text(text)) | Command::StartWith(Text(text)) => {
            &tripod::deployment::Manifest::parse(text)?
        }
        _ => &scenario().manifest,
    };
    let coordinator = Coordinator::new(manifest, members()).on_progress(move |step| {
        tracing::info!("{step}");
        if let Progress::Fenced { members, epoch } = step {
            let is_fenced = |id: &MachineId| members.contains(&scenario().hosts[*id].name);
            for id in each(scenario().all_members()).filter(is_fenced) {
                member::with(id, |member| member.promised_epoch = *epoch);
            }
        }
        steps.send_modify(|steps| {
            *steps +=
                usize::from(!matches!(step, Progress::Waiting { .. } | Progress::Blocked { .. }))
        });
        // Otherwise the requests of the next step leave before the kill.
        if *steps.borrow() >= steps_max && Random::new(os::now()).fork().chance(50) {
            std::thread::sleep(Duration::from_secs(1));
        }
    });
    if let Command::Switchover(site) = command {
        return Ok(coordinator.plan_switchover(site).await?.run().await?);
    }
    if let Command::Apply(_) = command {
        return planned::apply(&coordinator).await;
    }
    if matches!(command, Command::StartWithoutRemote | Command::StartWith(_)) {
        coordinator.start_without_remote().await?;
        return Ok(());
    }
    match command {
        Command::GoAlone => {
            world::with(|world| (world.is_alone, world.was_told_to_go_alone) = (true, true));
            return Ok(coordinator.go_alone().await?);
        }
        Command::Promote => return promote(&coordinator, DataLoss::Refuse).await,
        Command::VouchedPromote => return promote(&coordinator, DataLoss::PrimaryIsDown).await,
        Command::ForcePromote => return promote(&coordinator, DataLoss::Accept).await,
        _ => {}
    }
    // It may abandon an undecided promotion.
    each(scenario().all_members()).for_each(|id| member::with(id, |it| it.promised_epoch = 0));
    let faults_ended_before = world::with(|world| world.faults_ended);
    let plan = coordinator.plan_failback(&[]).await?;
    let keep = |write: LostWrite| {
        world::with(|world| {
            world.record.reported_lost.insert((write.key, write.revision.get()), write.is_uncertain)
        });
        Ok(())
    };
    for reason in plan.lost_writes(Values::Omit, keep).await?.incomplete {
        note(format_args!("the divergence report is incomplete: {reason}"));
        world::count("incomplete divergence reports");
        world::with(|World { record, faults_started, has_damage, .. }| {
            // The report's own word does not excuse a missing write.
            record.is_report_incomplete |= if reason.contains("compacted") {
                record.may_lack_history
            } else if reason.starts_with("failed to read") {
                *faults_started > faults_ended_before
            } else {
                *has_damage && !reason.contains("users or roles")
            };
        });
    }
    plan.run().await?;
    world::count("failback");
    Ok(())
}

async fn promote(coordinator: &Coordinator, loss: DataLoss) -> Result<()> {
    let promotion = async {
        let plan = coordinator.plan_promotion(scenario().sites()[1], loss).await?;
        if loss != DataLoss::Refuse {
            safety::excuse_promotion();
        }
        plan.run().await
    };
    promotion.await.inspect_err(|error| {
        if let Cause::Unproven(doubt) = error.reason() {
            world::with(|world| world.doubt = Some(doubt.clone()));
        }
    })?;
    os::with(|kernel| kernel.record_effect(Kind::SiteLoss.effect()));
    Ok(())
}

/// Runs `command` in a process of its own, and kills it after `limit` or after `steps_max` steps.
/// Returns whether it succeeded.
pub(crate) async fn run(
    command: Command,
    machine: MachineId,
    limit: Time,
    steps_max: usize,
) -> bool {
    let has_succeeded = run_once(command, machine, limit, steps_max).await;
    let doubt = world::with(|world| world.doubt.take());
    let Some(doubt) = doubt.filter(|_| command == Command::Promote) else { return has_succeeded };
    if !doubt.can_be_vouched_for() || world::with(|world| world.is_alone) {
        world::count("promotions that accepted a loss");
        return run_once(Command::ForcePromote, machine, limit, steps_max).await;
    }
    note("the operator makes sure that the primary site is down");
    world::count("promotions that were vouched for");
    let primary = scenario().primary_site() & scenario().all_members();
    for id in each(primary) {
        member::with(id, |member| member.holds += 1);
        member::kill(id);
    }
    let has_succeeded = run_once(Command::VouchedPromote, machine, limit, steps_max).await;
    for id in each(primary) {
        // A power cut that has ended meanwhile has left the machine off.
        let is_free = member::with(id, |member| {
            member.holds -= 1;
            member.holds == 0
        });
        os::with(|kernel| kernel.machines[id].is_on |= is_free);
    }
    has_succeeded
}

async fn run_once(command: Command, machine: MachineId, limit: Time, steps_max: usize) -> bool {
    note(format_args!("{command:?} starts on {}", scenario().hosts[machine].name));
    let (done, succeeded) = tokio::sync::oneshot::channel();
    let (step, mut steps) = watch::channel(0);
    let process = os::spawn(machine, async move || {
        let result = execute(command, step, steps_max).await;
        note(format_args!("{command:?}: {:?}", result.as_ref().map_err(ToString::to_string)));
        world::with(|world| world.last_error = result.as_ref().err().map(ToString::to_string));
        let _ = done.send(result.is_ok());
    });
    tokio::select! {
        biased;
        result = succeeded => return result.unwrap_or(false),
        Ok(_) = steps.wait_for(|steps| *steps >= steps_max) => {}
        () = os::sleep(limit) => {}
    }
    os::with(|kernel| kernel.kill(process));
    note(format_args!("{command:?} is killed"));
    world::count("killed command");
    false
}

/// Runs `command` up to `attempts` times, and kills it at any step. The remote site may restart
/// after each.
pub(crate) async fn run_killed(command: Command, attempts: usize, random: &mut Random) {
    for _ in 0..attempts {
        // From the remote site, a partitioned primary site looks lost.
        let is_remote = command == Command::Promote && random.chance(70);
        let machine = if is_remote {
            scenario().members + scenario().remote_center()
        } else {
            scenario().operator()
        };
        let (limit, steps_max) = match random.weighted(&[45, 15, 40]) {
            0 => (COMMAND_TIME_MAX, usize::MAX),
            1 => (log_uniform(random, SECOND / 2, 8 * SECOND), usize::MAX),
            _ if command == Command::Promote => (COMMAND_TIME_MAX, 1 + random.below(4)),
            _ => (COMMAND_TIME_MAX, 1 + random.below(12)),
        };
        if run(command, machine, limit, steps_max).await {
            if random.chance(80) {
                return;
            }
        } else if random.chance(50) {
            note("the remote site restarts");
            let running = each(scenario().remote_site() & scenario().all_members());
            let running = running.filter(|id| member::process(*id).is_some());
            for id in running.collect::<Vec<_>>() {
                os::with(|kernel| {
                    kernel.cut_power(1 << id);
                    kernel.machines[id].is_on = true;
                });
            }
            os::sleep(SECOND).await;
            check_promises().await;
        }
    }
}

/// Checks that no member has forgotten a fence.
async fn check_promises() {
    for (id, member) in rendered::center_members(&scenario().manifest).iter().enumerate() {
        let promised = || member::with(id, |member| member.promised_epoch);
        let epoch = promised();
        if epoch > 0
            && let Ok(report) = members().report(member, Duration::from_millis(500)).await
            && report.fenced_epoch < epoch.min(promised())
            && !world::with(|world| world.has_damage)
        {
            violation(
                "fencing",
                format_args!("{} forgot its promise of epoch {epoch}", member.name),
            );
        }
    }
}

/// Promotes the remote site, a majority of which is healthy. The primary site must be down or cut
/// off.
pub(crate) async fn promote_or_fail() {
    let machine = scenario().members + scenario().remote_center();
    for _ in 0..3 {
        os::sleep(2 * SECOND).await;
        if run(Command::Promote, machine, REPAIR_TIME_MAX, usize::MAX).await {
            return world::count("promotions with a faulty member");
        }
    }
    violation("liveness", "promote fails, although a majority of the remote site is healthy");
}

/// The IDs of members that do not start, and are to be removed and added again.
static REPLACED: parking_lot::Mutex<Vec<u64>> = parking_lot::Mutex::new(Vec::new());

pub(crate) fn move_data_aside(id: MachineId) {
    member::kill(id);
    member::with(id, |member| (member.serving, member.is_leader) = (None, false));
    os::with(|kernel| kernel.machines[id].disk.wipe("/data"));
}

/// The ways in which an error tells the operator to replace its member.
const REPLACEMENT_ADVICE: [&str; 5] = [
    "add it again",
    "add it as a new member",
    "add it with 'member add",
    "replace this member",
    "restore this member from a peer",
];

/// Replaces each member that does not start, if `problem` names it and its error says so. Only lost
/// data or a removal may cause that.
async fn replace_failed_members(
    problem: &str,
    advice: &str,
    (started, acted): (Time, Time),
    random: &mut Random,
) -> Result<()> {
    // A process from before the repair may take seconds to end after an earlier fault.
    let keeps_failing = |it: &member::Member| {
        !it.is_enabled || it.failed_at > acted + SECOND && it.failed_start_at >= started
    };
    for id in each(member::select(|it| it.is_wanted && it.error.is_some() && keeps_failing(it))) {
        let (name, error) = (&scenario().hosts[id].name, member::with(id, |it| it.error.clone()));
        let may_fail =
            world::with(|it| it.has_damage && !(it.repairs_itself && scenario().is_managed));
        if member::with(id, |member| member.is_enabled) && !may_fail {
            violation(
                "recovery",
                format_args!("{name} does not start: {}", error.unwrap_or_default()),
            );
        }
        // The service of a removed member does not fail, so checking it is not enough.
        let is_removed = !member::with(id, |member| member.is_enabled);
        if is_removed && advice.starts_with("systemctl status") && !advice.contains("aside") {
            continue;
        }
        let is_advised =
            error.is_some_and(|it| REPLACEMENT_ADVICE.iter().any(|how| it.contains(how)));
        let may_help = !world::with(|world| world.repairs_itself);
        if scenario().is_managed && !(problem.contains(name) && is_advised && may_help) {
            continue;
        }
        note(format_args!("replacing {name}"));
        if scenario().is_managed {
            world::count("members replaced as advised");
            move_data_aside(id);
            member::with(id, |member| (member.is_enabled, member.error) = (true, None));
        } else {
            let listed = list(&working_client(random)).await?;
            REPLACED.lock().extend(listed.iter().filter(|(at, _)| *at == id).map(|(_, it)| it.id));
            member::with(id, |member| member.joins = None);
        }
    }
    Ok(())
}

/// Returns whether so many voters have stopped with a diverged history, or refuse to start without
/// their data, that it takes a restore.
fn is_stopped_by_conflict() -> bool {
    // The second history may show only after the member that caused it has set its data aside.
    let has_lost_quorum = world::with(|world| world.has_discarded_data && world.record.is_forked);
    // An empty member of a manifest waits to join instead.
    let refuses = |it: &member::Member| match &it.error {
        Some(error) if REPLACEMENT_ADVICE.iter().any(|how| error.contains(how)) => true,
        // An older error is that of an earlier process.
        Some(_) if os::now() - it.failed_at < GRACE_PERIOD => false,
        _ => scenario().is_managed && it.serving.is_none(),
    };
    !is_minority(member::select(|it| it.has_diverged || has_lost_quorum && refuses(it)))
}

/// Returns once the cluster is healthy. All faults must have ended.
pub(crate) async fn repair(random: &mut Random) {
    let (started, mut acted, mut last) = (os::now(), os::now(), String::new());
    let before = health::traffic();
    loop {
        let (problem, advice) = match diagnose(random).await {
            Ok(None) => {
                health::check_waste(&before, 0);
                health::check_connections(&before);
                return world::with(|it| {
                    (it.needs_operator, it.repairs_itself, it.is_alone) = (false, false, false);
                });
            }
            Ok(Some((problem, advice))) => (problem, advice),
            Err(error) => (format!("{error:#}"), String::new()),
        };
        if last != problem {
            note(format_args!("status: {problem} {advice}"));
        }
        if os::now() - started > REPAIR_TIME_MAX {
            violation("repair", format_args!("the cluster is not healthy: {problem} {advice}"));
        }
        last = problem;
        os::sleep(500 * MILLISECOND).await;
        let may_act = world::with(|world| world.needs_operator);
        let is_ignored = |it: &_| *it == Command::Failback && world::with(|it| it.repairs_itself);
        let command = Command::from_advice(&advice).filter(|it| !is_ignored(it));
        if os::now() - acted
            < if command.is_some() && may_act { GRACE_PERIOD / 5 } else { GRACE_PERIOD }
        {
            continue;
        }
        if is_stopped_by_conflict() {
            crate::blame::check_lost_disks().await;
            world::count("runs ended by a reported conflict");
            safety::check(None);
            world::pass();
        }
        let _ = replace_failed_members(&last, &advice, (started, acted), random).await;
        if let Some(command) = command {
            // A remote site that has never served looks like a promoted one that has lost its disks.
            let is_undecidable = command == Command::StartWithoutRemote
                && member::select(|it| it.revision > 0) & scenario().remote_site() == 0;
            if !may_act && !is_undecidable {
                violation(
                    "recovery",
                    format_args!("the cluster asks for an operator: {last} {advice}"),
                );
            }
            run(command, scenario().operator(), REPAIR_TIME_MAX / 2, usize::MAX).await;
        }
        acted = os::now();
    }
}

/// The last step of the runbook for a diverged member.
async fn disarm_corrupt_alarms() -> Result<()> {
    let leader = each(member::select(|it| it.is_leader)).next().context("no leader")?;
    let mut maintenance = clients::connect(leader, Duration::from_secs(2)).maintenance();
    let alarms = maintenance.alarm(pb::AlarmRequest::default()).await?.into_inner().alarms;
    for pb::AlarmMember { member_id, alarm } in alarms {
        if alarm == pb::AlarmType::Corrupt as i32 {
            let action = pb::alarm_request::AlarmAction::Deactivate.into();
            maintenance.alarm(pb::AlarmRequest { action, member_id, alarm }).await?;
        }
    }
    Ok(())
}

/// Connects to a member that works, if there is one. One that keeps failing only lets requests time out.
fn working_client(random: &mut Random) -> Client {
    let working = member::select(|it| it.is_enabled && it.error.is_none());
    let members = if working == 0 { member::select(|it| it.is_enabled) } else { working };
    clients::connect(*random.pick(&each(members).collect::<Vec<_>>()), Duration::from_secs(10))
}

/// Returns the cluster's problems and the advised command, unless it is healthy.
async fn diagnose(random: &mut Random) -> Result<Option<(String, String)>> {
    let is_replaced =
        member::select(|it| it.is_wanted && (it.error.is_some() || it.serving.is_none())) == 0;
    if is_replaced && world::with(|world| world.has_amnesia) {
        let _ = disarm_corrupt_alarms().await;
    }
    if scenario().is_managed {
        let Assessment { health, problems, next, epoch, primary_site, .. } = status().await;
        if primary_site.is_some_and(|site| site != scenario().sites()[0]) {
            scenario().reverse();
        }
        if health == Health::Healthy {
            safety::check_epoch(epoch.unwrap_or(0));
        }
        let problems: Vec<_> = problems.into_iter().map(|problem| problem.message).collect();
        let advice = next.map(|it| format!("{} # {}", it.command, it.reason)).unwrap_or_default();
        return Ok((health != Health::Healthy).then(|| (problems.join(" "), advice)));
    }
    ensure!(change_membership(&working_client(random)).await?, "the membership changes");
    for id in each(member::wanted()) {
        let read = clients::connect(id, Duration::from_secs(2)).revision().await;
        read.with_context(|| format!("{} does not serve", scenario().hosts[id].name))?;
    }
    // The last replacement may have started since the attempt above.
    if world::with(|world| world.has_amnesia) {
        disarm_corrupt_alarms().await?;
    }
    Ok(None)
}
