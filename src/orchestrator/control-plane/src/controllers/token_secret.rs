//! Populates Secrets of type `kubernetes.io/service-account-token`.
//!
//! This happens after the write, so that the response does not reveal a token to a user who may
//! create Secrets but not read them. During a rotation, the token and the CA bundle are replaced.

use std::time::Duration;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use k8s_openapi::api::core::v1::{Secret, ServiceAccount};
use tripod_kube_api::meta::{child_object_mut, text};

use crate::{
    authn::{REPLACED_ANNOTATION, replacement_digest},
    ca::{BoundObject, Claims, ClusterCa},
    cache::snapshot::Snapshot,
    object::{Key, Object},
    registry::credentials::{secret_token, unverified_secret_token},
    resources::{secrets, service_accounts},
    runtime::controller::{Controller, Event, Index, Now, Plan, Watches, Write},
};

const COMPONENT: &str = "token-controller";
/// Delay before a token that could not be signed is tried again.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// Lifetime of the token: ten years, for clients that cannot renew it.
const TOKEN_TTL_S: i64 = 315_360_000;
const SECRET_TYPE: &str = "kubernetes.io/service-account-token";
const NAME_ANNOTATION: &str = "kubernetes.io/service-account.name";
const UID_ANNOTATION: &str = "kubernetes.io/service-account.uid";

/// Issues a token for each token Secret that has none.
#[derive(Debug)]
pub(crate) struct TokenSecretController(pub ClusterCa);

/// Secrets that need a token, by service account.
static WAITING: Index = Index::new::<Secret>("token-account", |secret| {
    awaited_account(secret).iter().map(Key::to_string).collect()
});

/// Returns the service account of a token Secret that has no token yet.
fn awaited_account(object: &Object) -> Option<Key> {
    object.field("type").filter(|name| *name == SECRET_TYPE)?;
    let secret = object.value();
    let name = secret["metadata"]["annotations"][NAME_ANNOTATION].as_str()?;
    (text(&secret, "data.token").is_empty() && secret["immutable"] != true)
        .then(|| Key::new(&object.key.namespace, name))
}

impl Controller for TokenSecretController {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn watches(&self) -> Watches {
        Watches::of::<Secret>()
            .watches::<ServiceAccount>(|change, snapshot| {
                let waiting = snapshot.indexed(&WAITING, &change.object().key.to_string());
                waiting.map(|secret| secret.key.clone()).collect()
            })
            .index(&WAITING)
    }

    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, now: Now) -> Plan {
        let mut plan = Plan::default();
        let Some(secret) = snapshot.get(secrets(), key) else { return plan };
        let account =
            awaited_account(secret).and_then(|key| snapshot.get(service_accounts(), &key));
        let write = match account {
            Some(account) => self.populate(secret, account, now).map(Some),
            None => self.refresh(secret, snapshot, now),
        };
        match write {
            Ok(write) => plan.push(write),
            Err(cause) => {
                tracing::error!(name = %key, cause, "failed to sign a service account token");
                let message = format!("Failed to sign the service account token: {cause}");
                plan.event(Event::warning_for(secret, COMPONENT, "FailedSignToken", message));
                plan.requeue_after(RETRY_INTERVAL);
            }
        }
        plan
    }
}

impl TokenSecretController {
    /// Returns the update that brings a populated Secret up to date with a rotation, if any.
    fn refresh(
        &self,
        object: &Object,
        snapshot: &Snapshot,
        now: Now,
    ) -> Result<Option<Write>, String> {
        if object.field("type") != Some(SECRET_TYPE) {
            return Ok(None);
        }
        let key = self.0.token_key().map_err(|error| error.to_string())?;
        let Some((old, claims)) = secret_token(object, &key, now.seconds) else {
            return self.repopulate(object, snapshot, now);
        };
        let mut secret = object.value();
        secret["data"]["ca.crt"] = STANDARD.encode(self.0.bundle()).into();
        if !key.has_signed(&old) {
            let (issued_at, expires_at) = (now.seconds, now.seconds + TOKEN_TTL_S);
            let new = key.sign(&Claims { issued_at, expires_at, ..claims })?;
            secret["data"]["token"] = STANDARD.encode(&new).into();
            secret["metadata"]["annotations"][REPLACED_ANNOTATION] =
                replacement_digest(&old, new.as_bytes()).into();
        }
        let is_changed = secret["immutable"] != true && secret != object.value();
        Ok(is_changed.then(|| Write::update(object, secret)))
    }

