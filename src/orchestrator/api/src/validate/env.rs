//! Validation of environment variables and the downward API.

use super::{
    field::Field,
    volume::{Volumes, no_backsteps},
};
use crate::names::{
    validate_config_key, validate_dns_label, validate_env_name, validate_qualified_name,
    validate_subdomain,
};

/// Pod fields that the downward API exposes as environment variables.
const ENV_FIELD_PATHS: [&str; 9] = [
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
    "spec.nodeName",
    "spec.serviceAccountName",
    "status.hostIP",
    "status.hostIPs",
    "status.podIP",
    "status.podIPs",
];
/// Pod fields that the downward API exposes as files.
pub(super) const VOLUME_FIELD_PATHS: [&str; 5] = [
    "metadata.annotations",
    "metadata.labels",
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
];
/// Pod fields that have a field label but are not exposed.
const OTHER_FIELD_PATHS: [&str; 3] = ["spec.restartPolicy", "spec.schedulerName", "status.phase"];
/// Resources that a `resourceFieldRef` can reference, besides huge pages.
const RESOURCES: [&str; 6] = [
    "limits.cpu",
    "limits.ephemeral-storage",
    "limits.memory",
    "requests.cpu",
    "requests.ephemeral-storage",
    "requests.memory",
];
const BYTE_DIVISORS: [&str; 13] =
    ["1", "1k", "1M", "1G", "1T", "1P", "1E", "1Ki", "1Mi", "1Gi", "1Ti", "1Pi", "1Ei"];
const MULTIPLE_SOURCES_ERROR: &str = "may not have more than one field specified at a time";

/// Validates a container's `env` and `envFrom`.
pub(super) fn environment(container: &Field, volumes: &Volumes) {
    for variable in container.list("env") {
        variable.get("name").check_required(validate_env_name);
        if let Some(source) = variable.opt("valueFrom") {
            value_from(&source, variable.text("value"), volumes);
        }
    }
    for source in container.list("envFrom") {
        source.get("prefix").check_optional(validate_env_name);
        let references = source.present(["configMapRef", "secretRef"]);
        for reference in &references {
            // Kubernetes checks these names as prefixes, so a trailing dash passes.
            reference.get("name").check_required(|name| match name.strip_suffix('-') {
                Some(stem) if !stem.is_empty() => validate_subdomain(&format!("{stem}a")),
                _ => validate_subdomain(name),
            });
        }
        let detail = match references.len() {
            0 => "must specify one of: `configMapRef` or `secretRef`",
            1 => continue,
            _ => MULTIPLE_SOURCES_ERROR,
        };
        container.get("envFrom").invalid_text("", detail);
    }
}

fn value_from(source: &Field, value: &str, volumes: &Volumes) {
    if let Some(selector) = source.opt("fieldRef") {
        field_ref(&selector, &ENV_FIELD_PATHS);
    }
    source.opt("resourceFieldRef").iter().for_each(resource_field_ref);
    for selector in source.present(["configMapKeyRef", "secretKeyRef"]) {
        selector.get("name").check(validate_subdomain);
        selector.get("key").check_required(validate_config_key);
    }
    if let Some(selector) = source.opt("fileKeyRef") {
        selector.get("key").check_required(validate_env_name);
        let (name, path) = (selector.get("volumeName"), selector.get("path"));
        name.check_required(validate_dns_label);
        match volumes.get(name.str()) {
            None => name.not_found(),
            Some(volume) if volume["emptyDir"].is_null() => {
                name.invalid("referenced volume must be of type emptyDir");
            }
            Some(_) => {}
        }
        path.require();
        no_backsteps(&path);
    }
    let detail = match source.len() {
        0 => {
            "must specify one of: `fieldRef`, `resourceFieldRef`, `configMapKeyRef` or `secretKeyRef`"
        }
        _ if !value.is_empty() => "may not be specified when `value` is not empty",
        1 => return,
        _ => MULTIPLE_SOURCES_ERROR,
    };
    source.invalid_text("", detail);
}

/// Validates an `ObjectFieldSelector` that may select one of `supported`, a label or an annotation.
pub(super) fn field_ref(selector: &Field, supported: &[&str]) {
    let (version, path) = (selector.get("apiVersion"), selector.get("fieldPath"));
    if !version.require() || !path.require() {
        return;
    }
    let unconvertible = |cause: &str, what: &str| {
        path.invalid(&format!("error converting fieldPath: {cause}: {what}"));
    };
    let subscripted = path.str().strip_suffix("']").and_then(|rest| rest.split_once("['"));
    // `spec.host` is a deprecated alias.
    let name = if path.str() == "spec.host" { "spec.nodeName" } else { path.str() };
    let mut known = ENV_FIELD_PATHS.iter().chain(&VOLUME_FIELD_PATHS).chain(&OTHER_FIELD_PATHS);
    match subscripted {
        _ if version.str() != "v1" => unconvertible("unsupported pod version", version.str()),
        Some(("metadata.labels", key)) => _ = selector.check_text(key, validate_qualified_name),
        Some(("metadata.annotations", key)) => {
            selector.check_text(&key.to_lowercase(), validate_qualified_name);
        }
        Some(_) => unconvertible("field label does not support subscript", name),
        None if supported.contains(&name) => {}
        None if known.any(|known| *known == name) => path.unsupported(supported),
        None => unconvertible("field label not supported", name),
    }
}

/// Validates a `ResourceFieldSelector`.
pub(super) fn resource_field_ref(selector: &Field) {
    let (resource, divisor) = (selector.get("resource"), selector.get("divisor"));
    let name = resource.str();
    let is_huge_pages =
        name.starts_with("limits.hugepages-") || name.starts_with("requests.hugepages-");
    if !is_huge_pages && !resource.required_one_of(&RESOURCES) {
        return;
    }
    let divisors: &[&str] = if name.ends_with(".cpu") { &["1m", "1"] } else { &BYTE_DIVISORS };
    if !matches!(divisor.str(), "" | "0") && !divisors.contains(&divisor.str()) {
        divisor.invalid(&format!(
            "only the divisors {} are supported for {name}",
            divisors.join(", ")
        ));
    }
}
