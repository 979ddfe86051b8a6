//! Node filtering: whether a pod can run on a node, regardless of pods on other nodes.

use std::fmt;

use k8s_openapi::api::core::v1::{
    NodeSelectorRequirement, NodeSelectorTerm, PodSpec, Taint, Toleration,
};
use tripod_kube_api::selector::{Operator, Requirement, Selector};

use super::nodes::{NodeSpec, Usage};
use crate::{
    object::{Object, PodInfo},
    runtime::controller::map_selector,
};

/// The only field that a node selector term can match.
pub(super) const NAME_FIELD: &str = "metadata.name";

/// Returns the size of a selector: one per requirement, and one more per 16 values.
pub(super) fn selector_size(selector: &Selector) -> usize {
    selector.0.iter().map(|requirement| 1 + requirement.values.len() / 16).sum()
}

/// A node selector term.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct NodeTerm {
    pub(super) labels: Selector,
    pub(super) fields: Selector,
}

impl NodeTerm {
    /// Returns `None` for an empty or invalid term, which matches no node.
    fn new(term: &NodeSelectorTerm) -> Option<Self> {
        let requirement = |expression: &NodeSelectorRequirement| {
            let operator = match expression.operator.as_str() {
                "In" => Operator::In,
                "NotIn" => Operator::NotIn,
                "Exists" => Operator::Exists,
                "DoesNotExist" => Operator::DoesNotExist,
                "Gt" => Operator::GreaterThan,
                "Lt" => Operator::LessThan,
                _ => return None,
            };
            let values = expression.values.iter().flatten().cloned().collect();
            Some(Requirement { key: expression.key.clone(), operator, values })
        };
        let selector = |expressions: &Option<Vec<NodeSelectorRequirement>>| {
            expressions.iter().flatten().map(requirement).collect::<Option<_>>().map(Selector)
        };
        let (labels, fields) = (selector(&term.match_expressions)?, selector(&term.match_fields)?);
        (!labels.is_empty() || !fields.is_empty()).then_some(Self { labels, fields })
    }

    pub(super) fn matches(&self, node: &Object) -> bool {
        self.labels.matches(|key| node.label(key))
            && self.fields.matches(|key| (key == NAME_FIELD).then_some(&*node.key.name))
    }

    fn size(&self) -> usize {
        selector_size(&self.labels) + selector_size(&self.fields)
    }
}

/// A pod's node selector and required node affinity.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct NodeAffinity {
    pub(super) selector: Selector,
    /// If present, one of the terms must match.
    pub(super) terms: Option<Vec<NodeTerm>>,
}

impl NodeAffinity {
    /// Returns the affinity that requires one of `terms`.
    pub(super) fn any_of(terms: &[NodeSelectorTerm]) -> Self {
        Self { terms: Some(terms.iter().filter_map(NodeTerm::new).collect()), ..Self::default() }
    }

    pub(super) fn matches(&self, node: &Object) -> bool {
        self.selector.matches(|key| node.label(key))
            && self.terms.as_ref().is_none_or(|terms| terms.iter().any(|term| term.matches(node)))
    }

    pub(super) fn size(&self) -> usize {
        selector_size(&self.selector)
            + self.terms.iter().flatten().map(NodeTerm::size).sum::<usize>()
    }
}

/// What a pod requires and prefers of a node's labels and taints.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct PodConstraints {
    pub(super) affinity: NodeAffinity,
    /// Preferred node affinity terms and their weights.
    pub(super) preferred: Vec<(i64, NodeTerm)>,
    pub(super) tolerations: Vec<Toleration>,
}

impl PodConstraints {
    /// Extracts the constraints of a pod or pod template.
    #[must_use]
    pub(crate) fn new(spec: &PodSpec) -> Self {
        let affinity = spec.affinity.as_ref().and_then(|affinity| affinity.node_affinity.as_ref());
        let terms = affinity
            .and_then(|node| node.required_during_scheduling_ignored_during_execution.as_ref())
            .map(|required| {
                required.node_selector_terms.iter().filter_map(NodeTerm::new).collect()
            });
        let preferred = affinity
            .iter()
            .flat_map(|node| &node.preferred_during_scheduling_ignored_during_execution)
            .flatten()
            .filter_map(|term| Some((term.weight.into(), NodeTerm::new(&term.preference)?)));
        let selector = spec.node_selector.as_ref().map(map_selector).unwrap_or_default();
        Self {
            affinity: NodeAffinity { selector, terms },
            preferred: preferred.collect(),
            tolerations: spec.tolerations.clone().unwrap_or_default(),
        }
    }

    /// Returns whether the pod tolerates `taint`.
    #[must_use]
    pub(crate) fn tolerates(&self, taint: &Taint) -> bool {
        self.tolerations.iter().any(|toleration| tolerates(toleration, taint))
    }

    /// Returns whether `node` matches the node selector and required node affinity.
    #[must_use]
    pub(crate) fn matches_node(&self, node: &Object) -> bool {
        self.affinity.matches(node)
    }

    /// Returns the number of requirements and tolerations to evaluate per node.
    pub(super) fn size(&self) -> usize {
        let preferred: usize = self.preferred.iter().map(|(_, term)| term.size()).sum();
        self.affinity.size() + preferred + self.tolerations.len()
    }
}

/// Returns whether `toleration` matches `taint`, regardless of `tolerationSeconds`.
#[must_use]
pub(crate) fn tolerates(toleration: &Toleration, taint: &Taint) -> bool {
    fn text(field: &Option<String>) -> &str {
        field.as_deref().unwrap_or_default()
    }
    let (key, effect) = (text(&toleration.key), text(&toleration.effect));
    let any_value = text(&toleration.operator) == "Exists";
    (effect.is_empty() || effect == taint.effect)
        && (key.is_empty() && any_value || key == taint.key)
        && (any_value || text(&toleration.value) == text(&taint.value))
}

