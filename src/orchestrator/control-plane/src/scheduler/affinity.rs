//! Pods that want to be near others, or far from them, or evenly spread.
//!
//! Source: Kubernetes' documentation, "Assigning Pods to Nodes" and "Pod Topology Spread Constraints".

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use tripod_kube_api::{
    meta::{items, text},
    selector::{Operator, Requirement, Selector},
};

use super::{
    filter::{FilterReason, PodConstraints},
    nodes::{NodeInfo, NodeSet},
};
use crate::{
    cache::snapshot::Snapshot,
    object::{Object, REQUIRED},
    resources::namespaces,
};

const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";
/// What one pod nearby counts for, where its weight is 1; spreading is worth as much as the highest weight.
const SCORE_PER_POD: i64 = 200;
const WEIGHT_MAX: i64 = 100;

/// Pods by the value that a label of their nodes has.
type Counts = BTreeMap<String, i64>;

/// Which pods a rule is about, and what "near" is.
#[derive(Debug)]
struct Term {
    /// Nodes with the same value of this label are one place.
    key: String,
    /// `None` means no pod.
    selector: Option<Selector>,
    /// `None` means all.
    namespaces: Option<BTreeSet<String>>,
}

impl Term {
    /// Reads a term of a pod with these labels.
    fn parse(
        term: &Value,
        labels: &dyn Fn(&str) -> Option<String>,
        namespace: &str,
        snapshot: &Snapshot,
    ) -> Self {
        let mut selector = Selector::from_label_selector(&term["labelSelector"]);
        for (field, operator) in
            [("matchLabelKeys", Operator::In), ("mismatchLabelKeys", Operator::NotIn)]
        {
            for key in items(term, field).filter_map(Value::as_str) {
                if let (Some(selector), Some(value)) = (&mut selector, labels(key)) {
                    let (key, operator) = (key.to_owned(), operator.clone());
                    selector.0.push(Requirement { key, operator, values: BTreeSet::from([value]) });
                }
            }
        }
        let mut names: BTreeSet<String> =
            items(term, "namespaces").filter_map(Value::as_str).map(str::to_owned).collect();
        let namespace_selector = &term["namespaceSelector"];
        if let Some(namespace_selector) = Selector::from_label_selector(namespace_selector) {
            if namespace_selector.is_empty() {
                return Self {
                    key: text(term, "topologyKey").to_owned(),
                    selector,
                    namespaces: None,
                };
            }
            let selected = snapshot
                .all(namespaces())
                .filter(|object| namespace_selector.matches(|key| object.label(key)));
            names.extend(selected.map(|object| object.key.name.to_string()));
        } else if names.is_empty() {
            names.insert(namespace.to_owned());
        }
        Self { key: text(term, "topologyKey").to_owned(), selector, namespaces: Some(names) }
    }

    fn for_incoming(term: &Value, constraints: &PodConstraints, snapshot: &Snapshot) -> Self {
        Self::parse(
            term,
            &|key| constraints.labels[key].as_str().map(str::to_owned),
            &constraints.namespace,
            snapshot,
        )
    }

    fn matches<'a>(&self, namespace: &str, label: impl Fn(&str) -> Option<&'a str>) -> bool {
        self.namespaces.as_ref().is_none_or(|names| names.contains(namespace))
            && self.selector.as_ref().is_some_and(|selector| selector.matches(label))
    }

    fn matches_pod(&self, pod: &Object) -> bool {
        self.matches(&pod.key.namespace, |key| pod.label(key))
    }

    fn matches_incoming(&self, constraints: &PodConstraints) -> bool {
        self.matches(&constraints.namespace, |key| constraints.labels[key].as_str())
    }

    /// Its pods, by place.
    fn count(&self, nodes: &NodeSet) -> Counts {
        let mut counts = Counts::new();
        for node in &nodes.infos {
            let Some(value) = node.object.label(&self.key) else { continue };
            let count = node.pods.iter().filter(|pod| self.matches_pod(pod)).count();
            *counts.entry(value.to_owned()).or_default() +=
                i64::try_from(count).unwrap_or(i64::MAX);
        }
        counts
    }
}

