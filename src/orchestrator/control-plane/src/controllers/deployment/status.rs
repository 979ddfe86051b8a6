//! Deployment status: replica counts and conditions.

use std::{sync::Arc, time::Duration};

use serde_json::{Value, json};
use tripod_kube_api::{
    meta::{child_object_mut, condition, set_condition, text},
    time,
};

use super::{
    super::replica_set::REPLICA_FAILURE, REVISION, ReplicaSetState, RolloutLimits, replica_set_name,
};
use crate::{
    object::Object,
    runtime::controller::{Now, Plan, Write},
};

/// Updates the status and the revision annotation if they changed.
pub(super) fn update(
    object: &Arc<Object>,
    deployment: Value,
    new: Option<&ReplicaSetState>,
    old: &[ReplicaSetState],
    limits: &RolloutLimits,
    now: Now,
    plan: &mut Plan,
) {
    let sum = |count: fn(&ReplicaSetState) -> i64| {
        new.map_or(0, count) + old.iter().map(count).sum::<i64>()
    };
    let (active, available) = (sum(|set| set.active), sum(|set| set.available));
    let mut next = deployment.clone();
    let status = child_object_mut(&mut next, "status");
    status.insert("observedGeneration".to_owned(), deployment["metadata"]["generation"].clone());
    for (field, count) in [
        ("replicas", active),
        ("updatedReplicas", new.map_or(0, |set| set.active)),
        ("readyReplicas", sum(|set| set.ready)),
        ("availableReplicas", available),
        ("unavailableReplicas", (limits.desired - available).max(0)),
    ] {
        status.remove(field);
        if count > 0 {
            status.insert(field.to_owned(), count.into());
        }
    }
    let timestamp = time::format(now.seconds);
    let is_available = available >= limits.desired - limits.unavailable;
    let (state, reason, message) = if is_available {
        ("True", "MinimumReplicasAvailable", "Deployment has minimum availability.")
    } else {
        ("False", "MinimumReplicasUnavailable", "Deployment does not have minimum availability.")
    };
    set_condition(
        &mut next,
        json!({
            "type": "Available", "status": state, "reason": reason, "message": message,
            "lastUpdateTime": timestamp, "lastTransitionTime": timestamp,
        }),
    );
    set_progressing_condition(&deployment, &mut next, new, active, available, limits, now, plan);
    // Surface a ReplicaSet's pod creation failure on the Deployment.
    let failure =
        new.into_iter().chain(old).find_map(|set| condition(&set.value, REPLICA_FAILURE).cloned());
    if let Some(mut failure) = failure {
        failure["lastUpdateTime"] = failure["lastTransitionTime"].clone();
        set_condition(&mut next, failure);
    } else if let Some(Value::Array(conditions)) = next["status"].get_mut("conditions") {
        conditions.retain(|entry| entry["type"] != REPLICA_FAILURE);
    }
    preserve_timestamps(&deployment, &mut next);
    if let Some(new) = new {
        let revision = new.revision().to_string();
        if deployment["metadata"]["annotations"][REVISION] != revision {
            let mut annotated = deployment.clone();
            child_object_mut(&mut annotated["metadata"], "annotations")
                .insert(REVISION.to_owned(), revision.into());
            plan.writes.push(Write::update(object, annotated));
            // The status is updated by the next reconcile.
            return;
        }
    }
    if next["status"] != deployment["status"] {
        plan.writes.push(Write::status(object, next));
    }
}

/// Sets the `Progressing` condition: progressing, complete, paused or timed out.
#[expect(
    clippy::too_many_arguments,
    reason = "reuses the counts computed for the other conditions"
)]
fn set_progressing_condition(
    deployment: &Value,
    next: &mut Value,
    new: Option<&ReplicaSetState>,
    active: i64,
    available: i64,
    limits: &RolloutLimits,
    now: Now,
    plan: &mut Plan,
) {
    let name =
        new.map_or_else(|| replica_set_name(deployment), |set| set.object.key.name.to_string());
    let updated = new.map_or(0, |set| set.active);
    let is_complete =
        updated == limits.desired && active == limits.desired && available == limits.desired;
    let existing = condition(deployment, "Progressing").cloned().unwrap_or_default();
    let counts = |object: &Value| {
        ["updatedReplicas", "replicas", "availableReplicas", "readyReplicas"]
            .map(|field| object["status"][field].as_i64())
    };
    let has_progressed = counts(deployment) != counts(next) || existing.is_null();
    let previous_reason = text(&existing, "reason");
    let (state, reason, message) = if deployment["spec"]["paused"] == true {
        if previous_reason == "ProgressDeadlineExceeded" {
            return;
        }
        ("Unknown", "DeploymentPaused", "Deployment is paused".to_owned())
    } else if previous_reason == "DeploymentPaused" {
        ("Unknown", "DeploymentResumed", "Deployment is resumed".to_owned())
    } else if previous_reason == "NewReplicaSetAvailable" && new.is_some() && updated == active {
        // The rollout is complete, so later pod changes do not affect this condition.
        return;
    } else if is_complete {
        (
            "True",
            "NewReplicaSetAvailable",
            format!("ReplicaSet \"{name}\" has successfully progressed."),
        )
    } else if has_progressed && new.is_some() {
        ("True", "ReplicaSetUpdated", format!("ReplicaSet \"{name}\" is progressing."))
    } else if new.is_none() {
        ("True", "NewReplicaSetCreated", format!("Created new replica set \"{name}\""))
    } else {
        // No progress: check the deadline.
        let limit = deployment["spec"]["progressDeadlineSeconds"].as_i64().unwrap_or(600);
        let since = time::parse(text(&existing, "lastUpdateTime")).unwrap_or(now.seconds);
        let remaining = since + limit - now.seconds;
        if remaining > 0 && previous_reason != "ProgressDeadlineExceeded" {
            plan.requeue_after(Duration::from_secs(u64::try_from(remaining.max(1)).unwrap_or(1)));
            return;
        }
        let message = format!("ReplicaSet \"{name}\" has timed out progressing.");
        ("False", "ProgressDeadlineExceeded", message)
    };
    let timestamp = time::format(now.seconds);
    set_condition(
        next,
        json!({
            "type": "Progressing", "status": state, "reason": reason, "message": message,
            "lastUpdateTime": timestamp, "lastTransitionTime": timestamp,
        }),
    );
}

/// Keeps the timestamps of unchanged conditions. Otherwise the status would never converge.
fn preserve_timestamps(deployment: &Value, next: &mut Value) {
    let conditions = next["status"].get_mut("conditions").and_then(Value::as_array_mut);
    for entry in conditions.into_iter().flatten() {
        let Some(before) = condition(deployment, text(entry, "type")) else { continue };
        let is_same =
            ["status", "reason", "message"].iter().all(|field| entry[field] == before[field]);
        let has_progressed = text(entry, "reason") == "ReplicaSetUpdated"
            && deployment["status"]["replicas"].is_i64();
        if is_same && !has_progressed {
            *entry = before.clone();
        }
    }
}
