//! Decides which pods to evict, as a pure function of their specs and usage. The messages are the
//! kubelet's.
//!
//! Source: <https://kubernetes.io/docs/concepts/scheduling-eviction/node-pressure-eviction/>.

use std::{cmp::Reverse, collections::BTreeMap};

use k8s_openapi::api::core::v1::{Container, Pod, PodSpec};
use tripod_kube_api::{defaults::pod_totals, quantity::Quantity};

use super::thresholds::{Shortage, Signal};
use crate::pod::object::CRITICAL_PRIORITY;
use crate::{informer::key_of, pod::object::PodExt as _};

const STORAGE: &str = "ephemeral-storage";
/// A pod that uses less than the threshold divided by this number does not matter to a disk shortage.
const NEGLIGIBLE_DIVISOR: u64 = 10;

/// What one pod uses.
#[derive(Clone, Debug, Default)]
pub(super) struct PodUsage {
    pub(super) memory_bytes: u64,
    /// Bytes of the writable layer and the logs, by container name.
    pub(super) container_bytes: BTreeMap<String, u64>,
    /// Bytes of each emptyDir on disk, by volume name, and of `/etc/hosts`.
    pub(super) volume_bytes: BTreeMap<String, u64>,
    pub(super) inodes: u64,
    /// Bytes by which the pod's persistent volumes exceed their size.
    pub(super) overflow_bytes: u64,
}

/// What a provisioned volume on the node's disk uses.
#[derive(Clone, Debug, Default)]
pub(super) struct VolumeUsage {
    /// Namespace and name of its claim.
    pub(super) claim: (String, String),
    /// Bytes beyond its size.
    pub(super) overflow_bytes: u64,
    pub(super) inodes: u64,
}

impl PodUsage {
    /// Adds the usage of those `volumes` whose claims the pod uses.
    pub(super) fn charge(&mut self, pod: &Pod, volumes: &[VolumeUsage]) {
        let (namespace, name) = key_of(pod);
        for own in pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()) {
            let claim = match (&own.persistent_volume_claim, &own.ephemeral) {
                (Some(source), _) => source.claim_name.clone(),
                (_, Some(_)) => format!("{name}-{}", own.name),
                _ => continue,
            };
            for volume in volumes.iter().filter(|it| it.claim.0 == namespace && it.claim.1 == claim)
            {
                self.overflow_bytes = self.overflow_bytes.saturating_add(volume.overflow_bytes);
                self.inodes = self.inodes.saturating_add(volume.inodes);
            }
        }
    }

    fn disk_bytes(&self) -> u64 {
        let parts = self.container_bytes.values().chain(self.volume_bytes.values());
        parts.fold(0, |sum, bytes| sum.saturating_add(*bytes))
    }
}

fn priority(pod: &Pod) -> i32 {
    pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or(0)
}

/// Returns whether a pod may be evicted: it is neither finished nor critical.
pub(super) fn is_evictable(pod: &Pod) -> bool {
    !pod.has_terminal_phase() && priority(pod) < CRITICAL_PRIORITY
}

/// Returns the pod's effective `requests` or `limits` of a resource.
fn total(spec: &PodSpec, kind: &str, resource: &str) -> Option<Quantity> {
    pod_totals(&serde_json::to_value(spec).ok()?, kind).get(resource).copied()
}

pub(super) fn containers(spec: &PodSpec) -> impl Iterator<Item = &Container> {
    spec.containers.iter().chain(spec.init_containers.iter().flatten())
}

fn container_limit(container: &Container) -> Option<&str> {
    Some(&container.resources.as_ref()?.limits.as_ref()?.get(STORAGE)?.0)
}

/// Returns the name and size limit of each emptyDir on disk. Those in memory are limited by their
/// mount.
pub(super) fn disk_volumes(spec: &PodSpec) -> impl Iterator<Item = (&str, Option<&str>)> {
    spec.volumes.iter().flatten().filter_map(|volume| {
        let source = volume.empty_dir.as_ref()?;
        let limit = source.size_limit.as_ref().map(|limit| limit.0.as_str());
        let is_on_disk = source.medium.as_deref().unwrap_or_default().is_empty();
        is_on_disk.then_some((volume.name.as_str(), limit))
    })
}

