//! Evicts the pods that do not tolerate a node's `NoExecute` taints.

use std::{cmp::Reverse, time::Duration};

use k8s_openapi::api::core::v1::{Node, Pod, Taint};

use super::taints::{UNREACHABLE, taints};
use crate::{
    cache::snapshot::Snapshot,
    conditions::set_pod_condition,
    runtime::controller::{Now, Plan, Typed, Write, unix_seconds},
    scheduler::filter::tolerates,
};

/// How soon the pods of an unhealthy node are evicted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Urgency {
    /// The `unreachable` taint evicts nothing. Other taints still do.
    Suspended,
    /// When their tolerations expire.
    Normal,
    /// Timed tolerations count as expired.
    Immediate,
}

/// Evicts the pods whose toleration of a `NoExecute` taint is missing or expired. One plan covers
/// one priority, so that the replacements of more important pods are scheduled first.
pub(super) fn evict(
    node: &Typed<Node>,
    urgency: Urgency,
    snapshot: &Snapshot,
    now: Now,
    plan: &mut Plan,
) {
    let taints: Vec<&Taint> = taints(node)
        .iter()
        .filter(|taint| taint.effect == "NoExecute")
        .filter(|taint| urgency != Urgency::Suspended || taint.key != UNREACHABLE)
        .collect();
    if taints.is_empty() {
        return;
    }
    let mut pods: Vec<_> =
        snapshot.pods_on(&node.object().key.name).filter(|pod| !pod.is_terminating).collect();
    pods.sort_by_key(|pod| Reverse(pod.pod().priority));
    let mut evicted_priority = None;
    for object in pods {
        let priority = object.pod().priority;
        if plan.is_full() || evicted_priority.is_some_and(|evicted| priority < evicted) {
            return;
        }
        let Some(pod) = object.typed::<Pod>() else { continue };
        let tolerated = taints.iter().filter_map(|taint| tolerated_for(&pod, taint, now)).min();
        match tolerated {
            None => continue,
            Some(remaining) if !remaining.is_zero() && urgency != Urgency::Immediate => {
                plan.requeue_after(remaining);
                continue;
            }
            Some(_) => evicted_priority = Some(priority),
        }
        plan.event(pod.normal_event(
            "taint-eviction-controller",
            "TaintManagerEviction",
            format!("Marking for deletion Pod {}", object.key),
        ));
        let cause = ("DeletionByTaintManager", "Taint manager: deleting due to NoExecute taint");
        let mark =
            |pod: &mut Pod| set_pod_condition(pod, "DisruptionTarget", true, cause, &now.time());
        plan.push(pod.update_status(mark));
        plan.push(Write::delete(object));
    }
}

/// Returns how much longer a pod tolerates a `NoExecute` taint, or `None` for indefinitely.
fn tolerated_for(pod: &Pod, taint: &Taint, now: Now) -> Option<Duration> {
    let mut tolerations = pod.spec.iter().flat_map(|spec| &spec.tolerations).flatten();
    let Some(toleration) = tolerations.find(|toleration| tolerates(toleration, taint)) else {
        return Some(Duration::ZERO);
    };
    let since = taint.time_added.as_ref().map_or(now.seconds, unix_seconds);
    Some(now.until(since.saturating_add(toleration.toleration_seconds?)))
}
