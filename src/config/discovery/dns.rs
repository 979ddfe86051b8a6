//! Questions to DNS servers: service records and addresses of hosts.
//!
//! Like Go's resolver, which etcd uses: each server in turn over UDP, all of them [`ATTEMPTS`] times;
//! over TCP what is too long for a datagram. A server that knows no such name has answered; one that
//! fails or refuses has not, and the next is asked.
//!
//! Names of hosts go to the system (its files, its order) unless a DNS server was named.
//! Absent on purpose: a cache, as each question is asked once, and search domains for services.
//! Source: RFC 1035, RFC 2782, RFC 7766, resolv.conf(5).

use std::{
    fs, io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use ring::rand::{SecureRandom as _, SystemRandom};
use simple_dns::{
    CLASS, Name, Packet, PacketFlag, QTYPE, Question, RCODE, TYPE, header_buffer, rdata::RData,
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpStream, UdpSocket, lookup_host},
    time::timeout,
};

/// Where the system names its DNS servers.
const SETTINGS: &str = "/etc/resolv.conf";
/// Servers of the system that are asked, as many as its own resolver asks.
const SERVERS_MAX: usize = 3;
const DNS_PORT: u16 = 53;
/// Time one question to one server may take.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Times each server is asked.
const ATTEMPTS: usize = 2;
/// Longest datagram that is read; without EDNS none has more than 512 bytes.
const DATAGRAM_MAX: usize = 4096;

/// A service record's place: where a service runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Place {
    pub priority: u16,
    /// Host without the dot at its end.
    pub host: String,
    pub port: u16,
}

/// Asks DNS servers.
#[derive(Debug)]
pub(super) struct Dns {
    servers: Vec<SocketAddr>,
    /// Whether hosts are looked up as the system does it.
    hosts_by_system: bool,
}

impl Dns {
    /// Asks `server`, or those of the system.
    ///
    /// # Errors
    /// The system's settings cannot be read or name no server.
    pub(super) fn new(server: Option<SocketAddr>) -> io::Result<Self> {
        let hosts_by_system = server.is_none();
        let servers = match server {
            Some(server) => vec![server],
            None => name_servers(&fs::read_to_string(SETTINGS)?),
        };
        if servers.is_empty() {
            return Err(io::Error::other(format!("{SETTINGS} names no server")));
        }
        Ok(Self { servers, hosts_by_system })
    }

    /// Places of a service, in the order of the answer; none if there is no such name.
    pub(super) async fn service(&self, name: &str) -> io::Result<Vec<Place>> {
        let place = |data: &RData<'_>| match data {
            RData::SRV(srv) => {
                Some(Place { priority: srv.priority, host: srv.target.to_string(), port: srv.port })
            }
            _ => None,
        };
        self.ask(name, TYPE::SRV, place).await
    }

    /// Addresses of a host.
    ///
    /// # Errors
    /// It has none, or nobody answers.
    pub(super) async fn addresses(&self, host: &str) -> io::Result<Vec<IpAddr>> {
        if !self.hosts_by_system {
            let v4 = |data: &RData<'_>| match data {
                RData::A(a) => Some(IpAddr::from(Ipv4Addr::from(a.address))),
                _ => None,
            };
            let v6 = |data: &RData<'_>| match data {
                RData::AAAA(aaaa) => Some(IpAddr::from(Ipv6Addr::from(aaaa.address))),
                _ => None,
            };
            let mut found = self.ask(host, TYPE::A, v4).await?;
            if found.is_empty() {
                found = self.ask(host, TYPE::AAAA, v6).await?;
            }
            if !found.is_empty() {
                return Ok(found);
            }
            // The system knows names that no DNS server has, `localhost` first of all.
        }
        Ok(lookup_host((host, 0)).await?.map(|address| address.ip()).collect())
    }

    /// What `pick` takes from the answer of the first server that has one.
    async fn ask<T>(
        &self,
        name: &str,
        kind: TYPE,
        pick: impl Fn(&RData<'_>) -> Option<T>,
    ) -> io::Result<Vec<T>> {
        let mut failed = None;
        for server in self.servers.iter().cycle().take(ATTEMPTS * self.servers.len()) {
            let question = question(name, kind)?;
            let reply = match timeout(TIMEOUT, exchange(*server, &question)).await {
                Ok(reply) => reply,
                Err(_) => Err(io::Error::new(io::ErrorKind::TimedOut, "no answer in time")),
            };
            match reply.and_then(|reply| read(&reply, &pick)) {
                Ok(found) => return Ok(found),
                Err(error) => {
                    failed = Some(io::Error::new(error.kind(), format!("{server}: {error}")))
                }
            }
        }
        Err(failed.unwrap_or_else(|| io::Error::other("no server to ask")))
    }
}

