//! Node scoring by spreading, free resources and preferences.

use std::collections::BTreeMap;

use tripod_kube_api::meta::items;

use super::{
    affinity::PREFERRED,
    filter::{PodConstraints, term_matches},
    nodes::NodeInfo,
};
use crate::object::ZONE_LABEL;

/// Maximum score of one criterion.
const SCORE_MAX: i64 = 100;

/// Returns whether the node has a `PreferNoSchedule` taint that the pod does not tolerate.
fn is_discouraged(constraints: &PodConstraints, node: &NodeInfo) -> bool {
    let mut taints = node.taints.iter();
    taints.any(|taint| taint.effect == "PreferNoSchedule" && !constraints.tolerates(taint))
}

/// Returns the free fraction of a resource, scaled to [`SCORE_MAX`].
fn least_allocated(requested: i64, used: i64, allocatable: i64) -> i64 {
    if allocatable <= 0 {
        0
    } else {
        ((allocatable - used - requested).max(0).saturating_mul(SCORE_MAX)) / allocatable
    }
}

/// Counts of pods with the same controller, for spreading across nodes and zones.
pub(super) struct Siblings<'a> {
    owner: &'a str,
    /// Counts by zone. Nodes without a zone label count under the empty name.
    zones: BTreeMap<&'a str, i64>,
    /// Whether the pod leaves its placement to the scheduler, and so is spread over centers.
    is_spread_by_default: bool,
}

impl<'a> Siblings<'a> {
    pub(super) fn new(constraints: &'a PodConstraints, nodes: &'a [NodeInfo]) -> Self {
        let has_preferences = constraints.spread.as_array().is_some_and(|rules| !rules.is_empty())
            || ["nodeAffinity", "podAffinity", "podAntiAffinity"]
                .iter()
                .any(|kind| items(&constraints.affinity[kind], PREFERRED).next().is_some());
        let is_spread_by_default = !constraints.owner.is_empty() && !has_preferences;
        let mut siblings =
            Self { owner: &constraints.owner, zones: BTreeMap::new(), is_spread_by_default };
        for node in nodes.iter().filter(|_| !constraints.owner.is_empty()) {
            if let count @ 1.. = siblings.count_on(node) {
                let zone = node.object.label(ZONE_LABEL).unwrap_or_default();
                *siblings.zones.entry(zone).or_default() += count;
            }
        }
        siblings
    }

    /// Ranks a node by how few siblings its center has. Higher is better, and the rank takes
    /// precedence over [`score`], because a center can fail however idle its nodes are. Only a
    /// `PreferNoSchedule` taint counts for more.
    pub(super) fn center_rank(&self, constraints: &PodConstraints, node: &NodeInfo) -> (bool, i64) {
        if !self.is_spread_by_default {
            return (true, 0);
        }
        let count = self.zones.get(node.object.label(ZONE_LABEL).unwrap_or_default());
        (!is_discouraged(constraints, node), -count.copied().unwrap_or(0))
    }

    fn count_on(&self, node: &NodeInfo) -> i64 {
        node.pods_by_owner.get(self.owner).copied().unwrap_or(0)
    }

    /// Returns the sibling count in the node's zone, with extra weight for those on the node
    /// itself.
    fn colocation_penalty(&self, node: &NodeInfo) -> i64 {
        let zone = node.object.label(ZONE_LABEL).and_then(|zone| self.zones.get(zone));
        self.count_on(node) * 4 + zone.copied().unwrap_or(0)
    }
}

/// Scores a node. Higher is better, and ties are broken by a hash of the pod UID and node name.
pub(super) fn score(constraints: &PodConstraints, node: &NodeInfo, siblings: &Siblings<'_>) -> i64 {
    let (requested, used, allocatable) = (&constraints.requests, &node.used, &node.allocatable);
    let cpu = least_allocated(requested.cpu_milli, used.cpu_milli, allocatable.cpu_milli);
    let memory = least_allocated(requested.memory, used.memory, allocatable.memory);
    let balance = SCORE_MAX - (cpu - memory).abs();
    let taint_penalty = i64::from(is_discouraged(constraints, node)) * SCORE_MAX;
    let preferred = &constraints.affinity["nodeAffinity"];
    let preferred: i64 = items(preferred, PREFERRED)
        .filter(|term| term_matches(&term["preference"], &node.object))
        .filter_map(|term| term["weight"].as_i64())
        .sum();
    let tie_breaker = constraints.uid.bytes().chain(node.name.bytes());
    let tie_breaker =
        tie_breaker.fold(7_u64, |sum, byte| sum.wrapping_mul(31).wrapping_add(byte.into())) % 997;
    let sum =
        (cpu + memory) / 2 + balance - 3 * taint_penalty - 10 * siblings.colocation_penalty(node)
            + 2 * preferred;
    sum * 1000 + tie_breaker.cast_signed()
}
