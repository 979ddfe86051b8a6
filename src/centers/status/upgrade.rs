//! Decides which members are safe to restart, and which one a rolling upgrade should take next.
//!
//! A member is safe to restart if the others have caught up, and can commit and confirm site-durable
//! writes without it. The order is learners, followers, leader; in each group, the remote site comes
//! first.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use tripod_storage::version::FormatVersion;

use super::{MemberAssessment, MemberState, evidence::diverging, view::View};
use crate::centers::{
    protocol::{Build, MemberReport},
    rules::{durability::majority, outage},
};

/// Maximum lag of a member that counts as caught up, in entries. Not 0, because the reports of a
/// busy cluster are taken at different times.
const LAG_ENTRIES_MAX: u64 = 1_000;

/// The versions in use, and the progress of a rolling upgrade.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Upgrade {
    /// The cluster version, if known.
    pub cluster_version: Option<FormatVersion>,
    /// The members that are safe to restart now, one at a time, in the recommended order.
    pub safe_to_restart: Vec<String>,
    /// Every other member, with the reason.
    pub unsafe_to_restart: BTreeMap<String, String>,
    /// The members with an older build or format version than wanted, in the recommended order.
    pub outdated: Vec<String>,
    /// The outdated member to restart now. `None` if there is none, or the upgrade must wait.
    pub next: Option<String>,
    /// Whether every member has caught up and is known not to be outdated.
    pub is_complete: bool,
    /// Sentences on the progress and on rollback. Empty unless an upgrade is under way or held.
    pub summary: String,
}

/// A member of the current Raft membership.
struct Replica<'a> {
    id: u64,
    name: String,
    site: &'a str,
    is_voter: bool,
    is_caught_up: bool,
}

pub(super) fn assess(view: &View<'_>) -> Upgrade {
    let replicas = replicas(view);
    let mut order: Vec<&MemberAssessment> = view.members.iter().collect();
    order.sort_by_key(|member| {
        let is_primary = member.site == view.observations.primary_site;
        (member.state == MemberState::Leader, !member.is_learner, is_primary)
    });
    let cluster_version = view.raft().map(|raft| raft.cluster_version).filter(|it| *it != 0);
    let mut upgrade = Upgrade { cluster_version, ..Upgrade::default() };
    let newest = newest_build(view);
    for MemberAssessment { name, .. } in order {
        match check_restart(view, &replicas, name) {
            Ok(()) => upgrade.safe_to_restart.push(name.clone()),
            Err(reason) => drop(upgrade.unsafe_to_restart.insert(name.clone(), reason)),
        }
        let report = view.reachable().find(|(member, _)| member.name == *name);
        if report.is_some_and(|(_, report)| is_outdated(view, report, newest)) {
            upgrade.outdated.push(name.clone());
        }
    }
    let is_known = view.reachable().all(|(member, _)| member.format_version.is_some());
    let is_settled = view.leader.is_some()
        && is_known
        && !replicas.is_empty()
        && replicas.iter().all(|replica| replica.is_caught_up);
    // The leader waits even for a follower that is not safe to restart.
    let is_due = |name: &&String| upgrade.outdated.len() == 1 || view.leader.as_ref() != Some(name);
    let mut due = upgrade.outdated.iter().filter(is_due);
    let next = due.find(|name| is_settled && upgrade.safe_to_restart.contains(name)).cloned();
    upgrade.next = next;
    upgrade.is_complete = is_settled && upgrade.outdated.is_empty();
    upgrade.summary = summary(view, &upgrade, newest);
    upgrade
}

fn replicas<'a>(view: &'a View<'_>) -> Vec<Replica<'a>> {
    let entries = view.raft().into_iter().flat_map(|raft| &raft.members);
    let replicas = entries.map(|entry| {
        let name = view.name_of(entry.id);
        let member = view.members.iter().find(|member| member.name == name);
        let is_caught_up = member.is_some_and(|member| {
            use MemberState::{Follower, Leader, Learner};
            matches!(member.state, Leader | Follower | Learner)
                && member.lag_entries.is_some_and(|lag| lag <= LAG_ENTRIES_MAX)
        });
        let site = member.map_or("", |member| &member.site);
        Replica { id: entry.id, name, site, is_voter: !entry.is_learner, is_caught_up }
    });
    replicas.collect()
}

