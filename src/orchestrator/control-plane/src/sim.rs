//! Simulated nodes, which report pods as running without starting containers. They let new users
//! try a complete cluster immediately.
//!
//! Their names, role, version, runtime and pod logs identify them as simulated. Once a real node is
//! ready, their pods move to it, unless simulation was explicitly requested.

mod command;
mod lifecycle;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv4Addr,
    sync::Arc,
    time::Duration,
};

use k8s_openapi::{
    api::{
        coordination::v1::{Lease, LeaseSpec},
        core::v1::{Namespace, Node, NodeAddress, NodeCondition, NodeStatus, NodeSystemInfo, Pod},
    },
    apimachinery::pkg::{
        api::resource::Quantity,
        apis::meta::v1::{ObjectMeta, OwnerReference},
    },
};
use serde_json::{Value, json};
use tripod_kube_api::meta::{self, text};
use tripod_storage::Revision;

use crate::{
    cache::{Change, snapshot::Snapshot},
    conditions::is_node_ready,
    object::{Key, Object, REGION_LABEL, ZONE_LABEL},
    resources::{daemon_sets, leases, namespaces, nodes, pods},
    runtime::controller::{Controller, Now, Plan, Typed, Watches, Write},
    settings::LEASE_NAMESPACE,
    settings::Settings,
    strategy::{DeleteOptions, Subresource},
};

/// Name prefix reserved for simulated nodes.
pub(crate) const PREFIX: &str = "simulated-";
/// Label that marks a node as simulated.
pub(crate) const LABEL: &str = "tripod.io/simulated";
/// Error message for exec, attach and port-forward on a simulated pod.
pub(crate) const NO_CONTAINER: &str = "this pod is on a simulated node: there is no container. Run 'tripod node' on a machine \
 with containerd to add a real node";
/// Name, site and center of the demo's simulated nodes.
const DEMO_NODES: [(&str, &str, &str); 3] = [
    ("production", "city-a", "production"),
    ("local", "city-a", "local-recovery"),
    ("remote", "city-b", "remote-recovery"),
];
/// Minimum startup time of a simulated pod. Each pod adds its own jitter.
const START_DELAY_MIN: Duration = Duration::from_millis(500);
const START_JITTER_MS: u64 = 2500;
/// Time that a simulated pod takes to terminate.
const STOP_DELAY: Duration = Duration::from_millis(300);

/// Returns whether a pod is bound to a simulated node.
#[must_use]
pub(crate) fn is_simulated(pod: &Value) -> bool {
    text(pod, "spec.nodeName").starts_with(PREFIX)
}

/// Returns the log of a simulated pod.
#[must_use]
pub(crate) fn placeholder_log(pod: &Value) -> String {
    let started = text(pod, "status.startTime");
    format!("{started} simulated by Tripod: no container runs here\n")
}

/// The name and location of a simulated node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SimulatedNode {
    /// The node name without [`PREFIX`].
    pub name: String,
    /// The site, used as the region label.
    pub site: String,
    /// The data center, used as the zone label.
    pub center: String,
}

/// The controller that manages simulated nodes and their pods.
#[derive(Clone, Debug)]
pub(crate) struct NodeSimulator {
    /// The nodes to simulate, by full name.
    nodes: BTreeMap<String, SimulatedNode>,
    is_explicit: bool,
    /// The names of the nodes that are not simulated, and of the ready ones among them.
    real_nodes: BTreeSet<Arc<str>>,
    ready_real_nodes: BTreeSet<Arc<str>>,
    /// The number from which the last pod IP was derived.
    last_address: Revision,
}

/// Returns a stable hash of the object's UID, used for jitter.
fn uid_hash(object: &Object) -> u64 {
    object.uid.bytes().fold(17, |sum: u64, byte| sum.wrapping_mul(31).wrapping_add(byte.into()))
}

