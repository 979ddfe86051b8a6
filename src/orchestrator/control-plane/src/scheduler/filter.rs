//! Whether a node can take a pod at all.

use std::fmt;

use serde_json::Value;
use tripod_kube_api::{
    meta::{items, text},
    selector::{Selector, expression_of},
};

use super::nodes::{Node, Taint};
use crate::object::{Amounts, HostPort, Object};

/// What a pod tolerates.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Toleration {
    key: String,
    value: String,
    effect: String,
    any_value: bool,
}

/// What a pod wants of its node.
#[derive(Clone, Debug, Default)]
pub struct Wishes {
    /// Equal for pods that fit the same nodes.
    pub class: String,
    /// What it requests.
    pub requests: Amounts,
    /// Ports of the node that it takes.
    pub ports: Box<[HostPort]>,
    /// The uid of who controls it; empty for nobody.
    pub owner: String,
    /// Its own uid, which decides between equal nodes.
    pub uid: String,
    /// Its labels and namespace, for those who want to be near or far.
    pub labels: Value,
    /// Its namespace.
    pub namespace: String,
    /// `spec.affinity` and `spec.topologySpreadConstraints`.
    pub affinity: Value,
    /// See [`Wishes::affinity`].
    pub spread: Value,
    selector: Selector,
    tolerations: Vec<Toleration>,
}

/// Why a node does not take a pod. Texts as Kubernetes has them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// It takes no new pods.
    Cordoned,
    /// It has a taint that the pod does not tolerate.
    Tainted,
    /// Its labels or its name are others.
    Unwanted,
    /// Another pod has the port.
    PortTaken,
    /// It has as many pods as it takes.
    Full,
    /// There is not enough of something left.
    Insufficient(String),
    /// The whole node has not enough of something.
    Beyond(String),
    /// Pods that it must be near are elsewhere.
    TooFar,
    /// Pods that it must be far from are there.
    TooNear,
    /// A pod there wants it away.
    Repelled,
    /// Too many of its kind are there.
    Uneven,
    /// It has no label that says which place it is, and pods are to be spread over places.
    Placeless,
}

impl Refusal {
    /// It would be otherwise without some of the pods that are there.
    pub(super) fn is_by_pods(&self) -> bool {
        matches!(
            self,
            Self::Full
                | Self::Insufficient(_)
                | Self::PortTaken
                | Self::TooNear
                | Self::Repelled
                | Self::Uneven
        )
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cordoned => f.write_str("node(s) were unschedulable"),
            Self::Tainted => f.write_str("node(s) had untolerated taint(s)"),
            Self::Unwanted => f.write_str("node(s) didn't match Pod's node affinity/selector"),
            Self::PortTaken => {
                f.write_str("node(s) didn't have free ports for the requested pod ports")
            }
            Self::Full => f.write_str("Too many pods"),
            Self::Insufficient(what) | Self::Beyond(what) => write!(f, "Insufficient {what}"),
            Self::TooFar => f.write_str("node(s) didn't match pod affinity rules"),
            Self::TooNear => f.write_str("node(s) didn't match pod anti-affinity rules"),
            Self::Repelled => {
                f.write_str("node(s) didn't satisfy existing pods anti-affinity rules")
            }
            Self::Uneven => f.write_str("node(s) didn't match pod topology spread constraints"),
            Self::Placeless => f.write_str(
                "node(s) didn't match pod topology spread constraints (missing required label)",
            ),
        }
    }
}

impl Wishes {
    /// Reads them from a pod.
    #[must_use]
    pub fn of(pod: &Value, object: &Object) -> Self {
        let spec = &pod["spec"];
        let toleration = |one: &Value| Toleration {
            key: text(one, "key").to_owned(),
            value: text(one, "value").to_owned(),
            effect: text(one, "effect").to_owned(),
            any_value: text(one, "operator") == "Exists",
        };
        let facts = object.pod();
        let labels = &pod["metadata"]["labels"];
        let class = format!(
            "{:?}{:?}{}{}{}{}{}{}",
            facts.requests,
            facts.host_ports,
            spec["nodeSelector"],
            spec["tolerations"],
            spec["affinity"],
            spec["topologySpreadConstraints"],
            object.key.namespace,
            // Others may want them away for these.
            labels,
        );
        Self {
            class,
            requests: facts.requests.clone(),
            ports: facts.host_ports.clone(),
            owner: object.controller().map_or_else(String::new, |owner| owner.uid.to_string()),
            uid: object.uid.to_string(),
            labels: labels.clone(),
            namespace: object.key.namespace.to_string(),
            affinity: spec["affinity"].clone(),
            spread: spec["topologySpreadConstraints"].clone(),
            selector: Selector::of_labels(&spec["nodeSelector"]),
            tolerations: items(spec, "tolerations").map(toleration).collect(),
        }
    }

