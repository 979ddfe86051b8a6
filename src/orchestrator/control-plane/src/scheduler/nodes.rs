//! The scheduler's view of nodes: allocatable resources, usage and taints.

use std::{collections::BTreeMap, sync::Arc};

use serde_json::Value;
use tripod_kube_api::{
    meta::{is_condition_true, items, text},
    quantity::Quantity,
};

use super::{
    affinity,
    filter::{FilterReason, PodConstraints, filter_node},
    score::{Siblings, score},
};
use crate::{
    cache::snapshot::Snapshot,
    object::{HostPort, Object, ResourceList},
    resources,
};

/// Pod limit of a node that does not report one, as in Kubernetes.
const PODS_DEFAULT: i64 = 110;

/// A node taint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Taint {
    /// The taint key.
    pub key: String,
    /// The taint value.
    pub value: String,
    /// `NoSchedule`, `PreferNoSchedule` or `NoExecute`.
    pub effect: String,
}

/// A node and the pods assigned to it.
#[derive(Clone, Debug)]
pub struct NodeInfo {
    /// The node name.
    pub name: String,
    /// The object, for its labels.
    pub object: Arc<Object>,
    /// Resources available to pods.
    pub allocatable: ResourceList,
    /// Maximum number of pods.
    pub pods_max: i64,
    /// The node's taints.
    pub taints: Vec<Taint>,
    /// Whether the node is marked unschedulable.
    pub is_cordoned: bool,
    /// Total requests of the assigned pods.
    pub used: ResourceList,
    /// The assigned pods.
    pub pods: Vec<Arc<Object>>,
    /// Host ports in use.
    pub ports: Vec<HostPort>,
    /// Counts of the pods that are not terminating by controller UID, used for spreading.
    pub pods_by_owner: BTreeMap<Box<str>, i64>,
}

impl NodeInfo {
    /// Creates the view of a Node object, with no pods assigned.
    #[must_use]
    pub fn new(object: &Arc<Object>) -> Self {
        let value = object.value();
        let taint = |taint: &Value| Taint {
            key: text(taint, "key").to_owned(),
            value: text(taint, "value").to_owned(),
            effect: text(taint, "effect").to_owned(),
        };
        let mut taints: Vec<Taint> = items(&value, "spec.taints").map(taint).collect();
        // The node lifecycle controller may not have added the taint yet.
        if !is_condition_true(&value, "Ready")
            && !taints.iter().any(|taint| taint.key.starts_with("node.kubernetes.io/"))
        {
            let (key, effect) =
                ("node.kubernetes.io/not-ready".to_owned(), "NoSchedule".to_owned());
            taints.push(Taint { key, value: String::new(), effect });
        }
        let pods_max = value["status"]["allocatable"]["pods"].as_str().and_then(Quantity::parse);
        Self {
            name: object.key.name.to_string(),
            object: Arc::clone(object),
            allocatable: ResourceList::from_value(&value["status"]["allocatable"]),
            pods_max: pods_max.map_or(PODS_DEFAULT, Quantity::value),
            taints,
            is_cordoned: value["spec"]["unschedulable"] == true,
            used: ResourceList::default(),
            pods: Vec::new(),
            ports: Vec::new(),
            pods_by_owner: BTreeMap::new(),
        }
    }

    /// Returns a copy with no pods assigned.
    pub(super) fn without_pods(&self) -> Self {
        Self {
            used: ResourceList::default(),
            pods: Vec::new(),
            ports: Vec::new(),
            pods_by_owner: BTreeMap::new(),
            name: self.name.clone(),
            object: Arc::clone(&self.object),
            allocatable: self.allocatable.clone(),
            pods_max: self.pods_max,
            taints: self.taints.clone(),
            is_cordoned: self.is_cordoned,
        }
    }

    /// Assigns a pod and accounts for its resources.
    pub(super) fn add_pod(&mut self, pod: &Arc<Object>) {
        let info = pod.pod();
        self.used = self.used.combine(&info.requests, i64::saturating_add);
        self.ports.extend_from_slice(&info.host_ports);
        if let Some(owner) = pod.controller().filter(|_| !pod.is_terminating) {
            *self.pods_by_owner.entry(owner.uid.clone()).or_default() += 1;
        }
        self.pods.push(Arc::clone(pod));
    }
}

