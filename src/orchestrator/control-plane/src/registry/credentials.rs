//! The stored CAs and token key: reading them, rotating them, and finding what has not followed.
//!
//! Each state of the two records has a *version*. A member reports the version that it uses on its
//! Lease, and an agent on its Node once its certificate and its pods' volumes match. A step of a
//! [rotation](crate::ca::rotation) is refused until all of them report the current version. The
//! records are the only state, so any member can continue an interrupted rotation.

use std::{fmt, sync::Arc};

use base64::{
    Engine as _,
    engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD},
};
use parking_lot::{Mutex, RwLock};
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tripod_kube_api::{meta::text, status::Status, time};
use tripod_storage::Revision;

use super::{
    ROOT_CA_CONFIG_MAP, Registry,
    members::{LEASE_DURATION_S, advertised_address},
    put, read,
    transaction::Transaction,
};
use crate::{
    ca::{
        self, Claims, ClusterCa, TokenKey,
        rotation::{Phase, Step, Subject},
    },
    object::Object,
    resources::{config_maps, leases, namespaces, nodes, secrets},
};

/// Annotation of a member's Lease or of a Node with the version that it uses.
pub(super) const VERSION_ANNOTATION: &str = "tripod.io/credentials-version";
/// Annotation of a Node with the expiry of its agent's certificate, in RFC 3339 format.
const EXPIRY_ANNOTATION: &str = "tripod.io/certificate-expiry";
/// The ConfigMap in `kube-system` that tells aggregated servers whom to trust.
pub(crate) const AUTHENTICATION_CONFIG_MAP: &str = "extension-apiserver-authentication";
/// Name prefix of simulated nodes, which have no agent.
const SIMULATED_PREFIX: &str = "simulated-";
/// Maximum number of entries in [`RotationStatus::pending`].
const PENDING_MAX: usize = 20;

/// PEM-encoded CA certificates that change during a rotation. Clones share the value.
#[derive(Clone, Debug, Default)]
pub struct Bundle(Arc<RwLock<String>>);

impl Bundle {
    /// Returns the certificates.
    #[must_use]
    pub fn get(&self) -> String {
        self.0.read().clone()
    }

    /// Replaces the certificates.
    pub fn set(&self, pem: String) {
        *self.0.write() = pem;
    }
}

impl From<&str> for Bundle {
    fn from(pem: &str) -> Self {
        Self(Arc::new(RwLock::new(pem.to_owned())))
    }
}

/// Returns the members' names as they appear in their Leases.
pub type Membership = Box<dyn Fn() -> Vec<String> + Send + Sync>;

/// What a member needs to serve rotations.
#[derive(Default)]
pub struct RotationContext {
    membership: Option<Membership>,
    /// The last version whose ConfigMaps and Secrets were all found up to date.
    published: Mutex<String>,
}

impl RotationContext {
    /// Creates the context of a member.
    #[must_use]
    pub fn new(membership: Membership) -> Self {
        Self { membership: Some(membership), published: Mutex::default() }
    }

    fn membership(&self) -> Vec<String> {
        self.membership.as_ref().map(|membership| membership()).unwrap_or_default()
    }
}

impl fmt::Debug for RotationContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RotationContext").finish_non_exhaustive()
    }
}

/// Both stored records.
#[derive(Clone, Debug)]
pub struct Authorities {
    /// The cluster CA and the token key.
    pub cluster: ClusterCa,
    /// The front-proxy CA.
    pub front_proxy: ClusterCa,
}

impl Authorities {
    /// Gives `registry` the CA certificates that it publishes.
    pub fn set_bundles(&self, registry: &Registry) {
        registry.ca_certificate.set(self.cluster.bundle());
        registry.front_proxy_ca_certificate.set(self.front_proxy.bundle());
    }

    /// Returns a digest that changes with each step of a rotation.
    #[must_use]
    pub fn version(&self) -> String {
        let records = json!([self.cluster, self.front_proxy]).to_string();
        URL_SAFE_NO_PAD.encode(&digest(&SHA256, records.as_bytes()).as_ref()[..12])
    }
}

