//! Generates CAs, CA-signed certificates and self-signed certificates.
//!
//! Keys are ECDSA P-256. Key files are readable only by their owner, and existing files are never
//! overwritten.

use std::{
    fs,
    path::{Path, PathBuf},
};

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DistinguishedName,
    DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256, RevokedCertParams, SerialNumber,
};
use time::OffsetDateTime;

use super::{Error, files};

const KEY_MODE: u32 = 0o600;
const CERT_MODE: u32 = 0o644;
/// Certificates are backdated by this much to tolerate clock skew.
const BACKDATE_S: i64 = 300;
/// Seconds in a 365-day year, as used for etcd's certificates.
const YEAR_S: i64 = 365 * 24 * 3600;

/// The parameters of a new certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Subject {
    /// Common name. In a client certificate, this is the user name.
    pub common_name: String,
    /// Optional organization. In a client certificate, this is the user's group.
    pub organization: String,
    /// DNS names and IP addresses.
    pub hosts: Vec<String>,
    /// Allow server authentication.
    pub server_auth: bool,
    /// Allow client authentication.
    pub client_auth: bool,
    /// Start of the validity period, in Unix seconds.
    pub not_before: i64,
    /// End of the validity period, in Unix seconds.
    pub not_after: i64,
}

/// A PEM-encoded certificate and private key.
#[derive(Clone)]
pub struct CertKeyPair {
    /// The certificate.
    pub cert_pem: String,
    /// The key. Never log it.
    pub key_pem: String,
}

impl std::fmt::Debug for CertKeyPair {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CertKeyPair").field("cert_pem", &self.cert_pem).finish_non_exhaustive()
    }
}

impl CertKeyPair {
    /// Writes both files, which must not exist.
    ///
    /// # Errors
    /// Returns [`Error::Io`] if a file exists or cannot be written.
    pub fn write(&self, cert_file: &Path, key_file: &Path) -> Result<(), Error> {
        files::write_new(key_file, self.key_pem.as_bytes(), KEY_MODE)?;
        files::write_new(cert_file, self.cert_pem.as_bytes(), CERT_MODE)
    }
}

fn generate_error(error: rcgen::Error) -> Error {
    Error::Generate(error.to_string())
}

fn datetime(seconds: i64) -> Result<OffsetDateTime, Error> {
    OffsetDateTime::from_unix_timestamp(seconds)
        .map_err(|_| Error::Generate(format!("timestamp {seconds} is out of range")))
}

fn params(subject: &Subject) -> Result<CertificateParams, Error> {
    let mut params = CertificateParams::new(subject.hosts.clone()).map_err(generate_error)?;
    params.distinguished_name = DistinguishedName::new();
    if !subject.common_name.is_empty() {
        params.distinguished_name.push(DnType::CommonName, subject.common_name.as_str());
    }
    if !subject.organization.is_empty() {
        params.distinguished_name.push(DnType::OrganizationName, subject.organization.as_str());
    }
    params.not_before = datetime(subject.not_before)?;
    params.not_after = datetime(subject.not_after)?;
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyEncipherment];
    params.use_authority_key_identifier_extension = true;
    if subject.server_auth {
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
    }
    if subject.client_auth {
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ClientAuth);
    }
    Ok(params)
}

/// A CA that issues certificates and CRLs.
pub struct CertificateAuthority {
    issuer: Issuer<'static, KeyPair>,
    key_pair: CertKeyPair,
}

impl std::fmt::Debug for CertificateAuthority {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CertificateAuthority")
            .field("key_pair", &self.key_pair)
            .finish_non_exhaustive()
    }
}

impl CertificateAuthority {
    /// Generates a CA. The key usages in `subject` are ignored.
    ///
    /// # Errors
    /// Returns [`Error::Generate`] if `subject` is invalid or key generation fails.
    pub fn new(subject: &Subject) -> Result<Self, Error> {
        let mut params = params(subject)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.extended_key_usages = Vec::new();
        params.use_authority_key_identifier_extension = false;
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(generate_error)?;
        let certificate = params.self_signed(&key).map_err(generate_error)?;
        let key_pair = CertKeyPair { cert_pem: certificate.pem(), key_pem: key.serialize_pem() };
        Ok(Self { issuer: Issuer::new(params, key), key_pair })
    }

