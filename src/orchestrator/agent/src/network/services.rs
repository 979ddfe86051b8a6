//! Renders the nftables ruleset for Services, which the kernel applies atomically.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    net::Ipv4Addr,
};

use serde_json::Value;
use tripod_kube_api::meta::{items, text};

use super::{
    BRIDGE, NetworkConfig, State, proxy,
    routes::{Peer, VXLAN_DEVICE, VXLAN_ID, VXLAN_PORT},
};

/// Marks packets to masquerade so that replies return through this node. The mark is cleared on
/// use, because the enclosing VXLAN packet would inherit it.
const MASQUERADE_MARK: &str = "0x4000";

/// Inputs to the ruleset.
pub(super) struct RulesetInput<'a> {
    pub(super) state: &'a State,
    pub(super) config: &'a NetworkConfig,
    /// The other nodes.
    pub(super) peers: &'a [Peer],
    /// This node's address.
    pub(super) node_ip: Ipv4Addr,
    /// This node's name.
    pub(super) node_name: &'a str,
    /// Whether netfilter sees traffic between pods on the same bridge.
    pub(super) has_bridge_netfilter: bool,
}

/// Address and port of a Service backend.
type Endpoint = (Ipv4Addr, u64);

/// Parses a list of IPv4 addresses, skipping anything else. The values are user-controlled, so this
/// prevents rule injection.
fn addresses<'a>(object: &'a Value, path: &'a str) -> impl Iterator<Item = Ipv4Addr> + 'a {
    items(object, path).filter_map(|address| address.as_str()?.parse().ok())
}

/// Returns the backends of a Service port, restricted to this node if `local_only` is set.
fn endpoints(
    input: &RulesetInput<'_>,
    service: &Value,
    port: &Value,
    local_only: bool,
) -> Vec<Endpoint> {
    let (namespace, name) = (text(service, "metadata.namespace"), text(service, "metadata.name"));
    if namespace == "default" && name == "kubernetes" {
        return vec![(input.config.dns, u64::from(proxy::PORT))];
    }
    let belongs_to_service = |slice: &&Value| {
        text(slice, "metadata.namespace") == namespace
            && slice["metadata"]["labels"]["kubernetes.io/service-name"] == name
            && text(slice, "addressType") != "IPv6"
    };
    let select = |is_usable: fn(&Value) -> bool| {
        let mut targets = Vec::new();
        for slice in input.state.slices.values().filter(belongs_to_service) {
            let slice_port = items(slice, "ports")
                .find(|slice_port| text(slice_port, "name") == text(port, "name"));
            let Some(target_port) = slice_port.and_then(|slice_port| slice_port["port"].as_u64())
            else {
                continue;
            };
            for endpoint in items(slice, "endpoints") {
                let is_local = text(endpoint, "nodeName") == input.node_name;
                // Simulated pods have no containers.
                let is_simulated = text(endpoint, "nodeName").starts_with("simulated-");
                if is_usable(&endpoint["conditions"]) && !is_simulated && (is_local || !local_only)
                {
                    targets.extend(
                        addresses(endpoint, "addresses").map(|address| (address, target_port)),
                    );
                }
            }
        }
        targets.sort();
        targets.dedup();
        targets
    };
    let ready = select(|conditions| conditions["ready"] != false);
    if !ready.is_empty() {
        return ready;
    }
    // With no ready endpoints, fall back to terminating ones that are still serving.
    select(|conditions| conditions["serving"] == true && conditions["terminating"] == true)
}

/// Returns whether the agent implements a Service. As for kube-proxy, either label opts out.
fn is_proxied(service: &Value) -> bool {
    let labels = &service["metadata"]["labels"];
    ["service.kubernetes.io/service-proxy-name", "service.kubernetes.io/headless"]
        .iter()
        .all(|label| labels[*label].is_null())
}

