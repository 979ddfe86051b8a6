//! Object reads and writes, shared by the API server and the controllers.
//!
//! Every write takes the same steps:
//!
//! ```text
//! defaults -> mutating admission -> strategy -> validation -> validating admission -> quota -> txn
//! ```
//!
//! Invariants:
//! - every write is conditional on the revision that it was computed from, and is atomic with its
//!   related writes (quota charges, a Service's allocations, a namespace's default objects);
//! - after a conflict, admission runs again on the new state;
//! - no lock is held while a webhook is called;
//! - the leader's writes carry its term, and the store rejects them in any other term;
//! - a no-op update writes nothing.

mod admit;
mod bind;
mod create;
pub mod credentials;
pub(crate) mod custom;
mod delete;
pub(crate) mod durability;
mod key_locks;
pub(crate) mod members;
mod quota_ledger;
mod recorder;
mod service_allocator;
#[cfg(test)]
pub(crate) mod tests;
mod transaction;
mod update;

use std::sync::Arc;

pub use bind::{BIND_GROUP_MAX, PodBinding};
use bytes::Bytes;
pub(crate) use key_locks::LockHolder;
pub use recorder::Event;
use serde_json::Value;
pub use service_allocator::allocation_keys;
use tripod_kube_api::{decode, kinds::Resource, meta::child_object_mut, status::Status};
use tripod_storage::{
    KeyValue, Revision,
    command::{DeleteRange, Put, Range, TxnOp},
};

use self::{
    credentials::{Bundle, RotationContext},
    key_locks::KeyLocks,
    quota_ledger::QuotaLedger,
    recorder::EventCorrelator,
};
pub use crate::admission::service_account::ROOT_CA_CONFIG_MAP;
use crate::{
    admission::{Caller, policy::PolicyCache, webhook::WebhookCache},
    cache::WatchCache,
    metrics::Metrics,
    object::with_revision,
    outbound,
    settings::{Environment, Settings},
    store::{Store, WriteDurability, object_key},
    usage::UsageStore,
};

/// Maximum attempts of a write that conflicts with concurrent writes.
const ATTEMPTS_MAX: usize = 100;

/// Validated access to API objects in the store. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Registry {
    /// The watch cache.
    pub cache: Arc<WatchCache>,
    store: Arc<dyn Store>,
    /// The clock and random number source.
    pub(crate) env: Arc<dyn Environment>,
    /// The cluster's settings.
    pub settings: Arc<Settings>,
    /// The PEM-encoded certificates of the cluster CA.
    pub(crate) ca_certificate: Bundle,
    /// The PEM-encoded certificate of the CA that aggregated API servers trust to name users.
    pub(crate) front_proxy_ca_certificate: Bundle,
    /// What a rotation of those CAs needs to know about the cluster.
    pub(crate) rotation: Arc<RotationContext>,
    /// The member's metrics.
    pub(crate) metrics: Arc<Metrics>,
    /// The client for webhooks, aggregated API servers and proxy targets.
    pub(crate) outbound: Arc<outbound::Client>,
    /// The resource usage that the agents report to this member.
    pub(crate) usage: UsageStore,
    term: Option<u64>,
    /// Durability of writes, or `None` for the default.
    durability: Option<WriteDurability>,
    caller: Arc<Caller>,
    skips_admission: bool,
    webhooks: Arc<WebhookCache>,
    policies: Arc<PolicyCache>,
    quota_ledger: Arc<QuotaLedger>,
    key_locks: KeyLocks,
    correlator: EventCorrelator,
}

/// The result of a delete.
#[derive(Clone, Debug)]
pub enum DeleteOutcome {
    /// The object was removed. Holds its last state.
    Deleted(Value),
    /// The object is marked for deletion. Holds its current state.
    Terminating(Value),
}

/// Conditions that must hold for a delete to proceed.
#[derive(Clone, Debug, Default)]
pub struct Preconditions {
    /// The expected UID.
    pub uid: Option<String>,
    /// The expected revision.
    pub revision: Option<Revision>,
}

pub(crate) fn put(key: &str, value: &Value) -> TxnOp {
    TxnOp::Put(Put { key: key.to_owned().into(), value: encode(value), ..Put::default() })
}

fn encode(value: &Value) -> Bytes {
    serde_json::to_vec(value).expect("a JSON value has only string keys").into()
}

fn remove(key: &str) -> TxnOp {
    TxnOp::DeleteRange(DeleteRange { key: key.to_owned().into(), ..DeleteRange::default() })
}

fn read(key: &str) -> Range {
    Range { key: key.to_owned().into(), ..Range::default() }
}

/// Removes `resourceVersion`, which is not part of the stored value.
pub(crate) fn without_revision(mut object: Value) -> Value {
    child_object_mut(&mut object, "metadata").remove("resourceVersion");
    object
}

