//! Validation of PersistentVolumes, PersistentVolumeClaims and StorageClasses.

use serde_json::Value;

use super::{Errors, add_invalid, affinity, names, one_of};
use crate::{
    meta::{items, text},
    quantity::Quantity,
    status::FieldError,
};

const ACCESS_MODES: [&str; 4] =
    ["ReadOnlyMany", "ReadWriteMany", "ReadWriteOnce", "ReadWriteOncePod"];
/// Fields of a PersistentVolume `spec` that are not volume sources.
pub(super) const NON_SOURCE_FIELDS: [&str; 9] = [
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

fn access_modes(spec: &Value, detail: &str, errors: &mut Errors) {
    let modes: Vec<&str> = items(spec, "accessModes").filter_map(Value::as_str).collect();
    if modes.is_empty() {
        errors.push(FieldError::required("spec.accessModes", detail));
    }
    for mode in modes.iter().filter(|mode| !ACCESS_MODES.contains(mode)) {
        errors.push(FieldError::unsupported("spec.accessModes", mode, &ACCESS_MODES));
    }
    if modes.len() > 1 && modes.contains(&"ReadWriteOncePod") {
        let detail = "may not use ReadWriteOncePod with other access modes";
        errors.push(FieldError::forbidden("spec.accessModes", detail));
    }
}

fn size(quantity: &Value, path: &str, errors: &mut Errors) {
    let is_positive = |quantity: Quantity| quantity > Quantity::default();
    if !quantity.as_str().and_then(Quantity::parse).is_some_and(is_positive) {
        errors.push(FieldError::invalid(path, quantity.clone(), "must be greater than zero"));
    }
}

fn class_and_mode(spec: &Value, errors: &mut Errors) {
    let class = text(spec, "storageClassName");
    if !class.is_empty() {
        add_invalid("spec.storageClassName", class, names::validate_subdomain(class), errors);
    }
    one_of(spec, "spec", "volumeMode", &["Block", "Filesystem"], errors);
}

/// Validates a PersistentVolume's `spec`.
pub(super) fn volume(spec: &Value, errors: &mut Errors) {
    access_modes(spec, "", errors);
    let capacity = &spec["capacity"];
    if capacity.is_null() {
        errors.push(FieldError::required("spec.capacity", ""));
    }
    if capacity["storage"].is_null()
        || capacity.as_object().is_some_and(|entries| entries.len() > 1)
    {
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
    let sources: Vec<&String> = fields
        .map(|(name, _)| name)
        .filter(|name| !NON_SOURCE_FIELDS.contains(&name.as_str()))
        .collect();
    for extra in sources.iter().skip(1) {
        let detail = "may not specify more than 1 volume type";
        errors.push(FieldError::forbidden(format!("spec.{extra}"), detail));
    }
    for source in ["hostPath", "local"] {
        if !spec[source].is_null() && text(&spec[source], "path").is_empty() {
            errors.push(FieldError::required(format!("spec.{source}.path"), ""));
        }
    }
    if !spec["local"].is_null() && node.is_null() {
        let detail = "Local volume requires node affinity";
        errors.push(FieldError::required("spec.nodeAffinity", detail));
    }
    if sources.is_empty() {
        errors.push(FieldError::required("spec", "must specify a volume type"));
    }
    class_and_mode(spec, errors);
}

/// Validates a PersistentVolumeClaim's `spec`.
pub(super) fn claim(spec: &Value, errors: &mut Errors) {
    access_modes(spec, "at least 1 access mode is required", errors);
    affinity::selector(&spec["selector"], "spec.selector", errors);
    let (request, path) = (&spec["resources"]["requests"]["storage"], "spec.resources[storage]");
    if request.is_null() {
        errors.push(FieldError::required(path, ""));
    } else {
        size(request, path, errors);
    }
    class_and_mode(spec, errors);
}

/// Validates a StorageClass.
pub(super) fn class(class: &Value, errors: &mut Errors) {
    let provisioner = text(class, "provisioner");
    if provisioner.is_empty() {
        errors.push(FieldError::required("provisioner", ""));
    } else {
        let details = names::validate_qualified_name(&provisioner.to_ascii_lowercase());
        add_invalid("provisioner", provisioner, details, errors);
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

    use crate::validate::tests::validation_errors;

    #[test]
    fn validates_volumes_claims_and_classes() {
        let errors_for = |kind: &str, spec: Value| {
            validation_errors("v1", kind, json!({"metadata": {"name": "v"}, "spec": spec}))
        };
        assert_eq!(
            errors_for("PersistentVolume", json!({})),
            [
                "spec.accessModes: Required value",
                "spec.capacity: Required value",
                "spec.capacity: Unsupported value: null: supported values: \"storage\"",
                "spec: Required value: must specify a volume type",
            ]
        );
        let valid = json!({"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}, "hostPath": {"path": "/a"}});
        assert_eq!(errors_for("PersistentVolume", valid), [""; 0]);
        let invalid =
            json!({"accessModes": ["Sometimes"], "resources": {"requests": {"storage": "0"}}});
        assert_eq!(
            errors_for("PersistentVolumeClaim", invalid),
            [
                "spec.accessModes: Unsupported value: \"Sometimes\": supported values: \"ReadOnlyMany\", \
                 \"ReadWriteMany\", \"ReadWriteOnce\", \"ReadWriteOncePod\"",
                "spec.resources[storage]: Invalid value: \"0\": must be greater than zero",
            ]
        );
        assert_eq!(
            validation_errors(
                "storage.k8s.io/v1",
                "StorageClass",
                json!({"metadata": {"name": "c"}})
            ),
            ["provisioner: Required value"]
        );
    }
}
