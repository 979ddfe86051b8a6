//! Simulated nodes, which report pods as running without starting containers. They let new users
//! try a complete cluster immediately.
//!
//! Their names, role, version, runtime and pod logs identify them as simulated. Once a real node is
//! ready, their pods move to it, unless simulation was explicitly requested.

mod command;
mod lifecycle;
#[cfg(test)]
mod tests;

use std::time::Duration;

use serde_json::{Value, json};
use tripod_kube_api::{
    meta,
    meta::{items, text},
    time,
};

use crate::{
    cache::{Change, snapshot::Snapshot},
    object::{Key, Object},
    resources::{leases, namespaces, nodes, pods},
    runtime::controller::{Controller, Now, Plan, Write, key_if_kind},
    strategy::{DeleteOptions, Subresource},
};

/// Name prefix reserved for simulated nodes.
pub const PREFIX: &str = crate::settings::SIMULATED_NODE_PREFIX;
/// Label that marks a node as simulated.
pub const LABEL: &str = "tripod.io/simulated";
/// Error message for exec, attach and port-forward on a simulated pod.
pub const NO_CONTAINER: &str = "this pod is on a simulated node: there is no container. Run 'tripod node' on a machine \
 with containerd to add a real node";
/// Minimum startup time of a simulated pod. Each pod adds its own jitter.
const START_DELAY_MIN: Duration = Duration::from_millis(500);
const START_JITTER_MS: u64 = 2500;
/// Time that a simulated pod takes to terminate.
const STOP_DELAY: Duration = Duration::from_millis(300);

/// Returns whether a pod is bound to a simulated node.
#[must_use]
pub fn is_simulated(pod: &Value) -> bool {
    text(pod, "spec.nodeName").starts_with(PREFIX)
}

/// Returns the log of a simulated pod.
#[must_use]
pub fn placeholder_log(pod: &Value) -> String {
    let started = text(pod, "status.startTime");
    format!("{started} simulated by Tripod: no container runs here\n")
}

/// The name and location of a simulated node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SimulatedNode {
    /// The node name without [`PREFIX`].
    pub name: String,
    /// The site, used as the region label.
    pub site: String,
    /// The data center, used as the zone label.
    pub center: String,
}

/// The controller that manages simulated nodes and their pods.
#[derive(Clone, Debug)]
pub struct NodeSimulator {
    /// The nodes to simulate.
    pub nodes: Vec<SimulatedNode>,
    /// Whether simulation was explicitly requested. If so, the nodes remain when real ones join.
    pub is_explicit: bool,
}

/// Returns a stable hash of the object's UID, used for jitter.
fn uid_hash(object: &Object) -> u64 {
    object.uid.bytes().fold(17, |sum: u64, byte| sum.wrapping_mul(31).wrapping_add(byte.into()))
}

fn build_node(spec: &SimulatedNode, now: Now) -> Value {
    let (name, timestamp) = (format!("{PREFIX}{}", spec.name), time::format(now.seconds));
    let condition = |condition_type: &str, status: &str, reason: &str| {
        json!({
            "type": condition_type, "status": status, "reason": reason, "message": "simulated by Tripod",
            "lastHeartbeatTime": timestamp, "lastTransitionTime": timestamp,
        })
    };
    let capacity =
        json!({ "cpu": "32", "memory": "128Gi", "ephemeral-storage": "500Gi", "pods": "110" });
    json!({
        "metadata": { "name": name, "labels": {
            "kubernetes.io/hostname": name, "kubernetes.io/os": "linux", "kubernetes.io/arch": "amd64",
            "topology.kubernetes.io/region": spec.site, "topology.kubernetes.io/zone": spec.center,
            LABEL: "true", "node-role.kubernetes.io/simulated": "",
        } },
        "spec": {},
        "status": {
            "capacity": capacity, "allocatable": capacity,
            "conditions": [
                condition("MemoryPressure", "False", "Simulated"), condition("DiskPressure", "False", "Simulated"),
                condition("PIDPressure", "False", "Simulated"), condition("Ready", "True", "Simulated"),
            ],
            "addresses": [{ "type": "InternalIP", "address": node_address(spec) }, { "type": "Hostname", "address": name }],
            "nodeInfo": {
                "kubeletVersion": "v1.36.0-simulated", "osImage": "simulated by Tripod", "kernelVersion": "simulated",
                "containerRuntimeVersion": "simulated://1", "operatingSystem": "linux", "architecture": "amd64",
                "machineID": "", "systemUUID": "", "bootID": "", "kubeProxyVersion": "",
            },
        },
    })
}

/// Returns an address in the documentation range, which no real machine uses.
fn node_address(spec: &SimulatedNode) -> String {
    let number = spec.name.bytes().fold(7_u8, |sum, byte| sum.wrapping_mul(31).wrapping_add(byte));
    format!("192.0.2.{}", number.clamp(1, 254))
}

impl NodeSimulator {
    /// Returns whether a ready real node supersedes the simulated ones.
    fn is_replaced(&self, snapshot: &Snapshot) -> bool {
        let is_real = |node: &&std::sync::Arc<Object>| {
            node.label(LABEL).is_none()
                && !node.is_terminating
                && meta::is_condition_true(&node.value(), "Ready")
        };
        !self.is_explicit && snapshot.all(nodes()).find(is_real).is_some()
    }

    fn node_keys(&self) -> impl Iterator<Item = Key> {
        self.nodes.iter().map(|spec| Key::new("", &format!("{PREFIX}{}", spec.name)))
    }

