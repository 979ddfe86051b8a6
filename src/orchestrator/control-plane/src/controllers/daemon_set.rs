//! The DaemonSet controller, which runs one pod on every eligible node.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use serde_json::{Value, json};
use tripod_kube_api::{
    meta::{child_object_mut, items, text},
    selector::Selector,
    status::Status,
};

use super::{
    workload::{
        REVISION_HASH_LABEL as HASH, claim_objects, is_active, is_available, pod_from_template,
        report_failed_create, resolve_int_or_percent, sync_revision_history, template_hash,
    },
    write_budget::WriteBudget,
};
use crate::{
    cache::{Change, snapshot::Snapshot},
    object::{Key, Object},
    resources::{daemon_sets, nodes, pods},
    runtime::controller::{Controller, Now, Plan, Write, key_if_kind, owner_keys},
    scheduler::{filter::PodConstraints, nodes::NodeInfo},
};

/// Tolerations added to every daemon pod, so that it keeps running on an unhealthy node.
const DEFAULT_TOLERATIONS: [(&str, &str); 6] = [
    ("node.kubernetes.io/not-ready", "NoExecute"),
    ("node.kubernetes.io/unreachable", "NoExecute"),
    ("node.kubernetes.io/disk-pressure", "NoSchedule"),
    ("node.kubernetes.io/memory-pressure", "NoSchedule"),
    ("node.kubernetes.io/pid-pressure", "NoSchedule"),
    ("node.kubernetes.io/unschedulable", "NoSchedule"),
];

#[derive(Debug)]
pub(super) struct DaemonSetController;

/// Returns the node that a pod is bound to or pinned to by affinity.
fn target_node(pod: &Object) -> String {
    if !pod.pod().node.is_empty() {
        return pod.pod().node.to_string();
    }
    let value = pod.value();
    let required = &value["spec"]["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"];
    let fields = items(required, "nodeSelectorTerms").flat_map(|term| items(term, "matchFields"));
    let names = fields.flat_map(|field| items(field, "values"));
    names.filter_map(Value::as_str).next().unwrap_or_default().to_owned()
}

/// Builds the daemon pod for `node`.
fn build_pod(node: &str, template: &Value, hash: &str, owner: &Object) -> Value {
    let mut pod = pod_from_template(template, owner);
    child_object_mut(&mut pod["metadata"], "labels").insert(HASH.to_owned(), hash.into());
    let node_term =
        json!({ "matchFields": [{ "key": "metadata.name", "operator": "In", "values": [node] }] });
    let spec = child_object_mut(&mut pod, "spec");
    let affinity = spec.entry("affinity").or_insert_with(|| json!({}));
    let required = child_object_mut(affinity, "nodeAffinity")
        .entry("requiredDuringSchedulingIgnoredDuringExecution")
        .or_insert_with(|| json!({}));
    let terms = ensure_array(required, "nodeSelectorTerms");
    if terms.is_empty() {
        terms.push(node_term);
    } else {
        for term in terms {
            term["matchFields"] = node_term["matchFields"].clone();
        }
    }
    let tolerations = spec.entry("tolerations").or_insert_with(|| json!([]));
    if let Value::Array(list) = tolerations {
        list.extend(
            DEFAULT_TOLERATIONS
                .map(|(key, effect)| json!({ "key": key, "operator": "Exists", "effect": effect })),
        );
    }
    pod
}

fn ensure_array<'a>(value: &'a mut Value, key: &str) -> &'a mut Vec<Value> {
    if !value[key].is_array() {
        value[key] = json!([]);
    }
    value[key].as_array_mut().expect("set to an array above")
}

/// Returns whether a new pod should run on `node`, and whether an existing one may keep running.
fn should_run_on(template: &Value, owner: &Object, node: &Arc<Object>) -> (bool, bool) {
    let pod = build_pod(&node.key.name, template, "", owner);
    let constraints = PodConstraints::from_pod(&pod, owner);
    let node = NodeInfo::new(node);
    let has_untolerated_taint = |effect| {
        node.taints.iter().any(|taint| taint.effect == effect && !constraints.tolerates(taint))
    };
    let should_continue =
        constraints.matches_node(&node.object) && !has_untolerated_taint("NoExecute");
    (should_continue && !has_untolerated_taint("NoSchedule"), should_continue)
}

