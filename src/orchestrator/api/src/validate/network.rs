//! Rules for what leads to services, and who may talk to whom.

use std::net::IpAddr;

use ipnet::IpNet;
use serde_json::Value;

use super::{Errors, PORT, PORT_MAX, affinity, container::port, faults, names, one_of};
use crate::{
    meta::{items, text},
    status::FieldError,
};

const PATH_TYPES: [&str; 3] = ["Exact", "ImplementationSpecific", "Prefix"];

/// An Ingress's `spec`.
pub(super) fn ingress(spec: &Value, errors: &mut Errors) {
    if spec["defaultBackend"].is_null() && items(spec, "rules").next().is_none() {
        let why = "either `defaultBackend` or `rules` must be specified";
        errors.push(FieldError::invalid("spec", Value::Null, why));
    }
    if !spec["defaultBackend"].is_null() {
        backend(&spec["defaultBackend"], "spec.defaultBackend", errors);
    }
    for (index, rule) in items(spec, "rules").enumerate() {
        let at = format!("spec.rules[{index}]");
        host(text(rule, "host"), &format!("{at}.host"), errors);
        if !rule["http"].is_null() && items(rule, "http.paths").next().is_none() {
            errors.push(FieldError::required(format!("{at}.http.paths"), ""));
        }
        for (index, one) in items(rule, "http.paths").enumerate() {
            path(one, &format!("{at}.http.paths[{index}]"), errors);
        }
    }
    for (index, tls) in items(spec, "tls").enumerate() {
        for (place, name) in items(tls, "hosts").filter_map(Value::as_str).enumerate() {
            let at = format!("spec.tls[{index}].hosts[{place}]");
            faults(&at, name, names::of_host(name), errors);
        }
    }
}

fn host(name: &str, at: &str, errors: &mut Errors) {
    if name.parse::<IpAddr>().is_ok() {
        errors.push(FieldError::invalid(at, name, "must be a DNS name, not an IP address"));
    }
    if !name.is_empty() {
        faults(at, name, names::of_host(name), errors);
    }
}

fn path(one: &Value, at: &str, errors: &mut Errors) {
    let (of_type, path) = (text(one, "pathType"), text(one, "path"));
    if one["pathType"].is_null() {
        errors.push(FieldError::required(format!("{at}.pathType"), "pathType must be specified"));
        return;
    }
    let is_exact = ["Exact", "Prefix"].contains(&of_type);
    let at_path = format!("{at}.path");
    if !PATH_TYPES.contains(&of_type) {
        errors.push(FieldError::unsupported(format!("{at}.pathType"), of_type, &PATH_TYPES));
    } else if !path.starts_with('/') && (is_exact || !path.is_empty()) {
        errors.push(FieldError::invalid(at_path.clone(), path, "must be an absolute path"));
    }
    for part in ["//", "/./", "/../", "%2f", "%2F"] {
        if is_exact && path.contains(part) {
            let why = format!("must not contain '{part}'");
            errors.push(FieldError::invalid(at_path.clone(), path, &why));
        }
    }
    for end in ["/..", "/."] {
        if is_exact && path.ends_with(end) {
            let why = format!("cannot end with '{end}'");
            errors.push(FieldError::invalid(at_path.clone(), path, &why));
        }
    }
    backend(&one["backend"], &format!("{at}.backend"), errors);
}

fn backend(backend: &Value, at: &str, errors: &mut Errors) {
    let service = &backend["service"];
    let why = match (service.is_null(), backend["resource"].is_null()) {
        (false, true) => {
            let name = text(service, "name");
            let (number, port_name) =
                (service["port"]["number"].as_i64(), text(service, "port.name"));
            if name.is_empty() {
                errors.push(FieldError::required(format!("{at}.service.name"), ""));
            } else {
                faults(
                    &format!("{at}.service.name"),
                    name,
                    names::of_object("Service", name),
                    errors,
                );
            }
            match (number, port_name) {
                (None, "") => {
                    errors.push(FieldError::required(at, "port name or number is required"));
                }
                (Some(number), "") => {
                    port(&number.into(), &format!("{at}.service.port.number"), errors);
                }
                (None, name) => port(&name.into(), &format!("{at}.service.port.name"), errors),
                (Some(_), _) => {
                    let why = "cannot set both port name & port number";
                    errors.push(FieldError::invalid(at, "", why));
                }
            }
            return;
        }
        (true, false) => return,
        (true, true) => "resource or service backend is required",
        (false, false) => "cannot set both resource and service backends",
    };
    errors.push(FieldError::invalid(at, "", why));
}

