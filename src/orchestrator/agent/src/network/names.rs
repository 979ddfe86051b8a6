//! Names of the cluster, and the way to everybody else's.
//!
//! `answer` is a plain function of services and endpoints; the rest is sockets.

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

/// How long answers may be kept, in seconds.
const TTL_S: u32 = 5;
/// Time for another server to answer.
const PATIENCE: Duration = Duration::from_secs(2);
/// Longest message over UDP that is taken, in bytes.
const MESSAGE_BYTES_MAX: usize = 4096;
/// What stands before the question.
const HEADER_BYTES: usize = 12;
/// What an old client takes over UDP.
const UDP_BYTES_MAX: usize = 512;

/// What the cluster says to a question.
#[derive(Debug, PartialEq)]
enum Found {
    /// These records; none if the name has none of that kind.
    Records(Vec<RData<'static>>),
    /// No such name.
    Nothing,
    /// The name is somebody else's.
    Elsewhere,
}

/// Endpoints of a service: address, name of the pod in the service, ports by name.
fn endpoints<'a>(
    state: &'a State,
    namespace: &'a str,
    name: &'a str,
) -> impl Iterator<Item = (Ipv4Addr, String, &'a Value)> {
    let is_of = move |slice: &&Value| {
        text(slice, "metadata.namespace") == namespace
            && slice["metadata"]["labels"]["kubernetes.io/service-name"] == name
    };
    state.slices.values().filter(is_of).flat_map(move |slice| {
        let ready = items(slice, "endpoints").filter(|one| one["conditions"]["ready"] != false);
        ready.flat_map(move |one| {
            items(one, "addresses").filter_map(Value::as_str).filter_map(move |address| {
                let parsed: Ipv4Addr = address.parse().ok()?;
                let host = text(one, "hostname");
                let host =
                    if host.is_empty() { address.replace('.', "-") } else { host.to_owned() };
                Some((parsed, host, slice))
            })
        })
    })
}

/// A name that holds its own text.
fn owned(name: &str) -> Option<Name<'static>> {
    Name::new(name.trim_end_matches('.')).ok().map(Name::into_owned)
}

/// Answers a question about a name without its last dot, in lower case.
fn answer(state: &State, domain: &str, name: &str, of_type: QTYPE) -> Found {
    if let Some(reversed) = name.strip_suffix(".in-addr.arpa") {
        return reverse(state, domain, reversed);
    }
    let Some(inner) = name.strip_suffix(domain).and_then(|rest| rest.strip_suffix('.')) else {
        return Found::Elsewhere;
    };
    let parts: Vec<&str> = inner.split('.').collect();
    let only = |records: Vec<RData<'static>>| {
        let is_asked = |one: &RData<'_>| {
            matches!(one, RData::CNAME(_)) || QTYPE::TYPE(one.type_code()) == of_type
        };
        Found::Records(records.into_iter().filter(is_asked).collect())
    };
    match parts.as_slice() {
        [before @ .., service, namespace, "svc"] => {
            let Some(found) = state.services.get(&format!("{namespace}/{service}")) else {
                return Found::Nothing;
            };
            let full = format!("{service}.{namespace}.svc.{domain}");
            let address = text(found, "spec.clusterIP");
            let own = || match address.parse::<Ipv4Addr>() {
                Ok(address) => vec![(address, None)],
                Err(_) => endpoints(state, namespace, service)
                    .map(|(address, host, _)| (address, Some(host)))
                    .collect(),
            };
            match before {
                [] if text(found, "spec.type") == "ExternalName" => {
                    match owned(text(found, "spec.externalName")) {
                        Some(name) => only(vec![RData::CNAME(CNAME(name))]),
                        None => Found::Nothing,
                    }
                }
                [] => {
                    only(own().into_iter().map(|(address, _)| RData::A(A::from(address))).collect())
                }
                // One pod of a headless service.
                [host] => {
                    let pods =
                        endpoints(state, namespace, service).filter(|(_, known, _)| known == host);
                    let records: Vec<RData<'static>> =
                        pods.map(|(address, _, _)| RData::A(A::from(address))).collect();
                    if records.is_empty() { Found::Nothing } else { only(records) }
                }
                [port, protocol] => {
                    let is_it = |one: &&Value| {
                        format!("_{}", text(one, "name")) == **port
                            && format!("_{}", text(one, "protocol").to_lowercase()) == **protocol
                    };
                    let Some(port) = items(found, "spec.ports").find(is_it) else {
                        return Found::Nothing;
                    };
                    let number = port["port"]
                        .as_u64()
                        .and_then(|port| u16::try_from(port).ok())
                        .unwrap_or(0);
                    let target = |host: Option<String>| {
                        owned(&host.map_or(full.clone(), |host| format!("{host}.{full}")))
                    };
                    let records = own().into_iter().filter_map(|(_, host)| {
                        let target = target(host)?;
                        Some(RData::SRV(SRV { priority: 0, weight: 100, port: number, target }))
                    });
                    only(records.collect())
                }
                _ => Found::Nothing,
            }
        }
        // A pod by its address: 10-244-1-2.default.pod
        [address, _, "pod"] => match address.replace('-', ".").parse::<Ipv4Addr>() {
            Ok(address) => only(vec![RData::A(A::from(address))]),
            Err(_) => Found::Nothing,
        },
        ["svc" | "pod"] => Found::Records(Vec::new()),
        [_, "svc" | "pod"] => Found::Records(Vec::new()),
        _ => Found::Nothing,
    }
}

