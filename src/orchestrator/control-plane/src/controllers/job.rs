//! The Job controller, which runs pods until the desired number has succeeded.

mod index_set;
mod policies;
mod tracking;

use std::{collections::BTreeSet, ops::Range, sync::Arc, time::Duration};

use serde_json::{Value, json};
use tripod_kube_api::{
    meta,
    meta::{child_object_mut, is_condition_true, set_condition, text},
    selector::Selector,
    status::Status,
    time,
};

use self::{
    index_set::IndexSet,
    policies::{FailureAction, IndexFailures, failure_action, match_success_policy},
    tracking::{
        EXCESS_LABEL, PodCounts, TRACKING_FINALIZER, is_tracked, mark_excess, remove_finalizer,
        sync_finalizers,
    },
};
use super::{
    workload::{claim_objects, is_active, pod_from_template, pods_to_delete, report_failed_create},
    write_budget::{WRITES_MAX, WriteBudget, take_batch},
};
use crate::{
    cache::{Change, snapshot::Snapshot},
    object::{Key, Object, Phase},
    registry::Event,
    resources::{jobs, pods},
    runtime::controller::{Controller, Now, Plan, Write, key_if_kind, owner_keys},
};

const COMPONENT: &str = "job-controller";
const COMPLETION_INDEX: &str = "batch.kubernetes.io/job-completion-index";
/// Initial backoff after a pod failure. It doubles with each failure.
const BACKOFF_MIN_S: i64 = 10;
const BACKOFF_MAX_S: i64 = 600;
/// Prefix that marks a queue key as an orphaned pod instead of a Job.
const ORPHAN_KEY_PREFIX: &str = "/";
/// Interim condition of a failing Job until its pods have terminated.
const FAILURE_TARGET: &str = "FailureTarget";
/// Reasons of the `Failed` condition.
const FAILURE_REASONS: [&str; 5] = [
    "BackoffLimitExceeded",
    "DeadlineExceeded",
    "PodFailurePolicy",
    "FailedIndexes",
    "MaxFailedIndexesExceeded",
];

#[derive(Debug)]
pub(super) struct JobController;

