//! JSON Web Tokens in their compact form, and their signatures. Callers check the claims.
//!
//! ES512 uses the `p521` crate because ring lacks P-521. It is slower than the other algorithms.
//!
//! Source: RFC 7515, RFC 7518, RFC 8037.

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use p521::ecdsa::signature::Verifier as _;
use ring::{
    hmac,
    signature::{self, RsaParameters, RsaPublicKeyComponents, UnparsedPublicKey},
};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;

/// A signature algorithm.
#[derive(Clone, Copy)]
pub enum Algorithm {
    /// `HS256`, `HS384` or `HS512`.
    Hmac(hmac::Algorithm),
    /// `RS256` to `RS512`, or `PS256` to `PS512`.
    Rsa(&'static dyn signature::RsaEncoding, &'static RsaParameters),
    /// `ES256` or `ES384`.
    Ecdsa(
        &'static signature::EcdsaSigningAlgorithm,
        &'static signature::EcdsaVerificationAlgorithm,
    ),
    /// `ES512`.
    P521,
    /// `EdDSA`.
    Ed25519,
}

impl Algorithm {
    /// Returns the algorithm that an `alg` header names. "none" is not one.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        use signature as s;
        Some(match name {
            "HS256" => Self::Hmac(hmac::HMAC_SHA256),
            "HS384" => Self::Hmac(hmac::HMAC_SHA384),
            "HS512" => Self::Hmac(hmac::HMAC_SHA512),
            "RS256" => Self::Rsa(&s::RSA_PKCS1_SHA256, &s::RSA_PKCS1_2048_8192_SHA256),
            "RS384" => Self::Rsa(&s::RSA_PKCS1_SHA384, &s::RSA_PKCS1_2048_8192_SHA384),
            "RS512" => Self::Rsa(&s::RSA_PKCS1_SHA512, &s::RSA_PKCS1_2048_8192_SHA512),
            "PS256" => Self::Rsa(&s::RSA_PSS_SHA256, &s::RSA_PSS_2048_8192_SHA256),
            "PS384" => Self::Rsa(&s::RSA_PSS_SHA384, &s::RSA_PSS_2048_8192_SHA384),
            "PS512" => Self::Rsa(&s::RSA_PSS_SHA512, &s::RSA_PSS_2048_8192_SHA512),
            "ES256" => {
                Self::Ecdsa(&s::ECDSA_P256_SHA256_FIXED_SIGNING, &s::ECDSA_P256_SHA256_FIXED)
            }
            "ES384" => {
                Self::Ecdsa(&s::ECDSA_P384_SHA384_FIXED_SIGNING, &s::ECDSA_P384_SHA384_FIXED)
            }
            "ES512" => Self::P521,
            "EdDSA" => Self::Ed25519,
            _ => return None,
        })
    }
}

/// A key, with the one algorithm that it verifies.
pub enum Verifier {
    /// A shared secret.
    Hmac(hmac::Key),
    /// An encoded public key.
    Public(UnparsedPublicKey<Vec<u8>>),
    /// An RSA modulus and exponent.
    Rsa(RsaPublicKeyComponents<Vec<u8>>, &'static RsaParameters),
    /// A P-521 public key.
    P521(Box<p521::ecdsa::VerifyingKey>),
}

impl Verifier {
    /// Returns the verifier of a public JSON Web Key, for RSA, `ES256` and `ES384`.
    #[must_use]
    pub fn from_web_key(key: &Value, algorithm: Algorithm) -> Option<Self> {
        let bytes =
            |name: &str| URL_SAFE_NO_PAD.decode(key[name].as_str()?.trim_end_matches('=')).ok();
        match algorithm {
            Algorithm::Ecdsa(_, curve) => {
                let uncompressed = [vec![4], bytes("x")?, bytes("y")?].concat();
                Some(Self::Public(UnparsedPublicKey::new(curve, uncompressed)))
            }
            Algorithm::Rsa(_, parameters) => {
                // Some providers keep the sign byte of the modulus.
                let n = bytes("n")?.into_iter().skip_while(|byte| *byte == 0).collect();
                Some(Self::Rsa(RsaPublicKeyComponents { n, e: bytes("e")? }, parameters))
            }
            Algorithm::Hmac(_) | Algorithm::P521 | Algorithm::Ed25519 => None,
        }
    }

    /// Returns whether `token` has this key's signature.
    #[must_use]
    pub fn has_signed(&self, token: &str) -> bool {
        let Some((message, signature)) = token.rsplit_once('.') else { return false };
        let Ok(signature) = URL_SAFE_NO_PAD.decode(signature) else { return false };
        let message = message.as_bytes();
        match self {
            Self::Hmac(key) => hmac::verify(key, message, &signature).is_ok(),
            Self::Public(key) => key.verify(message, &signature).is_ok(),
            Self::Rsa(key, parameters) => key.verify(parameters, message, &signature).is_ok(),
            Self::P521(key) => p521::ecdsa::Signature::from_slice(&signature)
                .is_ok_and(|signature| key.verify(message, &signature).is_ok()),
        }
    }
}

/// Returns the header of `token`. Anybody may have written it.
#[must_use]
pub fn header<T: DeserializeOwned>(token: &str) -> Option<T> {
    decode(token.rsplit_once('.')?.0.split_once('.')?.0)
}

/// Returns the claims of `token`. Anybody may have written them.
#[must_use]
pub fn claims<T: DeserializeOwned>(token: &str) -> Option<T> {
    decode(token.rsplit_once('.')?.0.split_once('.')?.1)
}

fn decode<T: DeserializeOwned>(part: &str) -> Option<T> {
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(part).ok()?).ok()
}

/// Returns a token with the signature that `sign` gives its text.
pub fn encode<S: AsRef<[u8]>>(
    header: &impl Serialize,
    claims: &impl Serialize,
    sign: impl FnOnce(&[u8]) -> Option<S>,
) -> Option<String> {
    let parts = [serde_json::to_vec(header).ok()?, serde_json::to_vec(claims).ok()?];
    let text = parts.map(|part| URL_SAFE_NO_PAD.encode(part)).join(".");
    let signature = URL_SAFE_NO_PAD.encode(sign(text.as_bytes())?);
    Some(format!("{text}.{signature}"))
}
