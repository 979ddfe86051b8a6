//! The CronJob controller, which creates Jobs on a schedule.

use std::{sync::Arc, time::Duration};

use serde_json::{Value, json};
use tripod_kube_api::{
    cron::Schedule,
    meta::{child_object_mut, is_condition_true, items, text},
    status::Status,
    time,
};

use super::workload::{controller_ref, report_failed_create};
use crate::{
    cache::{Change, snapshot::Snapshot},
    object::{Key, Object},
    registry::Event,
    resources::{cron_jobs, jobs},
    runtime::controller::{Controller, Now, Plan, Write, key_if_kind, owner_keys},
};

const COMPONENT: &str = "cronjob-controller";
/// Annotation set by `kubectl create job --from=cronjob/…`.
const INSTANTIATE_ANNOTATION: &str = "cronjob.kubernetes.io/instantiate";

#[derive(Debug)]
pub(super) struct CronJobController;

impl Controller for CronJobController {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn keys_to_reconcile(&self, change: &Change, _snapshot: &Snapshot) -> Vec<Key> {
        let mut keys = owner_keys(change, cron_jobs());
        keys.extend(key_if_kind(change, cron_jobs()));
        keys
    }

    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, now: Now) -> Plan {
        let Some(object) =
            snapshot.get(cron_jobs(), key).filter(|cron_job| !cron_job.is_terminating)
        else {
            return Plan::default();
        };
        let value = object.value();
        let mut plan = Plan::default();
        let owned: Vec<(&Arc<Object>, Value)> =
            snapshot.controlled_by(jobs(), &object.uid).map(|job| (job, job.value())).collect();
        let (finished, active): (Vec<_>, Vec<_>) = owned.into_iter().partition(|(_, job)| {
            is_condition_true(job, "Complete") || is_condition_true(job, "Failed")
        });
        // Manually created Jobs are exempt from the concurrency policy.
        let is_scheduled = |(_, job): &(_, Value)| {
            job["metadata"]["annotations"][INSTANTIATE_ANNOTATION].is_null()
        };
        let active: Vec<_> = active.into_iter().filter(is_scheduled).collect();
        prune_history(&value, &finished, &mut plan);
        for (job, state) in &finished {
            if items(&value, "status.active").any(|reference| text(reference, "uid") == &*job.uid) {
                let outcome =
                    if is_condition_true(state, "Complete") { "Complete" } else { "Failed" };
                let text = format!("Saw completed job: {}, condition: {outcome}", job.key.name);
                plan.events.push(Event::normal(&value, COMPONENT, "SawCompletedJob", text));
            }
        }
        let mut next = value.clone();
        let job_ref = |job: &Arc<Object>| json!({ "apiVersion": "batch/v1", "kind": "Job", "namespace": *key.namespace, "name": *job.key.name, "uid": *job.uid });
        let active_refs: Vec<Value> = active.iter().map(|(job, _)| job_ref(job)).collect();
        let status = child_object_mut(&mut next, "status");
        status.remove("active");
        if !active_refs.is_empty() {
            status.insert("active".to_owned(), active_refs.into());
        }
        let succeeded = finished.iter().filter(|(_, job)| is_condition_true(job, "Complete"));
        let last_success =
            succeeded.map(|(_, job)| text(job, "status.completionTime")).max().unwrap_or_default();
        if last_success > text(&value, "status.lastSuccessfulTime") {
            status.insert("lastSuccessfulTime".to_owned(), last_success.into());
        }
        if value["spec"]["suspend"] != true
            && let Some(schedule) = Schedule::parse(text(&value, "spec.schedule"))
        {
            let last = time::parse(text(&value, "status.lastScheduleTime"));
            let since = last
                .or(time::parse(text(&value, "metadata.creationTimestamp")))
                .unwrap_or(now.seconds);
            // Only the most recent missed schedule is run.
            if let Some(due) = schedule.latest(since, now.seconds)
                && start_job(object, &value, &active, due, snapshot, now, &mut plan)
            {
                child_object_mut(&mut next, "status")
                    .insert("lastScheduleTime".to_owned(), time::format(due).into());
            }
            if let Some(next_run) = schedule.next_after(now.seconds) {
                plan.requeue_after(Duration::from_secs(
                    u64::try_from(next_run - now.seconds).unwrap_or(1),
                ));
            }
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
        report_failed_create(cron_jobs(), key, snapshot, COMPONENT, error)
    }
}

/// Creates the Job scheduled at `due`. Returns `true` once that run exists or has been skipped.
fn start_job(
    object: &Arc<Object>,
    value: &Value,
    active: &[(&Arc<Object>, Value)],
    due: i64,
    snapshot: &Snapshot,
    now: Now,
    plan: &mut Plan,
) -> bool {
    // The name is derived from the scheduled time, which prevents duplicates.
    let name = format!("{}-{}", object.key.name, due / 60);
    if snapshot.get(jobs(), &Key::new(&object.key.namespace, &name)).is_some() {
        let text = format!("Created job {name}");
        plan.events.push(Event::normal(value, COMPONENT, "SuccessfulCreate", text));
        return true;
    }
    let is_late = value["spec"]["startingDeadlineSeconds"]
        .as_i64()
        .is_some_and(|limit| now.seconds - due > limit);
    match text(value, "spec.concurrencyPolicy") {
        _ if is_late => {
            let text = format!("Missed scheduled time to start a job: {}", time::format(due));
            plan.events.push(Event::warning(value, COMPONENT, "MissSchedule", text));
            return true;
        }
        // Retry when the active Jobs finish.
        "Forbid" if !active.is_empty() => return false,
        "Replace" => plan.writes.extend(active.iter().map(|(job, _)| Write::delete(job))),
        _ => {}
    }
    let template = &value["spec"]["jobTemplate"];
    let mut job = json!({
        "metadata": { "name": name, "ownerReferences": [controller_ref(object)] }, "spec": template["spec"],
    });
    for field in ["labels", "annotations"] {
        if !template["metadata"][field].is_null() {
            job["metadata"][field] = template["metadata"][field].clone();
        }
    }
    plan.writes.push(Write::Create {
        resource: jobs().clone(),
        namespace: object.key.namespace.to_string(),
        object: job,
    });
    // The create may still be rejected.
    false
}

fn prune_history(value: &Value, finished: &[(&Arc<Object>, Value)], plan: &mut Plan) {
    for (condition_type, field, default) in
        [("Complete", "successfulJobsHistoryLimit", 3), ("Failed", "failedJobsHistoryLimit", 1)]
    {
        let limit = usize::try_from(value["spec"][field].as_i64().unwrap_or(default)).unwrap_or(0);
        let mut history: Vec<&Arc<Object>> = finished
            .iter()
            .filter(|(job, value)| is_condition_true(value, condition_type) && !job.is_terminating)
            .map(|(job, _)| *job)
            .collect();
        history.sort_by_cached_key(|job| {
            (text(&job.value(), "status.startTime").to_owned(), job.key.clone())
        });
        let surplus = history.len().saturating_sub(limit);
        plan.writes.extend(history.into_iter().take(surplus).map(|job| Write::delete(job)));
    }
}
