//! Table rows for workloads.

use serde_json::Value;

use super::{age, containers, count, format_elapsed, format_labels, name, or_none, selector};
use crate::{
    meta::{is_condition_true, is_terminating, items, text},
    time,
};

fn wide_cells(object: &Value) -> [Value; 3] {
    let [names, images] = containers(&object["spec"]["template"]["spec"]);
    let spec_selector = &object["spec"]["selector"];
    let is_label_map = spec_selector.get("matchLabels").is_none()
        && spec_selector.get("matchExpressions").is_none();
    [
        names,
        images,
        if is_label_map { format_labels(spec_selector) } else { selector(spec_selector) },
    ]
}

pub(crate) fn deployment(object: &Value, now: i64) -> Vec<Value> {
    let ready =
        format!("{}/{}", count(object, "status.readyReplicas"), count(object, "spec.replicas"));
    let mut cells = vec![
        name(object),
        ready.into(),
        count(object, "status.updatedReplicas").into(),
        count(object, "status.availableReplicas").into(),
        age(object, now),
    ];
    cells.extend(wide_cells(object));
    cells
}

pub(crate) fn replicas(object: &Value, now: i64) -> Vec<Value> {
    let mut cells = vec![
        name(object),
        count(object, "spec.replicas").into(),
        count(object, "status.replicas").into(),
        count(object, "status.readyReplicas").into(),
        age(object, now),
    ];
    cells.extend(wide_cells(object));
    cells
}

pub(crate) fn daemon_set(object: &Value, now: i64) -> Vec<Value> {
    let mut cells = vec![name(object)];
    for field in [
        "desiredNumberScheduled",
        "currentNumberScheduled",
        "numberReady",
        "updatedNumberScheduled",
        "numberAvailable",
    ] {
        cells.push(count(&object["status"], field).into());
    }
    cells.push(format_labels(&object["spec"]["template"]["spec"]["nodeSelector"]));
    cells.push(age(object, now));
    cells.extend(wide_cells(object));
    cells
}

pub(crate) fn stateful_set(object: &Value, now: i64) -> Vec<Value> {
    let ready =
        format!("{}/{}", count(object, "status.readyReplicas"), count(object, "spec.replicas"));
    let [names, images] = containers(&object["spec"]["template"]["spec"]);
    vec![name(object), ready.into(), age(object, now), names, images]
}

pub(crate) fn job(object: &Value, now: i64) -> Vec<Value> {
    let state = if is_condition_true(object, "Complete") {
        "Complete"
    } else if is_condition_true(object, "Failed") {
        "Failed"
    } else if is_terminating(object) {
        "Terminating"
    } else if is_condition_true(object, "Suspended") {
        "Suspended"
    } else {
        "Running"
    };
    let (succeeded, parallelism) =
        (count(object, "status.succeeded"), count(object, "spec.parallelism"));
    let completions = match object["spec"]["completions"].as_i64() {
        Some(desired) => format!("{succeeded}/{desired}"),
        None if parallelism > 1 => format!("{succeeded}/1 of {parallelism}"),
        None => format!("{succeeded}/1"),
    };
    let started = time::parse(text(object, "status.startTime"));
    let finished = time::parse(text(object, "status.completionTime")).unwrap_or(now);
    let duration = started.map(|started| time::age(finished - started)).unwrap_or_default();
    let mut cells =
        vec![name(object), state.into(), completions.into(), duration.into(), age(object, now)];
    cells.extend(wide_cells(object));
    cells
}

pub(crate) fn cron_job(object: &Value, now: i64) -> Vec<Value> {
    let last = text(object, "status.lastScheduleTime");
    let last = if last.is_empty() { String::new() } else { format_elapsed(last, now) };
    let suspended = if object["spec"]["suspend"] == true { "True" } else { "False" };
    let [names, images] = containers(&object["spec"]["jobTemplate"]["spec"]["template"]["spec"]);
    vec![
        name(object),
        text(object, "spec.schedule").into(),
        or_none(text(object, "spec.timeZone")),
        suspended.into(),
        items(object, "status.active").count().into(),
        or_none(&last),
        age(object, now),
        names,
        images,
        or_none(""),
    ]
}
