//! The decoded summary of a pod: its placement, state, ports and resource requests.

use serde_json::Value;
use tripod_kube_api::{
    defaults::pod_totals,
    meta::{is_condition_true, items, text},
    time,
};

use super::{REQUIRED, boxed, workload::WorkloadInfo};

/// The paths besides metadata that [`PodInfo`] is built from. A path passes through arrays.
pub(super) const PATHS: &[&str] = &[
    "spec.nodeName",
    "spec.hostname",
    "spec.subdomain",
    "spec.priority",
    "spec.overhead",
    "spec.resources.requests",
    "spec.affinity.podAntiAffinity",
    "spec.containers.ports",
    "spec.containers.resources.requests",
    "spec.initContainers.ports",
    "spec.initContainers.resources.requests",
    "spec.initContainers.restartPolicy",
    "status.phase",
    "status.podIP",
    "status.conditions.type",
    "status.conditions.status",
    "status.conditions.lastTransitionTime",
    "status.containerStatuses.restartCount",
];

/// A host port: protocol, host IP and port number.
pub type HostPort = (Box<str>, Box<str>, i64);

/// A container port with a name: name, protocol and port number.
pub type NamedPort = (Box<str>, Box<str>, i64);

/// Pod fields that the scheduler and the controllers read frequently.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PodInfo {
    /// The node name. Empty until the pod is bound.
    pub node: Box<str>,
    /// `status.phase`.
    pub phase: Phase,
    /// Whether the `Ready` condition is true.
    pub is_ready: bool,
    /// When the pod became ready, in Unix seconds.
    pub ready_since: i64,
    /// Creation time in Unix seconds.
    pub created_at: i64,
    /// Total restart count of all containers.
    pub restarts: i64,
    /// Fields for the workload controllers.
    pub workload: WorkloadInfo,
    /// The pod IP. Empty until assigned.
    pub ip: Box<str>,
    /// `spec.hostname` and `spec.subdomain`, if both are set.
    pub dns_name: Option<Box<[Box<str>; 2]>>,
    /// The named ports of the containers and sidecars.
    pub named_ports: Box<[NamedPort]>,
    /// Effective resource requests.
    pub requests: ResourceList,
    /// `spec.priority`.
    pub priority: i64,
    /// Host ports that the pod uses.
    pub host_ports: Box<[HostPort]>,
    /// Whether the pod has required pod anti-affinity terms.
    pub has_anti_affinity: bool,
}

/// The lifecycle phase of a pod.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[expect(missing_docs, reason = "named after the Kubernetes pod phases")]
pub enum Phase {
    #[default]
    Pending,
    Unknown,
    Running,
    Succeeded,
    Failed,
}

impl Phase {
    /// Returns whether the phase is `Succeeded` or `Failed`.
    #[must_use]
    pub fn is_terminal(self) -> bool {
        matches!(self, Self::Succeeded | Self::Failed)
    }
}

/// Compute resource quantities, such as a node's capacity or a pod's requests.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ResourceList {
    /// CPU in millicores.
    pub cpu_milli: i64,
    /// Bytes of memory.
    pub memory: i64,
    /// Bytes of ephemeral storage.
    pub storage: i64,
    /// All other resources, by name.
    pub extended: Box<[(Box<str>, i64)]>,
}

impl ResourceList {
    /// Returns a pod's effective `requests` or `limits`, as defined by [`pod_totals`].
    #[must_use]
    pub fn from_pod_spec(spec: &Value, kind: &str) -> Self {
        let mut resources = Self::default();
        let mut extended = Vec::new();
        for (name, amount) in pod_totals(spec, kind) {
            match name {
                "cpu" => resources.cpu_milli = amount.milli(),
                "memory" => resources.memory = amount.value(),
                "ephemeral-storage" => resources.storage = amount.value(),
                "pods" => {}
                _ => extended.push((name.into(), amount.value())),
            }
        }
        resources.extended = extended.into();
        resources
    }
}

