//! The Job controller, which runs pods until the desired number has succeeded.

mod index_set;
mod pod_management;
mod policies;
mod tracking;

use std::{collections::HashMap, sync::Arc};

use k8s_openapi::api::{
    batch::v1::{Job, JobCondition, JobSpec, JobStatus},
    core::v1::Pod,
};
use tripod_kube_api::{selector::Selector, status::Status};
use tripod_storage::Revision;

use self::{
    index_set::IndexSet,
    policies::{IndexFailures, match_success_policy},
    tracking::{EXCESS_LABEL, JobPod, Outcome, PodCounts, has_stopped, is_tracked, untrack},
};
use super::workload::{
    is_active, omit_zero,
    ownership::{ORPHAN_PODS, adopt_pods, adopters, ownership_changed, retain_selected},
    pod_state_changed, report_failed_create, to_i32, to_usize,
};
use crate::{
    cache::{Change, snapshot::Snapshot},
    object::{Key, Object, Phase},
    resources::{jobs, pods},
    runtime::controller::{
        Controller, Index, Now, Plan, Typed, Watches, Write, label_selector, unix_seconds,
    },
};

const COMPONENT: &str = "job-controller";
/// The value of `managedBy` that selects this controller.
const MANAGER: &str = "kubernetes.io/job-controller";
/// Prefix that marks a queue key as an orphaned pod instead of a Job.
const ORPHAN_KEY_PREFIX: &str = "/";
/// Conditions of a finished Job.
pub(super) const COMPLETE: &str = "Complete";
pub(super) const FAILED: &str = "Failed";
/// Interim conditions of a finishing Job until its pods have terminated.
const SUCCESS_CRITERIA_MET: &str = "SuccessCriteriaMet";
const FAILURE_TARGET: &str = "FailureTarget";
const SUSPENDED: &str = "Suspended";
/// Reasons of the `Failed` condition.
const BACKOFF_LIMIT_EXCEEDED: &str = "BackoffLimitExceeded";
const DEADLINE_EXCEEDED: &str = "DeadlineExceeded";
const POD_FAILURE_POLICY: &str = "PodFailurePolicy";
const FAILED_INDEXES: &str = "FailedIndexes";
const MAX_FAILED_INDEXES: &str = "MaxFailedIndexesExceeded";

static SELECTORS: Index =
    Index::selector::<Job>("selector", |job| selector(job.typed::<Job>()?.spec.as_ref()?));

/// A Job's pods by its UID, except the succeeded ones that have been counted. Those pile up, and
/// visiting them would make a long Job quadratic.
static OPEN_PODS: Index = Index::new::<Pod>("job", |pod| {
    let is_open = pod.pod().phase != Phase::Succeeded || is_tracked(pod) || is_dismissed(pod);
    let job = pod.controller().filter(|owner| is_open && owner.is(jobs()));
    job.map(|job| job.uid.to_string()).into_iter().collect()
});

fn selector(spec: &JobSpec) -> Option<Selector> {
    label_selector(spec.selector.as_ref()).filter(|selector| !selector.is_empty())
}

/// Returns a condition of the Job if it is true.
fn true_condition<'a>(job: &'a Job, type_: &str) -> Option<&'a JobCondition> {
    let conditions = job.status.as_ref()?.conditions.as_ref()?;
    conditions.iter().find(|entry| entry.type_ == type_ && entry.status == "True")
}

/// Returns the [`COMPLETE`] or [`FAILED`] condition of a finished Job.
pub(super) fn finished_condition(job: &Job) -> Option<&JobCondition> {
    true_condition(job, COMPLETE).or_else(|| true_condition(job, FAILED))
}

#[derive(Debug, Default)]
pub(super) struct JobController {
    /// The revision at which a pod last succeeded, by Job UID. A success resets the backoff.
    last_success: HashMap<Box<str>, Revision>,
}

