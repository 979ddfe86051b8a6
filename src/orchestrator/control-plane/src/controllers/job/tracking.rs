//! Counts a Job's finished pods exactly once, even though pods can be deleted at any time.
//!
//! Each pod has a finalizer until it is counted. A finished pod is first listed in
//! `uncountedTerminatedPods`, then its finalizer is removed, and then it is added to the status
//! counters. A new leader can resume at any step.

use std::{collections::HashSet, sync::Arc};

use k8s_openapi::api::{
    batch::v1::{Job, JobSpec, JobStatus, UncountedTerminatedPods},
    core::v1::Pod,
};

use super::{
    JobState, SUCCESS_CRITERIA_MET, index_count, policies::failure_outcome, true_condition,
};
use crate::{
    controllers::workload::{
        is_active, omit_empty, omit_zero,
        ownership::{remove_finalizer, update_metadata},
        template::set_label,
        to_usize,
    },
    object::{Object, Phase},
    runtime::controller::{Plan, Write},
};

/// Keeps a pod until it is counted.
pub(super) const TRACKING_FINALIZER: &str = "batch.kubernetes.io/job-tracking";
/// Marks dismissed pods, which are deleted without being counted.
pub(super) const EXCESS_LABEL: &str = "tripod.io/dismissed";
pub(super) const COMPLETION_INDEX: &str = "batch.kubernetes.io/job-completion-index";
/// Maximum length of each list in `uncountedTerminatedPods`, which bounds the Job's size.
const UNCOUNTED_MAX: usize = 500;

/// What a pod contributes to its Job.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The pod is still running, or has already been counted.
    Nothing,
    Succeeded,
    /// The pod counts toward the backoff limit.
    Failed,
    /// Like `Failed`, and the pod's index is not retried.
    FailIndex,
    /// Like `Failed`, and the Job fails with this message.
    FailJob(String),
    /// The pod is replaced without being counted.
    Ignored,
}

/// A pod of a Job.
pub(super) struct JobPod<'a> {
    pub(super) object: &'a Arc<Object>,
    /// The completion index, if it is in the Job's range.
    pub(super) index: Option<usize>,
    pub(super) outcome: Outcome,
}

pub(super) fn is_tracked(pod: &Object) -> bool {
    pod.finalizers.iter().any(|name| &**name == TRACKING_FINALIZER)
}

/// Returns whether a pod has finished, or was deleted without waiting for that.
pub(super) fn has_stopped(pod: &Object) -> bool {
    pod.pod().phase.is_terminal() || pod.pod().workload.is_force_deleted
}

/// Returns whether a terminating pod is replaced only once it has stopped.
pub(super) fn waits_for_termination(spec: &JobSpec) -> bool {
    spec.pod_replacement_policy.as_deref() == Some("Failed") || spec.pod_failure_policy.is_some()
}

impl<'a> JobPod<'a> {
    pub(super) fn new(job: &Job, spec: &JobSpec, object: &'a Arc<Object>) -> Self {
        let is_unwanted =
            || spec.suspend == Some(true) || true_condition(job, SUCCESS_CRITERIA_MET).is_some();
        let outcome = match object.pod().phase {
            _ if !is_tracked(object) => Outcome::Nothing,
            Phase::Succeeded => Outcome::Succeeded,
            _ if object.is_terminating && is_unwanted() => Outcome::Ignored,
            Phase::Failed => failure_outcome(spec, object),
            _ if !object.is_terminating => Outcome::Nothing,
            // A deleted pod fails even if it exits with zero, since it may not have done its work.
            _ if !waits_for_termination(spec) => Outcome::Failed,
            _ if !has_stopped(object) => Outcome::Nothing,
            // The policy has no exit code to judge.
            _ if spec.pod_failure_policy.is_some() => Outcome::Ignored,
            _ => Outcome::Failed,
        };
        let index = object.label(COMPLETION_INDEX).and_then(|index| index.parse().ok());
        Self { object, index: index.filter(|index| *index < index_count(spec)), outcome }
    }

    pub(super) fn has_failed(&self) -> bool {
        matches!(self.outcome, Outcome::Failed | Outcome::FailIndex | Outcome::FailJob(_))
    }
}

/// The succeeded or the failed pods of a Job, at each step of counting.
#[derive(Default)]
struct Counter<'a> {
    /// Pods that no longer have the finalizer.
    counted: usize,
    /// UIDs of the listed pods that still have it.
    listed: Vec<&'a str>,
    /// Finished pods that are not listed yet.
    unlisted: Vec<&'a Object>,
}

