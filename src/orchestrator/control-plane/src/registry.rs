//! Reading and writing objects: what the API server does for its callers and the controllers do for themselves.
//!
//! Invariants:
//! - every write compares the revision it was decided on, in one transaction with all that belongs to it (a service's
//!   addresses, a namespace's first objects);
//! - whoever writes for the leader names his term, and the store refuses it in any other;
//! - an update that changes nothing writes nothing.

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
    object::{Object, with_revision},
    resources::{config_maps, namespaces, service_accounts},
    settings::{Environment, Settings, name_suffix},
    store::{Store, object_key},
    strategy,
    strategy::{DeleteAction, DeleteOptions, Subresource},
};

/// Kinds that may take more of a quota than they had.
const CHARGED_ON_UPDATE: [&str; 2] = ["PersistentVolumeClaim", "Service"];
/// Attempts of a write that others overtake.
const ATTEMPTS_MAX: usize = 100;
/// Letters behind a generated name.
const NAME_SUFFIX_LEN: usize = 5;
/// Longest start of a generated name.
const NAME_PREFIX_MAX: usize = 58;
/// The ConfigMap in every namespace with the authority of this cluster.
pub const ROOT_CA_CONFIG_MAP: &str = "kube-root-ca.crt";

/// etcd's number of "equal" in a comparison.
const EQUAL: i32 = 0;

/// See the module. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Registry {
    /// The cache beside the store.
    pub cache: Arc<WatchCache>,
    store: Arc<dyn Store>,
    /// Time and chance.
    pub env: Arc<dyn Environment>,
    /// The cluster's settings.
    pub settings: Arc<Settings>,
    /// The certificate of the cluster's authority, PEM.
    pub ca_certificate: Arc<str>,
    term: Option<u64>,
    key_locks: KeyLocks,
    correlator: EventCorrelator,
}

/// What became of a deletion.
#[derive(Clone, Debug)]
pub enum DeleteOutcome {
    /// The object is gone; this is its last state.
    Deleted(Value),
    /// It is on its way, and this is its state.
    Terminating(Value),
}

/// What a deletion asks to be true.
#[derive(Clone, Debug, Default)]
pub struct Preconditions {
    /// The object's uid.
    pub uid: Option<String>,
    /// Its revision.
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

/// Stored objects do not have their revision inside.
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
    /// A registry over a store and its cache.
    #[must_use]
    pub fn new(
        cache: Arc<WatchCache>,
        store: Arc<dyn Store>,
        env: Arc<dyn Environment>,
        settings: Arc<Settings>,
        ca_certificate: Arc<str>,
    ) -> Self {
        let (key_locks, correlator) = (KeyLocks::default(), EventCorrelator::default());
        Self { cache, store, env, settings, ca_certificate, term: None, key_locks, correlator }
    }

    /// The same, on behalf of the leader of a term.
    #[must_use]
    pub fn fenced(&self, term: u64) -> Self {
        Self { term: Some(term), ..self.clone() }
    }

    /// The store below.
    #[must_use]
    pub fn store(&self) -> &Arc<dyn Store> {
        &self.store
    }

    pub(crate) async fn read(&self, key: &str) -> Result<Option<KeyValue>, Status> {
        let (_, mut found) = self.store.range(read(key), true).await?;
        Ok(found.kvs.pop())
    }

    /// An object as it is now.
    ///
    /// # Errors
    /// [`Status`].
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

    /// From the cache where it has the object, else from the store: the cache may lag behind who just wrote.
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

