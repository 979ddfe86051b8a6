//! Faults that leave the cluster serving, so that only `status` can draw attention to them.

use tripod::{centers::planning::deploy::PEER_PORT, deployment::ProblemKind};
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
pub(crate) const EFFECTS: [&str; 3] =
    ["blocked ports reported", "long syncs reported", "outdated settings reported"];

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

/// Injects the fault with this index in [`EFFECTS`], checks `status`, and removes the fault.
async fn check_fault(fault: usize, id: MachineId, others: &[MachineId], random: &mut Random) {
    let name = &scenario().hosts[id].name;
    match fault {
        0 => {
            let source = *random.pick(others);
            let link = format!("from {} to {name}", scenario().hosts[source].name);
            note(format_args!("a firewall blocks the peer port {link}"));
            let (from, to, kind) = (1 << source, 1 << id, LinkFaultKind::Blocked(PEER_PORT));
            let fault = LinkFault { from, to, kind, effect: "blocked port", free_at: 0 };
            os::with(|kernel| kernel.net.faults.insert((ID, 0), fault));
            // The rule applies to new connections.
            member::kill(source);
            expect_problem(&link).await;
            os::with(|kernel| kernel.net.faults.clear());
        }
        1 => {
            note(format_args!("the syncs of {name} take longer than a status request may"));
            os::with(|kernel| kernel.disk_faults.insert((ID, id), DiskFault::Slow(3 * SECOND)));
            expect_problem(name).await;
            os::with(|kernel| kernel.disk_faults.clear());
        }
        _ => {
            note(format_args!("{name} restarts with an outdated configuration"));
            restart(id, true);
            expect_problem(&format!("{name} has 'default-durability")).await;
            restart(id, false);
        }
    }
}

fn restart(id: MachineId, is_outdated: bool) {
    member::with(id, |member| member.is_outdated = is_outdated);
    member::kill(id);
}

/// Checks that `status` says `text` in time, and blames neither a whole machine nor its network.
async fn expect_problem(text: &str) {
    let end = os::now() + DETECTION_TIME;
    while os::now() < end {
        health::check_writes(member::wanted(), Write::Quorum, "despite a healthy quorum").await;
        os::sleep(SECOND).await;
    }
    let problems = operator::status().await.problems;
    if problems.iter().all(|problem| !problem.message.contains(text))
        || problems.iter().any(|it| matches!(it.kind, ProblemKind::Unreachable | ProblemKind::Link))
    {
        violation("status", format_args!("it misses the cause, \"{text}\": {problems:?}"));
    }
}
