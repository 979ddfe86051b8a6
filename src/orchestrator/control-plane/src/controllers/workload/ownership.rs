//! Adoption and release of objects by the selector of their controller.

use std::sync::Arc;

use k8s_openapi::{
    Metadata,
    api::core::v1::Pod,
    apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference},
};
use tripod_kube_api::selector::{Operator, Requirement, Selector};

use super::is_active;
use crate::{
    cache::{Change, snapshot::Snapshot},
    object::{Key, Object},
    resources::pods,
    runtime::controller::{Index, Kind, Plan, Write},
};

/// Adoptable pods by `namespace/label=value`, so that looking for orphans visits neither a
/// controller's own pods nor unrelated standalone pods.
pub(crate) static ORPHAN_PODS: Index = Index::new::<Pod>("orphan-labels", |pod| {
    let labels = pod.labels.iter().filter(|_| is_adoptable(pod));
    labels.map(|(key, value)| label_entry(&pod.key.namespace, key, value)).collect()
});

fn label_entry(namespace: &str, key: &str, value: &str) -> String {
    format!("{namespace}/{key}={value}")
}

/// Returns whether an object has no controller and is neither terminating nor a finished pod.
pub(crate) fn is_adoptable(object: &Object) -> bool {
    object.controller().is_none() && is_active(object)
}

pub(crate) fn is_selected(selector: &Selector, object: &Object) -> bool {
    selector.matches(|key| object.label(key))
}

/// Returns whether an object's labels or owners changed.
pub(crate) fn ownership_changed(change: &Change) -> bool {
    change.changed(|object| (&object.labels, &object.owners))
}

/// Returns a mapper from an orphan to the controllers whose selector in `selectors` matches it.
pub(crate) fn adopters(selectors: &'static Index) -> impl Fn(&Change, &Snapshot) -> Vec<Key> {
    move |change, snapshot| {
        let orphan = change.new.iter().filter(|object| is_adoptable(object));
        let owners = orphan.flat_map(|orphan| snapshot.selecting(selectors, orphan));
        owners.map(|owner| owner.key.clone()).collect()
    }
}

/// Returns a controller owner reference to `object`.
pub(crate) fn controller_ref(object: &Object) -> OwnerReference {
    OwnerReference {
        api_version: object.resource.api_version(),
        kind: object.resource.kind.clone(),
        name: object.key.name.to_string(),
        uid: object.uid.to_string(),
        controller: Some(true),
        block_owner_deletion: Some(true),
    }
}

/// Updates the metadata of an object. Returns `None` if nothing changes.
pub(crate) fn update_metadata<K: Kind + Metadata<Ty = ObjectMeta>>(
    object: &Arc<Object>,
    change: impl FnOnce(&mut ObjectMeta),
) -> Option<Write> {
    object.typed::<K>()?.update(|object| change(object.metadata_mut()))
}

/// Removes a finalizer from `metadata`.
pub(crate) fn remove_finalizer(metadata: &mut ObjectMeta, finalizer: &str) {
    metadata.finalizers.iter_mut().for_each(|names| names.retain(|name| name != finalizer));
}

/// Makes `owner` the controller of `object`.
pub(crate) fn adopt<K: Kind + Metadata<Ty = ObjectMeta>>(
    owner: &Object,
    object: &Arc<Object>,
) -> Option<Write> {
    update_metadata::<K>(object, |metadata| {
        let owners = metadata.owner_references.get_or_insert_default();
        owners.retain(|reference| *reference.uid != *owner.uid);
        owners.push(controller_ref(owner));
    })
}

/// Removes the reference to `owner` from `object`.
pub(crate) fn release<K: Kind + Metadata<Ty = ObjectMeta>>(
    owner: &Object,
    object: &Arc<Object>,
) -> Option<Write> {
    update_metadata::<K>(object, |metadata| {
        let owners = metadata.owner_references.get_or_insert_default();
        owners.retain(|reference| *reference.uid != *owner.uid);
    })
}

/// Adopts the eligible orphaned pods that match `selector`. The controller must declare
/// [`ORPHAN_PODS`].
pub(crate) fn adopt_pods(
    owner: &Object,
    selector: &Selector,
    snapshot: &Snapshot,
    is_eligible: impl Fn(&Object) -> bool,
    plan: &mut Plan,
) {
    if owner.is_terminating {
        return;
    }
    let namespace = &*owner.key.namespace;
    let entries = |requirement: &Requirement| -> Vec<String> {
        let values = requirement.values.iter();
        values.map(|value| label_entry(namespace, &requirement.key, value)).collect()
    };
    let size = |entries: &Vec<String>| -> usize {
        entries.iter().map(|entry| snapshot.indexed_count(&ORPHAN_PODS, entry)).sum()
    };
    let adopt = |pod: &Arc<Object>| {
        let is_wanted = is_adoptable(pod) && is_selected(selector, pod) && is_eligible(pod);
        is_wanted.then(|| adopt::<Pod>(owner, pod)).flatten()
    };
    let indexed = selector.0.iter().filter(|requirement| requirement.operator == Operator::In);
    match indexed.map(entries).min_by_key(size) {
        Some(entries) => {
            let orphans = entries.iter().flat_map(|entry| snapshot.indexed(&ORPHAN_PODS, entry));
            plan.extend(orphans.filter_map(adopt));
        }
        None => plan.extend(snapshot.orphans(pods(), namespace).filter_map(adopt)),
    }
}

/// Releases the objects that no longer match `selector`, and returns the others.
pub(crate) fn retain_selected<'a, K: Kind + Metadata<Ty = ObjectMeta>>(
    owner: &Object,
    selector: &Selector,
    owned: impl Iterator<Item = &'a Arc<Object>>,
    plan: &mut Plan,
) -> Vec<&'a Arc<Object>> {
    let (selected, others): (Vec<_>, Vec<_>) =
        owned.partition(|object| is_selected(selector, object));
    let others = others.into_iter().filter(|object| !object.is_terminating);
    plan.extend(others.filter_map(|object| release::<K>(owner, object)));
    selected
}
