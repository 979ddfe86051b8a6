//! Deployment status: replica counts and conditions.

use k8s_openapi::api::apps::v1::{Deployment, DeploymentCondition, DeploymentStatus};
use tripod_kube_api::status::Status;

use super::{COMPONENT, REVISION, ReplicaSetState, Rollout};
use crate::{
    controllers::{
        replica_set::REPLICA_FAILURE,
        workload::{
            omit_zero,
            template::{annotation, set_annotation},
        },
    },
    runtime::controller::{Now, Plan, Typed, unix_seconds},
};

const PROGRESSING: &str = "Progressing";
/// Reasons of the `Progressing` condition that later decisions depend on.
const COMPLETE: &str = "NewReplicaSetAvailable";
const TIMED_OUT: &str = "ProgressDeadlineExceeded";
const PAUSED: &str = "DeploymentPaused";
const CREATE_ERROR: &str = "ReplicaSetCreateError";

fn find<'a>(status: &'a DeploymentStatus, type_: &str) -> Option<&'a DeploymentCondition> {
    status.conditions.iter().flatten().find(|entry| entry.type_ == type_)
}

fn remove(status: &mut DeploymentStatus, type_: &str) {
    status.conditions.iter_mut().for_each(|list| list.retain(|entry| entry.type_ != type_));
}

/// Sets a condition from its type, status, reason and message. An unchanged one keeps its times.
fn set<'a>(
    status: &'a mut DeploymentStatus,
    [type_, state, reason, message]: [&str; 4],
    now: Now,
) -> &'a mut DeploymentCondition {
    let conditions = status.conditions.get_or_insert_default();
    let position = conditions.iter().position(|entry| entry.type_ == type_).unwrap_or_else(|| {
        conditions.push(DeploymentCondition { type_: type_.to_owned(), ..Default::default() });
        conditions.len() - 1
    });
    let entry = &mut conditions[position];
    if entry.status != state {
        entry.last_transition_time = Some(now.time());
    }
    let is_same = entry.status == state
        && entry.reason.as_deref() == Some(reason)
        && entry.message.as_deref().unwrap_or_default() == message;
    if !is_same {
        entry.status = state.to_owned();
        entry.reason = Some(reason.to_owned());
        entry.message = Some(message.to_owned()).filter(|message| !message.is_empty());
        entry.last_update_time = Some(now.time());
    }
    entry
}

/// Returns whether pods were updated, became ready or available, or old pods were removed.
fn has_progressed(before: &DeploymentStatus, after: &DeploymentStatus) -> bool {
    let measures = |status: &DeploymentStatus| {
        let [updated, ready, available, total] = [
            status.updated_replicas,
            status.ready_replicas,
            status.available_replicas,
            status.replicas,
        ]
        .map(|count| i64::from(count.unwrap_or(0)));
        [updated, ready, available, updated - total]
    };
    measures(before).into_iter().zip(measures(after)).any(|(before, after)| after > before)
}

/// Reports that the API rejected a ReplicaSet, for example because of a quota.
pub(super) fn report_create_error(
    deployment: &Typed<Deployment>,
    error: &Status,
    now: Now,
) -> Plan {
    let mut plan = Plan::default();
    let message = format!("Failed to create new replica set: {error}");
    plan.push(deployment.update_status(|deployment| {
        let status = deployment.status.get_or_insert_default();
        set(status, [PROGRESSING, "False", CREATE_ERROR, &message], now);
    }));
    plan.event(deployment.warning_event(COMPONENT, CREATE_ERROR, message));
    plan
}

