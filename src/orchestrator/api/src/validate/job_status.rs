//! Validation of a Job's status, which an external controller may write (`spec.managedBy`).

use serde_json::Value;

use super::{
    batch::{index_ranges, is_indexed},
    field::{Field, Seen},
};
use crate::meta::is_condition_true;

pub(super) fn job_status(old: &Value, new: &Field) {
    let (spec, status) = (new.get("spec"), new.get("status"));
    status.all_non_negative(&["active", "succeeded", "failed", "ready", "terminating"]);
    let mut uids = Seen::new();
    let uncounted = status.get("uncountedTerminatedPods");
    for uid in uncounted.list("succeeded").chain(uncounted.list("failed")) {
        if uid.require() {
            uid.unique(&mut uids);
        }
    }
    if status.number("ready") > Some(status.get("active").int()) {
        status.get("ready").invalid("cannot set more ready pods than active");
    }
    conditions(new);
    // Shrinking an Indexed Job leaves indexes that are out of range until they are next written.
    if !status.changed(&old["status"], &["completedIndexes", "failedIndexes"]).is_empty() {
        indexes(&spec, &status);
    }
    transition(old, new);
}

fn conditions(job: &Field) {
    let status = job.get("status");
    let [complete, failed, failing, succeeding] =
        ["Complete", "Failed", "FailureTarget", "SuccessCriteriaMet"]
            .map(|name| is_condition_true(job.value, name));
    let is_finished = complete || failed;
    let (start, end) = (status.text("startTime"), status.text("completionTime"));
    let never_ran = job.is_true("spec.suspend") && job.number("spec.completions") == Some(0);
    let uncounted = status.count("uncountedTerminatedPods.succeeded")
        + status.count("uncountedTerminatedPods.failed");
    for (is_broken, field, detail) in [
        (
            (complete || succeeding) && (failed || failing),
            "conditions",
            "cannot set both success and failure conditions",
        ),
        (
            failed && !failing,
            "conditions",
            "cannot set Failed=True condition without the FailureTarget=true condition",
        ),
        (
            complete && !succeeding,
            "conditions",
            "cannot set Complete=True condition without the SuccessCriteriaMet=true condition",
        ),
        (
            complete == end.is_empty(),
            "completionTime",
            "must be set if and only if the job has the Complete=True condition",
        ),
        // Normalized timestamps sort by time.
        (!end.is_empty() && end < start, "completionTime", "must be equal to or after `startTime`"),
        (
            is_finished && start.is_empty() && !never_ran,
            "startTime",
            "startTime is required for finished job",
        ),
        (
            is_finished && status.get("active").int() > 0,
            "active",
            "active>0 is invalid for finished job",
        ),
        (
            is_finished && status.get("terminating").int() > 0,
            "terminating",
            "terminating>0 is invalid for finished job",
        ),
        (is_finished && uncounted > 0, "uncountedTerminatedPods", "must be empty for finished job"),
    ] {
        if is_broken {
            status.get(field).invalid(detail);
        }
    }
}

fn indexes(spec: &Field, status: &Field) {
    let (completed, failed) = (status.get("completedIndexes"), status.get("failedIndexes"));
    if !completed.is_empty() && !is_indexed(spec) {
        completed.invalid("cannot set non-empty completedIndexes when non-indexed completion mode");
    }
    if failed.is_set() && !spec.has("backoffLimitPerIndex") {
        failed.invalid("cannot set non-null failedIndexes when backoffLimitPerIndex is null");
    }
    let Some(completions) = spec.number("completions") else { return };
    let lists = [&completed, &failed].map(|list| index_ranges(list, completions));
    let mut ranges: Vec<_> = lists.into_iter().flatten().flatten().collect();
    ranges.sort_by_key(|range| *range.start());
    if ranges.windows(2).any(|pair| pair[1].start() <= pair[0].end()) {
        failed.invalid("failedIndexes and completedIndexes are overlapping");
    }
}

fn transition(old: &Value, new: &Field) {
    let (spec, status, before) = (new.get("spec"), new.get("status"), new.with(&old["status"]));
    for name in ["Complete", "Failed", "FailureTarget", "SuccessCriteriaMet"] {
        if is_condition_true(old, name) && !is_condition_true(new.value, name) {
            status
                .get("conditions")
                .invalid(&format!("cannot disable the terminal {name}=True condition"));
        }
    }
    let is_elastic = is_indexed(&spec) && spec.number("completions") == spec.number("parallelism");
    for name in ["failed", "succeeded"] {
        if status.get(name).int() < before.get(name).int() && !(is_elastic && name == "succeeded") {
            status.get(name).invalid(&format!("cannot decrease the {name} counter"));
        }
    }
    if before.has("completionTime") {
        status.immutable(before.value, &["completionTime"]);
    }
    // Resuming a Job restarts its clock.
    let is_resumed =
        is_condition_true(old, "Suspended") && !is_condition_true(new.value, "Suspended");
    if before.has("startTime") && !spec.is_true("suspend") && !is_resumed {
        status.immutable(before.value, &["startTime"]);
    }
}
