//! Binds each PersistentVolumeClaim to the smallest matching PersistentVolume.
//!
//! The volume is bound first, then the claim, and then both get their phase. A claim without a match
//! gets the default class if it has none, and is otherwise left to the provisioner of its class. For
//! a class with `WaitForFirstConsumer`, the scheduler chooses the volume.

mod matcher;

use k8s_openapi::api::{
    core::v1::{PersistentVolume, PersistentVolumeClaim},
    storage::v1::StorageClass,
};
use tripod_kube_api::local_volume::{CLASS, PROVISIONER};

use self::matcher::Matcher;
use super::workload::template::{annotation, set_annotation};
use crate::{
    cache::{Change, snapshot::Snapshot},
    object::{DEFAULT_STORAGE_CLASS, Key, Object},
    runtime::controller::{Controller, Index, Now, Plan, Typed, Watches, Write},
    volumes::{
        self, BOUND_BY_CONTROLLER, Claim, Volume, claim_key, claim_phase as phase, claim_uid,
        is_compatible, is_free, is_large_enough, volume_key,
    },
};

const COMPONENT: &str = "persistentvolume-controller";
const BIND_COMPLETED: &str = "pv.kubernetes.io/bind-completed";
/// Annotation that asks an external provisioner for a volume.
const STORAGE_PROVISIONER: &str = "volume.kubernetes.io/storage-provisioner";
/// Index value of the default classes, and of the claims that can still get one. No class has this
/// name.
const DEFAULT: &str = "*";

/// Volumes by the claim that they are bound to or reserved for.
static VOLUMES_BY_CLAIM: Index = Index::new::<PersistentVolume>("claim", |volume| {
    let claim = volume.typed::<PersistentVolume>().and_then(|volume| claim_key(&volume));
    claim.iter().map(Key::to_string).collect()
});
/// Claims by `spec.volumeName`.
static CLAIMS_BY_VOLUME: Index = Index::new::<PersistentVolumeClaim>("volume", |claim| {
    volume_key(claim).iter().map(Key::to_string).collect()
});

/// Claims without a volume by their class.
pub(super) static UNBOUND_CLAIMS_BY_CLASS: Index =
    Index::new::<PersistentVolumeClaim>("unbound", |claim| {
        let claim = claim.typed::<PersistentVolumeClaim>().filter(|_| volume_key(claim).is_none());
        claim.iter().map(|it| volumes::requested_class(it).unwrap_or(DEFAULT).to_owned()).collect()
    });
static DEFAULT_CLASSES: Index = Index::new::<StorageClass>("default", |class| {
    let class = class.typed::<StorageClass>();
    let mark = class.as_ref().and_then(|it| annotation(&it.metadata, DEFAULT_STORAGE_CLASS));
    (mark == Some("true")).then(|| DEFAULT.to_owned()).into_iter().collect()
});

/// Returns the unbound claims that a change of a StorageClass can affect.
pub(super) fn claims_of_class(change: &Change, snapshot: &Snapshot) -> Vec<Key> {
    let classes = [&*change.object().key.name, DEFAULT].into_iter();
    let claims = classes.flat_map(|class| snapshot.indexed(&UNBOUND_CLAIMS_BY_CLASS, class));
    claims.map(|claim| claim.key.clone()).collect()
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
            .watches::<StorageClass>(claims_of_class)
            .index(&UNBOUND_CLAIMS_BY_CLASS)
            .index(&DEFAULT_CLASSES)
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
    let (policy, is_provisioned) =
        (volumes::reclaim_policy(volume), volumes::provisioned_by(volume).is_some());
    let phase = match claim.map(|claim| claim.map(volume_key)) {
        None => "Available",
        Some(None) if policy == "Recycle" || policy == "Delete" && !is_provisioned => "Failed",
        Some(None) => "Released",
        Some(Some(Some(other))) if other != volume.object().key => 'unused: {
            // A volume that was provisioned in vain is reclaimed.
            if is_provisioned && policy == "Delete" {
                break 'unused "Released";
            }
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
        let message = (phase == "Failed").then(|| {
            format!(
                "failed to reclaim the volume: no provisioner implements the policy {policy} for \
                 it; delete its data and the volume by hand"
            )
        });
        if let Some(message) = &message {
            plan.event(volume.warning_event(COMPONENT, "VolumeFailedDelete", message.clone()));
        }
        plan.push(volume.update_status(|volume| {
            let status = volume.status.get_or_insert_default();
            status.message = message;
            status.phase = Some(phase.to_owned());
            status.last_phase_transition_time = Some(now.time());
        }));
    }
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
        let class = volumes::class_of(claim, snapshot);
        let is_delayed = class.as_ref().is_some_and(|class| volumes::waits_for_consumer(class));
        let free = || if is_delayed { None } else { self.matcher.take(claim, snapshot) };
        if let Some(volume) = reserved.or_else(free) {
            bind(claim, &volume, plan);
        } else if let Some(write) = assign_default_class(claim, snapshot) {
            plan.push(write);
        } else {
            await_volume(claim, class.as_deref(), plan);
        }
    }
}

/// Gives the newest default class to a claim that has none. The built-in class comes last, and only
/// takes claims that it can serve.
fn assign_default_class(claim: &Claim, snapshot: &Snapshot) -> Option<Write> {
    if volumes::requested_class(claim).is_some() {
        return None;
    }
    let is_builtin = |class: &Typed<StorageClass>| {
        *class.object().key.name == *CLASS && class.provisioner == PROVISIONER
    };
    let defaults = snapshot.lister::<StorageClass>().indexed(&DEFAULT_CLASSES, DEFAULT);
    let class = defaults
        .filter(|class| !is_builtin(class) || volumes::local_obstacle(claim, class).is_none())
        .max_by_key(|class| (!is_builtin(class), class.object().created_at))?;
    claim.update(|claim| {
        claim.spec.get_or_insert_default().storage_class_name = class.metadata.name.clone();
    })
}

/// Says what a claim without a volume waits for, and asks an external provisioner for one.
fn await_volume(claim: &Claim, class: Option<&StorageClass>, plan: &mut Plan) {
    let has_no_consumer = |class: &StorageClass| {
        volumes::waits_for_consumer(class) && volumes::selected_node(claim).is_none()
    };
    let (reason, message) = match (volumes::claim_class(claim)[0], class) {
        (_, Some(class)) if has_no_consumer(class) => (
            volumes::WAIT_FOR_FIRST_CONSUMER,
            "waiting for first consumer to be created before binding".to_owned(),
        ),
        (_, Some(class)) if class.provisioner == PROVISIONER => return,
        (_, Some(StorageClass { provisioner, .. })) if provisioner != volumes::NO_PROVISIONER => {
            plan.push(claim.update(|claim| {
                set_annotation(&mut claim.metadata, STORAGE_PROVISIONER, provisioner);
            }));
            let message =
                format!("waiting for the external provisioner {provisioner:?} to create a volume");
            ("ExternalProvisioning", message)
        }
        ("", _) => (
            "FailedBinding",
            "no persistent volumes available for this claim and no storage class is set".to_owned(),
        ),
        (name, _) => (
            "FailedBinding",
            format!(
                "no persistent volumes of storage class {name:?} are available for this claim, \
                 and the class does not exist or has no provisioner"
            ),
        ),
    };
    plan.event(claim.normal_event(COMPONENT, reason, message));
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
        plan.push(volumes::assign(volume, object));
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
