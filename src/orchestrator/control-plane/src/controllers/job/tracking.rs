//! Counts a Job's finished pods exactly once, even though pods can be deleted at any time.
//!
//! Each pod has a finalizer until it is counted. A finished pod is first listed in
//! `uncountedTerminatedPods`, then its finalizer is removed, and then it is added to the status
//! counters. A new leader can resume at any step.
//!
//! Legacy Jobs have neither finalizers nor `uncountedTerminatedPods`. Their existing pods are
//! counted directly until every running pod has the finalizer.

use std::{
    collections::{BTreeSet, HashSet},
    sync::Arc,
};

use serde_json::{Value, json};
use tripod_kube_api::meta::{child_object_mut, items};

use super::policies::{FailureAction, failure_action};
use crate::{
    controllers::write_budget::take_batch,
    object::{Object, Phase},
    runtime::controller::Write,
};

/// Keeps a pod until it is counted.
pub(super) const TRACKING_FINALIZER: &str = "batch.kubernetes.io/job-tracking";
/// Marks excess pods, which are deleted without being counted.
pub(super) const EXCESS_LABEL: &str = "tripod.io/dismissed";
/// Status field that lists finished pods not yet added to the counters.
const UNCOUNTED_FIELD: &str = "uncountedTerminatedPods";

/// The succeeded and failed pod counts of a Job.
#[derive(Debug, Default)]
pub(super) struct PodCounts {
    /// Number of succeeded pods.
    pub(super) succeeded: usize,
    /// Number of pods that failed or were deleted before finishing.
    pub(super) failed: usize,
    /// UIDs of the succeeded and failed pods not yet added to the status counters.
    uncounted: [BTreeSet<String>; 2],
    /// Whether this is a legacy Job that still has running pods without the finalizer.
    is_legacy: bool,
}

/// Names of the status counters, in the order used by [`PodCounts`].
const FIELDS: [&str; 2] = ["succeeded", "failed"];

pub(super) fn is_tracked(pod: &Object) -> bool {
    pod.finalizers.iter().any(|name| &**name == TRACKING_FINALIZER)
}

/// Returns the counter that a finished pod adds to. Pods deleted during suspension do not count as
/// failed.
fn counter_for(pod: &Object, job: &Value) -> Option<&'static str> {
    let (is_suspended, [succeeded, failed]) = (is_suspended(job), FIELDS);
    let is_force_deleted = || pod.value()["metadata"]["deletionGracePeriodSeconds"] == 0;
    match pod.pod().phase {
        Phase::Succeeded => Some(succeeded),
        _ if pod.is_terminating && is_suspended => None,
        Phase::Failed => (failure_action(job, pod) != FailureAction::Ignore).then_some(failed),
        // With a failure policy, wait for a terminal phase.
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
            // Listed pods whose finalizer was removed move into the counter, so the total is
            // preserved.
            *total = counted + uncounted.len() + new.len();
            uncounted.retain(|uid| tracked_uids.contains(uid.as_str()));
            uncounted.extend(new);
            counts.uncounted[index] = uncounted;
        }
        counts
    }

    /// Returns whether all finished pods have been added to the counters.
    pub(super) fn is_complete(&self) -> bool {
        !self.is_legacy && self.uncounted.iter().all(BTreeSet::is_empty)
    }

    /// Writes the counts to the Job's status.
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

/// Adds the finalizer to active pods, and removes it from pods that are listed in the status or
/// will not be counted.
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
    take_batch(pods.iter().filter_map(change))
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

/// Removes the tracking finalizer from a pod.
pub(super) fn remove_finalizer(pod: &Object) -> Write {
    update_without_finalizer(pod, pod.value())
}

/// Marks a pod that exceeds `parallelism`. The next reconcile deletes it without counting it.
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
