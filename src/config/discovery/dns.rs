//! SRV and address lookups for DNS discovery.
//!
//! Name servers are tried in order, first over UDP and then over TCP. NXDOMAIN is a final answer;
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
            None => {
                let (config, _) = read_system_conf().map_err(io::Error::other)?;
                let servers = config.name_servers().iter().take(SERVERS_MAX);
                servers.map(|server| SocketAddr::new(server.ip, DNS_PORT)).collect()
            }
        };
        Ok(Self { servers, hosts_by_system })
    }

    /// Places of a service, in the order of the answer; none if there is no such name.
    pub(super) async fn service(&self, name: &str) -> io::Result<Vec<Place>> {
        let place = |data: &RData| match data {
            RData::SRV(srv) => {
                let host = srv.target.to_ascii().trim_end_matches('.').to_owned();
                Some(Place { priority: srv.priority, host, port: srv.port })
            }
            _ => None,
        };
        self.ask(name, RecordType::SRV, place).await
    }

    /// Addresses of a host.
    ///
    /// # Errors
    /// It has none, or nobody answers.
    pub(super) async fn addresses(&self, host: &str) -> io::Result<Vec<IpAddr>> {
        if !self.hosts_by_system {
            let mut found = self.ask(host, RecordType::A, RData::ip_addr).await?;
            if found.is_empty() {
                found = self.ask(host, RecordType::AAAA, RData::ip_addr).await?;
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
        kind: RecordType,
        pick: impl Fn(&RData) -> Option<T>,
    ) -> io::Result<Vec<T>> {
        let mut name = Name::from_ascii(name).map_err(io::Error::other)?;
        name.set_fqdn(true);
        let mut last_error = io::Error::other("no name server is configured");
        // hickory does not fail over after REFUSED, and does not fall back to TCP when UDP is
        // blocked or a response is truncated in the middle of a record.
        for transport in [NameServerConfig::udp_and_tcp, NameServerConfig::tcp] {
            for server in &self.servers {
                let resolver = resolver(transport(server.ip()), server.port())?;
                match resolver.lookup(name.clone(), kind).await {
                    Ok(lookup) => {
                        let records = lookup.answers().iter();
                        return Ok(records.filter_map(|record| pick(&record.data)).collect());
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