/// The servers that the system's settings name.
fn name_servers(settings: &str) -> Vec<SocketAddr> {
    let address = |line: &str| {
        let mut words = line.split_whitespace();
        (words.next() == Some("nameserver")).then(|| words.next()?.parse::<IpAddr>().ok())?
    };
    let servers = settings.lines().filter_map(address).take(SERVERS_MAX);
    servers.map(|ip| SocketAddr::new(ip, DNS_PORT)).collect()
}

/// A question under a number that nobody can guess.
fn question(name: &str, kind: TYPE) -> io::Result<Vec<u8>> {
    let mut id = [0; 2];
    SystemRandom::new().fill(&mut id).map_err(|_| io::Error::other("no randomness"))?;
    let mut packet = Packet::new_query(u16::from_be_bytes(id));
    packet.set_flags(PacketFlag::RECURSION_DESIRED);
    let name = Name::new(name).map_err(invalid)?;
    packet.questions.push(Question::new(name, QTYPE::TYPE(kind), CLASS::IN.into(), false));
    packet.build_bytes_vec().map_err(invalid)
}

/// One server's reply to a question.
async fn exchange(server: SocketAddr, question: &[u8]) -> io::Result<Vec<u8>> {
    let any: IpAddr =
        if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;
    socket.send(question).await?;
    let mut reply = vec![0; DATAGRAM_MAX];
    loop {
        let length = match socket.recv(&mut reply).await {
            Ok(length) => length,
            // Nobody listens there; some servers speak TCP only.
            Err(_) => return exchange_long(server, question).await,
        };
        let reply = &reply[..length];
        if !answers(reply, question) {
            continue;
        }
        if header_buffer::has_flags(reply, PacketFlag::TRUNCATION).map_err(invalid)? {
            return exchange_long(server, question).await;
        }
        return Ok(reply.to_vec());
    }
}

/// The same over TCP, where each message follows its length.
async fn exchange_long(server: SocketAddr, question: &[u8]) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(server).await?;
    let length = u16::try_from(question.len()).map_err(invalid)?;
    stream.write_all(&[&length.to_be_bytes(), question].concat()).await?;
    let mut reply = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut reply).await?;
    if answers(&reply, question) { Ok(reply) } else { Err(invalid("an answer to something else")) }
}

/// Whether a message is the reply to this question: the same number, and the question once more
/// (servers may change the case of its letters).
fn answers(reply: &[u8], question: &[u8]) -> bool {
    /// Bytes before the first question.
    const HEADER: usize = 12;
    let is_reply = header_buffer::has_flags(reply, PacketFlag::RESPONSE).unwrap_or(false);
    let asked = reply.get(HEADER..question.len());
    is_reply
        && reply[..2] == question[..2]
        && asked.is_some_and(|asked| asked.eq_ignore_ascii_case(&question[HEADER..]))
}

fn read<T>(reply: &[u8], pick: impl Fn(&RData<'_>) -> Option<T>) -> io::Result<Vec<T>> {
    let reply = Packet::parse(reply).map_err(invalid)?;
    match reply.rcode() {
        RCODE::NoError => {
            Ok(reply.answers.iter().filter_map(|record| pick(&record.rdata)).collect())
        }
        RCODE::NameError => Ok(Vec::new()),
        code => Err(io::Error::other(format!("the server answers {code:?}"))),
    }
}

fn invalid(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_system_settings_name_up_to_three_servers() {
        let settings = "# nameserver 9.9.9.9\nsearch example.test\nnameserver 10.0.0.1\n\
            nameserver fe80::1%eth0\n  nameserver\t::1 # local\noptions ndots:5\n\
            nameserver 10.0.0.2\nnameserver 10.0.0.3\n";
        let found: Vec<String> = name_servers(settings).iter().map(ToString::to_string).collect();
        assert_eq!(found, ["10.0.0.1:53", "[::1]:53", "10.0.0.2:53"]);
        assert_eq!(name_servers(""), []);
    }

    #[test]
    fn a_reply_counts_only_for_its_own_question() {
        let asked = question("_x._tcp.example.test", TYPE::SRV).unwrap();
        let mut reply = asked.clone();
        assert!(!answers(&reply, &asked), "the question itself is no reply");
        reply[2] |= 0x80;
        assert!(answers(&reply, &asked));
        let mut loud = reply.clone();
        loud[12..].make_ascii_uppercase();
        assert!(answers(&loud, &asked), "{loud:?}");
        assert!(!answers(&reply[..reply.len() - 1], &asked));
        assert!(!answers(&[], &asked));
        let mut other = reply.clone();
        other[0] ^= 1;
        assert!(!answers(&other, &asked), "another number");
        other = reply;
        other[15] ^= 1;
        assert!(!answers(&other, &asked), "another name");
    }
}
