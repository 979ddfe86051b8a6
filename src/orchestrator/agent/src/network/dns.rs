//! Cluster DNS server, which forwards all other names upstream. The records are in [`zone`].

mod zone;

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use k8s_openapi::api::{core::v1::Service, discovery::v1::EndpointSlice};
use nftables::types::NfHook;
use parking_lot::Mutex;
use simple_dns::{
    CLASS, Name, Packet, PacketFlag, QTYPE, Question, RCODE, ResourceRecord, TYPE, header_buffer,
    rdata::{OPT, RData},
};
use socket2::{Domain, Socket, Type};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream, UdpSocket},
    time::{Instant, sleep, timeout},
};

use self::zone::{Lookup, TTL_S, Zone, owned_name, start_of_authority};
use super::{
    NetworkConfig,
    nftables::{
        Ruleset,
        rule::{
            ACCEPT, any_of, daddr, dnat, dport, has_bound_socket, iifname, is, l4proto, one_in,
            saddr,
        },
    },
    objects::Catalog,
    proxy::listen,
    routes::Peer,
    slots::Slots,
};
use crate::informer::Informer;

/// Timeout for a query to an upstream server.
const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(2);
/// How long an upstream server that has not responded is asked last.
const UPSTREAM_PENALTY: Duration = Duration::from_secs(10);
/// Delay after a failed `accept`, such as when no file descriptor is left.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
/// Maximum size of a UDP message.
const MESSAGE_BYTES_MAX: u16 = 4096;
/// Size of the DNS header.
const HEADER_BYTES: usize = 12;
/// Maximum UDP response size for clients without EDNS.
const UDP_BYTES_MAX: u16 = 512;
/// Maximum number of CNAME records that are followed within the cluster.
const ALIASES_MAX: usize = 8;
/// Maximum number of SRV records whose targets' addresses are added to a response.
const ADDITIONAL_TARGETS_MAX: usize = 32;
/// Number of nodes that answer for this one while its agent is not running.
const STANDBYS_MAX: usize = 3;
/// Bound the queries that wait for an upstream server, the UDP queries in progress and the TCP
/// connections. Each is shared among the clients.
static FORWARDS: Slots = Slots::new(256);
static QUERIES: Slots = Slots::new(1024);
static CONNECTIONS: Slots = Slots::new(256);
static UPSTREAMS: Mutex<Upstreams> = Mutex::new(Upstreams(BTreeMap::new()));

/// When each upstream server has last failed. One that is down must not delay every query.
struct Upstreams(BTreeMap<IpAddr, Instant>);

impl Upstreams {
    /// Returns the name servers of a `resolv.conf` in the order in which to ask them.
    fn order(&mut self, config: &str, now: Instant) -> Vec<IpAddr> {
        self.0.retain(|_, failed_at| now - *failed_at < UPSTREAM_PENALTY);
        let parse = |line: &str| {
            line.trim().strip_prefix("nameserver")?.split_whitespace().next()?.parse().ok()
        };
        let mut servers: Vec<IpAddr> = config.lines().filter_map(parse).collect();
        servers.sort_by_key(|server| self.0.contains_key(server));
        servers
    }
}

/// The source of the cluster's records.
#[derive(Debug)]
pub(super) struct Resolver {
    pub(super) services: Informer<Service>,
    pub(super) slices: Informer<EndpointSlice>,
    /// The address of the DNS server.
    pub(super) address: Ipv4Addr,
    pub(super) domain: String,
}

impl Resolver {
    /// Waits for the caches. Empty ones would deny that names exist.
    pub(super) async fn synced(mut self) -> Arc<Self> {
        while !self.services.is_synced() {
            self.services.changed().await;
        }
        while !self.slices.is_synced() {
            self.slices.changed().await;
        }
        Arc::new(self)
    }
}