/// How many pods of a rule are where a node is.
fn domain_count(counts: &Counts, key: &str, node: &NodeInfo) -> Option<i64> {
    node.object.label(key).map(|value| counts.get(value).copied().unwrap_or(0))
}

/// No place may have so many more pods than another.
#[derive(Debug)]
struct TopologySpread {
    key: String,
    counts: Counts,
    max_skew: i64,
    /// The pod counts where it comes to.
    self_match: i64,
    /// Of all places, the fewest.
    min_count: i64,
}

/// The rules of one pod, ready to be asked for each node.
#[derive(Debug, Default)]
pub(super) struct TopologyState {
    spread: Vec<TopologySpread>,
    affinity: Vec<(String, Counts)>,
    /// There is nobody yet whom this pod could be near, and it would be one of them.
    is_first: bool,
    anti_affinity: Vec<(String, Counts)>,
    /// Labels of places where a pod is that wants this one away.
    excluded_domains: BTreeSet<(String, String)>,
    /// What is only wished for: each pod there counts so much.
    preferred: Vec<(String, Counts, i64)>,
}

impl TopologyState {
    pub(super) fn new(constraints: &PodConstraints, nodes: &NodeSet, snapshot: &Snapshot) -> Self {
        let mut state = Self::default();
        for (pod, index) in &nodes.pods_with_anti_affinity {
            let labels = |key: &str| pod.label(key).map(str::to_owned);
            for term in &pod.pod().anti_affinity_terms {
                let term = Term::parse(term, &labels, &pod.key.namespace, snapshot);
                if let Some(value) = nodes.infos[*index].object.label(&term.key)
                    && term.matches_incoming(constraints)
                {
                    state.excluded_domains.insert((term.key, value.to_owned()));
                }
            }
        }
        let count_term = |term: &Value| {
            let term = Term::for_incoming(term, constraints, snapshot);
            let counts = term.count(nodes);
            (term.key, counts)
        };
        state.anti_affinity =
            items(&constraints.affinity["podAntiAffinity"], REQUIRED).map(count_term).collect();
        state.add_required_affinity(constraints, nodes, snapshot);
        for (field, sign) in [("podAffinity", 1), ("podAntiAffinity", -1)] {
            for rule in items(&constraints.affinity[field], PREFERRED) {
                let (key, counts) = count_term(&rule["podAffinityTerm"]);
                state.preferred.push((
                    key,
                    counts,
                    sign * SCORE_PER_POD * rule["weight"].as_i64().unwrap_or(1),
                ));
            }
        }
        state.add_spread_constraints(constraints, nodes, snapshot);
        state
    }

    /// Only pods that all terms are about count for any of them.
    fn add_required_affinity(
        &mut self,
        constraints: &PodConstraints,
        nodes: &NodeSet,
        snapshot: &Snapshot,
    ) {
        let terms = items(&constraints.affinity["podAffinity"], REQUIRED);
        let terms: Vec<Term> =
            terms.map(|term| Term::for_incoming(term, constraints, snapshot)).collect();
        if terms.is_empty() {
            return;
        }
        let mut affinity: Vec<(String, Counts)> =
            terms.iter().map(|term| (term.key.clone(), Counts::new())).collect();
        for node in &nodes.infos {
            let count = node
                .pods
                .iter()
                .filter(|pod| terms.iter().all(|term| term.matches_pod(pod)))
                .count();
            for (key, counts) in affinity.iter_mut().filter(|_| count > 0) {
                if let Some(value) = node.object.label(key) {
                    *counts.entry(value.to_owned()).or_default() +=
                        i64::try_from(count).unwrap_or(i64::MAX);
                }
            }
        }
        self.is_first = affinity.iter().all(|(_, counts)| counts.is_empty())
            && terms.iter().all(|term| term.matches_incoming(constraints));
        self.affinity = affinity;
    }

