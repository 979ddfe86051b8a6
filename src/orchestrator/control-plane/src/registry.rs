//! Reading and writing objects: what the API server does for its callers and the controllers do for themselves.
//!
//! Invariants:
//! - every write compares the revision it was decided on, in one transaction with all that belongs to it (a service's
//!   addresses, a namespace's first objects);
//! - whoever writes for the leader names his term, and the store refuses it in any other;
//! - an update that changes nothing writes nothing.

mod addresses;
mod happenings;
pub mod members;
mod turns;

use std::sync::Arc;

use bytes::Bytes;
pub use happenings::Happening;
use serde_json::{Value, json};
use tripod_kube_api::{
    defaults,
    kinds::Resource,
    meta::{inner, text},
    status::Status,
    validate,
};
use tripod_storage::{
    KeyValue, Revision,
    command::{Compare, CompareTarget, DeleteRange, Put, Range, Txn, TxnOp, TxnOpResponse},
};

use self::{happenings::Told, turns::Turns};
use crate::{
    cache::Hub,
    object::{Object, with_revision},
    resources::{config_maps, namespaces, service_accounts},
    settings::{Settings, Surroundings, letters},
    store::{Store, key_of},
    strategy,
    strategy::{Deleted, Deletion, Part},
};

/// Kinds that may take more of a quota than they had.
const GROWING: [&str; 2] = ["PersistentVolumeClaim", "Service"];
/// Attempts of a write that others overtake.
const ATTEMPTS_MAX: usize = 100;
/// Letters behind a generated name.
const GENERATED: usize = 5;
/// Longest start of a generated name.
const GENERATED_BYTES_MAX: usize = 58;
/// The ConfigMap in every namespace with the authority of this cluster.
pub const ROOT_CERTIFICATE: &str = "kube-root-ca.crt";

/// etcd's number of "equal" in a comparison.
const EQUAL: i32 = 0;

/// See the module. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Registry {
    /// The cache beside the store.
    pub hub: Arc<Hub>,
    store: Arc<dyn Store>,
    /// Time and chance.
    pub surroundings: Arc<dyn Surroundings>,
    /// The cluster's settings.
    pub settings: Arc<Settings>,
    /// The certificate of the cluster's authority, PEM.
    pub authority: Arc<str>,
    term: Option<u64>,
    turns: Turns,
    told: Told,
}

/// What became of a deletion.
#[derive(Clone, Debug)]
pub enum Removal {
    /// The object is gone; this is its last state.
    Gone(Value),
    /// It is on its way, and this is its state.
    Marked(Value),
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
    inner(&mut object, "metadata").remove("resourceVersion");
    object
}

fn revised(mut object: Value, revision: Revision) -> Value {
    inner(&mut object, "metadata")
        .insert("resourceVersion".to_owned(), revision.to_string().into());
    object
}

impl Registry {
    /// A registry over a store and its cache.
    #[must_use]
    pub fn new(
        hub: Arc<Hub>,
        store: Arc<dyn Store>,
        surroundings: Arc<dyn Surroundings>,
        settings: Arc<Settings>,
        authority: Arc<str>,
    ) -> Self {
        let (turns, told) = (Turns::default(), Told::default());
        Self { hub, store, surroundings, settings, authority, term: None, turns, told }
    }

    /// The same, on behalf of the leader of a term.
    #[must_use]
    pub fn in_term(&self, term: u64) -> Self {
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
        let found = self.read(&key_of(resource, namespace, name)).await?;
        let kv = found.ok_or_else(|| Status::not_found(resource, name))?;
        Ok(with_revision(&kv.value, kv.mod_revision))
    }

