//! Helpers shared by the workload controllers.
//!
//! Counts are `i64` while they are computed, so that sums of the API's `i32` fields cannot
//! overflow.

pub(super) mod history;
pub(super) mod ownership;
pub(super) mod scale;
pub(super) mod tally;
pub(super) mod template;

use std::{cmp::Reverse, collections::HashMap, sync::Arc};

use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use tripod_kube_api::{
    kinds::Resource,
    meta::{items, text},
    status::Status,
};

use crate::{
    cache::Change,
    object::{Object, PodInfo},
    registry::Event,
    runtime::controller::{Now, Plan, Write},
};

/// Converts a count to a status field, saturating at `i32::MAX`.
pub(super) fn to_i32(count: impl TryInto<i32>) -> i32 {
    count.try_into().unwrap_or(i32::MAX)
}

/// Converts a count to a status field that the API omits when it is zero. Writing `Some(0)` there
/// would never converge.
pub(super) fn omit_zero(count: impl TryInto<i32>) -> Option<i32> {
    Some(to_i32(count)).filter(|count| *count != 0)
}

/// Converts a list to a field that the API omits when it is empty.
pub(super) fn omit_empty<T>(list: Vec<T>) -> Option<Vec<T>> {
    (!list.is_empty()).then_some(list)
}

/// Converts a number of objects to a length. A negative number is zero.
pub(super) fn to_usize(count: impl Into<i64>) -> usize {
    usize::try_from(count.into().max(0)).unwrap_or(usize::MAX)
}

/// Resolves an integer, or a percentage of `total`, to `0..=i32::MAX`. An absent value is zero.
pub(super) fn resolve_int_or_percent(
    value: Option<&IntOrString>,
    total: i64,
    rounds_up: bool,
) -> i64 {
    let count = match value {
        None => 0,
        Some(IntOrString::Int(count)) => i64::from(*count),
        Some(IntOrString::String(text)) => {
            let percent: i64 = text.trim_end_matches('%').parse().unwrap_or(0);
            percent.saturating_mul(total).saturating_add(if rounds_up { 99 } else { 0 }) / 100
        }
    };
    count.clamp(0, i32::MAX.into())
}

/// Returns whether a pod is neither finished nor terminating.
pub(super) fn is_active(pod: &Object) -> bool {
    !pod.is_terminating && !pod.pod().phase.is_terminal()
}

/// Returns the Unix time at which a ready pod becomes available, if that is in the future.
pub(super) fn available_at(pod: &PodInfo, min_ready_s: i32, now: Now) -> Option<i64> {
    let time = pod.ready_since.saturating_add(min_ready_s.into());
    (pod.is_ready && min_ready_s > 0 && time > now.seconds).then_some(time)
}

/// Returns whether a pod is active and has been ready for `min_ready_s`.
pub(super) fn is_available(pod: &Object, min_ready_s: i32, now: Now) -> bool {
    is_active(pod) && pod.pod().is_ready && available_at(pod.pod(), min_ready_s, now).is_none()
}

/// Returns whether a change affects how a pod is counted. Binding and most status updates do not.
pub(super) fn pod_state_changed(change: &Change) -> bool {
    ownership::ownership_changed(change)
        || change.changed(|pod| {
            (pod.is_terminating, pod.pod().phase, pod.pod().is_ready, pod.pod().ready_since)
        })
}

/// Returns whether `error` is the API's rejection of a new object of type `resource`.
pub(super) fn is_create_rejection(error: &Status, resource: &Resource) -> bool {
    // Rejections are expected in a terminating namespace.
    let is_namespace_terminating =
        items(&error.details, "causes").any(|cause| cause["reason"] == "NamespaceTerminating");
    // A webhook may deny with any code, and a failed call to it is a 500. Later codes mean that the
    // store is unavailable.
    let is_rejection = [403, 422].contains(&error.code)
        || error.code <= 500 && text(&error.details, "verb") == "create";
    let kind = text(&error.details, "kind");
    is_rejection && !is_namespace_terminating && (kind == resource.kind || kind == resource.plural)
}

/// Returns a plan with a `FailedCreate` Event if `owner` exists and `error` is the rejection of a
/// new object of type `resource`.
pub(super) fn report_failed_create(
    owner: Option<&Arc<Object>>,
    component: &'static str,
    resource: &Resource,
    error: &Status,
) -> Plan {
    let mut plan = Plan::default();
    if let Some(owner) = owner.filter(|_| is_create_rejection(error, resource)) {
        let message = format!("Error creating: {error}");
        plan.event(Event::warning_for(owner, component, "FailedCreate", message));
    }
    plan
}

/// Deletes a pod and records an Event on its owner, unless the plan is full.
pub(super) fn delete_pod(owner: &Object, component: &'static str, pod: &Object, plan: &mut Plan) {
    if !plan.is_full() {
        plan.push(Write::delete(pod));
        let message = format!("Deleted pod: {}", pod.key.name);
        plan.event(Event::normal_for(owner, component, "SuccessfulDelete", message));
    }
}

/// Selects `count` pods to delete, preferring in order: unscheduled, not running, not ready, low
/// deletion cost, in the center with the most pods left, colocated, newer.
pub(super) fn pods_to_delete<'a>(
    mut pods: Vec<&'a Arc<Object>>,
    count: usize,
    center_of: impl Fn(&Object) -> Option<&'a str>,
) -> Vec<&'a Arc<Object>> {
    if count == 0 || count >= pods.len() {
        pods.truncate(count);
        return pods;
    }
    let mut per_node = HashMap::<&str, usize>::new();
    for pod in pods.iter() {
        *per_node.entry(&*pod.pod().node).or_default() += 1;
    }
    let usefulness = |pod: &Object| {
        let info = pod.pod();
        (!info.node.is_empty(), info.phase, info.is_ready, info.workload.deletion_cost)
    };
    pods.sort_by_cached_key(|pod| {
        let info = pod.pod();
        let colocated = per_node.get(&*info.node).copied();
        (usefulness(pod), Reverse((colocated, info.ready_since, info.restarts, info.created_at)))
    });
    // Count how many pods a center has left when each of them is next to be deleted.
    let mut per_center = HashMap::<Option<&str>, usize>::new();
    let mut ranked = Vec::with_capacity(pods.len());
    for (position, pod) in pods.iter().enumerate().rev() {
        let left = per_center.entry(center_of(pod)).or_default();
        *left += 1;
        ranked.push((usefulness(pod), Reverse(*left), position));
    }
    ranked.sort_unstable();
    ranked.into_iter().take(count).map(|(_, _, position)| pods[position]).collect()
}
