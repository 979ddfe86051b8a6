//! The cluster's own authority: it signs the certificates of members, administrators and nodes, and the tokens of
//! service accounts. Made once, by whoever is first to write it into the store.

use std::{net::IpAddr, sync::Arc};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName,
    DnType, DnValue, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
};
use ring::{
    rand::SystemRandom,
    signature::{
        ECDSA_P256_SHA256_FIXED, ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair as _,
        UnparsedPublicKey,
    },
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use time::{Duration, OffsetDateTime};

/// The group that may do everything.
pub const MASTERS: &str = "system:masters";
/// Where it lies in the store.
pub const KEY: &str = "/registry/tripod.io/authority";
/// Certificates begin a little earlier, for clocks that go behind.
const BACKDATE_S: i64 = 3600;
const YEAR_S: i64 = 365 * 24 * 3600;
/// Life of the authority, in years.
const AUTHORITY_YEARS: i64 = 10;
/// Signs for nodes.
pub const NODE_SIGNER: &str = "kubernetes.io/kube-apiserver-client-kubelet";
/// Signs for everybody else who calls the API.
const CLIENT_SIGNER: &str = "kubernetes.io/kube-apiserver-client";
/// All that are signed for here.
pub const SIGNERS: [&str; 2] = [NODE_SIGNER, CLIENT_SIGNER];
/// What the user name of a node begins with, and its group.
const NODE: &str = "system:node:";
const NODES: &str = "system:nodes";
/// Who issues tokens.
pub(crate) const ISSUER: &str = "https://kubernetes.default.svc";

/// What lies in the store.
#[derive(Clone, Serialize, Deserialize)]
pub struct Stored {
    /// The authority's certificate, PEM.
    pub certificate: String,
    /// Its private key, PEM.
    key: String,
    /// The private key of tokens, PEM.
    token_key: String,
}

impl std::fmt::Debug for Stored {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Stored").field("certificate", &self.certificate).finish_non_exhaustive()
    }
}

/// Something about keys or certificates did not work.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the cluster's authority: {0}")]
pub struct Error(String);

fn failed(error: impl std::fmt::Display) -> Error {
    Error(error.to_string())
}

/// A certificate with its key, PEM.
#[derive(Clone)]
pub struct Issued {
    /// The certificate.
    pub certificate: String,
    /// The key. Never log it.
    pub key: String,
}

impl std::fmt::Debug for Issued {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Issued").field("certificate", &self.certificate).finish_non_exhaustive()
    }
}

/// Whom a certificate is for.
#[derive(Clone, Debug, Default)]
pub struct Subject {
    /// Common name: the user.
    pub name: String,
    /// Organizations: his groups.
    pub groups: Vec<String>,
    /// Names and addresses that a server answers at; none for a client.
    pub hosts: Vec<String>,
}

impl Stored {
    /// Makes a new authority; `now` in seconds since 1970.
    ///
    /// # Errors
    /// [`Error`] without randomness.
    pub fn make(now: i64) -> Result<Self, Error> {
        let mut params = CertificateParams::new(Vec::new()).map_err(failed)?;
        params.distinguished_name = name_of("kubernetes", &[]);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::DigitalSignature];
        (params.not_before, params.not_after) = life(now, AUTHORITY_YEARS)?;
        let key = KeyPair::generate().map_err(failed)?;
        let certificate = params.self_signed(&key).map_err(failed)?.pem();
        let token_key = KeyPair::generate().map_err(failed)?.serialize_pem();
        Ok(Self { certificate, key: key.serialize_pem(), token_key })
    }

    fn issuer(&self) -> Result<Issuer<'static, KeyPair>, Error> {
        let key = KeyPair::from_pem(&self.key).map_err(failed)?;
        Issuer::from_ca_cert_pem(&self.certificate, key).map_err(failed)
    }

    /// Signs a new certificate for a year.
    ///
    /// # Errors
    /// [`Error`].
    pub fn issue(&self, subject: &Subject, now: i64) -> Result<Issued, Error> {
        let key = KeyPair::generate().map_err(failed)?;
        let mut params = CertificateParams::new(subject.hosts.clone()).map_err(failed)?;
        params.distinguished_name = name_of(&subject.name, &subject.groups);
        params.extended_key_usages.push(if subject.hosts.is_empty() {
            ExtendedKeyUsagePurpose::ClientAuth
        } else {
            ExtendedKeyUsagePurpose::ServerAuth
        });
        (params.not_before, params.not_after) = life(now, 1)?;
        let certificate = params.signed_by(&key, &self.issuer()?).map_err(failed)?;
        Ok(Issued { certificate: certificate.pem(), key: key.serialize_pem() })
    }

    /// Signs a request for a client's certificate, as the signer that it names would: for so many seconds, a year at most.
    ///
    /// # Errors
    /// [`Error`] for what that signer does not sign, or no request.
    pub fn sign(
        &self,
        request: &str,
        signer: &str,
        seconds: Option<i64>,
        now: i64,
    ) -> Result<String, Error> {
        let mut request = CertificateSigningRequestParams::from_pem(request).map_err(failed)?;
        let (name, groups) = named(&request.params.distinguished_name);
        let is_node = name.starts_with(NODE) && groups == [NODES];
        match signer {
            NODE_SIGNER if !is_node => {
                return Err(Error(format!("{name:?} is no node in the group {NODES}")));
            }
            NODE_SIGNER => {}
            CLIENT_SIGNER if groups.iter().any(|group| group == MASTERS) => {
                return Err(Error(format!("nobody gets into the group {MASTERS} this way")));
            }
            CLIENT_SIGNER => {}
            other => return Err(Error(format!("nobody here signs for {other}"))),
        }
        request.params.is_ca = IsCa::ExplicitNoCa;
        request.params.subject_alt_names.clear();
        request.params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        request.params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        let (not_before, not_after) = life(now, 1)?;
        let asked = seconds
            .map(|seconds| not_before.saturating_add(Duration::seconds(seconds + BACKDATE_S)));
        request.params.not_before = not_before;
        request.params.not_after = asked.map_or(not_after, |asked| asked.min(not_after));
        Ok(request.signed_by(&self.issuer()?).map_err(failed)?.pem())
    }

    /// The key that signs tokens.
    ///
    /// # Errors
    /// [`Error`] if it is damaged.
    pub fn token_key(&self) -> Result<TokenKey, Error> {
        let der = KeyPair::from_pem(&self.token_key).map_err(failed)?.serialize_der();
        let pair =
            EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &der, &SystemRandom::new());
        Ok(TokenKey { pair: Arc::new(pair.map_err(failed)?) })
    }
}

