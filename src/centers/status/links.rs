//! The health of the links between centers, from the members' polls of each other.

use serde::Serialize;

use super::{MemberAssessment, MemberState, view::View};
use crate::centers::protocol::PeerContact;

/// How far apart the members' last polls of one that stops can be: three intervals.
const POLL_SKEW_MS_MAX: u64 = 1_500;
/// How long a slow disk explains failed polls: three syncs that stop short of `disk-failure`.
const DISK_STALL_MS_MAX: u64 = 15_000;

/// The state of the link between two centers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum LinkState {
    /// All running members reach each other.
    Up,
    /// Some do.
    Partial,
    /// None do. One of the centers may be down instead.
    Down,
    /// No member of either center is reachable.
    Unknown,
}

/// The link between two centers.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Link {
    /// The centers, in the order of the members.
    pub centers: [String; 2],
    /// The link's state.
    pub state: LinkState,
    /// The fastest of the last polls across it, in milliseconds.
    pub round_trip_ms: Option<f64>,
    /// Whether a poll failed although its target could have answered, which points to the network.
    #[serde(skip)]
    pub(super) is_at_fault: bool,
}

/// Returns the links between different centers. Empty if no member polls the others.
pub(super) fn between_centers(view: &View<'_>) -> Vec<Link> {
    all(view).into_iter().filter(|link| link.centers[0] != link.centers[1]).collect()
}

/// Also returns the network within each center, as a link to itself.
pub(super) fn all(view: &View<'_>) -> Vec<Link> {
    let mut centers: Vec<&str> = Vec::new();
    let has_polls = view.reports().any(|report| !report.peers.is_empty());
    for member in view.members.iter().filter(|_| has_polls) {
        if !centers.contains(&member.center.as_str()) {
            centers.push(&member.center);
        }
    }
    let pairs = centers.iter().enumerate();
    pairs.flat_map(|(index, a)| centers[index..].iter().map(|b| link(view, a, b))).collect()
}

/// Returns the members at an end of a failed poll that have only just started, which explains it.
pub(super) fn just_started(view: &View<'_>) -> Vec<String> {
    let failed = polls(view).filter(|(_, peer)| has_failed(view, peer));
    let ends: Vec<&String> = failed.flat_map(|(from, peer)| [&from.name, &peer.name]).collect();
    let names = view.members.iter().map(|member| &member.name);
    names.filter(|name| ends.contains(name) && is_new(view, name)).cloned().collect()
}

fn is_new(view: &View<'_>, name: &str) -> bool {
    view.reachable().any(|(member, report)| member.name == name && report.has_just_started)
}

/// Returns the last poll of each member by each other one.
fn polls<'a>(view: &'a View<'_>) -> impl Iterator<Item = (&'a MemberAssessment, &'a PeerContact)> {
    let own = view.reachable().filter(|(member, _)| member.state != MemberState::Foreign);
    own.flat_map(|(member, report)| report.peers.iter().map(move |peer| (member, peer)))
}

/// Leaves out a poll whose target is stopped, is foreign or has no recovery API.
fn has_failed(view: &View<'_>, peer: &PeerContact) -> bool {
    let mut members = view.members.iter().zip(&view.observations.members);
    !peer.is_reachable
        && !may_have_stopped(view, peer)
        && members.any(|(member, observed)| {
            member.name == peer.name
                && !matches!(member.state, MemberState::Unreachable | MemberState::Foreign)
                && observed.report.iter().all(|report| report.cluster == view.observations.cluster)
        })
}

/// Returns whether a member that only others reach may have stopped since they did, or is in a crash loop.
fn may_have_stopped(view: &View<'_>, failed: &PeerContact) -> bool {
    let mut succeeded = polls(view).filter(|(_, it)| it.name == failed.name && it.is_reachable);
    let is_later = |it: &PeerContact| {
        let ages = it.last_contact_ms.zip(failed.last_contact_ms);
        ages.is_none_or(|(own, other)| own + POLL_SKEW_MS_MAX < other)
    };
    view.names(MemberState::Unknown).contains(&failed.name.as_str())
        && succeeded.all(|(_, it)| it.had_just_started || !is_later(it))
}

fn link(view: &View<'_>, a: &str, b: &str) -> Link {
    let polls = polls(view).filter(|(member, peer)| {
        let ends = (member.center.as_str(), peer.center.as_str());
        ends == (a, b) || ends == (b, a)
    });
    let polls: Vec<_> = polls.collect();
    // A member neither polls nor answers while it switches to the store of a snapshot.
    let slow = view.delayed_by_disks();
    let is_at_fault = polls.iter().any(|(member, peer)| {
        let is_recent = peer.last_contact_ms.is_some_and(|age| age < DISK_STALL_MS_MAX);
        let explains = |name: &String| is_new(view, name) || is_recent && slow.contains(name);
        has_failed(view, peer) && !explains(&member.name) && !explains(&peer.name)
    });
    let succeeded = || polls.iter().map(|(_, peer)| peer).filter(|peer| peer.is_reachable);
    let state = match succeeded().next() {
        None if polls.is_empty() => LinkState::Unknown,
        None => LinkState::Down,
        Some(_) if is_at_fault => LinkState::Partial,
        Some(_) => LinkState::Up,
    };
    let round_trip_us = succeeded().filter_map(|peer| peer.round_trip_us).min();
    let round_trip_ms = round_trip_us.map(|us| us as f64 / 1e3);
    Link { centers: [a, b].map(str::to_owned), state, round_trip_ms, is_at_fault }
}