fn reverse(state: &State, domain: &str, reversed: &str) -> Found {
    let mut parts: Vec<&str> = reversed.split('.').collect();
    parts.reverse();
    let address = parts.join(".");
    let service =
        state.services.values().find(|service| text(service, "spec.clusterIP") == address);
    let Some(service) = service else { return Found::Elsewhere };
    let name = format!(
        "{}.{}.svc.{domain}",
        text(service, "metadata.name"),
        text(service, "metadata.namespace")
    );
    match owned(&name) {
        Some(name) => Found::Records(vec![RData::PTR(PTR(name))]),
        None => Found::Nothing,
    }
}

/// Puts another kind of record into a question for one that the library does not know; where the kind stands, and which it
/// was. The cluster has records of neither.
fn hide_rare_kind(question: &mut [u8]) -> Option<(usize, [u8; 2])> {
    let mut at = HEADER_BYTES;
    // Each label follows its length; an empty one ends the name.
    loop {
        match usize::from(*question.get(at)?) {
            0 => break,
            length => at += 1 + length,
        }
    }
    at += 1;
    let kind = question.get_mut(at..at + 2)?;
    let rare = [kind[0], kind[1]];
    if QTYPE::try_from(u16::from_be_bytes(rare)).is_ok() {
        return None;
    }
    kind.copy_from_slice(&u16::from(TYPE::NULL).to_be_bytes());
    Some((at, rare))
}

/// Answers one message; whoever knows more is asked.
async fn respond(network: &Network, bytes: &[u8], is_udp: bool) -> Option<Vec<u8>> {
    let mut question = bytes.to_vec();
    let hidden = hide_rare_kind(&mut question);
    let request = Packet::parse(&question).ok()?;
    let packed = |answer: &Packet<'_>| {
        let mut bytes = answer.build_bytes_vec_compressed().ok()?;
        if let Some((at, rare)) = hidden {
            // The answer begins with the question, as long as it was.
            bytes.get_mut(at..at + 2)?.copy_from_slice(&rare);
        }
        Some(bytes)
    };
    let query = request.questions.first()?.clone();
    let (name, of_type) = (query.qname.clone(), query.qtype);
    let found = look_up(network, &name, of_type);
    let (code, records) = match found {
        Found::Elsewhere => {
            if let Some(answer) = forward(network, bytes, is_udp).await {
                return Some(answer);
            }
            (RCODE::ServerFailure, Vec::new())
        }
        Found::Nothing => (RCODE::NameError, Vec::new()),
        Found::Records(records) => (RCODE::NoError, records),
    };
    let mut answer = Packet::new_reply(request.id());
    answer.set_flags(PacketFlag::RECURSION_AVAILABLE);
    if request.has_flags(PacketFlag::RECURSION_DESIRED) {
        answer.set_flags(PacketFlag::RECURSION_DESIRED);
    }
    if code != RCODE::ServerFailure {
        answer.set_flags(PacketFlag::AUTHORITATIVE_ANSWER);
    }
    *answer.rcode_mut() = code;
    answer.questions.push(query);
    for data in records {
        // Clients do not ask again for what a name stands for.
        let rest = match &data {
            RData::CNAME(target) if of_type != QTYPE::TYPE(TYPE::CNAME) => {
                behind(network, &target.0, of_type, request.id()).await
            }
            _ => Vec::new(),
        };
        answer.answers.push(ResourceRecord::new(name.clone(), CLASS::IN, TTL_S, data));
        answer.answers.extend(rest);
    }
    let whole = packed(&answer)?;
    let room = if request.opt().is_some() { MESSAGE_BYTES_MAX } else { UDP_BYTES_MAX };
    if !is_udp || whole.len() <= room {
        return Some(whole);
    }
    // Too long for a datagram: the client comes again over TCP.
    answer.answers.clear();
    answer.set_flags(PacketFlag::TRUNCATION);
    packed(&answer)
}

