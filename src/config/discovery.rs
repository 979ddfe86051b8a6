//! etcd-compatible discovery of members and endpoints with DNS SRV records.
//!
//! `_etcd-server-ssl._tcp.DOMAIN` and `_etcd-server._tcp.DOMAIN` list the initial members with and
//! without TLS. `_etcd-client-ssl._tcp.DOMAIN` and `_etcd-client._tcp.DOMAIN` list the client
//! endpoints. Either variant is sufficient; if both exist, they are merged.
//!
//! `build_cluster` is pure, and `dns` performs the queries. SRV weights are intentionally ignored,
//! because all members are needed and clients try endpoints in order. Source: etcd
//! `client/pkg/srv`, RFC 2782.

mod dns;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    fmt,
    net::{IpAddr, SocketAddr},
};

use futures::future::join_all;

use self::dns::{DnsClient, SrvTarget};
use crate::config::{ClusterError, Config, InitialCluster, Urls};

/// Maximum number of records used per service, well above any realistic cluster size.
const RECORDS_MAX: usize = 64;

/// A discovery error.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The system's DNS settings cannot be read.
    #[error("failed to read the system DNS configuration ({0}); specify a DNS server explicitly")]
    SystemConfig(std::io::Error),
    /// Neither the TLS nor the plaintext service has records.
    #[error("dns lookup errors: {secure} and {cleartext}; check that the SRV records exist")]
    NoRecords {
        /// The error from the TLS service lookup.
        secure: String,
        /// The error from the plaintext service lookup.
        cleartext: String,
    },
    /// No record matches the local member.
    #[error(
        "cannot find local etcd member {name:?} in SRV records: none of {found} matches \
         --initial-advertise-peer-urls={advertised}"
    )]
    NotListed {
        /// Name of the local member.
        name: String,
        /// The URLs found in the records.
        found: String,
        /// The local member's advertised peer URLs.
        advertised: String,
    },
    /// The records do not form a valid initial cluster.
    #[error(transparent)]
    Cluster(#[from] ClusterError),
}

/// An SRV record.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Record {
    priority: u16,
    /// Target host, without the trailing dot.
    host: String,
    port: u16,
    secure: bool,
}

impl Record {
    fn scheme(&self) -> &'static str {
        if self.secure { "https" } else { "http" }
    }
}

impl fmt::Display for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}:{}", self.scheme(), self.host, self.port)
    }
}

/// Discovers the initial cluster from the SRV records of `discovery_srv`. The record that matches
/// an advertised peer URL gets the local member's name, and the others get numeric names.
///
/// # Errors
/// Fails if the lookups fail or no record matches the local member.
pub async fn initial_cluster(config: &Config) -> Result<InitialCluster, Error> {
    let dns = DnsClient::new(config.dns_resolver).map_err(Error::SystemConfig)?;
    let (domain, suffix) = (&config.discovery_srv, &config.discovery_srv_name);
    let records = lookup_records(&dns, "etcd-server", domain, suffix).await?;
    let advertised = &config.initial_advertise_peer_urls;
    let hosts = records.iter().map(|record| record.host.as_str());
    let hosts = hosts.chain(advertised.iter().map(crate::config::Url::host));
    let addresses = resolve_hosts(&dns, hosts).await;
    build_cluster(&config.name, advertised, &records, &addresses)
}

/// Returns the client URLs in a domain's SRV records, TLS endpoints first.
///
/// # Errors
/// Fails if neither service has records or DNS is not configured.
pub async fn client_endpoints(
    domain: &str,
    service_name: &str,
    resolver: Option<SocketAddr>,
) -> Result<Vec<String>, Error> {
    let dns = DnsClient::new(resolver).map_err(Error::SystemConfig)?;
    let records = lookup_records(&dns, "etcd-client", domain, service_name).await?;
    Ok(records.iter().map(ToString::to_string).collect())
}

/// Builds an initial cluster from SRV records. Unresolved hosts are included, because they may
/// resolve later and member IDs are derived from the URL strings.
fn build_cluster(
    name: &str,
    advertised: &Urls,
    records: &[Record],
    addresses: &BTreeMap<String, IpAddr>,
) -> Result<InitialCluster, Error> {
    let resolve = |host: &str, port: u16| addresses.get(host).map(|ip| SocketAddr::new(*ip, port));
    let is_local = |record: &Record| {
        advertised.iter().any(|url| {
            url.scheme().is_secure() == record.secure
                && url.port() == record.port
                && (url.host() == record.host
                    || resolve(url.host(), url.port())
                        .is_some_and(|local| resolve(&record.host, record.port) == Some(local)))
        })
    };
    let mut peer_names = 0..;
    let mut local_found = false;
    let parts: Vec<String> = records
        .iter()
        .map(|record| {
            if is_local(record) {
                local_found = true;
                format!("{name}={record}")
            } else {
                format!("{}={record}", peer_names.next().unwrap_or(0))
            }
        })
        .collect();
    if !local_found {
        let found: Vec<String> = records.iter().map(ToString::to_string).collect();
        return Err(Error::NotListed {
            name: name.to_owned(),
            found: found.join(","),
            advertised: advertised.to_string(),
        });
    }
    Ok(parts.join(",").parse()?)
}

/// Looks up the TLS and plaintext records of a service, each sorted by priority.
async fn lookup_records(
    dns: &DnsClient,
    service: &str,
    domain: &str,
    suffix: &str,
) -> Result<Vec<Record>, Error> {
    let suffix = if suffix.is_empty() { String::new() } else { format!("-{suffix}") };
    let secure = format!("_{service}-ssl{suffix}._tcp.{domain}");
    let cleartext = format!("_{service}{suffix}._tcp.{domain}");
    match tokio::join!(lookup_service(dns, &secure, true), lookup_service(dns, &cleartext, false)) {
        (Err(secure), Err(cleartext)) => Err(Error::NoRecords { secure, cleartext }),
        (secure, cleartext) => {
            let mut records = secure.unwrap_or_default();
            records.extend(cleartext.unwrap_or_default());
            Ok(records)
        }
    }
}

async fn lookup_service(dns: &DnsClient, name: &str, secure: bool) -> Result<Vec<Record>, String> {
    let targets = dns.lookup_srv(name).await.map_err(|error| format!("lookup {name}: {error}"))?;
    let record = |SrvTarget { priority, host, port }| Record { priority, host, port, secure };
    let mut records: Vec<Record> = targets.into_iter().take(RECORDS_MAX).map(record).collect();
    records.sort();
    if records.is_empty() {
        return Err(format!("lookup {name}: no records"));
    }
    Ok(records)
}

/// Resolves each host to one address, preferring IPv4 like etcd. Unresolvable hosts are omitted.
async fn resolve_hosts(
    dns: &DnsClient,
    hosts: impl Iterator<Item = &str>,
) -> BTreeMap<String, IpAddr> {
    let mut hosts: Vec<&str> = hosts.collect();
    hosts.sort_unstable();
    hosts.dedup();
    let lookups = hosts.into_iter().map(|host| async move {
        if let Ok(address) = host.parse() {
            return Some((host.to_owned(), address));
        }
        let result = dns.lookup_ips(host).await;
        let result =
            result.inspect_err(|error| tracing::warn!(host, %error, "failed to resolve host"));
        Some((host.to_owned(), result.ok()?.into_iter().min()?))
    });
    join_all(lookups).await.into_iter().flatten().collect()
}
