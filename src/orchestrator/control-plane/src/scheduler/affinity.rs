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
    filter::{Refusal, Wishes},
    nodes::{Node, Nodes},
};
use crate::{
    cache::snapshot::World,
    object::{Object, REQUIRED},
    resources::namespaces,
};

const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";
/// What one pod nearby counts for, where its weight is 1; spreading is worth as much as the highest weight.
const NEARBY: i64 = 200;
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
    fn of(
        term: &Value,
        labels: &dyn Fn(&str) -> Option<String>,
        namespace: &str,
        world: &World,
    ) -> Self {
        let mut selector = Selector::of_object(&term["labelSelector"]);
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
        let mut named: BTreeSet<String> =
            items(term, "namespaces").filter_map(Value::as_str).map(str::to_owned).collect();
        let chosen = &term["namespaceSelector"];
        if let Some(chosen) = Selector::of_object(chosen) {
            if chosen.is_empty() {
                return Self {
                    key: text(term, "topologyKey").to_owned(),
                    selector,
                    namespaces: None,
                };
            }
            let all = world.all(namespaces()).filter(|one| chosen.matches(|key| one.label(key)));
            named.extend(all.map(|one| one.key.name.to_string()));
        } else if named.is_empty() {
            named.insert(namespace.to_owned());
        }
        Self { key: text(term, "topologyKey").to_owned(), selector, namespaces: Some(named) }
    }

    fn of_wishes(term: &Value, wishes: &Wishes, world: &World) -> Self {
        Self::of(
            term,
            &|key| wishes.labels[key].as_str().map(str::to_owned),
            &wishes.namespace,
            world,
        )
    }

    fn is_about<'a>(&self, namespace: &str, label: impl Fn(&str) -> Option<&'a str>) -> bool {
        self.namespaces.as_ref().is_none_or(|all| all.contains(namespace))
            && self.selector.as_ref().is_some_and(|selector| selector.matches(label))
    }

    fn means(&self, pod: &Object) -> bool {
        self.is_about(&pod.key.namespace, |key| pod.label(key))
    }

    fn means_wishes(&self, wishes: &Wishes) -> bool {
        self.is_about(&wishes.namespace, |key| wishes.labels[key].as_str())
    }

    /// Its pods, by place.
    fn count(&self, nodes: &Nodes) -> Counts {
        let mut counts = Counts::new();
        for node in &nodes.all {
            let Some(value) = node.object.label(&self.key) else { continue };
            let here = node.residents.iter().filter(|pod| self.means(pod)).count();
            *counts.entry(value.to_owned()).or_default() += i64::try_from(here).unwrap_or(i64::MAX);
        }
        counts
    }
}

/// How many pods of a rule are where a node is.
fn here(counts: &Counts, key: &str, node: &Node) -> Option<i64> {
    node.object.label(key).map(|value| counts.get(value).copied().unwrap_or(0))
}

/// No place may have so many more pods than another.
#[derive(Debug)]
struct Even {
    key: String,
    counts: Counts,
    skew: i64,
    /// The pod counts where it comes to.
    own: i64,
    /// Of all places, the fewest.
    least: i64,
}

/// The rules of one pod, ready to be asked for each node.
#[derive(Debug, Default)]
pub(super) struct Spread {
    even: Vec<Even>,
    near: Vec<(String, Counts)>,
    /// There is nobody yet whom this pod could be near, and it would be one of them.
    is_first: bool,
    far: Vec<(String, Counts)>,
    /// Labels of places where a pod is that wants this one away.
    closed: BTreeSet<(String, String)>,
    /// What is only wished for: each pod there counts so much.
    wished: Vec<(String, Counts, i64)>,
}

impl Spread {
    pub(super) fn of(wishes: &Wishes, nodes: &Nodes, world: &World) -> Self {
        let mut spread = Self::default();
        for (pod, place) in &nodes.repelling {
            let labels = |key: &str| pod.label(key).map(str::to_owned);
            for term in &pod.pod().repels {
                let term = Term::of(term, &labels, &pod.key.namespace, world);
                if let Some(value) = nodes.all[*place].object.label(&term.key)
                    && term.means_wishes(wishes)
                {
                    spread.closed.insert((term.key, value.to_owned()));
                }
            }
        }
        let counted = |term: &Value| {
            let term = Term::of_wishes(term, wishes, world);
            let counts = term.count(nodes);
            (term.key, counts)
        };
        spread.far = items(&wishes.affinity["podAntiAffinity"], REQUIRED).map(counted).collect();
        spread.near(wishes, nodes, world);
        for (field, sign) in [("podAffinity", 1), ("podAntiAffinity", -1)] {
            for one in items(&wishes.affinity[field], PREFERRED) {
                let (key, counts) = counted(&one["podAffinityTerm"]);
                spread.wished.push((
                    key,
                    counts,
                    sign * NEARBY * one["weight"].as_i64().unwrap_or(1),
                ));
            }
        }
        spread.evenly(wishes, nodes, world);
        spread
    }

