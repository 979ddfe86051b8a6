//! Node filtering: whether a pod can run on a node.

use std::fmt;

use serde_json::Value;
use tripod_kube_api::{
    meta::{items, text},
    selector::{Selector, parse_expression},
};

use super::nodes::{NodeInfo, Taint};
use crate::object::{HostPort, Object, ResourceList};

#[derive(Clone, Debug, PartialEq, Eq)]
struct Toleration {
    key: String,
    value: String,
    effect: String,
    any_value: bool,
}

/// The scheduling constraints of a pod.
#[derive(Clone, Debug, Default)]
pub struct PodConstraints {
    /// Equal for pods that fit the same nodes.
    pub equivalence_class: String,
    /// Effective resource requests.
    pub requests: ResourceList,
    /// Requested host ports.
    pub ports: Box<[HostPort]>,
    /// UID of the pod's controller, or empty.
    pub owner: String,
    /// The pod's UID, used to break ties between nodes.
    pub uid: String,
    /// The pod's labels, for matching affinity terms.
    pub labels: Value,
    /// The pod's namespace.
    pub namespace: String,
    /// `spec.affinity`.
    pub affinity: Value,
    /// `spec.topologySpreadConstraints`.
    pub spread: Value,
    selector: Selector,
    tolerations: Vec<Toleration>,
}

/// Why a node was filtered out. `Display` matches the kube-scheduler messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FilterReason {
    /// The node is marked unschedulable.
    Cordoned,
    /// The node has a taint that the pod does not tolerate.
    Tainted,
    /// The node does not match the node selector or node affinity.
    NodeAffinity,
    /// A requested host port is in use.
    PortConflict,
    /// The node has reached its pod limit.
    TooManyPods,
    /// Too little of this resource is free.
    Insufficient(String),
    /// The request for this resource exceeds the node's total allocatable amount.
    ExceedsAllocatable(String),
    /// The pod's required affinity is not satisfied.
    PodAffinity,
    /// The pod's required anti-affinity is violated.
    PodAntiAffinity,
    /// An existing pod's required anti-affinity is violated.
    ExistingAntiAffinity,
    /// The placement would exceed `maxSkew`.
    TopologySpread,
    /// The node lacks the topology key of a spread constraint.
    MissingTopologyLabel,
}

impl FilterReason {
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
        )
    }
}

impl fmt::Display for FilterReason {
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
            Self::MissingTopologyLabel => f.write_str(
                "node(s) didn't match pod topology spread constraints (missing required label)",
            ),
        }
    }
}

impl PodConstraints {
    /// Extracts the constraints of a pod.
    #[must_use]
    pub fn from_pod(pod: &Value, object: &Object) -> Self {
        let spec = &pod["spec"];
        let toleration = |entry: &Value| Toleration {
            key: text(entry, "key").to_owned(),
            value: text(entry, "value").to_owned(),
            effect: text(entry, "effect").to_owned(),
            any_value: text(entry, "operator") == "Exists",
        };
        let info = object.pod();
        let labels = &pod["metadata"]["labels"];
        let equivalence_class = format!(
            "{:?}{:?}{}{}{}{}{}{}",
            info.requests,
            info.host_ports,
            spec["nodeSelector"],
            spec["tolerations"],
            spec["affinity"],
            spec["topologySpreadConstraints"],
            object.key.namespace,
            // Labels matter because of other pods' anti-affinity.
            labels,
        );
        Self {
            equivalence_class,
            requests: info.requests.clone(),
            ports: info.host_ports.clone(),
            owner: object.controller().map_or_else(String::new, |owner| owner.uid.to_string()),
            uid: object.uid.to_string(),
            labels: labels.clone(),
            namespace: object.key.namespace.to_string(),
            affinity: spec["affinity"].clone(),
            spread: spec["topologySpreadConstraints"].clone(),
            selector: Selector::from_labels(&spec["nodeSelector"]),
            tolerations: items(spec, "tolerations").map(toleration).collect(),
        }
    }

    /// Returns whether the pod tolerates `taint`.
    #[must_use]
    pub fn tolerates(&self, taint: &Taint) -> bool {
        self.tolerations.iter().any(|toleration| {
            (toleration.effect.is_empty() || toleration.effect == taint.effect)
                && (toleration.key.is_empty() && toleration.any_value
                    || toleration.key == taint.key)
                && (toleration.any_value || toleration.value == taint.value)
        })
    }

