//! Rules for amounts: what containers ask for, and what namespaces allow.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{Errors, faults, names};
use crate::{
    meta::{items, text},
    quantity::Quantity,
    status::FieldError,
};

/// Amounts that containers have by themselves.
const OF_CONTAINERS: [&str; 3] = ["cpu", "memory", "ephemeral-storage"];
/// Kinds that are counted under their plain names.
const COUNTED: [&str; 9] = [
    "pods",
    "resourcequotas",
    "services",
    "replicationcontrollers",
    "secrets",
    "persistentvolumeclaims",
    "configmaps",
    "services.nodeports",
    "services.loadbalancers",
];
const QUOTA_SCOPES: [&str; 7] = [
    "Terminating",
    "NotTerminating",
    "BestEffort",
    "NotBestEffort",
    "PriorityClass",
    "CrossNamespacePodAffinity",
    "VolumeAttributesClass",
];

fn is_huge_pages(name: &str) -> bool {
    name.starts_with("hugepages-")
}

/// Kubernetes itself knows it: everything else comes from a plugin and is counted in whole ones.
fn is_native(name: &str) -> bool {
    !name.contains('/') || name.contains("kubernetes.io/")
}

fn is_of_quota(name: &str) -> bool {
    let bare = name.strip_prefix("requests.").or_else(|| name.strip_prefix("limits."));
    OF_CONTAINERS.contains(&name)
        || COUNTED.contains(&name)
        || is_huge_pages(name)
        || name == "requests.storage"
        || bare.is_some_and(|bare| OF_CONTAINERS.contains(&bare) || is_huge_pages(bare))
}

/// A name that stands for something; `true` if it is well formed.
fn name_of(name: &str, at: &str, errors: &mut Errors) -> bool {
    let wrong = names::of_key(name);
    let is_fine = wrong.is_empty();
    faults(at, name, wrong, errors);
    if is_fine && !name.contains('/') && !is_of_quota(name) && name != "storage" {
        let why = "must be a standard resource type or fully qualified";
        errors.push(FieldError::invalid(at, name, why));
    }
    is_fine
}

fn name_of_containers(name: &str, at: &str, errors: &mut Errors) {
    let is_fine = name_of(name, at, errors);
    if !name.contains('/') {
        if !OF_CONTAINERS.contains(&name) && !is_huge_pages(name) {
            let why = "must be a standard resource for containers";
            errors.push(FieldError::invalid(at, name, why));
        }
    } else if is_fine && !is_native(name) && name.starts_with("requests.") {
        let why = "doesn't follow extended resource name standard";
        errors.push(FieldError::invalid(at, name, why));
    }
}

fn amount(name: &str, value: &Value, at: &str, errors: &mut Errors) {
    let Some(amount) = value.as_str().and_then(Quantity::parse) else { return };
    if amount.is_negative() {
        errors.push(FieldError::invalid(at, value.clone(), super::NOT_NEGATIVE));
    }
    if (COUNTED.contains(&name) || !is_native(name)) && amount != Quantity::of(amount.value()) {
        errors.push(FieldError::invalid(at, value.clone(), "must be an integer"));
    }
}

/// A container's `resources`.
pub(super) fn requirements(resources: &Value, at: &str, errors: &mut Errors) {
    let amounts = |kind: &str| resources[kind].as_object().into_iter().flatten();
    for kind in ["limits", "requests"] {
        for (name, value) in amounts(kind) {
            let at = format!("{at}.{kind}[{name}]");
            name_of_containers(name, &at, errors);
            amount(name, value, &at, errors);
        }
    }
    for (name, value) in amounts("requests") {
        // What is not shared is had as a whole: its limit is its request.
        let is_shared = is_native(name) && !is_huge_pages(name);
        let read = |value: &Value| value.as_str().and_then(Quantity::parse);
        let limit = &resources["limits"][name];
        let Some(most) = read(limit) else {
            if !is_shared {
                let why = "Limit must be set for non overcommitable resources";
                errors.push(FieldError::required(format!("{at}.limits"), why));
            }
            continue;
        };
        let limit = limit.as_str().unwrap_or_default();
        let why = match read(value) {
            Some(wanted) if wanted != most && !is_shared => {
                format!("must be equal to {name} limit of {limit}")
            }
            Some(wanted) if wanted > most => {
                format!("must be less than or equal to {name} limit of {limit}")
            }
            _ => continue,
        };
        errors.push(FieldError::invalid(format!("{at}.requests"), value.clone(), &why));
    }
}

