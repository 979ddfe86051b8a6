//! Jobs: pods that come to an end, as often as wanted.

mod index_set;
mod policies;
mod tally;

use std::{collections::BTreeSet, ops::Range, sync::Arc, time::Duration};

use serde_json::{Value, json};
use tripod_kube_api::{
    meta,
    meta::{inner, is_true, set_condition, text},
    selector::Selector,
    status::Status,
    time,
};

use self::{
    index_set::IndexSet,
    policies::{Failures, Verdict, enough, verdict},
    tally::{DISMISSED, TRACKING, Tally, dismiss, is_tracked, release, track},
};
use super::{
    create_budget::{CREATES_MAX, CreateBudget},
    workload::{claimed, dispensable, is_active, pod_of, tell_refusal},
};
use crate::{
    cache::{Change, snapshot::World},
    object::{Key, Object, Phase},
    registry::Happening,
    resources::{jobs, pods},
    runtime::controller::{Controller, Now, Plan, Write, own, owners},
};

const BY: &str = "job-controller";
const INDEX: &str = "batch.kubernetes.io/job-completion-index";
/// First pause after a pod that failed; it doubles.
const PAUSE_S: i64 = 10;
const PAUSE_MAX_S: i64 = 600;
/// What begins the key of a pod whose Job is gone.
const STRAY: &str = "/";
/// The condition of a Job that is to fail, until its pods are gone.
const TARGET: &str = "FailureTarget";
/// Why Jobs fail.
const FAILURES: [&str; 5] = [
    "BackoffLimitExceeded",
    "DeadlineExceeded",
    "PodFailurePolicy",
    "FailedIndexes",
    "MaxFailedIndexesExceeded",
];

/// See the module.
#[derive(Debug)]
pub(super) struct Jobs;