/// An unfinished Job and its pods during one reconcile.
struct JobState<'a> {
    job: &'a Typed<Job>,
    spec: &'a JobSpec,
    now: Now,
    last_success: Option<Revision>,
    /// The pods that count, which excludes dismissed ones.
    pods: Vec<JobPod<'a>>,
    /// Number of terminating pods that are still running, including dismissed ones.
    terminating: usize,
    counts: PodCounts<'a>,
    /// Completed indexes of an Indexed Job.
    completed: IndexSet,
    failures: IndexFailures,
}

/// Why a Job ends.
struct Verdict {
    is_success: bool,
    reason: String,
    message: String,
}

/// Returns whether a pod has the tracking finalizer but no Job.
fn is_orphan(pod: &Object, snapshot: &Snapshot) -> bool {
    is_tracked(pod)
        && pod.controller().is_none_or(|owner| snapshot.get_by_uid(&owner.uid).is_none())
}

/// Maps a pod, or a deleted Job, to the keys of the pods whose finalizer no Job will remove.
fn orphan_keys(change: &Change, snapshot: &Snapshot) -> Vec<Key> {
    let candidates: Vec<&Arc<Object>> = match &change.new {
        Some(object) if change.is::<Pod>() => vec![object],
        None if change.is::<Job>() => {
            snapshot.controlled_by(pods(), &change.object().uid).collect()
        }
        _ => return Vec::new(),
    };
    let orphans = candidates.into_iter().filter(|pod| is_orphan(pod, snapshot));
    orphans
        .map(|pod| Key::new(&pod.key.namespace, &format!("{ORPHAN_KEY_PREFIX}{}", pod.key.name)))
        .collect()
}

impl Controller for JobController {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn watches(&self) -> Watches {
        Watches::of::<Job>()
            .owns::<Pod>()
            .when(|change| {
                pod_state_changed(change)
                    || change.changed(|pod| (is_tracked(pod), has_stopped(pod), restarts(pod)))
            })
            .watches::<Pod>(adopters(&SELECTORS))
            .when(ownership_changed)
            .watches::<Pod>(orphan_keys)
            .watches::<Job>(orphan_keys)
            .observes::<Pod>()
            .when(|change| change.changed(|pod| pod.pod().phase))
            .observes::<Job>()
            .index(&SELECTORS)
            .index(&ORPHAN_PODS)
            .index(&OPEN_PODS)
    }

    fn observe(&mut self, change: &Change, snapshot: &Snapshot) -> Vec<Key> {
        let object = change.object();
        if change.new.is_none() {
            self.last_success.remove(&object.uid);
        } else if object.pod().phase == Phase::Succeeded
            && let Some(job) = object.controller().and_then(|owner| snapshot.get_by_uid(&owner.uid))
            && job.resource.is(jobs())
        {
            let last = self.last_success.entry(job.uid.clone()).or_default();
            *last = object.revision.max(*last);
        }
        Vec::new()
    }

    fn reset(&mut self) {
        self.last_success.clear();
    }

    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, now: Now) -> Plan {
        let mut plan = Plan::default();
        if let Some(name) = key.name.strip_prefix(ORPHAN_KEY_PREFIX) {
            let pod = snapshot.get(pods(), &Key::new(&key.namespace, name));
            plan.push(pod.filter(|pod| is_orphan(pod, snapshot)).and_then(untrack));
            return plan;
        }
        let Some(job) = snapshot.lister::<Job>().get(key) else { return plan };
        let (object, Some(spec)) = (job.object(), &job.spec) else { return plan };
        let is_managed = spec.managed_by.as_deref().is_none_or(|manager| manager == MANAGER);
        let owned = snapshot.indexed(&OPEN_PODS, &object.uid);
        if let Some(finished) = finished_condition(&job) {
            if is_managed {
                plan.extend(owned.filter(|pod| is_tracked(pod)).filter_map(untrack));
            }
            delete_after_ttl(object, spec, finished, now, &mut plan);
            return plan;
        }
        let Some(selector) = selector(spec).filter(|_| is_managed) else { return plan };
        let owned = retain_selected::<Pod>(object, &selector, owned, &mut plan);
        adopt_pods(object, &selector, snapshot, |_| true, &mut plan);
        if !plan.writes.is_empty() {
            // Resolve ownership first, since the pod counts depend on it.
            return plan;
        }
        let dismissed = owned.iter().filter(|pod| is_dismissed(pod) && !pod.is_terminating);
        plan.extend(dismissed.map(|pod| Write::delete(pod)));
        let last_success = self.last_success.get(&object.uid).copied();
        JobState::new(&job, spec, &owned, last_success, now).sync(&mut plan);
        plan
    }

    fn on_write_rejected(
        &mut self,
        key: &Key,
        snapshot: &Snapshot,
        _now: Now,
        error: &Status,
    ) -> Plan {
        report_failed_create(snapshot.get(jobs(), key), COMPONENT, pods(), error)
    }
}

