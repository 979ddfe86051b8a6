//! Plans an undo of Kubernetes objects that the running control plane will not reverse.
//!
//! The writes bypass the API server, so the plan keeps its invariants:
//! - an object keeps its UID and follows its owners, or the garbage collector would delete it;
//! - an object is restored only into a namespace and a definition that exist and are not being
//!   deleted;
//! - a Service is written together with its address and node ports;
//! - no object is deleted, because that would bypass finalizers and graceful termination.
//!
//! Quota usage needs no write: its controller counts every change.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde_json::{Value, json};
use tripod_storage::{KeyValue, Revision};

use super::{Decision, Effect, Options, Step, Versions, Write};
use crate::encryption::{self, KeyId};

/// The prefix of all Kubernetes keys.
pub const ROOT: &str = "/registry/";

/// Returns the keys that record a Service's address and node ports. The caller supplies the control
/// plane's function, because the store must not depend on it.
pub type AllocationKeys = fn(&Value) -> BTreeSet<String>;

/// Maximum size of the changed objects, which are held in memory to be ordered.
const CHANGED_BYTES_MAX: usize = 256 << 20;

const DEFINITIONS: &str = "apiextensions.k8s.io/customresourcedefinitions";
const ENDPOINTS: &str = "services/endpoints";
const SERVICES: &str = "services/specs";
const VOLUMES: &str = "persistentvolumes";
const CLAIMS: &str = "persistentvolumeclaims";
/// Records of the cluster's present state, which are never restored.
const TRANSIENT: [&str; 4] = ["events", "leases", "minions", "certificatesigningrequests"];
/// Resources that their controllers create again. A restored one would race with them.
const RECREATED: [&str; 5] =
    ["pods", "replicasets", "controllerrevisions", "endpointslices", "jobs"];
/// Resources that start containers, and so follow everything that those may read.
const WORKLOADS: [&str; 8] = [
    "pods",
    "replicasets",
    "controllers",
    "deployments",
    "statefulsets",
    "daemonsets",
    "jobs",
    "cronjobs",
];
/// Resources whose specification must not change once it has taken effect.
const IMMUTABLE: [&str; 4] = ["pods", "jobs", CLAIMS, VOLUMES];

/// Why no plan can be made.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    /// The namespace controller would delete whatever is restored.
    #[error(
        "namespace {0} is still being deleted; wait until it is gone, and preview again \
         ('kubectl describe namespace {0}' shows what it waits for)"
    )]
    Terminating(String),
    /// The changed objects do not fit in memory.
    #[error("the changed objects exceed 256 MiB; undo one namespace or resource at a time")]
    TooLarge,
}

/// The parts of a key: `/registry/RESOURCE[/NAMESPACE]/NAME`.
#[derive(Clone, Copy, Debug, Default)]
struct Path<'a> {
    resource: &'a str,
    namespace: &'a str,
    name: &'a str,
}

impl<'a> Path<'a> {
    fn parse(key: &'a [u8]) -> Option<Self> {
        let rest = std::str::from_utf8(key).ok()?.strip_prefix(ROOT)?;
        let (first, _) = rest.split_once('/')?;
        let has_group = first.contains('.') || ["services", "ranges"].contains(&first);
        let (end, _) = rest.match_indices('/').nth(usize::from(has_group))?;
        let (resource, object) = (&rest[..end], &rest[end + 1..]);
        let (namespace, name) = object.split_once('/').unwrap_or(("", object));
        Some(Self { resource, namespace, name })
    }

    /// Returns the name of the CustomResourceDefinition, for a custom resource.
    fn definition(&self) -> Option<String> {
        let (group, plural) = self.resource.split_once('/')?;
        let built_in = ["services", "apiextensions.k8s.io", "apiregistration.k8s.io"];
        (!built_in.contains(&group)).then(|| format!("{plural}.{group}"))
    }

