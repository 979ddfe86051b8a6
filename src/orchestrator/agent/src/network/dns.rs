//! Cluster DNS server, which forwards all other names upstream.
//!
//! `resolve` is a pure function of Services and EndpointSlices; the rest of the module is I/O.

use std::{
    net::{Ipv4Addr, SocketAddr},
    sync::{Arc, PoisonError},
    time::Duration,
};

use serde_json::Value;
use simple_dns::{
    CLASS, Name, Packet, PacketFlag, QTYPE, Question, RCODE, ResourceRecord, TYPE,
    rdata::{A, CNAME, PTR, RData, SRV},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream, UdpSocket},
    time::{sleep, timeout},
};
use tripod_kube_api::meta::{items, text};

use super::{Network, State};

/// TTL of cluster records, in seconds.
const TTL_S: u32 = 5;
/// Timeout for a query to an upstream server.
const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum size of a UDP message.
const MESSAGE_BYTES_MAX: usize = 4096;
/// Size of the DNS header.
const HEADER_BYTES: usize = 12;
/// Maximum UDP response size for clients without EDNS.
const UDP_BYTES_MAX: usize = 512;

/// Result of looking up a name in the cluster.
#[derive(Debug, PartialEq)]
enum Lookup {
    /// The matching records. Empty if the name has none of the requested type.
    Records(Vec<RData<'static>>),
    /// No such name.
    NxDomain,
    /// The name is outside the cluster domain.
    Forward,
}

/// Returns a Service's ready endpoints as (address, hostname, slice).
fn endpoints<'a>(
    state: &'a State,
    namespace: &'a str,
    name: &'a str,
) -> impl Iterator<Item = (Ipv4Addr, String, &'a Value)> {
    let belongs_to_service = move |slice: &&Value| {
        text(slice, "metadata.namespace") == namespace
            && slice["metadata"]["labels"]["kubernetes.io/service-name"] == name
    };
    state.slices.values().filter(belongs_to_service).flat_map(move |slice| {
        let ready =
            items(slice, "endpoints").filter(|endpoint| endpoint["conditions"]["ready"] != false);
        ready.flat_map(move |endpoint| {
            items(endpoint, "addresses").filter_map(Value::as_str).filter_map(move |address| {
                let parsed: Ipv4Addr = address.parse().ok()?;
                let host = text(endpoint, "hostname");
                let host =
                    if host.is_empty() { address.replace('.', "-") } else { host.to_owned() };
                Some((parsed, host, slice))
            })
        })
    })
}

/// Parses a domain name into an owned `Name`.
fn owned_name(name: &str) -> Option<Name<'static>> {
    Name::new(name.trim_end_matches('.')).ok().map(Name::into_owned)
}

