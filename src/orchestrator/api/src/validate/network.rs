//! Validation of Ingresses, IngressClasses, NetworkPolicies, ServiceCIDRs and IPAddresses.

use serde_json::Value;

use super::{
    Rules,
    address::{self, PROTOCOLS},
    field::Field,
    metadata::label_selector,
    service::load_balancer_addresses,
};
use crate::names::{
    validate_dns_label, validate_domain_prefixed_path, validate_host, validate_path_segment,
    validate_service_name, validate_subdomain,
};

pub(crate) const IP_ADDRESS: Rules =
    Rules::new(ip_address).name(crate::names::validate_ip_name).update(ip_address_update);
pub(crate) const INGRESS: Rules = Rules::new(ingress).create(ingress_create).status(ingress_status);
pub(crate) const INGRESS_CLASS: Rules = Rules::new(ingress_class).update(ingress_class_update);
pub(crate) const NETWORK_POLICY: Rules = Rules::new(policy);
pub(crate) const SERVICE_CIDR: Rules = Rules::new(service_cidr).update(service_cidr_update);

const CLASS_ANNOTATION: &str = "kubernetes.io/ingress.class";
const CONTROLLER_BYTES_MAX: usize = 250;

fn ingress(ingress: &Field) {
    let spec = ingress.get("spec");
    if !spec.has("defaultBackend") && spec.count("rules") == 0 {
        spec.with(&Value::Null).invalid("either `defaultBackend` or `rules` must be specified");
    }
    spec.opt("defaultBackend").iter().for_each(backend);
    for rule in spec.list("rules") {
        address::not_an_ip(&rule.get("host"));
        rule.get("host").check_optional(validate_host);
        if rule.has("http") {
            rule.get("http.paths").require();
        }
        rule.list("http.paths").for_each(|entry| ingress_path(&entry));
    }
    for tls in spec.list("tls") {
        tls.list("hosts").for_each(|host| _ = host.check(validate_host));
        tls.get("secretName").check_optional(validate_subdomain);
    }
    spec.opt("ingressClassName").iter().for_each(|name| _ = name.check(validate_subdomain));
}

fn ingress_create(ingress: &Field) {
    let annotation = &ingress.value["metadata"]["annotations"][CLASS_ANNOTATION];
    let class = ingress.get("spec.ingressClassName");
    if !annotation.is_null() && class.is_set() && annotation != class.value {
        let field = ingress.get("annotations").get(CLASS_ANNOTATION).with(annotation);
        field.invalid("must match `ingressClassName` when both are specified");
    }
}

fn ingress_status(_: &Value, new: &Field) {
    load_balancer_addresses(&new.get("status.loadBalancer.ingress"));
}

fn ingress_path(entry: &Field) {
    let (path_type, path) = (entry.get("pathType"), entry.get("path"));
    if !path_type.is_set() {
        return path_type.required("pathType must be specified");
    }
    let is_exact_or_prefix = matches!(path_type.str(), "Exact" | "Prefix");
    let is_known = path_type.one_of(&["Exact", "ImplementationSpecific", "Prefix"]);
    if is_known && !path.str().starts_with('/') && (is_exact_or_prefix || !path.is_empty()) {
        path.invalid("must be an absolute path");
    }
    if is_exact_or_prefix {
        for part in ["//", "/./", "/../", "%2f", "%2F"].iter().filter(|it| path.str().contains(*it))
        {
            path.invalid(&format!("must not contain '{part}'"));
        }
        for suffix in ["/..", "/."].iter().filter(|it| path.str().ends_with(*it)) {
            path.invalid(&format!("cannot end with '{suffix}'"));
        }
    }
    backend(&entry.get("backend"));
}

fn backend(backend: &Field) {
    match (backend.opt("service"), backend.opt("resource")) {
        (Some(service), None) => {
            service.get("name").check_required(validate_service_name);
            let (name, number) = (service.get("port.name"), service.get("port.number"));
            match (name.is_empty(), number.int() == 0) {
                (true, true) => backend.required("port name or number is required"),
                (true, false) => address::port(&number),
                (false, true) => address::port(&name),
                (false, false) => {
                    backend.invalid_text("", "cannot set both port name & port number")
                }
            }
        }
        (None, Some(resource)) => typed_reference(&resource),
        (None, None) => backend.invalid_text("", "resource or service backend is required"),
        _ => backend.invalid_text("", "cannot set both resource and service backends"),
    }
}

fn typed_reference(reference: &Field) {
    reference.opt("apiGroup").iter().for_each(|group| _ = group.check(validate_subdomain));
    for name in ["kind", "name"] {
        reference.get(name).check_required(validate_path_segment);
    }
}

