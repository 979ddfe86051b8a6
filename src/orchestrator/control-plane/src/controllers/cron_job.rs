//! CronJobs: a Job whenever one is due.

use std::{sync::Arc, time::Duration};

use serde_json::{Value, json};
use tripod_kube_api::{
    cron::Schedule,
    meta::{inner, is_true, items, text},
    status::Status,
    time,
};

use super::workload::{owner_of, tell_refusal};
use crate::{
    cache::{Change, snapshot::World},
    object::{Key, Object},
    registry::Happening,
    resources::{cron_jobs, jobs},
    runtime::controller::{Controller, Now, Plan, Write, own, owners},
};

const BY: &str = "cronjob-controller";
/// `kubectl create job --from=cronjob/…` marks what it makes.
const BY_HAND: &str = "cronjob.kubernetes.io/instantiate";

/// See the module.
#[derive(Debug)]
pub(super) struct CronJobs;

impl Controller for CronJobs {
    fn name(&self) -> &'static str {
        BY
    }

    fn touched(&self, change: &Change, _world: &World) -> Vec<Key> {
        let mut keys = owners(change, cron_jobs());
        keys.extend(own(change, cron_jobs()));
        keys
    }

    fn reconcile(&self, key: &Key, world: &World, now: Now) -> Plan {
        let Some(object) = world.get(cron_jobs(), key).filter(|one| !one.is_terminating) else {
            return Plan::default();
        };
        let value = object.value();
        let mut plan = Plan::default();
        let made: Vec<(&Arc<Object>, Value)> =
            world.controlled_by(jobs(), &object.uid).map(|job| (job, job.value())).collect();
        let (ended, active): (Vec<_>, Vec<_>) = made
            .into_iter()
            .partition(|(_, job)| is_true(job, "Complete") || is_true(job, "Failed"));
        // What somebody began by hand goes on beside the others.
        let is_own = |(_, job): &(_, Value)| job["metadata"]["annotations"][BY_HAND].is_null();
        let active: Vec<_> = active.into_iter().filter(is_own).collect();
        forget(&value, &ended, &mut plan);
        for (job, state) in &ended {
            if items(&value, "status.active").any(|one| text(one, "uid") == &*job.uid) {
                let how = if is_true(state, "Complete") { "Complete" } else { "Failed" };
                let text = format!("Saw completed job: {}, condition: {how}", job.key.name);
                plan.happenings.push(Happening::normal(&value, BY, "SawCompletedJob", text));
            }
        }
        let mut next = value.clone();
        let refers = |job: &Arc<Object>| json!({ "apiVersion": "batch/v1", "kind": "Job", "namespace": *key.namespace, "name": *job.key.name, "uid": *job.uid });
        let refers: Vec<Value> = active.iter().map(|(job, _)| refers(job)).collect();
        let status = inner(&mut next, "status");
        status.remove("active");
        if !refers.is_empty() {
            status.insert("active".to_owned(), refers.into());
        }
        let done = ended.iter().filter(|(_, job)| is_true(job, "Complete"));
        let done =
            done.map(|(_, job)| text(job, "status.completionTime")).max().unwrap_or_default();
        if done > text(&value, "status.lastSuccessfulTime") {
            status.insert("lastSuccessfulTime".to_owned(), done.into());
        }
        if value["spec"]["suspend"] != true
            && let Some(schedule) = Schedule::parse(text(&value, "spec.schedule"))
        {
            let last = time::parse(text(&value, "status.lastScheduleTime"));
            let since = last
                .or(time::parse(text(&value, "metadata.creationTimestamp")))
                .unwrap_or(now.seconds);
            // Of those that were missed the latest counts.
            if let Some(due) = schedule.latest(since, now.seconds)
                && begins(object, &value, &active, due, world, now, &mut plan)
            {
                inner(&mut next, "status")
                    .insert("lastScheduleTime".to_owned(), time::format(due).into());
            }
            if let Some(at) = schedule.after(now.seconds) {
                plan.look_again(Duration::from_secs(u64::try_from(at - now.seconds).unwrap_or(1)));
            }
        }
        if next["status"] != value["status"] {
            plan.writes.push(Write::status(object, next));
        }
        plan
    }

    fn refused(&self, key: &Key, world: &World, _now: Now, why: &Status) -> Plan {
        tell_refusal(cron_jobs(), key, world, BY, why)
    }
}

/// Makes the Job of a time; whether that time is done with.
fn begins(
    object: &Arc<Object>,
    value: &Value,
    active: &[(&Arc<Object>, Value)],
    due: i64,
    world: &World,
    now: Now,
    plan: &mut Plan,
) -> bool {
    // The same time has the same name: it is never made twice.
    let name = format!("{}-{}", object.key.name, due / 60);
    if world.get(jobs(), &Key::new(&object.key.namespace, &name)).is_some() {
        let text = format!("Created job {name}");
        plan.happenings.push(Happening::normal(value, BY, "SuccessfulCreate", text));
        return true;
    }
    let is_late = value["spec"]["startingDeadlineSeconds"]
        .as_i64()
        .is_some_and(|limit| now.seconds - due > limit);
    match text(value, "spec.concurrencyPolicy") {
        _ if is_late => {
            let text = format!("Missed scheduled time to start a job: {}", time::format(due));
            plan.happenings.push(Happening::warning(value, BY, "MissSchedule", text));
            return true;
        }
        // Its turn comes when they are over.
        "Forbid" if !active.is_empty() => return false,
        "Replace" => plan.writes.extend(active.iter().map(|(job, _)| Write::delete(job))),
        _ => {}
    }
    let template = &value["spec"]["jobTemplate"];
    let mut job = json!({
        "metadata": { "name": name, "ownerReferences": [owner_of(object)] }, "spec": template["spec"],
    });
    for field in ["labels", "annotations"] {
        if !template["metadata"][field].is_null() {
            job["metadata"][field] = template["metadata"][field].clone();
        }
    }
    plan.writes.push(Write::Create {
        resource: jobs(),
        namespace: object.key.namespace.to_string(),
        object: job,
    });
    // It may be refused.
    false
}

fn forget(value: &Value, ended: &[(&Arc<Object>, Value)], plan: &mut Plan) {
    for (of_type, field, default) in
        [("Complete", "successfulJobsHistoryLimit", 3), ("Failed", "failedJobsHistoryLimit", 1)]
    {
        let kept = usize::try_from(value["spec"][field].as_i64().unwrap_or(default)).unwrap_or(0);
        let mut all: Vec<&Arc<Object>> = ended
            .iter()
            .filter(|(job, value)| is_true(value, of_type) && !job.is_terminating)
            .map(|(job, _)| *job)
            .collect();
        all.sort_by_cached_key(|job| {
            (text(&job.value(), "status.startTime").to_owned(), job.key.clone())
        });
        let surplus = all.len().saturating_sub(kept);
        plan.writes.extend(all.into_iter().take(surplus).map(|job| Write::delete(job)));
    }
}
