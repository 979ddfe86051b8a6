//! The `Scale` view of a scalable object.

use serde_json::{Value, json};
use tripod_kube_api::{
    kinds::Resource,
    meta::{number, object_mut, text},
    selector::format_selector,
};

/// Returns the `autoscaling/v1` Scale of an object.
pub(crate) fn from_parent(resource: &Resource, object: &Value) -> Value {
    let Some(paths) = resource.scale_paths() else { return Value::Null };
    let (meta, selector) = (&object["metadata"], &object["spec"]["selector"]);
    let selector = match &paths.label_selector {
        Some(path) => text(object, path).to_owned(),
        None if resource.is_custom() => String::new(),
        None if resource.builtin_kind() == "ReplicationController" => {
            format_selector(&json!({ "matchLabels": selector }))
        }
        None => format_selector(selector),
    };
    let replicas = |path: &str| number(object, path).unwrap_or(0);
    let mut scale = json!({
        "kind": "Scale", "apiVersion": "autoscaling/v1", "metadata": {},
        "spec": { "replicas": replicas(&paths.spec_replicas) },
        "status": { "replicas": replicas(&paths.status_replicas) },
    });
    for field in ["name", "namespace", "uid", "resourceVersion", "creationTimestamp"] {
        if let Some(value) = meta.get(field) {
            scale["metadata"][field] = value.clone();
        }
    }
    if !selector.is_empty() {
        scale["status"]["selector"] = selector.into();
    }
    scale
}

/// Returns the object with the replicas of `scale`.
pub(crate) fn apply_to_parent(resource: &Resource, mut object: Value, scale: &Value) -> Value {
    if let Some(paths) = resource.scale_paths() {
        let field = paths.spec_replicas.split('.').fold(&mut object, |parent, name| {
            object_mut(parent).entry(name).or_insert(Value::Null)
        });
        *field = number(scale, "spec.replicas").unwrap_or(0).into();
    }
    object
}
