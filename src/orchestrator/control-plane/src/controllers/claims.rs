//! Volumes that somebody has made, and claims to them: each claim gets the smallest volume that fits.
//!
//! Nothing here makes volumes: a claim that none fits waits, and says so.

use std::sync::Arc;

use serde_json::{Value, json};
use tripod_kube_api::{
    meta::{inner, items, text},
    quantity::Quantity,
    selector::Selector,
};

use crate::{
    cache::{Change, snapshot::World},
    object::{Key, Object},
    registry::Happening,
    resources::{claims, volumes},
    runtime::controller::{Controller, Now, Plan, Write, own},
};

const BY: &str = "persistentvolume-controller";

/// See the module. Keys with a namespace are claims, others volumes.
#[derive(Debug)]
pub(super) struct Claims;

fn capacity(object: &Value, path: &str) -> Quantity {
    Quantity::parse(text(object, path)).unwrap_or_default()
}

/// The claim that a volume is for, if it is for one.
pub(super) fn claim_of(volume: &Value) -> Option<Key> {
    let claim = &volume["spec"]["claimRef"];
    claim.is_object().then(|| Key::new(text(claim, "namespace"), text(claim, "name")))
}

fn fits(volume: &Value, claim: &Object, wanted: &Value) -> bool {
    let (has, wants) = (&volume["spec"], &wanted["spec"]);
    let modes: Vec<&Value> = items(has, "accessModes").collect();
    let selector = &wants["selector"];
    let is_chosen = selector.is_null()
        || Selector::of_object(selector)
            .is_some_and(|one| one.matches_labels(&volume["metadata"]["labels"]));
    let named = text(wants, "volumeName");
    let is_free = claim_of(volume).is_none_or(|known| known == claim.key);
    is_free
        && (named.is_empty() || named == text(volume, "metadata.name"))
        && text(has, "storageClassName") == text(wants, "storageClassName")
        && text(has, "volumeMode") == text(wants, "volumeMode")
        && items(wants, "accessModes").all(|mode| modes.contains(&mode))
        && capacity(has, "capacity.storage") >= capacity(wants, "resources.requests.storage")
        && is_chosen
}

impl Controller for Claims {
    fn name(&self) -> &'static str {
        BY
    }

    fn touched(&self, change: &Change, world: &World) -> Vec<Key> {
        if let Some(volume) = own(change, volumes()) {
            // Somebody may wait for it.
            let waits = |claim: &&Arc<Object>| text(&claim.value(), "status.phase") != "Bound";
            return world
                .all(claims())
                .filter(waits)
                .map(|claim| claim.key.clone())
                .chain([volume])
                .collect();
        }
        let Some(claim) = own(change, claims()) else { return Vec::new() };
        let volume = text(&change.object().value(), "spec.volumeName").to_owned();
        let volume = (!volume.is_empty()).then(|| Key::new("", &volume));
        volume.into_iter().chain([claim]).collect()
    }

    fn reconcile(&self, key: &Key, world: &World, _now: Now) -> Plan {
        if key.namespace.is_empty() { volume(key, world) } else { claim(key, world) }
    }
}

/// Where a volume is in its life.
fn volume(key: &Key, world: &World) -> Plan {
    let Some(object) = world.get(volumes(), key).filter(|one| !one.is_terminating) else {
        return Plan::default();
    };
    let mut value = object.value();
    let phase = match claim_of(&value) {
        None => "Available",
        Some(claim) => match (world.get(claims(), &claim), text(&value, "spec.claimRef.uid")) {
            (Some(claim), uid) if uid.is_empty() || uid == &*claim.uid => "Bound",
            (None, "") => "Available",
            _ => "Released",
        },
    };
    if text(&value, "status.phase") == phase {
        return Plan::default();
    }
    inner(&mut value, "status").insert("phase".to_owned(), phase.into());
    vec![Write::status(object, value)].into()
}

fn claim(key: &Key, world: &World) -> Plan {
    let Some(object) = world.get(claims(), key).filter(|one| !one.is_terminating) else {
        return Plan::default();
    };
    let value = object.value();
    if text(&value, "status.phase") == "Bound" {
        return Plan::default();
    }
    let all = world.all(volumes()).filter(|one| !one.is_terminating).map(|one| (one, one.value()));
    let found = all.filter(|(_, volume)| fits(volume, object, &value));
    let found = found.min_by_key(|(one, volume)| {
        (claim_of(volume).is_none(), capacity(volume, "spec.capacity.storage"), one.key.clone())
    });
    let mut plan = Plan::default();
    let Some((volume, mut bound)) = found else {
        let why = "no persistent volumes available for this claim and no storage class is set";
        if text(&value, "spec.storageClassName").is_empty() {
            plan.happenings.push(Happening::normal(&value, BY, "FailedBinding", why.to_owned()));
        }
        return plan;
    };
    let reference = json!({
        "kind": "PersistentVolumeClaim", "apiVersion": "v1", "namespace": *key.namespace, "name": *key.name,
        "uid": *object.uid,
    });
    if bound["spec"]["claimRef"]["uid"] != reference["uid"] {
        // First the volume: two claims cannot have it.
        bound["spec"]["claimRef"] = reference;
        plan.writes.push(Write::update(volume, bound));
        return plan;
    }
    let mut next = value;
    if text(&next, "spec.volumeName").is_empty() {
        next["spec"]["volumeName"] = (*volume.key.name).into();
        inner(&mut next["metadata"], "annotations")
            .insert("pv.kubernetes.io/bind-completed".to_owned(), "yes".into());
        plan.writes.push(Write::update(object, next));
        return plan;
    }
    next["status"] = json!({
        "phase": "Bound", "accessModes": bound["spec"]["accessModes"], "capacity": bound["spec"]["capacity"],
    });
    plan.writes.push(Write::status(object, next));
    plan
}
