//! Turns Services and their endpoints into nftables rules, with the semantics of kube-proxy.
//!
//! Invariants:
//! - no text from an object enters a rule, only parsed addresses and numbers;
//! - a Service that is invalid or too large is left out and reported, and affects no other;
//! - chains and sets are named after addresses, so a change to one Service touches only its own.
//!
//! Pure. Source: <https://kubernetes.io/docs/reference/networking/virtual-ips/>.

mod chains;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeSet,
    net::{Ipv4Addr, SocketAddrV4},
    sync::Arc,
};

use ipnet::Ipv4Net;
use k8s_openapi::api::{
    core::v1::{Service, ServicePort, ServiceSpec},
    discovery::v1::{Endpoint, EndpointSlice},
};
use nftables::{expr::FibFlag, types::NfHook};

pub(super) use self::chains::Chain;
use self::chains::{Affinity, MASQUERADE_MARK};
use tripod_kube_api::load_balancer::SOURCE_RANGES_ANNOTATION;

use super::{
    BRIDGE, NetworkConfig,
    conntrack::Frontends,
    nftables::{
        Key, Ruleset, SetKind,
        rule::{
            DROP, MASQUERADE, REJECT, any_of, concat, ct, daddr, destination, dport, has_mark,
            has_no_return_route, header, iifname, is, is_local, is_not, l4proto, oifname,
            original_daddr, saddr, toggle_mark, transport_bits, vmap,
        },
    },
    objects::{Catalog, Problem, Protocol, is_ready, list, port_number},
    reachability::Unreachable,
    routes::{Peer, VXLAN_DEVICE, VXLAN_ID, VXLAN_PORT},
};
use crate::{informer::key_of, shares::Shares};

/// Limits on the size of one Service, of all in a namespace and of all together. See [`size`].
const SERVICE_SIZE_MAX: usize = 20_000;
const NAMESPACE_SIZE_MAX: usize = 100_000;
const TOTAL_SIZE_MAX: usize = 250_000;
/// What a chain, and an endpoint with the set that session affinity needs, count for one Service.
const SERVICE_WEIGHTS: (usize, usize) = (0, 10);
/// What they count for the shares. The time to load a table grows with the square of their numbers.
const SHARE_WEIGHTS: (usize, usize) = (3, 50);
/// The default of `sessionAffinityConfig.clientIP.timeoutSeconds`.
const AFFINITY_TIMEOUT_DEFAULT_S: i32 = 10_800;
/// The store's client and peer ports, which no Service may take on a member's address.
const STORE_PORTS: [u16; 2] = [2379, 2380];
/// Node ports are not served on these addresses.
const LOOPBACK: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(127, 0, 0, 0), 8);

/// Inputs to the ruleset.
pub(super) struct RulesetInput<'a> {
    pub(super) catalog: Catalog<'a>,
    pub(super) config: &'a NetworkConfig,
    /// The other nodes.
    pub(super) peers: &'a [Peer],
    pub(super) unreachable: &'a Unreachable,
    /// This node's name and zone.
    pub(super) node_name: &'a str,
    pub(super) zone: Option<&'a str>,
    /// Where the `kubernetes` Service leads.
    pub(super) api_server: SocketAddrV4,
    /// The API addresses of all members.
    pub(super) members: &'a [SocketAddrV4],
    /// Whether netfilter sees traffic between pods on the same bridge.
    pub(super) has_bridge_netfilter: bool,
}

/// What the node must do for the current Services.
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) ruleset: Ruleset<Chain>,
    pub(super) udp: Frontends,
    pub(super) problems: BTreeSet<Problem>,
    /// The addresses that are taken. A node port has the address 0.0.0.0.
    claimed: BTreeSet<(SocketAddrV4, Protocol)>,
}

/// A Service that has a cluster IP, with its IPv4 EndpointSlices.
struct Proxied<'a> {
    service: &'a Service,
    spec: &'a ServiceSpec,
    cluster_ip: Ipv4Addr,
    slices: Vec<&'a Arc<EndpointSlice>>,
}

