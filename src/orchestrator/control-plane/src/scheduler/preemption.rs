//! Preemption: selects a node and the victims to evict for a higher-priority pod.
//!
//! It prefers few victims of low priority. The resources stay reserved for the pod while the
//! victims terminate.

use std::{cmp::Reverse, sync::Arc};

use serde_json::Value;
use tripod_kube_api::{meta::text, selector::Selector};

use super::{
    affinity::TopologyState,
    filter::{PodConstraints, filter_node},
    nodes::{NodeInfo, NodeSet},
};
use crate::{cache::snapshot::Snapshot, object::Object, resources::disruption_budgets};

/// A node on which the pod fits after preemption.
#[derive(Debug)]
pub(super) struct Candidate {
    pub(super) node_index: usize,
    /// Pods to evict. Some may already be terminating.
    pub(super) victims: Vec<Arc<Object>>,
}

/// Returns whether the pod's `preemptionPolicy` allows preemption.
pub(super) fn is_allowed(pod: &Value) -> bool {
    text(&pod["spec"], "preemptionPolicy") != "Never"
}

/// A PodDisruptionBudget, parsed once for all nodes.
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

    /// Returns by how many pods evicting `victims` would exceed the budget.
    fn violations(&self, victims: &[Arc<Object>]) -> usize {
        let is_covered = |pod: &&Arc<Object>| {
            !pod.is_terminating
                && *pod.key.namespace == *self.namespace
                && self.selector.matches(|key| pod.label(key))
        };
        victims.iter().filter(is_covered).count().saturating_sub(self.allowed)
    }
}

/// Returns the candidate that causes the least disruption.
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
        // Terminating victims cost nothing, so a preemption in progress is not repeated on another
        // node.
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

/// Returns the pods to evict from `node`, or `None` if preemption cannot make the pod fit.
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
    // Try to keep the most important pods first, and terminating pods last.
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
