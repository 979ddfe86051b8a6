//! HorizontalPodAutoscalers: as many pods as the bounds allow. Nobody measures pods here yet, so that between the bounds
//! the number stays as it is, and the autoscaler says why.

use serde_json::{Value, json};
use tripod_kube_api::{
    kinds::of_kind,
    meta::{inner, set_condition, text},
    time,
};

use crate::{
    cache::{Change, snapshot::World},
    object::Key,
    registry::Happening,
    resources::autoscalers,
    runtime::controller::{Controller, Now, Plan, Write, own},
};

const BY: &str = "horizontal-pod-autoscaler";

/// See the module.
#[derive(Debug)]
pub(super) struct Autoscalers;

impl Controller for Autoscalers {
    fn name(&self) -> &'static str {
        BY
    }

    fn touched(&self, change: &Change, world: &World) -> Vec<Key> {
        if let Some(key) = own(change, autoscalers()) {
            return vec![key];
        }
        let object = change.object();
        if !object.resource.has("scale") {
            return Vec::new();
        }
        let all = world.of_namespace(autoscalers(), &object.key.namespace);
        let is_for = |value: &Value| {
            let goal = &value["spec"]["scaleTargetRef"];
            text(goal, "kind") == object.resource.kind && text(goal, "name") == &*object.key.name
        };
        all.filter(|one| is_for(&one.value())).map(|one| one.key.clone()).collect()
    }

    fn reconcile(&self, key: &Key, world: &World, now: Now) -> Plan {
        let Some(object) = world.get(autoscalers(), key).filter(|one| !one.is_terminating) else {
            return Plan::default();
        };
        let value = object.value();
        let (spec, goal) = (&value["spec"], &value["spec"]["scaleTargetRef"]);
        let mut plan = Plan::default();
        let mut next = value.clone();
        let moment = time::format(now.seconds);
        let mut say = |of_type: &str, state: &str, reason: &str, message: &str| {
            set_condition(
                &mut next,
                json!({
                    "type": of_type, "status": state, "reason": reason, "message": message, "lastTransitionTime": moment,
                }),
            );
        };
        let resource =
            of_kind(text(goal, "apiVersion"), text(goal, "kind")).filter(|one| one.has("scale"));
        let target =
            resource.and_then(|one| world.get(one, &Key::new(&key.namespace, text(goal, "name"))));
        let Some(target) = target else {
            let why = format!(
                "the HPA controller was unable to get the target's current scale: {} {:?} not found",
                text(goal, "kind"),
                text(goal, "name")
            );
            say("AbleToScale", "False", "FailedGetScale", &why);
            if next["status"] != value["status"] {
                plan.writes.push(Write::status(object, next));
            }
            return plan;
        };
        let mut scaled = target.value();
        let present = scaled["spec"]["replicas"].as_i64().unwrap_or(1);
        let (least, most) =
            (spec["minReplicas"].as_i64().unwrap_or(1), spec["maxReplicas"].as_i64().unwrap_or(1));
        let wanted = if present == 0 { 0 } else { present.clamp(least, most.max(least)) };
        if wanted == present {
            say(
                "AbleToScale",
                "True",
                "SucceededGetScale",
                "the HPA controller was able to get the target's current scale",
            );
            let why = "the HPA was unable to compute the replica count: no metrics are served in this cluster";
            say("ScalingActive", "False", "FailedGetResourceMetric", why);
        } else {
            let bound =
                if present > wanted { "above Spec.MaxReplicas" } else { "below Spec.MinReplicas" };
            say(
                "AbleToScale",
                "True",
                "SucceededRescale",
                &format!("the HPA controller was able to update the target scale to {wanted}"),
            );
            let text = format!("New size: {wanted}; reason: Current number of replicas {bound}");
            plan.happenings.push(Happening::normal(&value, BY, "SuccessfulRescale", text));
            scaled["spec"]["replicas"] = wanted.into();
            plan.writes.push(Write::update(target, scaled));
        }
        let status = inner(&mut next, "status");
        status.insert("currentReplicas".to_owned(), present.into());
        status.insert("desiredReplicas".to_owned(), wanted.into());
        if next["status"] != value["status"] {
            plan.writes.push(Write::status(object, next));
        }
        plan
    }
}
