//! Validation of resource names, requests and limits.

use std::collections::BTreeMap;

use super::field::{Field, Seen};
use crate::{
    names::{is_qualified, validate_dns_label, validate_qualified_name},
    quantity::Quantity,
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

fn is_huge_pages(name: &str) -> bool {
    name.starts_with("hugepages-")
}

/// Returns whether a resource is built in. All others are extended resources and must be integers.
pub(super) fn is_native(name: &str) -> bool {
    !name.contains('/') || name.contains("kubernetes.io/")
}

pub(super) fn is_extended(name: &str) -> bool {
    !is_native(name) && !name.starts_with("requests.") && is_qualified(&format!("requests.{name}"))
}

/// Returns whether a request may be below the limit.
pub(super) fn can_overcommit(name: &str) -> bool {
    is_native(name) && !is_huge_pages(name)
}

pub(super) fn is_quota_resource(name: &str) -> bool {
    let requested = name.strip_prefix("requests.");
    let bare = requested.or_else(|| name.strip_prefix("limits.")).unwrap_or(name);
    CONTAINER_RESOURCES.contains(&bare)
        || OBJECT_COUNT_RESOURCES.contains(&name)
        || is_huge_pages(requested.unwrap_or(name))
        || name == "requests.storage"
}

/// Validates the name of a resource list entry. Returns whether it is valid.
pub(super) fn resource_name(name: &str, entry: &Field) -> bool {
    if !entry.check_text(name, validate_qualified_name) {
        return false;
    }
    let is_valid = name.contains('/') || is_quota_resource(name) || name == "storage";
    if !is_valid {
        entry.invalid_text(name, "must be a standard resource type or fully qualified");
    }
    is_valid
}

pub(super) fn container_resource_name(name: &str, entry: &Field) {
    resource_name(name, entry);
    if !name.contains('/') && !CONTAINER_RESOURCES.contains(&name) && !is_huge_pages(name) {
        entry.invalid_text(name, "must be a standard resource for containers");
    } else if !is_native(name) && !is_extended(name) {
        entry.invalid_text(name, "doesn't follow extended resource name standard");
    }
}

/// Validates the quantity of a resource list entry.
pub(super) fn resource_quantity(name: &str, entry: &Field) {
    entry.non_negative();
    let is_fraction = entry.quantity().is_some_and(|it| it != Quantity::from_units(it.value()));
    if is_fraction && (OBJECT_COUNT_RESOURCES.contains(&name) || is_extended(name)) {
        entry.invalid("must be an integer");
    }
}

/// Validates a container's `resources`. `claims` are the names of the pod's resource claims.
pub(super) fn requirements(resources: &Field, claims: &Seen) {
    if resources.is_empty() {
        return;
    }
    requests_and_limits(resources, container_resource_name);
    // A claim is used either as a whole or by some of its requests.
    let mut used: BTreeMap<&str, Seen> = BTreeMap::new();
    for claim in resources.list("claims") {
        let (name, request) = (claim.with(&claim.value["name"]), claim.get("request"));
        if !name.require() {
            continue;
        }
        request.check_optional(validate_dns_label);
        let requests = used.entry(name.str()).or_default();
        let overlaps = requests.contains("") || request.is_empty() && !requests.is_empty();
        if !requests.insert(request.str()) || overlaps {
            name.duplicate();
        }
        if !claims.contains(name.str()) {
            name.not_found();
        }
    }
}

fn requests_and_limits(resources: &Field, check_name: fn(&str, &Field)) {
    let (limits, requests) = (resources.get("limits"), resources.get("requests"));
    let (mut has_huge_pages, mut has_cpu_or_memory) = (false, false);
    for (name, entry) in limits.entries().chain(requests.entries()) {
        check_name(name, &entry);
        resource_quantity(name, &entry);
        has_cpu_or_memory |= matches!(name, "cpu" | "memory");
        if let Some(size) = name.strip_prefix("hugepages-") {
            has_huge_pages = true;
            let size = Quantity::parse(size).map_or(0, Quantity::value);
            if size <= 0 || entry.quantity().is_some_and(|it| it.value() % size != 0) {
                entry.invalid(&format!(
                    "{} is not positive integer multiple of {name}",
                    entry.str()
                ));
            }
        }
    }
    for (name, request) in requests.entries() {
        let limit = limits.key(name);
        let relation = match limit.quantity() {
            None if !can_overcommit(name) => {
                limits.required("Limit must be set for non overcommitable resources");
                continue;
            }
            max @ Some(_) if request.quantity() != max && !can_overcommit(name) => "equal to",
            max @ Some(_) if request.quantity() > max => "less than or equal to",
            _ => continue,
        };
        let detail = format!("must be {relation} {name} limit of {}", limit.str());
        requests.with(request.value).invalid(&detail);
    }
    if has_huge_pages && !has_cpu_or_memory {
        resources.forbidden("HugePages require cpu or memory");
    }
}

/// Validates the `overhead` of a pod or RuntimeClass.
pub(super) fn overhead(overhead: &Field) {
    // Kubernetes validates it as the limits of a container.
    let resources = serde_json::json!({ "limits": overhead.value });
    requests_and_limits(&overhead.with(&resources), container_resource_name);
}

/// Validates the pod-level `resources` of a pod spec against those of its containers.
pub(super) fn pod_level(spec: &Field) {
    let Some(resources) = spec.opt("resources") else { return };
    if resources.has("claims") {
        resources.get("claims").forbidden("claims may not be set for Resources at pod-level");
    }
    requests_and_limits(&resources, |name, entry| {
        if resource_name(name, entry) && !matches!(name, "cpu" | "memory") && !is_huge_pages(name) {
            entry.with(&name.into()).unsupported(&["cpu", "hugepages-", "memory"]);
        }
    });
    for (name, total) in crate::defaults::container_totals(spec.value, "requests") {
        let request = resources.get("requests").key(name);
        if request.quantity().is_some_and(|request| request < total) {
            let total = total.format(name != "cpu");
            request.invalid(&format!(
                "must be greater than or equal to aggregate container requests of {total}"
            ));
        }
    }
    for (index, container) in spec.list("containers").enumerate() {
        for (name, limit) in container.get("resources.limits").entries() {
            let pod_limit = resources.get("limits").key(name);
            if pod_limit.is_set() && limit.quantity() > pod_limit.quantity() {
                let field = resources.get("containers").at(index).key(name).get("limits");
                let detail =
                    format!("must be less than or equal to pod limits of {}", pod_limit.str());
                field.with(limit.value).invalid(&detail);
            }
        }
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
}