    /// Only pods that all terms are about count for any of them.
    fn near(&mut self, wishes: &Wishes, nodes: &Nodes, world: &World) {
        let terms = items(&wishes.affinity["podAffinity"], REQUIRED);
        let terms: Vec<Term> = terms.map(|term| Term::of_wishes(term, wishes, world)).collect();
        if terms.is_empty() {
            return;
        }
        let mut near: Vec<(String, Counts)> =
            terms.iter().map(|term| (term.key.clone(), Counts::new())).collect();
        for node in &nodes.all {
            let here = node
                .residents
                .iter()
                .filter(|pod| terms.iter().all(|term| term.means(pod)))
                .count();
            for (key, counts) in near.iter_mut().filter(|_| here > 0) {
                if let Some(value) = node.object.label(key) {
                    *counts.entry(value.to_owned()).or_default() +=
                        i64::try_from(here).unwrap_or(i64::MAX);
                }
            }
        }
        self.is_first = near.iter().all(|(_, counts)| counts.is_empty())
            && terms.iter().all(|term| term.means_wishes(wishes));
        self.near = near;
    }

    fn evenly(&mut self, wishes: &Wishes, nodes: &Nodes, world: &World) {
        let is_hard = |one: &&Value| text(one, "whenUnsatisfiable") != "ScheduleAnyway";
        let all: Vec<&Value> = wishes.spread.as_array().into_iter().flatten().collect();
        let hard: Vec<&Value> = all.iter().copied().filter(is_hard).collect();
        let has_all = |node: &&Node| {
            hard.iter().all(|one| node.object.label(text(one, "topologyKey")).is_some())
        };
        for one in &all {
            let term = Term::of_wishes(one, wishes, world);
            if !is_hard(one) {
                let counts = term.count(nodes);
                self.wished.push((term.key, counts, -NEARBY * WEIGHT_MAX));
                continue;
            }
            // Nodes that the pod cannot go to for other reasons are no places that lack it.
            let counts_by_taint = text(one, "nodeTaintsPolicy") == "Honor";
            let counts_by_wish = text(one, "nodeAffinityPolicy") != "Ignore";
            let is_place = |node: &&Node| {
                (!counts_by_wish || wishes.wants(&node.object))
                    && (!counts_by_taint || wishes.untolerated(node).is_none())
            };
            let mut counts = Counts::new();
            for node in nodes.all.iter().filter(has_all).filter(is_place) {
                let Some(value) = node.object.label(&term.key) else { continue };
                let live = |pod: &&std::sync::Arc<Object>| !pod.is_terminating && term.means(pod);
                let here = node.residents.iter().filter(live).count();
                *counts.entry(value.to_owned()).or_default() +=
                    i64::try_from(here).unwrap_or(i64::MAX);
            }
            let places_min = usize::try_from(one["minDomains"].as_i64().unwrap_or(1)).unwrap_or(1);
            let least = if counts.len() < places_min {
                0
            } else {
                counts.values().min().copied().unwrap_or(0)
            };
            let (skew, own) =
                (one["maxSkew"].as_i64().unwrap_or(1), i64::from(term.means_wishes(wishes)));
            self.even.push(Even { key: term.key, counts, skew, own, least });
        }
    }

    pub(super) fn refusal(&self, node: &Node) -> Option<Vec<Refusal>> {
        let uneven = self.even.iter().find_map(|rule| match here(&rule.counts, &rule.key, node) {
            None => Some(Refusal::Placeless),
            Some(here) => (here + rule.own - rule.least > rule.skew).then_some(Refusal::Uneven),
        });
        let is_near = || {
            let mut found = self.near.iter().map(|(key, counts)| here(counts, key, node));
            if self.is_first {
                found.all(|here| here.is_some())
            } else {
                found.all(|here| here.is_some_and(|here| here > 0))
            }
        };
        let is_far =
            || self.far.iter().all(|(key, counts)| here(counts, key, node).unwrap_or(0) == 0);
        let is_closed =
            || self.closed.iter().any(|(key, value)| node.object.label(key) == Some(value));
        let refused = if uneven.is_some() {
            uneven
        } else if !is_near() {
            Some(Refusal::TooFar)
        } else if !is_far() {
            Some(Refusal::TooNear)
        } else {
            is_closed().then_some(Refusal::Repelled)
        };
        refused.map(|one| vec![one])
    }

    pub(super) fn score(&self, node: &Node) -> i64 {
        self.wished
            .iter()
            .map(|(key, counts, each)| here(counts, key, node).unwrap_or(0) * each)
            .sum()
    }
}
