//! Conversion between a resource's storage version and its other served version.
//!
//! Events are served in the core group and in `events.k8s.io`. HorizontalPodAutoscalers are served
//! as v1, with a single CPU target, and as v2.

use serde_json::{Value, json};

use crate::{
    meta::{child_object_mut, items, object_mut, text},
    resource::Resource,
};

/// Event field names in the core group and in `events.k8s.io`.
const EVENT_FIELDS: [(&str, &str); 7] = [
    ("involvedObject", "regarding"),
    ("message", "note"),
    ("source", "deprecatedSource"),
    ("firstTimestamp", "deprecatedFirstTimestamp"),
    ("lastTimestamp", "deprecatedLastTimestamp"),
    ("count", "deprecatedCount"),
    ("reportingComponent", "reportingController"),
];
/// Annotations that preserve v2-only fields in a v1 autoscaler.
const METRICS_ANNOTATION: &str = "autoscaling.alpha.kubernetes.io/metrics";
const BEHAVIOR_ANNOTATION: &str = "autoscaling.alpha.kubernetes.io/behavior";

/// Returns whether `resource` is a built-in resource other than its storage version. Custom
/// resources are converted by [`crate::custom::conversion`].
#[must_use]
pub fn needs_conversion(resource: &Resource) -> bool {
    resource.internal_version() != resource
}

/// Converts a stored object to the version of `resource`.
#[must_use]
pub fn from_storage(resource: &Resource, mut object: Value) -> Value {
    if !needs_conversion(resource) {
        return object;
    }
    resource.strategy().convert_from_storage(&mut object);
    object["apiVersion"] = resource.api_version().into();
    object
}

/// Converts an object of `resource` to its storage version.
#[must_use]
pub fn to_storage(resource: &Resource, mut object: Value) -> Value {
    if !needs_conversion(resource) {
        return object;
    }
    resource.strategy().convert_to_storage(&mut object);
    object["apiVersion"] = resource.storage_resource().api_version().into();
    object
}

/// Converts a field selector path to the storage version.
#[must_use]
pub fn storage_field_path(resource: &Resource, name: &str) -> String {
    let (first, rest) =
        name.split_once('.').map_or((name, None), |(first, rest)| (first, Some(rest)));
    let mapping = EVENT_FIELDS
        .iter()
        .find(|(_, events_v1)| *events_v1 == first)
        .filter(|_| resource.builtin_kind() == "Event");
    let first = mapping.map_or(first, |(core, _)| core);
    rest.map_or_else(|| first.to_owned(), |rest| format!("{first}.{rest}"))
}

pub(crate) fn event_to_core(object: &mut Value) {
    rename_event_fields(object, |(core, events_v1)| (events_v1, core));
}

pub(crate) fn event_from_core(object: &mut Value) {
    rename_event_fields(object, |pair| pair);
}

fn rename_event_fields(
    object: &mut Value,
    direction: impl Fn((&'static str, &'static str)) -> (&'static str, &'static str),
) {
    let fields = object_mut(object);
    for pair in EVENT_FIELDS {
        let (from, to) = direction(pair);
        if let Some(value) = fields.remove(from) {
            fields.insert(to.to_owned(), value);
        }
    }
}

/// The only metric in the status of a v1 autoscaler.
const CURRENT_CPU_FIELD: &str = "currentCPUUtilizationPercentage";

/// Returns the CPU utilization target, the only metric that v1 can represent.
fn cpu_utilization(metric: &Value) -> Option<i64> {
    let is_cpu = text(metric, "type") == "Resource" && text(metric, "resource.name") == "cpu";
    metric["resource"]["target"]["averageUtilization"].as_i64().filter(|_| is_cpu)
}