fn is_dismissed(pod: &Object) -> bool {
    pod.label(EXCESS_LABEL).is_some()
}

fn restarts(pod: &Object) -> i64 {
    pod.pod().restarts.saturating_add(pod.pod().workload.init_restarts.into())
}

/// Returns the number of indexes of an Indexed Job, and zero for other Jobs.
fn index_count(spec: &JobSpec) -> usize {
    if is_indexed(spec) { to_usize(spec.completions.unwrap_or(0)) } else { 0 }
}

fn is_indexed(spec: &JobSpec) -> bool {
    spec.completion_mode.as_deref() == Some("Indexed")
}

impl<'a> JobState<'a> {
    fn new(
        job: &'a Typed<Job>,
        spec: &'a JobSpec,
        owned: &[&'a Arc<Object>],
        last_success: Option<Revision>,
        now: Now,
    ) -> Self {
        let is_leaving = |pod: &Object| pod.is_terminating || is_dismissed(pod);
        let terminating = owned.iter().filter(|pod| is_leaving(pod) && !has_stopped(pod)).count();
        let counted = owned.iter().copied().filter(|pod| !is_dismissed(pod));
        let pods: Vec<_> = counted.map(|pod| JobPod::new(job, spec, pod)).collect();
        let status = job.status.as_ref();
        let recorded = status.and_then(|status| status.completed_indexes.as_deref());
        let succeeded = pods.iter().filter(|pod| pod.outcome == Outcome::Succeeded);
        let succeeded = succeeded.filter_map(|pod| pod.index).map(|index| index..index + 1);
        let completed: IndexSet =
            index_set::parse(recorded.unwrap_or(""), index_count(spec)).chain(succeeded).collect();
        let failures = IndexFailures::new(spec, status, &pods, &completed);
        let counts = PodCounts::new(status, &pods);
        Self { job, spec, now, last_success, pods, terminating, counts, completed, failures }
    }

    fn active(&self) -> impl Iterator<Item = &JobPod<'a>> {
        self.pods.iter().filter(|pod| is_active(pod.object))
    }

    /// Returns the number of completions. An index counts once, however many pods succeeded.
    fn succeeded(&self) -> usize {
        if is_indexed(self.spec) { self.completed.len() } else { self.counts.succeeded() }
    }

    fn is_index_finished(&self, index: usize) -> bool {
        self.completed.contains(index) || self.failures.failed.contains(index)
    }

    fn set_condition(&self, status: &mut JobStatus, [type_, state, reason, message]: [&str; 4]) {
        let conditions = status.conditions.get_or_insert_default();
        let condition = JobCondition {
            type_: type_.to_owned(),
            status: state.to_owned(),
            reason: Some(reason.to_owned()).filter(|reason| !reason.is_empty()),
            message: Some(message.to_owned()).filter(|message| !message.is_empty()),
            last_probe_time: Some(self.now.time()),
            last_transition_time: Some(self.now.time()),
        };
        match conditions.iter_mut().find(|entry| entry.type_ == type_) {
            Some(entry) if entry.status == state => {}
            Some(entry) => *entry = condition,
            None => conditions.push(condition),
        }
    }

