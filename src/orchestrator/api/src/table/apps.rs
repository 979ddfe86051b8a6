//! Workloads.

use serde_json::Value;

use super::{age, containers, count, name, or_none, pairs, selector, since};
use crate::{
    meta::{is_terminating, is_true, items, text},
    time,
};

fn wide(object: &Value) -> [Value; 3] {
    let [names, images] = containers(&object["spec"]["template"]["spec"]);
    let chosen = &object["spec"]["selector"];
    let is_plain = chosen.get("matchLabels").is_none() && chosen.get("matchExpressions").is_none();
    [names, images, if is_plain { pairs(chosen) } else { selector(chosen) }]
}

pub(super) fn deployment(object: &Value, now: i64) -> Vec<Value> {
    let ready =
        format!("{}/{}", count(object, "status.readyReplicas"), count(object, "spec.replicas"));
    let mut cells = vec![
        name(object),
        ready.into(),
        count(object, "status.updatedReplicas").into(),
        count(object, "status.availableReplicas").into(),
        age(object, now),
    ];
    cells.extend(wide(object));
    cells
}

pub(super) fn replicas(object: &Value, now: i64) -> Vec<Value> {
    let mut cells = vec![
        name(object),
        count(object, "spec.replicas").into(),
        count(object, "status.replicas").into(),
        count(object, "status.readyReplicas").into(),
        age(object, now),
    ];
    cells.extend(wide(object));
    cells
}

pub(super) fn daemon_set(object: &Value, now: i64) -> Vec<Value> {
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
    cells.push(pairs(&object["spec"]["template"]["spec"]["nodeSelector"]));
    cells.push(age(object, now));
    cells.extend(wide(object));
    cells
}

pub(super) fn stateful_set(object: &Value, now: i64) -> Vec<Value> {
    let ready =
        format!("{}/{}", count(object, "status.readyReplicas"), count(object, "spec.replicas"));
    let [names, images] = containers(&object["spec"]["template"]["spec"]);
    vec![name(object), ready.into(), age(object, now), names, images]
}

pub(super) fn job(object: &Value, now: i64) -> Vec<Value> {
    let state = if is_true(object, "Complete") {
        "Complete"
    } else if is_true(object, "Failed") {
        "Failed"
    } else if is_terminating(object) {
        "Terminating"
    } else if is_true(object, "Suspended") {
        "Suspended"
    } else {
        "Running"
    };
    let (done, parallel) = (count(object, "status.succeeded"), count(object, "spec.parallelism"));
    let completions = match object["spec"]["completions"].as_i64() {
        Some(wanted) => format!("{done}/{wanted}"),
        None if parallel > 1 => format!("{done}/1 of {parallel}"),
        None => format!("{done}/1"),
    };
    let started = time::parse(text(object, "status.startTime"));
    let ended = time::parse(text(object, "status.completionTime")).unwrap_or(now);
    let duration = started.map(|started| time::age(ended - started)).unwrap_or_default();
    let mut cells =
        vec![name(object), state.into(), completions.into(), duration.into(), age(object, now)];
    cells.extend(wide(object));
    cells
}

pub(super) fn cron_job(object: &Value, now: i64) -> Vec<Value> {
    let last = text(object, "status.lastScheduleTime");
    let last = if last.is_empty() { String::new() } else { since(last, now) };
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