    /// Loads an existing CA.
    ///
    /// # Errors
    /// Returns [`Error::Io`] or [`Error::File`] if a file is unreadable or invalid.
    pub fn read(cert_file: &Path, key_file: &Path) -> Result<Self, Error> {
        let text = |path: &Path| {
            String::from_utf8(files::read(path)?).map_err(|_| Error::File {
                path: path.to_owned(),
                reason: "not a PEM file".to_owned(),
            })
        };
        let invalid_file = |path: &Path, reason: &str| Error::File {
            path: path.to_owned(),
            reason: reason.into(),
        };
        let key_pair = CertKeyPair { cert_pem: text(cert_file)?, key_pem: text(key_file)? };
        let key = KeyPair::from_pem(&key_pair.key_pem)
            .map_err(|_| invalid_file(key_file, "no supported private key found"))?;
        let issuer = Issuer::from_ca_cert_pem(&key_pair.cert_pem, key)
            .map_err(|_| invalid_file(cert_file, "no CA certificate found"))?;
        Ok(Self { issuer, key_pair })
    }

    /// Returns the CA's certificate and key.
    #[must_use]
    pub fn key_pair(&self) -> &CertKeyPair {
        &self.key_pair
    }

    /// Signs a new certificate.
    ///
    /// # Errors
    /// Returns [`Error::Generate`], for example for an invalid host name.
    pub fn issue(&self, subject: &Subject) -> Result<CertKeyPair, Error> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(generate_error)?;
        let certificate = params(subject)?.signed_by(&key, &self.issuer).map_err(generate_error)?;
        Ok(CertKeyPair { cert_pem: certificate.pem(), key_pem: key.serialize_pem() })
    }

    /// Returns a PEM CRL that revokes `serials`, given in hexadecimal as in [`super::CertInfo`].
    ///
    /// # Errors
    /// Returns [`Error::Generate`], for example for an invalid serial number.
    pub fn revoke(
        &self,
        serials: &[String],
        this_update: i64,
        next_update: i64,
    ) -> Result<String, Error> {
        let revocation_time = datetime(this_update)?;
        let revoked = serials
            .iter()
            .map(|serial| {
                let bytes = from_hex(serial).ok_or_else(|| {
                    Error::Generate(format!("invalid hexadecimal serial number {serial:?}"))
                })?;
                Ok(RevokedCertParams {
                    serial_number: SerialNumber::from_slice(&bytes),
                    revocation_time,
                    reason_code: None,
                    invalidity_date: None,
                })
            })
            .collect::<Result<Vec<_>, Error>>()?;
        CertificateRevocationListParams {
            this_update: revocation_time,
            next_update: datetime(next_update)?,
            crl_number: SerialNumber::from(u64::try_from(this_update).unwrap_or(0)),
            issuing_distribution_point: None,
            revoked_certs: revoked,
            key_identifier_method: KeyIdMethod::Sha256,
        }
        .signed_by(&self.issuer)
        .and_then(|crl| crl.pem())
        .map_err(generate_error)
    }
}

fn from_hex(text: &str) -> Option<Vec<u8>> {
    if text.is_empty() || !text.len().is_multiple_of(2) || !text.is_ascii() {
        return None;
    }
    (0..text.len())
        .step_by(2)
        .map(|index| u8::from_str_radix(text.get(index..index + 2)?, 16).ok())
        .collect()
}