impl Controller for DaemonSetController {
    fn name(&self) -> &'static str {
        "daemonset-controller"
    }

    fn keys_to_reconcile(&self, change: &Change, snapshot: &Snapshot) -> Vec<Key> {
        if key_if_kind(change, nodes()).is_some() {
            return snapshot.all(daemon_sets()).map(|set| set.key.clone()).collect();
        }
        let mut keys = owner_keys(change, daemon_sets());
        keys.extend(key_if_kind(change, daemon_sets()));
        keys
    }

    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, now: Now) -> Plan {
        let Some(object) = snapshot.get(daemon_sets(), key) else { return Plan::default() };
        let value = object.value();
        let Some(selector) = Selector::from_label_selector(&value["spec"]["selector"]) else {
            return Plan::default();
        };
        let template = &value["spec"]["template"];
        let hash = template_hash(template, 0);
        let (claimed, writes) = claim_objects(pods(), object, &selector, snapshot);
        if !writes.is_empty() {
            // Resolve ownership first, since the pod counts depend on it.
            return writes.into();
        }
        let mut plan = Plan::default();
        let mut by_node: BTreeMap<String, Vec<&Arc<Object>>> = BTreeMap::new();
        // A replacement waits until the old pod has terminated, since both may need the same files
        // or ports.
        let mut nodes_with_terminating = BTreeSet::new();
        for pod in claimed {
            if !pod.is_terminating {
                by_node.entry(target_node(pod)).or_default().push(pod);
            } else if !pod.pod().phase.is_terminal() {
                nodes_with_terminating.insert(target_node(pod));
            }
        }
        let (mut desired, mut keep_running) = (Vec::<&Arc<Object>>::new(), BTreeSet::<&str>::new());
        for node in snapshot.all(nodes()).filter(|node| !node.is_terminating) {
            match should_run_on(template, object, node) {
                (true, _) => desired.push(node),
                (false, true) => _ = keep_running.insert(&node.key.name),
                (false, false) => {}
            }
        }
        let mut counts = Counts { desired: desired.len(), ..Counts::default() };
        let min_ready_s = value["spec"]["minReadySeconds"].as_i64().unwrap_or(0);
        let mut old = Vec::new();
        let surge = max_surge(&value, desired.len());
        let create_pod = |node: &str| Write::Create {
            resource: pods().clone(),
            namespace: key.namespace.to_string(),
            object: build_pod(node, template, &hash, object),
        };
        let mut budget = WriteBudget::default();
        for node in &desired {
            let node_pods = by_node.remove(&*node.key.name).unwrap_or_default();
            let (mut live, finished): (Vec<&Arc<Object>>, Vec<_>) =
                node_pods.into_iter().partition(|pod| is_active(pod));
            plan.writes.extend(finished.into_iter().map(|pod| Write::delete(pod)));
            // Among duplicates, keep a ready pod.
            live.sort_by_key(|pod| !pod.pod().is_ready);
            let is_new = |pod: &Arc<Object>| pod.label(HASH) == Some(&hash);
            let has_old = live.iter().any(|pod| !is_new(pod));
            if let Some(index) = live.iter().position(|pod| surge > 0 && has_old && is_new(pod)) {
                let new_pod = live.remove(index);
                match is_available(new_pod.pod(), min_ready_s, now) {
                    Ok(()) => live.insert(0, new_pod),
                    // Keep the old pod until the new one is available.
                    Err(remaining) => {
                        remaining.into_iter().for_each(|remaining| plan.requeue_after(remaining));
                        counts.surging += 1;
                        live.retain(|pod| !is_new(pod));
                        counts.current += 1;
                        counts.ready += usize::from(live[0].pod().is_ready);
                        let is_pod_available =
                            is_available(live[0].pod(), min_ready_s, now).is_ok();
                        counts.available += usize::from(is_pod_available);
                        continue;
                    }
                }
            }
            let Some((pod, duplicates)) = live.split_first() else {
                if !object.is_terminating
                    && !nodes_with_terminating.contains(&*node.key.name)
                    && !budget.is_exhausted(&plan)
                {
                    plan.writes.push(create_pod(&node.key.name));
                }
                continue;
            };
            plan.writes.extend(duplicates.iter().map(|pod| Write::delete(pod)));
            counts.current += 1;
            counts.ready += usize::from(pod.pod().is_ready);
            let available = is_available(pod.pod(), min_ready_s, now);
            if let Err(Some(remaining)) = available {
                plan.requeue_after(remaining);
            }
            counts.available += usize::from(available.is_ok());
            if is_new(pod) {
                counts.updated += 1;
            } else {
                old.push((*pod, available.is_ok()));
            }
        }
        // The remaining pods are on ineligible nodes.
        counts.misscheduled = by_node.len();
        by_node.retain(|node, _| !keep_running.contains(&**node));
        plan.writes.extend(by_node.into_values().flatten().map(|pod| Write::delete(pod)));
        if !object.is_terminating {
            if surge > 0 {
                let (healthy, unhealthy): (Vec<_>, Vec<_>) =
                    old.iter().partition(|(_, is_pod_available)| *is_pod_available);
                plan.writes.extend(unhealthy.iter().map(|(pod, _)| Write::delete(pod)));
                let surge_remaining = surge.saturating_sub(counts.surging);
                for (pod, _) in healthy.iter().take(surge_remaining) {
                    if budget.is_exhausted(&plan) {
                        break;
                    }
                    plan.writes.push(create_pod(&target_node(pod)));
                }
            } else {
                rolling_update(&value, &old, &counts, &mut plan);
            }
            sync_revision_history(object, &value, &hash, snapshot, &mut plan);
        }
        update_status(object, value, &counts, &mut plan);
        plan
    }

    fn on_write_rejected(
        &mut self,
        key: &Key,
        snapshot: &Snapshot,
        _now: Now,
        error: &Status,
    ) -> Plan {
        report_failed_create(daemon_sets(), key, snapshot, self.name(), error)
    }
}