    fn reconcile_node(&self, key: &Key, snapshot: &Snapshot, now: Now) -> Plan {
        let spec = self.nodes.iter().find(|spec| key.name.strip_prefix(PREFIX) == Some(&spec.name));
        match (spec, snapshot.get(nodes(), key)) {
            // Do not recreate the node while real nodes exist, even if they are not ready.
            (Some(_), None)
                if !self.is_explicit
                    && snapshot.all(nodes()).any(|node| node.label(LABEL).is_none()) =>
            {
                Plan::default()
            }
            (Some(spec), None) => vec![Write::Create {
                resource: nodes().clone(),
                namespace: String::new(),
                object: build_node(spec, now),
            }]
            .into(),
            (Some(_), Some(node)) => {
                if !self.is_replaced(snapshot) {
                    return ensure_lease(key, snapshot);
                }
                // Finished pods and daemon pods are deleted with the node.
                if !snapshot.pods_on(&key.name).any(|pod| is_movable(pod)) {
                    return vec![Write::delete(node)].into();
                }
                let mut changed = node.value();
                if changed["spec"]["unschedulable"] != true {
                    changed["spec"]["unschedulable"] = true.into();
                    return vec![Write::update(node, changed)].into();
                }
                Plan::default()
            }
            // A simulated node that is no longer configured.
            (None, Some(node)) if node.label(LABEL).is_some() => vec![Write::delete(node)].into(),
            _ => Plan::default(),
        }
    }

    fn reconcile_pod(&self, key: &Key, snapshot: &Snapshot, now: Now) -> Plan {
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
                plan.writes.push(Write::Delete {
                    resource: pods().clone(),
                    key: key.clone(),
                    uid: pod.uid.to_string(),
                    options,
                });
            }
            return plan;
        }
        if self.is_replaced(snapshot) && is_movable(pod) {
            plan.writes.push(Write::Update {
                resource: pods().clone(),
                subresource: Subresource::All,
                object: unbind(pod.value()),
            });
            return plan;
        }
        let value = pod.value();
        if value["status"]["containerStatuses"].is_null() {
            let start_delay =
                START_DELAY_MIN + Duration::from_millis(uid_hash(pod) % START_JITTER_MS);
            if age < start_delay {
                plan.requeue_after(start_delay.saturating_sub(age));
                return plan;
            }
        }
        let node = snapshot.get(nodes(), &Key::new("", &info.node));
        let node = node.map(|node| node.value()).unwrap_or_default();
        let host_ip =
            items(&node, "status.addresses").find(|entry| text(entry, "type") == "InternalIP");
        let host_ip = host_ip.map_or("", |entry| text(entry, "address"));
        let next = lifecycle::advance(pod, &value, host_ip, now);
        if next.pod != value {
            plan.writes.push(Write::status(pod, next.pod));
        }
        plan.events = next.events;
        if let Some(delay_s) = next.requeue_s {
            plan.requeue_after(Duration::from_secs(u64::try_from(delay_s).unwrap_or(1)));
        }
        plan
    }
}

/// Creates the node's Lease. It is never renewed, because simulated nodes are not monitored.
fn ensure_lease(node: &Key, snapshot: &Snapshot) -> Plan {
    const LEASE_NAMESPACE: &str = "kube-node-lease";
    let mut plan = Plan::default();
    if snapshot.get(leases(), &Key::new(LEASE_NAMESPACE, &node.name)).is_some() {
        return plan;
    }
    if snapshot.get(namespaces(), &Key::new("", LEASE_NAMESPACE)).is_none() {
        plan.requeue_after(START_DELAY_MIN);
        return plan;
    }
    let object =
        json!({ "metadata": { "name": *node.name }, "spec": { "holderIdentity": *node.name } });
    plan.writes.push(Write::Create {
        resource: leases().clone(),
        namespace: LEASE_NAMESPACE.to_owned(),
        object,
    });
    plan
}

/// Returns whether a pod can be rescheduled to another node.
fn is_movable(pod: &Object) -> bool {
    let is_daemon = pod.controller().is_some_and(|owner| &*owner.kind == "DaemonSet");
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

    fn keys_to_reconcile(&self, change: &Change, snapshot: &Snapshot) -> Vec<Key> {
        let old_pod = change.old.as_ref().filter(|before| before.pod.is_some());
        let old_node = old_pod.map_or("", |before| &before.pod().node);
        if let Some(key) = key_if_kind(change, pods()) {
            // The node may be deleted once its last pod has moved.
            let node_key = old_node.starts_with(PREFIX).then(|| Key::new("", old_node));
            let is_on_simulated = change.object().pod().node.starts_with(PREFIX);
            return is_on_simulated.then_some(key).into_iter().chain(node_key).collect();
        }
        let Some(node) = key_if_kind(change, nodes()) else {
            // Creation of the `default` namespace triggers creation of the nodes.
            let is_default_namespace = change.object().resource.builtin_kind() == "Namespace"
                && &*change.object().key.name == "default";
            return if is_default_namespace { self.node_keys().collect() } else { Vec::new() };
        };
        let mut keys = vec![node];
        if change.object().label(LABEL).is_none() {
            // A real node changed, so simulated pods may need to move.
            keys.extend(self.node_keys());
            let simulated_pods =
                snapshot.all(pods()).filter(|pod| pod.pod().node.starts_with(PREFIX));
            keys.extend(simulated_pods.map(|pod| pod.key.clone()));
        }
        keys
    }

    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, now: Now) -> Plan {
        if key.namespace.is_empty() {
            self.reconcile_node(key, snapshot, now)
        } else {
            self.reconcile_pod(key, snapshot, now)
        }
    }
}
