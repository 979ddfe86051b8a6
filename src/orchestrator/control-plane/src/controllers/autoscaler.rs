//! The HorizontalPodAutoscaler controller. Pod metrics are not available yet, so it only enforces
//! `minReplicas` and `maxReplicas` and reports the missing metrics in a condition.

use serde_json::{Value, json};
use tripod_kube_api::{
    kinds::find_by_kind,
    meta::{child_object_mut, set_condition, text},
    time,
};

use crate::{
    cache::{Change, snapshot::Snapshot},
    object::Key,
    registry::Event,
    resources::autoscalers,
    runtime::controller::{Controller, Now, Plan, Write, key_if_kind},
};

const COMPONENT: &str = "horizontal-pod-autoscaler";

#[derive(Debug)]
pub(super) struct HpaController;

impl Controller for HpaController {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn keys_to_reconcile(&self, change: &Change, snapshot: &Snapshot) -> Vec<Key> {
        if let Some(key) = key_if_kind(change, autoscalers()) {
            return vec![key];
        }
        let object = change.object();
        if !object.resource.has_subresource("scale") {
            return Vec::new();
        }
        let hpas = snapshot.in_namespace(autoscalers(), &object.key.namespace);
        let targets_object = |value: &Value| {
            let target_ref = &value["spec"]["scaleTargetRef"];
            text(target_ref, "kind") == object.resource.kind
                && text(target_ref, "name") == &*object.key.name
        };
        hpas.filter(|hpa| targets_object(&hpa.value())).map(|hpa| hpa.key.clone()).collect()
    }

    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, now: Now) -> Plan {
        let Some(object) = snapshot.get(autoscalers(), key).filter(|hpa| !hpa.is_terminating)
        else {
            return Plan::default();
        };
        let value = object.value();
        let (spec, target_ref) = (&value["spec"], &value["spec"]["scaleTargetRef"]);
        let mut plan = Plan::default();
        let mut next = value.clone();
        let timestamp = time::format(now.seconds);
        let mut add_condition = |condition_type: &str, state: &str, reason: &str, message: &str| {
            set_condition(
                &mut next,
                json!({
                    "type": condition_type, "status": state, "reason": reason, "message": message, "lastTransitionTime": timestamp,
                }),
            );
        };
        let resource = find_by_kind(text(target_ref, "apiVersion"), text(target_ref, "kind"))
            .filter(|resource| resource.has_subresource("scale"));
        let target = resource.and_then(|resource| {
            snapshot.get(resource, &Key::new(&key.namespace, text(target_ref, "name")))
        });
        let Some(target) = target else {
            let message = format!(
                "the HPA controller was unable to get the target's current scale: {} {:?} not found",
                text(target_ref, "kind"),
                text(target_ref, "name")
            );
            add_condition("AbleToScale", "False", "FailedGetScale", &message);
            if next["status"] != value["status"] {
                plan.writes.push(Write::status(object, next));
            }
            return plan;
        };
        let mut scaled = target.value();
        let current = scaled["spec"]["replicas"].as_i64().unwrap_or(1);
        let (min, max) =
            (spec["minReplicas"].as_i64().unwrap_or(1), spec["maxReplicas"].as_i64().unwrap_or(1));
        let desired = if current == 0 { 0 } else { current.clamp(min, max.max(min)) };
        if desired == current {
            add_condition(
                "AbleToScale",
                "True",
                "SucceededGetScale",
                "the HPA controller was able to get the target's current scale",
            );
            let message = "the HPA was unable to compute the replica count: no metrics are served in this cluster";
            add_condition("ScalingActive", "False", "FailedGetResourceMetric", message);
        } else {
            let bound =
                if current > desired { "above Spec.MaxReplicas" } else { "below Spec.MinReplicas" };
            add_condition(
                "AbleToScale",
                "True",
                "SucceededRescale",
                &format!("the HPA controller was able to update the target scale to {desired}"),
            );
            let text = format!("New size: {desired}; reason: Current number of replicas {bound}");
            plan.events.push(Event::normal(&value, COMPONENT, "SuccessfulRescale", text));
            scaled["spec"]["replicas"] = desired.into();
            plan.writes.push(Write::update(target, scaled));
        }
        let status = child_object_mut(&mut next, "status");
        status.insert("currentReplicas".to_owned(), current.into());
        status.insert("desiredReplicas".to_owned(), desired.into());
        if next["status"] != value["status"] {
            plan.writes.push(Write::status(object, next));
        }
        plan
    }
}
