//! Rules for one container.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{Errors, PORT, PORT_MAX, faults, names, natural, one_of, resources};
use crate::{
    meta::{items, text},
    status::FieldError,
};

/// Fields of a pod that its containers may see in variables.
const SEEN: [&str; 9] = [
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
/// Fields of a pod that have names and that nobody may see there.
const UNSEEN: [&str; 5] = [
    "metadata.annotations",
    "metadata.labels",
    "spec.restartPolicy",
    "spec.schedulerName",
    "status.phase",
];
/// Amounts of a container that it may see.
const AMOUNTS: [&str; 6] = [
    "limits.cpu",
    "limits.ephemeral-storage",
    "limits.memory",
    "requests.cpu",
    "requests.ephemeral-storage",
    "requests.memory",
];
const ONE_HANDLER: &str = "may not specify more than 1 handler type";
const ONE_SOURCE: &str = "may not have more than one field specified at a time";

/// A container of a pod or template. `grace_s`: seconds that the pod has to end.
pub(super) fn container(
    container: &Value,
    at: &str,
    volumes: &BTreeSet<String>,
    grace_s: i64,
    errors: &mut Errors,
) {
    let (name, image) = (text(container, "name"), text(container, "image"));
    if name.is_empty() {
        errors.push(FieldError::required(format!("{at}.name"), ""));
    } else {
        faults(&format!("{at}.name"), name, names::of_label(name), errors);
    }
    if image.is_empty() {
        errors.push(FieldError::required(format!("{at}.image"), ""));
    } else if image.trim() != image {
        let why = "must not have leading or trailing whitespace";
        errors.push(FieldError::invalid(format!("{at}.image"), image, why));
    }
    let policies = ["File", "FallbackToLogsOnError"];
    one_of(container, at, "terminationMessagePolicy", &policies, errors);
    ports(container, at, errors);
    environment(container, at, errors);
    mounts(container, at, volumes, errors);
    one_of(container, at, "imagePullPolicy", &["Always", "IfNotPresent", "Never"], errors);
    resources::requirements(&container["resources"], &format!("{at}.resources"), errors);
    security(&container["securityContext"], &format!("{at}.securityContext"), errors);
    for hook in ["postStart", "preStop"] {
        let handler = &container["lifecycle"][hook];
        if !handler.is_null() {
            let kinds = ["exec", "httpGet", "tcpSocket", "sleep"];
            action(handler, &format!("{at}.lifecycle.{hook}"), &kinds, grace_s, errors);
        }
    }
    for name in ["livenessProbe", "readinessProbe", "startupProbe"] {
        if !container[name].is_null() {
            probe(&container[name], &format!("{at}.{name}"), name, grace_s, errors);
        }
    }
}

/// What only containers may have that stay.
pub(super) fn only_starts(container: &Value, at: &str, errors: &mut Errors) {
    for field in ["lifecycle", "livenessProbe", "readinessProbe", "startupProbe"] {
        if !container[field].is_null() {
            let why = "may not be set for init containers without restartPolicy=Always";
            errors.push(FieldError::forbidden(format!("{at}.{field}"), why));
        }
    }
}

/// Whom a container or pod runs as, and which system calls it may make.
pub(super) fn seccomp(context: &Value, at: &str, errors: &mut Errors) {
    let kinds = ["Localhost", "RuntimeDefault", "Unconfined"];
    let profile = &context["seccompProfile"];
    if !profile.is_null() {
        let at = format!("{at}.seccompProfile");
        match text(profile, "type") {
            "" => errors.push(FieldError::required(format!("{at}.type"), "type is required")),
            _ => one_of(profile, &at, "type", &kinds, errors),
        }
    }
    for field in ["runAsUser", "runAsGroup", "fsGroup"] {
        if let Some(id) =
            context[field].as_i64().filter(|id| !(0..=i64::from(i32::MAX)).contains(id))
        {
            let why = "must be between 0 and 2147483647, inclusive";
            errors.push(FieldError::invalid(format!("{at}.{field}"), id, why));
        }
    }
}

fn security(context: &Value, at: &str, errors: &mut Errors) {
    seccomp(context, at, errors);
    let adds_all = items(context, "capabilities.add").any(|one| one == "CAP_SYS_ADMIN");
    for (is_set, what) in [
        (context["privileged"] == true, "`privileged` to true"),
        (adds_all, "`capabilities.Add` CAP_SYS_ADMIN"),
    ] {
        if is_set && context["allowPrivilegeEscalation"] == false {
            let why = format!("cannot set `allowPrivilegeEscalation` to false and {what}");
            errors.push(FieldError::invalid(at, context.clone(), &why));
        }
    }
}

fn mounts(container: &Value, at: &str, volumes: &BTreeSet<String>, errors: &mut Errors) {
    let mut paths = BTreeSet::new();
    for (index, mount) in items(container, "volumeMounts").enumerate() {
        let at = format!("{at}.volumeMounts[{index}]");
        let (volume, path) = (text(mount, "name"), text(mount, "mountPath"));
        if volume.is_empty() {
            errors.push(FieldError::required(format!("{at}.name"), ""));
        }
        if !volumes.contains(volume) {
            errors.push(FieldError::not_found(format!("{at}.name"), volume));
        }
        if path.is_empty() {
            errors.push(FieldError::required(format!("{at}.mountPath"), ""));
        }
        if !paths.insert(path) {
            errors.push(FieldError::invalid(format!("{at}.mountPath"), path, "must be unique"));
        }
        if text(mount, "subPath").split('/').any(|part| part == "..") {
            let why = "must not contain '..'";
            errors.push(FieldError::invalid(format!("{at}.subPath"), text(mount, "subPath"), why));
        }
    }
}

/// A port by its number or name.
pub(super) fn port(port: &Value, at: &str, errors: &mut Errors) {
    if let Some(name) = port.as_str() {
        faults(at, name, names::of_port(name), errors);
        return;
    }
    let number = port.as_i64().unwrap_or(0);
    if !(1..=PORT_MAX).contains(&number) {
        errors.push(FieldError::invalid(at, number, PORT));
    }
}

/// What is done to a container: one thing of those in `kinds`.
fn action(handler: &Value, at: &str, kinds: &[&str], grace_s: i64, errors: &mut Errors) {
    let chosen: Vec<&&str> = kinds.iter().filter(|kind| !handler[**kind].is_null()).collect();
    for more in chosen.iter().skip(1) {
        errors.push(FieldError::forbidden(format!("{at}.{more}"), ONE_HANDLER));
    }
    let Some(kind) = chosen.first() else {
        errors.push(FieldError::required(at, "must specify a handler type"));
        return;
    };
    let (how, at) = (&handler[**kind], format!("{at}.{kind}"));
    match **kind {
        "exec" if items(how, "command").next().is_none() => {
            errors.push(FieldError::required(format!("{at}.command"), ""));
        }
        "exec" => {}
        "sleep" => {
            let seconds = how["seconds"].as_i64().unwrap_or(0);
            if !(0..=grace_s).contains(&seconds) {
                let why = format!(
                    "must be non-negative and less than terminationGracePeriodSeconds ({grace_s})"
                );
                errors.push(FieldError::invalid(at, seconds, &why));
            }
        }
        _ => {
            port(&how["port"], &format!("{at}.port"), errors);
            one_of(how, &at, "scheme", &["HTTP", "HTTPS"], errors);
        }
    }
}

fn probe(probe: &Value, at: &str, name: &str, grace_s: i64, errors: &mut Errors) {
    action(probe, at, &["exec", "httpGet", "tcpSocket", "grpc"], grace_s, errors);
    let numbers = [
        "initialDelaySeconds",
        "timeoutSeconds",
        "periodSeconds",
        "successThreshold",
        "failureThreshold",
    ];
    natural(probe, at, &numbers, errors);
    if name != "readinessProbe"
        && probe["successThreshold"].as_i64().is_some_and(|count| count != 1)
    {
        let field = format!("{at}.successThreshold");
        errors.push(FieldError::invalid(field, probe["successThreshold"].clone(), "must be 1"));
    }
}

fn ports(container: &Value, at: &str, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for (index, port) in items(container, "ports").enumerate() {
        let at = format!("{at}.ports[{index}]");
        let name = text(port, "name");
        let wrong = if name.is_empty() { Vec::new() } else { names::of_port(name) };
        if !name.is_empty() && wrong.is_empty() && !seen.insert(name) {
            errors.push(FieldError::duplicate(format!("{at}.name"), name));
        }
        faults(&format!("{at}.name"), name, wrong, errors);
        let number = port["containerPort"].as_i64().unwrap_or(0);
        if number == 0 {
            errors.push(FieldError::required(format!("{at}.containerPort"), ""));
        } else if !(1..=PORT_MAX).contains(&number) {
            errors.push(FieldError::invalid(format!("{at}.containerPort"), number, PORT));
        }
        if port["hostPort"].as_i64().is_some_and(|port| !(0..=PORT_MAX).contains(&port)) {
            let field = format!("{at}.hostPort");
            errors.push(FieldError::invalid(field, port["hostPort"].clone(), PORT));
        }
        one_of(port, &at, "protocol", &["SCTP", "TCP", "UDP"], errors);
    }
}

fn environment(container: &Value, at: &str, errors: &mut Errors) {
    for (index, variable) in items(container, "env").enumerate() {
        let at = format!("{at}.env[{index}]");
        let name = text(variable, "name");
        if name.is_empty() {
            errors.push(FieldError::required(format!("{at}.name"), ""));
        } else if name.contains('=') || !name.bytes().all(|one| (b' '..=b'~').contains(&one)) {
            let why = "a valid environment variable name must consist only of printable ASCII characters other than '='";
            errors.push(FieldError::invalid(format!("{at}.name"), name, why));
        }
        if !variable["valueFrom"].is_null() {
            value_from(variable, &format!("{at}.valueFrom"), errors);
        }
    }
    for (index, source) in items(container, "envFrom").enumerate() {
        let mut count = 0;
        for kind in ["configMapRef", "secretRef"].iter().filter(|kind| !source[**kind].is_null()) {
            count += 1;
            if text(&source[*kind], "name").is_empty() {
                let field = format!("{at}.envFrom[{index}].{kind}.name");
                errors.push(FieldError::required(field, ""));
            }
        }
        let why = match count {
            0 => "must specify one of: `configMapRef` or `secretRef`",
            1 => continue,
            _ => ONE_SOURCE,
        };
        errors.push(FieldError::invalid(format!("{at}.envFrom"), "", why));
    }
}

fn value_from(variable: &Value, at: &str, errors: &mut Errors) {
    let from = &variable["valueFrom"];
    if !from["fieldRef"].is_null() {
        field_ref(&from["fieldRef"], &format!("{at}.fieldRef"), errors);
    }
    let amount = text(from, "resourceFieldRef.resource");
    if !from["resourceFieldRef"].is_null() {
        let field = format!("{at}.resourceFieldRef.resource");
        let is_huge = ["limits.hugepages-", "requests.hugepages-"];
        if amount.is_empty() {
            errors.push(FieldError::required(field, ""));
        } else if !AMOUNTS.contains(&amount) && !is_huge.iter().any(|one| amount.starts_with(one)) {
            errors.push(FieldError::unsupported(field, amount, &AMOUNTS));
        }
    }
    for kind in ["configMapKeyRef", "secretKeyRef"] {
        if !from[kind].is_null() {
            let (name, key) = (text(&from[kind], "name"), text(&from[kind], "key"));
            faults(&format!("{at}.{kind}.name"), name, names::of_subdomain(name), errors);
            if key.is_empty() {
                errors.push(FieldError::required(format!("{at}.{kind}.key"), ""));
            } else {
                faults(&format!("{at}.{kind}.key"), key, names::of_config_key(key), errors);
            }
        }
    }
    let sources = from.as_object().map_or(0, serde_json::Map::len);
    let why = match sources {
        0 => {
            "must specify one of: `fieldRef`, `resourceFieldRef`, `configMapKeyRef` or `secretKeyRef`"
        }
        _ if !text(variable, "value").is_empty() => {
            "may not be specified when `value` is not empty"
        }
        1 => return,
        _ => ONE_SOURCE,
    };
    errors.push(FieldError::invalid(at, "", why));
}

fn field_ref(selector: &Value, at: &str, errors: &mut Errors) {
    let (path, at) = (text(selector, "fieldPath"), format!("{at}.fieldPath"));
    let keyed = path.strip_suffix("']").and_then(|path| path.split_once("['"));
    if path.is_empty() {
        errors.push(FieldError::required(at, ""));
    } else if let Some((field, _)) = keyed {
        if !["metadata.annotations", "metadata.labels"].contains(&field) {
            let why = format!(
                "error converting fieldPath: field label does not support subscript: {path}"
            );
            errors.push(FieldError::invalid(at, path, &why));
        }
    } else if UNSEEN.contains(&path) {
        errors.push(FieldError::unsupported(at, path, &SEEN));
    } else if !SEEN.contains(&path) {
        let why = format!("error converting fieldPath: field label not supported: {path}");
        errors.push(FieldError::invalid(at, path, &why));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::validate::tests::of_pod;

    #[test]
    fn containers_are_checked_as_kubernetes_does() {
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
                want.iter().map(|one| format!("spec.containers[0].{one}")).collect();
            assert_eq!(of_pod(json!({"containers": [container]})), want);
        }
    }
}
