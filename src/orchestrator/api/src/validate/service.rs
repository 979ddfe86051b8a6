//! Validation of Services, Endpoints and EndpointSlices.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::{
    Rules,
    address::{self, PROTOCOLS},
    field::{Field, Seen},
    metadata,
};
use crate::{
    meta::text,
    names::{validate_dns_label, validate_fqdn, validate_qualified_name, validate_subdomain},
};

pub(crate) const ENDPOINT_SLICE: Rules = Rules::new(endpoint_slice).update(endpoint_slice_update);
pub(crate) const ENDPOINTS: Rules = Rules::new(endpoints);
pub(crate) const SERVICE: Rules = Rules::new(service)
    .name(crate::names::validate_service_name)
    .update(service_update)
    .status(service_status);

const AFFINITY_TIMEOUT_MAX_S: i64 = 86_400;
const SLICE_ENDPOINTS_MAX: usize = 1000;
const SLICE_PORTS_MAX: usize = 20_000;
const ENDPOINT_ADDRESSES_MAX: usize = 100;
const ENDPOINT_HINTS_MAX: usize = 8;

fn service(service: &Field) {
    let spec = service.get("spec");
    let service_type = spec.text("type");
    let is_headless = spec.text("clusterIP") == "None";
    if spec.count("ports") == 0 && !is_headless && service_type != "ExternalName" {
        spec.get("ports").required("");
    }
    if is_headless && matches!(service_type, "LoadBalancer" | "NodePort") {
        let detail = format!("may not be set to 'None' for {service_type} services");
        spec.get("clusterIPs").at(0).invalid_text("None", &detail);
    }
    if service_type == "ExternalName" {
        external_name(&spec);
    } else {
        cluster_ips(&spec);
    }
    ports(&spec);
    metadata::labels(&spec.get("selector"));
    spec.get("sessionAffinity").one_of(&["ClientIP", "None"]);
    if spec.text("sessionAffinity") == "ClientIP" {
        spec.get("sessionAffinityConfig.clientIP.timeoutSeconds")
            .in_range(1..=AFFINITY_TIMEOUT_MAX_S);
    }
    spec.list("externalIPs").for_each(|ip| _ = address::endpoint_ip(&ip));
    spec.get("type").one_of(&["ClusterIP", "ExternalName", "LoadBalancer", "NodePort"]);
    load_balancer(service);
    traffic_policies(&spec);
}

fn external_name(spec: &Field) {
    for name in ["clusterIPs", "ipFamilies", "ipFamilyPolicy"] {
        if spec.count(name) > 0 || name == "clusterIPs" && spec.count("clusterIP") > 0 {
            spec.get(name).forbidden("may not be set for ExternalName services");
        }
    }
    let name = spec.get("externalName");
    // A trailing dot is allowed.
    let bare = name.str().strip_suffix('.').unwrap_or(name.str());
    name.with(&bare.into()).check_required(validate_subdomain);
}

/// Validates the cluster IPs and IP families. The cluster has only IPv4.
fn cluster_ips(spec: &Field) {
    let (addresses, policy) = (spec.get("clusterIPs"), spec.get("ipFamilyPolicy"));
    if !addresses.is_empty() && addresses.at(0).str() != spec.text("clusterIP") {
        addresses.invalid("first value must match `clusterIP`");
    }
    // A headless Service without a selector may use any IP family.
    let is_manual = spec.text("clusterIP") == "None" && spec.count("selector") == 0;
    if addresses.len() > 1 {
        addresses.invalid("this cluster is not configured for dual-stack services");
    }
    policy.one_of(&["PreferDualStack", "RequireDualStack", "SingleStack"]);
    if policy.str() == "RequireDualStack" && !is_manual {
        policy.invalid("this cluster is not configured for dual-stack services");
    }
    let mut families = Seen::new();
    for family in spec.list("ipFamilies") {
        let is_valid = family.one_of(&["IPv4", "IPv6"]) & family.unique(&mut families);
        if is_valid && family.str() != "IPv4" && !is_manual {
            family.invalid("not configured on this cluster");
        }
    }
    if families.len() > 1 && policy.str() == "SingleStack" {
        policy.invalid("must be 'RequireDualStack' or 'PreferDualStack' when multiple IP families are specified");
    }
}