fn build_node(name: &str, spec: &SimulatedNode, now: Now) -> Node {
    let condition = |(type_, status): (&str, &str)| NodeCondition {
        type_: type_.to_owned(),
        status: status.to_owned(),
        reason: Some("Simulated".to_owned()),
        message: Some("simulated by Tripod".to_owned()),
        last_heartbeat_time: Some(now.time()),
        last_transition_time: Some(now.time()),
    };
    let pressures = ["MemoryPressure", "DiskPressure", "PIDPressure"].map(|name| (name, "False"));
    let capacity =
        [("cpu", "32"), ("memory", "128Gi"), ("ephemeral-storage", "500Gi"), ("pods", "110")];
    let capacity = capacity.map(|(name, amount)| (name.to_owned(), Quantity(amount.to_owned())));
    let labels = [
        ("kubernetes.io/hostname", name),
        ("kubernetes.io/os", "linux"),
        ("kubernetes.io/arch", "amd64"),
        (REGION_LABEL, &spec.site),
        (ZONE_LABEL, &spec.center),
        (LABEL, "true"),
        ("node-role.kubernetes.io/simulated", ""),
    ];
    let addresses = [("InternalIP", node_address(spec)), ("Hostname", name.to_owned())];
    let addresses = addresses.map(|(type_, address)| NodeAddress { type_: type_.into(), address });
    Node {
        metadata: ObjectMeta {
            name: Some(name.to_owned()),
            labels: Some(labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into()),
            ..ObjectMeta::default()
        },
        spec: Some(Default::default()),
        status: Some(NodeStatus {
            capacity: Some(capacity.clone().into()),
            allocatable: Some(capacity.into()),
            conditions: Some(
                pressures.into_iter().chain([("Ready", "True")]).map(condition).collect(),
            ),
            addresses: Some(addresses.into()),
            node_info: Some(NodeSystemInfo {
                kubelet_version: "v1.36.0-simulated".to_owned(),
                os_image: "simulated by Tripod".to_owned(),
                kernel_version: "simulated".to_owned(),
                container_runtime_version: "simulated://1".to_owned(),
                operating_system: "linux".to_owned(),
                architecture: "amd64".to_owned(),
                ..NodeSystemInfo::default()
            }),
            ..NodeStatus::default()
        }),
    }
}

/// Returns an address in the documentation range, which no real machine uses.
fn node_address(spec: &SimulatedNode) -> String {
    let number = spec.name.bytes().fold(7_u8, |sum, byte| sum.wrapping_mul(31).wrapping_add(byte));
    format!("192.0.2.{}", number.clamp(1, 254))
}

impl NodeSimulator {
    /// Creates the simulator that `settings` ask for. Its nodes take turns among three centers.
    pub(crate) fn from_settings(settings: &Settings) -> Self {
        let to_node = |(name, site, center): (&str, &str, &str)| SimulatedNode {
            name: name.to_owned(),
            site: site.to_owned(),
            center: center.to_owned(),
        };
        if settings.simulated_nodes == 0 {
            let all = DEMO_NODES.into_iter().filter(|_| settings.is_demo);
            return Self::new(all.map(to_node), false);
        }
        let all = (1..=settings.simulated_nodes).zip(DEMO_NODES.into_iter().cycle());
        let numbered =
            all.map(|(number, (_, site, center))| to_node((&format!("{number:04}"), site, center)));
        Self::new(numbered, true)
    }

    /// Creates a simulator of `nodes`. If `is_explicit` is set, they remain when real nodes join.
    #[must_use]
    pub(crate) fn new(nodes: impl IntoIterator<Item = SimulatedNode>, is_explicit: bool) -> Self {
        Self {
            nodes: nodes.into_iter().map(|node| (format!("{PREFIX}{}", node.name), node)).collect(),
            is_explicit,
            real_nodes: BTreeSet::new(),
            ready_real_nodes: BTreeSet::new(),
            last_address: 0,
        }
    }

    /// Returns whether a ready real node supersedes the simulated ones.
    fn is_replaced(&self) -> bool {
        !self.is_explicit && !self.ready_real_nodes.is_empty()
    }

    /// Returns whether missing nodes are created. They are not while real nodes exist, even if
    /// those are not ready.
    fn creates_nodes(&self) -> bool {
        self.is_explicit || self.real_nodes.is_empty()
    }

    fn node_keys(&self) -> impl Iterator<Item = Key> {
        self.nodes.keys().map(|name| Key::new("", name))
    }

