//! Verifies the certificates that etcd accepts and webpki does not, and explains the unsupported ones.
//!
//! These are X.509 v1 (from `openssl x509 -req` without extensions), a leaf with `CA:TRUE`, the
//! extended key usage `any`, and critical policies. A chain with name constraints is left to webpki.
//!
//! Source: the behavior of Go's `crypto/x509`, which `tests/compat/certificates.py` compares.

use std::sync::Arc;

use rustls::{
    CertificateError, DigitallySignedStruct, Error as TlsError, OtherError,
    client::danger::HandshakeSignatureValid,
    crypto::{self, WebPkiSupportedAlgorithms},
    pki_types::{CertificateDer, SubjectPublicKeyInfoDer, UnixTime},
    server::ParsedCertificate,
};
use x509_parser::{
    certificate::X509Certificate,
    extensions::{ParsedExtension, X509Extension},
    prelude::FromDer as _,
    public_key::PublicKey,
};

use super::files;

/// Maximum number of presented intermediates. Each may cost a signature check at every level.
const INTERMEDIATES_MAX: usize = 4;
/// Maximum number of CAs with the issuer's name that are tried at each level.
const CANDIDATES_MAX: usize = 8;
const RSA_BITS_MIN: usize = 2048;
const RSA_BITS_MAX: usize = 8192;
/// OIDs of signature algorithms with a broken or short hash.
const WEAK_HASHES: [(&str, &str); 5] = [
    ("1.2.840.113549.1.1.4", "MD5"),
    ("1.2.840.113549.1.1.5", "SHA-1"),
    ("1.2.840.10045.4.1", "SHA-1"),
    ("1.2.840.113549.1.1.14", "SHA-224"),
    ("1.2.840.10045.4.3.1", "SHA-224"),
];
/// OIDs of P-256, P-384 and P-521.
const CURVES: [&str; 3] = ["1.2.840.10045.3.1.7", "1.3.132.0.34", "1.3.132.0.35"];

/// What a certificate is presented for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Usage {
    Client,
    Server,
}

/// Presented certificates, and what they are verified against.
pub(super) struct Chain<'a> {
    pub(super) leaf: &'a CertificateDer<'a>,
    pub(super) intermediates: &'a [CertificateDer<'a>],
    pub(super) trusted: &'a [CertificateDer<'static>],
    pub(super) algorithms: &'a WebPkiSupportedAlgorithms,
}

fn parse<'a>(certificate: &'a CertificateDer<'_>) -> Option<X509Certificate<'a>> {
    let (rest, parsed) = X509Certificate::from_der(certificate).ok()?;
    (rest.is_empty() && parsed.extensions_map().is_ok()).then_some(parsed)
}

/// Returns whether [`Chain::is_trusted`] enforces `extension`, or may ignore it.
fn is_understood(extension: &X509Extension<'_>) -> bool {
    use ParsedExtension as Parsed;
    match extension.parsed_extension() {
        Parsed::NameConstraints(_) | Parsed::PolicyConstraints(_) | Parsed::ParseError { .. } => {
            false
        }
        Parsed::BasicConstraints(_)
        | Parsed::KeyUsage(_)
        | Parsed::ExtendedKeyUsage(_)
        | Parsed::SubjectAlternativeName(_)
        | Parsed::CertificatePolicies(_) => true,
        _ => !extension.critical,
    }
}

fn is_usable(certificate: &X509Certificate<'_>, usage: Usage, now: UnixTime) -> bool {
    let (validity, now) =
        (certificate.validity(), i64::try_from(now.as_secs()).unwrap_or(i64::MAX));
    let allows_usage = certificate.extended_key_usage().is_ok_and(|it| {
        it.is_none_or(|it| {
            it.value.any
                || if usage == Usage::Client { it.value.client_auth } else { it.value.server_auth }
        })
    });
    (validity.not_before.timestamp()..=validity.not_after.timestamp()).contains(&now)
        && allows_usage
        && certificate.extensions().iter().all(is_understood)
}

