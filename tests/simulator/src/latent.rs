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
/// The figure that counts the checks.
pub(crate) const EFFECT: &str = "latent faults reported";

/// Injects one fault into a healthy cluster of several members, checks `status`, and removes it.
pub(crate) async fn check(random: &mut Random) {
    let mut members: Vec<_> = each(member::wanted()).collect();
    let id = members.remove(random.below(members.len()));
    let name = &scenario().hosts[id].name;
    match random.below(if scenario().centers > 1 { 3 } else { 2 }) {
        0 => {
            let source = *random.pick(&members);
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
    world::count(EFFECT);
}
