//! Collects the files of ConfigMap, Secret, downward API and projected volumes.

use std::{fs, path::Path};

use k8s_openapi::api::{
    authentication::v1::{BoundObjectReference, TokenRequest, TokenRequestSpec},
    core::v1::{
        DownwardAPIVolumeFile, KeyToPath, Pod, ServiceAccount, ServiceAccountTokenProjection,
        Volume, VolumeProjection,
    },
};
use kube::api::PostParams;
use tripod_common::jwt;

use super::{
    atomic_writer::{FileData, Files, normalize},
    fs_group,
};
use crate::{
    AgentContext, ApiError,
    pod::{
        config::effective,
        environment::{self, Reference, SMALL_BYTES},
        object::{ContainerExt as _, PodExt as _, items, text},
    },
};

/// Maximum size of all such files of a pod. They are in memory, and one key can be listed often.
pub(super) const POD_BYTES_MAX: usize = 64 << 20;
/// Size charged for each directory or file in a path.
const ENTRY_BYTES: usize = 4096;
/// File mode used if the volume specifies none.
const FILE_MODE_DEFAULT: i64 = 0o644;
/// Mode of a token if the pod's user or group is known.
const PRIVATE_MODE: i64 = 0o600;
/// A token is refreshed when this percentage of its lifetime remains.
const TOKEN_REFRESH_PERCENT: i64 = 50;

/// The files of one volume while they are collected.
struct Collector<'a> {
    agent: &'a AgentContext,
    pod: &'a Pod,
    files: Files,
    default_mode: i64,
    bytes: usize,
    bytes_max: usize,
}

/// Returns the files of a volume, and subtracts their size from `bytes_left`.
///
/// # Errors
/// Fails if a source cannot be read, or if the agent does not write the files of such a volume.
pub(super) async fn collect(
    agent: &AgentContext,
    pod: &Pod,
    volume: &Volume,
    volume_dir: &Path,
    bytes_left: &mut usize,
) -> Result<Files, String> {
    let default_mode = (volume.config_map.as_ref().and_then(|it| it.default_mode))
        .or(volume.secret.as_ref().and_then(|it| it.default_mode))
        .or(volume.downward_api.as_ref().and_then(|it| it.default_mode))
        .or(volume.projected.as_ref().and_then(|it| it.default_mode))
        .map_or(FILE_MODE_DEFAULT, i64::from);
    let mut turn = None;
    loop {
        let bytes_max = if turn.is_some() { *bytes_left } else { SMALL_BYTES.min(*bytes_left) };
        let mut collector =
            Collector { agent, pod, files: Files::new(), default_mode, bytes: 0, bytes_max };
        let added = environment::in_time(bytes_max, collector.add_volume(volume, volume_dir)).await;
        if collector.bytes <= bytes_max || bytes_max == *bytes_left {
            added?;
            *bytes_left -= collector.bytes;
            return Ok(collector.files);
        }
        drop(collector);
        turn = Some(environment::large_turn(pod).await);
    }
}

impl Collector<'_> {
    async fn add_volume(&mut self, volume: &Volume, volume_dir: &Path) -> Result<(), String> {
        if let Some(source) = &volume.config_map {
            let reference = Reference::config_map(&source.name, source.optional);
            self.add_object(reference, items(&source.items)).await
        } else if let Some(source) = &volume.secret {
            let reference = Reference::secret(text(&source.secret_name), source.optional);
            self.add_object(reference, items(&source.items)).await
        } else if let Some(source) = &volume.downward_api {
            self.add_downward_api(items(&source.items))
        } else if let Some(projected) = &volume.projected {
            for source in items(&projected.sources) {
                self.add_projection(source, volume_dir).await?;
            }
            Ok(())
        } else {
            Err("volumes of its type are not supported".to_owned())
        }
    }

    fn add(&mut self, path: &str, file: FileData) -> Result<(), String> {
        let path = normalize(path)?;
        self.bytes += file.0.len() + ENTRY_BYTES * path.split('/').count();
        if self.bytes > self.bytes_max {
            let mib = POD_BYTES_MAX >> 20;
            return Err(format!("the files of the pod's volumes exceed {mib} MiB"));
        }
        self.files.insert(path, file);
        Ok(())
    }

    fn add_item(&mut self, path: &str, mode: Option<i32>, bytes: Vec<u8>) -> Result<(), String> {
        self.add(path, (bytes, mode.map_or(self.default_mode, i64::from), None))
    }

    async fn add_projection(
        &mut self,
        source: &VolumeProjection,
        volume_dir: &Path,
    ) -> Result<(), String> {
        if source.cluster_trust_bundle.is_some() || source.pod_certificate.is_some() {
            return Err(
                "clusterTrustBundle and podCertificate sources are not supported".to_owned()
            );
        }
        if let Some(it) = &source.config_map {
            self.add_object(Reference::config_map(&it.name, it.optional), items(&it.items)).await?;
        }
        if let Some(it) = &source.secret {
            self.add_object(Reference::secret(&it.name, it.optional), items(&it.items)).await?;
        }
        if let Some(it) = &source.downward_api {
            self.add_downward_api(items(&it.items))?;
        }
        if let Some(it) = &source.service_account_token {
            self.add_token(it, volume_dir).await?;
        }
        Ok(())
    }

    /// Adds the `keys` of a ConfigMap or Secret, or all of them if none is listed.
    async fn add_object(
        &mut self,
        reference: Reference<'_>,
        keys: &[KeyToPath],
    ) -> Result<(), String> {
        let Some([mut data, binary_data]) = reference.read(self.agent, self.pod).await? else {
            return Ok(());
        };
        data.extend(binary_data);
        if keys.is_empty() {
            return data.into_iter().try_for_each(|(key, bytes)| self.add_item(&key, None, bytes));
        }
        for KeyToPath { key, mode, path } in keys {
            match data.get(key) {
                Some(bytes) => self.add_item(path, *mode, bytes.clone())?,
                None if reference.is_optional => {}
                None => return Err(format!("references non-existent config key: {key}")),
            }
        }
        Ok(())
    }

    fn add_downward_api(&mut self, files: &[DownwardAPIVolumeFile]) -> Result<(), String> {
        let mut node_resources = None;
        for file in files {
            let value = match (&file.field_ref, &file.resource_field_ref) {
                (Some(selector), _) => environment::field(self.pod, &selector.field_path),
                (_, Some(selector)) => {
                    let [_, allocatable] = node_resources.get_or_insert_with(|| {
                        crate::node::capacity_and_allocatable(&self.agent.options)
                    });
                    environment::resource(self.pod, None, selector, allocatable)
                }
                _ => String::new(),
            };
            self.add_item(&file.path, file.mode, value.into_bytes())?;
        }
        Ok(())
    }

    async fn add_token(
        &mut self,
        source: &ServiceAccountTokenProjection,
        volume_dir: &Path,
    ) -> Result<(), String> {
        // The path is checked before the current token is read from it.
        let path = normalize(&source.path)?;
        let token = token(self.agent, self.pod, source, &volume_dir.join(&path)).await?;
        let owner = common_user(self.pod);
        let is_private = owner.or(fs_group(self.pod)).is_some();
        let mode = if is_private { PRIVATE_MODE } else { self.default_mode };
        self.add(&path, (token.into_bytes(), mode, owner))
    }
}

