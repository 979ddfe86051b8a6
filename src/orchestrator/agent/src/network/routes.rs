//! Routes to the pods of other nodes: direct within this node's subnet, and over VXLAN otherwise.
//!
//! Neither path translates addresses. A node's tunnel endpoint has the first address of its pod CIDR
//! and a MAC address derived from that, so the Node objects are all that nodes need to exchange.
//! The overlay is not encrypted.
//!
//! Source: RFC 7348.

use std::{collections::BTreeSet, fmt::Write as _, net::Ipv4Addr};

use ipnet::Ipv4Net;
use k8s_openapi::api::core::v1::Node;
use serde_json::Value;
use tripod_kube_api::meta::{items, text};

use super::{NetworkConfig, ip_json, objects::list, run_command};
use crate::informer::{Store, key_of};

/// Name of the VXLAN device. It is created when the first node in another subnet appears.
pub(super) const VXLAN_DEVICE: &str = "tripod-vxlan";
/// The UDP port that IANA assigned to VXLAN.
pub(super) const VXLAN_PORT: u16 = 4789;
/// The VXLAN network identifier. Other overlays on the host use small numbers by default.
pub(super) const VXLAN_ID: u32 = 29_811;
/// The outer IPv4, UDP and VXLAN headers and the inner Ethernet header.
const VXLAN_OVERHEAD_BYTES: u64 = 50;
/// MTU assumed if the node's address is on no interface, or only on loopback.
const ETHERNET_MTU: u64 = 1_500;
/// Routing protocol number that identifies the agent's routes.
const ROUTE_PROTOCOL: &str = "116";

/// The network that carries this node's address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Underlay {
    /// The node's address, with the prefix length of the subnet in which nodes can be next hops.
    subnet: Ipv4Net,
    mtu: u64,
}

impl Underlay {
    /// Finds `address` in the output of `ip -json address show`.
    pub(super) fn find(links: &[Value], address: Ipv4Addr) -> Self {
        let on_link = |link: &Value| {
            let entry = items(link, "addr_info")
                .find(|entry| text(entry, "local").parse() == Ok(address))?;
            // Without Ethernet, as on WireGuard, a route cannot select a next hop.
            let bits = entry["prefixlen"].as_u64().filter(|_| text(link, "link_type") == "ether");
            let subnet = Ipv4Net::new(address, u8::try_from(bits.unwrap_or(32)).ok()?).ok()?;
            Some(Self { subnet, mtu: link["mtu"].as_u64()? })
        };
        let mut links = links.iter().filter(|link| text(link, "link_type") != "loopback");
        links.find_map(on_link).unwrap_or(Self { subnet: address.into(), mtu: ETHERNET_MTU })
    }

    /// Returns the MTU of pod interfaces. It always leaves room for VXLAN, because a pod keeps its
    /// MTU when a node in another subnet joins later.
    pub(super) fn pod_mtu(self) -> u64 {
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
    fn route(&self) -> (Ipv4Net, Ipv4Addr) {
        (self.pod_cidr, if self.is_tunneled { self.pod_cidr.network() } else { self.address })
    }
}

/// Returns the other nodes that have a valid pod CIDR and an IPv4 address.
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
    nodes.iter().filter_map(|node| peer(node)).collect()
}

/// Parses another node's pod CIDR. Agents write their own Node objects, so the range must be a
/// strict subset of the cluster CIDR and must not overlap this node's.
fn parse_peer_cidr(cidr: &str, config: &NetworkConfig) -> Option<Ipv4Net> {
    let peer = cidr.parse::<Ipv4Net>().ok()?.trunc();
    let (cluster, local) = (config.cluster_cidr, config.node_cidr);
    (cluster.contains(&peer) && !peer.contains(&local) && !local.contains(&peer)).then_some(peer)
}

/// Returns the MAC address of the tunnel endpoint of the node that has `pod_cidr`.
fn tunnel_mac(pod_cidr: Ipv4Net) -> String {
    let [a, b, c, d] = pod_cidr.network().octets();
    format!("02:74:{a:02x}:{b:02x}:{c:02x}:{d:02x}")
}

/// Batches of commands for `ip` and `bridge`.
#[derive(Debug, Default, PartialEq, Eq)]
struct Changes {
    ip: String,
    bridge: String,
}

/// Returns the commands that lead from the `applied` peers and the kernel's `routes` to `peers`.
fn changes(peers: &[Peer], applied: &[Peer], routes: &BTreeSet<(Ipv4Net, Ipv4Addr)>) -> Changes {
    let Changes { mut ip, mut bridge } = Changes::default();
    let wanted: BTreeSet<Ipv4Net> = peers.iter().map(|peer| peer.pod_cidr).collect();
    for &(cidr, gateway) in routes.iter().filter(|(cidr, _)| !wanted.contains(cidr)) {
        let _ = writeln!(ip, "route delete {cidr} proto {ROUTE_PROTOCOL}");
        if gateway == cidr.network() {
            let _ = writeln!(ip, "neighbor delete {gateway} dev {VXLAN_DEVICE}");
            let _ = writeln!(bridge, "fdb delete {} dev {VXLAN_DEVICE}", tunnel_mac(cidr));
        }
    }
    let applied: BTreeSet<_> = applied.iter().map(|peer| (peer.pod_cidr, peer.address)).collect();
    for peer in peers {
        let ((cidr, gateway), address) = (peer.route(), peer.address);
        if routes.contains(&(cidr, gateway)) && applied.contains(&(cidr, address)) {
            continue;
        }
        let route = format!("route replace {cidr} proto {ROUTE_PROTOCOL} via {gateway}");
        if peer.is_tunneled {
            let (mac, device) = (tunnel_mac(cidr), VXLAN_DEVICE);
            let _ = writeln!(bridge, "fdb replace {mac} dev {device} dst {address} permanent");
            let _ = writeln!(ip, "neighbor replace {gateway} lladdr {mac} dev {device}");
            let _ = writeln!(ip, "{route} dev {device} onlink");
        } else {
            let _ = writeln!(ip, "{route}");
        }
    }
    Changes { ip, bridge }
}