impl Controller for Jobs {
    fn name(&self) -> &'static str {
        BY
    }

    fn touched(&self, change: &Change, world: &World) -> Vec<Key> {
        let mut keys = owners(change, jobs());
        keys.extend(own(change, jobs()));
        let stray =
            |pod: &Object| Key::new(&pod.key.namespace, &format!("{STRAY}{}", pod.key.name));
        if own(change, pods()).is_some() && is_stray(change.object(), world) {
            keys.push(stray(change.object()));
        }
        if own(change, jobs()).is_some() && change.now.is_none() {
            keys.extend(world.owned_by(&change.object().uid).map(|pod| stray(pod)));
        }
        keys
    }

    fn reconcile(&self, key: &Key, world: &World, now: Now) -> Plan {
        if let Some(name) = key.name.strip_prefix(STRAY) {
            let pod = world.get(pods(), &Key::new(&key.namespace, name));
            let pod = pod.filter(|pod| is_stray(pod, world));
            return pod.map(|pod| release(pod)).into_iter().collect::<Vec<_>>().into();
        }
        let Some(object) = world.get(jobs(), key) else { return Plan::default() };
        let value = object.value();
        let Some(selector) =
            Selector::of_object(&value["spec"]["selector"]).filter(|one| !one.is_empty())
        else {
            return Plan::default();
        };
        let (all, writes) = claimed(pods(), object, &selector, world);
        let mut plan = Plan::from(writes);
        let (dismissed, all): (Vec<_>, Vec<_>) =
            all.into_iter().partition(|pod| pod.label(DISMISSED).is_some());
        let dismissed = dismissed.into_iter().filter(|pod| !pod.is_terminating);
        plan.writes.extend(dismissed.map(|pod| Write::delete(pod)));
        if is_true(&value, "Complete") || is_true(&value, "Failed") {
            plan.writes.extend(all.iter().filter(|pod| is_tracked(pod)).map(|pod| release(pod)));
            expire(object, &value, now, &mut plan);
            return plan;
        }
        plan.writes.extend(track(&value, &all));
        let tally = Tally::of(&value, &all);
        let indexes = completed(&value, &all);
        // An index counts once, however many of its pods succeeded.
        let is_indexed = text(&value, "spec.completionMode") == "Indexed";
        let done = if is_indexed { indexes.len() } else { tally.done };
        let mut failures = Failures::of(&value, all.iter().map(|pod| &***pod));
        failures.given_up = failures.given_up.difference(&indexes);
        let so_far = Progress { done, failed: tally.failed, indexes, failures };
        let is_needed = |pod: &&Arc<Object>| !is_indexed || !so_far.has(pod);
        let (active, needless): (Vec<_>, Vec<_>) =
            all.iter().copied().filter(|pod| is_active(pod)).partition(is_needed);
        plan.writes.extend(needless.into_iter().map(|pod| Write::delete(pod)));
        let mut next = value.clone();
        let moment = time::format(now.seconds);
        let is_paused = value["spec"]["suspend"] == true;
        let tell = |reason: &'static str, text: &str| {
            Happening::normal(&value, BY, reason, text.to_owned())
        };
        let was_paused = is_true(&value, "Suspended");
        if !is_paused && was_paused {
            let mut resumed = condition("Suspended", "JobResumed", "Job resumed", &moment);
            resumed["status"] = "False".into();
            set_condition(&mut next, resumed);
            plan.happenings.push(tell("Resumed", "Job resumed"));
        }
        // The time that it may take begins anew with each start.
        if !is_paused && (was_paused || value["status"]["startTime"].is_null()) {
            inner(&mut next, "status").insert("startTime".to_owned(), moment.clone().into());
        }
        let mut running = active.len();
        if let Some((is_success, reason, message)) =
            end_of(&value, &next, &so_far, &all, &active, now, &mut plan)
        {
            plan.writes.extend(active.iter().map(|pod| Write::delete(pod)));
            running = 0;
            let (first, last) =
                if is_success { ("SuccessCriteriaMet", "Complete") } else { (TARGET, "Failed") };
            if !is_true(&value, first) {
                set_condition(&mut next, condition(first, &reason, &message, &moment));
            }
            // It is over when the last pod has gone or ended, and all are counted.
            if tally.is_whole() && all.iter().all(|pod| pod.pod().phase.has_ended()) {
                set_condition(&mut next, condition(last, &reason, &message, &moment));
                if is_success {
                    inner(&mut next, "status").insert("completionTime".to_owned(), moment.into());
                    plan.happenings.push(tell("Completed", "Job completed"));
                } else {
                    let reason = FAILURES.into_iter().find(|one| *one == reason);
                    let reason = reason.unwrap_or("Failed");
                    plan.happenings.push(Happening::warning(&value, BY, reason, message));
                }
            }
        } else if is_paused {
            plan.writes.extend(active.iter().map(|pod| Write::delete(pod)));
            if !was_paused {
                let paused = condition("Suspended", "JobSuspended", "Job suspended", &moment);
                set_condition(&mut next, paused);
                plan.happenings.push(tell("Suspended", "Job suspended"));
            }
        } else if !object.is_terminating {
            start(object, &value, &all, &active, &so_far, now, &mut plan);
        }
        let ready = active.iter().filter(|pod| pod.pod().is_ready).count();
        tally.write(&mut next);
        let status = inner(&mut next, "status");
        if is_indexed && done > 0 {
            status.insert("succeeded".to_owned(), done.into());
        }
        status.remove("active");
        if running > 0 {
            status.insert("active".to_owned(), running.into());
        }
        status.insert("ready".to_owned(), ready.into());
        let leaving = all.iter().filter(|pod| pod.is_terminating && !pod.pod().phase.has_ended());
        status.insert("terminating".to_owned(), leaving.count().into());
        let indexes = so_far.indexes.to_string();
        if !indexes.is_empty() {
            status.insert("completedIndexes".to_owned(), indexes.into());
        }
        if !value["spec"]["backoffLimitPerIndex"].is_null() {
            let given_up = so_far.failures.given_up.to_string();
            status.insert("failedIndexes".to_owned(), given_up.into());
        }
        if next["status"] != value["status"] {
            plan.writes.push(Write::status(object, next));
        }
        plan
    }

    fn refused(&self, key: &Key, world: &World, _now: Now, why: &Status) -> Plan {
        tell_refusal(jobs(), key, world, BY, why)
    }
}

/// What a Job has come to.
struct Progress {
    /// Completions.
    done: usize,
    /// Pods that failed.
    failed: usize,
    /// The indexes that are done, where it has any.
    indexes: IndexSet,
    /// Those that failed.
    failures: Failures,
}

impl Progress {
    /// The index of a pod is done, or given up.
    fn has(&self, pod: &Object) -> bool {
        policies::index_of(pod).is_some_and(|index| self.is_over(index))
    }

    fn is_over(&self, index: usize) -> bool {
        self.indexes.contains(index) || self.failures.given_up.contains(index)
    }
}

/// A pod that is kept for a Job which is not there any more, or which it no longer belongs to.
fn is_stray(pod: &Object, world: &World) -> bool {
    let has_job = || pod.controller().is_some_and(|owner| world.of_uid(&owner.uid).is_some());
    is_tracked(pod) && !has_job()
}

