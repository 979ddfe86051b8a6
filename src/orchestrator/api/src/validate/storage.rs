//! Validation of PersistentVolumes, PersistentVolumeClaims and StorageClasses.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::{
    Rules, affinity,
    field::{Field, Seen, same_except},
    metadata::label_selector,
    resources, volume_source,
};
use crate::{
    meta::text,
    names::{validate_dns_label, validate_qualified_name, validate_subdomain},
    quantity::Quantity,
};

pub(crate) const PERSISTENT_VOLUME: Rules = Rules::new(volume).update(volume_update);
pub(crate) const PERSISTENT_VOLUME_CLAIM: Rules =
    Rules::new(claim).update(claim_update).status(claim_status);
pub(crate) const STORAGE_CLASS: Rules = Rules::new(class).update(class_update);

const ACCESS_MODES: [&str; 4] =
    ["ReadOnlyMany", "ReadWriteMany", "ReadWriteOnce", "ReadWriteOncePod"];
/// Fields of a PersistentVolume `spec` that are not volume sources.
const NON_SOURCE_FIELDS: [&str; 9] = [
    "accessModes",
    "capacity",
    "claimRef",
    "mountOptions",
    "nodeAffinity",
    "persistentVolumeReclaimPolicy",
    "storageClassName",
    "volumeAttributesClassName",
    "volumeMode",
];
const RESIZE_STATUSES: [&str; 5] = [
    "ControllerResizeInProgress",
    "ControllerResizeInfeasible",
    "NodeResizeInProgress",
    "NodeResizeInfeasible",
    "NodeResizePending",
];
const CLASS_ANNOTATION: &str = "volume.beta.kubernetes.io/storage-class";
const PARAMETERS_MAX: usize = 512;
pub(super) const PARAMETER_BYTES_MAX: usize = 256 << 10;

fn access_modes(modes: &Field, detail: &str) {
    if modes.is_empty() {
        modes.required(detail);
    }
    modes.items().for_each(|mode| _ = modes.with(mode.value).one_of(&ACCESS_MODES));
    if modes.contains("ReadWriteOncePod") && ACCESS_MODES[..3].iter().any(|it| modes.contains(it)) {
        modes.forbidden("may not use ReadWriteOncePod with other access modes");
    }
}

fn positive(size: &Field) {
    if size.quantity() <= Some(Quantity::default()) {
        size.invalid("must be greater than zero");
    }
}

fn class_and_mode(spec: &Field) {
    for name in spec.present(["storageClassName", "volumeAttributesClassName"]) {
        name.check_optional(validate_subdomain);
    }
    spec.get("volumeMode").one_of(&["Block", "Filesystem"]);
}

fn volume(volume: &Field) {
    let spec = volume.get("spec");
    access_modes(&spec.get("accessModes"), "");
    let capacity = spec.get("capacity");
    capacity.require();
    if !capacity.has("storage") || capacity.len() > 1 {
        capacity.unsupported(&["storage"]);
    }
    capacity.entries().for_each(|(_, size)| positive(&size));
    let policy = spec.get("persistentVolumeReclaimPolicy");
    policy.one_of(&["Delete", "Recycle", "Retain"]);
    if policy.str() == "Recycle"
        && spec.has("hostPath")
        && spec.text("hostPath.path").split('/').all(str::is_empty)
    {
        policy.forbidden("may not be 'recycle' for a hostPath mount of '/'");
    }
    match spec.opt("nodeAffinity.required") {
        Some(selector) => affinity::node_selector(&selector),
        None if spec.has("nodeAffinity") => {
            spec.get("nodeAffinity.required").required("must specify required node constraints");
        }
        None if spec.has("local") => {
            spec.get("nodeAffinity").required("Local volume requires node affinity");
        }
        None => {}
    }
    volume_source(&spec);
    class_and_mode(&spec);
    if let Some(class) = spec.opt("volumeAttributesClassName") {
        class.require();
        if !spec.has("csi") {
            spec.get("csi").required("has to be specified when using volumeAttributesClassName");
        }
    }
}

fn volume_source(spec: &Field) {
    let Some((kind, source)) = volume_source::single(spec, &NON_SOURCE_FIELDS) else { return };
    if kind != "csi" {
        return volume_source::shared(kind, &source);
    }
    volume_source::csi_driver_name(&source.get("driver"));
    source.get("volumeHandle").require();
    for secret in source.present([
        "controllerPublishSecretRef",
        "controllerExpandSecretRef",
        "nodePublishSecretRef",
        "nodeExpandSecretRef",
    ]) {
        secret.get("name").check_required(validate_subdomain);
        secret.get("namespace").check_required(validate_dns_label);
    }
}

