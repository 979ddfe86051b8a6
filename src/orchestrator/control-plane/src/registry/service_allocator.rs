//! Allocates cluster IPs and node ports. Each allocation is a separate key written in the Service's
//! transaction, so two members can never allocate the same value.

use std::{collections::BTreeSet, net::Ipv4Addr};

use serde_json::{Value, json};
use tripod_kube_api::{
    meta::{child_object_mut, items, text},
    status::{FieldError, Status},
};

use super::Registry;
use crate::{resources::services, store::ROOT};

/// Number of random attempts before falling back to a linear scan.
const RANDOM_ATTEMPTS_MAX: usize = 20;

/// Returns the allocation keys of a Service. Empty for other kinds.
pub(super) fn allocation_keys(object: &Value) -> BTreeSet<String> {
    if object["kind"] != "Service" {
        return BTreeSet::new();
    }
    let addresses = items(object, "spec.clusterIPs").filter_map(Value::as_str);
    let addresses = addresses.filter(|address| address.parse::<Ipv4Addr>().is_ok());
    let mut keys: BTreeSet<String> =
        addresses.map(|address| format!("{ROOT}ranges/serviceips/{address}")).collect();
    for port in items(object, "spec.ports") {
        if let Some(number) = port["nodePort"].as_i64().filter(|number| *number > 0) {
            keys.insert(format!(
                "{ROOT}ranges/servicenodeports/{}-{number}",
                text(port, "protocol")
            ));
        }
    }
    keys
}

/// Allocates a Service's missing cluster IP and node ports.
pub(super) fn allocate(
    registry: &Registry,
    object: &mut Value,
    old: Option<&Value>,
) -> Result<(), Status> {
    let name = text(object, "metadata.name").to_owned();
    let all_services = registry.cache.objects(services(), "");
    let allocated: BTreeSet<String> = all_services
        .iter()
        .filter(|other| {
            *other.key.name != *name || *other.key.namespace != *text(object, "metadata.namespace")
        })
        .flat_map(|other| allocation_keys(&other.value()))
        .collect();
    let service_type = text(object, "spec.type").to_owned();
    if service_type == "ExternalName" {
        for field in ["clusterIP", "clusterIPs"] {
            child_object_mut(object, "spec").remove(field);
        }
        return Ok(());
    }
    allocate_cluster_ip(registry, object, old, &name, &allocated)?;
    if service_type == "NodePort" || service_type == "LoadBalancer" {
        allocate_node_ports(registry, object, old, &name, &allocated)?;
    } else if let Some(ports) =
        child_object_mut(object, "spec").get_mut("ports").and_then(Value::as_array_mut)
    {
        // Release the node ports of the previous Service type.
        let had_node_ports =
            old.is_some_and(|old| ["NodePort", "LoadBalancer"].contains(&text(old, "spec.type")));
        for port in ports.iter_mut().filter_map(Value::as_object_mut).filter(|_| had_node_ports) {
            port.remove("nodePort");
        }
    }
    Ok(())
}

