//! Validation of Ingresses and NetworkPolicies.

use std::net::IpAddr;

use ipnet::IpNet;
use serde_json::Value;

use super::{
    Errors, PORT_MAX, PORT_RANGE_ERROR, add_invalid, affinity, container::port, names, one_of,
};
use crate::{
    meta::{items, text},
    status::FieldError,
};

const PATH_TYPES: [&str; 3] = ["Exact", "ImplementationSpecific", "Prefix"];

/// Validates an Ingress's `spec`.
pub(super) fn ingress(spec: &Value, errors: &mut Errors) {
    if spec["defaultBackend"].is_null() && items(spec, "rules").next().is_none() {
        let detail = "either `defaultBackend` or `rules` must be specified";
        errors.push(FieldError::invalid("spec", Value::Null, detail));
    }
    if !spec["defaultBackend"].is_null() {
        backend(&spec["defaultBackend"], "spec.defaultBackend", errors);
    }
    for (index, rule) in items(spec, "rules").enumerate() {
        let path = format!("spec.rules[{index}]");
        host(text(rule, "host"), &format!("{path}.host"), errors);
        if !rule["http"].is_null() && items(rule, "http.paths").next().is_none() {
            errors.push(FieldError::required(format!("{path}.http.paths"), ""));
        }
        for (index, entry) in items(rule, "http.paths").enumerate() {
            ingress_path(entry, &format!("{path}.http.paths[{index}]"), errors);
        }
    }
    for (index, tls) in items(spec, "tls").enumerate() {
        for (host_index, name) in items(tls, "hosts").filter_map(Value::as_str).enumerate() {
            let path = format!("spec.tls[{index}].hosts[{host_index}]");
            add_invalid(&path, name, names::validate_host(name), errors);
        }
    }
}

fn host(name: &str, path: &str, errors: &mut Errors) {
    if name.parse::<IpAddr>().is_ok() {
        errors.push(FieldError::invalid(path, name, "must be a DNS name, not an IP address"));
    }
    if !name.is_empty() {
        add_invalid(path, name, names::validate_host(name), errors);
    }
}

fn ingress_path(entry: &Value, path: &str, errors: &mut Errors) {
    let (path_type, url_path) = (text(entry, "pathType"), text(entry, "path"));
    if entry["pathType"].is_null() {
        errors.push(FieldError::required(format!("{path}.pathType"), "pathType must be specified"));
        return;
    }
    let is_exact_or_prefix = ["Exact", "Prefix"].contains(&path_type);
    let field = format!("{path}.path");
    if !PATH_TYPES.contains(&path_type) {
        errors.push(FieldError::unsupported(format!("{path}.pathType"), path_type, &PATH_TYPES));
    } else if !url_path.starts_with('/') && (is_exact_or_prefix || !url_path.is_empty()) {
        errors.push(FieldError::invalid(field.clone(), url_path, "must be an absolute path"));
    }
    for part in ["//", "/./", "/../", "%2f", "%2F"] {
        if is_exact_or_prefix && url_path.contains(part) {
            let detail = format!("must not contain '{part}'");
            errors.push(FieldError::invalid(field.clone(), url_path, &detail));
        }
    }
    for suffix in ["/..", "/."] {
        if is_exact_or_prefix && url_path.ends_with(suffix) {
            let detail = format!("cannot end with '{suffix}'");
            errors.push(FieldError::invalid(field.clone(), url_path, &detail));
        }
    }
    backend(&entry["backend"], &format!("{path}.backend"), errors);
}

fn backend(backend: &Value, path: &str, errors: &mut Errors) {
    let service = &backend["service"];
    let detail = match (service.is_null(), backend["resource"].is_null()) {
        (false, true) => {
            let name = text(service, "name");
            let (number, port_name) =
                (service["port"]["number"].as_i64(), text(service, "port.name"));
            if name.is_empty() {
                errors.push(FieldError::required(format!("{path}.service.name"), ""));
            } else {
                add_invalid(
                    &format!("{path}.service.name"),
                    name,
                    names::validate_object_name("Service", name),
                    errors,
                );
            }
            match (number, port_name) {
                (None, "") => {
                    errors.push(FieldError::required(path, "port name or number is required"));
                }
                (Some(number), "") => {
                    port(&number.into(), &format!("{path}.service.port.number"), errors);
                }
                (None, name) => port(&name.into(), &format!("{path}.service.port.name"), errors),
                (Some(_), _) => {
                    let detail = "cannot set both port name & port number";
                    errors.push(FieldError::invalid(path, "", detail));
                }
            }
            return;
        }
        (true, false) => return,
        (true, true) => "resource or service backend is required",
        (false, false) => "cannot set both resource and service backends",
    };
    errors.push(FieldError::invalid(path, "", detail));
}

/// Validates a NetworkPolicy's `spec`.
pub(super) fn policy(spec: &Value, errors: &mut Errors) {
    affinity::selector(&spec["podSelector"], "spec.podSelector", errors);
    for (direction, peers) in [("ingress", "from"), ("egress", "to")] {
        for (index, rule) in items(spec, direction).enumerate() {
            let path = format!("spec.{direction}[{index}]");
            for (index, entry) in items(rule, "ports").enumerate() {
                policy_port(entry, &format!("{path}.ports[{index}]"), errors);
            }
            for (index, entry) in items(rule, peers).enumerate() {
                peer(entry, &format!("{path}.{peers}[{index}]"), errors);
            }
        }
    }
    let types = ["Ingress", "Egress"];
    for (index, policy_type) in items(spec, "policyTypes").filter_map(Value::as_str).enumerate() {
        if !types.contains(&policy_type) {
            errors.push(FieldError::unsupported(
                format!("spec.policyTypes[{index}]"),
                policy_type,
                &types,
            ));
        }
    }
}