/// Returns whether [`exceeded_limit`] needs the pod's disk usage.
pub(super) fn has_storage_limit(spec: &PodSpec) -> bool {
    disk_volumes(spec).any(|(_, limit)| limit.is_some())
        || containers(spec).any(|container| container_limit(container).is_some())
}

/// Returns the eviction message if a volume, the pod or a container is above its storage limit.
pub(super) fn exceeded_limit(spec: &PodSpec, usage: &PodUsage) -> Option<String> {
    // A limit of zero is no limit.
    let is_above = |used: u64, limit: Quantity| {
        u64::try_from(limit.value()).is_ok_and(|limit| limit > 0 && used > limit)
    };
    let exceeds = |used: Option<&u64>, limit: &str| {
        used.zip(Quantity::parse(limit)).is_some_and(|(used, limit)| is_above(*used, limit))
    };
    let volume = disk_volumes(spec).find_map(|(name, limit)| {
        let limit = limit.filter(|limit| exceeds(usage.volume_bytes.get(name), limit))?;
        Some(format!("Usage of EmptyDir volume {name:?} exceeds the limit {limit:?}. "))
    });
    let pod = || {
        let limit = total(spec, "limits", STORAGE);
        let limit = limit.filter(|limit| is_above(usage.disk_bytes(), *limit))?.format(true);
        Some(format!(
            "Pod ephemeral local storage usage exceeds the total limit of containers {limit}. "
        ))
    };
    let container = |container: &Container| {
        let (name, used) = (&container.name, usage.container_bytes.get(&container.name));
        let limit = container_limit(container).filter(|limit| exceeds(used, limit))?;
        Some(format!("Container {name} exceeded its local ephemeral storage limit {limit:?}. "))
    };
    volume.or_else(pod).or_else(|| containers(spec).find_map(container))
}

/// Returns the pod to evict first: one that uses more than it requests, then the one with the
/// lowest priority, then the one with the largest excess.
pub(super) fn choose_victim<'a>(
    signal: Signal,
    candidates: impl IntoIterator<Item = (&'a Pod, &'a PodUsage)>,
) -> Option<&'a Pod> {
    let rank = |&(pod, usage): &(&Pod, &PodUsage)| {
        let used = match signal {
            Signal::Memory => usage.memory_bytes,
            Signal::Disk => usage.disk_bytes().saturating_add(usage.overflow_bytes),
            Signal::Inodes => usage.inodes,
            Signal::Pids => 0,
        };
        let request = pod.spec.as_ref().and_then(|spec| total(spec, "requests", signal.resource()));
        let excess = i128::from(used) - i128::from(request.map_or(0, Quantity::value));
        (excess <= 0, priority(pod), Reverse(excess))
    };
    candidates.into_iter().min_by_key(rank).map(|(pod, _)| pod)
}

/// Returns whether a pod is left alone because overflowing persistent volumes explain the shortage.
/// An eviction does not free their space, so all pods would otherwise be evicted in turn.
pub(super) fn is_spared(shortage: Shortage, usage: &PodUsage, volumes: &[VolumeUsage]) -> bool {
    let overflow = volumes.iter().fold(0_u64, |sum, it| sum.saturating_add(it.overflow_bytes));
    shortage.signal == Signal::Disk
        && shortage.available.saturating_add(overflow) >= shortage.threshold
        && usage.overflow_bytes == 0
        && usage.disk_bytes() < shortage.threshold / NEGLIGIBLE_DIVISOR
}

