//! What the reports show about each rule of the [table](super::table).
//!
//! A function returns the members or other details that a finding names, or nothing if all is well.

use std::collections::BTreeMap;

use tripod_storage::command::AlarmKind;

use super::{
    MemberState, SyncState, TiebreakerState,
    links::{self, LinkState},
    sites,
    view::View,
};
use crate::centers::protocol::{MemberReport, RaftReport, USAGE_PERCENT_MAX};

/// Four log segments. A member writes to preallocated files, so it runs on for a while on a full disk.
const FREE_DISK_BYTES_MIN: u64 = 256 << 20;

/// Returns each reachable member for which `cause` returns one, as `NAME (CAUSE)`.
pub(super) fn with_cause(
    view: &View<'_>,
    cause: fn(&MemberReport) -> Option<&String>,
) -> Vec<String> {
    view.reachable()
        .filter_map(|(member, report)| Some(format!("{} ({})", member.name, cause(report)?)))
        .collect()
}

/// Returns the evidence for a finding that names nothing.
pub(super) fn when(is_found: bool) -> Vec<String> {
    is_found.then(String::new).into_iter().collect()
}

pub(super) fn in_state(view: &View<'_>, state: MemberState) -> Vec<String> {
    view.names(state).into_iter().map(str::to_owned).collect()
}

pub(super) fn leaderless(view: &View<'_>) -> Vec<String> {
    view.leader.iter().flat_map(|_| in_state(view, MemberState::Leaderless)).collect()
}

pub(super) fn lost_site(view: &View<'_>) -> Vec<String> {
    let is_lost = view.leader.is_none() && view.is_primary_site_lost();
    is_lost.then(|| view.observations.primary_site.clone()).into_iter().collect()
}

/// Returns the Raft state of the current cluster, if it has a leader.
fn led<'a>(view: &View<'a>) -> Option<&'a RaftReport> {
    view.raft().filter(|_| view.leader.is_some())
}

pub(super) fn lagging(view: &View<'_>) -> Vec<String> {
    view.replicas(led(view).map_or(&[], |raft| &raft.lagging))
}

/// A member can vote for a leader, and answer its heartbeats, with a history that conflicts with it.
/// Only a hash or an applied entry of that leader rules this out.
pub(super) fn unconfirmed_history(view: &View<'_>) -> Vec<String> {
    let leader_term = view.raft().map_or(0, |raft| raft.term);
    let unconfirmed = view.reports().filter(|report| {
        let term = report.raft.as_ref().and_then(|raft| raft.applied_term);
        term.is_some_and(|term| term < leader_term)
            && !view.observations.hashes.contains_key(&report.member_id)
    });
    view.replicas(&unconfirmed.map(|report| report.member_id).collect::<Vec<_>>())
}

/// The ack set grows by one member at a time. Until it is complete, losing one remote member may stop
/// `site` writes and prevent a promotion.
pub(super) fn incomplete_ack_set(view: &View<'_>) -> Vec<String> {
    // Without the recovery API, a member reports neither its cluster nor the ack set.
    let is_known = view.reports().all(|report| !report.cluster.is_empty());
    let ack_set = view.raft().map(|raft| &raft.ack_set).filter(|ids| is_known || !ids.is_empty());
    let Some(ack_set) = ack_set.filter(|_| !view.observations.durability.is_spread) else {
        return Vec::new();
    };
    let confirming = view.replicas(ack_set);
    let names = view.at_remote_site().map(|member| member.name.clone());
    names.filter(|name| !confirming.contains(name)).collect()
}

/// Returns the members that cannot use the tiebreaker, grouped by the cause.
pub(super) fn without_tiebreaker(view: &View<'_>) -> Vec<String> {
    let mut causes: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for report in view.own_reports() {
        if let Some(error) = report.tiebreaker.as_ref().and_then(|it| it.error.as_deref()) {
            causes.entry(error).or_default().push(&report.name);
        }
    }
    causes.into_iter().map(|(cause, names)| format!("{} ({cause})", names.join(", "))).collect()
}

pub(super) fn unattested(view: &View<'_>) -> Vec<String> {
    when(sites::tiebreaker(view).is_some_and(|state| state != TiebreakerState::InSync))
}

/// Returns the members that accept writes which the current cluster will never have.
pub(super) fn diverging(view: &View<'_>) -> Vec<String> {
    let diverging = view.reachable().filter(|(member, report)| {
        let is_rival = match member.state {
            MemberState::StaleEpoch => !report.refuses_writes,
            MemberState::Foreign => view.leader.is_some() && !view.is_from_other_manifest(report),
            _ => false,
        };
        is_rival && report.leader().is_some()
    });
    diverging.map(|(member, _)| member.name.clone()).collect()
}

