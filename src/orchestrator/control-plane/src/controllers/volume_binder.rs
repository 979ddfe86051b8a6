//! Binds each PersistentVolumeClaim to the smallest matching PersistentVolume.
//!
//! There is no dynamic provisioning. A claim without a match stays pending and gets an Event.

use std::sync::Arc;

use serde_json::{Value, json};
use tripod_kube_api::{
    meta::{child_object_mut, items, text},
    quantity::Quantity,
    selector::Selector,
};

use crate::{
    cache::{Change, snapshot::Snapshot},
    object::{Key, Object},
    registry::Event,
    resources::{claims, volumes},
    runtime::controller::{Controller, Now, Plan, Write, key_if_kind},
};

const COMPONENT: &str = "persistentvolume-controller";

/// The PV binder. Namespaced keys refer to claims, and all others to volumes.
#[derive(Debug)]
pub(super) struct VolumeBinder;

fn capacity(object: &Value, path: &str) -> Quantity {
    Quantity::parse(text(object, path)).unwrap_or_default()
}

/// Returns the claim that a volume is bound to or reserved for.
pub(super) fn claim_ref(volume: &Value) -> Option<Key> {
    let claim = &volume["spec"]["claimRef"];
    claim.is_object().then(|| Key::new(text(claim, "namespace"), text(claim, "name")))
}

fn satisfies_claim(volume: &Value, claim: &Object, claim_value: &Value) -> bool {
    let (volume_spec, claim_spec) = (&volume["spec"], &claim_value["spec"]);
    let modes: Vec<&Value> = items(volume_spec, "accessModes").collect();
    let selector = &claim_spec["selector"];
    let selector_matches = selector.is_null()
        || Selector::from_label_selector(selector)
            .is_some_and(|selector| selector.matches_labels(&volume["metadata"]["labels"]));
    let volume_name = text(claim_spec, "volumeName");
    let is_free = claim_ref(volume).is_none_or(|bound_to| bound_to == claim.key);
    is_free
        && (volume_name.is_empty() || volume_name == text(volume, "metadata.name"))
        && text(volume_spec, "storageClassName") == text(claim_spec, "storageClassName")
        && text(volume_spec, "volumeMode") == text(claim_spec, "volumeMode")
        && items(claim_spec, "accessModes").all(|mode| modes.contains(&mode))
        && capacity(volume_spec, "capacity.storage")
            >= capacity(claim_spec, "resources.requests.storage")
        && selector_matches
}

impl Controller for VolumeBinder {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn keys_to_reconcile(&self, change: &Change, snapshot: &Snapshot) -> Vec<Key> {
        if let Some(volume) = key_if_kind(change, volumes()) {
            // Any unbound claim may match this volume.
            let is_unbound = |claim: &&Arc<Object>| text(&claim.value(), "status.phase") != "Bound";
            return snapshot
                .all(claims())
                .filter(is_unbound)
                .map(|claim| claim.key.clone())
                .chain([volume])
                .collect();
        }
        let Some(claim) = key_if_kind(change, claims()) else { return Vec::new() };
        let volume = text(&change.object().value(), "spec.volumeName").to_owned();
        let volume = (!volume.is_empty()).then(|| Key::new("", &volume));
        volume.into_iter().chain([claim]).collect()
    }

    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, _now: Now) -> Plan {
        if key.namespace.is_empty() {
            sync_volume(key, snapshot)
        } else {
            sync_claim(key, snapshot)
        }
    }
}

/// Updates the phase of a volume.
fn sync_volume(key: &Key, snapshot: &Snapshot) -> Plan {
    let Some(object) = snapshot.get(volumes(), key).filter(|pv| !pv.is_terminating) else {
        return Plan::default();
    };
    let mut value = object.value();
    let phase = match claim_ref(&value) {
        None => "Available",
        Some(claim) => match (snapshot.get(claims(), &claim), text(&value, "spec.claimRef.uid")) {
            (Some(claim), uid) if uid.is_empty() || uid == &*claim.uid => "Bound",
            (None, "") => "Available",
            _ => "Released",
        },
    };
    if text(&value, "status.phase") == phase {
        return Plan::default();
    }
    child_object_mut(&mut value, "status").insert("phase".to_owned(), phase.into());
    vec![Write::status(object, value)].into()
}

fn sync_claim(key: &Key, snapshot: &Snapshot) -> Plan {
    let Some(object) = snapshot.get(claims(), key).filter(|pvc| !pvc.is_terminating) else {
        return Plan::default();
    };
    let value = object.value();
    if text(&value, "status.phase") == "Bound" {
        return Plan::default();
    }
    let candidates =
        snapshot.all(volumes()).filter(|pv| !pv.is_terminating).map(|pv| (pv, pv.value()));
    let matching = candidates.filter(|(_, volume)| satisfies_claim(volume, object, &value));
    let best = matching.min_by_key(|(pv, volume)| {
        (claim_ref(volume).is_none(), capacity(volume, "spec.capacity.storage"), pv.key.clone())
    });
    let mut plan = Plan::default();
    let Some((volume, mut bound)) = best else {
        let message = "no persistent volumes available for this claim and no storage class is set";
        if text(&value, "spec.storageClassName").is_empty() {
            plan.events.push(Event::normal(&value, COMPONENT, "FailedBinding", message.to_owned()));
        }
        return plan;
    };
    let reference = json!({
        "kind": "PersistentVolumeClaim", "apiVersion": "v1", "namespace": *key.namespace, "name": *key.name,
        "uid": *object.uid,
    });
    if bound["spec"]["claimRef"]["uid"] != reference["uid"] {
        // Bind the volume first, so that two claims cannot both get it.
        bound["spec"]["claimRef"] = reference;
        plan.writes.push(Write::update(volume, bound));
        return plan;
    }
    let mut next = value;
    if text(&next, "spec.volumeName").is_empty() {
        next["spec"]["volumeName"] = (*volume.key.name).into();
        child_object_mut(&mut next["metadata"], "annotations")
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
