//! Lists what is wrong with a cluster.

use serde::Serialize;

use super::{
    MemberState,
    links::{self, LinkState},
    view::View,
};
use crate::centers::protocol::{MemberReport, RaftReport, USAGE_PERCENT_MAX};

/// Four log segments. A member writes to preallocated files, so it runs on for a while on a full disk.
const FREE_DISK_BYTES_MIN: u64 = 256 << 20;

/// The kinds of problems, most severe first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum ProblemKind {
    /// Members outside the current cluster have a leader of their own.
    SplitBrain,
    /// Members have different data at the same revision.
    Diverged,
    /// The current cluster has no leader.
    NoLeader,
    /// The leader is in contact with a quorum, but cannot commit.
    Stalled,
    /// A promotion has fenced members, but has not finished.
    IncompletePromotion,
    /// The disks of members are full, return errors or have stalled.
    DiskFailure,
    /// The remote site is promoted and has not failed back.
    Promoted,
    /// An alarm other than PROMOTED is active.
    Alarm,
    /// Members are in this state: [`MemberState::Foreign`].
    Foreign,
    /// Members are in this state: [`MemberState::StaleEpoch`].
    StaleEpoch,
    /// Members are in this state: [`MemberState::Fenced`].
    Fenced,
    /// Members are in this state: [`MemberState::Waiting`].
    Waiting,
    /// Members are in one of these states: [`MemberState::Unreachable`], [`MemberState::Unknown`].
    Unreachable,
    /// Running members cannot reach each other.
    Link,
    /// Members have no data, and the cluster has seen them run.
    LostData,
    /// Members are in the state [`MemberState::Starting`], or have not yet reached the others since they
    /// started.
    Starting,
    /// The log syncs of members are much slower than those of others.
    SlowDisk,
    /// Members are in this state, although there is a leader: [`MemberState::Leaderless`].
    Leaderless,
    /// The voters and learners differ from the manifest, so its failure plan does not hold.
    Layout,
    /// Members acknowledge writes or detect a failed leader by other rules than the manifest has.
    Settings,
    /// The round trips of voters to a quorum are too long for an election.
    SlowLink,
    /// Members are in contact with the leader, but have lacked committed writes for seconds, have
    /// applied none of its entries, or do not confirm `site` writes yet.
    Lagging,
    /// Members reach each other's client ports, but not their peer ports, or only with connections
    /// that keep breaking.
    PeerLink,
    /// A switchover has started, but has not finished.
    IncompleteSwitchover,
    /// Members have less than 256 MiB of free disk space, and stop once it runs out.
    DiskSpace,
    /// The store has filled 85 % of its quota.
    Quota,
    /// Members have used 85 % of a limit, such as that on leases, watchers or file descriptors.
    Limit,
    /// The Kubernetes API of members refuses work, because they are short of memory.
    Memory,
    /// The Kubernetes controllers of members have failed or are stuck.
    Controllers,
    /// A certificate that a member or the operator presents has expired.
    Certificate,
}

/// Something that needs an operator's attention.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Problem {
    /// The kind, for scripts.
    pub kind: ProblemKind,
    /// A sentence that names the affected members, centers or sites.
    pub message: String,
}

/// Returns all problems, most severe first.
pub(super) fn find(view: &View<'_>) -> Vec<Problem> {
    let found = cluster_problems(view).into_iter().chain(member_problems(view));
    let found = found.chain(link_problems(view)).chain(alarm_problems(view));
    let found = found.chain(replica_problems(view));
    let mut problems: Vec<Problem> =
        found.map(|(kind, message)| Problem { kind, message }).collect();
    problems.sort_by_key(|problem| problem.kind);
    // Any other problem explains these.
    if problems.is_empty() {
        problems.extend(incomplete_ack_set(view).or_else(|| unconfirmed_history(view)));
    }
    problems
}

