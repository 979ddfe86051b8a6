//! Node scoring by spreading, free resources and preferences.

use std::collections::BTreeMap;

use tripod_kube_api::meta::items;

use super::{
    filter::{PodConstraints, term_matches},
    nodes::NodeInfo,
};
use crate::object::ZONE_LABEL;

/// Maximum score of one criterion.
const SCORE_MAX: i64 = 100;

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
    zones: BTreeMap<&'a str, i64>,
}

impl<'a> Siblings<'a> {
    pub(super) fn new(constraints: &'a PodConstraints, nodes: &'a [NodeInfo]) -> Self {
        let mut siblings = Self { owner: &constraints.owner, zones: BTreeMap::new() };
        for node in nodes.iter().filter(|_| !constraints.owner.is_empty()) {
            if let (count @ 1.., Some(zone)) =
                (siblings.count_on(node), node.object.label(ZONE_LABEL))
            {
                *siblings.zones.entry(zone).or_default() += count;
            }
        }
        siblings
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
    let taint_penalty = node
        .taints
        .iter()
        .filter(|taint| taint.effect == "PreferNoSchedule" && !constraints.tolerates(taint))
        .count();
    let taint_penalty = i64::try_from(taint_penalty).unwrap_or(SCORE_MAX).min(1) * SCORE_MAX;
    let preferred = &constraints.affinity["nodeAffinity"];
    let preferred: i64 = items(preferred, "preferredDuringSchedulingIgnoredDuringExecution")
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
