//! Authentication by client certificate, by the headers of a proxy, or by bearer token: a static one,
//! that of a service account, a [bootstrap token](bootstrap), an [ID token](oidc), or one that a
//! [webhook] knows.

mod bootstrap;
pub(crate) mod config;
pub(crate) mod methods;
mod oidc;
pub(crate) mod webhook;

use std::{collections::BTreeMap, sync::Arc};

use base64::{
    Engine as _,
    engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD},
};
use hyper::{
    HeaderMap,
    header::{AUTHORIZATION, HeaderValue, SEC_WEBSOCKET_PROTOCOL},
};
use parking_lot::RwLock;
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};
use tripod_kube_api::{kinds::find_by_kind, meta::text, status::Status, time};

use self::{methods::Methods, oidc::Oidc};
use crate::{
    ca::{BoundObject, Claims, ISSUER, TokenKey},
    cache::WatchCache,
    object::Object,
    outbound::Client,
    resources::{nodes, service_accounts},
    settings::Environment,
};

/// The subject of a client certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Certificate {
    /// Common name: the user.
    pub name: String,
    /// Organizations: the groups.
    pub groups: Vec<String>,
    /// Whether the CA of authenticating proxies has issued it. It then names no user.
    pub is_proxy: bool,
}

/// An authenticated or anonymous user.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct User {
    /// The user name that role bindings refer to.
    pub name: String,
    /// The user's groups.
    pub groups: Vec<String>,
    /// The UID, for service accounts.
    pub uid: String,
    /// Further facts about the credential, such as the pod that a token is bound to.
    pub extra: BTreeMap<String, Vec<String>>,
}

/// The group of node agents.
pub(crate) const NODES_GROUP: &str = "system:nodes";
const AUTHENTICATED: &str = "system:authenticated";
const UNAUTHENTICATED: &str = "system:unauthenticated";
const ANONYMOUS: &str = "system:anonymous";
/// Prefix of the keys that Kubernetes defines for [`User::extra`].
const EXTRA_PREFIX: &str = "authentication.kubernetes.io/";
/// Prefix of the websocket subprotocol in which a browser sends its token, as it cannot set headers.
const TOKEN_PROTOCOL: &str = "base64url.bearer.authorization.k8s.io.";
/// How long a token outlives the `deletionTimestamp` of its account or bound object, in seconds.
const DELETION_LEEWAY_S: i64 = 60;
/// The lifetime that a pod's default token asks for. Kubernetes recognizes the token by this value.
pub(crate) const POD_TOKEN_TTL_S: i64 = 3607;
/// The lifetime that it gets, for programs that read it only at startup. It ends with its pod.
const EXTENDED_TTL_S: i64 = 365 * 24 * 3600;
/// Annotation of a token Secret whose token a rotation has replaced. See [`replacement_digest`].
pub(crate) const REPLACED_ANNOTATION: &str = "tripod.io/replaced-token";

/// Returns the value of [`REPLACED_ANNOTATION`], which keeps the `old` token valid until its key is
/// retired. It covers `new` too, so that removing that from the Secret revokes both.
pub(crate) fn replacement_digest(old: &str, new: &[u8]) -> String {
    STANDARD.encode(digest(&SHA256, &[old.as_bytes(), b" ", new].concat()))
}

/// What a token is looked up by, so that the time of a comparison says nothing about it.
type TokenDigest = Box<[u8]>;

fn token_digest(token: &str) -> TokenDigest {
    digest(&SHA256, token.as_bytes()).as_ref().into()
}

/// Returns whether a Secret contains `token` or its replacement.
fn holds_token(secret: &Value, token: &str) -> bool {
    let held = STANDARD.decode(text(secret, "data.token")).unwrap_or_default();
    let replaced = &secret["metadata"]["annotations"][REPLACED_ANNOTATION];
    held == token.as_bytes() || *replaced == replacement_digest(token, &held)
}

/// Returns the [`User::extra`] that identifies a JWT by its `jti`, if it has one.
fn credential_id(jti: &str) -> BTreeMap<String, Vec<String>> {
    let entry = || (format!("{EXTRA_PREFIX}credential-id"), vec![format!("JTI={jti}")]);
    (!jti.is_empty()).then(entry).into_iter().collect()
}