/// A ResourceQuota's `spec`.
pub(super) fn quota(spec: &Value, errors: &mut Errors) {
    for (name, value) in spec["hard"].as_object().into_iter().flatten() {
        let at = format!("spec.hard[{name}]");
        name_of(name, &at, errors);
        if !name.contains('/') && !is_of_quota(name) {
            let why = "must be a standard resource for quota";
            errors.push(FieldError::invalid(at.clone(), name.as_str(), why));
        }
        amount(name, value, &at, errors);
    }
    let scopes: BTreeSet<&str> = items(spec, "scopes").filter_map(Value::as_str).collect();
    let mut refuse = |why: &str| {
        errors.push(FieldError::invalid("spec.scopes", spec["scopes"].clone(), why));
    };
    scopes
        .iter()
        .filter(|one| !QUOTA_SCOPES.contains(one))
        .for_each(|_| refuse("unsupported scope"));
    for one in ["BestEffort", "Terminating"] {
        if scopes.contains(one) && scopes.contains(format!("Not{one}").as_str()) {
            refuse("conflicting scopes");
        }
    }
}

/// A LimitRange's `spec`.
pub(super) fn limit_range(spec: &Value, errors: &mut Errors) {
    const FIELDS: [&str; 5] = ["max", "min", "default", "defaultRequest", "maxLimitRequestRatio"];
    let mut seen = BTreeSet::new();
    for (index, limit) in items(spec, "limits").enumerate() {
        let at = format!("spec.limits[{index}]");
        let of_type = text(limit, "type");
        let is_known = ["Container", "Pod", "PersistentVolumeClaim"].contains(&of_type);
        let wrong = names::of_key(of_type);
        if wrong.is_empty() && !of_type.contains('/') && !is_known {
            let why = "must be a standard limit type or fully qualified";
            errors.push(FieldError::invalid(format!("{at}.type"), of_type, why));
        }
        faults(&format!("{at}.type"), of_type, wrong, errors);
        if !seen.insert(of_type) {
            errors.push(FieldError::duplicate(format!("{at}.type"), of_type));
        }
        let mut known = BTreeSet::new();
        for field in FIELDS {
            if of_type == "Pod" && field.starts_with("default") && !limit[field].is_null() {
                let why = "may not be specified when `type` is 'Pod'";
                errors.push(FieldError::forbidden(format!("{at}.{field}"), why));
                continue;
            }
            for (name, _) in limit[field].as_object().into_iter().flatten() {
                let at = format!("{at}.{field}[{name}]");
                if ["Pod", "Container"].contains(&of_type) {
                    name_of_containers(name, &at, errors);
                } else {
                    name_of(name, &at, errors);
                }
                known.insert(name.as_str());
            }
        }
        let storage = |field: &str| limit[field]["storage"].is_string();
        if of_type == "PersistentVolumeClaim" && !storage("min") && !storage("max") {
            let why =
                "either minimum or maximum storage value is required, but neither was provided";
            errors.push(FieldError::required(format!("{at}.limits"), why));
        }
        for name in known {
            in_order(limit, name, &at, errors);
        }
    }
}

