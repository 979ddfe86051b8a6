//! A minimal JWT implementation with etcd's claims.
//!
//! A token is accepted only if its header names the configured algorithm, its signature is valid
//! and its `exp` is in the future. A token cannot select the algorithm, and "none" is not
//! supported. Callers pass the current Unix time in seconds.
//!
//! ES512 uses the `p521` crate because ring lacks P-521. It is slower than the other algorithms.
//!
//! Encryption, key IDs and other claims are not supported.
//! Source: RFC 7515, RFC 7518, RFC 8037; claims and options as etcd's `--auth-token jwt`.

mod key_ring;
mod keys;

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use p521::ecdsa::signature::{Signer as _, Verifier as _};
use ring::{hmac, rand::SystemRandom, signature};
use serde::{Deserialize, Serialize};

use super::TokenError;
use crate::config::JwtOptions;

pub(super) use key_ring::KeyRing;
pub use keys::KeyError;

/// etcd's JWT claims.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Claims {
    /// Expiry as Unix time in seconds.
    #[serde(skip_deserializing)]
    exp: u64,
    /// Auth revision of the login.
    pub(super) revision: u64,
    /// The authenticated user.
    pub(super) username: String,
}

/// A token's validity period. Other issuers may write fractional seconds. `exp` is required.
#[derive(Deserialize)]
struct Validity {
    exp: f64,
    #[serde(default)]
    nbf: f64,
}

impl Validity {
    #[expect(clippy::cast_precision_loss, reason = "seconds since 1970 fit")]
    fn includes(&self, now_s: u64) -> bool {
        let now_s = now_s as f64;
        self.nbf <= now_s && now_s < self.exp
    }
}

#[derive(Serialize, Deserialize)]
struct Header<'a> {
    alg: &'a str,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    typ: Option<&'a str>,
}

/// A signature algorithm of RFC 7518 or 8037.
#[derive(Clone, Copy)]
pub(super) enum Algorithm {
    Hmac(hmac::Algorithm),
    Rsa(&'static dyn signature::RsaEncoding, &'static signature::RsaParameters),
    Ecdsa(
        &'static signature::EcdsaSigningAlgorithm,
        &'static signature::EcdsaVerificationAlgorithm,
    ),
    P521,
    Ed25519,
}

impl Algorithm {
    fn from_name(name: &str) -> Result<Self, KeyError> {
        use signature as s;
        Ok(match name {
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
            other => return Err(KeyError::Method(other.to_owned())),
        })
    }
}

/// A signing key.
pub(super) enum Signer {
    Hmac(hmac::Key),
    Rsa(signature::RsaKeyPair, &'static dyn signature::RsaEncoding),
    Ecdsa(signature::EcdsaKeyPair),
    P521(Box<p521::ecdsa::SigningKey>),
    Ed25519(signature::Ed25519KeyPair),
}

/// A verification key.
pub(super) enum Verifier {
    Hmac(hmac::Key),
    Public(signature::UnparsedPublicKey<Vec<u8>>),
    P521(Box<p521::ecdsa::VerifyingKey>),
}

/// Signs and verifies tokens.
pub(super) struct Jwt {
    method: String,
    ttl_s: u64,
    /// `None` if this member can only verify.
    signer: Option<Signer>,
    verifier: Verifier,
}

impl std::fmt::Debug for Jwt {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Jwt").field("method", &self.method).finish_non_exhaustive()
    }
}

impl Jwt {
    fn new(
        options: &JwtOptions,
        private: Option<&[u8]>,
        public: Option<&[u8]>,
    ) -> Result<Self, KeyError> {
        let algorithm = Algorithm::from_name(&options.sign_method)?;
        let (signer, verifier) = keys::parse_pair(algorithm, private, public)?;
        let method = options.sign_method.clone();
        let jwt = Self { method, ttl_s: options.ttl.as_secs(), signer, verifier };
        if jwt.signer.is_some() {
            let probe = jwt.sign("", 0, 0).map_err(|_| KeyError::Unusable)?;
            jwt.verify(&probe, 0).filter(|_| jwt.ttl_s > 0).ok_or(KeyError::Mismatch)?;
        }
        Ok(jwt)
    }

