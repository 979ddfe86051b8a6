//! Pod volumes, and the mounts that expose them to containers.
//!
//! Volumes that end with the pod are in `volumes/` of its directory. For a claim, `claims/` has a
//! symlink to the persistent data, so removing the pod's directory never reaches that data.

mod atomic_writer;
mod claims;
mod mount_points;
mod ownership;
mod projection;

use std::{
    collections::BTreeSet,
    fmt::Write as _,
    fs, io,
    os::unix::fs::{DirBuilderExt as _, FileTypeExt as _, MetadataExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
};

use k8s_openapi::api::core::v1::{Container, EmptyDirVolumeSource, Pod, Volume, VolumeMount};
use rustix::mount::MountFlags;
use tripod_kube_api::quantity::Quantity;

use self::atomic_writer::{DATA_LINK, write_atomically};
use super::{
    environment,
    object::{PodExt as _, items, quantity, text, totals},
    pod_dir, subpaths,
};
use crate::{AgentContext, cri::proto, local_volumes};

/// Maximum number of failed volumes of a pod that are reported at once.
const FAILURES_MAX: usize = 8;
/// Maximum number of mounts that one pod adds to the node. The kernel allows 100,000 by default,
/// which a node's pods must not be able to use up.
const MOUNTS_MAX: usize = 512;
/// Size of the tmpfs of a Secret or projected volume. An update holds two versions of the files.
const SECRET_TMPFS_BYTES: usize = 2 * projection::POD_BYTES_MAX;

/// Held while a claim is checked for other users and linked, so that two pods cannot both pass.
static LINKING: parking_lot::Mutex<()> = parking_lot::Mutex::new(());

fn volume_dir(agent: &AgentContext, pod: &Pod, volume: &Volume) -> PathBuf {
    let parent = if is_claim(volume) { "claims" } else { "volumes" };
    pod_dir(agent, pod.uid()).join(parent).join(&volume.name)
}

fn is_claim(volume: &Volume) -> bool {
    volume.persistent_volume_claim.is_some() || volume.ephemeral.is_some()
}

fn is_secret(volume: &Volume) -> bool {
    volume.secret.is_some() || volume.projected.is_some()
}

fn fs_group(pod: &Pod) -> Option<u32> {
    u32::try_from(pod.security().fs_group?).ok()
}

/// Fails if the pod's volumes in memory and its `subPath` mounts are over [`MOUNTS_MAX`].
pub(super) fn check_mount_count(pod: &Pod) -> Result<(), String> {
    let is_tmpfs = |volume: &&Volume| {
        is_secret(volume)
            || volume.empty_dir.as_ref().is_some_and(|it| text(&it.medium) == "Memory")
    };
    let has_subpath =
        |it: &&VolumeMount| !text(&it.sub_path).is_empty() || !text(&it.sub_path_expr).is_empty();
    // Ephemeral containers cannot use `subPath`.
    let mounts = pod.init_and_regular_containers().flat_map(|it| items(&it.volume_mounts));
    let count = items(&pod.spec().volumes).iter().filter(is_tmpfs).count()
        + mounts.filter(has_subpath).count();
    if count > MOUNTS_MAX {
        return Err(format!(
            "failed to set up volumes: the pod has {count} volumes in memory and subPath mounts, \
             and the limit is {MOUNTS_MAX}; combine sources in projected volumes"
        ));
    }
    Ok(())
}

/// Returns the size in bytes of an emptyDir in memory. As with the kubelet, it is the least of its
/// `sizeLimit`, the pod's memory limit and the node's allocatable memory. Zero is no limit.
fn memory_volume_bytes(
    pod: &Pod,
    source: &EmptyDirVolumeSource,
    allocatable: Option<Quantity>,
) -> i64 {
    let limit = |resources| quantity(resources, "limits", "memory").filter(|it| it.value() > 0);
    let are_all_limited =
        pod.init_and_regular_containers().all(|it| limit(&it.resources).is_some());
    let pod_limit = limit(&pod.spec().resources)
        .or_else(|| totals(pod, "limits").remove("memory").filter(|_| are_all_limited));
    let size_limit = source.size_limit.as_ref().and_then(|limit| Quantity::parse(&limit.0));
    let limits = [size_limit, pod_limit, allocatable].into_iter().flatten().map(Quantity::value);
    limits.filter(|bytes| *bytes > 0).min().unwrap_or(0)
}

/// Creates or refreshes each volume of a pod, whether or not others fail. A volume that cannot be
/// refreshed keeps its files. Failures are recorded as `FailedMount` Events. As with the kubelet,
/// a volume that no container mounts is skipped, so its source need not exist.
///
/// # Errors
/// Returns the kubelet-style messages of the volumes that could not be set up.
pub(crate) async fn mount(agent: &AgentContext, pod: &Pod) -> Result<(), String> {
    let (mut failures, mut bytes_left) = (Vec::new(), projection::POD_BYTES_MAX);
    let ephemeral = items(&pod.spec().ephemeral_containers).iter().map(|it| &it.volume_mounts);
    let mounts = pod.init_and_regular_containers().map(|it| &it.volume_mounts).chain(ephemeral);
    let used: BTreeSet<&String> = mounts.flat_map(items).map(|mount| &mount.name).collect();
    // A claim's link also marks it as in use.
    let is_needed = |volume: &&Volume| is_claim(volume) || used.contains(&volume.name);
    for volume in items(&pod.spec().volumes).iter().filter(is_needed) {
        if let Err(reason) = set_up(agent, pod, volume, &mut bytes_left).await
            && failures.len() < FAILURES_MAX
        {
            let name = &volume.name;
            let message = format!("MountVolume.SetUp failed for volume \"{name}\": {reason}");
            agent.record_event(pod, true, "FailedMount", &message);
            failures.push(message);
        }
    }
    if failures.is_empty() { Ok(()) } else { Err(failures.join("; ")) }
}

async fn set_up(
    agent: &AgentContext,
    pod: &Pod,
    volume: &Volume,
    bytes_left: &mut usize,
) -> Result<(), String> {
    let (dir, group) = (volume_dir(agent, pod, volume), fs_group(pod));
    let result = if let Some(source) = &volume.empty_dir {
        set_up_empty_dir(&dir, source, group, || {
            let [_, allocatable] = crate::node::capacity_and_allocatable(&agent.options);
            let memory = allocatable.get("memory").and_then(|it| Quantity::parse(&it.0));
            memory_volume_bytes(pod, source, memory)
        })
    } else if let Some(source) = &volume.host_path {
        return check_host_path(Path::new(&source.path), text(&source.type_));
    } else if is_claim(volume) {
        return set_up_claim(agent, pod, volume, &dir).await;
    } else {
        let files = projection::collect(agent, pod, volume, &dir, bytes_left).await?;
        prepare_for_files(&dir, is_secret(volume), group)
            .and_then(|()| write_atomically(&dir, &files, group))
    };
    result.map_err(|error| error.to_string())
}

/// Links a claim's directory into the pod's. The link comes last and marks the volume as ready, so
/// refreshes and reboots neither read the API nor apply `fsGroup` again.
async fn set_up_claim(
    agent: &AgentContext,
    pod: &Pod,
    volume: &Volume,
    link: &Path,
) -> Result<(), String> {
    if link.is_symlink() {
        return claim_target(link).map(drop);
    }
    let claims::HostDirectory { path, takes_group, is_exclusive } =
        claims::resolve(agent, pod, volume).await?;
    // A pod with `nodeName` has not passed the scheduler, which checks this too.
    let check_unused = || {
        if is_exclusive && is_used_by_another_pod(agent, pod, &path) {
            return Err(
                "volume uses the ReadWriteOncePod access mode and is already in use by another pod"
                    .to_owned(),
            );
        }
        Ok(())
    };
    check_unused()?;
    if let Some(group) = fs_group(pod).filter(|_| takes_group && is_writable(volume)) {
        let trusts_root = text(&pod.security().fs_group_change_policy) == "OnRootMismatch";
        let root = path.clone();
        let task = tokio::task::spawn_blocking(move || ownership::apply(&root, group, trusts_root));
        let result = task.await.unwrap_or_else(|error| Err(error.into()));
        result.map_err(|error| format!("failed to apply fsGroup: {error}"))?;
    }
    let _guard = LINKING.lock();
    check_unused()?;
    let linked = link.parent().map_or(Ok(()), fs::create_dir_all);
    linked.and_then(|()| std::os::unix::fs::symlink(&path, link)).map_err(|error| error.to_string())
}

/// Returns whether another pod that has not ended has a claim linked to `path`.
fn is_used_by_another_pod(agent: &AgentContext, pod: &Pod, path: &Path) -> bool {
    let pods = agent.informers.local_pods();
    let others: Vec<_> = pods.store().in_namespace(pod.namespace()).cloned().collect();
    others.iter().filter(|other| other.uid() != pod.uid() && !other.has_terminal_phase()).any(
        |other| {
            let mut claims = items(&other.spec().volumes).iter().filter(|volume| is_claim(volume));
            claims.any(|it| {
                fs::read_link(volume_dir(agent, other, it)).is_ok_and(|used| used == path)
            })
        },
    )
}

/// Returns the directory of a claim. Fails if it is gone: the runtime would create an empty one.
fn claim_target(link: &Path) -> Result<PathBuf, String> {
    let path = fs::read_link(link).map_err(|error| format!("volume is not set up: {error}"))?;
    if path.exists() { Ok(path) } else { Err(local_volumes::missing_data(&path)) }
}

/// Returns whether something is mounted on `dir`. After a reboot, only the mount point is left.
fn is_mounted(dir: &Path) -> bool {
    let device = |path: &Path| fs::metadata(path).map(|metadata| metadata.dev()).ok();
    dir.exists() && dir.parent().is_some_and(|parent| device(parent) != device(dir))
}

fn mount_tmpfs(dir: &Path, flags: MountFlags, options: String) -> io::Result<()> {
    let options = std::ffi::CString::new(options)?;
    Ok(rustix::mount::mount("tmpfs", dir, "tmpfs", flags, Some(&*options))?)
}

/// Sets the mode of a volume's root. With a group, new files inherit it.
fn set_root_mode(dir: &Path, mode: u32, group: Option<u32>) -> io::Result<()> {
    std::os::unix::fs::chown(dir, None, group)?;
    let added = if group.is_some() { 0o2070 } else { 0 };
    fs::set_permissions(dir, fs::Permissions::from_mode(mode | added))
}

/// Creates the root of a volume whose files the agent writes, in memory if they are secret.
fn prepare_for_files(dir: &Path, is_secret: bool, group: Option<u32>) -> io::Result<()> {
    // An older agent may have put the files on disk. Running containers would not see a new mount.
    if dir.join(DATA_LINK).is_symlink() {
        return Ok(());
    }
    fs::create_dir_all(dir)?;
    if is_secret && !is_mounted(dir) {
        mount_tmpfs(
            dir,
            MountFlags::NOSUID | MountFlags::NODEV,
            format!("size={SECRET_TMPFS_BYTES}"),
        )?;
    }
    set_root_mode(dir, 0o755, group)
}

fn set_up_empty_dir(
    dir: &Path,
    source: &EmptyDirVolumeSource,
    group: Option<u32>,
    memory_bytes: impl FnOnce() -> i64,
) -> io::Result<()> {
    let is_in_memory = match text(&source.medium) {
        "" => false,
        "Memory" => true,
        other => return Err(io::Error::other(format!("medium {other} is not supported"))),
    };
    // Keep the permissions of an existing emptyDir: the application may have restricted them.
    if dir.exists() && (!is_in_memory || is_mounted(dir)) {
        return Ok(());
    }
    fs::create_dir_all(dir)?;
    if is_in_memory {
        mount_tmpfs(dir, MountFlags::empty(), format!("size={}", memory_bytes()))?;
    }
    // As with the kubelet, a tmpfs keeps its sticky bit. Ruby requires it of a temporary directory.
    set_root_mode(dir, if is_in_memory { 0o1777 } else { 0o777 }, group)
}

/// Checks the type of a hostPath, creating it for the `*OrCreate` types.
fn check_host_path(path: &Path, kind: &str) -> Result<(), String> {
    let created = match kind {
        _ if path.exists() => Ok(()),
        "DirectoryOrCreate" => fs::DirBuilder::new().recursive(true).mode(0o755).create(path),
        "FileOrCreate" => fs::write(path, ""),
        _ => Ok(()),
    };
    created.map_err(|error| format!("failed to create {}: {error}", path.display()))?;
    let (has_type, expected): (fn(&fs::FileType) -> bool, _) = match kind {
        "Directory" | "DirectoryOrCreate" => (fs::FileType::is_dir, "directory"),
        "File" | "FileOrCreate" => (fs::FileType::is_file, "file"),
        "Socket" => (fs::FileType::is_socket, "socket file"),
        "CharDevice" => (fs::FileType::is_char_device, "character device"),
        "BlockDevice" => (fs::FileType::is_block_device, "block device"),
        _ => return Ok(()),
    };
    if fs::metadata(path).is_ok_and(|metadata| has_type(&metadata.file_type())) {
        return Ok(());
    }
    Err(format!("hostPath type check failed: {} is not a {expected}", path.display()))
}

/// Returns the directory of the volumes that end with a pod.
pub(super) fn root(agent: &AgentContext, uid: &str) -> PathBuf {
    pod_dir(agent, uid).join("volumes")
}

/// Unmounts a pod's volumes and removes its directory.
pub(crate) async fn unmount(agent: &AgentContext, uid: &str) -> io::Result<()> {
    let dir = pod_dir(agent, uid);
    subpaths::unmount_all(&dir)?;
    local_volumes::remove_tree(&dir).await
}

/// Frees the memory and disk space of a finished pod's volumes. Its termination messages stay.
pub(super) async fn release(agent: &AgentContext, uid: &str) -> io::Result<()> {
    let dir = pod_dir(agent, uid);
    subpaths::unmount_all(&dir)?;
    local_volumes::remove_tree(&dir.join("volumes")).await
}

/// Returns whether containers may write to the volume.
fn is_writable(volume: &Volume) -> bool {
    let claim = volume.persistent_volume_claim.as_ref();
    volume.empty_dir.is_some()
        || volume.host_path.is_some()
        || is_claim(volume) && claim.is_none_or(|claim| claim.read_only != Some(true))
}

/// Returns a container's volume mounts.
pub(super) fn mounts(
    agent: &AgentContext,
    pod: &Pod,
    container: &Container,
    variables: &[(String, String)],
) -> Result<Vec<proto::Mount>, String> {
    let uid = pod.uid();
    if !items(&container.volume_devices).is_empty() {
        return Err("volumeDevices are not supported".to_owned());
    }
    let mut mounts = Vec::new();
    for (index, mount) in items(&container.volume_mounts).iter().enumerate() {
        let name = &mount.name;
        let volume = items(&pod.spec().volumes).iter().find(|volume| volume.name == *name);
        let volume = volume.ok_or_else(|| format!("volume {name} not found"))?;
        let mut path = match &volume.host_path {
            Some(source) => PathBuf::from(&source.path),
            None if is_claim(volume) => claim_target(&volume_dir(agent, pod, volume))?,
            None => volume_dir(agent, pod, volume),
        };
        // The runtime would create an empty directory.
        if volume.host_path.is_none() && !path.exists() {
            return Err(format!("volume {name} is not set up"));
        }
        if text(&mount.recursive_read_only) == "Enabled" {
            return Err(format!("volume {name}: recursiveReadOnly Enabled is not supported"));
        }
        let subpath = environment::expand(text(&mount.sub_path_expr), variables);
        let subpath = if subpath.is_empty() { text(&mount.sub_path).to_owned() } else { subpath };
        if !subpath.is_empty() {
            if subpath.starts_with('/') || subpath.split('/').any(|part| part == "..") {
                return Err(format!("subPath {subpath} escapes volume {name}"));
            }
            let target = pod_dir(agent, uid).join("subpaths").join(&container.name);
            let target = target.join(index.to_string());
            subpaths::bind_mount(&path, &subpath, &target)
                .map_err(|error| format!("subPath {subpath} of volume {name}: {error}"))?;
            path = target;
        }
        let propagation = match text(&mount.mount_propagation) {
            "HostToContainer" => proto::MountPropagation::PropagationHostToContainer,
            "Bidirectional" => proto::MountPropagation::PropagationBidirectional,
            _ => proto::MountPropagation::PropagationPrivate,
        };
        mounts.push(proto::Mount {
            container_path: Path::new("/").join(&mount.mount_path).display().to_string(),
            host_path: path.display().to_string(),
            // Volumes that the agent writes are read-only, so containers cannot plant symlinks in
            // them.
            readonly: mount.read_only == Some(true) || !is_writable(volume),
            propagation: propagation.into(),
        });
    }
    let written = items(&pod.spec().volumes).iter().filter(|it| !is_writable(it) && !is_claim(it));
    mount_points::create(&mounts, &written.map(|it| volume_dir(agent, pod, it)).collect())?;
    Ok(mounts)
}

/// Renders a pod's `/etc/hosts` in the kubelet's format.
pub(super) fn hosts(pod: &Pod, address: &str) -> String {
    let mut file = String::new();
    if pod.is_host_network() {
        file += "# Kubernetes-managed hosts file (host network).\n";
        file += &fs::read_to_string("/etc/hosts").unwrap_or_default();
    } else {
        file += "# Kubernetes-managed hosts file.\n127.0.0.1\tlocalhost\n\
                 ::1\tlocalhost ip6-localhost ip6-loopback\nfe00::0\tip6-localnet\n\
                 fe00::0\tip6-mcastprefix\nfe00::1\tip6-allnodes\nfe00::2\tip6-allrouters\n";
        let (name, subdomain) = (super::config::hostname(pod), text(&pod.spec().subdomain));
        let fqdn = format!("{name}.{subdomain}.{}.svc.cluster.local\t", pod.namespace());
        let _ =
            writeln!(file, "{address}\t{}{name}", if subdomain.is_empty() { "" } else { &fqdn });
    }
    for (index, alias) in items(&pod.spec().host_aliases).iter().enumerate() {
        if index == 0 {
            file += "\n# Entries added by HostAliases.\n";
        }
        let _ = writeln!(file, "{}\t{}", alias.ip, items(&alias.hostnames).join("\t"));
    }
    file
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{super::object::typed, *};

    #[test]
    fn host_path_must_have_its_type() {
        let dir = tempfile::tempdir().unwrap();
        for (path, kind, is_accepted) in [
            (dir.path().join("new"), "Directory", false),
            (dir.path().join("new"), "DirectoryOrCreate", true),
            (dir.path().join("new"), "FileOrCreate", false),
            ("/dev/null".into(), "CharDevice", true),
            ("/dev/null".into(), "BlockDevice", false),
            ("/dev/null".into(), "Socket", false),
        ] {
            assert_eq!(check_host_path(&path, kind).is_ok(), is_accepted, "{kind}");
        }
    }

    #[test]
    fn counts_the_mounts_that_a_pod_adds_to_the_node() {
        let check = |volume: serde_json::Value, count, subpaths| {
            let container = json!({ "volumeMounts": vec![json!({ "subPath": "a" }); subpaths] });
            let spec = json!({ "volumes": vec![volume; count], "containers": [container] });
            check_mount_count(&typed(&json!({ "spec": spec })))
        };
        assert!(check(json!({ "secret": {} }), MOUNTS_MAX, 0).is_ok());
        assert!(check(json!({ "projected": {} }), MOUNTS_MAX, 1).is_err());
        assert!(check(json!({ "emptyDir": { "medium": "Memory" } }), MOUNTS_MAX + 1, 0).is_err());
        assert!(check(json!({ "emptyDir": {} }), MOUNTS_MAX + 1, 0).is_ok());
    }

    #[test]
    fn memory_volume_has_the_least_of_its_limits() {
        for (size_limit, limits, expected) in [
            ("0", ["0", "0"], 1000),
            ("2k", ["100", "0"], 1000),
            ("2k", ["100", "200"], 300),
            ("50", ["100", "200"], 50),
        ] {
            let containers =
                limits.map(|it| json!({ "resources": { "limits": { "memory": it } } }));
            let pod = typed(&json!({ "spec": { "containers": containers } }));
            let source = typed(&json!({ "sizeLimit": size_limit }));
            assert_eq!(memory_volume_bytes(&pod, &source, Quantity::parse("1k")), expected);
        }
    }

    #[test]
    fn hosts_file_has_aliases_on_either_network() {
        let aliases = json!([{ "ip": "192.0.2.1", "hostnames": ["a", "b"] }]);
        for (is_on_host, header) in [(false, "file.\n"), (true, "file (host network).\n")] {
            let spec = json!({ "hostNetwork": is_on_host, "hostAliases": aliases });
            let file =
                hosts(&typed(&json!({ "metadata": { "name": "p" }, "spec": spec })), "192.0.2.7");
            assert!(file.starts_with(&format!("# Kubernetes-managed hosts {header}")), "{file}");
            assert!(file.ends_with("HostAliases.\n192.0.2.1\ta\tb\n"), "{file}");
            assert_eq!(file.contains("192.0.2.7\tp\n"), !is_on_host);
        }
    }
}
