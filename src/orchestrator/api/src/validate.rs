//! Object validation with Kubernetes-compatible messages. Errors accumulate so that all are
//! reported at once.
//!
//! Objects must already be defaulted. Rules that matter only to Kubernetes controllers not
//! implemented here are omitted.

mod affinity;
mod batch;
mod container;
mod data;
mod ephemeral;
mod network;
mod pod;
mod resources;
mod service;
mod storage;
mod update;
mod warnings;
mod workload;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::Value;

use crate::{
    kinds::Resource,
    meta::{items, text},
    names,
    status::FieldError,
};

pub use ephemeral::ephemeral_containers;
pub use update::on_update;
pub use warnings::warnings;

/// Maximum total size of an object's annotations.
const ANNOTATION_BYTES_MAX: usize = 256 << 10;
/// Maximum length of a CronJob name. Its Job names are 11 characters longer.
const CRON_JOB_NAME_MAX: usize = 52;
/// The built-in priority classes.
const SYSTEM_CLASSES: [(&str, i64); 2] =
    [("system-cluster-critical", 2_000_000_000), ("system-node-critical", 2_000_001_000)];

/// Largest TCP or UDP port.
const PORT_MAX: i64 = 65_535;
const PORT_RANGE_ERROR: &str = "must be between 1 and 65535, inclusive";
const NEGATIVE_ERROR: &str = "must be greater than or equal to 0";

/// Finalizers that need no domain prefix.
const STANDARD_FINALIZERS: [&str; 3] = ["kubernetes", "orphan", "foregroundDeletion"];

/// Accumulated validation errors.
pub(crate) type Errors = Vec<FieldError>;

/// Validates an object before it is stored.
#[must_use]
pub fn object(resource: &Resource, object: &Value) -> Vec<FieldError> {
    let mut errors = Errors::new();
    metadata(resource, object, &mut errors);
    match resource.builtin_kind() {
        "Pod" => pod::spec(&object["spec"], "spec", &mut errors),
        "PodTemplate" => pod::template(&object["template"], "template", &mut errors),
        "Deployment" | "ReplicaSet" | "DaemonSet" | "StatefulSet" | "ReplicationController" => {
            workload::workload(resource.builtin_kind(), object, &mut errors);
        }
        "Job" => batch::job(&object["spec"], "spec", &mut errors),
        "CronJob" => batch::cron_job(&object["spec"], &mut errors),
        "Service" => service::service(&object["spec"], &mut errors),
        "ConfigMap" | "Secret" => data::data(resource.builtin_kind(), object, &mut errors),
        "Role" | "ClusterRole" => rules(object, &mut errors),
        "RoleBinding" | "ClusterRoleBinding" => {
            binding(resource.builtin_kind(), object, &mut errors)
        }
        "PriorityClass" => priority_class(object, &mut errors),
        "HorizontalPodAutoscaler" => workload::autoscaler(&object["spec"], &mut errors),
        "PersistentVolume" => storage::volume(&object["spec"], &mut errors),
        "PersistentVolumeClaim" => storage::claim(&object["spec"], &mut errors),
        "StorageClass" => storage::class(object, &mut errors),
        "PodDisruptionBudget" => workload::disruption_budget(&object["spec"], &mut errors),
        "Ingress" => network::ingress(&object["spec"], &mut errors),
        "NetworkPolicy" => network::policy(&object["spec"], &mut errors),
        "ResourceQuota" => resources::quota(&object["spec"], &mut errors),
        "LimitRange" => resources::limit_range(&object["spec"], &mut errors),
        "Node" => taints(&object["spec"], &mut errors),
        "Lease" => lease(&object["spec"], &mut errors),
        "CertificateSigningRequest" => signing_request(&object["spec"], &mut errors),
        "EndpointSlice" => {
            let address_type = text(object, "addressType");
            if address_type.is_empty() {
                errors.push(FieldError::required("addressType", ""));
            }
        }
        _ => resource.strategy().validate(object, &mut errors),
    }
    errors
}