#[derive(Debug, Default)]
struct Counts {
    desired: usize,
    current: usize,
    ready: usize,
    available: usize,
    updated: usize,
    misscheduled: usize,
    /// New pods that run alongside an old pod and are not available yet.
    surging: usize,
}

/// Returns how many nodes may run both an old and a new pod during an update.
fn max_surge(value: &Value, desired: usize) -> usize {
    let strategy = &value["spec"]["updateStrategy"];
    if text(strategy, "type") != "RollingUpdate" {
        return 0;
    }
    let total = i64::try_from(desired).unwrap_or(0);
    usize::try_from(resolve_int_or_percent(&strategy["rollingUpdate"]["maxSurge"], total, true))
        .unwrap_or(0)
}

/// Deletes outdated pods within the `maxUnavailable` limit.
fn rolling_update(value: &Value, old: &[(&Arc<Object>, bool)], counts: &Counts, plan: &mut Plan) {
    if text(value, "spec.updateStrategy.type") != "RollingUpdate" {
        return;
    }
    let total = i64::try_from(counts.desired).unwrap_or(0);
    let max_unavailable = resolve_int_or_percent(
        &value["spec"]["updateStrategy"]["rollingUpdate"]["maxUnavailable"],
        total,
        true,
    )
    .max(1);
    let unavailable = i64::try_from(counts.desired.saturating_sub(counts.available)).unwrap_or(0);
    let mut budget = usize::try_from(max_unavailable - unavailable).unwrap_or(0);
    for (pod, is_available) in old {
        if *is_available {
            if budget == 0 {
                continue;
            }
            budget -= 1;
        }
        plan.writes.push(Write::delete(pod));
    }
}

fn update_status(object: &Arc<Object>, mut value: Value, counts: &Counts, plan: &mut Plan) {
    let mut status = json!({
        "currentNumberScheduled": counts.current, "desiredNumberScheduled": counts.desired,
        "numberMisscheduled": counts.misscheduled, "numberReady": counts.ready,
        "observedGeneration": value["metadata"]["generation"],
    });
    for (field, count) in [
        ("updatedNumberScheduled", counts.updated),
        ("numberAvailable", counts.available),
        ("numberUnavailable", counts.desired.saturating_sub(counts.available)),
    ] {
        if count > 0 {
            status[field] = count.into();
        }
    }
    if value["status"] != status {
        value["status"] = status;
        plan.writes.push(Write::status(object, value));
    }
}