    /// Makes a new object; with `dry_run` only says how it would be.
    ///
    /// # Errors
    /// [`Status`]; then nothing was written, except after `Timeout`.
    pub async fn create(
        &self,
        resource: &'static Resource,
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
            // Before anything else is said of the object.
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
            match resource.kind {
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
        let reason = "others are always faster; try again";
        Err(Status::conflict(resource, text(&object, "metadata.name"), reason))
    }

    /// A name that begins with what `generateName` says.
    pub(crate) fn generate_name(&self, prefix: &str) -> String {
        let truncated: String = prefix.chars().take(NAME_PREFIX_MAX).collect();
        format!("{truncated}{}", name_suffix(self.env.random(), NAME_SUFFIX_LEN))
    }

    /// Writes a new object, if its name is free; `None` if something else has changed meanwhile.
    async fn insert(
        &self,
        resource: &'static Resource,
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
        for claim in service_allocator::allocation_keys(object) {
            compares.push(compare(&claim, 0));
            writes.push(put(&claim, &json!(format!("{namespace}/{name}"))));
        }
        if resource.kind == "Namespace" {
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

    /// The revision of a namespace that takes new objects.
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

    /// What is in every namespace from its first moment: pods can be made at once.
    fn default_namespace_objects(&self, namespace: &str) -> [TxnOp; 2] {
        let object = |resource: &'static Resource, name: &str, mut object: Value| {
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

    /// Changes an object: `change` makes the new one of the present one, again when others were faster. With a
    /// revision in what it makes, the object must still be at it.
    ///
    /// # Errors
    /// [`Status`]; then nothing was written, except after `Timeout`.
    pub async fn update(
        &self,
        resource: &'static Resource,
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
            // What else is counted does not grow.
            let quota_ops =
                if subresource == Subresource::Main && CHARGED_ON_UPDATE.contains(&resource.kind) {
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

    /// The bytes of an object, their revision, and whether they are its newest version for certain: what the cache
    /// knows may be older, which is good enough for a write that compares and for no other answer.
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

    /// The object after a change, if it may be and is still at the revision that the change names.
    fn prepare_conditional_update(
        &self,
        resource: &'static Resource,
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

    /// The object after a change, if it may be.
    fn prepare_update(
        &self,
        resource: &'static Resource,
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
        if resource.kind == "Service" {
            service_allocator::allocate(self, &mut new, Some(old))?;
        }
        let errors = validate::on_update(resource, old, &new);
        if errors.is_empty() { Ok(new) } else { Err(Status::invalid(resource, name, &errors)) }
    }

    /// Writes or deletes what was at a revision; `None` if somebody was faster.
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
        let (old_claims, new_claims) = (
            service_allocator::allocation_keys(old),
            new.map(service_allocator::allocation_keys).unwrap_or_default(),
        );
        for claim in new_claims.difference(&old_claims) {
            compares.push(compare(claim, 0));
            writes.push(put(claim, &json!(key)));
        }
        writes.extend(old_claims.difference(&new_claims).map(|claim| remove(claim)));
        writes.extend(quota_writes);
        let txn = Txn { compare: compares, success: writes, failure: Vec::new() };
        let (revision, response) = self.store.txn(txn, self.term).await?;
        Ok(response.succeeded.then_some(revision))
    }

    /// Deletes an object, or begins to.
    ///
    /// # Errors
    /// [`Status`]; then nothing was written, except after `Timeout`.
    pub async fn delete(
        &self,
        resource: &'static Resource,
        namespace: &str,
        name: &str,
        options: &DeleteOptions,
        preconditions: &Preconditions,
        dry_run: bool,
    ) -> Result<DeleteOutcome, Status> {
        let key = object_key(resource, namespace, name);
        let _guard = self.key_locks.lock(&key).await;
        for _ in 0..ATTEMPTS_MAX {
            let kv = self.read(&key).await?.ok_or_else(|| Status::not_found(resource, name))?;
            let current = with_revision(&kv.value, kv.mod_revision);
            check_preconditions(resource, name, &current, kv.mod_revision, preconditions)?;
            let old = without_revision(current);
            let new = match strategy::delete(resource, &old, options, self.env.now()) {
                DeleteAction::Unchanged => {
                    return Ok(DeleteOutcome::Terminating(set_revision(old, kv.mod_revision)));
                }
                DeleteAction::Remove => None,
                DeleteAction::Mark(new) => Some(new),
            };
            let revision = if dry_run {
                Some(kv.mod_revision)
            } else {
                self.replace(&key, kv.mod_revision, &old, new.as_ref(), Default::default()).await?
            };
            if let Some(revision) = revision {
                return Ok(match new {
                    Some(new) => DeleteOutcome::Terminating(set_revision(new, revision)),
                    None => DeleteOutcome::Deleted(set_revision(old, revision)),
                });
            }
        }
        Err(Status::modified(resource, name))
    }

    /// Binds a pod to a node.
    ///
    /// # Errors
    /// [`Status`]: `Conflict` if it has one already or is on its way out.
    pub async fn bind(
        &self,
        namespace: &str,
        name: &str,
        uid: &str,
        node: &str,
    ) -> Result<Value, Status> {
        let pods = crate::resources::pods();
        let now = self.env.now();
        let key = object_key(pods, namespace, name);
        for attempt in 0..ATTEMPTS_MAX {
            let cached = self.cache.object(pods, namespace, name).filter(|_| attempt == 0);
            let (raw, revision, is_fresh) =
                self.load(&key, cached).await?.ok_or_else(|| Status::not_found(pods, name))?;
            let old: Value = serde_json::from_slice(&raw).unwrap_or_default();
            match bind_conflict(&old, name, uid) {
                Some(_) if !is_fresh => continue,
                Some(reason) => return Err(Status::conflict(pods, name, &reason)),
                None => {}
            }
            let mut new = old.clone();
            strategy::bind(&mut new, node, now);
            if let Some(revision) =
                self.replace(&key, revision, &old, Some(&new), Default::default()).await?
            {
                return Ok(set_revision(new, revision));
            }
        }
        Err(Status::modified(pods, name))
    }
}

/// Why a pod cannot get a node.
fn bind_conflict(pod: &Value, name: &str, uid: &str) -> Option<String> {
    let assigned = text(pod, "spec.nodeName");
    if !uid.is_empty() && uid != text(pod, "metadata.uid") {
        Some(format!("Precondition failed: UID in precondition: {uid}"))
    } else if tripod_kube_api::meta::is_terminating(pod) {
        Some(format!("pod {name} is being deleted, cannot be assigned to a host"))
    } else {
        (!assigned.is_empty())
            .then(|| format!("pod {name} is already assigned to node \"{assigned}\""))
    }
}

fn check_preconditions(
    resource: &Resource,
    name: &str,
    object: &Value,
    revision: Revision,
    preconditions: &Preconditions,
) -> Result<(), Status> {
    let uid = text(object, "metadata.uid");
    if let Some(expected) = preconditions.uid.as_deref().filter(|expected| *expected != uid) {
        let reason = format!(
            "Precondition failed: UID in precondition: {expected}, UID in object meta: {uid}"
        );
        return Err(Status::conflict(resource, name, &reason));
    }
    if let Some(expected) = preconditions.revision.filter(|expected| *expected != revision) {
        let reason = format!(
            "Precondition failed: ResourceVersion in precondition: {expected}, ResourceVersion in object meta: {revision}"
        );
        return Err(Status::conflict(resource, name, &reason));
    }
    Ok(())
}