fn name_of(name: &str, groups: &[String]) -> DistinguishedName {
    let mut full = DistinguishedName::new();
    // One organization alone: rcgen keeps one value of a type.
    if let Some(group) = groups.first() {
        full.push(DnType::OrganizationName, group.as_str());
    }
    full.push(DnType::CommonName, name);
    full
}

fn life(now: i64, years: i64) -> Result<(OffsetDateTime, OffsetDateTime), Error> {
    let at = |seconds| OffsetDateTime::from_unix_timestamp(seconds).map_err(failed);
    Ok((at(now - BACKDATE_S)?, at(now + years * YEAR_S)?))
}

/// The user and the groups of a name.
fn named(full: &DistinguishedName) -> (String, Vec<String>) {
    let part = |of| match full.get(&of) {
        Some(DnValue::Utf8String(text)) => Some(text.clone()),
        Some(DnValue::PrintableString(text)) => Some(text.as_str().to_owned()),
        Some(DnValue::Ia5String(text)) => Some(text.as_str().to_owned()),
        _ => None,
    };
    (
        part(DnType::CommonName).unwrap_or_default(),
        part(DnType::OrganizationName).into_iter().collect(),
    )
}

/// The user and the groups that a request for a certificate is for.
///
/// # Errors
/// [`Error`] for what is no request.
pub fn asked(request: &str) -> Result<(String, Vec<String>), Error> {
    let request = CertificateSigningRequestParams::from_pem(request).map_err(failed)?;
    Ok(named(&request.params.distinguished_name))
}

/// A request for a certificate, with the key that it is for; PEM.
///
/// # Errors
/// [`Error`] without randomness.
pub fn request(name: &str, groups: &[String]) -> Result<Issued, Error> {
    let key = KeyPair::generate().map_err(failed)?;
    let mut params = CertificateParams::new(Vec::new()).map_err(failed)?;
    params.distinguished_name = name_of(name, groups);
    let certificate = params.serialize_request(&key).map_err(failed)?.pem().map_err(failed)?;
    Ok(Issued { certificate, key: key.serialize_pem() })
}

/// Names and addresses under which a member's API server is reached.
#[must_use]
pub fn hosts(addresses: &[IpAddr], domain: &str) -> Vec<String> {
    let mut hosts: Vec<String> =
        ["localhost", "kubernetes", "kubernetes.default", "kubernetes.default.svc"]
            .map(str::to_owned)
            .into();
    hosts.push(format!("kubernetes.default.svc.{domain}"));
    hosts.extend(addresses.iter().map(ToString::to_string));
    hosts.sort_unstable();
    hosts.dedup();
    hosts
}

/// Signs and verifies tokens of service accounts.
#[derive(Clone)]
pub struct TokenKey {
    pair: Arc<EcdsaKeyPair>,
}

impl std::fmt::Debug for TokenKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("TokenKey")
    }
}

/// An object that a token is for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bound {
    /// One of [`BOUND_KINDS`].
    pub kind: String,
    /// Its name.
    pub name: String,
    /// Its uid; empty for a Secret that holds the token itself.
    pub uid: String,
}

/// Kinds of such objects, and how tokens name them.
pub const BOUND_KINDS: [(&str, &str); 3] = [("Pod", "pod"), ("Secret", "secret"), ("Node", "node")];