/// Returns the percentage of the quota that is in use, if that is nearly all.
pub(super) fn filled_quota(view: &View<'_>) -> Vec<String> {
    let percent =
        view.raft().and_then(|it| it.store_bytes?.saturating_mul(100).checked_div(it.quota_bytes));
    percent.filter(|percent| *percent >= USAGE_PERCENT_MAX).iter().map(u64::to_string).collect()
}

/// Returns the members whose hash no majority shares, or whose revision at the leader's index differs
/// from the leader's, so that their hash cannot be compared.
pub(super) fn diverged(view: &View<'_>) -> Vec<String> {
    let hashes = &view.observations.hashes;
    let is_rare = |hash: &u32| 2 * hashes.values().filter(|it| *it == hash).count() <= hashes.len();
    let mut ids: Vec<u64> =
        hashes.iter().filter(|(_, it)| is_rare(it)).map(|(id, _)| *id).collect();
    // A report from the etcd API has no size, and its index and revision are of different times.
    let position = |raft: Option<&RaftReport>| {
        raft.filter(|raft| raft.store_bytes.is_some()).map(|it| (it.applied_index, it.revision))
    };
    // The others are not to blame for differing from a leader that has diverged itself.
    let is_sound = view.reference.is_some_and(|it| !ids.contains(&it.member_id));
    let leader = position(led(view).filter(|_| is_sound));
    let differs = |report: &&MemberReport| {
        position(report.raft.as_ref()).zip(leader).is_some_and(|(a, b)| a.0 == b.0 && a.1 != b.1)
    };
    ids.extend(view.reports().filter(differs).map(|report| report.member_id));
    view.replicas(&ids)
}

/// A member does not answer while it syncs, so a slow disk also lengthens its round trips. A lagging one
/// answers no heartbeat while it installs a snapshot.
pub(super) fn slow_links(view: &View<'_>) -> Vec<String> {
    let Some(raft) = led(view) else { return Vec::new() };
    let delayed = [view.delayed_by_disks(), view.replicas(&raft.lagging)].concat();
    view.replicas(&raft.slow_links).into_iter().filter(|name| !delayed.contains(name)).collect()
}

/// Only the leader's links are in use, but the next leader depends on the others.
pub(super) fn failed_peer_links(view: &View<'_>) -> Vec<String> {
    // Syncs delay probes on both sides, and that is not the link's fault.
    let slow = view.delayed_by_disks();
    let links = view.reachable().filter_map(|(member, report)| {
        let raft = report.raft.as_ref()?;
        let mut targets = raft.unreachable_peers.clone();
        targets.retain(|name| !slow.contains(name) && !slow.contains(&member.name));
        targets.extend(view.replicas(&raft.unstable_links));
        targets.sort_unstable();
        targets.dedup();
        (!targets.is_empty()).then(|| format!("from {} to {}", member.name, targets.join(" and ")))
    });
    links.collect()
}

pub(super) fn other_settings(view: &View<'_>) -> Vec<String> {
    let differences = view.reachable().flat_map(|(member, report)| {
        let (own, wanted) = (&report.durability_settings, &view.observations.durability.settings);
        let differing = own.iter().filter(|line| !wanted.is_empty() && !wanted.contains(line));
        let differing = differing.map(|line| format!("{} has '{line}'", member.name));
        let missing = wanted.iter().skip(own.len()).filter(|_| !own.is_empty());
        let missing = missing.map(|line| format!("{} lacks '{line}'", member.name));
        let timeouts = report.election_timeout_ms.zip(view.observations.election_timeout_ms);
        let timeout = timeouts.filter(|(ms, expected)| ms != expected).map(|(ms, expected)| {
            format!("{} has 'election-timeout: {ms}' instead of {expected}", member.name)
        });
        // Only a report that was derived from the etcd API has no name.
        let is_unsupervised = report.name.is_empty() && !view.observations.primary_site.is_empty();
        let fence = is_unsupervised.then(|| {
            format!("{} has no 'center-members', so a promotion cannot fence it", member.name)
        });
        differing.chain(missing).chain(timeout).chain(fence).collect::<Vec<_>>()
    });
    differences.collect()
}

pub(super) fn full_disks(view: &View<'_>) -> Vec<String> {
    let working = view.reachable().filter(|(_, report)| report.disk_error.is_none());
    let full = working.filter_map(|(member, report)| {
        let bytes = report.free_disk_bytes.filter(|it| *it < FREE_DISK_BYTES_MIN)?;
        Some(format!("{} ({} MiB free)", member.name, bytes >> 20))
    });
    full.collect()
}

