//! The cluster CA. It signs member, administrator and node certificates, and service account
//! tokens. It is generated once, and the first write to the store wins. [`rotation`] replaces it.

pub mod rotation;

use std::{net::IpAddr, sync::Arc};

use base64::{
    Engine as _,
    engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD},
};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName,
    DnType, DnValue, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, SanType,
};
use ring::{
    digest::{SHA256, digest},
    rand::SystemRandom,
    signature::{
        ECDSA_P256_SHA256_FIXED, ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair as _,
        UnparsedPublicKey,
    },
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use time::OffsetDateTime;
use tripod_common::jwt::{self, Verifier};

use self::rotation::{Phase, Successor};

/// The superuser group.
pub const MASTERS_GROUP: &str = "system:masters";
/// The store key of the CA.
pub const STORAGE_KEY: &str = "/registry/tripod.io/authority";
/// Store key of the CA that signs only the members' client certificates for aggregated API servers.
/// It is separate so that no approved CSR can yield a certificate that may speak for other users.
pub const FRONT_PROXY_STORAGE_KEY: &str = "/registry/tripod.io/front-proxy-authority";
/// Common name of those client certificates.
pub const FRONT_PROXY_USER: &str = "front-proxy-client";
/// Common name of the members' client certificates for kubelets.
pub const KUBELET_CLIENT_USER: &str = "system:kube-apiserver-kubelet-client";
/// Certificates are backdated to tolerate clock skew: by this much, or a tenth of their lifetime.
const BACKDATE_S: i64 = 3600;
const YEAR_S: i64 = 365 * 24 * 3600;
const CA_VALIDITY_YEARS: i64 = 10;
/// Signer name for node client certificates.
pub const NODE_SIGNER: &str = "kubernetes.io/kube-apiserver-client-kubelet";
/// Signer name for all other API client certificates.
const CLIENT_SIGNER: &str = "kubernetes.io/kube-apiserver-client";
/// Signer name for the serving certificates of kubelets.
pub const KUBELET_SERVING_SIGNER: &str = "kubernetes.io/kubelet-serving";
/// All supported signer names.
pub const SIGNERS: [&str; 3] = [NODE_SIGNER, CLIENT_SIGNER, KUBELET_SERVING_SIGNER];
/// User name prefix and group of nodes.
const NODE_USER_PREFIX: &str = "system:node:";
const NODES_GROUP: &str = "system:nodes";
/// The `iss` claim of tokens.
pub(crate) const ISSUER: &str = "https://kubernetes.default.svc";

/// The CA certificate and signing keys, as persisted in the store.
#[derive(Clone, Serialize, Deserialize)]
pub struct ClusterCa {
    /// The PEM-encoded CA certificate. During a rotation, it is the old one.
    pub certificate: String,
    /// The PEM-encoded CA private key.
    key: String,
    /// The PEM-encoded token signing key.
    token_key: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    next_ca: Option<Successor>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    next_token_key: Option<Successor>,
    /// Lifetime of issued certificates in seconds, or `None` for a year. Each member sets its own.
    #[serde(skip)]
    lifetime_s: Option<i64>,
}

impl std::fmt::Debug for ClusterCa {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ClusterCa").field("certificate", &self.certificate).finish_non_exhaustive()
    }
}

/// A key or certificate operation failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cluster CA: {0}")]
pub struct Error(String);

fn to_error(error: impl std::fmt::Display) -> Error {
    Error(error.to_string())
}

/// Generates a P-256 key. ES256 tokens need this curve, and rcgen's default varies by version.
fn generate_key() -> Result<KeyPair, Error> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(to_error)
}