/// What the cluster knows now.
fn look_up(network: &Network, name: &Name<'_>, of_type: QTYPE) -> Found {
    let state = network.state.read().unwrap_or_else(PoisonError::into_inner);
    answer(&state, &network.plan.domain, &name.to_string().to_lowercase(), of_type)
}

/// The records of a name that another one stands for.
async fn behind(
    network: &Network,
    name: &Name<'static>,
    of_type: QTYPE,
    id: u16,
) -> Vec<ResourceRecord<'static>> {
    match look_up(network, name, of_type) {
        Found::Records(records) => {
            let record = |data| ResourceRecord::new(name.clone(), CLASS::IN, TTL_S, data);
            records.into_iter().map(record).collect()
        }
        Found::Nothing => Vec::new(),
        Found::Elsewhere => {
            let mut question = Packet::new_query(id);
            question.set_flags(PacketFlag::RECURSION_DESIRED);
            question.questions.push(Question::new(name.clone(), of_type, CLASS::IN.into(), false));
            let Ok(bytes) = question.build_bytes_vec() else { return Vec::new() };
            let answer = forward(network, &bytes, true).await.unwrap_or_default();
            let records = Packet::parse(&answer).map(|answer| answer.answers).unwrap_or_default();
            records.into_iter().map(ResourceRecord::into_owned).collect()
        }
    }
}

/// Asks the servers of this machine.
async fn forward(network: &Network, bytes: &[u8], is_udp: bool) -> Option<Vec<u8>> {
    let config = std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
    let servers = config.lines().filter_map(|line| {
        line.trim().strip_prefix("nameserver ")?.trim().parse::<Ipv4Addr>().ok()
    });
    for server in servers.filter(|server| *server != network.plan.dns) {
        let ask = async {
            let address = SocketAddr::from((server, 53));
            if !is_udp {
                let mut socket = TcpStream::connect(address).await.ok()?;
                return exchange(&mut socket, bytes).await;
            }
            let socket = UdpSocket::bind(("0.0.0.0", 0)).await.ok()?;
            socket.connect(address).await.ok()?;
            socket.send(bytes).await.ok()?;
            let mut answer = vec![0; MESSAGE_BYTES_MAX];
            let length = socket.recv(&mut answer).await.ok()?;
            answer.truncate(length);
            Some(answer)
        };
        if let Ok(Some(answer)) = timeout(PATIENCE, ask).await {
            return Some(answer);
        }
    }
    None
}

async fn exchange(socket: &mut TcpStream, bytes: &[u8]) -> Option<Vec<u8>> {
    socket.write_u16(u16::try_from(bytes.len()).ok()?).await.ok()?;
    socket.write_all(bytes).await.ok()?;
    let mut answer = vec![0; usize::from(socket.read_u16().await.ok()?)];
    socket.read_exact(&mut answer).await.ok()?;
    Some(answer)
}

