//! Object reads and writes, shared by the API server and the controllers.
//!
//! Invariants:
//! - every write is conditional on the revision that it was computed from, and is atomic with its
//!   related writes (a Service's allocations, a namespace's default objects);
//! - the leader's writes carry its term, and the store rejects them in any other term;
//! - a no-op update writes nothing.

mod bind;
mod delete;
pub(crate) mod durability;
mod key_locks;
pub mod members;
mod recorder;
mod service_allocator;

use std::sync::Arc;

use bytes::Bytes;
pub use recorder::Event;
use serde_json::{Value, json};
use tripod_kube_api::{
    defaults,
    kinds::Resource,
    meta::{child_object_mut, text},
    status::Status,
    validate,
};
use tripod_storage::{
    KeyValue, Revision,
    command::{Compare, CompareTarget, DeleteRange, Put, Range, Txn, TxnOp, TxnOpResponse},
};

use self::{key_locks::KeyLocks, recorder::EventCorrelator};
use crate::{
    cache::WatchCache,
    metrics::Metrics,
    object::{Object, with_revision},
    resources::{config_maps, namespaces, service_accounts},
    settings::{Environment, Settings, name_suffix},
    store::{Store, WriteDurability, object_key},
    strategy,
    strategy::Subresource,
};

/// Kinds whose quota usage can grow on update.
const CHARGED_ON_UPDATE: [&str; 2] = ["PersistentVolumeClaim", "Service"];
/// Maximum attempts of a write that conflicts with concurrent writes.
const ATTEMPTS_MAX: usize = 100;
/// Length of the random suffix of a generated name.
const NAME_SUFFIX_LEN: usize = 5;
/// Maximum length of the `generateName` prefix.
const NAME_PREFIX_MAX: usize = 58;
/// Name of the ConfigMap that publishes the cluster CA in every namespace.
pub const ROOT_CA_CONFIG_MAP: &str = "kube-root-ca.crt";

/// etcd's `Compare.CompareResult.EQUAL`.
const EQUAL: i32 = 0;

/// Validated access to API objects in the store. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Registry {
    /// The watch cache.
    pub cache: Arc<WatchCache>,
    store: Arc<dyn Store>,
    /// The clock and random number source.
    pub env: Arc<dyn Environment>,
    /// The cluster's settings.
    pub settings: Arc<Settings>,
    /// The PEM-encoded cluster CA certificate.
    pub ca_certificate: Arc<str>,
    /// The member's metrics.
    pub metrics: Arc<Metrics>,
    term: Option<u64>,
    /// Durability of writes, or `None` for the default.
    durability: Option<WriteDurability>,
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

pub(crate) fn compare(key: &str, revision: Revision) -> Compare {
    let (target, key, range_end) =
        (CompareTarget::Mod(revision), Bytes::from(key.to_owned()), Bytes::new());
    Compare { result: EQUAL, target, key, range_end }
}

