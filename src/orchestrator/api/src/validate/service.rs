//! Service validation.

use std::{collections::BTreeSet, net::IpAddr};

use serde_json::Value;

use super::{Errors, PORT_MAX, PORT_RANGE_ERROR, add_invalid, container, labels, names, one_of};
use crate::{
    meta::{items, text},
    status::FieldError,
};

/// Validates a Service's `spec`.
pub(super) fn service(spec: &Value, errors: &mut Errors) {
    let service_type = text(spec, "type");
    let is_headless = text(spec, "clusterIP") == "None";
    let count = items(spec, "ports").count();
    if count == 0 && !is_headless && service_type != "ExternalName" {
        errors.push(FieldError::required("spec.ports", ""));
    }
    match service_type {
        "LoadBalancer" | "NodePort" if is_headless => {
            let detail = format!("may not be set to 'None' for {service_type} services");
            errors.push(FieldError::invalid("spec.clusterIPs[0]", "None", &detail));
        }
        "ExternalName" => {
            let name = text(spec, "externalName");
            // A trailing dot is allowed.
            let bare = name.strip_suffix('.').unwrap_or(name);
            if bare.is_empty() {
                errors.push(FieldError::required("spec.externalName", ""));
            } else {
                add_invalid("spec.externalName", bare, names::validate_subdomain(bare), errors);
            }
        }
        _ => {}
    }
    for (index, address) in items(spec, "externalIPs").filter_map(Value::as_str).enumerate() {
        if let Some(detail) = external_ip_error(address) {
            errors.push(FieldError::invalid(format!("spec.externalIPs[{index}]"), address, detail));
        }
    }
    ports(spec, service_type, errors);
    labels(&spec["selector"], "spec.selector", errors);
    one_of(spec, "spec", "sessionAffinity", &["ClientIP", "None"], errors);
    one_of(spec, "spec", "internalTrafficPolicy", &["Cluster", "Local"], errors);
    one_of(spec, "spec", "externalTrafficPolicy", &["Cluster", "Local"], errors);
    // A headless Service without a selector may use any IP family.
    if service_type != "ExternalName" && !(is_headless && spec["selector"].is_null()) {
        ip_families(spec, errors);
    }
    let types = ["ClusterIP", "ExternalName", "LoadBalancer", "NodePort"];
    one_of(spec, "spec", "type", &types, errors);
}

/// Returns the reason if `address` is not a valid external IP.
fn external_ip_error(address: &str) -> Option<&'static str> {
    let Ok(address) = address.parse::<IpAddr>() else {
        return Some("must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)");
    };
    let is_link_local = match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    if address.is_unspecified() {
        Some("may not be unspecified (0.0.0.0 or ::)")
    } else if address.is_loopback() {
        Some("may not be in the loopback range (127.0.0.0/8, ::1/128)")
    } else if is_link_local {
        Some("may not be in the link-local range (169.254.0.0/16, fe80::/10)")
    } else if address.is_multicast() {
        Some("may not be in the link-local multicast range (224.0.0.0/24, ff02::/10)")
    } else {
        None
    }
}

/// Validates the IP families. Only IPv4 is supported.
fn ip_families(spec: &Value, errors: &mut Errors) {
    let policy = text(spec, "ipFamilyPolicy");
    if policy == "RequireDualStack" {
        let detail = "this cluster is not configured for dual-stack services";
        errors.push(FieldError::invalid("spec.ipFamilyPolicy", policy, detail));
    }
    for (index, family) in items(spec, "ipFamilies").filter_map(Value::as_str).enumerate() {
        if family != "IPv4" {
            let path = format!("spec.ipFamilies[{index}]");
            errors.push(FieldError::invalid(path, family, "not configured on this cluster"));
        }
    }
}

fn ports(spec: &Value, service_type: &str, errors: &mut Errors) {
    let count = items(spec, "ports").count();
    let (mut names_seen, mut ports_seen) = (BTreeSet::new(), BTreeSet::new());
    let mut node_ports = BTreeSet::new();
    for (index, port) in items(spec, "ports").enumerate() {
        let path = format!("spec.ports[{index}]");
        let (name, number) = (text(port, "name"), port["port"].as_i64().unwrap_or(0));
        let protocol = text(port, "protocol");
        if !name.is_empty() {
            add_invalid(&format!("{path}.name"), name, names::validate_dns_label(name), errors);
            if !names_seen.insert(name) {
                errors.push(FieldError::duplicate(format!("{path}.name"), name));
            }
        } else if count > 1 {
            errors.push(FieldError::required(format!("{path}.name"), ""));
        }
        if !(1..=PORT_MAX).contains(&number) {
            errors.push(FieldError::invalid(format!("{path}.port"), number, PORT_RANGE_ERROR));
        }
        one_of(port, &path, "protocol", &["SCTP", "TCP", "UDP"], errors);
        container::port(&port["targetPort"], &format!("{path}.targetPort"), errors);
        if let Some(node_port) = port["nodePort"].as_i64().filter(|port| *port != 0) {
            let field = format!("{path}.nodePort");
            if service_type == "ClusterIP" {
                let detail = "may not be used when `type` is 'ClusterIP'";
                errors.push(FieldError::forbidden(field, detail));
            } else if !node_ports.insert((protocol, node_port)) {
                errors.push(FieldError::duplicate(field, node_port));
            }
        }
        if !ports_seen.insert((number, protocol)) {
            let value = serde_json::json!({ "port": number, "protocol": protocol });
            errors.push(FieldError::duplicate(path, value));
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::validate::tests::validation_errors;

    #[test]
    fn requires_unique_ports() {
        let service = |spec| {
            validation_errors("v1", "Service", json!({"metadata": {"name": "s"}, "spec": spec}))
        };
        assert_eq!(service(json!({"ports": [{"port": 80}]})), [""; 0]);
        assert_eq!(service(json!({"clusterIP": "None"})), [""; 0]);
        assert_eq!(service(json!({})), ["spec.ports: Required value"]);
        assert_eq!(
            service(json!({"ports": [{"port": 80}, {"port": 80, "name": "b"}]})),
            [
                "spec.ports[0].name: Required value",
                "spec.ports[1]: Duplicate value: {\"port\":80,\"protocol\":\"TCP\"}",
            ]
        );
    }

    #[test]
    fn validates_type_and_ip_family() {
        for (spec, want) in [
            (
                json!({"type": "NodePort", "clusterIP": "None", "ports": [{"port": 80}]}),
                vec![
                    "spec.clusterIPs[0]: Invalid value: \"None\": may not be set to 'None' for NodePort services",
                ],
            ),
            (json!({"type": "ExternalName", "externalName": "example.com."}), vec![]),
            (json!({"type": "ExternalName"}), vec!["spec.externalName: Required value"]),
            (
                json!({"ports": [{"port": 80, "targetPort": "80"}]}),
                vec![
                    "spec.ports[0].targetPort: Invalid value: \"80\": must contain at least one letter (a-z)",
                ],
            ),
            (
                json!({"ports": [{"port": 80}], "ipFamilies": ["IPv6"], "selector": {"a": "b"}}),
                vec!["spec.ipFamilies[0]: Invalid value: \"IPv6\": not configured on this cluster"],
            ),
        ] {
            let service = json!({"metadata": {"name": "s"}, "spec": spec});
            assert_eq!(validation_errors("v1", "Service", service), want);
        }
    }
}
