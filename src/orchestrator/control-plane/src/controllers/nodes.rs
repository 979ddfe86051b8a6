//! The life of nodes: who does not answer takes no pods, and loses those it has after a while.
//!
//! A heartbeat is a change of the node's lease. Its age runs from when this leader saw it change: neither a new leader
//! nor a laptop that slept takes nodes for dead.
//!
//! Pods wait five minutes for a silent node, in case it comes back. Where its whole center is lost they go at once.

use std::{collections::BTreeSet, fmt, time::Duration};

use serde_json::{Value, json};
use tripod_kube_api::{
    meta::{condition, disrupt, fields, items, set_condition, text},
    time,
};

use crate::{
    cache::{Change, snapshot::World},
    object::{Key, Object, ZONE},
    registry::Happening,
    resources::{leases, nodes},
    runtime::controller::{Controller, Now, Plan, Write, own},
    sim,
};

const BY: &str = "node-controller";
/// The namespace of heartbeats.
const LEASES: &str = "kube-node-lease";
/// Silence after which a node is not ready: four heartbeats.
const GRACE: Duration = Duration::from_secs(40);
const NOT_READY: &str = "node.kubernetes.io/not-ready";
const UNREACHABLE: &str = "node.kubernetes.io/unreachable";

/// Time between two looks whether the center of a silent node is lost.
const LOOK: Duration = Duration::from_secs(2);

/// See the module. The function says of a center that no member of the store answers there.
pub struct Nodes(pub Box<dyn Fn(&str) -> bool + Send + Sync>);

impl fmt::Debug for Nodes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Nodes").finish_non_exhaustive()
    }
}

impl Controller for Nodes {
    fn name(&self) -> &'static str {
        BY
    }

    fn touched(&self, change: &Change, _world: &World) -> Vec<Key> {
        let heartbeat = own(change, leases()).filter(|key| &*key.namespace == LEASES);
        // Only the first sign after a silence matters; the clock sees to the rest.
        let heartbeat = heartbeat.map(|key| Key::new("", &key.name));
        heartbeat.or(own(change, nodes())).into_iter().collect()
    }

    fn reconcile(&self, key: &Key, world: &World, now: Now) -> Plan {
        let mut plan = Plan::default();
        let Some(node) = world.get(nodes(), key).filter(|node| !node.is_terminating) else {
            return plan;
        };
        let value = node.value();
        if node.label(sim::LABEL).is_some() {
            // It has no heartbeat, and is always well.
            match tainted(&value, None, now) {
                Some(tainted) => plan.writes.push(Write::update(node, tainted)),
                None => evict(&value, false, world, now, &mut plan),
            }
            return plan;
        }
        let heartbeat = world.get(leases(), &Key::new(LEASES, &key.name));
        let last = heartbeat.map_or(node.seen, |lease| lease.seen);
        let silence = now.own.saturating_sub(last);
        let is_silent = silence >= GRACE;
        if !is_silent {
            plan.look_again(GRACE.saturating_sub(silence) + Duration::from_millis(100));
        }
        let mut next = value.clone();
        if is_silent {
            silent(&mut next, now);
        }
        let state =
            condition(&next, "Ready").map_or("Unknown", |one| text(one, "status")).to_owned();
        if next["status"] != value["status"] {
            let text = format!("Node {} status is now: NodeNotReady", key.name);
            plan.happenings.push(Happening::normal(&value, BY, "NodeNotReady", text));
            plan.writes.push(Write::status(node, next));
            return plan;
        }
        let wanted = match state.as_str() {
            "True" => None,
            "False" => Some(NOT_READY),
            _ => Some(UNREACHABLE),
        };
        if let Some(tainted) = tainted(&value, wanted, now) {
            plan.writes.push(Write::update(node, tainted));
            return plan;
        }
        if is_silent {
            // Nobody knows whether they answer: services and budgets do not count on them.
            // One that says so itself since then is back, and the node's next heartbeat on its way.
            let since = condition(&value, "Ready").map(|one| text(one, "lastTransitionTime"));
            let since = since.and_then(time::parse).unwrap_or(now.seconds);
            let ready = world.pods_on(&key.name).filter(|pod| pod.pod().is_ready);
            let ready = ready.filter(|pod| pod.pod().ready_since <= since);
            plan.writes.extend(ready.map(|pod| unready(pod, now)));
            if !plan.writes.is_empty() {
                return plan;
            }
        }
        let is_lost = is_silent && node.label(ZONE).is_some_and(|center| (self.0)(center));
        if is_silent && !is_lost {
            plan.look_again(LOOK);
        }
        evict(&value, is_lost, world, now, &mut plan);
        plan
    }
}