/// Applies the create-only rules to an object as the client submitted it.
#[must_use]
pub fn on_create(resource: &Resource, object: &Value) -> Vec<FieldError> {
    let mut errors = Errors::new();
    let name = text(object, "metadata.name");
    match resource.builtin_kind() {
        "CronJob" if name.len() > CRON_JOB_NAME_MAX => {
            let detail = format!("must be no more than {CRON_JOB_NAME_MAX} characters");
            errors.push(FieldError::invalid("metadata.name", name, &detail));
        }
        // The selector is generated from the UID, which the client cannot know.
        "Job"
            if !object["spec"]["selector"].is_null()
                && object["spec"]["manualSelector"] != true =>
        {
            let (selector, detail) =
                (object["spec"]["selector"].clone(), "`selector` not auto-generated");
            errors.push(FieldError::invalid("spec.selector", selector, detail));
        }
        "Pod" if items(object, "spec.ephemeralContainers").next().is_some() => {
            errors
                .push(FieldError::forbidden("spec.ephemeralContainers", "cannot be set on create"));
        }
        _ => {}
    }
    errors
}

/// Validates a write to the `status` subresource.
#[must_use]
pub fn validate_status(resource: &Resource, old: &Value, new: &Value) -> Vec<FieldError> {
    let (mut errors, mut preexisting) = (Errors::new(), Errors::new());
    metadata(resource, new, &mut errors);
    metadata(resource, old, &mut preexisting);
    errors.retain(|error| !preexisting.contains(error));
    resource.strategy().validate_status(old, new, &mut errors);
    errors
}

/// Validates a write to a CertificateSigningRequest's `approval` subresource.
#[must_use]
pub fn validate_approval(_old: &Value, new: &Value) -> Vec<FieldError> {
    let has = |name| crate::meta::condition(new, name).is_some();
    let detail = "Approved and Denied conditions are mutually exclusive";
    let error = FieldError::invalid("status.conditions", "Denied", detail);
    if has("Approved") && has("Denied") { vec![error] } else { Vec::new() }
}

fn signing_request(spec: &Value, errors: &mut Errors) {
    if text(spec, "signerName").is_empty() {
        errors.push(FieldError::required("spec.signerName", ""));
    }
    let request = STANDARD.decode(text(spec, "request")).unwrap_or_default();
    if !request.trim_ascii_start().starts_with(b"-----BEGIN CERTIFICATE REQUEST-----") {
        let detail = "PEM block type must be CERTIFICATE REQUEST";
        errors.push(FieldError::invalid("spec.request", text(spec, "request"), detail));
    }
}

/// Adds an invalid-value error for each message.
fn add_invalid(path: &str, value: &str, details: Vec<String>, errors: &mut Errors) {
    errors.extend(details.iter().map(|detail| FieldError::invalid(path, value, detail)));
}

/// Checks that a field is unset or has one of the supported values.
fn one_of(object: &Value, path: &str, field: &str, supported: &[&str], errors: &mut Errors) {
    let value = text(object, field);
    if !value.is_empty() && !supported.contains(&value) {
        errors.push(FieldError::unsupported(format!("{path}.{field}"), value, supported));
    }
}

/// Checks that the given fields are not negative.
fn non_negative(object: &Value, path: &str, fields: &[&str], errors: &mut Errors) {
    for field in fields {
        if let Some(number) = object[*field].as_i64().filter(|number| *number < 0) {
            errors.push(FieldError::invalid(format!("{path}.{field}"), number, NEGATIVE_ERROR));
        }
    }
}

