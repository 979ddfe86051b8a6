//! Gives each LoadBalancer Service an address from the pool of every center, and tells each node
//! its pool. The agents announce the addresses.
//!
//! Invariants:
//! - the Services' statuses are the only record of assignments, so a new leader changes none;
//! - an address is reserved from the moment that its write is planned, and is free again only after
//!   a change of the Service, which makes any earlier write conflict;
//! - without a pool, and for another `loadBalancerClass`, no Service is written.

use std::{
    collections::{BTreeSet, HashMap},
    net::{IpAddr, Ipv4Addr},
};

use k8s_openapi::api::core::v1::{LoadBalancerIngress, LoadBalancerStatus, Node, Service};
use tripod_kube_api::{
    ingress::annotation,
    load_balancer::{
        L2_PORTS_MAX, Mode, NODE_POOL_ANNOTATION, POOLS_ANNOTATION, Pool, addresses, is_served,
    },
};

use super::workload::omit_empty;
use crate::{
    registry::members::advertised_address,
    resources::leases,
    runtime::controller::{Change, Controller, Index, Key, Now, Plan, Snapshot, Typed, Watches},
    sim,
};

const COMPONENT: &str = "load-balancer-controller";
const ZONE_LABEL: &str = "topology.kubernetes.io/zone";

static NODES_BY_ADDRESS: Index = Index::new::<Node>("node-address", |object| {
    let node = object.typed::<Node>();
    node.iter().flat_map(|node| node_addresses(node)).map(|ip| ip.to_string()).collect()
});
static SERVICES_BY_REQUEST: Index = Index::new::<Service>("load-balancer-ip", |object| {
    let service = object.typed::<Service>();
    service.iter().filter_map(|service| requested_ip(service)).map(str::to_owned).collect()
});

fn node_addresses(node: &Node) -> impl Iterator<Item = Ipv4Addr> {
    let entries = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
    entries.filter_map(|entry| entry.address.parse().ok())
}

/// Returns the `loadBalancerIP` of a served Service. Other types can have the field too, and would
/// reserve addresses without counting against a quota on `services.loadbalancers`.
fn requested_ip(service: &Service) -> Option<&str> {
    let text = service.spec.as_ref()?.load_balancer_ip.as_deref();
    text.filter(|text| !text.is_empty() && is_served(service))
}

/// Returns whether a node or a member has `address`.
fn is_machine(address: Ipv4Addr, snapshot: &Snapshot) -> bool {
    let leases = snapshot.in_namespace(leases(), "kube-system");
    let mut members = leases.filter_map(|lease| advertised_address(lease));
    snapshot.indexed_count(&NODES_BY_ADDRESS, &address.to_string()) > 0
        || members.any(|member| member.ip() == IpAddr::V4(address))
}

/// What a Service asks for.
struct Request<'a> {
    pools: Vec<&'a Pool>,
    /// The `loadBalancerIP`, which is in one of `pools` and available.
    address: Option<Ipv4Addr>,
}

/// Namespaced keys refer to Services, and the others to Nodes.
#[derive(Debug, Default)]
pub(super) struct LoadBalancerController {
    pools: Vec<Pool>,
    /// The pool addresses that Services of any class have in their status or `externalIPs`, or that
    /// are being written for them.
    users: HashMap<Ipv4Addr, BTreeSet<Key>>,
    /// The inverse of `users`.
    used: HashMap<Key, BTreeSet<Ipv4Addr>>,
    /// Services that lack an address.
    waiting: BTreeSet<Key>,
}

impl Controller for LoadBalancerController {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn watches(&self) -> Watches {
        // Without pools, the nodes' annotations still have to be removed.
        let watches = Watches::new().observes::<Node>();
        if self.pools.is_empty() {
            return watches;
        }
        watches.observes::<Service>().index(&NODES_BY_ADDRESS).index(&SERVICES_BY_REQUEST)
    }

