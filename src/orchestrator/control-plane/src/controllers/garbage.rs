//! Objects whose owners are gone go too; owners that wait for their dependents, or leave them, are seen to.

use serde_json::Value;
use tripod_kube_api::{kinds::RESOURCES, meta::inner};

use crate::{
    cache::{Change, snapshot::World},
    object::{Key, Object},
    runtime::controller::{Controller, Now, Plan, Write},
    strategy::{FOREGROUND, ORPHAN},
};

/// See the module. Its keys are uids.
#[derive(Debug)]
pub(super) struct Garbage;

fn job(uid: &str) -> Key {
    Key::new("", uid)
}

fn waits_with(object: &Object, finalizer: &str) -> bool {
    object.is_terminating && object.finalizers.iter().any(|one| &**one == finalizer)
}

impl Controller for Garbage {
    fn name(&self) -> &'static str {
        "garbage-collector"
    }

    fn touched(&self, change: &Change, world: &World) -> Vec<Key> {
        let object = change.object();
        let mut keys = Vec::new();
        if !object.owners.is_empty() && change.now.is_some() {
            let is_known = object.owners.iter().all(|owner| world.of_uid(&owner.uid).is_some());
            if !is_known || object.is_terminating {
                keys.push(job(&object.uid));
            }
        }
        if change.now.is_none() {
            keys.extend(world.owned_by(&object.uid).map(|owned| job(&owned.uid)));
            keys.extend(object.owners.iter().map(|owner| job(&owner.uid)));
        }
        if waits_with(object, FOREGROUND) || waits_with(object, ORPHAN) {
            keys.push(job(&object.uid));
        }
        keys
    }

    fn reconcile(&self, key: &Key, world: &World, _now: Now) -> Plan {
        let Some(object) = world.of_uid(&key.name) else { return Plan::default() };
        if waits_with(object, ORPHAN) {
            return orphan(object, world);
        }
        if waits_with(object, FOREGROUND) {
            return foreground(object, world);
        }
        let is_alone = !object.owners.is_empty()
            && !object.is_terminating
            && object
                .owners
                .iter()
                .all(|owner| world.of_uid(&owner.uid).is_none() && is_served(&owner.kind));
        // A uid is made by the store: whoever names one that the state does not have names an owner that is gone.
        if is_alone { vec![Write::delete(object)].into() } else { Plan::default() }
    }
}

/// Owners of a kind that is not served may live elsewhere.
fn is_served(kind: &str) -> bool {
    RESOURCES.iter().any(|one| one.kind == kind && one.is_stored())
}

fn without(object: &Object, finalizer: &str) -> Write {
    let mut free = object.value();
    if let Some(Value::Array(all)) = inner(&mut free, "metadata").get_mut("finalizers") {
        all.retain(|one| one != finalizer);
    }
    Write::update(object, free)
}

/// An object without one of its owners.
fn forget(owned: &Object, owner: &Object) -> Write {
    let mut free = owned.value();
    if let Some(Value::Array(owners)) = inner(&mut free, "metadata").get_mut("ownerReferences") {
        owners.retain(|one| one["uid"] != *owner.uid);
    }
    Write::update(owned, free)
}

/// Dependents forget the owner; then it goes.
fn orphan(object: &Object, world: &World) -> Plan {
    let owned = world.owned_by(&object.uid);
    let writes: Vec<Write> = owned.map(|owned| forget(owned, object)).collect();
    if writes.is_empty() { vec![without(object, ORPHAN)].into() } else { writes.into() }
}

/// Dependents go first; then the owner. Those that somebody else needs stay, and forget it.
fn foreground(object: &Object, world: &World) -> Plan {
    let owned: Vec<_> = world.owned_by(&object.uid).collect();
    let blocks = |one: &&std::sync::Arc<Object>| {
        one.owners.iter().any(|owner| owner.uid == object.uid && owner.blocks)
    };
    if !owned.iter().any(blocks) {
        return vec![without(object, FOREGROUND)].into();
    }
    let going = owned.into_iter().filter(|one| !one.is_terminating);
    let delete = |one: &std::sync::Arc<Object>| {
        let needs =
            |uid: &str| world.of_uid(uid).is_some_and(|owner| !waits_with(owner, FOREGROUND));
        if one.owners.iter().any(|owner| owner.uid != object.uid && needs(&owner.uid)) {
            return forget(one, object);
        }
        let mut write = Write::delete(one);
        if let Write::Delete { how, .. } = &mut write {
            how.propagation = Some("Foreground".to_owned());
        }
        write
    };
    going.map(delete).collect::<Vec<_>>().into()
}
