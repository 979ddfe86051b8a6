//! What must not change in an object that is there.

use serde_json::Value;

use super::{Errors, storage::NOT_SOURCES};
use crate::{
    kinds::Resource,
    meta::{at, text},
    quantity::Quantity,
    status::FieldError,
};

const IMMUTABLE: &str = "field is immutable";

/// What is wrong with `new` in the place of `old`. What was accepted once holds nothing up: neither a change elsewhere
/// nor a controller's release.
#[must_use]
pub fn replaced(resource: &Resource, old: &Value, new: &Value) -> Vec<FieldError> {
    let mut errors = super::object(resource, new);
    errors.extend(changed(resource, old, new));
    if !errors.is_empty() {
        let known = super::object(resource, old);
        errors.retain(|error| !known.contains(error));
    }
    errors
}

/// What is wrong with a change from `old` to `new`.
fn changed(resource: &Resource, old: &Value, new: &Value) -> Vec<FieldError> {
    let mut errors = Errors::new();
    let immutable: &[&str] = match resource.kind {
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
        if at(old, path) != at(new, path) {
            let shown = match *path {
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
                path => at(new, path).clone(),
            };
            errors.push(FieldError::invalid(*path, shown, IMMUTABLE));
        }
    }
    if resource.kind == "Job" {
        completions(&old["spec"], &new["spec"], &mut errors);
    }
    match resource.kind {
        "Pod" => pod(old, new, &mut errors),
        "ConfigMap" | "Secret" if old["immutable"] == true => {
            for field in ["immutable", "data", "binaryData"] {
                if old[field] != new[field] {
                    let why = "field is immutable when `immutable` is set";
                    errors.push(FieldError::forbidden(field, why));
                }
            }
        }
        "StorageClass" => {
            for field in ["parameters", "provisioner", "reclaimPolicy"] {
                if old[field] != new[field] {
                    let why = format!("updates to {field} are forbidden.");
                    errors.push(FieldError::forbidden(field, &why));
                }
            }
        }
        "Job"
            if old["spec"]["template"] != new["spec"]["template"]
                && old["spec"]["suspend"] != true =>
        {
            let shown = new["spec"]["template"].clone();
            errors.push(FieldError::invalid("spec.template", shown, IMMUTABLE));
        }
        "PersistentVolume" if source_of(old) != source_of(new) => {
            let why = "spec.persistentvolumesource is immutable after creation";
            errors.push(FieldError::forbidden("spec.persistentvolumesource", why));
        }
        "Node"
            if !text(old, "spec.podCIDR").is_empty()
                && old["spec"]["podCIDR"] != new["spec"]["podCIDR"] =>
        {
            let why = "node updates may not change podCIDR except from \"\" to valid";
            errors.push(FieldError::forbidden("spec.podCIDRs", why));
        }
        "Service" => service(old, new, &mut errors),
        "StatefulSet" => stateful_set(&old["spec"], &new["spec"], &mut errors),
        "PersistentVolumeClaim" => claim(old, new, &mut errors),
        _ => {}
    }
    errors
}

/// Where a volume's data is: what is none of its other fields.
fn source_of(volume: &Value) -> Vec<(&String, &Value)> {
    let all = volume["spec"].as_object().into_iter().flatten();
    all.filter(|(field, _)| !NOT_SOURCES.contains(&field.as_str())).collect()
}

fn service(old: &Value, new: &Value, errors: &mut Errors) {
    let (before, after) = (text(old, "spec.clusterIP"), text(new, "spec.clusterIP"));
    let had_none = before.is_empty() || text(old, "spec.type") == "ExternalName";
    if before != after && !had_none && text(new, "spec.type") != "ExternalName" {
        errors.push(FieldError::invalid(
            "spec.clusterIPs[0]",
            new["spec"]["clusterIPs"].clone(),
            "may not change once set",
        ));
    }
}

fn stateful_set(old: &Value, new: &Value, errors: &mut Errors) {
    const FREE: [&str; 7] = [
        "replicas",
        "ordinals",
        "template",
        "updateStrategy",
        "revisionHistoryLimit",
        "persistentVolumeClaimRetentionPolicy",
        "minReadySeconds",
    ];
    if without(old, &FREE) != without(new, &FREE) {
        let why = "updates to statefulset spec for fields other than 'replicas', 'ordinals', 'template', \
                   'updateStrategy', 'revisionHistoryLimit', 'persistentVolumeClaimRetentionPolicy' and \
                   'minReadySeconds' are forbidden";
        errors.push(FieldError::forbidden("spec", why));
    }
}

