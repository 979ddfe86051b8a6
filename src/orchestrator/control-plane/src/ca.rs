//! The cluster CA. It signs member, administrator and node certificates, and service account
//! tokens. It is generated once, and the first write to the store wins.

use std::{net::IpAddr, sync::Arc};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName,
    DnType, DnValue, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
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
use time::{Duration, OffsetDateTime};

/// The superuser group.
pub const MASTERS_GROUP: &str = "system:masters";
/// The store key of the CA.
pub const STORAGE_KEY: &str = "/registry/tripod.io/authority";
/// Store key of the CA that signs only the members' client certificates for aggregated API servers.
/// It is separate so that no approved CSR can yield a certificate that may speak for other users.
pub const FRONT_PROXY_STORAGE_KEY: &str = "/registry/tripod.io/front-proxy-authority";
/// Common name of those client certificates.
pub const FRONT_PROXY_USER: &str = "front-proxy-client";
/// Certificates are backdated by this much to tolerate clock skew.
const BACKDATE_S: i64 = 3600;
const YEAR_S: i64 = 365 * 24 * 3600;
const CA_VALIDITY_YEARS: i64 = 10;
/// Signer name for node client certificates.
pub const NODE_SIGNER: &str = "kubernetes.io/kube-apiserver-client-kubelet";
/// Signer name for all other API client certificates.
const CLIENT_SIGNER: &str = "kubernetes.io/kube-apiserver-client";
/// All supported signer names.
pub const SIGNERS: [&str; 2] = [NODE_SIGNER, CLIENT_SIGNER];
/// User name prefix and group of nodes.
const NODE_USER_PREFIX: &str = "system:node:";
const NODES_GROUP: &str = "system:nodes";
/// The `iss` claim of tokens.
pub(crate) const ISSUER: &str = "https://kubernetes.default.svc";

/// The CA certificate and signing keys, as persisted in the store.
#[derive(Clone, Serialize, Deserialize)]
pub struct ClusterCa {
    /// The PEM-encoded CA certificate.
    pub certificate: String,
    /// The PEM-encoded CA private key.
    key: String,
    /// The PEM-encoded token signing key.
    token_key: String,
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
        let mut params = CertificateParams::new(Vec::new()).map_err(to_error)?;
        params.distinguished_name = distinguished_name("kubernetes", &[]);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::DigitalSignature];
        (params.not_before, params.not_after) = validity_period(now, CA_VALIDITY_YEARS)?;
        let key = generate_key()?;
        let certificate = params.self_signed(&key).map_err(to_error)?.pem();
        let token_key = generate_key()?.serialize_pem();
        Ok(Self { certificate, key: key.serialize_pem(), token_key })
    }

    fn issuer(&self) -> Result<Issuer<'static, KeyPair>, Error> {
        let key = KeyPair::from_pem(&self.key).map_err(to_error)?;
        Issuer::from_ca_cert_pem(&self.certificate, key).map_err(to_error)
    }

    /// Issues a certificate that is valid for one year.
    ///
    /// # Errors
    /// Fails if key generation or signing fails.
    pub fn issue(&self, subject: &Subject, now: i64) -> Result<CertAndKey, Error> {
        let key = generate_key()?;
        let mut params = CertificateParams::new(subject.hosts.clone()).map_err(to_error)?;
        params.distinguished_name = distinguished_name(&subject.name, &subject.groups);
        params.extended_key_usages.push(if subject.hosts.is_empty() {
            ExtendedKeyUsagePurpose::ClientAuth
        } else {
            ExtendedKeyUsagePurpose::ServerAuth
        });
        (params.not_before, params.not_after) = validity_period(now, 1)?;
        let certificate = params.signed_by(&key, &self.issuer()?).map_err(to_error)?;
        Ok(CertAndKey { certificate: certificate.pem(), key: key.serialize_pem() })
    }

    /// Signs a client CSR under the policy of `signer`. The certificate is valid for `ttl_s`
    /// seconds, capped at one year.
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
        match signer {
            NODE_SIGNER if !is_node => {
                return Err(Error(format!("{name:?} is not a node in group {NODES_GROUP}")));
            }
            NODE_SIGNER => {}
            CLIENT_SIGNER if groups.iter().any(|group| group == MASTERS_GROUP) => {
                return Err(Error(format!(
                    "certificates for group {MASTERS_GROUP} cannot be requested"
                )));
            }
            CLIENT_SIGNER => {}
            other => return Err(Error(format!("unsupported signer {other}"))),
        }
        request.params.is_ca = IsCa::ExplicitNoCa;
        request.params.subject_alt_names.clear();
        request.params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        request.params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        let (not_before, not_after) = validity_period(now, 1)?;
        let requested =
            ttl_s.map(|seconds| not_before.saturating_add(Duration::seconds(seconds + BACKDATE_S)));
        request.params.not_before = not_before;
        request.params.not_after =
            requested.map_or(not_after, |requested| requested.min(not_after));
        Ok(request.signed_by(&self.issuer()?).map_err(to_error)?.pem())
    }

    /// Returns the token signing key.
    ///
    /// # Errors
    /// Fails if the stored key is corrupt.
    pub fn token_key(&self) -> Result<TokenKey, Error> {
        let der = KeyPair::from_pem(&self.token_key).map_err(to_error)?.serialize_der();
        let pair =
            EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &der, &SystemRandom::new());
        Ok(TokenKey { pair: Arc::new(pair.map_err(to_error)?) })
    }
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

