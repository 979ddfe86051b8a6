//! Validation of the volume sources that pods and PersistentVolumes share.

use super::{
    field::Field,
    volume::{descending_path, no_backsteps},
};
use crate::names::{validate_dns_label, validate_subdomain};

const CSI_DRIVER_BYTES_MAX: usize = 63;
const HOST_PATH_TYPES: [&str; 8] = [
    "",
    "BlockDevice",
    "CharDevice",
    "Directory",
    "DirectoryOrCreate",
    "File",
    "FileOrCreate",
    "Socket",
];

/// Returns the name and value of the only field of `volume` that is not in `others`. Reports an
/// error unless there is exactly one.
pub(super) fn single<'a>(volume: &Field<'a>, others: &[&str]) -> Option<(&'a str, Field<'a>)> {
    let sources = volume.entries().filter(|(name, value)| value.is_set() && !others.contains(name));
    let mut names: Vec<&str> = sources.map(|(name, _)| name).collect();
    // Kubernetes blames all but the first source in its own order, which starts with these.
    let common = [
        "emptyDir",
        "hostPath",
        "secret",
        "nfs",
        "persistentVolumeClaim",
        "downwardAPI",
        "configMap",
        "projected",
    ];
    names.sort_by_key(|name| common.iter().position(|it| it == name).unwrap_or(common.len()));
    for name in names.iter().skip(1) {
        volume.get(name).forbidden("may not specify more than 1 volume type");
    }
    let Some(name) = names.first().copied() else {
        volume.required("must specify a volume type");
        return None;
    };
    let path = if name == "gcePersistentDisk" { "persistentDisk" } else { name };
    Some((name, volume.get(path).with(&volume.value[name])))
}

pub(super) fn csi_driver_name(name: &Field) {
    name.max_len(CSI_DRIVER_BYTES_MAX);
    name.check_required(|name| validate_subdomain(&name.to_lowercase()));
}

/// Validates the source of the given kind.
pub(super) fn shared(kind: &str, source: &Field) {
    source.require_all(match kind {
        "awsElasticBlockStore" | "cinder" | "portworxVolume" => &["volumeID"],
        "azureDisk" => &["diskName", "diskURI"],
        "azureFile" => &["secretName", "shareName"],
        "cephfs" => &["monitors"],
        "flexVolume" => &["driver"],
        "gcePersistentDisk" => &["pdName"],
        "gitRepo" => &["repository"],
        "glusterfs" => &["endpoints", "path"],
        "hostPath" | "local" => &["path"],
        "iscsi" => &["targetPortal", "iqn"],
        "nfs" => &["server", "path"],
        "photonPersistentDisk" => &["pdID"],
        "quobyte" => &["registry", "volume"],
        "rbd" => &["monitors", "image"],
        "scaleIO" => &["gateway", "system", "volumeName"],
        "vsphereVolume" => &["volumePath"],
        _ => &[],
    });
    let path = source.get("path");
    match kind {
        "awsElasticBlockStore" | "gcePersistentDisk" => source.get("partition").in_range(0..=255),
        "azureDisk" => azure_disk(source),
        "cinder" if source.has("secretRef") => source.require_all(&["secretRef.name"]),
        "fc" => fibre_channel(source),
        "flexVolume" => flex_options(&source.get("options")),
        "flocker" => flocker(source),
        "gitRepo" => descending_path(&source.get("directory")),
        "hostPath" | "local" if !path.is_empty() => {
            no_backsteps(&path);
            source.get("type").one_of(&HOST_PATH_TYPES);
        }
        "iscsi" => iscsi(source),
        "nfs" if !path.str().starts_with('/') => path.invalid("must be an absolute path"),
        "quobyte" => quobyte(source),
        "storageos" => {
            source.get("volumeName").check_required(validate_dns_label);
            source.get("volumeNamespace").check_optional(validate_dns_label);
            source.opt("secretRef").iter().for_each(|secret| secret.require_all(&["name"]));
        }
        _ => {}
    }
}

fn azure_disk(disk: &Field) {
    disk.get("cachingMode").one_of(&["None", "ReadOnly", "ReadWrite"]);
    disk.get("kind").one_of(&["Dedicated", "Managed", "Shared"]);
    let prefix = if disk.text("kind") == "Managed" { "/subscriptions/" } else { "https://" };
    if !disk.text("diskURI").starts_with(prefix) {
        disk.get("diskURI").invalid(&format!("must start with {prefix}"));
    }
}

fn fibre_channel(source: &Field) {
    let (names, lun) = (source.get("targetWWNs"), source.get("lun"));
    if names.is_empty() == (source.count("wwids") == 0) {
        names.invalid("must specify either targetWWNs or wwids, but not both");
    }
    if !names.is_empty() && !lun.is_set() {
        lun.required("lun is required if targetWWNs is specified");
    } else if !names.is_empty() {
        lun.in_range(0..=255);
    }
}

fn flex_options(options: &Field) {
    for (key, option) in options.entries() {
        let domain = format!(".{}", key.split('/').next().unwrap_or(key).to_lowercase());
        if domain.ends_with(".kubernetes.io") || domain.ends_with(".k8s.io") {
            option.invalid_text(key, "kubernetes.io and k8s.io namespaces are reserved");
        }
    }
}

fn flocker(source: &Field) {
    if (source.count("datasetName") == 0) == (source.count("datasetUUID") == 0) {
        source.invalid("exactly one of datasetName and datasetUUID is required");
    }
    if source.text("datasetName").contains('/') {
        source.get("datasetName").invalid("must not contain '/'");
    }
}

/// Returns whether `name` is an iSCSI name in IQN, EUI or NAA format.
fn is_iscsi_name(name: &str) -> bool {
    let is_id =
        |id: &str, len| id.len() == len && id.bytes().all(|byte| byte.is_ascii_alphanumeric());
    match name.split_once('.') {
        Some(("eui", id)) => is_id(id, 16),
        Some(("naa", id)) => is_id(id, 32),
        Some(("iqn", rest)) => {
            let Some((date, rest)) = rest.split_once('.') else { return false };
            let Some((authority, target)) = rest.split_once(':') else { return false };
            let shape = date.bytes().map(|byte| if byte.is_ascii_digit() { b'0' } else { byte });
            shape.eq(*b"0000-00")
                && !authority.is_empty()
                && authority.chars().all(|ch| ch.is_ascii_alphanumeric() || "-.".contains(ch))
                && !target.is_empty()
                && !target.contains(|ch: char| ch.is_whitespace() || ",;*&$|".contains(ch))
        }
        _ => false,
    }
}

fn iscsi(source: &Field) {
    // Kubernetes spells the second path in lower case.
    for (name, path) in [("iqn", "iqn"), ("initiatorName", "initiatorname")] {
        if source.has(name) && !is_iscsi_name(source.text(name)) {
            let detail = "must be valid format starting with iqn, eui, or naa";
            source.get(path).invalid_text(source.text(name), detail);
        }
    }
    source.get("lun").in_range(0..=255);
    let uses_chap = source.is_true("chapAuthDiscovery") || source.is_true("chapAuthSession");
    if uses_chap && !source.has("secretRef") {
        source.get("secretRef").required("");
    }
}

fn quobyte(source: &Field) {
    let registry = source.get("registry");
    let is_host_port = |pair: &str| {
        pair.rsplit_once(':').is_some_and(|(host, _)| !host.contains(':') || host.starts_with('['))
    };
    if !registry.is_empty()
        && source.get("tenant").max_len(64)
        && !registry.str().split(',').all(is_host_port)
    {
        registry.invalid("must be a host:port pair or multiple pairs separated by commas");
    }
}
