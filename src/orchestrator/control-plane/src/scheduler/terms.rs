//! Inter-pod affinity terms and topology spread constraints, compiled into queries for counts.
//!
//! Source: "Assigning Pods to Nodes" and "Pod Topology Spread Constraints" in the Kubernetes
//! documentation.

use std::{
    collections::{BTreeSet, HashMap},
    hash::{DefaultHasher, Hash, Hasher as _},
    sync::Arc,
};

use k8s_openapi::api::core::v1::{PodAffinityTerm, PodSpec, Toleration, TopologySpreadConstraint};
use tripod_kube_api::selector::{Operator, Requirement, Selector};

use super::{
    filter::{NodeAffinity, PodConstraints, selector_size, tolerates_node},
    nodes::NodeSpec,
};
use crate::{object::Object, runtime::controller::label_selector};

/// Maximum number of affinity terms and spread constraints of a pod.
pub(super) const TERMS_MAX: usize = 16;
/// Maximum number of selector requirements in all of those together.
pub(super) const TERM_REQUIREMENTS_MAX: usize = 128;
/// Weight of a `ScheduleAnyway` constraint: the highest that an affinity term can have.
const SOFT_SPREAD_WEIGHT: i64 = 100;

/// Namespace objects by name, for namespace selectors.
pub(super) type Namespaces = HashMap<Arc<str>, Arc<Object>>;

/// Returns a hash that is the same on every member.
pub(super) fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// Identifies the objects of a scope, such as a namespace, that have a label. A collision is
/// harmless, because everything found in a bucket is matched again.
pub(super) fn bucket(scope: &str, label: Option<(&str, &str)>) -> u64 {
    hash((scope, label))
}

/// Returns the buckets of `object` in `scope`: one per label, and one of the whole scope.
pub(super) fn buckets<'a>(object: &'a Object, scope: &'a str) -> impl Iterator<Item = u64> {
    let labels = object.labels.iter().map(|(key, value)| Some((&**key, &**value)));
    labels.chain([None]).map(move |label| bucket(scope, label))
}

/// Returns the buckets of a pod. The empty scope stands for all namespaces.
pub(super) fn pod_buckets(pod: &Object) -> impl Iterator<Item = u64> {
    buckets(pod, &pod.key.namespace).chain(buckets(pod, ""))
}

/// Selects pods by namespace and labels.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PodMatcher {
    /// `None` matches no pods.
    selector: Option<Selector>,
    namespaces: BTreeSet<String>,
    /// Selects namespaces in addition to the listed ones.
    namespace_selector: Option<Selector>,
}

/// Adds a requirement for each of `keys` with the value of that label on `pod`.
fn add_label_keys(
    selector: &mut Option<Selector>,
    keys: Option<&Vec<String>>,
    operator: &Operator,
    pod: &Object,
) {
    let Some(selector) = selector else { return };
    selector.0.extend(keys.into_iter().flatten().filter_map(|key| {
        let values = BTreeSet::from([pod.label(key)?.to_owned()]);
        Some(Requirement { key: key.clone(), operator: operator.clone(), values })
    }));
}

impl PodMatcher {
    fn for_term(term: &PodAffinityTerm, pod: &Object) -> Self {
        let mut selector = label_selector(term.label_selector.as_ref());
        add_label_keys(&mut selector, term.match_label_keys.as_ref(), &Operator::In, pod);
        add_label_keys(&mut selector, term.mismatch_label_keys.as_ref(), &Operator::NotIn, pod);
        let mut namespaces: BTreeSet<String> = term.namespaces.iter().flatten().cloned().collect();
        let namespace_selector = label_selector(term.namespace_selector.as_ref());
        if namespaces.is_empty() && namespace_selector.is_none() {
            namespaces.insert(pod.key.namespace.to_string());
        }
        Self { selector, namespaces, namespace_selector }
    }

    fn for_constraint(constraint: &TopologySpreadConstraint, pod: &Object) -> Self {
        let mut selector = label_selector(constraint.label_selector.as_ref());
        add_label_keys(&mut selector, constraint.match_label_keys.as_ref(), &Operator::In, pod);
        let namespaces = BTreeSet::from([pod.key.namespace.to_string()]);
        Self { selector, namespaces, namespace_selector: None }
    }

    pub(super) fn matches(&self, pod: &Object, namespaces: &Namespaces) -> bool {
        let is_selected = |selector: &Selector| {
            let namespace = namespaces.get(&pod.key.namespace);
            selector.matches(|key| namespace?.label(key))
        };
        (self.namespaces.contains(&*pod.key.namespace)
            || self.namespace_selector.as_ref().is_some_and(is_selected))
            && self.selector.as_ref().is_some_and(|selector| selector.matches(|key| pod.label(key)))
    }