/// Encodes a P-256 key as an `EC PRIVATE KEY` (RFC 5915). Java's fabric8 client takes every key in
/// PKCS #8 form for an RSA key.
fn sec1_pem(key: &KeyPair) -> Result<String, Error> {
    const VERSION_AND_SCALAR: &[u8] = &[0x02, 0x01, 0x01, 0x04, 0x20];
    const CURVE: &[u8] = &[0xa0, 0x0a, 0x06, 0x08, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07];
    // PKCS #8 ends with the same fields, but names the curve elsewhere.
    let pkcs8 = key.serialize_der();
    let start = pkcs8.windows(VERSION_AND_SCALAR.len()).position(|it| it == VERSION_AND_SCALAR);
    let parts = start.and_then(|at| pkcs8[at..].split_at_checked(VERSION_AND_SCALAR.len() + 32));
    let (private, public) = parts.ok_or_else(|| to_error("the key is not a P-256 key"))?;
    let length = u8::try_from(private.len() + CURVE.len() + public.len()).map_err(to_error)?;
    let text = STANDARD.encode([&[0x30, length], private, CURVE, public].concat());
    let lines: Vec<_> = text.as_bytes().chunks(64).map(String::from_utf8_lossy).collect();
    Ok(format!(
        "-----BEGIN EC PRIVATE KEY-----\n{}\n-----END EC PRIVATE KEY-----\n",
        lines.join("\n")
    ))
}

/// A PEM-encoded certificate and private key.
#[derive(Clone)]
pub struct CertAndKey {
    /// The certificate.
    pub certificate: String,
    /// The key. Never log it.
    pub key: String,
}

impl std::fmt::Debug for CertAndKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CertAndKey").field("certificate", &self.certificate).finish_non_exhaustive()
    }
}

/// The subject of a certificate.
#[derive(Clone, Debug, Default)]
pub struct Subject {
    /// Common name: the user.
    pub name: String,
    /// Organizations: the user's groups.
    pub groups: Vec<String>,
    /// DNS names and IP addresses of a server. Empty for a client certificate.
    pub hosts: Vec<String>,
}

impl ClusterCa {
    /// Generates a new CA. `now` is in Unix seconds.
    ///
    /// # Errors
    /// Fails if the system random number generator is unavailable.
    pub fn generate(now: i64) -> Result<Self, Error> {
        let key = generate_key()?;
        Ok(Self {
            certificate: self_signed("kubernetes", &key, now)?,
            key: key.serialize_pem(),
            token_key: generate_key()?.serialize_pem(),
            next_ca: None,
            next_token_key: None,
            lifetime_s: None,
        })
    }

    /// Returns a copy whose certificates are valid for `lifetime_s` seconds instead of a year.
    #[must_use]
    pub fn with_lifetime(&self, lifetime_s: i64) -> Self {
        Self { lifetime_s: Some(lifetime_s), ..self.clone() }
    }

    /// Returns the PEM-encoded certificates to trust: two during a rotation, and otherwise one.
    #[must_use]
    pub fn bundle(&self) -> String {
        let next = self.next_ca.as_ref().map_or("", |next| &next.certificate);
        format!("{}{next}", self.certificate)
    }

    /// Returns the PEM-encoded certificate of the CA that signs client certificates.
    #[must_use]
    pub fn client_issuer(&self) -> &str {
        self.signer(Phase::Issuing).0
    }

    /// Returns the certificate and key for a use that moves to the new CA in phase `from`.
    fn signer(&self, from: Phase) -> (&str, &str) {
        match &self.next_ca {
            Some(next) if next.phase >= from => (&next.certificate, &next.key),
            _ => (&self.certificate, &self.key),
        }
    }

