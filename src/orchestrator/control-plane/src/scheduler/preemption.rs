//! Room for a pod of high priority: whom to drive out, and of which node.
//!
//! As few pods as possible go, of as little priority as possible. The pod waits for them to end; until then its place is
//! kept for it.

use std::{cmp::Reverse, sync::Arc};

use serde_json::Value;
use tripod_kube_api::{meta::text, selector::Selector};

use super::{
    affinity::TopologyState,
    filter::{PodConstraints, filter_node},
    nodes::{NodeInfo, NodeSet},
};
use crate::{cache::snapshot::Snapshot, object::Object, resources::disruption_budgets};

/// A place for a pod, once others have left it.
#[derive(Debug)]
pub(super) struct Candidate {
    /// The node's place among all.
    pub(super) node_index: usize,
    /// Who has to go; some may be on their way.
    pub(super) victims: Vec<Arc<Object>>,
}

/// Whether a pod may drive out others at all.
pub(super) fn is_allowed(pod: &Value) -> bool {
    text(&pod["spec"], "preemptionPolicy") != "Never"
}

/// A budget of disruptions, read once for all nodes.
struct Budget<'a> {
    namespace: &'a str,
    selector: Selector,
    allowed: usize,
}

impl<'a> Budget<'a> {
    fn parse(budget: &'a Object) -> Option<Self> {
        let value = budget.value();
        let allowed = value["status"]["disruptionsAllowed"].as_u64().unwrap_or(0);
        Some(Self {
            namespace: &budget.key.namespace,
            selector: Selector::from_label_selector(&value["spec"]["selector"])?,
            allowed: usize::try_from(allowed).unwrap_or(usize::MAX),
        })
    }

    /// How many of these pods it would rather keep.
    fn violations(&self, victims: &[Arc<Object>]) -> usize {
        let is_covered = |pod: &&Arc<Object>| {
            !pod.is_terminating
                && *pod.key.namespace == *self.namespace
                && self.selector.matches(|key| pod.label(key))
        };
        victims.iter().filter(is_covered).count().saturating_sub(self.allowed)
    }
}

/// The node that loses least.
pub(super) fn find_candidate(
    nodes: &NodeSet,
    constraints: &PodConstraints,
    topology: &TopologyState,
    priority: i64,
    snapshot: &Snapshot,
) -> Option<Candidate> {
    let budgets: Vec<Budget<'_>> =
        snapshot.all(disruption_budgets()).filter_map(|budget| Budget::parse(budget)).collect();
    let on_node = |(node_index, node)| {
        Some(Candidate {
            node_index,
            victims: select_victims(node, constraints, topology, priority)?,
        })
    };
    let cost = |candidate: &Candidate| {
        // Those on their way cost nothing: what was begun on one node is not begun again on another.
        let active = candidate.victims.iter().filter(|pod| !pod.is_terminating);
        let priorities = active.map(|pod| pod.pod().priority);
        let violations: usize =
            budgets.iter().map(|budget| budget.violations(&candidate.victims)).sum();
        (
            violations,
            priorities.clone().max(),
            priorities.clone().sum::<i64>(),
            priorities.count(),
            candidate.node_index,
        )
    };
    nodes.infos.iter().enumerate().filter_map(on_node).min_by_key(cost)
}

/// Who has to leave a node for a pod to fit; `None` if that does not help.
fn select_victims(
    node: &NodeInfo,
    constraints: &PodConstraints,
    topology: &TopologyState,
    priority: i64,
) -> Option<Vec<Arc<Object>>> {
    let has_lower_priority = |pod: &&Arc<Object>| pod.pod().priority < priority;
    let mut lower_priority: Vec<Arc<Object>> =
        node.pods.iter().filter(has_lower_priority).cloned().collect();
    if lower_priority.is_empty() || topology.filter(node).is_some() {
        return None;
    }
    let mut remaining = node.without_pods();
    node.pods.iter().filter(|pod| !has_lower_priority(pod)).for_each(|pod| remaining.add_pod(pod));
    if filter_node(constraints, &remaining).is_some() {
        return None;
    }
    // The important ones may stay if they can; those on their way are gone soon in any case.
    lower_priority
        .sort_by_key(|pod| (pod.is_terminating, Reverse(pod.pod().priority), pod.pod().created_at));
    let mut victims = Vec::new();
    for pod in lower_priority {
        let mut trial = remaining.clone();
        trial.add_pod(&pod);
        if filter_node(constraints, &trial).is_some() {
            victims.push(pod)
        } else {
            remaining = trial
        }
    }
    Some(victims)
}
