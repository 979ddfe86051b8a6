//! SRV and address lookups for DNS discovery.
//!
//! Name servers are tried in order, over UDP, TCP and UDP again. NXDOMAIN is a final answer;
//! any other failure moves on to the next server. Search domains are not applied to SRV names.
//! Host names go to the system resolver unless a name server is configured explicitly.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use hickory_resolver::{
    TokioResolver,
    config::{NameServerConfig, ResolveHosts, ResolverConfig},
    net::runtime::TokioRuntimeProvider,
    proto::rr::{Name, RData, RecordType},
    system_conf::read_system_conf,
};
use tokio::net::lookup_host;

/// Number of system name servers that are used, as in resolv.conf(5).
const SERVERS_MAX: usize = 3;
const DNS_PORT: u16 = 53;
/// Timeout of one query to one server.
const TIMEOUT: Duration = Duration::from_secs(3);

/// The target of an SRV record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SrvTarget {
    pub priority: u16,
    /// Host name, without the trailing dot.
    pub host: String,
    pub port: u16,
}

/// A DNS client that fails over between name servers.
#[derive(Debug)]
pub(super) struct DnsClient {
    servers: Vec<SocketAddr>,
    /// Whether host names go directly to the system resolver.
    use_system_resolver: bool,
}

impl DnsClient {
    /// Creates a client for `server`, or for the system's name servers if it is `None`.
    ///
    /// # Errors
    /// Fails if the system DNS configuration is unreadable or lists no server.
    pub(super) fn new(server: Option<SocketAddr>) -> io::Result<Self> {
        let use_system_resolver = server.is_none();
        let servers = match server {
            Some(server) => vec![server],
            None => {
                let (config, _) = read_system_conf().map_err(io::Error::other)?;
                let servers = config.name_servers().iter().take(SERVERS_MAX);
                servers.map(|server| SocketAddr::new(server.ip, DNS_PORT)).collect()
            }
        };
        Ok(Self { servers, use_system_resolver })
    }

    /// Returns the SRV targets in response order, or an empty list if the name does not exist.
    pub(super) async fn lookup_srv(&self, name: &str) -> io::Result<Vec<SrvTarget>> {
        let to_target = |data: &RData| match data {
            RData::SRV(srv) => {
                let host = srv.target.to_ascii().trim_end_matches('.').to_owned();
                Some(SrvTarget { priority: srv.priority, host, port: srv.port })
            }
            _ => None,
        };
        self.query(name, RecordType::SRV, to_target).await
    }

    /// Resolves a host name.
    ///
    /// # Errors
    /// Fails if the host has no address or no server responds.
    pub(super) async fn lookup_ips(&self, host: &str) -> io::Result<Vec<IpAddr>> {
        if !self.use_system_resolver {
            let mut ips = self.query(host, RecordType::A, RData::ip_addr).await?;
            if ips.is_empty() {
                ips = self.query(host, RecordType::AAAA, RData::ip_addr).await?;
            }
            if !ips.is_empty() {
                return Ok(ips);
            }
            // Fall back to the system resolver for local names such as `localhost`.
        }
        Ok(lookup_host((host, 0)).await?.map(|address| address.ip()).collect())
    }

    /// Returns the records from the first server that answers, converted with `extract`.
    async fn query<T>(
        &self,
        name: &str,
        record_type: RecordType,
        extract: impl Fn(&RData) -> Option<T>,
    ) -> io::Result<Vec<T>> {
        let mut name = Name::from_ascii(name).map_err(io::Error::other)?;
        name.set_fqdn(true);
        let mut last_error = io::Error::other("no name server is configured");
        // hickory does not fail over after REFUSED, and does not fall back to TCP when UDP is
        // blocked or a response is truncated in the middle of a record.
        // The last round retries UDP for networks that block TCP.
        let udp = NameServerConfig::udp_and_tcp;
        for transport in [udp, NameServerConfig::tcp, udp] {
            for server in &self.servers {
                let resolver = resolver(transport(server.ip()), server.port())?;
                match resolver.lookup(name.clone(), record_type).await {
                    Ok(lookup) => {
                        let records = lookup.answers().iter();
                        return Ok(records.filter_map(|record| extract(&record.data)).collect());
                    }
                    Err(error) if error.is_no_records_found() => return Ok(Vec::new()),
                    Err(error) => last_error = io::Error::other(format!("{server}: {error}")),
                }
            }
        }
        Err(last_error)
    }
}

/// Builds a resolver that queries one name server, without retries.
fn resolver(mut server: NameServerConfig, port: u16) -> io::Result<TokioResolver> {
    for connection in &mut server.connections {
        connection.port = port;
    }
    let config = ResolverConfig::from_name_servers(vec![server]);
    let mut builder = TokioResolver::builder_with_config(config, TokioRuntimeProvider::default());
    let options = builder.options_mut();
    options.timeout = TIMEOUT;
    options.attempts = 0;
    options.use_hosts_file = ResolveHosts::Never;
    builder.build().map_err(io::Error::other)
}