pub(super) fn near_limits(view: &View<'_>) -> Vec<String> {
    let mut found = Vec::new();
    for (member, report) in view.reachable() {
        let describe =
            |(limit, percent): &(_, _)| format!("{} ({limit} at {percent} %)", member.name);
        found.extend(report.near_limits.iter().map(describe));
    }
    found
}

pub(super) fn lost_data(view: &View<'_>) -> Vec<String> {
    // Without a leader, a new member cannot join either. Only one that has run is listed by name.
    let has_run =
        |name: &String| view.raft().iter().flat_map(|it| &it.members).any(|it| it.name == *name);
    let lost = view.reachable().filter(|(member, report)| {
        report.has_lost_data
            || report.join_error.is_some() && (view.leader.is_some() || has_run(&member.name))
    });
    lost.map(|(member, _)| member.name.clone()).collect()
}

pub(super) fn unreadable(view: &View<'_>) -> Vec<String> {
    let fenced = view.reachable().filter(|(member, _)| member.state == MemberState::Fenced);
    fenced
        .filter_map(|(member, it)| Some(format!("{} ({})", member.name, it.error.as_ref()?)))
        .collect()
}

/// Returns the IDs of the members that the manifest does not have.
pub(super) fn unexpected_members(view: &View<'_>) -> Vec<u64> {
    // A member that has not started has no name, and may be one that is expected.
    let is_explained =
        view.reports().filter(|report| report.member_id != 0).count() < view.members.len();
    let listed = view.raft().into_iter().flat_map(|raft| &raft.members);
    let unexpected = listed.filter(|entry| {
        let name = view.name_of(entry.id);
        view.members.iter().all(|member| member.name != name)
            && !(entry.name.is_empty() && is_explained)
    });
    unexpected.map(|entry| entry.id).collect()
}

pub(super) fn layout_differences(view: &View<'_>) -> Vec<String> {
    let is_settled = view.leader.is_some() && view.promoted_site().is_none();
    let (Some(learners), Some(raft), true) = (&view.observations.learners, view.raft(), is_settled)
    else {
        return Vec::new();
    };
    let mut differences = Vec::new();
    for member in &view.members {
        let name = &member.name;
        let entry = raft.members.iter().find(|entry| view.name_of(entry.id) == *name);
        match entry.map(|entry| (entry.is_learner, learners.contains(name))) {
            Some(_) if view.is_switching() => {}
            Some((true, false)) => differences.push(format!("{name} does not vote")),
            Some((false, true)) => differences.push(format!("{name} votes")),
            // A member's name is unknown until it has started.
            None if raft.members.iter().all(|it| !it.name.is_empty()) => {
                differences.push(format!("{name} is not a member"));
            }
            _ => {}
        }
    }
    let unexpected = unexpected_members(view).into_iter();
    differences.extend(unexpected.map(|id| format!("{} is not in the manifest", view.name_of(id))));
    differences
}

/// Returns a sentence for each link that is at fault.
pub(super) fn failed_links(view: &View<'_>) -> Vec<String> {
    let failed = links::all(view).into_iter().filter(|link| link.is_at_fault);
    let sentences = failed.map(|link| match (&link.centers, link.state) {
        ([a, b], _) if a == b => format!("Members of center {a} cannot reach each other"),
        ([a, b], LinkState::Down) => format!("The link between centers {a} and {b} is down"),
        ([a, b], _) => format!("Some members of centers {a} and {b} cannot reach each other"),
    });
    sentences.collect()
}

/// Returns each alarm with its meaning.
pub(super) fn alarms(view: &View<'_>) -> Vec<String> {
    let meaning = |alarm: &str| match alarm {
        "ALONE" => {
            ": new writes exist only at the primary site, until the remote site has caught up"
        }
        "REMOTE" if sites::state(view) == SyncState::RefusingWrites => {
            ": the remote site is not confirming writes, so they are refused"
        }
        "REMOTE" => ": the remote site is not confirming writes",
        "BACKUP" => ": the newest verified backup is too old",
        "MIGRATING" => ": the cluster is a copy of etcd, and rejects clients until the cutover",
        "NOSPACE" => ": the storage quota is exceeded",
        "CORRUPT" => ": a member's data is corrupt, or differs from that of the others",
        _ => " is active",
    };
    let has_own_problem = |alarm: &str| match alarm {
        "REMOTE" => view.has_alarm(AlarmKind::Alone),
        "TIEBREAKER" => !without_tiebreaker(view).is_empty(),
        _ => alarm == "PROMOTED",
    };
    let alarms = view.alarms().iter().filter(|alarm| !has_own_problem(alarm));
    alarms.map(|alarm| format!("{alarm}{}", meaning(alarm))).collect()
}
