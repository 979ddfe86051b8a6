//! The CronJob controller, which creates Jobs on a schedule.

use std::collections::{HashMap, HashSet};

use k8s_openapi::{
    api::{
        batch::v1::{CronJob, CronJobStatus, Job},
        core::v1::ObjectReference,
    },
    apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time},
    jiff::{Timestamp, tz::TimeZone},
};
use tripod_kube_api::{
    cron::{self, Schedule},
    status::Status,
    time,
};

use super::{
    job::{COMPLETE, FAILED, finished_condition},
    workload::{
        omit_empty, report_failed_create,
        template::{annotation, set_annotation},
        to_usize,
    },
};
use crate::{
    cache::snapshot::Snapshot,
    object::Key,
    resources::{cron_jobs, jobs},
    runtime::controller::{Controller, Now, Plan, Typed, Watches, Write, unix_seconds},
};

const COMPONENT: &str = "cronjob-controller";
/// Annotation set by `kubectl create job --from=cronjob/…`.
const INSTANTIATE_ANNOTATION: &str = "cronjob.kubernetes.io/instantiate";
/// Job annotation with the time of its run, in the CronJob's time zone.
const SCHEDULED_ANNOTATION: &str = "batch.kubernetes.io/cronjob-scheduled-timestamp";

#[derive(Debug)]
pub(super) struct CronJobController;

/// A CronJob and its Jobs during one reconcile.
struct CronState<'a> {
    cron_job: Typed<CronJob>,
    snapshot: &'a Snapshot,
    now: Now,
    owned: Vec<Typed<Job>>,
}

impl Controller for CronJobController {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn watches(&self) -> Watches {
        Watches::of::<CronJob>().owns::<Job>()
    }

    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, now: Now) -> Plan {
        let mut plan = Plan::default();
        let cron_job = snapshot.lister::<CronJob>().get(key);
        let Some(cron_job) = cron_job.filter(|found| !found.object().is_terminating) else {
            return plan;
        };
        let owned = snapshot.lister::<Job>().controlled_by(&cron_job.object().uid).collect();
        let state = CronState { cron_job, snapshot, now, owned };
        let before = state.cron_job.status.clone().unwrap_or_default();
        let mut status = before.clone();
        state.observe_jobs(&mut status, &mut plan);
        state.schedule(&mut status, &mut plan);
        if status == before {
            // A Job is the only evidence of its run until the status records it.
            state.prune_history(&mut plan);
        } else {
            plan.push(state.cron_job.update_status(|cron_job| cron_job.status = Some(status)));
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
        report_failed_create(snapshot.get(cron_jobs(), key), COMPONENT, jobs(), error)
    }
}

fn has_finished_as(job: &Job, type_: &str) -> bool {
    finished_condition(job).is_some_and(|condition| condition.type_ == type_)
}

