//! Reading PEM files.

use std::{
    fs,
    path::{Path, PathBuf},
};

use rustls::{
    RootCertStore,
    crypto::CryptoProvider,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
    sign::CertifiedKey,
};

use x509_parser::{certificate::X509Certificate, prelude::FromDer as _, x509::X509Version};

use super::Error;

/// Largest file read, in bytes; real ones are far smaller.
const FILE_BYTES_MAX: u64 = 16 << 20;
/// Where systems keep the authorities they trust, the first that exists counts.
const SYSTEM_CA_BUNDLES: [&str; 5] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

fn invalid_file(path: &Path, reason: impl Into<String>) -> Error {
    Error::File { path: path.to_owned(), reason: reason.into() }
}

/// The bytes of a file of bounded size.
pub(super) fn read(path: &Path) -> Result<Vec<u8>, Error> {
    let io = |source| Error::Io { action: "read", path: path.to_owned(), source };
    if fs::metadata(path).map_err(io)?.len() > FILE_BYTES_MAX {
        return Err(invalid_file(path, format!("larger than {FILE_BYTES_MAX} bytes")));
    }
    fs::read(path).map_err(io)
}

/// All certificates of a PEM file, at least one.
pub(super) fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, Error> {
    let bytes = read(path)?;
    let list = CertificateDer::pem_slice_iter(&bytes)
        .collect::<Result<Vec<_>, _>>()
        .map_err(|error| invalid_file(path, format!("no certificates in PEM: {error}")))?;
    if list.is_empty() {
        return Err(invalid_file(path, "holds no certificate in PEM"));
    }
    Ok(list)
}

/// A certificate chain with the private key that belongs to it.
pub(super) fn certified_key(
    cert_file: &Path,
    key_file: &Path,
    provider: &CryptoProvider,
) -> Result<CertifiedKey, Error> {
    let chain = certificates(cert_file)?;
    let bytes = read(key_file)?;
    // Neither the parser's nor the signer's words are passed on: they stand near the key.
    let key = PrivateKeyDer::from_pem_slice(&bytes)
        .map_err(|_| invalid_file(key_file, "holds no unencrypted private key in PEM"))?;
    let key = provider.key_provider.load_private_key(key).map_err(|_| {
        invalid_file(
            key_file,
            "a private key of a kind not known here: use ECDSA P-256 or P-384, Ed25519 or RSA",
        )
    })?;
    let certified = CertifiedKey::new(chain, key);
    // Any other answer is about a certificate that the library does not read; clients may.
    match certified.keys_match() {
        Err(rustls::Error::InconsistentKeys(rustls::InconsistentKeys::KeyMismatch)) => {
            Err(invalid_file(
                key_file,
                format!("not the private key of the certificate in {}", cert_file.display()),
            ))
        }
        _ => Ok(certified),
    }
}

/// Whether a certificate may sign others: it says so, or is of version 1, which says nothing. The
/// library takes anything for an authority that it is given as one.
pub(super) fn is_ca(certificate: &CertificateDer<'_>) -> bool {
    let Ok((_, parsed)) = X509Certificate::from_der(certificate) else { return true };
    let may_sign =
        parsed.key_usage().ok().flatten().is_none_or(|usage| usage.value.key_cert_sign());
    parsed.version() == X509Version::V1 || parsed.is_ca() && may_sign
}

/// The authorities of a PEM file; none where it lists nothing but its owners' certificates.
pub(super) fn root_store(path: &Path) -> Result<RootCertStore, Error> {
    let mut store = RootCertStore::empty();
    for certificate in certificates(path)?.into_iter().filter(is_ca) {
        store
            .add(certificate)
            .map_err(|error| invalid_file(path, format!("no authority: {error}")))?;
    }
    Ok(store)
}

/// Writes a new file; one that exists is left alone. Durable when it returns.
pub(super) fn write_new(path: &Path, bytes: &[u8], mode: u32) -> Result<(), Error> {
    use std::{io::Write as _, os::unix::fs::OpenOptionsExt as _};
    let write = || {
        let mut file = fs::OpenOptions::new().write(true).create_new(true).mode(mode).open(path)?;
        file.write_all(bytes)?;
        file.sync_all()
    };
    write().map_err(|source| Error::Io { action: "create", path: path.to_owned(), source })
}

/// The authorities that this system trusts.
pub(super) fn system_root_store() -> Result<RootCertStore, Error> {
    let bundle = SYSTEM_CA_BUNDLES.iter().map(PathBuf::from).find(|path| path.is_file());
    let Some(path) = bundle else {
        let text = "no authorities are trusted by this system: name a file of them";
        return Err(Error::Settings(text.to_owned()));
    };
    let mut store = RootCertStore::empty();
    // Bundles contain authorities with odd encodings; one of those is no reason to trust none.
    store.add_parsable_certificates(certificates(&path)?);
    Ok(store)
}
