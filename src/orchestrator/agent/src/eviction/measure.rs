//! Measures the node's free resources and the disk usage of pods.

use std::{
    collections::{BTreeMap, HashSet},
    fs,
    os::unix::fs::MetadataExt as _,
    path::Path,
    sync::Arc,
};

use k8s_openapi::api::core::v1::{PersistentVolume, Pod};
use tripod_kube_api::quantity::Quantity;

use super::{
    policy::{PodUsage, VolumeUsage, disk_volumes},
    thresholds::{Observation, Signal},
};
use crate::{
    AgentContext,
    informer::key_of,
    local_volumes,
    node::{meminfo_bytes, read_trimmed},
    pod::{pod_dir, pod_log_dir},
    stats::{ContainerSample, sample_containers},
};

/// Maximum number of files that are counted in one directory tree.
const FILES_MAX: u64 = 1_000_000;
/// Maximum depth of the directories that are counted. Each level holds a file descriptor.
const DEPTH_MAX: usize = 128;

/// Measures a signal. The disk is the file system of `data_dir`.
pub(super) fn observe(signal: Signal, data_dir: &Path) -> Observation {
    let disk = || rustix::fs::statvfs(data_dir).ok();
    let amounts = match signal {
        Signal::Memory => Some(meminfo_bytes(["MemAvailable", "MemTotal"])),
        Signal::Disk => {
            disk().map(|disk| [disk.f_bavail, disk.f_blocks].map(|n| n * disk.f_frsize))
        }
        Signal::Inodes => disk().map(|disk| [disk.f_ffree, disk.f_files]),
        Signal::Pids => pids(),
    };
    let [available, capacity] = amounts.unwrap_or_default();
    Observation { available, capacity }
}

/// Returns the number of free process IDs and their limit.
fn pids() -> Option<[u64; 2]> {
    let limit = |name| read_trimmed(&format!("/proc/sys/kernel/{name}")).parse::<u64>().ok();
    let capacity = limit("pid_max")?.min(limit("threads-max")?);
    // The fourth field is RUNNABLE/ALL.
    let used = read_trimmed("/proc/loadavg").split([' ', '/']).nth(4)?.parse().ok()?;
    Some([capacity.saturating_sub(used), capacity])
}

/// Returns the allocated bytes and the number of inodes below `root`. Follows no symlink inside it
/// and stays on its file system.
fn disk_usage(root: &Path) -> (u64, u64) {
    let Ok(device) = fs::metadata(root).map(|root| root.dev()) else { return (0, 0) };
    let (mut bytes, mut inodes, mut visited) = (0_u64, 0, 0);
    let mut linked = HashSet::new();
    let mut open: Vec<fs::ReadDir> = fs::read_dir(root).into_iter().collect();
    while let Some(dir) = open.last_mut().filter(|_| visited < FILES_MAX) {
        let Some(Ok(entry)) = dir.next() else {
            open.pop();
            continue;
        };
        visited += 1;
        let Some(file) = entry.metadata().ok().filter(|file| file.dev() == device) else {
            continue;
        };
        if file.is_dir() && open.len() < DEPTH_MAX {
            open.extend(fs::read_dir(entry.path()));
        }
        if file.is_dir() || file.nlink() == 1 || linked.insert(file.ino()) {
            bytes = bytes.saturating_add(file.blocks().saturating_mul(512));
            inodes += 1;
        }
    }
    (bytes, inodes)
}

/// Returns the usage of each pod, in the same order. Its files are counted only if `with_disk` is
/// set. If the runtime fails, the usage of containers counts as zero.
pub(super) async fn pod_usage(
    agent: &AgentContext,
    pods: &[Arc<Pod>],
    with_disk: bool,
) -> Vec<PodUsage> {
    let containers = sample_containers(&agent.runtime).await.unwrap_or_default();
    let (agent, pods) = (agent.clone(), pods.to_vec());
    let measure = move || {
        let one = |pod: &Arc<Pod>| measure_pod(&agent, pod, &containers, with_disk);
        pods.iter().map(one).collect::<Vec<_>>()
    };
    tokio::task::spawn_blocking(measure).await.unwrap_or_default()
}