    fn issuer(&self, from: Phase) -> Result<Issuer<'static, KeyPair>, Error> {
        let (certificate, key) = self.signer(from);
        let key = KeyPair::from_pem(key).map_err(to_error)?;
        Issuer::from_ca_cert_pem(certificate, key).map_err(to_error)
    }

    /// Issues a certificate.
    ///
    /// # Errors
    /// Fails if key generation or signing fails.
    pub fn issue(&self, subject: &Subject, now: i64) -> Result<CertAndKey, Error> {
        let key = generate_key()?;
        let mut params = CertificateParams::new(subject.hosts.clone()).map_err(to_error)?;
        params.distinguished_name = distinguished_name(&subject.name, &subject.groups);
        let (usage, from) = if subject.hosts.is_empty() {
            (ExtendedKeyUsagePurpose::ClientAuth, Phase::Issuing)
        } else {
            (ExtendedKeyUsagePurpose::ServerAuth, Phase::Serving)
        };
        params.extended_key_usages.push(usage);
        let lifetime_s = self.lifetime_s.unwrap_or(YEAR_S);
        (params.not_before, params.not_after) = validity_period(now, lifetime_s)?;
        let certificate = params.signed_by(&key, &self.issuer(from)?).map_err(to_error)?;
        Ok(CertAndKey { certificate: certificate.pem(), key: sec1_pem(&key)? })
    }

    /// Signs a CSR under the policy of `signer`. The certificate is valid for `ttl_s`
    /// seconds, capped at the lifetime of other certificates.
    ///
    /// # Errors
    /// Fails if the CSR is malformed or the signer does not allow its subject.
    pub fn sign(
        &self,
        request: &str,
        signer: &str,
        ttl_s: Option<i64>,
        now: i64,
    ) -> Result<String, Error> {
        let mut request = CertificateSigningRequestParams::from_pem(request).map_err(to_error)?;
        let (name, groups) = parse_subject(&request.params.distinguished_name);
        let is_node = name.starts_with(NODE_USER_PREFIX) && groups == [NODES_GROUP];
        let hosts = &mut request.params.subject_alt_names;
        let is_host = |name: &SanType| matches!(name, SanType::DnsName(_) | SanType::IpAddress(_));
        match signer {
            NODE_SIGNER | KUBELET_SERVING_SIGNER if !is_node => {
                return Err(Error(format!("{name:?} is not a node in group {NODES_GROUP}")));
            }
            KUBELET_SERVING_SIGNER if hosts.is_empty() || !hosts.iter().all(is_host) => {
                return Err(to_error(
                    "a serving certificate needs DNS names or IP addresses, and no other names",
                ));
            }
            NODE_SIGNER | KUBELET_SERVING_SIGNER => {}
            CLIENT_SIGNER if groups.iter().any(|group| group == MASTERS_GROUP) => {
                return Err(Error(format!(
                    "certificates for group {MASTERS_GROUP} cannot be requested"
                )));
            }
            CLIENT_SIGNER => {}
            other => return Err(Error(format!("unsupported signer {other}"))),
        }
        let (usage, from) = if signer == KUBELET_SERVING_SIGNER {
            (ExtendedKeyUsagePurpose::ServerAuth, Phase::Serving)
        } else {
            hosts.clear();
            (ExtendedKeyUsagePurpose::ClientAuth, Phase::Issuing)
        };
        request.params.is_ca = IsCa::ExplicitNoCa;
        request.params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        request.params.extended_key_usages = vec![usage];
        let lifetime_s = self.lifetime_s.unwrap_or(YEAR_S).min(ttl_s.unwrap_or(i64::MAX));
        (request.params.not_before, request.params.not_after) = validity_period(now, lifetime_s)?;
        Ok(request.signed_by(&self.issuer(from)?).map_err(to_error)?.pem())
    }

    /// Returns the token signing key.
    ///
    /// # Errors
    /// Fails if the stored key is corrupt.
    pub fn token_key(&self) -> Result<TokenKey, Error> {
        let parse = |pem: &str| -> Result<_, Error> {
            let der = KeyPair::from_pem(pem).map_err(to_error)?.serialize_der();
            let (algorithm, random) = (&ECDSA_P256_SHA256_FIXED_SIGNING, SystemRandom::new());
            Ok(Arc::new(EcdsaKeyPair::from_pkcs8(algorithm, &der, &random).map_err(to_error)?))
        };
        let old = parse(&self.token_key)?;
        Ok(match &self.next_token_key {
            None => TokenKey { pair: old, other: None },
            Some(next) if next.phase >= Phase::Issuing => {
                TokenKey { pair: parse(&next.key)?, other: Some(old) }
            }
            Some(next) => TokenKey { pair: old, other: Some(parse(&next.key)?) },
        })
    }
}

/// Returns a PEM-encoded CA certificate for `key`.
fn self_signed(name: &str, key: &KeyPair, now: i64) -> Result<String, Error> {
    let mut params = CertificateParams::new(Vec::new()).map_err(to_error)?;
    params.distinguished_name = distinguished_name(name, &[]);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::DigitalSignature];
    (params.not_before, params.not_after) = validity_period(now, CA_VALIDITY_YEARS * YEAR_S)?;
    Ok(params.self_signed(key).map_err(to_error)?.pem())
}

