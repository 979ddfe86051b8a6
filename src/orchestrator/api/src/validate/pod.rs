//! Validation of pods and pod templates.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{Errors, add_invalid, affinity, container, labels, names, one_of};
use crate::{
    meta::{items, text},
    status::FieldError,
};

/// Maximum number of name servers, the limit of the libc resolver.
const NAME_SERVERS_MAX: usize = 3;

/// Validates a pod template.
pub(super) fn template(template: &Value, path: &str, errors: &mut Errors) {
    labels(&template["metadata"]["labels"], &format!("{path}.labels"), errors);
    spec(&template["spec"], &format!("{path}.spec"), errors);
    if items(template, "spec.ephemeralContainers").next().is_some() {
        let detail = "ephemeral containers not allowed in pod template";
        errors.push(FieldError::forbidden(format!("{path}.spec.ephemeralContainers"), detail));
    }
}

/// Validates a pod's `spec`.
pub(super) fn spec(spec: &Value, path: &str, errors: &mut Errors) {
    let volumes = volumes(spec, path, errors);
    containers(spec, path, &volumes, errors);
    one_of(spec, path, "restartPolicy", &["Always", "OnFailure", "Never"], errors);
    let policies = ["ClusterFirstWithHostNet", "ClusterFirst", "Default", "None"];
    one_of(spec, path, "dnsPolicy", &policies, errors);
    super::non_negative(spec, path, &["terminationGracePeriodSeconds"], errors);
    container::common_security(
        &spec["securityContext"],
        &format!("{path}.securityContext"),
        errors,
    );
    labels(&spec["nodeSelector"], &format!("{path}.nodeSelector"), errors);
    affinity::affinity(&spec["affinity"], &format!("{path}.affinity"), errors);
    name_servers(spec, path, errors);
    affinity::topology_spread(spec, path, errors);
    for (field, validate_name) in [
        ("serviceAccountName", names::validate_subdomain as fn(&str) -> Vec<String>),
        ("nodeName", names::validate_subdomain),
        ("hostname", names::validate_dns_label),
        ("subdomain", names::validate_dns_label),
        ("priorityClassName", names::validate_subdomain),
    ] {
        let value = text(spec, field);
        if !value.is_empty() {
            add_invalid(&format!("{path}.{field}"), value, validate_name(value), errors);
        }
    }
    if let Some(seconds) = spec["activeDeadlineSeconds"].as_i64()
        && !(1..=i64::from(i32::MAX)).contains(&seconds)
    {
        let detail = "must be between 1 and 2147483647, inclusive";
        errors.push(FieldError::invalid(format!("{path}.activeDeadlineSeconds"), seconds, detail));
    }
    for (index, entry) in items(spec, "tolerations").enumerate() {
        toleration(entry, &format!("{path}.tolerations[{index}]"), errors);
    }
}

fn containers(spec: &Value, path: &str, volumes: &BTreeSet<String>, errors: &mut Errors) {
    if items(spec, "containers").next().is_none() {
        errors.push(FieldError::required(format!("{path}.containers"), ""));
    }
    let grace_s = spec["terminationGracePeriodSeconds"].as_i64().unwrap_or(i64::MAX);
    let (mut seen, mut host_ports) = (BTreeSet::new(), BTreeSet::new());
    for list in ["containers", "initContainers"] {
        for (index, entry) in items(spec, list).enumerate() {
            let path = format!("{path}.{list}[{index}]");
            let name = text(entry, "name");
            if !name.is_empty() && !seen.insert(name) {
                errors.push(FieldError::duplicate(format!("{path}.name"), name));
            }
            container::container(entry, &path, volumes, grace_s, errors);
            if list == "initContainers" {
                if text(entry, "restartPolicy") != "Always" {
                    container::init_container(entry, &path, errors);
                }
                continue;
            }
            for (index, port) in items(entry, "ports").enumerate() {
                let Some(number) = port["hostPort"].as_i64().filter(|number| *number > 0) else {
                    continue;
                };
                let field = format!("{path}.ports[{index}].hostPort");
                if spec["hostNetwork"] == true && port["containerPort"] != number {
                    let detail = "must match `containerPort` when `hostNetwork` is true";
                    errors.push(FieldError::invalid(field.clone(), number, detail));
                }
                let key = format!("{}/{}/{number}", text(port, "protocol"), text(port, "hostIP"));
                if !host_ports.insert(key.clone()) {
                    errors.push(FieldError::duplicate(field, key));
                }
            }
        }
    }
}

fn name_servers(spec: &Value, path: &str, errors: &mut Errors) {
    let count = items(spec, "dnsConfig.nameservers").count();
    let field = format!("{path}.dnsConfig.nameservers");
    if text(spec, "dnsPolicy") == "None" && spec["dnsConfig"].is_null() {
        let detail = "must provide `dnsConfig` when `dnsPolicy` is None";
        errors.push(FieldError::required(format!("{path}.dnsConfig"), detail));
    } else if text(spec, "dnsPolicy") == "None" && count == 0 {
        let detail = "must provide at least one DNS nameserver when `dnsPolicy` is None";
        errors.push(FieldError::required(field, detail));
    } else if count > NAME_SERVERS_MAX {
        let detail = format!("must not have more than {NAME_SERVERS_MAX} nameservers");
        errors.push(FieldError::invalid(field, spec["dnsConfig"]["nameservers"].clone(), &detail));
    }
}

