//! Claims and volumes that somebody deletes stay until nobody uses them any more.

use std::sync::Arc;

use serde_json::Value;
use tripod_kube_api::{
    meta::{inner, items, text},
    time,
};

use super::claims::claim_of;
use crate::{
    cache::{Change, snapshot::World},
    object::{CLAIM_IN_USE, Key, Object, VOLUME_IN_USE},
    resources::{claims, pods, volumes},
    runtime::controller::{Controller, Now, Plan, Write, own},
};

/// See the module.
#[derive(Debug)]
pub(super) struct Protection;

/// The claims that a pod uses.
fn claims_of(pod: &Value) -> impl Iterator<Item = &str> {
    items(pod, "spec.volumes").filter_map(|one| one["persistentVolumeClaim"]["claimName"].as_str())
}

impl Controller for Protection {
    fn name(&self) -> &'static str {
        "protection-controller"
    }

    fn touched(&self, change: &Change, _world: &World) -> Vec<Key> {
        let object = change.object();
        if object.pod.is_some() {
            let place = |name| Key::new(&object.key.namespace, name);
            return claims_of(&object.value()).map(place).collect();
        }
        let Some(claim) = own(change, claims()) else {
            return own(change, volumes()).into_iter().collect();
        };
        let volume = text(&object.value(), "spec.volumeName").to_owned();
        let volume = (!volume.is_empty()).then(|| Key::new("", &volume));
        volume.into_iter().chain([claim]).collect()
    }

    fn reconcile(&self, key: &Key, world: &World, _now: Now) -> Plan {
        let is_volume = key.namespace.is_empty();
        let (resource, finalizer) =
            if is_volume { (volumes(), VOLUME_IN_USE) } else { (claims(), CLAIM_IN_USE) };
        let leaves = |one: &&Arc<Object>| {
            one.is_terminating && one.finalizers.iter().any(|known| &**known == finalizer)
        };
        let Some(object) = world.get(resource, key).filter(leaves) else {
            return Plan::default();
        };
        let mut value = object.value();
        let is_used = if is_volume {
            // A volume that is only reserved for a claim is not in use.
            let has_it = |claim: &Object| text(&claim.value(), "spec.volumeName") == &*key.name;
            let claim = claim_of(&value).and_then(|claim| world.get(claims(), &claim));
            claim.is_some_and(|claim| has_it(claim))
        } else {
            // Who came later waits for a new one.
            let deleted = time::parse(text(&value, "metadata.deletionTimestamp"));
            let mut all = world.of_namespace(pods(), &key.namespace);
            all.any(|pod| {
                !pod.pod().phase.has_ended()
                    && deleted.is_none_or(|deleted| pod.pod().created <= deleted)
                    && claims_of(&pod.value()).any(|name| *name == *key.name)
            })
        };
        if is_used {
            return Plan::default();
        }
        if let Some(Value::Array(all)) = inner(&mut value, "metadata").get_mut("finalizers") {
            all.retain(|one| one != finalizer);
        }
        vec![Write::update(object, value)].into()
    }
}