fn volume_update(old: &Value, new: &Field) {
    let (before, spec) = (&old["spec"], new.get("spec"));
    let mut ignored = NON_SOURCE_FIELDS.to_vec();
    // The secret for expansion may be added later.
    let added: &[&str] = if before["csi"]["controllerExpandSecretRef"].is_null() {
        &["controllerExpandSecretRef"]
    } else {
        &[]
    };
    ignored.push("csi");
    if !same_except(before, spec.value, &ignored)
        || !same_except(&before["csi"], &spec.value["csi"], added)
    {
        let detail = "spec.persistentvolumesource is immutable after creation";
        spec.get("persistentvolumesource").forbidden(detail);
    }
    // Kubernetes omits `spec` from these paths.
    let root = new.with(spec.value);
    root.immutable(before, &["volumeMode"]);
    if !before["nodeAffinity"].is_null() {
        root.immutable(before, &["nodeAffinity"]);
    }
    if !before["volumeAttributesClassName"].is_null() && !spec.has("volumeAttributesClassName") {
        spec.get("volumeAttributesClassName")
            .forbidden("update from non-nil value to nil is forbidden");
    }
}

fn claim(claim: &Field) {
    claim_spec(&claim.get("spec"));
}

/// Validates the `spec` of a claim or a claim template.
pub(super) fn claim_spec(spec: &Field) {
    access_modes(&spec.get("accessModes"), "at least 1 access mode is required");
    label_selector(&spec.get("selector"));
    let size =
        spec.get("resources").key("storage").with(&spec.value["resources"]["requests"]["storage"]);
    if size.require() {
        positive(&size);
    }
    class_and_mode(spec);
    let sources = spec.present(["dataSource", "dataSourceRef"]);
    for source in &sources {
        source.require_all(&["name", "kind"]);
        if source.count("apiGroup") == 0 && source.text("kind") != "PersistentVolumeClaim" {
            let detail = "must be 'PersistentVolumeClaim' when referencing the default apiGroup";
            source.invalid_text(source.text("kind"), detail);
        }
        source.get("apiGroup").check_optional(validate_subdomain);
        source.get("namespace").check_optional(validate_dns_label);
    }
    if let [source, reference] = sources.as_slice()
        && source.value != reference.value
    {
        spec.with(source.value).invalid("must match dataSourceRef");
    }
}

fn claim_update(old: &Value, new: &Field) {
    let (before, spec) = (new.with(&old["spec"]), new.get("spec"));
    let annotations = [&old["metadata"]["annotations"], &new.value["metadata"]["annotations"]];
    let [old_class, class] = annotations.map(|annotations| &annotations[CLASS_ANNOTATION]);
    // The volume name and class can be set once. A bound claim can be expanded.
    let mut mutable = Vec::new();
    if before.count("volumeName") == 0 {
        mutable.push("volumeName");
    }
    let adopts_class = !before.has("storageClassName")
        && spec.has("storageClassName")
        && (old_class.is_null() || *old_class == spec.value["storageClassName"]);
    if adopts_class {
        mutable.push("storageClassName");
    }
    if old_class != class && !(adopts_class && class.is_null()) {
        new.get("metadata.annotations")
            .get(CLASS_ANNOTATION)
            .with(class)
            .invalid("field is immutable");
    }
    let mut is_unchanged = true;
    if new.text("status.phase") == "Bound" {
        mutable.extend(["resources", "volumeAttributesClassName"]);
        is_unchanged = spec.changed(before.value, &["resources.limits"]).is_empty();
    }
    if !is_unchanged || !same_except(before.value, spec.value, &mutable) {
        spec.forbidden(
            "spec is immutable after creation except resources.requests and volumeAttributesClassName for bound claims",
        );
    }
    let size = |path| Quantity::parse(text(old, path)).unwrap_or_default();
    let request = spec.get("resources.requests.storage");
    let requested = request.quantity().unwrap_or_default();
    // The request may shrink as long as it stays above the current capacity.
    if requested < size("spec.resources.requests.storage")
        && requested <= size("status.capacity.storage")
    {
        request.forbidden("field can not be less than status.capacity");
    }
    new.with(spec.value).immutable(before.value, &["volumeMode"]);
    let is_applied = old["status"]["currentVolumeAttributesClassName"].is_string();
    if is_applied
        && before.count("volumeAttributesClassName") > 0
        && spec.count("volumeAttributesClassName") == 0
    {
        spec.get("volumeAttributesClassName")
            .forbidden("cannot be removed once it has been applied");
    }
}