fn ports(spec: &Field) {
    let (mut names, mut numbers, mut node_ports) = (Seen::new(), BTreeSet::new(), BTreeSet::new());
    for port in spec.list("ports") {
        let name = port.get("name");
        if !name.is_empty() {
            name.check(validate_dns_label);
            name.unique(&mut names);
        } else if spec.count("ports") > 1 {
            name.required("");
        }
        port_and_protocol(&port);
        address::port(&port.get("targetPort"));
        let (protocol, number) = (port.text("protocol"), port.get("port").int());
        if let Some(node_port) = port.opt("nodePort").filter(|port| port.int() != 0) {
            if spec.text("type") == "ClusterIP" {
                node_port.forbidden("may not be used when `type` is 'ClusterIP'");
            }
            if !node_ports.insert((protocol, node_port.int())) {
                node_port.duplicate();
            }
        }
        if !numbers.insert((protocol, number)) {
            port.with(&json!({ "port": number, "protocol": protocol })).duplicate();
        }
    }
}

fn port_and_protocol(port: &Field) {
    address::port(&port.get("port"));
    protocols(port);
}

fn protocols(port: &Field) {
    port.get("protocol").one_of(&PROTOCOLS);
    if let Some(protocol) = port.opt("appProtocol") {
        protocol.check(validate_qualified_name);
    }
}

fn load_balancer(service: &Field) {
    let spec = service.get("spec");
    let is_load_balancer = spec.text("type") == "LoadBalancer";
    let only_for_load_balancer = |field: &Field| {
        if !is_load_balancer {
            field.forbidden("may only be used when `type` is 'LoadBalancer'");
        }
    };
    // Kubernetes capitalizes this path.
    let ranges = spec.get("LoadBalancerSourceRanges").with(&spec.value["loadBalancerSourceRanges"]);
    let annotation =
        service.get("metadata.annotations").key(crate::load_balancer::SOURCE_RANGES_ANNOTATION);
    if !ranges.is_empty() {
        only_for_load_balancer(&ranges);
        ranges.items().for_each(|range| _ = address::cidr(&range.with(&range.str().trim().into())));
    } else if annotation.is_set() {
        only_for_load_balancer(&annotation);
        let list = annotation.str().trim();
        for range in list.split(',').filter(|_| !list.is_empty()) {
            address::cidr(&annotation.with(&range.trim().into()));
        }
    }
    spec.present(["allocateLoadBalancerNodePorts", "loadBalancerClass"])
        .iter()
        .for_each(only_for_load_balancer);
    if let Some(class) = spec.opt("loadBalancerClass") {
        class.check(validate_qualified_name);
    }
}

fn needs_health_check(spec: &Value) -> bool {
    spec["type"] == "LoadBalancer" && spec["externalTrafficPolicy"] == "Local"
}

fn traffic_policies(spec: &Field) {
    let external = spec.get("externalTrafficPolicy");
    if crate::defaults::is_externally_accessible(spec.value) {
        external.one_of(&["Cluster", "Local"]);
    } else if !external.is_empty() {
        external.invalid("may only be set for externally-accessible services");
    }
    if let Some(port) = spec.opt("healthCheckNodePort") {
        if needs_health_check(spec.value) {
            address::port(&port);
        } else {
            port.invalid("may only be set when `type` is 'LoadBalancer' and `externalTrafficPolicy` is 'Local'");
        }
    }
    spec.get("internalTrafficPolicy").one_of(&["Cluster", "Local"]);
    spec.get("trafficDistribution").one_of(&["PreferClose", "PreferSameZone", "PreferSameNode"]);
}

fn service_update(old: &Value, new: &Field) {
    let (before, spec) = (&old["spec"], new.get("spec"));
    let types = [text(before, "type"), spec.text("type")];
    let had_address = !text(before, "clusterIP").is_empty() && !types.contains(&"ExternalName");
    if had_address && text(before, "clusterIP") != spec.text("clusterIP") {
        spec.get("clusterIPs")
            .at(0)
            .with(&spec.value["clusterIPs"])
            .invalid("may not change once set");
    }
    if types == ["LoadBalancer"; 2] {
        for class in spec.changed(before, &["loadBalancerClass"]) {
            class.invalid("may not change once set");
        }
    }
    if needs_health_check(before)
        && needs_health_check(spec.value)
        && before["healthCheckNodePort"].is_number()
    {
        for port in spec.changed(before, &["healthCheckNodePort"]) {
            port.forbidden("field is immutable");
        }
    }
}

