//! Resolves a Service to its ready endpoints, from the watch cache.

use std::net::{IpAddr, SocketAddr};

use serde_json::Value;
use tripod_kube_api::{
    meta::{items, text},
    usage::AGENT_VERSION_MARK,
};

use super::Error;
use crate::{
    cache::WatchCache,
    resources::{endpoint_slices, services},
};

/// Label that assigns an EndpointSlice to a Service.
const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";
/// Maximum number of endpoints that a request chooses from.
const ENDPOINTS_MAX: usize = 32;

/// An address to connect to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Endpoint {
    pub(crate) address: SocketAddr,
    /// The node whose agent connects. If it is empty or runs a kubelet, the member connects itself.
    pub(crate) node: String,
    /// The name of the pod that the address is said to belong to.
    pub(crate) pod: Option<String>,
}

/// Returns whether an address from an API object may be dialed. Loopback and link-local addresses
/// would reach services that rely on being local, such as a member's store or cloud metadata.
pub(crate) fn is_routable(address: IpAddr) -> bool {
    let is_special = match address.to_canonical() {
        IpAddr::V4(v4) => {
            v4.is_loopback() || v4.is_link_local() || v4.is_broadcast() || v4.octets()[0] == 0
        }
        IpAddr::V6(v6) => v6.is_loopback() || v6.is_unicast_link_local() || v6.is_unspecified(),
    };
    !is_special && !address.to_canonical().is_multicast()
}

/// Returns the port of a Node's kubelet, or that of its agent's metrics.
pub(crate) fn reported_port(node: &Value) -> Option<u16> {
    let port = node["status"]["daemonEndpoints"]["kubeletEndpoint"]["Port"].as_u64()?;
    u16::try_from(port).ok().filter(|port| *port != 0)
}

/// Returns the port of a Node's kubelet. An agent is reached through its tunnel instead.
pub(crate) fn kubelet_port(node: &Value) -> Option<u16> {
    let is_agent = text(node, "status.nodeInfo.kubeletVersion").contains(AGENT_VERSION_MARK);
    reported_port(node).filter(|_| !is_agent)
}

/// Returns a Service from the cache.
pub(crate) fn service(cache: &WatchCache, namespace: &str, name: &str) -> Result<Value, Error> {
    let service = cache.object(services(), namespace, name).map(|service| service.value());
    service.ok_or_else(|| Error(format!("service {name:?} not found")))
}

/// Returns the ready endpoints of the Service port with this number. There is at least one.
pub(crate) fn port_endpoints(
    cache: &WatchCache,
    service: &Value,
    number: u16,
) -> Result<Vec<Endpoint>, Error> {
    let name = text(service, "metadata.name");
    let port = items(service, "spec.ports")
        .find(|port| port["port"] == number && ["TCP", ""].contains(&text(port, "protocol")))
        .ok_or_else(|| Error(format!("no service port {number} found for service {name:?}")))?;
    let namespace = text(service, "metadata.namespace");
    let endpoints = service_endpoints(cache, namespace, name, text(port, "name"));
    if endpoints.is_empty() {
        return Err(Error(format!("no endpoints available for service {name:?}")));
    }
    Ok(endpoints)
}

/// Returns some of the ready, routable endpoints of a Service's named port.
pub(crate) fn service_endpoints(
    cache: &WatchCache,
    namespace: &str,
    service: &str,
    port_name: &str,
) -> Vec<Endpoint> {
    let mut endpoints = Vec::new();
    for slice in cache.objects(endpoint_slices(), namespace) {
        if slice.label(SERVICE_NAME_LABEL) != Some(service) || endpoints.len() >= ENDPOINTS_MAX {
            continue;
        }
        let slice = slice.value();
        let port = items(&slice, "ports").find(|port| text(port, "name") == port_name);
        let port = port.and_then(|port| u16::try_from(port["port"].as_u64()?).ok());
        let parse = |endpoint: &Value| {
            let address: IpAddr = endpoint["addresses"][0].as_str()?.parse().ok()?;
            let is_pod = text(endpoint, "targetRef.kind") == "Pod";
            let is_usable = endpoint["conditions"]["ready"] != false && is_routable(address);
            is_usable.then_some(Endpoint {
                address: SocketAddr::new(address, port?),
                node: text(endpoint, "nodeName").to_owned(),
                pod: is_pod.then(|| text(endpoint, "targetRef.name").to_owned()),
            })
        };
        endpoints.extend(items(&slice, "endpoints").filter_map(parse).take(ENDPOINTS_MAX));
    }
    endpoints
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_addresses_are_not_routable() {
        for local in
            ["127.0.0.1", "127.9.9.9", "0.0.0.0", "169.254.169.254", "224.0.0.1", "::1", "::"]
        {
            assert!(!is_routable(local.parse().unwrap()), "{local}");
        }
        assert!(!is_routable("::ffff:127.0.0.1".parse().unwrap()));
        assert!(is_routable("10.244.0.2".parse().unwrap()));
    }
}