fn distinguished_name(name: &str, groups: &[String]) -> DistinguishedName {
    let mut dn = DistinguishedName::new();
    // Only one organization is supported, because rcgen keeps one value per attribute type.
    if let Some(group) = groups.first() {
        dn.push(DnType::OrganizationName, group.as_str());
    }
    dn.push(DnType::CommonName, name);
    dn
}

fn validity_period(now: i64, lifetime_s: i64) -> Result<(OffsetDateTime, OffsetDateTime), Error> {
    let to_datetime = |seconds| OffsetDateTime::from_unix_timestamp(seconds).map_err(to_error);
    Ok((to_datetime(now - BACKDATE_S.min(lifetime_s / 10))?, to_datetime(now + lifetime_s)?))
}

/// Returns the user and groups in a distinguished name.
fn parse_subject(dn: &DistinguishedName) -> (String, Vec<String>) {
    let attribute = |dn_type| match dn.get(&dn_type) {
        Some(DnValue::Utf8String(text)) => Some(text.clone()),
        Some(DnValue::PrintableString(text)) => Some(text.as_str().to_owned()),
        Some(DnValue::Ia5String(text)) => Some(text.as_str().to_owned()),
        _ => None,
    };
    (
        attribute(DnType::CommonName).unwrap_or_default(),
        attribute(DnType::OrganizationName).into_iter().collect(),
    )
}

/// Returns the user and groups in a CSR's subject.
///
/// # Errors
/// Fails if the CSR is malformed.
pub fn csr_subject(request: &str) -> Result<(String, Vec<String>), Error> {
    let request = CertificateSigningRequestParams::from_pem(request).map_err(to_error)?;
    Ok(parse_subject(&request.params.distinguished_name))
}

/// Generates a PEM-encoded CSR and its private key.
///
/// # Errors
/// Fails if the system random number generator is unavailable.
pub fn generate_csr(name: &str, groups: &[String]) -> Result<CertAndKey, Error> {
    let key = generate_key()?;
    let mut params = CertificateParams::new(Vec::new()).map_err(to_error)?;
    params.distinguished_name = distinguished_name(name, groups);
    let certificate = params.serialize_request(&key).map_err(to_error)?.pem().map_err(to_error)?;
    Ok(CertAndKey { certificate, key: key.serialize_pem() })
}

/// Returns a name or address in a CSR by which pods know the API, or which would cover one.
pub(crate) fn api_host_in(request: &str, services: crate::settings::Subnet) -> Option<String> {
    let hosts = CertificateSigningRequestParams::from_pem(request).ok()?.params.subject_alt_names;
    hosts.iter().find_map(|host| match host {
        SanType::DnsName(name) => {
            let name = name.as_str().trim_end_matches('.').to_ascii_lowercase();
            let is_api = ["kubernetes", "kubernetes.default", "localhost"].contains(&name.as_str())
                || name.starts_with("kubernetes.default.");
            (is_api || name.contains('*')).then_some(name)
        }
        SanType::IpAddress(ip) => {
            let is_service =
                matches!(ip.to_canonical(), std::net::IpAddr::V4(ip) if services.contains(ip));
            (is_service || ip.is_loopback()).then(|| ip.to_string())
        }
        _ => None,
    })
}

/// Returns the subject alternative names for a member's API server.
#[must_use]
pub fn api_server_hosts(addresses: &[IpAddr], domain: &str) -> Vec<String> {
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

/// Signs and verifies service account tokens.
#[derive(Clone)]
pub struct TokenKey {
    pair: Arc<EcdsaKeyPair>,
    /// During a rotation, the key that only verifies.
    other: Option<Arc<EcdsaKeyPair>>,
}

impl std::fmt::Debug for TokenKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("TokenKey")
    }
}

/// The object that a token is bound to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BoundObject {
    /// One of [`BOUND_KINDS`].
    pub kind: String,
    /// The object's name.
    pub name: String,
    /// The object's UID. Empty for the Secret that stores the token.
    pub uid: String,
}

/// Kinds that a token can be bound to, with their claim names.
pub const BOUND_KINDS: [(&str, &str); 3] = [("Pod", "pod"), ("Secret", "secret"), ("Node", "node")];