    /// From the cache where it has the object, else from the store: the cache may lag behind who just wrote.
    pub(crate) async fn known(
        &self,
        resource: &Resource,
        namespace: &str,
        name: &str,
    ) -> Result<Value, Status> {
        match self.hub.object(resource, namespace, name) {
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
        let meta = inner(&mut object, "metadata");
        if resource.is_namespaced {
            meta.insert("namespace".to_owned(), namespace.into());
        } else {
            meta.remove("namespace");
        }
        if resource.is_namespaced {
            // Before anything else is said of the object.
            self.namespace(resource, namespace, text(&object, "metadata.name")).await?;
        }
        let generated = text(&object, "metadata.generateName").to_owned();
        let is_generated = text(&object, "metadata.name").is_empty() && !generated.is_empty();
        defaults::fill(resource, &mut object);
        self.admit(resource, namespace, &mut object).await?;
        let uid = self.surroundings.uid();
        strategy::create(resource, &mut object, &uid, self.surroundings.now());
        for _ in 0..ATTEMPTS_MAX {
            if is_generated {
                object["metadata"]["name"] = self.name_for(&generated).into();
            }
            match resource.kind {
                "Service" => addresses::assign(self, &mut object, None)?,
                "Job" => strategy::select_pods(&mut object),
                _ => {}
            }
            let errors = validate::object(resource, &object);
            let name = text(&object, "metadata.name").to_owned();
            if !errors.is_empty() {
                return Err(Status::invalid(resource, &name, &errors));
            }
            if dry_run {
                self.charge(resource, namespace, &Value::Null, &object).await?;
                return match self.read(&key_of(resource, namespace, &name)).await? {
                    Some(_) if !is_generated => Err(Status::already_exists(resource, &name)),
                    _ => Ok(object),
                };
            }
            if let Some(revision) =
                self.insert(resource, namespace, &name, &object, is_generated).await?
            {
                return Ok(revised(object, revision));
            }
        }
        let why = "others are always faster; try again";
        Err(Status::conflict(resource, text(&object, "metadata.name"), why))
    }

    /// A name that begins with what `generateName` says.
    pub(crate) fn name_for(&self, generated: &str) -> String {
        let start: String = generated.chars().take(GENERATED_BYTES_MAX).collect();
        format!("{start}{}", letters(self.surroundings.random(), GENERATED))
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
        let key = key_of(resource, namespace, name);
        let mut compares = vec![compare(&key, 0)];
        let mut writes = vec![put(&key, object)];
        let mut reads = vec![TxnOp::Range(read(&key))];
        if resource.is_namespaced {
            let place = key_of(namespaces(), "", namespace);
            let around = self.namespace(resource, namespace, name).await?;
            compares.push(compare(&place, around));
            reads.push(TxnOp::Range(read(&place)));
        }
        let (unchanged, charged) = self.charge(resource, namespace, &Value::Null, object).await?;
        compares.extend(unchanged);
        writes.extend(charged);
        for claim in addresses::claims(object) {
            compares.push(compare(&claim, 0));
            writes.push(put(&claim, &json!(format!("{namespace}/{name}"))));
        }
        if resource.kind == "Namespace" {
            writes.extend(self.first_objects(name));
        }
        let txn = Txn { compare: compares, success: writes, failure: reads };
        let (revision, answer) = self.store.txn(txn, self.term).await?;
        if answer.succeeded {
            return Ok(Some(revision));
        }
        let is_there = matches!(answer.responses.first(), Some(TxnOpResponse::Range(found)) if !found.kvs.is_empty());
        if is_there && !is_generated {
            return Err(Status::already_exists(resource, name));
        }
        Ok(None)
    }

    /// The revision of a namespace that takes new objects.
    async fn namespace(
        &self,
        resource: &Resource,
        namespace: &str,
        name: &str,
    ) -> Result<Revision, Status> {
        let found = self.known(namespaces(), "", namespace).await?;
        if text(&found, "status.phase") == "Terminating"
            || tripod_kube_api::meta::is_terminating(&found)
        {
            let why = format!(
                "unable to create new content in namespace {namespace} because it is being terminated"
            );
            let mut refused = Status::forbidden(resource, name, &why);
            refused.details["causes"] = json!([{
                "reason": "NamespaceTerminating", "field": "metadata.namespace",
                "message": format!("namespace {namespace} is being terminated"),
            }]);
            return Err(refused);
        }
        Ok(text(&found, "metadata.resourceVersion").parse().unwrap_or(0))
    }

    /// What is in every namespace from its first moment: pods can be made at once.
    fn first_objects(&self, namespace: &str) -> [TxnOp; 2] {
        let object = |resource: &'static Resource, name: &str, mut object: Value| {
            object["metadata"] = json!({ "name": name, "namespace": namespace });
            strategy::create(
                resource,
                &mut object,
                &self.surroundings.uid(),
                self.surroundings.now(),
            );
            put(&key_of(resource, namespace, name), &object)
        };
        let authority = json!({ "data": { "ca.crt": *self.authority } });
        [
            object(service_accounts(), "default", json!({})),
            object(config_maps(), ROOT_CERTIFICATE, authority),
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
        part: Part,
        dry_run: bool,
        mut change: impl FnMut(&Value) -> Result<Value, Status>,
    ) -> Result<Value, Status> {
        let key = key_of(resource, namespace, name);
        let _turn = self.turns.of(&key).await;
        for attempt in 0..ATTEMPTS_MAX {
            let known =
                self.hub.object(resource, namespace, name).filter(|_| attempt == 0 && !dry_run);
            let (raw, revision, is_certain) = self
                .present(&key, known)
                .await?
                .ok_or_else(|| Status::not_found(resource, name))?;
            let shown = with_revision(&raw, revision);
            let wanted = change(&shown);
            let old = without_revision(shown);
            let new = match wanted
                .and_then(|wanted| self.decided(resource, name, revision, &old, wanted, part))
            {
                Ok(new) if new != old => new,
                _ if !is_certain => continue,
                Ok(_) => return Ok(revised(old, revision)),
                Err(error) => return Err(error),
            };
            if dry_run {
                return Ok(revised(new, revision));
            }
            let is_gone = strategy::is_finished(resource, &old, &new);
            // What else is counted does not grow.
            let charged = if part == Part::Main && GROWING.contains(&resource.kind) {
                self.charge(resource, namespace, &old, &new).await?
            } else {
                Default::default()
            };
            let next = (!is_gone).then_some(&new);
            if let Some(revision) = self.replace(&key, revision, &old, next, charged).await? {
                return Ok(revised(new, revision));
            }
        }
        Err(Status::modified(resource, name))
    }

    /// The bytes of an object, their revision, and whether they are its newest version for certain: what the cache
    /// knows may be older, which is good enough for a write that compares and for no other answer.
    async fn present(
        &self,
        key: &str,
        known: Option<Arc<Object>>,
    ) -> Result<Option<(Bytes, Revision, bool)>, Status> {
        if let Some(known) = known {
            return Ok(Some((known.raw.clone(), known.revision, false)));
        }
        Ok(self.read(key).await?.map(|kv| (kv.value, kv.mod_revision, true)))
    }

    /// The object after a change, if it may be and is still at the revision that the change names.
    fn decided(
        &self,
        resource: &'static Resource,
        name: &str,
        revision: Revision,
        old: &Value,
        wanted: Value,
        part: Part,
    ) -> Result<Value, Status> {
        let asked = text(&wanted, "metadata.resourceVersion");
        if !asked.is_empty() && asked != "0" && asked != revision.to_string() {
            return Err(Status::modified(resource, name));
        }
        self.changed(resource, name, old, wanted, part)
    }

    /// The object after a change, if it may be.
    fn changed(
        &self,
        resource: &'static Resource,
        name: &str,
        old: &Value,
        wanted: Value,
        part: Part,
    ) -> Result<Value, Status> {
        let uid = text(&wanted, "metadata.uid");
        if !uid.is_empty() && uid != text(old, "metadata.uid") {
            let why = format!(
                "Precondition failed: UID in precondition: {uid}, UID in object meta: {}",
                text(old, "metadata.uid")
            );
            return Err(Status::conflict(resource, name, &why));
        }
        let mut new = strategy::update(resource, old, wanted, part);
        if part == Part::Ephemeral {
            defaults::fill(resource, &mut new);
            let errors = validate::added_containers(old, &new);
            return if errors.is_empty() {
                Ok(new)
            } else {
                Err(Status::invalid(resource, name, &errors))
            };
        }
        if part != Part::Main {
            return Ok(new);
        }
        defaults::fill(resource, &mut new);
        if resource.kind == "Service" {
            addresses::assign(self, &mut new, Some(old))?;
        }
        let errors = validate::replaced(resource, old, &new);
        if errors.is_empty() { Ok(new) } else { Err(Status::invalid(resource, name, &errors)) }
    }

    /// Writes or deletes what was at a revision; `None` if somebody was faster.
    async fn replace(
        &self,
        key: &str,
        revision: Revision,
        old: &Value,
        new: Option<&Value>,
        (unchanged, charged): (Vec<Compare>, Vec<TxnOp>),
    ) -> Result<Option<Revision>, Status> {
        let mut compares = vec![compare(key, revision)];
        compares.extend(unchanged);
        let mut writes = vec![new.map_or_else(|| remove(key), |new| put(key, new))];
        let (had, has) = (addresses::claims(old), new.map(addresses::claims).unwrap_or_default());
        for claim in has.difference(&had) {
            compares.push(compare(claim, 0));
            writes.push(put(claim, &json!(key)));
        }
        writes.extend(had.difference(&has).map(|claim| remove(claim)));
        writes.extend(charged);
        let txn = Txn { compare: compares, success: writes, failure: Vec::new() };
        let (revision, answer) = self.store.txn(txn, self.term).await?;
        Ok(answer.succeeded.then_some(revision))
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
        how: &Deletion,
        only: &Preconditions,
        dry_run: bool,
    ) -> Result<Removal, Status> {
        let key = key_of(resource, namespace, name);
        let _turn = self.turns.of(&key).await;
        for _ in 0..ATTEMPTS_MAX {
            let kv = self.read(&key).await?.ok_or_else(|| Status::not_found(resource, name))?;
            let shown = with_revision(&kv.value, kv.mod_revision);
            check(resource, name, &shown, kv.mod_revision, only)?;
            let old = without_revision(shown);
            let new = match strategy::delete(resource, &old, how, self.surroundings.now()) {
                Deleted::Already => return Ok(Removal::Marked(revised(old, kv.mod_revision))),
                Deleted::Gone => None,
                Deleted::Marked(new) => Some(new),
            };
            let revision = if dry_run {
                Some(kv.mod_revision)
            } else {
                self.replace(&key, kv.mod_revision, &old, new.as_ref(), Default::default()).await?
            };
            if let Some(revision) = revision {
                return Ok(match new {
                    Some(new) => Removal::Marked(revised(new, revision)),
                    None => Removal::Gone(revised(old, revision)),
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
        let now = self.surroundings.now();
        let key = key_of(pods, namespace, name);
        for attempt in 0..ATTEMPTS_MAX {
            let known = self.hub.object(pods, namespace, name).filter(|_| attempt == 0);
            let (raw, revision, is_certain) =
                self.present(&key, known).await?.ok_or_else(|| Status::not_found(pods, name))?;
            let old: Value = serde_json::from_slice(&raw).unwrap_or_default();
            match obstacle(&old, name, uid) {
                Some(_) if !is_certain => continue,
                Some(why) => return Err(Status::conflict(pods, name, &why)),
                None => {}
            }
            let mut new = old.clone();
            strategy::bind(&mut new, node, now);
            if let Some(revision) =
                self.replace(&key, revision, &old, Some(&new), Default::default()).await?
            {
                return Ok(revised(new, revision));
            }
        }
        Err(Status::modified(pods, name))
    }
}

/// Why a pod cannot get a node.
fn obstacle(pod: &Value, name: &str, uid: &str) -> Option<String> {
    let present = text(pod, "spec.nodeName");
    if !uid.is_empty() && uid != text(pod, "metadata.uid") {
        Some(format!("Precondition failed: UID in precondition: {uid}"))
    } else if tripod_kube_api::meta::is_terminating(pod) {
        Some(format!("pod {name} is being deleted, cannot be assigned to a host"))
    } else {
        (!present.is_empty())
            .then(|| format!("pod {name} is already assigned to node \"{present}\""))
    }
}

fn check(
    resource: &Resource,
    name: &str,
    object: &Value,
    revision: Revision,
    only: &Preconditions,
) -> Result<(), Status> {
    let uid = text(object, "metadata.uid");
    if let Some(wanted) = only.uid.as_deref().filter(|wanted| *wanted != uid) {
        let why = format!(
            "Precondition failed: UID in precondition: {wanted}, UID in object meta: {uid}"
        );
        return Err(Status::conflict(resource, name, &why));
    }
    if let Some(wanted) = only.revision.filter(|wanted| *wanted != revision) {
        let why = format!(
            "Precondition failed: ResourceVersion in precondition: {wanted}, ResourceVersion in object meta: {revision}"
        );
        return Err(Status::conflict(resource, name, &why));
    }
    Ok(())
}
