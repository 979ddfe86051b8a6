//! Pod volumes.
//!
//! Volumes backed by API objects are updated atomically, as by the kubelet: the files are written
//! to a new directory and a symlink is switched to it.

use std::{
    collections::BTreeMap,
    fs, io,
    os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _},
    path::{Component, Path, PathBuf},
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Value, json};
use tripod_kube_api::{
    meta::{items, text},
    quantity::Quantity,
};

use super::{environment, pod_dir, subpaths};
use crate::{AgentContext, cri::proto};

/// Name of the symlink to the current data directory.
const DATA_LINK: &str = "..data";
/// File mode used if the volume specifies none.
const FILE_MODE_DEFAULT: i64 = 0o644;
/// Mode bits added to every file when `fsGroup` is set.
const GROUP_READ_MODE: u32 = 0o440;
/// A token is refreshed when this percentage of its lifetime remains.
const TOKEN_REFRESH_PERCENT: i64 = 50;

/// Files by their path in the volume, with their modes.
type Files = BTreeMap<String, (Vec<u8>, i64)>;

fn volumes_dir(agent: &AgentContext, uid: &str) -> PathBuf {
    pod_dir(agent, uid).join("volumes")
}

/// Creates or refreshes all volumes of a pod.
///
/// # Errors
/// Returns a kubelet-style message if a volume cannot be set up.
pub(crate) async fn mount(agent: &AgentContext, pod: &Value) -> Result<(), String> {
    let uid = text(pod, "metadata.uid");
    for volume in items(pod, "spec.volumes") {
        let name = text(volume, "name");
        let volume_dir = volumes_dir(agent, uid).join(name);
        let io_error =
            |error: io::Error| format!("MountVolume.SetUp failed for volume \"{name}\": {error}");
        let setup_error =
            |error: String| format!("MountVolume.SetUp failed for volume \"{name}\": {error}");
        let group = pod["spec"]["securityContext"]["fsGroup"].as_u64();
        let group = group.and_then(|group| u32::try_from(group).ok());
        // Keep the permissions of an existing emptyDir: the application may have restricted them.
        let is_new =
            volume.get("emptyDir").is_none_or(|source| !is_empty_dir_ready(&volume_dir, source));
        if let Some(source) = volume.get("emptyDir") {
            set_up_empty_dir(&volume_dir, source).map_err(io_error)?;
        } else if let Some(source) = volume.get("hostPath") {
            check_host_path(source).map_err(setup_error)?;
        } else {
            let files =
                collect_files(agent, pod, volume, &volume_dir).await.map_err(setup_error)?;
            write_atomically(&volume_dir, &files, group).map_err(io_error)?;
        }
        if let Some(group) = group
            && volume.get("hostPath").is_none()
            && is_new
        {
            let _ = std::os::unix::fs::chown(&volume_dir, None, Some(group));
            let _ = fs::set_permissions(&volume_dir, fs::Permissions::from_mode(0o2775));
        }
    }
    Ok(())
}

/// Returns whether an emptyDir is set up. After a reboot, a tmpfs mount point exists but is not
/// mounted.
fn is_empty_dir_ready(volume_dir: &Path, source: &Value) -> bool {
    let device = |path: &Path| fs::metadata(path).map(|metadata| metadata.dev()).ok();
    let is_mounted =
        || volume_dir.parent().is_some_and(|parent| device(parent) != device(volume_dir));
    volume_dir.exists() && (text(source, "medium") != "Memory" || is_mounted())
}

fn set_up_empty_dir(volume_dir: &Path, source: &Value) -> io::Result<()> {
    if is_empty_dir_ready(volume_dir, source) {
        return Ok(());
    }
    fs::DirBuilder::new().recursive(true).create(volume_dir)?;
    if text(source, "medium") == "Memory" {
        let size = source["sizeLimit"]
            .as_str()
            .and_then(Quantity::parse)
            .map(|size| format!("size={}", size.value()));
        let options = std::ffi::CString::new(size.unwrap_or_default()).unwrap_or_default();
        rustix::mount::mount(
            "tmpfs",
            volume_dir,
            "tmpfs",
            rustix::mount::MountFlags::empty(),
            Some(&*options),
        )?;
    }
    fs::set_permissions(volume_dir, fs::Permissions::from_mode(0o777))
}