impl<'a> Proxied<'a> {
    fn new(service: &'a Service, catalog: Catalog<'a>) -> Option<Self> {
        // As for kube-proxy, either label opts out.
        let opt_outs =
            ["service.kubernetes.io/service-proxy-name", "service.kubernetes.io/headless"];
        let labels = service.metadata.labels.as_ref();
        if labels.is_some_and(|labels| opt_outs.iter().any(|label| labels.contains_key(*label))) {
            return None;
        }
        let spec = service.spec.as_ref()?;
        let cluster_ip = spec.cluster_ip.as_ref()?.parse().ok()?;
        let (namespace, name) = key_of(service);
        let mut slices = catalog.slices.of_service(namespace, name);
        slices.retain(|slice| slice.address_type == "IPv4");
        Some(Self { service, spec, cluster_ip, slices })
    }

    fn is_api(&self) -> bool {
        key_of(self.service) == ("default", "kubernetes")
    }

    /// Returns whether the internal and the external traffic policy are `Local`.
    fn local_policies(&self) -> [bool; 2] {
        let policies = [&self.spec.internal_traffic_policy, &self.spec.external_traffic_policy];
        policies.map(|policy| policy.as_deref() == Some("Local"))
    }

    fn affinity_timeout_s(&self) -> Option<u32> {
        let config = self.spec.session_affinity_config.as_ref();
        let timeout_s = config.and_then(|config| config.client_ip.as_ref()?.timeout_seconds);
        let timeout_s = timeout_s.unwrap_or(AFFINITY_TIMEOUT_DEFAULT_S).clamp(1, 86_400);
        (self.spec.session_affinity.as_deref() == Some("ClientIP"))
            .then_some(timeout_s.unsigned_abs())
    }

    /// Returns the CIDRs that may use the load balancer; none means all. As for kube-proxy, the field
    /// takes precedence over the annotation.
    fn source_ranges(&self) -> Vec<&'a str> {
        let field = list(&self.spec.load_balancer_source_ranges);
        let annotations = self.service.metadata.annotations.as_ref();
        match annotations.and_then(|all| all.get(SOURCE_RANGES_ANNOTATION)) {
            Some(ranges) if field.is_empty() && !ranges.trim().is_empty() => {
                ranges.split(',').collect()
            }
            _ => field.iter().map(String::as_str).collect(),
        }
    }

    /// Returns the addresses at which a load balancer delivers packets without translating them.
    fn load_balancer_ips(&self) -> impl Iterator<Item = Ipv4Addr> {
        let status = self.service.status.as_ref().and_then(|status| status.load_balancer.as_ref());
        let status = status.filter(|_| self.spec.type_.as_deref() == Some("LoadBalancer"));
        let entries = status.into_iter().flat_map(|status| list(&status.ingress));
        let direct = entries.filter(|entry| entry.ip_mode.as_deref() != Some("Proxy"));
        direct.filter_map(|entry| entry.ip.as_ref()?.parse().ok())
    }
}

/// Returns a measure of the work and the rules that a Service needs: its ports times its chains,
/// addresses, source ranges and endpoints.
fn size(proxied: &Proxied<'_>, (chain_weight, affinity_weight): (usize, usize)) -> usize {
    let spec = proxied.spec;
    let weight = if proxied.affinity_timeout_s().is_some() { affinity_weight } else { 1 };
    let endpoints = proxied.slices.iter().flat_map(|slice| list(&slice.endpoints));
    let addresses = list(&spec.external_ips).len() + proxied.load_balancer_ips().count();
    let ranges = proxied.source_ranges().len();
    let is_external =
        addresses > 0 || list(&spec.ports).iter().any(|port| port.node_port.is_some());
    let has_chains = [true, proxied.local_policies().contains(&true), is_external, ranges > 0];
    let per_port = 1
        + chain_weight * has_chains.into_iter().map(usize::from).sum::<usize>()
        + addresses
        + ranges
        + proxied.slices.len()
        + endpoints.count() * weight;
    list(&spec.ports).len().saturating_mul(per_port)
}

/// An endpoint of one Service port that is ready, or terminating and still serving.
struct Backend<'a> {
    address: SocketAddrV4,
    endpoint: &'a Endpoint,
}

