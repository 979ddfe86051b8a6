//! Who is calling: by the certificate of the connection, or by a token.

use std::sync::Arc;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use hyper::{HeaderMap, header::AUTHORIZATION};
use serde_json::Value;
use tripod_kube_api::{kinds::find_by_kind, meta::text, status::Status};

use crate::{
    ca::{BoundObject, Claims, ISSUER, TokenKey},
    cache::WatchCache,
    resources::service_accounts,
    settings::Environment,
};

/// Whom a certificate names.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Certificate {
    /// Common name: the user.
    pub name: String,
    /// Organizations: the groups.
    pub groups: Vec<String>,
}

/// A caller.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct User {
    /// The name that rights are given to.
    pub name: String,
    /// Groups that he belongs to.
    pub groups: Vec<String>,
    /// The uid of a service account.
    pub uid: String,
}

/// The group of the agents on nodes.
pub const NODES_GROUP: &str = "system:nodes";
const AUTHENTICATED: &str = "system:authenticated";
const ANONYMOUS: &str = "system:anonymous";

impl User {
    /// He belongs to a group.
    #[must_use]
    pub fn is_in_group(&self, group: &str) -> bool {
        self.groups.iter().any(|name| name == group)
    }

    fn anonymous() -> Self {
        Self {
            name: ANONYMOUS.to_owned(),
            groups: vec!["system:unauthenticated".to_owned()],
            uid: String::new(),
        }
    }

    /// Somebody by his name, with the groups that go with it.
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
        Self { name, groups, uid }
    }
}

/// Tells callers apart.
#[derive(Debug)]
pub struct Authenticator {
    key: TokenKey,
    env: Arc<dyn Environment>,
    cache: Arc<WatchCache>,
}

impl Authenticator {
    /// With the cluster's key for tokens, and the cache that knows whom they were made for.
    #[must_use]
    pub fn new(key: TokenKey, env: Arc<dyn Environment>, cache: Arc<WatchCache>) -> Self {
        Self { key, env, cache }
    }

    /// Who sends a request. A certificate goes before a token, as in Kubernetes.
    ///
    /// # Errors
    /// `Unauthorized` for a token that is none of ours or has run out.
    pub fn authenticate(
        &self,
        headers: &HeaderMap,
        certificate: Option<&Certificate>,
    ) -> Result<User, Status> {
        if let Some(certificate) = certificate.filter(|certificate| !certificate.name.is_empty()) {
            let mut groups = certificate.groups.clone();
            groups.push(AUTHENTICATED.to_owned());
            return Ok(User { name: certificate.name.clone(), groups, uid: String::new() });
        }
        let header = headers.get(AUTHORIZATION).and_then(|value| value.to_str().ok());
        match header.and_then(|value| value.strip_prefix("Bearer ")) {
            Some(token) => {
                let user = self.authenticate_token(token.trim(), &[]).map(|(user, _)| user);
                user.ok_or_else(Status::unauthorized)
            }
            None => Ok(User::anonymous()),
        }
    }

    /// Whose token it is, and for which of these `audiences`; for the API server where none is named. One of an account
    /// that is gone, or for an object that is, is nobody's.
    #[must_use]
    pub fn authenticate_token(
        &self,
        token: &str,
        audiences: &[&str],
    ) -> Option<(User, Vec<String>)> {
        let claims = self.key.verify(token, self.env.now())?;
        let requested = if audiences.is_empty() { &[ISSUER][..] } else { audiences };
        let mut matched = claims.audiences.clone();
        matched.retain(|audience| requested.contains(&audience.as_str()));
        if matched.is_empty() {
            return None;
        }
        let Claims { namespace, account, uid, bound, .. } = claims;
        let account_object = self.cache.object(service_accounts(), &namespace, &account);
        account_object.filter(|object| *object.uid == *uid)?;
        if let Some(BoundObject { kind, name, uid }) = bound {
            let resource = find_by_kind("v1", &kind)?;
            let namespace = if resource.is_namespaced { namespace.as_str() } else { "" };
            let object = self.cache.object(resource, namespace, &name)?;
            // A Secret that holds a token has no uid yet when that is made.
            let holds_token = || text(&object.value(), "data.token") == STANDARD.encode(token);
            let is_same_object = if uid.is_empty() { holds_token() } else { *object.uid == *uid };
            if !is_same_object {
                return None;
            }
        }
        let name = format!("system:serviceaccount:{namespace}:{account}");
        Some((User::new(name, Vec::new(), uid), matched))
    }

