//! Routes to the pods of other nodes: direct within this node's subnet, and over VXLAN otherwise.
//!
//! Neither path translates addresses. A node's tunnel endpoint has the first address of its pod CIDR
//! and a MAC address derived from that, so the Node objects are all that nodes need to exchange.
//! The overlay is not encrypted.
//!
//! Source: RFC 7348.

use std::{collections::BTreeSet, net::Ipv4Addr};

use ipnet::Ipv4Net;
use k8s_openapi::api::core::v1::Node;

use super::{
    NetworkConfig,
    netlink::{self, Link, Route, Vxlan},
    objects::list,
};
use crate::informer::{Store, key_of};

/// Name of the VXLAN device. It exists while there is a node in another subnet.
pub(super) const VXLAN_DEVICE: &str = "tripod-vxlan";
/// The UDP port that IANA assigned to VXLAN.
pub(super) const VXLAN_PORT: u16 = 4789;
/// The VXLAN network identifier. Other overlays on the host use small numbers by default.
pub(super) const VXLAN_ID: u32 = 29_811;
/// The outer IPv4, UDP and VXLAN headers and the inner Ethernet header.
const VXLAN_OVERHEAD_BYTES: u32 = 50;
/// MTU assumed if the node's address is on no interface, or only on loopback.
const ETHERNET_MTU: u32 = 1_500;
/// Routing protocol number that identifies the agent's routes.
const ROUTE_PROTOCOL: u8 = 116;
/// `RTPROT_STATIC`, for the route to the Service CIDR.
const STATIC_PROTOCOL: u8 = 4;

/// The network that carries this node's address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Underlay {
    /// The node's address, with the prefix length of the subnet in which nodes can be next hops.
    subnet: Ipv4Net,
    mtu: u32,
}

impl Underlay {
    /// Finds the link that has `address`.
    pub(super) fn find(links: &[Link], address: Ipv4Addr) -> Self {
        let on_link = |link: &Link| {
            let cidr = link.addresses.iter().find(|own| own.cidr.addr() == address)?.cidr;
            // Without Ethernet, as on WireGuard, a route cannot select a next hop.
            let subnet = if link.mac.is_some() { cidr } else { address.into() };
            Some(Self { subnet, mtu: link.mtu })
        };
        let mut links = links.iter().filter(|link| !link.is_loopback);
        links.find_map(on_link).unwrap_or(Self { subnet: address.into(), mtu: ETHERNET_MTU })
    }

    /// Returns the MTU of pod interfaces. It always leaves room for VXLAN, because a pod keeps its
    /// MTU when a node in another subnet joins later.
    pub(super) fn pod_mtu(self) -> u32 {
        self.mtu.saturating_sub(VXLAN_OVERHEAD_BYTES)
    }
}

/// Another node and the path to its pods.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Peer {
    pub(super) pod_cidr: Ipv4Net,
    pub(super) address: Ipv4Addr,
    pub(super) is_tunneled: bool,
    pub(super) is_ready: bool,
}

impl Peer {
    /// Returns the destination and the gateway of the route.
    pub(super) fn route(&self) -> (Ipv4Net, Ipv4Addr) {
        (self.pod_cidr, if self.is_tunneled { self.pod_cidr.network() } else { self.address })
    }
}

/// Returns the other nodes that have a valid pod CIDR and an IPv4 address, or none if a third party
/// routes pod traffic.
pub(super) fn peers(nodes: &Store<Node>, node_name: &str, config: &NetworkConfig) -> Vec<Peer> {
    let peer = |node: &Node| {
        let name = key_of(node).1;
        let status = node.status.as_ref();
        let status = status.filter(|_| name != node_name && !name.starts_with("simulated-"))?;
        let pod_cidr = parse_peer_cidr(node.spec.as_ref()?.pod_cidr.as_ref()?, config)?;
        let address = list(&status.addresses)
            .iter()
            .filter(|address| address.type_ == "InternalIP")
            .find_map(|address| address.address.parse::<Ipv4Addr>().ok())?;
        let is_tunneled = !config.underlay.subnet.contains(&address);
        let is_ready = list(&status.conditions)
            .iter()
            .any(|condition| condition.type_ == "Ready" && condition.status == "True");
        Some(Peer { pod_cidr, address, is_tunneled, is_ready })
    };
    nodes.iter().filter(|_| config.routes_pods).filter_map(|node| peer(node)).collect()
}

/// Parses another node's pod CIDR. Agents write their own Node objects, so the range must be a
/// strict subset of the cluster CIDR and must not overlap this node's.
fn parse_peer_cidr(cidr: &str, config: &NetworkConfig) -> Option<Ipv4Net> {
    let peer = cidr.parse::<Ipv4Net>().ok()?.trunc();
    let (cluster, local) = (config.cluster_cidr, config.node_cidr);
    (cluster.contains(&peer) && !peer.contains(&local) && !local.contains(&peer)).then_some(peer)
}

