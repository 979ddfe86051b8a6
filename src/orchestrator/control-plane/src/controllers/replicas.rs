//! ReplicaSets and ReplicationControllers: as many pods as are wanted.

use serde_json::{Value, json};
use tripod_kube_api::{
    kinds::Resource,
    meta::{is_true, items, set_condition},
    selector::Selector,
    status::Status,
    time,
};

use super::{
    create_budget::CreateBudget,
    workload::{claimed, dispensable, is_active, is_available, not_made, pod_of},
};
use crate::{
    cache::{Change, snapshot::World},
    object::{Key, Object},
    registry::Happening,
    resources::{pods, replica_sets, replication_controllers},
    runtime::controller::{Controller, Now, Plan, Write, own, owners},
};

/// Pods made or deleted in one step.
const STEP_MAX: usize = 500;
/// The condition of a set whose pods are refused; its Deployment has it too.
pub(super) const FAILURE: &str = "ReplicaFailure";

/// See the module.
#[derive(Debug)]
pub(super) struct Replicas {
    resource: &'static Resource,
    by: &'static str,
}

impl Replicas {
    pub(super) fn of_sets() -> Self {
        Self { resource: replica_sets(), by: "replicaset-controller" }
    }

    pub(super) fn of_controllers() -> Self {
        Self { resource: replication_controllers(), by: "replication-controller" }
    }

    fn selector(&self, object: &Value) -> Option<Selector> {
        let selector = &object["spec"]["selector"];
        if self.resource.kind == "ReplicationController" {
            Some(Selector::of_labels(selector))
        } else {
            Selector::of_object(selector)
        }
    }
}

impl Controller for Replicas {
    fn name(&self) -> &'static str {
        self.by
    }

    fn touched(&self, change: &Change, world: &World) -> Vec<Key> {
        let mut keys = owners(change, self.resource);
        keys.extend(own(change, self.resource));
        // A pod of nobody may be what somebody lacks.
        let pod = change.now.as_ref().filter(|now| now.pod.is_some() && now.controller().is_none());
        if let Some(pod) = pod {
            keys.extend(
                world.of_namespace(self.resource, &pod.key.namespace).map(|one| one.key.clone()),
            );
        }
        keys
    }

    fn reconcile(&self, key: &Key, world: &World, now: Now) -> Plan {
        let Some(object) = world.get(self.resource, key) else { return Plan::default() };
        let value = object.value();
        let Some(selector) = self.selector(&value).filter(|selector| !selector.is_empty()) else {
            return Plan::default();
        };
        let (owned, writes) = claimed(pods(), object, &selector, world);
        let mut plan = Plan::from(writes);
        let active: Vec<_> = owned.into_iter().filter(|pod| is_active(pod)).collect();
        let wanted = usize::try_from(value["spec"]["replicas"].as_i64().unwrap_or(1)).unwrap_or(0);
        if !object.is_terminating && plan.writes.is_empty() {
            // Where one was refused, one is enough to find out whether that has changed.
            let step = if is_true(&value, FAILURE) { 1 } else { STEP_MAX };
            let mut budget = CreateBudget::default();
            for _ in 0..wanted.saturating_sub(active.len()).min(step) {
                if budget.is_exhausted(&plan) {
                    break;
                }
                let pod = pod_of(&value["spec"]["template"], object);
                let namespace = key.namespace.to_string();
                plan.writes.push(Write::Create { resource: pods(), namespace, object: pod });
            }
            let surplus = active.len().saturating_sub(wanted).min(STEP_MAX);
            for pod in dispensable(active.clone(), surplus) {
                plan.writes.push(Write::delete(pod));
                let text = format!("Deleted pod: {}", pod.key.name);
                plan.happenings.push(Happening::normal(&value, self.by, "SuccessfulDelete", text));
            }
        }
        let status = status(&value, &active, now, &mut plan);
        if value["status"] != status {
            let mut changed = value;
            changed["status"] = status;
            plan.writes.push(Write::status(object, changed));
        }
        plan
    }

    fn refused(&self, key: &Key, world: &World, now: Now, why: &Status) -> Plan {
        let mut plan = Plan::default();
        let Some(object) = world.get(self.resource, key) else { return plan };
        let mut value = object.value();
        let Some(happening) = not_made(&value, self.by, why) else { return plan };
        plan.happenings.push(happening);
        // The first refusal stands until there are enough pods: each has another name in it.
        if !is_true(&value, FAILURE) {
            let moment = time::format(now.seconds);
            set_condition(
                &mut value,
                json!({
                    "type": FAILURE, "status": "True", "reason": "FailedCreate", "message": why.message,
                    "lastTransitionTime": moment,
                }),
            );
            plan.writes.push(Write::status(object, value));
        }
        plan
    }
}

fn status(value: &Value, active: &[&std::sync::Arc<Object>], now: Now, plan: &mut Plan) -> Value {
    let min_ready_s = value["spec"]["minReadySeconds"].as_i64().unwrap_or(0);
    let labels = Selector::of_labels(&value["spec"]["template"]["metadata"]["labels"]);
    let mut available = 0;
    for pod in active {
        match is_available(pod.pod(), min_ready_s, now) {
            Ok(()) => available += 1,
            Err(Some(left)) => plan.look_again(left),
            Err(None) => {}
        }
    }
    let ready = active.iter().filter(|pod| pod.pod().is_ready).count();
    let labelled = active.iter().filter(|pod| labels.matches(|key| pod.label(key))).count();
    let mut status =
        json!({ "replicas": active.len(), "observedGeneration": value["metadata"]["generation"] });
    // Zeros are left out, as in Go.
    for (field, count) in [
        ("readyReplicas", ready),
        ("availableReplicas", available),
        ("fullyLabeledReplicas", labelled),
    ] {
        if count > 0 {
            status[field] = count.into();
        }
    }
    let wanted = usize::try_from(value["spec"]["replicas"].as_i64().unwrap_or(1)).unwrap_or(0);
    let conditions: Vec<&Value> = items(value, "status.conditions")
        .filter(|one| one["type"] != FAILURE || active.len() < wanted)
        .collect();
    if !conditions.is_empty() {
        status["conditions"] = json!(conditions);
    }
    status
}
