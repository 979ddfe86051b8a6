//! The node lifecycle controller, which taints unhealthy nodes and evicts their pods.
//!
//! A heartbeat is an update of the node's Lease. Its age is measured on the monotonic clock from
//! when this member observed it, so neither a leader change nor a system suspend marks nodes
//! unreachable.
//!
//! By default, pods tolerate an unreachable node for five minutes. If its entire center is lost,
//! they are evicted immediately.

use std::{collections::BTreeSet, fmt, time::Duration};

use serde_json::{Value, json};
use tripod_kube_api::{
    meta::{condition, items, object_mut, set_condition, set_disruption_target, text},
    time,
};

use super::write_budget::{WriteBudget, take_batch};
use crate::{
    cache::{Change, snapshot::Snapshot},
    object::{Key, Object, ZONE_LABEL},
    registry::Event,
    resources::{leases, nodes},
    runtime::controller::{Controller, Now, Plan, Write, key_if_kind},
    sim,
};

const COMPONENT: &str = "node-controller";
/// Namespace of node Leases.
const LEASE_NAMESPACE: &str = "kube-node-lease";
/// Time without a heartbeat after which a node is not ready: four heartbeat intervals.
const MONITOR_GRACE_PERIOD: Duration = Duration::from_secs(40);
const NOT_READY: &str = "node.kubernetes.io/not-ready";
const UNREACHABLE: &str = "node.kubernetes.io/unreachable";

/// How often to check whether an unreachable node's center is lost.
const CENTER_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Monitors node health. The callback returns `true` for a center in which no store member is
/// reachable.
pub struct NodeLifecycleController(pub Box<dyn Fn(&str) -> bool + Send + Sync>);

impl fmt::Debug for NodeLifecycleController {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("NodeLifecycleController").finish_non_exhaustive()
    }
}

impl Controller for NodeLifecycleController {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn keys_to_reconcile(&self, change: &Change, _snapshot: &Snapshot) -> Vec<Key> {
        let heartbeat =
            key_if_kind(change, leases()).filter(|key| &*key.namespace == LEASE_NAMESPACE);
        // Only the first heartbeat after an outage matters here. Timeouts are detected by
        // requeueing.
        let heartbeat = heartbeat.map(|key| Key::new("", &key.name));
        heartbeat.or(key_if_kind(change, nodes())).into_iter().collect()
    }

    fn reconcile(&self, key: &Key, snapshot: &Snapshot, now: Now) -> Plan {
        let mut plan = Plan::default();
        let Some(node) = snapshot.get(nodes(), key).filter(|node| !node.is_terminating) else {
            return plan;
        };
        let value = node.value();
        if node.label(sim::LABEL).is_some() {
            // Simulated nodes send no heartbeats and are always healthy.
            match sync_taints(&value, None, now) {
                Some(tainted) => plan.writes.push(Write::update(node, tainted)),
                None => evict(&value, false, snapshot, now, &mut plan),
            }
            return plan;
        }
        let heartbeat = snapshot.get(leases(), &Key::new(LEASE_NAMESPACE, &key.name));
        let last_heartbeat = heartbeat.map_or(node.observed_at, |lease| lease.observed_at);
        let heartbeat_age = now.monotonic.saturating_sub(last_heartbeat);
        let is_unreachable = heartbeat_age >= MONITOR_GRACE_PERIOD;
        if !is_unreachable {
            plan.requeue_after(
                MONITOR_GRACE_PERIOD.saturating_sub(heartbeat_age) + Duration::from_millis(100),
            );
        }
        let mut next = value.clone();
        if is_unreachable {
            mark_conditions_unknown(&mut next, now);
        }
        let state =
            condition(&next, "Ready").map_or("Unknown", |entry| text(entry, "status")).to_owned();
        if next["status"] != value["status"] {
            let text = format!("Node {} status is now: NodeNotReady", key.name);
            plan.events.push(Event::normal(&value, COMPONENT, "NodeNotReady", text));
            plan.writes.push(Write::status(node, next));
            return plan;
        }
        let desired = match state.as_str() {
            "True" => None,
            "False" => Some(NOT_READY),
            _ => Some(UNREACHABLE),
        };
        if let Some(tainted) = sync_taints(&value, desired, now) {
            plan.writes.push(Write::update(node, tainted));
            return plan;
        }
        if is_unreachable {
            // Mark the pods not ready, so that Services and disruption budgets stop counting them.
            // Skip pods that reported ready since then, because their node is recovering.
            let since = condition(&value, "Ready").map(|entry| text(entry, "lastTransitionTime"));
            let since = since.and_then(time::parse).unwrap_or(now.seconds);
            let ready = snapshot.pods_on(&key.name).filter(|pod| pod.pod().is_ready);
            let ready = ready.filter(|pod| pod.pod().ready_since <= since);
            plan.writes.extend(take_batch(ready.map(|pod| mark_pod_not_ready(pod, now))));
            if !plan.writes.is_empty() {
                return plan;
            }
        }
        let is_center_lost =
            is_unreachable && node.label(ZONE_LABEL).is_some_and(|center| (self.0)(center));
        if is_unreachable && !is_center_lost {
            plan.requeue_after(CENTER_CHECK_INTERVAL);
        }
        evict(&value, is_center_lost, snapshot, now, &mut plan);
        plan
    }
}

