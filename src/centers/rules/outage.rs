//! Decides whether the running members could carry on while one is stopped.
//!
//! It is not enough that they have caught up. So has an idle member with a hung disk, and the links
//! between followers are not in use.

use super::durability::majority;
use crate::centers::protocol::{MemberReport, RaftReport};

/// Returns the faults that would keep the `remaining` members from committing or from confirming `site`
/// writes, although there are enough of them. `leader` is the leader's view, and the members with the IDs
/// `slow` must not be depended on.
pub(crate) fn obstacle(
    leader: &RaftReport,
    remaining: &[&MemberReport],
    slow: &[u64],
) -> Option<String> {
    let has_majority = |ids: &[u64], members: &[&MemberReport]| {
        members.iter().filter(|it| ids.contains(&it.member_id)).count() >= majority(ids.len())
    };
    let voters = leader.members.iter().filter(|entry| !entry.is_learner);
    let voters: Vec<u64> = voters.map(|entry| entry.id).collect();
    let confirms = leader.promoted_site().is_none() && has_majority(&leader.ack_set, remaining);
    let (unfit, fit): (Vec<&MemberReport>, Vec<_>) =
        remaining.iter().partition(|it| it.disk_error.is_some() || slow.contains(&it.member_id));
    let staying = leader.leader.filter(|id| remaining.iter().any(|it| it.member_id == *id));
    let can_lead = |member: &&MemberReport| {
        let mut linked = fit.clone();
        linked.retain(|other| !link_fails(member, other) && !link_fails(other, member));
        staying.map_or(voters.contains(&member.member_id), |id| id == member.member_id)
            && has_majority(&voters, &linked)
            && (!confirms || has_majority(&leader.ack_set, &linked))
    };
    if !has_majority(&voters, remaining) || fit.iter().any(can_lead) {
        return None;
    }
    let members = unfit.iter().map(|it| format!("the disk or link of {}", it.name));
    let links = failed_links(&fit, &fit).map(|link| format!("the link {link}"));
    let faults: Vec<_> = members.chain(links).collect();
    Some(format!("writes would depend on a faulty part; first repair {}", faults.join(", ")))
}

/// Returns `from A to B` for each failing link from one of `sources` to one of `targets`.
pub(crate) fn failed_links<'a>(
    sources: &'a [&MemberReport],
    targets: &'a [&MemberReport],
) -> impl Iterator<Item = String> + 'a {
    sources.iter().flat_map(move |from| {
        let failed = targets.iter().filter(move |to| link_fails(from, to));
        failed.map(move |to| format!("from {} to {}", from.name, to.name))
    })
}

fn link_fails(from: &MemberReport, to: &MemberReport) -> bool {
    // A member without the recovery API reports no cluster, and answers no poll.
    let is_polled = from.cluster == to.cluster && !from.has_just_started && !to.has_just_started;
    let fails_probes = |raft: &RaftReport| {
        raft.unreachable_peers.contains(&to.name) || raft.unstable_links.contains(&to.member_id)
    };
    is_polled && from.peers.iter().any(|peer| peer.name == to.name && !peer.is_reachable)
        || from.raft.as_ref().is_some_and(fails_probes)
}
