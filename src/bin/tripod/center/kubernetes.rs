//! Access to the Kubernetes API of a deployment directory, for `up`, `drill` and `fence`.

use std::{
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
};

use anyhow::Context as _;
use serde_json::Value;
use tripod::centers::deploy::{
    manifest::{CLIENT_DIR, Manifest, Member},
    rendered,
};

use crate::kubernetes::{Client, connect};

/// Returns the path of the deployment's admin kubeconfig.
pub(super) fn kubeconfig_path(dir: &Path) -> PathBuf {
    dir.join(CLIENT_DIR).join("kubeconfig")
}

/// Copies the admin kubeconfig of a local member in the preferred center, because a failback moves
/// that member's data. Returns `false` if no member has written one yet.
///
/// # Errors
/// Fails if the copy cannot be written.
pub(super) fn export_kubeconfig(manifest: &Manifest, dir: &Path) -> anyhow::Result<bool> {
    let preferred = manifest.preference().first().copied().unwrap_or_default();
    let members = manifest.members().filter(|(center, _)| center.name == preferred);
    let mut files =
        members.map(|(_, member)| dir.join(&member.name).join(rendered::KUBECONFIG_FILE));
    let Some(source) = files.find(|file| file.exists()) else { return Ok(false) };
    let target = kubeconfig_path(dir);
    fs::copy(source, &target).with_context(|| format!("cannot write {}", target.display()))?;
    Ok(true)
}

/// Returns an admin client that fails over between `members`.
///
/// # Errors
/// Fails if the directory has no valid kubeconfig.
pub(super) fn client<'a>(
    dir: &Path,
    members: impl Iterator<Item = &'a Member>,
) -> anyhow::Result<Client> {
    let server = |member: &Member| SocketAddr::new(member.address, rendered::KUBERNETES_PORT);
    let servers = members.map(|member| server(member).to_string()).collect();
    connect(&kubeconfig_path(dir), &dir.join(CLIENT_DIR).join("kubernetes"), servers)
}

/// Returns the elements of a JSON array, or none if `value` is not an array.
pub(super) fn elements(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

/// Returns whether a node or a pod is ready.
pub(super) fn is_ready(object: &Value) -> bool {
    elements(&object["status"]["conditions"])
        .any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
}

/// Returns the names of the nodes that are ready, or none if the API is unavailable.
pub(super) async fn ready_nodes(client: &Client) -> Vec<String> {
    let nodes = client.get("/api/v1/nodes").await.unwrap_or_default();
    let ready = elements(&nodes["items"]).filter(|node| is_ready(node));
    ready.filter_map(|node| Some(node["metadata"]["name"].as_str()?.to_owned())).collect()
}
