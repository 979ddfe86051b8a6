//! Inter-pod affinity, anti-affinity and topology spread constraints.
//!
//! Source: "Assigning Pods to Nodes" and "Pod Topology Spread Constraints" in the Kubernetes
//! documentation.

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

pub(super) const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";
/// Score per matching pod at weight 1. Soft spread constraints use the maximum weight.
const SCORE_PER_POD: i64 = 200;
const WEIGHT_MAX: i64 = 100;

/// Pod counts by topology domain.
type Counts = BTreeMap<String, i64>;

/// A pod selector and a topology key.
#[derive(Debug)]
struct Term {
    /// The topology key. Nodes with the same value for this label form a domain.
    key: String,
    /// `None` matches no pods.
    selector: Option<Selector>,
    /// `None` matches all namespaces.
    namespaces: Option<BTreeSet<String>>,
}

impl Term {
    /// Parses a term of a pod with the given labels and namespace.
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

    /// Counts the matching pods in each domain.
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

/// Returns the count for the node's domain, or `None` if the node lacks the topology key.
fn domain_count(counts: &Counts, key: &str, node: &NodeInfo) -> Option<i64> {
    node.object.label(key).map(|value| counts.get(value).copied().unwrap_or(0))
}

/// A `DoNotSchedule` topology spread constraint.
#[derive(Debug)]
struct TopologySpread {
    key: String,
    counts: Counts,
    max_skew: i64,
    /// 1 if the incoming pod matches its own selector, otherwise 0.
    self_match: i64,
    /// The lowest count of any eligible domain.
    min_count: i64,
}

/// A pod's affinity and spread rules, precomputed for filtering and scoring nodes.
#[derive(Debug, Default)]
pub(super) struct TopologyState {
    spread: Vec<TopologySpread>,
    affinity: Vec<(String, Counts)>,
    /// Whether the pod matches its own affinity terms and no existing pod does.
    is_first: bool,
    anti_affinity: Vec<(String, Counts)>,
    /// Domains excluded by the anti-affinity of existing pods, as label key and value.
    excluded_domains: BTreeSet<(String, String)>,
    /// Soft rules: topology key, counts and score per matching pod.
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

    /// Adds the required affinity terms. Only pods that match all terms are counted.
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
            // Nodes that the pod cannot use for other reasons do not contribute domains.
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
