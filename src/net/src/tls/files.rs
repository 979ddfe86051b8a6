//! Reading PEM files, from disk or from the memory of an embedding application.

use std::{
    fmt, fs,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use rustls::{
    RootCertStore,
    crypto::CryptoProvider,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
    sign::CertifiedKey,
};

use x509_parser::{certificate::X509Certificate, prelude::FromDer as _, x509::X509Version};

use super::Error;

/// Maximum file size, far above that of any real file.
const FILE_BYTES_MAX: u64 = 16 << 20;

/// The line of a CA bundle after which the CAs are not trusted between peers.
pub const CLIENTS_ONLY: &str = "# For clients only\n";

fn invalid_file(path: &Path, reason: impl Into<String>) -> Error {
    Error::File { path: path.to_owned(), reason: reason.into() }
}

/// The source of PEM files: some held in memory, and the file system for all other paths. Debug
/// output leaves out the content.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Files {
    held: Vec<(PathBuf, Bytes)>,
    /// Whether a file ends at [`CLIENTS_ONLY`].
    pub is_for_peers: bool,
}

impl fmt::Debug for Files {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.held.iter().map(|(name, _)| name)).finish()
    }
}

impl Files {
    /// Holds nothing in memory.
    pub(super) const DISK: Self = Self { held: Vec::new(), is_for_peers: false };

    /// Holds `content`, and returns the path that settings and error messages use for it.
    pub fn hold(&mut self, description: &str, content: &[u8]) -> PathBuf {
        let path = PathBuf::from(format!("<{description} in memory>"));
        self.held.retain(|(name, _)| *name != path);
        self.held.push((path.clone(), Bytes::copy_from_slice(content)));
        path
    }

    /// Reads a file, enforcing the size limit.
    pub(super) fn read(&self, path: &Path) -> Result<Vec<u8>, Error> {
        if let Some((_, content)) = self.held.iter().find(|(name, _)| name == path) {
            return Ok(content.to_vec());
        }
        let io = |source| Error::Io { action: "read", path: path.to_owned(), source };
        if fs::metadata(path).map_err(io)?.len() > FILE_BYTES_MAX {
            return Err(invalid_file(path, format!("larger than {FILE_BYTES_MAX} bytes")));
        }
        fs::read(path).map_err(io)
    }

    /// Reads a PEM file.
    pub(super) fn pem(&self, path: &Path) -> Result<String, Error> {
        let mut pem = tripod_common::text::pem(&self.read(path)?);
        pem.truncate(pem.find(CLIENTS_ONLY).filter(|_| self.is_for_peers).unwrap_or(pem.len()));
        Ok(pem)
    }

    /// Reads all certificates from a PEM file, which must contain at least one.
    pub(super) fn certificates(&self, path: &Path) -> Result<Vec<CertificateDer<'static>>, Error> {
        let list = CertificateDer::pem_slice_iter(self.pem(path)?.as_bytes())
            .collect::<Result<Vec<_>, _>>()
            .map_err(|error| invalid_file(path, format!("invalid PEM certificate: {error}")))?;
        if list.is_empty() {
            return Err(invalid_file(path, "no certificate found in PEM file"));
        }
        Ok(list)
    }

    /// Loads a certificate chain and its private key. The key file may also hold other keys, as it does
    /// during [`CertKeyPair::replace`](super::CertKeyPair::replace).
    pub(super) fn certified_key(
        &self,
        cert_file: &Path,
        key_file: &Path,
        provider: &CryptoProvider,
    ) -> Result<CertifiedKey, Error> {
        let chain = self.certificates(cert_file)?;
        let keys = self.pem(key_file)?;
        let mut reason = "no unencrypted private key found in PEM file".to_owned();
        // Drop the underlying errors, which could leak key material.
        for key in PrivateKeyDer::pem_slice_iter(keys.as_bytes()).map_while(Result::ok) {
            let Ok(key) = provider.key_provider.load_private_key(key) else {
                reason = format!(
                    "the key of the certificate in {} is not supported; use ECDSA P-256, P-384 or \
                     P-521, Ed25519, or RSA with 2048, 3072 or 4096 bits and exponent 65537",
                    cert_file.display()
                );
                continue;
            };
            let certified = CertifiedKey::new(chain.clone(), key);
            // Other errors mean that rustls cannot parse the certificate, which clients may still accept.
            match certified.keys_match() {
                Err(rustls::Error::InconsistentKeys(rustls::InconsistentKeys::KeyMismatch)) => {
                    reason = format!(
                        "not the private key of the certificate in {}",
                        cert_file.display()
                    );
                }
                _ => return Ok(certified),
            }
        }
        Err(invalid_file(key_file, reason))
    }

    /// Loads the CAs from a PEM file. The store is empty if the file has only leaf certificates.
    pub(super) fn root_store(&self, path: &Path) -> Result<RootCertStore, Error> {
        let mut store = RootCertStore::empty();
        for certificate in self.certificates(path)?.into_iter().filter(is_ca) {
            store
                .add(certificate)
                .map_err(|error| invalid_file(path, format!("invalid CA certificate: {error}")))?;
        }
        Ok(store)
    }
}

/// Returns whether a certificate may sign others: it is marked as a CA, or is X.509 v1, which has
/// no extensions. rustls does not check this for trust anchors.
pub(super) fn is_ca(certificate: &CertificateDer<'_>) -> bool {
    let Ok((_, parsed)) = X509Certificate::from_der(certificate) else { return true };
    let may_sign =
        parsed.key_usage().ok().flatten().is_none_or(|usage| usage.value.key_cert_sign());
    parsed.version() == X509Version::V1 || parsed.is_ca() && may_sign
}

/// Loads the system's root CAs, or those in `SSL_CERT_FILE` and `SSL_CERT_DIR`.
pub(super) fn system_root_store() -> Result<RootCertStore, Error> {
    let mut store = RootCertStore::empty();
    // Skip unparsable certificates, which are common in system bundles.
    store.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    if store.is_empty() {
        return Err(Error::Settings("no system CA bundle found; specify a CA file".to_owned()));
    }
    Ok(store)
}
