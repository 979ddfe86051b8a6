//! Lists what is wrong with a cluster.

use serde::Serialize;

use super::{
    MemberState,
    links::{self, LinkState},
    view::View,
};

/// The kinds of problems, most severe first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum ProblemKind {
    /// Members outside the current cluster have a leader of their own.
    SplitBrain,
    /// The current cluster has no leader.
    NoLeader,
    /// A promotion has fenced members, but has not finished.
    IncompletePromotion,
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
    /// Members are in this state: [`MemberState::Starting`].
    Starting,
    /// Members are in this state, although there is a leader: [`MemberState::Leaderless`].
    Leaderless,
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
    let mut problems: Vec<Problem> =
        found.map(|(kind, message)| Problem { kind, message }).collect();
    problems.sort_by_key(|problem| problem.kind);
    problems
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
    if let Some(epoch) = view.pending_epoch() {
        let message = format!("The promotion to epoch {epoch} has not finished.");
        problems.push((ProblemKind::IncompletePromotion, message));
    }
    if let Some(site) = view.promoted_site() {
        let message = format!("Until failback, new writes may exist only at site {site}.");
        problems.push((ProblemKind::Promoted, message));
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
        (State::Fenced, Kind::Fenced, "Fenced by a promotion, with data intact"),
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
            "NOSPACE" => ": the storage quota is exceeded",
            "CORRUPT" => ": the members' data differs",
            _ => " is active",
        };
        (ProblemKind::Alarm, format!("Alarm {alarm}{meaning}."))
    })
}
