//! Rules for PersistentVolumes and their claims that the scheduler and the controllers share.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use k8s_openapi::{
    api::{
        core::v1::{ObjectReference, PersistentVolume, PersistentVolumeClaim},
        storage::v1::StorageClass,
    },
    apimachinery::pkg::{api::resource, apis::meta::v1::ObjectMeta},
};
use tripod_kube_api::{local_volume, quantity::Quantity};

use crate::{
    cache::snapshot::Snapshot,
    object::{Key, Object, STORAGE_CLASS_ANNOTATION},
    runtime::controller::{Typed, Write, label_selector},
};

/// Annotation by which the scheduler asks for a claim's volume to be provisioned on a node.
pub(crate) const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
/// Marks a reference that the control plane set, as opposed to a user.
pub(crate) const BOUND_BY_CONTROLLER: &str = "pv.kubernetes.io/bound-by-controller";
/// The provisioner of a class whose volumes are all created by hand.
pub(crate) const NO_PROVISIONER: &str = "kubernetes.io/no-provisioner";
/// The node label by which volumes usually name their node.
pub(crate) const HOSTNAME_LABEL: &str = "kubernetes.io/hostname";
/// The binding mode in which the scheduler chooses the volume.
pub(crate) const WAIT_FOR_FIRST_CONSUMER: &str = "WaitForFirstConsumer";

pub(crate) type Claim = Typed<PersistentVolumeClaim>;
pub(crate) type Volume = Typed<PersistentVolume>;

fn annotation<'a>(metadata: &'a ObjectMeta, key: &str) -> Option<&'a str> {
    metadata.annotations.as_ref()?.get(key).map(String::as_str)
}

pub(crate) fn claim_ref(volume: &PersistentVolume) -> Option<&ObjectReference> {
    volume.spec.as_ref()?.claim_ref.as_ref()
}

/// Returns the claim that a volume is bound to or reserved for.
pub(crate) fn claim_key(volume: &PersistentVolume) -> Option<Key> {
    let claim = claim_ref(volume)?;
    Some(Key::new(claim.namespace.as_deref().unwrap_or_default(), claim.name.as_deref()?))
}

/// Returns the UID of the claim that a volume is bound to. A reservation has none.
pub(crate) fn claim_uid(volume: &PersistentVolume) -> Option<&str> {
    claim_ref(volume)?.uid.as_deref().filter(|uid| !uid.is_empty())
}

/// Returns the volume that a claim is bound to or asks for.
pub(crate) fn volume_key(claim: &Arc<Object>) -> Option<Key> {
    let claim = claim.typed::<PersistentVolumeClaim>()?;
    let name = claim.spec.as_ref()?.volume_name.as_deref();
    Some(Key::new("", name.filter(|name| !name.is_empty())?))
}

pub(crate) fn claim_phase(claim: &PersistentVolumeClaim) -> Option<&str> {
    claim.status.as_ref()?.phase.as_deref()
}

pub(crate) fn selected_node(claim: &PersistentVolumeClaim) -> Option<&str> {
    annotation(&claim.metadata, SELECTED_NODE)
}

pub(crate) fn provisioned_by(volume: &PersistentVolume) -> Option<&str> {
    annotation(&volume.metadata, local_volume::PROVISIONED_BY_ANNOTATION)
}

pub(crate) fn reclaim_policy(volume: &PersistentVolume) -> &str {
    let spec = volume.spec.as_ref();
    spec.and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref()).unwrap_or("Retain")
}

/// Returns the storage class and volume mode, which a volume and its claim must share.
pub(crate) fn volume_class(volume: &PersistentVolume) -> [&str; 2] {
    let spec = volume.spec.as_ref();
    let class = annotation(&volume.metadata, STORAGE_CLASS_ANNOTATION)
        .or_else(|| spec?.storage_class_name.as_deref());
    [class, spec.and_then(|spec| spec.volume_mode.as_deref())].map(Option::unwrap_or_default)
}

/// Like [`volume_class`], for a claim.
pub(crate) fn claim_class(claim: &PersistentVolumeClaim) -> [&str; 2] {
    let mode = claim.spec.as_ref().and_then(|spec| spec.volume_mode.as_deref());
    [requested_class(claim), mode].map(Option::unwrap_or_default)
}

/// Returns the storage class that a claim asks for, or `None` if it takes the default.
pub(crate) fn requested_class(claim: &PersistentVolumeClaim) -> Option<&str> {
    annotation(&claim.metadata, STORAGE_CLASS_ANNOTATION)
        .or_else(|| claim.spec.as_ref()?.storage_class_name.as_deref())
}

pub(crate) fn volume_modes(volume: &PersistentVolume) -> &[String] {
    volume.spec.as_ref().and_then(|spec| spec.access_modes.as_deref()).unwrap_or_default()
}

pub(crate) fn claim_modes(claim: &PersistentVolumeClaim) -> &[String] {
    claim.spec.as_ref().and_then(|spec| spec.access_modes.as_deref()).unwrap_or_default()
}