/// Renders a script that replaces the whole table.
pub(super) fn render_table(input: &RulesetInput<'_>) -> String {
    let (mut ports, mut chains, mut rejected) = (String::new(), String::new(), String::new());
    let cluster_ip = |service: &Value| text(service, "spec.clusterIP").parse::<Ipv4Addr>().ok();
    let cluster_ips: BTreeSet<Ipv4Addr> =
        input.state.services.values().filter_map(cluster_ip).collect();
    // Map keys must be unique. If several Services claim an external IP and port, the first one
    // wins.
    let mut services = BTreeMap::new();
    let mut chain_id = 0;
    for service in input.state.services.values().filter(|service| is_proxied(service)) {
        let Some(address) = cluster_ip(service) else { continue };
        let has_affinity = text(service, "spec.sessionAffinity") == "ClientIP";
        for port in items(service, "spec.ports") {
            let (protocol, port_number) =
                (text(port, "protocol").to_lowercase(), port["port"].as_u64().unwrap_or(0));
            let node_port = port["nodePort"].as_u64().filter(|port| *port > 0);
            let is_local = |field: &str| text(&service["spec"], field) == "Local";
            let targets = endpoints(input, service, port, is_local("internalTrafficPolicy"));
            if targets.is_empty() {
                let _ = write!(rejected, "{address} . {protocol} . {port_number}, ");
                if let Some(node_port) = node_port {
                    let _ = write!(rejected, "{} . {protocol} . {node_port}, ", input.node_ip);
                }
                continue;
            }
            chain_id += 1;
            write_chain(&mut chains, &format!("s{chain_id}"), &protocol, &targets, has_affinity);
            services.insert((address, protocol.clone(), port_number), format!("s{chain_id}"));
            let external_ips =
                addresses(service, "spec.externalIPs").filter(|ip| !cluster_ips.contains(ip));
            let external_ips: Vec<Ipv4Addr> = external_ips.collect();
            if node_port.is_none() && external_ips.is_empty() {
                continue;
            }
            let external_chain = if is_local("externalTrafficPolicy") {
                // Pods and the host reach all endpoints. External clients reach only local ones and
                // keep their source IP.
                let local_targets = endpoints(input, service, port, true);
                let local_rule = if local_targets.is_empty() {
                    String::new()
                } else {
                    write_chain(
                        &mut chains,
                        &format!("l{chain_id}"),
                        &protocol,
                        &local_targets,
                        has_affinity,
                    );
                    format!(" goto l{chain_id}\n")
                };
                let _ = write!(
                    chains,
                    "chain f{chain_id} {{\n ip saddr {} goto s{chain_id}\n fib saddr type local goto s{chain_id}\n{local_rule}}}\n",
                    input.config.cluster_cidr
                );
                format!("f{chain_id}")
            } else {
                // The reply must return through this node.
                let _ = write!(
                    chains,
                    "chain n{chain_id} {{\n meta mark set meta mark or {MASQUERADE_MARK}\n goto s{chain_id}\n}}\n"
                );
                format!("n{chain_id}")
            };
            for address in external_ips {
                let key = (address, protocol.clone(), port_number);
                services.entry(key).or_insert_with(|| external_chain.clone());
            }
            if let Some(node_port) = node_port {
                let _ = write!(ports, "{protocol} . {node_port} : goto {external_chain}, ");
            }
        }
    }
    let services: String = services
        .iter()
        .map(|((address, protocol, port), chain)| {
            format!("{address} . {protocol} . {port} : goto {chain}, ")
        })
        .collect();
    chains += &overlay_chains(input);
    let elements = |list: &str| {
        if list.is_empty() { String::new() } else { format!("elements = {{ {list} }}\n") }
    };
    let (cluster_cidr, dns) = (&input.config.cluster_cidr, input.config.dns);
    let hook = " ip daddr . meta l4proto . th dport vmap @services\n fib daddr type local ip daddr != 127.0.0.0/8 meta l4proto . th dport vmap @ports\n}\n";
    // Without bridge netfilter, replies between pods on one bridge would bypass reverse NAT.
    let same_bridge = if input.has_bridge_netfilter {
        String::new()
    } else {
        format!(
            " ct status dnat ip saddr {} ip daddr {} masquerade\n",
            input.config.node_cidr, input.config.node_cidr
        )
    };
    format!(
        "table ip tripod\ndelete table ip tripod\ntable ip tripod {{\n\
         map services {{\n type ipv4_addr . inet_proto . inet_service : verdict\n {}}}\n\
         map ports {{\n type inet_proto . inet_service : verdict\n {}}}\n\
         set closed {{\n type ipv4_addr . inet_proto . inet_service\n {}}}\n\
         {chains}\
         chain services {{\n type nat hook prerouting priority -100;\n{hook}\
         chain own {{\n type nat hook output priority -100;\n{hook}\
         chain leave {{\n type nat hook postrouting priority 100;\n meta mark & {MASQUERADE_MARK} == {MASQUERADE_MARK} meta mark set meta mark xor {MASQUERADE_MARK} masquerade\n{same_bridge}\
         \x20ip saddr {cluster_cidr} ip daddr != {cluster_cidr} ip daddr != {dns} oifname != \"{BRIDGE}\" oifname != \"lo\" masquerade\n}}\n\
         chain refuse {{\n type filter hook forward priority 0;\n ip daddr . meta l4proto . th dport @closed reject\n}}\n\
         chain refuse_own {{\n type filter hook output priority 0;\n ip daddr . meta l4proto . th dport @closed reject\n}}\n\
         chain refuse_in {{\n type filter hook input priority 0;\n ip daddr . meta l4proto . th dport @closed reject\n}}\n}}\n",
        elements(&services),
        elements(&ports),
        elements(&rejected),
    )
}