/// Checks the type of a hostPath, creating it for the `*OrCreate` types.
fn check_host_path(source: &Value) -> Result<(), String> {
    let path = Path::new(text(source, "path"));
    let display_path = path.display();
    let describe = |error: io::Error| format!("{display_path}: {error}");
    match text(source, "type") {
        "DirectoryOrCreate" => {
            fs::DirBuilder::new().recursive(true).mode(0o755).create(path).map_err(describe)
        }
        "FileOrCreate" if !path.exists() => fs::write(path, "").map_err(describe),
        "Directory" if !path.is_dir() => {
            Err(format!("hostPath type check failed: {display_path} is not a directory"))
        }
        "File" | "FileOrCreate" if !path.is_file() => {
            Err(format!("hostPath type check failed: {display_path} is not a file"))
        }
        _ => Ok(()),
    }
}

/// Returns the files of a ConfigMap, Secret, downward API or projected volume.
async fn collect_files(
    agent: &AgentContext,
    pod: &Value,
    volume: &Value,
    volume_dir: &Path,
) -> Result<Files, String> {
    let mut files = Files::new();
    for (kind, is_secret) in [("configMap", false), ("secret", true)] {
        if let Some(source) = volume.get(kind) {
            let name = if is_secret { text(source, "secretName") } else { text(source, "name") };
            let mode = source["defaultMode"].as_i64().unwrap_or(FILE_MODE_DEFAULT);
            add_object_files(agent, pod, is_secret, name, source, mode, &mut files).await?;
        }
    }
    if let Some(source) = volume.get("downwardAPI") {
        add_downward_api_files(
            pod,
            source,
            source["defaultMode"].as_i64().unwrap_or(FILE_MODE_DEFAULT),
            &mut files,
        );
    }
    let projected = &volume["projected"];
    let mode = projected["defaultMode"].as_i64().unwrap_or(FILE_MODE_DEFAULT);
    for source in items(projected, "sources") {
        for (kind, is_secret) in [("configMap", false), ("secret", true)] {
            if let Some(source) = source.get(kind) {
                add_object_files(
                    agent,
                    pod,
                    is_secret,
                    text(source, "name"),
                    source,
                    mode,
                    &mut files,
                )
                .await?;
            }
        }
        if let Some(source) = source.get("downwardAPI") {
            add_downward_api_files(pod, source, mode, &mut files);
        }
        if let Some(source) = source.get("serviceAccountToken") {
            let path = text(source, "path");
            let token = token(agent, pod, source, &volume_dir.join(path)).await?;
            files.insert(path.to_owned(), (token.into_bytes(), mode));
        }
    }
    if files.is_empty()
        && projected.is_null()
        && volume.get("configMap").or(volume.get("secret")).is_none()
        && volume.get("downwardAPI").is_none()
    {
        return Err("this kind of volume is not supported yet".to_owned());
    }
    Ok(files)
}

