//! Accessors for fields common to all objects.

use serde_json::{Map, Value};

/// Returns the value at a path such as `spec.nodeName`, or null if missing.
#[must_use]
pub fn value_at<'a>(object: &'a Value, path: &str) -> &'a Value {
    path.split('.').fold(object, |value, part| &value[part])
}

/// Returns the string at `path`, or an empty string if missing.
#[must_use]
pub fn text<'a>(object: &'a Value, path: &str) -> &'a str {
    value_at(object, path).as_str().unwrap_or_default()
}

/// Returns the integer at `path`.
#[must_use]
pub fn number(object: &Value, path: &str) -> Option<i64> {
    value_at(object, path).as_i64()
}

/// Iterates over the list at `path`.
pub fn items<'a>(object: &'a Value, path: &str) -> impl Iterator<Item = &'a Value> + use<'a> {
    value_at(object, path).as_array().map(Vec::as_slice).unwrap_or_default().iter()
}

/// Returns `metadata.name`.
#[must_use]
pub fn name(object: &Value) -> &str {
    text(object, "metadata.name")
}

/// Returns `metadata.namespace`.
#[must_use]
pub fn namespace(object: &Value) -> &str {
    text(object, "metadata.namespace")
}

/// Returns `metadata.uid`.
#[must_use]
pub fn uid(object: &Value) -> &str {
    text(object, "metadata.uid")
}

/// Returns whether the object has a deletion timestamp.
#[must_use]
pub fn is_terminating(object: &Value) -> bool {
    value_at(object, "metadata.deletionTimestamp").is_string()
}

/// Returns the object at `key`, creating it if necessary.
pub fn child_object_mut<'a>(object: &'a mut Value, key: &str) -> &'a mut Map<String, Value> {
    if !object.is_object() {
        *object = Value::Object(Map::new());
    }
    let child = &mut object[key];
    if !child.is_object() {
        *child = Value::Object(Map::new());
    }
    child.as_object_mut().expect("set to an object above")
}

/// Returns the value as an object, replacing any other value with an empty object.
pub fn object_mut(object: &mut Value) -> &mut Map<String, Value> {
    if !object.is_object() {
        *object = Value::Object(Map::new());
    }
    object.as_object_mut().expect("set to an object above")
}

/// Returns the condition of the given type from `status.conditions`.
#[must_use]
pub fn condition<'a>(object: &'a Value, condition_type: &str) -> Option<&'a Value> {
    items(object, "status.conditions").find(|entry| entry["type"] == condition_type)
}

/// Returns whether a condition is present and `True`.
#[must_use]
pub fn is_condition_true(object: &Value, condition_type: &str) -> bool {
    condition(object, condition_type).is_some_and(|entry| entry["status"] == "True")
}

/// Adds or replaces a condition. Keeps `lastTransitionTime` if the status is unchanged.
pub fn set_condition(object: &mut Value, mut condition: Value) {
    let conditions = child_object_mut(object, "status")
        .entry("conditions")
        .or_insert_with(|| Value::Array(vec![]));
    let Value::Array(list) = conditions else { return };
    match list.iter_mut().find(|entry| entry["type"] == condition["type"]) {
        Some(existing) => {
            if existing["status"] == condition["status"]
                && existing["lastTransitionTime"].is_string()
            {
                condition["lastTransitionTime"] = existing["lastTransitionTime"].clone();
            }
            *existing = condition;
        }
        None => list.push(condition),
    }
}

/// Sets a pod's `DisruptionTarget` condition at Unix time `now`.
pub fn set_disruption_target(pod: &mut Value, reason: &str, message: &str, now: i64) {
    let condition = serde_json::json!({
        "type": "DisruptionTarget", "status": "True", "reason": reason, "message": message,
        "lastProbeTime": null, "lastTransitionTime": crate::time::format(now),
    });
    set_condition(pod, condition);
}

/// Returns the object's controller owner reference.
#[must_use]
pub fn controller(object: &Value) -> Option<&Value> {
    items(object, "metadata.ownerReferences").find(|owner| owner["controller"] == true)
}
