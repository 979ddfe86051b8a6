//! What a Deployment says of itself: numbers, and whether it moves.

use std::{sync::Arc, time::Duration};

use serde_json::{Value, json};
use tripod_kube_api::{
    meta::{condition, inner, set_condition, text},
    time,
};

use super::{super::replicas::FAILURE, Limits, REVISION, Set, name_of_set};
use crate::{
    object::Object,
    runtime::controller::{Now, Plan, Write},
};

/// Writes status and revision, where they differ.
pub(super) fn update(
    object: &Arc<Object>,
    deployment: Value,
    new: Option<&Set>,
    old: &[Set],
    limits: &Limits,
    now: Now,
    plan: &mut Plan,
) {
    let sum = |count: fn(&Set) -> i64| new.map_or(0, count) + old.iter().map(count).sum::<i64>();
    let (present, available) = (sum(|set| set.present), sum(|set| set.available));
    let mut next = deployment.clone();
    let status = inner(&mut next, "status");
    status.insert("observedGeneration".to_owned(), deployment["metadata"]["generation"].clone());
    for (field, count) in [
        ("replicas", present),
        ("updatedReplicas", new.map_or(0, |set| set.present)),
        ("readyReplicas", sum(|set| set.ready)),
        ("availableReplicas", available),
        ("unavailableReplicas", (limits.wanted - available).max(0)),
    ] {
        status.remove(field);
        if count > 0 {
            status.insert(field.to_owned(), count.into());
        }
    }
    let moment = time::format(now.seconds);
    let is_available = available >= limits.wanted - limits.unavailable;
    let (state, reason, message) = if is_available {
        ("True", "MinimumReplicasAvailable", "Deployment has minimum availability.")
    } else {
        ("False", "MinimumReplicasUnavailable", "Deployment does not have minimum availability.")
    };
    set_condition(
        &mut next,
        json!({
            "type": "Available", "status": state, "reason": reason, "message": message,
            "lastUpdateTime": moment, "lastTransitionTime": moment,
        }),
    );
    progress(&deployment, &mut next, new, present, available, limits, now, plan);
    // Pods that are refused are told where people look first.
    let failure =
        new.into_iter().chain(old).find_map(|set| condition(&set.value, FAILURE).cloned());
    if let Some(mut failure) = failure {
        failure["lastUpdateTime"] = failure["lastTransitionTime"].clone();
        set_condition(&mut next, failure);
    } else if let Some(Value::Array(all)) = next["status"].get_mut("conditions") {
        all.retain(|one| one["type"] != FAILURE);
    }
    keep_times(&deployment, &mut next);
    if let Some(new) = new {
        let revision = new.revision().to_string();
        if deployment["metadata"]["annotations"][REVISION] != revision {
            let mut annotated = deployment.clone();
            inner(&mut annotated["metadata"], "annotations")
                .insert(REVISION.to_owned(), revision.into());
            plan.writes.push(Write::update(object, annotated));
            // The status follows with the next look.
            return;
        }
    }
    if next["status"] != deployment["status"] {
        plan.writes.push(Write::status(object, next));
    }
}

/// Whether it moves towards what is wanted, has arrived, or stands for too long.
#[expect(clippy::too_many_arguments, reason = "the numbers that the other conditions have too")]
fn progress(
    deployment: &Value,
    next: &mut Value,
    new: Option<&Set>,
    present: i64,
    available: i64,
    limits: &Limits,
    now: Now,
    plan: &mut Plan,
) {
    let name = new.map_or_else(|| name_of_set(deployment), |set| set.object.key.name.to_string());
    let updated = new.map_or(0, |set| set.present);
    let is_complete =
        updated == limits.wanted && present == limits.wanted && available == limits.wanted;
    let known = condition(deployment, "Progressing").cloned().unwrap_or_default();
    let numbers = |object: &Value| {
        ["updatedReplicas", "replicas", "availableReplicas", "readyReplicas"]
            .map(|field| object["status"][field].as_i64())
    };
    let has_moved = numbers(deployment) != numbers(next) || known.is_null();
    let was = text(&known, "reason");
    let (state, reason, message) = if deployment["spec"]["paused"] == true {
        if was == "ProgressDeadlineExceeded" {
            return;
        }
        ("Unknown", "DeploymentPaused", "Deployment is paused".to_owned())
    } else if was == "DeploymentPaused" {
        ("Unknown", "DeploymentResumed", "Deployment is resumed".to_owned())
    } else if was == "NewReplicaSetAvailable" && new.is_some() && updated == present {
        // It has arrived: what becomes of its pods later is no rollout.
        return;
    } else if is_complete {
        (
            "True",
            "NewReplicaSetAvailable",
            format!("ReplicaSet \"{name}\" has successfully progressed."),
        )
    } else if has_moved && new.is_some() {
        ("True", "ReplicaSetUpdated", format!("ReplicaSet \"{name}\" is progressing."))
    } else if new.is_none() {
        ("True", "NewReplicaSetCreated", format!("Created new replica set \"{name}\""))
    } else {
        // It stands: for how long may it?
        let limit = deployment["spec"]["progressDeadlineSeconds"].as_i64().unwrap_or(600);
        let since = time::parse(text(&known, "lastUpdateTime")).unwrap_or(now.seconds);
        let left = since + limit - now.seconds;
        if left > 0 && was != "ProgressDeadlineExceeded" {
            plan.look_again(Duration::from_secs(u64::try_from(left.max(1)).unwrap_or(1)));
            return;
        }
        let message = format!("ReplicaSet \"{name}\" has timed out progressing.");
        ("False", "ProgressDeadlineExceeded", message)
    };
    let moment = time::format(now.seconds);
    set_condition(
        next,
        json!({
            "type": "Progressing", "status": state, "reason": reason, "message": message,
            "lastUpdateTime": moment, "lastTransitionTime": moment,
        }),
    );
}

/// A condition that says the same as before keeps its times, or the status would change for ever.
fn keep_times(deployment: &Value, next: &mut Value) {
    let conditions = next["status"].get_mut("conditions").and_then(Value::as_array_mut);
    for one in conditions.into_iter().flatten() {
        let Some(before) = condition(deployment, text(one, "type")) else { continue };
        let is_same =
            ["status", "reason", "message"].iter().all(|field| one[field] == before[field]);
        let has_moved =
            text(one, "reason") == "ReplicaSetUpdated" && deployment["status"]["replicas"].is_i64();
        if is_same && !has_moved {
            *one = before.clone();
        }
    }
}
