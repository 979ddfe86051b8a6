//! Table rows for storage kinds and autoscalers.

use serde_json::Value;

use super::{age, count, name};
use crate::meta::{is_terminating, items, text};

/// Formats access modes as abbreviations.
fn access_modes(object: &Value, path: &str) -> Value {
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

pub(crate) fn claim(object: &Value, now: i64) -> Vec<Value> {
    let phase = if is_terminating(object) { "Terminating" } else { text(object, "status.phase") };
    vec![
        name(object),
        phase.into(),
        text(object, "spec.volumeName").into(),
        text(object, "status.capacity.storage").into(),
        access_modes(object, "status.accessModes"),
        text(object, "spec.storageClassName").into(),
        or_unset(text(object, "spec.volumeAttributesClassName")),
        age(object, now),
        text(object, "spec.volumeMode").into(),
    ]
}

pub(crate) fn volume(object: &Value, now: i64) -> Vec<Value> {
    let claim = match text(object, "spec.claimRef.name") {
        "" => String::new(),
        name => format!("{}/{name}", text(object, "spec.claimRef.namespace")),
    };
    vec![
        name(object),
        text(object, "spec.capacity.storage").into(),
        access_modes(object, "spec.accessModes"),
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

pub(crate) fn class(object: &Value, now: i64) -> Vec<Value> {
    const DEFAULT_CLASS_ANNOTATION: &str = "storageclass.kubernetes.io/is-default-class";
    let is_default = object["metadata"]["annotations"][DEFAULT_CLASS_ANNOTATION] == "true";
    let display_name = if is_default {
        format!("{} (default)", text(object, "metadata.name")).into()
    } else {
        name(object)
    };
    vec![
        display_name,
        text(object, "provisioner").into(),
        text(object, "reclaimPolicy").into(),
        text(object, "volumeBindingMode").into(),
        (object["allowVolumeExpansion"] == true).into(),
        age(object, now),
    ]
}

/// Formats an autoscaler metric as `current/target`.
fn format_metric(metric: &Value, index: usize, object: &Value) -> String {
    let source = if metric["resource"].is_object() { "resource" } else { "containerResource" };
    let (target, resource) = (&metric[source]["target"], text(&metric[source], "name"));
    if resource.is_empty() {
        return "<unknown>".to_owned();
    }
    let status = object["status"]["currentMetrics"][index].get(source);
    let status =
        status.filter(|status| status["name"] == resource).map(|status| &status["current"]);
    if let Some(utilization) = target["averageUtilization"].as_i64() {
        let current = status.and_then(|status| status["averageUtilization"].as_i64());
        let current =
            current.map_or_else(|| "<unknown>".to_owned(), |current| format!("{current}%"));
        return format!("{resource}: {current}/{utilization}%");
    }
    let current = status.map_or("<unknown>", |status| text(status, "averageValue"));
    format!("{resource}: {current}/{}", text(target, "averageValue"))
}

pub(crate) fn autoscaler(object: &Value, now: i64) -> Vec<Value> {
    let scale_target = &object["spec"]["scaleTargetRef"];
    let mut targets: Vec<String> = items(object, "spec.metrics")
        .enumerate()
        .map(|(index, metric)| format_metric(metric, index, object))
        .collect();
    if let Some(utilization) = object["spec"]["targetCPUUtilizationPercentage"].as_i64() {
        let current = object["status"]["currentCPUUtilizationPercentage"].as_i64();
        let current =
            current.map_or_else(|| "<unknown>".to_owned(), |current| format!("{current}%"));
        targets.push(format!("cpu: {current}/{utilization}%"));
    }
    let targets = if targets.is_empty() { "<none>".to_owned() } else { targets.join(", ") };
    vec![
        name(object),
        format!("{}/{}", text(scale_target, "kind"), text(scale_target, "name")).into(),
        targets.into(),
        object["spec"]["minReplicas"]
            .as_i64()
            .map_or("<unset>".to_owned(), |min| min.to_string())
            .into(),
        count(object, "spec.maxReplicas").into(),
        count(object, "status.currentReplicas").into(),
        age(object, now),
    ]
}