impl Rollout<'_> {
    /// Updates the revision annotation or, once that is current, the status.
    pub(super) fn update_status(&self, now: Now, plan: &mut Plan) {
        if let Some(new) = &self.new
            && annotation(&self.deployment.metadata, REVISION) != Some(&new.revision.to_string())
        {
            plan.push(self.deployment.update(|deployment| {
                set_annotation(&mut deployment.metadata, REVISION, new.revision);
            }));
            return;
        }
        let sum = |count: fn(&ReplicaSetState) -> i64| self.sets().map(count).sum::<i64>();
        let available = sum(|state| state.pods.available);
        let before = self.deployment.status.clone().unwrap_or_default();
        let mut status = DeploymentStatus {
            observed_generation: self.deployment.metadata.generation,
            replicas: omit_zero(sum(|state| state.pods.active)),
            updated_replicas: omit_zero(self.new.as_ref().map_or(0, |new| new.pods.active)),
            ready_replicas: omit_zero(sum(|state| state.pods.ready)),
            available_replicas: omit_zero(available),
            unavailable_replicas: omit_zero((sum(|state| state.desired) - available).max(0)),
            ..before.clone()
        };
        let (state, reason, message) = if available >= self.limits.min_available {
            ("True", "MinimumReplicasAvailable", "Deployment has minimum availability.")
        } else {
            (
                "False",
                "MinimumReplicasUnavailable",
                "Deployment does not have minimum availability.",
            )
        };
        set(&mut status, ["Available", state, reason, message], now);
        self.set_progressing(&before, &mut status, now, plan);
        // Surface a ReplicaSet's pod creation failure on the Deployment.
        let conditions =
            self.sets().filter_map(|state| state.set.status.as_ref()?.conditions.as_ref());
        match conditions.flatten().find(|entry| entry.type_ == REPLICA_FAILURE) {
            Some(failure) => {
                let [reason, message] =
                    [&failure.reason, &failure.message].map(|text| text.as_deref());
                let (reason, message) = (reason.unwrap_or("FailedCreate"), message.unwrap_or(""));
                set(&mut status, [REPLICA_FAILURE, &failure.status, reason, message], now);
            }
            None => remove(&mut status, REPLICA_FAILURE),
        }
        if status != before {
            plan.push(self.deployment.update_status(|deployment| deployment.status = Some(status)));
        }
    }

    /// Sets the `Progressing` condition: progressing, complete, paused or timed out.
    fn set_progressing(
        &self,
        before: &DeploymentStatus,
        status: &mut DeploymentStatus,
        now: Now,
        plan: &mut Plan,
    ) {
        let deadline_s = self.spec.progress_deadline_seconds.unwrap_or(600);
        if deadline_s == i32::MAX {
            // This value turns progress reporting off.
            return remove(status, PROGRESSING);
        }
        let existing = find(before, PROGRESSING);
        let previous = existing.and_then(|entry| entry.reason.as_deref()).unwrap_or_default();
        let name = match &self.new {
            Some(new) => new.set.object().key.name.to_string(),
            None => self.new_set_name().1,
        };
        let (state, reason, message) = if self.is_paused() {
            if previous == TIMED_OUT {
                return;
            }
            ("Unknown", PAUSED, "Deployment is paused".to_owned())
        } else if previous == PAUSED {
            ("Unknown", "DeploymentResumed", "Deployment is resumed".to_owned())
        } else if self.new.is_none() {
            if previous == CREATE_ERROR {
                return;
            }
            ("True", "NewReplicaSetCreated", format!("Created new replica set \"{name}\""))
        } else if self.is_complete() {
            ("True", COMPLETE, format!("ReplicaSet \"{name}\" has successfully progressed."))
        } else if previous == COMPLETE && status.updated_replicas == status.replicas {
            // The rollout is over, so later pod changes do not affect this condition.
            return;
        } else if has_progressed(before, status) || ["", COMPLETE, CREATE_ERROR].contains(&previous)
        {
            let message = format!("ReplicaSet \"{name}\" is progressing.");
            let entry = set(status, [PROGRESSING, "True", "ReplicaSetUpdated", &message], now);
            entry.last_update_time = Some(now.time());
            return plan.requeue_after(now.until(now.seconds.saturating_add(deadline_s.into())));
        } else {
            let since = existing.and_then(|entry| entry.last_update_time.as_ref());
            let deadline =
                since.map_or(now.seconds, unix_seconds).saturating_add(deadline_s.into());
            if deadline > now.seconds && previous != TIMED_OUT {
                return plan.requeue_after(now.until(deadline));
            }
            ("False", TIMED_OUT, format!("ReplicaSet \"{name}\" has timed out progressing."))
        };
        set(status, [PROGRESSING, state, reason, &message], now);
    }
}
