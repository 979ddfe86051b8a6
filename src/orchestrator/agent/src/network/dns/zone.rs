//! The records of the cluster domain.
//!
//! Beyond the specification, and like CoreDNS, a Service's own name has the SRV records of all its
//! ports, and endpoints of a Service with a cluster IP have names too.
//!
//! Pure. Source: <https://github.com/kubernetes/dns/blob/master/docs/specification.md>, 1.1.0.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use k8s_openapi::api::{
    core::v1::{Service, ServiceSpec},
    discovery::v1::EndpointSlice,
};
use simple_dns::{
    Name,
    rdata::{A, AAAA, CNAME, NS, PTR, RData, SOA, SRV, TXT},
};

use crate::{
    informer::key_of,
    network::objects::{Catalog, Protocol, is_ready, list, port_number},
};

/// TTL of cluster records and of negative answers, in seconds.
pub(super) const TTL_S: u32 = 5;
const SCHEMA_VERSION: &str = "1.1.0";
/// Maximum number of records in an answer. More would not fit in a TCP message.
const RECORDS_MAX: usize = 4000;

/// Result of looking up a name in the cluster.
#[derive(Debug, PartialEq)]
pub(super) enum Lookup {
    /// The name exists. Has its records, of which there may be none.
    Records(Vec<RData<'static>>),
    /// No such name.
    NxDomain,
    /// The name is outside the cluster domain.
    Forward,
}

/// The cluster domain and what it describes.
pub(super) struct Zone<'a> {
    pub(super) catalog: Catalog<'a>,
    pub(super) domain: &'a str,
    /// The address of this server.
    pub(super) server: Ipv4Addr,
}

/// Parses a domain name into an owned `Name`.
pub(super) fn owned_name(name: &str) -> Option<Name<'static>> {
    Name::new(name.trim_end_matches('.')).ok().map(Name::into_owned)
}

/// Returns the SOA record of a domain, which tells resolvers how long to cache a negative answer.
pub(super) fn start_of_authority(domain: &str) -> Option<RData<'static>> {
    let mname = owned_name(&format!("ns.dns.{domain}"))?;
    let rname = owned_name(&format!("hostmaster.{domain}"))?;
    let (refresh, retry, expire) = (7200, 1800, 86_400);
    Some(RData::SOA(SOA { mname, rname, serial: 1, refresh, retry, expire, minimum: TTL_S }))
}

fn address_record(address: IpAddr) -> RData<'static> {
    match address {
        IpAddr::V4(address) => RData::A(A::from(address)),
        IpAddr::V6(address) => RData::AAAA(AAAA::from(address)),
    }
}

fn cluster_ip(service: &Service) -> Option<IpAddr> {
    service.spec.as_ref()?.cluster_ip.as_ref()?.parse().ok()
}

/// Returns the addresses and host names of the ready endpoints in a slice.
fn hosts(slice: &EndpointSlice) -> impl Iterator<Item = (IpAddr, String)> {
    let ready = list(&slice.endpoints).iter().filter(|endpoint| is_ready(endpoint));
    ready.flat_map(|endpoint| {
        endpoint.addresses.iter().filter_map(move |address| {
            let hostname = endpoint.hostname.clone().filter(|hostname| !hostname.is_empty());
            Some((
                address.parse().ok()?,
                hostname.unwrap_or_else(|| address.replace(['.', ':'], "-")),
            ))
        })
    })
}

/// Parses the name of a PTR record.
fn reversed_address(name: &str) -> Option<IpAddr> {
    if let Some(octets) = name.strip_suffix(".in-addr.arpa") {
        let reversed: Ipv4Addr = octets.parse().ok()?;
        return Some(Ipv4Addr::from_bits(reversed.to_bits().swap_bytes()).into());
    }
    let nibbles: Vec<&str> = name.strip_suffix(".ip6.arpa")?.rsplit('.').collect();
    let is_complete = nibbles.len() == 32 && nibbles.iter().all(|nibble| nibble.len() == 1);
    let bits = u128::from_str_radix(&nibbles.concat(), 16).ok().filter(|_| is_complete)?;
    Some(Ipv6Addr::from_bits(bits).into())
}

