//! Adds the ECDSA variants that Go supports and ring lacks: the curve P-521, and SHA-512.

use std::sync::{Arc, LazyLock};

use p521::ecdsa::signature::{Signer as _, hazmat::PrehashVerifier as _};
use rustls::{
    Error as TlsError, SignatureAlgorithm, SignatureScheme,
    crypto::{CryptoProvider, KeyProvider, WebPkiSupportedAlgorithms},
    pki_types::{
        AlgorithmIdentifier, InvalidSignature, PrivateKeyDer, SignatureVerificationAlgorithm,
        SubjectPublicKeyInfoDer, alg_id,
    },
    sign::{Signer, SigningKey, public_key_to_spki},
};

/// Verifies a DER signature of a digest with a SEC1 point.
type Verify = fn(key: &[u8], digest: &[u8], signature: &[u8]) -> Option<()>;

#[derive(Debug)]
struct Ecdsa {
    curve: (AlgorithmIdentifier, Verify),
    hash: (AlgorithmIdentifier, &'static ring::digest::Algorithm),
}

macro_rules! curve {
    ($id:ident, $name:ident) => {
        (alg_id::$id, |key, digest, signature| {
            let key = $name::ecdsa::VerifyingKey::from_sec1_bytes(key).ok()?;
            key.verify_prehash(digest, &$name::ecdsa::Signature::from_der(signature).ok()?).ok()
        })
    };
}

const P256: (AlgorithmIdentifier, Verify) = curve!(ECDSA_P256, p256);
const P384: (AlgorithmIdentifier, Verify) = curve!(ECDSA_P384, p384);
const P521: (AlgorithmIdentifier, Verify) = curve!(ECDSA_P521, p521);

/// The first one is the only one that TLS 1.3 allows for [`SignatureScheme::ECDSA_NISTP521_SHA512`].
static ADDED: [Ecdsa; 5] = [
    Ecdsa { curve: P521, hash: (alg_id::ECDSA_SHA512, &ring::digest::SHA512) },
    Ecdsa { curve: P384, hash: (alg_id::ECDSA_SHA512, &ring::digest::SHA512) },
    Ecdsa { curve: P256, hash: (alg_id::ECDSA_SHA512, &ring::digest::SHA512) },
    Ecdsa { curve: P521, hash: (alg_id::ECDSA_SHA384, &ring::digest::SHA384) },
    Ecdsa { curve: P521, hash: (alg_id::ECDSA_SHA256, &ring::digest::SHA256) },
];

impl SignatureVerificationAlgorithm for Ecdsa {
    fn verify_signature(
        &self,
        key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        let digest = ring::digest::digest(self.hash.1, message);
        (self.curve.1)(key, digest.as_ref(), signature).ok_or(InvalidSignature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.curve.0
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.hash.0
    }
}

#[expect(deprecated, reason = "the provider with post-quantum algorithms needs CMake")]
pub(super) fn default_provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

/// rustls needs static tables.
static ALGORITHMS: LazyLock<WebPkiSupportedAlgorithms> = LazyLock::new(|| {
    let ring = default_provider().signature_verification_algorithms;
    let added = || ADDED.iter().map(|it| it as &dyn SignatureVerificationAlgorithm);
    let all: &[_] = ring.all.iter().copied().chain(added()).collect::<Vec<_>>().leak();
    let sha512 = (SignatureScheme::ECDSA_NISTP521_SHA512, &[all[ring.all.len()]][..]);
    // In TLS 1.2, a scheme names only the hash, so each one gets all curves.
    let with_curves =
        |(scheme, first): (SignatureScheme, &[&'static dyn SignatureVerificationAlgorithm])| {
            let others = added().filter(|it| it.signature_alg_id() == first[0].signature_alg_id());
            (scheme, &*first.iter().copied().chain(others).collect::<Vec<_>>().leak())
        };
    let mapping = ring.mapping.iter().copied().chain([sha512]).map(with_curves);
    WebPkiSupportedAlgorithms { all, mapping: mapping.collect::<Vec<_>>().leak() }
});

/// Returns ring's provider with the additions.
pub(super) fn provider() -> CryptoProvider {
    let signature_verification_algorithms = *ALGORITHMS;
    CryptoProvider { signature_verification_algorithms, key_provider: &Keys, ..default_provider() }
}

#[derive(Debug)]
struct Keys;

impl KeyProvider for Keys {
    fn load_private_key(
        &self,
        der: PrivateKeyDer<'static>,
    ) -> Result<Arc<dyn SigningKey>, TlsError> {
        use p521::{SecretKey, pkcs8::DecodePrivateKey as _};
        rustls::crypto::ring::sign::any_supported_type(&der).or_else(|error| {
            let key = match &der {
                PrivateKeyDer::Pkcs8(der) => SecretKey::from_pkcs8_der(der.secret_pkcs8_der()).ok(),
                PrivateKeyDer::Sec1(der) => SecretKey::from_sec1_der(der.secret_sec1_der()).ok(),
                _ => None,
            };
            Ok(Arc::new(P521Key(key.ok_or(error)?.into())) as Arc<dyn SigningKey>)
        })
    }
}

#[derive(Clone, Debug)]
struct P521Key(p521::ecdsa::SigningKey);

impl SigningKey for P521Key {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        offered.contains(&self.scheme()).then(|| Box::new(self.clone()) as Box<dyn Signer>)
    }

    fn public_key(&self) -> Option<SubjectPublicKeyInfoDer<'_>> {
        Some(public_key_to_spki(&alg_id::ECDSA_P521, self.0.verifying_key().to_sec1_point(false)))
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        SignatureAlgorithm::ECDSA
    }
}

impl Signer for P521Key {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, TlsError> {
        let signature: p521::ecdsa::Signature = self
            .0
            .try_sign(message)
            .map_err(|_| TlsError::General("failed to sign with P-521".into()))?;
        Ok(signature.to_der().as_bytes().to_vec())
    }

    fn scheme(&self) -> SignatureScheme {
        SignatureScheme::ECDSA_NISTP521_SHA512
    }
}
