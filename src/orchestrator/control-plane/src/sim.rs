//! Simulated nodes: they run nothing and say that they do, so that a newcomer sees a whole cluster at once.
//!
//! Whoever looks can tell: by the nodes' names, role, version and runtime, and by what their pods' logs say. Once a
//! real node is ready, simulated ones that nobody asked for give their pods to it.

mod command;
mod life;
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
    cache::{Change, snapshot::World},
    object::{Key, Object},
    resources::{leases, namespaces, nodes, pods},
    runtime::controller::{Controller, Now, Plan, Write, own},
    strategy::{Deletion, Part},
};

/// What the names of simulated nodes begin with; no real one may be called so.
pub const PREFIX: &str = "simulated-";
/// The label that they have.
pub const LABEL: &str = "tripod.io/simulated";
/// Why nothing can be run in such a pod.
pub const NO_CONTAINER: &str = "this pod is on a simulated node: there is no container. Run 'tripod node' on a machine with containerd for real ones";
/// Time that a simulated container takes to start: from this on, a little more for each.
const START_MIN: Duration = Duration::from_millis(500);
const START_SPAN_MS: u64 = 2500;
/// Time that it takes to end.
const END: Duration = Duration::from_millis(300);

/// A pod of a simulated node.
#[must_use]
pub fn is_simulated(pod: &Value) -> bool {
    text(pod, "spec.nodeName").starts_with(PREFIX)
}

/// What its log says.
#[must_use]
pub fn log_of(pod: &Value) -> String {
    let started = text(pod, "status.startTime");
    format!("{started} simulated by Tripod: no container runs here\n")
}

/// Where a simulated node stands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Place {
    /// Its name, without [`PREFIX`].
    pub name: String,
    /// Its city.
    pub site: String,
    /// Its data center.
    pub center: String,
}

/// See the module.
#[derive(Clone, Debug)]
pub struct Simulated {
    /// The nodes.
    pub places: Vec<Place>,
    /// Somebody asked for them: they stay beside real ones.
    pub is_wanted: bool,
}

/// A number of an object that never changes, for drawn times.
fn draw(object: &Object) -> u64 {
    object.uid.bytes().fold(17, |sum: u64, byte| sum.wrapping_mul(31).wrapping_add(byte.into()))
}

fn node_of(place: &Place, now: Now) -> Value {
    let (name, moment) = (format!("{PREFIX}{}", place.name), time::format(now.seconds));
    let condition = |of_type: &str, status: &str, reason: &str| {
        json!({
            "type": of_type, "status": status, "reason": reason, "message": "simulated by Tripod",
            "lastHeartbeatTime": moment, "lastTransitionTime": moment,
        })
    };
    let amounts =
        json!({ "cpu": "32", "memory": "128Gi", "ephemeral-storage": "500Gi", "pods": "110" });
    json!({
        "metadata": { "name": name, "labels": {
            "kubernetes.io/hostname": name, "kubernetes.io/os": "linux", "kubernetes.io/arch": "amd64",
            "topology.kubernetes.io/region": place.site, "topology.kubernetes.io/zone": place.center,
            LABEL: "true", "node-role.kubernetes.io/simulated": "",
        } },
        "spec": {},
        "status": {
            "capacity": amounts, "allocatable": amounts,
            "conditions": [
                condition("MemoryPressure", "False", "Simulated"), condition("DiskPressure", "False", "Simulated"),
                condition("PIDPressure", "False", "Simulated"), condition("Ready", "True", "Simulated"),
            ],
            "addresses": [{ "type": "InternalIP", "address": address_of(place) }, { "type": "Hostname", "address": name }],
            "nodeInfo": {
                "kubeletVersion": "v1.36.0-simulated", "osImage": "simulated by Tripod", "kernelVersion": "simulated",
                "containerRuntimeVersion": "simulated://1", "operatingSystem": "linux", "architecture": "amd64",
                "machineID": "", "systemUUID": "", "bootID": "", "kubeProxyVersion": "",
            },
        },
    })
}

/// An address that no machine has: of the range for documentation.
fn address_of(place: &Place) -> String {
    let number = place.name.bytes().fold(7_u8, |sum, byte| sum.wrapping_mul(31).wrapping_add(byte));
    format!("192.0.2.{}", number.clamp(1, 254))
}

impl Simulated {
    /// There is a real node that takes pods.
    fn is_replaced(&self, world: &World) -> bool {
        let is_real = |node: &&std::sync::Arc<Object>| {
            node.label(LABEL).is_none()
                && !node.is_terminating
                && meta::is_true(&node.value(), "Ready")
        };
        !self.is_wanted && world.all(nodes()).find(is_real).is_some()
    }

    fn names(&self) -> impl Iterator<Item = Key> {
        self.places.iter().map(|place| Key::new("", &format!("{PREFIX}{}", place.name)))
    }