    /// Returns the position among the writes. Controllers fill a new namespace with its default
    /// ServiceAccount, and delete Endpoints that have no Service. A claim needs its volume.
    fn rank(&self) -> u8 {
        match self.resource {
            DEFINITIONS | "serviceaccounts" => 0,
            "namespaces" | VOLUMES => 1,
            "secrets" | ENDPOINTS => 3,
            resource if WORKLOADS.contains(&resource) => 4,
            _ => 2,
        }
    }
}

/// Returns whether `key` is the namespace `name` or an object in it.
#[must_use]
pub fn is_in_namespace(key: &[u8], name: &str) -> bool {
    Path::parse(key).is_some_and(|path| {
        path.namespace == name || (path.resource, path.name) == ("namespaces", name)
    })
}

/// Returns the object in a value, or null if it is encrypted.
fn parse(value: &[u8]) -> Value {
    let object = serde_json::from_slice::<Value>(value).ok();
    object.filter(|object| object["metadata"].is_object()).unwrap_or_default()
}

fn text<'a>(object: &'a Value, pointer: &str) -> &'a str {
    object.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}

fn items<'a>(object: &'a Value, pointer: &str) -> &'a [Value] {
    object.pointer(pointer).and_then(Value::as_array).map_or(&[], Vec::as_slice)
}

fn remove(object: &mut Value, parent: &str, field: &str) {
    if let Some(parent) = object.pointer_mut(parent).and_then(Value::as_object_mut) {
        parent.remove(field);
    }
}

fn uid(object: &Value) -> &str {
    text(object, "/metadata/uid")
}

fn owners(object: &Value) -> &[Value] {
    items(object, "/metadata/ownerReferences")
}

fn is_terminating(object: &Value) -> bool {
    !text(object, "/metadata/deletionTimestamp").is_empty()
}

fn load_balancer_addresses(service: &Value) -> impl Iterator<Item = &str> {
    items(service, "/status/loadBalancer/ingress").iter().map(|ingress| text(ingress, "/ip"))
}

/// Returns whether two values of `key` are the same object, apart from what controllers record.
pub(super) fn is_equivalent(key: &[u8], first: &[u8], second: &[u8]) -> bool {
    let intent = |value: &[u8]| {
        let mut object = parse(value);
        remove(&mut object, "", "status");
        remove(&mut object, "/metadata", "generation");
        remove(&mut object, "/metadata", "managedFields");
        remove(&mut object, "/metadata/annotations", "deployment.kubernetes.io/revision");
        if object["metadata"]["annotations"] == json!({}) {
            remove(&mut object, "/metadata", "annotations");
        }
        if object["kind"] == "Pod" {
            remove(&mut object, "/spec", "nodeName");
        }
        (!object.is_null()).then_some(object)
    };
    Path::parse(key).is_some() && intent(first).is_some_and(|first| Some(first) == intent(second))
}

/// A namespace, definition or volume that other objects depend on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Parent {
    Live(Revision),
    Terminating,
    Restored,
}

/// Collects the changed objects, and what their restoration depends on.
#[derive(Debug, Default)]
pub struct Planner {
    changed: Vec<Versions>,
    changed_bytes: usize,
    /// By store key.
    parents: BTreeMap<String, Parent>,
    /// Of the objects that can own others.
    uids: BTreeSet<String>,
    /// The revision and the Service's key of each allocated address and node port.
    allocations: BTreeMap<String, (Revision, String)>,
    load_balancer_addresses: BTreeSet<String>,
    encryption_keys: BTreeSet<KeyId>,
}

impl Planner {
    /// Takes note of a key. It must be called for every key under [`ROOT`], selected or not.
    ///
    /// # Errors
    /// [`PlanError::TooLarge`].
    pub fn observe(&mut self, versions: Versions, is_selected: bool) -> Result<(), PlanError> {
        if let Some(now) = &versions.now {
            self.observe_present(now);
        }
        if is_selected && versions.change().is_some() {
            let values = [&versions.then, &versions.now].into_iter().flatten();
            self.changed_bytes += values.map(|pair| pair.value.len() + 512).sum::<usize>();
            // Copied, because a pair shares the buffer of the whole page that it was read in.
            let copy = |pair: KeyValue| KeyValue {
                key: Bytes::copy_from_slice(&pair.key),
                value: Bytes::copy_from_slice(&pair.value),
                ..pair
            };
            let Versions { key, then, now } = versions;
            let key = Bytes::copy_from_slice(&key);
            self.changed.push(Versions { key, then: then.map(copy), now: now.map(copy) });
        }
        if self.changed_bytes > CHANGED_BYTES_MAX { Err(PlanError::TooLarge) } else { Ok(()) }
    }

