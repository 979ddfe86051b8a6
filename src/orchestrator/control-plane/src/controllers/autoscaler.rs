//! The HorizontalPodAutoscaler controller, for CPU and memory.
//!
//! A rescale takes three plans, so that each reports only what has happened: the status announces
//! the new size, the target is scaled, and the status and an Event confirm it.
//!
//! Metrics are evaluated more often than in Kubernetes, which shortens the reaction time. The
//! rescales that they cause and the status writes are as far apart as there.

mod behavior;
mod metrics;
mod replicas;

use std::{collections::HashMap, time::Duration};

use k8s_openapi::api::autoscaling::v2::{
    CrossVersionObjectReference, HorizontalPodAutoscaler, HorizontalPodAutoscalerCondition,
    HorizontalPodAutoscalerStatus,
};
use tripod_kube_api::{meta::text, selector::Selector, status::Status};

use self::{
    behavior::{Condition, History},
    metrics::{Failure, recommend},
    replicas::Replica,
};
use super::workload::{
    omit_zero,
    scale::{desired_replicas, scalable, scale_to},
};
use crate::{
    cache::{Change, snapshot::Snapshot},
    object::{Key, Object},
    resources::pods,
    runtime::controller::{Controller, Index, Now, Plan, Typed, Watches, unix_seconds},
    scale,
    usage::UsageStore,
};

const COMPONENT: &str = "horizontal-pod-autoscaler";
/// Delay before a target is looked up again. Its kind may gain a `scale` subresource.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// Interval between evaluations. With two report intervals, it adds up to less than 15 s.
const SYNC_INTERVAL: Duration = Duration::from_secs(4);
/// Seconds after a rescale in which metrics are ignored, because they predate its effect. Also the
/// least time between status writes that only update the metrics.
const SETTLE_S: u64 = 15;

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

/// What the leader remembers about one autoscaler.
#[derive(Debug)]
struct State {
    uid: Box<str>,
    history: History,
    /// The cause of the announced rescale, until that is confirmed.
    cause: Option<String>,
}

#[derive(Debug, Default)]
pub(super) struct HpaController {
    usage: UsageStore,
    states: HashMap<Key, State>,
}

/// One reconcile of an autoscaler whose target exists.
struct Evaluation<'a> {
    hpa: &'a Typed<HorizontalPodAutoscaler>,
    target: &'a Object,
    /// The target's desired replica count.
    current: i32,
    snapshot: &'a Snapshot,
    usage: &'a UsageStore,
    now: Now,
    state: &'a mut State,
    status: &'a mut HorizontalPodAutoscalerStatus,
    plan: &'a mut Plan,
}

impl Evaluation<'_> {
    fn set(&mut self, condition: Condition<'_>) {
        set_condition(self.status, condition, self.now);
    }

    /// Updates the status, and returns the size that the target must be given now, if any.
    fn run(mut self) -> Option<i32> {
        let (current, announced) = (self.current, announced_rescale(self.status));
        let desired = match announced {
            Some((from, to)) if to == current => {
                self.confirm_rescale(from);
                current
            }
            _ => self.desired_size(),
        };
        (self.status.current_replicas, self.status.desired_replicas) =
            (omit_zero(current), desired);
        (announced == Some((current, desired))).then_some(desired)
    }

    fn confirm_rescale(&mut self, from: i32) {
        let (size, cause) = (self.current, self.state.cause.take());
        if cause.is_some() {
            self.state.history.record_rescale(from, size, self.now.monotonic);
        }
        let message = format!("the HPA controller was able to update the target scale to {size}");
        self.set(["AbleToScale", "True", "SucceededRescale", &message]);
        self.status.last_scale_time = Some(self.now.time());
        let message = describe_rescale(size, cause.as_deref());
        self.plan.event(self.hpa.normal_event(COMPONENT, "SuccessfulRescale", message));
    }

    fn desired_size(&mut self) -> i32 {
        let (spec, current) = (&self.hpa.spec, self.current);
        let bounded = current.min(spec.max_replicas).max(spec.min_replicas.unwrap_or(1));
        let is_settling = (self.status.last_scale_time.as_ref())
            .is_some_and(|time| self.now.seconds.abs_diff(unix_seconds(time)) < SETTLE_S);
        if current != 0 && current == bounded && is_settling {
            return current;
        }
        let message = "the HPA controller was able to get the target's current scale";
        self.set(["AbleToScale", "True", "SucceededGetScale", message]);
        if current == 0 {
            let message = "scaling is disabled since the replica count of the target is zero";
            self.set(["ScalingActive", "False", "ScalingDisabled", message]);
            self.status.current_metrics = None;
            return 0;
        }
        if current != bounded {
            let bound =
                if current > bounded { "above Spec.MaxReplicas" } else { "below Spec.MinReplicas" };
            self.state.cause = Some(format!("Current number of replicas {bound}"));
            return bounded;
        }
        self.size_from_metrics().unwrap_or_else(|Failure { reason, message }| {
            let mut conditions = self.status.conditions.iter().flatten();
            if !conditions.any(|known| known.reason.as_deref() == Some(reason)) {
                self.plan.event(self.hpa.warning_event(COMPONENT, reason, message.clone()));
            }
            self.set(["ScalingActive", "False", reason, &message]);
            current
        })
    }

    fn size_from_metrics(&mut self) -> Result<i32, Failure> {
        let (hpa, current, now) = (self.hpa, self.current, self.now);
        self.status.current_metrics = None;
        let selected =
            self.snapshot.matching(pods(), &self.target.key.namespace, &self.selector()?);
        let replicas: Vec<Replica<'_>> =
            selected.map(|pod| Replica::new(pod, self.usage.pod(pod, now.seconds))).collect();
        let (recommendation, statuses) = recommend(&hpa.spec, &replicas, current, now.seconds);
        let has_value = statuses.iter().any(|status| !status.type_.is_empty());
        self.status.current_metrics = has_value.then_some(statuses);
        let recommendation = recommendation?;
        let metric = &recommendation.metric;
        let message =
            format!("the HPA was able to successfully calculate a replica count from {metric}");
        self.set(["ScalingActive", "True", "ValidMetricFound", &message]);
        let history = &mut self.state.history;
        let (stable, able) =
            history.stabilize(&hpa.spec, current, recommendation.replicas, now.monotonic);
        let (desired, limited) = history.limit(&hpa.spec, current, stable, now.monotonic);
        self.set(able);
        self.set(limited);
        self.state.cause = match desired.cmp(&current) {
            std::cmp::Ordering::Greater => Some(format!("{metric} above target")),
            std::cmp::Ordering::Less => Some("All metrics below target".to_owned()),
            std::cmp::Ordering::Equal => None,
        };
        Ok(desired)
    }

    /// Returns the selector of the target's pods.
    fn selector(&self) -> Result<Selector, Failure> {
        let Object { resource, key, .. } = self.target;
        let entry = target_entry(&resource.group, &resource.kind, key);
        if self.snapshot.indexed_count(&BY_TARGET, &entry) > 1 {
            return Err(Failure::new(
                "AmbiguousSelector",
                "its target is controlled by multiple HPAs",
            ));
        }
        let scale = scalable(self.target, self.snapshot)
            .map(|resource| scale::from_parent(resource, &self.target.value()));
        let selector = Selector::parse(text(&scale.unwrap_or_default(), "status.selector"));
        let missing =
            || Failure::new("InvalidSelector", "the target's scale has no valid selector");
        selector.ok().filter(|selector| !selector.is_empty()).ok_or_else(missing)
    }
}

