//! Volumes of PersistentVolumeClaims: finds the directory on this node that a pod may mount.

use std::{path::PathBuf, time::Duration};

use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod, Volume};

use super::check_host_path;
use crate::{
    AgentContext, ApiError,
    informer::key_of,
    local_volumes,
    pod::{admission::matches_node, object::PodExt as _},
};

/// How often, and at what interval, a volume that has no node yet is read again. The control plane
/// assigns it as soon as it sees the pod.
const ASSIGNMENT_POLLS_MAX: usize = 10;
const ASSIGNMENT_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The directory of a persistent volume.
pub(super) struct HostDirectory {
    pub(super) path: PathBuf,
    /// Whether `fsGroup` applies. As in Kubernetes, it does not to `hostPath` volumes.
    pub(super) takes_group: bool,
    /// Whether only one pod at a time may use it.
    pub(super) is_exclusive: bool,
}

/// Resolves a `persistentVolumeClaim` or `ephemeral` volume of a pod.
pub(super) async fn resolve(
    agent: &AgentContext,
    pod: &Pod,
    volume: &Volume,
) -> Result<HostDirectory, String> {
    let volume = bound_volume(agent, pod, volume).await?;
    let name = key_of(&volume).1;
    let spec = volume.spec.as_ref().ok_or_else(|| format!("volume {name} has no spec"))?;
    let is_exclusive = spec.access_modes.iter().flatten().any(|mode| mode == "ReadWriteOncePod");
    if spec.volume_mode.as_deref() == Some("Block") {
        return Err(format!("volume {name} has volumeMode Block, which is not supported"));
    } else if spec.mount_options.iter().any(|options| !options.is_empty()) {
        return Err(format!("volume {name} has mountOptions, which are not supported"));
    } else if local_volumes::is_provisioned(&volume) {
        let path = local_volumes::open(agent, &volume).await?;
        return Ok(HostDirectory { path, takes_group: true, is_exclusive });
    }
    // A pod with `nodeName` has not passed the scheduler.
    if let Some(required) = spec.node_affinity.as_ref().and_then(|it| it.required.as_ref()) {
        let node = agent.client.api::<Node>().get(&agent.options.name).await;
        if !matches_node(required, &node.map_err(|error| ApiError::from(error).message)?) {
            return Err(format!("this node does not match the node affinity of volume {name}"));
        }
    }
    match (&spec.local, &spec.host_path) {
        (Some(local), _) => {
            let path = PathBuf::from(&local.path);
            if !path.is_dir() {
                return Err(format!("path {} of volume {name} is not a directory", local.path));
            }
            Ok(HostDirectory { path, takes_group: true, is_exclusive })
        }
        (_, Some(source)) => {
            let path = PathBuf::from(&source.path);
            // Without a type, container runtimes create a missing directory.
            let kind = source.type_.as_deref().unwrap_or_default();
            let is_implicit = kind.is_empty() && !path.exists();
            check_host_path(&path, if is_implicit { "DirectoryOrCreate" } else { kind })?;
            Ok(HostDirectory { path, takes_group: false, is_exclusive })
        }
        _ => Err(format!("volume {name} is not of a supported type: local or hostPath")),
    }
}

/// Reads the claim of a pod's volume, and returns the PersistentVolume that it is bound to.
async fn bound_volume(
    agent: &AgentContext,
    pod: &Pod,
    volume: &Volume,
) -> Result<PersistentVolume, String> {
    let name = match &volume.persistent_volume_claim {
        Some(source) => source.claim_name.clone(),
        None => format!("{}-{}", pod.name(), volume.name),
    };
    // The API does not validate the name, and it becomes part of a URL.
    if !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte)) {
        return Err(format!("{name:?} is not the name of a claim"));
    }
    let claim = agent.client.namespaced::<PersistentVolumeClaim>(pod.namespace()).get(&name).await;
    let claim = claim.map_err(|error| ApiError::from(error).message)?;
    let owner = volume.persistent_volume_claim.is_none().then(|| pod.uid());
    let volume_name = volume_name(&claim, owner)?;
    let mut volume = local_volumes::get(agent, volume_name).await?;
    for _ in 0..ASSIGNMENT_POLLS_MAX {
        let has_affinity = volume.spec.as_ref().is_some_and(|spec| spec.node_affinity.is_some());
        if has_affinity || !local_volumes::is_provisioned(&volume) {
            break;
        }
        tokio::time::sleep(ASSIGNMENT_POLL_INTERVAL).await;
        volume = local_volumes::get(agent, volume_name).await?;
    }
    if !is_bound_to(&volume, &claim) {
        return Err(format!("volume {volume_name} is not bound to claim {name}"));
    }
    Ok(volume)
}

/// Returns the volume that a bound claim names. `owner` is the UID of the pod that must control it.
fn volume_name<'a>(
    claim: &'a PersistentVolumeClaim,
    owner: Option<&str>,
) -> Result<&'a str, String> {
    let name = key_of(claim).1;
    let mut owners = claim.metadata.owner_references.iter().flatten();
    if owner.is_some_and(|uid| !owners.any(|it| it.uid == uid && it.controller == Some(true))) {
        return Err(format!("claim {name} was not created for this pod"));
    }
    let phase = claim.status.as_ref().and_then(|status| status.phase.as_deref());
    let volume = claim.spec.as_ref().and_then(|spec| spec.volume_name.as_deref());
    volume.filter(|_| phase == Some("Bound")).ok_or_else(|| format!("claim {name} is not bound"))
}

/// Returns whether the volume agrees with the claim. A tenant can name any volume in a claim.
fn is_bound_to(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    let uid = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()?.uid.as_ref());
    uid.is_some() && uid == claim.metadata.uid.as_ref()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    #[test]
    fn claim_reaches_only_the_volume_that_is_bound_to_it() {
        let claim = |phase: &str| -> PersistentVolumeClaim {
            let owner = json!({ "apiVersion": "v1", "kind": "Pod", "name": "p", "uid": "pod", "controller": true });
            let metadata = json!({ "name": "c", "uid": "mine", "ownerReferences": [owner] });
            let spec = json!({ "volumeName": "v" });
            from_value(json!({ "metadata": metadata, "spec": spec, "status": { "phase": phase } }))
                .unwrap()
        };
        assert_eq!(volume_name(&claim("Bound"), Some("pod")), Ok("v"));
        assert!(volume_name(&claim("Bound"), Some("another pod")).is_err());
        assert!(volume_name(&claim("Pending"), None).is_err());
        for (uid, expected) in
            [(json!("mine"), true), (json!("theirs"), false), (Value::Null, false)]
        {
            let volume = json!({ "spec": { "claimRef": { "name": "c", "uid": uid } } });
            assert_eq!(is_bound_to(&from_value(volume).unwrap(), &claim("Bound")), expected);
        }
    }

    #[test]
    fn node_must_match_all_of_one_term() {
        let node =
            from_value(json!({ "metadata": { "name": "a", "labels": { "zone": "north" } } }));
        let node: Node = node.unwrap();
        let equals =
            |key: &str, value: &str| json!([{ "key": key, "operator": "In", "values": [value] }]);
        let term = |zone, name| json!({ "matchExpressions": equals("zone", zone), "matchFields": equals("metadata.name", name) });
        for (terms, expected) in [
            (json!([term("south", "a"), term("north", "a")]), true),
            (json!([term("south", "a"), term("north", "b")]), false),
            (json!([{}]), false),
        ] {
            let selector = from_value(json!({ "nodeSelectorTerms": terms })).unwrap();
            assert_eq!(matches_node(&selector, &node), expected, "{terms}");
        }
    }
}
