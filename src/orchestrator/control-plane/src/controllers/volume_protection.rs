//! Delays the deletion of PersistentVolumeClaims and PersistentVolumes until they are unused.

use std::sync::Arc;

use serde_json::Value;
use tripod_kube_api::{
    meta::{child_object_mut, items, text},
    time,
};

use super::volume_binder::claim_ref;
use crate::{
    cache::{Change, snapshot::Snapshot},
    object::{Key, Object, PV_PROTECTION_FINALIZER, PVC_PROTECTION_FINALIZER},
    resources::{claims, pods, volumes},
    runtime::controller::{Controller, Now, Plan, Write, key_if_kind},
};

#[derive(Debug)]
pub(super) struct VolumeProtectionController;

/// Returns the names of the claims that a pod uses.
fn claim_names(pod: &Value) -> impl Iterator<Item = &str> {
    items(pod, "spec.volumes")
        .filter_map(|volume| volume["persistentVolumeClaim"]["claimName"].as_str())
}

impl Controller for VolumeProtectionController {
    fn name(&self) -> &'static str {
        "volume-protection-controller"
    }

    fn keys_to_reconcile(&self, change: &Change, _snapshot: &Snapshot) -> Vec<Key> {
        let object = change.object();
        if object.pod.is_some() {
            let claim_key = |name| Key::new(&object.key.namespace, name);
            return claim_names(&object.value()).map(claim_key).collect();
        }
        let Some(claim) = key_if_kind(change, claims()) else {
            return key_if_kind(change, volumes()).into_iter().collect();
        };
        let volume = text(&object.value(), "spec.volumeName").to_owned();
        let volume = (!volume.is_empty()).then(|| Key::new("", &volume));
        volume.into_iter().chain([claim]).collect()
    }

    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, _now: Now) -> Plan {
        let is_volume = key.namespace.is_empty();
        let (resource, finalizer) = if is_volume {
            (volumes(), PV_PROTECTION_FINALIZER)
        } else {
            (claims(), PVC_PROTECTION_FINALIZER)
        };
        let is_deletion_candidate = |object: &&Arc<Object>| {
            object.is_terminating && object.finalizers.iter().any(|name| &**name == finalizer)
        };
        let Some(object) = snapshot.get(resource, key).filter(is_deletion_candidate) else {
            return Plan::default();
        };
        let mut value = object.value();
        let is_used = if is_volume {
            // A volume that is only reserved for a claim is not in use.
            let is_bound = |claim: &Object| text(&claim.value(), "spec.volumeName") == &*key.name;
            let claim = claim_ref(&value).and_then(|claim| snapshot.get(claims(), &claim));
            claim.is_some_and(|claim| is_bound(claim))
        } else {
            // Pods created after the deletion do not count. They wait for a new claim.
            let deleted_at = time::parse(text(&value, "metadata.deletionTimestamp"));
            let mut namespace_pods = snapshot.in_namespace(pods(), &key.namespace);
            namespace_pods.any(|pod| {
                !pod.pod().phase.is_terminal()
                    && deleted_at.is_none_or(|deleted_at| pod.pod().created_at <= deleted_at)
                    && claim_names(&pod.value()).any(|name| *name == *key.name)
            })
        };
        if is_used {
            return Plan::default();
        }
        if let Some(Value::Array(finalizers)) =
            child_object_mut(&mut value, "metadata").get_mut("finalizers")
        {
            finalizers.retain(|name| name != finalizer);
        }
        vec![Write::update(object, value)].into()
    }
}