/// Numbered pods may become more or fewer together with those that run at once.
fn completions(old: &Value, new: &Value, errors: &mut Errors) {
    let (field, wanted) = ("spec.completions", &new["completions"]);
    if old["completions"] == *wanted {
        return;
    }
    if new["completionMode"] != "Indexed" {
        errors.push(FieldError::invalid(field, wanted.clone(), IMMUTABLE));
    } else if !wanted.is_null() && *wanted != new["parallelism"] {
        let why = "can only be modified in tandem with spec.parallelism";
        errors.push(FieldError::invalid(field, wanted.clone(), why));
    }
}

fn claim(old: &Value, new: &Value, errors: &mut Errors) {
    let is_bound = text(new, "status.phase") == "Bound";
    // It gets a volume once; a bound one may grow.
    let mut free = Vec::new();
    if text(old, "spec.volumeName").is_empty() {
        free.push("volumeName");
    }
    if old["spec"]["storageClassName"].is_null() {
        free.push("storageClassName");
    }
    if is_bound {
        free.extend(["resources", "volumeAttributesClassName"]);
    }
    if without(&old["spec"], &free) != without(&new["spec"], &free) {
        let why = "spec is immutable after creation except resources.requests and volumeAttributesClassName for bound claims";
        errors.push(FieldError::forbidden("spec", why));
    }
    let size = |object: &Value, path: &str| {
        Quantity::parse(at(object, path)["storage"].as_str().unwrap_or("0")).unwrap_or_default()
    };
    let wanted = size(new, "spec.resources.requests");
    // Less than was asked for last is fine while there is more than that not yet.
    if wanted < size(old, "spec.resources.requests") && wanted <= size(old, "status.capacity") {
        let why = "field can not be less than status.capacity";
        errors.push(FieldError::forbidden("spec.resources.requests.storage", why));
    }
}

fn without(spec: &Value, fields: &[&str]) -> Value {
    let kept =
        spec.as_object().into_iter().flatten().filter(|(name, _)| !fields.contains(&name.as_str()));
    kept.map(|(name, value)| (name.clone(), value.clone())).collect()
}

/// Of a pod only a few fields may change.
fn pod(old: &Value, new: &Value, errors: &mut Errors) {
    const WHY: &str = "pod updates may not change fields other than `spec.containers[*].image`,`spec.initContainers[*].image`,\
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
            let why = "pod updates may not add or remove containers";
            errors.push(FieldError::forbidden(format!("spec.{list}"), why));
            return;
        }
        for (before, after) in before.iter().zip(after) {
            after["image"] = before["image"].clone();
        }
    }
    if allowed != *before {
        errors.push(FieldError::forbidden("spec", WHY));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::kinds::find;

    #[test]
    fn a_pod_may_change_its_image_and_little_else() {
        let pods = find("", "v1", "pods").unwrap();
        let old = json!({"spec": {"nodeName": "a", "containers": [{"name": "c", "image": "x"}]}});
        let mut new = old.clone();
        new["spec"]["containers"][0]["image"] = "y".into();
        new["spec"]["activeDeadlineSeconds"] = 5.into();
        assert!(changed(pods, &old, &new).is_empty());
        new["spec"]["nodeName"] = "b".into();
        assert!(
            changed(pods, &old, &new)[0]
                .to_string()
                .starts_with("spec: Forbidden: pod updates may not")
        );
    }

    #[test]
    fn jobs_and_claims_stay_what_they_are() {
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
            let found = changed(find(group, "v1", plural).unwrap(), &old, &new);
            let found: Vec<String> = found.iter().map(ToString::to_string).collect();
            assert_eq!(found.join("; "), want);
        }
    }

    #[test]
    fn selectors_stay() {
        let deployments = find("apps", "v1", "deployments").unwrap();
        let object = |app: &str| json!({"spec": {"selector": {"matchLabels": {"app": app}}}});
        let found = changed(deployments, &object("a"), &object("b"));
        assert_eq!(
            found[0].to_string(),
            "spec.selector: Invalid value: {\"matchLabels\":{\"app\":\"b\"}}: field is immutable"
        );
    }
}