fn existing(records: Vec<RData<'static>>) -> Lookup {
    if records.is_empty() { Lookup::NxDomain } else { Lookup::Records(records) }
}

impl Zone<'_> {
    /// Resolves a lowercase name without a trailing dot. The records have all types, except that a
    /// Service's own name has its SRV records only if `wants_srv` is set.
    pub(super) fn resolve(&self, name: &str, wants_srv: bool) -> Lookup {
        if let Some(address) = reversed_address(name) {
            return self.reverse(address);
        }
        if name == self.domain {
            let server = owned_name(&format!("ns.dns.{name}")).map(|name| RData::NS(NS(name)));
            return existing(start_of_authority(name).into_iter().chain(server).collect());
        }
        let relative = name.strip_suffix(self.domain).and_then(|prefix| prefix.strip_suffix('.'));
        let Some(relative) = relative else { return Lookup::Forward };
        match relative.split('.').collect::<Vec<_>>().as_slice() {
            // Many nginx configurations name their resolver like this, and do not load without it.
            ["kube-dns", "kube-system", "svc"]
                if self.catalog.services.get("kube-system", "kube-dns").is_none() =>
            {
                existing(vec![address_record(self.server.into())])
            }
            [prefix @ .., service, namespace, "svc"] => {
                let service = self.catalog.services.get(namespace, service);
                service.map_or(Lookup::NxDomain, |service| self.service(service, prefix, wants_srv))
            }
            // A pod by its address: 10-244-1-2.default.pod
            [address, _, "pod"] => {
                let parse = |separator: &str| address.replace('-', separator).parse().ok();
                existing(
                    parse(".").or_else(|| parse(":")).map(address_record).into_iter().collect(),
                )
            }
            ["dns-version"] => existing(
                TXT::new().with_string(SCHEMA_VERSION).map(RData::TXT).into_iter().collect(),
            ),
            ["ns", "dns"] => existing(vec![address_record(self.server.into())]),
            // Search paths turn every short name into one of these, and musl ends its search at a
            // name that exists.
            [namespace, "svc"]
                if self.catalog.services.in_namespace(namespace).next().is_none() =>
            {
                Lookup::NxDomain
            }
            ["svc" | "pod" | "dns"] | [_, "svc" | "pod"] => Lookup::Records(Vec::new()),
            _ => Lookup::NxDomain,
        }
    }

    fn name_of(&self, service: &Service) -> String {
        let (namespace, name) = key_of(service);
        format!("{name}.{namespace}.svc.{}", self.domain)
    }

    fn slices(&self, service: &Service) -> Vec<&EndpointSlice> {
        let (namespace, name) = key_of(service);
        self.catalog.slices.of_service(namespace, name).into_iter().map(|slice| &**slice).collect()
    }

    /// Resolves the name that has the labels `prefix` before that of a Service.
    fn service(&self, service: &Service, prefix: &[&str], wants_srv: bool) -> Lookup {
        let Some(spec) = &service.spec else { return Lookup::NxDomain };
        if spec.type_.as_deref() == Some("ExternalName") {
            let target = spec.external_name.as_deref().filter(|_| prefix.is_empty());
            let record = target.and_then(owned_name).map(|name| RData::CNAME(CNAME(name)));
            return existing(record.into_iter().collect());
        }
        let endpoints = |wanted: Option<&str>| -> Vec<RData<'static>> {
            let all = self.slices(service).into_iter().flat_map(hosts);
            let named = all.filter(|(_, host)| wanted.is_none_or(|wanted| host == wanted));
            // An endpoint can be in two slices at once.
            let addresses: BTreeSet<IpAddr> = named.map(|(address, _)| address).collect();
            addresses.into_iter().take(RECORDS_MAX).map(address_record).collect()
        };
        match prefix {
            [] => {
                let own = cluster_ip(service).map(address_record);
                let mut records = own.map_or_else(|| endpoints(None), |record| vec![record]);
                if wants_srv {
                    records.extend(self.ports(service, spec, |_, _| true));
                }
                existing(records)
            }
            [label] if label.starts_with('_') => {
                let has_label = |_: &str, protocol: Protocol| format!("_{protocol}") == *label;
                let is_used = !self.ports(service, spec, has_label).is_empty();
                if is_used { Lookup::Records(Vec::new()) } else { Lookup::NxDomain }
            }
            [host] => existing(endpoints(Some(*host))),
            [port_label, protocol_label] => {
                existing(self.ports(service, spec, |name, protocol| {
                    !name.is_empty()
                        && port_label.strip_prefix('_') == Some(name)
                        && format!("_{protocol}") == *protocol_label
                }))
            }
            _ => Lookup::NxDomain,
        }
    }

    /// Returns the SRV records of the wanted ports. Clients of a headless Service connect to the
    /// endpoints directly, so its records have their ports.
    fn ports(
        &self,
        service: &Service,
        spec: &ServiceSpec,
        is_wanted: impl Fn(&str, Protocol) -> bool,
    ) -> Vec<RData<'static>> {
        let wanted = |name: Option<&str>, protocol: Option<&str>, number: i32| {
            let is_wanted = is_wanted(name.unwrap_or_default(), Protocol::parse(protocol)?);
            port_number(number).filter(|_| is_wanted)
        };
        let (name, mut targets) = (self.name_of(service), BTreeSet::new());
        if cluster_ip(service).is_some() {
            let numbers = list(&spec.ports).iter().filter_map(|port| {
                wanted(port.name.as_deref(), port.protocol.as_deref(), port.port)
            });
            targets.extend(numbers.take(RECORDS_MAX).map(|number| (name.clone(), number)));
        } else {
            for slice in self.slices(service) {
                for number in list(&slice.ports).iter().filter_map(|port| {
                    wanted(port.name.as_deref(), port.protocol.as_deref(), port.port?)
                }) {
                    let hosts = hosts(slice).take(RECORDS_MAX - targets.len());
                    targets.extend(hosts.map(|(_, host)| (format!("{host}.{name}"), number)));
                }
            }
        }
        let record = |(target, port): (String, u16)| {
            Some(RData::SRV(SRV { priority: 0, weight: 100, port, target: owned_name(&target)? }))
        };
        targets.into_iter().filter_map(record).collect()
    }

    /// Returns the name of a cluster IP, or the names of an endpoint of headless Services.
    fn reverse(&self, address: IpAddr) -> Lookup {
        let services = || self.catalog.services.iter();
        let mut names = BTreeSet::new();
        if let Some(service) = services().find(|service| cluster_ip(service) == Some(address)) {
            names.insert(self.name_of(service));
        } else {
            for service in services().filter(|service| cluster_ip(service).is_none()) {
                let all = self.slices(service).into_iter().flat_map(hosts);
                let found = all.filter(|(candidate, _)| *candidate == address);
                names.extend(found.map(|(_, host)| format!("{host}.{}", self.name_of(service))));
            }
        }
        let names = names.iter().take(RECORDS_MAX).filter_map(|name| owned_name(name));
        let records: Vec<_> = names.map(|name| RData::PTR(PTR(name))).collect();
        if records.is_empty() { Lookup::Forward } else { Lookup::Records(records) }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::informer::Store;

    fn describe(lookup: Lookup) -> String {
        let Lookup::Records(records) = lookup else { return format!("{lookup:?}") };
        let describe = |record: RData<'_>| match record {
            RData::A(record) => Ipv4Addr::from_bits(record.address).to_string(),
            RData::AAAA(record) => Ipv6Addr::from_bits(record.address).to_string(),
            RData::SRV(record) => format!("{}:{}", record.target, record.port),
            RData::PTR(PTR(name)) | RData::CNAME(CNAME(name)) => name.to_string(),
            RData::TXT(text) => String::try_from(text).unwrap(),
            other => format!("{:?}", other.type_code()),
        };
        records.into_iter().map(describe).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn has_the_records_of_the_specification() {
        let service = |name: &str, spec: Value| json!({ "metadata": { "namespace": "n", "name": name }, "spec": spec });
        let ports = json!([{ "name": "http", "port": 80 }]);
        let services = Store::from_json([
            service("web", json!({ "clusterIP": "10.96.0.7", "ports": ports })),
            service("plain", json!({ "clusterIP": "10.96.0.8", "ports": [{ "port": 81 }] })),
            service("db", json!({ "clusterIP": "None", "ports": ports })),
            service("idle", json!({ "clusterIP": "None", "ports": ports })),
            service("far", json!({ "type": "ExternalName", "externalName": "example.com." })),
        ]);
        let slice = |name: &str, address_type: &str, endpoints: Value| {
            let labels = json!({ "kubernetes.io/service-name": "db" });
            json!({
                "metadata": { "namespace": "n", "name": name, "labels": labels },
                "addressType": address_type, "endpoints": endpoints,
                "ports": [{ "name": "http", "port": 8080 }],
            })
        };
        let first = json!({ "addresses": ["10.244.1.2"], "hostname": "db-0" });
        let unready = json!({ "addresses": ["10.244.1.4"], "conditions": { "ready": false } });
        let slices = Store::from_json([
            slice("1", "IPv4", json!([first, { "addresses": ["10.244.1.3"] }, unready])),
            slice("2", "IPv4", json!([first])),
            slice("3", "IPv6", json!([{ "addresses": ["fd00::1"], "hostname": "db-0" }])),
        ]);
        let catalog = Catalog { services: &services, slices: &slices };
        let zone = Zone { catalog, domain: "z", server: Ipv4Addr::new(10, 96, 0, 10) };
        let peers = "10-244-1-3.db.n.svc.z:8080 db-0.db.n.svc.z:8080";
        for (name, want) in [
            ("dns-version.z", "1.1.0"),
            ("z", "SOA NS"),
            ("ns.dns.z", "10.96.0.10"),
            ("kube-dns.kube-system.svc.z", "10.96.0.10"),
            ("kube-dns.n.svc.z", "NxDomain"),
            ("web.n.svc.z", "10.96.0.7 web.n.svc.z:80"),
            ("_http._tcp.web.n.svc.z", "web.n.svc.z:80"),
            ("_http._udp.web.n.svc.z", "NxDomain"),
            ("_tcp.web.n.svc.z", ""),
            ("_._tcp.plain.n.svc.z", "NxDomain"),
            ("7.0.96.10.in-addr.arpa", "web.n.svc.z"),
            ("db.n.svc.z", &*format!("10.244.1.2 10.244.1.3 fd00::1 {peers}")),
            ("_http._tcp.db.n.svc.z", peers),
            ("db-0.db.n.svc.z", "10.244.1.2 fd00::1"),
            ("10-244-1-3.db.n.svc.z", "10.244.1.3"),
            ("10-244-1-4.db.n.svc.z", "NxDomain"),
            ("2.1.244.10.in-addr.arpa", "db-0.db.n.svc.z"),
            ("4.1.244.10.in-addr.arpa", "Forward"),
            (&*format!("1.{}d.f.ip6.arpa", "0.".repeat(29)), "db-0.db.n.svc.z"),
            ("idle.n.svc.z", "NxDomain"),
            ("far.n.svc.z", "example.com"),
            ("10-244-7-7.n.pod.z", "10.244.7.7"),
            ("gone.n.svc.z", "NxDomain"),
            ("n.svc.z", ""),
            ("host.svc.z", "NxDomain"),
            ("example.xyz", "Forward"),
        ] {
            assert_eq!(describe(zone.resolve(name, true)), want, "{name}");
        }
    }
}