pub(crate) fn put(key: &str, value: &Value) -> TxnOp {
    let (key, value) = (key.to_owned().into(), value.to_string().into());
    TxnOp::Put(Put { key, value, ..Put::default() })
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

fn set_revision(mut object: Value, revision: Revision) -> Value {
    child_object_mut(&mut object, "metadata")
        .insert("resourceVersion".to_owned(), revision.to_string().into());
    object
}

impl Registry {
    /// Creates a registry over a store and its cache.
    #[must_use]
    #[doc(hidden)]
    pub fn new(
        cache: Arc<WatchCache>,
        store: Arc<dyn Store>,
        env: Arc<dyn Environment>,
        settings: Arc<Settings>,
        ca_certificate: Arc<str>,
    ) -> Self {
        let (key_locks, correlator) = (KeyLocks::default(), EventCorrelator::default());
        Self {
            cache,
            store,
            env,
            settings,
            ca_certificate,
            metrics: Arc::default(),
            term: None,
            durability: None,
            key_locks,
            correlator,
        }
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
        Ok(with_revision(&kv.value, kv.mod_revision))
    }

    /// Returns an object from the cache. Falls back to the store, since the cache may lag behind a
    /// recent create.
    pub(crate) async fn get_cached(
        &self,
        resource: &Resource,
        namespace: &str,
        name: &str,
    ) -> Result<Value, Status> {
        match self.cache.object(resource, namespace, name) {
            Some(object) => Ok(object.value()),
            None => self.get(resource, namespace, name).await,
        }
    }

    /// Creates an object. With `dry_run`, returns the result without storing it.
    ///
    /// # Errors
    /// Nothing is written on error, except that the outcome of a `Timeout` is unknown.
    pub async fn create(
        &self,
        resource: &Resource,
        namespace: &str,
        object: Value,
        dry_run: bool,
    ) -> Result<Value, Status> {
        let required = self.required_durability(resource, "", dry_run)?;
        let outcome = self.create_at_quorum(resource, namespace, object, dry_run).await;
        Ok(self.confirm(required, outcome).await?.0)
    }

    async fn create_at_quorum(
        &self,
        resource: &Resource,
        namespace: &str,
        mut object: Value,
        dry_run: bool,
    ) -> Result<Value, Status> {
        let meta = child_object_mut(&mut object, "metadata");
        if resource.is_namespaced {
            meta.insert("namespace".to_owned(), namespace.into());
        } else {
            meta.remove("namespace");
        }
        if resource.is_namespaced {
            // Namespace errors take precedence over admission and validation errors.
            self.active_namespace_revision(resource, namespace, text(&object, "metadata.name"))
                .await?;
        }
        let prefix = text(&object, "metadata.generateName").to_owned();
        let is_generated = text(&object, "metadata.name").is_empty() && !prefix.is_empty();
        defaults::apply_defaults(resource, &mut object);
        self.admit(resource, namespace, &mut object).await?;
        let uid = self.env.uid();
        strategy::create(resource, &mut object, &uid, self.env.now());
        for _ in 0..ATTEMPTS_MAX {
            if is_generated {
                object["metadata"]["name"] = self.generate_name(&prefix).into();
            }
            match resource.builtin_kind() {
                "Service" => service_allocator::allocate(self, &mut object, None)?,
                "Job" => strategy::generate_job_selector(&mut object),
                _ => {}
            }
            let errors = validate::object(resource, &object);
            let name = text(&object, "metadata.name").to_owned();
            if !errors.is_empty() {
                return Err(Status::invalid(resource, &name, &errors));
            }
            if dry_run {
                self.charge_quotas(resource, namespace, &Value::Null, &object).await?;
                return match self.read(&object_key(resource, namespace, &name)).await? {
                    Some(_) if !is_generated => Err(Status::already_exists(resource, &name)),
                    _ => Ok(object),
                };
            }
            if let Some(revision) =
                self.insert(resource, namespace, &name, &object, is_generated).await?
            {
                return Ok(set_revision(object, revision));
            }
        }
        let reason = "create repeatedly conflicted with concurrent writes; retry the request";
        Err(Status::conflict(resource, text(&object, "metadata.name"), reason))
    }

    /// Generates a random name from a `generateName` prefix.
    pub(crate) fn generate_name(&self, prefix: &str) -> String {
        let truncated: String = prefix.chars().take(NAME_PREFIX_MAX).collect();
        format!("{truncated}{}", name_suffix(self.env.random(), NAME_SUFFIX_LEN))
    }

    /// Stores a new object if its name is unused. Returns `None` on a retryable conflict.
    async fn insert(
        &self,
        resource: &Resource,
        namespace: &str,
        name: &str,
        object: &Value,
        is_generated: bool,
    ) -> Result<Option<Revision>, Status> {
        let key = object_key(resource, namespace, name);
        let mut compares = vec![compare(&key, 0)];
        let mut writes = vec![put(&key, object)];
        let mut reads = vec![TxnOp::Range(read(&key))];
        if resource.is_namespaced {
            let namespace_key = object_key(namespaces(), "", namespace);
            let namespace_revision =
                self.active_namespace_revision(resource, namespace, name).await?;
            compares.push(compare(&namespace_key, namespace_revision));
            reads.push(TxnOp::Range(read(&namespace_key)));
        }
        let (quota_compares, quota_writes) =
            self.charge_quotas(resource, namespace, &Value::Null, object).await?;
        compares.extend(quota_compares);
        writes.extend(quota_writes);
        for allocation in service_allocator::allocation_keys(object) {
            compares.push(compare(&allocation, 0));
            writes.push(put(&allocation, &json!(format!("{namespace}/{name}"))));
        }
        if resource.builtin_kind() == "Namespace" {
            writes.extend(self.default_namespace_objects(name));
        }
        let txn = Txn { compare: compares, success: writes, failure: reads };
        let (revision, response) = self.store.txn(txn, self.term).await?;
        if response.succeeded {
            return Ok(Some(revision));
        }
        let exists = matches!(response.responses.first(), Some(TxnOpResponse::Range(found)) if !found.kvs.is_empty());
        if exists && !is_generated {
            return Err(Status::already_exists(resource, name));
        }
        Ok(None)
    }

    /// Returns the revision of a namespace. Fails if it is missing or terminating.
    async fn active_namespace_revision(
        &self,
        resource: &Resource,
        namespace: &str,
        name: &str,
    ) -> Result<Revision, Status> {
        let found = self.get_cached(namespaces(), "", namespace).await?;
        if text(&found, "status.phase") == "Terminating"
            || tripod_kube_api::meta::is_terminating(&found)
        {
            let reason = format!(
                "unable to create new content in namespace {namespace} because it is being terminated"
            );
            let mut rejection = Status::forbidden(resource, name, &reason);
            rejection.details["causes"] = json!([{
                "reason": "NamespaceTerminating", "field": "metadata.namespace",
                "message": format!("namespace {namespace} is being terminated"),
            }]);
            return Err(rejection);
        }
        Ok(text(&found, "metadata.resourceVersion").parse().unwrap_or(0))
    }

    /// Returns the objects created together with a namespace, so that it can admit pods
    /// immediately.
    fn default_namespace_objects(&self, namespace: &str) -> [TxnOp; 2] {
        let object = |resource: &Resource, name: &str, mut object: Value| {
            object["metadata"] = json!({ "name": name, "namespace": namespace });
            strategy::create(resource, &mut object, &self.env.uid(), self.env.now());
            put(&object_key(resource, namespace, name), &object)
        };
        let root_ca = json!({ "data": { "ca.crt": *self.ca_certificate } });
        [
            object(service_accounts(), "default", json!({})),
            object(config_maps(), ROOT_CA_CONFIG_MAP, root_ca),
        ]
    }

    /// Updates an object. `change` maps the current object to the new one and is called again on
    /// conflict. A `resourceVersion` in its result is a precondition.
    ///
    /// # Errors
    /// Nothing is written on error, except that the outcome of a `Timeout` is unknown.
    pub async fn update(
        &self,
        resource: &Resource,
        namespace: &str,
        name: &str,
        subresource: Subresource,
        dry_run: bool,
        change: impl FnMut(&Value) -> Result<Value, Status>,
    ) -> Result<Value, Status> {
        let part = if subresource == Subresource::Status { "status" } else { "" };
        let required = self.required_durability(resource, part, dry_run)?;
        let outcome =
            self.update_at_quorum(resource, namespace, name, subresource, dry_run, change).await;
        Ok(self.confirm(required, outcome).await?.0)
    }

    async fn update_at_quorum(
        &self,
        resource: &Resource,
        namespace: &str,
        name: &str,
        subresource: Subresource,
        dry_run: bool,
        mut change: impl FnMut(&Value) -> Result<Value, Status>,
    ) -> Result<Value, Status> {
        let key = object_key(resource, namespace, name);
        let _guard = self.key_locks.lock(&key).await;
        for attempt in 0..ATTEMPTS_MAX {
            let cached =
                self.cache.object(resource, namespace, name).filter(|_| attempt == 0 && !dry_run);
            let (raw, revision, is_fresh) =
                self.load(&key, cached).await?.ok_or_else(|| Status::not_found(resource, name))?;
            let current = with_revision(&raw, revision);
            let desired = change(&current);
            let old = without_revision(current);
            let new = match desired.and_then(|desired| {
                self.prepare_conditional_update(
                    resource,
                    name,
                    revision,
                    &old,
                    desired,
                    subresource,
                )
            }) {
                Ok(new) if new != old => new,
                _ if !is_fresh => continue,
                Ok(_) => return Ok(set_revision(old, revision)),
                Err(error) => return Err(error),
            };
            if dry_run {
                return Ok(set_revision(new, revision));
            }
            let should_delete = strategy::should_delete_after_update(resource, &old, &new);
            // The quota usage of other kinds cannot grow.
            let quota_ops = if subresource == Subresource::Main
                && CHARGED_ON_UPDATE.contains(&resource.builtin_kind())
            {
                self.charge_quotas(resource, namespace, &old, &new).await?
            } else {
                Default::default()
            };
            let next = (!should_delete).then_some(&new);
            if let Some(revision) = self.replace(&key, revision, &old, next, quota_ops).await? {
                return Ok(set_revision(new, revision));
            }
        }
        Err(Status::modified(resource, name))
    }

    /// Returns an object's bytes, its revision and whether it was read from the store. A cached
    /// copy may be stale, so it is only safe as the basis of a conditional write.
    async fn load(
        &self,
        key: &str,
        cached: Option<Arc<Object>>,
    ) -> Result<Option<(Bytes, Revision, bool)>, Status> {
        if let Some(cached) = cached {
            return Ok(Some((cached.raw.clone(), cached.revision, false)));
        }
        Ok(self.read(key).await?.map(|kv| (kv.value, kv.mod_revision, true)))
    }

    /// Checks the `resourceVersion` precondition, then calls `prepare_update`.
    fn prepare_conditional_update(
        &self,
        resource: &Resource,
        name: &str,
        revision: Revision,
        old: &Value,
        desired: Value,
        subresource: Subresource,
    ) -> Result<Value, Status> {
        let requested = text(&desired, "metadata.resourceVersion");
        if !requested.is_empty() && requested != "0" && requested != revision.to_string() {
            return Err(Status::modified(resource, name));
        }
        self.prepare_update(resource, name, old, desired, subresource)
    }

    /// Applies the update strategy, defaults and validation. Returns the object to store.
    fn prepare_update(
        &self,
        resource: &Resource,
        name: &str,
        old: &Value,
        desired: Value,
        subresource: Subresource,
    ) -> Result<Value, Status> {
        let uid = text(&desired, "metadata.uid");
        if !uid.is_empty() && uid != text(old, "metadata.uid") {
            let reason = format!(
                "Precondition failed: UID in precondition: {uid}, UID in object meta: {}",
                text(old, "metadata.uid")
            );
            return Err(Status::conflict(resource, name, &reason));
        }
        let mut new = strategy::update(resource, old, desired, subresource);
        if subresource == Subresource::EphemeralContainers {
            defaults::apply_defaults(resource, &mut new);
            let errors = validate::ephemeral_containers(old, &new);
            return if errors.is_empty() {
                Ok(new)
            } else {
                Err(Status::invalid(resource, name, &errors))
            };
        }
        if subresource != Subresource::Main {
            return Ok(new);
        }
        defaults::apply_defaults(resource, &mut new);
        if resource.builtin_kind() == "Service" {
            service_allocator::allocate(self, &mut new, Some(old))?;
        }
        let errors = validate::on_update(resource, old, &new);
        if errors.is_empty() { Ok(new) } else { Err(Status::invalid(resource, name, &errors)) }
    }

    /// Replaces or deletes an object if it is still at `revision`. Returns `None` on conflict.
    async fn replace(
        &self,
        key: &str,
        revision: Revision,
        old: &Value,
        new: Option<&Value>,
        (quota_compares, quota_writes): (Vec<Compare>, Vec<TxnOp>),
    ) -> Result<Option<Revision>, Status> {
        let mut compares = vec![compare(key, revision)];
        compares.extend(quota_compares);
        let mut writes = vec![new.map_or_else(|| remove(key), |new| put(key, new))];
        let (old_allocations, new_allocations) = (
            service_allocator::allocation_keys(old),
            new.map(service_allocator::allocation_keys).unwrap_or_default(),
        );
        for allocation in new_allocations.difference(&old_allocations) {
            compares.push(compare(allocation, 0));
            writes.push(put(allocation, &json!(key)));
        }
        writes.extend(
            old_allocations.difference(&new_allocations).map(|allocation| remove(allocation)),
        );
        writes.extend(quota_writes);
        let txn = Txn { compare: compares, success: writes, failure: Vec::new() };
        let (revision, response) = self.store.txn(txn, self.term).await?;
        Ok(response.succeeded.then_some(revision))
    }
}
