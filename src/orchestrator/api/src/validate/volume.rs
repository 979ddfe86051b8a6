//! Validation of a pod's volumes and of their mounts.

use std::collections::BTreeMap;

use serde_json::Value;

use super::{
    container::PULL_POLICIES,
    env::{VOLUME_FIELD_PATHS, field_ref, resource_field_ref},
    field::{Field, Seen},
    metadata, storage, volume_source,
};
use crate::names::{validate_dns_label, validate_subdomain};

/// A pod's valid volumes by name.
pub(super) type Volumes<'a> = BTreeMap<&'a str, &'a Value>;

const FILE_MODE_MAX: i64 = 0o777;
const TOKEN_TTL_MIN_S: i64 = 600;
const TOKEN_TTL_MAX_S: i64 = 1 << 32;

/// Rejects a path with a `..` element.
pub(super) fn no_backsteps(path: &Field) {
    if path.str().split('/').any(|part| part == "..") {
        path.invalid("must not contain '..'");
    }
}

/// Rejects a path that can leave the directory it is relative to.
pub(super) fn descending_path(path: &Field) {
    if path.str().starts_with('/') {
        path.invalid("must be a relative path");
    }
    no_backsteps(path);
}

/// Validates the path of a projected file. Names starting with `..` are reserved for atomic updates.
fn file_path(path: &Field) {
    path.require();
    descending_path(path);
    if path.str().starts_with("..") && !path.str().starts_with("../") {
        path.invalid("must not start with '..'");
    }
}

fn file_mode(mode: &Field) {
    if !(0..=FILE_MODE_MAX).contains(&mode.int()) {
        mode.invalid("must be a number between 0 and 0777 (octal), both inclusive");
    }
}

/// Validates a list of volumes and returns the valid ones. `pod_name` is empty for a template.
pub(super) fn volumes<'a>(list: &Field<'a>, pod_name: &str) -> Volumes<'a> {
    let mut valid = Volumes::new();
    let claim_name = |volume: &Field| format!("{pod_name:.253}-{}", volume.text("name"));
    let generates_claim = |volume: &Field| !pod_name.is_empty() && volume.has("ephemeral");
    let generated: Vec<String> =
        list.items().filter(generates_claim).map(|it| claim_name(&it)).collect();
    let generated: Seen = generated.iter().map(String::as_str).collect();
    for volume in list.items() {
        let (errors, name) = (list.error_count(), volume.get("name"));
        source(&volume);
        name.check_required(validate_dns_label);
        if generates_claim(&volume) && !name.is_empty() {
            name.check_text(&claim_name(&volume), validate_subdomain);
        }
        if valid.contains_key(name.str()) {
            name.duplicate();
        }
        if list.error_count() == errors {
            valid.insert(name.str(), volume.value);
        }
        let claim = volume.get("persistentVolumeClaim.claimName");
        if generated.contains(claim.str()) {
            claim.invalid("must not reference a PVC that gets created for an ephemeral volume");
        }
    }
    valid
}

fn source(volume: &Field) {
    let Some((kind, source)) = volume_source::single(volume, &["name"]) else { return };
    match kind {
        "emptyDir" => source.get("sizeLimit").non_negative(),
        "secret" | "configMap" => {
            source.get(if kind == "secret" { "secretName" } else { "name" }).require();
            file_mode(&source.get("defaultMode"));
            source.list("items").for_each(|item| key_to_path(&item));
        }
        "downwardAPI" => {
            file_mode(&source.get("defaultMode"));
            source.list("items").for_each(|item| downward_file(&source.with(item.value)));
        }
        "projected" => projected(&source),
        "persistentVolumeClaim" => source.require_all(&["claimName"]),
        "ephemeral" => match source.opt("volumeClaimTemplate") {
            Some(template) => claim_template(&template),
            None => source.get("volumeClaimTemplate").required(""),
        },
        "csi" => {
            volume_source::csi_driver_name(&source.get("driver"));
            if let Some(secret) = source.opt("nodePublishSecretRef")
                && secret.get("name").require()
            {
                source.get("name").check_text(secret.text("name"), validate_subdomain);
            }
        }
        "image" => _ = source.get("pullPolicy").one_of(&PULL_POLICIES),
        _ => volume_source::shared(kind, &source),
    }
    // The two form the name of the iSCSI interface.
    if source.has("initiatorName") && volume.count("name") + source.count("targetPortal") >= 64 {
        volume
            .get("name")
            .invalid("<volume name>:<iscsi.targetPortal> must not exceed 64 characters");
    }
}

fn claim_template(template: &Field) {
    let meta = template.get("metadata");
    metadata::labels_and_annotations(&meta);
    for (name, value) in meta.entries() {
        if !matches!(name, "labels" | "annotations") && value.is_set() {
            meta.get(name).forbidden("cannot be set");
        }
    }
    storage::claim_spec(&template.get("spec"));
}

fn key_to_path(item: &Field) {
    item.get("key").require();
    file_path(&item.get("path"));
    file_mode(&item.get("mode"));
}

