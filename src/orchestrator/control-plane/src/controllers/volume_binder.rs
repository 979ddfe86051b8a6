//! Binds each PersistentVolumeClaim to the smallest matching PersistentVolume.
//!
//! The volume is bound first, then the claim, and then both get their phase. There is no dynamic
//! provisioning: a claim without a match stays pending and gets an Event.

mod matcher;

use std::sync::Arc;

use k8s_openapi::api::core::v1::{ObjectReference, PersistentVolume, PersistentVolumeClaim};

use self::matcher::{Matcher, is_compatible, is_free, is_large_enough};
use super::workload::template::{annotation, set_annotation};
use crate::{
    cache::{Change, snapshot::Snapshot},
    object::{Key, Object},
    runtime::controller::{Controller, Index, Now, Plan, Typed, Watches},
};

const COMPONENT: &str = "persistentvolume-controller";
const BIND_COMPLETED: &str = "pv.kubernetes.io/bind-completed";
/// Marks a reference that the binder set, as opposed to a user.
const BOUND_BY_CONTROLLER: &str = "pv.kubernetes.io/bound-by-controller";

type Claim = Typed<PersistentVolumeClaim>;
type Volume = Typed<PersistentVolume>;

/// Volumes by the claim that they are bound to or reserved for.
static VOLUMES_BY_CLAIM: Index = Index::new::<PersistentVolume>("claim", |volume| {
    let claim = volume.typed::<PersistentVolume>().and_then(|volume| claim_key(&volume));
    claim.iter().map(Key::to_string).collect()
});
/// Claims by `spec.volumeName`.
static CLAIMS_BY_VOLUME: Index = Index::new::<PersistentVolumeClaim>("volume", |claim| {
    volume_key(claim).iter().map(Key::to_string).collect()
});

fn claim_ref(volume: &PersistentVolume) -> Option<&ObjectReference> {
    volume.spec.as_ref()?.claim_ref.as_ref()
}

/// Returns the claim that a volume is bound to or reserved for.
pub(super) fn claim_key(volume: &PersistentVolume) -> Option<Key> {
    let claim = claim_ref(volume)?;
    Some(Key::new(claim.namespace.as_deref().unwrap_or_default(), claim.name.as_deref()?))
}

/// Returns the UID of the claim that a volume is bound to. A reservation has none.
fn claim_uid(volume: &PersistentVolume) -> Option<&str> {
    claim_ref(volume)?.uid.as_deref().filter(|uid| !uid.is_empty())
}

/// Returns the volume that a claim is bound to or asks for.
pub(super) fn volume_key(claim: &Arc<Object>) -> Option<Key> {
    let claim = claim.typed::<PersistentVolumeClaim>()?;
    let name = claim.spec.as_ref()?.volume_name.as_deref();
    Some(Key::new("", name.filter(|name| !name.is_empty())?))
}

/// Returns whether a volume is bound to or reserved for this claim. A volume that was bound to an
/// earlier claim of the same name is not, since it holds that claim's data.
fn is_assigned(volume: &PersistentVolume, claim: &Object) -> bool {
    claim_key(volume).as_ref() == Some(&claim.key)
        && claim_uid(volume).is_none_or(|uid| *uid == *claim.uid)
}

/// The PV binder. Namespaced keys refer to claims, and all others to volumes.
#[derive(Debug, Default)]
pub(super) struct VolumeBinder {
    matcher: Matcher,
}

impl Controller for VolumeBinder {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn watches(&self) -> Watches {
        Watches::new()
            .observes::<PersistentVolume>()
            .observes::<PersistentVolumeClaim>()
            .index(&VOLUMES_BY_CLAIM)
            .index(&CLAIMS_BY_VOLUME)
    }