/// Returns the user that all containers of a pod are set to run as, if there is one.
fn common_user(pod: &Pod) -> Option<u32> {
    let users =
        pod.init_and_regular_containers().map(|it| effective!(pod, it, run_as_user).copied());
    u32::try_from(users.reduce(|first, other| first.filter(|_| first == other))??).ok()
}

/// The claims of a token that give its lifetime, in Unix seconds.
#[derive(serde::Deserialize)]
struct Lifetime {
    iat: i64,
    exp: i64,
}

/// Returns whether `token` is from the key that signs now, or that key is not known.
fn has_current_key(agent: &AgentContext, token: &str) -> bool {
    let header: serde_json::Value = jwt::header(token).unwrap_or_default();
    let current = agent.credentials.token_key_id.borrow();
    current.is_empty() || header["kid"] == current.as_str()
}

/// Returns a service account token, reusing the existing one until it is due for refresh or its
/// key is being replaced.
async fn token(
    agent: &AgentContext,
    pod: &Pod,
    source: &ServiceAccountTokenProjection,
    token_path: &Path,
) -> Result<String, String> {
    if let Ok(token) = fs::read_to_string(token_path)
        && has_current_key(agent, &token)
        && let Some(Lifetime { iat: issued, exp }) = jwt::claims(&token)
        // A default token outlives the lifetime that it was requested with.
        && let expires = exp.min(issued.saturating_add(source.expiration_seconds.unwrap_or(i64::MAX)))
        && (expires - crate::client::now()) * 100 > (expires - issued) * TOKEN_REFRESH_PERCENT
    {
        return Ok(token);
    }
    let spec = TokenRequestSpec {
        audiences: Some(source.audience.iter().filter(|it| !it.is_empty()).cloned().collect()),
        expiration_seconds: source.expiration_seconds,
        bound_object_ref: Some(BoundObjectReference {
            api_version: Some("v1".to_owned()),
            kind: Some("Pod".to_owned()),
            name: pod.metadata.name.clone(),
            uid: pod.metadata.uid.clone(),
        }),
    };
    let request = TokenRequest { spec: Some(spec), ..TokenRequest::default() };
    let accounts = agent.client.namespaced::<ServiceAccount>(pod.namespace());
    let account = text(&pod.spec().service_account_name);
    let response = accounts.create_token_request(account, &PostParams::default(), &request).await;
    let status = response.map_err(|error| ApiError::from(error).message)?.status;
    status.and_then(|it| it.token).ok_or_else(|| "the API server returned no token".to_owned())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::pod::object::typed;

    #[test]
    fn token_has_an_owner_only_if_all_containers_agree() {
        let holder = |user: Option<u32>| json!({ "securityContext": { "runAsUser": user } });
        for (pod_user, users, expected) in [
            (Some(7), [None, Some(7)], Some(7)),
            (Some(7), [None, Some(8)], None),
            (None, [Some(8), Some(8)], Some(8)),
            (None, [Some(8), None], None),
        ] {
            let mut spec = holder(pod_user);
            spec["initContainers"] = json!([holder(users[0])]);
            spec["containers"] = json!([holder(users[1])]);
            assert_eq!(common_user(&typed(&json!({ "spec": spec }))), expected, "{spec}");
        }
    }
}
