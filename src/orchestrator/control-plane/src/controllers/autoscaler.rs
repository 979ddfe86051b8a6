//! The HorizontalPodAutoscaler controller. Pod metrics are not available yet, so it only enforces
//! `minReplicas` and `maxReplicas` and reports the missing metrics in a condition.
//!
//! A rescale takes three plans, so that each reports only what has happened: the status announces
//! the new size, the target is scaled, and the status and an Event confirm it.

use std::time::Duration;

use k8s_openapi::api::autoscaling::v2::{
    CrossVersionObjectReference, HorizontalPodAutoscaler, HorizontalPodAutoscalerCondition,
    HorizontalPodAutoscalerStatus,
};
use tripod_kube_api::status::Status;

use super::workload::{
    omit_zero,
    scale::{desired_replicas, scalable, scale_to},
};
use crate::{
    cache::{Change, snapshot::Snapshot},
    object::Key,
    runtime::controller::{Controller, Index, Now, Plan, Typed, Watches},
};

const COMPONENT: &str = "horizontal-pod-autoscaler";
/// Delay before a target is looked up again. Its kind may gain a `scale` subresource.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// Autoscalers by the object that they scale.
static BY_TARGET: Index = Index::new::<HorizontalPodAutoscaler>("target", |object| {
    let entry = object.typed::<HorizontalPodAutoscaler>().map(|hpa| {
        let target = &hpa.spec.scale_target_ref;
        target_entry(group(target), &target.kind, &Key::new(&object.key.namespace, &target.name))
    });
    entry.into_iter().collect()
});

fn target_entry(group: &str, kind: &str, key: &Key) -> String {
    format!("{group}/{kind}/{key}")
}

fn group(target: &CrossVersionObjectReference) -> &str {
    let api_version = target.api_version.as_deref().unwrap_or_default();
    api_version.split_once('/').map_or("", |(group, _)| group)
}

fn autoscalers_of(change: &Change, snapshot: &Snapshot) -> Vec<Key> {
    let (resource, key) = (&change.object().resource, &change.object().key);
    if scalable(change.object(), snapshot).is_none() {
        return Vec::new();
    }
    let entry = target_entry(&resource.group, &resource.kind, key);
    snapshot.indexed(&BY_TARGET, &entry).map(|hpa| hpa.key.clone()).collect()
}

#[derive(Debug)]
pub(super) struct HpaController;

impl Controller for HpaController {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn watches(&self) -> Watches {
        Watches::of::<HorizontalPodAutoscaler>().watches_all(autoscalers_of).index(&BY_TARGET)
    }

    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, now: Now) -> Plan {
        let mut plan = Plan::default();
        let hpa = snapshot.lister::<HorizontalPodAutoscaler>().get(key);
        let Some(hpa) = hpa.filter(|hpa| !hpa.object().is_terminating) else { return plan };
        let (spec, reference) = (&hpa.spec, &hpa.spec.scale_target_ref);
        let resource = snapshot.catalog().find_group_kind(group(reference), &reference.kind);
        let target_key = Key::new(&key.namespace, &reference.name);
        let target = resource.and_then(|resource| snapshot.get(resource, &target_key));
        let mut status = hpa.status.clone().unwrap_or_default();
        status.observed_generation = hpa.metadata.generation;
        if let Some(target) = target
            && let Some(current) = desired_replicas(target, snapshot)
        {
            let min = spec.min_replicas.unwrap_or(1);
            let desired = if current == 0 { 0 } else { current.min(spec.max_replicas).max(min) };
            match announced_rescale(&status) {
                Some(sizes) if sizes == (current, desired) => {
                    return scale_to(target, desired, snapshot).into();
                }
                Some((from, to)) if to == current => {
                    confirm_rescale(&hpa, from > to, &mut status, now, &mut plan);
                }
                _ => set_observed_conditions(&mut status, desired, now),
            }
            (status.current_replicas, status.desired_replicas) = (omit_zero(current), desired);
        } else {
            plan.requeue_after(RETRY_INTERVAL);
            if let Some((current, _)) = announced_rescale(&status) {
                status.desired_replicas = current;
            }
            let cause = if target.is_some() { "has no scale subresource" } else { "not found" };
            let message = format!(
                "the HPA controller was unable to get the target's current scale: {} {:?} {cause}",
                reference.kind, reference.name
            );
            set_condition(&mut status, ["AbleToScale", "False", "FailedGetScale", &message], now);
        }
        plan.push(hpa.update_status(|hpa| hpa.status = Some(status)));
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
        let Some(hpa) = snapshot.lister::<HorizontalPodAutoscaler>().get(key) else { return plan };
        let mut status = hpa.status.clone().unwrap_or_default();
        let Some((from, to)) = announced_rescale(&status) else { return plan };
        let message = format!("{}; error: {error}", describe_rescale(from > to, to));
        plan.event(hpa.warning_event(COMPONENT, "FailedRescale", message));
        let message = format!("the HPA controller was unable to update the target scale: {error}");
        set_condition(&mut status, ["AbleToScale", "False", "FailedUpdateScale", &message], now);
        plan.push(hpa.update_status(|hpa| hpa.status = Some(status)));
        plan
    }
}