impl Controller for JobController {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn keys_to_reconcile(&self, change: &Change, snapshot: &Snapshot) -> Vec<Key> {
        let mut keys = owner_keys(change, jobs());
        keys.extend(key_if_kind(change, jobs()));
        let orphan_key = |pod: &Object| {
            Key::new(&pod.key.namespace, &format!("{ORPHAN_KEY_PREFIX}{}", pod.key.name))
        };
        if key_if_kind(change, pods()).is_some() && is_orphan(change.object(), snapshot) {
            keys.push(orphan_key(change.object()));
        }
        if key_if_kind(change, jobs()).is_some() && change.new.is_none() {
            keys.extend(snapshot.owned_by(&change.object().uid).map(|pod| orphan_key(pod)));
        }
        keys
    }

    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, now: Now) -> Plan {
        if let Some(name) = key.name.strip_prefix(ORPHAN_KEY_PREFIX) {
            let pod = snapshot.get(pods(), &Key::new(&key.namespace, name));
            let pod = pod.filter(|pod| is_orphan(pod, snapshot));
            return pod.map(|pod| remove_finalizer(pod)).into_iter().collect::<Vec<_>>().into();
        }
        let Some(object) = snapshot.get(jobs(), key) else { return Plan::default() };
        let value = object.value();
        let Some(selector) = Selector::from_label_selector(&value["spec"]["selector"])
            .filter(|selector| !selector.is_empty())
        else {
            return Plan::default();
        };
        let (job_pods, writes) = claim_objects(pods(), object, &selector, snapshot);
        if !writes.is_empty() {
            // Resolve ownership first, since the pod counts depend on it.
            return writes.into();
        }
        let mut plan = Plan::default();
        let (excess, job_pods): (Vec<_>, Vec<_>) =
            job_pods.into_iter().partition(|pod| pod.label(EXCESS_LABEL).is_some());
        let excess = excess.into_iter().filter(|pod| !pod.is_terminating);
        plan.writes.extend(excess.map(|pod| Write::delete(pod)));
        if is_condition_true(&value, "Complete") || is_condition_true(&value, "Failed") {
            let tracked = job_pods.iter().filter(|pod| is_tracked(pod));
            plan.writes.extend(take_batch(tracked.map(|pod| remove_finalizer(pod))));
            delete_after_ttl(object, &value, now, &mut plan);
            return plan;
        }
        plan.writes.extend(sync_finalizers(&value, &job_pods));
        let counts = PodCounts::from_pods(&value, &job_pods);
        let indexes = completed_indexes(&value, &job_pods);
        // An index counts once, however many of its pods succeeded.
        let is_indexed = text(&value, "spec.completionMode") == "Indexed";
        let succeeded = if is_indexed { indexes.len() } else { counts.succeeded };
        let mut failures = IndexFailures::from_pods(&value, job_pods.iter().map(|pod| &***pod));
        failures.failed_indexes = failures.failed_indexes.difference(&indexes);
        let progress = Progress { succeeded, failed: counts.failed, indexes, failures };
        let is_needed = |pod: &&Arc<Object>| !is_indexed || !progress.is_pod_index_finished(pod);
        let (active, unneeded): (Vec<_>, Vec<_>) =
            job_pods.iter().copied().filter(|pod| is_active(pod)).partition(is_needed);
        plan.writes.extend(unneeded.into_iter().map(|pod| Write::delete(pod)));
        let mut next = value.clone();
        let timestamp = time::format(now.seconds);
        let is_suspended = value["spec"]["suspend"] == true;
        let normal_event = |reason: &'static str, text: &str| {
            Event::normal(&value, COMPONENT, reason, text.to_owned())
        };
        let was_suspended = is_condition_true(&value, "Suspended");
        if !is_suspended && was_suspended {
            let mut resumed = condition("Suspended", "JobResumed", "Job resumed", &timestamp);
            resumed["status"] = "False".into();
            set_condition(&mut next, resumed);
            plan.events.push(normal_event("Resumed", "Job resumed"));
        }
        // Resuming resets the start time and thus the active deadline.
        if !is_suspended && (was_suspended || value["status"]["startTime"].is_null()) {
            child_object_mut(&mut next, "status")
                .insert("startTime".to_owned(), timestamp.clone().into());
        }
        let mut running = active.len();
        if let Some((is_success, reason, message)) =
            final_outcome(&value, &next, &progress, &job_pods, &active, now, &mut plan)
        {
            plan.writes.extend(active.iter().map(|pod| Write::delete(pod)));
            running = 0;
            let (interim, terminal) = if is_success {
                ("SuccessCriteriaMet", "Complete")
            } else {
                (FAILURE_TARGET, "Failed")
            };
            if !is_condition_true(&value, interim) {
                set_condition(&mut next, condition(interim, &reason, &message, &timestamp));
            }
            // The Job finishes once all pods have terminated and been counted.
            if counts.is_complete() && job_pods.iter().all(|pod| pod.pod().phase.is_terminal()) {
                set_condition(&mut next, condition(terminal, &reason, &message, &timestamp));
                if is_success {
                    child_object_mut(&mut next, "status")
                        .insert("completionTime".to_owned(), timestamp.into());
                    plan.events.push(normal_event("Completed", "Job completed"));
                } else {
                    let reason = FAILURE_REASONS.into_iter().find(|entry| *entry == reason);
                    let reason = reason.unwrap_or("Failed");
                    plan.events.push(Event::warning(&value, COMPONENT, reason, message));
                }
            }
        } else if is_suspended {
            plan.writes.extend(active.iter().map(|pod| Write::delete(pod)));
            if !was_suspended {
                let suspended = condition("Suspended", "JobSuspended", "Job suspended", &timestamp);
                set_condition(&mut next, suspended);
                plan.events.push(normal_event("Suspended", "Job suspended"));
            }
        } else if !object.is_terminating {
            manage_pods(object, &value, &job_pods, &active, &progress, now, &mut plan);
        }
        let ready = active.iter().filter(|pod| pod.pod().is_ready).count();
        counts.write_status(&mut next);
        let status = child_object_mut(&mut next, "status");
        if is_indexed && succeeded > 0 {
            status.insert("succeeded".to_owned(), succeeded.into());
        }
        status.remove("active");
        if running > 0 {
            status.insert("active".to_owned(), running.into());
        }
        status.insert("ready".to_owned(), ready.into());
        let terminating =
            job_pods.iter().filter(|pod| pod.is_terminating && !pod.pod().phase.is_terminal());
        status.insert("terminating".to_owned(), terminating.count().into());
        let indexes = progress.indexes.to_string();
        if !indexes.is_empty() {
            status.insert("completedIndexes".to_owned(), indexes.into());
        }
        if !value["spec"]["backoffLimitPerIndex"].is_null() {
            let failed_indexes = progress.failures.failed_indexes.to_string();
            status.insert("failedIndexes".to_owned(), failed_indexes.into());
        }
        if next["status"] != value["status"] {
            plan.writes.push(Write::status(object, next));
        }
        plan
    }

    fn on_write_rejected(
        &mut self,
        key: &Key,
        snapshot: &Snapshot,
        _now: Now,
        error: &Status,
    ) -> Plan {
        report_failed_create(jobs(), key, snapshot, COMPONENT, error)
    }
}