/// Never returns.
pub(super) async fn serve(network: &Network) {
    let address = (network.plan.dns, 53);
    let (udp, tcp) = loop {
        match (UdpSocket::bind(address).await, TcpListener::bind(address).await) {
            (Ok(udp), Ok(tcp)) => break (Arc::new(udp), tcp),
            (Err(error), _) | (_, Err(error)) => {
                tracing::warn!(%error, address = %address.0, "names of the cluster are not resolved yet");
                sleep(PATIENCE).await;
            }
        }
    };
    let datagrams = async {
        let mut bytes = vec![0; MESSAGE_BYTES_MAX];
        loop {
            let Ok((length, from)) = udp.recv_from(&mut bytes).await else { continue };
            let (socket, network, question) =
                (Arc::clone(&udp), network.clone(), bytes[..length].to_vec());
            tokio::spawn(async move {
                if let Some(answer) = respond(&network, &question, true).await {
                    let _ = socket.send_to(&answer, from).await;
                }
            });
        }
    };
    let streams = async {
        loop {
            let Ok((mut socket, _)) = tcp.accept().await else { continue };
            let network = network.clone();
            tokio::spawn(timeout(PATIENCE * 5, async move {
                while let Ok(length) = socket.read_u16().await {
                    let mut question = vec![0; usize::from(length)];
                    socket.read_exact(&mut question).await.ok()?;
                    let answer = respond(&network, &question, false).await?;
                    socket.write_u16(u16::try_from(answer.len()).ok()?).await.ok()?;
                    socket.write_all(&answer).await.ok()?;
                }
                Some(())
            }));
        }
    };
    tokio::join!(datagrams, streams);
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_question_for_a_rare_kind_is_understood_and_goes_back_as_it_was() {
        let mut packet = Packet::new_query(7);
        let name = owned("web.shop.svc.cluster.local").unwrap();
        packet.questions.push(Question::new(name, TYPE::A.into(), CLASS::IN.into(), false));
        let plain = packet.build_bytes_vec().unwrap();
        let mut question = plain.clone();
        assert_eq!((hide_rare_kind(&mut question), &question), (None, &plain));
        // TLSA
        let at = plain.len() - 4;
        question[at + 1] = 52;
        assert!(Packet::parse(&question).is_err());
        assert_eq!(hide_rare_kind(&mut question), Some((at, [0, 52])));
        let name = Packet::parse(&question).unwrap().questions[0].qname.to_string();
        assert_eq!(name, "web.shop.svc.cluster.local");
        // Cut short, and a name without an end.
        assert_eq!(hide_rare_kind(&mut question[..at + 1]), None);
        assert_eq!(hide_rare_kind(&mut [63; 40]), None);
    }

    #[test]
    fn services_pods_and_ports_have_names() {
        let mut state = State::default();
        let service = |name: &str, address: &str| json!({"metadata": {"namespace": "shop", "name": name}, "spec": {"clusterIP": address, "ports": [{"name": "http", "port": 80, "protocol": "TCP"}]}});
        state.services.insert("shop/web".into(), service("web", "10.96.0.7"));
        state.services.insert("shop/db".into(), service("db", "None"));
        state.slices.insert("shop/db-1".into(), json!({"metadata": {"namespace": "shop", "labels": {"kubernetes.io/service-name": "db"}},
            "endpoints": [{"addresses": ["10.244.1.2"], "hostname": "db-0", "conditions": {"ready": true}}]}));
        let ask = |name: &str, of_type| answer(&state, "cluster.local", name, QTYPE::TYPE(of_type));
        let a = |address: &str| {
            Found::Records(vec![RData::A(A::from(address.parse::<Ipv4Addr>().unwrap()))])
        };
        assert_eq!(ask("web.shop.svc.cluster.local", TYPE::A), a("10.96.0.7"));
        assert_eq!(ask("web.shop.svc.cluster.local", TYPE::AAAA), Found::Records(vec![]));
        assert_eq!(ask("db.shop.svc.cluster.local", TYPE::A), a("10.244.1.2"));
        assert_eq!(ask("db-0.db.shop.svc.cluster.local", TYPE::A), a("10.244.1.2"));
        assert_eq!(ask("gone.shop.svc.cluster.local", TYPE::A), Found::Nothing);
        assert_eq!(ask("example.com", TYPE::A), Found::Elsewhere);
        let Found::Records(ports) = ask("_http._tcp.web.shop.svc.cluster.local", TYPE::SRV) else {
            panic!("it has a port")
        };
        assert_eq!(ports.len(), 1);
        assert!(
            matches!(ask("7.0.96.10.in-addr.arpa", TYPE::PTR), Found::Records(found) if found.len() == 1)
        );
    }
}
