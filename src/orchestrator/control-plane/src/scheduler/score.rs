//! Node scoring by spreading, free resources and preferences.

use super::{
    cluster::Siblings,
    nodes::{NodeId, NodeInfo, NodeSpec},
    pending::PendingPod,
};

/// Maximum score of one criterion.
const SCORE_MAX: i128 = 100;

/// Returns whether the node has a `PreferNoSchedule` taint that the pod does not tolerate.
pub(super) fn is_discouraged(pod: &PendingPod, node: &NodeSpec) -> bool {
    let mut taints = node.taints.iter();
    taints.any(|taint| taint.effect == "PreferNoSchedule" && !pod.constraints.tolerates(taint))
}

/// Returns the free fraction of a resource, scaled to [`SCORE_MAX`].
fn least_allocated(requested: i64, used: i128, allocatable: i128) -> i128 {
    if allocatable <= 0 {
        return 0;
    }
    (allocatable - used - i128::from(requested)).max(0) * SCORE_MAX / allocatable
}

/// Scores a node in thousandths, leaving the last three digits for breaking ties. Higher is better.
pub(super) fn score(
    pod: &PendingPod,
    (id, node, spec): (NodeId, &NodeInfo, &NodeSpec),
    siblings: Option<&Siblings>,
) -> i128 {
    let (requests, used) = (&pod.object.pod().requests, &node.usage.requested);
    let cpu = least_allocated(requests.cpu_milli, used.cpu_milli, spec.allocatable.cpu_milli);
    let memory = least_allocated(requests.memory, used.memory, spec.allocatable.memory);
    let balance = SCORE_MAX - (cpu - memory).abs();
    let taint_penalty = i128::from(is_discouraged(pod, spec)) * SCORE_MAX;
    let preferred = pod.constraints.preferred.iter().filter(|(_, term)| term.matches(&spec.object));
    let preferred: i128 = preferred.map(|(weight, _)| i128::from(*weight)).sum();
    // Siblings on the node itself weigh more than those elsewhere in its zone.
    let colocation = siblings.map_or(0, |siblings| {
        let in_zone = if spec.zone().is_empty() { 0 } else { siblings.zones.get(spec.zone()) };
        4 * siblings.nodes.get(&id).copied().unwrap_or(0) + i128::from(in_zone)
    });
    ((cpu + memory) / 2 + balance - 3 * taint_penalty - 10 * colocation + 2 * preferred) * 1000
}