fn ingress_class(class: &Field) {
    let controller = class.get("spec.controller");
    controller.max_len(CONTROLLER_BYTES_MAX);
    controller.check_required(validate_domain_prefixed_path);
    let Some(parameters) = class.opt("spec.parameters") else { return };
    typed_reference(&parameters);
    let (scope, namespace) = (parameters.get("scope"), parameters.get("namespace"));
    scope.required_one_of(&["Cluster", "Namespace"]);
    match scope.str() {
        "Namespace" => _ = namespace.check_required(validate_dns_label),
        "Cluster" if namespace.is_set() => {
            namespace.forbidden("`parameters.scope` is set to 'Cluster'");
        }
        _ => {}
    }
}

fn ingress_class_update(old: &Value, new: &Field) {
    new.immutable(old, &["spec.controller"]);
}

fn policy(policy: &Field) {
    let spec = policy.get("spec");
    label_selector(&spec.get("podSelector"));
    for (direction, peers) in [("ingress", "from"), ("egress", "to")] {
        for rule in spec.list(direction) {
            rule.list("ports").for_each(|entry| policy_port(&entry));
            rule.list(peers).for_each(|entry| peer(&entry));
        }
    }
    let types = spec.get("policyTypes");
    if types.len() > 2 {
        return types.invalid("may not specify more than two policyTypes");
    }
    types.items().for_each(|policy_type| _ = policy_type.one_of(&["Ingress", "Egress"]));
}

fn policy_port(entry: &Field) {
    entry.get("protocol").one_of(&PROTOCOLS);
    let port = entry.get("port");
    if port.is_set() {
        address::port(&port);
    }
    let Some(end) = entry.opt("endPort") else { return };
    match port.value {
        Value::Null => end.invalid("may not be specified when `port` is not specified"),
        Value::String(_) => end.invalid("may not be specified when `port` is non-numeric"),
        _ if end.int() < port.int() => end.invalid("must be greater than or equal to `port`"),
        _ => address::port(&end),
    }
}

fn peer(peer: &Field) {
    let selectors = peer.present(["podSelector", "namespaceSelector"]);
    selectors.iter().for_each(|selector| _ = label_selector(selector));
    let Some(block) = peer.opt("ipBlock") else {
        if selectors.is_empty() {
            peer.required("must specify a peer");
        }
        return;
    };
    if !selectors.is_empty() {
        peer.forbidden("may not specify both ipBlock and another peer");
    }
    let cidr = block.get("cidr");
    let Some(outer) = cidr.require().then(|| address::cidr(&cidr)).flatten() else { return };
    for except in block.list("except") {
        let Some(inner) = address::cidr(&except) else { continue };
        if inner.prefix_len() <= outer.prefix_len() || !outer.contains(&inner) {
            except.invalid("must be a strict subset of `cidr`");
        }
    }
}

fn service_cidr(object: &Field) {
    let cidrs = object.get("spec.cidrs");
    if !cidrs.require() || !cidrs.max_len(2) {
        return;
    }
    let mut is_ipv4 = Vec::new();
    for entry in cidrs.items() {
        let Some(range) = address::cidr(&entry) else { continue };
        if range.trunc().to_string() != entry.str() {
            entry.invalid("must be in canonical form, without bits set beyond the prefix length");
        }
        is_ipv4.push(range.addr().is_ipv4());
    }
    if is_ipv4.len() == 2 {
        address::one_per_family(&cidrs, &is_ipv4);
    }
}

/// A second IP family may be added. Nothing else may change.
fn service_cidr_update(old: &Value, new: &Field) {
    let cidrs = new.get("spec.cidrs");
    let before = cidrs.with(&old["spec"]["cidrs"]);
    if cidrs.len() < before.len() {
        return cidrs.invalid("field is immutable");
    }
    for (_, entry) in before.items().zip(cidrs.items()).filter(|(old, new)| old.value != new.value)
    {
        entry.invalid("field is immutable");
    }
}

fn ip_address(object: &Field) {
    let Some(parent) = object.opt("spec.parentRef") else {
        return object.get("spec.parentRef").required("");
    };
    parent.get("group").check_optional(validate_subdomain);
    parent.get("namespace").check_optional(validate_path_segment);
    for name in ["resource", "name"] {
        parent.get(name).check_required(validate_path_segment);
    }
}

fn ip_address_update(old: &Value, new: &Field) {
    new.immutable(old, &["spec.parentRef"]);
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
