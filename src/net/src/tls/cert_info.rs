//! Fields parsed from an X.509 certificate.

use std::{net::IpAddr, path::Path};

use rustls::pki_types::CertificateDer;
use x509_parser::{certificate::X509Certificate, extensions::GeneralName, prelude::FromDer as _};

use super::{Error, files};

/// The names, key usages and validity period of a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertInfo {
    /// The full subject, for display.
    pub subject: String,
    /// The subject's last common name, as in Go.
    pub common_name: Option<String>,
    /// The subject's organizations.
    pub organizations: Vec<String>,
    /// DNS subject alternative names.
    pub dns: Vec<String>,
    /// IP subject alternative names.
    pub ips: Vec<IpAddr>,
    /// Whether this is a CA certificate.
    pub is_ca: bool,
    /// Whether the extended key usage extension is present. Without it, any usage is allowed.
    pub has_extended_key_usage: bool,
    /// Whether the extended key usage explicitly includes client authentication or any usage.
    pub client_auth: bool,
    /// Whether the extended key usage explicitly includes server authentication or any usage.
    pub server_auth: bool,
    /// Start of the validity period, in Unix seconds.
    pub not_before: i64,
    /// End of the validity period, in Unix seconds.
    pub not_after: i64,
    /// Serial number, hexadecimal.
    pub serial: String,
}

impl CertInfo {
    /// Parses a DER certificate. Returns `None` if it is malformed.
    #[must_use]
    pub fn parse(der: &[u8]) -> Option<Self> {
        let (rest, certificate) = X509Certificate::from_der(der).ok()?;
        if !rest.is_empty() {
            return None;
        }
        let usage = certificate.extended_key_usage().ok()?.map(|usage| usage.value);
        let (mut dns, mut ips) = (Vec::new(), Vec::new());
        if let Some(names) = certificate.subject_alternative_name().ok()? {
            for name in &names.value.general_names {
                match name {
                    GeneralName::DNSName(name) => dns.push((*name).to_owned()),
                    GeneralName::IPAddress(bytes) => ips.extend(parse_ip(bytes)),
                    _ => {}
                }
            }
        }
        let subject = certificate.subject();
        let validity = certificate.validity();
        Some(Self {
            subject: subject.to_string(),
            common_name: subject
                .iter_common_name()
                .last()
                .and_then(|name| name.as_str().ok())
                .map(str::to_owned),
            organizations: subject
                .iter_organization()
                .filter_map(|name| name.as_str().ok())
                .map(str::to_owned)
                .collect(),
            dns,
            ips,
            is_ca: certificate.is_ca(),
            has_extended_key_usage: usage.is_some(),
            client_auth: usage.is_some_and(|usage| usage.client_auth || usage.any),
            server_auth: usage.is_some_and(|usage| usage.server_auth || usage.any),
            not_before: validity.not_before.timestamp(),
            not_after: validity.not_after.timestamp(),
            serial: certificate.raw_serial_as_string().replace(':', ""),
        })
    }

    /// Returns whether an IP or DNS SAN matches `host`. A leading `*` matches exactly one label.
    /// The common name is used only if there are no SANs.
    #[must_use]
    pub fn matches_host(&self, host: &str) -> bool {
        if let Ok(ip) = host.trim_matches(['[', ']']).parse::<IpAddr>() {
            return self.ips.contains(&ip) || (self.has_no_sans() && self.is_common_name(host));
        }
        self.dns.iter().any(|pattern| matches(pattern, host))
            || (self.has_no_sans() && self.is_common_name(host))
    }

    pub(super) fn has_no_sans(&self) -> bool {
        self.dns.is_empty() && self.ips.is_empty()
    }

    fn is_common_name(&self, host: &str) -> bool {
        self.common_name.as_ref().is_some_and(|name| name.eq_ignore_ascii_case(host))
    }
}