/// The state of both rotations, as the API reports it to an administrator.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RotationStatus {
    /// The phase of the CAs' rotation.
    pub kubernetes_ca: Phase,
    /// The phase of the token key's rotation.
    pub token_key: Phase,
    /// The PEM-encoded certificate of the CA that signs client certificates.
    pub issuer: String,
    /// Up to 20 members, objects and nodes that have not followed the last step.
    pub pending: Vec<String>,
    /// The node whose certificate expires first, and that time in Unix seconds.
    pub first_node_expiry: Option<(String, i64)>,
}

/// Returns the token in a service account token Secret and its claims, if this cluster issued it
/// for that Secret.
pub(crate) fn secret_token(object: &Object, key: &TokenKey, now: i64) -> Option<(String, Claims)> {
    unverified_secret_token(object, now).filter(|(token, _)| key.verify(token, now).is_some())
}

/// Like [`secret_token`], but the token may be forged or from a retired key.
pub(crate) fn unverified_secret_token(object: &Object, now: i64) -> Option<(String, Claims)> {
    object.field("type").filter(|name| *name == "kubernetes.io/service-account-token")?;
    let token = STANDARD.decode(text(&object.value(), "data.token")).ok()?;
    let token = String::from_utf8(token).ok()?;
    let claims = TokenKey::unverified_claims(&token, now)?;
    let bound = claims.bound.as_ref()?;
    let is_own = bound.kind == "Secret" && bound.uid.is_empty() && *bound.name == *object.key.name;
    (is_own && *claims.namespace == *object.key.namespace).then_some((token, claims))
}

fn annotation<'a>(object: &'a Value, name: &str) -> &'a str {
    object["metadata"]["annotations"][name].as_str().unwrap_or_default()
}

/// Returns `None` if a rotation need not wait for a ConfigMap, and otherwise whether it is
/// immutable. A tenant's finalizer can keep a terminating one forever.
fn stale_config_map(found: Option<&Object>, field: &str, expected: &str) -> Option<bool> {
    let Some(found) = found else { return Some(false) };
    let value = found.value();
    (!found.is_terminating && value["data"][field] != expected).then(|| value["immutable"] == true)
}

impl Registry {
    /// Reads both records.
    ///
    /// # Errors
    /// Fails if the store is unavailable, or a record is missing or corrupt.
    pub async fn authorities(&self, linearizable: bool) -> Result<Authorities, Status> {
        let (cluster, _) = self.authority(ca::STORAGE_KEY, linearizable).await?;
        // This member has now applied the step that wrote `cluster`, which wrote both.
        let (front_proxy, _) = self.authority(ca::FRONT_PROXY_STORAGE_KEY, false).await?;
        Ok(Authorities { cluster, front_proxy })
    }

    async fn authority(
        &self,
        key: &str,
        linearizable: bool,
    ) -> Result<(ClusterCa, Revision), Status> {
        let (_, mut found) = self.store.range(read(key), linearizable).await?;
        let stored =
            found.kvs.pop().ok_or_else(|| Status::internal(format!("{key} is missing")))?;
        // The parser's message could quote a private key.
        let ca = serde_json::from_slice(&stored.value)
            .map_err(|_| Status::internal(format!("{key} is corrupt")))?;
        Ok((ca, stored.mod_revision))
    }