    fn sync(&self, plan: &mut Plan) {
        let mut status = self.job.status.clone().unwrap_or_default();
        let is_suspended = self.spec.suspend == Some(true);
        let was_suspended = true_condition(self.job, SUSPENDED).is_some();
        if !is_suspended && was_suspended {
            self.set_condition(&mut status, [SUSPENDED, "False", "JobResumed", "Job resumed"]);
            plan.event(self.job.normal_event(COMPONENT, "Resumed", "Job resumed".to_owned()));
        }
        // Resuming resets the start time and thus the active deadline.
        if !is_suspended && (was_suspended || status.start_time.is_none()) {
            status.start_time = Some(self.now.time());
        }
        self.sync_finalizers(plan);
        let recorded = self.recorded_verdict();
        let is_recorded = recorded.is_some();
        let verdict = recorded.or_else(|| self.verdict(&status, plan));
        let is_running = verdict.is_none() && !self.job.object().is_terminating;
        let is_counted = self.counts.record(&mut status, |pod| is_running && self.is_held(pod));
        if let Some(verdict) = &verdict {
            // Pods are deleted only once the verdict is stored, since deleting them could change it.
            if is_recorded {
                plan.extend(self.active().map(|pod| Write::delete(pod.object)));
            }
            self.finish(verdict, is_counted, &mut status, plan);
        } else if is_suspended {
            plan.extend(self.active().filter_map(|pod| tracking::dismiss(pod.object)));
            if !was_suspended {
                self.set_condition(
                    &mut status,
                    [SUSPENDED, "True", "JobSuspended", "Job suspended"],
                );
                plan.event(self.job.normal_event(
                    COMPONENT,
                    "Suspended",
                    "Job suspended".to_owned(),
                ));
            }
        } else if is_running {
            self.manage_pods(plan);
        }
        status.active = omit_zero(self.active().count());
        status.ready = Some(to_i32(self.active().filter(|pod| pod.object.pod().is_ready).count()));
        status.terminating = Some(to_i32(self.terminating));
        if is_indexed(self.spec) {
            status.succeeded = omit_zero(self.completed.len());
            status.completed_indexes =
                Some(self.completed.to_string()).filter(|list| !list.is_empty());
        }
        if self.spec.backoff_limit_per_index.is_some() {
            status.failed_indexes = Some(self.failures.failed.to_string());
        }
        if self.job.status.as_ref() != Some(&status) {
            plan.push(self.job.update_status(|job| job.status = Some(status)));
        }
    }

    /// Sets the interim condition, and the final one once all pods have stopped and been counted.
    fn finish(&self, verdict: &Verdict, is_counted: bool, status: &mut JobStatus, plan: &mut Plan) {
        let Verdict { is_success, reason, message } = verdict;
        let (interim, terminal) =
            if *is_success { (SUCCESS_CRITERIA_MET, COMPLETE) } else { (FAILURE_TARGET, FAILED) };
        self.set_condition(status, [interim, "True", reason, message]);
        if !is_counted || self.terminating > 0 || self.active().next().is_some() {
            return;
        }
        self.set_condition(status, [terminal, "True", reason, message]);
        // The API requires a start time, and an earlier leader's clock may have been ahead.
        let started_at = status.start_time.get_or_insert(self.now.time()).clone();
        if *is_success {
            status.completion_time = Some(started_at.max(self.now.time()));
            plan.event(self.job.normal_event(COMPONENT, "Completed", "Job completed".to_owned()));
        } else {
            let reasons = [
                BACKOFF_LIMIT_EXCEEDED,
                DEADLINE_EXCEEDED,
                POD_FAILURE_POLICY,
                FAILED_INDEXES,
                MAX_FAILED_INDEXES,
            ];
            let reason = reasons.into_iter().find(|known| *known == reason.as_str());
            plan.event(self.job.warning_event(
                COMPONENT,
                reason.unwrap_or(FAILED),
                message.clone(),
            ));
        }
    }