/// Adds all keys of a ConfigMap or Secret to `files`, or only those in `items`.
async fn add_object_files(
    agent: &AgentContext,
    pod: &Value,
    is_secret: bool,
    name: &str,
    source: &Value,
    mode: i64,
    files: &mut Files,
) -> Result<(), String> {
    let namespace = text(pod, "metadata.namespace");
    let kind = if is_secret { "secrets" } else { "configmaps" };
    let is_optional = source["optional"] == true;
    let object =
        match agent.client.get(&format!("/api/v1/namespaces/{namespace}/{kind}/{name}")).await {
            Err(error) if is_optional && error.is_not_found() => return Ok(()),
            object => object.map_err(|error| error.message)?,
        };
    let mut data: BTreeMap<&str, Vec<u8>> = BTreeMap::new();
    for (field, is_encoded) in [("data", is_secret), ("binaryData", true)] {
        for (key, value) in object[field].as_object().into_iter().flatten() {
            let value = value.as_str().unwrap_or_default();
            let bytes = if is_encoded {
                STANDARD.decode(value).unwrap_or_default()
            } else {
                value.as_bytes().to_vec()
            };
            data.insert(key, bytes);
        }
    }
    if source["items"].is_null() {
        files.extend(data.into_iter().map(|(key, bytes)| (key.to_owned(), (bytes, mode))));
        return Ok(());
    }
    for item in items(source, "items") {
        let (key, path) = (text(item, "key"), text(item, "path"));
        match data.get(key) {
            Some(bytes) => {
                files.insert(
                    path.to_owned(),
                    (bytes.clone(), item["mode"].as_i64().unwrap_or(mode)),
                );
            }
            None if is_optional => {}
            None => return Err(format!("references non-existent config key: {key}")),
        }
    }
    Ok(())
}

fn add_downward_api_files(pod: &Value, source: &Value, mode: i64, files: &mut Files) {
    for item in items(source, "items") {
        let value = if item["fieldRef"].is_object() {
            environment::field(pod, text(item, "fieldRef.fieldPath"))
        } else {
            environment::resource(pod, &Value::Null, &item["resourceFieldRef"])
        };
        let mode = item["mode"].as_i64().unwrap_or(mode);
        files.insert(text(item, "path").to_owned(), (value.into_bytes(), mode));
    }
}

/// Returns a service account token, reusing the existing one until it is due for refresh.
async fn token(
    agent: &AgentContext,
    pod: &Value,
    source: &Value,
    token_path: &Path,
) -> Result<String, String> {
    if let Ok(token) = fs::read_to_string(token_path)
        && let Some(claims) = token.split('.').nth(1)
        && let Ok(claims) = base64::engine::general_purpose::URL_SAFE_NO_PAD.decode(claims)
        && let Ok(claims) = serde_json::from_slice::<Value>(&claims)
        && let (Some(issued), Some(expires)) = (claims["iat"].as_i64(), claims["exp"].as_i64())
        && (expires - crate::client::now()) * 100 > (expires - issued) * TOKEN_REFRESH_PERCENT
    {
        return Ok(token);
    }
    let (namespace, account) =
        (text(pod, "metadata.namespace"), text(pod, "spec.serviceAccountName"));
    let audiences: Vec<&str> =
        [text(source, "audience")].into_iter().filter(|audience| !audience.is_empty()).collect();
    let request = json!({
        "apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest",
        "spec": {
            "audiences": audiences, "expirationSeconds": source["expirationSeconds"],
            "boundObjectRef": { "kind": "Pod", "apiVersion": "v1", "name": text(pod, "metadata.name"), "uid": text(pod, "metadata.uid") },
        },
    });
    let path = format!("/api/v1/namespaces/{namespace}/serviceaccounts/{account}/token");
    let response = agent.client.create(&path, &request).await.map_err(|error| error.message)?;
    Ok(text(&response, "status.token").to_owned())
}

/// Counts the files under `dir` recursively.
fn count_files(dir: &Path) -> io::Result<usize> {
    let mut count = 0;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        count += if entry.file_type()?.is_dir() { count_files(&entry.path())? } else { 1 };
    }
    Ok(count)
}