/// Resolves a lowercase name without a trailing dot.
fn resolve(state: &State, domain: &str, name: &str, qtype: QTYPE) -> Lookup {
    if let Some(reversed) = name.strip_suffix(".in-addr.arpa") {
        return reverse(state, domain, reversed);
    }
    let Some(relative_name) = name.strip_suffix(domain).and_then(|prefix| prefix.strip_suffix('.'))
    else {
        return Lookup::Forward;
    };
    let labels: Vec<&str> = relative_name.split('.').collect();
    let filter_by_type = |records: Vec<RData<'static>>| {
        let is_requested = |record: &RData<'_>| {
            matches!(record, RData::CNAME(_)) || QTYPE::TYPE(record.type_code()) == qtype
        };
        Lookup::Records(records.into_iter().filter(is_requested).collect())
    };
    match labels.as_slice() {
        [prefix @ .., service, namespace, "svc"] => {
            let Some(object) = state.services.get(&format!("{namespace}/{service}")) else {
                return Lookup::NxDomain;
            };
            let fqdn = format!("{service}.{namespace}.svc.{domain}");
            let address = text(object, "spec.clusterIP");
            let addresses = || match address.parse::<Ipv4Addr>() {
                Ok(address) => vec![(address, None)],
                Err(_) => endpoints(state, namespace, service)
                    .map(|(address, host, _)| (address, Some(host)))
                    .collect(),
            };
            match prefix {
                [] if text(object, "spec.type") == "ExternalName" => {
                    match owned_name(text(object, "spec.externalName")) {
                        Some(name) => filter_by_type(vec![RData::CNAME(CNAME(name))]),
                        None => Lookup::NxDomain,
                    }
                }
                [] => filter_by_type(
                    addresses()
                        .into_iter()
                        .map(|(address, _)| RData::A(A::from(address)))
                        .collect(),
                ),
                // One pod of a headless service.
                [host] => {
                    let pods = endpoints(state, namespace, service)
                        .filter(|(_, hostname, _)| hostname == host);
                    let records: Vec<RData<'static>> =
                        pods.map(|(address, _, _)| RData::A(A::from(address))).collect();
                    if records.is_empty() { Lookup::NxDomain } else { filter_by_type(records) }
                }
                [port, protocol] => {
                    let is_match = |service_port: &&Value| {
                        format!("_{}", text(service_port, "name")) == **port
                            && format!("_{}", text(service_port, "protocol").to_lowercase())
                                == **protocol
                    };
                    let Some(port) = items(object, "spec.ports").find(is_match) else {
                        return Lookup::NxDomain;
                    };
                    let number = port["port"]
                        .as_u64()
                        .and_then(|port| u16::try_from(port).ok())
                        .unwrap_or(0);
                    let target = |host: Option<String>| {
                        owned_name(&host.map_or(fqdn.clone(), |host| format!("{host}.{fqdn}")))
                    };
                    let records = addresses().into_iter().filter_map(|(_, host)| {
                        let target = target(host)?;
                        Some(RData::SRV(SRV { priority: 0, weight: 100, port: number, target }))
                    });
                    filter_by_type(records.collect())
                }
                _ => Lookup::NxDomain,
            }
        }
        // A pod by its address: 10-244-1-2.default.pod
        [address, _, "pod"] => match address.replace('-', ".").parse::<Ipv4Addr>() {
            Ok(address) => filter_by_type(vec![RData::A(A::from(address))]),
            Err(_) => Lookup::NxDomain,
        },
        ["svc" | "pod"] => Lookup::Records(Vec::new()),
        [_, "svc" | "pod"] => Lookup::Records(Vec::new()),
        _ => Lookup::NxDomain,
    }
}

fn reverse(state: &State, domain: &str, reversed: &str) -> Lookup {
    let mut labels: Vec<&str> = reversed.split('.').collect();
    labels.reverse();
    let address = labels.join(".");
    let service =
        state.services.values().find(|service| text(service, "spec.clusterIP") == address);
    let Some(service) = service else { return Lookup::Forward };
    let name = format!(
        "{}.{}.svc.{domain}",
        text(service, "metadata.name"),
        text(service, "metadata.namespace")
    );
    match owned_name(&name) {
        Some(name) => Lookup::Records(vec![RData::PTR(PTR(name))]),
        None => Lookup::NxDomain,
    }
}

/// Replaces a query type that `simple_dns` cannot parse with NULL, and returns its offset and
/// original value. The cluster has no records of either type.
fn mask_unknown_qtype(question: &mut [u8]) -> Option<(usize, [u8; 2])> {
    let mut offset = HEADER_BYTES;
    // Labels are length-prefixed, and an empty label ends the name.
    loop {
        match usize::from(*question.get(offset)?) {
            0 => break,
            length => offset += 1 + length,
        }
    }
    offset += 1;
    let qtype = question.get_mut(offset..offset + 2)?;
    let original = [qtype[0], qtype[1]];
    if QTYPE::try_from(u16::from_be_bytes(original)).is_ok() {
        return None;
    }
    qtype.copy_from_slice(&u16::from(TYPE::NULL).to_be_bytes());
    Some((offset, original))
}