    fn add_spread_constraints(
        &mut self,
        constraints: &PodConstraints,
        nodes: &NodeSet,
        snapshot: &Snapshot,
    ) {
        let is_hard = |rule: &&Value| text(rule, "whenUnsatisfiable") != "ScheduleAnyway";
        let rules: Vec<&Value> = constraints.spread.as_array().into_iter().flatten().collect();
        let hard: Vec<&Value> = rules.iter().copied().filter(is_hard).collect();
        let has_all_keys = |node: &&NodeInfo| {
            hard.iter().all(|rule| node.object.label(text(rule, "topologyKey")).is_some())
        };
        for rule in &rules {
            let term = Term::for_incoming(rule, constraints, snapshot);
            if !is_hard(rule) {
                let counts = term.count(nodes);
                self.preferred.push((term.key, counts, -SCORE_PER_POD * WEIGHT_MAX));
                continue;
            }
            // Nodes that the pod cannot go to for other reasons are no places that lack it.
            let honors_taints = text(rule, "nodeTaintsPolicy") == "Honor";
            let honors_affinity = text(rule, "nodeAffinityPolicy") != "Ignore";
            let is_eligible = |node: &&NodeInfo| {
                (!honors_affinity || constraints.matches_node(&node.object))
                    && (!honors_taints || constraints.untolerated_taint(node).is_none())
            };
            let mut counts = Counts::new();
            for node in nodes.infos.iter().filter(has_all_keys).filter(is_eligible) {
                let Some(value) = node.object.label(&term.key) else { continue };
                let live =
                    |pod: &&std::sync::Arc<Object>| !pod.is_terminating && term.matches_pod(pod);
                let count = node.pods.iter().filter(live).count();
                *counts.entry(value.to_owned()).or_default() +=
                    i64::try_from(count).unwrap_or(i64::MAX);
            }
            let min_domains =
                usize::try_from(rule["minDomains"].as_i64().unwrap_or(1)).unwrap_or(1);
            let min_count = if counts.len() < min_domains {
                0
            } else {
                counts.values().min().copied().unwrap_or(0)
            };
            let (max_skew, self_match) = (
                rule["maxSkew"].as_i64().unwrap_or(1),
                i64::from(term.matches_incoming(constraints)),
            );
            self.spread.push(TopologySpread {
                key: term.key,
                counts,
                max_skew,
                self_match,
                min_count,
            });
        }
    }

    pub(super) fn filter(&self, node: &NodeInfo) -> Option<Vec<FilterReason>> {
        let spread_failure =
            self.spread.iter().find_map(|rule| match domain_count(&rule.counts, &rule.key, node) {
                None => Some(FilterReason::MissingTopologyLabel),
                Some(count) => (count + rule.self_match - rule.min_count > rule.max_skew)
                    .then_some(FilterReason::TopologySpread),
            });
        let affinity_holds = || {
            let mut matches =
                self.affinity.iter().map(|(key, counts)| domain_count(counts, key, node));
            if self.is_first {
                matches.all(|count| count.is_some())
            } else {
                matches.all(|count| count.is_some_and(|count| count > 0))
            }
        };
        let anti_affinity_holds = || {
            self.anti_affinity
                .iter()
                .all(|(key, counts)| domain_count(counts, key, node).unwrap_or(0) == 0)
        };
        let is_excluded = || {
            self.excluded_domains.iter().any(|(key, value)| node.object.label(key) == Some(value))
        };
        let failure = if spread_failure.is_some() {
            spread_failure
        } else if !affinity_holds() {
            Some(FilterReason::PodAffinity)
        } else if !anti_affinity_holds() {
            Some(FilterReason::PodAntiAffinity)
        } else {
            is_excluded().then_some(FilterReason::ExistingAntiAffinity)
        };
        failure.map(|reason| vec![reason])
    }

    pub(super) fn score(&self, node: &NodeInfo) -> i64 {
        self.preferred
            .iter()
            .map(|(key, counts, weight)| domain_count(counts, key, node).unwrap_or(0) * weight)
            .sum()
    }
}
