//! Delays the deletion of PersistentVolumeClaims and PersistentVolumes until they are unused.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};

use super::workload::ownership::remove_finalizer;
use crate::{
    cache::{Change, snapshot::Snapshot},
    object::{Key, Object, PV_PROTECTION_FINALIZER, PVC_PROTECTION_FINALIZER},
    resources::claims,
    runtime::controller::{Controller, Index, Now, Plan, Watches, Write, unix_seconds},
    volumes::{claim_key, volume_key},
};

/// Unfinished pods by the claims that they use.
pub(super) static PODS_BY_CLAIM: Index =
    Index::new::<Pod>("claim", |pod| used_claims(pod).map(|claim| claim.to_string()).collect());

/// Returns whether a pod has stopped for good. A pod that is deleted in the foreground outlives the
/// claims of its ephemeral volumes, so it must not hold them.
fn is_finished(pod: &Object) -> bool {
    pod.pod().phase.is_terminal() || pod.pod().workload.is_force_deleted
}

pub(super) fn used_claims(pod: &Object) -> impl Iterator<Item = Key> {
    let names = pod.pod().workload.claims.iter().filter(|_| !is_finished(pod));
    names.map(|name| Key::new(&pod.key.namespace, name))
}

/// Returns the key of the changed object if it is terminating.
fn terminating_key(change: &Change, _snapshot: &Snapshot) -> Vec<Key> {
    change.new.iter().filter(|new| new.is_terminating).map(|new| new.key.clone()).collect()
}

/// Namespaced keys refer to claims, and all others to volumes.
#[derive(Debug)]
pub(super) struct VolumeProtectionController;

impl Controller for VolumeProtectionController {
    fn name(&self) -> &'static str {
        "volume-protection-controller"
    }

    fn watches(&self) -> Watches {
        Watches::new()
            .watches::<PersistentVolume>(terminating_key)
            .watches::<PersistentVolumeClaim>(terminating_key)
            .watches::<PersistentVolumeClaim>(|change, _| {
                change.old.iter().filter_map(volume_key).collect()
            })
            .watches::<Pod>(|change, _| {
                change.old.iter().flat_map(|pod| used_claims(pod)).collect()
            })
            .when(|change| change.changed(is_finished))
            .index(&PODS_BY_CLAIM)
    }

    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, _now: Now) -> Plan {
        let mut plan = Plan::default();
        let is_volume = key.namespace.is_empty();
        plan.push(if is_volume {
            release_volume(key, snapshot)
        } else {
            release_claim(key, snapshot)
        });
        plan
    }
}

fn release_volume(key: &Key, snapshot: &Snapshot) -> Option<Write> {
    let volume = snapshot.lister::<PersistentVolume>().get(key)?;
    // A volume that is only reserved for a claim is not in use.
    let claim = claim_key(&volume).and_then(|claim| snapshot.get(claims(), &claim));
    if !volume.object().is_terminating || claim.and_then(volume_key).as_ref() == Some(key) {
        return None;
    }
    volume.update(|volume| remove_finalizer(&mut volume.metadata, PV_PROTECTION_FINALIZER))
}

fn release_claim(key: &Key, snapshot: &Snapshot) -> Option<Write> {
    let claim = snapshot.lister::<PersistentVolumeClaim>().get(key)?;
    let deleted_at = unix_seconds(claim.metadata.deletion_timestamp.as_ref()?);
    // Pods created after the deletion do not count. They wait for a new claim.
    let is_user = |pod: &Arc<Object>| pod.pod().created_at <= deleted_at;
    if snapshot.indexed(&PODS_BY_CLAIM, &key.to_string()).any(is_user) {
        return None;
    }
    claim.update(|claim| remove_finalizer(&mut claim.metadata, PVC_PROTECTION_FINALIZER))
}
