//! Checks that `status` blames the members and links that are at fault, and no others.

use tripod::deployment::{Assessment, Problem, ProblemKind};

use crate::{
    director::is_minority,
    faults::Kind,
    member, operator,
    os::{self, LinkFault, LinkFaultKind, MachineId, Machines, SECOND},
    scenario::{CENTERS, each},
    world::{self, scenario, violation},
};

/// What has been wrong since well before `status` ran.
pub(crate) struct Truth<'a> {
    pub(crate) faulty: Machines,
    /// The kinds of fault that all of them have.
    pub(crate) faults: &'a [Kind],
    /// The members that led when the faults began.
    pub(crate) first_leaders: Machines,
}

/// Returns the members that `text` names, in its order.
fn named(text: &str) -> impl Iterator<Item = MachineId> {
    let find =
        |word: &str| each(scenario().all_members()).find(|id| scenario().hosts[*id].name == word);
    text.split(|it: char| !it.is_alphanumeric()).filter_map(find)
}

fn set(members: impl Iterator<Item = MachineId>) -> Machines {
    members.fold(0, |set, id| set | 1 << id)
}

/// Returns the members at the two ends of the link that a problem blames.
fn ends(problem: &Problem) -> [Machines; 2] {
    let words = problem.message.split([' ', '.']);
    let centers = words.filter_map(|word| CENTERS.iter().position(|[name, ..]| *name == word));
    let centers: Vec<_> = centers.collect();
    [centers.first(), centers.last()]
        .map(|end| scenario().in_centers(|it| Some(&it) == end) & member::wanted())
}

fn crosses(fault: &LinkFault, [a, b]: [Machines; 2]) -> bool {
    [(a, b), (b, a)].iter().any(|(from, to)| fault.from & from != 0 && fault.to & to != 0)
}

pub(crate) fn check(status: &Assessment, Truth { faulty, faults, first_leaders }: &Truth<'_>) {
    let fail = |what: String| violation("status", format_args!("{what}: {:?}", status.problems));
    let links: Vec<LinkFault> = os::with(|kernel| kernel.net.faults.values().cloned().collect());
    let is_poor = |ends| links.iter().any(|fault| crosses(fault, ends));
    let leaders = first_leaders | member::select(|member| member.is_leader);
    // A member may be healthy itself, and still wait for a leader behind a poor link.
    let waiting = faulty | set(each(member::wanted()).filter(|id| is_poor([leaders, 1 << id])));
    let if_any = |kind| if faults.contains(&kind) { *faulty } else { 0 };
    for problem in &status.problems {
        let guilty = match problem.kind {
            ProblemKind::SlowDisk => if_any(Kind::SlowDisk),
            ProblemKind::DiskSpace => if_any(Kind::FullDisk),
            ProblemKind::DiskFailure => {
                if_any(Kind::FullDisk) | if_any(Kind::HungDisk) | if_any(Kind::DiskErrors)
            }
            ProblemKind::PeerLink if *faults == [Kind::HungDisk] => 0,
            ProblemKind::SlowLink if links.is_empty() => 0,
            ProblemKind::SlowLink | ProblemKind::Unreachable => *faulty,
            ProblemKind::Link if !is_poor(ends(problem)) => {
                fail("it blames a good link".to_owned())
            }
            ProblemKind::PeerLink => {
                for mut members in problem.message.split("from").skip(1).map(named) {
                    let source = members.next().map_or(0, |id| 1 << id);
                    if members.any(|target| (source | 1 << target) & faulty == 0) {
                        fail("it blames a link between healthy members".to_owned());
                    }
                }
                continue;
            }
            ProblemKind::Link => continue,
            ProblemKind::Stalled if leaders & faulty == 0 => {
                fail("it denies that writes commit".to_owned())
            }
            _ => waiting,
        };
        if let wrong @ 1.. = set(named(&problem.message)) & !guilty {
            fail(format!("it blames {} wrongly", scenario().names(wrong)));
        }
    }
    for alarm in &status.alarms {
        let is_true = match alarm.as_str() {
            "REMOTE" | "ALONE" => waiting & scenario().remote_site() != 0,
            "TIEBREAKER" => scenario().tiebreaker().is_some_and(|it| is_poor([leaders, 1 << it])),
            "CORRUPT" => world::with(|world| world.has_amnesia),
            _ => false,
        };
        if !is_true {
            fail(format!("the alarm {alarm} has no cause"));
        }
    }
    let members = [member::wanted(); 2];
    for cut in links.iter().filter(|it| it.kind == LinkFaultKind::Down && crosses(it, members)) {
        let shows = |problem: &Problem| match problem.kind {
            ProblemKind::Link => crosses(cut, ends(problem)),
            _ => set(named(&problem.message)) & faulty != 0,
        };
        if !status.problems.iter().any(shows) {
            fail(format!("it misses the partition of {}", scenario().names(*faulty)));
        }
        world::count("partitions reported");
    }
}

/// Checks that `status` gives the cause if half of the voters are refused for their empty disks.
pub(crate) async fn check_lost_disks() {
    let refused = member::select(|it| it.refused_at.is_some_and(|at| os::now() - at < 11 * SECOND));
    if is_minority(refused) {
        return;
    }
    let Assessment { problems, next, .. } = operator::status().await;
    if problems.iter().all(|problem| problem.kind != ProblemKind::LostData)
        || next.is_none_or(|next| next.reason.starts_with("Repair the network"))
    {
        violation(
            "status",
            format_args!("it misses that the quorum's disks are empty: {problems:?}"),
        );
    }
    world::count("wiped majorities reported");
}