    /// Returns the first taint that prevents scheduling on `node`.
    #[must_use]
    pub fn untolerated_taint<'a>(&self, node: &'a NodeInfo) -> Option<&'a Taint> {
        node.taints
            .iter()
            .find(|taint| taint.effect != "PreferNoSchedule" && !self.tolerates(taint))
    }

    /// Returns whether `node` matches the node selector and required node affinity.
    #[must_use]
    pub fn matches_node(&self, node: &Object) -> bool {
        let required =
            &self.affinity["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"];
        let mut terms = items(required, "nodeSelectorTerms");
        self.selector.matches(|key| node.label(key))
            && (required.is_null() || terms.any(|term| term_matches(term, node)))
    }
}

/// Returns whether a node selector term is non-empty and all of its expressions match.
pub(super) fn term_matches(term: &Value, node: &Object) -> bool {
    let holds = |expression: &Value, value: &dyn Fn(&str) -> Option<String>| {
        parse_expression(expression)
            .is_some_and(|expression| expression.allows(value(&expression.key).as_deref()))
    };
    let label = |key: &str| node.label(key).map(str::to_owned);
    let field = |key: &str| (key == "metadata.name").then(|| node.key.name.to_string());
    let is_empty =
        items(term, "matchExpressions").chain(items(term, "matchFields")).next().is_none();
    !is_empty
        && items(term, "matchExpressions").all(|expression| holds(expression, &label))
        && items(term, "matchFields").all(|expression| holds(expression, &field))
}

fn check_resource(name: &str, requested: i64, used: i64, allocatable: i64) -> Option<FilterReason> {
    if requested <= 0 || requested <= allocatable - used {
        return None;
    }
    Some(if requested > allocatable {
        FilterReason::ExceedsAllocatable(name.to_owned())
    } else {
        FilterReason::Insufficient(name.to_owned())
    })
}

/// Returns `None` if the pod fits. Otherwise returns the first failed check, or all insufficient
/// resources.
#[must_use]
pub fn filter_node(constraints: &PodConstraints, node: &NodeInfo) -> Option<Vec<FilterReason>> {
    const CORDON: &str = "node.kubernetes.io/unschedulable";
    let fail = |reason| Some(vec![reason]);
    let cordon =
        || Taint { key: CORDON.to_owned(), value: String::new(), effect: "NoSchedule".to_owned() };
    if node.is_cordoned && !constraints.tolerates(&cordon()) {
        return fail(FilterReason::Cordoned);
    }
    if constraints.untolerated_taint(node).is_some() {
        return fail(FilterReason::Tainted);
    }
    if !constraints.matches_node(&node.object) {
        return fail(FilterReason::NodeAffinity);
    }
    let has_conflict = |(protocol, address, port): &HostPort| {
        let is_wildcard = |address: &str| address.is_empty() || address == "0.0.0.0";
        let conflicts = |other: &HostPort| {
            other.2 == *port
                && other.0 == *protocol
                && (is_wildcard(address) || is_wildcard(&other.1) || other.1 == *address)
        };
        node.ports.iter().any(conflicts)
    };
    if constraints.ports.iter().any(has_conflict) {
        return fail(FilterReason::PortConflict);
    }
    let mut reasons = Vec::new();
    if i64::try_from(node.pods.len()).is_ok_and(|pods| pods >= node.pods_max) {
        reasons.push(FilterReason::TooManyPods);
    }
    let (requested, used, allocatable) = (&constraints.requests, &node.used, &node.allocatable);
    for (name, requested, used, allocatable) in [
        ("cpu", requested.cpu_milli, used.cpu_milli, allocatable.cpu_milli),
        ("memory", requested.memory, used.memory, allocatable.memory),
        ("ephemeral-storage", requested.storage, used.storage, allocatable.storage),
    ] {
        reasons.extend(check_resource(name, requested, used, allocatable));
    }
    for (name, amount) in &requested.extended {
        reasons.extend(check_resource(
            name,
            *amount,
            used.extended_amount(name),
            allocatable.extended_amount(name),
        ));
    }
    (!reasons.is_empty()).then_some(reasons)
}