/// Returns the status message of a pod that is evicted because of a shortage.
pub(super) fn shortage_message(shortage: Shortage) -> String {
    let is_bytes = matches!(shortage.signal, Signal::Memory | Signal::Disk);
    let [threshold, available] = [shortage.threshold, shortage.available]
        .map(|amount| Quantity::from_units(amount.try_into().unwrap_or(i64::MAX)).format(is_bytes));
    format!(
        "The node was low on resource: {}. Threshold quantity: {threshold}, available: {available}. ",
        shortage.signal.resource()
    )
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod(name: &str, spec: &Value) -> Pod {
        serde_json::from_value(json!({ "metadata": { "name": name }, "spec": spec })).unwrap()
    }

    #[test]
    fn checks_volume_pod_and_container_limits() {
        let container =
            |name| json!({ "name": name, "resources": { "limits": { STORAGE: "2Ki" } } });
        let volumes = json!([
            { "name": "small", "emptyDir": { "sizeLimit": "1Ki" } },
            { "name": "free", "emptyDir": { "sizeLimit": "0" } },
        ]);
        let spec = json!({ "containers": [container("a"), container("b")], "volumes": volumes });
        let spec = pod("p", &spec).spec.unwrap();
        assert!(has_storage_limit(&spec) && !has_storage_limit(&PodSpec::default()));
        for (a, small, free, expected) in [
            (2048, 1024, 1024, ""),
            (0, 1025, 0, "Usage of EmptyDir volume \"small\" exceeds the limit \"1Ki\". "),
            (2049, 0, 0, "Container a exceeded its local ephemeral storage limit \"2Ki\". "),
            (
                1,
                0,
                4096,
                "Pod ephemeral local storage usage exceeds the total limit of containers 4Ki. ",
            ),
        ] {
            let usage = PodUsage {
                container_bytes: [("a".to_owned(), a)].into(),
                volume_bytes: [("small".to_owned(), small), ("free".to_owned(), free)].into(),
                ..PodUsage::default()
            };
            assert_eq!(exceeded_limit(&spec, &usage).unwrap_or_default(), expected);
        }
    }

    #[test]
    fn overflowing_volume_counts_against_its_pod_and_spares_small_ones() {
        let volume = |namespace: &str, claim: &str, overflow_bytes| VolumeUsage {
            claim: (namespace.to_owned(), claim.to_owned()),
            overflow_bytes,
            inodes: 1,
        };
        let volumes =
            [volume("", "data", 300), volume("", "filler-tmp", 200), volume("other", "data", 1)];
        let claims = json!([
            { "name": "a", "persistentVolumeClaim": { "claimName": "data" } },
            { "name": "tmp", "ephemeral": {} },
        ]);
        let entry = |name, claims: &Value, bytes| {
            let pod = pod(name, &json!({ "volumes": claims }));
            let container_bytes = [("c".to_owned(), bytes)].into();
            let mut usage = PodUsage { container_bytes, ..PodUsage::default() };
            usage.charge(&pod, &volumes);
            (pod, usage)
        };
        let all = [
            entry("small", &json!([]), 99),
            entry("large", &json!([]), 100),
            entry("filler", &claims, 0),
        ];
        assert_eq!(all[2].1.overflow_bytes, 500);
        for signal in [Signal::Disk, Signal::Inodes] {
            let victim = choose_victim(signal, all.iter().map(|(pod, usage)| (pod, usage)));
            assert_eq!(victim, Some(&all[2].0));
        }
        let spared = |signal, available| {
            let shortage = Shortage { signal, threshold: 1000, available };
            all.each_ref().map(|(_, usage)| is_spared(shortage, usage, &volumes))
        };
        assert_eq!(spared(Signal::Disk, 499), [true, false, false]);
        assert_eq!(spared(Signal::Disk, 498), [false; 3], "something else fills the disk too");
        assert_eq!(spared(Signal::Memory, 499), [false; 3]);
    }

    #[test]
    fn ranks_by_request_then_priority_then_excess() {
        let entry = |name, priority: i32, request: &str, memory_bytes| {
            let containers =
                json!([{ "name": "c", "resources": { "requests": { "memory": request } } }]);
            let spec = json!({ "priority": priority, "containers": containers });
            (pod(name, &spec), PodUsage { memory_bytes, ..PodUsage::default() })
        };
        let mut all = vec![
            entry("critical", CRITICAL_PRIORITY, "0", 9000),
            entry("within-request", -5, "900", 900),
            entry("important", 9, "0", 5000),
            entry("small-excess", 0, "700", 800),
            entry("large-excess", 0, "100", 300),
        ];
        all.retain(|(pod, _)| is_evictable(pod));
        let mut order = Vec::new();
        while let Some(victim) =
            choose_victim(Signal::Memory, all.iter().map(|(pod, usage)| (pod, usage))).cloned()
        {
            all.retain(|(pod, _)| *pod != victim);
            order.extend(victim.metadata.name);
        }
        assert_eq!(order, ["large-excess", "small-excess", "important", "within-request"]);
    }
}
