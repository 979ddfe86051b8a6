//! RuntimeClass admission: adds the overhead and scheduling constraints of a pod's class.
//!
//! Source: <https://kubernetes.io/docs/concepts/containers/runtime-class/>.

use serde_json::{Value, json};
use tripod_kube_api::{
    meta::{child_object_mut, items, text},
    quantity::Quantity,
    status::Status,
};

use super::Attributes;
use crate::resources::{pods, runtime_classes};

/// Merges the class into a new pod.
pub(super) fn mutate(attrs: &Attributes<'_>, pod: &mut Value) -> Result<(), Status> {
    if !attrs.creates(pods()) {
        return Ok(());
    }
    let class = class_of(attrs, pod)?;
    merge(&class, pod).map_err(|reason| attrs.forbidden(pod, &reason))
}

/// Rejects a new pod whose overhead is not that of its class, which would falsify its quota usage.
pub(super) fn validate(attrs: &Attributes<'_>, pod: &Value) -> Result<(), Status> {
    if !attrs.creates(pods()) {
        return Ok(());
    }
    let class = class_of(attrs, pod)?;
    let defined = amounts(&class["overhead"]["podFixed"]);
    let reason = match amounts(&pod["spec"]["overhead"]) {
        overhead if overhead == defined => return Ok(()),
        _ if defined.is_empty() => {
            "Pod Overhead set without corresponding RuntimeClass defined Overhead"
        }
        _ => "Pod's Overhead doesn't match RuntimeClass's defined Overhead",
    };
    Err(attrs.forbidden(pod, &format!("pod rejected: {reason}")))
}

/// Returns the pod's RuntimeClass, or null if it names none.
fn class_of(attrs: &Attributes<'_>, pod: &Value) -> Result<Value, Status> {
    let name = text(pod, "spec.runtimeClassName");
    if name.is_empty() {
        return Ok(Value::Null);
    }
    let missing =
        || attrs.forbidden(pod, &format!("pod rejected: RuntimeClass {name:?} not found"));
    Ok(attrs.lookup(runtime_classes(), "", name).ok_or_else(missing)?.value())
}

/// Returns the entries of a resource list, in thousandths.
fn amounts(list: &Value) -> Vec<(&String, Option<i64>)> {
    let milli = |value: &Value| Some(Quantity::parse(value.as_str()?)?.milli());
    list.as_object().into_iter().flatten().map(|(name, value)| (name, milli(value))).collect()
}

fn merge(class: &Value, pod: &mut Value) -> Result<(), String> {
    let overhead = &class["overhead"]["podFixed"];
    if !amounts(overhead).is_empty() && amounts(&pod["spec"]["overhead"]).is_empty() {
        pod["spec"]["overhead"] = overhead.clone();
    }
    for (key, value) in class["scheduling"]["nodeSelector"].as_object().into_iter().flatten() {
        let selector = child_object_mut(&mut pod["spec"], "nodeSelector");
        let existing = selector.entry(key).or_insert_with(|| value.clone());
        if existing != value {
            let [value, existing] = [value, existing].map(|text| text.as_str().unwrap_or_default());
            return Err(format!(
                "conflict: runtimeClass.scheduling.nodeSelector[{key}] = {value}; \
                 pod.spec.nodeSelector[{key}] = {existing}"
            ));
        }
    }
    for toleration in items(class, "scheduling.tolerations") {
        let list = child_object_mut(pod, "spec").entry("tolerations").or_insert_with(|| json!([]));
        if let Some(list) = list.as_array_mut().filter(|list| !list.contains(toleration)) {
            list.push(toleration.clone());
        }
    }
    Ok(())
}