/// Returns the MAC address of the tunnel endpoint of the node that has `pod_cidr`.
fn tunnel_mac(pod_cidr: Ipv4Net) -> [u8; 6] {
    let [a, b, c, d] = pod_cidr.network().octets();
    [0x02, 0x74, a, b, c, d]
}

/// A change to the path to one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Change {
    Remove { pod_cidr: Ipv4Net, is_tunneled: bool },
    Set(Peer),
}

/// Returns the changes that lead from the `applied` peers and the kernel's `routes` to `peers`.
fn changes(peers: &[Peer], applied: &[Peer], routes: &[Route]) -> Vec<Change> {
    let own = routes.iter().filter(|route| route.protocol == ROUTE_PROTOCOL);
    let own: BTreeSet<_> = own.filter_map(|it| Some((it.destination, it.gateway?))).collect();
    let wanted: BTreeSet<Ipv4Net> = peers.iter().map(|peer| peer.pod_cidr).collect();
    let applied: BTreeSet<_> = applied.iter().map(|peer| (peer.pod_cidr, peer.address)).collect();
    let stale = own.iter().filter(|(cidr, _)| !wanted.contains(cidr));
    let removals = stale.map(|&(pod_cidr, gateway)| Change::Remove {
        pod_cidr,
        is_tunneled: gateway == pod_cidr.network(),
    });
    let missing = peers.iter().filter(|peer| {
        !own.contains(&peer.route()) || !applied.contains(&(peer.pod_cidr, peer.address))
    });
    removals.chain(missing.copied().map(Change::Set)).collect()
}

impl Change {
    /// `device` is the index of the VXLAN device, if there is one.
    async fn apply(self, device: Option<u32>) -> Result<(), String> {
        match self {
            Self::Remove { pod_cidr, is_tunneled } => {
                // The route goes last, because it is what makes the next update try again.
                if let Some(device) = device.filter(|_| is_tunneled) {
                    netlink::delete_endpoint(device, pod_cidr.network(), tunnel_mac(pod_cidr))
                        .await?;
                }
                netlink::delete_route(pod_cidr, ROUTE_PROTOCOL).await
            }
            Self::Set(peer) => {
                let ((destination, gateway), mut link) = (peer.route(), None);
                if peer.is_tunneled {
                    let missing = || format!("failed to add a route to {destination}: no tunnel");
                    let device = *link.insert(device.ok_or_else(missing)?);
                    let mac = tunnel_mac(destination);
                    netlink::replace_endpoint(device, gateway, mac, peer.address).await?;
                }
                let (gateway, protocol) = (Some(gateway), ROUTE_PROTOCOL);
                netlink::replace_route(Route { destination, gateway, link, protocol }).await
            }
        }
    }
}

/// Keeps the kernel's routes equal to the peers.
#[derive(Debug, Default)]
pub(super) struct Router {
    /// The peers whose last update succeeded.
    applied: Vec<Peer>,
}

impl Router {
    /// Adds, repairs and removes routes. A failure affects only its own peer. It is logged, and
    /// retried by the next call.
    pub(super) async fn apply(&mut self, mut peers: Vec<Peer>, config: &NetworkConfig) {
        let device = sync_device(peers.iter().any(|peer| peer.is_tunneled), config).await;
        // After the device, because replacing that deletes its routes.
        let routes = netlink::routes().await;
        let mut errors: Vec<String> = device.clone().err().into_iter().collect();
        let mut failed = BTreeSet::new();
        for change in changes(&peers, &self.applied, routes.as_deref().unwrap_or_default()) {
            if let Err(error) = change.apply(device.clone().unwrap_or_default()).await {
                errors.push(error);
                if let Change::Set(peer) = change {
                    failed.insert(peer.pod_cidr);
                }
            }
        }
        peers.retain(|peer| !failed.contains(&peer.pod_cidr));
        self.applied = peers;
        match routes {
            Ok(routes) => errors.extend(route_services(&routes, config.service_cidr).await.err()),
            Err(error) => errors.push(error),
        }
        if let Some(error) = errors.first() {
            tracing::warn!(error, failures = errors.len(), "failed to update routes; retrying");
        }
    }
}

/// Gives the Service CIDR a route if it has none. Its packets would be dropped before DNAT.
async fn route_services(routes: &[Route], destination: Ipv4Net) -> Result<(), String> {
    if routes.iter().any(|it| it.destination.prefix_len() == 0 || it.destination == destination) {
        return Ok(());
    }
    let (link, protocol) = (Some(netlink::LOOPBACK_INDEX), STATIC_PROTOCOL);
    netlink::replace_route(Route { destination, gateway: None, link, protocol }).await
}