/// Returns the backends of a Service port, and whether some endpoints had an invalid port.
fn backends<'a>(proxied: &Proxied<'a>, port: &ServicePort) -> (Vec<Backend<'a>>, bool) {
    let (mut backends, mut has_invalid) = (Vec::new(), false);
    let name = port.name.as_deref().unwrap_or_default();
    for &slice in &proxied.slices {
        let mut ports = list(&slice.ports).iter();
        let target = ports.find(|target| target.name.as_deref().unwrap_or_default() == name);
        let Some(number) = target.and_then(|target| target.port) else { continue };
        let Some(number) = port_number(number) else {
            has_invalid = true;
            continue;
        };
        for endpoint in list(&slice.endpoints) {
            let is_draining = endpoint.conditions.as_ref().is_some_and(|conditions| {
                conditions.serving == Some(true) && conditions.terminating == Some(true)
            });
            // Simulated pods have no containers.
            let is_simulated =
                endpoint.node_name.as_ref().is_some_and(|node| node.starts_with("simulated-"));
            // The API gives no meaning to further addresses.
            let ip = endpoint.addresses.first().and_then(|address| address.parse().ok());
            if let Some(ip) = ip.filter(|_| (is_ready(endpoint) || is_draining) && !is_simulated) {
                backends.push(Backend { address: SocketAddrV4::new(ip, number), endpoint });
            }
        }
    }
    (backends, has_invalid)
}

/// The addresses among which a chain chooses.
type Targets = BTreeSet<SocketAddrV4>;

/// Returns the targets for cluster-wide and for node-local traffic. Each is the first of its
/// preferences that is not empty, and terminating endpoints are the last.
fn targets(input: &RulesetInput<'_>, spec: &ServiceSpec, all: &[Backend<'_>]) -> [Targets; 2] {
    let on_node = |endpoint: &Endpoint| endpoint.node_name.as_deref() == Some(input.node_name);
    let in_zone =
        |endpoint: &Endpoint| input.zone.is_some() && endpoint.zone.as_deref() == input.zone;
    let first_of = |preferences: &[&dyn Fn(&Endpoint) -> bool]| {
        let mut choices = preferences.iter().map(|is_wanted| {
            let wanted = all.iter().filter(|backend| is_wanted(backend.endpoint));
            wanted.map(|backend| backend.address).collect::<Targets>()
        });
        choices.find(|targets| !targets.is_empty()).unwrap_or_default()
    };
    let (prefers_node, prefers_zone) = match spec.traffic_distribution.as_deref() {
        Some("PreferSameNode") => (true, true),
        Some("PreferSameZone" | "PreferClose") => (false, true),
        _ => (false, false),
    };
    let cluster = first_of(&[
        &|endpoint| prefers_node && is_ready(endpoint) && on_node(endpoint),
        &|endpoint| prefers_zone && is_ready(endpoint) && in_zone(endpoint),
        &is_ready,
        &|_| true,
    ]);
    [cluster, first_of(&[&|endpoint| is_ready(endpoint) && on_node(endpoint), &on_node])]
}

/// One port of a Service.
struct Port {
    /// The suffix of the names of its chains and sets.
    id: String,
    protocol: Protocol,
    /// The endpoints that can serve it. If there are none, connections are rejected.
    serving: Targets,
}

/// Returns the contents of the table `ip tripod`.
pub(super) fn plan(input: &RulesetInput<'_>) -> Plan {
    let mut plan = Plan::default();
    add_base_chains(&mut plan.ruleset, input);
    add_overlay_chains(&mut plan.ruleset, input);
    let services = input.catalog.services.iter();
    let mut services: Vec<Proxied<'_>> =
        services.filter_map(|service| Proxied::new(service, input.catalog)).collect();
    // Older Services go first, so that a new one cannot displace them.
    services.sort_by_key(|proxied| {
        let created = proxied.service.metadata.creation_timestamp.as_ref();
        (!proxied.is_api(), created.map(|time| time.0))
    });
    let demand =
        |it| (size(it, SERVICE_WEIGHTS) <= SERVICE_SIZE_MAX).then(|| size(it, SHARE_WEIGHTS));
    let sizes: Vec<_> = services.iter().map(|it| (key_of(it.service).0, demand(it))).collect();
    let demands = sizes.iter().filter_map(|(namespace, size)| Some((*namespace, (*size)?)));
    let mut shares = Shares::new(demands, NAMESPACE_SIZE_MAX, TOTAL_SIZE_MAX);
    for (proxied, (namespace, size)) in services.iter().zip(sizes) {
        let exceeded = if size.is_none() {
            format!("exceed {SERVICE_SIZE_MAX}; use fewer ports, addresses or endpoints")
        } else if size.is_some_and(|size| !shares.take(namespace, size)) {
            "exceed the namespace's share of the node; remove other Services".to_owned()
        } else {
            for port in list(&proxied.spec.ports) {
                plan.add_port(input, proxied, port);
            }
            continue;
        };
        let message = format!(
            "Service is not served: its ports times its addresses and endpoints {exceeded}"
        );
        plan.problems.insert(Problem::new(proxied.service, "ServiceTooLarge", &message));
    }
    plan
}