    /// Returns the only namespace whose pods can match, or the empty string if there are several.
    pub(super) fn scope(&self) -> &str {
        let is_single = self.namespaces.len() == 1 && self.namespace_selector.is_none();
        self.namespaces.first().filter(|_| is_single).map_or("", String::as_str)
    }

    /// Returns sets of buckets. Each set on its own contains every matching pod, and the last is
    /// the whole scope.
    pub(super) fn covers(&self) -> impl Iterator<Item = Vec<u64>> {
        let requirements = self.selector.iter().flat_map(|selector| &selector.0);
        let labeled = requirements.filter(|entry| entry.operator == Operator::In).map(|entry| {
            entry
                .values
                .iter()
                .map(|value| bucket(self.scope(), Some((&entry.key, value))))
                .collect()
        });
        labeled.chain([vec![bucket(self.scope(), None)]])
    }

    pub(super) fn reads_namespace_labels(&self) -> bool {
        self.namespace_selector.as_ref().is_some_and(|selector| !selector.is_empty())
    }

    fn size(&self) -> usize {
        let selectors = self.selector.iter().chain(&self.namespace_selector);
        selectors.map(selector_size).sum::<usize>() + self.namespaces.len() / 16
    }
}

/// The nodes that a `DoNotSchedule` constraint takes into account.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct EligibleNodes {
    /// The topology keys of all such constraints of the pod.
    keys: Vec<String>,
    /// `None` ignores node labels.
    affinity: Option<NodeAffinity>,
    /// `None` ignores taints.
    tolerations: Option<Vec<Toleration>>,
}

/// Asks for the number of matching pods in each topology domain.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Query {
    /// A pod is counted if all of them match.
    pub(super) matchers: Vec<PodMatcher>,
    /// The topology key. Nodes with the same value for this label form a domain.
    pub(super) key: String,
    /// If present, pods on other nodes and terminating pods are not counted.
    pub(super) eligible: Option<EligibleNodes>,
}

impl Query {
    pub(super) fn matches(&self, pod: &Object, namespaces: &Namespaces) -> bool {
        !(pod.is_terminating && self.eligible.is_some())
            && self.matchers.iter().all(|matcher| matcher.matches(pod, namespaces))
    }

    /// Returns the domain in which the node's pods are counted, if any.
    pub(super) fn domain<'a>(&self, node: &'a NodeSpec) -> Option<&'a str> {
        let is_eligible = |eligible: &EligibleNodes| {
            eligible.keys.iter().all(|key| node.label(key).is_some())
                && eligible.affinity.as_ref().is_none_or(|affinity| affinity.matches(&node.object))
                && eligible.tolerations.as_ref().is_none_or(|all| tolerates_node(all, node))
        };
        node.label(&self.key).filter(|_| self.eligible.as_ref().is_none_or(is_eligible))
    }

    /// Returns the number of requirements to evaluate per pod.
    pub(super) fn size(&self) -> usize {
        let eligible = self.eligible.as_ref().map_or(0, |eligible| {
            eligible.keys.len()
                + eligible.affinity.as_ref().map_or(0, NodeAffinity::size)
                + eligible.tolerations.as_ref().map_or(0, Vec::len)
        });
        1 + eligible + self.matchers.iter().map(PodMatcher::size).sum::<usize>()
    }
}

/// How the counts of a query restrict or score nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RuleKind {
    /// A `DoNotSchedule` topology spread constraint.
    Spread {
        max_skew: i64,
        min_domains: usize,
    },
    Affinity,
    AntiAffinity,
    /// A soft rule and its weight, which is negative for anti-affinity and spreading.
    Preferred(i64),
}

/// An affinity term or spread constraint of a pending pod.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Rule {
    pub(super) kind: RuleKind,
    pub(super) query: Query,
}

/// Returns the required and preferred affinity and anti-affinity terms.
fn affinity_terms(spec: &PodSpec) -> Vec<(RuleKind, &PodAffinityTerm)> {
    let affinity = spec.affinity.as_ref();
    let attracting = affinity.and_then(|all| all.pod_affinity.as_ref()).map(|rules| {
        let required = &rules.required_during_scheduling_ignored_during_execution;
        let preferred = &rules.preferred_during_scheduling_ignored_during_execution;
        (RuleKind::Affinity, required, 1, preferred)
    });
    let repelling = affinity.and_then(|all| all.pod_anti_affinity.as_ref()).map(|rules| {
        let required = &rules.required_during_scheduling_ignored_during_execution;
        let preferred = &rules.preferred_during_scheduling_ignored_during_execution;
        (RuleKind::AntiAffinity, required, -1, preferred)
    });
    let mut terms = Vec::new();
    for (kind, required, sign, preferred) in attracting.into_iter().chain(repelling) {
        terms.extend(required.iter().flatten().map(|term| (kind, term)));
        terms.extend(preferred.iter().flatten().map(|term| {
            (RuleKind::Preferred(sign * i64::from(term.weight)), &term.pod_affinity_term)
        }));
    }
    terms
}