    fn observe_present(&mut self, now: &KeyValue) {
        self.encryption_keys.extend(encryption::key_id(&now.value));
        let Some(path) = Path::parse(&now.key).filter(|path| path.resource != "events") else {
            return;
        };
        let key = || String::from_utf8_lossy(&now.key).into_owned();
        if path.resource.starts_with("ranges/") {
            let holder = serde_json::from_slice(&now.value).unwrap_or_default();
            self.allocations.insert(key(), (now.mod_revision, holder));
            return;
        }
        let object = parse(&now.value);
        self.load_balancer_addresses.extend(
            load_balancer_addresses(&object).filter(|_| path.resource == SERVICES).map(Into::into),
        );
        if !is_terminating(&object) {
            self.uids.insert(uid(&object).to_owned());
        }
        if ["namespaces", DEFINITIONS, VOLUMES].contains(&path.resource) {
            let live = Parent::Live(now.mod_revision);
            let parent = if is_terminating(&object) { Parent::Terminating } else { live };
            self.parents.insert(key(), parent);
        }
    }

    /// Returns the decision for each changed key, in the order in which they must be applied.
    ///
    /// # Errors
    /// [`PlanError::Terminating`].
    pub fn plan(
        mut self,
        options: Options,
        allocation_keys: AllocationKeys,
    ) -> Result<Vec<(Versions, Decision)>, PlanError> {
        let mut pending = std::mem::take(&mut self.changed);
        pending.sort_by_key(|versions| Path::parse(&versions.key).unwrap_or_default().rank());
        let mut plan = Vec::new();
        // A ServiceAccount precedes its namespace, so it must know that the namespace will follow.
        for versions in &pending {
            let path = Path::parse(&versions.key).unwrap_or_default();
            let namespace = if path.resource == "namespaces" { path.name } else { path.namespace };
            let key = format!("{ROOT}namespaces/{namespace}");
            if self.parents.get(&key) == Some(&Parent::Terminating) {
                return Err(PlanError::Terminating(namespace.to_owned()));
            }
            if path.resource == "namespaces" && versions.now.is_none() {
                let then = versions.then.as_ref().map(|then| parse(&then.value));
                if then.is_some_and(|then| !is_terminating(&then) && self.has_owner(&then)) {
                    self.parents.insert(key, Parent::Restored);
                }
            }
        }
        // Each round restores the objects whose owners the previous ones have restored.
        let mut is_last_round = false;
        while !pending.is_empty() {
            let count = pending.len();
            for versions in std::mem::take(&mut pending) {
                let decision = match self.decide(&versions, options, allocation_keys) {
                    Ok(decision) => decision,
                    Err(Obstacle::Owner) if !is_last_round => {
                        pending.push(versions);
                        continue;
                    }
                    Err(Obstacle::Owner) => Decision::Skip("its owner is gone".to_owned()),
                    Err(Obstacle::Other(reason)) => Decision::Skip(reason),
                };
                plan.push((versions, decision));
            }
            is_last_round = pending.len() == count;
        }
        Ok(plan)
    }

    /// The UID of an encrypted Secret is unknown here, so such an owner is assumed to exist.
    fn has_owner(&self, object: &Value) -> bool {
        let exists =
            |owner: &Value| owner["kind"] == "Secret" || self.uids.contains(text(owner, "/uid"));
        owners(object).is_empty() || owners(object).iter().any(exists)
    }