/// Removes the bearer token from a request, so that it reaches no other server, and returns it.
fn take_token(headers: &mut HeaderMap) -> Result<Option<String>, Status> {
    let header = headers.remove(AUTHORIZATION);
    let header = header.as_ref().and_then(|value| value.to_str().ok()?.trim().split_once(' '));
    let bearer = header.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"));
    let (mut tokens, mut others) = (Vec::new(), Vec::new());
    for value in headers.get_all(SEC_WEBSOCKET_PROTOCOL) {
        for protocol in value.as_bytes().split(|byte| *byte == b',').map(<[u8]>::trim_ascii) {
            match protocol.strip_prefix(TOKEN_PROTOCOL.as_bytes()) {
                Some(encoded) => tokens.push(URL_SAFE_NO_PAD.decode(encoded)),
                None => others.push(protocol),
            }
        }
    }
    let others = others.join(&b", "[..]);
    if !tokens.is_empty() {
        headers.remove(SEC_WEBSOCKET_PROTOCOL);
        let kept = HeaderValue::from_bytes(&others).ok().filter(|it| !it.is_empty());
        headers.extend(kept.map(|value| (SEC_WEBSOCKET_PROTOCOL, value)));
    }
    match (bearer, &tokens[..]) {
        (Some((_, token)), _) => Ok(Some(token.trim().to_owned())),
        (None, []) => Ok(None),
        // The handshake needs another subprotocol to accept.
        (None, [Ok(token)]) if !others.is_empty() => {
            Ok(Some(String::from_utf8_lossy(token).into()))
        }
        _ => Err(Status::unauthorized()),
    }
}

impl User {
    /// Returns whether the user is a member of `group`.
    #[must_use]
    pub fn is_in_group(&self, group: &str) -> bool {
        self.groups.iter().any(|name| name == group)
    }

    fn anonymous() -> Self {
        Self {
            name: ANONYMOUS.to_owned(),
            groups: vec![UNAUTHENTICATED.to_owned()],
            ..Self::default()
        }
    }

    /// Adds the group of all users with credentials, unless their source has said otherwise.
    fn authenticated(mut self) -> Self {
        let is_decided = self.is_in_group(AUTHENTICATED) || self.is_in_group(UNAUTHENTICATED);
        if !is_decided && self.name != ANONYMOUS {
            self.groups.push(AUTHENTICATED.to_owned());
        }
        self
    }

    /// Returns the user's `UserInfo`.
    pub(crate) fn info(&self) -> Value {
        let mut info = json!({ "username": self.name, "groups": self.groups });
        if !self.uid.is_empty() {
            info["uid"] = self.uid.as_str().into();
        }
        if !self.extra.is_empty() {
            info["extra"] = json!(self.extra);
        }
        info
    }

    /// Creates a user and adds the groups implied by its name.
    #[must_use]
    pub fn new(name: String, mut groups: Vec<String>, uid: String) -> Self {
        if name == ANONYMOUS {
            return Self::anonymous();
        }
        let account =
            name.strip_prefix("system:serviceaccount:").and_then(|rest| rest.split_once(':'));
        if let Some((namespace, _)) = account.filter(|_| groups.is_empty()) {
            groups = vec![
                "system:serviceaccounts".to_owned(),
                format!("system:serviceaccounts:{namespace}"),
            ];
        }
        if !groups.iter().any(|group| group == AUTHENTICATED) {
            groups.push(AUTHENTICATED.to_owned());
        }
        Self { name, groups, uid, extra: BTreeMap::new() }
    }
}

/// Authenticates API requests.
#[derive(Debug)]
pub(crate) struct Authenticator {
    key: RwLock<TokenKey>,
    env: Arc<dyn Environment>,
    cache: Arc<WatchCache>,
    pub(crate) methods: Arc<Methods>,
}