    /// Returns the verdict in the status, which never changes.
    fn recorded_verdict(&self) -> Option<Verdict> {
        let success = true_condition(self.job, SUCCESS_CRITERIA_MET);
        let condition = success.or_else(|| true_condition(self.job, FAILURE_TARGET))?;
        Some(Verdict {
            is_success: success.is_some(),
            reason: condition.reason.clone().unwrap_or_default(),
            message: condition.message.clone().unwrap_or_default(),
        })
    }

    /// Decides whether the Job ends now. Otherwise requeues for its deadline.
    fn verdict(&self, status: &JobStatus, plan: &mut Plan) -> Option<Verdict> {
        let verdict = |is_success, reason: &str, message: &str| {
            Some(Verdict { is_success, reason: reason.to_owned(), message: message.to_owned() })
        };
        let (spec, succeeded, failed_indexes) =
            (self.spec, self.succeeded(), self.failures.failed.len());
        for pod in &self.pods {
            if let Outcome::FailJob(message) = &pod.outcome {
                return verdict(false, POD_FAILURE_POLICY, message);
            }
        }
        let is_done = match spec.completions {
            Some(completions) => succeeded >= to_usize(completions),
            None => succeeded > 0 && self.active().next().is_none(),
        };
        let success = match_success_policy(spec, &self.completed);
        if is_done && success.is_none() {
            return verdict(
                true,
                "CompletionsReached",
                "Reached expected number of succeeded pods",
            );
        }
        if !is_done && self.exceeds_backoff_limit() {
            return verdict(
                false,
                BACKOFF_LIMIT_EXCEEDED,
                "Job has reached the specified backoff limit",
            );
        }
        if spec.max_failed_indexes.is_some_and(|limit| failed_indexes > to_usize(limit)) {
            let message = "Job has exceeded the specified maximal number of failed indexes";
            return verdict(false, MAX_FAILED_INDEXES, message);
        }
        if failed_indexes > 0 && succeeded + failed_indexes >= index_count(spec) {
            return verdict(false, FAILED_INDEXES, "Job has failed indexes");
        }
        if let Some(message) = success {
            return verdict(true, "SuccessPolicy", &message);
        }
        let limit_s = spec.active_deadline_seconds.filter(|_| spec.suspend != Some(true))?;
        let deadline = unix_seconds(status.start_time.as_ref()?).saturating_add(limit_s);
        if deadline <= self.now.seconds {
            return verdict(
                false,
                DEADLINE_EXCEEDED,
                "Job was active longer than specified deadline",
            );
        }
        plan.requeue_after(self.now.until(deadline));
        None
    }

    /// Returns whether failed pods, or container restarts under `OnFailure`, exhaust the limit.
    fn exceeds_backoff_limit(&self) -> bool {
        let limit = self.spec.backoff_limit.unwrap_or(6);
        let policy = self.spec.template.spec.as_ref().and_then(|pod| pod.restart_policy.as_deref());
        let restarts =
            || self.active().map(|pod| restarts(pod.object)).fold(0, i64::saturating_add);
        self.counts.failed() > to_usize(limit)
            || policy == Some("OnFailure") && restarts() >= i64::from(limit.max(1))
    }
}

/// Deletes a finished Job after `ttlSecondsAfterFinished`, whichever controller manages it.
fn delete_after_ttl(
    job: &Object,
    spec: &JobSpec,
    finished: &JobCondition,
    now: Now,
    plan: &mut Plan,
) {
    let Some(ttl_s) = spec.ttl_seconds_after_finished.filter(|_| !job.is_terminating) else {
        return;
    };
    let finished_at = finished.last_transition_time.as_ref().map_or(now.seconds, unix_seconds);
    match finished_at.saturating_add(ttl_s.into()) {
        expiry if expiry > now.seconds => plan.requeue_after(now.until(expiry)),
        _ => plan.push(Write::delete(job)),
    }
}