    fn decide(
        &mut self,
        versions: &Versions,
        options: Options,
        allocation_keys: AllocationKeys,
    ) -> Result<Decision, Obstacle> {
        let Some(path) = Path::parse(&versions.key) else { return Ok(Decision::Managed) };
        let [then, now] = [&versions.then, &versions.now]
            .map(|pair| pair.as_ref().map(|pair| parse(&pair.value)));
        if then.as_ref().or(now.as_ref()).is_some_and(|object| is_managed(path, object)) {
            return Ok(Decision::Managed);
        }
        let (Some(stored), Some(mut object)) = (&versions.then, then) else {
            return Err("created since; delete it with kubectl if it is unwanted".into());
        };
        if versions
            .now
            .as_ref()
            .is_some_and(|now| is_equivalent(&now.key, &stored.value, &now.value))
        {
            return Ok(Decision::Managed);
        }
        check_restorable(path, &object, now.as_ref())?;
        let key_id = encryption::key_id(&stored.value);
        if object.is_null() && key_id.is_none() {
            return Err("not an object of Tripod's Kubernetes API".into());
        }
        let is_key_in_use =
            key_id.map_or(self.encryption_keys.is_empty(), |id| self.encryption_keys.contains(&id));
        if versions.is_secret() && !is_key_in_use && !options.old_encryption_keys {
            return Err("not encrypted with a key that is in use; see --old-encryption-keys".into());
        }
        let mut others = self.require_parents(path, &object)?;
        if !self.has_owner(&object) {
            return Err(Obstacle::Owner);
        }
        let key = String::from_utf8_lossy(&versions.key).into_owned();
        if path.resource == SERVICES {
            others.extend(self.allocate(&key, &mut object, now.as_ref(), allocation_keys)?);
        }
        self.uids.insert(uid(&object).to_owned());
        if ["namespaces", DEFINITIONS, VOLUMES].contains(&path.resource) {
            self.parents.insert(key, Parent::Restored);
        }
        let value = match object {
            Value::Null => stored.value.clone(),
            object => refresh(path, object, now).to_string().into(),
        };
        let writes = [versions.write(Effect::Put(value, 0))].into_iter().chain(others);
        Ok(Decision::Undo(Step { writes: writes.collect() }))
    }

    /// Returns the conditions that the object's namespace, definition and volume still exist.
    fn require_parents(&self, path: Path<'_>, object: &Value) -> Result<Vec<Write>, Obstacle> {
        let namespace = path.namespace;
        let volume = if path.resource == CLAIMS { text(object, "/spec/volumeName") } else { "" };
        let definition = path.definition().unwrap_or_default();
        let parents = [
            (
                "namespaces",
                namespace,
                format!("its namespace is gone; use --namespace {namespace}"),
            ),
            (DEFINITIONS, definition.as_str(), format!("its definition {definition} is gone")),
            (VOLUMES, volume, format!("its volume {volume} was deleted, and the data with it")),
        ];
        let mut conditions = Vec::new();
        for (resource, name, reason) in parents.into_iter().filter(|parent| !parent.1.is_empty()) {
            let key = format!("{ROOT}{resource}/{name}");
            match self.parents.get(&key) {
                Some(&Parent::Live(mod_revision)) => {
                    conditions.push(Write { key: key.into(), mod_revision, effect: Effect::Keep });
                }
                Some(Parent::Restored) => {}
                Some(Parent::Terminating) | None => return Err(Obstacle::Other(reason)),
            }
        }
        Ok(conditions)
    }