/// Builds the response to one query, forwarding it upstream if necessary.
async fn respond(network: &Network, bytes: &[u8], is_udp: bool) -> Option<Vec<u8>> {
    let mut question = bytes.to_vec();
    let masked = mask_unknown_qtype(&mut question);
    let request = Packet::parse(&question).ok()?;
    let encode = |response: &Packet<'_>| {
        let mut bytes = response.build_bytes_vec_compressed().ok()?;
        if let Some((offset, original)) = masked {
            // The response repeats the question at the same offset.
            bytes.get_mut(offset..offset + 2)?.copy_from_slice(&original);
        }
        Some(bytes)
    };
    let query = request.questions.first()?.clone();
    let (name, qtype) = (query.qname.clone(), query.qtype);
    let lookup = look_up(network, &name, qtype);
    let (code, records) = match lookup {
        Lookup::Forward => {
            if let Some(response) = forward(network, bytes, is_udp).await {
                return Some(response);
            }
            (RCODE::ServerFailure, Vec::new())
        }
        Lookup::NxDomain => (RCODE::NameError, Vec::new()),
        Lookup::Records(records) => (RCODE::NoError, records),
    };
    let mut response = Packet::new_reply(request.id());
    response.set_flags(PacketFlag::RECURSION_AVAILABLE);
    if request.has_flags(PacketFlag::RECURSION_DESIRED) {
        response.set_flags(PacketFlag::RECURSION_DESIRED);
    }
    if code != RCODE::ServerFailure {
        response.set_flags(PacketFlag::AUTHORITATIVE_ANSWER);
    }
    *response.rcode_mut() = code;
    response.questions.push(query);
    for data in records {
        // Stub resolvers do not follow CNAMEs, so include the target's records.
        let target_records = match &data {
            RData::CNAME(target) if qtype != QTYPE::TYPE(TYPE::CNAME) => {
                resolve_cname(network, &target.0, qtype, request.id()).await
            }
            _ => Vec::new(),
        };
        response.answers.push(ResourceRecord::new(name.clone(), CLASS::IN, TTL_S, data));
        response.answers.extend(target_records);
    }
    let encoded = encode(&response)?;
    let size_max = if request.opt().is_some() { MESSAGE_BYTES_MAX } else { UDP_BYTES_MAX };
    if !is_udp || encoded.len() <= size_max {
        return Some(encoded);
    }
    // Too large for UDP: set TC so that the client retries over TCP.
    response.answers.clear();
    response.set_flags(PacketFlag::TRUNCATION);
    encode(&response)
}

/// Resolves a name against the current cluster state.
fn look_up(network: &Network, name: &Name<'_>, qtype: QTYPE) -> Lookup {
    let state = network.state.read().unwrap_or_else(PoisonError::into_inner);
    resolve(&state, &network.config.domain, &name.to_string().to_lowercase(), qtype)
}

/// Returns the records of a CNAME target.
async fn resolve_cname(
    network: &Network,
    name: &Name<'static>,
    qtype: QTYPE,
    id: u16,
) -> Vec<ResourceRecord<'static>> {
    match look_up(network, name, qtype) {
        Lookup::Records(records) => {
            let record = |data| ResourceRecord::new(name.clone(), CLASS::IN, TTL_S, data);
            records.into_iter().map(record).collect()
        }
        Lookup::NxDomain => Vec::new(),
        Lookup::Forward => {
            let mut question = Packet::new_query(id);
            question.set_flags(PacketFlag::RECURSION_DESIRED);
            question.questions.push(Question::new(name.clone(), qtype, CLASS::IN.into(), false));
            let Ok(bytes) = question.build_bytes_vec() else { return Vec::new() };
            let response = forward(network, &bytes, true).await.unwrap_or_default();
            let records =
                Packet::parse(&response).map(|response| response.answers).unwrap_or_default();
            records.into_iter().map(ResourceRecord::into_owned).collect()
        }
    }
}

/// Forwards a query to the host's name servers.
async fn forward(network: &Network, bytes: &[u8], is_udp: bool) -> Option<Vec<u8>> {
    let config = std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
    let servers = config.lines().filter_map(|line| {
        line.trim().strip_prefix("nameserver ")?.trim().parse::<Ipv4Addr>().ok()
    });
    for server in servers.filter(|server| *server != network.config.dns) {
        let query = async {
            let address = SocketAddr::from((server, 53));
            if !is_udp {
                let mut socket = TcpStream::connect(address).await.ok()?;
                return exchange(&mut socket, bytes).await;
            }
            let socket = UdpSocket::bind(("0.0.0.0", 0)).await.ok()?;
            socket.connect(address).await.ok()?;
            socket.send(bytes).await.ok()?;
            let mut response = vec![0; MESSAGE_BYTES_MAX];
            let length = socket.recv(&mut response).await.ok()?;
            response.truncate(length);
            Some(response)
        };
        if let Ok(Some(response)) = timeout(UPSTREAM_TIMEOUT, query).await {
            return Some(response);
        }
    }
    None
}

async fn exchange(socket: &mut TcpStream, bytes: &[u8]) -> Option<Vec<u8>> {
    socket.write_u16(u16::try_from(bytes.len()).ok()?).await.ok()?;
    socket.write_all(bytes).await.ok()?;
    let mut response = vec![0; usize::from(socket.read_u16().await.ok()?)];
    socket.read_exact(&mut response).await.ok()?;
    Some(response)
}

