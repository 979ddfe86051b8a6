//! Who is calling: by the certificate of the connection, or by a token.

use std::sync::Arc;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use hyper::{HeaderMap, header::AUTHORIZATION};
use serde_json::Value;
use tripod_kube_api::{kinds::of_kind, meta::text, status::Status};

use crate::{
    authority::{Bound, Claims, ISSUER, TokenKey},
    cache::Hub,
    resources::service_accounts,
    settings::Surroundings,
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
pub const NODES: &str = "system:nodes";
const AUTHENTICATED: &str = "system:authenticated";
const ANONYMOUS: &str = "system:anonymous";

impl User {
    /// He belongs to a group.
    #[must_use]
    pub fn is_in(&self, group: &str) -> bool {
        self.groups.iter().any(|one| one == group)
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
    pub fn named(name: String, mut groups: Vec<String>, uid: String) -> Self {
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
    surroundings: Arc<dyn Surroundings>,
    hub: Arc<Hub>,
}

impl Authenticator {
    /// With the cluster's key for tokens, and the cache that knows whom they were made for.
    #[must_use]
    pub fn new(key: TokenKey, surroundings: Arc<dyn Surroundings>, hub: Arc<Hub>) -> Self {
        Self { key, surroundings, hub }
    }

    /// Who sends a request. A certificate goes before a token, as in Kubernetes.
    ///
    /// # Errors
    /// `Unauthorized` for a token that is none of ours or has run out.
    pub fn user(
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
                let user = self.of_token(token.trim(), &[]).map(|(user, _)| user);
                user.ok_or_else(Status::unauthorized)
            }
            None => Ok(User::anonymous()),
        }
    }

    /// Whose token it is, and for which of these `audiences`; for the API server where none is named. One of an account
    /// that is gone, or for an object that is, is nobody's.
    #[must_use]
    pub fn of_token(&self, token: &str, audiences: &[&str]) -> Option<(User, Vec<String>)> {
        let claims = self.key.verify(token, self.surroundings.now())?;
        let asked = if audiences.is_empty() { &[ISSUER][..] } else { audiences };
        let mut meant = claims.audiences.clone();
        meant.retain(|one| asked.contains(&one.as_str()));
        if meant.is_empty() {
            return None;
        }
        let Claims { namespace, account, uid, bound, .. } = claims;
        let account_object = self.hub.object(service_accounts(), &namespace, &account);
        account_object.filter(|one| *one.uid == *uid)?;
        if let Some(Bound { kind, name, uid }) = bound {
            let resource = of_kind("v1", &kind)?;
            let namespace = if resource.is_namespaced { namespace.as_str() } else { "" };
            let object = self.hub.object(resource, namespace, &name)?;
            // A Secret that holds a token has no uid yet when that is made.
            let holds = || text(&object.value(), "data.token") == STANDARD.encode(token);
            let is_meant = if uid.is_empty() { holds() } else { *object.uid == *uid };
            if !is_meant {
                return None;
            }
        }
        let name = format!("system:serviceaccount:{namespace}:{account}");
        Some((User::named(name, Vec::new(), uid), meant))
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
            bound: bound.is_object().then(|| Bound {
                kind: text(bound, "kind").to_owned(),
                name: text(bound, "name").to_owned(),
                uid: text(bound, "uid").to_owned(),
            }),
            audiences: audiences.to_vec(),
            issued: now,
            expires: now + seconds,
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
        authority::Stored,
        resources::{pods, secrets},
        settings::tests::Still,
        store::{Followed, key_of},
    };

    #[test]
    fn a_token_is_good_while_its_account_and_its_pod_are_there() {
        let hub = Arc::new(Hub::default());
        let surroundings: Arc<dyn Surroundings> = Arc::new(Still::default());
        let now = surroundings.now();
        let key = Stored::make(now).unwrap().token_key().unwrap();
        let authenticator = Authenticator::new(key, surroundings, Arc::clone(&hub));
        let object = |name: &str, uid: &str| json!({ "kind": "Pod", "name": name, "uid": uid, "metadata": { "name": name, "namespace": "n", "uid": uid } });
        let token =
            |bound: &Value| authenticator.issue(&object("a", "1"), bound, &[], 600, now).0.unwrap();
        let (plain, bound) = (token(&Value::Null), token(&object("p", "2")));
        let is_good = |there: &[(&'static Resource, &str, &str)]| {
            let kv = |(resource, name, uid): &(&'static Resource, &str, &str)| KeyValue {
                key: key_of(resource, "n", name).into(),
                value: object(name, uid).to_string().into(),
                ..KeyValue::default()
            };
            let kvs = there.iter().map(kv).collect();
            hub.take(Followed::Listing { revision: 1, kvs }, Duration::ZERO);
            [&plain, &bound].map(|token| authenticator.of_token(token, &[]).is_some())
        };
        let (account, pod) = ((service_accounts(), "a", "1"), (pods(), "p", "2"));
        assert_eq!(is_good(&[account, pod]), [true, true]);
        assert_eq!(is_good(&[account]), [true, false]);
        assert_eq!(is_good(&[pod]), [false, false]);
        assert_eq!(is_good(&[(service_accounts(), "a", "another"), pod]), [false, false]);
        // One that lies in a Secret ends with it, and with being there.
        let own = token(&json!({ "kind": "Secret", "name": "s" }));
        let held = |text: &str| {
            let mut secret = object("s", "3");
            secret["data"]["token"] = STANDARD.encode(text).into();
            let kvs = [(service_accounts(), "a", object("a", "1")), (secrets(), "s", secret)];
            let kv = |(resource, name, value): (&'static Resource, &str, Value)| KeyValue {
                key: key_of(resource, "n", name).into(),
                value: value.to_string().into(),
                ..KeyValue::default()
            };
            let kvs = kvs.into_iter().map(kv).collect();
            hub.take(Followed::Listing { revision: 2, kvs }, Duration::ZERO);
            authenticator.of_token(&own, &[]).is_some()
        };
        assert!(held(&own) && !held("another"));
        // One for somebody else is good there alone.
        let (vault, _) =
            authenticator.issue(&object("a", "1"), &Value::Null, &["vault".to_owned()], 600, now);
        let vault = vault.unwrap();
        let meant = |asked: &[&str]| authenticator.of_token(&vault, asked).map(|(_, meant)| meant);
        assert_eq!((meant(&[]), meant(&["db"])), (None, None));
        assert_eq!(meant(&["db", "vault"]), Some(vec!["vault".to_owned()]));
    }
}
