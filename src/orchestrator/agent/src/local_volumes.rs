//! The directories of the persistent volumes that the built-in provisioner has put on this node.
//!
//! Invariants:
//! - a directory is created at most once, so a pod never mistakes lost data for a new volume;
//! - it is deleted only when its volume is released, deleted and has the reclaim policy `Delete`;
//! - its path derives from the volume's name and from nothing that a tenant can choose.

use std::{
    fs::{self, File, Permissions},
    io,
    os::unix::fs::{DirBuilderExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
    time::Duration,
};

use k8s_openapi::api::core::v1::PersistentVolume;
use kube::api::{Patch, PatchParams};
use serde_json::{Value, json};
use tripod_kube_api::local_volume::{
    DIRECTORY_ANNOTATION, FINALIZER, NODE_LABEL, PROVISIONED_BY_ANNOTATION, PROVISIONER,
};

use crate::{AgentContext, ApiError, informer::key_of};

/// Delay before a failed deletion is tried again.
const RECLAIM_RETRY_INTERVAL: Duration = Duration::from_secs(10);

fn annotation<'a>(volume: &'a PersistentVolume, key: &str) -> Option<&'a str> {
    volume.metadata.annotations.as_ref()?.get(key).map(String::as_str)
}

fn node_of(volume: &PersistentVolume) -> Option<&str> {
    volume.metadata.labels.as_ref()?.get(NODE_LABEL).map(String::as_str)
}

/// Returns whether the built-in provisioner created a volume.
pub(crate) fn is_provisioned(volume: &PersistentVolume) -> bool {
    annotation(volume, PROVISIONED_BY_ANNOTATION) == Some(PROVISIONER)
}

/// Reads a volume from the API server.
pub(crate) async fn get(agent: &AgentContext, name: &str) -> Result<PersistentVolume, String> {
    let volume = agent.client.api::<PersistentVolume>().get(name).await;
    volume.map_err(|error| format!("failed to get volume {name}: {}", ApiError::from(error)))
}

async fn merge_patch(agent: &AgentContext, name: &str, patch: &Value) -> Result<(), ApiError> {
    let volumes = agent.client.api::<PersistentVolume>();
    volumes.patch(name, &PatchParams::default(), &Patch::Merge(patch)).await?;
    Ok(())
}

/// Returns the path of the data of a provisioned volume.
pub(crate) fn directory(agent: &AgentContext, name: &str) -> Result<PathBuf, String> {
    if name.is_empty() || name.starts_with('.') || name.contains('/') {
        return Err(format!("invalid volume name {name:?}"));
    }
    let path = std::path::absolute(agent.options.dir.join("volumes").join(name));
    path.map_err(|error| format!("failed to resolve the data directory: {error}"))
}

/// Returns the directory of a provisioned volume, and creates it on the first use.
///
/// # Errors
/// Fails if the volume belongs to another node, or if its directory existed and is gone.
pub(crate) async fn open(
    agent: &AgentContext,
    volume: &PersistentVolume,
) -> Result<PathBuf, String> {
    let name = key_of(volume).1;
    let path = directory(agent, name)?;
    match node_of(volume) {
        Some(node) if node == agent.options.name => {}
        Some(node) => return Err(format!("the data of volume {name} is on node {node}")),
        None => return Err(format!("volume {name} is not assigned to a node yet")),
    }
    if annotation(volume, DIRECTORY_ANNOTATION).is_none() {
        create(&path).map_err(|error| format!("failed to create {}: {error}", path.display()))?;
        let annotations = json!({ DIRECTORY_ANNOTATION: path.display().to_string() });
        let patch =
            json!({ "metadata": { "uid": volume.metadata.uid, "annotations": annotations } });
        let patched = merge_patch(agent, name, &patch).await;
        patched.map_err(|error| format!("failed to update volume {name}: {error}"))?;
    }
    if path.is_dir() { Ok(path) } else { Err(missing_data(&path)) }
}

/// Returns the message for a volume whose directory is gone.
pub(crate) fn missing_data(path: &Path) -> String {
    format!(
        "the data of the volume is missing from {} on this node; restore the directory, or delete \
         the claim and the pod to start with an empty volume",
        path.display()
    )
}

