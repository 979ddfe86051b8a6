//! How many pods of a Job have ended, though pods may be deleted at any time.
//!
//! Each pod has a finalizer until it is counted. First the status names the pods that have ended, then they lose their
//! finalizer, then they are numbers in the status: whoever leads next goes on wherever this was left.
//!
//! Jobs from before that have pods without a finalizer and a status without names. These pods are counted as they stand,
//! until all that run have one.

use std::{
    collections::{BTreeSet, HashSet},
    sync::Arc,
};

use serde_json::{Value, json};
use tripod_kube_api::meta::{child_object_mut, items};

use super::policies::{FailureAction, failure_action};
use crate::{
    object::{Object, Phase},
    runtime::controller::Write,
};

/// Keeps a pod until it is counted.
pub(super) const TRACKING_FINALIZER: &str = "batch.kubernetes.io/job-tracking";
/// The label of pods that are too many.
pub(super) const EXCESS_LABEL: &str = "tripod.io/dismissed";
/// Where the status has the pods that are not numbers yet.
const UNCOUNTED_FIELD: &str = "uncountedTerminatedPods";

/// See the module.
#[derive(Debug, Default)]
pub(super) struct PodCounts {
    /// Pods that have succeeded.
    pub(super) succeeded: usize,
    /// Pods that have failed, or went before they were done.
    pub(super) failed: usize,
    /// Those of them that are not numbers yet, by their uids.
    uncounted: [BTreeSet<String>; 2],
    /// Some pods of an old Job may still end unnoticed.
    is_legacy: bool,
}

/// Fields of the status, in the order of [`PodCounts`]'s.
const FIELDS: [&str; 2] = ["succeeded", "failed"];

pub(super) fn is_tracked(pod: &Object) -> bool {
    pod.finalizers.iter().any(|name| &**name == TRACKING_FINALIZER)
}

/// The field that a pod counts for, once it is over. Nobody is blamed for going while the Job is suspended.
fn counter_for(pod: &Object, job: &Value) -> Option<&'static str> {
    let (is_suspended, [succeeded, failed]) = (is_suspended(job), FIELDS);
    let is_force_deleted = || pod.value()["metadata"]["deletionGracePeriodSeconds"] == 0;
    match pod.pod().phase {
        Phase::Succeeded => Some(succeeded),
        _ if pod.is_terminating && is_suspended => None,
        Phase::Failed => (failure_action(job, pod) != FailureAction::Ignore).then_some(failed),
        // With a policy only its end tells.
        _ if !job["spec"]["podFailurePolicy"].is_null() => None,
        _ => (pod.is_terminating && is_force_deleted()).then_some(failed),
    }
}

fn uncounted_uids(job: &Value, field: &str) -> BTreeSet<String> {
    let uids = items(&job["status"][UNCOUNTED_FIELD], field).filter_map(Value::as_str);
    uids.map(str::to_owned).collect()
}

fn is_suspended(job: &Value) -> bool {
    job["spec"]["suspend"] == true
}

impl PodCounts {
    /// Counts the pods of a Job.
    pub(super) fn from_pods(job: &Value, pods: &[&Arc<Object>]) -> Self {
        let tracked: Vec<_> = pods.iter().filter(|pod| is_tracked(pod)).collect();
        let tracked_uids: HashSet<&str> = tracked.iter().map(|pod| &*pod.uid).collect();
        let uncounted = FIELDS.map(|field| uncounted_uids(job, field));
        let new = |field: &str| {
            let recorded = uncounted.iter().flatten().collect::<HashSet<_>>();
            let finished = tracked.iter().filter(|pod| {
                !recorded.contains(&pod.uid.to_string()) && counter_for(pod, job) == Some(field)
            });
            finished.map(|pod| pod.uid.to_string()).collect::<Vec<_>>()
        };
        let new = FIELDS.map(new);
        let is_legacy = job["status"][UNCOUNTED_FIELD].is_null();
        let untracked = || pods.iter().filter(|pod| !is_tracked(pod));
        let mut counts = Self {
            is_legacy: is_legacy && untracked().any(|pod| !pod.pod().phase.is_terminal()),
            ..Self::default()
        };
        let totals = [&mut counts.succeeded, &mut counts.failed];
        for (((index, total), mut uncounted), new) in
            totals.into_iter().enumerate().zip(uncounted).zip(new)
        {
            let field = FIELDS[index];
            let counted = if is_legacy {
                untracked().filter(|pod| counter_for(pod, job) == Some(field)).count()
            } else {
                usize::try_from(job["status"][field].as_u64().unwrap_or(0)).unwrap_or(0)
            };
            // Whoever was named and is no longer tracked is a number from now on, and none is forgotten.
            *total = counted + uncounted.len() + new.len();
            uncounted.retain(|uid| tracked_uids.contains(uid.as_str()));
            uncounted.extend(new);
            counts.uncounted[index] = uncounted;
        }
        counts
    }