/// The claims of a service account token.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Claims {
    /// The `jti`, by which audit events can be traced to a token. Empty for a token in a Secret.
    pub id: String,
    /// Namespace of the service account.
    pub namespace: String,
    /// Name of the service account.
    pub account: String,
    /// UID of the service account.
    pub uid: String,
    /// The object whose deletion invalidates the token.
    pub bound: Option<BoundObject>,
    /// The node of a bound pod. It is informational, and its UID is empty if it is not registered.
    pub node: Option<BoundObject>,
    /// Intended audiences. Empty means the API server.
    pub audiences: Vec<String>,
    /// Issue time in Unix seconds.
    pub issued_at: i64,
    /// Expiration time in Unix seconds.
    pub expires_at: i64,
    /// The requested expiration time, if the token was given a longer lifetime.
    pub warn_after: Option<i64>,
}

/// Returns the OpenID Connect discovery document of the token issuer.
#[must_use]
pub fn openid_configuration() -> Value {
    json!({
        "issuer": ISSUER, "jwks_uri": format!("{ISSUER}/openid/v1/jwks"),
        "response_types_supported": ["id_token"], "subject_types_supported": ["public"],
        "id_token_signing_alg_values_supported": ["ES256"],
    })
}

fn key_id(pair: &EcdsaKeyPair) -> String {
    URL_SAFE_NO_PAD.encode(digest(&SHA256, pair.public_key().as_ref()))
}

fn is_signed_by(pair: &EcdsaKeyPair, token: &str) -> bool {
    let public = pair.public_key().as_ref().to_vec();
    Verifier::Public(UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, public)).has_signed(token)
}

impl TokenKey {
    /// Returns the `kid` of the tokens that are signed now.
    pub(crate) fn id(&self) -> String {
        key_id(&self.pair)
    }

    /// Returns whether `token` is from the key that signs now.
    pub(crate) fn has_signed(&self, token: &str) -> bool {
        is_signed_by(&self.pair, token)
    }

    fn trusted(&self) -> impl Iterator<Item = &Arc<EcdsaKeyPair>> {
        std::iter::once(&self.pair).chain(&self.other)
    }

    /// Returns the public keys as a JSON Web Key Set (RFC 7517).
    #[must_use]
    pub fn key_set(&self) -> Value {
        let keys = self.trusted().map(|pair| {
            // An uncompressed P-256 point is a tag byte and two coordinates.
            let (x, y) = pair.public_key().as_ref()[1..].split_at(32);
            json!({
                "use": "sig", "kty": "EC", "kid": key_id(pair), "crv": "P-256", "alg": "ES256",
                "x": URL_SAFE_NO_PAD.encode(x), "y": URL_SAFE_NO_PAD.encode(y),
            })
        });
        json!({ "keys": keys.collect::<Value>() })
    }