/// Returns the problems of the Kubernetes layer, which do not affect the store.
pub(super) fn kubernetes(view: &View<'_>) -> Vec<Problem> {
    let problem = |kind, what: &str, cause: fn(&MemberReport) -> Option<&String>| {
        let members = view
            .reachable()
            .filter_map(|(member, report)| Some(format!("{} ({})", member.name, cause(report)?)));
        let members = members.collect::<Vec<_>>().join(", ");
        let message = format!("The Kubernetes {what}: {members}.");
        (!members.is_empty()).then_some(Problem { kind, message })
    };
    let problems = [
        problem(ProblemKind::Memory, "API is short of memory", |it| it.memory_shortage.as_ref()),
        problem(ProblemKind::Controllers, "controllers fail", |it| it.controller_failure.as_ref()),
    ];
    problems.into_iter().flatten().collect()
}

/// A member can vote for a leader, and answer its heartbeats, with a history that conflicts with it.
/// Only a hash or an applied entry of that leader rules this out.
fn unconfirmed_history(view: &View<'_>) -> Option<Problem> {
    let leader_term = view.raft()?.term;
    let unconfirmed = view.reports().filter(|report| {
        let term = report.raft.as_ref().and_then(|raft| raft.applied_term);
        term.is_some_and(|term| term < leader_term)
            && !view.observations.hashes.contains_key(&report.member_id)
    });
    let names = view.replicas(&unconfirmed.map(|report| report.member_id).collect::<Vec<_>>());
    let message = format!("No entry of the current leader is applied yet: {}.", names.join(", "));
    (!names.is_empty()).then_some(Problem { kind: ProblemKind::Lagging, message })
}

/// The ack set grows by one member at a time. Until it is complete, losing one remote member may stop
/// `site` writes and prevent a promotion.
fn incomplete_ack_set(view: &View<'_>) -> Option<Problem> {
    // Without the recovery API, a member reports neither its cluster nor the ack set.
    let is_known = view.reports().all(|report| !report.cluster.is_empty());
    let ack_set = Some(&view.raft()?.ack_set).filter(|ids| is_known || !ids.is_empty())?;
    let confirming = view.replicas(ack_set);
    let names = view.at_remote_site().map(|member| member.name.as_str());
    let missing: Vec<_> = names.filter(|name| !confirming.iter().any(|it| it == name)).collect();
    let message = format!("Not yet confirming site writes: {}.", missing.join(", "));
    (!missing.is_empty()).then_some(Problem { kind: ProblemKind::Lagging, message })
}

/// Returns the members that accept writes which the current cluster will never have.
pub(super) fn diverging<'a>(view: &'a View<'_>) -> Vec<&'a str> {
    let diverging = view.reachable().filter(|(member, report)| {
        let is_rival = match member.state {
            MemberState::StaleEpoch => true,
            MemberState::Foreign => view.leader.is_some() && !view.is_from_other_manifest(report),
            _ => false,
        };
        is_rival && report.leader().is_some()
    });
    diverging.map(|(member, _)| member.name.as_str()).collect()
}

fn cluster_problems(view: &View<'_>) -> Vec<(ProblemKind, String)> {
    let mut problems = Vec::new();
    let diverging = diverging(view).join(", ");
    if !diverging.is_empty() {
        let message = format!("Writes accepted by {diverging} never reach the current cluster.");
        problems.push((ProblemKind::SplitBrain, message));
    }
    if view.leader.is_none() {
        let message = if view.is_primary_site_lost() {
            let site = &view.observations.primary_site;
            format!("Site {site} is unreachable, and the remaining members have no quorum.")
        } else {
            "No reachable member is in contact with a quorum.".to_owned()
        };
        problems.push((ProblemKind::NoLeader, message));
    }
    if view.is_stalled() {
        let message = "A write has waited for a quorum for over four seconds.";
        problems.push((ProblemKind::Stalled, message.to_owned()));
    }
    if let Some(epoch) = view.pending_epoch() {
        let message = format!("The promotion to epoch {epoch} has not finished.");
        problems.push((ProblemKind::IncompletePromotion, message));
    }
    if let Some(site) = view.promoted_site() {
        let message = format!("Until failback, new writes may exist only at site {site}.");
        problems.push((ProblemKind::Promoted, message));
    } else if view.is_switching() {
        let message =
            "A switchover has not finished, so a promotion needs all members of its site.";
        problems.push((ProblemKind::IncompleteSwitchover, message.to_owned()));
    }
    let percent =
        view.raft().and_then(|it| it.store_bytes?.saturating_mul(100).checked_div(it.quota_bytes));
    if let Some(percent) = percent.filter(|percent| *percent >= USAGE_PERCENT_MAX) {
        problems
            .push((ProblemKind::Quota, format!("The store has filled {percent} % of its quota.")));
    }
    problems
}

