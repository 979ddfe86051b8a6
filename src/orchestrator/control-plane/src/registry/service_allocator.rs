//! Allocates cluster IPs and node ports. Each allocation is a separate key written in the Service's
//! transaction, so two members can never allocate the same value.
//!
//! Cost: a few key reads per value. The claimed keys are listed only when a range is nearly full.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv4Addr,
    ops::RangeInclusive,
};

use serde_json::{Value, json};
use tripod_kube_api::{
    meta::{child_object_mut, items, text},
    status::{FieldError, Status},
};
use tripod_storage::command::Range;

use super::{Registry, read};
use crate::resources::services;

/// Number of random attempts before the claimed keys are listed.
const RANDOM_ATTEMPTS_MAX: usize = 16;
const IP_PREFIX: &str = "/registry/ranges/serviceips/";
const PORT_PREFIX: &str = "/registry/ranges/servicenodeports/";
/// A node port belongs to one Service for all of these.
const PROTOCOLS: [&str; 3] = ["TCP", "UDP", "SCTP"];

/// Returns a port field, or `None` if it is unset.
fn port_number(field: &Value) -> Option<i64> {
    field.as_i64().filter(|number| *number != 0)
}

/// Returns the allocation keys of a Service.
#[must_use]
pub fn allocation_keys(service: &Value) -> BTreeSet<String> {
    let addresses = items(service, "spec.clusterIPs").filter_map(Value::as_str);
    let addresses = addresses.filter(|address| address.parse::<Ipv4Addr>().is_ok());
    let ports = items(service, "spec.ports")
        .map(|port| (text(port, "protocol"), &port["nodePort"]))
        .chain([("TCP", &service["spec"]["healthCheckNodePort"])])
        .filter_map(|(protocol, port)| {
            Some(format!("{PORT_PREFIX}{protocol}-{}", port_number(port)?))
        });
    addresses.map(|address| format!("{IP_PREFIX}{address}")).chain(ports).collect()
}

/// What a [`Pool`] hands out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Claim {
    ClusterIp,
    NodePort,
}

impl Claim {
    fn keys(self, value: u32) -> Vec<String> {
        match self {
            Self::ClusterIp => vec![format!("{IP_PREFIX}{}", Ipv4Addr::from(value))],
            Self::NodePort => {
                PROTOCOLS.map(|protocol| format!("{PORT_PREFIX}{protocol}-{value}")).into()
            }
        }
    }

    fn parse(self, key: &str) -> Option<u32> {
        match self {
            Self::ClusterIp => key.strip_prefix(IP_PREFIX)?.parse().ok().map(Ipv4Addr::to_bits),
            Self::NodePort => key.strip_prefix(PORT_PREFIX)?.split_once('-')?.1.parse().ok(),
        }
    }
}

/// The addresses or ports, as seen by one write.
struct Pool<'a> {
    registry: &'a Registry,
    claim: Claim,
    /// Values that the Service has or asks for.
    own: BTreeSet<u32>,
    /// The unclaimed values, once they have been listed.
    free: Option<Vec<u32>>,
}

impl<'a> Pool<'a> {
    fn new(registry: &'a Registry, claim: Claim, service: Option<&Value>) -> Self {
        let keys = service.map(allocation_keys).unwrap_or_default();
        let own = keys.iter().filter_map(|key| claim.parse(key)).collect();
        Self { registry, claim, own, free: None }
    }

