//! Admission plugins that only add defaults: tolerations, taints, classes and protection finalizers.

use serde_json::{Value, json};
use tripod_kube_api::{
    ingress::{DEFAULT_CLASS_ANNOTATION, LEGACY_CLASS_ANNOTATION},
    local_volume,
    meta::{child_object_mut, items, text},
    status::Status,
};

use super::{Attributes, Operation};
use crate::{
    object::{
        DEFAULT_STORAGE_CLASS, PV_PROTECTION_FINALIZER, PVC_PROTECTION_FINALIZER,
        STORAGE_CLASS_ANNOTATION,
    },
    resources::{claims, kind, nodes, pods, volumes},
};

const NOT_READY_TAINT: &str = "node.kubernetes.io/not-ready";
/// How long pods tolerate a not-ready or unreachable node by default, in seconds.
const DEFAULT_TOLERATION_S: i64 = 300;

/// Lets a pod stay on a not-ready or unreachable node for a while.
pub(super) fn add_tolerations(attrs: &Attributes<'_>, pod: &mut Value) -> Result<(), Status> {
    if !attrs.is(pods()) || !attrs.subresource.is_empty() {
        return Ok(());
    }
    let tolerations =
        child_object_mut(pod, "spec").entry("tolerations").or_insert_with(|| json!([]));
    let Value::Array(tolerations) = tolerations else { return Ok(()) };
    for key in [NOT_READY_TAINT, "node.kubernetes.io/unreachable"] {
        let covers = |toleration: &Value| {
            let (tolerated_key, effect) = (text(toleration, "key"), text(toleration, "effect"));
            (tolerated_key == key || tolerated_key.is_empty())
                && (effect == "NoExecute" || effect.is_empty())
        };
        if !tolerations.iter().any(covers) {
            tolerations.push(json!({
                "key": key, "operator": "Exists", "effect": "NoExecute",
                "tolerationSeconds": DEFAULT_TOLERATION_S,
            }));
        }
    }
    Ok(())
}

/// Keeps pods off a new node until the node lifecycle controller has seen it. Unlike in Kubernetes,
/// a node that registers as ready is not tainted, which saves a write for each node.
pub(super) fn taint_new_node(attrs: &Attributes<'_>, node: &mut Value) -> Result<(), Status> {
    let is_ready = |it: &Value| it["type"] == "Ready" && it["status"] == "True";
    let is_taint = |it: &Value| it["key"] == NOT_READY_TAINT && it["effect"] == "NoSchedule";
    if !attrs.creates(nodes())
        || items(node, "status.conditions").any(is_ready)
        || items(node, "spec.taints").any(is_taint)
    {
        return Ok(());
    }
    let taints = child_object_mut(node, "spec").entry("taints").or_insert_with(|| json!([]));
    if let Value::Array(taints) = taints {
        taints.push(json!({ "key": NOT_READY_TAINT, "effect": "NoSchedule" }));
    }
    Ok(())
}

/// Sets the default IngressClass or StorageClass if none is given. The newest default wins. An
/// empty name opts out. The built-in StorageClass is left to the binder, which first looks for a
/// volume without a class, unless the claim names a volume of that class.
pub(super) fn set_class(attrs: &Attributes<'_>, object: &mut Value) -> Result<(), Status> {
    let (classes, default_annotation, field) = match attrs.resource.builtin_kind() {
        _ if attrs.operation != Operation::Create => return Ok(()),
        "Ingress" if object["metadata"]["annotations"][LEGACY_CLASS_ANNOTATION].is_null() => (
            kind("networking.k8s.io/v1", "IngressClass"),
            DEFAULT_CLASS_ANNOTATION,
            "ingressClassName",
        ),
        "PersistentVolumeClaim"
            if object["metadata"]["annotations"][STORAGE_CLASS_ANNOTATION].is_null() =>
        {
            (kind("storage.k8s.io/v1", "StorageClass"), DEFAULT_STORAGE_CLASS, "storageClassName")
        }
        _ => return Ok(()),
    };
    if !object["spec"][field].is_null() {
        return Ok(());
    }
    let is_default = |class: &Value| class["metadata"]["annotations"][default_annotation] == "true";
    let named_volume = attrs.cache.object(volumes(), "", text(object, "spec.volumeName"));
    let names_builtin_volume = named_volume
        .is_some_and(|volume| volume.value()["spec"]["storageClassName"] == local_volume::CLASS);
    let is_builtin = |class: &Value| {
        class["metadata"]["name"] == local_volume::CLASS
            && class["provisioner"] == local_volume::PROVISIONER
    };
    let classes = attrs.cache.objects(classes, "");
    let defaults = classes
        .iter()
        .map(|class| class.value())
        .filter(|class| is_default(class) && (names_builtin_volume || !is_builtin(class)));
    let newest = defaults.max_by_key(|class| text(class, "metadata.creationTimestamp").to_owned());
    if let Some(class) = newest {
        child_object_mut(object, "spec")
            .insert(field.to_owned(), class["metadata"]["name"].clone());
    }
    Ok(())
}

/// Protects a new claim or volume from deletion while it is in use.
pub(super) fn add_protection_finalizer(
    attrs: &Attributes<'_>,
    object: &mut Value,
) -> Result<(), Status> {
    let finalizer = if attrs.creates(claims()) {
        PVC_PROTECTION_FINALIZER
    } else if attrs.creates(volumes()) {
        PV_PROTECTION_FINALIZER
    } else {
        return Ok(());
    };
    let finalizers =
        child_object_mut(object, "metadata").entry("finalizers").or_insert_with(|| json!([]));
    if let Value::Array(finalizers) = finalizers
        && !finalizers.iter().any(|existing| existing == finalizer)
    {
        finalizers.push(finalizer.into());
    }
    Ok(())
}
