//! TLS: builds rustls configurations from certificate files and extracts verified identities.
//!
//! | module | contents |
//! |---|---|
//! | `files` | PEM files and system root CAs |
//! | `suites` | TLS versions and cipher suites |
//! | `cert_info` | certificate names, key usages and validity |
//! | `crl` | revoked serial numbers |
//! | `verify` | client and server certificate verification |
//! | `ecdsa`, `legacy` | the algorithms and certificates that etcd accepts, but rustls does not |
//! | `reload` | hot reloading of changed files |
//! | `half_open`, `rejections` | limits on incomplete handshakes and on logging failed ones |
//! | `server`, `client` | the acceptor and the connector |
//! | `in_memory` | client handshakes with certificates that come from API objects |
//! | `alert` | Go-compatible messages for received alerts |
//! | `generate`, `self_signed` | certificate generation, and renewal for `auto-tls` |
//! | `inventory` | the certificates in use and their expiry |
//! | `distrust` | closing connections whose certificate is no longer trusted |
//!
//! Invariants:
//! - every new connection, including a resumed session, is verified against the current files
//!   (checked at most once a second). If a reload fails, the last valid configuration stays in use;
//! - an established connection ends once its CA is removed or its certificate is revoked;
//! - as in etcd, a certificate listed in any configured CRL is rejected on every port, regardless
//!   of the CRL's issuer. An expired CRL still applies and logs a warning;
//! - an identity comes only from a verified leaf certificate that allows client authentication;
//! - handshakes have a timeout and a concurrency limit, at which the oldest is evicted.
//!
//! Not supported: TLS 1.1 and older, renegotiation, cipher suites without forward secrecy, OCSP.

mod alert;
mod cert_info;
mod client;
mod crl;
mod distrust;
mod ecdsa;
mod files;
mod generate;
mod half_open;
#[cfg(feature = "kubernetes")]
pub mod in_memory;
mod inventory;
mod legacy;
mod rejections;
mod reload;
mod self_signed;
mod server;
mod suites;
#[cfg(test)]
mod tests;
mod verify;

use std::path::PathBuf;

pub use alert::ClientStream;
pub use cert_info::{CertInfo, read_cert_info};
pub use client::{Connector, Trust};
pub use crl::revoked_serials;
pub use distrust::TrustedStream;
pub use files::{CLIENTS_ONLY, Files};
pub use generate::{BACKDATE_S, CertKeyPair, CertificateAuthority, Subject};
pub use half_open::HANDSHAKES_MAX;
pub use inventory::{CertificateReport, CertificateSource, CertificateStatus, Inventory};
pub use reload::RELOAD_INTERVAL;
pub use self_signed::{renew_self_signed, self_signed};
pub use server::{Acceptor, HANDSHAKE_TIMEOUT, Handshake, HandshakeError};
pub use suites::{Versions, check_cipher_suites};

/// The kind of listener, used in log messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Endpoint {
    /// Accepts client connections.
    #[default]
    Client,
    /// Accepts connections from other members.
    Peer,
}

/// The TLS settings of one port. Empty paths and lists mean unset.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// The kind of listener.
    pub endpoint: Endpoint,
    /// Resolves the paths below.
    pub files: Files,
    /// PEM certificate chain to present.
    pub cert_file: PathBuf,
    /// PEM private key for `cert_file`.
    pub key_file: PathBuf,
    /// Certificate chain for outgoing connections. Defaults to `cert_file`.
    pub client_cert_file: PathBuf,
    /// Private key for `client_cert_file`.
    pub client_key_file: PathBuf,
    /// PEM file of trusted CAs. As in etcd, setting it on a listener requires client certificates.
    pub trusted_ca_file: PathBuf,
    /// PEM file of further CAs that a listener accepts, whose certificates are those of proxies.
    pub proxy_ca_file: PathBuf,
    /// Accept clients without a certificate. A presented certificate must still be valid.
    pub client_cert_optional: bool,
    /// Certificate revocation list, in PEM or DER.
    pub crl_file: PathBuf,
    /// Allowed common names of client certificates. Empty allows all.
    pub allowed_cn: Vec<String>,
    /// Allowed host names of client certificates. Empty allows all.
    pub allowed_hostname: Vec<String>,
    /// Whether `auto-tls` is in use, which encrypts without verifying certificates.
    pub self_signed: bool,
    /// If the member renews `cert_file` itself, the lifetime of a new certificate in seconds.
    pub renewal_lifetime_s: Option<i64>,
    /// TLS 1.2 cipher suites by Go/IANA name. Empty enables all secure suites.
    pub cipher_suites: Vec<String>,
    /// Enabled TLS versions.
    pub versions: Versions,
    /// ALPN protocols in order of preference.
    pub protocols: &'static [&'static [u8]],
}

/// A TLS configuration error. Messages never contain secrets.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A file cannot be read or written.
    #[error("cannot {action} {}", path.display())]
    Io {
        /// The operation that failed.
        action: &'static str,
        /// The file.
        path: PathBuf,
        /// The underlying I/O error.
        #[source]
        source: std::io::Error,
    },
    /// A file's content is invalid.
    #[error("{}: {reason}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// A description of the problem.
        reason: String,
    },
    /// The settings are invalid or inconsistent.
    #[error("{0}")]
    Settings(String),
    /// Certificate generation failed.
    #[error("failed to generate certificate: {0}")]
    Generate(String),
}

impl From<tripod_common::fs::Error> for Error {
    fn from(error: tripod_common::fs::Error) -> Self {
        Self::Io { action: error.action, path: error.path, source: error.source }
    }
}

impl Error {
    /// Formats the error with its source, for logging.
    #[must_use]
    pub fn display_chain(&self) -> String {
        match std::error::Error::source(self) {
            Some(cause) => format!("{self}: {cause}"),
            None => self.to_string(),
        }
    }
}