    /// All are numbers.
    pub(super) fn is_complete(&self) -> bool {
        !self.is_legacy && self.uncounted.iter().all(BTreeSet::is_empty)
    }

    /// Puts it into the status of a Job.
    pub(super) fn write_status(&self, job: &mut Value) {
        let mut uids = json!({});
        let status = child_object_mut(job, "status");
        for (index, total) in [self.succeeded, self.failed].into_iter().enumerate() {
            let (field, uncounted) = (FIELDS[index], &self.uncounted[index]);
            let count = if self.is_legacy { total } else { total - uncounted.len() };
            status.remove(field);
            if count > 0 {
                status.insert(field.to_owned(), count.into());
            }
            if !uncounted.is_empty() {
                uids[field] = json!(uncounted);
            }
        }
        if !self.is_legacy {
            status.insert(UNCOUNTED_FIELD.to_owned(), uids);
        }
    }
}

/// What has to change at the pods of a Job: new ones are tracked, and whoever its status names, or does not count, no longer.
pub(super) fn sync_finalizers(job: &Value, pods: &[&Arc<Object>]) -> Vec<Write> {
    let recorded: BTreeSet<String> =
        FIELDS.iter().flat_map(|field| uncounted_uids(job, field)).collect();
    let change = |pod: &&Arc<Object>| {
        if !is_tracked(pod) {
            return (!pod.pod().phase.is_terminal() && !pod.is_terminating)
                .then(|| add_finalizer(pod));
        }
        let deleted_by_suspend =
            pod.is_terminating && is_suspended(job) && pod.pod().phase != Phase::Succeeded;
        let is_finished = || {
            let grace = &pod.value()["metadata"]["deletionGracePeriodSeconds"];
            pod.pod().phase.is_terminal() || pod.is_terminating && *grace == 0
        };
        let is_ignored = || is_finished() && counter_for(pod, job).is_none();
        (recorded.contains(&*pod.uid) || deleted_by_suspend || is_ignored())
            .then(|| remove_finalizer(pod))
    };
    pods.iter().filter_map(change).collect()
}

fn add_finalizer(pod: &Object) -> Write {
    let mut updated = pod.value();
    let finalizers =
        child_object_mut(&mut updated, "metadata").entry("finalizers").or_insert_with(|| json!([]));
    if let Value::Array(finalizers) = finalizers {
        finalizers.push(TRACKING_FINALIZER.into());
    }
    Write::update(pod, updated)
}

/// Lets a pod go.
pub(super) fn remove_finalizer(pod: &Object) -> Write {
    update_without_finalizer(pod, pod.value())
}

/// Lets a pod go because fewer may run at once: it is deleted next, and counts for nothing.
pub(super) fn mark_excess(pod: &Object) -> Write {
    let mut marked = pod.value();
    child_object_mut(&mut marked["metadata"], "labels")
        .insert(EXCESS_LABEL.to_owned(), "true".into());
    update_without_finalizer(pod, marked)
}

fn update_without_finalizer(pod: &Object, mut updated: Value) -> Write {
    if let Some(Value::Array(finalizers)) =
        child_object_mut(&mut updated, "metadata").get_mut("finalizers")
    {
        finalizers.retain(|name| name != TRACKING_FINALIZER);
    }
    Write::update(pod, updated)
}