impl Authenticator {
    /// Creates an authenticator. `cache` is used to look up the objects that tokens refer to.
    #[must_use]
    pub(crate) fn new(key: TokenKey, env: Arc<dyn Environment>, cache: Arc<WatchCache>) -> Self {
        Self { key: key.into(), env, cache, methods: Arc::default() }
    }

    /// Replaces the keys that sign and verify tokens.
    pub(crate) fn set_key(&self, key: TokenKey) {
        *self.key.write() = key;
    }

    /// Returns the user of a request for `path`, and removes its credentials from `headers`. As in
    /// Kubernetes, a certificate takes precedence over a token.
    ///
    /// # Errors
    /// Returns `Unauthorized` if the credentials are invalid, or if there are none but must be.
    pub(crate) async fn authenticate(
        &self,
        path: &str,
        headers: &mut HeaderMap,
        certificate: Option<&Certificate>,
        client: &Arc<Client>,
    ) -> Result<User, Status> {
        let (token, proxy) = (take_token(headers), &self.methods.proxy);
        let proxied = proxy.take_user(headers);
        let may_be_anonymous = certificate.is_none_or(|certificate| !certificate.is_proxy);
        match certificate {
            Some(Certificate { name, is_proxy: true, .. }) => {
                let is_allowed =
                    proxy.allowed_names.is_empty() || proxy.allowed_names.contains(name);
                if let Some(user) = proxied.filter(|_| is_allowed) {
                    return Ok(user.authenticated());
                }
                tracing::debug!(
                    name,
                    is_allowed,
                    "ignored a proxy that is not allowed or names no user"
                );
            }
            Some(Certificate { name, groups, .. }) if !name.is_empty() => {
                let (name, groups) = (name.clone(), groups.clone());
                return Ok(User { name, groups, ..User::default() }.authenticated());
            }
            _ => {}
        }
        let user = match token? {
            Some(token) => self.authenticate_token(&token, &[], client).await.map(|(user, _)| user),
            None => (may_be_anonymous && self.methods.allows_anonymous(path)).then(User::anonymous),
        };
        user.ok_or_else(Status::unauthorized)
    }

    /// Returns the token's user and the matching `audiences`, which default to the API server.
    /// Returns `None` if the token is invalid.
    pub(crate) async fn authenticate_token(
        &self,
        token: &str,
        audiences: &[&str],
        client: &Arc<Client>,
    ) -> Option<(User, Vec<String>)> {
        if let Some(found) = self.service_account(token, audiences) {
            return Some(found);
        }
        let Methods { static_tokens, providers, signing_algorithms, webhook, .. } = &*self.methods;
        let audiences = if audiences.is_empty() { &[ISSUER][..] } else { audiences };
        // These tokens are meant for the API server alone.
        if audiences.contains(&ISSUER) {
            let known = static_tokens.get(&token_digest(token)).cloned();
            let user = match known
                .or_else(|| bootstrap::authenticate(&self.cache, token, self.env.now()))
            {
                None => {
                    Box::pin(Oidc::authenticate(providers, signing_algorithms, token, &*self.env))
                        .await
                }
                user => user,
            };
            if let Some(user) = user {
                return Some((user.authenticated(), vec![ISSUER.to_owned()]));
            }
        }
        let reviewed = Box::pin(webhook.as_ref()?.authenticate(token, audiences, client)).await;
        reviewed.map(|(user, audiences)| (user.authenticated(), audiences))
    }