fn allocate_cluster_ip(
    registry: &Registry,
    object: &mut Value,
    old: Option<&Value>,
    name: &str,
    allocated: &BTreeSet<String>,
) -> Result<(), Status> {
    let range = registry.settings.services;
    let mut cluster_ip = text(object, "spec.clusterIP").to_owned();
    if cluster_ip.is_empty()
        && let Some(old) = old
    {
        text(old, "spec.clusterIP").clone_into(&mut cluster_ip);
    }
    let is_free =
        |address: &Ipv4Addr| !allocated.contains(&format!("{ROOT}ranges/serviceips/{address}"));
    if cluster_ip.is_empty() {
        // The lowest addresses are reserved for system services.
        let reserved = 32.min(range.size() / 4);
        let count = range.size().saturating_sub(reserved + 1).max(1);
        let random = || {
            let offset = registry.env.random() % u64::from(count);
            range.nth(reserved + u32::try_from(offset).unwrap_or(0))
        };
        let candidate = std::iter::repeat_with(random).take(RANDOM_ATTEMPTS_MAX).find(is_free);
        let candidate = candidate
            .or_else(|| (reserved..reserved + count).map(|offset| range.nth(offset)).find(is_free));
        let Some(candidate) = candidate else {
            return Err(Status::internal("failed to allocate a serviceIP: range is full"));
        };
        cluster_ip = candidate.to_string();
    } else if cluster_ip != "None" {
        let is_unchanged = old.is_some_and(|old| text(old, "spec.clusterIP") == cluster_ip);
        let parsed = cluster_ip.parse::<Ipv4Addr>().ok();
        let reason = match parsed {
            None => {
                Some("must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)".to_owned())
            }
            Some(address) if !range.contains(address) => Some(format!(
                "failed to allocate IP {address}: the provided IP is not in the valid range. The range of valid IPs is {range}"
            )),
            // The DNS address is reserved for the agents' resolver.
            Some(address)
                if !is_unchanged
                    && (!is_free(&address) || address == registry.settings.dns_address()) =>
            {
                Some(format!("failed to allocate IP {address}: provided IP is already allocated"))
            }
            _ => None,
        };
        if let Some(reason) = reason {
            let error = FieldError::invalid("spec.clusterIPs", json!([cluster_ip]), &reason);
            return Err(Status::invalid(services(), name, &[error]));
        }
    }
    let spec = child_object_mut(object, "spec");
    spec.insert("clusterIPs".to_owned(), json!([cluster_ip]));
    spec.insert("clusterIP".to_owned(), cluster_ip.into());
    Ok(())
}

fn allocate_node_ports(
    registry: &Registry,
    object: &mut Value,
    old: Option<&Value>,
    name: &str,
    allocated: &BTreeSet<String>,
) -> Result<(), Status> {
    let range = registry.settings.node_ports.clone();
    let (first, last) = (i64::from(*range.start()), i64::from(*range.end()));
    let mut in_use = allocated.clone();
    in_use.extend(allocation_keys(object));
    let Some(ports) =
        child_object_mut(object, "spec").get_mut("ports").and_then(Value::as_array_mut)
    else {
        return Ok(());
    };
    for (index, port) in ports.iter_mut().enumerate() {
        let protocol = text(port, "protocol").to_owned();
        let port_key = |number: i64| format!("{ROOT}ranges/servicenodeports/{protocol}-{number}");
        match port["nodePort"].as_i64().filter(|number| *number > 0) {
            Some(number) => {
                let field = format!("spec.ports[{index}].nodePort");
                let reason = if !(first..=last).contains(&number) {
                    format!(
                        "provided port is not in the valid range. The range of valid ports is {first}-{last}"
                    )
                } else if allocated.contains(&port_key(number)) {
                    "provided port is already allocated".to_owned()
                } else {
                    continue;
                };
                return Err(Status::invalid(
                    services(),
                    name,
                    &[FieldError::invalid(field, number, &reason)],
                ));
            }
            None => {
                let old_ports = old.into_iter().flat_map(|old| items(old, "spec.ports"));
                let mut old_ports = old_ports.filter(|old_port| {
                    old_port["port"] == port["port"] && old_port["protocol"] == port["protocol"]
                });
                let previous = old_ports
                    .find_map(|old_port| old_port["nodePort"].as_i64())
                    .filter(|number| *number > 0);
                let random = || {
                    let offset =
                        registry.env.random() % u64::try_from(last - first + 1).unwrap_or(1);
                    first + i64::try_from(offset).unwrap_or(0)
                };
                let is_free = |number: &i64| !in_use.contains(&port_key(*number));
                let candidate = previous
                    .or_else(|| {
                        std::iter::repeat_with(random).take(RANDOM_ATTEMPTS_MAX).find(is_free)
                    })
                    .or_else(|| (first..=last).find(is_free));
                let Some(number) = candidate else {
                    return Err(Status::internal("failed to allocate a nodePort: range is full"));
                };
                in_use.insert(port_key(number));
                port["nodePort"] = number.into();
            }
        }
    }
    Ok(())
}
