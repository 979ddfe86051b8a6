//! Update validation: immutable fields.

use serde_json::Value;

use super::{Errors, storage::NON_SOURCE_FIELDS};
use crate::{
    kinds::Resource,
    meta::{text, value_at},
    quantity::Quantity,
    status::FieldError,
};

const IMMUTABLE: &str = "field is immutable";

/// Validates an update from `old` to `new`. Errors that `old` already had are ignored, so they
/// block neither unrelated changes nor a controller releasing the object.
#[must_use]
pub fn on_update(resource: &Resource, old: &Value, new: &Value) -> Vec<FieldError> {
    let mut errors = super::object(resource, new);
    errors.extend(immutable_fields(resource, old, new));
    if !errors.is_empty() {
        let preexisting = super::object(resource, old);
        errors.retain(|error| !preexisting.contains(error));
    }
    if errors.is_empty() {
        resource.strategy().validate_update(old, new, &mut errors);
    }
    errors
}

/// Checks that the update changes no immutable field.
fn immutable_fields(resource: &Resource, old: &Value, new: &Value) -> Vec<FieldError> {
    let mut errors = Errors::new();
    let immutable: &[&str] = match resource.builtin_kind() {
        "Deployment" | "ReplicaSet" | "DaemonSet" => &["spec.selector"],
        "Job" => &["spec.selector", "spec.completionMode"],
        "RoleBinding" | "ClusterRoleBinding" => &["roleRef"],
        "Secret" => &["type"],
        "PriorityClass" => &["value"],
        "EndpointSlice" => &["addressType"],
        "StorageClass" => &["volumeBindingMode"],
        "CertificateSigningRequest" => &["spec"],
        _ => &[],
    };
    for path in immutable {
        if value_at(old, path) != value_at(new, path) {
            let value = match *path {
                "value" => {
                    return vec![FieldError::forbidden(
                        "value",
                        "may not be changed in an update.",
                    )];
                }
                "roleRef" => {
                    return vec![FieldError::invalid(
                        "roleRef",
                        new["roleRef"].clone(),
                        "cannot change roleRef",
                    )];
                }
                path => value_at(new, path).clone(),
            };
            errors.push(FieldError::invalid(*path, value, IMMUTABLE));
        }
    }
    if resource.builtin_kind() == "Job" {
        completions(&old["spec"], &new["spec"], &mut errors);
    }
    match resource.builtin_kind() {
        "Pod" => pod(old, new, &mut errors),
        "ConfigMap" | "Secret" if old["immutable"] == true => {
            for field in ["immutable", "data", "binaryData"] {
                if old[field] != new[field] {
                    let detail = "field is immutable when `immutable` is set";
                    errors.push(FieldError::forbidden(field, detail));
                }
            }
        }
        "StorageClass" => {
            for field in ["parameters", "provisioner", "reclaimPolicy"] {
                if old[field] != new[field] {
                    let detail = format!("updates to {field} are forbidden.");
                    errors.push(FieldError::forbidden(field, &detail));
                }
            }
        }
        "Job"
            if old["spec"]["template"] != new["spec"]["template"]
                && old["spec"]["suspend"] != true =>
        {
            let value = new["spec"]["template"].clone();
            errors.push(FieldError::invalid("spec.template", value, IMMUTABLE));
        }
        "PersistentVolume" if volume_source(old) != volume_source(new) => {
            let detail = "spec.persistentvolumesource is immutable after creation";
            errors.push(FieldError::forbidden("spec.persistentvolumesource", detail));
        }
        "Node"
            if !text(old, "spec.podCIDR").is_empty()
                && old["spec"]["podCIDR"] != new["spec"]["podCIDR"] =>
        {
            let detail = "node updates may not change podCIDR except from \"\" to valid";
            errors.push(FieldError::forbidden("spec.podCIDRs", detail));
        }
        "Service" => service(old, new, &mut errors),
        "StatefulSet" => stateful_set(&old["spec"], &new["spec"], &mut errors),
        "PersistentVolumeClaim" => claim(old, new, &mut errors),
        _ => {}
    }
    errors
}

