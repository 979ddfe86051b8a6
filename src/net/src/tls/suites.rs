//! TLS versions, and the mapping of Go's cipher suite names to rustls.

use std::sync::Arc;

use rustls::{CipherSuite, SupportedProtocolVersion, crypto::CryptoProvider, version};

use super::Error;

/// The enabled TLS versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Versions {
    /// TLS 1.2.
    pub tls12: bool,
    /// TLS 1.3.
    pub tls13: bool,
}

impl Default for Versions {
    fn default() -> Self {
        Self { tls12: true, tls13: true }
    }
}

impl Versions {
    pub(super) fn list(self) -> Vec<&'static SupportedProtocolVersion> {
        let mut list = Vec::new();
        if self.tls13 {
            list.push(&version::TLS13);
        }
        if self.tls12 {
            list.push(&version::TLS12);
        }
        list
    }
}

/// Supported suites by name. Go has two names for each ChaCha20 suite. As in Go, TLS 1.3 suites are
/// always enabled, but their names are accepted.
const SUITES: [(&str, CipherSuite); 11] = [
    (
        "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256",
        CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,
    ),
    (
        "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384",
        CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384,
    ),
    (
        "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305",
        CipherSuite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256,
    ),
    (
        "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256",
        CipherSuite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256,
    ),
    ("TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256", CipherSuite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256),
    ("TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384", CipherSuite::TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384),
    (
        "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305",
        CipherSuite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256,
    ),
    (
        "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256",
        CipherSuite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256,
    ),
    ("TLS_AES_128_GCM_SHA256", CipherSuite::TLS13_AES_128_GCM_SHA256),
    ("TLS_AES_256_GCM_SHA384", CipherSuite::TLS13_AES_256_GCM_SHA384),
    ("TLS_CHACHA20_POLY1305_SHA256", CipherSuite::TLS13_CHACHA20_POLY1305_SHA256),
];

fn suite(name: &str) -> Result<CipherSuite, Error> {
    if let Some((_, suite)) = SUITES.iter().find(|(known, _)| *known == name) {
        return Ok(*suite);
    }
    Err(Error::Settings(if is_weak(name) {
        format!(
            "cipher suite {name} is weak and not supported; remove it, or use an ECDHE \
             suite with AES_128_GCM, AES_256_GCM or CHACHA20_POLY1305"
        )
    } else {
        format!("unexpected TLS cipher suite {name:?}")
    }))
}

fn is_weak(name: &str) -> bool {
    let weak = ["_CBC_", "_RC4_", "_3DES_", "TLS_RSA_"];
    name.starts_with("TLS_") && weak.iter().any(|part| name.contains(part))
}

/// Parses `--cipher-suites`. Weak suites are skipped if others are listed, so that existing etcd
/// configurations work.
fn parse_suites(names: &[String]) -> Result<Vec<CipherSuite>, Error> {
    let (weak, safe): (Vec<_>, Vec<_>) = names.iter().partition(|name| is_weak(name));
    let requested = if safe.is_empty() { weak } else { safe };
    requested.into_iter().map(|name| suite(name)).collect()
}

/// Checks the names of `--cipher-suites`.
///
/// # Errors
/// Returns [`Error::Settings`] if a name is unknown or only weak suites are listed.
pub fn check_cipher_suites(names: &[String]) -> Result<(), Error> {
    parse_suites(names).map(drop)
}

/// Returns a crypto provider limited to the TLS 1.2 suites in `names`, or with all secure suites if
/// it is empty.
pub(super) fn provider(names: &[String]) -> Result<Arc<CryptoProvider>, Error> {
    let mut provider = super::ecdsa::provider();
    if !names.is_empty() {
        let selected = parse_suites(names)?;
        // Use the configured order instead of the provider's default.
        let rank = |suite: &rustls::SupportedCipherSuite| {
            selected.iter().position(|selected| *selected == suite.suite())
        };
        provider.cipher_suites.retain(|suite| suite.tls13().is_some() || rank(suite).is_some());
        provider
            .cipher_suites
            .sort_by_key(|suite| if suite.tls13().is_some() { None } else { rank(suite) });
    }
    Ok(Arc::new(provider))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_go_names_and_rejects_weak_suites() {
        let check = |name: &str| check_cipher_suites(&[name.to_owned()]).map_err(|e| e.to_string());
        for (name, _) in SUITES {
            assert_eq!(check(name), Ok(()));
        }
        for weak in [
            "TLS_RSA_WITH_AES_128_GCM_SHA256",
            "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA",
            "TLS_RSA_WITH_3DES_EDE_CBC_SHA",
            "TLS_ECDHE_RSA_WITH_RC4_128_SHA",
        ] {
            assert!(check(weak).unwrap_err().contains("is weak"), "{weak}");
        }
        assert_eq!(check("foo").unwrap_err(), "unexpected TLS cipher suite \"foo\"");
    }

    /// GHSA-5x4g: weak suites could be set.
    #[test]
    fn orders_tls12_suites_and_keeps_tls13() {
        let names = [
            "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305",
            "TLS_RSA_WITH_AES_128_CBC_SHA",
            "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256",
        ];
        let provider = provider(&names.map(str::to_owned)).unwrap();
        let suites = &provider.cipher_suites;
        assert_eq!(suites.iter().filter(|suite| suite.tls13().is_some()).count(), 3);
        let tls12: Vec<_> = suites
            .iter()
            .filter(|suite| suite.tls13().is_none())
            .map(rustls::SupportedCipherSuite::suite)
            .collect();
        assert_eq!(
            tls12,
            [
                CipherSuite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256,
                CipherSuite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256
            ]
        );
    }
}
