//! Validation of container resources, ResourceQuotas and LimitRanges.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{Errors, add_invalid, names};
use crate::{
    meta::{items, text},
    quantity::Quantity,
    status::FieldError,
};

/// The standard container resources.
const CONTAINER_RESOURCES: [&str; 3] = ["cpu", "memory", "ephemeral-storage"];
/// Object count quotas that need no `count/` prefix.
const OBJECT_COUNT_RESOURCES: [&str; 9] = [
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

/// Returns whether a resource is built in. All others are extended resources and must be integers.
fn is_native(name: &str) -> bool {
    !name.contains('/') || name.contains("kubernetes.io/")
}

fn is_quota_resource(name: &str) -> bool {
    let bare = name.strip_prefix("requests.").or_else(|| name.strip_prefix("limits."));
    CONTAINER_RESOURCES.contains(&name)
        || OBJECT_COUNT_RESOURCES.contains(&name)
        || is_huge_pages(name)
        || name == "requests.storage"
        || bare.is_some_and(|bare| CONTAINER_RESOURCES.contains(&bare) || is_huge_pages(bare))
}

/// Validates a resource name. Returns whether it is syntactically valid.
fn resource_name(name: &str, path: &str, errors: &mut Errors) -> bool {
    let details = names::validate_qualified_name(name);
    let is_well_formed = details.is_empty();
    add_invalid(path, name, details, errors);
    if is_well_formed && !name.contains('/') && !is_quota_resource(name) && name != "storage" {
        let detail = "must be a standard resource type or fully qualified";
        errors.push(FieldError::invalid(path, name, detail));
    }
    is_well_formed
}

fn container_resource_name(name: &str, path: &str, errors: &mut Errors) {
    let is_well_formed = resource_name(name, path, errors);
    if !name.contains('/') {
        if !CONTAINER_RESOURCES.contains(&name) && !is_huge_pages(name) {
            let detail = "must be a standard resource for containers";
            errors.push(FieldError::invalid(path, name, detail));
        }
    } else if is_well_formed && !is_native(name) && name.starts_with("requests.") {
        let detail = "doesn't follow extended resource name standard";
        errors.push(FieldError::invalid(path, name, detail));
    }
}

fn resource_quantity(name: &str, value: &Value, path: &str, errors: &mut Errors) {
    let Some(quantity) = value.as_str().and_then(Quantity::parse) else { return };
    if quantity.is_negative() {
        errors.push(FieldError::invalid(path, value.clone(), super::NEGATIVE_ERROR));
    }
    if (OBJECT_COUNT_RESOURCES.contains(&name) || !is_native(name))
        && quantity != Quantity::from_units(quantity.value())
    {
        errors.push(FieldError::invalid(path, value.clone(), "must be an integer"));
    }
}

/// Validates a container's `resources`.
pub(super) fn requirements(resources: &Value, path: &str, errors: &mut Errors) {
    let quantities = |kind: &str| resources[kind].as_object().into_iter().flatten();
    for kind in ["limits", "requests"] {
        for (name, value) in quantities(kind) {
            let path = format!("{path}.{kind}[{name}]");
            container_resource_name(name, &path, errors);
            resource_quantity(name, value, &path, errors);
        }
    }
    for (name, value) in quantities("requests") {
        // A resource that cannot be overcommitted must have equal request and limit.
        let can_overcommit = is_native(name) && !is_huge_pages(name);
        let read = |value: &Value| value.as_str().and_then(Quantity::parse);
        let limit = &resources["limits"][name];
        let Some(max) = read(limit) else {
            if !can_overcommit {
                let detail = "Limit must be set for non overcommitable resources";
                errors.push(FieldError::required(format!("{path}.limits"), detail));
            }
            continue;
        };
        let limit = limit.as_str().unwrap_or_default();
        let detail = match read(value) {
            Some(request) if request != max && !can_overcommit => {
                format!("must be equal to {name} limit of {limit}")
            }
            Some(request) if request > max => {
                format!("must be less than or equal to {name} limit of {limit}")
            }
            _ => continue,
        };
        errors.push(FieldError::invalid(format!("{path}.requests"), value.clone(), &detail));
    }
}

/// Validates a ResourceQuota's `spec`.
pub(super) fn quota(spec: &Value, errors: &mut Errors) {
    for (name, value) in spec["hard"].as_object().into_iter().flatten() {
        let path = format!("spec.hard[{name}]");
        resource_name(name, &path, errors);
        if !name.contains('/') && !is_quota_resource(name) {
            let detail = "must be a standard resource for quota";
            errors.push(FieldError::invalid(path.clone(), name.as_str(), detail));
        }
        resource_quantity(name, value, &path, errors);
    }
    let scopes: BTreeSet<&str> = items(spec, "scopes").filter_map(Value::as_str).collect();
    let mut reject = |detail: &str| {
        errors.push(FieldError::invalid("spec.scopes", spec["scopes"].clone(), detail));
    };
    scopes
        .iter()
        .filter(|scope| !QUOTA_SCOPES.contains(scope))
        .for_each(|_| reject("unsupported scope"));
    for scope in ["BestEffort", "Terminating"] {
        if scopes.contains(scope) && scopes.contains(format!("Not{scope}").as_str()) {
            reject("conflicting scopes");
        }
    }
}

/// Validates a LimitRange's `spec`.
pub(super) fn limit_range(spec: &Value, errors: &mut Errors) {
    const FIELDS: [&str; 5] = ["max", "min", "default", "defaultRequest", "maxLimitRequestRatio"];
    let mut seen = BTreeSet::new();
    for (index, limit) in items(spec, "limits").enumerate() {
        let path = format!("spec.limits[{index}]");
        let limit_type = text(limit, "type");
        let is_known = ["Container", "Pod", "PersistentVolumeClaim"].contains(&limit_type);
        let details = names::validate_qualified_name(limit_type);
        if details.is_empty() && !limit_type.contains('/') && !is_known {
            let detail = "must be a standard limit type or fully qualified";
            errors.push(FieldError::invalid(format!("{path}.type"), limit_type, detail));
        }
        add_invalid(&format!("{path}.type"), limit_type, details, errors);
        if !seen.insert(limit_type) {
            errors.push(FieldError::duplicate(format!("{path}.type"), limit_type));
        }
        let mut resource_names = BTreeSet::new();
        for field in FIELDS {
            if limit_type == "Pod" && field.starts_with("default") && !limit[field].is_null() {
                let detail = "may not be specified when `type` is 'Pod'";
                errors.push(FieldError::forbidden(format!("{path}.{field}"), detail));
                continue;
            }
            for (name, _) in limit[field].as_object().into_iter().flatten() {
                let path = format!("{path}.{field}[{name}]");
                if ["Pod", "Container"].contains(&limit_type) {
                    container_resource_name(name, &path, errors);
                } else {
                    resource_name(name, &path, errors);
                }
                resource_names.insert(name.as_str());
            }
        }
        let storage = |field: &str| limit[field]["storage"].is_string();
        if limit_type == "PersistentVolumeClaim" && !storage("min") && !storage("max") {
            let detail =
                "either minimum or maximum storage value is required, but neither was provided";
            errors.push(FieldError::required(format!("{path}.limits"), detail));
        }
        for name in resource_names {
            bounds_order(limit, name, &path, errors);
        }
    }
}

/// Checks that `min <= defaultRequest <= default <= max` for one resource.
fn bounds_order(limit: &Value, name: &str, path: &str, errors: &mut Errors) {
    // (lower field, its label, upper field, its label, field to report)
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
        // Defaults on a Pod limit are already reported by the caller.
        let applies = limit["type"] != "Pod" || !field.starts_with("default");
        Some((Quantity::parse(text).filter(|_| applies)?, text))
    };
    for (lower, lower_name, upper, upper_name, reported) in PAIRS {
        let (Some((min, low)), Some((max, high))) = (read(lower), read(upper)) else { continue };
        if min > max {
            let detail = format!("{lower_name} {low} is greater than {upper_name} {high}");
            // The last two pairs report the bound instead of the offending value.
            let value = match (lower, reported) {
                ("min", "default") => low,
                ("default", _) => high,
                _ => limit[reported][name].as_str().unwrap_or_default(),
            };
            errors.push(FieldError::invalid(format!("{path}.{reported}[{name}]"), value, &detail));
        }
    }
    if let Some((ratio, text)) = read("maxLimitRequestRatio")
        && ratio < Quantity::from_units(1)
    {
        let detail = format!("ratio {text} is less than 1");
        errors.push(FieldError::invalid(
            format!("{path}.maxLimitRequestRatio[{name}]"),
            text,
            &detail,
        ));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::validate::tests::validation_errors;

    fn container(resources: Value) -> Vec<String> {
        let container = json!({"name": "a", "image": "x", "resources": resources});
        let template = json!({"spec": {"containers": [container]}});
        let object = json!({"metadata": {"name": "t"}, "template": template});
        validation_errors("v1", "PodTemplate", object)
    }

    #[test]
    fn validates_container_resources() {
        let path = "template.spec.containers[0].resources";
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
            let want: Vec<String> = want.iter().map(|error| format!("{path}{error}")).collect();
            assert_eq!(container(resources), want);
        }
    }

    #[test]
    fn validates_limit_ranges_and_quotas() {
        let spec = |kind: &str, spec: Value| {
            validation_errors("v1", kind, json!({"metadata": {"name": "l"}, "spec": spec}))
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