    fn observe_node(&mut self, change: &Change, snapshot: &Snapshot) -> Vec<Key> {
        let (key, before) = (&change.object().key, (self.is_replaced(), self.creates_nodes()));
        self.real_nodes.remove(&key.name);
        self.ready_real_nodes.remove(&key.name);
        if let Some(node) = change.new.as_ref().filter(|node| node.label(LABEL).is_none()) {
            self.real_nodes.insert(Arc::clone(&key.name));
            if !node.is_terminating && node.typed::<Node>().is_some_and(|node| is_node_ready(&node))
            {
                self.ready_real_nodes.insert(Arc::clone(&key.name));
            }
        }
        let mut keys = vec![key.clone()];
        if before != (self.is_replaced(), self.creates_nodes()) {
            let pods = self.nodes.keys().flat_map(|node| snapshot.pods_on(node));
            keys.extend(self.node_keys().chain(pods.map(|pod| pod.key.clone())));
        }
        keys
    }

    fn reconcile_node(&self, key: &Key, snapshot: &Snapshot, now: Now) -> Plan {
        let mut plan = Plan::default();
        match (self.nodes.get(&*key.name), snapshot.get(nodes(), key)) {
            (Some(spec), None) if self.creates_nodes() => {
                plan.push(Write::create("", &build_node(&key.name, spec, now)));
            }
            (Some(_), Some(node)) if !self.is_replaced() => return ensure_lease(node, snapshot),
            (Some(_), Some(node)) if snapshot.pods_on(&key.name).any(|pod| is_movable(pod)) => {
                let cordon =
                    |node: &mut Node| node.spec.get_or_insert_default().unschedulable = Some(true);
                plan.push(node.typed::<Node>().and_then(|node| node.update(cordon)));
            }
            // The node is drained or no longer configured. Finished pods and daemon pods are
            // deleted with it.
            (spec, Some(node)) if spec.is_some() || node.label(LABEL).is_some() => {
                plan.push(Write::delete(node));
            }
            _ => {}
        }
        plan
    }

    /// Returns an unused address of the shared address space, 100.64.0.0/10. It follows the
    /// revision, so that a new leader does not start over.
    fn next_pod_ip(&mut self, snapshot: &Snapshot) -> String {
        self.last_address = snapshot.revision().max(self.last_address + 1);
        let offset = u32::try_from(self.last_address % (1 << 22)).unwrap_or(0);
        Ipv4Addr::from(0x6440_0000 + offset).to_string()
    }

    fn reconcile_pod(&mut self, key: &Key, snapshot: &Snapshot, now: Now) -> Plan {
        let Some(pod) = snapshot.get(pods(), key) else { return Plan::default() };
        let info = pod.pod();
        if !info.node.starts_with(PREFIX) || info.phase.is_terminal() && !pod.is_terminating {
            return Plan::default();
        }
        let age = now.monotonic.saturating_sub(pod.observed_at);
        let mut plan = Plan::default();
        if pod.is_terminating {
            if age < STOP_DELAY {
                plan.requeue_after(STOP_DELAY.saturating_sub(age));
            } else if !pod.is_blocked_by_finalizers() {
                let options =
                    DeleteOptions { grace_s: Some(0), propagation: Some("Background".to_owned()) };
                plan.push(Write::delete_with(pod, options));
            }
            return plan;
        }
        if self.is_replaced() && is_movable(pod) {
            plan.push(Write::Update {
                resource: pods().clone(),
                subresource: Subresource::All,
                object: unbind(pod.value()),
            });
            return plan;
        }
        // A pod gets its IP when it starts.
        let start_delay = START_DELAY_MIN + Duration::from_millis(uid_hash(pod) % START_JITTER_MS);
        if info.ip.is_empty() && age < start_delay {
            plan.requeue_after(start_delay.saturating_sub(age));
            return plan;
        }
        let Some(typed) = pod.typed::<Pod>() else { return plan };
        let node = snapshot.lister::<Node>().get(&Key::new("", &info.node));
        let host_ip = node.as_ref().and_then(internal_ip);
        let pod_ip = || self.next_pod_ip(snapshot);
        let next = lifecycle::advance(&typed, host_ip, pod_ip, now);
        if typed.status != next.pod.status {
            plan.push(typed.update_status(|pod| pod.status = next.pod.status));
        }
        next.events.into_iter().for_each(|event| plan.event(event));
        if let Some(at) = next.next_at {
            plan.requeue_after(now.until(at));
        }
        plan
    }
}