pub(crate) fn hpa_to_v1(object: &mut Value) {
    let metrics: Vec<Value> = items(object, "spec.metrics").cloned().collect();
    let utilization = metrics.iter().find_map(cpu_utilization);
    let others: Vec<&Value> =
        metrics.iter().filter(|metric| cpu_utilization(metric).is_none()).collect();
    let spec = child_object_mut(object, "spec");
    spec.remove("metrics");
    let behavior = spec.remove("behavior");
    spec.extend(
        utilization
            .map(|utilization| ("targetCPUUtilizationPercentage".to_owned(), utilization.into())),
    );
    let current = items(object, "status.currentMetrics")
        .filter(|metric| text(metric, "resource.name") == "cpu")
        .find_map(|metric| metric["resource"]["current"]["averageUtilization"].as_i64());
    let status = child_object_mut(object, "status");
    status.extend(current.map(|current| (CURRENT_CPU_FIELD.to_owned(), current.into())));
    status.remove("conditions");
    status.remove("currentMetrics");
    // Optional in v2, and required in v1.
    status.entry("currentReplicas").or_insert(0.into());
    for (name, value) in [
        (METRICS_ANNOTATION, (!others.is_empty()).then(|| json!(others))),
        (BEHAVIOR_ANNOTATION, behavior),
    ] {
        if let Some(value) = value {
            child_object_mut(&mut object["metadata"], "annotations")
                .insert(name.to_owned(), value.to_string().into());
        }
    }
}

pub(crate) fn hpa_to_v2(object: &mut Value) {
    if let Some(utilization) = object["status"][CURRENT_CPU_FIELD].as_i64() {
        let resource = json!({ "name": "cpu", "current": { "averageUtilization": utilization } });
        let status = child_object_mut(object, "status");
        status.remove(CURRENT_CPU_FIELD);
        let metrics = json!([{ "type": "Resource", "resource": resource }]);
        status.insert("currentMetrics".to_owned(), metrics);
    }
    if object["status"]["currentReplicas"] == 0 {
        child_object_mut(object, "status").remove("currentReplicas");
    }
    let mut take_annotation = |name: &str| {
        let annotations =
            child_object_mut(object, "metadata").get_mut("annotations")?.as_object_mut()?;
        // Validation rejects a longer one, which could decode to a hundred times its size.
        annotations.get(name)?.as_str().filter(|text| text.len() <= 256 << 10)?;
        serde_json::from_str::<Value>(annotations.remove(name)?.as_str()?).ok()
    };
    let (others, behavior) =
        (take_annotation(METRICS_ANNOTATION), take_annotation(BEHAVIOR_ANNOTATION));
    let spec = child_object_mut(object, "spec");
    let mut metrics = match others {
        Some(Value::Array(others)) => others,
        _ => Vec::new(),
    };
    if let Some(utilization) = spec.remove("targetCPUUtilizationPercentage") {
        let target = json!({ "type": "Utilization", "averageUtilization": utilization });
        metrics.insert(
            0,
            json!({ "type": "Resource", "resource": { "name": "cpu", "target": target } }),
        );
    }
    if !metrics.is_empty() {
        spec.insert("metrics".to_owned(), metrics.into());
    }
    spec.extend(behavior.map(|behavior| ("behavior".to_owned(), behavior)));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::find;

    #[test]
    fn event_round_trips() {
        let events_v1 = find("events.k8s.io", "v1", "events").unwrap();
        let core = json!({"apiVersion": "v1", "involvedObject": {"name": "p"}, "message": "hello", "reason": "R"});
        let converted = from_storage(events_v1, core.clone());
        assert_eq!(
            converted,
            json!({"apiVersion": "events.k8s.io/v1", "regarding": {"name": "p"}, "note": "hello", "reason": "R"})
        );
        assert_eq!(to_storage(events_v1, converted), core);
        assert_eq!(storage_field_path(events_v1, "regarding.name"), "involvedObject.name");
    }

    #[test]
    fn autoscaler_round_trips_through_v1() {
        let old = find("autoscaling", "v1", "horizontalpodautoscalers").unwrap();
        let target = |name: &str| json!({"type": "Resource", "resource": {"name": name, "target": {"type": "Utilization", "averageUtilization": 50}}});
        let new = json!({"apiVersion": "autoscaling/v2", "metadata": {"annotations": {}}, "status": {},
            "spec": {"maxReplicas": 3, "metrics": [target("cpu"), target("memory")]}});
        let converted = from_storage(old, new.clone());
        assert_eq!(
            converted["spec"],
            json!({"maxReplicas": 3, "targetCPUUtilizationPercentage": 50})
        );
        assert_eq!(to_storage(old, converted), new);
    }
}
