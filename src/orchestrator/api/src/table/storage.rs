//! Volumes, and what grows by itself.

use serde_json::Value;

use super::{age, count, name};
use crate::meta::{is_terminating, items, text};

/// Access modes as people write them.
fn modes(object: &Value, path: &str) -> Value {
    let short = |mode: &Value| match mode.as_str().unwrap_or_default() {
        "ReadWriteOnce" => "RWO",
        "ReadOnlyMany" => "ROX",
        "ReadWriteMany" => "RWX",
        "ReadWriteOncePod" => "RWOP",
        _ => "",
    };
    items(object, path).map(short).collect::<Vec<_>>().join(",").into()
}

fn or_unset(text: &str) -> Value {
    if text.is_empty() { "<unset>" } else { text }.into()
}

pub(super) fn claim(object: &Value, now: i64) -> Vec<Value> {
    let phase = if is_terminating(object) { "Terminating" } else { text(object, "status.phase") };
    vec![
        name(object),
        phase.into(),
        text(object, "spec.volumeName").into(),
        text(object, "status.capacity.storage").into(),
        modes(object, "status.accessModes"),
        text(object, "spec.storageClassName").into(),
        or_unset(text(object, "spec.volumeAttributesClassName")),
        age(object, now),
        text(object, "spec.volumeMode").into(),
    ]
}

pub(super) fn volume(object: &Value, now: i64) -> Vec<Value> {
    let claim = match text(object, "spec.claimRef.name") {
        "" => String::new(),
        name => format!("{}/{name}", text(object, "spec.claimRef.namespace")),
    };
    vec![
        name(object),
        text(object, "spec.capacity.storage").into(),
        modes(object, "spec.accessModes"),
        text(object, "spec.persistentVolumeReclaimPolicy").into(),
        text(object, "status.phase").into(),
        claim.into(),
        text(object, "spec.storageClassName").into(),
        or_unset(text(object, "spec.volumeAttributesClassName")),
        text(object, "status.reason").into(),
        age(object, now),
        text(object, "spec.volumeMode").into(),
    ]
}

pub(super) fn class(object: &Value, now: i64) -> Vec<Value> {
    const DEFAULT: &str = "storageclass.kubernetes.io/is-default-class";
    let is_default = object["metadata"]["annotations"][DEFAULT] == "true";
    let shown = if is_default {
        format!("{} (default)", text(object, "metadata.name")).into()
    } else {
        name(object)
    };
    vec![
        shown,
        text(object, "provisioner").into(),
        text(object, "reclaimPolicy").into(),
        text(object, "volumeBindingMode").into(),
        (object["allowVolumeExpansion"] == true).into(),
        age(object, now),
    ]
}

/// One target of an autoscaler: what is, and what should be.
fn target(metric: &Value, object: &Value) -> String {
    let wanted = &metric["resource"]["target"];
    let of = text(metric, "resource.name");
    if of.is_empty() {
        return "<unknown>".to_owned();
    }
    let mut known =
        items(object, "status.currentMetrics").filter(|one| text(one, "resource.name") == of);
    let known = known.next().map(|one| &one["resource"]["current"]);
    if let Some(share) = wanted["averageUtilization"].as_i64() {
        let now = known.and_then(|known| known["averageUtilization"].as_i64());
        let now = now.map_or_else(|| "<unknown>".to_owned(), |now| format!("{now}%"));
        return format!("{of}: {now}/{share}%");
    }
    let now = known.map_or("<unknown>", |known| text(known, "averageValue"));
    format!("{of}: {now}/{}", text(wanted, "averageValue"))
}

pub(super) fn autoscaler(object: &Value, now: i64) -> Vec<Value> {
    let goal = &object["spec"]["scaleTargetRef"];
    let mut targets: Vec<String> =
        items(object, "spec.metrics").map(|metric| target(metric, object)).collect();
    if let Some(share) = object["spec"]["targetCPUUtilizationPercentage"].as_i64() {
        targets.push(format!("cpu: <unknown>/{share}%"));
    }
    let targets = if targets.is_empty() { "<none>".to_owned() } else { targets.join(", ") };
    vec![
        name(object),
        format!("{}/{}", text(goal, "kind"), text(goal, "name")).into(),
        targets.into(),
        object["spec"]["minReplicas"]
            .as_i64()
            .map_or("<unset>".to_owned(), |least| least.to_string())
            .into(),
        count(object, "spec.maxReplicas").into(),
        count(object, "status.currentReplicas").into(),
        age(object, now),
    ]
}