/// Returns the current and desired size in the status, if they differ.
fn announced_rescale(status: &HorizontalPodAutoscalerStatus) -> Option<(i32, i32)> {
    let current = status.current_replicas?;
    (current != status.desired_replicas).then_some((current, status.desired_replicas))
}

fn describe_rescale(is_down: bool, size: i32) -> String {
    let bound = if is_down { "above Spec.MaxReplicas" } else { "below Spec.MinReplicas" };
    format!("New size: {size}; reason: Current number of replicas {bound}")
}

/// Reports that the target has reached the size that `status` announced.
fn confirm_rescale(
    hpa: &Typed<HorizontalPodAutoscaler>,
    is_down: bool,
    status: &mut HorizontalPodAutoscalerStatus,
    now: Now,
    plan: &mut Plan,
) {
    let size = status.desired_replicas;
    let message = format!("the HPA controller was able to update the target scale to {size}");
    set_condition(status, ["AbleToScale", "True", "SucceededRescale", &message], now);
    status.last_scale_time = Some(now.time());
    plan.event(hpa.normal_event(COMPONENT, "SuccessfulRescale", describe_rescale(is_down, size)));
}

/// Sets the conditions for a target whose size was read.
fn set_observed_conditions(status: &mut HorizontalPodAutoscalerStatus, desired: i32, now: Now) {
    let message = "the HPA controller was able to get the target's current scale";
    set_condition(status, ["AbleToScale", "True", "SucceededGetScale", message], now);
    let (reason, message) = if desired == 0 {
        ("ScalingDisabled", "scaling is disabled since the replica count of the target is zero")
    } else {
        let message = "the HPA was unable to compute the replica count: no metrics are served in this cluster";
        ("FailedGetResourceMetric", message)
    };
    set_condition(status, ["ScalingActive", "False", reason, message], now);
}

fn set_condition(
    status: &mut HorizontalPodAutoscalerStatus,
    [type_, state, reason, message]: [&str; 4],
    now: Now,
) {
    let conditions = status.conditions.get_or_insert_default();
    let existing = conditions.iter_mut().find(|entry| entry.type_ == type_);
    let unchanged = existing.as_ref().filter(|entry| entry.status == state);
    let condition = HorizontalPodAutoscalerCondition {
        type_: type_.to_owned(),
        status: state.to_owned(),
        reason: Some(reason.to_owned()),
        message: Some(message.to_owned()),
        last_transition_time: unchanged
            .map_or(Some(now.time()), |entry| entry.last_transition_time.clone()),
    };
    match existing {
        Some(entry) => *entry = condition,
        None => conditions.push(condition),
    }
}