fn service_status(_: &Value, new: &Field) {
    let list = new.get("status.loadBalancer.ingress");
    if !list.is_empty() && new.text("spec.type") != "LoadBalancer" {
        return list.forbidden("may only be used when `spec.type` is 'LoadBalancer'");
    }
    load_balancer_addresses(&list);
    for ingress in list.items() {
        let mode = ingress.get("ipMode");
        if mode.is_set() && ingress.count("ip") == 0 {
            mode.forbidden("may not be specified when `ip` is not set");
        }
        mode.one_of(&["Proxy", "VIP"]);
    }
}

/// Validates `status.loadBalancer.ingress` of a Service or an Ingress.
pub(super) fn load_balancer_addresses(list: &Field) {
    for ingress in list.items() {
        if ingress.count("ip") > 0 {
            address::ip(&ingress.get("ip"));
        }
        address::dns_name(&ingress.get("hostname"));
    }
}

fn endpoints(endpoints: &Field) {
    for subset in endpoints.list("subsets") {
        if subset.count("addresses") + subset.count("notReadyAddresses") == 0 {
            subset.required("must specify `addresses` or `notReadyAddresses`");
        }
        for entry in subset.list("addresses").chain(subset.list("notReadyAddresses")) {
            address::endpoint_ip(&entry.get("ip"));
            entry.get("hostname").check_optional(validate_dns_label);
            entry.opt("nodeName").iter().for_each(|name| _ = name.check(validate_subdomain));
        }
        for port in subset.list("ports") {
            let name = port.get("name");
            if subset.count("ports") > 1 {
                name.require();
            }
            name.check_optional(validate_dns_label);
            port_and_protocol(&port);
        }
    }
}

fn endpoint_slice(slice: &Field) {
    let address_type = slice.get("addressType");
    address_type.required_one_of(&["FQDN", "IPv4", "IPv6"]);
    let (endpoints, ports) = (slice.get("endpoints"), slice.get("ports"));
    if endpoints.max_len(SLICE_ENDPOINTS_MAX) {
        endpoints.items().for_each(|endpoint| slice_endpoint(&endpoint, address_type.str()));
    }
    ports.max_len(SLICE_PORTS_MAX);
    let mut names = Seen::new();
    for port in ports.items() {
        port.get("name").check_optional(validate_dns_label);
        port.get("name").unique(&mut names);
        protocols(&port);
    }
}

fn slice_endpoint(endpoint: &Field, address_type: &str) {
    let addresses = endpoint.get("addresses");
    addresses.require();
    addresses.max_len(ENDPOINT_ADDRESSES_MAX);
    for entry in addresses.items() {
        match address_type {
            "FQDN" => _ = entry.check_required(validate_fqdn),
            "IPv4" | "IPv6" => {
                let ip = address::endpoint_ip(&entry);
                if ip.is_some_and(|ip| ip.is_ipv4() != (address_type == "IPv4")) {
                    addresses
                        .invalid_text(entry.str(), &format!("must be an {address_type} address"));
                }
            }
            _ => {}
        }
    }
    endpoint.opt("nodeName").iter().for_each(|name| _ = name.check(validate_subdomain));
    endpoint.opt("hostname").iter().for_each(|name| _ = name.check(validate_dns_label));
    for (list, syntax) in [
        ("hints.forZones", crate::names::validate_label_value as super::field::Syntax),
        ("hints.forNodes", validate_subdomain),
    ] {
        endpoint.get(list).max_len(ENDPOINT_HINTS_MAX);
        let mut names = Seen::new();
        for name in endpoint.list(list).map(|hint| hint.get("name")) {
            name.unique(&mut names);
            name.check(syntax);
        }
    }
}

fn endpoint_slice_update(old: &Value, new: &Field) {
    new.immutable(old, &["addressType"]);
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
