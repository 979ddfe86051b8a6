//! Short ways to what every object has.

use serde_json::{Map, Value};

/// The value at a path such as `spec.nodeName`; null where there is none.
#[must_use]
pub fn value_at<'a>(object: &'a Value, path: &str) -> &'a Value {
    path.split('.').fold(object, |value, part| &value[part])
}

/// Text at a path; empty where there is none.
#[must_use]
pub fn text<'a>(object: &'a Value, path: &str) -> &'a str {
    value_at(object, path).as_str().unwrap_or_default()
}

/// A whole number at a path, if there is one.
#[must_use]
pub fn number(object: &Value, path: &str) -> Option<i64> {
    value_at(object, path).as_i64()
}

/// The items of a list at a path.
pub fn items<'a>(object: &'a Value, path: &str) -> impl Iterator<Item = &'a Value> + use<'a> {
    value_at(object, path).as_array().map(Vec::as_slice).unwrap_or_default().iter()
}

/// `metadata.name`.
#[must_use]
pub fn name(object: &Value) -> &str {
    text(object, "metadata.name")
}

/// `metadata.namespace`.
#[must_use]
pub fn namespace(object: &Value) -> &str {
    text(object, "metadata.namespace")
}

/// `metadata.uid`.
#[must_use]
pub fn uid(object: &Value) -> &str {
    text(object, "metadata.uid")
}

/// It is on its way out.
#[must_use]
pub fn is_terminating(object: &Value) -> bool {
    value_at(object, "metadata.deletionTimestamp").is_string()
}

/// The fields of an object at a key, made where they are missing.
pub fn child_object_mut<'a>(object: &'a mut Value, key: &str) -> &'a mut Map<String, Value> {
    if !object.is_object() {
        *object = Value::Object(Map::new());
    }
    let child = &mut object[key];
    if !child.is_object() {
        *child = Value::Object(Map::new());
    }
    child.as_object_mut().expect("it was just made one")
}

/// The fields of an object that is one.
pub fn object_mut(object: &mut Value) -> &mut Map<String, Value> {
    if !object.is_object() {
        *object = Value::Object(Map::new());
    }
    object.as_object_mut().expect("it was just made one")
}

/// The condition of a type in `status.conditions`.
#[must_use]
pub fn condition<'a>(object: &'a Value, condition_type: &str) -> Option<&'a Value> {
    items(object, "status.conditions").find(|entry| entry["type"] == condition_type)
}

/// A condition is there and true.
#[must_use]
pub fn is_condition_true(object: &Value, condition_type: &str) -> bool {
    condition(object, condition_type).is_some_and(|entry| entry["status"] == "True")
}

/// Puts a condition in its place; its transition time stays while its status does.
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

/// Notes in a pod why it is deleted though nothing is wrong with it, at a time in seconds since 1970.
pub fn set_disruption_target(pod: &mut Value, reason: &str, message: &str, now: i64) {
    let condition = serde_json::json!({
        "type": "DisruptionTarget", "status": "True", "reason": reason, "message": message,
        "lastProbeTime": null, "lastTransitionTime": crate::time::format(now),
    });
    set_condition(pod, condition);
}

/// The owner that controls an object.
#[must_use]
pub fn controller(object: &Value) -> Option<&Value> {
    items(object, "metadata.ownerReferences").find(|owner| owner["controller"] == true)
}