fn member_problems(view: &View<'_>) -> Vec<(ProblemKind, String)> {
    use MemberState as State;
    use ProblemKind as Kind;
    let descriptions = [
        (
            State::Foreign,
            Kind::Foreign,
            "In another cluster, as after a restore or --force-new-cluster",
        ),
        (State::StaleEpoch, Kind::StaleEpoch, "Still running in an earlier epoch"),
        (State::Fenced, Kind::Fenced, "Fenced by a promotion"),
        (State::Waiting, Kind::Waiting, "Waiting for the remote site before starting"),
        (State::Unreachable, Kind::Unreachable, "Unreachable"),
        (State::Unknown, Kind::Unreachable, "Unreachable from here, but not from other members"),
        (State::Starting, Kind::Starting, "Loading data or waiting for a quorum"),
        (State::Leaderless, Kind::Leaderless, "Not in contact with the leader"),
    ];
    let problem = |(state, kind, description)| {
        let names = view.names(state);
        let is_implied = state == State::Leaderless && view.leader.is_none();
        (!names.is_empty() && !is_implied)
            .then(|| (kind, format!("{description}: {}.", names.join(", "))))
    };
    descriptions.into_iter().filter_map(problem).collect()
}

fn replica_problems(view: &View<'_>) -> impl Iterator<Item = (ProblemKind, String)> {
    let raft = view.raft().filter(|_| view.leader.is_some());
    let found = [
        (ProblemKind::Diverged, "The data differs from that of other members", diverged(view)),
        (ProblemKind::DiskFailure, "The disk cannot be written", failed_disks(view)),
        (ProblemKind::Fenced, "Fenced, and unable to read the data", unreadable(view)),
        (ProblemKind::LostData, "Without data, and unable to join", lost_data(view)),
        (
            ProblemKind::Starting,
            "Just started, and not yet in contact with all members",
            links::just_started(view).into_iter().map(str::to_owned).collect(),
        ),
        (ProblemKind::Layout, "The membership differs from the manifest", layout_differences(view)),
        (
            ProblemKind::Settings,
            "Settings differ from the manifest or between members",
            other_settings(view),
        ),
        (
            ProblemKind::SlowDisk,
            "Log syncs are much slower than on other members",
            view.slow_disks(),
        ),
        (
            ProblemKind::SlowLink,
            "Round trips to the other voters are too long for an election",
            raft.map(|raft| slow_links(view, raft)).unwrap_or_default(),
        ),
        (
            ProblemKind::Lagging,
            "More than four seconds behind the leader",
            view.replicas(raft.map_or(&[], |raft| &raft.lagging)),
        ),
        (ProblemKind::PeerLink, "Requests to the peer port fail", failed_peer_links(view)),
        (ProblemKind::DiskSpace, "The disk is nearly full", full_disks(view)),
        (ProblemKind::Limit, "A limit is nearly reached", near_limits(view)),
    ];
    let found = found.into_iter().filter(|(.., details)| !details.is_empty());
    found.map(|(kind, description, details)| {
        (kind, format!("{description}: {}.", details.join(", ")))
    })
}

/// Returns the members whose hash no majority shares, or whose revision at the leader's index differs
/// from the leader's, so that their hash cannot be compared.
fn diverged(view: &View<'_>) -> Vec<String> {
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
    let leader = position(view.raft().filter(|_| view.leader.is_some() && is_sound));
    let differs = |report: &&MemberReport| {
        position(report.raft.as_ref()).zip(leader).is_some_and(|(a, b)| a.0 == b.0 && a.1 != b.1)
    };
    ids.extend(view.reports().filter(differs).map(|report| report.member_id));
    view.replicas(&ids)
}