fn toleration(toleration: &Value, path: &str, errors: &mut Errors) {
    let get = |field: &str| text(toleration, field);
    let (key, operator, value) = (get("key"), get("operator"), get("value"));
    if !key.is_empty() {
        add_invalid(&format!("{path}.key"), key, names::validate_qualified_name(key), errors);
    } else if operator != "Exists" {
        let detail = "operator must be Exists when `key` is empty, which means \"match all values and all keys\"";
        errors.push(FieldError::invalid(format!("{path}.operator"), operator, detail));
    }
    if !toleration["tolerationSeconds"].is_null() && get("effect") != "NoExecute" {
        let detail = "effect must be 'NoExecute' when `tolerationSeconds` is set";
        errors.push(FieldError::invalid(format!("{path}.effect"), get("effect"), detail));
    }
    if operator == "Exists" && !value.is_empty() {
        let detail = "value must be empty when `operator` is 'Exists'";
        errors.push(FieldError::invalid(format!("{path}.operator"), value, detail));
    }
    one_of(toleration, path, "operator", &["Equal", "Exists"], errors);
    one_of(toleration, path, "effect", &["NoSchedule", "PreferNoSchedule", "NoExecute"], errors);
}

/// Validates the volumes and returns their names.
fn volumes(spec: &Value, path: &str, errors: &mut Errors) -> BTreeSet<String> {
    let mut seen = BTreeSet::new();
    for (index, volume) in items(spec, "volumes").enumerate() {
        let path = format!("{path}.volumes[{index}]");
        let name = text(volume, "name");
        if name.is_empty() {
            errors.push(FieldError::required(format!("{path}.name"), ""));
        } else {
            add_invalid(&format!("{path}.name"), name, names::validate_dns_label(name), errors);
        }
        if !seen.insert(name.to_owned()) {
            errors.push(FieldError::duplicate(format!("{path}.name"), name));
        }
        let sources = volume.as_object().into_iter().flatten().filter(|(key, _)| *key != "name");
        if sources.count() > 1 {
            let detail = "may not specify more than 1 volume type";
            errors.push(FieldError::forbidden(path.clone(), detail));
        }
        for source in ["secret", "configMap", "downwardAPI"] {
            for (index, item) in items(&volume[source], "items").enumerate() {
                let item_path = text(item, "path");
                let detail = if item_path.starts_with('/') {
                    "must be a relative path"
                } else if item_path.split('/').any(|part| part == "..") {
                    "must not contain '..'"
                } else {
                    continue;
                };
                let path = format!("{path}.{source}.items[{index}].path");
                errors.push(FieldError::invalid(path, item_path, detail));
            }
        }
        for (source, field) in
            [("hostPath", "path"), ("secret", "secretName"), ("configMap", "name")]
        {
            if !volume[source].is_null() && text(&volume[source], field).is_empty() {
                errors.push(FieldError::required(format!("{path}.{source}.{field}"), ""));
            }
        }
    }
    seen
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::validate::tests::{pod_errors, validation_errors};

    fn pod(spec: serde_json::Value) -> Vec<String> {
        validation_errors("v1", "Pod", json!({"metadata": {"name": "p"}, "spec": spec}))
    }

    #[test]
    fn validates_deadline_dns_and_tolerations() {
        let invalid = json!({"activeDeadlineSeconds": 0, "dnsPolicy": "None", "tolerations": [{"operator": "Equal"}]});
        assert_eq!(
            pod_errors(invalid),
            [
                "spec.dnsConfig: Required value: must provide `dnsConfig` when `dnsPolicy` is None",
                "spec.activeDeadlineSeconds: Invalid value: 0: must be between 1 and 2147483647, inclusive",
                "spec.tolerations[0].operator: Invalid value: \"Equal\": operator must be Exists when `key` is empty, \
                 which means \"match all values and all keys\"",
            ]
        );
    }

    #[test]
    fn pod_errors_match_kubernetes() {
        assert_eq!(pod(json!({"containers": [{"name": "a", "image": "x"}]})), [""; 0]);
        assert_eq!(pod(json!({})), ["spec.containers: Required value"]);
        let invalid = json!({"containers": [
            {"name": "a", "ports": [{"containerPort": 70000}], "volumeMounts": [{"name": "v", "mountPath": "/v"}]},
            {"name": "a", "image": "x", "resources": {"requests": {"cpu": "2"}, "limits": {"cpu": "1"}}},
        ], "restartPolicy": "Sometimes"});
        assert_eq!(
            pod(invalid),
            [
                "spec.containers[0].image: Required value",
                "spec.containers[0].ports[0].containerPort: Invalid value: 70000: must be between 1 and 65535, inclusive",
                "spec.containers[0].volumeMounts[0].name: Not found: \"v\"",
                "spec.containers[1].name: Duplicate value: \"a\"",
                "spec.containers[1].resources.requests: Invalid value: \"2\": must be less than or equal to cpu limit of 1",
                "spec.restartPolicy: Unsupported value: \"Sometimes\": supported values: \"Always\", \"OnFailure\", \"Never\"",
            ]
        );
    }
}