impl CronState<'_> {
    fn record(&self, reason: &'static str, message: String, plan: &mut Plan) {
        plan.event(self.cron_job.normal_event(COMPONENT, reason, message));
    }

    /// Returns the unfinished Jobs. Manually created ones are exempt from the concurrency policy.
    fn active(&self) -> impl Iterator<Item = &Typed<Job>> {
        self.owned.iter().filter(|job| {
            finished_condition(job).is_none()
                && annotation(&job.metadata, INSTANTIATE_ANNOTATION).is_none()
        })
    }

    /// Updates the active Jobs and the last success, and reports the Jobs that are no longer active.
    fn observe_jobs(&self, status: &mut CronJobStatus, plan: &mut Plan) {
        let by_uid: HashMap<&str, &Job> =
            self.owned.iter().map(|job| (&*job.object().uid, &**job)).collect();
        for reference in status.active.iter().flatten() {
            let name = reference.name.as_deref().unwrap_or_default();
            let Some(job) = reference.uid.as_deref().and_then(|uid| by_uid.get(uid)) else {
                self.record("MissingJob", format!("Active job went missing: {name}"), plan);
                continue;
            };
            if let Some(condition) = finished_condition(job) {
                let message = format!("Saw completed job: {name}, condition: {}", condition.type_);
                self.record("SawCompletedJob", message, plan);
            }
        }
        // A Job that was replaced is not listed again while it terminates.
        let listed: HashSet<_> = status.active.iter().flatten().map(|job| &job.uid).collect();
        let active = self
            .active()
            .filter(|job| !job.object().is_terminating || listed.contains(&job.metadata.uid));
        let references = active.map(|job| ObjectReference {
            api_version: Some("batch/v1".to_owned()),
            kind: Some("Job".to_owned()),
            namespace: job.metadata.namespace.clone(),
            name: job.metadata.name.clone(),
            uid: job.metadata.uid.clone(),
            ..ObjectReference::default()
        });
        status.active = omit_empty(references.collect());
        let succeeded = self.owned.iter().filter(|job| has_finished_as(job, COMPLETE));
        let times = succeeded.filter_map(|job| job.status.as_ref()?.completion_time.clone());
        status.last_successful_time = times.chain(status.last_successful_time.take()).max();
    }

    /// Starts the most recent run that is due, and requeues for the next one.
    fn schedule(&self, status: &mut CronJobStatus, plan: &mut Plan) {
        let (spec, now) = (&self.cron_job.spec, self.now.seconds);
        let Some(schedule) = Schedule::parse(&spec.schedule).filter(|_| spec.suspend != Some(true))
        else {
            return;
        };
        let Some(zone) = spec.time_zone.as_deref().map_or(Some(TimeZone::UTC), cron::time_zone)
        else {
            let name = spec.time_zone.as_deref().unwrap_or_default();
            let message = format!("invalid timeZone: {name:?}: unknown time zone");
            return plan.event(self.cron_job.warning_event(COMPONENT, "UnknownTimeZone", message));
        };
        let last = status.last_schedule_time.as_ref();
        let since = last.or(self.cron_job.metadata.creation_timestamp.as_ref());
        let since = since.map_or(now, unix_seconds);
        let due = schedule.latest(since, now, &zone);
        if let Some(due) = due.and_then(|due| Timestamp::from_second(due).ok())
            && self.start_job(due, &zone, status, plan)
        {
            status.last_schedule_time = Some(Time(due));
        }
        // An interval counts from the last run, not from now.
        let from = if let Schedule::Every(_) = schedule { due.unwrap_or(since) } else { now };
        if let Some(next) = schedule.next_after(from, &zone) {
            plan.requeue_after(self.now.until(next));
        }
    }

    /// Creates the Job scheduled at `due`. Returns `true` once it exists.
    fn start_job(
        &self,
        due: Timestamp,
        zone: &TimeZone,
        status: &mut CronJobStatus,
        plan: &mut Plan,
    ) -> bool {
        let (key, spec) = (&self.cron_job.object().key, &self.cron_job.spec);
        // The name is derived from the scheduled time, which prevents duplicates.
        let name = format!("{}-{}", key.name, due.as_second() / 60);
        if self.snapshot.get(jobs(), &Key::new(&key.namespace, &name)).is_some() {
            self.record("SuccessfulCreate", format!("Created job {name}"), plan);
            return true;
        }
        let delay_s = self.now.seconds - due.as_second();
        if spec.starting_deadline_seconds.is_some_and(|limit_s| delay_s > limit_s) {
            let due = time::format(due.as_second());
            let message = format!("Missed scheduled time to start a job: {due}");
            plan.event(self.cron_job.warning_event(COMPONENT, "MissSchedule", message));
            return false;
        }
        match spec.concurrency_policy.as_deref() {
            // The run starts when the active Jobs finish.
            Some("Forbid") if self.active().next().is_some() => {
                let message = "Not starting job because prior execution is running and concurrency policy is Forbid";
                self.record("JobAlreadyActive", message.to_owned(), plan);
                return false;
            }
            Some("Replace") => {
                // The Jobs leave the stored status first, or they would be reported as missing.
                status.active = None;
                let stored = self.cron_job.status.as_ref().and_then(|it| it.active.as_ref());
                if stored.is_some_and(|active| !active.is_empty()) {
                    return false;
                }
                for job in self.active().filter(|job| !job.object().is_terminating) {
                    self.delete_job(job, plan);
                }
            }
            _ => {}
        }
        let template = spec.job_template.metadata.clone().unwrap_or_default();
        let mut metadata = ObjectMeta {
            name: Some(name),
            labels: template.labels,
            annotations: template.annotations,
            owner_references: Some(vec![self.cron_job.owner_reference()]),
            ..ObjectMeta::default()
        };
        let offset = zone.to_offset(due);
        let scheduled = if offset.is_zero() {
            due.to_string()
        } else {
            due.display_with_offset(offset).to_string()
        };
        set_annotation(&mut metadata, SCHEDULED_ANNOTATION, scheduled);
        let job = Job { metadata, spec: spec.job_template.spec.clone(), status: None };
        plan.push(Write::create(&key.namespace, &job));
        // The create may still be rejected.
        false
    }

    fn delete_job(&self, job: &Typed<Job>, plan: &mut Plan) {
        if !plan.is_full() {
            plan.push(Write::delete(job.object()));
            self.record("SuccessfulDelete", format!("Deleted job {}", job.object().key.name), plan);
        }
    }

    fn prune_history(&self, plan: &mut Plan) {
        let spec = &self.cron_job.spec;
        for (type_, limit) in [
            (COMPLETE, spec.successful_jobs_history_limit.unwrap_or(3)),
            (FAILED, spec.failed_jobs_history_limit.unwrap_or(1)),
        ] {
            let finished = self.owned.iter().filter(|job| has_finished_as(job, type_));
            let mut history: Vec<_> = finished.filter(|job| !job.object().is_terminating).collect();
            history.sort_by_key(|job| {
                job.status.as_ref().and_then(|status| status.start_time.clone())
            });
            history.truncate(history.len().saturating_sub(to_usize(limit)));
            history.into_iter().for_each(|job| self.delete_job(job, plan));
        }
    }
}