/// Returns the volume source fields of a PersistentVolume.
fn volume_source(volume: &Value) -> Vec<(&String, &Value)> {
    let fields = volume["spec"].as_object().into_iter().flatten();
    fields.filter(|(field, _)| !NON_SOURCE_FIELDS.contains(&field.as_str())).collect()
}

fn service(old: &Value, new: &Value, errors: &mut Errors) {
    let (before, after) = (text(old, "spec.clusterIP"), text(new, "spec.clusterIP"));
    let was_unset = before.is_empty() || text(old, "spec.type") == "ExternalName";
    if before != after && !was_unset && text(new, "spec.type") != "ExternalName" {
        errors.push(FieldError::invalid(
            "spec.clusterIPs[0]",
            new["spec"]["clusterIPs"].clone(),
            "may not change once set",
        ));
    }
}

fn stateful_set(old: &Value, new: &Value, errors: &mut Errors) {
    const MUTABLE: [&str; 7] = [
        "replicas",
        "ordinals",
        "template",
        "updateStrategy",
        "revisionHistoryLimit",
        "persistentVolumeClaimRetentionPolicy",
        "minReadySeconds",
    ];
    if without(old, &MUTABLE) != without(new, &MUTABLE) {
        let detail = "updates to statefulset spec for fields other than 'replicas', 'ordinals', 'template', \
                   'updateStrategy', 'revisionHistoryLimit', 'persistentVolumeClaimRetentionPolicy' and \
                   'minReadySeconds' are forbidden";
        errors.push(FieldError::forbidden("spec", detail));
    }
}

/// `completions` may change only for Indexed Jobs, and only together with `parallelism`.
fn completions(old: &Value, new: &Value, errors: &mut Errors) {
    let (field, requested) = ("spec.completions", &new["completions"]);
    if old["completions"] == *requested {
        return;
    }
    if new["completionMode"] != "Indexed" {
        errors.push(FieldError::invalid(field, requested.clone(), IMMUTABLE));
    } else if !requested.is_null() && *requested != new["parallelism"] {
        let detail = "can only be modified in tandem with spec.parallelism";
        errors.push(FieldError::invalid(field, requested.clone(), detail));
    }
}

fn claim(old: &Value, new: &Value, errors: &mut Errors) {
    let is_bound = text(new, "status.phase") == "Bound";
    // The volume name and class can be set once. A bound claim can be expanded.
    let mut mutable = Vec::new();
    if text(old, "spec.volumeName").is_empty() {
        mutable.push("volumeName");
    }
    if old["spec"]["storageClassName"].is_null() {
        mutable.push("storageClassName");
    }
    if is_bound {
        mutable.extend(["resources", "volumeAttributesClassName"]);
    }
    if without(&old["spec"], &mutable) != without(&new["spec"], &mutable) {
        let detail = "spec is immutable after creation except resources.requests and volumeAttributesClassName for bound claims";
        errors.push(FieldError::forbidden("spec", detail));
    }
    let size = |object: &Value, path: &str| {
        Quantity::parse(value_at(object, path)["storage"].as_str().unwrap_or("0"))
            .unwrap_or_default()
    };
    let requested = size(new, "spec.resources.requests");
    // The request may shrink as long as it stays above the current capacity.
    if requested < size(old, "spec.resources.requests") && requested <= size(old, "status.capacity")
    {
        let detail = "field can not be less than status.capacity";
        errors.push(FieldError::forbidden("spec.resources.requests.storage", detail));
    }
}

fn without(spec: &Value, fields: &[&str]) -> Value {
    let remaining =
        spec.as_object().into_iter().flatten().filter(|(name, _)| !fields.contains(&name.as_str()));
    remaining.map(|(name, value)| (name.clone(), value.clone())).collect()
}

