//! Image pulls and image garbage collection.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::Path,
    sync::LazyLock,
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use k8s_openapi::api::core::v1::{Pod, Secret};
use regex::Regex;
use serde_json::Value;
use tokio::{
    process::Command,
    time::{Instant, sleep},
};
use tripod_kube_api::meta::text;

use crate::{
    AgentContext, ApiError, Error,
    cri::{CriError, proto},
    informer::key_of,
    io_error,
};

/// Maximum interval between garbage collection passes.
const GC_INTERVAL_MAX: Duration = Duration::from_secs(300);
/// Minimum interval between garbage collection passes.
const GC_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// Maximum number of entries of one pull secret that a pull tries.
const CREDENTIALS_MAX: usize = 8;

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

/// Returns whether `image` has the form `[HOST[:PORT]/]PATH[:TAG][@DIGEST]`. containerd's error for
/// a malformed name has the same code as that for an unreachable registry.
///
/// Source: the grammar of the `distribution/reference` package.
pub(crate) fn is_valid_reference(image: &str) -> bool {
    static REFERENCE: LazyLock<Regex> = LazyLock::new(|| {
        let label = "[[:alnum:]]([[:alnum:]-]*[[:alnum:]])?";
        let host = format!(r"({label}(\.{label})*|\[[[:xdigit:]:]+\])(:[0-9]+)?");
        let part = "[a-z0-9]+(([._]|__|-+)[a-z0-9]+)*";
        let (tag, digest) = ("[[:word:]][[:word:].-]{0,127}", "sha(256|384|512):[a-f0-9]{64,128}");
        let pattern = format!("^({host}/)?{part}(/{part})*(:{tag})?(@{digest})?$");
        Regex::new(&pattern).expect("the pattern is valid")
    });
    REFERENCE.is_match(image)
}

/// Splits an image reference into its registry host and the rest.
fn split_registry(image: &str) -> (&str, &str) {
    match image.split_once('/') {
        Some((host, path)) if host.contains(['.', ':']) || host == "localhost" => (host, path),
        _ => ("docker.io", image),
    }
}

/// Returns whether a key of a pull secret covers an image. The key may have a scheme, a wildcard in
/// each label of its host, and a prefix of the image's path.
fn covers(key: &str, image: &str) -> bool {
    let key = key.split_once("://").map_or(key, |(_, rest)| rest);
    let (pattern, prefix) = key.split_once('/').unwrap_or((key, ""));
    let prefix = match prefix.split_once('/').unwrap_or((prefix, "")) {
        ("v1" | "v2", rest) => rest,
        _ => prefix,
    };
    let (host, path) = split_registry(image);
    let is_hub = |host: &str| host == "docker.io" || host.ends_with(".docker.io");
    let matches = |(pattern, label): (&str, &str)| match pattern.split_once('*') {
        Some((start, end)) => label.strip_prefix(start).is_some_and(|rest| rest.ends_with(end)),
        None => pattern == label,
    };
    let labels = |host| str::split(host, ['.', ':']);
    let is_same_host = labels(pattern).count() == labels(host).count()
        && labels(pattern).zip(labels(host)).all(matches);
    (is_same_host || is_hub(pattern) && is_hub(host)) && path.starts_with(prefix)
}

/// Returns the pull secret's credentials for an image, the most specific first.
fn credentials(secret: &Secret, image: &str) -> Vec<proto::AuthConfig> {
    let parse = |key| serde_json::from_slice::<Value>(&secret.data.as_ref()?.get(key)?.0).ok();
    let config = parse(".dockerconfigjson").and_then(|mut it| it.get_mut("auths").map(Value::take));
    let config = config.or_else(|| parse(".dockercfg")).unwrap_or_default();
    let entries = config.as_object().into_iter().flatten();
    let mut entries: Vec<_> = entries.filter(|(key, _)| covers(key, image)).collect();
    entries.sort_by_key(|(key, _)| std::cmp::Reverse(key.len()));
    entries.into_iter().filter_map(|(_, entry)| auth_config(entry)).take(CREDENTIALS_MAX).collect()
}

fn auth_config(entry: &Value) -> Option<proto::AuthConfig> {
    let mut auth = proto::AuthConfig {
        username: text(entry, "username").to_owned(),
        password: text(entry, "password").to_owned(),
        // Left empty: containerd would match it against the registry host, as `covers` has done.
        server_address: String::new(),
        identity_token: text(entry, "identitytoken").to_owned(),
        auth: String::new(),
    };
    if auth.username.is_empty() {
        let decoded = String::from_utf8(STANDARD.decode(text(entry, "auth")).ok()?).ok()?;
        let (name, password) = decoded.split_once(':')?;
        (auth.username, auth.password) = (name.to_owned(), password.to_owned());
    }
    Some(auth)
}

