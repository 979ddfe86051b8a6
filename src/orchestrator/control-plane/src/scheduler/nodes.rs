//! The scheduler's view of a node: allocatable resources, taints and usage.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use k8s_openapi::api::core::v1::{Node, Taint};
use tripod_kube_api::quantity::Quantity;

use crate::{
    conditions::is_node_ready,
    object::{HostPort, Object, PodInfo, ZONE_LABEL},
};

/// Pod limit of a node that does not report one, as in Kubernetes.
const PODS_DEFAULT: i128 = 110;

/// Index of a node in the cluster state.
pub(super) type NodeId = usize;
/// Index of a placed pod in the cluster state.
pub(super) type PodId = usize;

/// Amounts of resources. They are wider than any quantity, so sums neither overflow nor saturate,
/// and removing a pod exactly undoes adding it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Resources {
    pub(super) cpu_milli: i128,
    pub(super) memory: i128,
    pub(super) storage: i128,
    pub(super) pods: i128,
    pub(super) extended: BTreeMap<Box<str>, i128>,
}

/// The parts of a Node object that affect scheduling.
#[derive(Clone, Debug)]
pub(super) struct NodeSpec {
    /// The object, for its name and labels.
    pub(super) object: Arc<Object>,
    pub(super) allocatable: Resources,
    pub(super) taints: Vec<Taint>,
    pub(super) is_cordoned: bool,
}

impl NodeSpec {
    /// Returns `None` for a node that is terminating or does not decode.
    pub(super) fn new(object: &Arc<Object>) -> Option<Self> {
        let node = object.typed::<Node>().filter(|_| !object.is_terminating)?;
        let spec = node.spec.as_ref();
        let mut taints = spec.and_then(|spec| spec.taints.clone()).unwrap_or_default();
        // The node lifecycle controller may not have added the taint yet.
        if !is_node_ready(&node)
            && !taints.iter().any(|taint| taint.key.starts_with("node.kubernetes.io/"))
        {
            let (key, effect) = ("node.kubernetes.io/not-ready".into(), "NoSchedule".into());
            taints.push(Taint { key, effect, ..Taint::default() });
        }
        let mut allocatable = Resources { pods: PODS_DEFAULT, ..Resources::default() };
        for (name, amount) in node.status.iter().flat_map(|status| &status.allocatable).flatten() {
            let Some(amount) = Quantity::parse(&amount.0) else { continue };
            match name.as_str() {
                "cpu" => allocatable.cpu_milli = amount.milli().into(),
                "memory" => allocatable.memory = amount.value().into(),
                "ephemeral-storage" => allocatable.storage = amount.value().into(),
                "pods" => allocatable.pods = amount.value().into(),
                name => drop(allocatable.extended.insert(name.into(), amount.value().into())),
            }
        }
        let is_cordoned = spec.is_some_and(|spec| spec.unschedulable == Some(true));
        Some(Self { object: Arc::clone(object), allocatable, taints, is_cordoned })
    }

    /// Returns whether every pod gets the same result on both versions of a node.
    pub(super) fn is_equivalent(&self, other: &Self) -> bool {
        self.object.labels == other.object.labels
            && self.allocatable == other.allocatable
            && self.taints == other.taints
            && self.is_cordoned == other.is_cordoned
    }

    pub(super) fn label(&self, key: &str) -> Option<&str> {
        self.object.label(key)
    }

    /// Returns the node's zone, which is empty if it has no zone label.
    pub(super) fn zone(&self) -> &str {
        self.label(ZONE_LABEL).unwrap_or_default()
    }
}

/// What the pods on a node use.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Usage {
    pub(super) requested: Resources,
    /// Number of users of each host port, by port, protocol and host IP.
    ports: BTreeMap<(i64, Box<str>, Box<str>), i128>,
}

/// Adds to the entry of `key`, and removes the entry at zero.
pub(super) fn add_to<K: Ord + Clone>(map: &mut BTreeMap<K, i128>, key: &K, delta: i128) {
    let sum = map.get(key).copied().unwrap_or(0) + delta;
    if sum == 0 {
        map.remove(key);
    } else if let Some(entry) = map.get_mut(key) {
        *entry = sum;
    } else {
        map.insert(key.clone(), sum);
    }
}

impl Usage {
    /// Adds a pod if `sign` is 1, or removes it if `sign` is -1.
    pub(super) fn add(&mut self, pod: &PodInfo, sign: i128) {
        let requested = &mut self.requested;
        requested.cpu_milli += sign * i128::from(pod.requests.cpu_milli);
        requested.memory += sign * i128::from(pod.requests.memory);
        requested.storage += sign * i128::from(pod.requests.storage);
        requested.pods += sign;
        for (name, amount) in &pod.requests.extended {
            add_to(&mut requested.extended, name, sign * i128::from(*amount));
        }
        for (protocol, address, port) in &pod.host_ports {
            add_to(&mut self.ports, &(*port, protocol.clone(), address.clone()), sign);
        }
    }

    /// Returns whether a host port is in use.
    pub(super) fn conflicts_with(&self, (protocol, address, port): &HostPort) -> bool {
        let is_used =
            |address: &str| self.ports.contains_key(&(*port, protocol.clone(), address.into()));
        if address.is_empty() || &**address == "0.0.0.0" {
            let mut from = self.ports.range((*port, protocol.clone(), Box::default())..);
            from.next().is_some_and(|(used, _)| used.0 == *port && used.1 == *protocol)
        } else {
            is_used(address) || is_used("") || is_used("0.0.0.0")
        }
    }
}

/// A node and the pods placed on it.
#[derive(Debug)]
pub(super) struct NodeInfo {
    pub(super) name: Arc<str>,
    /// Hash of the name, which orders nodes for sampling.
    pub(super) hash: u64,
    /// `None` while pods are bound to a node that does not exist.
    pub(super) spec: Option<NodeSpec>,
    pub(super) usage: Usage,
    pub(super) pods: BTreeSet<PodId>,
}