/// Returns the reason if member `name` is not safe to restart.
fn check_restart(view: &View<'_>, replicas: &[Replica<'_>], name: &str) -> Result<(), String> {
    let Some(raft) = view.raft().filter(|_| view.leader.is_some()) else {
        return Err("the cluster has no leader".into());
    };
    if view.pending_epoch().is_some() || !diverging(view).is_empty() {
        return Err("a promotion or a split brain must be resolved first".into());
    }
    let (remaining, behind): (Vec<_>, Vec<_>) =
        replicas.iter().filter(|other| other.name != name).partition(|other| other.is_caught_up);
    // Members that have failed need not wait for each other.
    let is_caught_up = replicas.iter().any(|it| it.name == name && it.is_caught_up);
    if is_caught_up && !behind.is_empty() {
        let names: Vec<&str> = behind.iter().map(|other| other.name.as_str()).collect();
        return Err(format!("{} must be up and caught up first", names.join(", ")));
    }
    let voters = replicas.iter().filter(|replica| replica.is_voter).count();
    let left = remaining.iter().filter(|other| other.is_voter).count();
    if left < majority(voters) {
        return Err(format!("{left} of {voters} voters would remain, which is not a quorum"));
    }
    let confirming = remaining.iter().filter(|other| raft.ack_set.contains(&other.id)).count();
    let sites: BTreeSet<&str> = remaining.iter().map(|other| other.site).collect();
    let has_site_writes = !raft.ack_set.is_empty() && raft.promoted_site().is_none();
    if has_site_writes && (confirming < majority(raft.ack_set.len()) || sites.len() < 2) {
        return Err("site-durable writes could not be confirmed without it".into());
    }
    let reports =
        view.reachable().filter(|(member, _)| remaining.iter().any(|it| it.name == member.name));
    let reports: Vec<_> = reports.map(|(_, report)| report).collect();
    let mut slow = [&raft.lagging[..], &raft.slow_links, &raft.slow_disks].concat();
    slow.extend(reports.iter().filter(|it| it.has_slow_disk()).map(|it| it.member_id));
    outage::obstacle(raft, &reports, &slow).filter(|_| is_caught_up).map_or(Ok(()), Err)
}

/// Returns the newest among the builds of the members and the observer.
fn newest_build<'a>(view: &View<'a>) -> Option<&'a Build> {
    let builds = view.reports().filter_map(|report| report.build.as_ref());
    builds.chain(&view.observations.build).max_by_key(|build| precedence(build))
}

/// Orders builds by format version, then by `MAJOR.MINOR.PATCH[-PRERELEASE][+METADATA]`. The
/// metadata of a packaged build starts with the time of its commit.
fn precedence(build: &Build) -> impl Ord + use<'_> {
    let (version, metadata) = build.version.split_once('+').unwrap_or((&build.version, ""));
    let (release, prerelease) = version.split_once('-').unwrap_or((version, ""));
    let numbers: Vec<u64> = release.split('.').map(|part| part.parse().unwrap_or(0)).collect();
    (build.format_version, numbers, prerelease.is_empty(), prerelease, metadata)
}

fn is_outdated(view: &View<'_>, report: &MemberReport, newest: Option<&Build>) -> bool {
    let is_below = |wanted| (1..wanted).contains(&report.format_version_max);
    let is_older = |newest: &Build| match &report.build {
        Some(build) => precedence(build) < precedence(newest),
        None => is_below(newest.format_version),
    };
    newest.is_some_and(is_older) || view.observations.format_version.is_some_and(is_below)
}

fn summary(view: &View<'_>, upgrade: &Upgrade, newest: Option<&Build>) -> String {
    let mut sentences = Vec::new();
    if let Some(first) = upgrade.outdated.first() {
        sentences.push(format!("Older build or format version: {}.", upgrade.outdated.join(", ")));
        sentences.push(match (&upgrade.next, upgrade.unsafe_to_restart.get(first)) {
            (Some(next), _) => format!("Restart {next} next."),
            (None, Some(reason)) => format!("Do not restart {first} yet: {reason}."),
            (None, None) => "Wait until all members have caught up.".to_owned(),
        });
    }
    let supported = newest.map_or(0, |build| build.format_version);
    if let Some(version) = upgrade.cluster_version.filter(|version| *version < supported) {
        let holds = view.reports().any(|report| {
            let is_newer = report.build.as_ref().is_some_and(|it| it.format_version > version);
            is_newer && report.format_version_max == version
        });
        sentences.push(if holds {
            format!("cluster-version-max holds version {version}, so rollback remains possible.")
        } else {
            format!(
                "Rollback is possible only until all members support more than version {version}."
            )
        });
    }
    sentences.join(" ")
}