fn downward_file(file: &Field) {
    file_path(&file.get("path"));
    match (file.opt("fieldRef"), file.opt("resourceFieldRef")) {
        (Some(selector), other) => {
            field_ref(&selector, &VOLUME_FIELD_PATHS);
            if other.is_some() {
                file.invalid("fieldRef and resourceFieldRef can not be specified simultaneously");
            }
        }
        (None, Some(selector)) => {
            if selector.get("containerName").require() {
                resource_field_ref(&selector);
            }
        }
        (None, None) => file.required("one of fieldRef and resourceFieldRef is required"),
    }
    file_mode(&file.get("mode"));
}

fn projected(volume: &Field) {
    file_mode(&volume.get("defaultMode"));
    let mut paths = Seen::new();
    for source in volume.list("sources") {
        let mut files = Vec::new();
        for projection in source.present(["secret", "configMap"]) {
            projection.get("name").require();
            projection.list("items").for_each(|item| key_to_path(&item));
            files.extend(projection.list("items").map(|item| item.text("path")));
        }
        if let Some(projection) = source.opt("downwardAPI") {
            projection.list("items").for_each(|item| downward_file(&projection.with(item.value)));
            files.extend(projection.list("items").map(|item| item.text("path")));
        }
        if let Some(token) = source.opt("serviceAccountToken") {
            token.get("expirationSeconds").in_range(TOKEN_TTL_MIN_S..=TOKEN_TTL_MAX_S);
            file_path(&volume.get("path").with(&token.value["path"]));
        }
        if let Some(bundle) = source.opt("clusterTrustBundle") {
            if bundle.has("name") == bundle.has("signerName") {
                bundle.invalid("exactly one of name and signerName must be specified");
            }
            metadata::label_selector(&bundle.get("labelSelector"));
            file_path(&bundle.get("path"));
            files.push(bundle.text("path"));
        }
        if let Some(certificate) = source.opt("podCertificate") {
            for path in
                certificate.present(["credentialBundlePath", "keyPath", "certificateChainPath"])
            {
                file_path(&path);
                files.push(path.str());
            }
        }
        for path in files.into_iter().filter(|path| !path.is_empty() && !paths.insert(path)) {
            volume.invalid_text(path, "conflicting duplicate paths");
        }
        if source.len() > 1 {
            source.forbidden("may not specify more than 1 volume type per source");
        }
    }
}

/// Validates a container's `volumeMounts` and `volumeDevices`.
pub(super) fn mounts(container: &Field, volumes: &Volumes) {
    let column = |list, name| container.list(list).map(|item| item.text(name)).collect::<Seen>();
    let (device_names, device_paths) =
        (column("volumeDevices", "name"), column("volumeDevices", "devicePath"));
    let mut mount_paths = Seen::new();
    for mount in container.list("volumeMounts") {
        let (name, path) = (mount.get("name"), mount.get("mountPath"));
        name.require();
        if !volumes.contains_key(name.str()) {
            name.not_found();
        }
        path.require();
        if !mount_paths.insert(path.str()) {
            path.invalid("must be unique");
        }
        if device_names.contains(name.str()) {
            name.invalid("must not already exist in volumeDevices");
        }
        if device_paths.contains(path.str()) {
            path.invalid("must not already exist as a path in volumeDevices");
        }
        if mount.count("subPath") > 0 && mount.count("subPathExpr") > 0 {
            mount.get("subPathExpr").invalid("subPathExpr and subPath are mutually exclusive");
        }
        // Kubernetes omits the index from the paths of the other errors.
        mount_options(&container.get("volumeMounts").with(mount.value), container);
    }
    if device_names.is_empty() {
        return;
    }
    let mount_names = column("volumeMounts", "name");
    let (mut names, mut paths) = (Seen::new(), Seen::new());
    for device in container.list("volumeDevices") {
        let (name, path) = (device.get("name"), device.get("devicePath"));
        name.require();
        match volumes.get(name.str()) {
            None => name.not_found(),
            Some(it) if it["persistentVolumeClaim"].is_null() && it["ephemeral"].is_null() => name
                .invalid("can only use volume source type of PersistentVolumeClaim or Ephemeral for block mode"),
            Some(_) => {}
        }
        path.require();
        no_backsteps(&path);
        for (field, seen, mounted) in
            [(name, &mut names, &mount_names), (path, &mut paths, &mount_paths)]
        {
            if !seen.insert(field.str()) {
                field.invalid("must be unique");
            }
            if mounted.contains(field.str()) {
                field.invalid("must not already exist in volumeMounts");
            }
        }
    }
}

fn mount_options(mount: &Field, container: &Field) {
    mount.present(["subPath", "subPathExpr"]).iter().for_each(descending_path);
    let propagation = mount.get("mountPropagation");
    propagation.one_of(&["Bidirectional", "HostToContainer", "None"]);
    if propagation.str() == "Bidirectional" && !container.is_true("securityContext.privileged") {
        let detail = "Bidirectional mount propagation is available only to privileged containers";
        propagation.forbidden(detail);
    }
    let Some(recursive) = mount.opt("recursiveReadOnly") else { return };
    if recursive.one_of(&["Disabled", "Enabled", "IfPossible"]) && recursive.str() != "Disabled" {
        if !mount.is_true("readOnly") {
            recursive.forbidden("may only be specified when readOnly is true");
        }
        if propagation.is_set() && propagation.str() != "None" {
            recursive
                .forbidden("may only be specified when mountPropagation is None or not specified");
        }
    }
}