    /// Signs a token for `username`.
    ///
    /// # Errors
    /// Returns [`TokenError`] if there is no private key or signing fails.
    pub(super) fn sign(
        &self,
        username: &str,
        revision: u64,
        now_s: u64,
    ) -> Result<String, TokenError> {
        let signer = self.signer.as_ref().ok_or(TokenError::VerifyOnly)?;
        let exp = now_s.saturating_add(self.ttl_s);
        let claims = Claims { exp, revision, username: username.to_owned() };
        let header = Header { alg: &self.method, typ: Some("JWT") };
        let part = |json: serde_json::Result<Vec<u8>>| {
            json.map(|json| URL_SAFE_NO_PAD.encode(json)).map_err(|_| TokenError::Failed)
        };
        let mut token = part(serde_json::to_vec(&header))?;
        token.push('.');
        token.push_str(&part(serde_json::to_vec(&claims))?);
        let signature = signer.sign(token.as_bytes()).ok_or(TokenError::Failed)?;
        token.push('.');
        URL_SAFE_NO_PAD.encode_string(signature, &mut token);
        Ok(token)
    }

    /// Returns the claims of `token` if it is valid at `now_s`.
    fn verify(&self, token: &str, now_s: u64) -> Option<Claims> {
        self.check_signature(token)?;
        Claims::unverified(token, now_s)
    }

    /// Returns `None` unless `token` was signed with this key.
    fn check_signature(&self, token: &str) -> Option<()> {
        let (signed, signature) = token.rsplit_once('.')?;
        let header = URL_SAFE_NO_PAD.decode(signed.split_once('.')?.0).ok()?;
        let header: Header<'_> = serde_json::from_slice(&header).ok()?;
        let signature = URL_SAFE_NO_PAD.decode(signature).ok()?;
        (header.alg == self.method && self.verifier.accepts(signed.as_bytes(), &signature))
            .then_some(())
    }
}

impl Claims {
    /// Returns the claims of `token` if they hold at `now_s`. The caller checks its signature.
    fn unverified(token: &str, now_s: u64) -> Option<Self> {
        let claims = URL_SAFE_NO_PAD.decode(token.rsplit_once('.')?.0.split_once('.')?.1).ok()?;
        let validity: Validity = serde_json::from_slice(&claims).ok()?;
        validity.includes(now_s).then(|| serde_json::from_slice(&claims).ok())?
    }
}

impl Signer {
    fn sign(&self, message: &[u8]) -> Option<Vec<u8>> {
        let random = SystemRandom::new();
        match self {
            Self::Hmac(key) => Some(hmac::sign(key, message).as_ref().to_vec()),
            Self::Rsa(key, encoding) => {
                let mut signature = vec![0; key.public().modulus_len()];
                key.sign(*encoding, &random, message, &mut signature).ok()?;
                Some(signature)
            }
            Self::Ecdsa(key) => Some(key.sign(&random, message).ok()?.as_ref().to_vec()),
            Self::P521(key) => {
                let signature: p521::ecdsa::Signature = key.try_sign(message).ok()?;
                Some(signature.to_bytes().to_vec())
            }
            Self::Ed25519(key) => Some(key.sign(message).as_ref().to_vec()),
        }
    }
}

impl Verifier {
    fn accepts(&self, message: &[u8], signature: &[u8]) -> bool {
        match self {
            Self::Hmac(key) => hmac::verify(key, message, signature).is_ok(),
            Self::Public(key) => key.verify(message, signature).is_ok(),
            Self::P521(key) => p521::ecdsa::Signature::from_slice(signature)
                .is_ok_and(|signature| key.verify(message, &signature).is_ok()),
        }
    }
}

#[cfg(test)]
mod tests;