fn validity_period(now: i64, years: i64) -> Result<(OffsetDateTime, OffsetDateTime), Error> {
    let to_datetime = |seconds| OffsetDateTime::from_unix_timestamp(seconds).map_err(to_error);
    Ok((to_datetime(now - BACKDATE_S)?, to_datetime(now + years * YEAR_S)?))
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
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claims {
    /// Namespace of the service account.
    pub namespace: String,
    /// Name of the service account.
    pub account: String,
    /// UID of the service account.
    pub uid: String,
    /// The object whose deletion invalidates the token.
    pub bound: Option<BoundObject>,
    /// Intended audiences. Empty means the API server.
    pub audiences: Vec<String>,
    /// Issue time in Unix seconds.
    pub issued_at: i64,
    /// Expiration time in Unix seconds.
    pub expires_at: i64,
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

impl TokenKey {
    fn id(&self) -> String {
        URL_SAFE_NO_PAD.encode(digest(&SHA256, self.pair.public_key().as_ref()))
    }

    /// Returns the public key as a JSON Web Key Set (RFC 7517).
    #[must_use]
    pub fn key_set(&self) -> Value {
        // An uncompressed P-256 point is a tag byte and two coordinates.
        let (x, y) = self.pair.public_key().as_ref()[1..].split_at(32);
        json!({ "keys": [{
            "use": "sig", "kty": "EC", "kid": self.id(), "crv": "P-256", "alg": "ES256",
            "x": URL_SAFE_NO_PAD.encode(x), "y": URL_SAFE_NO_PAD.encode(y),
        }] })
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
                claims.bound.as_ref().filter(|bound| bound.kind == kind)
            {
                private_claims[field] = json!({ "name": name, "uid": uid });
            }
        }
        let default_audiences = [ISSUER.to_owned()];
        let audiences =
            if claims.audiences.is_empty() { &default_audiences[..] } else { &claims.audiences };
        let payload = json!({
            "iss": ISSUER, "aud": audiences, "iat": claims.issued_at, "nbf": claims.issued_at, "exp": claims.expires_at,
            "sub": format!("system:serviceaccount:{}:{}", claims.namespace, claims.account), "kubernetes.io": private_claims,
        });
        let header = json!({ "alg": "ES256", "kid": self.id(), "typ": "JWT" });
        let header = URL_SAFE_NO_PAD.encode(header.to_string());
        let text = format!("{header}.{}", URL_SAFE_NO_PAD.encode(payload.to_string()));
        let signature = self.pair.sign(&SystemRandom::new(), text.as_bytes());
        let signature = signature
            .map_err(|_| "failed to sign token: system random number generator is unavailable")?;
        Ok(format!("{text}.{}", URL_SAFE_NO_PAD.encode(signature)))
    }

    /// Returns the claims if the signature is valid and the token has not expired. The caller must
    /// check the audience.
    #[must_use]
    pub fn verify(&self, token: &str, now: i64) -> Option<Claims> {
        let (text, signature) = token.rsplit_once('.')?;
        let signature = URL_SAFE_NO_PAD.decode(signature).ok()?;
        let public =
            UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, self.pair.public_key().as_ref());
        public.verify(text.as_bytes(), &signature).ok()?;
        let payload: Value =
            serde_json::from_slice(&URL_SAFE_NO_PAD.decode(text.split_once('.')?.1).ok()?).ok()?;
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
        let bound = BOUND_KINDS.iter().find(|(_, field)| private_claims[field].is_object());
        let bound = bound.map(|(kind, field)| BoundObject {
            kind: (*kind).to_owned(),
            name: text(&private_claims[field]["name"]),
            uid: text(&private_claims[field]["uid"]),
        });
        Some(Claims {
            namespace: text(&private_claims["namespace"]),
            account: text(&private_claims["serviceaccount"]["name"]),
            uid: text(&private_claims["serviceaccount"]["uid"]),
            bound,
            audiences,
            issued_at: payload["iat"].as_i64()?,
            expires_at,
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
            namespace: "a".into(),
            account: "default".into(),
            uid: "u".into(),
            bound: Some(BoundObject { kind: "Pod".into(), name: "p".into(), uid: "v".into() }),
            audiences: vec![ISSUER.into()],
            issued_at: 100,
            expires_at: 200,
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
        assert!(ca.sign("nothing", NODE_SIGNER, None, 0).is_err());
        assert!(ca.sign(&request("eve", "system:nodes"), NODE_SIGNER, None, 0).is_err());
        assert!(ca.sign(&request("eve", "writers"), CLIENT_SIGNER, None, 0).is_ok());
        assert!(ca.sign(&request("eve", MASTERS_GROUP), CLIENT_SIGNER, None, 0).is_err());
        assert!(ca.sign(&node, "example.com/mine", None, 0).is_err());
    }
}
