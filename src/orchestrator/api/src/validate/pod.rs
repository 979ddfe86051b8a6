//! Rules for pods and templates.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{Errors, affinity, container, faults, labels, names, one_of};
use crate::{
    meta::{items, text},
    status::FieldError,
};

/// Name servers that a pod may have, as in the library that asks them.
const NAME_SERVERS_MAX: usize = 3;

/// A template inside a workload.
pub(super) fn template(template: &Value, at: &str, errors: &mut Errors) {
    labels(&template["metadata"]["labels"], &format!("{at}.labels"), errors);
    spec(&template["spec"], &format!("{at}.spec"), errors);
    if items(template, "spec.ephemeralContainers").next().is_some() {
        let why = "ephemeral containers not allowed in pod template";
        errors.push(FieldError::forbidden(format!("{at}.spec.ephemeralContainers"), why));
    }
}

/// A pod's `spec`.
pub(super) fn spec(spec: &Value, at: &str, errors: &mut Errors) {
    let volumes = volumes(spec, at, errors);
    containers(spec, at, &volumes, errors);
    one_of(spec, at, "restartPolicy", &["Always", "OnFailure", "Never"], errors);
    let policies = ["ClusterFirstWithHostNet", "ClusterFirst", "Default", "None"];
    one_of(spec, at, "dnsPolicy", &policies, errors);
    super::natural(spec, at, &["terminationGracePeriodSeconds"], errors);
    container::seccomp(&spec["securityContext"], &format!("{at}.securityContext"), errors);
    labels(&spec["nodeSelector"], &format!("{at}.nodeSelector"), errors);
    affinity::affinity(&spec["affinity"], &format!("{at}.affinity"), errors);
    name_servers(spec, at, errors);
    affinity::spread(spec, at, errors);
    for (field, is_name) in [
        ("serviceAccountName", names::of_subdomain as fn(&str) -> Vec<String>),
        ("nodeName", names::of_subdomain),
        ("hostname", names::of_label),
        ("subdomain", names::of_label),
        ("priorityClassName", names::of_subdomain),
    ] {
        let value = text(spec, field);
        if !value.is_empty() {
            faults(&format!("{at}.{field}"), value, is_name(value), errors);
        }
    }
    if let Some(seconds) = spec["activeDeadlineSeconds"].as_i64()
        && !(1..=i64::from(i32::MAX)).contains(&seconds)
    {
        let why = "must be between 1 and 2147483647, inclusive";
        errors.push(FieldError::invalid(format!("{at}.activeDeadlineSeconds"), seconds, why));
    }
    for (index, one) in items(spec, "tolerations").enumerate() {
        toleration(one, &format!("{at}.tolerations[{index}]"), errors);
    }
}

fn containers(spec: &Value, at: &str, volumes: &BTreeSet<String>, errors: &mut Errors) {
    if items(spec, "containers").next().is_none() {
        errors.push(FieldError::required(format!("{at}.containers"), ""));
    }
    let grace_s = spec["terminationGracePeriodSeconds"].as_i64().unwrap_or(i64::MAX);
    let (mut seen, mut taken) = (BTreeSet::new(), BTreeSet::new());
    for list in ["containers", "initContainers"] {
        for (index, one) in items(spec, list).enumerate() {
            let at = format!("{at}.{list}[{index}]");
            let name = text(one, "name");
            if !name.is_empty() && !seen.insert(name) {
                errors.push(FieldError::duplicate(format!("{at}.name"), name));
            }
            container::container(one, &at, volumes, grace_s, errors);
            if list == "initContainers" {
                if text(one, "restartPolicy") != "Always" {
                    container::only_starts(one, &at, errors);
                }
                continue;
            }
            for (index, port) in items(one, "ports").enumerate() {
                let Some(number) = port["hostPort"].as_i64().filter(|number| *number > 0) else {
                    continue;
                };
                let field = format!("{at}.ports[{index}].hostPort");
                if spec["hostNetwork"] == true && port["containerPort"] != number {
                    let why = "must match `containerPort` when `hostNetwork` is true";
                    errors.push(FieldError::invalid(field.clone(), number, why));
                }
                let place = format!("{}/{}/{number}", text(port, "protocol"), text(port, "hostIP"));
                if !taken.insert(place.clone()) {
                    errors.push(FieldError::duplicate(field, place));
                }
            }
        }
    }
}

fn name_servers(spec: &Value, at: &str, errors: &mut Errors) {
    let count = items(spec, "dnsConfig.nameservers").count();
    let field = format!("{at}.dnsConfig.nameservers");
    if text(spec, "dnsPolicy") == "None" && spec["dnsConfig"].is_null() {
        let why = "must provide `dnsConfig` when `dnsPolicy` is None";
        errors.push(FieldError::required(format!("{at}.dnsConfig"), why));
    } else if text(spec, "dnsPolicy") == "None" && count == 0 {
        let why = "must provide at least one DNS nameserver when `dnsPolicy` is None";
        errors.push(FieldError::required(field, why));
    } else if count > NAME_SERVERS_MAX {
        let why = format!("must not have more than {NAME_SERVERS_MAX} nameservers");
        errors.push(FieldError::invalid(field, spec["dnsConfig"]["nameservers"].clone(), &why));
    }
}