    /// Returns the writes that move a Service's allocations from `now` to `service`.
    fn allocate(
        &self,
        key: &str,
        service: &mut Value,
        now: Option<&Value>,
        allocation_keys: AllocationKeys,
    ) -> Result<Vec<Write>, Obstacle> {
        let (wanted, held) =
            (allocation_keys(service), now.map(allocation_keys).unwrap_or_default());
        let mut writes = BTreeMap::new();
        for claim in wanted.difference(&held) {
            // A node port belongs to one Service for all protocols.
            let related = match claim.rsplit_once('/').zip(claim.rsplit_once('-')) {
                Some(((prefix, _), (_, port))) => {
                    ["TCP", "UDP", "SCTP"].map(|name| format!("{prefix}/{name}-{port}")).into()
                }
                None => vec![claim.clone()],
            };
            for other in related {
                if let Some((_, holder)) = self.allocations.get(&other).filter(|it| it.1 != key) {
                    let reason = format!("{other} now belongs to {holder}; create it with kubectl");
                    return Err(Obstacle::Other(reason));
                }
                writes.entry(other).or_insert(Effect::Keep);
            }
            writes.insert(claim.clone(), Effect::Put(json!(key).to_string().into(), 0));
        }
        writes.extend(held.difference(&wanted).map(|claim| (claim.clone(), Effect::Delete)));
        if load_balancer_addresses(service).any(|ip| self.load_balancer_addresses.contains(ip)) {
            remove(service, "/status/loadBalancer", "ingress");
        }
        let write = |(claim, effect): (String, Effect)| {
            let mod_revision = self.allocations.get(&claim).map_or(0, |(revision, _)| *revision);
            Write { key: claim.into(), mod_revision, effect }
        };
        Ok(writes.into_iter().map(write).collect())
    }
}

/// Why an object is not restored.
enum Obstacle {
    /// None of its owners exists yet.
    Owner,
    Other(String),
}

impl From<&str> for Obstacle {
    fn from(reason: &str) -> Self {
        Self::Other(reason.to_owned())
    }
}

fn is_managed(path: Path<'_>, object: &Value) -> bool {
    let has_controller = owners(object).iter().any(|owner| owner["controller"] == true);
    let is_generated =
        object["metadata"]["labels"]["endpoints.kubernetes.io/managed-by"].is_string();
    TRANSIENT.contains(&path.resource)
        || ["ranges/", "tripod.io/"].iter().any(|prefix| path.resource.starts_with(prefix))
        || RECREATED.contains(&path.resource) && has_controller
        || path.resource == ENDPOINTS && is_generated
        || path.resource == "configmaps" && publishes_authorities(path)
}

/// Returns whether a ConfigMap holds the cluster's CAs, which may have been rotated since.
fn publishes_authorities(path: Path<'_>) -> bool {
    path.name == "kube-root-ca.crt"
        || (path.namespace, path.name) == ("kube-system", "extension-apiserver-authentication")
}

fn check_restorable(path: Path<'_>, then: &Value, now: Option<&Value>) -> Result<(), &'static str> {
    let is_reclaimed = text(then, "/spec/persistentVolumeReclaimPolicy") == "Delete";
    match now {
        _ if is_terminating(then) => Err("it was already being deleted; go further back"),
        None if path.resource == VOLUMES && is_reclaimed => Err("its data was deleted with it"),
        None => Ok(()),
        Some(now) if is_terminating(now) => {
            Err("still being deleted; preview again once it is gone")
        }
        Some(now) if !now.is_null() && !then.is_null() && uid(now) != uid(then) => {
            Err("it was created again; delete the new one first")
        }
        Some(_) if IMMUTABLE.contains(&path.resource) => Err("it cannot be changed in place"),
        Some(_) => Ok(()),
    }
}

/// Replaces what describes the present, rather than the object's intent.
fn refresh(path: Path<'_>, mut object: Value, now: Option<Value>) -> Value {
    if let Some(mut now) = now {
        if let Some(generation) = now["metadata"]["generation"].as_i64() {
            object["metadata"]["generation"] = generation.saturating_add(1).into();
        }
        if let Some(status) = now.get_mut("status") {
            object["status"] = status.take();
        }
    } else if path.resource == "pods"
        && !["Succeeded", "Failed"].contains(&text(&object, "/status/phase"))
    {
        // Its containers are gone, and its node may have no room left.
        remove(&mut object, "/spec", "nodeName");
        let qos_class = text(&object, "/status/qosClass").to_owned();
        object["status"] = json!({ "phase": "Pending", "qosClass": qos_class });
    }
    object
}