/// Sets all conditions of an unreachable node to `Unknown`.
fn mark_conditions_unknown(node: &mut Value, now: Now) {
    let existing: Vec<String> =
        items(node, "status.conditions").map(|entry| text(entry, "type").to_owned()).collect();
    let timestamp = time::format(now.seconds);
    for condition_type in
        existing.iter().map(String::as_str).chain(["Ready"]).collect::<BTreeSet<_>>()
    {
        if condition(node, condition_type).is_some_and(|entry| text(entry, "status") == "Unknown") {
            continue;
        }
        set_condition(
            node,
            json!({
                "type": condition_type, "status": "Unknown", "reason": "NodeStatusUnknown",
                "message": "Kubelet stopped posting node status.", "lastTransitionTime": timestamp,
                "lastHeartbeatTime": condition(node, condition_type).map_or(Value::Null, |entry| entry["lastHeartbeatTime"].clone()),
            }),
        );
    }
}

/// Sets `Ready=False` on a pod of an unreachable node.
fn mark_pod_not_ready(pod: &Object, now: Now) -> Write {
    let mut next = pod.value();
    let timestamp = time::format(now.seconds);
    let ready = json!({ "type": "Ready", "status": "False", "lastTransitionTime": timestamp });
    set_condition(&mut next, ready);
    Write::status(pod, next)
}

/// Returns the node with the taints that its state requires, or `None` if it already has them.
fn sync_taints(node: &Value, desired: Option<&str>, now: Now) -> Option<Value> {
    let is_health_taint = |taint: &Value| [NOT_READY, UNREACHABLE].contains(&text(taint, "key"));
    let cordon = "node.kubernetes.io/unschedulable";
    let is_cordoned = node["spec"]["unschedulable"] == true;
    let mut taints: Vec<Value> = items(node, "spec.taints").cloned().collect();
    let before = taints.clone();
    taints.retain(|taint| {
        (!is_health_taint(taint) || Some(text(taint, "key")) == desired)
            && (text(taint, "key") != cordon || is_cordoned)
    });
    if let Some(key) = desired {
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
    // `tolerationSeconds` counts from `timeAdded`.
    for taint in taints
        .iter_mut()
        .filter(|taint| text(taint, "effect") == "NoExecute" && taint["timeAdded"].is_null())
    {
        object_mut(taint).insert("timeAdded".to_owned(), time::format(now.seconds).into());
    }
    if is_cordoned && !taints.iter().any(|taint| text(taint, "key") == cordon) {
        taints.push(json!({ "key": cordon, "effect": "NoSchedule" }));
    }
    if taints == before {
        return None;
    }
    let mut changed = node.clone();
    object_mut(&mut changed["spec"]).remove("taints");
    if !taints.is_empty() {
        changed["spec"]["taints"] = taints.into();
    }
    Some(changed)
}

/// Evicts pods whose toleration of a `NoExecute` taint is missing or expired. Timed tolerations
/// expire immediately if the center is lost.
fn evict(node: &Value, is_center_lost: bool, snapshot: &Snapshot, now: Now, plan: &mut Plan) {
    let taints: Vec<&Value> =
        items(node, "spec.taints").filter(|taint| text(taint, "effect") == "NoExecute").collect();
    if taints.is_empty() {
        return;
    }
    let mut budget = WriteBudget::default();
    for pod in snapshot.pods_on(text(node, "metadata.name")).filter(|pod| !pod.is_terminating) {
        if budget.is_exhausted(plan) {
            return;
        }
        let value = pod.value();
        let mut tolerated_s: Option<i64> = None;
        let mut is_tolerated = true;
        for taint in &taints {
            let tolerates = |toleration: &&Value| {
                let (key, effect) = (text(toleration, "key"), text(toleration, "effect"));
                let key_matches = key == text(taint, "key")
                    || key.is_empty() && text(toleration, "operator") == "Exists";
                let value_matches = text(toleration, "operator") == "Exists"
                    || text(toleration, "value") == text(taint, "value");
                key_matches && value_matches && (effect.is_empty() || effect == "NoExecute")
            };
            let Some(toleration) = items(&value, "spec.tolerations").find(tolerates) else {
                is_tolerated = false;
                continue;
            };
            if let Some(seconds) = toleration["tolerationSeconds"].as_i64() {
                let since = time::parse(text(taint, "timeAdded")).unwrap_or(now.seconds);
                let remaining =
                    if is_center_lost { 0 } else { seconds.saturating_add(since - now.seconds) };
                tolerated_s =
                    Some(tolerated_s.map_or(remaining, |existing| existing.min(remaining)));
            }
        }
        match tolerated_s
            .and_then(|remaining| u64::try_from(remaining).ok())
            .filter(|remaining| *remaining > 0)
        {
            Some(remaining) if is_tolerated => plan.requeue_after(Duration::from_secs(remaining)),
            None if is_tolerated && tolerated_s.is_none() => {}
            _ => {
                plan.events.push(Event::normal(
                    &value,
                    "taint-eviction-controller",
                    "TaintManagerEviction",
                    format!("Marking for deletion Pod {}", pod.key),
                ));
                let mut marked = value.clone();
                let message = "Taint manager: deleting due to NoExecute taint";
                set_disruption_target(&mut marked, "DeletionByTaintManager", message, now.seconds);
                plan.writes.push(Write::status(pod, marked));
                plan.writes.push(Write::delete(pod));
            }
        }
    }
}