/// Returns the rules that keep DNS working while the agent restarts: if no socket is bound to the
/// DNS address, queries of pods go to other nodes, at the first address of their pod CIDR.
pub(super) fn standby_rules(config: &NetworkConfig, peers: &[Peer]) -> Ruleset {
    let NetworkConfig { dns, node_cidr, cluster_cidr, pod_links, .. } = *config;
    let is_dns = || vec![is(l4proto(), any_of(["tcp", "udp"])), is(dport(), 53_u16)];
    let own = node_cidr.network();
    let from_pod =
        |rest| [vec![is(iifname(), pod_links), is(daddr(), dns)], is_dns(), rest].concat();
    let mut rules = vec![
        [vec![is(saddr(), cluster_cidr), is(daddr(), own)], is_dns(), vec![dnat(dns, None)]]
            .concat(),
        from_pod(vec![has_bound_socket(), ACCEPT]),
    ];
    let mut standbys: Vec<&Peer> = peers.iter().filter(|peer| peer.is_ready).collect();
    // Near nodes first, and different ones for each node.
    standbys.sort_by_key(|peer| {
        (peer.is_tunneled, peer.pod_cidr.network().to_bits().wrapping_sub(own.to_bits()))
    });
    standbys.truncate(STANDBYS_MAX);
    for (index, peer) in standbys.iter().enumerate() {
        let (remaining, standby) = (standbys.len() - index, peer.pod_cidr.network());
        rules.push(from_pod(vec![one_in(remaining), dnat(standby, None)]));
    }
    let mut ruleset = Ruleset::default();
    ruleset.nat("standby", NfHook::Prerouting, -99, rules);
    ruleset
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
async fn respond(
    resolver: &Resolver,
    client: IpAddr,
    bytes: &[u8],
    is_udp: bool,
) -> Option<Vec<u8>> {
    let mut question = bytes.to_vec();
    let masked = mask_unknown_qtype(&mut question);
    let request = Packet::parse(&question).ok();
    let request = request.filter(|request| !request.has_flags(PacketFlag::RESPONSE))?;
    let query = request.questions.first()?.clone();
    let mut response = Packet::new_reply(request.id());
    response.set_flags(PacketFlag::RECURSION_AVAILABLE);
    if request.has_flags(PacketFlag::RECURSION_DESIRED) {
        response.set_flags(PacketFlag::RECURSION_DESIRED);
    }
    match look_up(resolver, &query.qname, query.qtype) {
        Lookup::Forward => match forward(resolver, client, bytes, is_udp).await {
            Some(forwarded) => return Some(forwarded),
            None => *response.rcode_mut() = RCODE::ServerFailure,
        },
        lookup => answer(resolver, client, &query, lookup, &mut response).await,
    }
    response.questions.push(query);
    let mut size_max = if is_udp { UDP_BYTES_MAX } else { u16::MAX };
    if let Some(options) = request.opt() {
        size_max = size_max.max(options.udp_packet_size.min(MESSAGE_BYTES_MAX));
        let udp_packet_size = MESSAGE_BYTES_MAX;
        *response.opt_mut() = Some(OPT { opt_codes: Vec::new(), udp_packet_size, version: 0 });
    }
    let mut encoded = encode(response, size_max.into())?;
    if let Some((offset, original)) = masked {
        // The response repeats the question at the same offset.
        encoded.get_mut(offset..offset + 2)?.copy_from_slice(&original);
    }
    Some(encoded)
}

/// Encodes a response. If answers must be left out, sets TC so that the client retries over TCP.
fn encode(mut response: Packet<'_>, size_max: usize) -> Option<Vec<u8>> {
    loop {
        let encoded = response.build_bytes_vec_compressed().ok()?;
        let count = response.answers.len();
        if encoded.len() <= size_max || count == 0 {
            return Some(encoded);
        }
        if response.additional_records.is_empty() {
            response.answers.truncate(count * size_max / encoded.len());
            response.set_flags(PacketFlag::TRUNCATION);
        }
        response.additional_records.clear();
    }
}

/// Fills in the response for a name in the cluster.
async fn answer(
    resolver: &Resolver,
    client: IpAddr,
    query: &Question<'_>,
    mut lookup: Lookup,
    response: &mut Packet<'_>,
) {
    let record = |name: &Name<'static>, data: RData<'static>| {
        ResourceRecord::new(name.clone(), CLASS::IN, TTL_S, data)
    };
    let (mut name, qtype) = (query.qname.clone().into_owned(), query.qtype);
    response.set_flags(PacketFlag::AUTHORITATIVE_ANSWER);
    // Stub resolvers do not follow CNAMEs, so include the target's records.
    for _ in 0..ALIASES_MAX {
        let mut records = match lookup {
            Lookup::Records(records) => records,
            Lookup::NxDomain => {
                *response.rcode_mut() = RCODE::NameError;
                break;
            }
            Lookup::Forward => {
                let found = resolve_upstream(resolver, client, name, qtype, response.id()).await;
                let (code, records) = found.unwrap_or((RCODE::ServerFailure, Vec::new()));
                // The code describes the last name of a chain (RFC 6604, section 3).
                *response.rcode_mut() = code;
                response.answers.extend(records);
                break;
            }
        };
        // Many clients use only the first address, so vary it.
        let first = usize::from(response.id()).checked_rem(records.len()).unwrap_or(0);
        records.rotate_left(first);
        let alias = match records.first() {
            Some(RData::CNAME(to)) if qtype != TYPE::CNAME.into() => Some(to.0.clone()),
            _ => None,
        };
        for (index, data) in records.into_iter().enumerate() {
            if let RData::SRV(service) = &data
                && index < ADDITIONAL_TARGETS_MAX
                && let Lookup::Records(found) = look_up(resolver, &service.target, QTYPE::ANY)
            {
                for address in found.into_iter().map(|data| record(&service.target, data)) {
                    if !response.additional_records.contains(&address) {
                        response.additional_records.push(address);
                    }
                }
            }
            response.answers.push(record(&name, data));
        }
        let Some(alias) = alias else { break };
        (lookup, name) = (look_up(resolver, &alias, qtype), alias);
    }
    let domain = &resolver.domain;
    if response.answers.is_empty()
        && let Some((apex, data)) = owned_name(domain).zip(start_of_authority(domain))
    {
        response.name_servers.push(record(&apex, data));
    }
}

/// Returns the current records of a name that answer a query of this type.
fn look_up(resolver: &Resolver, name: &Name<'_>, qtype: QTYPE) -> Lookup {
    let (services, slices) = (resolver.services.store(), resolver.slices.store());
    let catalog = Catalog { services: &services, slices: &slices };
    let zone = Zone { catalog, domain: &resolver.domain, server: resolver.address };
    let mut lookup = zone.resolve(&name.to_string().to_lowercase(), qtype == TYPE::SRV.into());
    if let Lookup::Records(records) = &mut lookup {
        records.retain(|record| {
            matches!(record, RData::CNAME(_))
                || [QTYPE::ANY, QTYPE::TYPE(record.type_code())].contains(&qtype)
        });
    }
    lookup
}

/// Returns the response code and the records for a CNAME target outside the cluster.
async fn resolve_upstream(
    resolver: &Resolver,
    client: IpAddr,
    name: Name<'static>,
    qtype: QTYPE,
    id: u16,
) -> Option<(RCODE, Vec<ResourceRecord<'static>>)> {
    let mut question = Packet::new_query(id);
    question.set_flags(PacketFlag::RECURSION_DESIRED);
    question.questions.push(Question::new(name, qtype, CLASS::IN.into(), false));
    let bytes = question.build_bytes_vec().ok()?;
    let mut response = forward(resolver, client, &bytes, true).await?;
    // A truncated response must not be used (RFC 2181, section 9).
    if header_buffer::has_flags(&response, PacketFlag::TRUNCATION).ok()? {
        response = forward(resolver, client, &bytes, false).await?;
    }
    let response = Packet::parse(&response).ok()?;
    let code = response.rcode();
    let records = response.answers.into_iter().map(ResourceRecord::into_owned);
    matches!(code, RCODE::NoError | RCODE::NameError).then(|| (code, records.collect()))
}

/// Forwards a query to the host's name servers.
async fn forward(
    resolver: &Resolver,
    client: IpAddr,
    bytes: &[u8],
    is_udp: bool,
) -> Option<Vec<u8>> {
    // Without a permit the query fails at once, so a slow upstream never delays cluster names.
    let _permit = FORWARDS.try_acquire(client)?;
    let config = std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
    let servers = UPSTREAMS.lock().order(&config, Instant::now());
    for server in servers.into_iter().filter(|server| *server != resolver.address) {
        let query = async {
            let address = SocketAddr::from((server, 53));
            if !is_udp {
                let mut socket = TcpStream::connect(address).await.ok()?;
                return exchange(&mut socket, bytes).await;
            }
            let any: IpAddr = if server.is_ipv4() {
                Ipv4Addr::UNSPECIFIED.into()
            } else {
                Ipv6Addr::UNSPECIFIED.into()
            };
            let socket = UdpSocket::bind((any, 0)).await.ok()?;
            socket.connect(address).await.ok()?;
            socket.send(bytes).await.ok()?;
            let mut response = vec![0; MESSAGE_BYTES_MAX.into()];
            let length = socket.recv(&mut response).await.ok()?;
            response.truncate(length);
            Some(response)
        };
        if let Ok(Some(response)) = timeout(UPSTREAM_TIMEOUT, query).await {
            return Some(response);
        }
        UPSTREAMS.lock().0.insert(server, Instant::now());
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

/// Binds the server's sockets, beside those of a standby process. Retries until it succeeds.
pub(super) async fn bind(address: Ipv4Addr) -> (UdpSocket, TcpListener) {
    let address = SocketAddr::from((address, 53));
    let bind_both = || -> io::Result<_> {
        let udp = Socket::new(Domain::IPV4, Type::DGRAM.nonblocking(), None)?;
        udp.set_reuse_port(true)?;
        udp.bind(&address.into())?;
        Ok((UdpSocket::from_std(udp.into())?, listen(address)?))
    };
    loop {
        match bind_both() {
            Ok(sockets) => return sockets,
            Err(error) => {
                tracing::warn!(%error, %address, "failed to bind cluster DNS server; retrying")
            }
        }
        sleep(UPSTREAM_TIMEOUT).await;
    }
}

/// Serves DNS over UDP and TCP. Never returns.
pub(super) async fn serve(resolver: Arc<Resolver>, (udp, tcp): (UdpSocket, TcpListener)) {
    let udp = Arc::new(udp);
    let serve_udp = async {
        let mut bytes = vec![0; MESSAGE_BYTES_MAX.into()];
        loop {
            let Ok((length, peer)) = udp.recv_from(&mut bytes).await else { continue };
            let Some(permit) = QUERIES.try_acquire(peer.ip()) else { continue };
            let (socket, resolver, question) =
                (Arc::clone(&udp), Arc::clone(&resolver), bytes[..length].to_vec());
            tokio::spawn(async move {
                let _permit = permit;
                if let Some(response) = respond(&resolver, peer.ip(), &question, true).await {
                    let _ = socket.send_to(&response, peer).await;
                }
            });
        }
    };
    let serve_tcp = async {
        loop {
            let Ok((mut socket, peer)) = tcp.accept().await else {
                sleep(ACCEPT_BACKOFF).await;
                continue;
            };
            let Some(permit) = CONNECTIONS.try_acquire(peer.ip()) else { continue };
            let resolver = Arc::clone(&resolver);
            tokio::spawn(timeout(UPSTREAM_TIMEOUT * 5, async move {
                let _permit = permit;
                while let Ok(length) = socket.read_u16().await {
                    let mut question = vec![0; usize::from(length)];
                    socket.read_exact(&mut question).await.ok()?;
                    let response = respond(&resolver, peer.ip(), &question, false).await?;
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
    use simple_dns::rdata::A;

    use super::*;

    #[test]
    fn failed_upstream_is_asked_last_for_a_while() {
        let config = "# nameserver 10.0.0.9\nnameserver 10.0.0.1 # first\nnameserver\t::2\n";
        let ([first, second], now) =
            (["10.0.0.1", "::2"].map(|it| it.parse::<IpAddr>().unwrap()), Instant::now());
        let mut upstreams = Upstreams([(first, now)].into());
        assert_eq!(upstreams.order(config, now), [second, first]);
        assert_eq!(upstreams.order(config, now + UPSTREAM_PENALTY), [first, second]);
    }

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
    fn oversized_response_loses_additional_records_before_answers() {
        let encoded = |answers: u32, additional: u32| {
            let record = |address| {
                let name = owned_name("db.shop.svc.cluster.local").unwrap();
                ResourceRecord::new(name, CLASS::IN, TTL_S, RData::A(A { address }))
            };
            let mut response = Packet::new_reply(7);
            response.answers = (0..answers).map(record).collect();
            response.additional_records = (0..additional).map(record).collect();
            let bytes = encode(response, 512).unwrap();
            assert!(bytes.len() <= 512);
            let parsed = Packet::parse(&bytes).unwrap();
            let is_truncated = parsed.has_flags(PacketFlag::TRUNCATION);
            (parsed.answers.len(), parsed.additional_records.len(), is_truncated)
        };
        assert_eq!(encoded(10, 10), (10, 10, false));
        assert_eq!(encoded(20, 20), (20, 0, false));
        assert_eq!(encoded(100, 0), (29, 0, true));
    }
}