    /// Whether it can live with a taint.
    #[must_use]
    pub fn tolerates(&self, taint: &Taint) -> bool {
        self.tolerations.iter().any(|one| {
            (one.effect.is_empty() || one.effect == taint.effect)
                && (one.key.is_empty() && one.any_value || one.key == taint.key)
                && (one.any_value || one.value == taint.value)
        })
    }

    /// The first taint of a node that keeps it away.
    #[must_use]
    pub fn untolerated<'a>(&self, node: &'a Node) -> Option<&'a Taint> {
        node.taints
            .iter()
            .find(|taint| taint.effect != "PreferNoSchedule" && !self.tolerates(taint))
    }

    /// Whether the node's labels and name are what it wants.
    #[must_use]
    pub fn wants(&self, node: &Object) -> bool {
        let required =
            &self.affinity["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"];
        let mut terms = items(required, "nodeSelectorTerms");
        self.selector.matches(|key| node.label(key))
            && (required.is_null() || terms.any(|term| fits(term, node)))
    }
}

/// One term of a node affinity: all its expressions hold.
pub(super) fn fits(term: &Value, node: &Object) -> bool {
    let holds = |one: &Value, value: &dyn Fn(&str) -> Option<String>| {
        expression_of(one).is_some_and(|one| one.allows(value(&one.key).as_deref()))
    };
    let label = |key: &str| node.label(key).map(str::to_owned);
    let field = |key: &str| (key == "metadata.name").then(|| node.key.name.to_string());
    let is_empty =
        items(term, "matchExpressions").chain(items(term, "matchFields")).next().is_none();
    !is_empty
        && items(term, "matchExpressions").all(|one| holds(one, &label))
        && items(term, "matchFields").all(|one| holds(one, &field))
}

fn shortage(name: &str, wanted: i64, used: i64, has: i64) -> Option<Refusal> {
    if wanted <= 0 || wanted <= has - used {
        return None;
    }
    Some(if wanted > has {
        Refusal::Beyond(name.to_owned())
    } else {
        Refusal::Insufficient(name.to_owned())
    })
}

/// Why a node cannot take a pod, if it cannot: all shortages, or the first of the other reasons.
#[must_use]
pub fn refusal(wishes: &Wishes, node: &Node) -> Option<Vec<Refusal>> {
    const CORDON: &str = "node.kubernetes.io/unschedulable";
    let one = |refusal| Some(vec![refusal]);
    let cordon =
        || Taint { key: CORDON.to_owned(), value: String::new(), effect: "NoSchedule".to_owned() };
    if node.is_cordoned && !wishes.tolerates(&cordon()) {
        return one(Refusal::Cordoned);
    }
    if wishes.untolerated(node).is_some() {
        return one(Refusal::Tainted);
    }
    if !wishes.wants(&node.object) {
        return one(Refusal::Unwanted);
    }
    let clashes = |(protocol, address, port): &HostPort| {
        let any = |address: &str| address.is_empty() || address == "0.0.0.0";
        let same = |other: &HostPort| {
            other.2 == *port
                && other.0 == *protocol
                && (any(address) || any(&other.1) || other.1 == *address)
        };
        node.ports.iter().any(same)
    };
    if wishes.ports.iter().any(clashes) {
        return one(Refusal::PortTaken);
    }
    let mut short = Vec::new();
    if i64::try_from(node.residents.len()).is_ok_and(|pods| pods >= node.pods_max) {
        short.push(Refusal::Full);
    }
    let (wanted, used, has) = (&wishes.requests, &node.used, &node.allocatable);
    for (name, wanted, used, has) in [
        ("cpu", wanted.cpu_milli, used.cpu_milli, has.cpu_milli),
        ("memory", wanted.memory, used.memory, has.memory),
        ("ephemeral-storage", wanted.storage, used.storage, has.storage),
    ] {
        short.extend(shortage(name, wanted, used, has));
    }
    for (name, amount) in &wanted.others {
        short.extend(shortage(name, *amount, used.other(name), has.other(name)));
    }
    (!short.is_empty()).then_some(short)
}