/// Creates a directory that any container user can write to, so that it survives a power loss.
fn create(path: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    // The mode of the parent keeps the host's users out. It may be the root of another disk.
    if let Some(parent) = path.parent() {
        fs::set_permissions(parent, Permissions::from_mode(0o700))?;
    }
    fs::set_permissions(path, Permissions::from_mode(0o777))?;
    path.ancestors().take(3).try_for_each(|directory| File::open(directory)?.sync_all())
}

/// Deletes a directory whose contents containers control. It may be nested more deeply than
/// [`fs::remove_dir_all`] can recurse, and may be large.
pub(crate) async fn remove_tree(path: &Path) -> io::Result<()> {
    let mut command = tokio::process::Command::new("rm");
    command.args(["-rf", "--one-file-system", "--"]).arg(path).stderr(std::process::Stdio::null());
    let status = command.status().await?;
    if status.success() {
        return Ok(());
    }
    Err(io::Error::other(format!("failed to remove {}: rm ended with {status}", path.display())))
}

/// Returns whether `node` has to delete the data of a volume.
fn is_reclaimable(volume: &PersistentVolume, node: &str) -> bool {
    let (Some(spec), Some(status)) = (&volume.spec, &volume.status) else { return false };
    is_provisioned(volume)
        && node_of(volume) == Some(node)
        && volume.metadata.deletion_timestamp.is_some()
        && volume.metadata.finalizers.iter().flatten().any(|name| name == FINALIZER)
        && spec.persistent_volume_reclaim_policy.as_deref() == Some("Delete")
        && spec.claim_ref.is_some()
        && matches!(status.phase.as_deref(), Some("Released" | "Failed"))
}

async fn reclaim(agent: &AgentContext, name: &str) -> Result<(), String> {
    // The cache may be older than a change of the policy.
    let volume = get(agent, name).await?;
    if !is_reclaimable(&volume, &agent.options.name) {
        return Ok(());
    }
    remove_tree(&directory(agent, name)?).await.map_err(|error| error.to_string())?;
    let mut finalizers = volume.metadata.finalizers.unwrap_or_default();
    finalizers.retain(|name| name != FINALIZER);
    let version = volume.metadata.resource_version;
    let patch = json!({ "metadata": { "resourceVersion": version, "finalizers": finalizers } });
    match merge_patch(agent, name, &patch).await {
        // After a conflict, the watch delivers the new version.
        Err(error) if !error.is_conflict() => Err(error.message),
        _ => Ok(()),
    }
}

/// Deletes the data of reclaimed volumes. Never returns.
pub(crate) async fn run(agent: &AgentContext) {
    let node = &agent.options.name;
    let mut volumes = agent.informers.local_volumes();
    loop {
        let _ = tokio::time::timeout(RECLAIM_RETRY_INTERVAL, volumes.changed()).await;
        let due: Vec<_> =
            volumes.store().iter().filter(|volume| is_reclaimable(volume, node)).cloned().collect();
        for volume in due {
            let name = key_of(&*volume).1;
            if let Err(error) = reclaim(agent, name).await {
                tracing::warn!(error, name, "failed to delete the data of a volume; retrying");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_released_and_deleted_volume_with_policy_delete_loses_its_data() {
        let volume = json!({
            "metadata": {
                "annotations": { PROVISIONED_BY_ANNOTATION: PROVISIONER }, "labels": { NODE_LABEL: "a" },
                "deletionTimestamp": "2026-01-01T00:00:00Z", "finalizers": [FINALIZER],
            },
            "spec": { "persistentVolumeReclaimPolicy": "Delete", "claimRef": { "uid": "u" } },
            "status": { "phase": "Released" },
        });
        let check = |volume: Value| is_reclaimable(&serde_json::from_value(volume).unwrap(), "a");
        assert!(check(volume.clone()));
        for (parent, field, value) in [
            ("metadata", "annotations", Value::Null),
            ("metadata", "labels", json!({ NODE_LABEL: "b" })),
            ("metadata", "deletionTimestamp", Value::Null),
            ("spec", "persistentVolumeReclaimPolicy", json!("Retain")),
            ("spec", "claimRef", Value::Null),
            ("status", "phase", json!("Bound")),
        ] {
            let mut kept = volume.clone();
            kept[parent][field] = value;
            assert!(!check(kept), "{field}");
        }
    }
}