/// Compiles the rules of a pod, in the order in which failures are reported. Returns `None` if they
/// exceed [`TERMS_MAX`] or [`TERM_REQUIREMENTS_MAX`].
pub(super) fn rules(spec: &PodSpec, pod: &Object, nodes: &PodConstraints) -> Option<Vec<Rule>> {
    let terms = affinity_terms(spec);
    let constraints = spec.topology_spread_constraints.as_deref().unwrap_or_default();
    if terms.len() + constraints.len() > TERMS_MAX {
        return None;
    }
    // Queries outlive their pods, and no label has a key of over 317 bytes.
    let shorten = |key: &String| format!("{key:.318}");
    let rule = |kind, matcher, key: &String, eligible| Rule {
        kind,
        query: Query { matchers: vec![matcher], key: shorten(key), eligible },
    };
    let is_hard = |entry: &&TopologySpreadConstraint| entry.when_unsatisfiable != "ScheduleAnyway";
    let mut rules = Vec::new();
    for entry in constraints {
        let matcher = PodMatcher::for_constraint(entry, pod);
        if !is_hard(&entry) {
            let kind = RuleKind::Preferred(-SOFT_SPREAD_WEIGHT);
            rules.push(rule(kind, matcher, &entry.topology_key, None));
            continue;
        }
        let honors_affinity = entry.node_affinity_policy.as_deref() != Some("Ignore");
        let honors_taints = entry.node_taints_policy.as_deref() == Some("Honor");
        let eligible = EligibleNodes {
            keys: constraints
                .iter()
                .filter(is_hard)
                .map(|hard| shorten(&hard.topology_key))
                .collect(),
            affinity: honors_affinity.then(|| nodes.affinity.clone()),
            tolerations: honors_taints.then(|| nodes.tolerations.clone()),
        };
        let min_domains = usize::try_from(entry.min_domains.unwrap_or(1)).unwrap_or(1);
        let kind = RuleKind::Spread { max_skew: entry.max_skew.into(), min_domains };
        rules.push(rule(kind, matcher, &entry.topology_key, Some(eligible)));
    }
    for (kind, term) in terms {
        rules.push(rule(kind, PodMatcher::for_term(term, pod), &term.topology_key, None));
    }
    let matchers = rules.iter().flat_map(|rule| &rule.query.matchers);
    if matchers.map(PodMatcher::size).sum::<usize>() > TERM_REQUIREMENTS_MAX {
        return None;
    }
    // Only pods that match all required affinity terms satisfy any of them.
    let is_affinity = |rule: &Rule| rule.kind == RuleKind::Affinity;
    let required = rules.iter().filter(|rule| is_affinity(rule));
    let all: Vec<PodMatcher> = required.flat_map(|rule| rule.query.matchers.clone()).collect();
    for rule in rules.iter_mut().filter(|rule| is_affinity(rule)) {
        rule.query.matchers.clone_from(&all);
    }
    Some(rules)
}

/// A required anti-affinity term of a placed pod, which keeps matching pods out of its domain.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct AntiAffinityTerm {
    pub(super) matcher: PodMatcher,
    pub(super) key: String,
    /// The namespace of the pod that has the term.
    pub(super) owner: Arc<str>,
}

/// Returns a pod's required anti-affinity terms. A pod created with `nodeName` may exceed the
/// limits; only the terms within them are returned.
pub(super) fn anti_affinity_terms(spec: &PodSpec, pod: &Object) -> Vec<AntiAffinityTerm> {
    let required = affinity_terms(spec).into_iter().filter(|term| term.0 == RuleKind::AntiAffinity);
    let terms = required.take(TERMS_MAX).map(|(_, term)| AntiAffinityTerm {
        matcher: PodMatcher::for_term(term, pod),
        key: term.topology_key.clone(),
        owner: Arc::clone(&pod.key.namespace),
    });
    let mut size = 0;
    let is_within_limit = |term: &AntiAffinityTerm| {
        size += term.matcher.size();
        size <= TERM_REQUIREMENTS_MAX
    };
    terms.take_while(is_within_limit).collect()
}