    fn observe(&mut self, change: &Change, _snapshot: &Snapshot) -> Vec<Key> {
        let object = change.object();
        let mut keys = vec![object.key.clone()];
        let has_freed = if object.key.namespace.is_empty() {
            if object.label(sim::LABEL).is_some() {
                return Vec::new();
            }
            change.new.is_none()
        } else {
            let [old, new] = [&change.old, &change.new].map(|it| it.as_ref()?.typed::<Service>());
            let [old, new] = [old.as_deref(), new.as_deref()];
            let request = old.and_then(requested_ip);
            let has_freed = self.record(&object.key, new);
            // Another Service may have to give up an address that this one has too.
            let used = self.used.get(&object.key).into_iter().flatten();
            keys.extend(used.flat_map(|address| self.users_of(*address)).cloned());
            has_freed || request.is_some() && request != new.and_then(requested_ip)
        };
        if has_freed {
            keys.extend(std::mem::take(&mut self.waiting));
        }
        keys
    }

    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, _now: Now) -> Plan {
        if key.namespace.is_empty() {
            let node = snapshot.lister::<Node>().get(key);
            return node.map(|node| self.sync_node(&node)).unwrap_or_default();
        }
        self.waiting.remove(key);
        let service = snapshot.lister::<Service>().get(key).filter(|service| is_served(service));
        service.map(|service| self.sync_service(&service, snapshot)).unwrap_or_default()
    }

    fn reset(&mut self) {
        *self = Self::new(std::mem::take(&mut self.pools));
    }
}

impl LoadBalancerController {
    pub(super) fn new(pools: Vec<Pool>) -> Self {
        Self { pools, ..Self::default() }
    }

    fn pool_of(&self, address: Ipv4Addr) -> Option<&Pool> {
        self.pools.iter().find(|pool| pool.contains(address))
    }

    fn users_of(&self, address: Ipv4Addr) -> impl Iterator<Item = &Key> {
        self.users.get(&address).into_iter().flatten()
    }

    fn reserve(&mut self, key: &Key, address: Ipv4Addr) {
        self.users.entry(address).or_default().insert(key.clone());
        self.used.entry(key.clone()).or_default().insert(address);
    }

    /// Replaces the addresses of a Service with those that it has now. Returns whether it lost any.
    fn record(&mut self, key: &Key, service: Option<&Service>) -> bool {
        let spec = service.and_then(|service| service.spec.as_ref());
        let external = spec.into_iter().flat_map(|spec| spec.external_ips.iter().flatten());
        let all = service.into_iter().flat_map(addresses);
        let all = all.chain(external.filter_map(|ip| ip.parse().ok()));
        let new: BTreeSet<Ipv4Addr> = all.filter(|ip| self.pool_of(*ip).is_some()).collect();
        let old = self.used.remove(key).unwrap_or_default();
        for address in old.difference(&new) {
            self.users.entry(*address).or_default().remove(key);
        }
        new.iter().for_each(|address| self.reserve(key, *address));
        !old.is_subset(&new)
    }

    fn sync_node(&self, node: &Typed<Node>) -> Plan {
        let zone = node.object().label(ZONE_LABEL);
        let is_own = |pool: &&Pool| pool.center.is_empty() || Some(pool.center.as_str()) == zone;
        let pool = self.pools.iter().find(is_own).and_then(|pool| serde_json::to_string(pool).ok());
        let mut plan = Plan::default();
        if annotation(&node.metadata, NODE_POOL_ANNOTATION) != pool.as_deref() {
            plan.push(node.update(|node| {
                let annotations = node.metadata.annotations.get_or_insert_default();
                match pool {
                    Some(pool) => annotations.insert(NODE_POOL_ANNOTATION.to_owned(), pool),
                    None => annotations.remove(NODE_POOL_ANNOTATION),
                };
            }));
        }
        if let Some(address) = node_addresses(node).find(|ip| self.pool_of(*ip).is_some()) {
            let message = format!(
                "The node's address {address} is in a load balancer pool, and is neither assigned \
                 nor announced; remove it from --load-balancer-pools"
            );
            plan.event(node.warning_event(COMPONENT, "AddressInPool", message));
        }
        plan
    }