impl HpaController {
    pub(super) fn new(usage: UsageStore) -> Self {
        Self { usage, states: HashMap::new() }
    }
}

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
        let state = self.states.remove(key);
        let Some(hpa) = hpa.filter(|hpa| !hpa.object().is_terminating) else { return plan };
        let reference = &hpa.spec.scale_target_ref;
        let resource = snapshot.catalog().find_group_kind(group(reference), &reference.kind);
        let target_key = Key::new(&key.namespace, &reference.name);
        let target = resource.and_then(|resource| snapshot.get(resource, &target_key));
        let mut status = hpa.status.clone().unwrap_or_default();
        status.observed_generation = hpa.metadata.generation;
        if let Some(target) = target
            && let Some(current) = desired_replicas(target, snapshot)
        {
            plan.requeue_after(SYNC_INTERVAL);
            let uid = &hpa.object().uid;
            let mut state = state.filter(|state| state.uid == *uid).unwrap_or_else(|| State {
                uid: uid.clone(),
                history: History::new(current, now.monotonic),
                cause: None,
            });
            let evaluation = Evaluation {
                hpa: &hpa,
                target,
                current,
                snapshot,
                usage: &self.usage,
                now,
                state: &mut state,
                status: &mut status,
                plan: &mut plan,
            };
            let size = evaluation.run();
            self.states.insert(key.clone(), state);
            if let Some(size) = size {
                plan.push(scale_to(target, size, snapshot));
                return plan;
            }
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
        if now.monotonic.saturating_sub(hpa.object().observed_at).as_secs() >= SETTLE_S
            || differs_beyond_metrics(hpa.status.as_ref(), &status)
        {
            plan.push(hpa.update_status(|hpa| hpa.status = Some(status)));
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
        let Some(hpa) = snapshot.lister::<HorizontalPodAutoscaler>().get(key) else { return plan };
        let mut status = hpa.status.clone().unwrap_or_default();
        let Some((_, size)) = announced_rescale(&status) else { return plan };
        let cause = self.states.get(key).and_then(|state| state.cause.as_deref());
        let message = format!("{}; error: {error}", describe_rescale(size, cause));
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

/// A new leader does not know the cause of a rescale that its predecessor announced.
fn describe_rescale(size: i32, cause: Option<&str>) -> String {
    format!("New size: {size}; reason: {}", cause.unwrap_or("unknown"))
}

fn differs_beyond_metrics(
    old: Option<&HorizontalPodAutoscalerStatus>,
    new: &HorizontalPodAutoscalerStatus,
) -> bool {
    let without_metrics = |status: &HorizontalPodAutoscalerStatus| HorizontalPodAutoscalerStatus {
        current_metrics: None,
        ..status.clone()
    };
    old.map(without_metrics) != Some(without_metrics(new))
}

fn set_condition(
    status: &mut HorizontalPodAutoscalerStatus,
    [type_, state, reason, message]: Condition<'_>,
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