fn claim_status(_: &Value, new: &Field) {
    let status = new.get("status");
    status.get("capacity").entries().for_each(|(_, size)| size.non_negative());
    let resource = |list: &Field, name: &str| {
        if list.check_text(name, validate_qualified_name)
            && resources::is_native(name)
            && name != "storage"
        {
            list.with(&name.into()).unsupported(&["storage"]);
        }
    };
    let statuses = status.get("allocatedResourceStatuses");
    for (name, value) in statuses.entries() {
        resource(&statuses, name);
        statuses.with(value.value).one_of(&RESIZE_STATUSES);
    }
    let allocated = status.get("allocatedResources");
    for (name, size) in allocated.entries() {
        resource(&allocated, name);
        size.non_negative();
    }
}

/// Validates the parameters of a StorageClass or VolumeAttributesClass.
pub(super) fn parameters(parameters: &Field) {
    parameters.max_len(PARAMETERS_MAX);
    if parameters.key("").is_set() {
        parameters.invalid_text("", "field can not be empty.");
    }
    if parameters.entries().map(|(key, value)| key.len() + value.len()).sum::<usize>()
        > PARAMETER_BYTES_MAX
    {
        parameters.too_long(PARAMETER_BYTES_MAX);
    }
}

pub(super) fn provisioner(name: &Field) {
    name.check_required(|name| validate_qualified_name(&name.to_lowercase()));
}

fn class(class: &Field) {
    provisioner(&class.get("provisioner"));
    parameters(&class.get("parameters"));
    let policy = class.get("reclaimPolicy");
    if !policy.is_empty() {
        policy.one_of(&["Delete", "Retain"]);
    }
    class.get("volumeBindingMode").one_of(&["Immediate", "WaitForFirstConsumer"]);
    let mut terms = BTreeSet::new();
    for term in class.list("allowedTopologies") {
        let mut requirements = BTreeMap::new();
        for requirement in term.list("matchLabelExpressions") {
            let (key, mut values) = (requirement.get("key"), Seen::new());
            requirement.get("values").require();
            requirement.list("values").for_each(|value| _ = value.unique(&mut values));
            key.check(validate_qualified_name);
            if requirements.insert(key.str(), values).is_some() {
                key.duplicate();
            }
        }
        // An empty term matches nothing. Kubernetes reports it as a duplicate.
        if requirements.is_empty() || !terms.insert(requirements) {
            term.get("matchLabelExpressions").duplicate();
        }
    }
}

pub(super) fn class_update(old: &Value, new: &Field) {
    for name in ["parameters", "provisioner", "reclaimPolicy", "driverName"] {
        for field in new.changed(old, &[name]) {
            field.forbidden(&format!("updates to {name} are forbidden."));
        }
    }
    new.immutable(old, &["volumeBindingMode"]);
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::validate::tests::validation_errors;

    #[test]
    fn validates_volumes_claims_and_classes() {
        let errors_for = |kind: &str, spec: Value| {
            validation_errors("v1", kind, json!({"metadata": {"name": "v"}, "spec": spec}))
        };
        assert_eq!(
            errors_for("PersistentVolume", json!({})),
            [
                "spec.accessModes: Required value",
                "spec.capacity: Required value",
                "spec.capacity: Unsupported value: null: supported values: \"storage\"",
                "spec: Required value: must specify a volume type",
            ]
        );
        let valid = json!({"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}, "hostPath": {"path": "/a"}});
        assert_eq!(errors_for("PersistentVolume", valid), [""; 0]);
        let invalid =
            json!({"accessModes": ["Sometimes"], "resources": {"requests": {"storage": "0"}}});
        assert_eq!(
            errors_for("PersistentVolumeClaim", invalid),
            [
                "spec.accessModes: Unsupported value: \"Sometimes\": supported values: \"ReadOnlyMany\", \
                 \"ReadWriteMany\", \"ReadWriteOnce\", \"ReadWriteOncePod\"",
                "spec.resources[storage]: Invalid value: \"0\": must be greater than zero",
            ]
        );
        assert_eq!(
            validation_errors(
                "storage.k8s.io/v1",
                "StorageClass",
                json!({"metadata": {"name": "c"}})
            ),
            ["provisioner: Required value"]
        );
    }
}
