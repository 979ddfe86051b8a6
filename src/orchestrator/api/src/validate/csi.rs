//! Validation of the kinds that CSI drivers use.

use std::collections::BTreeMap;

use serde_json::Value;

use super::{
    Rules,
    field::{Field, Seen, same_except},
    metadata::label_selector,
    storage::{self, PARAMETER_BYTES_MAX},
    volume_source::csi_driver_name,
};
use crate::names::{validate_qualified_name, validate_subdomain};

pub(crate) const CSI_DRIVER: Rules = Rules::new(driver).update(driver_update);
pub(crate) const CSI_NODE: Rules = Rules::new(node).update(node_update);
pub(crate) const CSI_STORAGE_CAPACITY: Rules =
    Rules::new(storage_capacity).update(storage_capacity_update);
pub(crate) const VOLUME_ATTACHMENT: Rules =
    Rules::new(attachment).update(super::rules::immutable_spec).status(attachment_status);
pub(crate) const VOLUME_ATTRIBUTES_CLASS: Rules =
    Rules::new(attributes_class).update(super::storage::class_update);

const NODE_ID_BYTES_MAX: usize = 256;

fn driver(driver: &Field) {
    let spec = driver.get("spec");
    spec.get("fsGroupPolicy").one_of(&["File", "None", "ReadWriteOnceWithFSType"]);
    spec.get("nodeAllocatableUpdatePeriodSeconds").at_least(10);
    let mut audiences = Seen::new();
    for request in spec.list("tokenRequests") {
        if request.get("audience").unique(&mut audiences) {
            request.get("expirationSeconds").in_range(600..=1 << 32);
        }
    }
    let modes = spec.get("volumeLifecycleModes");
    modes.items().for_each(|mode| _ = modes.with(mode.value).one_of(&["Persistent", "Ephemeral"]));
}

fn driver_update(old: &Value, new: &Field) {
    // Kubernetes misspells this path.
    for field in new.changed(old, &["spec.attachRequired"]) {
        new.get("spec.attachedRequired").with(field.value).invalid("field is immutable");
    }
    new.immutable(old, &["spec.volumeLifecycleModes"]);
}

fn node(node: &Field) {
    let mut names = Seen::new();
    for driver in node.list("spec.drivers") {
        csi_driver_name(&driver.get("name"));
        driver.get("nodeID").require();
        driver.get("nodeID").max_len(NODE_ID_BYTES_MAX);
        driver.get("allocatable.count").non_negative();
        driver.get("name").unique(&mut names);
        let mut keys = Seen::new();
        for key in driver.list("topologyKeys").map(|key| driver.with(key.value)) {
            key.check_required(validate_qualified_name);
            key.unique(&mut keys);
        }
    }
}

/// A driver's entry may be added or removed, but only its volume limit may change.
fn node_update(old: &Value, new: &Field) {
    let before: BTreeMap<&str, &Value> = new
        .with(old)
        .list("spec.drivers")
        .map(|driver| (driver.text("name"), driver.value))
        .collect();
    for driver in new.list("spec.drivers") {
        let old = before.get(driver.text("name"));
        if old.is_some_and(|old| !same_except(old, driver.value, &["allocatable"])) {
            new.get("spec.drivers").with(driver.value).invalid("field is immutable");
        }
    }
}

fn storage_capacity(object: &Field) {
    label_selector(&object.get("nodeTopology"));
    object.get("storageClassName").check(validate_subdomain);
    object.get("capacity").non_negative();
}

fn storage_capacity_update(old: &Value, new: &Field) {
    new.immutable(old, &["nodeTopology", "storageClassName"]);
}

fn attachment(attachment: &Field) {
    let spec = attachment.get("spec");
    csi_driver_name(&spec.get("attacher"));
    let source = spec.get("source");
    if source.has("persistentVolumeName") == source.has("inlineVolumeSpec") {
        source.required("must specify exactly one of inlineVolumeSpec and persistentVolumeName");
    }
    source
        .opt("persistentVolumeName")
        .iter()
        .for_each(|name| _ = name.check_required(validate_subdomain));
    if let Some(inline) = source.opt("inlineVolumeSpec") {
        inline.require_all(&["accessModes", "csi"]);
    }
    spec.get("nodeName").check(validate_subdomain);
}

fn attachment_status(_: &Value, new: &Field) {
    let status = new.get("status");
    let metadata = status.get("attachmentMetadata");
    if metadata.entries().map(|(key, value)| key.len() + value.len()).sum::<usize>()
        > PARAMETER_BYTES_MAX
    {
        metadata.too_long(PARAMETER_BYTES_MAX);
    }
    for error in status.present(["attachError", "detachError"]) {
        error.get("message").max_len(1024);
        error.get("errorCode").non_negative();
    }
}

fn attributes_class(class: &Field) {
    storage::provisioner(&class.get("driverName"));
    class.get("parameters").require();
    storage::parameters(&class.get("parameters"));
}
