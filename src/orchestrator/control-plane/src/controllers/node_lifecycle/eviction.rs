//! Evicts the pods that do not tolerate a node's `NoExecute` taints.

use std::{cmp::Reverse, time::Duration};

use serde_json::Value;
use tripod_kube_api::{
    meta::{items, set_disruption_target, text},
    time,
};

use super::taints::UNREACHABLE;
use crate::{
    cache::snapshot::Snapshot,
    controllers::write_budget::WriteBudget,
    registry::Event,
    runtime::controller::{Now, Plan, Write},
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
    node: &Value,
    urgency: Urgency,
    snapshot: &Snapshot,
    now: Now,
    plan: &mut Plan,
) {
    let taints: Vec<&Value> = items(node, "spec.taints")
        .filter(|taint| text(taint, "effect") == "NoExecute")
        .filter(|taint| urgency != Urgency::Suspended || text(taint, "key") != UNREACHABLE)
        .collect();
    if taints.is_empty() {
        return;
    }
    let mut pods: Vec<_> =
        snapshot.pods_on(text(node, "metadata.name")).filter(|pod| !pod.is_terminating).collect();
    pods.sort_by_key(|pod| Reverse(pod.pod().priority));
    let (mut budget, mut evicted_priority) = (WriteBudget::default(), None);
    for pod in pods {
        let priority = pod.pod().priority;
        if budget.is_exhausted(plan) || evicted_priority.is_some_and(|evicted| priority < evicted) {
            return;
        }
        let mut value = pod.value();
        let tolerated = taints.iter().filter_map(|taint| tolerated_for(&value, taint, now)).min();
        match tolerated {
            None => continue,
            Some(remaining) if !remaining.is_zero() && urgency != Urgency::Immediate => {
                plan.requeue_after(remaining);
                continue;
            }
            Some(_) => evicted_priority = Some(priority),
        }
        plan.events.push(Event::normal(
            &value,
            "taint-eviction-controller",
            "TaintManagerEviction",
            format!("Marking for deletion Pod {}", pod.key),
        ));
        let message = "Taint manager: deleting due to NoExecute taint";
        set_disruption_target(&mut value, "DeletionByTaintManager", message, now.seconds);
        plan.writes.push(Write::status(pod, value));
        plan.writes.push(Write::delete(pod));
    }
}

/// Returns how much longer a pod tolerates a `NoExecute` taint, or `None` for indefinitely.
fn tolerated_for(pod: &Value, taint: &Value, now: Now) -> Option<Duration> {
    let tolerates = |toleration: &&Value| {
        let (key, effect) = (text(toleration, "key"), text(toleration, "effect"));
        let any_value = text(toleration, "operator") == "Exists";
        let key_matches = key == text(taint, "key") || key.is_empty() && any_value;
        let value_matches = any_value || text(toleration, "value") == text(taint, "value");
        key_matches && value_matches && (effect.is_empty() || effect == "NoExecute")
    };
    let Some(toleration) = items(pod, "spec.tolerations").find(tolerates) else {
        return Some(Duration::ZERO);
    };
    let since = time::parse(text(taint, "timeAdded")).unwrap_or(now.seconds);
    let remaining_s = toleration["tolerationSeconds"].as_i64()?.saturating_add(since - now.seconds);
    Some(Duration::from_secs(u64::try_from(remaining_s).unwrap_or(0)))
}
