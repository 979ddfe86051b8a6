//! A minimal JWT implementation with etcd's claims.
//!
//! A token is accepted only if its header names the configured algorithm, its signature is valid
//! and its `exp` is in the future. A token cannot select the algorithm, and "none" is not
//! supported. Callers pass the current Unix time in seconds.
//!
//! Encryption, key IDs and other claims are not supported.
//! Source: claims and options as etcd's `--auth-token jwt`.

mod key_ring;
mod keys;

use p521::ecdsa::signature::Signer as _;
use ring::{hmac, rand::SystemRandom, signature};
use serde::{Deserialize, Serialize};
use tripod_common::jwt::{self, Algorithm, Verifier};

use super::TokenError;
use crate::config::JwtOptions;

pub(super) use key_ring::KeyRing;
pub(crate) use keys::KeyError;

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
struct Header {
    alg: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    typ: Option<String>,
}

/// A signing key.
pub(super) enum Signer {
    Hmac(hmac::Key),
    Rsa(signature::RsaKeyPair, &'static dyn signature::RsaEncoding),
    Ecdsa(signature::EcdsaKeyPair),
    P521(Box<p521::ecdsa::SigningKey>),
    Ed25519(signature::Ed25519KeyPair),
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
        let algorithm = Algorithm::from_name(&options.sign_method)
            .ok_or_else(|| KeyError::Method(options.sign_method.clone()))?;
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
        let header = Header { alg: self.method.clone(), typ: Some("JWT".to_owned()) };
        jwt::encode(&header, &claims, |text| signer.sign(text)).ok_or(TokenError::Failed)
    }

    /// Returns the claims of `token` if it is valid at `now_s`.
    fn verify(&self, token: &str, now_s: u64) -> Option<Claims> {
        self.check_signature(token)?;
        Claims::unverified(token, now_s)
    }

    /// Returns `None` unless `token` was signed with this key.
    fn check_signature(&self, token: &str) -> Option<()> {
        let header: Header = jwt::header(token)?;
        (header.alg == self.method && self.verifier.has_signed(token)).then_some(())
    }
}

impl Claims {
    /// Returns the claims of `token` if they hold at `now_s`. The caller checks its signature.
    fn unverified(token: &str, now_s: u64) -> Option<Self> {
        jwt::claims::<Validity>(token)?.includes(now_s).then(|| jwt::claims(token))?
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

#[cfg(test)]
mod tests;