    /// Authenticates a service account token, unless its account or bound object was deleted.
    fn service_account(&self, token: &str, audiences: &[&str]) -> Option<(User, Vec<String>)> {
        let claims = self.key.read().verify(token, self.env.now())?;
        let requested = if audiences.is_empty() { &[ISSUER][..] } else { audiences };
        let mut matched = claims.audiences.clone();
        matched.retain(|audience| requested.contains(&audience.as_str()));
        if matched.is_empty() {
            return None;
        }
        let mut extra = credential_id(&claims.id);
        for object in claims.bound.iter().chain(&claims.node).filter(|it| it.kind != "Secret") {
            let kind = object.kind.to_lowercase();
            let fields = [("name", &object.name), ("uid", &object.uid)].into_iter();
            extra.extend(fields.filter(|(_, value)| !value.is_empty()).map(|(field, value)| {
                (format!("{EXTRA_PREFIX}{kind}-{field}"), vec![value.clone()])
            }));
        }
        let Claims { namespace, account, uid, bound, .. } = claims;
        let account_object = self.cache.object(service_accounts(), &namespace, &account);
        account_object.filter(|object| *object.uid == *uid && !self.is_deleted(object))?;
        if let Some(BoundObject { kind, name, uid }) = bound {
            let resource = find_by_kind("v1", &kind)?;
            let namespace = if resource.is_namespaced { namespace.as_str() } else { "" };
            let object = self.cache.object(resource, namespace, &name)?;
            // A token stored in a Secret has no UID, so that removing it from there revokes it.
            let is_same_object = if uid.is_empty() {
                holds_token(&object.value(), token)
            } else {
                *object.uid == *uid
            };
            if !is_same_object || self.is_deleted(&object) {
                return None;
            }
        }
        let name = format!("system:serviceaccount:{namespace}:{account}");
        Some((User { extra, ..User::new(name, Vec::new(), uid) }, matched))
    }

    /// Returns whether an object should be gone by now. A finalizer must not keep tokens valid.
    fn is_deleted(&self, object: &Object) -> bool {
        object.is_terminating
            && time::parse(text(&object.value(), "metadata.deletionTimestamp"))
                .is_none_or(|deleted_at| deleted_at < self.env.now() - DELETION_LEEWAY_S)
    }

    /// Returns the keys that verify service account tokens, as a JSON Web Key Set.
    #[must_use]
    pub(crate) fn key_set(&self) -> Value {
        self.key.read().key_set()
    }