/// Returns the paths of the `auto-tls` certificate and key in `dir`, generating them if needed. As
/// in etcd, they are named `cert.pem` and `key.pem`.
///
/// # Errors
/// Returns an [`Error`] if generation fails or only one of the two files exists.
pub fn self_signed(
    dir: &Path,
    hosts: &[String],
    years: u32,
    now: i64,
) -> Result<(PathBuf, PathBuf), Error> {
    let (cert_file, key_file) = (dir.join("cert.pem"), dir.join("key.pem"));
    match (cert_file.exists(), key_file.exists()) {
        (true, true) => return Ok((cert_file, key_file)),
        (false, false) => {}
        _ => {
            let reason =
                "contains a certificate or a key, but not both; remove it to regenerate them"
                    .to_owned();
            return Err(Error::File { path: dir.to_owned(), reason });
        }
    }
    fs::create_dir_all(dir).map_err(|source| Error::Io {
        action: "create",
        path: dir.to_owned(),
        source,
    })?;
    let subject = Subject {
        common_name: String::new(),
        organization: "tripod".to_owned(),
        hosts: hosts.to_vec(),
        server_auth: true,
        client_auth: true,
        not_before: now - BACKDATE_S,
        not_after: now + i64::from(years) * YEAR_S,
    };
    let params = params(&subject)?;
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(generate_error)?;
    let certificate = params.self_signed(&key).map_err(generate_error)?;
    let issued = CertKeyPair { cert_pem: certificate.pem(), key_pem: key.serialize_pem() };
    issued.write(&cert_file, &key_file)?;
    tracing::info!(file = %cert_file.display(), "generated self-signed certificate");
    Ok((cert_file, key_file))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn generates_self_signed_once_with_private_key_mode() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().join("fixtures/client");
        let hosts = ["localhost".to_owned(), "127.0.0.1".to_owned()];
        let (cert, key) = self_signed(&dir, &hosts, 1, 1_000_000).unwrap();
        let first = fs::read(&cert).unwrap();
        assert_eq!(fs::metadata(&key).unwrap().permissions().mode() & 0o777, KEY_MODE);
        let info = crate::net::tls::read_cert_info(&cert).unwrap().remove(0);
        assert!(info.matches_host("127.0.0.1") && info.matches_host("localhost"));
        assert_eq!(info.not_after, 1_000_000 + YEAR_S);
        self_signed(&dir, &hosts, 1, 2_000_000).unwrap();
        assert_eq!(fs::read(&cert).unwrap(), first);
        fs::remove_file(&key).unwrap();
        assert!(self_signed(&dir, &hosts, 1, 1_000_000).is_err(), "the key is missing");
    }

    #[test]
    fn reloaded_ca_issues_and_revokes() {
        let dir = tempfile::tempdir().unwrap();
        let (cert, key) = (dir.path().join("ca.pem"), dir.path().join("ca-key.pem"));
        let subject = Subject {
            common_name: "ca".into(),
            not_before: 0,
            not_after: 4_000_000_000,
            ..Subject::default()
        };
        CertificateAuthority::new(&subject).unwrap().key_pair().write(&cert, &key).unwrap();
        assert!(
            CertificateAuthority::new(&subject).unwrap().key_pair().write(&cert, &key).is_err()
        );
        let ca = CertificateAuthority::read(&cert, &key).unwrap();
        let leaf = ca.issue(&Subject { hosts: vec!["m1".into()], ..subject }).unwrap();
        let file = dir.path().join("leaf.pem");
        fs::write(&file, &leaf.cert_pem).unwrap();
        let info = crate::net::tls::read_cert_info(&file).unwrap().remove(0);
        assert!(!info.is_ca && !info.client_auth && info.dns == ["m1"]);
        let crl = ca.revoke(std::slice::from_ref(&info.serial), 0, 100).unwrap();
        let revoked = crate::net::tls::crl::RevokedSerials::parse(crl.as_bytes()).unwrap();
        assert_eq!(revoked.next_update, Some(100));
        let leaf = files::certificates(&file).unwrap().remove(0);
        let ca = files::certificates(&cert).unwrap().remove(0);
        assert!(revoked.contains(&leaf) && !revoked.contains(&ca));
    }
}
