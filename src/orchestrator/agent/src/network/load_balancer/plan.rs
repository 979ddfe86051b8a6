//! Derives from the objects which addresses this node's center announces, which nodes may hold each,
//! and the packet filter for them.
//!
//! Pure.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv4Addr,
    sync::Arc,
};

use ipnet::Ipv4Net;
use k8s_openapi::api::{
    core::v1::{Node, Service, ServicePort},
    discovery::v1::Endpoint,
};
use nftables::types::NfHook;
use tripod_kube_api::{
    ingress::annotation,
    load_balancer::{
        L2_PORTS_MAX, Mode, NODE_EXCLUSION_LABEL, NODE_POOL_ANNOTATION, Pool, addresses, is_served,
    },
};

use super::election::View;
use crate::{
    informer::{Object, Store, key_of},
    network::{
        nftables::{
            Key, Ruleset, SetKind,
            rule::{
                ACCEPT, DROP, REJECT, any_of, ct, daddr, destination, is, is_not, l4proto, range,
                saddr,
            },
        },
        objects::{Catalog, Protocol, is_ready, list, port_number},
    },
};

/// After connection tracking, and before the translation of node ports and host ports.
const BEFORE_DNAT_PRIORITY: i32 = -150;

/// An address in mode L2.
#[derive(Debug)]
pub(super) struct Announced {
    pub(super) service: Arc<Service>,
    pub(super) view: View,
    ports: Vec<(Protocol, u16)>,
}

/// What this node does for the pool of its center.
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) announced: BTreeMap<Ipv4Addr, Announced>,
    /// The ranges of a pool in mode L3.
    routed: Vec<(Ipv4Addr, Ipv4Addr)>,
}

/// A node that has the pool of the same center as this one.
struct Peer {
    address: Ipv4Addr,
    is_ready: bool,
    is_excluded: bool,
}

impl Peer {
    fn new(node: &Node) -> Option<Self> {
        let status = node.status.as_ref()?;
        let internal = list(&status.addresses).iter().filter(|it| it.type_ == "InternalIP");
        let mut conditions = list(&status.conditions).iter();
        let labels = node.metadata.labels.as_ref();
        Some(Self {
            address: internal.filter_map(|it| it.address.parse().ok()).next()?,
            is_ready: conditions.any(|it| it.type_ == "Ready" && it.status == "True"),
            is_excluded: labels.is_some_and(|labels| labels.contains_key(NODE_EXCLUSION_LABEL)),
        })
    }
}

/// Returns the ready nodes. If there is none, it returns all: a center that has lost the control
/// plane may still reach its clients.
fn candidates<'a>(peers: impl Iterator<Item = &'a Peer>) -> Arc<BTreeSet<Ipv4Addr>> {
    let (ready, others): (Vec<&Peer>, _) =
        peers.filter(|peer| !peer.is_excluded).partition(|peer| peer.is_ready);
    let chosen = if ready.is_empty() { others } else { ready };
    Arc::new(chosen.iter().map(|peer| peer.address).collect())
}

fn revision<K: Object>(object: &K) -> u64 {
    object.metadata().resource_version.as_ref().and_then(|text| text.parse().ok()).unwrap_or(0)
}

fn pool_of(node: &Node) -> Option<Pool> {
    serde_json::from_str(annotation(&node.metadata, NODE_POOL_ANNOTATION)?).ok()
}

/// Returns whether a Service has `externalTrafficPolicy: Local`.
pub(super) fn is_local(service: &Service) -> bool {
    service.spec.as_ref().and_then(|spec| spec.external_traffic_policy.as_deref()) == Some("Local")
}

/// Returns the ready IPv4 endpoints of a Service.
pub(super) fn ready_endpoints<'a>(
    service: &Service,
    catalog: Catalog<'a>,
) -> impl Iterator<Item = &'a Endpoint> + use<'a> {
    let (namespace, name) = key_of(service);
    let slices = catalog.slices.of_service(namespace, name).into_iter();
    let slices = slices.filter(|slice| slice.address_type == "IPv4");
    slices.flat_map(|slice| list(&slice.endpoints)).filter(|endpoint| is_ready(endpoint))
}

