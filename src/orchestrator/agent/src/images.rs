//! Image pulls and image garbage collection.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use k8s_openapi::api::core::v1::{Pod, Secret};
use serde_json::Value;
use tokio::time::{Instant, sleep};
use tripod_kube_api::meta::text;

use crate::{
    AgentContext, ApiError,
    cri::{CriError, proto},
    informer::key_of,
};

/// Maximum interval between garbage collection passes.
const GC_INTERVAL_MAX: Duration = Duration::from_secs(300);
/// Minimum interval between garbage collection passes.
const GC_INTERVAL_MIN: Duration = Duration::from_secs(1);

fn spec(image: &str) -> Option<proto::ImageSpec> {
    Some(proto::ImageSpec { image: image.to_owned() })
}

/// Returns the image if it is present on this node.
pub(crate) async fn inspect(
    agent: &AgentContext,
    image: &str,
) -> Result<Option<proto::Image>, CriError> {
    Ok(agent.runtime.image_status(proto::ImageStatusRequest { image: spec(image) }).await?.image)
}

/// Returns the registry host of an image reference.
fn registry_host(image: &str) -> &str {
    match image.split_once('/') {
        Some((host, _)) if host.contains(['.', ':']) || host == "localhost" => host,
        _ => "docker.io",
    }
}

/// Returns the pull secret's credentials for the image's registry.
fn credentials(secret: &Secret, image: &str) -> Option<proto::AuthConfig> {
    let bytes = &secret.data.as_ref()?.get(".dockerconfigjson")?.0;
    let config: Value = serde_json::from_slice(bytes).ok()?;
    let registry = registry_host(image);
    let (_, entry) = config["auths"].as_object()?.iter().find(|(host, _)| {
        let host = host.trim_start_matches("https://").split('/').next().unwrap_or_default();
        host == registry || registry == "docker.io" && host.ends_with("docker.io")
    })?;
    let mut auth = proto::AuthConfig {
        username: text(entry, "username").to_owned(),
        password: text(entry, "password").to_owned(),
        // Left empty: containerd would match it against the registry host, which was done above.
        server_address: String::new(),
        identity_token: text(entry, "identitytoken").to_owned(),
        auth: String::new(),
    };
    if auth.username.is_empty() {
        let decoded = STANDARD
            .decode(text(entry, "auth"))
            .ok()
            .and_then(|bytes| String::from_utf8(bytes).ok())?;
        let (name, password) = decoded.split_once(':')?;
        (auth.username, auth.password) = (name.to_owned(), password.to_owned());
    }
    Some(auth)
}

/// Pulls an image, trying each matching pull secret and then anonymous access.
pub(crate) async fn pull(agent: &AgentContext, pod: &Pod, image: &str) -> Result<(), CriError> {
    let secrets = agent.client.namespaced::<Secret>(key_of(pod).0);
    let references = pod.spec.as_ref().and_then(|spec| spec.image_pull_secrets.as_deref());
    let mut attempts = Vec::new();
    for reference in references.unwrap_or_default() {
        let name = &reference.name;
        match secrets.get(name).await.map_err(ApiError::from) {
            Ok(secret) => attempts.extend(credentials(&secret, image).map(Some)),
            Err(error) => tracing::debug!(%error, name, "failed to read pull secret"),
        }
    }
    attempts.push(None);
    let mut result = Ok(());
    for auth in attempts {
        let request = proto::PullImageRequest { image: spec(image), auth, sandbox_config: None };
        match agent.runtime.pull_image(request).await {
            Ok(_) => return Ok(()),
            Err(error) => result = Err(error),
        }
    }
    result
}

/// Returns the IDs of the images that are not pinned and that no container uses.
async fn unused_images(agent: &AgentContext) -> Result<BTreeSet<String>, CriError> {
    let mut images = agent.runtime.list_images(proto::ListImagesRequest {}).await?.images;
    images.retain(|image| {
        !image.pinned && !image.repo_tags.iter().any(|tag| tag.contains("/pause:"))
    });
    for container in
        agent.runtime.list_containers(proto::ListContainersRequest {}).await?.containers
    {
        let request = proto::ContainerStatusRequest { container_id: container.id, verbose: false };
        let used = match agent.runtime.container_status(request).await {
            Ok(response) => response.status.unwrap_or_default().image_ref,
            Err(error) if error.is_not_found() => continue,
            Err(error) => return Err(error),
        };
        images.retain(|image| image.id != used && !image.repo_digests.contains(&used));
    }
    Ok(images.into_iter().map(|image| image.id).collect())
}

async fn remove(agent: &AgentContext, id: &str) {
    match agent.runtime.remove_image(proto::RemoveImageRequest { image: spec(id) }).await {
        Ok(_) => tracing::info!(image = id, "removed unused image to free disk space"),
        Err(error) => tracing::warn!(%error, image = id, "failed to remove unused image"),
    }
}

/// Removes all unused images regardless of their age, except those that `needed` names.
pub(crate) async fn remove_unused(
    agent: &AgentContext,
    needed: &BTreeSet<&str>,
) -> Result<(), CriError> {
    let mut unused = unused_images(agent).await?;
    if unused.is_empty() {
        return Ok(());
    }
    for name in needed {
        // An invalid name is an error, and must not keep other images from being removed.
        if let Ok(Some(image)) = inspect(agent, name).await {
            unused.remove(&image.id);
        }
    }
    for id in unused {
        remove(agent, &id).await;
    }
    Ok(())
}

/// Removes unused images while disk usage is above the threshold. Never returns.
pub(crate) async fn garbage_collect(agent: &AgentContext) {
    let mut unused_since: BTreeMap<String, Instant> = BTreeMap::new();
    let min_age = agent.options.image_gc_min_age;
    loop {
        sleep(min_age.clamp(GC_INTERVAL_MIN, GC_INTERVAL_MAX)).await;
        let Ok(unused) = unused_images(agent).await else { continue };
        unused_since.retain(|id, _| unused.contains(id));
        for id in unused {
            unused_since.entry(id).or_insert_with(Instant::now);
        }
        let mut candidates: Vec<(&String, &Instant)> =
            unused_since.iter().filter(|(_, since)| since.elapsed() >= min_age).collect();
        candidates.sort_by_key(|(_, since)| **since);
        for (id, _) in candidates {
            if !is_over_gc_threshold(agent) {
                break;
            }
            remove(agent, id).await;
        }
    }
}

fn is_over_gc_threshold(agent: &AgentContext) -> bool {
    rustix::fs::statvfs(&agent.options.dir).is_ok_and(|disk| {
        disk.f_bavail * 100 < disk.f_blocks * (100 - agent.options.image_gc_threshold_percent)
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn pull_secret_matches_only_its_registry() {
        let config =
            json!({"auths": {"lab.test": {"auth": STANDARD.encode("me:secret")}}}).to_string();
        let secret = json!({"data": {".dockerconfigjson": STANDARD.encode(config)}});
        let secret = serde_json::from_value(secret).unwrap();
        let auth = credentials(&secret, "lab.test/web:1").unwrap();
        assert_eq!((auth.username.as_str(), auth.password.as_str()), ("me", "secret"));
        assert!(
            credentials(&secret, "other.test/web:1").is_none()
                && credentials(&secret, "nginx").is_none()
        );
    }
}