    fn observe(&mut self, change: &Change, snapshot: &Snapshot) -> Vec<Key> {
        let key = &change.object().key;
        let mut keys = vec![key.clone()];
        let mut index = &VOLUMES_BY_CLAIM;
        if change.is::<PersistentVolume>() {
            index = &CLAIMS_BY_VOLUME;
            let volumes = change.states().filter_map(|volume| volume.typed::<PersistentVolume>());
            keys.extend(volumes.filter_map(|volume| claim_key(&volume)));
            let volume = change.new.as_ref().and_then(|volume| volume.typed());
            keys.extend(self.matcher.update_volume(key, volume.as_ref()));
        }
        keys.extend(snapshot.indexed(index, &key.to_string()).map(|other| other.key.clone()));
        keys
    }

    fn reset(&mut self) {
        self.matcher = Matcher::default();
    }

    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, now: Now) -> Plan {
        let mut plan = Plan::default();
        if !key.namespace.is_empty() {
            self.sync_claim(key, snapshot, &mut plan);
        } else if let Some(volume) = snapshot.lister::<PersistentVolume>().get(key) {
            if let Some(claim) = self.matcher.offer(&volume, snapshot) {
                plan.enqueue(claim);
            }
            sync_volume(&volume, snapshot, now, &mut plan);
        }
        plan
    }
}

/// Updates the phase of a volume, and frees it if its claim was bound to another volume.
fn sync_volume(volume: &Volume, snapshot: &Snapshot, now: Now, plan: &mut Plan) {
    let claim = claim_uid(volume).map(|uid| snapshot.get_by_uid(uid));
    let phase = match claim.map(|claim| claim.map(volume_key)) {
        None => "Available",
        Some(None) => "Released",
        Some(Some(Some(other))) if other != volume.object().key => {
            return plan.push(volume.update(|volume| {
                let annotations = volume.metadata.annotations.as_mut();
                let claim_ref = &mut volume.spec.get_or_insert_default().claim_ref;
                match annotations.and_then(|annotations| annotations.remove(BOUND_BY_CONTROLLER)) {
                    Some(_) => *claim_ref = None,
                    // A user's reservation stays.
                    None => claim_ref.iter_mut().for_each(|claim| claim.uid = None),
                }
            }));
        }
        Some(Some(_)) => "Bound",
    };
    // An external provisioner marks a released volume that it failed to reclaim.
    let current = volume.status.as_ref().and_then(|status| status.phase.as_deref());
    if current != Some(phase) && (current, phase) != (Some("Failed"), "Released") {
        plan.push(volume.update_status(|volume| {
            let status = volume.status.get_or_insert_default();
            status.phase = Some(phase.to_owned());
            status.last_phase_transition_time = Some(now.time());
        }));
    }
}

fn phase(claim: &PersistentVolumeClaim) -> Option<&str> {
    claim.status.as_ref()?.phase.as_deref()
}

impl VolumeBinder {
    fn sync_claim(&mut self, key: &Key, snapshot: &Snapshot, plan: &mut Plan) {
        let offered = self.matcher.withdraw(key, snapshot);
        let claim = snapshot.lister::<PersistentVolumeClaim>().get(key);
        if let Some(claim) = claim.filter(|claim| !claim.object().is_terminating) {
            match volume_key(claim.object()) {
                Some(volume) => sync_named_volume(&claim, &volume, snapshot, plan),
                None => self.find_volume(&claim, snapshot, plan),
            }
        }
        // If this claim did not take the volume, another one may.
        if let Some(volume) = offered {
            plan.enqueue(volume);
        }
    }