/// Keeps the kernel's routes equal to the peers.
#[derive(Debug, Default)]
pub(super) struct Router {
    /// The peers of the last successful update.
    applied: Vec<Peer>,
}

impl Router {
    /// Adds, repairs and removes routes. Failures are logged, and retried by the next call.
    pub(super) async fn apply(&mut self, peers: Vec<Peer>, config: &NetworkConfig) {
        let mut errors = Vec::new();
        let listed = ip_json(&["-4", "route", "show", "proto", ROUTE_PROTOCOL]).await;
        let parse = |route: &Value| {
            Some((text(route, "dst").parse().ok()?, text(route, "gateway").parse().ok()?))
        };
        let routes = listed.iter().flatten().filter_map(parse).collect();
        let mut changes_needed = changes(&peers, &self.applied, &routes);
        if !changes_needed.bridge.is_empty() {
            match ensure_device(config).await {
                Ok(Device::Kept) => {}
                Ok(Device::Created) => changes_needed = changes(&peers, &[], &routes),
                Err(error) => errors.push(error),
            }
        }
        for (program, script) in [("bridge", changes_needed.bridge), ("ip", changes_needed.ip)] {
            if !script.is_empty() {
                errors
                    .extend(run_command(program, &["-force", "-batch", "-"], &script).await.err());
            }
        }
        if errors.is_empty() {
            self.applied = peers;
        } else {
            tracing::warn!(
                error = errors.join("; "),
                "failed to update routes to other nodes' pods"
            );
        }
    }
}

enum Device {
    Kept,
    Created,
}

/// Creates the VXLAN device, or replaces one that an earlier agent configured differently.
async fn ensure_device(config: &NetworkConfig) -> Result<Device, String> {
    let pod_cidr = config.node_cidr;
    let (mac, mtu) = (tunnel_mac(pod_cidr), config.underlay.pod_mtu());
    let local = config.underlay.subnet.addr().to_string();
    let existing = ip_json(&["-details", "link", "show", "dev", VXLAN_DEVICE]).await;
    let existing = existing.iter().flatten().next();
    let is_kept = existing.is_some_and(|link| {
        text(link, "address") == mac
            && link["mtu"] == mtu
            && text(link, "linkinfo.info_data.local") == local
    });
    let mut script = String::new();
    if !is_kept {
        if existing.is_some() {
            let _ = writeln!(script, "link delete {VXLAN_DEVICE}");
        }
        let _ = writeln!(
            script,
            "link add {VXLAN_DEVICE} address {mac} mtu {mtu} type vxlan id {VXLAN_ID} \
             local {local} dstport {VXLAN_PORT} nolearning"
        );
    }
    let _ = writeln!(script, "address replace {}/32 dev {VXLAN_DEVICE}", pod_cidr.network());
    let _ = writeln!(script, "link set {VXLAN_DEVICE} up");
    run_command("ip", &["-batch", "-"], &script).await.map_err(|error| {
        format!("cannot create {VXLAN_DEVICE} ({error}); check that the kernel supports VXLAN")
    })?;
    Ok(if is_kept { Device::Kept } else { Device::Created })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::network::tests::config;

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
        let Changes { ip, bridge } = changes(&peers, &[], &BTreeSet::new());
        assert_eq!(
            ip,
            "route replace 10.244.2.0/24 proto 116 via 192.168.0.2\n\
             neighbor replace 10.244.3.0 lladdr 02:74:0a:f4:03:00 dev tripod-vxlan\n\
             route replace 10.244.3.0/24 proto 116 via 10.244.3.0 dev tripod-vxlan onlink\n"
        );
        assert!(bridge.contains("02:74:0a:f4:03:00 dev tripod-vxlan dst 192.168.1.3"), "{bridge}");
        let routes = peers.iter().map(Peer::route).collect();
        assert_eq!(changes(&peers, &peers, &routes), Changes::default());
        let moved = peers_of(&[("10.244.3.0/24", "192.168.9.3")]);
        let Changes { ip, bridge } = changes(&moved, &peers, &routes);
        assert!(ip.starts_with("route delete 10.244.2.0/24"), "{ip}");
        assert!(bridge.contains("dst 192.168.9.3"), "{bridge}");
    }

    #[test]
    fn underlay_follows_the_interface_of_the_node_address() {
        let find = |link_type: &str, mtu: u64| {
            let addresses = json!([{ "local": "192.168.0.1", "prefixlen": 24 }]);
            let link = json!({ "link_type": link_type, "mtu": mtu, "addr_info": addresses });
            let underlay = Underlay::find(&[link], Ipv4Addr::new(192, 168, 0, 1));
            (underlay.subnet.prefix_len(), underlay.pod_mtu())
        };
        assert_eq!(find("ether", 9_000), (24, 8_950));
        assert_eq!(find("none", 1_420), (32, 1_370));
        assert_eq!(find("loopback", 65_536), (32, 1_450));
    }
}