/// The bounds of one resource must leave room for each other.
fn in_order(limit: &Value, name: &str, at: &str, errors: &mut Errors) {
    // The lesser with its name, the greater with its, and the field that is blamed.
    const PAIRS: [(&str, &str, &str, &str, &str); 6] = [
        ("min", "min value", "max", "max value", "min"),
        ("min", "min value", "defaultRequest", "default request value", "defaultRequest"),
        ("defaultRequest", "default request value", "max", "max value", "defaultRequest"),
        (
            "defaultRequest",
            "default request value",
            "default",
            "default limit value",
            "defaultRequest",
        ),
        ("min", "min value", "default", "default value", "default"),
        ("default", "default value", "max", "max value", "default"),
    ];
    let read = |field: &str| {
        let text = limit[field][name].as_str()?;
        // Pods have no defaults, which is told elsewhere.
        let counts = limit["type"] != "Pod" || !field.starts_with("default");
        Some((Quantity::parse(text).filter(|_| counts)?, text))
    };
    for (less, less_name, more, more_name, blamed) in PAIRS {
        let (Some((least, low)), Some((most, high))) = (read(less), read(more)) else { continue };
        if least > most {
            let why = format!("{less_name} {low} is greater than {more_name} {high}");
            // The last two show the bound, not what is beyond it.
            let shown = match (less, blamed) {
                ("min", "default") => low,
                ("default", _) => high,
                _ => limit[blamed][name].as_str().unwrap_or_default(),
            };
            errors.push(FieldError::invalid(format!("{at}.{blamed}[{name}]"), shown, &why));
        }
    }
    if let Some((ratio, text)) = read("maxLimitRequestRatio")
        && ratio < Quantity::of(1)
    {
        let why = format!("ratio {text} is less than 1");
        errors.push(FieldError::invalid(format!("{at}.maxLimitRequestRatio[{name}]"), text, &why));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::validate::tests::complaints;

    fn container(resources: Value) -> Vec<String> {
        let container = json!({"name": "a", "image": "x", "resources": resources});
        let template = json!({"spec": {"containers": [container]}});
        let object = json!({"metadata": {"name": "t"}, "template": template});
        complaints("v1", "PodTemplate", object)
    }

    #[test]
    fn containers_ask_for_what_there_is() {
        let at = "template.spec.containers[0].resources";
        for (resources, want) in [
            (json!({"requests": {"cpu": "1"}, "limits": {"example.com/gpu": "1"}}), vec![]),
            (
                json!({"limits": {"foo": "1"}}),
                vec![
                    ".limits[foo]: Invalid value: \"foo\": must be a standard resource type or fully qualified",
                    ".limits[foo]: Invalid value: \"foo\": must be a standard resource for containers",
                ],
            ),
            (
                json!({"requests": {"example.com/gpu": "1"}}),
                vec![".limits: Required value: Limit must be set for non overcommitable resources"],
            ),
            (
                json!({"requests": {"example.com/gpu": "1"}, "limits": {"example.com/gpu": "2"}}),
                vec![
                    ".requests: Invalid value: \"1\": must be equal to example.com/gpu limit of 2",
                ],
            ),
            (
                json!({"requests": {"cpu": "-1"}}),
                vec![".requests[cpu]: Invalid value: \"-1\": must be greater than or equal to 0"],
            ),
        ] {
            let want: Vec<String> = want.iter().map(|one| format!("{at}{one}")).collect();
            assert_eq!(container(resources), want);
        }
    }

    #[test]
    fn limits_and_quotas_must_make_sense() {
        let spec = |kind: &str, spec: Value| {
            complaints("v1", kind, json!({"metadata": {"name": "l"}, "spec": spec}))
        };
        let range = |limit: Value| spec("LimitRange", json!({"limits": [limit]}));
        assert_eq!(
            range(json!({"type": "Container", "max": {"cpu": "1"}, "min": {"cpu": "500m"}})),
            [""; 0]
        );
        assert_eq!(
            range(
                json!({"type": "Pod", "default": {"cpu": "1"}, "max": {"cpu": "1"}, "min": {"cpu": "2"}})
            ),
            [
                "spec.limits[0].default: Forbidden: may not be specified when `type` is 'Pod'",
                "spec.limits[0].min[cpu]: Invalid value: \"2\": min value 2 is greater than max value 1",
            ]
        );
        assert_eq!(
            range(json!({"type": "Node"})),
            [
                "spec.limits[0].type: Invalid value: \"Node\": must be a standard limit type or fully qualified"
            ]
        );
        assert_eq!(
            spec(
                "ResourceQuota",
                json!({"hard": {"pods": "1500m", "requests.cpu": "1", "count/jobs.batch": "2", "x": "1"}})
            ),
            [
                "spec.hard[pods]: Invalid value: \"1500m\": must be an integer",
                "spec.hard[x]: Invalid value: \"x\": must be a standard resource type or fully qualified",
                "spec.hard[x]: Invalid value: \"x\": must be a standard resource for quota",
            ]
        );
    }
}