    /// Returns a signed JWT with the given claims.
    ///
    /// # Errors
    /// Fails if the system random number generator is unavailable.
    pub fn sign(&self, claims: &Claims) -> Result<String, &'static str> {
        let mut private_claims = json!({
            "namespace": claims.namespace,
            "serviceaccount": { "name": claims.account, "uid": claims.uid },
        });
        for (kind, field) in BOUND_KINDS {
            if let Some(BoundObject { name, uid, .. }) =
                claims.bound.iter().chain(&claims.node).find(|bound| bound.kind == kind)
            {
                private_claims[field] = json!({ "name": name, "uid": uid });
            }
        }
        if let Some(time) = claims.warn_after {
            private_claims["warnafter"] = time.into();
        }
        let default_audiences = [ISSUER.to_owned()];
        let audiences =
            if claims.audiences.is_empty() { &default_audiences[..] } else { &claims.audiences };
        let mut payload = json!({
            "iss": ISSUER, "aud": audiences, "iat": claims.issued_at, "nbf": claims.issued_at, "exp": claims.expires_at,
            "sub": format!("system:serviceaccount:{}:{}", claims.namespace, claims.account), "kubernetes.io": private_claims,
        });
        if !claims.id.is_empty() {
            payload["jti"] = claims.id.as_str().into();
        }
        let header = json!({ "alg": "ES256", "kid": self.id(), "typ": "JWT" });
        jwt::encode(&header, &payload, |text| self.pair.sign(&SystemRandom::new(), text).ok())
            .ok_or("failed to sign token: system random number generator is unavailable")
    }

    /// Returns the claims if the signature is valid and the token has not expired. The caller must
    /// check the audience.
    #[must_use]
    pub fn verify(&self, token: &str, now: i64) -> Option<Claims> {
        self.trusted().find(|pair| is_signed_by(pair, token))?;
        Self::unverified_claims(token, now)
    }

    /// Returns what an unexpired token claims. Anybody may have written it.
    pub(crate) fn unverified_claims(token: &str, now: i64) -> Option<Claims> {
        let payload: Value = jwt::claims(token)?;
        let expires_at = payload["exp"].as_i64()?;
        let audiences: Vec<String> = payload["aud"]
            .as_array()?
            .iter()
            .filter_map(|audience| audience.as_str().map(str::to_owned))
            .collect();
        if expires_at <= now {
            return None;
        }
        let private_claims = &payload["kubernetes.io"];
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let named = BOUND_KINDS.iter().filter(|(_, field)| private_claims[field].is_object());
        let mut named = named.map(|(kind, field)| BoundObject {
            kind: (*kind).to_owned(),
            name: text(&private_claims[field]["name"]),
            uid: text(&private_claims[field]["uid"]),
        });
        Some(Claims {
            id: text(&payload["jti"]),
            namespace: text(&private_claims["namespace"]),
            account: text(&private_claims["serviceaccount"]["name"]),
            uid: text(&private_claims["serviceaccount"]["uid"]),
            bound: named.next(),
            node: named.next(),
            audiences,
            issued_at: payload["iat"].as_i64()?,
            expires_at,
            warn_after: private_claims["warnafter"].as_i64(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_expired_and_foreign_tokens() {
        let ca = ClusterCa::generate(0).unwrap();
        let claims = Claims {
            id: "i".into(),
            namespace: "a".into(),
            account: "default".into(),
            uid: "u".into(),
            bound: Some(BoundObject { kind: "Pod".into(), name: "p".into(), uid: "v".into() }),
            node: Some(BoundObject { kind: "Node".into(), name: "n".into(), uid: "w".into() }),
            audiences: vec![ISSUER.into()],
            issued_at: 100,
            expires_at: 200,
            warn_after: Some(120),
        };
        let key = ca.token_key().unwrap();
        let token = key.sign(&claims).unwrap();
        assert_eq!(key.verify(&token, 150), Some(claims));
        assert_eq!(key.verify(&token, 200), None);
        assert_eq!(ClusterCa::generate(0).unwrap().token_key().unwrap().verify(&token, 150), None);
    }

    #[test]
    fn signers_restrict_subjects() {
        let ca = ClusterCa::generate(0).unwrap();
        let request =
            |name: &str, group: &str| generate_csr(name, &[group.to_owned()]).unwrap().certificate;
        let node = request("system:node:a", "system:nodes");
        assert_eq!(
            csr_subject(&node).unwrap(),
            ("system:node:a".to_owned(), vec!["system:nodes".to_owned()])
        );
        assert!(ca.sign(&node, NODE_SIGNER, None, 0).is_ok());
        assert!(ca.sign(&node, KUBELET_SERVING_SIGNER, None, 0).is_err(), "it names no host");
        assert!(ca.sign("nothing", NODE_SIGNER, None, 0).is_err());
        assert!(ca.sign(&request("eve", "system:nodes"), NODE_SIGNER, None, 0).is_err());
        assert!(ca.sign(&request("eve", "writers"), CLIENT_SIGNER, None, 0).is_ok());
        assert!(ca.sign(&request("eve", MASTERS_GROUP), CLIENT_SIGNER, None, 0).is_err());
        assert!(ca.sign(&node, "example.com/mine", None, 0).is_err());
    }

    #[test]
    fn hosts_of_the_api_are_recognized() {
        let services = crate::settings::Settings::default().services;
        let is_api = |host: &str| {
            let params = CertificateParams::new(["node-1".to_owned(), host.to_owned()]).unwrap();
            let request = params.serialize_request(&generate_key().unwrap()).unwrap();
            api_host_in(&request.pem().unwrap(), services).is_some()
        };
        for host in
            "Kubernetes kubernetes.default.svc. *.default.svc 10.96.0.1 127.0.0.1".split(' ')
        {
            assert!(is_api(host), "{host}");
        }
        assert!(!is_api("kubernetes-1.example") && !is_api("192.0.2.1"));
    }
}