impl Plan {
    fn add_port(&mut self, input: &RulesetInput<'_>, proxied: &Proxied<'_>, field: &ServicePort) {
        let Proxied { service, spec, cluster_ip, .. } = *proxied;
        let (protocol, number) = (Protocol::parse(field.protocol.as_deref()), field.port);
        let Some((protocol, number)) = protocol.zip(port_number(number)) else {
            return self.report(service, "InvalidPort", "A port or its protocol is invalid");
        };
        let address = SocketAddrV4::new(cluster_ip, number);
        if self.claimed.contains(&(address, protocol)) {
            return self.report(service, "AddressInUse", "Another Service has its cluster IP");
        }
        let (mut backends, has_invalid) = backends(proxied, field);
        // Without an alternative, a doubtful endpoint is better than none.
        let is_reachable = |it: &Backend<'_>| !input.unreachable.contains(*it.address.ip());
        if backends.iter().any(is_reachable) {
            backends.retain(is_reachable);
        }
        if has_invalid {
            self.report(service, "InvalidPort", "An EndpointSlice has a port outside 1 to 65535");
        }
        let id = format!("{cluster_ip}-{protocol}-{number}");
        let serving = backends.iter().map(|backend| backend.address).collect();
        let mut port = Port { id, protocol, serving };
        if proxied.is_api() {
            let (chain, target) = (format!("cluster-{}", port.id), input.api_server);
            self.ruleset.chain(&chain, Chain::Api(target));
            port.serving = [target].into();
            return self.add_frontend(service, &port, address, &chain);
        }
        let [cluster, local] = targets(input, spec, &backends);
        for target in port.serving.iter().map(SocketAddrV4::ip) {
            if input.config.node_cidr.contains(target) {
                self.ruleset.element("hairpin", Key::Pair(*target, *target), None);
            }
        }
        let cluster = self.add_balancer(proxied, &port, "cluster", &cluster);
        let [is_internal_local, is_external_local] = proxied.local_policies();
        let local = if is_internal_local || is_external_local {
            self.add_balancer(proxied, &port, "local", &local)
        } else {
            String::new()
        };
        let internal = if is_internal_local { &local } else { &cluster };
        self.add_frontend(service, &port, address, internal);
        let external = if is_external_local {
            Chain::ExternalLocal { cluster, local, cluster_cidr: input.config.cluster_cidr }
        } else {
            Chain::External { cluster }
        };
        self.add_external(input, proxied, &port, (number, field.node_port), external);
    }