fn taints(spec: &Value, errors: &mut Errors) {
    let mut seen = std::collections::BTreeSet::new();
    for (index, taint) in items(spec, "taints").enumerate() {
        // Kubernetes reports taint errors under `metadata`.
        let path = format!("metadata.taints[{index}]");
        let (key, value, effect) =
            (text(taint, "key"), text(taint, "value"), text(taint, "effect"));
        add_invalid(&format!("{path}.key"), key, names::validate_qualified_name(key), errors);
        add_invalid(&format!("{path}.value"), value, names::validate_label_value(value), errors);
        let effects = ["NoSchedule", "PreferNoSchedule", "NoExecute"];
        if effect.is_empty() {
            errors.push(FieldError::required(format!("{path}.effect"), ""));
        } else if !effects.contains(&effect) {
            errors.push(FieldError::unsupported(format!("{path}.effect"), effect, &effects));
        }
        if !seen.insert((key, effect)) {
            errors.push(FieldError::duplicate(path, taint.clone()));
        }
    }
}

fn lease(spec: &Value, errors: &mut Errors) {
    if let Some(seconds) = spec["leaseDurationSeconds"].as_i64().filter(|seconds| *seconds <= 0) {
        let path = "spec.leaseDurationSeconds";
        errors.push(FieldError::invalid(path, seconds, "must be greater than 0"));
    }
    non_negative(spec, "spec", &["leaseTransitions"], errors);
}

fn metadata(resource: &Resource, object: &Value, errors: &mut Errors) {
    let name = text(object, "metadata.name");
    if name.is_empty() {
        errors.push(FieldError::required("metadata.name", "name or generateName is required"));
    }
    for detail in names::validate_object_name(resource.builtin_kind(), name)
        .iter()
        .filter(|_| !name.is_empty())
    {
        errors.push(FieldError::invalid("metadata.name", name, detail));
    }
    labels(&object["metadata"]["labels"], "metadata.labels", errors);
    annotations(&object["metadata"]["annotations"], "metadata.annotations", errors);
    owners(object, errors);
    let finalizers = items(object, "metadata.finalizers").filter_map(Value::as_str);
    for (index, finalizer) in finalizers.enumerate() {
        let details = names::validate_qualified_name(finalizer);
        for detail in &details {
            errors.push(FieldError::invalid("metadata.finalizers", finalizer, detail));
        }
        if details.is_empty()
            && !finalizer.contains(['/', '.'])
            && !STANDARD_FINALIZERS.contains(&finalizer)
        {
            let detail = "name is neither a standard finalizer name nor is it fully qualified";
            errors.push(FieldError::invalid(
                format!("metadata.finalizers[{index}]"),
                finalizer,
                detail,
            ));
        }
    }
}

fn annotations(annotations: &Value, field: &str, errors: &mut Errors) {
    let mut bytes = 0;
    for (key, value) in annotations.as_object().into_iter().flatten() {
        for detail in names::validate_qualified_name(&key.to_ascii_lowercase()) {
            errors.push(FieldError::invalid(field, key.as_str(), &detail));
        }
        bytes += key.len() + value.as_str().map_or(0, str::len);
    }
    if bytes > ANNOTATION_BYTES_MAX {
        errors.push(FieldError::too_long(field, ANNOTATION_BYTES_MAX));
    }
}

fn owners(object: &Value, errors: &mut Errors) {
    let path = "metadata.ownerReferences";
    let mut first = None;
    for owner in items(object, path) {
        for field in ["apiVersion", "kind", "name", "uid"] {
            if text(owner, field).is_empty() {
                let detail = if field == "apiVersion" {
                    "version must not be empty"
                } else {
                    "must not be empty"
                };
                errors.push(FieldError::invalid(format!("{path}.{field}"), "", detail));
            }
        }
        if owner["controller"] == true {
            let name = format!("{}/{}", text(owner, "kind"), text(owner, "name"));
            match &first {
                Some(first) => {
                    let detail = format!(
                        "Only one reference can have Controller set to true. Found \"true\" in references for {first} and {name}"
                    );
                    errors.push(FieldError::invalid(
                        path,
                        object["metadata"]["ownerReferences"].clone(),
                        &detail,
                    ));
                }
                None => first = Some(name),
            }
        }
    }
}

