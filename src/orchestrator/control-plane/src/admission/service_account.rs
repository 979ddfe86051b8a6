//! ServiceAccount admission: a new pod gets an account, its image pull secrets and its token.

use serde_json::{Value, json};
use tripod_kube_api::{
    meta::{child_object_mut, items, text},
    status::Status,
};

use super::Attributes;
use crate::{
    resources::{pods, service_accounts},
    settings::name_suffix,
};

/// Name of the ConfigMap that publishes the cluster CA in every namespace.
pub const ROOT_CA_CONFIG_MAP: &str = "kube-root-ca.crt";
/// Mount path of the service account token.
const TOKEN_DIR: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
/// Name prefix of the token volume.
const TOKEN_VOLUME_PREFIX: &str = "kube-api-access-";
/// A longer volume name fails validation, but would first be copied into every container.
const NAME_BYTES_MAX: usize = 63;

pub(super) fn mutate(attrs: &Attributes<'_>, pod: &mut Value) -> Result<(), Status> {
    if !attrs.creates(pods()) {
        return Ok(());
    }
    let name = match text(pod, "spec.serviceAccountName") {
        "" => "default".to_owned(),
        name => name.to_owned(),
    };
    let Some(account) = attrs.lookup(service_accounts(), attrs.namespace, &name) else {
        let reason = format!(
            "error looking up service account {}/{name}: serviceaccount \"{name}\" not found",
            attrs.namespace
        );
        return Err(attrs.forbidden(pod, &reason));
    };
    let account = account.value();
    let has_pull_secrets = items(pod, "spec.imagePullSecrets").next().is_some();
    let spec = child_object_mut(pod, "spec");
    spec.insert("serviceAccountName".to_owned(), name.clone().into());
    spec.insert("serviceAccount".to_owned(), name.into());
    if !has_pull_secrets && !account["imagePullSecrets"].is_null() {
        spec.insert("imagePullSecrets".to_owned(), account["imagePullSecrets"].clone());
    }
    let automount = spec.get("automountServiceAccountToken").and_then(Value::as_bool);
    if automount.or(account["automountServiceAccountToken"].as_bool()) != Some(false) {
        // A container that a webhook added shares the volume of the first pass.
        let existing = items(pod, "spec.volumes")
            .map(|volume| text(volume, "name"))
            .find(|name| name.starts_with(TOKEN_VOLUME_PREFIX) && name.len() <= NAME_BYTES_MAX);
        let generate = || format!("{TOKEN_VOLUME_PREFIX}{}", name_suffix(attrs.env.random(), 5));
        let volume = existing.map_or_else(generate, str::to_owned);
        mount_token(pod, &volume);
    }
    Ok(())
}

/// Mounts the token, CA certificate and namespace into every container without a mount at that
/// path.
fn mount_token(pod: &mut Value, volume: &str) {
    let mut is_used = false;
    for list in ["initContainers", "containers"] {
        let containers = child_object_mut(pod, "spec").get_mut(list).and_then(Value::as_array_mut);
        for container in containers.into_iter().flatten() {
            if items(container, "volumeMounts").any(|mount| text(mount, "mountPath") == TOKEN_DIR) {
                continue;
            }
            let mounts = tripod_kube_api::meta::object_mut(container)
                .entry("volumeMounts")
                .or_insert_with(|| json!([]));
            if let Value::Array(mounts) = mounts {
                mounts.push(json!({ "name": volume, "readOnly": true, "mountPath": TOKEN_DIR }));
                is_used = true;
            }
        }
    }
    if !is_used || items(pod, "spec.volumes").any(|existing| text(existing, "name") == volume) {
        return;
    }
    let volumes = child_object_mut(pod, "spec").entry("volumes").or_insert_with(|| json!([]));
    if let Value::Array(volumes) = volumes {
        let namespace = json!({ "path": "namespace", "fieldRef": { "apiVersion": "v1", "fieldPath": "metadata.namespace" } });
        volumes.push(json!({ "name": volume, "projected": { "defaultMode": 420, "sources": [
            { "serviceAccountToken": { "expirationSeconds": crate::authn::POD_TOKEN_TTL_S, "path": "token" } },
            { "configMap": { "name": ROOT_CA_CONFIG_MAP, "items": [{ "key": "ca.crt", "path": "ca.crt" }] } },
            { "downwardAPI": { "items": [namespace] } },
        ] } }));
    }
}