    /// Returns what a Service asks for, or why that is not possible.
    fn request(
        &self,
        service: &Typed<Service>,
        snapshot: &Snapshot,
    ) -> Result<Request<'_>, String> {
        let mut pools: Vec<&Pool> = self.pools.iter().collect();
        if let Some(list) = annotation(&service.metadata, POOLS_ANNOTATION) {
            let centers = || list.split(',').map(str::trim);
            let has_pool = |center: &str| pools.iter().any(|pool| pool.center == center);
            if let Some(center) = centers().find(|center| !has_pool(center)) {
                return Err(format!("center {center:?} in {POOLS_ANNOTATION} has no pool"));
            }
            pools.retain(|pool| centers().any(|center| center == pool.center));
        }
        let Some(text) = requested_ip(service) else { return Ok(Request { pools, address: None }) };
        let address = text.parse::<Ipv4Addr>().ok();
        let address = address
            .filter(|address| pools.iter().any(|pool| pool.contains(*address)))
            .ok_or_else(|| format!("loadBalancerIP {text:?} is in none of the Service's pools"))?;
        let is_available = self.kept(service, snapshot).any(|kept| kept == address)
            || self.is_free(address, &service.object().key) && !is_machine(address, snapshot);
        if !is_available {
            return Err(format!("loadBalancerIP {address} is in use; choose another address"));
        }
        Ok(Request { pools, address: Some(address) })
    }

    fn is_free(&self, address: Ipv4Addr, key: &Key) -> bool {
        self.users_of(address).all(|user| user == key)
    }

    /// Returns the addresses in a Service's status that it may keep. If another program has given
    /// one to several Services, the oldest keeps it, as in the nodes' forwarding rules.
    fn kept(
        &self,
        service: &Typed<Service>,
        snapshot: &Snapshot,
    ) -> impl Iterator<Item = Ipv4Addr> {
        let own = service.object();
        addresses(service).filter(move |address| {
            let mut users =
                self.users_of(*address).filter_map(|user| snapshot.get(&own.resource, user));
            users.all(|user| (user.created_at, &user.key) >= (own.created_at, &own.key))
        })
    }

    /// Returns the address of a Service in `pool`: the requested one, the current one, the one of a
    /// write that may still succeed, or the first free one that no other Service requests.
    fn choose(
        &self,
        pool: &Pool,
        requested: Option<Ipv4Addr>,
        service: &Typed<Service>,
        snapshot: &Snapshot,
    ) -> Option<Ipv4Addr> {
        let key = &service.object().key;
        let planned = self.used.get(key).into_iter().flatten().copied();
        let unused = planned.chain(pool.assignable()).filter(|address| {
            self.is_free(*address, key)
                && snapshot.indexed_count(&SERVICES_BY_REQUEST, &address.to_string()) == 0
                && !is_machine(*address, snapshot)
        });
        let mut choices = requested.into_iter().chain(self.kept(service, snapshot)).chain(unused);
        choices.find(|address| pool.contains(*address))
    }

    fn sync_service(&mut self, service: &Typed<Service>, snapshot: &Snapshot) -> Plan {
        let (mut assigned, mut failures) = (Vec::new(), Vec::new());
        match self.request(service, snapshot) {
            Ok(Request { pools, address }) => {
                for pool in pools {
                    match self.choose(pool, address, service, snapshot) {
                        Some(address) => assigned.push(address),
                        None => failures.push(exhausted(pool)),
                    }
                }
            }
            // A mistake in the request must not take away the addresses that clients use.
            Err(cause) => {
                let kept = self.kept(service, snapshot);
                assigned.extend(kept.filter(|address| self.pool_of(*address).is_some()));
                failures.push(cause);
            }
        }
        let key = &service.object().key;
        assigned.iter().for_each(|address| self.reserve(key, *address));
        let entry = |address: &Ipv4Addr| LoadBalancerIngress {
            ip: Some(address.to_string()),
            ip_mode: Some("VIP".to_owned()),
            ..LoadBalancerIngress::default()
        };
        let ingress = omit_empty(assigned.iter().map(entry).collect());
        let mut plan = Plan::from(service.update_status(|service| {
            let status = service.status.get_or_insert_default();
            status.load_balancer = Some(LoadBalancerStatus { ingress });
        }));
        for cause in failures {
            self.waiting.insert(key.clone());
            let message = format!("Failed to assign a load balancer address: {cause}");
            plan.event(service.warning_event(COMPONENT, "AllocationFailed", message));
        }
        let ports = service.spec.as_ref().and_then(|spec| spec.ports.as_ref()).map_or(0, Vec::len);
        let mut pools = assigned.iter().filter_map(|address| self.pool_of(*address));
        if ports > L2_PORTS_MAX && pools.any(|pool| pool.mode == Mode::L2) {
            let message = format!("Only the first {L2_PORTS_MAX} ports are open on L2 addresses");
            plan.event(service.warning_event(COMPONENT, "TooManyPorts", message));
        }
        plan
    }
}

fn exhausted(pool: &Pool) -> String {
    let name = if pool.center.is_empty() { "the cluster" } else { &pool.center };
    format!("the pool of {name} is exhausted; delete a Service or extend --load-balancer-pools")
}
