//! Events, rights, and what is asked for rarely.

use serde_json::Value;

use super::{NONE, age, count, name, or_none, since};
use crate::meta::{at, items, text};

pub(super) fn event(object: &Value, now: i64) -> Vec<Value> {
    let first_of = |paths: &[&str]| {
        let found = paths.iter().map(|path| text(object, path)).find(|moment| !moment.is_empty());
        found.unwrap_or_default().to_owned()
    };
    let last =
        first_of(&["series.lastObservedTime", "lastTimestamp", "eventTime", "firstTimestamp"]);
    let first = first_of(&["firstTimestamp", "eventTime"]);
    let times = count(object, "series.count").max(count(object, "count")).max(1);
    // The newer group names the same fields otherwise.
    let about = if object["involvedObject"].is_object() { "involvedObject" } else { "regarding" };
    let about = &object[about];
    let message = first_of(&["message", "note"]);
    let source = first_of(&["source.component", "reportingController", "reportingComponent"]);
    let kind = text(about, "kind").to_lowercase();
    vec![
        since(&last, now).into(),
        text(object, "type").into(),
        text(object, "reason").into(),
        format!("{kind}/{}", text(about, "name")).into(),
        text(about, "fieldPath").into(),
        source.into(),
        message.trim().into(),
        since(&first, now).into(),
        times.into(),
        name(object),
    ]
}

pub(super) fn quota(object: &Value, now: i64) -> Vec<Value> {
    let (mut requests, mut limits) = (Vec::new(), Vec::new());
    for (resource, hard) in at(object, "status.hard").as_object().into_iter().flatten() {
        let used = text(&object["status"]["used"], resource);
        let used = at(object, "status.used")[resource].as_str().unwrap_or(used);
        let part = format!("{resource}: {used}/{}", hard.as_str().unwrap_or_default());
        if resource.starts_with("limits") { limits.push(part) } else { requests.push(part) }
    }
    vec![name(object), age(object, now), requests.join(", ").into(), limits.join(", ").into()]
}

pub(super) fn revision(object: &Value, now: i64) -> Vec<Value> {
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

pub(super) fn signing_request(object: &Value, now: i64) -> Vec<Value> {
    let mut states: Vec<&str> =
        items(object, "status.conditions").map(|one| text(one, "type")).collect();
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

pub(super) fn ingress(object: &Value, now: i64) -> Vec<Value> {
    let hosts: Vec<&str> = items(object, "spec.rules").map(|rule| text(rule, "host")).collect();
    let hosts: Vec<&str> = hosts.into_iter().filter(|host| !host.is_empty()).collect();
    let address = |one: &Value| {
        let ip = text(one, "ip");
        if ip.is_empty() { text(one, "hostname").to_owned() } else { ip.to_owned() }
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

pub(super) fn budget(object: &Value, now: i64) -> Vec<Value> {
    let share = |field: &str| match &object["spec"][field] {
        Value::Number(number) => number.to_string(),
        Value::String(text) => text.clone(),
        _ => "N/A".to_owned(),
    };
    vec![
        name(object),
        share("minAvailable").into(),
        share("maxUnavailable").into(),
        count(object, "status.disruptionsAllowed").into(),
        age(object, now),
    ]
}

pub(super) fn binding(object: &Value, now: i64) -> Vec<Value> {
    let of = |kind: &str| {
        let all = items(object, "subjects").filter(|one| text(one, "kind") == kind);
        let shown = |one: &Value| match text(one, "namespace") {
            "" => text(one, "name").to_owned(),
            namespace => format!("{namespace}/{}", text(one, "name")),
        };
        Value::from(all.map(shown).collect::<Vec<_>>().join(", "))
    };
    let role = format!("{}/{}", text(object, "roleRef.kind"), text(object, "roleRef.name"));
    vec![name(object), role.into(), age(object, now), of("User"), of("Group"), of("ServiceAccount")]
}
