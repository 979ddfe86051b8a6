//! Kinds for Services, their endpoints and other networking.

use serde_json::{Value, json};

use super::builder::{Kind, cluster_scoped, namespaced};
use crate::{
    defaults::{self, derived},
    table::{self, age, name},
    validate,
};

const NETWORKING: &str = "networking.k8s.io/v1";

fn no_load_balancer(object: &mut Value) {
    object["status"] = json!({ "loadBalancer": {} });
}

pub(super) fn kinds() -> Vec<Kind> {
    let fixed_range = "Service addresses come from the range that the members are started with";
    vec![
        namespaced("v1", "Endpoints", "endpoints")
            .defaults(defaults::endpoints)
            .rules(validate::service::ENDPOINTS)
            .key_prefix("services/endpoints")
            .short_names(&["ep"])
            .deprecated(
                "v1 Endpoints is deprecated in v1.33+; use discovery.k8s.io/v1 EndpointSlice",
            )
            .table("Name|Endpoints|Age", table::core::endpoints),
        namespaced("v1", "Service", "services")
            .returns_deleted_object()
            .defaults(defaults::service)
            .rules(validate::service::SERVICE)
            .key_prefix("services/specs")
            .short_names(&["svc"])
            .category("all")
            .status()
            .proxy("ServiceProxyOptions")
            .selectable_fields(&["spec.clusterIP", "spec.type"])
            .on_create(|service| {
                derived::service(&Value::Null, service);
                no_load_balancer(service);
            })
            .on_update(derived::service)
            .table("Name|Type|Cluster-IP|External-IP|Port(s)|Age|Selector+", table::core::service),
        namespaced("discovery.k8s.io/v1", "EndpointSlice", "endpointslices")
            .defaults(defaults::endpoint_slice)
            .rules(validate::service::ENDPOINT_SLICE)
            .generation()
            .table("Name|AddressType|Ports|Endpoints|Age", table::core::endpoint_slice),
        namespaced(NETWORKING, "Ingress", "ingresses")
            .rules(validate::network::INGRESS)
            .key_prefix("ingress")
            .short_names(&["ing"])
            .status()
            .generation()
            .on_create(no_load_balancer)
            .table("Name|Class|Hosts|Address|Ports|Age", table::others::ingress),
        cluster_scoped(NETWORKING, "IngressClass", "ingressclasses")
            .defaults(defaults::ingress_class)
            .rules(validate::network::INGRESS_CLASS)
            .generation()
            .table("Name|Controller|Parameters|Age", |object, now| {
                table::fields(object, &["spec.controller", "spec.parameters.name"], now)
            }),
        cluster_scoped(NETWORKING, "IPAddress", "ipaddresses")
            .rules(validate::network::IP_ADDRESS)
            .short_names(&["ip"])
            .no_effect(fixed_range),
        namespaced(NETWORKING, "NetworkPolicy", "networkpolicies")
            .defaults(defaults::network_policy)
            .rules(validate::network::NETWORK_POLICY)
            .short_names(&["netpol"])
            .generation()
            .table("Name|Pod-Selector|Age", |object, now| {
                vec![
                    name(object),
                    table::selector(&object["spec"]["podSelector"]),
                    age(object, now),
                ]
            }),
        cluster_scoped(NETWORKING, "ServiceCIDR", "servicecidrs")
            .rules(validate::network::SERVICE_CIDR)
            .status()
            .no_effect(fixed_range)
            .table("Name|CIDRs|Age", |object, now| table::fields(object, &["spec.cidrs"], now)),
    ]
}