/// Whether a Job has come to its end, and how: success, reason, message. What was once decided stays.
fn end_of(
    value: &Value,
    next: &Value,
    so_far: &Progress,
    all: &[&Arc<Object>],
    active: &[&Arc<Object>],
    now: Now,
    plan: &mut Plan,
) -> Option<(bool, String, String)> {
    for (of_type, is_success) in [("SuccessCriteriaMet", true), (TARGET, false)] {
        if let Some(known) = meta::condition(value, of_type).filter(|one| one["status"] == "True") {
            let field = |name| text(known, name).to_owned();
            return Some((is_success, field("reason"), field("message")));
        }
    }
    let fails = |pod: &&Arc<Object>| match verdict(value, pod) {
        Verdict::FailsJob(why) => Some(why),
        _ => None,
    };
    if let Some(why) = all.iter().find_map(fails) {
        return Some((false, FAILURES[2].to_owned(), why));
    }
    if let Some(why) = enough(value, &so_far.indexes) {
        return Some((true, "SuccessPolicy".to_owned(), why));
    }
    let Progress { done, failed, .. } = *so_far;
    let given_up = so_far.failures.given_up.len();
    let most =
        value["spec"]["maxFailedIndexes"].as_u64().and_then(|most| usize::try_from(most).ok());
    let wanted =
        value["spec"]["completions"].as_i64().map(|count| usize::try_from(count).unwrap_or(0));
    let is_done = match wanted {
        Some(wanted) => done >= wanted,
        None => done > 0 && active.is_empty(),
    };
    let left = value["spec"]["activeDeadlineSeconds"].as_i64().and_then(|seconds| {
        Some(
            time::parse(text(next, "status.startTime"))?
                .saturating_sub(now.seconds)
                .saturating_add(seconds),
        )
    });
    if let Some(left) = left.and_then(|left| u64::try_from(left).ok()).filter(|left| *left > 0) {
        plan.look_again(Duration::from_secs(left));
    }
    let restarts: i64 = active.iter().map(|pod| pod.pod().restarts).sum();
    let lost = i64::try_from(failed).unwrap_or(0) + restarts;
    let (is_success, reason, message) = if is_done {
        (true, "CompletionsReached", "Reached expected number of succeeded pods")
    } else if lost > value["spec"]["backoffLimit"].as_i64().unwrap_or(6) {
        (false, FAILURES[0], "Job has reached the specified backoff limit")
    } else if most.is_some_and(|most| given_up > most) {
        (false, FAILURES[4], "Job has exceeded the specified maximal number of failed indexes")
    } else if given_up > 0 && wanted.is_some_and(|wanted| done + given_up >= wanted) {
        (false, FAILURES[3], "Job has failed indexes")
    } else if left.is_some_and(|left| left <= 0) && value["spec"]["suspend"] != true {
        (false, FAILURES[1], "Job was active longer than specified deadline")
    } else {
        return None;
    };
    Some((is_success, reason.to_owned(), message.to_owned()))
}

/// The indexes that are done: those that were, and those of pods that are now.
fn completed(value: &Value, pods: &[&Arc<Object>]) -> IndexSet {
    let known = spans(value, text(value, "status.completedIndexes"));
    let done = pods.iter().filter(|pod| pod.pod().phase == Phase::Succeeded);
    let done = done.filter_map(|pod| policies::index_of(pod));
    // There may have been more once.
    let wanted = value["spec"]["completions"].as_u64().and_then(|all| usize::try_from(all).ok());
    let is_wanted = |index: &usize| wanted.is_none_or(|wanted| *index < wanted);
    known.chain(done.filter(is_wanted).map(|index| index..index.saturating_add(1))).collect()
}

/// Reads indexes written as `0-2,5`, those that a Job has.
fn spans<'a>(job: &Value, text: &'a str) -> impl Iterator<Item = Range<usize>> + use<'a> {
    let wanted = job["spec"]["completions"].as_u64().and_then(|all| usize::try_from(all).ok());
    let end = wanted.unwrap_or(0);
    let span = move |span: &str| -> Option<Range<usize>> {
        let (first, last) = span.split_once('-').unwrap_or((span, span));
        let last: usize = last.parse().ok()?;
        Some(first.parse().ok()?..last.saturating_add(1).min(end))
    };
    text.split(',').filter_map(span)
}

fn condition(of_type: &str, reason: &str, message: &str, moment: &str) -> Value {
    json!({
        "type": of_type, "status": "True", "reason": reason, "message": message,
        "lastProbeTime": moment, "lastTransitionTime": moment,
    })
}