    fn node(&self, key: &Key, world: &World, now: Now) -> Plan {
        let place =
            self.places.iter().find(|place| key.name.strip_prefix(PREFIX) == Some(&place.name));
        match (place, world.get(nodes(), key)) {
            // Even while the real ones rest: their pods wait for them.
            (Some(_), None)
                if !self.is_wanted && world.all(nodes()).any(|one| one.label(LABEL).is_none()) =>
            {
                Plan::default()
            }
            (Some(place), None) => vec![Write::Create {
                resource: nodes(),
                namespace: String::new(),
                object: node_of(place, now),
            }]
            .into(),
            (Some(_), Some(node)) => {
                if !self.is_replaced(world) {
                    return lease(key, world);
                }
                // What has ended, and what belongs to this very node, goes with it.
                if !world.pods_on(&key.name).any(|pod| moves(pod)) {
                    return vec![Write::delete(node)].into();
                }
                let mut changed = node.value();
                if changed["spec"]["unschedulable"] != true {
                    changed["spec"]["unschedulable"] = true.into();
                    return vec![Write::update(node, changed)].into();
                }
                Plan::default()
            }
            // It was simulated once, and is no longer asked for.
            (None, Some(node)) if node.label(LABEL).is_some() => vec![Write::delete(node)].into(),
            _ => Plan::default(),
        }
    }

    fn pod(&self, key: &Key, world: &World, now: Now) -> Plan {
        let Some(pod) = world.get(pods(), key) else { return Plan::default() };
        let facts = pod.pod();
        if !facts.node.starts_with(PREFIX) || facts.phase.has_ended() && !pod.is_terminating {
            return Plan::default();
        }
        let age = now.own.saturating_sub(pod.seen);
        let mut plan = Plan::default();
        if pod.is_terminating {
            if age < END {
                plan.look_again(END.saturating_sub(age));
            } else if !pod.is_held() {
                let how = Deletion { grace_s: Some(0), propagation: Some("Background".to_owned()) };
                plan.writes.push(Write::Delete {
                    resource: pods(),
                    key: key.clone(),
                    uid: pod.uid.to_string(),
                    how,
                });
            }
            return plan;
        }
        if self.is_replaced(world) && moves(pod) {
            plan.writes.push(Write::Update {
                resource: pods(),
                part: Part::Whole,
                object: unbound(pod.value()),
            });
            return plan;
        }
        let value = pod.value();
        if value["status"]["containerStatuses"].is_null() {
            let due = START_MIN + Duration::from_millis(draw(pod) % START_SPAN_MS);
            if age < due {
                plan.look_again(due.saturating_sub(age));
                return plan;
            }
        }
        let node = world.get(nodes(), &Key::new("", &facts.node));
        let node = node.map(|node| node.value()).unwrap_or_default();
        let host = items(&node, "status.addresses").find(|one| text(one, "type") == "InternalIP");
        let host = host.map_or("", |one| text(one, "address"));
        let next = life::next(pod, &value, host, now);
        if next.pod != value {
            plan.writes.push(Write::status(pod, next.pod));
        }
        plan.happenings = next.happenings;
        if let Some(left) = next.again_s {
            plan.look_again(Duration::from_secs(u64::try_from(left).unwrap_or(1)));
        }
        plan
    }
}

/// A lease as nodes have one. Nobody looks whether it is renewed.
fn lease(node: &Key, world: &World) -> Plan {
    const PLACE: &str = "kube-node-lease";
    let mut plan = Plan::default();
    if world.get(leases(), &Key::new(PLACE, &node.name)).is_some() {
        return plan;
    }
    if world.get(namespaces(), &Key::new("", PLACE)).is_none() {
        plan.look_again(START_MIN);
        return plan;
    }
    let object =
        json!({ "metadata": { "name": *node.name }, "spec": { "holderIdentity": *node.name } });
    plan.writes.push(Write::Create { resource: leases(), namespace: PLACE.to_owned(), object });
    plan
}

/// A pod that can go on elsewhere.
fn moves(pod: &Object) -> bool {
    let is_of_node = pod.controller().is_some_and(|owner| &*owner.kind == "DaemonSet");
    !pod.pod().phase.has_ended() && !is_of_node
}

/// A pod that has never run anywhere, as before it had a node.
fn unbound(mut pod: Value) -> Value {
    meta::inner(&mut pod, "spec").remove("nodeName");
    let class = pod["status"]["qosClass"].clone();
    pod["status"] = json!({ "phase": "Pending", "qosClass": class });
    pod
}

impl Controller for Simulated {
    fn name(&self) -> &'static str {
        "simulated-nodes"
    }

    fn touched(&self, change: &Change, world: &World) -> Vec<Key> {
        let left = change.before.as_ref().filter(|before| before.pod.is_some());
        let left = left.map_or("", |before| &before.pod().node);
        if let Some(key) = own(change, pods()) {
            // The node may go with its last pod.
            let of_node = left.starts_with(PREFIX).then(|| Key::new("", left));
            let is_here = change.object().pod().node.starts_with(PREFIX);
            return is_here.then_some(key).into_iter().chain(of_node).collect();
        }
        let Some(node) = own(change, nodes()) else {
            // The first objects of a cluster bring the first nodes.
            let is_first = change.object().resource.kind == "Namespace"
                && &*change.object().key.name == "default";
            return if is_first { self.names().collect() } else { Vec::new() };
        };
        let mut keys = vec![node];
        if change.object().label(LABEL).is_none() {
            // A real node: everything simulated may have to go there.
            keys.extend(self.names());
            let all = world.all(pods()).filter(|pod| pod.pod().node.starts_with(PREFIX));
            keys.extend(all.map(|pod| pod.key.clone()));
        }
        keys
    }

    fn reconcile(&self, key: &Key, world: &World, now: Now) -> Plan {
        if key.namespace.is_empty() {
            self.node(key, world, now)
        } else {
            self.pod(key, world, now)
        }
    }
}
