//! Table rows for Events, RBAC bindings and other kinds.

use serde_json::Value;

use super::{NONE, age, count, format_elapsed, name, or_none};
use crate::meta::{items, text, value_at};

pub(crate) fn event(object: &Value, now: i64) -> Vec<Value> {
    let first_non_empty = |paths: &[&str]| {
        let found = paths.iter().map(|path| text(object, path)).find(|value| !value.is_empty());
        found.unwrap_or_default().to_owned()
    };
    let last = first_non_empty(&[
        "series.lastObservedTime",
        "lastTimestamp",
        "eventTime",
        "firstTimestamp",
    ]);
    let first = first_non_empty(&["firstTimestamp", "eventTime"]);
    let occurrences = count(object, "series.count").max(count(object, "count")).max(1);
    // `events.k8s.io` uses different field names.
    let involved =
        if object["involvedObject"].is_object() { "involvedObject" } else { "regarding" };
    let involved = &object[involved];
    let message = first_non_empty(&["message", "note"]);
    let source =
        first_non_empty(&["source.component", "reportingController", "reportingComponent"]);
    let kind = text(involved, "kind").to_lowercase();
    vec![
        format_elapsed(&last, now).into(),
        text(object, "type").into(),
        text(object, "reason").into(),
        format!("{kind}/{}", text(involved, "name")).into(),
        text(involved, "fieldPath").into(),
        source.into(),
        message.trim().into(),
        format_elapsed(&first, now).into(),
        occurrences.into(),
        name(object),
    ]
}

pub(crate) fn quota(object: &Value, now: i64) -> Vec<Value> {
    let (mut requests, mut limits) = (Vec::new(), Vec::new());
    for (resource, hard) in value_at(object, "status.hard").as_object().into_iter().flatten() {
        let used = text(&object["status"]["used"], resource);
        let used = value_at(object, "status.used")[resource].as_str().unwrap_or(used);
        let usage = format!("{resource}: {used}/{}", hard.as_str().unwrap_or_default());
        if resource.starts_with("limits") { limits.push(usage) } else { requests.push(usage) }
    }
    vec![name(object), age(object, now), requests.join(", ").into(), limits.join(", ").into()]
}

pub(crate) fn revision(object: &Value, now: i64) -> Vec<Value> {
    let owner = crate::meta::controller(object);
    let owner = owner
        .map(|owner| format!("{}/{}", text(owner, "kind").to_lowercase(), text(owner, "name")));
    vec![
        name(object),
        or_none(&owner.unwrap_or_default()),
        count(object, "revision").into(),
        age(object, now),
    ]
}

pub(crate) fn signing_request(object: &Value, now: i64) -> Vec<Value> {
    let mut states: Vec<&str> =
        items(object, "status.conditions").map(|condition| text(condition, "type")).collect();
    if states.is_empty() {
        states.push("Pending");
    }
    if !text(object, "status.certificate").is_empty() {
        states.push("Issued");
    }
    let seconds = object["spec"]["expirationSeconds"].as_i64();
    vec![
        name(object),
        age(object, now),
        text(object, "spec.signerName").into(),
        text(object, "spec.username").into(),
        seconds.map_or(NONE.to_owned(), crate::time::age).into(),
        states.join(",").into(),
    ]
}

pub(crate) fn ingress(object: &Value, now: i64) -> Vec<Value> {
    let hosts: Vec<&str> = items(object, "spec.rules").map(|rule| text(rule, "host")).collect();
    let hosts: Vec<&str> = hosts.into_iter().filter(|host| !host.is_empty()).collect();
    let address = |ingress: &Value| {
        let ip = text(ingress, "ip");
        if ip.is_empty() { text(ingress, "hostname").to_owned() } else { ip.to_owned() }
    };
    let addresses: Vec<String> =
        items(object, "status.loadBalancer.ingress").map(address).collect();
    let ports = if items(object, "spec.tls").next().is_some() { "80, 443" } else { "80" };
    let hosts = if hosts.is_empty() { "*".to_owned() } else { hosts.join(",") };
    vec![
        name(object),
        or_none(text(object, "spec.ingressClassName")),
        hosts.into(),
        addresses.join(",").into(),
        ports.into(),
        age(object, now),
    ]
}

pub(crate) fn disruption_budget(object: &Value, now: i64) -> Vec<Value> {
    let threshold = |field: &str| match &object["spec"][field] {
        Value::Number(number) => number.to_string(),
        Value::String(text) => text.clone(),
        _ => "N/A".to_owned(),
    };
    vec![
        name(object),
        threshold("minAvailable").into(),
        threshold("maxUnavailable").into(),
        count(object, "status.disruptionsAllowed").into(),
        age(object, now),
    ]
}

pub(crate) fn binding(object: &Value, now: i64) -> Vec<Value> {
    let subjects_of_kind = |kind: &str| {
        let subjects = items(object, "subjects").filter(|subject| text(subject, "kind") == kind);
        let display_name = |subject: &Value| match text(subject, "namespace") {
            "" => text(subject, "name").to_owned(),
            namespace => format!("{namespace}/{}", text(subject, "name")),
        };
        Value::from(subjects.map(display_name).collect::<Vec<_>>().join(", "))
    };
    let role = format!("{}/{}", text(object, "roleRef.kind"), text(object, "roleRef.name"));
    vec![
        name(object),
        role.into(),
        age(object, now),
        subjects_of_kind("User"),
        subjects_of_kind("Group"),
        subjects_of_kind("ServiceAccount"),
    ]
}