/// A member does not answer while it syncs, so a slow disk also lengthens its round trips. A lagging one
/// answers no heartbeat while it installs a snapshot.
fn slow_links(view: &View<'_>, raft: &RaftReport) -> Vec<String> {
    let delayed = [view.delayed_by_disks(), view.replicas(&raft.lagging)].concat();
    view.replicas(&raft.slow_links).into_iter().filter(|name| !delayed.contains(name)).collect()
}

fn failed_disks(view: &View<'_>) -> Vec<String> {
    view.reachable()
        .filter_map(|(member, it)| Some(format!("{} ({})", member.name, it.disk_error.as_ref()?)))
        .collect()
}

/// Only the leader's links are in use, but the next leader depends on the others.
fn failed_peer_links(view: &View<'_>) -> Vec<String> {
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

fn other_settings(view: &View<'_>) -> Vec<String> {
    let differences = view.reachable().flat_map(|(member, report)| {
        let lines = report.durability_settings.iter().zip(&view.observations.durability_settings);
        let differing = lines.filter(|(line, expected)| line != expected);
        let timeouts = report.election_timeout_ms.zip(view.observations.election_timeout_ms);
        let timeout = timeouts.filter(|(ms, expected)| ms != expected).map(|(ms, expected)| {
            format!("{} has 'election-timeout: {ms}' instead of {expected}", member.name)
        });
        // Only a report that was derived from the etcd API has no name.
        let is_unsupervised = report.name.is_empty() && !view.observations.primary_site.is_empty();
        let fence = is_unsupervised.then(|| {
            format!("{} has no 'center-members', so a promotion cannot fence it", member.name)
        });
        let durability = differing.map(|(line, _)| format!("{} has '{line}'", member.name));
        durability.chain(timeout).chain(fence)
    });
    differences.collect()
}

fn full_disks(view: &View<'_>) -> Vec<String> {
    let working = view.reachable().filter(|(_, report)| report.disk_error.is_none());
    let full = working.filter_map(|(member, report)| {
        let bytes = report.free_disk_bytes.filter(|it| *it < FREE_DISK_BYTES_MIN)?;
        Some(format!("{} ({} MiB free)", member.name, bytes >> 20))
    });
    full.collect()
}

fn near_limits(view: &View<'_>) -> Vec<String> {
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

fn unreadable(view: &View<'_>) -> Vec<String> {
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

fn layout_differences(view: &View<'_>) -> Vec<String> {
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

fn link_problems(view: &View<'_>) -> impl Iterator<Item = (ProblemKind, String)> {
    links::all(view).into_iter().filter(|link| link.is_at_fault).map(|link| {
        let message = match (&link.centers, link.state) {
            ([a, b], _) if a == b => format!("Members of center {a} cannot reach each other."),
            ([a, b], LinkState::Down) => format!("The link between centers {a} and {b} is down."),
            ([a, b], _) => format!("Some members of centers {a} and {b} cannot reach each other."),
        };
        (ProblemKind::Link, message)
    })
}

fn alarm_problems(view: &View<'_>) -> impl Iterator<Item = (ProblemKind, String)> {
    let is_remote_lost = view.at_remote_site().next().is_some()
        && view.at_remote_site().all(|member| member.state == MemberState::Unreachable);
    view.alarms().iter().filter(|alarm| *alarm != "PROMOTED").map(move |alarm| {
        let meaning = match alarm.as_str() {
            "REMOTE" if is_remote_lost => {
                ": the remote site is not confirming writes. If it has been promoted, the writes \
                 accepted here will be lost"
            }
            "REMOTE" => ": the remote site is not confirming writes",
            "BACKUP" => ": the newest verified backup is too old",
            "MIGRATING" => ": the cluster is a copy of etcd, and rejects clients until the cutover",
            "NOSPACE" => ": the storage quota is exceeded",
            "CORRUPT" => ": a member's data is corrupt, or differs from that of the others",
            _ => " is active",
        };
        (ProblemKind::Alarm, format!("Alarm {alarm}{meaning}."))
    })
}