/// Marks what is no longer known of a node.
fn silent(node: &mut Value, now: Now) {
    let known: Vec<String> =
        items(node, "status.conditions").map(|one| text(one, "type").to_owned()).collect();
    let moment = time::format(now.seconds);
    for of_type in known.iter().map(String::as_str).chain(["Ready"]).collect::<BTreeSet<_>>() {
        if condition(node, of_type).is_some_and(|one| text(one, "status") == "Unknown") {
            continue;
        }
        set_condition(
            node,
            json!({
                "type": of_type, "status": "Unknown", "reason": "NodeStatusUnknown",
                "message": "Kubelet stopped posting node status.", "lastTransitionTime": moment,
                "lastHeartbeatTime": condition(node, of_type).map_or(Value::Null, |one| one["lastHeartbeatTime"].clone()),
            }),
        );
    }
}

/// A pod whose node is silent.
fn unready(pod: &Object, now: Now) -> Write {
    let mut next = pod.value();
    let moment = time::format(now.seconds);
    let ready = json!({ "type": "Ready", "status": "False", "lastTransitionTime": moment });
    set_condition(&mut next, ready);
    Write::status(pod, next)
}

/// The node with exactly the taints that its state asks for; `None` if it has them.
fn tainted(node: &Value, wanted: Option<&str>, now: Now) -> Option<Value> {
    let is_ours = |taint: &Value| [NOT_READY, UNREACHABLE].contains(&text(taint, "key"));
    let cordon = "node.kubernetes.io/unschedulable";
    let is_cordoned = node["spec"]["unschedulable"] == true;
    let mut taints: Vec<Value> = items(node, "spec.taints").cloned().collect();
    let before = taints.clone();
    taints.retain(|taint| {
        (!is_ours(taint) || Some(text(taint, "key")) == wanted)
            && (text(taint, "key") != cordon || is_cordoned)
    });
    if let Some(key) = wanted {
        for effect in ["NoSchedule", "NoExecute"] {
            if !taints
                .iter()
                .any(|taint| text(taint, "key") == key && text(taint, "effect") == effect)
            {
                let mut taint = json!({ "key": key, "effect": effect });
                if effect == "NoExecute" {
                    taint["timeAdded"] = time::format(now.seconds).into();
                }
                taints.push(taint);
            }
        }
    }
    // Patience runs from then on.
    for taint in taints
        .iter_mut()
        .filter(|taint| text(taint, "effect") == "NoExecute" && taint["timeAdded"].is_null())
    {
        fields(taint).insert("timeAdded".to_owned(), time::format(now.seconds).into());
    }
    if is_cordoned && !taints.iter().any(|taint| text(taint, "key") == cordon) {
        taints.push(json!({ "key": cordon, "effect": "NoSchedule" }));
    }
    if taints == before {
        return None;
    }
    let mut changed = node.clone();
    fields(&mut changed["spec"]).remove("taints");
    if !taints.is_empty() {
        changed["spec"]["taints"] = taints.into();
    }
    Some(changed)
}

/// Pods leave a node whose taints they do not tolerate, or no longer. Nobody waits for a node that `is_lost`.
fn evict(node: &Value, is_lost: bool, world: &World, now: Now, plan: &mut Plan) {
    let taints: Vec<&Value> =
        items(node, "spec.taints").filter(|taint| text(taint, "effect") == "NoExecute").collect();
    if taints.is_empty() {
        return;
    }
    for pod in world.pods_on(text(node, "metadata.name")).filter(|pod| !pod.is_terminating) {
        let value = pod.value();
        let mut patience: Option<i64> = None;
        let mut stays = true;
        for taint in &taints {
            let tolerates = |one: &&Value| {
                let (key, effect) = (text(one, "key"), text(one, "effect"));
                let same = key == text(taint, "key")
                    || key.is_empty() && text(one, "operator") == "Exists";
                let fits =
                    text(one, "operator") == "Exists" || text(one, "value") == text(taint, "value");
                same && fits && (effect.is_empty() || effect == "NoExecute")
            };
            let Some(toleration) = items(&value, "spec.tolerations").find(tolerates) else {
                stays = false;
                continue;
            };
            if let Some(seconds) = toleration["tolerationSeconds"].as_i64() {
                let since = time::parse(text(taint, "timeAdded")).unwrap_or(now.seconds);
                let left = if is_lost { 0 } else { seconds.saturating_add(since - now.seconds) };
                patience = Some(patience.map_or(left, |known| known.min(left)));
            }
        }
        match patience.and_then(|left| u64::try_from(left).ok()).filter(|left| *left > 0) {
            Some(left) if stays => plan.look_again(Duration::from_secs(left)),
            None if stays && patience.is_none() => {}
            _ => {
                plan.happenings.push(Happening::normal(
                    &value,
                    "taint-eviction-controller",
                    "TaintManagerEviction",
                    format!("Marking for deletion Pod {}", pod.key),
                ));
                let mut marked = value.clone();
                let why = "Taint manager: deleting due to NoExecute taint";
                disrupt(&mut marked, "DeletionByTaintManager", why, now.seconds);
                plan.writes.push(Write::status(pod, marked));
                plan.writes.push(Write::delete(pod));
            }
        }
    }
}