    /// Makes a token for a service account; with the time at which it runs out.
    pub fn issue(
        &self,
        account: &Value,
        bound: &Value,
        audiences: &[String],
        seconds: i64,
        now: i64,
    ) -> (Result<String, &'static str>, i64) {
        let claims = Claims {
            namespace: text(account, "metadata.namespace").to_owned(),
            account: text(account, "metadata.name").to_owned(),
            uid: text(account, "metadata.uid").to_owned(),
            bound: bound.is_object().then(|| BoundObject {
                kind: text(bound, "kind").to_owned(),
                name: text(bound, "name").to_owned(),
                uid: text(bound, "uid").to_owned(),
            }),
            audiences: audiences.to_vec(),
            issued_at: now,
            expires_at: now + seconds,
        };
        (self.key.sign(&claims), now + seconds)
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
    fn token_requires_its_account_and_bound_object() {
        let cache = Arc::new(WatchCache::default());
        let env: Arc<dyn Environment> = Arc::new(FakeEnvironment::default());
        let now = env.now();
        let key = ClusterCa::generate(now).unwrap().token_key().unwrap();
        let authenticator = Authenticator::new(key, env, Arc::clone(&cache));
        let object = |name: &str, uid: &str| json!({ "kind": "Pod", "name": name, "uid": uid, "metadata": { "name": name, "namespace": "n", "uid": uid } });
        let token =
            |bound: &Value| authenticator.issue(&object("a", "1"), bound, &[], 600, now).0.unwrap();
        let (unbound, bound) = (token(&Value::Null), token(&object("p", "2")));
        let is_valid = |objects: &[(&'static Resource, &str, &str)]| {
            let kv = |(resource, name, uid): &(&'static Resource, &str, &str)| KeyValue {
                key: object_key(resource, "n", name).into(),
                value: object(name, uid).to_string().into(),
                ..KeyValue::default()
            };
            let kvs = objects.iter().map(kv).collect();
            cache.apply(WatchEvent::List { revision: 1, kvs }, Duration::ZERO);
            [&unbound, &bound].map(|token| authenticator.authenticate_token(token, &[]).is_some())
        };
        let (account, pod) = ((service_accounts(), "a", "1"), (pods(), "p", "2"));
        assert_eq!(is_valid(&[account, pod]), [true, true]);
        assert_eq!(is_valid(&[account]), [true, false]);
        assert_eq!(is_valid(&[pod]), [false, false]);
        assert_eq!(is_valid(&[(service_accounts(), "a", "another"), pod]), [false, false]);
        // One that lies in a Secret ends with it, and with being there.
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
            authenticator.authenticate_token(&secret_token, &[]).is_some()
        };
        assert!(is_valid_with(&secret_token) && !is_valid_with("another"));
        // One for somebody else is good there alone.
        let (vault, _) =
            authenticator.issue(&object("a", "1"), &Value::Null, &["vault".to_owned()], 600, now);
        let vault = vault.unwrap();
        let matched = |requested: &[&str]| {
            authenticator.authenticate_token(&vault, requested).map(|(_, matched)| matched)
        };
        assert_eq!((matched(&[]), matched(&["db"])), (None, None));
        assert_eq!(matched(&["db", "vault"]), Some(vec!["vault".to_owned()]));
    }
}