    /// Adds the node port, external IPs and load balancer addresses of a port, which go to `entry`.
    fn add_external(
        &mut self,
        input: &RulesetInput<'_>,
        proxied: &Proxied<'_>,
        port: &Port,
        (number, node_port): (u16, Option<i32>),
        entry: Chain,
    ) {
        let Proxied { service, spec, .. } = *proxied;
        let (external, firewall) = (format!("external-{}", port.id), format!("lb-{}", port.id));
        let ranges = proxied.source_ranges();
        let balanced = if ranges.is_empty() { &external } else { &firewall };
        let external_ips = list(&spec.external_ips).iter().filter_map(|ip| ip.parse().ok());
        // Load balancer addresses go first, so that `externalIPs` cannot lift their source ranges.
        let mut addresses: Vec<(Ipv4Addr, &String)> =
            proxied.load_balancer_ips().map(|ip| (ip, balanced)).collect();
        addresses.extend(external_ips.map(|ip| (ip, &external)));
        let node_port = node_port.and_then(port_number);
        if addresses.is_empty() && node_port.is_none() {
            return;
        }
        self.ruleset.chain(&external, entry);
        if !ranges.is_empty() {
            let ranges = ranges.iter().filter_map(|range| range.trim().parse().ok()).collect();
            self.ruleset.chain(&firewall, Chain::Firewall { ranges, external: external.clone() });
        }
        if let Some(node_port) = node_port {
            let address = SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, node_port);
            self.add_frontend(service, port, address, &external);
        }
        let mut seen = BTreeSet::new();
        for (ip, chain) in addresses.into_iter().filter(|(ip, _)| seen.insert(*ip)) {
            let address = SocketAddrV4::new(ip, number);
            if is_reserved(input, address) {
                let message = "An external address belongs to the pods, Services or members";
                self.report(service, "AddressReserved", message);
            } else {
                self.add_frontend(service, port, address, chain);
            }
        }
    }

    /// Sends new connections for an address to `chain`, or rejects them if there is no endpoint.
    fn add_frontend(&mut self, service: &Service, port: &Port, address: SocketAddrV4, chain: &str) {
        let (protocol, number) = (port.protocol, address.port());
        if !self.claimed.insert((address, protocol)) {
            let message = "An older Service has one of its external addresses or node ports";
            return self.report(service, "AddressInUse", message);
        }
        let (open, closed, key) = match address.ip() {
            ip if ip.is_unspecified() => ("ports", "closed_ports", Key::Port(protocol, number)),
            ip => ("services", "closed", Key::Destination(*ip, protocol, number)),
        };
        if port.serving.is_empty() {
            self.ruleset.element(closed, key, None);
        } else {
            self.ruleset.element(open, key, Some(chain));
        }
        if protocol == Protocol::Udp {
            self.udp.insert(address, port.serving.clone());
        }
    }

    /// Adds a [`Chain::Balancer`] and its sets, and returns its name.
    fn add_balancer(
        &mut self,
        proxied: &Proxied<'_>,
        port: &Port,
        scope: &str,
        targets: &Targets,
    ) -> String {
        let affinity = proxied.affinity_timeout_s();
        let affinity = affinity.map(|timeout_s| Affinity { port_id: port.id.clone(), timeout_s });
        let targets: Vec<SocketAddrV4> = targets.iter().copied().collect();
        if let Some(affinity) = &affinity {
            for &target in &targets {
                self.ruleset.set(&affinity.set_name(target), SetKind::Expiring, Key::ADDRESS);
            }
        }
        let name = format!("{scope}-{}", port.id);
        self.ruleset.chain(&name, Chain::Balancer { protocol: port.protocol, targets, affinity });
        name
    }

    fn report(&mut self, service: &Service, reason: &'static str, cause: &str) {
        let message = format!("{cause}, so that part of the Service is not served");
        self.problems.insert(Problem::new(service, reason, &message));
    }
}

/// Returns whether an external address would capture the cluster's own traffic. Admission rejects
/// such `externalIPs`, but not a load balancer's status or the address of a later member.
fn is_reserved(input: &RulesetInput<'_>, address: SocketAddrV4) -> bool {
    let ip = address.ip();
    let is_member = |member: &SocketAddrV4| {
        *member == address || member.ip() == ip && STORE_PORTS.contains(&address.port())
    };
    ip.is_unspecified()
        || ip.is_loopback()
        || input.config.service_cidr.contains(ip)
        || input.config.cluster_cidr.contains(ip)
        || input.members.iter().any(is_member)
}

