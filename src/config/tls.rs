//! TLS settings of a listener. The files are loaded by the TLS module.

use serde::{Deserialize, Serialize};

/// TLS files and verification rules, matching etcd's `client-transport-security` and
/// `peer-transport-security`. An empty string means unset.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct TlsFiles {
    /// Certificate chain, PEM.
    pub cert_file: String,
    /// Private key for `cert_file`, PEM.
    pub key_file: String,
    /// Certificate for outgoing connections. Defaults to `cert_file`.
    pub client_cert_file: String,
    /// Private key for `client_cert_file`.
    pub client_key_file: String,
    /// Require and verify client certificates.
    pub client_cert_auth: bool,
    /// CA bundle for verifying client certificates, PEM.
    pub trusted_ca_file: String,
    /// Certificate revocation list, PEM.
    pub crl_file: String,
    /// Generate a self-signed certificate.
    pub auto_tls: bool,
    /// Allowed common names of client certificates. Empty allows any.
    pub allowed_cn: Vec<String>,
    /// A client certificate must match one of these host names. Empty allows any.
    pub allowed_hostname: Vec<String>,
    /// Do not check a client certificate's SANs against the remote address.
    pub skip_client_san_verification: bool,
}

impl TlsFiles {
    /// Returns whether a certificate or key file is set.
    #[must_use]
    pub fn has_certificate(&self) -> bool {
        !self.cert_file.is_empty() || !self.key_file.is_empty()
    }
}

/// A TLS version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum TlsVersion {
    /// TLS 1.2.
    #[serde(rename = "TLS1.2")]
    Tls12,
    /// TLS 1.3.
    #[serde(rename = "TLS1.3")]
    Tls13,
}