/// The progress of a Job.
struct Progress {
    /// Number of completions.
    succeeded: usize,
    /// Number of failed pods.
    failed: usize,
    /// Completed indexes of an Indexed Job.
    indexes: IndexSet,
    /// Per-index failures.
    failures: IndexFailures,
}

impl Progress {
    /// Returns whether the pod's index has completed or permanently failed.
    fn is_pod_index_finished(&self, pod: &Object) -> bool {
        policies::completion_index(pod).is_some_and(|index| self.is_index_finished(index))
    }

    fn is_index_finished(&self, index: usize) -> bool {
        self.indexes.contains(index) || self.failures.failed_indexes.contains(index)
    }
}

/// Returns whether a pod has the tracking finalizer but no Job.
fn is_orphan(pod: &Object, snapshot: &Snapshot) -> bool {
    let has_job =
        || pod.controller().is_some_and(|owner| snapshot.get_by_uid(&owner.uid).is_some());
    is_tracked(pod) && !has_job()
}

/// Returns `(is_success, reason, message)` if the Job should finish. A recorded outcome never
/// changes.
fn final_outcome(
    value: &Value,
    next: &Value,
    progress: &Progress,
    job_pods: &[&Arc<Object>],
    active: &[&Arc<Object>],
    now: Now,
    plan: &mut Plan,
) -> Option<(bool, String, String)> {
    for (condition_type, is_success) in [("SuccessCriteriaMet", true), (FAILURE_TARGET, false)] {
        if let Some(existing) =
            meta::condition(value, condition_type).filter(|entry| entry["status"] == "True")
        {
            let field = |name| text(existing, name).to_owned();
            return Some((is_success, field("reason"), field("message")));
        }
    }
    let failure_message = |pod: &&Arc<Object>| match failure_action(value, pod) {
        FailureAction::FailJob(message) => Some(message),
        _ => None,
    };
    if let Some(message) = job_pods.iter().find_map(failure_message) {
        return Some((false, FAILURE_REASONS[2].to_owned(), message));
    }
    if let Some(message) = match_success_policy(value, &progress.indexes) {
        return Some((true, "SuccessPolicy".to_owned(), message));
    }
    let Progress { succeeded, failed, .. } = *progress;
    let failed_indexes = progress.failures.failed_indexes.len();
    let max_failed = value["spec"]["maxFailedIndexes"]
        .as_u64()
        .and_then(|max_failed| usize::try_from(max_failed).ok());
    let desired =
        value["spec"]["completions"].as_i64().map(|count| usize::try_from(count).unwrap_or(0));
    let is_done = match desired {
        Some(desired) => succeeded >= desired,
        None => succeeded > 0 && active.is_empty(),
    };
    let remaining = value["spec"]["activeDeadlineSeconds"].as_i64().and_then(|seconds| {
        Some(
            time::parse(text(next, "status.startTime"))?
                .saturating_sub(now.seconds)
                .saturating_add(seconds),
        )
    });
    if let Some(remaining) = remaining
        .and_then(|remaining| u64::try_from(remaining).ok())
        .filter(|remaining| *remaining > 0)
    {
        plan.requeue_after(Duration::from_secs(remaining));
    }
    let restarts: i64 = active.iter().map(|pod| pod.pod().restarts).sum();
    let failure_count = i64::try_from(failed).unwrap_or(0) + restarts;
    let (is_success, reason, message) = if is_done {
        (true, "CompletionsReached", "Reached expected number of succeeded pods")
    } else if failure_count > value["spec"]["backoffLimit"].as_i64().unwrap_or(6) {
        (false, FAILURE_REASONS[0], "Job has reached the specified backoff limit")
    } else if max_failed.is_some_and(|max_failed| failed_indexes > max_failed) {
        (
            false,
            FAILURE_REASONS[4],
            "Job has exceeded the specified maximal number of failed indexes",
        )
    } else if failed_indexes > 0
        && desired.is_some_and(|desired| succeeded + failed_indexes >= desired)
    {
        (false, FAILURE_REASONS[3], "Job has failed indexes")
    } else if remaining.is_some_and(|remaining| remaining <= 0) && value["spec"]["suspend"] != true
    {
        (false, FAILURE_REASONS[1], "Job was active longer than specified deadline")
    } else {
        return None;
    };
    Some((is_success, reason.to_owned(), message.to_owned()))
}