/// Checks that only the mutable pod fields have changed.
fn pod(old: &Value, new: &Value, errors: &mut Errors) {
    const DETAIL: &str = "pod updates may not change fields other than `spec.containers[*].image`,`spec.initContainers[*].image`,\
         `spec.activeDeadlineSeconds`,`spec.tolerations` (only additions to existing tolerations),\
         `spec.terminationGracePeriodSeconds` (allow it to be set to 1 if it was previously negative)";
    let mut allowed = new["spec"].clone();
    let before = &old["spec"];
    for field in ["activeDeadlineSeconds", "tolerations", "schedulingGates"] {
        match before.get(field) {
            Some(value) => allowed[field] = value.clone(),
            None => {
                if let Some(fields) = allowed.as_object_mut() {
                    fields.remove(field);
                }
            }
        }
    }
    for list in ["containers", "initContainers"] {
        let after = allowed.get_mut(list).and_then(Value::as_array_mut);
        let (Some(before), Some(after)) = (before[list].as_array(), after) else { continue };
        if before.len() != after.len() {
            let detail = "pod updates may not add or remove containers";
            errors.push(FieldError::forbidden(format!("spec.{list}"), detail));
            return;
        }
        for (before, after) in before.iter().zip(after) {
            after["image"] = before["image"].clone();
        }
    }
    if allowed != *before {
        errors.push(FieldError::forbidden("spec", DETAIL));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::kinds::find;

    #[test]
    fn pod_update_allows_only_mutable_fields() {
        let pods = find("", "v1", "pods").unwrap();
        let old = json!({"spec": {"nodeName": "a", "containers": [{"name": "c", "image": "x"}]}});
        let mut new = old.clone();
        new["spec"]["containers"][0]["image"] = "y".into();
        new["spec"]["activeDeadlineSeconds"] = 5.into();
        assert!(immutable_fields(pods, &old, &new).is_empty());
        new["spec"]["nodeName"] = "b".into();
        assert!(
            immutable_fields(pods, &old, &new)[0]
                .to_string()
                .starts_with("spec: Forbidden: pod updates may not")
        );
    }

    #[test]
    fn validates_job_and_claim_updates() {
        let job = |mode: &str, count: i64| json!({"spec": {"completionMode": mode, "completions": count, "parallelism": 3}});
        let claim = |size: &str| {
            json!({"spec": {"resources": {"requests": {"storage": size}}},
                "status": {"phase": "Bound", "capacity": {"storage": "2Gi"}}})
        };
        for (plural, group, old, new, want) in [
            (
                "jobs",
                "batch",
                job("NonIndexed", 2),
                job("NonIndexed", 3),
                "spec.completions: Invalid value: 3: field is immutable",
            ),
            (
                "jobs",
                "batch",
                job("Indexed", 2),
                job("Indexed", 4),
                "spec.completions: Invalid value: 4: can only be modified in tandem with spec.parallelism",
            ),
            ("jobs", "batch", job("Indexed", 2), job("Indexed", 3), ""),
            (
                "persistentvolumeclaims",
                "",
                claim("2Gi"),
                claim("1Gi"),
                "spec.resources.requests.storage: Forbidden: field can not be less than status.capacity",
            ),
            ("persistentvolumeclaims", "", claim("2Gi"), claim("3Gi"), ""),
        ] {
            let errors = immutable_fields(find(group, "v1", plural).unwrap(), &old, &new);
            let errors: Vec<String> = errors.iter().map(ToString::to_string).collect();
            assert_eq!(errors.join("; "), want);
        }
    }

    #[test]
    fn selector_is_immutable() {
        let deployments = find("apps", "v1", "deployments").unwrap();
        let object = |app: &str| json!({"spec": {"selector": {"matchLabels": {"app": app}}}});
        let errors = immutable_fields(deployments, &object("a"), &object("b"));
        assert_eq!(
            errors[0].to_string(),
            "spec.selector: Invalid value: {\"matchLabels\":{\"app\":\"b\"}}: field is immutable"
        );
    }
}