/// Atomically replaces the volume's files if any has changed. If `group` is set, it gets read
/// access regardless of the file modes.
fn write_atomically(volume_dir: &Path, files: &Files, group: Option<u32>) -> io::Result<()> {
    let is_unchanged = files.iter().all(|(path, (bytes, _))| {
        fs::read(volume_dir.join(path)).is_ok_and(|current| current == *bytes)
    });
    let link = volume_dir.join(DATA_LINK);
    // Only trust a link that points to a sibling data directory.
    let is_data_dir = |target: &PathBuf| {
        let mut components = target.components();
        matches!(components.next(), Some(Component::Normal(_)))
            && components.next().is_none()
            && target.to_string_lossy().starts_with("..")
    };
    let previous = fs::read_link(&link).ok().filter(is_data_dir);
    if let Some(previous) = &previous
        && is_unchanged
        && count_files(&volume_dir.join(previous))? == files.len()
    {
        return Ok(());
    }
    fs::DirBuilder::new().recursive(true).mode(0o755).create(volume_dir)?;
    let timestamp = std::time::SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos();
    let data_dir = format!("..{timestamp}");
    for (path, (bytes, mode)) in files {
        if path.split('/').any(|part| part == ".." || part.is_empty()) {
            return Err(io::Error::other(format!("path {path} escapes the volume")));
        }
        let file = volume_dir.join(&data_dir).join(path);
        if let Some(parent) = file.parent() {
            fs::create_dir_all(parent)?;
        }
        fs::write(&file, bytes)?;
        let mut mode = u32::try_from(*mode).unwrap_or(0o644);
        if group.is_some() {
            std::os::unix::fs::chown(&file, None, group)?;
            mode |= GROUP_READ_MODE;
        }
        fs::set_permissions(&file, fs::Permissions::from_mode(mode))?;
    }
    fs::create_dir_all(volume_dir.join(&data_dir))?;
    let temp_link = volume_dir.join("..data_tmp");
    let _ = fs::remove_file(&temp_link);
    std::os::unix::fs::symlink(&data_dir, &temp_link)?;
    fs::rename(&temp_link, &link)?;
    for path in files.keys() {
        let first = path.split('/').next().unwrap_or(path);
        let visible_link = volume_dir.join(first);
        if visible_link.symlink_metadata().is_err() {
            std::os::unix::fs::symlink(Path::new(DATA_LINK).join(first), visible_link)?;
        }
    }
    // Remove symlinks to deleted files.
    for entry in fs::read_dir(volume_dir)?.flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let is_expected = name.starts_with("..")
            || files.keys().any(|path| path.split('/').next() == Some(&*name));
        if !is_expected {
            fs::remove_file(entry.path())?;
        }
    }
    if let Some(previous) = previous {
        let _ = fs::remove_dir_all(volume_dir.join(previous));
    }
    Ok(())
}