/// Normalizes an object against its schema, so that equivalent objects from different clients
/// compare equal and serialize identically.
fn normalize(resource: &Resource, object: &mut Value) -> Result<(), Status> {
    let Some(schema) = resource.schema() else { return Ok(()) };
    decode::normalize(object, schema).map(drop).map_err(|error| {
        Status::bad_request(format!("failed to decode {}: {error}", resource.kind))
    })
}

fn set_revision(mut object: Value, revision: Revision) -> Value {
    child_object_mut(&mut object, "metadata")
        .insert("resourceVersion".to_owned(), revision.to_string().into());
    object
}

impl Registry {
    /// Creates a registry over a store and its cache.
    #[must_use]
    pub(crate) fn new(
        cache: Arc<WatchCache>,
        store: Arc<dyn Store>,
        env: Arc<dyn Environment>,
        settings: Arc<Settings>,
        ca_certificate: Bundle,
    ) -> Self {
        let (key_locks, correlator) = (KeyLocks::default(), EventCorrelator::default());
        Self {
            outbound: Arc::new(outbound::Client::new(Arc::clone(&cache), Arc::clone(&env), None)),
            caller: Arc::new(admit::system_caller()),
            front_proxy_ca_certificate: Bundle::default(),
            rotation: Arc::default(),
            skips_admission: false,
            webhooks: Arc::default(),
            policies: Arc::default(),
            quota_ledger: Arc::default(),
            cache,
            store,
            env,
            settings,
            ca_certificate,
            metrics: Arc::default(),
            usage: UsageStore::default(),
            term: None,
            durability: None,
            key_locks,
            correlator,
        }
    }

    /// Returns a registry that can call other servers, and that knows the cluster's members.
    pub(crate) fn connected(self, outbound: outbound::Client, rotation: RotationContext) -> Self {
        Self { outbound: Arc::new(outbound), rotation: Arc::new(rotation), ..self }
    }

    /// Returns a registry for another thread, which writes through that thread's `store`.
    #[must_use]
    #[doc(hidden)]
    pub fn with_store(&self, store: Arc<dyn Store>) -> Self {
        // A busy thread must not hold a lock that another one waits for.
        Self { store, key_locks: KeyLocks::default(), ..self.clone() }
    }

    /// Returns a registry whose writes succeed only in `term`. They never wait for the remote site,
    /// so that controllers keep working without it.
    #[must_use]
    pub fn fenced(&self, term: u64) -> Self {
        Self { term: Some(term), ..self.with_durability(WriteDurability::Quorum) }
    }

    /// Returns the underlying store.
    #[must_use]
    #[doc(hidden)]
    pub fn store(&self) -> &Arc<dyn Store> {
        &self.store
    }

    pub(crate) async fn read(&self, key: &str) -> Result<Option<KeyValue>, Status> {
        let (_, mut found) = self.store.range(read(key), true).await?;
        Ok(found.kvs.pop())
    }

    /// Returns an object, using a linearizable read.
    ///
    /// # Errors
    /// Returns `NotFound` or a storage error.
    pub async fn get(
        &self,
        resource: &Resource,
        namespace: &str,
        name: &str,
    ) -> Result<Value, Status> {
        let found = self.read(&object_key(resource, namespace, name)).await?;
        let kv = found.ok_or_else(|| Status::not_found(resource, name))?;
        self.in_version(resource, with_revision(&kv.value, kv.mod_revision)).await
    }

    /// Returns the object to base a write on. If `may_be_stale`, it comes from the cache, which is
    /// safe only for a write that is conditional on its revision.
    async fn load(
        &self,
        resource: &Resource,
        namespace: &str,
        name: &str,
        may_be_stale: bool,
    ) -> Result<Loaded, Status> {
        if may_be_stale
            && let Some(cached) = self.cache.object(resource, namespace, name)
            && !cached.is_unreadable()
        {
            return Ok(Loaded {
                raw: cached.raw.clone(),
                revision: cached.revision,
                is_fresh: false,
            });
        }
        let found = self.read(&object_key(resource, namespace, name)).await?;
        let kv = found.ok_or_else(|| Status::not_found(resource, name))?;
        Ok(Loaded { raw: kv.value, revision: kv.mod_revision, is_fresh: true })
    }
}

/// A stored version of an object.
struct Loaded {
    raw: Bytes,
    revision: Revision,
    /// Whether it was read from the store instead of the cache.
    is_fresh: bool,
}

impl Loaded {
    /// Parses the object, which has no `resourceVersion`.
    fn parse(&self) -> Value {
        serde_json::from_slice(&self.raw).unwrap_or_default()
    }
}