fn add_base_chains(ruleset: &mut Ruleset<Chain>, input: &RulesetInput<'_>) {
    let NetworkConfig { cluster_cidr, node_cidr, service_cidr, dns, .. } = *input.config;
    ruleset.set("services", SetKind::Map, Key::DESTINATION);
    ruleset.set("ports", SetKind::Map, Key::PORT);
    ruleset.set("closed", SetKind::Plain, Key::DESTINATION);
    ruleset.set("closed_ports", SetKind::Plain, Key::PORT);
    ruleset.set("hairpin", SetKind::Plain, Key::PAIR);
    let port = || concat([l4proto(), dport()]);
    let to_node = |rest| [vec![is_local(FibFlag::Daddr), is_not(daddr(), LOOPBACK)], rest].concat();
    let translate =
        vec![vec![vmap(destination(), "@services")], to_node(vec![vmap(port(), "@ports")])];
    ruleset.nat("services", NfHook::Prerouting, -100, translate.clone());
    ruleset.nat("own", NfHook::Output, -100, translate);
    let is_translated = || ct("status", &["dnat"]);
    let mut leave = vec![
        vec![has_mark(MASQUERADE_MARK), toggle_mark(MASQUERADE_MARK), MASQUERADE],
        // A pod that reaches itself through a Service would otherwise reply to itself directly.
        vec![is_translated(), is(concat([saddr(), daddr()]), "@hairpin"), MASQUERADE],
    ];
    if input.config.pod_links != BRIDGE {
        // Each pod has a link of its own, to which only its address is routed. This is not in the
        // table of the policies, because those of other nodes depend on it too.
        let forged = vec![is(iifname(), input.config.pod_links), has_no_return_route(), DROP];
        ruleset.filter("sources", NfHook::Prerouting, -300, vec![forged]);
    }
    if input.config.routes_pods {
        leave.push(vec![
            is(saddr(), cluster_cidr),
            is_not(daddr(), cluster_cidr),
            is_not(daddr(), dns),
            is_not(oifname(), input.config.pod_links),
            is_not(oifname(), "lo"),
            MASQUERADE,
        ]);
        // The host chose its source for the route to the cluster IP, so the endpoint may have no
        // route back to it. The reply to a client outside the cluster would bypass this node.
        leave.push(vec![
            is_translated(),
            is_not(saddr(), cluster_cidr),
            is(original_daddr(), service_cidr),
            is_not(oifname(), input.config.pod_links),
            is_not(oifname(), "lo"),
            MASQUERADE,
        ]);
    }
    if !input.has_bridge_netfilter {
        // Replies between pods on one bridge would bypass reverse NAT.
        leave.push(vec![
            is_translated(),
            is(saddr(), node_cidr),
            is(daddr(), node_cidr),
            MASQUERADE,
        ]);
    }
    ruleset.nat("leave", NfHook::Postrouting, 100, leave);
    let is_new = || ct("state", &["new"]);
    let refuse = vec![is_new(), is(destination(), "@closed"), REJECT];
    let refuse_port = [vec![is_new()], to_node(vec![is(port(), "@closed_ports"), REJECT])].concat();
    ruleset.filter("refuse", NfHook::Forward, 0, vec![refuse.clone()]);
    ruleset.filter("refuse_own", NfHook::Output, 0, vec![refuse.clone()]);
    ruleset.filter("refuse_in", NfHook::Input, 0, vec![refuse, refuse_port]);
}

/// Adds the rules for the overlay, if any node needs it.
///
/// VXLAN has no authentication, so only other nodes may send it. Pods may not, because masquerading
/// would give their packets a node's address. Traffic from the host itself enters the tunnel with
/// the tunnel's address, so that the reply comes back the same way.
fn add_overlay_chains(ruleset: &mut Ruleset<Chain>, input: &RulesetInput<'_>) {
    let tunneled = input.peers.iter().filter(|peer| peer.is_tunneled);
    let senders: BTreeSet<Ipv4Addr> = tunneled.map(|peer| peer.address).collect();
    if senders.is_empty() {
        return;
    }
    let has_port = || is(header("udp", "dport"), VXLAN_PORT);
    // The network identifier is the 24 bits that start 12 bytes into the UDP datagram.
    let has_id = || is(transport_bits(96, 24), VXLAN_ID);
    let rule = vec![has_port(), has_id(), is_not(saddr(), any_of(senders)), DROP];
    ruleset.filter("overlay_in", NfHook::Input, 0, vec![rule]);
    let rule = vec![is(iifname(), input.config.pod_links), has_port(), has_id(), DROP];
    ruleset.filter("overlay_forward", NfHook::Forward, 0, vec![rule]);
    let rule = vec![
        is(oifname(), VXLAN_DEVICE),
        is_not(saddr(), input.config.cluster_cidr),
        is_local(FibFlag::Saddr),
        MASQUERADE,
    ];
    ruleset.nat("overlay_out", NfHook::Postrouting, 101, vec![rule]);
}
