//! What the control plane and the agents share about the built-in load balancer: its address pools,
//! and which Services it serves.

use std::net::Ipv4Addr;

use k8s_openapi::api::core::v1::Service;
use serde::{Deserialize, Serialize};

/// The older, comma-separated form of a Service's `loadBalancerSourceRanges`.
pub const SOURCE_RANGES_ANNOTATION: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";
/// The `loadBalancerClass` of the built-in load balancer, which also serves Services without one.
pub const CLASS: &str = "tripod.io/load-balancer";
/// Service annotation: the comma-separated centers whose pools it uses. By default it uses all.
pub const POOLS_ANNOTATION: &str = "tripod.io/load-balancer-pools";
/// Node annotation in which the control plane passes the [`Pool`] of the node's center, as JSON.
pub const NODE_POOL_ANNOTATION: &str = "tripod.io/load-balancer-pool";
/// A node with this label announces no address.
pub const NODE_EXCLUSION_LABEL: &str = "node.kubernetes.io/exclude-from-external-load-balancers";
/// Number of a Service's ports that are open on an address in [`Mode::L2`]. Each is a packet filter
/// entry on every node of the center.
pub const L2_PORTS_MAX: usize = 256;

/// How packets for an address reach a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// One node answers ARP for it.
    L2,
    /// A router forwards them to any node.
    L3,
}

/// The load balancer addresses of one center.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pool {
    /// The zone label of the nodes that serve the pool. Empty for all nodes.
    pub center: String,
    /// How packets reach those nodes.
    pub mode: Mode,
    /// The first and the last address of each range.
    pub ranges: Vec<(Ipv4Addr, Ipv4Addr)>,
}

impl Pool {
    /// Returns whether `address` is in one of the ranges.
    #[must_use]
    pub fn contains(&self, address: Ipv4Addr) -> bool {
        self.ranges.iter().any(|&(first, last)| (first..=last).contains(&address))
    }

    /// Returns the addresses that are assigned without being requested, in order. Those that end in
    /// 0 or 255 are left out, because they are often a subnet's network or broadcast address.
    pub fn assignable(&self) -> impl Iterator<Item = Ipv4Addr> {
        let all = self.ranges.iter().flat_map(|&(first, last)| first..=last);
        all.filter(|address| !matches!(address.octets()[3], 0 | 255))
    }
}

/// Returns whether a Service asks the built-in load balancer for addresses.
#[must_use]
pub fn is_served(service: &Service) -> bool {
    service.spec.as_ref().is_some_and(|spec| {
        spec.type_.as_deref() == Some("LoadBalancer")
            && spec.load_balancer_class.as_deref().is_none_or(|class| class == CLASS)
    })
}

/// Returns the IPv4 addresses in a Service's `status.loadBalancer.ingress`, in order.
pub fn addresses(service: &Service) -> impl Iterator<Item = Ipv4Addr> {
    let status = service.status.as_ref().and_then(|status| status.load_balancer.as_ref());
    let entries = status.into_iter().flat_map(|status| status.ingress.iter().flatten());
    entries.filter_map(|entry| entry.ip.as_ref()?.parse().ok())
}