fn toleration(toleration: &Value, at: &str, errors: &mut Errors) {
    let part = |field: &str| text(toleration, field);
    let (key, operator, value) = (part("key"), part("operator"), part("value"));
    if !key.is_empty() {
        faults(&format!("{at}.key"), key, names::of_key(key), errors);
    } else if operator != "Exists" {
        let why = "operator must be Exists when `key` is empty, which means \"match all values and all keys\"";
        errors.push(FieldError::invalid(format!("{at}.operator"), operator, why));
    }
    if !toleration["tolerationSeconds"].is_null() && part("effect") != "NoExecute" {
        let why = "effect must be 'NoExecute' when `tolerationSeconds` is set";
        errors.push(FieldError::invalid(format!("{at}.effect"), part("effect"), why));
    }
    if operator == "Exists" && !value.is_empty() {
        let why = "value must be empty when `operator` is 'Exists'";
        errors.push(FieldError::invalid(format!("{at}.operator"), value, why));
    }
    one_of(toleration, at, "operator", &["Equal", "Exists"], errors);
    one_of(toleration, at, "effect", &["NoSchedule", "PreferNoSchedule", "NoExecute"], errors);
}

/// Names of the volumes.
fn volumes(spec: &Value, at: &str, errors: &mut Errors) -> BTreeSet<String> {
    let mut seen = BTreeSet::new();
    for (index, volume) in items(spec, "volumes").enumerate() {
        let at = format!("{at}.volumes[{index}]");
        let name = text(volume, "name");
        if name.is_empty() {
            errors.push(FieldError::required(format!("{at}.name"), ""));
        } else {
            faults(&format!("{at}.name"), name, names::of_label(name), errors);
        }
        if !seen.insert(name.to_owned()) {
            errors.push(FieldError::duplicate(format!("{at}.name"), name));
        }
        let sources = volume.as_object().into_iter().flatten().filter(|(key, _)| *key != "name");
        if sources.count() > 1 {
            let why = "may not specify more than 1 volume type";
            errors.push(FieldError::forbidden(at.clone(), why));
        }
        for source in ["secret", "configMap", "downwardAPI"] {
            for (index, item) in items(&volume[source], "items").enumerate() {
                let path = text(item, "path");
                let why = if path.starts_with('/') {
                    "must be a relative path"
                } else if path.split('/').any(|part| part == "..") {
                    "must not contain '..'"
                } else {
                    continue;
                };
                let at = format!("{at}.{source}.items[{index}].path");
                errors.push(FieldError::invalid(at, path, why));
            }
        }
        for (source, field) in
            [("hostPath", "path"), ("secret", "secretName"), ("configMap", "name")]
        {
            if !volume[source].is_null() && text(&volume[source], field).is_empty() {
                errors.push(FieldError::required(format!("{at}.{source}.{field}"), ""));
            }
        }
    }
    seen
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::validate::tests::{complaints, of_pod};

    fn pod(spec: serde_json::Value) -> Vec<String> {
        complaints("v1", "Pod", json!({"metadata": {"name": "p"}, "spec": spec}))
    }

    #[test]
    fn pods_have_deadlines_and_name_servers() {
        let wrong = json!({"activeDeadlineSeconds": 0, "dnsPolicy": "None", "tolerations": [{"operator": "Equal"}]});
        assert_eq!(
            of_pod(wrong),
            [
                "spec.dnsConfig: Required value: must provide `dnsConfig` when `dnsPolicy` is None",
                "spec.activeDeadlineSeconds: Invalid value: 0: must be between 1 and 2147483647, inclusive",
                "spec.tolerations[0].operator: Invalid value: \"Equal\": operator must be Exists when `key` is empty, \
                 which means \"match all values and all keys\"",
            ]
        );
    }

    #[test]
    fn pods_are_checked_as_kubernetes_does() {
        assert_eq!(pod(json!({"containers": [{"name": "a", "image": "x"}]})), [""; 0]);
        assert_eq!(pod(json!({})), ["spec.containers: Required value"]);
        let wrong = json!({"containers": [
            {"name": "a", "ports": [{"containerPort": 70000}], "volumeMounts": [{"name": "v", "mountPath": "/v"}]},
            {"name": "a", "image": "x", "resources": {"requests": {"cpu": "2"}, "limits": {"cpu": "1"}}},
        ], "restartPolicy": "Sometimes"});
        assert_eq!(
            pod(wrong),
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