    async fn is_claimed(&self, value: u32, linearizable: bool) -> Result<bool, Status> {
        for key in self.claim.keys(value) {
            if !self.registry.store.range(read(&key), linearizable).await?.1.kvs.is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Takes a requested value. Returns whether no other Service has it.
    async fn take(&mut self, value: u32) -> Result<bool, Status> {
        // The transaction catches a stale "free". A stale "claimed" would be a wrong rejection.
        Ok(!self.own.insert(value)
            || !self.is_claimed(value, false).await?
            || !self.is_claimed(value, true).await?)
    }

    /// Takes a random free value, or returns `None` if there is none.
    async fn take_any(&mut self, range: RangeInclusive<u32>) -> Result<Option<u32>, Status> {
        let size = u64::from(range.end().saturating_sub(*range.start())) + 1;
        for _ in 0..if self.free.is_none() { RANDOM_ATTEMPTS_MAX } else { 0 } {
            let value =
                range.start() + u32::try_from(self.registry.env.random() % size).unwrap_or(0);
            if !self.own.contains(&value) && !self.is_claimed(value, false).await? {
                self.own.insert(value);
                return Ok(Some(value));
            }
        }
        if self.free.is_none() {
            let claimed = self.list_claimed().await?;
            let is_free = |value: &u32| !claimed.contains(value) && !self.own.contains(value);
            self.free = Some(range.filter(is_free).collect());
        }
        let Some(free) = self.free.as_mut().filter(|free| !free.is_empty()) else {
            return Ok(None);
        };
        let index = usize::try_from(self.registry.env.random() >> 32).unwrap_or(0) % free.len();
        Ok(Some(free.swap_remove(index)))
    }

    async fn list_claimed(&self) -> Result<BTreeSet<u32>, Status> {
        let prefix = if self.claim == Claim::ClusterIp { IP_PREFIX } else { PORT_PREFIX };
        // The character after the slash is the digit zero.
        let range_end = format!("{}0", prefix.trim_end_matches('/')).into();
        let range = Range { range_end, keys_only: true, ..read(prefix) };
        let (_, claims) = self.registry.store.range(range, true).await?;
        let keys = claims.kvs.iter().filter_map(|kv| std::str::from_utf8(&kv.key).ok());
        Ok(keys.filter_map(|key| self.claim.parse(key)).collect())
    }
}

fn has_cluster_ip(service: &Value) -> bool {
    text(service, "spec.type") != "ExternalName"
}

fn has_node_ports(service: &Value) -> bool {
    ["NodePort", "LoadBalancer"].contains(&text(service, "spec.type"))
}

fn is_load_balancer(service: &Value) -> bool {
    text(service, "spec.type") == "LoadBalancer"
}

fn has_health_check_port(service: &Value) -> bool {
    is_load_balancer(service) && text(service, "spec.externalTrafficPolicy") == "Local"
}

fn is_external(service: &Value) -> bool {
    has_node_ports(service)
        || has_cluster_ip(service) && items(service, "spec.externalIPs").next().is_some()
}

/// A property of a Service, and the `spec` fields that only a Service with that property has.
type DependentFields = (fn(&Value) -> bool, &'static [&'static str]);

const DEPENDENT_FIELDS: [DependentFields; 4] = [
    (
        has_cluster_ip,
        &["clusterIP", "clusterIPs", "ipFamilies", "ipFamilyPolicy", "internalTrafficPolicy"],
    ),
    (is_load_balancer, &["allocateLoadBalancerNodePorts", "loadBalancerClass"]),
    (has_health_check_port, &["healthCheckNodePort"]),
    (is_external, &["externalTrafficPolicy"]),
];

fn ports_mut(service: &mut Value) -> impl Iterator<Item = &mut Value> {
    let ports = child_object_mut(service, "spec").get_mut("ports").and_then(Value::as_array_mut);
    ports.into_iter().flatten().filter(|port| port.is_object())
}

fn node_ports(service: &Value) -> BTreeSet<i64> {
    items(service, "spec.ports").filter_map(|port| port_number(&port["nodePort"])).collect()
}

/// Drops the unchanged fields that the new type of Service does not have, and keeps allocated
/// values that the update omits.
fn carry_over(new: &mut Value, old: &Value) {
    for (applies, fields) in DEPENDENT_FIELDS {
        let is_dropped = applies(old) && !applies(new);
        for field in fields.iter().filter(|_| is_dropped) {
            if new["spec"][field] == old["spec"][field] {
                child_object_mut(new, "spec").remove(*field);
            }
        }
    }
    if is_load_balancer(old) && !is_load_balancer(new) {
        new["status"]["loadBalancer"] = json!({});
    }
    if has_cluster_ip(old) && has_cluster_ip(new) && text(new, "spec.clusterIP").is_empty() {
        new["spec"]["clusterIP"] = old["spec"]["clusterIP"].clone();
    }
    if has_health_check_port(old)
        && has_health_check_port(new)
        && port_number(&new["spec"]["healthCheckNodePort"]).is_none()
        && let Some(port) = port_number(&old["spec"]["healthCheckNodePort"])
    {
        new["spec"]["healthCheckNodePort"] = port.into();
    }
    let requested = node_ports(new);
    if has_node_ports(old) && !has_node_ports(new) && requested.is_subset(&node_ports(old)) {
        for port in ports_mut(new).filter_map(Value::as_object_mut) {
            port.remove("nodePort");
        }
    } else if has_node_ports(new) {
        let previous: BTreeMap<&str, i64> = items(old, "spec.ports")
            .filter_map(|port| Some((text(port, "name"), port_number(&port["nodePort"])?)))
            .filter(|(_, number)| !requested.contains(number))
            .collect();
        for port in ports_mut(new).filter(|port| port_number(&port["nodePort"]).is_none()) {
            if let Some(number) = previous.get(text(port, "name")) {
                port["nodePort"] = (*number).into();
            }
        }
    }
}

/// Allocates a Service's missing cluster IP and node ports, and checks those that it requests.
pub(super) async fn allocate(
    registry: &Registry,
    service: &mut Value,
    old: Option<&Value>,
) -> Result<(), Status> {
    if let Some(old) = old {
        carry_over(service, old);
    }
    if has_cluster_ip(service) {
        allocate_cluster_ip(Pool::new(registry, Claim::ClusterIp, old), service, old).await?;
    }
    if has_node_ports(service) {
        let mut pool = Pool::new(registry, Claim::NodePort, old);
        check_node_ports(&mut pool, service).await?;
        allocate_node_ports(&mut pool, service).await?;
    }
    Ok(())
}

fn invalid(service: &Value, field: &str, value: Value, reason: &str) -> Status {
    let error = FieldError::invalid(field, value, reason);
    Status::invalid(services(), text(service, "metadata.name"), &[error])
}

async fn allocate_cluster_ip(
    mut pool: Pool<'_>,
    service: &mut Value,
    old: Option<&Value>,
) -> Result<(), Status> {
    let settings = &pool.registry.settings;
    let (range, mut cluster_ip) = (settings.services, text(service, "spec.clusterIP").to_owned());
    let listed = &service["spec"]["clusterIPs"];
    let is_consistent = listed.as_array().is_none_or(Vec::is_empty)
        || *listed == json!([cluster_ip])
        || old.is_some_and(|old| old["spec"]["clusterIPs"] == *listed);
    if !is_consistent {
        let reason = "must hold only the value of `clusterIP`; the cluster is IPv4 single-stack";
        return Err(invalid(service, "spec.clusterIPs", listed.clone(), reason));
    }
    if cluster_ip.is_empty() {
        // The lowest addresses are reserved for system services.
        let (first, last) = (32.min(range.size() / 4), range.size().saturating_sub(2));
        let address = pool.take_any(range.nth(first).to_bits()..=range.nth(last).to_bits()).await?;
        let full = || Status::internal("failed to allocate a serviceIP: range is full");
        cluster_ip = Ipv4Addr::from(address.ok_or_else(full)?).to_string();
    } else if cluster_ip != "None" && old.is_none_or(|old| old["spec"]["clusterIP"] != *cluster_ip)
    {
        let reason = match cluster_ip.parse::<Ipv4Addr>() {
            Err(_) => {
                Some("must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)".to_owned())
            }
            Ok(address) if !range.contains(address) => Some(format!(
                "failed to allocate IP {address}: the provided IP is not in the valid range. The \
                 range of valid IPs is {range}"
            )),
            // The DNS address is reserved for the agents' resolver.
            Ok(address) => {
                (address == settings.dns_address() || !pool.take(address.to_bits()).await?).then(
                    || format!("failed to allocate IP {address}: provided IP is already allocated"),
                )
            }
        };
        if let Some(reason) = reason {
            let is_address = cluster_ip.parse::<Ipv4Addr>().is_ok();
            let field = if is_address { "spec.clusterIPs" } else { "spec.clusterIPs[0]" };
            return Err(invalid(service, field, json!([cluster_ip]), &reason));
        }
    }
    let spec = child_object_mut(service, "spec");
    spec.insert("clusterIPs".to_owned(), json!([cluster_ip]));
    spec.insert("clusterIP".to_owned(), cluster_ip.into());
    Ok(())
}

fn node_port_range(registry: &Registry) -> RangeInclusive<u32> {
    let range = &registry.settings.node_ports;
    u32::from(*range.start())..=u32::from(*range.end())
}

/// Takes the node ports that the Service requests.
async fn check_node_ports(pool: &mut Pool<'_>, service: &Value) -> Result<(), Status> {
    let (range, health_check_port) =
        (node_port_range(pool.registry), port_number(&service["spec"]["healthCheckNodePort"]));
    let mut requested = Vec::new();
    for (index, port) in items(service, "spec.ports").enumerate() {
        requested.extend(port_number(&port["nodePort"]).map(|number| (Some(index), number)));
    }
    let is_shared = requested.iter().any(|(_, number)| Some(*number) == health_check_port);
    requested.extend(health_check_port.map(|number| (None, number)));
    for (index, number) in requested {
        let reason = match u32::try_from(number).ok().filter(|port| range.contains(port)) {
            None => format!(
                "provided port is not in the valid range. The range of valid ports is {}-{}",
                range.start(),
                range.end()
            ),
            Some(port) => {
                if pool.take(port).await? && !(index.is_none() && is_shared) {
                    continue;
                }
                "provided port is already allocated".to_owned()
            }
        };
        let field = match index {
            Some(index) => format!("spec.ports[{index}].nodePort"),
            None => "spec.healthCheckNodePort".to_owned(),
        };
        return Err(invalid(service, &field, number.into(), &reason));
    }
    Ok(())
}

async fn allocate_node_ports(pool: &mut Pool<'_>, service: &mut Value) -> Result<(), Status> {
    let range = node_port_range(pool.registry);
    let full = || Status::internal("failed to allocate a nodePort: range is full");
    if has_health_check_port(service)
        && port_number(&service["spec"]["healthCheckNodePort"]).is_none()
    {
        let port = pool.take_any(range.clone()).await?.ok_or_else(full)?;
        service["spec"]["healthCheckNodePort"] = port.into();
    }
    if is_load_balancer(service) && service["spec"]["allocateLoadBalancerNodePorts"] == false {
        return Ok(());
    }
    // The protocols of one Service port share a node port.
    let mut by_port: BTreeMap<Option<i64>, i64> = items(service, "spec.ports")
        .filter_map(|port| Some((port["port"].as_i64(), port_number(&port["nodePort"])?)))
        .collect();
    let missing: Vec<&mut Value> =
        ports_mut(service).filter(|port| port_number(&port["nodePort"]).is_none()).collect();
    for port in missing {
        let number = match by_port.get(&port["port"].as_i64()) {
            Some(number) => *number,
            None => pool.take_any(range.clone()).await?.ok_or_else(full)?.into(),
        };
        by_port.insert(port["port"].as_i64(), number);
        port["nodePort"] = number.into();
    }
    Ok(())
}