/// What a token says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claims {
    /// Namespace of the account.
    pub namespace: String,
    /// Its name.
    pub account: String,
    /// Its uid.
    pub uid: String,
    /// The object with which it ends.
    pub bound: Option<Bound>,
    /// Whom it is meant for; the API server where it is empty.
    pub audiences: Vec<String>,
    /// When it was made, in seconds since 1970.
    pub issued: i64,
    /// When it runs out.
    pub expires: i64,
}

impl TokenKey {
    /// Makes a token.
    ///
    /// # Errors
    /// A sentence, without randomness.
    pub fn sign(&self, claims: &Claims) -> Result<String, &'static str> {
        let mut about = json!({
            "namespace": claims.namespace,
            "serviceaccount": { "name": claims.account, "uid": claims.uid },
        });
        for (kind, field) in BOUND_KINDS {
            if let Some(Bound { name, uid, .. }) =
                claims.bound.as_ref().filter(|one| one.kind == kind)
            {
                about[field] = json!({ "name": name, "uid": uid });
            }
        }
        let own = [ISSUER.to_owned()];
        let audiences = if claims.audiences.is_empty() { &own[..] } else { &claims.audiences };
        let payload = json!({
            "iss": ISSUER, "aud": audiences, "iat": claims.issued, "nbf": claims.issued, "exp": claims.expires,
            "sub": format!("system:serviceaccount:{}:{}", claims.namespace, claims.account), "kubernetes.io": about,
        });
        let head = URL_SAFE_NO_PAD.encode(json!({ "alg": "ES256", "typ": "JWT" }).to_string());
        let text = format!("{head}.{}", URL_SAFE_NO_PAD.encode(payload.to_string()));
        let signature = self.pair.sign(&SystemRandom::new(), text.as_bytes());
        let signature = signature.map_err(|_| "the system gives no randomness")?;
        Ok(format!("{text}.{}", URL_SAFE_NO_PAD.encode(signature)))
    }

    /// What a token says, if it is ours and has not run out. Whom it is for is for the caller to ask.
    #[must_use]
    pub fn verify(&self, token: &str, now: i64) -> Option<Claims> {
        let (text, signature) = token.rsplit_once('.')?;
        let signature = URL_SAFE_NO_PAD.decode(signature).ok()?;
        let public =
            UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, self.pair.public_key().as_ref());
        public.verify(text.as_bytes(), &signature).ok()?;
        let payload: Value =
            serde_json::from_slice(&URL_SAFE_NO_PAD.decode(text.split_once('.')?.1).ok()?).ok()?;
        let expires = payload["exp"].as_i64()?;
        let audiences: Vec<String> = payload["aud"]
            .as_array()?
            .iter()
            .filter_map(|one| one.as_str().map(str::to_owned))
            .collect();
        if expires <= now {
            return None;
        }
        let about = &payload["kubernetes.io"];
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let bound = BOUND_KINDS.iter().find(|(_, field)| about[field].is_object());
        let bound = bound.map(|(kind, field)| Bound {
            kind: (*kind).to_owned(),
            name: text(&about[field]["name"]),
            uid: text(&about[field]["uid"]),
        });
        Some(Claims {
            namespace: text(&about["namespace"]),
            account: text(&about["serviceaccount"]["name"]),
            uid: text(&about["serviceaccount"]["uid"]),
            bound,
            audiences,
            issued: payload["iat"].as_i64()?,
            expires,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_good_until_it_runs_out_and_nobody_else_makes_one() {
        let stored = Stored::make(0).unwrap();
        let claims = Claims {
            namespace: "a".into(),
            account: "default".into(),
            uid: "u".into(),
            bound: Some(Bound { kind: "Pod".into(), name: "p".into(), uid: "v".into() }),
            audiences: vec![ISSUER.into()],
            issued: 100,
            expires: 200,
        };
        let key = stored.token_key().unwrap();
        let token = key.sign(&claims).unwrap();
        assert_eq!(key.verify(&token, 150), Some(claims));
        assert_eq!(key.verify(&token, 200), None);
        assert_eq!(Stored::make(0).unwrap().token_key().unwrap().verify(&token, 150), None);
    }

    #[test]
    fn each_signer_signs_for_its_own_alone() {
        let stored = Stored::make(0).unwrap();
        let request =
            |name: &str, group: &str| request(name, &[group.to_owned()]).unwrap().certificate;
        let node = request("system:node:a", "system:nodes");
        assert_eq!(
            asked(&node).unwrap(),
            ("system:node:a".to_owned(), vec!["system:nodes".to_owned()])
        );
        assert!(stored.sign(&node, NODE_SIGNER, None, 0).is_ok());
        assert!(stored.sign("nothing", NODE_SIGNER, None, 0).is_err());
        assert!(stored.sign(&request("eve", "system:nodes"), NODE_SIGNER, None, 0).is_err());
        assert!(stored.sign(&request("eve", "writers"), CLIENT_SIGNER, None, 0).is_ok());
        assert!(stored.sign(&request("eve", MASTERS), CLIENT_SIGNER, None, 0).is_err());
        assert!(stored.sign(&node, "example.com/mine", None, 0).is_err());
    }
}
