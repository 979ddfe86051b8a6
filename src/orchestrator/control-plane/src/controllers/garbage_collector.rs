//! The garbage collector. It deletes objects whose owners no longer exist, and handles foreground
//! and orphan deletion.

use serde_json::Value;
use tripod_kube_api::meta::child_object_mut;

use super::write_budget::take_batch;
use crate::{
    cache::{Change, snapshot::Snapshot},
    object::{Key, Object},
    runtime::controller::{Controller, Now, Plan, Write},
    strategy::{FOREGROUND_FINALIZER, ORPHAN_FINALIZER},
};

/// Keyed by object UID.
#[derive(Debug)]
pub(super) struct GarbageCollector;

fn uid_key(uid: &str) -> Key {
    Key::new("", uid)
}

fn is_waiting_on_finalizer(object: &Object, finalizer: &str) -> bool {
    object.is_terminating && object.finalizers.iter().any(|name| &**name == finalizer)
}

impl Controller for GarbageCollector {
    fn name(&self) -> &'static str {
        "garbage-collector"
    }

    fn keys_to_reconcile(&self, change: &Change, snapshot: &Snapshot) -> Vec<Key> {
        let object = change.object();
        let mut keys = Vec::new();
        if !object.owners.is_empty() && change.new.is_some() {
            let owners_exist =
                object.owners.iter().all(|owner| snapshot.get_by_uid(&owner.uid).is_some());
            if !owners_exist || object.is_terminating {
                keys.push(uid_key(&object.uid));
            }
        }
        if change.new.is_none() {
            keys.extend(snapshot.owned_by(&object.uid).map(|owned| uid_key(&owned.uid)));
            keys.extend(object.owners.iter().map(|owner| uid_key(&owner.uid)));
        }
        if is_waiting_on_finalizer(object, FOREGROUND_FINALIZER)
            || is_waiting_on_finalizer(object, ORPHAN_FINALIZER)
        {
            keys.push(uid_key(&object.uid));
        }
        keys
    }

    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, _now: Now) -> Plan {
        let Some(object) = snapshot.get_by_uid(&key.name) else { return Plan::default() };
        if is_waiting_on_finalizer(object, ORPHAN_FINALIZER) {
            return orphan_dependents(object, snapshot);
        }
        if is_waiting_on_finalizer(object, FOREGROUND_FINALIZER) {
            return delete_dependents(object, snapshot);
        }
        let is_dangling = !object.owners.is_empty()
            && !object.is_terminating
            && object.owners.iter().all(|owner| {
                snapshot.get_by_uid(&owner.uid).is_none() && is_served(snapshot, &owner.kind)
            });
        // UIDs are server-generated, so an owner UID that is missing from the snapshot belongs to a
        // deleted object.
        if is_dangling { vec![Write::delete(object)].into() } else { Plan::default() }
    }
}

/// Returns whether `kind` is stored here. Owners of other kinds may exist elsewhere.
fn is_served(snapshot: &Snapshot, kind: &str) -> bool {
    snapshot.catalog().stored().any(|resource| resource.kind == kind)
}

fn remove_finalizer(object: &Object, finalizer: &str) -> Write {
    let mut updated = object.value();
    if let Some(Value::Array(finalizers)) =
        child_object_mut(&mut updated, "metadata").get_mut("finalizers")
    {
        finalizers.retain(|name| name != finalizer);
    }
    Write::update(object, updated)
}

/// Removes the reference to `owner` from `owned`.
fn remove_owner_ref(owned: &Object, owner: &Object) -> Write {
    let mut updated = owned.value();
    if let Some(Value::Array(owners)) =
        child_object_mut(&mut updated, "metadata").get_mut("ownerReferences")
    {
        owners.retain(|reference| reference["uid"] != *owner.uid);
    }
    Write::update(owned, updated)
}

/// Removes the owner reference from all dependents, then the owner's finalizer.
fn orphan_dependents(object: &Object, snapshot: &Snapshot) -> Plan {
    let owned = snapshot.owned_by(&object.uid);
    let writes = take_batch(owned.map(|owned| remove_owner_ref(owned, object)));
    if writes.is_empty() {
        vec![remove_finalizer(object, ORPHAN_FINALIZER)].into()
    } else {
        writes.into()
    }
}

/// Deletes the dependents, then removes the owner's finalizer. A dependent with another live owner
/// only loses the reference.
fn delete_dependents(object: &Object, snapshot: &Snapshot) -> Plan {
    let owned: Vec<_> = snapshot.owned_by(&object.uid).collect();
    let blocks = |dependent: &&std::sync::Arc<Object>| {
        dependent.owners.iter().any(|owner| owner.uid == object.uid && owner.blocks_deletion)
    };
    if !owned.iter().any(blocks) {
        return vec![remove_finalizer(object, FOREGROUND_FINALIZER)].into();
    }
    let remaining = owned.into_iter().filter(|dependent| !dependent.is_terminating);
    let delete = |dependent: &std::sync::Arc<Object>| {
        let is_live_owner = |uid: &str| {
            snapshot
                .get_by_uid(uid)
                .is_some_and(|owner| !is_waiting_on_finalizer(owner, FOREGROUND_FINALIZER))
        };
        if dependent.owners.iter().any(|owner| owner.uid != object.uid && is_live_owner(&owner.uid))
        {
            return remove_owner_ref(dependent, object);
        }
        let mut write = Write::delete(dependent);
        if let Write::Delete { options, .. } = &mut write {
            options.propagation = Some("Foreground".to_owned());
        }
        write
    };
    take_batch(remaining.map(delete)).into()
}
