//! Verification of X.509 v1 client certificates, which `openssl x509 -req` generates when no
//! extensions are given. etcd accepts them, but webpki supports only v3.
//!
//! A v1 certificate has no extensions, and therefore no SANs or key usages.

use rustls::{
    CertificateError, DigitallySignedStruct, Error as TlsError,
    client::danger::HandshakeSignatureValid,
    crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key},
    pki_types::{CertificateDer, SubjectPublicKeyInfoDer, UnixTime},
};
use x509_parser::{certificate::X509Certificate, prelude::FromDer as _, x509::X509Version};

use super::files;

/// OIDs of the rejected signature algorithms: RSA and ECDSA with SHA-1.
const SHA1: [&str; 2] = ["1.2.840.113549.1.1.5", "1.2.840.10045.4.1"];

/// Parses the certificate if it is X.509 v1.
fn parse_v1<'a>(certificate: &'a CertificateDer<'_>) -> Option<X509Certificate<'a>> {
    let (rest, parsed) = X509Certificate::from_der(certificate).ok()?;
    (rest.is_empty() && parsed.version() == X509Version::V1).then_some(parsed)
}

/// Returns whether `presented` is a currently valid v1 certificate signed directly by one of `cas`.
pub(super) fn is_signed(
    presented: &CertificateDer<'_>,
    cas: &[CertificateDer<'_>],
    now: UnixTime,
) -> bool {
    let Some(presented) = parse_v1(presented) else { return false };
    let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
    let is_current = |certificate: &X509Certificate<'_>| {
        let validity = certificate.validity();
        validity.not_before.timestamp() <= now && now <= validity.not_after.timestamp()
    };
    if SHA1.contains(&presented.signature_algorithm.algorithm.to_id_string().as_str()) {
        return false;
    }
    let is_issuer = |ca: &CertificateDer<'_>| {
        let may_sign = files::is_ca(ca);
        may_sign
            && X509Certificate::from_der(ca).is_ok_and(|(_, ca)| {
                ca.subject() == presented.issuer()
                    && is_current(&ca)
                    && presented.verify_signature(Some(ca.public_key())).is_ok()
            })
    };
    is_current(&presented) && cas.iter().any(is_issuer)
}

/// Verifies the handshake signature for a v1 certificate. Returns `None` for other versions.
pub(super) fn verify_handshake(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signature: &DigitallySignedStruct,
    algorithms: &WebPkiSupportedAlgorithms,
    is_tls13: bool,
) -> Option<Result<HandshakeSignatureValid, TlsError>> {
    let certificate = parse_v1(certificate)?;
    if is_tls13 {
        let key = SubjectPublicKeyInfoDer::from(certificate.public_key().raw);
        return Some(verify_tls13_signature_with_raw_key(message, &key, signature, algorithms));
    }
    let key = &certificate.public_key().subject_public_key.data;
    let matching = algorithms.mapping.iter().filter(|(scheme, _)| *scheme == signature.scheme);
    let is_valid = matching
        .flat_map(|(_, algorithms)| algorithms.iter())
        .any(|algorithm| algorithm.verify_signature(key, message, signature.signature()).is_ok());
    Some(if is_valid {
        Ok(HandshakeSignatureValid::assertion())
    } else {
        Err(CertificateError::BadSignature.into())
    })
}