/// Validates a label map.
pub(crate) fn labels(labels: &Value, field: &str, errors: &mut Errors) {
    for (key, value) in labels.as_object().into_iter().flatten() {
        for detail in names::validate_qualified_name(key) {
            errors.push(FieldError::invalid(field, key.as_str(), &detail));
        }
        let value = value.as_str().unwrap_or_default();
        for detail in names::validate_label_value(value) {
            errors.push(FieldError::invalid(field, value, &detail));
        }
    }
}

fn rules(object: &Value, errors: &mut Errors) {
    for (index, rule) in items(object, "rules").enumerate() {
        let is_missing = |field: &str| items(rule, field).next().is_none();
        if is_missing("verbs") {
            let path = format!("rules[{index}].verbs");
            errors.push(FieldError::required(path, "verbs must contain at least one value"));
        }
        if is_missing("nonResourceURLs") {
            for field in ["apiGroups", "resources"] {
                if is_missing(field) {
                    let detail = "resource rules must supply at least one ";
                    let noun = if field == "apiGroups" { "api group" } else { "resource" };
                    errors.push(FieldError::required(
                        format!("rules[{index}].{field}"),
                        &format!("{detail}{noun}"),
                    ));
                }
            }
        }
    }
}

fn binding(kind: &str, object: &Value, errors: &mut Errors) {
    let role = text(object, "roleRef.kind");
    let supported: &[&str] =
        if kind == "RoleBinding" { &["Role", "ClusterRole"] } else { &["ClusterRole"] };
    if !supported.contains(&role) {
        errors.push(FieldError::unsupported("roleRef.kind", role, supported));
    }
    if text(object, "roleRef.name").is_empty() {
        errors.push(FieldError::required("roleRef.name", ""));
    }
    for (index, subject) in items(object, "subjects").enumerate() {
        let path = |field: &str| format!("subjects[{index}].{field}");
        let kind = text(subject, "kind");
        if !["ServiceAccount", "User", "Group"].contains(&kind) {
            errors.push(FieldError::unsupported(
                path("kind"),
                kind,
                &["ServiceAccount", "User", "Group"],
            ));
        }
        if text(subject, "name").is_empty() {
            errors.push(FieldError::required(path("name"), ""));
        }
        if kind == "ServiceAccount" && text(subject, "namespace").is_empty() {
            errors.push(FieldError::required(path("namespace"), ""));
        }
    }
}

/// Maximum user-defined priority.
const PRIORITY_MAX: i64 = 1_000_000_000;

