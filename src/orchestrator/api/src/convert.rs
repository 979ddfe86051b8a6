//! Resources that show the same objects in two forms: each is stored in the first, and turned for readers of the other.
//!
//! Events are those of the core and of `events.k8s.io`; autoscalers have a version with one target and a newer one
//! with many.

use serde_json::{Value, json};

use crate::{
    kinds::Resource,
    meta::{fields, inner, items, text},
};

/// Fields of events: in the core, and in their own group.
const EVENT: [(&str, &str); 7] = [
    ("involvedObject", "regarding"),
    ("message", "note"),
    ("source", "deprecatedSource"),
    ("firstTimestamp", "deprecatedFirstTimestamp"),
    ("lastTimestamp", "deprecatedLastTimestamp"),
    ("count", "deprecatedCount"),
    ("reportingComponent", "reportingController"),
];
/// Where the older autoscalers keep what they have no field for.
const METRICS: &str = "autoscaling.alpha.kubernetes.io/metrics";
const BEHAVIOR: &str = "autoscaling.alpha.kubernetes.io/behavior";

/// The resource is another form of what is stored.
#[must_use]
pub fn is_other(resource: &Resource) -> bool {
    let stored = resource.stored();
    (stored.group, stored.version) != (resource.group, resource.version)
}

/// A stored object as readers of a resource see it.
#[must_use]
pub fn shown(resource: &Resource, mut object: Value) -> Value {
    if !is_other(resource) {
        return object;
    }
    match resource.kind {
        "Event" => rename(&mut object, |(core, own)| (core, own)),
        _ => simplify(&mut object),
    }
    object["apiVersion"] = resource.api_version().into();
    object
}

/// An object of a resource as it is stored.
#[must_use]
pub fn stored(resource: &Resource, mut object: Value) -> Value {
    if !is_other(resource) {
        return object;
    }
    match resource.kind {
        "Event" => rename(&mut object, |(core, own)| (own, core)),
        _ => complete(&mut object),
    }
    object["apiVersion"] = resource.stored().api_version().into();
    object
}

/// A field as the stored form calls it: selectors name it.
#[must_use]
pub fn field(resource: &Resource, name: &str) -> String {
    let (first, rest) =
        name.split_once('.').map_or((name, None), |(first, rest)| (first, Some(rest)));
    let known = EVENT.iter().find(|(_, own)| *own == first).filter(|_| resource.kind == "Event");
    let first = known.map_or(first, |(core, _)| core);
    rest.map_or_else(|| first.to_owned(), |rest| format!("{first}.{rest}"))
}

fn rename(
    object: &mut Value,
    way: impl Fn((&'static str, &'static str)) -> (&'static str, &'static str),
) {
    let fields = fields(object);
    for pair in EVENT {
        let (from, to) = way(pair);
        if let Some(value) = fields.remove(from) {
            fields.insert(to.to_owned(), value);
        }
    }
}

/// The target that the older form has a field for.
fn processor_share(metric: &Value) -> Option<i64> {
    let is_it = text(metric, "type") == "Resource" && text(metric, "resource.name") == "cpu";
    metric["resource"]["target"]["averageUtilization"].as_i64().filter(|_| is_it)
}

fn simplify(object: &mut Value) {
    let metrics: Vec<Value> = items(object, "spec.metrics").cloned().collect();
    let share = metrics.iter().find_map(processor_share);
    let others: Vec<&Value> =
        metrics.iter().filter(|metric| processor_share(metric).is_none()).collect();
    let spec = inner(object, "spec");
    spec.remove("metrics");
    let behavior = spec.remove("behavior");
    spec.extend(share.map(|share| ("targetCPUUtilizationPercentage".to_owned(), share.into())));
    let status = inner(object, "status");
    status.remove("conditions");
    status.remove("currentMetrics");
    for (name, value) in
        [(METRICS, (!others.is_empty()).then(|| json!(others))), (BEHAVIOR, behavior)]
    {
        if let Some(value) = value {
            inner(&mut object["metadata"], "annotations")
                .insert(name.to_owned(), value.to_string().into());
        }
    }
}

fn complete(object: &mut Value) {
    let mut kept = |name: &str| {
        let annotations = inner(object, "metadata").get_mut("annotations")?.as_object_mut()?;
        serde_json::from_str::<Value>(annotations.remove(name)?.as_str()?).ok()
    };
    let (others, behavior) = (kept(METRICS), kept(BEHAVIOR));
    let spec = inner(object, "spec");
    let mut metrics = match others {
        Some(Value::Array(others)) => others,
        _ => Vec::new(),
    };
    if let Some(share) = spec.remove("targetCPUUtilizationPercentage") {
        let target = json!({ "type": "Utilization", "averageUtilization": share });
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
    fn both_forms_of_an_event_say_the_same() {
        let own = find("events.k8s.io", "v1", "events").unwrap();
        let core = json!({"apiVersion": "v1", "involvedObject": {"name": "p"}, "message": "hello", "reason": "R"});
        let other = shown(own, core.clone());
        assert_eq!(
            other,
            json!({"apiVersion": "events.k8s.io/v1", "regarding": {"name": "p"}, "note": "hello", "reason": "R"})
        );
        assert_eq!(stored(own, other), core);
        assert_eq!(field(own, "regarding.name"), "involvedObject.name");
    }

    #[test]
    fn an_old_autoscaler_keeps_what_it_has_no_field_for() {
        let old = find("autoscaling", "v1", "horizontalpodautoscalers").unwrap();
        let target = |name: &str| json!({"type": "Resource", "resource": {"name": name, "target": {"type": "Utilization", "averageUtilization": 50}}});
        let new = json!({"apiVersion": "autoscaling/v2", "metadata": {"annotations": {}}, "status": {},
            "spec": {"maxReplicas": 3, "metrics": [target("cpu"), target("memory")]}});
        let shown = shown(old, new.clone());
        assert_eq!(shown["spec"], json!({"maxReplicas": 3, "targetCPUUtilizationPercentage": 50}));
        assert_eq!(stored(old, shown), new);
    }
}