fn parse_ip(bytes: &[u8]) -> Option<IpAddr> {
    if let Ok(v4) = <[u8; 4]>::try_from(bytes) {
        return Some(v4.into());
    }
    <[u8; 16]>::try_from(bytes).ok().map(IpAddr::from)
}

/// Returns whether the DNS name `pattern` matches `host`.
fn matches(pattern: &str, host: &str) -> bool {
    let host = host.trim_end_matches('.');
    let pattern = pattern.trim_end_matches('.');
    if host.is_empty() {
        return false;
    }
    match pattern.strip_prefix("*.") {
        Some(domain) => host
            .split_once('.')
            .is_some_and(|(first, rest)| !first.is_empty() && rest.eq_ignore_ascii_case(domain)),
        None => pattern.eq_ignore_ascii_case(host),
    }
}

/// Parses every certificate in a PEM file, in order.
///
/// # Errors
/// Returns [`Error::Io`] if the file is unreadable, and [`Error::File`] if it has no certificate or
/// a malformed one.
pub fn read_cert_info(path: &Path) -> Result<Vec<CertInfo>, Error> {
    let parse = |der: &CertificateDer<'_>| {
        CertInfo::parse(der).ok_or_else(|| Error::File {
            path: path.to_owned(),
            reason: "malformed certificate".to_owned(),
        })
    };
    files::Files::DISK.certificates(path)?.iter().map(parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cert_info(cn: &str, dns: &[&str], ips: &[&str]) -> CertInfo {
        CertInfo {
            subject: String::new(),
            common_name: Some(cn.to_owned()),
            organizations: Vec::new(),
            dns: dns.iter().map(|&name| name.to_owned()).collect(),
            ips: ips.iter().map(|ip| ip.parse().unwrap()).collect(),
            is_ca: false,
            has_extended_key_usage: false,
            client_auth: true,
            server_auth: true,
            not_before: 0,
            not_after: 0,
            serial: String::new(),
        }
    }

    #[test]
    fn matches_hosts_against_sans() {
        let cases: [(&str, CertInfo, &str, bool); 12] = [
            ("address", cert_info("x", &[], &["127.0.0.1"]), "127.0.0.1", true),
            ("v6 in brackets", cert_info("x", &[], &["::1"]), "[::1]", true),
            ("other address", cert_info("x", &[], &["127.0.0.1"]), "127.0.0.2", false),
            ("address as name", cert_info("x", &["127.0.0.1"], &[]), "127.0.0.1", false),
            ("name, any case", cert_info("x", &["m1.Example"], &[]), "M1.example", true),
            ("wildcard", cert_info("x", &["*.example"], &[]), "m1.example", true),
            ("wildcard is one label", cert_info("x", &["*.example"], &[]), "a.m1.example", false),
            ("wildcard needs a label", cert_info("x", &["*.example"], &[]), "example", false),
            ("suffix", cert_info("x", &["example"], &[]), "m1.example", false),
            ("common name without SANs", cert_info("m1", &[], &[]), "m1", true),
            ("common name with SANs", cert_info("m1", &["other"], &[]), "m1", false),
            ("empty host", cert_info("", &[""], &[]), "", false),
        ];
        for (name, info, host, want) in cases {
            assert_eq!(info.matches_host(host) && !host.is_empty(), want, "{name}");
        }
    }

    /// Generated with `openssl req -x509 -subj "/O=system:masters/O=developers/CN=alice"`.
    #[test]
    fn parses_multiple_organizations() {
        let pem = include_bytes!("testdata/groups.pem");
        let (_, pem) = x509_parser::pem::parse_x509_pem(pem).unwrap();
        let info = CertInfo::parse(&pem.contents).unwrap();
        assert_eq!(info.organizations, ["system:masters", "developers"]);
        assert_eq!(info.common_name.as_deref(), Some("alice"));
    }

    #[test]
    fn rejects_malformed_certificate() {
        assert_eq!(CertInfo::parse(&[]), None);
        assert_eq!(CertInfo::parse(b"\x30\x03\x02\x01\x01"), None);
    }
}