    /// Returns the update that replaces a token whose key has been retired, if any.
    ///
    /// The old claims may be forged, so they only select the Secret. The new token is the one that
    /// emptying `data.token` would yield.
    fn repopulate(
        &self,
        object: &Object,
        snapshot: &Snapshot,
        now: Now,
    ) -> Result<Option<Write>, String> {
        let Some((_, claims)) = unverified_secret_token(object, now.seconds) else {
            return Ok(None);
        };
        let secret = object.value();
        let name = secret["metadata"]["annotations"][NAME_ANNOTATION].as_str().unwrap_or_default();
        let key = Key::new(&object.key.namespace, name);
        match snapshot.get(service_accounts(), &key) {
            // Recreating the account has revoked the token for good.
            Some(account) if *account.uid == *claims.uid && secret["immutable"] != true => {
                self.populate(object, account, now).map(Some)
            }
            _ => Ok(None),
        }
    }

    /// Returns the update that adds a token of `account`, or why signing it failed.
    fn populate(&self, object: &Object, account: &Object, now: Now) -> Result<Write, String> {
        let key = &object.key;
        // Without a UID, the token is valid only while the Secret contains it.
        let bound = BoundObject {
            kind: "Secret".to_owned(),
            name: key.name.to_string(),
            uid: String::new(),
        };
        let claims = Claims {
            namespace: key.namespace.to_string(),
            account: account.key.name.to_string(),
            uid: account.uid.to_string(),
            bound: Some(bound),
            audiences: Vec::new(),
            issued_at: now.seconds,
            expires_at: now.seconds + TOKEN_TTL_S,
            ..Claims::default()
        };
        let token = self.0.token_key().map_err(|error| error.to_string())?.sign(&claims)?;
        let mut secret = object.value();
        let data = child_object_mut(&mut secret, "data");
        for (name, value) in
            [("token", &*token), ("namespace", &*key.namespace), ("ca.crt", &*self.0.bundle())]
        {
            data.insert(name.to_owned(), STANDARD.encode(value).into());
        }
        secret["metadata"]["annotations"][UID_ANNOTATION] = (*account.uid).into();
        Ok(Write::update(object, secret))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::TestCluster;

    #[test]
    fn signing_failure_is_reported_and_retried() {
        let corrupt = json!({ "certificate": "", "key": "", "token_key": "" });
        let controller = TokenSecretController(serde_json::from_value(corrupt).unwrap());
        let mut cluster = TestCluster::new(vec![Box::new(controller)]);
        cluster.create(service_accounts(), "default", json!({ "metadata": { "name": "a" } }));
        let metadata = json!({ "name": "s", "annotations": { NAME_ANNOTATION: "a" } });
        let secret = json!({ "metadata": metadata, "type": "kubernetes.io/service-account-token" });
        cluster.create(secrets(), "default", secret);
        let (_, plan) = cluster.reconcile_next(0).unwrap();
        assert!(format!("{:?}", plan.events).contains("FailedSignToken"), "{plan:?}");
        assert_eq!((plan.writes.len(), plan.requeue_delay), (0, Some(RETRY_INTERVAL)));
    }

    #[test]
    fn token_of_a_retired_key_is_replaced_but_other_content_is_kept() {
        let ca = ClusterCa::generate(0).unwrap();
        let retired = ClusterCa::generate(0).unwrap().token_key().unwrap();
        let mut cluster = TestCluster::new(vec![Box::new(TokenSecretController(ca.clone()))]);
        let account = json!({ "metadata": { "name": "a" } });
        let account = cluster.create(service_accounts(), "default", account);
        let uid = cluster.snapshot.get(service_accounts(), &account).unwrap().uid.to_string();
        for (name, bound_to, uid, expected) in [
            ("missed", "missed", uid.as_str(), Some("a")),
            ("revoked", "revoked", "earlier", None),
            ("copied", "missed", uid.as_str(), None),
        ] {
            let bound = BoundObject {
                kind: "Secret".to_owned(),
                name: bound_to.to_owned(),
                uid: String::new(),
            };
            let claims = Claims {
                namespace: "default".to_owned(),
                account: "forged".to_owned(),
                uid: uid.to_owned(),
                bound: Some(bound),
                audiences: Vec::new(),
                issued_at: 0,
                expires_at: TOKEN_TTL_S,
                ..Claims::default()
            };
            let data = json!({ "token": STANDARD.encode(retired.sign(&claims).unwrap()) });
            let metadata = json!({ "name": name, "annotations": { NAME_ANNOTATION: "a" } });
            let secret = json!({ "metadata": metadata, "type": SECRET_TYPE, "data": data });
            let key = cluster.create(secrets(), "default", secret);
            cluster.run_until_idle();
            let secret = cluster.snapshot.get(secrets(), &key).unwrap();
            let token = secret_token(secret, &ca.token_key().unwrap(), 0);
            assert_eq!(token.map(|(_, claims)| claims.account).as_deref(), expected, "{name}");
        }
    }
}