impl Chain<'_> {
    /// Returns whether the leaf leads to a trusted CA, and all of them are valid for `usage` at `now`.
    pub(super) fn is_trusted(&self, usage: Usage, now: UnixTime) -> bool {
        let leaf = parse(self.leaf).filter(|leaf| is_usable(leaf, usage, now));
        let Some(mut certificate) = leaf.filter(|_| self.intermediates.len() <= INTERMEDIATES_MAX)
        else {
            return false;
        };
        // Only a trusted CA may be X.509 v1: any v1 leaf could otherwise issue certificates.
        let presented = self.intermediates.iter().filter(|ca| files::is_ca(ca)).filter_map(parse);
        let mut unused: Vec<_> = presented.filter(|ca| ca.is_ca()).collect();
        for depth in (0..).take(self.intermediates.len() + 1) {
            let may_issue = |ca: &X509Certificate<'_>| {
                let path_max = ca
                    .basic_constraints()
                    .ok()
                    .flatten()
                    .and_then(|it| it.value.path_len_constraint);
                ca.subject().as_raw() == certificate.issuer().as_raw()
                    && path_max.is_none_or(|path_max| depth <= path_max)
                    && is_usable(ca, usage, now)
            };
            let has_signed = |ca: &X509Certificate<'_>| {
                let key = &ca.public_key().subject_public_key.data;
                let (message, signature) =
                    (certificate.tbs_certificate.as_ref(), &certificate.signature_value.data);
                // These have only strong hashes and keys, and each rejects a key of another type. An ID
                // starts with the tag and length of its OID.
                let oid = certificate.signature_algorithm.algorithm.as_bytes();
                let mut named = self
                    .algorithms
                    .all
                    .iter()
                    .filter(|it| it.signature_alg_id()[2..].starts_with(oid));
                named.any(|it| it.verify_signature(key, message, signature).is_ok())
            };
            let roots = self.trusted.iter().filter(|ca| files::is_ca(ca)).filter_map(parse);
            if roots.filter(may_issue).take(CANDIDATES_MAX).any(|ca| has_signed(&ca)) {
                return true;
            }
            match unused.iter().position(|ca| may_issue(ca) && has_signed(ca)) {
                Some(index) => certificate = unused.swap_remove(index),
                None => break,
            }
        }
        false
    }

    /// Verifies the leaf's signature of a handshake.
    pub(super) fn verify_handshake(
        &self,
        message: &[u8],
        signature: &DigitallySignedStruct,
        is_tls13: bool,
    ) -> Result<HandshakeSignatureValid, TlsError> {
        let Self { leaf, algorithms, .. } = *self;
        let unknown = parse(leaf).filter(|_| ParsedCertificate::try_from(leaf).is_err());
        let result = match unknown.as_ref().map(|leaf| leaf.public_key()) {
            None if is_tls13 => {
                crypto::verify_tls13_signature(message, leaf, signature, algorithms)
            }
            None => crypto::verify_tls12_signature(message, leaf, signature, algorithms),
            Some(key) if is_tls13 => {
                let key = SubjectPublicKeyInfoDer::from(key.raw);
                crypto::verify_tls13_signature_with_raw_key(message, &key, signature, algorithms)
            }
            Some(key) => {
                let matching =
                    algorithms.mapping.iter().filter(|(scheme, _)| *scheme == signature.scheme);
                let is_valid = matching.flat_map(|(_, algorithms)| algorithms.iter()).any(|it| {
                    it.verify_signature(
                        &key.subject_public_key.data,
                        message,
                        signature.signature(),
                    )
                    .is_ok()
                });
                is_valid
                    .then(HandshakeSignatureValid::assertion)
                    .ok_or(CertificateError::BadSignature.into())
            }
        };
        result.map_err(|error| self.explain(error))
    }

    /// Replaces `error` with one that names a certificate that is not supported, if there is one.
    /// The errors that have an alert of their own are kept.
    pub(super) fn explain(&self, error: TlsError) -> TlsError {
        use CertificateError as Kind;
        let TlsError::InvalidCertificate(kind) = &error else { return error };
        if matches!(
            kind,
            Kind::UnknownIssuer
                | Kind::ExpiredContext { .. }
                | Kind::NotValidYetContext { .. }
                | Kind::NotValidForName
                | Kind::NotValidForNameContext { .. }
                | Kind::InvalidPurposeContext { .. }
        ) {
            return error;
        }
        let presented =
            std::iter::once(self.leaf).chain(self.intermediates.iter().take(INTERMEDIATES_MAX));
        let presented: Vec<_> = presented.filter_map(parse).collect();
        let is_issuer =
            |ca: &X509Certificate<'_>| presented.iter().any(|it| it.issuer() == ca.subject());
        let issuers: Vec<_> = self.trusted.iter().filter_map(parse).filter(is_issuer).collect();
        let weak = presented.iter().chain(&issuers).find_map(|it| Some((it, weakness(it)?)));
        let other = || match kind {
            Kind::BadSignature => None,
            kind => Some((
                presented.first()?,
                format!("its chain is not supported ({kind:?}); issue a new one"),
            )),
        };
        let Some((certificate, reason)) = weak.or_else(other) else { return error };
        // The peer chose the subject.
        let subject: String = certificate.subject().to_string().escape_debug().take(200).collect();
        Kind::Other(OtherError(Arc::new(Unsupported { subject, reason }))).into()
    }
}

/// Returns why `certificate` is not supported, and what to do.
fn weakness(certificate: &X509Certificate<'_>) -> Option<String> {
    let algorithm = certificate.signature_algorithm.algorithm.to_id_string();
    // A root is trusted without its signature.
    let hash = WEAK_HASHES
        .iter()
        .find(|(oid, _)| *oid == algorithm && certificate.issuer() != certificate.subject());
    if let Some((_, hash)) = hash {
        return Some(format!("it is signed with {hash}, which is not safe; sign it with SHA-256"));
    }
    let key = certificate.public_key();
    let curve =
        key.algorithm.parameters.as_ref().and_then(|it| Some(it.as_oid().ok()?.to_id_string()));
    match key.parsed() {
        Ok(PublicKey::RSA(key)) if !(RSA_BITS_MIN..=RSA_BITS_MAX).contains(&key.key_size()) => {
            Some(format!("its RSA key has {} bits; use 2048, 3072 or 4096", key.key_size()))
        }
        Ok(PublicKey::EC(_)) if curve.is_none_or(|curve| !CURVES.contains(&&*curve)) => {
            Some("its elliptic curve is not supported; use P-256, P-384 or P-521".to_owned())
        }
        _ => {
            let is_unknown = |it: &&X509Extension<'_>| {
                it.critical
                    && matches!(it.parsed_extension(), ParsedExtension::UnsupportedExtension { .. })
            };
            let oid = &certificate.extensions().iter().find(is_unknown)?.oid;
            Some(format!(
                "its critical extension {oid} is unknown; remove it, or make it non-critical"
            ))
        }
    }
}

/// The reason for rejecting a certificate.
#[derive(Debug, thiserror::Error)]
#[error("certificate \"{subject}\" is rejected: {reason}")]
pub(super) struct Unsupported {
    subject: String,
    reason: String,
}