impl Counter<'_> {
    fn total(&self) -> usize {
        self.counted + self.listed.len() + self.unlisted.len()
    }
}

/// The succeeded and failed pod counts of a Job.
pub(super) struct PodCounts<'a> {
    /// The succeeded and the failed pods.
    counters: [Counter<'a>; 2],
    /// UIDs in the stored `uncountedTerminatedPods`.
    listed: HashSet<&'a str>,
}

impl<'a> PodCounts<'a> {
    pub(super) fn new(status: Option<&'a JobStatus>, pods: &[JobPod<'a>]) -> Self {
        let tracked = pods.iter().filter(|pod| is_tracked(pod.object));
        let tracked: HashSet<&str> = tracked.map(|pod| &*pod.object.uid).collect();
        let (mut counters, mut listed) = (<[Counter<'a>; 2]>::default(), HashSet::new());
        if let Some(status) = status {
            let lists = status.uncounted_terminated_pods.as_ref();
            let stored = [
                (status.succeeded, lists.and_then(|lists| lists.succeeded.as_ref())),
                (status.failed, lists.and_then(|lists| lists.failed.as_ref())),
            ];
            for (counter, (count, uids)) in counters.iter_mut().zip(stored) {
                counter.counted = to_usize(count.unwrap_or(0));
                for uid in uids.into_iter().flatten().map(String::as_str) {
                    listed.insert(uid);
                    if tracked.contains(uid) {
                        counter.listed.push(uid);
                    } else {
                        counter.counted += 1;
                    }
                }
            }
        }
        for pod in pods.iter().filter(|pod| pod.outcome == Outcome::Succeeded || pod.has_failed()) {
            if !listed.contains(&*pod.object.uid) {
                counters[usize::from(pod.has_failed())].unlisted.push(pod.object);
            }
        }
        Self { counters, listed }
    }

    pub(super) fn succeeded(&self) -> usize {
        self.counters[0].total()
    }

    pub(super) fn failed(&self) -> usize {
        self.counters[1].total()
    }

    /// Writes the counts to the status, leaving the pods for which `is_held` is true unlisted.
    /// Returns whether all finished pods have been added to the counters.
    pub(super) fn record(&self, status: &mut JobStatus, is_held: impl Fn(&Object) -> bool) -> bool {
        [status.succeeded, status.failed] =
            self.counters.each_ref().map(|counter| omit_zero(counter.counted));
        let [succeeded, failed] = self.counters.each_ref().map(|counter| {
            let new = counter.unlisted.iter().filter(|pod| !is_held(pod)).map(|pod| &*pod.uid);
            let new = new.take(UNCOUNTED_MAX.saturating_sub(counter.listed.len()));
            omit_empty(counter.listed.iter().copied().chain(new).map(str::to_owned).collect())
        });
        status.uncounted_terminated_pods = Some(UncountedTerminatedPods { succeeded, failed });
        self.counters.iter().all(|counter| counter.total() == counter.counted)
    }
}

impl JobState<'_> {
    /// Adds the finalizer to active pods, and removes it from pods that are listed in the status or
    /// will not be counted.
    pub(super) fn sync_finalizers(&self, plan: &mut Plan) {
        plan.extend(self.pods.iter().filter_map(|JobPod { object, outcome, .. }| {
            if is_tracked(object) {
                let is_done =
                    *outcome == Outcome::Ignored || self.counts.listed.contains(&*object.uid);
                return is_done.then(|| untrack(object)).flatten();
            }
            is_active(object).then(|| track(object)).flatten()
        }));
    }
}

fn track(pod: &Arc<Object>) -> Option<Write> {
    update_metadata::<Pod>(pod, |metadata| {
        metadata.finalizers.get_or_insert_default().push(TRACKING_FINALIZER.to_owned());
    })
}

/// Removes the tracking finalizer from a pod.
pub(super) fn untrack(pod: &Arc<Object>) -> Option<Write> {
    update_metadata::<Pod>(pod, |metadata| remove_finalizer(metadata, TRACKING_FINALIZER))
}

/// Marks a pod that the Job does not need. The next reconcile deletes it without counting it.
pub(super) fn dismiss(pod: &Arc<Object>) -> Option<Write> {
    update_metadata::<Pod>(pod, |metadata| {
        set_label(metadata, EXCESS_LABEL, "true");
        remove_finalizer(metadata, TRACKING_FINALIZER);
    })
}