fn storage(resources: Option<&BTreeMap<String, resource::Quantity>>) -> Quantity {
    resources.and_then(|list| Quantity::parse(&list.get("storage")?.0)).unwrap_or_default()
}

pub(crate) fn capacity(volume: &PersistentVolume) -> Quantity {
    storage(volume.spec.as_ref().and_then(|spec| spec.capacity.as_ref()))
}

pub(crate) fn request(claim: &PersistentVolumeClaim) -> Quantity {
    storage(claim.spec.as_ref().and_then(|spec| spec.resources.as_ref()?.requests.as_ref()))
}

pub(crate) fn is_free(volume: &Volume) -> bool {
    claim_ref(volume).is_none() && !volume.object().is_terminating
}

/// Returns whether a volume has the size and modes that a claim needs. A reservation needs no more.
pub(crate) fn is_large_enough(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    let offered: BTreeSet<_> = volume_modes(volume).iter().collect();
    capacity(volume) >= request(claim)
        && volume_class(volume)[1] == claim_class(claim)[1]
        && claim_modes(claim).iter().all(|mode| offered.contains(mode))
}

/// Returns whether a claim can bind to a volume that it names.
pub(crate) fn is_compatible(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    volume_class(volume) == claim_class(claim) && is_large_enough(volume, claim)
}

/// Returns a test of whether a claim that names no volume can bind to a given one.
pub(crate) fn matcher(claim: &PersistentVolumeClaim) -> impl Fn(&Volume) -> bool {
    let selector = claim.spec.as_ref().and_then(|spec| spec.selector.as_ref());
    let selector = selector.map(|selector| label_selector(Some(selector)));
    move |volume| {
        is_compatible(volume, claim)
            && selector.as_ref().is_none_or(|terms| {
                terms.as_ref().is_some_and(|terms| terms.matches(|key| volume.object().label(key)))
            })
    }
}

/// Returns the value of `spec.claimRef` for a volume that is bound to `claim`.
pub(crate) fn reference_to(claim: &Object) -> ObjectReference {
    ObjectReference {
        api_version: Some("v1".to_owned()),
        kind: Some("PersistentVolumeClaim".to_owned()),
        namespace: Some(claim.key.namespace.to_string()),
        name: Some(claim.key.name.to_string()),
        uid: Some(claim.uid.to_string()),
        ..ObjectReference::default()
    }
}

/// Returns the write that binds a volume to a claim, which is the first step of binding both.
pub(crate) fn assign(volume: &Volume, claim: &Object) -> Option<Write> {
    volume.update(|volume| {
        if claim_ref(volume).is_none() {
            let annotations = volume.metadata.annotations.get_or_insert_default();
            annotations.insert(BOUND_BY_CONTROLLER.to_owned(), "yes".to_owned());
        }
        volume.spec.get_or_insert_default().claim_ref = Some(reference_to(claim));
    })
}

/// Returns the StorageClass of a claim, if it has one that exists.
pub(crate) fn class_of(claim: &Claim, snapshot: &Snapshot) -> Option<Typed<StorageClass>> {
    snapshot.lister::<StorageClass>().get(&Key::new("", claim_class(claim)[0]))
}

pub(crate) fn waits_for_consumer(class: &StorageClass) -> bool {
    class.volume_binding_mode.as_deref() == Some(WAIT_FOR_FIRST_CONSUMER)
}

/// Returns what keeps the built-in provisioner from serving a claim of `class`, if anything.
pub(crate) fn local_obstacle(claim: &Claim, class: &StorageClass) -> Option<String> {
    let spec = claim.spec.as_ref()?;
    let is_shared = |mode: &String| !mode.starts_with("ReadWriteOnce");
    let features = [
        (claim_modes(claim).iter().any(is_shared), "access from several nodes"),
        (claim_class(claim)[1] == "Block", "volumeMode Block"),
        (spec.selector.is_some(), "a selector"),
        (spec.data_source.is_some() || spec.data_source_ref.is_some(), "a data source"),
        (spec.volume_attributes_class_name.is_some(), "a VolumeAttributesClass"),
        (!waits_for_consumer(class), "volumeBindingMode Immediate"),
        (class.parameters.iter().any(|list| !list.is_empty()), "StorageClass parameters"),
        (class.mount_options.iter().any(|list| !list.is_empty()), "mountOptions"),
        (class.allow_volume_expansion == Some(true), "allowVolumeExpansion"),
    ];
    let (_, feature) = features.into_iter().find(|(is_used, _)| *is_used)?;
    Some(format!("the provisioner {} does not support {feature}", local_volume::PROVISIONER))
}

/// Returns whether a volume of the built-in provisioner has not been given to a node yet.
pub(crate) fn is_unpinned(volume: &PersistentVolume) -> bool {
    provisioned_by(volume) == Some(local_volume::PROVISIONER)
        && volume.spec.as_ref().is_some_and(|spec| spec.node_affinity.is_none())
}