/// Writes a chain that picks an endpoint at random, or by client IP for session affinity.
fn write_chain(
    chains: &mut String,
    name: &str,
    protocol: &str,
    targets: &[Endpoint],
    has_affinity: bool,
) {
    for (index, (address, port)) in targets.iter().enumerate() {
        let _ = write!(
            chains,
            "chain {name}e{index} {{\n ip saddr {address} meta mark set meta mark or {MASQUERADE_MARK}\n \
             meta l4proto {protocol} dnat to {address}:{port}\n}}\n"
        );
    }
    let choices: Vec<String> =
        (0..targets.len()).map(|index| format!("{index} : goto {name}e{index}")).collect();
    // A fixed seed keeps the mapping stable across reloads and identical on all nodes.
    let (choice, seed) =
        if has_affinity { ("jhash ip saddr", " seed 0x7473") } else { ("numgen random", "") };
    let _ = write!(
        chains,
        "chain {name} {{\n {choice} mod {}{seed} vmap {{ {} }}\n}}\n",
        targets.len(),
        choices.join(", ")
    );
}

/// Renders the rules for the overlay, if any node needs it.
///
/// VXLAN has no authentication, so only other nodes may send it. Pods may not, because masquerading
/// would give their packets a node's address. Traffic from the host itself enters the tunnel with
/// the tunnel's address, so that the reply comes back the same way.
fn overlay_chains(input: &RulesetInput<'_>) -> String {
    let tunneled = input.peers.iter().filter(|peer| peer.is_tunneled);
    let senders: BTreeSet<String> = tunneled.map(|peer| peer.address.to_string()).collect();
    if senders.is_empty() {
        return String::new();
    }
    let senders = Vec::from_iter(senders).join(", ");
    // The network identifier is the 24 bits that start 12 bytes into the UDP datagram.
    let is_overlay = format!("udp dport {VXLAN_PORT} @th,96,24 {VXLAN_ID}");
    format!(
        "chain overlay_in {{\n type filter hook input priority 0;\n {is_overlay} ip saddr != {{ {senders} }} drop\n}}\n\
         chain overlay_forward {{\n type filter hook forward priority 0;\n iifname \"{BRIDGE}\" {is_overlay} drop\n}}\n\
         chain overlay_out {{\n type nat hook postrouting priority 101;\n \
         oifname \"{VXLAN_DEVICE}\" ip saddr != {} fib saddr type local masquerade\n}}\n",
        input.config.cluster_cidr
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::network::tests::config;

    #[test]
    fn routes_to_ready_endpoints_or_rejects() {
        let service = |name: &str, address: &str| {
            json!({"metadata": {"namespace": "default", "name": name}, "spec": {"clusterIP": address,
                "ports": [{"port": 80, "protocol": "TCP", "nodePort": 30080}]}})
        };
        let mut state = State::default();
        state.services.insert("default/web".into(), service("web", "10.96.0.7"));
        state.services.insert("default/none".into(), service("none", "10.96.0.8"));
        let mut external = service("web", "10.96.0.9");
        external["spec"]["externalIPs"] = json!([
            "1.2.3.4",
            "10.96.0.7",
            "10.96.0.8",
            "::1",
            "1.1.1.1 } } table ip evil { chain c {"
        ]);
        for name in ["web2", "web3"] {
            state.services.insert(format!("default/{name}"), external.clone());
        }
        for label in ["service-proxy-name", "headless"] {
            let mut ignored = service(label, "10.96.0.99");
            ignored["metadata"]["labels"] = json!({ format!("service.kubernetes.io/{label}"): "" });
            state.services.insert(format!("default/{label}"), ignored);
        }
        let slice = json!({"metadata": {"namespace": "default", "labels": {"kubernetes.io/service-name": "web"}},
            "ports": [{"name": "", "port": 8080}],
            "endpoints": [{"addresses": ["10.244.1.2", "x } evil {"], "conditions": {"ready": true}}, {"addresses": ["10.244.2.2"], "conditions": {"ready": false}}]});
        state.slices.insert("default/web-1".into(), slice);
        let config = config();
        let input = RulesetInput {
            state: &state,
            config: &config,
            peers: &[],
            node_ip: Ipv4Addr::new(192, 168, 0, 1),
            node_name: "a",
            has_bridge_netfilter: true,
        };
        let text = render_table(&input);
        assert!(text.contains("10.96.0.7 . tcp . 80 : goto s1"), "{text}");
        assert!(text.contains("dnat to 10.244.1.2:8080") && !text.contains("10.244.2.2"), "{text}");
        assert!(text.contains("elements = { 10.96.0.8 . tcp . 80, "), "{text}");
        assert!(text.contains("1.2.3.4 . tcp . 80 : goto n2"), "{text}");
        assert_eq!(text.matches("1.2.3.4 . tcp").count(), 1, "map keys must be unique: {text}");
        assert!(
            !text.contains("10.96.0.8 . tcp . 80 : goto"),
            "an external IP must not take over a cluster IP: {text}"
        );
        assert!(!text.contains("10.96.0.99"), "Services may opt out: {text}");
        assert!(!text.contains("evil") && !text.contains("::1"), "{text}");
    }
}