/// A NetworkPolicy's `spec`.
pub(super) fn policy(spec: &Value, errors: &mut Errors) {
    affinity::selector(&spec["podSelector"], "spec.podSelector", errors);
    for (way, peers) in [("ingress", "from"), ("egress", "to")] {
        for (index, rule) in items(spec, way).enumerate() {
            let at = format!("spec.{way}[{index}]");
            for (index, one) in items(rule, "ports").enumerate() {
                policy_port(one, &format!("{at}.ports[{index}]"), errors);
            }
            for (index, one) in items(rule, peers).enumerate() {
                peer(one, &format!("{at}.{peers}[{index}]"), errors);
            }
        }
    }
    let types = ["Ingress", "Egress"];
    for (index, one) in items(spec, "policyTypes").filter_map(Value::as_str).enumerate() {
        if !types.contains(&one) {
            errors.push(FieldError::unsupported(format!("spec.policyTypes[{index}]"), one, &types));
        }
    }
}

fn policy_port(one: &Value, at: &str, errors: &mut Errors) {
    one_of(one, at, "protocol", &["TCP", "UDP", "SCTP"], errors);
    if !one["port"].is_null() {
        port(&one["port"], &format!("{at}.port"), errors);
    }
    let Some(end) = one["endPort"].as_i64() else { return };
    let why = match &one["port"] {
        Value::Null => "may not be specified when `port` is not specified",
        Value::String(_) => "may not be specified when `port` is non-numeric",
        first if first.as_i64().is_some_and(|first| end < first) => {
            "must be greater than or equal to `port`"
        }
        _ if end > PORT_MAX => PORT,
        _ => return,
    };
    errors.push(FieldError::invalid(format!("{at}.endPort"), end, why));
}

fn peer(peer: &Value, at: &str, errors: &mut Errors) {
    let selectors = ["podSelector", "namespaceSelector"];
    for field in selectors {
        affinity::selector(&peer[field], &format!("{at}.{field}"), errors);
    }
    let (selects, block) = (selectors.iter().any(|one| !peer[*one].is_null()), &peer["ipBlock"]);
    if selects && !block.is_null() {
        let why = "may not specify both ipBlock and another peer";
        errors.push(FieldError::forbidden(at, why));
    } else if !selects && block.is_null() {
        errors.push(FieldError::required(at, "must specify a peer"));
    }
    if block.is_null() {
        return;
    }
    let (cidr, field) = (text(block, "cidr"), format!("{at}.ipBlock.cidr"));
    if cidr.is_empty() {
        errors.push(FieldError::required(field, ""));
        return;
    }
    let whole = range(cidr, &field, errors);
    for (index, part) in items(block, "except").filter_map(Value::as_str).enumerate() {
        let at = format!("{at}.ipBlock.except[{index}]");
        let (Some(whole), Some(part_of)) = (whole, range(part, &at, errors)) else { continue };
        if part_of.prefix_len() <= whole.prefix_len() || !whole.contains(&part_of) {
            errors.push(FieldError::invalid(at, part, "must be a strict subset of `cidr`"));
        }
    }
}

fn range(text: &str, at: &str, errors: &mut Errors) -> Option<IpNet> {
    let range = text.parse().ok();
    if range.is_none() {
        let why = "must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)";
        errors.push(FieldError::invalid(at, text, why));
    }
    range
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::validate::tests::complaints;

    fn of(kind: &str, spec: Value) -> Vec<String> {
        let object = json!({"metadata": {"name": "n"}, "spec": spec});
        complaints("networking.k8s.io/v1", kind, object)
    }

    #[test]
    fn an_ingress_leads_somewhere() {
        let path = |path: Value| json!({"rules": [{"host": "a.b", "http": {"paths": [path]}}]});
        let service = json!({"service": {"name": "s", "port": {"number": 80}}});
        let at = "spec.rules[0].http.paths[0]";
        for (spec, want) in [
            (path(json!({"path": "/", "pathType": "Prefix", "backend": service})), vec![]),
            (
                json!({}),
                vec![
                    "spec: Invalid value: null: either `defaultBackend` or `rules` must be specified"
                        .to_owned(),
                ],
            ),
            (
                path(json!({"path": "a", "pathType": "Prefix", "backend": {}})),
                vec![
                    format!("{at}.path: Invalid value: \"a\": must be an absolute path"),
                    format!("{at}.backend: Invalid value: \"\": resource or service backend is required"),
                ],
            ),
            (
                path(json!({"pathType": "ImplementationSpecific", "backend": {"service": {"name": "s"}}})),
                vec![format!("{at}.backend: Required value: port name or number is required")],
            ),
        ] {
            assert_eq!(of("Ingress", spec), want);
        }
    }

    #[test]
    fn a_policy_names_its_peers() {
        let rule = json!({
            "from": [{}, {"ipBlock": {"cidr": "10.0.0.0/8", "except": ["10.1.0.0/16", "11.0.0.0/16"]}}],
            "ports": [{"port": 80, "endPort": 70}],
        });
        let spec = json!({"podSelector": {}, "ingress": [rule], "policyTypes": ["Sideways"]});
        assert_eq!(
            of("NetworkPolicy", spec),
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