/// Iterates over the ports of the regular containers and sidecars.
fn ports(pod: &Value) -> impl Iterator<Item = &Value> {
    let is_sidecar = |container: &&Value| text(container, "restartPolicy") == "Always";
    let sidecars = items(pod, "spec.initContainers").filter(is_sidecar);
    items(pod, "spec.containers").chain(sidecars).flat_map(|container| items(container, "ports"))
}

fn named_ports(pod: &Value) -> Box<[NamedPort]> {
    let named = |port: &Value| {
        let name = port["name"].as_str().filter(|name| !name.is_empty())?;
        Some((boxed(name), boxed(text(port, "protocol")), port["containerPort"].as_i64()?))
    };
    ports(pod).filter_map(named).collect()
}

impl PodInfo {
    pub(super) fn from_pod(pod: &Value) -> Self {
        let ready = tripod_kube_api::meta::condition(pod, "Ready");
        let ready = ready.filter(|_| is_condition_true(pod, "Ready"));
        let mut host_ports = Vec::new();
        for port in ports(pod) {
            if let Some(number) = port["hostPort"].as_i64().filter(|number| *number > 0) {
                host_ports.push((
                    boxed(text(port, "protocol")),
                    boxed(text(port, "hostIP")),
                    number,
                ));
            }
        }
        let restarts = items(pod, "status.containerStatuses")
            .filter_map(|status| status["restartCount"].as_i64());
        Self {
            node: text(pod, "spec.nodeName").into(),
            phase: match text(pod, "status.phase") {
                "Running" => Phase::Running,
                "Succeeded" => Phase::Succeeded,
                "Failed" => Phase::Failed,
                "Unknown" => Phase::Unknown,
                _ => Phase::Pending,
            },
            is_ready: ready.is_some(),
            ready_since: ready
                .and_then(|condition| time::parse(text(condition, "lastTransitionTime")))
                .unwrap_or(0),
            created_at: time::parse(text(pod, "metadata.creationTimestamp")).unwrap_or(0),
            restarts: restarts.fold(0, i64::saturating_add),
            workload: WorkloadInfo::from_pod(pod),
            ip: text(pod, "status.podIP").into(),
            dns_name: Some([text(pod, "spec.hostname"), text(pod, "spec.subdomain")])
                .filter(|parts| !parts.contains(&""))
                .map(|parts| Box::new(parts.map(boxed))),
            named_ports: named_ports(pod),
            requests: ResourceList::from_pod_spec(&pod["spec"], "requests"),
            priority: pod["spec"]["priority"].as_i64().unwrap_or(0),
            host_ports: host_ports.into(),
            has_anti_affinity: pod["spec"]["affinity"]["podAntiAffinity"][REQUIRED].is_array(),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn pod_level_requests_replace_those_of_the_containers() {
        let spec = json!({
            "containers": [{"resources": {"requests": {"cpu": "0", "memory": "1Mi"}}}],
            "resources": {"requests": {"cpu": "4000"}}, "overhead": {"cpu": "1m"},
        });
        let resources = ResourceList::from_pod_spec(&spec, "requests");
        assert_eq!((resources.cpu_milli, resources.memory), (4_000_001, 1 << 20));
    }

    #[test]
    fn pod_requests_account_for_init_containers() {
        let container =
            |cpu: &str| json!({"resources": {"requests": {"cpu": cpu, "memory": "1Mi"}}});
        let spec = json!({"containers": [container("100m"), container("200m")], "initContainers": [container("250m")]});
        let resources = ResourceList::from_pod_spec(&spec, "requests");
        assert_eq!((resources.cpu_milli, resources.memory), (300, 2 << 20));
        let spec = json!({"containers": [container("100m")], "initContainers": [container("1")]});
        assert_eq!(ResourceList::from_pod_spec(&spec, "requests").cpu_milli, 1000);
    }
}
