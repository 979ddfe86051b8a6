//! Faults that leave the cluster serving, so that only `status` can draw attention to them.

use tripod::{
    centers::deploy::rendered::PEER_PORT,
    deployment::{Assessment, ProblemKind},
};
use tripod_test_support::random::Random;

use crate::{
    health::{self, DETECTION_TIME, Write},
    member, operator,
    os::{self, DiskFault, LinkFault, LinkFaultKind, MachineId, SECOND},
    scenario::each,
    world::{self, note, scenario, violation},
};

/// The ID of these faults. Those of the director start at 1.
const ID: usize = 0;
/// The figures that count the checks of each fault. The last one needs several centers.
pub(crate) const EFFECTS: [&str; 5] = [
    "blocked ports reported",
    "black holes reported",
    "long syncs reported",
    "idle hung disks reported",
    "outdated settings reported",
];

/// The figure that counts the checks of [`delete_directory`].
pub(crate) const DELETED: &str = "deleted directories reported";

/// Checks each fault in turn, in a healthy cluster of several members.
pub(crate) async fn check(random: &mut Random) {
    let count = EFFECTS.len() - usize::from(scenario().centers == 1);
    let mut members: Vec<_> = each(member::wanted()).collect();
    let id = members.remove(random.below(members.len()));
    let first = random.below(count);
    for fault in (first..count).chain(0..first) {
        check_fault(fault, id, &members, random).await;
        world::count(EFFECTS[fault]);
        operator::repair(random).await;
    }
}

/// Deletes the log of a running member, which can go on writing to its open files.
pub(crate) async fn delete_directory(random: &mut Random) {
    let members: Vec<_> = each(member::wanted()).collect();
    if members.iter().filter(|id| scenario().is_voter(**id)).count() < 3 {
        return;
    }
    let (id, dir) = (*random.pick(&members), *random.pick(&["/data", "/data/member/wal"]));
    let name = &scenario().hosts[id].name;
    note(format_args!("the clients stop, and {dir} of {name} is deleted"));
    world::with(|world| (world.is_quiet, world.has_damage) = (true, true));
    os::sleep(DETECTION_TIME).await;
    let process = member::process(id);
    os::with(|kernel| kernel.machines[id].disk.wipe(dir));
    os::sleep(DETECTION_TIME).await;
    // It stops by itself once it needs a new file.
    if member::process(id) == process {
        check_status(&format!("disk cannot be written: {name}"), random).await;
        world::count(DELETED);
    }
}

/// Injects the fault with this index in [`EFFECTS`], checks `status`, and removes the fault.
async fn check_fault(fault: usize, id: MachineId, others: &[MachineId], random: &mut Random) {
    let name = &scenario().hosts[id].name;
    match fault {
        0 => {
            let source = *random.pick(others);
            let link = break_peer_port(source, id, LinkFaultKind::Blocked(PEER_PORT));
            // The rule applies to new connections.
            member::kill(source);
            expect_problem(&link, random).await;
            os::with(|kernel| kernel.net.faults.clear());
        }
        1 => {
            let link =
                break_peer_port(*random.pick(others), id, LinkFaultKind::BlackHole(PEER_PORT));
            expect_problem(&link, random).await;
            os::with(|kernel| kernel.net.faults.clear());
        }
        2 => {
            note(format_args!("the syncs of {name} take longer than a status request may"));
            os::with(|kernel| kernel.disk_faults.insert((ID, id), DiskFault::Slow(3 * SECOND)));
            expect_problem(name, random).await;
            os::with(|kernel| kernel.disk_faults.clear());
        }
        3 => {
            note(format_args!("the clients stop, and the disk of {name} hangs"));
            world::with(|world| world.is_quiet = true);
            os::sleep(random.bits() % DETECTION_TIME).await;
            os::with(|kernel| kernel.disk_faults.insert((ID, id), DiskFault::Hung));
            os::sleep(DETECTION_TIME).await;
            check_status(&format!("disk cannot be written: {name}"), random).await;
            os::with(|kernel| kernel.disk_faults.clear());
            world::with(|world| world.is_quiet = false);
        }
        _ => {
            let key = *random.pick(&["default-durability", "election-timeout"]);
            note(format_args!("{name} restarts with an outdated {key}"));
            restart(id, Some(key));
            expect_problem(&format!("{name} has '{key}"), random).await;
            restart(id, None);
        }
    }
}

/// Returns how `status` names the link.
fn break_peer_port(source: MachineId, target: MachineId, kind: LinkFaultKind) -> String {
    let [from, to] = [source, target].map(|id| &scenario().hosts[id].name);
    let link = format!("from {from} to {to}");
    note(format_args!("the peer port has the fault {kind:?} {link}"));
    let (from, to) = (1 << source, 1 << target);
    let fault = LinkFault { from, to, kind, effect: "blocked port", free_at: 0 };
    os::with(|kernel| kernel.net.faults.insert((ID, 0), fault));
    link
}

fn restart(id: MachineId, outdated_setting: Option<&'static str>) {
    member::with(id, |member| member.outdated_setting = outdated_setting);
    member::kill(id);
}

/// Checks that writes continue, and that `status` says `text` in time.
async fn expect_problem(text: &str, random: &mut Random) {
    let end = os::now() + DETECTION_TIME;
    while os::now() < end {
        health::check_writes(member::wanted(), Write::Quorum, "despite a healthy quorum").await;
        os::sleep(SECOND).await;
    }
    check_status(text, random).await;
}

/// Checks that `status` says `text`, and blames neither a whole machine nor its network. The
/// cluster must also do without a member that it calls safe to restart.
async fn check_status(text: &str, random: &mut Random) {
    let Assessment { problems, upgrade, .. } = operator::status().await;
    if problems.iter().all(|problem| !problem.message.contains(text))
        || problems.iter().any(|it| matches!(it.kind, ProblemKind::Unreachable | ProblemKind::Link))
    {
        violation("status", format_args!("it misses the cause, \"{text}\": {problems:?}"));
    }
    // The leader comes last.
    let Some(last) = upgrade.safe_to_restart.last() else { return };
    let name = if random.chance(50) { last } else { random.pick(&upgrade.safe_to_restart) };
    let id = scenario().hosts.iter().position(|host| host.name == *name).expect("it is a member");
    note(format_args!("{name} stops, because `status` calls that safe"));
    member::with(id, |member| member.holds += 1);
    member::kill(id);
    let when = format!("without {name}, which `status` called safe to restart");
    health::check_writes(member::wanted() & !(1 << id), Write::Default, &when).await;
    member::with(id, |member| member.holds -= 1);
    world::count("safe restarts checked");
}