    /// Takes one step of a rotation, or none if it was already taken. With `force`, it does not
    /// wait for the previous step to reach everything.
    ///
    /// # Errors
    /// Returns `Conflict` if the step may succeed later, and `BadRequest` if it is out of order or
    /// the cluster version is too low.
    pub(crate) async fn rotate(
        &self,
        subject: Subject,
        step: Step,
        force: bool,
    ) -> Result<(), Status> {
        let conflict =
            |message| Status { code: 409, reason: "Conflict", message, details: Value::Null };
        let (cluster, cluster_revision) = self.authority(ca::STORAGE_KEY, true).await?;
        let (front_proxy, proxy_revision) =
            self.authority(ca::FRONT_PROXY_STORAGE_KEY, true).await?;
        let previous = cluster.phase(subject);
        let phase = previous.after(step, subject).map_err(Status::bad_request)?;
        if phase == previous {
            return Ok(());
        }
        let mut authorities = Authorities { cluster, front_proxy };
        if !force && step != Step::Abort {
            let pending = self.pending(&authorities)?;
            if !pending.is_empty() {
                return Err(conflict(format!("waiting for {}", pending.join(", "))));
            }
        }
        let (mut transaction, now) = (Transaction::default(), self.env.now());
        let records = [
            (ca::STORAGE_KEY, &mut authorities.cluster, cluster_revision),
            (ca::FRONT_PROXY_STORAGE_KEY, &mut authorities.front_proxy, proxy_revision),
        ];
        let count = if subject == Subject::KubernetesCa { 2 } else { 1 };
        for (key, record, revision) in records.into_iter().take(count) {
            record.rotate(subject, step, now).map_err(Status::internal)?;
            transaction.require(key, revision);
            transaction.extend([put(key, &json!(record))]);
        }
        let changed = || conflict("the keys were changed concurrently; try again".to_owned());
        self.commit(transaction).await?.ok_or_else(changed)?;
        tracing::info!(?subject, %phase, force, "rotation entered a new phase");
        Ok(())
    }

    /// Returns the state of both rotations.
    pub(crate) async fn rotation_status(&self) -> Result<RotationStatus, Status> {
        let authorities = self.authorities(true).await?;
        Ok(RotationStatus {
            kubernetes_ca: authorities.cluster.phase(Subject::KubernetesCa),
            token_key: authorities.cluster.phase(Subject::TokenKey),
            issuer: authorities.cluster.client_issuer().to_owned(),
            pending: self.pending(&authorities)?,
            first_node_expiry: self.first_node_expiry(),
        })
    }

    /// Returns the node whose certificate expires first, and that time in Unix seconds.
    #[must_use]
    pub fn first_node_expiry(&self) -> Option<(String, i64)> {
        let expiries = self.cache.objects(nodes(), "").into_iter().filter_map(|node| {
            let expiry = time::parse(annotation(&node.value(), EXPIRY_ANNOTATION))?;
            Some((node.key.name.to_string(), expiry))
        });
        expiries.min_by_key(|(_, expiry)| *expiry)
    }

    /// Returns what the agent of `node` must trust and hold, and the annotations that it has set.
    /// The version is empty until a refresh of its pods' volumes would yield that version.
    pub(crate) async fn node_credentials(&self, node: &str) -> Result<Value, Status> {
        let authorities = self.authorities(true).await?;
        let (ca, version) = (&authorities.cluster, authorities.version());
        let key = ca.token_key().map_err(Status::internal)?;
        let is_known = *self.rotation.published.lock() == version;
        let is_published = is_known
            || self.stale_members(&version).iter().all(|(_, is_up)| !is_up)
                && self.stale_objects(&authorities, &key).all(|(_, is_immutable)| is_immutable);
        if is_published && !is_known {
            self.rotation.published.lock().clone_from(&version);
        }
        let node = self.cache.object(nodes(), "", node).map(|node| node.value());
        let annotations = node.map(|node| {
            let names = [VERSION_ANNOTATION, EXPIRY_ANNOTATION].into_iter();
            Value::from_iter(names.map(|name| (name, annotation(&node, name))))
        });
        let phases = [Subject::KubernetesCa, Subject::TokenKey].map(|subject| ca.phase(subject));
        Ok(json!({
            "caBundle": ca.bundle(), "issuer": ca.client_issuer(), "tokenKeyId": key.id(),
            "version": if is_published { version.as_str() } else { "" },
            "isRotating": phases != [Phase::Stable; 2], "annotations": annotations,
        }))
    }

    /// Describes what does not use the current version yet.
    fn pending(&self, authorities: &Authorities) -> Result<Vec<String>, Status> {
        let version = authorities.version();
        let key = authorities.cluster.token_key().map_err(Status::internal)?;
        let members = self
            .stale_members(&version)
            .into_iter()
            .map(|(name, is_up)| format!("member {name}{}", if is_up { "" } else { " (down)" }));
        let objects = self.stale_objects(authorities, &key).map(|(name, is_immutable)| {
            format!("{name}{}", if is_immutable { " (immutable: recreate it)" } else { "" })
        });
        let nodes = self.cache.objects(nodes(), "").into_iter().filter(|node| {
            !node.key.name.starts_with(SIMULATED_PREFIX)
                && annotation(&node.value(), VERSION_ANNOTATION) != version
        });
        let nodes = nodes.map(|node| format!("node {}", node.key.name));
        Ok(members.chain(objects).chain(nodes).take(PENDING_MAX).collect())
    }