/// Pulls an image, trying each matching pull secret and then anonymous access.
pub(crate) async fn pull(agent: &AgentContext, pod: &Pod, image: &str) -> Result<(), CriError> {
    let secrets = agent.client.namespaced::<Secret>(key_of(pod).0);
    let references = pod.spec.as_ref().and_then(|spec| spec.image_pull_secrets.as_deref());
    let mut result = Ok(());
    // One Secret at a time, because a pod can name a large one many times.
    for reference in references.unwrap_or_default().iter().map(Some).chain([None]) {
        let attempts = match reference.map(|reference| &reference.name) {
            None => vec![None],
            Some(name) => match secrets.get(name).await.map_err(ApiError::from) {
                Ok(secret) => credentials(&secret, image).into_iter().map(Some).collect(),
                Err(error) => {
                    tracing::debug!(%error, name, "failed to read pull secret");
                    continue;
                }
            },
        };
        for auth in attempts {
            let request =
                proto::PullImageRequest { image: spec(image), auth, sandbox_config: None };
            match agent.runtime.pull_image(request).await {
                Ok(_) => return Ok(()),
                // The first error says why the credentials did not help.
                Err(error) => result = result.and(Err(error)),
            }
        }
    }
    result
}

/// Returns the SHA-256 digests that name the files of an image archive. They include the ID of each
/// image, which is the digest of its configuration. What `ctr` prints depends on its version.
pub(crate) async fn digests_in(archive: &Path) -> Result<BTreeSet<String>, Error> {
    let action = || io_error(format!("list the images in {} with tar", archive.display()));
    let mut tar = Command::new("tar");
    let listing = tar.arg("-tf").arg(archive).kill_on_drop(true).output().await.map_err(action())?;
    if !listing.status.success() {
        return Err(action()(io::Error::other(String::from_utf8_lossy(&listing.stderr).trim())));
    }
    let names = String::from_utf8_lossy(&listing.stdout);
    let words = names.split(|ch: char| !ch.is_ascii_hexdigit());
    Ok(words.filter(|word| word.len() == 64).map(str::to_owned).collect())
}

/// Returns the IDs of the images that are neither pinned nor from an archive, and that no container
/// uses.
async fn unused_images(agent: &AgentContext) -> Result<BTreeSet<String>, CriError> {
    let mut images = agent.runtime.list_images(proto::ListImagesRequest {}).await?.images;
    images.retain(|image| {
        !image.pinned
            && !agent.archived.contains(image.id.trim_start_matches("sha256:"))
            && !image.repo_tags.iter().any(|tag| tag.contains("/pause:"))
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
        let auth = credentials(&secret, "lab.test/web:1").remove(0);
        assert_eq!((auth.username.as_str(), auth.password.as_str()), ("me", "secret"));
        assert!(
            credentials(&secret, "other.test/web:1").is_empty()
                && credentials(&secret, "nginx").is_empty()
        );
    }

    /// The expected results are those of the Docker 28 client.
    #[test]
    fn malformed_references_are_recognized() {
        let digest = format!("@sha256:{}", "a".repeat(64));
        let valid =
            "nginx lab.test:5000/a/b_c__d--e:V1.0-x web:1 Host/web [::1]:5000/web a_b.c/web";
        for image in valid.split(' ') {
            assert!(is_valid_reference(image), "{image}");
            assert!(is_valid_reference(&format!("{image}{digest}")), "{image}");
        }
        let invalid = "Nginx,web@sha256:abc,web:,web:-1,a//b,a/b-,a___b,host/Web,web 1,\
                       lab.test:port/web,http://lab.test/web";
        for image in invalid.split(',') {
            assert!(!is_valid_reference(image), "{image}");
        }
    }

    #[test]
    fn keys_have_schemes_wildcards_and_paths() {
        for (key, image, expected) in [
            ("http://lab.test:5000", "lab.test:5000/web", true),
            ("lab.test", "lab.test:5000/web", false),
            ("https://lab.test/v2/", "lab.test/web", true),
            ("*.lab.test", "eu.lab.test/web", true),
            ("*.test", "eu.lab.test/web", false),
            ("lab.test/red", "lab.test/red/web", true),
            ("lab.test/red", "lab.test/blue/web", false),
            ("https://index.docker.io/v1/", "team/web", true),
            ("notdocker.io", "team/web", false),
        ] {
            assert_eq!(covers(key, image), expected, "{key} {image}");
        }
    }

    #[test]
    fn legacy_secret_yields_each_matching_entry() {
        let config = json!({"lab.test": {"username": "all"}, "lab.test/red": {"username": "red"}});
        let secret = json!({"data": {".dockercfg": STANDARD.encode(config.to_string())}});
        let found = credentials(&serde_json::from_value(secret).unwrap(), "lab.test/red/web");
        assert_eq!(found.iter().map(|it| &it.username).collect::<Vec<_>>(), ["red", "all"]);
    }
}
