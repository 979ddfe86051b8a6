//! Container validation.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{
    Errors, PORT_MAX, PORT_RANGE_ERROR, add_invalid, names, non_negative, one_of, resources,
};
use crate::{
    meta::{items, text},
    status::FieldError,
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
/// Known pod fields that environment variables cannot reference.
const NON_ENV_FIELD_PATHS: [&str; 5] = [
    "metadata.annotations",
    "metadata.labels",
    "spec.restartPolicy",
    "spec.schedulerName",
    "status.phase",
];
/// Resources that a `resourceFieldRef` can reference.
const ENV_RESOURCES: [&str; 6] = [
    "limits.cpu",
    "limits.ephemeral-storage",
    "limits.memory",
    "requests.cpu",
    "requests.ephemeral-storage",
    "requests.memory",
];
const MULTIPLE_HANDLERS_ERROR: &str = "may not specify more than 1 handler type";
const MULTIPLE_SOURCES_ERROR: &str = "may not have more than one field specified at a time";

/// Validates a container. `grace_s` is the pod's termination grace period.
pub(super) fn container(
    container: &Value,
    path: &str,
    volumes: &BTreeSet<String>,
    grace_s: i64,
    errors: &mut Errors,
) {
    let (name, image) = (text(container, "name"), text(container, "image"));
    if name.is_empty() {
        errors.push(FieldError::required(format!("{path}.name"), ""));
    } else {
        add_invalid(&format!("{path}.name"), name, names::validate_dns_label(name), errors);
    }
    if image.is_empty() {
        errors.push(FieldError::required(format!("{path}.image"), ""));
    } else if image.trim() != image {
        let detail = "must not have leading or trailing whitespace";
        errors.push(FieldError::invalid(format!("{path}.image"), image, detail));
    }
    let policies = ["File", "FallbackToLogsOnError"];
    one_of(container, path, "terminationMessagePolicy", &policies, errors);
    ports(container, path, errors);
    environment(container, path, errors);
    mounts(container, path, volumes, errors);
    one_of(container, path, "imagePullPolicy", &["Always", "IfNotPresent", "Never"], errors);
    resources::requirements(&container["resources"], &format!("{path}.resources"), errors);
    security(&container["securityContext"], &format!("{path}.securityContext"), errors);
    for hook in ["postStart", "preStop"] {
        let handler = &container["lifecycle"][hook];
        if !handler.is_null() {
            let kinds = ["exec", "httpGet", "tcpSocket", "sleep"];
            action(handler, &format!("{path}.lifecycle.{hook}"), &kinds, grace_s, errors);
        }
    }
    for name in ["livenessProbe", "readinessProbe", "startupProbe"] {
        if !container[name].is_null() {
            probe(&container[name], &format!("{path}.{name}"), name, grace_s, errors);
        }
    }
}

/// Rejects probes and hooks on an init container that is not a sidecar.
pub(super) fn init_container(container: &Value, path: &str, errors: &mut Errors) {
    for field in ["lifecycle", "livenessProbe", "readinessProbe", "startupProbe"] {
        if !container[field].is_null() {
            let detail = "may not be set for init containers without restartPolicy=Always";
            errors.push(FieldError::forbidden(format!("{path}.{field}"), detail));
        }
    }
}

/// Validates the seccomp profile and the user and group IDs of a pod or container.
pub(super) fn common_security(context: &Value, path: &str, errors: &mut Errors) {
    let kinds = ["Localhost", "RuntimeDefault", "Unconfined"];
    let profile = &context["seccompProfile"];
    if !profile.is_null() {
        let path = format!("{path}.seccompProfile");
        match text(profile, "type") {
            "" => errors.push(FieldError::required(format!("{path}.type"), "type is required")),
            _ => one_of(profile, &path, "type", &kinds, errors),
        }
    }
    for field in ["runAsUser", "runAsGroup", "fsGroup"] {
        if let Some(id) =
            context[field].as_i64().filter(|id| !(0..=i64::from(i32::MAX)).contains(id))
        {
            let detail = "must be between 0 and 2147483647, inclusive";
            errors.push(FieldError::invalid(format!("{path}.{field}"), id, detail));
        }
    }
}

fn security(context: &Value, path: &str, errors: &mut Errors) {
    common_security(context, path, errors);
    let adds_sys_admin =
        items(context, "capabilities.add").any(|capability| capability == "CAP_SYS_ADMIN");
    for (is_set, setting) in [
        (context["privileged"] == true, "`privileged` to true"),
        (adds_sys_admin, "`capabilities.Add` CAP_SYS_ADMIN"),
    ] {
        if is_set && context["allowPrivilegeEscalation"] == false {
            let detail = format!("cannot set `allowPrivilegeEscalation` to false and {setting}");
            errors.push(FieldError::invalid(path, context.clone(), &detail));
        }
    }
}

fn mounts(container: &Value, path: &str, volumes: &BTreeSet<String>, errors: &mut Errors) {
    let mut paths = BTreeSet::new();
    for (index, mount) in items(container, "volumeMounts").enumerate() {
        let path = format!("{path}.volumeMounts[{index}]");
        let (volume, mount_path) = (text(mount, "name"), text(mount, "mountPath"));
        if volume.is_empty() {
            errors.push(FieldError::required(format!("{path}.name"), ""));
        }
        if !volumes.contains(volume) {
            errors.push(FieldError::not_found(format!("{path}.name"), volume));
        }
        if mount_path.is_empty() {
            errors.push(FieldError::required(format!("{path}.mountPath"), ""));
        }
        if !paths.insert(mount_path) {
            errors.push(FieldError::invalid(
                format!("{path}.mountPath"),
                mount_path,
                "must be unique",
            ));
        }
        if text(mount, "subPath").split('/').any(|part| part == "..") {
            let detail = "must not contain '..'";
            errors.push(FieldError::invalid(
                format!("{path}.subPath"),
                text(mount, "subPath"),
                detail,
            ));
        }
    }
}

/// Validates a port number or name.
pub(super) fn port(port: &Value, path: &str, errors: &mut Errors) {
    if let Some(name) = port.as_str() {
        add_invalid(path, name, names::validate_port_name(name), errors);
        return;
    }
    let number = port.as_i64().unwrap_or(0);
    if !(1..=PORT_MAX).contains(&number) {
        errors.push(FieldError::invalid(path, number, PORT_RANGE_ERROR));
    }
}

/// Validates a probe or hook handler, which must set exactly one of `kinds`.
fn action(handler: &Value, path: &str, kinds: &[&str], grace_s: i64, errors: &mut Errors) {
    let specified: Vec<&&str> = kinds.iter().filter(|kind| !handler[**kind].is_null()).collect();
    for extra in specified.iter().skip(1) {
        errors.push(FieldError::forbidden(format!("{path}.{extra}"), MULTIPLE_HANDLERS_ERROR));
    }
    let Some(kind) = specified.first() else {
        errors.push(FieldError::required(path, "must specify a handler type"));
        return;
    };
    let (config, path) = (&handler[**kind], format!("{path}.{kind}"));
    match **kind {
        "exec" if items(config, "command").next().is_none() => {
            errors.push(FieldError::required(format!("{path}.command"), ""));
        }
        "exec" => {}
        "sleep" => {
            let seconds = config["seconds"].as_i64().unwrap_or(0);
            if !(0..=grace_s).contains(&seconds) {
                let detail = format!(
                    "must be non-negative and less than terminationGracePeriodSeconds ({grace_s})"
                );
                errors.push(FieldError::invalid(path, seconds, &detail));
            }
        }
        _ => {
            port(&config["port"], &format!("{path}.port"), errors);
            one_of(config, &path, "scheme", &["HTTP", "HTTPS"], errors);
        }
    }
}

fn probe(probe: &Value, path: &str, name: &str, grace_s: i64, errors: &mut Errors) {
    action(probe, path, &["exec", "httpGet", "tcpSocket", "grpc"], grace_s, errors);
    let numbers = [
        "initialDelaySeconds",
        "timeoutSeconds",
        "periodSeconds",
        "successThreshold",
        "failureThreshold",
    ];
    non_negative(probe, path, &numbers, errors);
    if name != "readinessProbe"
        && probe["successThreshold"].as_i64().is_some_and(|count| count != 1)
    {
        let field = format!("{path}.successThreshold");
        errors.push(FieldError::invalid(field, probe["successThreshold"].clone(), "must be 1"));
    }
}

fn ports(container: &Value, path: &str, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for (index, port) in items(container, "ports").enumerate() {
        let path = format!("{path}.ports[{index}]");
        let name = text(port, "name");
        let details = if name.is_empty() { Vec::new() } else { names::validate_port_name(name) };
        if !name.is_empty() && details.is_empty() && !seen.insert(name) {
            errors.push(FieldError::duplicate(format!("{path}.name"), name));
        }
        add_invalid(&format!("{path}.name"), name, details, errors);
        let number = port["containerPort"].as_i64().unwrap_or(0);
        if number == 0 {
            errors.push(FieldError::required(format!("{path}.containerPort"), ""));
        } else if !(1..=PORT_MAX).contains(&number) {
            errors.push(FieldError::invalid(
                format!("{path}.containerPort"),
                number,
                PORT_RANGE_ERROR,
            ));
        }
        if port["hostPort"].as_i64().is_some_and(|port| !(0..=PORT_MAX).contains(&port)) {
            let field = format!("{path}.hostPort");
            errors.push(FieldError::invalid(field, port["hostPort"].clone(), PORT_RANGE_ERROR));
        }
        one_of(port, &path, "protocol", &["SCTP", "TCP", "UDP"], errors);
    }
}

fn environment(container: &Value, path: &str, errors: &mut Errors) {
    for (index, variable) in items(container, "env").enumerate() {
        let path = format!("{path}.env[{index}]");
        let name = text(variable, "name");
        if name.is_empty() {
            errors.push(FieldError::required(format!("{path}.name"), ""));
        } else if name.contains('=') || !name.bytes().all(|byte| (b' '..=b'~').contains(&byte)) {
            let detail = "a valid environment variable name must consist only of printable ASCII characters other than '='";
            errors.push(FieldError::invalid(format!("{path}.name"), name, detail));
        }
        if !variable["valueFrom"].is_null() {
            value_from(variable, &format!("{path}.valueFrom"), errors);
        }
    }
    for (index, source) in items(container, "envFrom").enumerate() {
        let mut count = 0;
        for kind in ["configMapRef", "secretRef"].iter().filter(|kind| !source[**kind].is_null()) {
            count += 1;
            if text(&source[*kind], "name").is_empty() {
                let field = format!("{path}.envFrom[{index}].{kind}.name");
                errors.push(FieldError::required(field, ""));
            }
        }
        let detail = match count {
            0 => "must specify one of: `configMapRef` or `secretRef`",
            1 => continue,
            _ => MULTIPLE_SOURCES_ERROR,
        };
        errors.push(FieldError::invalid(format!("{path}.envFrom"), "", detail));
    }
}

fn value_from(variable: &Value, path: &str, errors: &mut Errors) {
    let source = &variable["valueFrom"];
    if !source["fieldRef"].is_null() {
        field_ref(&source["fieldRef"], &format!("{path}.fieldRef"), errors);
    }
    let resource = text(source, "resourceFieldRef.resource");
    if !source["resourceFieldRef"].is_null() {
        let field = format!("{path}.resourceFieldRef.resource");
        let huge_page_prefixes = ["limits.hugepages-", "requests.hugepages-"];
        if resource.is_empty() {
            errors.push(FieldError::required(field, ""));
        } else if !ENV_RESOURCES.contains(&resource)
            && !huge_page_prefixes.iter().any(|prefix| resource.starts_with(prefix))
        {
            errors.push(FieldError::unsupported(field, resource, &ENV_RESOURCES));
        }
    }
    for kind in ["configMapKeyRef", "secretKeyRef"] {
        if !source[kind].is_null() {
            let (name, key) = (text(&source[kind], "name"), text(&source[kind], "key"));
            add_invalid(
                &format!("{path}.{kind}.name"),
                name,
                names::validate_subdomain(name),
                errors,
            );
            if key.is_empty() {
                errors.push(FieldError::required(format!("{path}.{kind}.key"), ""));
            } else {
                add_invalid(
                    &format!("{path}.{kind}.key"),
                    key,
                    names::validate_config_key(key),
                    errors,
                );
            }
        }
    }
    let sources = source.as_object().map_or(0, serde_json::Map::len);
    let detail = match sources {
        0 => {
            "must specify one of: `fieldRef`, `resourceFieldRef`, `configMapKeyRef` or `secretKeyRef`"
        }
        _ if !text(variable, "value").is_empty() => {
            "may not be specified when `value` is not empty"
        }
        1 => return,
        _ => MULTIPLE_SOURCES_ERROR,
    };
    errors.push(FieldError::invalid(path, "", detail));
}

fn field_ref(selector: &Value, path: &str, errors: &mut Errors) {
    let (field_path, path) = (text(selector, "fieldPath"), format!("{path}.fieldPath"));
    let keyed = field_path.strip_suffix("']").and_then(|rest| rest.split_once("['"));
    if field_path.is_empty() {
        errors.push(FieldError::required(path, ""));
    } else if let Some((field, _)) = keyed {
        if !["metadata.annotations", "metadata.labels"].contains(&field) {
            let detail = format!(
                "error converting fieldPath: field label does not support subscript: {field_path}"
            );
            errors.push(FieldError::invalid(path, field_path, &detail));
        }
    } else if NON_ENV_FIELD_PATHS.contains(&field_path) {
        errors.push(FieldError::unsupported(path, field_path, &ENV_FIELD_PATHS));
    } else if !ENV_FIELD_PATHS.contains(&field_path) {
        let detail = format!("error converting fieldPath: field label not supported: {field_path}");
        errors.push(FieldError::invalid(path, field_path, &detail));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::validate::tests::pod_errors;

    #[test]
    fn container_errors_match_kubernetes() {
        let handlers = "must specify a handler type";
        let cases: Vec<(Value, Vec<String>)> = vec![
            (
                json!({"ports": [{"containerPort": 80, "name": "a-very-long-port-name"}]}),
                vec![
                    "ports[0].name: Invalid value: \"a-very-long-port-name\": must be no more than 15 characters"
                        .into(),
                ],
            ),
            (
                json!({"livenessProbe": {"httpGet": {}}}),
                vec![
                    "livenessProbe.httpGet.port: Invalid value: 0: must be between 1 and 65535, inclusive".into(),
                ],
            ),
            (
                json!({"readinessProbe": {}, "lifecycle": {"preStop": {}}}),
                vec![
                    format!("lifecycle.preStop: Required value: {handlers}"),
                    format!("readinessProbe: Required value: {handlers}"),
                ],
            ),
            (
                json!({"livenessProbe": {"exec": {"command": ["a"]}, "tcpSocket": {"port": "http"}}}),
                vec![
                    "livenessProbe.tcpSocket: Forbidden: may not specify more than 1 handler type".into(),
                ],
            ),
            (
                json!({"env": [{"name": "A", "valueFrom": {}}]}),
                vec![
                    "env[0].valueFrom: Invalid value: \"\": must specify one of: `fieldRef`, `resourceFieldRef`, \
                     `configMapKeyRef` or `secretKeyRef`"
                        .into(),
                ],
            ),
            (
                json!({"env": [{"name": "A", "valueFrom": {"fieldRef": {"fieldPath": "spec.foo"}}}]}),
                vec![
                    "env[0].valueFrom.fieldRef.fieldPath: Invalid value: \"spec.foo\": error converting fieldPath: \
                     field label not supported: spec.foo"
                        .into(),
                ],
            ),
            (
                json!({"securityContext": {"privileged": true, "allowPrivilegeEscalation": false}}),
                vec![
                    "securityContext: Invalid value: {\"allowPrivilegeEscalation\":false,\"privileged\":true}: cannot \
                     set `allowPrivilegeEscalation` to false and `privileged` to true"
                        .into(),
                ],
            ),
        ];
        for (mut container, want) in cases {
            (container["name"], container["image"]) = ("a".into(), "x".into());
            let want: Vec<String> =
                want.iter().map(|error| format!("spec.containers[0].{error}")).collect();
            assert_eq!(pod_errors(json!({"containers": [container]})), want);
        }
    }
}