fn ports(service: &Service) -> Vec<(Protocol, u16)> {
    let parse =
        |port: &ServicePort| Protocol::parse(port.protocol.as_deref()).zip(port_number(port.port));
    let all = service.spec.iter().flat_map(|spec| list(&spec.ports));
    all.take(L2_PORTS_MAX).filter_map(parse).collect()
}

impl Plan {
    pub(super) fn new(node_name: &str, nodes: &Store<Node>, catalog: Catalog<'_>) -> Self {
        let Some(pool) = nodes.get("", node_name).and_then(|node| pool_of(node)) else {
            return Self::default();
        };
        if pool.mode == Mode::L3 {
            return Self { routed: pool.ranges, ..Self::default() };
        }
        // New ranges reach the nodes one by one. The first must not conclude that it is alone.
        let is_peer = |node: &&Node| pool_of(node).is_some_and(|it| it.center == pool.center);
        let center: Vec<&Node> = nodes.iter().map(|node| &**node).filter(is_peer).collect();
        let peers: BTreeMap<&str, Peer> =
            center.iter().filter_map(|&node| Some((key_of(node).1, Peer::new(node)?))).collect();
        let node_ips: BTreeSet<Ipv4Addr> = peers.values().map(|peer| peer.address).collect();
        let nodes_revision = center.into_iter().map(revision).max().unwrap_or(0);
        let all = candidates(peers.values());
        let mut plan = Self::default();
        for service in catalog.services.iter().filter(|service| is_served(service)) {
            let Some(address) = addresses(service).find(|address| pool.contains(*address)) else {
                continue;
            };
            if node_ips.contains(&address) {
                continue;
            }
            let newest = nodes_revision.max(revision(&**service));
            let mut view = View { candidates: Arc::clone(&all), revision: newest };
            if is_local(service) {
                let endpoints = ready_endpoints(service, catalog);
                let hosts = endpoints.filter_map(|it| peers.get(it.node_name.as_deref()?));
                view.candidates = candidates(hosts);
                let (namespace, name) = key_of(&**service);
                let slices = catalog.slices.of_service(namespace, name).into_iter();
                view.revision = slices.map(|slice| revision(&**slice)).fold(newest, u64::max);
            }
            let entry = Announced { service: Arc::clone(service), view, ports: ports(service) };
            plan.announced.entry(address).or_insert(entry);
        }
        plan
    }

    /// Returns whether [`Self::filter`] is the same for both plans.
    pub(super) fn has_same_filter(&self, other: &Self) -> bool {
        let [own, others] = [self, other]
            .map(|plan| plan.announced.iter().map(|(address, entry)| (address, &entry.ports)));
        self.routed == other.routed && own.eq(others)
    }

    /// Returns the contents of the table `ip tripod-lb`.
    pub(super) fn filter(&self, cluster_cidr: Ipv4Net) -> Ruleset {
        let mut ruleset = Ruleset::default();
        if !self.routed.is_empty() {
            // What no Service has translated would go back and forth between node and router.
            let pool = any_of(self.routed.iter().map(|&(first, last)| range(first, last)));
            let rule = vec![is(daddr(), pool), is_not(saddr(), cluster_cidr), DROP];
            ruleset.filter("forward", NfHook::Forward, 0, vec![rule]);
        }
        if self.announced.is_empty() {
            return ruleset;
        }
        ruleset.set("addresses", SetKind::Plain, Key::ADDRESS);
        ruleset.set("ports", SetKind::Plain, Key::DESTINATION);
        for (&address, entry) in &self.announced {
            ruleset.element("addresses", Key::Address(address), None);
            for &(protocol, port) in &entry.ports {
                ruleset.element("ports", Key::Destination(address, protocol, port), None);
            }
        }
        let known = vec![ct("state", &["established", "related"]), ACCEPT];
        let close = |verdict| vec![is(daddr(), "@addresses"), is_not(l4proto(), "icmp"), verdict];
        // The address is local to its holder, so it would match node ports and host ports.
        let early = vec![known.clone(), vec![is(destination(), "@ports"), ACCEPT], close(DROP)];
        ruleset.filter("prerouting", NfHook::Prerouting, BEFORE_DNAT_PRIORITY, early);
        // A Service's port that is not translated, or not yet, must not reach the host's sockets.
        ruleset.filter("input", NfHook::Input, 0, vec![known, close(REJECT)]);
        ruleset
    }
}
