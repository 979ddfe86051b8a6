//! Nodes as the scheduler sees them: what they have, what is taken, whom they want.

use std::{collections::BTreeMap, sync::Arc};

use serde_json::Value;
use tripod_kube_api::{
    meta::{is_true, items, text},
    quantity::Quantity,
};

use super::{
    affinity,
    filter::{Refusal, Wishes, refusal},
    score::{Siblings, score},
};
use crate::{
    cache::snapshot::World,
    object::{Amounts, HostPort, Object},
    resources,
};

/// Pods on a node that does not say how many it takes, as in Kubernetes.
const PODS_DEFAULT: i64 = 110;

/// What keeps pods away from a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Taint {
    /// Its name.
    pub key: String,
    /// Its value.
    pub value: String,
    /// `NoSchedule`, `PreferNoSchedule` or `NoExecute`.
    pub effect: String,
}

/// One node.
#[derive(Clone, Debug)]
pub struct Node {
    /// Its name.
    pub name: String,
    /// The object, for its labels.
    pub object: Arc<Object>,
    /// What pods may have of it.
    pub allocatable: Amounts,
    /// How many pods it takes.
    pub pods_max: i64,
    /// What keeps pods away.
    pub taints: Vec<Taint>,
    /// It takes no new pods.
    pub is_cordoned: bool,
    /// What its pods request.
    pub used: Amounts,
    /// Them.
    pub residents: Vec<Arc<Object>>,
    /// Ports that they take: protocol, address, port.
    pub ports: Vec<HostPort>,
    /// Pods by the uid of their owner, so that they spread.
    pub siblings: BTreeMap<Box<str>, i64>,
}

impl Node {
    /// The object as a node, without its pods.
    #[must_use]
    pub fn of(object: &Arc<Object>) -> Self {
        let value = object.value();
        let taint = |taint: &Value| Taint {
            key: text(taint, "key").to_owned(),
            value: text(taint, "value").to_owned(),
            effect: text(taint, "effect").to_owned(),
        };
        let mut taints: Vec<Taint> = items(&value, "spec.taints").map(taint).collect();
        // The lifecycle controller says it with a taint a moment later.
        if !is_true(&value, "Ready")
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
            allocatable: Amounts::of(&value["status"]["allocatable"]),
            pods_max: pods_max.map_or(PODS_DEFAULT, Quantity::value),
            taints,
            is_cordoned: value["spec"]["unschedulable"] == true,
            used: Amounts::default(),
            residents: Vec::new(),
            ports: Vec::new(),
            siblings: BTreeMap::new(),
        }
    }

    /// The node as it would be alone.
    pub(super) fn without_pods(&self) -> Self {
        Self {
            used: Amounts::default(),
            residents: Vec::new(),
            ports: Vec::new(),
            siblings: BTreeMap::new(),
            name: self.name.clone(),
            object: Arc::clone(&self.object),
            allocatable: self.allocatable.clone(),
            pods_max: self.pods_max,
            taints: self.taints.clone(),
            is_cordoned: self.is_cordoned,
        }
    }

    /// Counts a pod.
    pub(super) fn add(&mut self, pod: &Arc<Object>) {
        let facts = pod.pod();
        self.used = self.used.with(&facts.requests, i64::saturating_add);
        self.ports.extend_from_slice(&facts.host_ports);
        if let Some(owner) = pod.controller() {
            *self.siblings.entry(owner.uid.clone()).or_default() += 1;
        }
        self.residents.push(Arc::clone(pod));
    }
}

/// All nodes of a cluster, with what their pods take.
#[derive(Debug, Default)]
pub struct Nodes {
    /// The nodes.
    pub all: Vec<Node>,
    /// Pods that want others away from them, with the place of their node.
    pub(super) repelling: Vec<(Arc<Object>, usize)>,
}

impl Nodes {
    /// The nodes of a state.
    #[must_use]
    pub fn of(world: &World) -> Self {
        let mut nodes = Self::default();
        for object in world.all(resources::nodes()).filter(|node| !node.is_terminating) {
            nodes.all.push(Node::of(object));
            let place = nodes.all.len() - 1;
            for pod in world.pods_on(&object.key.name).filter(|pod| !pod.pod().phase.has_ended()) {
                nodes.add(pod, place);
            }
        }
        nodes
    }

    pub(super) fn add(&mut self, pod: &Arc<Object>, place: usize) {
        self.all[place].add(pod);
        if !pod.pod().repels.is_empty() {
            self.repelling.push((Arc::clone(pod), place));
        }
    }

    /// The best node for a pod, which is counted there from now on.
    ///
    /// # Errors
    /// Why there is none, node by node.
    pub(super) fn place(
        &mut self,
        pod: &Arc<Object>,
        wishes: &Wishes,
        spread: &affinity::Spread,
    ) -> Result<&str, Refusals> {
        let mut refused: Vec<Vec<Refusal>> = Vec::new();
        let siblings = Siblings::of(wishes, &self.all);
        let mut best: Option<(i64, usize)> = None;
        for (place, node) in self.all.iter().enumerate() {
            if let Some(why) = refusal(wishes, node).or_else(|| spread.refusal(node)) {
                refused.push(why);
                continue;
            }
            let score = score(wishes, node, &siblings) + spread.score(node);
            if best.is_none_or(|(known, _)| score > known) {
                best = Some((score, place));
            }
        }
        let Some((_, place)) = best else { return Err(Refusals(refused)) };
        self.add(pod, place);
        Ok(&self.all[place].name)
    }
}

/// Why no node takes a pod, node by node. In Kubernetes' words: how many for which reason.
#[derive(Debug)]
pub(super) struct Refusals(Vec<Vec<Refusal>>);

impl std::fmt::Display for Refusals {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.0.is_empty() {
            return f.write_str("no nodes available to schedule pods");
        }
        write!(f, "0/{} nodes are available: {}.", self.0.len(), listed(self.0.iter().flatten()))
    }
}

impl Refusals {
    /// Whether others could make room, said of a pod for which nobody did.
    pub(super) fn without_room(&self, may_preempt: bool) -> String {
        let all = self.0.len();
        if all == 0 {
            return self.to_string();
        }
        if !may_preempt {
            return format!("{self} preemption: not eligible due to preemptionPolicy=Never.");
        }
        let helps = |node: &Vec<Refusal>| {
            if node.iter().all(Refusal::is_by_pods) {
                "No preemption victims found for incoming pod"
            } else {
                "Preemption is not helpful for scheduling"
            }
        };
        let helps = listed(self.0.iter().map(helps));
        format!("{self} preemption: 0/{all} nodes are available: {helps}.")
    }
}

/// Equal reasons counted, in order.
fn listed(reasons: impl Iterator<Item = impl ToString>) -> String {
    let mut counts = BTreeMap::<String, usize>::new();
    for reason in reasons {
        *counts.entry(reason.to_string()).or_default() += 1;
    }
    let mut reasons: Vec<String> =
        counts.into_iter().map(|(why, count)| format!("{count} {why}")).collect();
    reasons.sort();
    reasons.join(", ")
}
