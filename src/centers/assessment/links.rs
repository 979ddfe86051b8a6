//! The health of the links between centers, from the members' polls of each other.

use serde::Serialize;

use super::{MemberState, view::View};
use crate::centers::recovery::PeerContact;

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

fn link(view: &View<'_>, a: &str, b: &str) -> Link {
    let own = view.reachable().filter(|(member, _)| member.state != MemberState::Foreign);
    let polls = own.flat_map(|(member, report)| {
        report.peers.iter().filter(|peer| {
            let ends = (member.center.as_str(), peer.center.as_str());
            ends == (a, b) || ends == (b, a)
        })
    });
    let polls: Vec<&PeerContact> = polls.collect();
    // A poll also fails if its target is stopped, is foreign or has no recovery API.
    let can_answer = |peer: &PeerContact| {
        let mut members = view.members.iter().zip(&view.observations.members);
        members.any(|(member, observed)| {
            member.name == peer.name
                && !matches!(member.state, MemberState::Unreachable | MemberState::Foreign)
                && observed.report.iter().all(|report| report.cluster == view.observations.cluster)
        })
    };
    let is_at_fault = polls.iter().any(|peer| !peer.is_reachable && can_answer(peer));
    let succeeded = || polls.iter().filter(|peer| peer.is_reachable);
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
