//! Keeps a Service's `externalIPs` from capturing others' traffic (CVE-2020-8554).
//!
//! Every node redirects traffic for an external IP to the Service's pods, so only `system:masters` may
//! claim one. No Service may claim an address in the Service or pod CIDR or a load balancer pool, or a
//! member's own ports.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
};

use serde_json::Value;
use tripod_kube_api::{meta::items, status::Status};

use super::Attributes;
use crate::{
    ca::MASTERS_GROUP,
    resources::{leases, services},
};

/// Annotation in which a member's Lease advertises its API address.
const ADDRESS_ANNOTATION: &str = "tripod.io/address";
/// The standard client and peer ports of the store.
const STORE_PORTS: [u16; 2] = [2379, 2380];
/// Maximum product of ports and external IPs. Each pair is a packet filter rule on every node.
const PAIRS_MAX: usize = 4096;

fn external_ips(service: &Value) -> BTreeSet<IpAddr> {
    let parse = |ip: &Value| Some(ip.as_str()?.parse::<IpAddr>().ok()?.to_canonical());
    items(service, "spec.externalIPs").filter_map(parse).collect()
}

fn ports(service: &Value) -> BTreeSet<u64> {
    items(service, "spec.ports").filter_map(|port| port["port"].as_u64()).collect()
}

/// Checks a Service that gains an external IP, or a port next to one.
pub(super) fn validate(attrs: &Attributes<'_>, service: &Value) -> Result<(), Status> {
    if !attrs.is(services()) || !attrs.subresource.is_empty() {
        return Ok(());
    }
    let (ips, claimed_ports) = (external_ips(service), ports(service));
    let is_known = |old| ips.is_subset(&external_ips(old)) && claimed_ports.is_subset(&ports(old));
    if ips.is_empty() || attrs.old.is_some_and(is_known) {
        return Ok(());
    }
    let reject =
        |reason: String| Err(attrs.forbidden(service, &format!("spec.externalIPs: {reason}")));
    if !attrs.user.is_in_group(MASTERS_GROUP) {
        return reject(format!(
            "only {MASTERS_GROUP} may set them or add ports to them, because every node redirects \
             their traffic; use a Service of type LoadBalancer or NodePort"
        ));
    }
    if ips.len().saturating_mul(claimed_ports.len()) > PAIRS_MAX {
        return reject(format!("at most {PAIRS_MAX} combinations of address and port are allowed"));
    }
    for (name, cidr) in [("Service", attrs.settings.services), ("pod", attrs.settings.pods)] {
        if let Some(ip) = ips.iter().find(|ip| matches!(ip, IpAddr::V4(ip) if cidr.contains(*ip))) {
            return reject(format!("{ip} is in the {name} CIDR {cidr}"));
        }
    }
    let pools = &attrs.settings.load_balancer_pools;
    let is_pooled =
        |ip: &&IpAddr| matches!(ip, IpAddr::V4(ip) if pools.iter().any(|pool| pool.contains(*ip)));
    if let Some(ip) = ips.iter().find(is_pooled) {
        return reject(format!("{ip} is in a load balancer pool; use spec.loadBalancerIP"));
    }
    for lease in attrs.cache.objects(leases(), "kube-system") {
        let lease = lease.value();
        let address = lease["metadata"]["annotations"][ADDRESS_ANNOTATION].as_str();
        let Some(member) = address.and_then(|text| text.parse::<SocketAddr>().ok()) else {
            continue;
        };
        let mut own_ports = STORE_PORTS.into_iter().chain([member.port()]);
        if ips.contains(&member.ip()) && own_ports.any(|port| claimed_ports.contains(&port.into()))
        {
            return reject(format!("{} is the address of a control plane member", member.ip()));
        }
    }
    Ok(())
}
