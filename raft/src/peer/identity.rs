//! Checks that a peer's certificate belongs to a cluster member.
//!
//! The CA also signs certificates for clients and other servers, so a valid signature alone must
//! not grant access to Raft. Source: Consul CVE-2021-37219.

use std::net::IpAddr;

use crate::transport::PeerCertificate;

/// Maximum number of resolved addresses checked per host name.
const ADDRESSES_MAX: usize = 16;

/// Returns whether the certificate is valid for the host of one of `urls`, or for an address it
/// resolves to. If `urls` is empty, the membership is not known yet and any verified certificate is
/// accepted.
pub(crate) async fn matches_any_url(certificate: &dyn PeerCertificate, urls: &[String]) -> bool {
    if urls.is_empty()
        || urls.iter().any(|url| url_host(url).is_some_and(|host| certificate.is_valid_for(host)))
    {
        return true;
    }
    let names = urls.iter().filter_map(|url| url_host(url));
    for name in names.filter(|host| host.parse::<IpAddr>().is_err()) {
        let Ok(addresses) = tokio::net::lookup_host((name, 0)).await else { continue };
        let mut addresses = addresses.take(ADDRESSES_MAX);
        if addresses.any(|address| certificate.is_valid_for(&address.ip().to_string())) {
            return true;
        }
    }
    false
}

/// Returns the host of a peer URL, without IPv6 brackets.
fn url_host(url: &str) -> Option<&str> {
    let (_, rest) = url.split_once("://")?;
    let authority = rest.split('/').next()?;
    let host = match authority.strip_prefix('[') {
        Some(v6) => v6.split_once(']')?.0,
        None => authority.rsplit_once(':').map_or(authority, |(host, _)| host),
    };
    (!host.is_empty()).then_some(host)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug)]
    struct Names(&'static [&'static str]);

    impl PeerCertificate for Names {
        fn is_valid_for(&self, host: &str) -> bool {
            self.0.contains(&host)
        }
    }

    #[tokio::test]
    async fn certificate_matches_peer_hosts_and_their_addresses() {
        type Case = (&'static str, &'static [&'static str], &'static [&'static str], bool);
        let cases: [Case; 7] = [
            ("DNS name", &["m1"], &["https://m1:2380"], true),
            ("IPv4 address", &["10.0.0.1"], &["https://10.0.0.1:2380/"], true),
            ("IPv6 address", &["::1"], &["https://[::1]:2380"], true),
            ("one of several URLs", &["b"], &["https://a:1", "https://b:1"], true),
            ("resolved address", &["127.0.0.1"], &["https://localhost:1"], true),
            ("another name", &["client"], &["https://127.0.0.1:1"], false),
            ("no names", &[], &["https://127.0.0.1:1"], false),
        ];
        for (name, sans, urls, want) in cases {
            let urls: Vec<String> = urls.iter().map(|&url| url.to_owned()).collect();
            assert_eq!(matches_any_url(&Names(sans), &urls).await, want, "{name}");
        }
        assert!(matches_any_url(&Names(&[]), &[]).await, "membership not known yet");
    }
}