    /// Issues a service account token. Returns it with the time by which to replace it. `node` is
    /// that of a bound pod, or empty.
    pub(crate) fn issue(
        &self,
        account: &Value,
        bound: &Value,
        node: &str,
        audiences: &[String],
        ttl_s: i64,
        now: i64,
    ) -> (Result<String, &'static str>, i64) {
        let is_extended = ttl_s == POD_TOKEN_TTL_S
            && bound["kind"] == "Pod"
            && audiences.iter().all(|audience| audience == ISSUER);
        let claims = Claims {
            id: self.env.uid(),
            namespace: text(account, "metadata.namespace").to_owned(),
            account: text(account, "metadata.name").to_owned(),
            uid: text(account, "metadata.uid").to_owned(),
            bound: bound.is_object().then(|| BoundObject {
                kind: text(bound, "kind").to_owned(),
                name: text(bound, "name").to_owned(),
                uid: text(bound, "uid").to_owned(),
            }),
            node: (!node.is_empty()).then(|| BoundObject {
                kind: "Node".to_owned(),
                name: node.to_owned(),
                uid: self
                    .cache
                    .object(nodes(), "", node)
                    .map_or_else(String::new, |it| it.uid.to_string()),
            }),
            audiences: audiences.to_vec(),
            issued_at: now,
            expires_at: now + if is_extended { EXTENDED_TTL_S } else { ttl_s },
            warn_after: is_extended.then_some(now + ttl_s),
        };
        (self.key.read().sign(&claims), now + ttl_s)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use serde_json::json;
    use tripod_kube_api::kinds::Resource;
    use tripod_storage::KeyValue;

    use super::*;
    use crate::{
        ca::ClusterCa,
        resources::{pods, secrets},
        settings::tests::FakeEnvironment,
        store::{WatchEvent, object_key},
    };

    #[test]
    fn token_is_removed_from_the_subprotocols_of_a_websocket() {
        let offered = format!("{TOKEN_PROTOCOL}YS5i, v5.channel.k8s.io").try_into().unwrap();
        let mut headers = HeaderMap::from_iter([(SEC_WEBSOCKET_PROTOCOL, offered)]);
        assert_eq!(take_token(&mut headers), Ok(Some("a.b".to_owned())));
        let remaining: Vec<_> = headers.values().collect();
        assert_eq!(remaining, ["v5.channel.k8s.io"], "a proxy target must not get the token");
    }

    #[test]
    fn token_requires_its_account_and_bound_object() {
        let cache = Arc::new(WatchCache::default());
        let env: Arc<dyn Environment> = Arc::new(FakeEnvironment::default());
        let now = env.now();
        let key = ClusterCa::generate(now).unwrap().token_key().unwrap();
        let authenticator = Authenticator::new(key, env, Arc::clone(&cache));
        let object = |name: &str, uid: &str| json!({ "kind": "Pod", "name": name, "uid": uid, "metadata": { "name": name, "namespace": "n", "uid": uid } });
        let token = |bound: &Value| {
            authenticator.issue(&object("a", "1"), bound, "", &[], 600, now).0.unwrap()
        };
        let (unbound, bound) = (token(&Value::Null), token(&object("p", "2")));
        let is_valid = |objects: &[(&'static Resource, &str, &str)]| {
            let kv = |(resource, name, uid): &(&'static Resource, &str, &str)| KeyValue {
                key: object_key(resource, "n", name).into(),
                value: object(name, uid).to_string().into(),
                ..KeyValue::default()
            };
            let kvs = objects.iter().map(kv).collect();
            cache.apply(WatchEvent::List { revision: 1, kvs }, Duration::ZERO);
            [&unbound, &bound].map(|token| authenticator.service_account(token, &[]).is_some())
        };
        let (account, pod) = ((service_accounts(), "a", "1"), (pods(), "p", "2"));
        assert_eq!(is_valid(&[account, pod]), [true, true]);
        assert_eq!(is_valid(&[account]), [true, false]);
        assert_eq!(is_valid(&[pod]), [false, false]);
        assert_eq!(is_valid(&[(service_accounts(), "a", "another"), pod]), [false, false]);
        // A finalizer does not keep a token valid.
        for (deleted, age_s, expected) in
            [("a", 30, [true, true]), ("a", 90, [false, false]), ("p", 90, [true, false])]
        {
            let kv = |(resource, name, uid): (&'static Resource, &str, &str)| {
                let mut value = object(name, uid);
                if name == deleted {
                    value["metadata"]["deletionTimestamp"] = time::format(now - age_s).into();
                }
                let key = object_key(resource, "n", name).into();
                KeyValue { key, value: value.to_string().into(), ..KeyValue::default() }
            };
            cache.apply(
                WatchEvent::List { revision: 1, kvs: vec![kv(account), kv(pod)] },
                Duration::ZERO,
            );
            let is_valid = |token: &String| authenticator.service_account(token, &[]).is_some();
            assert_eq!([&unbound, &bound].map(is_valid), expected, "{deleted} {age_s}");
        }
        // A Secret-based token is valid only while the Secret contains it.
        let secret_token = token(&json!({ "kind": "Secret", "name": "s" }));
        let is_valid_with = |text: &str| {
            let mut secret = object("s", "3");
            secret["data"]["token"] = STANDARD.encode(text).into();
            let kvs = [(service_accounts(), "a", object("a", "1")), (secrets(), "s", secret)];
            let kv = |(resource, name, value): (&'static Resource, &str, Value)| KeyValue {
                key: object_key(resource, "n", name).into(),
                value: value.to_string().into(),
                ..KeyValue::default()
            };
            let kvs = kvs.into_iter().map(kv).collect();
            cache.apply(WatchEvent::List { revision: 2, kvs }, Duration::ZERO);
            authenticator.service_account(&secret_token, &[]).is_some()
        };
        assert!(is_valid_with(&secret_token) && !is_valid_with("another"));
        // A token is valid only for its own audience.
        let (vault, _) = authenticator.issue(
            &object("a", "1"),
            &Value::Null,
            "",
            &["vault".to_owned()],
            600,
            now,
        );
        let vault = vault.unwrap();
        let matched = |requested: &[&str]| {
            authenticator.service_account(&vault, requested).map(|(_, matched)| matched)
        };
        assert_eq!((matched(&[]), matched(&["db"])), (None, None));
        assert_eq!(matched(&["db", "vault"]), Some(vec!["vault".to_owned()]));
    }
}