/// Serves DNS over UDP and TCP. Never returns.
pub(super) async fn serve(network: &Network) {
    let address = (network.config.dns, 53);
    let (udp, tcp) = loop {
        match (UdpSocket::bind(address).await, TcpListener::bind(address).await) {
            (Ok(udp), Ok(tcp)) => break (Arc::new(udp), tcp),
            (Err(error), _) | (_, Err(error)) => {
                tracing::warn!(%error, address = %address.0, "failed to bind cluster DNS server; retrying");
                sleep(UPSTREAM_TIMEOUT).await;
            }
        }
    };
    let serve_udp = async {
        let mut bytes = vec![0; MESSAGE_BYTES_MAX];
        loop {
            let Ok((length, peer)) = udp.recv_from(&mut bytes).await else { continue };
            let (socket, network, question) =
                (Arc::clone(&udp), network.clone(), bytes[..length].to_vec());
            tokio::spawn(async move {
                if let Some(response) = respond(&network, &question, true).await {
                    let _ = socket.send_to(&response, peer).await;
                }
            });
        }
    };
    let serve_tcp = async {
        loop {
            let Ok((mut socket, _)) = tcp.accept().await else { continue };
            let network = network.clone();
            tokio::spawn(timeout(UPSTREAM_TIMEOUT * 5, async move {
                while let Ok(length) = socket.read_u16().await {
                    let mut question = vec![0; usize::from(length)];
                    socket.read_exact(&mut question).await.ok()?;
                    let response = respond(&network, &question, false).await?;
                    socket.write_u16(u16::try_from(response.len()).ok()?).await.ok()?;
                    socket.write_all(&response).await.ok()?;
                }
                Some(())
            }));
        }
    };
    tokio::join!(serve_udp, serve_tcp);
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn masks_unknown_query_type() {
        let mut packet = Packet::new_query(7);
        let name = owned_name("web.shop.svc.cluster.local").unwrap();
        packet.questions.push(Question::new(name, TYPE::A.into(), CLASS::IN.into(), false));
        let plain = packet.build_bytes_vec().unwrap();
        let mut question = plain.clone();
        assert_eq!((mask_unknown_qtype(&mut question), &question), (None, &plain));
        // TLSA
        let offset = plain.len() - 4;
        question[offset + 1] = 52;
        assert!(Packet::parse(&question).is_err());
        assert_eq!(mask_unknown_qtype(&mut question), Some((offset, [0, 52])));
        let name = Packet::parse(&question).unwrap().questions[0].qname.to_string();
        assert_eq!(name, "web.shop.svc.cluster.local");
        // A truncated question and an unterminated name.
        assert_eq!(mask_unknown_qtype(&mut question[..offset + 1]), None);
        assert_eq!(mask_unknown_qtype(&mut [63; 40]), None);
    }

    #[test]
    fn resolves_services_pods_and_ports() {
        let mut state = State::default();
        let service = |name: &str, address: &str| json!({"metadata": {"namespace": "shop", "name": name}, "spec": {"clusterIP": address, "ports": [{"name": "http", "port": 80, "protocol": "TCP"}]}});
        state.services.insert("shop/web".into(), service("web", "10.96.0.7"));
        state.services.insert("shop/db".into(), service("db", "None"));
        state.slices.insert("shop/db-1".into(), json!({"metadata": {"namespace": "shop", "labels": {"kubernetes.io/service-name": "db"}},
            "endpoints": [{"addresses": ["10.244.1.2"], "hostname": "db-0", "conditions": {"ready": true}}]}));
        let query = |name: &str, qtype| resolve(&state, "cluster.local", name, QTYPE::TYPE(qtype));
        let a = |address: &str| {
            Lookup::Records(vec![RData::A(A::from(address.parse::<Ipv4Addr>().unwrap()))])
        };
        assert_eq!(query("web.shop.svc.cluster.local", TYPE::A), a("10.96.0.7"));
        assert_eq!(query("web.shop.svc.cluster.local", TYPE::AAAA), Lookup::Records(vec![]));
        assert_eq!(query("db.shop.svc.cluster.local", TYPE::A), a("10.244.1.2"));
        assert_eq!(query("db-0.db.shop.svc.cluster.local", TYPE::A), a("10.244.1.2"));
        assert_eq!(query("gone.shop.svc.cluster.local", TYPE::A), Lookup::NxDomain);
        assert_eq!(query("example.com", TYPE::A), Lookup::Forward);
        let Lookup::Records(ports) = query("_http._tcp.web.shop.svc.cluster.local", TYPE::SRV)
        else {
            panic!("expected SRV records")
        };
        assert_eq!(ports.len(), 1);
        assert!(
            matches!(query("7.0.96.10.in-addr.arpa", TYPE::PTR), Lookup::Records(records) if records.len() == 1)
        );
    }
}