/// Returns the usage of the provisioned volumes that are on the file system of the data directory.
pub(super) async fn volume_usage(agent: &AgentContext) -> Vec<VolumeUsage> {
    let volumes: Vec<_> = agent.informers.local_volumes().store().iter().cloned().collect();
    let agent = agent.clone();
    let measure = move || volumes.iter().filter_map(|it| measure_volume(&agent, it)).collect();
    tokio::task::spawn_blocking(measure).await.unwrap_or_default()
}

fn measure_volume(agent: &AgentContext, volume: &PersistentVolume) -> Option<VolumeUsage> {
    let dir = local_volumes::directory(agent, key_of(volume).1).ok()?;
    if fs::metadata(&dir).ok()?.dev() != fs::metadata(&agent.options.dir).ok()?.dev() {
        return None;
    }
    let spec = volume.spec.as_ref()?;
    let size = Quantity::parse(&spec.capacity.as_ref()?.get("storage")?.0)?.value();
    let claim = spec.claim_ref.clone().unwrap_or_default();
    let (bytes, inodes) = disk_usage(&dir);
    Some(VolumeUsage {
        claim: (claim.namespace.unwrap_or_default(), claim.name.unwrap_or_default()),
        overflow_bytes: bytes.saturating_sub(size.try_into().unwrap_or(0)),
        inodes,
    })
}

fn measure_pod(
    agent: &AgentContext,
    pod: &Pod,
    containers: &BTreeMap<String, ContainerSample>,
    with_disk: bool,
) -> PodUsage {
    let uid = pod.metadata.uid.as_deref().unwrap_or_default();
    let mut usage = PodUsage::default();
    for container in containers.values().filter(|container| container.pod_uid == uid) {
        usage.memory_bytes += container.memory_bytes;
        usage.inodes += container.layer_inodes;
        // Layers of earlier attempts must not add up to an eviction.
        let bytes = usage.container_bytes.entry(container.name.clone()).or_default();
        *bytes = container.layer_bytes.max(*bytes);
    }
    if !with_disk {
        return usage;
    }
    // Containers can also write to their termination logs and to `/etc/hosts` (CVE-2020-8557).
    let dir = pod_dir(agent, uid);
    for (name, bytes) in &mut usage.container_bytes {
        *bytes += disk_usage(&pod_log_dir(agent, uid).join(name)).0;
        *bytes += disk_usage(&dir.join("containers").join(name)).0;
    }
    if let Ok(hosts) = fs::metadata(dir.join("hosts")) {
        usage.volume_bytes.insert("/etc/hosts".to_owned(), hosts.blocks().saturating_mul(512));
    }
    for (name, _) in pod.spec.iter().flat_map(disk_volumes) {
        let (bytes, inodes) = disk_usage(&dir.join("volumes").join(name));
        usage.volume_bytes.insert(name.to_owned(), bytes);
        usage.inodes += inodes;
    }
    usage
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_hard_links_once_and_ignores_symlink_targets_and_holes() {
        let [dir, outside] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let path = |name: &str| dir.path().join(name);
        let noise: Vec<u8> =
            (0..1_u32 << 18).flat_map(|n| n.wrapping_mul(0x9e37_79b9).to_le_bytes()).collect();
        fs::create_dir(path("sub")).unwrap();
        fs::write(path("sub/data"), &noise).unwrap();
        fs::hard_link(path("sub/data"), path("link")).unwrap();
        fs::write(outside.path().join("data"), &noise).unwrap();
        std::os::unix::fs::symlink(outside.path(), path("out")).unwrap();
        fs::File::create(path("sparse")).unwrap().set_len(1 << 30).unwrap();
        let (bytes, inodes) = disk_usage(dir.path());
        assert!((1 << 20..2 << 20).contains(&bytes), "{bytes}");
        assert_eq!(inodes, 4);
    }

    #[test]
    fn measures_memory_disk_and_pids() {
        for signal in [Signal::Memory, Signal::Disk, Signal::Pids] {
            let Observation { available, capacity } = observe(signal, &std::env::temp_dir());
            assert!(available < capacity, "{signal:?}");
        }
    }
}
