//! Addresses and ports of services. Each is claimed by a key of its own in the transaction that writes the service,
//! so that two members never hand out the same one.

use std::{collections::BTreeSet, net::Ipv4Addr};

use serde_json::{Value, json};
use tripod_kube_api::{
    meta::{inner, items, text},
    status::{FieldError, Status},
};

use super::Registry;
use crate::{resources::services, store::ROOT};

/// Random tries before all addresses are looked through.
const TRIES_MAX: usize = 20;

/// The keys that a service claims; none for any other object.
pub(super) fn claims(object: &Value) -> BTreeSet<String> {
    if object["kind"] != "Service" {
        return BTreeSet::new();
    }
    let addresses = items(object, "spec.clusterIPs").filter_map(Value::as_str);
    let addresses = addresses.filter(|address| address.parse::<Ipv4Addr>().is_ok());
    let mut claims: BTreeSet<String> =
        addresses.map(|address| format!("{ROOT}ranges/serviceips/{address}")).collect();
    for port in items(object, "spec.ports") {
        if let Some(number) = port["nodePort"].as_i64().filter(|number| *number > 0) {
            claims.insert(format!(
                "{ROOT}ranges/servicenodeports/{}-{number}",
                text(port, "protocol")
            ));
        }
    }
    claims
}

/// Gives a service the addresses and ports that it needs and has not.
pub(super) fn assign(
    registry: &Registry,
    object: &mut Value,
    old: Option<&Value>,
) -> Result<(), Status> {
    let name = text(object, "metadata.name").to_owned();
    let others = registry.hub.objects(services(), "");
    let others: BTreeSet<String> = others
        .iter()
        .filter(|other| {
            *other.key.name != *name || *other.key.namespace != *text(object, "metadata.namespace")
        })
        .flat_map(|other| claims(&other.value()))
        .collect();
    let of_type = text(object, "spec.type").to_owned();
    if of_type == "ExternalName" {
        for field in ["clusterIP", "clusterIPs"] {
            inner(object, "spec").remove(field);
        }
        return Ok(());
    }
    address(registry, object, old, &name, &others)?;
    if of_type == "NodePort" || of_type == "LoadBalancer" {
        ports(registry, object, old, &name, &others)?;
    } else if let Some(ports) = inner(object, "spec").get_mut("ports").and_then(Value::as_array_mut)
    {
        // What was given out for another type goes back.
        let had =
            old.is_some_and(|old| ["NodePort", "LoadBalancer"].contains(&text(old, "spec.type")));
        for port in ports.iter_mut().filter_map(Value::as_object_mut).filter(|_| had) {
            port.remove("nodePort");
        }
    }
    Ok(())
}

fn address(
    registry: &Registry,
    object: &mut Value,
    old: Option<&Value>,
    name: &str,
    others: &BTreeSet<String>,
) -> Result<(), Status> {
    let range = registry.settings.services;
    let mut wanted = text(object, "spec.clusterIP").to_owned();
    if wanted.is_empty()
        && let Some(old) = old
    {
        text(old, "spec.clusterIP").clone_into(&mut wanted);
    }
    let is_free =
        |address: &Ipv4Addr| !others.contains(&format!("{ROOT}ranges/serviceips/{address}"));
    if wanted.is_empty() {
        // The first ones are for the cluster's own services.
        let own = 32.min(range.size() / 4);
        let count = range.size().saturating_sub(own + 1).max(1);
        let random = || {
            let place = registry.surroundings.random() % u64::from(count);
            range.at(own + u32::try_from(place).unwrap_or(0))
        };
        let found = std::iter::repeat_with(random).take(TRIES_MAX).find(is_free);
        let found = found.or_else(|| (own..own + count).map(|place| range.at(place)).find(is_free));
        let Some(found) = found else {
            return Err(Status::internal("failed to allocate a serviceIP: range is full"));
        };
        wanted = found.to_string();
    } else if wanted != "None" {
        let known = old.is_some_and(|old| text(old, "spec.clusterIP") == wanted);
        let parsed = wanted.parse::<Ipv4Addr>().ok();
        let why = match parsed {
            None => {
                Some("must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)".to_owned())
            }
            Some(address) if !range.contains(address) => Some(format!(
                "failed to allocate IP {address}: the provided IP is not in the valid range. The range of valid IPs is {range}"
            )),
            // The agents answer for names there.
            Some(address)
                if !known && (!is_free(&address) || address == registry.settings.dns_address()) =>
            {
                Some(format!("failed to allocate IP {address}: provided IP is already allocated"))
            }
            _ => None,
        };
        if let Some(why) = why {
            let error = FieldError::invalid("spec.clusterIPs", json!([wanted]), &why);
            return Err(Status::invalid(services(), name, &[error]));
        }
    }
    let spec = inner(object, "spec");
    spec.insert("clusterIPs".to_owned(), json!([wanted]));
    spec.insert("clusterIP".to_owned(), wanted.into());
    Ok(())
}

fn ports(
    registry: &Registry,
    object: &mut Value,
    old: Option<&Value>,
    name: &str,
    others: &BTreeSet<String>,
) -> Result<(), Status> {
    let range = registry.settings.node_ports.clone();
    let (first, last) = (i64::from(*range.start()), i64::from(*range.end()));
    let mut taken = others.clone();
    taken.extend(claims(object));
    let Some(ports) = inner(object, "spec").get_mut("ports").and_then(Value::as_array_mut) else {
        return Ok(());
    };
    for (index, port) in ports.iter_mut().enumerate() {
        let protocol = text(port, "protocol").to_owned();
        let claim = |number: i64| format!("{ROOT}ranges/servicenodeports/{protocol}-{number}");
        match port["nodePort"].as_i64().filter(|number| *number > 0) {
            Some(number) => {
                let field = format!("spec.ports[{index}].nodePort");
                let why = if !(first..=last).contains(&number) {
                    format!(
                        "provided port is not in the valid range. The range of valid ports is {first}-{last}"
                    )
                } else if others.contains(&claim(number)) {
                    "provided port is already allocated".to_owned()
                } else {
                    continue;
                };
                return Err(Status::invalid(
                    services(),
                    name,
                    &[FieldError::invalid(field, number, &why)],
                ));
            }
            None => {
                let before = old.into_iter().flat_map(|old| items(old, "spec.ports"));
                let mut before = before.filter(|one| {
                    one["port"] == port["port"] && one["protocol"] == port["protocol"]
                });
                let kept =
                    before.find_map(|one| one["nodePort"].as_i64()).filter(|number| *number > 0);
                let random = || {
                    let offset = registry.surroundings.random()
                        % u64::try_from(last - first + 1).unwrap_or(1);
                    first + i64::try_from(offset).unwrap_or(0)
                };
                let is_free = |number: &i64| !taken.contains(&claim(*number));
                let found = kept
                    .or_else(|| std::iter::repeat_with(random).take(TRIES_MAX).find(is_free))
                    .or_else(|| (first..=last).find(is_free));
                let Some(number) = found else {
                    return Err(Status::internal("failed to allocate a nodePort: range is full"));
                };
                taken.insert(claim(number));
                port["nodePort"] = number.into();
            }
        }
    }
    Ok(())
}
