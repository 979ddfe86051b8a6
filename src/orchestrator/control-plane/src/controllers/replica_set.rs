//! Keeps ReplicaSets and ReplicationControllers at their desired replica count.

use serde_json::{Value, json};
use tripod_kube_api::{
    kinds::Resource,
    meta::{is_condition_true, items, set_condition},
    selector::Selector,
    status::Status,
    time,
};

use super::{
    workload::{
        claim_objects, failed_create_event, is_active, is_available, pod_from_template,
        pods_to_delete,
    },
    write_budget::WriteBudget,
};
use crate::{
    cache::{Change, snapshot::Snapshot},
    object::{Key, Object, ZONE_LABEL},
    registry::Event,
    resources::{nodes, pods, replica_sets, replication_controllers},
    runtime::controller::{Controller, Now, Plan, Write, key_if_kind, owner_keys},
};

/// Maximum number of pods created or deleted per reconcile.
const BURST_REPLICAS_MAX: usize = 500;
/// Condition set when pod creation is rejected. It is copied to the owning Deployment.
pub(super) const REPLICA_FAILURE: &str = "ReplicaFailure";

/// The controller for either ReplicaSets or ReplicationControllers.
#[derive(Debug)]
pub(super) struct ReplicaSetController {
    resource: &'static Resource,
    component: &'static str,
}

impl ReplicaSetController {
    pub(super) fn for_replica_sets() -> Self {
        Self { resource: replica_sets(), component: "replicaset-controller" }
    }

    pub(super) fn for_replication_controllers() -> Self {
        Self { resource: replication_controllers(), component: "replication-controller" }
    }

    fn selector(&self, object: &Value) -> Option<Selector> {
        let selector = &object["spec"]["selector"];
        if self.resource.builtin_kind() == "ReplicationController" {
            Some(Selector::from_labels(selector))
        } else {
            Selector::from_label_selector(selector)
        }
    }
}

impl Controller for ReplicaSetController {
    fn name(&self) -> &'static str {
        self.component
    }

    fn keys_to_reconcile(&self, change: &Change, snapshot: &Snapshot) -> Vec<Key> {
        let mut keys = owner_keys(change, self.resource);
        keys.extend(key_if_kind(change, self.resource));
        // Any set in the namespace may adopt an orphaned pod.
        let pod = change
            .new
            .as_ref()
            .filter(|object| object.pod.is_some() && object.controller().is_none());
        if let Some(pod) = pod {
            keys.extend(
                snapshot.in_namespace(self.resource, &pod.key.namespace).map(|set| set.key.clone()),
            );
        }
        keys
    }

    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, now: Now) -> Plan {
        let Some(object) = snapshot.get(self.resource, key) else { return Plan::default() };
        let value = object.value();
        let Some(selector) = self.selector(&value).filter(|selector| !selector.is_empty()) else {
            return Plan::default();
        };
        let (owned, writes) = claim_objects(pods(), object, &selector, snapshot);
        let mut plan = Plan::from(writes);
        let active: Vec<_> = owned.into_iter().filter(|pod| is_active(pod)).collect();
        let desired = usize::try_from(value["spec"]["replicas"].as_i64().unwrap_or(1)).unwrap_or(0);
        if !object.is_terminating && plan.writes.is_empty() {
            // After a rejection, probe with a single pod.
            let batch_size =
                if is_condition_true(&value, REPLICA_FAILURE) { 1 } else { BURST_REPLICAS_MAX };
            let mut budget = WriteBudget::default();
            for _ in 0..desired.saturating_sub(active.len()).min(batch_size) {
                if budget.is_exhausted(&plan) {
                    break;
                }
                let pod = pod_from_template(&value["spec"]["template"], object);
                let namespace = key.namespace.to_string();
                plan.writes.push(Write::Create {
                    resource: pods().clone(),
                    namespace,
                    object: pod,
                });
            }
            let surplus = active.len().saturating_sub(desired).min(BURST_REPLICAS_MAX);
            let center_of = |pod: &Object| {
                snapshot.get(nodes(), &Key::new("", &pod.pod().node))?.label(ZONE_LABEL)
            };
            for pod in pods_to_delete(active.clone(), surplus, center_of) {
                plan.writes.push(Write::delete(pod));
                let text = format!("Deleted pod: {}", pod.key.name);
                plan.events.push(Event::normal(&value, self.component, "SuccessfulDelete", text));
            }
        }
        let status = compute_status(&value, &active, now, &mut plan);
        if value["status"] != status {
            let mut changed = value;
            changed["status"] = status;
            plan.writes.push(Write::status(object, changed));
        }
        plan
    }

    fn on_write_rejected(
        &mut self,
        key: &Key,
        snapshot: &Snapshot,
        now: Now,
        error: &Status,
    ) -> Plan {
        let mut plan = Plan::default();
        let Some(object) = snapshot.get(self.resource, key) else { return plan };
        let mut value = object.value();
        let Some(event) = failed_create_event(&value, self.component, error) else { return plan };
        plan.events.push(event);
        // Keep the first failure until there are enough pods, since each message has a different
        // pod name.
        if !is_condition_true(&value, REPLICA_FAILURE) {
            let timestamp = time::format(now.seconds);
            set_condition(
                &mut value,
                json!({
                    "type": REPLICA_FAILURE, "status": "True", "reason": "FailedCreate", "message": error.message,
                    "lastTransitionTime": timestamp,
                }),
            );
            plan.writes.push(Write::status(object, value));
        }
        plan
    }
}

fn compute_status(
    value: &Value,
    active: &[&std::sync::Arc<Object>],
    now: Now,
    plan: &mut Plan,
) -> Value {
    let min_ready_s = value["spec"]["minReadySeconds"].as_i64().unwrap_or(0);
    let labels = Selector::from_labels(&value["spec"]["template"]["metadata"]["labels"]);
    let mut available = 0;
    for pod in active {
        match is_available(pod.pod(), min_ready_s, now) {
            Ok(()) => available += 1,
            Err(Some(remaining)) => plan.requeue_after(remaining),
            Err(None) => {}
        }
    }
    let ready = active.iter().filter(|pod| pod.pod().is_ready).count();
    let labeled = active.iter().filter(|pod| labels.matches(|key| pod.label(key))).count();
    let mut status =
        json!({ "replicas": active.len(), "observedGeneration": value["metadata"]["generation"] });
    // Omit zero values, like Go's `omitempty`.
    for (field, count) in [
        ("readyReplicas", ready),
        ("availableReplicas", available),
        ("fullyLabeledReplicas", labeled),
    ] {
        if count > 0 {
            status[field] = count.into();
        }
    }
    let desired = usize::try_from(value["spec"]["replicas"].as_i64().unwrap_or(1)).unwrap_or(0);
    let conditions: Vec<&Value> = items(value, "status.conditions")
        .filter(|condition| condition["type"] != REPLICA_FAILURE || active.len() < desired)
        .collect();
    if !conditions.is_empty() {
        status["conditions"] = json!(conditions);
    }
    status
}