/// Returns whether the tolerations allow scheduling on `node`.
pub(super) fn tolerates_node(tolerations: &[Toleration], node: &NodeSpec) -> bool {
    node.taints.iter().all(|taint| {
        taint.effect == "PreferNoSchedule"
            || tolerations.iter().any(|toleration| tolerates(toleration, taint))
    })
}

/// Why a node was filtered out. `Display` matches the kube-scheduler messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum FilterReason<'a> {
    Cordoned,
    Tainted,
    NodeAffinity,
    PortConflict,
    TooManyPods,
    /// Too little of this resource is free.
    Insufficient(&'a str),
    /// The request for this resource exceeds the node's total allocatable amount.
    ExceedsAllocatable(&'a str),
    PodAffinity,
    PodAntiAffinity,
    /// An existing pod's required anti-affinity is violated.
    ExistingAntiAffinity,
    /// The placement would exceed `maxSkew`.
    TopologySpread,
    /// The node lacks the topology key of a spread constraint.
    MissingTopologyLabel,
    /// The node cannot reach a bound volume.
    VolumeAffinity,
    /// Another pod uses a `ReadWriteOncePod` claim.
    ClaimInUse,
    /// Another pod has chosen a different node for a claim.
    ClaimOnOtherNode,
    /// An unbound claim can neither be bound nor provisioned on the node.
    NoVolume,
}

impl FilterReason<'_> {
    /// Returns whether removing existing pods could resolve the failure.
    pub(super) fn is_resolvable_by_preemption(&self) -> bool {
        matches!(
            self,
            Self::TooManyPods
                | Self::Insufficient(_)
                | Self::PortConflict
                | Self::PodAntiAffinity
                | Self::ExistingAntiAffinity
                | Self::TopologySpread
                | Self::ClaimInUse
                | Self::ClaimOnOtherNode
        )
    }
}

impl fmt::Display for FilterReason<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cordoned => f.write_str("node(s) were unschedulable"),
            Self::Tainted => f.write_str("node(s) had untolerated taint(s)"),
            Self::NodeAffinity => f.write_str("node(s) didn't match Pod's node affinity/selector"),
            Self::PortConflict => {
                f.write_str("node(s) didn't have free ports for the requested pod ports")
            }
            Self::TooManyPods => f.write_str("Too many pods"),
            Self::Insufficient(resource) | Self::ExceedsAllocatable(resource) => {
                write!(f, "Insufficient {resource}")
            }
            Self::PodAffinity => f.write_str("node(s) didn't match pod affinity rules"),
            Self::PodAntiAffinity => f.write_str("node(s) didn't match pod anti-affinity rules"),
            Self::ExistingAntiAffinity => {
                f.write_str("node(s) didn't satisfy existing pods anti-affinity rules")
            }
            Self::TopologySpread => {
                f.write_str("node(s) didn't match pod topology spread constraints")
            }
            Self::VolumeAffinity | Self::ClaimOnOtherNode => {
                f.write_str("node(s) didn't match PersistentVolume's node affinity")
            }
            Self::ClaimInUse => f.write_str(
                "node(s) unavailable due to PersistentVolumeClaim with ReadWriteOncePod access \
                 mode already in-use by another pod",
            ),
            Self::NoVolume => {
                f.write_str("node(s) didn't find available persistent volumes to bind")
            }
            Self::MissingTopologyLabel => f.write_str(
                "node(s) didn't match pod topology spread constraints (missing required label)",
            ),
        }
    }
}

/// Checks the node's cordon, taints and labels.
pub(super) fn filter_node(
    constraints: &PodConstraints,
    node: &NodeSpec,
) -> Option<FilterReason<'static>> {
    let cordon = || Taint {
        key: "node.kubernetes.io/unschedulable".to_owned(),
        effect: "NoSchedule".to_owned(),
        ..Taint::default()
    };
    if node.is_cordoned && !constraints.tolerates(&cordon()) {
        Some(FilterReason::Cordoned)
    } else if !tolerates_node(&constraints.tolerations, node) {
        Some(FilterReason::Tainted)
    } else {
        (!constraints.matches_node(&node.object)).then_some(FilterReason::NodeAffinity)
    }
}

/// Appends a port conflict, or else every insufficient resource, to `reasons`.
pub(super) fn filter_resources<'a>(
    pod: &'a PodInfo,
    node: &NodeSpec,
    usage: &Usage,
    reasons: &mut Vec<FilterReason<'a>>,
) {
    if pod.host_ports.iter().any(|port| usage.conflicts_with(port)) {
        return reasons.push(FilterReason::PortConflict);
    }
    let (requests, used, allocatable) = (&pod.requests, &usage.requested, &node.allocatable);
    if used.pods >= allocatable.pods {
        reasons.push(FilterReason::TooManyPods);
    }
    let standard = [
        ("cpu", requests.cpu_milli, used.cpu_milli, allocatable.cpu_milli),
        ("memory", requests.memory, used.memory, allocatable.memory),
        ("ephemeral-storage", requests.storage, used.storage, allocatable.storage),
    ];
    let extended = requests.extended.iter().map(|(name, requested)| {
        let [used, allocatable] =
            [used, allocatable].map(|all| all.extended.get(name).copied().unwrap_or(0));
        (&**name, *requested, used, allocatable)
    });
    for (name, requested, used, allocatable) in standard.into_iter().chain(extended) {
        let requested = i128::from(requested);
        if requested > allocatable.max(0) {
            reasons.push(FilterReason::ExceedsAllocatable(name));
        } else if requested > (allocatable - used).max(0) {
            reasons.push(FilterReason::Insufficient(name));
        }
    }
}
