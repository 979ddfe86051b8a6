//! Generates CAs, CA-signed certificates and self-signed certificates.
//!
//! Keys are ECDSA P-256. Key files are readable only by their owner.

use std::{fs, path::Path};

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DistinguishedName,
    DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256, RevokedCertParams, SerialNumber, SignatureAlgorithm,
};
use rustls::{SignatureScheme, sign::Signer};
use time::OffsetDateTime;
use tripod_common::fs::{replace_file, write_new};

use super::{Error, files, suites};

const KEY_MODE: u32 = 0o600;
const CERT_MODE: u32 = 0o644;
/// Certificates are backdated by this many seconds to tolerate clock skew.
pub const BACKDATE_S: i64 = 300;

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
        write_new(key_file, self.key_pem.as_bytes(), KEY_MODE)?;
        Ok(write_new(cert_file, self.cert_pem.as_bytes(), CERT_MODE)?)
    }

    /// Reads a certificate chain and its key.
    ///
    /// # Errors
    /// Fails if a file is unreadable or invalid, or the key belongs to another certificate.
    pub fn read(cert_file: &Path, key_file: &Path) -> Result<Self, Error> {
        files::Files::DISK.certified_key(cert_file, key_file, &*suites::provider(&[])?)?;
        let text = |path| files::Files::DISK.pem(path);
        Ok(Self { cert_pem: text(cert_file)?, key_pem: text(key_file)? })
    }

    /// Creates or replaces both files. Two files cannot change at once, so the key file holds both
    /// keys while the certificate changes, and an interruption always leaves a usable pair.
    ///
    /// # Errors
    /// Returns [`Error::Io`] if a file cannot be written.
    pub fn replace(&self, cert_file: &Path, key_file: &Path) -> Result<(), Error> {
        if let Ok(old_keys) = fs::read(key_file) {
            let both = [self.key_pem.as_bytes(), b"\n", &old_keys].concat();
            replace_file(key_file, &both, KEY_MODE)?;
            replace_file(cert_file, self.cert_pem.as_bytes(), CERT_MODE)?;
            return Ok(replace_file(key_file, self.key_pem.as_bytes(), KEY_MODE)?);
        }
        replace_file(key_file, self.key_pem.as_bytes(), KEY_MODE)?;
        Ok(replace_file(cert_file, self.cert_pem.as_bytes(), CERT_MODE)?)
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

/// The key of a CA. Unlike [`KeyPair`], it also takes PKCS #1 and SEC 1, as cfssl and kubeadm write them.
struct CaKey {
    signer: Box<dyn Signer>,
    algorithm: &'static SignatureAlgorithm,
    public: Vec<u8>,
}

impl CaKey {
    fn load(pair: &CertKeyPair) -> Result<Self, Error> {
        let mut files = files::Files::default();
        let (cert, key) = (
            files.hold("CA", pair.cert_pem.as_bytes()),
            files.hold("CA key", pair.key_pem.as_bytes()),
        );
        let certified = files.certified_key(&cert, &key, &*suites::provider(&[])?)?;
        let find = |(scheme, algorithm)| {
            let (_, parsed) = x509_parser::parse_x509_certificate(certified.cert.first()?).ok()?;
            let public = parsed.public_key().subject_public_key.data.to_vec();
            Some(Self { signer: certified.key.choose_scheme(&[scheme])?, algorithm, public })
        };
        let algorithms = [
            (SignatureScheme::ECDSA_NISTP256_SHA256, &PKCS_ECDSA_P256_SHA256),
            (SignatureScheme::ECDSA_NISTP384_SHA384, &rcgen::PKCS_ECDSA_P384_SHA384),
            (SignatureScheme::ED25519, &rcgen::PKCS_ED25519),
            (SignatureScheme::RSA_PKCS1_SHA256, &rcgen::PKCS_RSA_SHA256),
        ];
        let unsupported =
            || Error::Generate("a CA's key must be P-256, P-384, Ed25519 or RSA".to_owned());
        algorithms.into_iter().find_map(find).ok_or_else(unsupported)
    }
}

impl rcgen::PublicKeyData for CaKey {
    fn der_bytes(&self) -> &[u8] {
        &self.public
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        self.algorithm
    }
}

impl rcgen::SigningKey for CaKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        self.signer.sign(message).map_err(|_| rcgen::Error::RemoteKeyError)
    }
}

/// A CA that issues certificates and CRLs.
pub struct CertificateAuthority {
    issuer: Issuer<'static, CaKey>,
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
        Self::from_pair(key_pair)
    }

    /// Loads an existing CA.
    ///
    /// # Errors
    /// Returns [`Error::Io`] or [`Error::File`] if a file is unreadable or invalid.
    pub fn read(cert_file: &Path, key_file: &Path) -> Result<Self, Error> {
        Self::from_pair(CertKeyPair::read(cert_file, key_file)?)
            .map_err(|error| Error::File { path: cert_file.to_owned(), reason: error.to_string() })
    }

    /// Loads a CA from memory.
    ///
    /// # Errors
    /// Returns [`Error::Generate`] if the certificate or the key is invalid.
    pub fn from_pair(key_pair: CertKeyPair) -> Result<Self, Error> {
        let key = CaKey::load(&key_pair)?;
        let issuer = Issuer::from_ca_cert_pem(&key_pair.cert_pem, key).map_err(generate_error)?;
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

/// Generates a self-signed certificate.
pub(super) fn sign_itself(subject: &Subject) -> Result<CertKeyPair, Error> {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(generate_error)?;
    let certificate = params(subject)?.self_signed(&key).map_err(generate_error)?;
    Ok(CertKeyPair { cert_pem: certificate.pem(), key_pem: key.serialize_pem() })
}

#[cfg(test)]
mod tests {
    use super::*;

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
        let info = crate::tls::read_cert_info(&file).unwrap().remove(0);
        assert!(!info.is_ca && !info.client_auth && info.dns == ["m1"]);
        let crl = ca.revoke(std::slice::from_ref(&info.serial), 0, 100).unwrap();
        let revoked = crate::tls::crl::RevokedSerials::parse(crl.as_bytes()).unwrap();
        assert_eq!(revoked.next_update, Some(100));
        let leaf = files::Files::DISK.certificates(&file).unwrap().remove(0);
        let ca = files::Files::DISK.certificates(&cert).unwrap().remove(0);
        assert!(revoked.contains(&leaf) && !revoked.contains(&ca));
    }
}