    /// Returns the members that report another version, and whether each still renews its Lease.
    fn stale_members(&self, version: &str) -> Vec<(String, bool)> {
        let names = self.rotation.membership();
        let all = self.cache.objects(leases(), "kube-system").into_iter();
        let stale = all.filter_map(|lease| {
            advertised_address(&lease)?;
            let lease = lease.value();
            let name = text(&lease, "spec.holderIdentity").to_owned();
            let renewed_at = time::parse(text(&lease, "spec.renewTime")).unwrap_or(0);
            let is_up = self.env.now() - renewed_at < i64::from(LEASE_DURATION_S);
            (names.contains(&name) && annotation(&lease, VERSION_ANNOTATION) != version)
                .then_some((name, is_up))
        });
        stale.collect()
    }

    /// Returns the ConfigMaps and Secrets with an earlier bundle or token, and whether each is
    /// immutable, so that agents must not wait for an update. Skips terminating ones.
    fn stale_objects<'a>(
        &'a self,
        authorities: &Authorities,
        key: &'a TokenKey,
    ) -> impl Iterator<Item = (String, bool)> + use<'a> {
        let (bundle, now) = (authorities.cluster.bundle(), self.env.now());
        let encoded_bundle = STANDARD.encode(&bundle);
        let stale = move |namespace: &str, name: &str, field: &str, expected: &str| {
            let found = self.cache.object(config_maps(), namespace, name);
            stale_config_map(found.as_deref(), field, expected)
                .map(|is_immutable| (format!("configmap {namespace}/{name}"), is_immutable))
        };
        let (field, expected) = ("requestheader-client-ca-file", authorities.front_proxy.bundle());
        let authentication = stale("kube-system", AUTHENTICATION_CONFIG_MAP, field, &expected);
        let active = self.cache.objects(namespaces(), "").into_iter();
        let roots =
            active.filter(|namespace| !namespace.is_terminating).filter_map(move |namespace| {
                stale(&namespace.key.name, ROOT_CA_CONFIG_MAP, "ca.crt", &bundle)
            });
        let tokens = self.cache.objects(secrets(), "").into_iter().filter_map(move |object| {
            let (token, _) = secret_token(&object, key, now).filter(|_| !object.is_terminating)?;
            let secret = object.value();
            (!key.has_signed(&token) || secret["data"]["ca.crt"] != encoded_bundle)
                .then(|| (format!("secret {}", object.key), secret["immutable"] == true))
        });
        authentication.into_iter().chain(roots).chain(tokens)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tripod_storage::KeyValue;

    use super::*;
    use crate::object::Key;

    #[test]
    fn terminating_config_map_holds_up_nothing_and_an_immutable_one_no_agent() {
        let check = |bundle: &str, is_immutable: bool, is_terminating: bool| {
            let mut value = json!({
                "metadata": { "name": ROOT_CA_CONFIG_MAP, "namespace": "team" },
                "data": { "ca.crt": bundle }, "immutable": is_immutable,
            });
            if is_terminating {
                value["metadata"]["deletionTimestamp"] = time::format(1000).into();
            }
            let kv = KeyValue { value: value.to_string().into(), ..KeyValue::default() };
            let key = Key::new("team", ROOT_CA_CONFIG_MAP);
            let object = Object::decode(config_maps(), &key, &kv, Duration::ZERO).unwrap();
            stale_config_map(Some(&object), "ca.crt", "new")
        };
        assert_eq!(stale_config_map(None, "ca.crt", "new"), Some(false));
        assert_eq!(check("new", true, false), None);
        assert_eq!(check("old", false, false), Some(false));
        assert_eq!(check("old", true, false), Some(true));
        assert_eq!(check("old", true, true), None);
    }
}
