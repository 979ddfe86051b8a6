//! TLS settings of a listener. The files are loaded by the TLS module.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use tripod_net::tls::Files;

/// The certificate of a port and whom it trusts, for
/// [`Builder::client_tls`](crate::Builder::client_tls) and
/// [`Builder::peer_tls`](crate::Builder::peer_tls).
///
/// Everything is in PEM format, and is checked when the member starts. Files are reloaded when they
/// change. A key from memory is never written to disk or shown in debug output.
///
/// # Certificate requirements
/// - The subject alternative names (SANs) must cover the host of each URL that others dial: an IP
///   SAN for an address, and a DNS SAN for a name.
/// - If a certificate lists extended key usages, a port needs `serverAuth` and a client needs
///   `clientAuth`. With mutual TLS a peer certificate needs both, because a member also dials with
///   it.
/// - With mutual TLS, a connecting peer is checked against its SANs: they must cover the host of
///   one of that member's peer URLs, or an address that the host resolves to.
///
/// # Examples
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let issued = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()])?;
/// # let (certificate, key) = (issued.cert.pem(), issued.signing_key.serialize_pem());
/// # let ca = certificate.clone();
/// use tripod::{Tls, Tripod};
///
/// let tripod = Tripod::builder()
///     .in_memory()
///     .client_urls("https://127.0.0.1:0".parse()?)
///     .client_tls(Tls::from_pem(certificate, key).trust_pem(ca))
///     .start()
///     .await?;
/// # Ok(tripod.shutdown().await?) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub struct Tls(TlsFiles);

impl Tls {
    /// Presents the certificate chain in one file, with the private key in another.
    ///
    /// # Examples
    /// ```
    /// let tls = tripod::Tls::from_files("pki/a.crt", "pki/a.key").trust_file("pki/ca.crt");
    /// let builder = tripod::Tripod::builder().client_tls(tls.clone()).peer_tls(tls);
    /// ```
    pub fn from_files(certificate: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        Self(TlsFiles {
            cert_file: certificate.into(),
            key_file: key.into(),
            ..TlsFiles::default()
        })
    }

    /// Presents a certificate chain and its private key from memory. Replacing them takes a restart
    /// of the member.
    pub fn from_pem(certificate: impl AsRef<[u8]>, key: impl AsRef<[u8]>) -> Self {
        let mut in_memory = Files::default();
        let cert_file = in_memory.hold("certificate", certificate.as_ref());
        let key_file = in_memory.hold("private key", key.as_ref());
        Self(TlsFiles { cert_file, key_file, in_memory, ..TlsFiles::default() })
    }

    /// Generates a certificate in the data directory, like etcd's `auto-tls`. That encrypts the
    /// traffic, but authenticates nobody.
    pub fn self_signed() -> Self {
        Self(TlsFiles { auto_tls: true, ..TlsFiles::default() })
    }

    /// Requires the other side to present a certificate that a CA in this file has signed (mutual
    /// TLS). If authentication is enabled, a client's common name is its user name.
    ///
    /// Without it, a port accepts every client, and verifies peers against the system's CAs.
    pub fn trust_file(self, ca: impl Into<PathBuf>) -> Self {
        Self(TlsFiles { trusted_ca_file: ca.into(), client_cert_auth: true, ..self.0 })
    }

    /// Like [`Tls::trust_file`], with the CAs from memory.
    pub fn trust_pem(mut self, ca: impl AsRef<[u8]>) -> Self {
        let ca = self.0.in_memory.hold("CA", ca.as_ref());
        self.trust_file(ca)
    }

    /// Rejects the certificates that the revocation list in this file names. Requires a trusted CA.
    pub fn crl_file(self, crl: impl Into<PathBuf>) -> Self {
        Self(TlsFiles { crl_file: crl.into(), ..self.0 })
    }

    /// Like [`Tls::crl_file`], with the list from memory.
    pub fn crl_pem(mut self, crl: impl AsRef<[u8]>) -> Self {
        let crl = self.0.in_memory.hold("CRL", crl.as_ref());
        self.crl_file(crl)
    }

    /// Accepts only client certificates with this common name, or with one from another call.
    /// Requires a trusted CA.
    pub fn allow_common_name(mut self, name: impl Into<String>) -> Self {
        self.0.allowed_cn.push(name.into());
        self
    }
}

impl From<Tls> for TlsFiles {
    fn from(tls: Tls) -> Self {
        tls.0
    }
}

/// TLS files and verification rules, matching etcd's `client-transport-security` and
/// `peer-transport-security`. An empty path means unset. Applications use [`Tls`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct TlsFiles {
    /// Certificate chain, PEM.
    pub cert_file: PathBuf,
    /// Private key for `cert_file`, PEM.
    pub key_file: PathBuf,
    /// Certificate for outgoing connections. Defaults to `cert_file`.
    pub client_cert_file: PathBuf,
    /// Private key for `client_cert_file`.
    pub client_key_file: PathBuf,
    /// Require and verify client certificates.
    pub client_cert_auth: bool,
    /// CA bundle for verifying client certificates, PEM.
    pub trusted_ca_file: PathBuf,
    /// Certificate revocation list, PEM.
    pub crl_file: PathBuf,
    /// Generate a self-signed certificate.
    pub auto_tls: bool,
    /// Allowed common names of client certificates. Empty allows any.
    pub allowed_cn: Vec<String>,
    /// A client certificate must match one of these host names. Empty allows any.
    pub allowed_hostname: Vec<String>,
    /// Do not check a peer certificate's SANs against the hosts of that member's peer URLs.
    pub skip_client_san_verification: bool,
    /// The content of those paths above that [`Tls`] has taken from memory.
    #[serde(skip)]
    #[doc(hidden)]
    pub in_memory: Files,
}

impl TlsFiles {
    /// Returns whether a certificate or key file is set.
    #[must_use]
    pub fn has_certificate(&self) -> bool {
        !self.cert_file.as_os_str().is_empty() || !self.key_file.as_os_str().is_empty()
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