fn policy_port(entry: &Value, path: &str, errors: &mut Errors) {
    one_of(entry, path, "protocol", &["TCP", "UDP", "SCTP"], errors);
    if !entry["port"].is_null() {
        port(&entry["port"], &format!("{path}.port"), errors);
    }
    let Some(end) = entry["endPort"].as_i64() else { return };
    let detail = match &entry["port"] {
        Value::Null => "may not be specified when `port` is not specified",
        Value::String(_) => "may not be specified when `port` is non-numeric",
        first if first.as_i64().is_some_and(|first| end < first) => {
            "must be greater than or equal to `port`"
        }
        _ if end > PORT_MAX => PORT_RANGE_ERROR,
        _ => return,
    };
    errors.push(FieldError::invalid(format!("{path}.endPort"), end, detail));
}

fn peer(peer: &Value, path: &str, errors: &mut Errors) {
    let selectors = ["podSelector", "namespaceSelector"];
    for field in selectors {
        affinity::selector(&peer[field], &format!("{path}.{field}"), errors);
    }
    let (has_selector, block) =
        (selectors.iter().any(|field| !peer[*field].is_null()), &peer["ipBlock"]);
    if has_selector && !block.is_null() {
        let detail = "may not specify both ipBlock and another peer";
        errors.push(FieldError::forbidden(path, detail));
    } else if !has_selector && block.is_null() {
        errors.push(FieldError::required(path, "must specify a peer"));
    }
    if block.is_null() {
        return;
    }
    let (cidr, field) = (text(block, "cidr"), format!("{path}.ipBlock.cidr"));
    if cidr.is_empty() {
        errors.push(FieldError::required(field, ""));
        return;
    }
    let outer = parse_cidr(cidr, &field, errors);
    for (index, except) in items(block, "except").filter_map(Value::as_str).enumerate() {
        let path = format!("{path}.ipBlock.except[{index}]");
        let (Some(outer), Some(inner)) = (outer, parse_cidr(except, &path, errors)) else {
            continue;
        };
        if inner.prefix_len() <= outer.prefix_len() || !outer.contains(&inner) {
            errors.push(FieldError::invalid(path, except, "must be a strict subset of `cidr`"));
        }
    }
}

fn parse_cidr(text: &str, path: &str, errors: &mut Errors) -> Option<IpNet> {
    let range = text.parse().ok();
    if range.is_none() {
        let detail = "must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)";
        errors.push(FieldError::invalid(path, text, detail));
    }
    range
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::validate::tests::validation_errors;

    fn errors_for(kind: &str, spec: Value) -> Vec<String> {
        let object = json!({"metadata": {"name": "n"}, "spec": spec});
        validation_errors("networking.k8s.io/v1", kind, object)
    }

    #[test]
    fn validates_ingress() {
        let with_path =
            |entry: Value| json!({"rules": [{"host": "a.b", "http": {"paths": [entry]}}]});
        let service = json!({"service": {"name": "s", "port": {"number": 80}}});
        let path = "spec.rules[0].http.paths[0]";
        for (spec, want) in [
            (with_path(json!({"path": "/", "pathType": "Prefix", "backend": service})), vec![]),
            (
                json!({}),
                vec![
                    "spec: Invalid value: null: either `defaultBackend` or `rules` must be specified"
                        .to_owned(),
                ],
            ),
            (
                with_path(json!({"path": "a", "pathType": "Prefix", "backend": {}})),
                vec![
                    format!("{path}.path: Invalid value: \"a\": must be an absolute path"),
                    format!("{path}.backend: Invalid value: \"\": resource or service backend is required"),
                ],
            ),
            (
                with_path(json!({"pathType": "ImplementationSpecific", "backend": {"service": {"name": "s"}}})),
                vec![format!("{path}.backend: Required value: port name or number is required")],
            ),
        ] {
            assert_eq!(errors_for("Ingress", spec), want);
        }
    }

    #[test]
    fn validates_network_policy() {
        let rule = json!({
            "from": [{}, {"ipBlock": {"cidr": "10.0.0.0/8", "except": ["10.1.0.0/16", "11.0.0.0/16"]}}],
            "ports": [{"port": 80, "endPort": 70}],
        });
        let spec = json!({"podSelector": {}, "ingress": [rule], "policyTypes": ["Sideways"]});
        assert_eq!(
            errors_for("NetworkPolicy", spec),
            [
                "spec.ingress[0].ports[0].endPort: Invalid value: 70: must be greater than or equal to `port`",
                "spec.ingress[0].from[0]: Required value: must specify a peer",
                "spec.ingress[0].from[1].ipBlock.except[1]: Invalid value: \"11.0.0.0/16\": must be a strict subset of \
                 `cidr`",
                "spec.policyTypes[0]: Unsupported value: \"Sideways\": supported values: \"Ingress\", \"Egress\"",
            ]
        );
    }
}