/// All nodes of the cluster and their pods.
#[derive(Debug, Default)]
pub struct NodeSet {
    /// The nodes.
    pub infos: Vec<NodeInfo>,
    /// Pods with required anti-affinity, each with the index of its node.
    pub(super) pods_with_anti_affinity: Vec<(Arc<Object>, usize)>,
}

impl NodeSet {
    /// Collects the nodes and their non-terminal pods from a snapshot.
    #[must_use]
    pub fn from_snapshot(snapshot: &Snapshot) -> Self {
        let mut nodes = Self::default();
        for object in snapshot.all(resources::nodes()).filter(|node| !node.is_terminating) {
            nodes.infos.push(NodeInfo::new(object));
            let index = nodes.infos.len() - 1;
            for pod in
                snapshot.pods_on(&object.key.name).filter(|pod| !pod.pod().phase.is_terminal())
            {
                nodes.add_pod(pod, index);
            }
        }
        nodes
    }

    pub(super) fn add_pod(&mut self, pod: &Arc<Object>, index: usize) {
        self.infos[index].add_pod(pod);
        if !pod.pod().anti_affinity_terms.is_empty() {
            self.pods_with_anti_affinity.push((Arc::clone(pod), index));
        }
    }

    /// Selects the best node for a pod and assumes the pod on it.
    ///
    /// # Errors
    /// Returns the filter failures of every node if none fits.
    pub(super) fn schedule(
        &mut self,
        pod: &Arc<Object>,
        constraints: &PodConstraints,
        topology: &affinity::TopologyState,
    ) -> Result<&str, FitError> {
        let mut failures: Vec<Vec<FilterReason>> = Vec::new();
        let siblings = Siblings::new(constraints, &self.infos);
        let mut best = None;
        for (index, node) in self.infos.iter().enumerate() {
            if let Some(reasons) = filter_node(constraints, node).or_else(|| topology.filter(node))
            {
                failures.push(reasons);
                continue;
            }
            let score = (
                siblings.center_rank(constraints, node),
                score(constraints, node, &siblings) + topology.score(node),
            );
            if best.is_none_or(|(best_score, _)| score > best_score) {
                best = Some((score, index));
            }
        }
        let Some((_, index)) = best else { return Err(FitError(failures)) };
        self.add_pod(pod, index);
        Ok(&self.infos[index].name)
    }
}

/// Per-node filter failures of an unschedulable pod, displayed in the kube-scheduler format.
#[derive(Debug)]
pub(super) struct FitError(Vec<Vec<FilterReason>>);

impl std::fmt::Display for FitError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.0.is_empty() {
            return f.write_str("no nodes available to schedule pods");
        }
        write!(
            f,
            "0/{} nodes are available: {}.",
            self.0.len(),
            summarize_reasons(self.0.iter().flatten())
        )
    }
}

impl FitError {
    /// Returns the message extended with the reason that preemption did not help.
    pub(super) fn with_preemption_failure(&self, may_preempt: bool) -> String {
        let total = self.0.len();
        if total == 0 {
            return self.to_string();
        }
        if !may_preempt {
            return format!("{self} preemption: not eligible due to preemptionPolicy=Never.");
        }
        let preemption_reason = |reasons: &Vec<FilterReason>| {
            if reasons.iter().all(FilterReason::is_resolvable_by_preemption) {
                "No preemption victims found for incoming pod"
            } else {
                "Preemption is not helpful for scheduling"
            }
        };
        let summary = summarize_reasons(self.0.iter().map(preemption_reason));
        format!("{self} preemption: 0/{total} nodes are available: {summary}.")
    }
}

/// Formats the distinct reasons with their counts, sorted.
fn summarize_reasons(reasons: impl Iterator<Item = impl ToString>) -> String {
    let mut counts = BTreeMap::<String, usize>::new();
    for reason in reasons {
        *counts.entry(reason.to_string()).or_default() += 1;
    }
    let mut reasons: Vec<String> =
        counts.into_iter().map(|(reason, count)| format!("{count} {reason}")).collect();
    reasons.sort();
    reasons.join(", ")
}