/// Unmounts a pod's volumes and removes its directory.
pub(crate) fn unmount(agent: &AgentContext, uid: &str) -> io::Result<()> {
    let dir = pod_dir(agent, uid);
    subpaths::unmount_all(&dir)?;
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Returns whether containers may write to the volume.
fn is_writable(volume: &Value) -> bool {
    volume.get("emptyDir").or(volume.get("hostPath")).is_some()
}

/// Returns a container's volume mounts.
pub(super) fn mounts(
    agent: &AgentContext,
    pod: &Value,
    container: &Value,
    variables: &[(String, String)],
) -> Result<Vec<proto::Mount>, String> {
    let uid = text(pod, "metadata.uid");
    let mut mounts = Vec::new();
    for (index, mount) in items(container, "volumeMounts").enumerate() {
        let name = text(mount, "name");
        let volume = items(pod, "spec.volumes").find(|volume| text(volume, "name") == name);
        let volume = volume.ok_or_else(|| format!("volume {name} not found"))?;
        let mut path = match volume.get("hostPath") {
            Some(source) => PathBuf::from(text(source, "path")),
            None => volumes_dir(agent, uid).join(name),
        };
        let subpath = environment::expand(text(mount, "subPathExpr"), variables);
        let subpath = if subpath.is_empty() { text(mount, "subPath").to_owned() } else { subpath };
        if !subpath.is_empty() {
            if subpath.starts_with('/') || subpath.split('/').any(|part| part == "..") {
                return Err(format!("subPath {subpath} escapes volume {name}"));
            }
            let target = pod_dir(agent, uid).join("subpaths").join(text(container, "name"));
            let target = target.join(index.to_string());
            subpaths::bind_mount(&path, &subpath, &target)
                .map_err(|error| format!("subPath {subpath} of volume {name}: {error}"))?;
            path = target;
        }
        let propagation = match text(mount, "mountPropagation") {
            "HostToContainer" => proto::MountPropagation::PropagationHostToContainer,
            "Bidirectional" => proto::MountPropagation::PropagationBidirectional,
            _ => proto::MountPropagation::PropagationPrivate,
        };
        mounts.push(proto::Mount {
            container_path: text(mount, "mountPath").to_owned(),
            host_path: path.display().to_string(),
            // Volumes that the agent writes are read-only, so containers cannot plant symlinks in
            // them.
            readonly: mount["readOnly"] == true || !is_writable(volume),
            propagation: propagation.into(),
        });
    }
    Ok(mounts)
}

/// Renders a pod's `/etc/hosts`.
pub(super) fn hosts(pod: &Value, address: &str) -> String {
    use std::fmt::Write as _;
    let mut text =
        "# Managed by Tripod.\n127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost ip6-loopback\n"
            .to_owned();
    let (name, subdomain) =
        (super::config::hostname(pod), tripod_kube_api::meta::text(pod, "spec.subdomain"));
    let fqdn = format!(
        "{name}.{subdomain}.{}.svc.cluster.local\t",
        tripod_kube_api::meta::text(pod, "metadata.namespace")
    );
    let _ = writeln!(text, "{address}\t{}{name}", if subdomain.is_empty() { "" } else { &fqdn });
    for alias in items(pod, "spec.hostAliases") {
        let names: Vec<&str> = items(alias, "hostnames").filter_map(Value::as_str).collect();
        let _ =
            writeln!(text, "{}\t{}", tripod_kube_api::meta::text(alias, "ip"), names.join("\t"));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(text: &str) -> (Vec<u8>, i64) {
        (text.as_bytes().to_vec(), 0o600)
    }

    #[test]
    fn updates_files_atomically() {
        let dir = tempfile::tempdir().unwrap();
        let volume_dir = dir.path().join("v");
        let files = Files::from([("a".into(), file("1")), ("b/c".into(), file("2"))]);
        write_atomically(&volume_dir, &files, None).unwrap();
        assert_eq!(fs::read_to_string(volume_dir.join("b/c")).unwrap(), "2");
        let first = fs::read_link(volume_dir.join(DATA_LINK)).unwrap();
        write_atomically(&volume_dir, &Files::from([("a".into(), file("3"))]), None).unwrap();
        assert_eq!(fs::read_to_string(volume_dir.join("a")).unwrap(), "3");
        assert!(!volume_dir.join("b").exists() && !volume_dir.join(first).exists());
        write_atomically(
            &volume_dir,
            &Files::from([("a".into(), file("3")), ("b".into(), file("4"))]),
            None,
        )
        .unwrap();
        write_atomically(&volume_dir, &Files::from([("a".into(), file("3"))]), None).unwrap();
        assert!(!volume_dir.join("b").exists(), "a removal alone must trigger an update");
        // A symlink planted by a container must not be followed.
        let outside = dir.path().join("elsewhere");
        fs::create_dir(&outside).unwrap();
        fs::remove_file(volume_dir.join(DATA_LINK)).unwrap();
        std::os::unix::fs::symlink(&outside, volume_dir.join(DATA_LINK)).unwrap();
        write_atomically(&volume_dir, &Files::from([("a".into(), file("5"))]), None).unwrap();
        assert!(outside.exists());
        let mode = || fs::metadata(volume_dir.join("a")).unwrap().permissions().mode() & 0o777;
        assert_eq!(mode(), 0o600);
        let gid = fs::metadata(&volume_dir).unwrap().gid();
        write_atomically(&volume_dir, &Files::from([("a".into(), file("4"))]), Some(gid)).unwrap();
        assert_eq!(mode(), 0o640, "fsGroup gets read access");
        assert!(
            write_atomically(&volume_dir, &Files::from([("../x".into(), file(""))]), None).is_err()
        );
    }
}
