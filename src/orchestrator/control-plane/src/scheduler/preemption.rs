//! Preemption: selects a node and the victims to evict for a higher-priority pod.
//!
//! It prefers few victims of low priority. The resources stay reserved for the pod while the
//! victims terminate.

use std::{cmp::Reverse, collections::BTreeMap, sync::Arc};

use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use tripod_kube_api::selector::Selector;

use super::{
    filter::{filter_resources, selector_size},
    nodes::{NodeId, Usage},
    search::{SAMPLE_SIZE, Search},
};
use crate::{cache::snapshot::Snapshot, object::Object, runtime::controller::label_selector};

/// A node on which the pod fits after preemption.
#[derive(Debug)]
pub(super) struct Candidate {
    pub(super) node: Arc<str>,
    /// Pods to evict. Some may already be leaving.
    pub(super) victims: Vec<Arc<Object>>,
}

/// The selector of a PodDisruptionBudget and the number of disruptions that it allows.
type Budget = (Selector, usize);

fn budgets_in(namespace: &str, snapshot: &Snapshot) -> Vec<Budget> {
    let budgets = snapshot.lister::<PodDisruptionBudget>().in_namespace(namespace);
    let parsed = budgets.filter_map(|budget| {
        let allowed = budget.status.as_ref().and_then(|status| status.disruptions_allowed);
        let selector = label_selector(budget.spec.as_ref()?.selector.as_ref())?;
        Some((selector, usize::try_from(allowed.unwrap_or(0)).unwrap_or(0)))
    });
    parsed.collect()
}

/// Returns the candidate of a sample that causes the least disruption.
///
/// `is_leaving` tells whether a pod can be displaced at no cost, such as a terminating one. This
/// keeps a preemption in progress from being repeated on another node.
pub(super) fn find_candidate(
    search: &Search<'_>,
    snapshot: &Snapshot,
    is_leaving: &dyn Fn(&Object) -> bool,
) -> Option<Candidate> {
    if search.cluster.lowest_priority()? >= search.pod.object.pod().priority {
        return None;
    }
    let mut budgets: BTreeMap<Arc<str>, Vec<Budget>> = BTreeMap::new();
    let cost = |candidate: &Candidate| {
        let mut by_namespace: BTreeMap<&Arc<str>, Vec<&Object>> = BTreeMap::new();
        for pod in candidate.victims.iter().filter(|pod| !is_leaving(pod)) {
            by_namespace.entry(&pod.key.namespace).or_default().push(pod);
        }
        let mut violations = 0;
        for (namespace, pods) in &by_namespace {
            let budgets = budgets.entry(Arc::clone(namespace));
            for (selector, allowed) in budgets.or_insert_with(|| budgets_in(namespace, snapshot)) {
                search.cluster.charge(pods.len() * selector_size(selector));
                let covered = pods.iter().filter(|pod| selector.matches(|key| pod.label(key)));
                violations += covered.count().saturating_sub(*allowed);
            }
        }
        let priorities = by_namespace.values().flatten().map(|pod| pod.pod().priority);
        (violations, priorities.clone().max(), priorities.clone().sum::<i64>(), priorities.count())
    };
    // The first of equal candidates wins, so a pod keeps its nominated node.
    let nodes = search.nominated_node().into_iter().chain(search.candidates());
    nodes.filter_map(|id| select_victims(search, id, is_leaving)).take(SAMPLE_SIZE).min_by_key(cost)
}

/// Returns the pods to evict from a node, or `None` if preemption cannot make the pod fit.
fn select_victims(
    search: &Search<'_>,
    id: NodeId,
    is_leaving: &dyn Fn(&Object) -> bool,
) -> Option<Candidate> {
    let (node, pod) = (search.cluster.node(id), search.pod.object.pod());
    let spec = node.spec.as_ref()?;
    search.cluster.charge(search.pod.node_cost + node.pods.len());
    if search.filter_node_and_volumes(spec).or_else(|| search.topology.filter(spec)).is_some() {
        return None;
    }
    let mut lower_priority = search.cluster.pods_on(node);
    lower_priority.retain(|other| other.pod().priority < pod.priority);
    if lower_priority.is_empty() {
        return None;
    }
    let fits = |usage: &Usage| {
        let mut reasons = Vec::new();
        search.cluster.charge(search.pod.node_cost);
        filter_resources(pod, spec, usage, &mut reasons);
        reasons.is_empty()
    };
    let mut usage = node.usage.clone();
    lower_priority.iter().for_each(|other| usage.add(other.pod(), -1));
    if !fits(&usage) {
        return None;
    }
    // Try to keep the most important pods first, and those that are leaving last.
    lower_priority.sort_by_key(|other| {
        (is_leaving(other), Reverse(other.pod().priority), other.pod().created_at, &other.key)
    });
    let mut victims = Vec::new();
    for other in lower_priority {
        usage.add(other.pod(), 1);
        if !fits(&usage) {
            usage.add(other.pod(), -1);
            victims.push(Arc::clone(other));
        }
    }
    Some(Candidate { node: Arc::clone(&node.name), victims })
}
