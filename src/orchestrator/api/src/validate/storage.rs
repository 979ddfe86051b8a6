//! Rules for volumes, claims and classes of storage.

use serde_json::Value;

use super::{Errors, affinity, faults, names, one_of};
use crate::{
    meta::{items, text},
    quantity::Quantity,
    status::FieldError,
};

const MODES: [&str; 4] = ["ReadOnlyMany", "ReadWriteMany", "ReadWriteOnce", "ReadWriteOncePod"];
/// Fields of a volume's `spec` that say nothing about where it is.
pub(super) const NOT_SOURCES: [&str; 9] = [
    "accessModes",
    "capacity",
    "claimRef",
    "mountOptions",
    "nodeAffinity",
    "persistentVolumeReclaimPolicy",
    "storageClassName",
    "volumeAttributesClassName",
    "volumeMode",
];

fn modes(spec: &Value, why: &str, errors: &mut Errors) {
    let modes: Vec<&str> = items(spec, "accessModes").filter_map(Value::as_str).collect();
    if modes.is_empty() {
        errors.push(FieldError::required("spec.accessModes", why));
    }
    for mode in modes.iter().filter(|mode| !MODES.contains(mode)) {
        errors.push(FieldError::unsupported("spec.accessModes", mode, &MODES));
    }
    if modes.len() > 1 && modes.contains(&"ReadWriteOncePod") {
        let why = "may not use ReadWriteOncePod with other access modes";
        errors.push(FieldError::forbidden("spec.accessModes", why));
    }
}

fn size(amount: &Value, at: &str, errors: &mut Errors) {
    let is_positive = |amount: Quantity| amount > Quantity::default();
    if !amount.as_str().and_then(Quantity::parse).is_some_and(is_positive) {
        errors.push(FieldError::invalid(at, amount.clone(), "must be greater than zero"));
    }
}

fn class_and_mode(spec: &Value, errors: &mut Errors) {
    let class = text(spec, "storageClassName");
    if !class.is_empty() {
        faults("spec.storageClassName", class, names::of_subdomain(class), errors);
    }
    one_of(spec, "spec", "volumeMode", &["Block", "Filesystem"], errors);
}

/// A PersistentVolume's `spec`.
pub(super) fn volume(spec: &Value, errors: &mut Errors) {
    modes(spec, "", errors);
    let capacity = &spec["capacity"];
    if capacity.is_null() {
        errors.push(FieldError::required("spec.capacity", ""));
    }
    if capacity["storage"].is_null() || capacity.as_object().is_some_and(|all| all.len() > 1) {
        errors.push(FieldError::unsupported_value("spec.capacity", capacity, &["storage"]));
    } else {
        size(&capacity["storage"], "spec.capacity[storage]", errors);
    }
    let policies = ["Delete", "Recycle", "Retain"];
    one_of(spec, "spec", "persistentVolumeReclaimPolicy", &policies, errors);
    let node = &spec["nodeAffinity"]["required"];
    if !node.is_null() {
        affinity::node_selector(node, "spec.nodeAffinity.required", errors);
    }
    let fields = spec.as_object().into_iter().flatten();
    let sources: Vec<&String> =
        fields.map(|(name, _)| name).filter(|name| !NOT_SOURCES.contains(&name.as_str())).collect();
    for more in sources.iter().skip(1) {
        let why = "may not specify more than 1 volume type";
        errors.push(FieldError::forbidden(format!("spec.{more}"), why));
    }
    for source in ["hostPath", "local"] {
        if !spec[source].is_null() && text(&spec[source], "path").is_empty() {
            errors.push(FieldError::required(format!("spec.{source}.path"), ""));
        }
    }
    if !spec["local"].is_null() && node.is_null() {
        let why = "Local volume requires node affinity";
        errors.push(FieldError::required("spec.nodeAffinity", why));
    }
    if sources.is_empty() {
        errors.push(FieldError::required("spec", "must specify a volume type"));
    }
    class_and_mode(spec, errors);
}

/// A PersistentVolumeClaim's `spec`.
pub(super) fn claim(spec: &Value, errors: &mut Errors) {
    modes(spec, "at least 1 access mode is required", errors);
    affinity::selector(&spec["selector"], "spec.selector", errors);
    let (wanted, at) = (&spec["resources"]["requests"]["storage"], "spec.resources[storage]");
    if wanted.is_null() {
        errors.push(FieldError::required(at, ""));
    } else {
        size(wanted, at, errors);
    }
    class_and_mode(spec, errors);
}

/// A StorageClass.
pub(super) fn class(class: &Value, errors: &mut Errors) {
    let provisioner = text(class, "provisioner");
    if provisioner.is_empty() {
        errors.push(FieldError::required("provisioner", ""));
    } else {
        let wrong = names::of_key(&provisioner.to_ascii_lowercase());
        faults("provisioner", provisioner, wrong, errors);
    }
    for (field, supported) in [
        ("reclaimPolicy", ["Delete", "Retain"]),
        ("volumeBindingMode", ["Immediate", "WaitForFirstConsumer"]),
    ] {
        let value = text(class, field);
        if !value.is_empty() && !supported.contains(&value) {
            errors.push(FieldError::unsupported(field, value, &supported));
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::validate::tests::complaints;

    #[test]
    fn storage_says_where_and_how_much() {
        let of = |kind: &str, spec: Value| {
            complaints("v1", kind, json!({"metadata": {"name": "v"}, "spec": spec}))
        };
        assert_eq!(
            of("PersistentVolume", json!({})),
            [
                "spec.accessModes: Required value",
                "spec.capacity: Required value",
                "spec.capacity: Unsupported value: null: supported values: \"storage\"",
                "spec: Required value: must specify a volume type",
            ]
        );
        let whole = json!({"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}, "hostPath": {"path": "/a"}});
        assert_eq!(of("PersistentVolume", whole), [""; 0]);
        let wrong =
            json!({"accessModes": ["Sometimes"], "resources": {"requests": {"storage": "0"}}});
        assert_eq!(
            of("PersistentVolumeClaim", wrong),
            [
                "spec.accessModes: Unsupported value: \"Sometimes\": supported values: \"ReadOnlyMany\", \
                 \"ReadWriteMany\", \"ReadWriteOnce\", \"ReadWriteOncePod\"",
                "spec.resources[storage]: Invalid value: \"0\": must be greater than zero",
            ]
        );
        assert_eq!(
            complaints("storage.k8s.io/v1", "StorageClass", json!({"metadata": {"name": "c"}})),
            ["provisioner: Required value"]
        );
    }
}