fn priority_class(object: &Value, errors: &mut Errors) {
    let name = text(object, "metadata.name");
    let value = object["value"].as_i64().unwrap_or(0);
    if name.starts_with("system-") {
        let class = SYSTEM_CLASSES.iter().find(|(class, _)| *class == name);
        let detail = match class {
            None => format!("{name} is not a known system priority class"),
            Some((_, expected)) if value != *expected => {
                format!("value of {name} PriorityClass must be {expected}")
            }
            Some(_) if object["globalDefault"] == true => {
                format!("globalDefault of {name} PriorityClass must be false")
            }
            Some(_) => return,
        };
        let detail = format!(
            "priority class names with 'system-' prefix are reserved for system use only. error: {detail}"
        );
        errors.push(FieldError::forbidden("metadata.name", &detail));
    } else if value > PRIORITY_MAX {
        let detail = format!("maximum allowed value of a user defined priority is {PRIORITY_MAX}");
        errors.push(FieldError::forbidden("value", &detail));
    }
    let (policy, policies) = (text(object, "preemptionPolicy"), ["PreemptLowerPriority", "Never"]);
    if !policies.contains(&policy) {
        errors.push(FieldError::unsupported("preemptionPolicy", policy, &policies));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{defaults, kinds::find_by_kind};

    /// Applies defaults and returns the validation errors.
    pub(super) fn validation_errors(
        api_version: &str,
        kind: &str,
        mut value: Value,
    ) -> Vec<String> {
        let resource = find_by_kind(api_version, kind).unwrap();
        defaults::apply_defaults(resource, &mut value);
        object(resource, &value).iter().map(ToString::to_string).collect()
    }

    /// Returns the validation errors of a pod spec, adding a valid container if it has none.
    pub(super) fn pod_errors(mut spec: Value) -> Vec<String> {
        if spec["containers"].is_null() {
            spec["containers"] = json!([{"name": "a", "image": "x"}]);
        }
        validation_errors("v1", "Pod", json!({"metadata": {"name": "p"}, "spec": spec}))
    }

    #[test]
    fn validates_priority_class_lease_and_node() {
        let errors_for = |api_version: &str, kind: &str, mut object: Value| {
            object["metadata"] = json!({"name": "system-a"});
            validation_errors(api_version, kind, object)
        };
        assert_eq!(
            errors_for("scheduling.k8s.io/v1", "PriorityClass", json!({"value": 1})),
            [
                "metadata.name: Forbidden: priority class names with 'system-' prefix are reserved for system use only. \
                 error: system-a is not a known system priority class",
            ]
        );
        assert_eq!(
            errors_for(
                "coordination.k8s.io/v1",
                "Lease",
                json!({"spec": {"leaseDurationSeconds": 0}})
            ),
            ["spec.leaseDurationSeconds: Invalid value: 0: must be greater than 0"]
        );
        assert_eq!(
            errors_for("v1", "Node", json!({"spec": {"taints": [{"key": "a"}]}})),
            ["metadata.taints[0].effect: Required value"]
        );
    }

    #[test]
    fn applies_create_only_rules() {
        for (api_version, kind, object, want) in [
            (
                "batch/v1",
                "CronJob",
                json!({"metadata": {"name": "a".repeat(53)}}),
                "must be no more than 52 characters",
            ),
            (
                "batch/v1",
                "Job",
                json!({"spec": {"selector": {"matchLabels": {"a": "b"}}}}),
                "spec.selector: Invalid value: {\"matchLabels\":{\"a\":\"b\"}}: `selector` not auto-generated",
            ),
            (
                "v1",
                "Pod",
                json!({"spec": {"ephemeralContainers": [{}]}}),
                "spec.ephemeralContainers: Forbidden: cannot be set on create",
            ),
        ] {
            let errors = on_create(find_by_kind(api_version, kind).unwrap(), &object);
            assert!(errors[0].to_string().ends_with(want), "{errors:?}");
        }
    }

    #[test]
    fn validates_names_labels_and_data() {
        let map = |name: &str, key: &str| {
            validation_errors(
                "v1",
                "ConfigMap",
                json!({"metadata": {"name": name}, "data": {key: "v"}}),
            )
        };
        assert_eq!(map("good", "a.txt"), [""; 0]);
        assert!(
            map("Bad_name", "a")[0]
                .starts_with("metadata.name: Invalid value: \"Bad_name\": a lowercase RFC 1123")
        );
        assert!(map("a", "a b")[0].starts_with("data[a b]: Invalid value"));
        let invalid = json!({"metadata": {"name": "a", "labels": {"k": "not ok"}}});
        assert_eq!(validation_errors("v1", "ServiceAccount", invalid).len(), 1);
    }

    #[test]
    fn validates_role_binding() {
        let invalid = json!({"metadata": {"name": "b"}, "roleRef": {"kind": "Role", "name": "r"},
            "subjects": [{"kind": "ServiceAccount", "name": "s"}]});
        assert_eq!(
            validation_errors("rbac.authorization.k8s.io/v1", "ClusterRoleBinding", invalid),
            [
                "roleRef.kind: Unsupported value: \"Role\": supported values: \"ClusterRole\"",
                "subjects[0].namespace: Required value",
            ]
        );
    }
}