/// Creates the VXLAN device, or replaces one that an earlier agent configured differently, and
/// returns its index. Deletes it if it is not needed, because no rule then filters its packets.
async fn sync_device(is_needed: bool, config: &NetworkConfig) -> Result<Option<u32>, String> {
    let (mac, mtu) = (tunnel_mac(config.node_cidr), config.underlay.pod_mtu());
    let source = config.underlay.subnet.addr();
    let mut existing = netlink::link(VXLAN_DEVICE).await?;
    let is_stale = |link: &mut Link| {
        !is_needed || (link.mac, link.mtu, link.vxlan_source) != (Some(mac), mtu, Some(source))
    };
    if let Some(link) = existing.take_if(is_stale) {
        netlink::delete_link(&link).await?;
    }
    if is_needed && existing.is_none() {
        let device = Vxlan { name: VXLAN_DEVICE, id: VXLAN_ID, port: VXLAN_PORT, source, mac, mtu };
        let added = netlink::add_vxlan(device).await;
        added.map_err(|error| format!("{error}; check that the kernel supports VXLAN"))?;
        existing = netlink::link(VXLAN_DEVICE).await?;
    }
    let Some(link) = existing else { return Ok(None) };
    netlink::replace_address(link.index, &Ipv4Net::from(config.node_cidr.network()).into()).await?;
    netlink::set_up(&link).await?;
    Ok(Some(link.index))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::network::{netlink::tests::ethernet, tests::config};

    fn peers_of(nodes: &[(&str, &str)]) -> Vec<Peer> {
        let node = |(cidr, address): &(&str, &str)| {
            let status = json!({ "addresses": [{ "type": "InternalIP", "address": address }] });
            json!({ "metadata": { "name": cidr }, "spec": { "podCIDR": cidr }, "status": status })
        };
        peers(&Store::from_json(nodes.iter().map(node)), "a", &config())
    }

    #[test]
    fn rejects_invalid_peer_cidrs_and_addresses() {
        assert_eq!(peers_of(&[("10.244.2.0/24", "192.168.0.2")]).len(), 1);
        assert_eq!(peers_of(&[("10.244.2.0/24", "192.168.0.2\nlink delete eth0")]), []);
        for cidr in
            ["0.0.0.0/0", "10.244.0.0/16", "10.244.0.0/17", "10.244.1.7/32", "192.0.2.1/32", "x"]
        {
            assert_eq!(peers_of(&[(cidr, "192.168.0.2")]), [], "{cidr}");
        }
    }

    #[test]
    fn routes_directly_within_the_subnet_and_tunnels_otherwise() {
        let peers = peers_of(&[("10.244.2.0/24", "192.168.0.2"), ("10.244.3.0/24", "192.168.1.3")]);
        let paths = peers.iter().map(|peer| format!("{:?}", peer.route()));
        assert!(paths.eq(["(10.244.2.0/24, 192.168.0.2)", "(10.244.3.0/24, 10.244.3.0)"]));
        assert_eq!(tunnel_mac(peers[1].pod_cidr), [0x02, 0x74, 10, 244, 3, 0]);
        let set_all = [Change::Set(peers[0]), Change::Set(peers[1])];
        assert_eq!(changes(&peers, &[], &[]), set_all);
        let routes = |protocol| {
            let paths = peers.iter().map(Peer::route);
            let route = |(destination, via)| Route {
                destination,
                gateway: Some(via),
                link: None,
                protocol,
            };
            paths.map(route).collect::<Vec<_>>()
        };
        let (own, foreign) = (routes(ROUTE_PROTOCOL), routes(STATIC_PROTOCOL));
        assert_eq!(changes(&peers, &peers, &own), []);
        assert_eq!(changes(&peers, &peers, &own[..1]), set_all[1..], "a lost route");
        assert_eq!(changes(&[], &peers, &foreign), [], "the routes of others");
        let moved = peers_of(&[("10.244.3.0/24", "192.168.9.3")]);
        let removal = Change::Remove { pod_cidr: peers[0].pod_cidr, is_tunneled: false };
        assert_eq!(changes(&moved, &peers, &own), [removal, Change::Set(moved[0])]);
    }

    #[test]
    fn underlay_follows_the_interface_of_the_node_address() {
        let find = |link: Link| {
            let underlay = Underlay::find(&[link], Ipv4Addr::new(192, 168, 0, 1));
            (underlay.subnet.prefix_len(), underlay.pod_mtu())
        };
        let link = || ethernet("eth0", "192.168.0.1/24");
        assert_eq!(find(Link { mtu: 9_000, ..link() }), (24, 8_950));
        assert_eq!(find(Link { mtu: 1_420, mac: None, ..link() }), (32, 1_370));
        assert_eq!(find(Link { mtu: 65_536, is_loopback: true, ..link() }), (32, 1_450));
    }
}