/// Makes the pods that are missing, after failures not at once, and dismisses those that are too many.
fn start(
    object: &Arc<Object>,
    value: &Value,
    all: &[&Arc<Object>],
    active: &[&Arc<Object>],
    so_far: &Progress,
    now: Now,
    plan: &mut Plan,
) {
    let Progress { done, failed, ref failures, .. } = *so_far;
    let parallel = usize::try_from(value["spec"]["parallelism"].as_i64().unwrap_or(1)).unwrap_or(0);
    let wanted = match value["spec"]["completions"].as_i64() {
        Some(all) => {
            let all = usize::try_from(all).unwrap_or(0);
            all.saturating_sub(done + failures.given_up.len()).min(parallel)
        }
        // The first success is the end: no new ones after it.
        None if done > 0 => active.len(),
        None => parallel,
    };
    let is_indexed = text(value, "spec.completionMode") == "Indexed";
    let missing = wanted.saturating_sub(active.len()).min(CREATES_MAX);
    if missing == 0 {
        let surplus = active.len().saturating_sub(wanted);
        let mut leaving = active.to_vec();
        if is_indexed {
            // The last ones: those before them are needed first.
            leaving.sort_by_key(|pod| std::cmp::Reverse(policies::index_of(pod)));
            leaving.truncate(surplus);
        } else {
            leaving = dispensable(leaving, surplus);
        }
        plan.writes.extend(leaving.into_iter().map(|pod| dismiss(pod)));
        return;
    }
    // Time that is left of the pause after so many failures.
    let pause = |failed: usize, of: &dyn Fn(&Object) -> bool| {
        let ended = all.iter().filter(|pod| pod.pod().phase == Phase::Failed && of(pod));
        // Those that a policy ignores make it wait, too.
        let failed = failed.max(ended.clone().count());
        let ended = ended.map(|pod| pod.seen).max()?;
        let pause = (PAUSE_S << (failed - 1).min(6)).min(PAUSE_MAX_S);
        let pause = Duration::from_secs(u64::try_from(pause).unwrap_or(10));
        let left = pause.saturating_sub(now.own.saturating_sub(ended));
        (!left.is_zero()).then_some(left)
    };
    let has_own_limits = !value["spec"]["backoffLimitPerIndex"].is_null();
    if let Some(left) = pause(failed, &|_| true).filter(|_| !has_own_limits) {
        plan.look_again(left);
        return;
    }
    let counts = |pod: &&&Arc<Object>| pod.pod().phase != Phase::Failed && !pod.is_terminating;
    let taken: BTreeSet<_> =
        all.iter().filter(counts).filter_map(|pod| policies::index_of(pod)).collect();
    let failures_of = |index: usize| failures.counts.get(&index).copied().unwrap_or(0);
    let last =
        value["spec"]["completions"].as_i64().map_or(0, |all| usize::try_from(all).unwrap_or(0));
    let mut free = Vec::new();
    let indexes = IndexSet::from_iter(is_indexed.then_some(0..last));
    let pending = indexes.difference(&so_far.indexes).difference(&failures.given_up);
    for index in pending.iter().filter(|index| !taken.contains(index)) {
        if free.len() == missing {
            break;
        }
        let failed = usize::try_from(failures_of(index)).unwrap_or(usize::MAX);
        let is_of = |pod: &Object| policies::index_of(pod) == Some(index);
        match pause(failed, &is_of).filter(|_| has_own_limits) {
            Some(left) => plan.look_again(left),
            None => free.push(index),
        }
    }
    let mut free = free.into_iter();
    let mut budget = CreateBudget::default();
    for _ in 0..missing {
        if budget.is_exhausted(plan) {
            return;
        }
        let mut pod = pod_of(&value["spec"]["template"], object);
        match pod["metadata"].get_mut("finalizers").and_then(Value::as_array_mut) {
            Some(finalizers) => finalizers.push(TRACKING.into()),
            None => pod["metadata"]["finalizers"] = json!([TRACKING]),
        }
        if is_indexed {
            let Some(index) = free.next() else { return };
            if has_own_limits {
                let before = failures_of(index).to_string();
                inner(&mut pod["metadata"], "annotations")
                    .insert(policies::FAILURES.to_owned(), before.into());
            }
            let index = index.to_string();
            for field in ["labels", "annotations"] {
                inner(&mut pod["metadata"], field).insert(INDEX.to_owned(), index.clone().into());
            }
            let name = format!("{}-{index}", object.key.name);
            pod["metadata"]["generateName"] = format!("{name}-").into();
            // The pods find each other by it, through a headless service.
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
        plan.writes.push(Write::Create { resource: pods(), namespace, object: pod });
    }
}

/// Deletes a Job that was to stay for a while only.
fn expire(object: &Arc<Object>, value: &Value, now: Now, plan: &mut Plan) {
    let Some(life) =
        value["spec"]["ttlSecondsAfterFinished"].as_i64().filter(|_| !object.is_terminating)
    else {
        return;
    };
    let ended = tripod_kube_api::meta::items(value, "status.conditions")
        .filter(|one| ["Complete", "Failed"].contains(&text(one, "type")))
        .find_map(|one| time::parse(text(one, "lastTransitionTime")));
    let left = ended.unwrap_or(now.seconds) + life - now.seconds;
    match u64::try_from(left) {
        Ok(left) if left > 0 => plan.look_again(Duration::from_secs(left)),
        _ => plan.writes.push(Write::delete(object)),
    }
}
