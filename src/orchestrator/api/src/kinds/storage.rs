//! Kinds for persistent volumes.

use serde_json::{Value, json};

use super::builder::{Kind, cluster_scoped, namespaced};
use crate::{
    defaults::{self, derived},
    meta::child_object_mut,
    table, validate,
};

const STORAGE: &str = "storage.k8s.io/v1";

fn pending(object: &mut Value) {
    object["status"] = json!({ "phase": "Pending" });
}

pub(super) fn kinds() -> Vec<Kind> {
    let claim = "Name|Status|Volume|Capacity|Access Modes|StorageClass|VolumeAttributesClass|Age|VolumeMode+";
    let volume = "Name|Capacity|Access Modes|Reclaim Policy|Status|Claim|StorageClass|\
                  VolumeAttributesClass|Reason|Age|VolumeMode+";
    let class = "Name|Provisioner|ReclaimPolicy|VolumeBindingMode|AllowVolumeExpansion|Age";
    let mut kinds = vec![
        namespaced("v1", "PersistentVolumeClaim", "persistentvolumeclaims")
            .returns_deleted_object()
            .defaults(defaults::claim)
            .rules(validate::storage::PERSISTENT_VOLUME_CLAIM)
            .short_names(&["pvc"])
            .status()
            .on_create(|claim| {
                derived::claim(&Value::Null, claim);
                pending(claim);
            })
            .on_update(derived::claim)
            .table(claim, table::storage::claim),
        cluster_scoped("v1", "PersistentVolume", "persistentvolumes")
            .returns_deleted_object()
            .defaults(defaults::volume)
            .rules(validate::storage::PERSISTENT_VOLUME)
            .short_names(&["pv"])
            .status()
            .on_create(|volume| {
                pending(volume);
                let now = volume["metadata"]["creationTimestamp"].clone();
                volume["status"]["lastPhaseTransitionTime"] = now;
            })
            .on_status(derived::volume_status)
            .table(volume, table::storage::volume),
        cluster_scoped(STORAGE, "StorageClass", "storageclasses")
            .returns_deleted_object()
            .defaults(defaults::storage_class)
            .rules(validate::storage::STORAGE_CLASS)
            .short_names(&["sc"])
            .table(class, table::storage::class),
    ];
    kinds.extend(csi().map(|kind| {
        kind.no_effect("only a real kubelet runs CSI drivers, and Tripod's agents do not")
    }));
    kinds
}

fn csi() -> [Kind; 5] {
    [
        cluster_scoped(STORAGE, "CSIDriver", "csidrivers")
            .returns_deleted_object()
            // As in Kubernetes, it has no generation until its spec first changes.
            .generation()
            .on_create(|driver| drop(child_object_mut(driver, "metadata").remove("generation")))
            .defaults(defaults::extensions::csi_driver)
            .rules(validate::csi::CSI_DRIVER)
            .table(
                "Name|AttachRequired|PodInfoOnMount|StorageCapacity|Modes|Age",
                |object, now| {
                    let paths = [
                        "spec.attachRequired",
                        "spec.podInfoOnMount",
                        "spec.storageCapacity",
                        "spec.volumeLifecycleModes",
                    ];
                    table::fields(object, &paths, now)
                },
            ),
        cluster_scoped(STORAGE, "CSINode", "csinodes")
            .returns_deleted_object()
            .rules(validate::csi::CSI_NODE)
            .table("Name|Drivers|Age", |object, now| table::length(object, "spec.drivers", now)),
        namespaced(STORAGE, "CSIStorageCapacity", "csistoragecapacities")
            .rules(validate::csi::CSI_STORAGE_CAPACITY)
            .table("Name|StorageClassName|Capacity|Age", |object, now| {
                table::fields(object, &["storageClassName", "capacity"], now)
            }),
        cluster_scoped(STORAGE, "VolumeAttachment", "volumeattachments")
            .returns_deleted_object()
            .rules(validate::csi::VOLUME_ATTACHMENT)
            .status()
            .table("Name|Attacher|PV|Node|Attached|Age", |object, now| {
                let volume = "spec.source.persistentVolumeName";
                let paths = ["spec.attacher", volume, "spec.nodeName", "status.attached"];
                table::fields(object, &paths, now)
            }),
        cluster_scoped(STORAGE, "VolumeAttributesClass", "volumeattributesclasses")
            .returns_deleted_object()
            .rules(validate::csi::VOLUME_ATTRIBUTES_CLASS)
            .short_names(&["vac"])
            .table("Name|DriverName|Age", |object, now| {
                table::fields(object, &["driverName"], now)
            }),
    ]
}