/// Returns the completed indexes from the status plus those of succeeded pods.
fn completed_indexes(value: &Value, pods: &[&Arc<Object>]) -> IndexSet {
    let existing = parse_indexes(value, text(value, "status.completedIndexes"));
    let succeeded = pods.iter().filter(|pod| pod.pod().phase == Phase::Succeeded);
    let succeeded = succeeded.filter_map(|pod| policies::completion_index(pod));
    // `completions` may have been reduced.
    let desired =
        value["spec"]["completions"].as_u64().and_then(|count| usize::try_from(count).ok());
    let is_in_range = |index: &usize| desired.is_none_or(|desired| *index < desired);
    existing
        .chain(succeeded.filter(is_in_range).map(|index| index..index.saturating_add(1)))
        .collect()
}

/// Parses an index list such as `0-2,5`, dropping indexes beyond the Job's `completions`.
fn parse_indexes<'a>(job: &Value, text: &'a str) -> impl Iterator<Item = Range<usize>> + use<'a> {
    let desired = job["spec"]["completions"].as_u64().and_then(|count| usize::try_from(count).ok());
    let end = desired.unwrap_or(0);
    let span = move |span: &str| -> Option<Range<usize>> {
        let (first, last) = span.split_once('-').unwrap_or((span, span));
        let last: usize = last.parse().ok()?;
        Some(first.parse().ok()?..last.saturating_add(1).min(end))
    };
    text.split(',').filter_map(span)
}

fn condition(condition_type: &str, reason: &str, message: &str, timestamp: &str) -> Value {
    json!({
        "type": condition_type, "status": "True", "reason": reason, "message": message,
        "lastProbeTime": timestamp, "lastTransitionTime": timestamp,
    })
}