    /// Binds a claim that names no volume, preferring one that is reserved for it.
    fn find_volume(&mut self, claim: &Claim, snapshot: &Snapshot, plan: &mut Plan) {
        let entry = claim.object().key.to_string();
        let reserved = snapshot.lister::<PersistentVolume>().indexed(&VOLUMES_BY_CLAIM, &entry);
        let reserved = reserved.filter(|volume| {
            is_assigned(volume, claim.object())
                && (claim_uid(volume).is_some()
                    || !volume.object().is_terminating && is_large_enough(volume, claim))
        });
        let reserved = reserved.min_by_key(|volume| claim_uid(volume).is_none());
        if let Some(volume) = reserved.or_else(|| self.matcher.take(claim, snapshot)) {
            return bind(claim, &volume, plan);
        }
        let class = claim.spec.as_ref().and_then(|spec| spec.storage_class_name.as_deref());
        let message = match class.unwrap_or_default() {
            "" => "no persistent volumes available for this claim and no storage class is set"
                .to_owned(),
            class => format!(
                "no persistent volumes of storage class {class:?} are available for this claim, and none are provisioned dynamically"
            ),
        };
        plan.event(claim.normal_event(COMPONENT, "FailedBinding", message));
    }
}

/// Handles a claim with `spec.volumeName`, which is either bound or waits for that volume.
fn sync_named_volume(claim: &Claim, key: &Key, snapshot: &Snapshot, plan: &mut Plan) {
    let was_bound =
        annotation(&claim.metadata, BIND_COMPLETED).is_some() || phase(claim) == Some("Bound");
    let (reason, message) = match snapshot.lister::<PersistentVolume>().get(key) {
        Some(volume) if is_assigned(&volume, claim.object()) => return bind(claim, &volume, plan),
        Some(volume) if is_free(&volume) && (was_bound || is_compatible(&volume, claim)) => {
            return bind(claim, &volume, plan);
        }
        Some(volume) if is_free(&volume) => (
            "VolumeMismatch",
            "differs in storage class, volume mode or access modes, or is too small",
        ),
        Some(_) if was_bound => ("ClaimMisbound", "is bound to a different claim"),
        Some(_) => ("FailedBinding", "is bound to a different claim or is being deleted"),
        None if was_bound => ("ClaimLost", "was deleted"),
        None => return,
    };
    if phase(claim) == Some("Lost") {
        return;
    }
    plan.event(claim.warning_event(COMPONENT, reason, format!("volume {:?} {message}", key.name)));
    if was_bound {
        plan.push(claim.update_status(|claim| {
            let status = claim.status.get_or_insert_default();
            (status.phase, status.access_modes, status.capacity) =
                (Some("Lost".to_owned()), None, None);
        }));
    }
}

/// Takes the next step of binding a claim and a volume to each other.
fn bind(claim: &Claim, volume: &Volume, plan: &mut Plan) {
    let object = claim.object();
    if claim_uid(volume) != Some(&*object.uid) {
        // The volume comes first, so that two claims cannot both get it.
        plan.push(volume.update(|volume| {
            if claim_ref(volume).is_none() {
                set_annotation(&mut volume.metadata, BOUND_BY_CONTROLLER, "yes");
            }
            volume.spec.get_or_insert_default().claim_ref = Some(ObjectReference {
                api_version: Some("v1".to_owned()),
                kind: Some("PersistentVolumeClaim".to_owned()),
                namespace: Some(object.key.namespace.to_string()),
                name: Some(object.key.name.to_string()),
                uid: Some(object.uid.to_string()),
                ..ObjectReference::default()
            });
        }));
    } else if volume_key(object).is_none() || annotation(&claim.metadata, BIND_COMPLETED).is_none()
    {
        plan.push(claim.update(|claim| {
            if volume_key(object).is_none() {
                set_annotation(&mut claim.metadata, BOUND_BY_CONTROLLER, "yes");
            }
            set_annotation(&mut claim.metadata, BIND_COMPLETED, "yes");
            claim.spec.get_or_insert_default().volume_name = volume.metadata.name.clone();
        }));
    } else if phase(claim) != Some("Bound") {
        plan.push(claim.update_status(|claim| {
            let (status, spec) = (claim.status.get_or_insert_default(), volume.spec.as_ref());
            status.phase = Some("Bound".to_owned());
            status.access_modes = spec.and_then(|spec| spec.access_modes.clone());
            status.capacity = spec.and_then(|spec| spec.capacity.clone());
        }));
    }
}
