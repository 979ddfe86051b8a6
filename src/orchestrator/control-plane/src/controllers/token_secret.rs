//! Populates Secrets of type `kubernetes.io/service-account-token`.
//!
//! This happens after the write, so that the response does not reveal a token to a user who may
//! create Secrets but not read them.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use k8s_openapi::api::core::v1::{Secret, ServiceAccount};
use tripod_kube_api::meta::{child_object_mut, text};

use crate::{
    ca::{BoundObject, Claims, ClusterCa},
    cache::snapshot::Snapshot,
    object::{Key, Object},
    resources::{secrets, service_accounts},
    runtime::controller::{Controller, Index, Now, Plan, Watches, Write},
};

/// Lifetime of the token: ten years, for clients that cannot renew it.
const TOKEN_TTL_S: i64 = 315_360_000;
const NAME_ANNOTATION: &str = "kubernetes.io/service-account.name";
const UID_ANNOTATION: &str = "kubernetes.io/service-account.uid";

/// Issues a token for each token Secret that has none.
#[derive(Debug)]
pub struct TokenSecretController(pub ClusterCa);

/// Secrets that need a token, by service account.
static WAITING: Index = Index::new::<Secret>("token-account", |secret| {
    awaited_account(secret).iter().map(Key::to_string).collect()
});

/// Returns the service account of a token Secret that has no token yet.
fn awaited_account(object: &Object) -> Option<Key> {
    object.field("type").filter(|name| *name == "kubernetes.io/service-account-token")?;
    let secret = object.value();
    let name = secret["metadata"]["annotations"][NAME_ANNOTATION].as_str()?;
    (text(&secret, "data.token").is_empty() && secret["immutable"] != true)
        .then(|| Key::new(&object.key.namespace, name))
}

impl Controller for TokenSecretController {
    fn name(&self) -> &'static str {
        "token-controller"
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
        plan.push(self.populate(key, snapshot, now));
        plan
    }
}

impl TokenSecretController {
    fn populate(&self, key: &Key, snapshot: &Snapshot, now: Now) -> Option<Write> {
        let object = snapshot.get(secrets(), key)?;
        let account = snapshot.get(service_accounts(), &awaited_account(object)?)?;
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
        };
        let token = self.0.token_key().ok()?.sign(&claims).ok()?;
        let mut secret = object.value();
        let data = child_object_mut(&mut secret, "data");
        for (name, value) in
            [("token", &*token), ("namespace", &*key.namespace), ("ca.crt", &*self.0.certificate)]
        {
            data.insert(name.to_owned(), STANDARD.encode(value).into());
        }
        secret["metadata"]["annotations"][UID_ANNOTATION] = (*account.uid).into();
        Some(Write::update(object, secret))
    }
}