/// Creates missing pods, subject to failure backoff, and marks excess pods for deletion.
fn manage_pods(
    object: &Arc<Object>,
    value: &Value,
    job_pods: &[&Arc<Object>],
    active: &[&Arc<Object>],
    progress: &Progress,
    now: Now,
    plan: &mut Plan,
) {
    let Progress { succeeded, failed, ref failures, .. } = *progress;
    let parallelism =
        usize::try_from(value["spec"]["parallelism"].as_i64().unwrap_or(1)).unwrap_or(0);
    let desired = match value["spec"]["completions"].as_i64() {
        Some(completions) => {
            let completions = usize::try_from(completions).unwrap_or(0);
            completions.saturating_sub(succeeded + failures.failed_indexes.len()).min(parallelism)
        }
        // Without `completions`, no pods are created after the first success.
        None if succeeded > 0 => active.len(),
        None => parallelism,
    };
    let is_indexed = text(value, "spec.completionMode") == "Indexed";
    let missing = desired.saturating_sub(active.len()).min(WRITES_MAX);
    if missing == 0 {
        let surplus = active.len().saturating_sub(desired);
        let mut excess = active.to_vec();
        if is_indexed {
            // Remove the highest indexes first.
            excess.sort_by_key(|pod| std::cmp::Reverse(policies::completion_index(pod)));
            excess.truncate(surplus);
        } else {
            excess = pods_to_delete(excess, surplus, |_| None);
        }
        plan.writes.extend(take_batch(excess.into_iter().map(|pod| mark_excess(pod))));
        return;
    }
    // Returns the backoff that remains after `failed` failures.
    let remaining_backoff = |failed: usize, filter: &dyn Fn(&Object) -> bool| {
        let failed_pods =
            job_pods.iter().filter(|pod| pod.pod().phase == Phase::Failed && filter(pod));
        // Failures ignored by the pod failure policy also cause backoff.
        let failed = failed.max(failed_pods.clone().count());
        let last_failure = failed_pods.map(|pod| pod.observed_at).max()?;
        let backoff = (BACKOFF_MIN_S << (failed - 1).min(6)).min(BACKOFF_MAX_S);
        let backoff = Duration::from_secs(u64::try_from(backoff).unwrap_or(10));
        let remaining = backoff.saturating_sub(now.monotonic.saturating_sub(last_failure));
        (!remaining.is_zero()).then_some(remaining)
    };
    let has_per_index_limit = !value["spec"]["backoffLimitPerIndex"].is_null();
    if let Some(remaining) = remaining_backoff(failed, &|_| true).filter(|_| !has_per_index_limit) {
        plan.requeue_after(remaining);
        return;
    }
    let occupies_index =
        |pod: &&&Arc<Object>| pod.pod().phase != Phase::Failed && !pod.is_terminating;
    let used_indexes: BTreeSet<_> = job_pods
        .iter()
        .filter(occupies_index)
        .filter_map(|pod| policies::completion_index(pod))
        .collect();
    let failure_count = |index: usize| failures.counts.get(&index).copied().unwrap_or(0);
    let completions = value["spec"]["completions"]
        .as_i64()
        .map_or(0, |count| usize::try_from(count).unwrap_or(0));
    let mut free_indexes = Vec::new();
    let indexes = IndexSet::from_iter(is_indexed.then_some(0..completions));
    let pending = indexes.difference(&progress.indexes).difference(&failures.failed_indexes);
    for index in pending.iter().filter(|index| !used_indexes.contains(index)) {
        if free_indexes.len() == missing {
            break;
        }
        let failed = usize::try_from(failure_count(index)).unwrap_or(usize::MAX);
        let has_index = |pod: &Object| policies::completion_index(pod) == Some(index);
        match remaining_backoff(failed, &has_index).filter(|_| has_per_index_limit) {
            Some(remaining) => plan.requeue_after(remaining),
            None => free_indexes.push(index),
        }
    }
    let mut free_indexes = free_indexes.into_iter();
    let mut budget = WriteBudget::default();
    for _ in 0..missing {
        if budget.is_exhausted(plan) {
            return;
        }
        let mut pod = pod_from_template(&value["spec"]["template"], object);
        match pod["metadata"].get_mut("finalizers").and_then(Value::as_array_mut) {
            Some(finalizers) => finalizers.push(TRACKING_FINALIZER.into()),
            None => pod["metadata"]["finalizers"] = json!([TRACKING_FINALIZER]),
        }
        if is_indexed {
            let Some(index) = free_indexes.next() else { return };
            if has_per_index_limit {
                let prior_failures = failure_count(index).to_string();
                child_object_mut(&mut pod["metadata"], "annotations")
                    .insert(policies::FAILURE_COUNT_ANNOTATION.to_owned(), prior_failures.into());
            }
            let index = index.to_string();
            for field in ["labels", "annotations"] {
                child_object_mut(&mut pod["metadata"], field)
                    .insert(COMPLETION_INDEX.to_owned(), index.clone().into());
            }
            let name = format!("{}-{index}", object.key.name);
            pod["metadata"]["generateName"] = format!("{name}-").into();
            // Lets the pods address each other through a headless Service.
            pod["spec"]["hostname"] = name.into();
            for container in pod["spec"]["containers"].as_array_mut().into_iter().flatten() {
                let variable = json!({ "name": "JOB_COMPLETION_INDEX", "value": index });
                match container.get_mut("env").and_then(Value::as_array_mut) {
                    Some(variables) => variables.push(variable),
                    None => container["env"] = json!([variable]),
                }
            }
        }
        let namespace = object.key.namespace.to_string();
        plan.writes.push(Write::Create { resource: pods().clone(), namespace, object: pod });
    }
}

/// Deletes a finished Job after `ttlSecondsAfterFinished`.
fn delete_after_ttl(object: &Arc<Object>, value: &Value, now: Now, plan: &mut Plan) {
    let Some(ttl_s) =
        value["spec"]["ttlSecondsAfterFinished"].as_i64().filter(|_| !object.is_terminating)
    else {
        return;
    };
    let finished_at = tripod_kube_api::meta::items(value, "status.conditions")
        .filter(|entry| ["Complete", "Failed"].contains(&text(entry, "type")))
        .find_map(|entry| time::parse(text(entry, "lastTransitionTime")));
    let remaining = finished_at.unwrap_or(now.seconds) + ttl_s - now.seconds;
    match u64::try_from(remaining) {
        Ok(remaining) if remaining > 0 => plan.requeue_after(Duration::from_secs(remaining)),
        _ => plan.writes.push(Write::delete(object)),
    }
}