fn internal_ip(node: &Typed<Node>) -> Option<&str> {
    let mut addresses = node.status.as_ref()?.addresses.as_ref()?.iter();
    addresses.find(|entry| entry.type_ == "InternalIP").map(|entry| entry.address.as_str())
}

/// Creates the node's Lease. It is never renewed, because simulated nodes are not monitored.
fn ensure_lease(node: &Object, snapshot: &Snapshot) -> Plan {
    let (mut plan, name) = (Plan::default(), node.key.name.to_string());
    if snapshot.get(leases(), &Key::new(LEASE_NAMESPACE, &name)).is_some() {
        return plan;
    }
    if snapshot.get(namespaces(), &Key::new("", LEASE_NAMESPACE)).is_none() {
        plan.requeue_after(START_DELAY_MIN);
        return plan;
    }
    let owner = OwnerReference {
        api_version: "v1".to_owned(),
        kind: "Node".to_owned(),
        name: name.clone(),
        uid: node.uid.to_string(),
        ..OwnerReference::default()
    };
    let metadata = ObjectMeta {
        name: Some(name.clone()),
        owner_references: Some(vec![owner]),
        ..ObjectMeta::default()
    };
    let spec = Some(LeaseSpec { holder_identity: Some(name), ..LeaseSpec::default() });
    plan.push(Write::create(LEASE_NAMESPACE, &Lease { metadata, spec }));
    plan
}

/// Returns whether a pod can be rescheduled to another node.
fn is_movable(pod: &Object) -> bool {
    let is_daemon = pod.controller().is_some_and(|owner| owner.is(daemon_sets()));
    !pod.pod().phase.is_terminal() && !is_daemon
}

/// Resets a pod to its unscheduled state.
fn unbind(mut pod: Value) -> Value {
    meta::child_object_mut(&mut pod, "spec").remove("nodeName");
    let class = pod["status"]["qosClass"].clone();
    pod["status"] = json!({ "phase": "Pending", "qosClass": class });
    pod
}

impl Controller for NodeSimulator {
    fn name(&self) -> &'static str {
        "simulated-nodes"
    }

    fn watches(&self) -> Watches {
        Watches::new()
            .observes::<Pod>()
            .observes::<Node>()
            .observes::<Namespace>()
            .observes::<Lease>()
    }

    fn observe(&mut self, change: &Change, snapshot: &Snapshot) -> Vec<Key> {
        let key = &change.object().key;
        if change.is::<Node>() {
            return self.observe_node(change, snapshot);
        }
        if change.is::<Namespace>() {
            // Creation of the `default` namespace triggers creation of the nodes.
            let is_start = &*key.name == "default" && change.old.is_none();
            return if is_start { self.node_keys().collect() } else { Vec::new() };
        }
        if change.is::<Lease>() {
            // The Lease of an earlier node with the same name was garbage-collected.
            let is_missing = change.new.is_none() && self.nodes.contains_key(&*key.name);
            return is_missing.then(|| Key::new("", &key.name)).into_iter().collect();
        }
        let is_simulated = |pod: &&Arc<Object>| pod.pod().node.starts_with(PREFIX);
        // The node may be deleted once its last pod has moved.
        let left = change.old.as_ref().filter(is_simulated).filter(|_| self.is_replaced());
        let pod = change.new.as_ref().filter(is_simulated).map(|_| key.clone());
        pod.into_iter().chain(left.map(|pod| Key::new("", &pod.pod().node))).collect()
    }

    fn reset(&mut self) {
        self.real_nodes.clear();
        self.ready_real_nodes.clear();
    }

    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, now: Now) -> Plan {
        if key.namespace.is_empty() {
            self.reconcile_node(key, snapshot, now)
        } else {
            self.reconcile_pod(key, snapshot, now)
        }
    }
}
