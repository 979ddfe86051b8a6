//! Node registration, status and heartbeat.

use std::{collections::BTreeMap, net::Ipv4Addr, time::Duration};

use k8s_openapi::{
    api::{
        coordination::v1::{Lease, LeaseSpec},
        core::v1::{
            DaemonEndpoint, Node, NodeAddress, NodeCondition, NodeDaemonEndpoints, NodeStatus,
            NodeSystemInfo,
        },
    },
    apimachinery::pkg::{
        api::resource::Quantity,
        apis::meta::v1::{MicroTime, Time},
    },
};
use kube::{
    Resource as _,
    api::{ObjectMeta, Patch, PatchParams, PostParams},
};
use serde_json::{Value, json};
use tokio::time::{Instant, MissedTickBehavior, interval};
use tripod_kube_api::usage::AGENT_VERSION_MARK;

use crate::{
    AgentContext, ApiError, Client, Error, RETRY_INTERVAL,
    client::{now, timestamp},
    cri::proto,
};

const LEASE_NAMESPACE: &str = "kube-node-lease";
/// Interval between node Lease renewals.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
/// `leaseDurationSeconds` of the node Lease.
const LEASE_DURATION_S: i32 = 40;
/// Interval between status reports when nothing has changed.
const STATUS_REPORT_INTERVAL: Duration = Duration::from_secs(300);
/// How long the runtime may fail to respond before the node is NotReady, as for the kubelet. That
/// removes its pods from Services and moves its load balancer addresses.
const RUNTIME_GRACE: Duration = Duration::from_secs(30);
/// Memory reserved for the system and excluded from allocatable.
const RESERVED_BYTES: u64 = 256 << 20;
const PODS_MAX: &str = "110";
/// Each pressure condition with the kubelet's reason and message for `False` and for `True`.
const PRESSURE_CONDITIONS: [(&str, [(&str, &str); 2]); 3] = [
    (
        "MemoryPressure",
        [
            ("KubeletHasSufficientMemory", "kubelet has sufficient memory available"),
            ("KubeletHasInsufficientMemory", "kubelet has insufficient memory available"),
        ],
    ),
    (
        "DiskPressure",
        [
            ("KubeletHasNoDiskPressure", "kubelet has no disk pressure"),
            ("KubeletHasDiskPressure", "kubelet has disk pressure"),
        ],
    ),
    (
        "PIDPressure",
        [
            ("KubeletHasSufficientPID", "kubelet has sufficient PID available"),
            ("KubeletHasInsufficientPID", "kubelet has insufficient PID available"),
        ],
    ),
];

/// Returns the source address of the route to the API server. Sends no packets.
pub(crate) fn detect_address(client: &Client) -> Option<Ipv4Addr> {
    let servers = client.config().servers;
    let targets = servers.iter().map(String::as_str).chain(["192.0.2.1:9"]);
    targets.into_iter().find_map(|target| {
        let socket = std::net::UdpSocket::bind(("0.0.0.0", 0)).ok()?;
        socket.connect(target).ok()?;
        match socket.local_addr().ok()?.ip() {
            std::net::IpAddr::V4(address)
                if !address.is_loopback() && !address.is_unspecified() =>
            {
                Some(address)
            }
            _ => None,
        }
    })
}

/// Returns the trimmed contents of a file, or an empty string if it cannot be read.
pub(crate) fn read_trimmed(path: &str) -> String {
    std::fs::read_to_string(path).map(|text| text.trim().to_owned()).unwrap_or_default()
}

/// Returns fields of `/proc/meminfo` in bytes, or zero for those that are missing.
pub(crate) fn meminfo_bytes<const N: usize>(fields: [&str; N]) -> [u64; N] {
    let info = read_trimmed("/proc/meminfo");
    fields.map(|field| {
        let line = info.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
        let kib = line.and_then(|line| line.trim().split(' ').next()?.parse::<u64>().ok());
        kib.unwrap_or(0) * 1024
    })
}

/// Returns the total memory in bytes.
pub(crate) fn total_memory() -> u64 {
    meminfo_bytes(["MemTotal"])[0]
}

pub(crate) fn capacity_and_allocatable(
    options: &crate::Options,
) -> [BTreeMap<String, Quantity>; 2] {
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZeroUsize::get);
    let disk = rustix::fs::statvfs(&options.dir).map_or(0, |disk| disk.f_blocks * disk.f_frsize);
    [0, RESERVED_BYTES].map(|reserved| {
        let amounts = [
            ("cpu", cores.to_string()),
            ("memory", format!("{}Ki", total_memory().saturating_sub(reserved) / 1024)),
            ("ephemeral-storage", format!("{}Ki", disk / 1024)),
            ("pods", PODS_MAX.to_owned()),
        ];
        amounts.map(|(name, amount)| (name.to_owned(), Quantity(amount))).into()
    })
}

/// Builds the current node status, whose conditions have no timestamps. Also returns whether the
/// runtime responded.
async fn status(agent: &AgentContext) -> (NodeStatus, bool) {
    let version = agent.runtime.version(proto::VersionRequest { version: "v1".to_owned() }).await;
    let runtime = version.as_ref().map_or_else(
        |_| "containerd://unknown".to_owned(),
        |response| format!("{}://{}", response.runtime_name, response.runtime_version),
    );
    let response = agent.runtime.status(proto::StatusRequest::default()).await;
    let has_responded = response.is_ok();
    let conditions = match response {
        Ok(response) => response.status.map(|status| status.conditions).unwrap_or_default(),
        Err(error) => vec![proto::RuntimeCondition {
            r#type: "RuntimeReady".to_owned(),
            status: false,
            reason: "RuntimeUnreachable".to_owned(),
            message: error.to_string(),
        }],
    };
    let failing = conditions.iter().find(|condition| !condition.status);
    let condition = |type_: &str, status: &str, reason: &str, message: &str| NodeCondition {
        type_: type_.to_owned(),
        status: status.to_owned(),
        reason: Some(reason.to_owned()),
        message: Some(message.to_owned()),
        ..NodeCondition::default()
    };
    let ready = match failing {
        None => condition("Ready", "True", "KubeletReady", "agent and container runtime are ready"),
        Some(failing) => condition(
            "Ready",
            "False",
            "KubeletNotReady",
            &format!("{}: {}", failing.r#type, failing.message),
        ),
    };
    let pressure = agent.evictions.pressure().borrow().clone();
    let conditions = PRESSURE_CONDITIONS.iter().map(|(condition_type, texts)| {
        let is_true = pressure.contains(condition_type);
        let (reason, message) = texts[usize::from(is_true)];
        condition(condition_type, if is_true { "True" } else { "False" }, reason, message)
    });
    let conditions: Vec<_> = conditions.chain([ready]).collect();
    let [capacity, allocatable] = capacity_and_allocatable(&agent.options);
    let addresses =
        [("InternalIP", agent.address.to_string()), ("Hostname", agent.options.name.clone())];
    let addresses =
        addresses.map(|(type_, address)| NodeAddress { type_: type_.to_owned(), address });
    let status = NodeStatus {
        capacity: Some(capacity),
        allocatable: Some(allocatable),
        conditions: Some(conditions),
        addresses: Some(addresses.into()),
        daemon_endpoints: Some(NodeDaemonEndpoints {
            kubelet_endpoint: Some(DaemonEndpoint { port: agent.metrics_port.into() }),
        }),
        node_info: Some(system_info(runtime)),
        ..NodeStatus::default()
    };
    (status, has_responded)
}

fn system_info(container_runtime_version: String) -> NodeSystemInfo {
    let release = read_trimmed("/etc/os-release");
    let os_image = release
        .lines()
        .find_map(|line| line.strip_prefix("PRETTY_NAME="))
        .unwrap_or("Linux")
        .trim_matches('"');
    NodeSystemInfo {
        machine_id: read_trimmed("/etc/machine-id"),
        system_uuid: read_trimmed("/sys/class/dmi/id/product_uuid"),
        boot_id: read_trimmed("/proc/sys/kernel/random/boot_id"),
        kernel_version: rustix::system::uname().release().to_string_lossy().into_owned(),
        os_image: os_image.to_owned(),
        container_runtime_version,
        kubelet_version: format!("v1.36.0{AGENT_VERSION_MARK}{}", env!("CARGO_PKG_VERSION")),
        operating_system: "linux".to_owned(),
        architecture: architecture().to_owned(),
        ..NodeSystemInfo::default()
    }
}

fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

pub(crate) fn pod_cidr_of(node: &Node) -> &str {
    node.spec.as_ref().and_then(|spec| spec.pod_cidr.as_deref()).unwrap_or_default()
}

/// Creates the Node or reuses the existing one, and waits until it has a pod CIDR. Reclaims
/// `previous_cidr` if it is still free.
pub(crate) async fn register(agent: &AgentContext, previous_cidr: &str) -> Result<Node, Error> {
    let (name, nodes) = (&agent.options.name, agent.client.api::<Node>());
    let labels = [("hostname", name.as_str()), ("os", "linux"), ("arch", architecture())];
    let labels = labels.map(|(key, value)| (format!("kubernetes.io/{key}"), value.to_owned()));
    let mut labels = BTreeMap::from(labels);
    labels.extend(agent.options.labels.iter().cloned());
    loop {
        let result = match nodes.get(name).await.map_err(ApiError::from) {
            Err(error) if error.is_not_found() => {
                Box::pin(create(agent, &labels, previous_cidr)).await
            }
            result => result,
        };
        match result {
            Ok(node) if !pod_cidr_of(&node).is_empty() => {
                let patch = json!({ "metadata": { "labels": labels } });
                let patched =
                    nodes.patch(name, &PatchParams::default(), &Patch::Merge(&patch)).await;
                if let Err(error) = patched.map_err(ApiError::from) {
                    tracing::warn!(%error, "failed to update node labels");
                }
                return Ok(node);
            }
            Ok(_) => tokio::time::sleep(Duration::from_millis(50)).await,
            Err(error) if error.is_transient() || error.is_conflict() => {
                tracing::info!(%error, "failed to register node; retrying");
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            Err(error) => return Err(error.into()),
        }
    }
}

async fn create(
    agent: &AgentContext,
    labels: &BTreeMap<String, String>,
    previous_cidr: &str,
) -> Result<Node, ApiError> {
    let (nodes, params) = (agent.client.api::<Node>(), PostParams::default());
    let mut node = Node::default();
    node.metadata.name = Some(agent.options.name.clone());
    node.metadata.labels = Some(labels.clone());
    let (mut status, _) = status(agent).await;
    status.conditions = Some(merge_conditions(&node, &status, &timestamp(now())));
    node.status = Some(status);
    if !previous_cidr.is_empty() {
        let request = ("tripod.io/requested-pod-cidr".to_owned(), previous_cidr.to_owned());
        node.metadata.annotations = Some([request].into());
    }
    Ok(nodes.create(&params, &node).await?)
}

async fn renew_lease(agent: &AgentContext) -> Result<(), ApiError> {
    let (name, leases) = (&agent.options.name, agent.client.namespaced::<Lease>(LEASE_NAMESPACE));
    let spec = LeaseSpec {
        holder_identity: Some(name.clone()),
        lease_duration_seconds: Some(LEASE_DURATION_S),
        renew_time: Some(MicroTime(timestamp(now()).0)),
        ..LeaseSpec::default()
    };
    let patch = json!({ "spec": spec });
    let renewed = leases.patch(name, &PatchParams::default(), &Patch::Merge(&patch)).await;
    let lease = match renewed.map_err(ApiError::from) {
        Err(error) if error.is_not_found() => {
            let metadata = ObjectMeta { name: Some(name.clone()), ..ObjectMeta::default() };
            leases.create(&PostParams::default(), &Lease { metadata, spec: Some(spec) }).await?
        }
        renewed => renewed?,
    };
    if lease.metadata.owner_references.is_none()
        && let Err(error) = set_lease_owner(agent).await
    {
        tracing::debug!(%error, "failed to set the owner of the node lease; retrying later");
    }
    Ok(())
}

/// Makes the Node the owner of its Lease, so that the Lease is deleted with it. A controller cannot
/// do this, because every write to the Lease counts as a heartbeat.
async fn set_lease_owner(agent: &AgentContext) -> Result<(), ApiError> {
    let (name, leases) = (&agent.options.name, agent.client.namespaced::<Lease>(LEASE_NAMESPACE));
    let owner = agent.client.api::<Node>().get(name).await?.owner_ref(&());
    let patch = json!({ "metadata": { "ownerReferences": owner.as_slice() } });
    leases.patch(name, &PatchParams::default(), &Patch::Merge(&patch)).await?;
    Ok(())
}

/// Writes the status if it `is_due` or the stored one is outdated. Returns whether it wrote.
async fn report(agent: &AgentContext, status: &NodeStatus, is_due: bool) -> Result<bool, ApiError> {
    let (name, nodes) = (&agent.options.name, agent.client.api::<Node>());
    let node = nodes.get(name).await?;
    if !is_due && is_current(&node, status) {
        return Ok(false);
    }
    let patch = status_patch(&node, status, &timestamp(now()));
    nodes.patch_status(name, &PatchParams::default(), &Patch::Merge(&patch)).await?;
    Ok(true)
}

/// Renews the node Lease and reports status. Returns only if the node was deleted and cannot
/// re-register with `pod_cidr`.
pub(crate) async fn heartbeat(agent: &AgentContext, pod_cidr: &str) -> Error {
    let mut ticker = interval(HEARTBEAT_INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut last: Option<(Instant, NodeStatus)> = None;
    let mut pressure = agent.evictions.pressure();
    let mut responded_at = Instant::now();
    loop {
        tokio::select! {
            _ = ticker.tick() => {}
            Ok(()) = pressure.changed() => {}
        }
        if let Err(error) = renew_lease(agent).await {
            tracing::warn!(%error, "failed to renew node lease");
            ticker.reset_after(RETRY_INTERVAL);
            continue;
        }
        let (status, has_responded) = status(agent).await;
        if has_responded {
            responded_at = Instant::now();
        } else if responded_at.elapsed() < RUNTIME_GRACE {
            continue;
        }
        let is_due = last.as_ref().is_none_or(|(reported_at, reported)| {
            *reported != status || reported_at.elapsed() >= STATUS_REPORT_INTERVAL
        });
        match report(agent, &status, is_due).await {
            Ok(true) => last = Some((Instant::now(), status)),
            Ok(false) => {}
            Err(error) if error.is_not_found() => match Box::pin(register(agent, pod_cidr)).await {
                Ok(node) if pod_cidr_of(&node) == pod_cidr => {}
                Ok(_) => {
                    let message = format!(
                        "this node was deleted and its pod CIDR {pod_cidr} was reassigned: \
                         remove its pods and restart the agent"
                    );
                    return Error::Preflight(message);
                }
                Err(error) => return error,
            },
            Err(error) if error.is_conflict() => ticker.reset_after(RETRY_INTERVAL),
            Err(error) => tracing::warn!(%error, "failed to update node status"),
        }
    }
}

/// Returns the changes to `allocatable` that make it follow the extended resources, which others
/// add to `capacity`. `None` removes a resource.
fn extended_resource_changes(node: &Node) -> BTreeMap<&str, Option<&Quantity>> {
    let Some(status) = &node.status else { return BTreeMap::new() };
    let lists = [status.capacity.as_ref(), status.allocatable.as_ref()];
    let names = lists.into_iter().flatten().flat_map(BTreeMap::keys);
    let change = |name: &String| {
        let [capacity, allocatable] = lists.map(|list| list?.get(name));
        (name.contains('/') && capacity != allocatable).then_some(capacity)
    };
    names.filter_map(|name| Some((name.as_str(), change(name)?))).collect()
}

fn stored_conditions(node: &Node) -> &[NodeCondition] {
    node.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default()
}

/// Returns whether the changes that others made to `node` need no response. For example, the leader
/// marks the conditions as unknown after missed heartbeats.
fn is_current(node: &Node, status: &NodeStatus) -> bool {
    let is_stored = |own: &NodeCondition| {
        stored_conditions(node).iter().any(|it| it.type_ == own.type_ && it.status == own.status)
    };
    status.conditions.iter().flatten().all(is_stored) && extended_resource_changes(node).is_empty()
}

/// Returns the conditions of `node`, updated with those of `status`. It keeps transition times, and
/// the conditions of others such as a node problem detector.
fn merge_conditions(node: &Node, status: &NodeStatus, now: &Time) -> Vec<NodeCondition> {
    let mut merged = stored_conditions(node).to_vec();
    for own in status.conditions.iter().flatten() {
        let stored = merged.iter_mut().find(|stored| stored.type_ == own.type_);
        let unchanged = stored.as_ref().filter(|stored| stored.status == own.status);
        let since = unchanged.and_then(|stored| stored.last_transition_time.as_ref());
        let updated = NodeCondition {
            last_heartbeat_time: Some(now.clone()),
            last_transition_time: Some(since.unwrap_or(now).clone()),
            ..own.clone()
        };
        match stored {
            Some(stored) => *stored = updated,
            None => merged.push(updated),
        }
    }
    merged
}

/// Returns the merge patch that writes `status` to `node`, unless that has changed.
fn status_patch(node: &Node, status: &NodeStatus, now: &Time) -> Value {
    let status =
        NodeStatus { conditions: Some(merge_conditions(node, status, now)), ..status.clone() };
    let metadata = json!({ "resourceVersion": node.metadata.resource_version });
    let mut patch = json!({ "metadata": metadata, "status": status });
    // A removal is a null, which the typed status cannot express.
    for (name, amount) in extended_resource_changes(node) {
        patch["status"]["allocatable"][name] = json!(amount);
    }
    patch
}

#[cfg(test)]
mod tests {
    use tripod_kube_api::meta::condition;

    use super::*;

    fn own_status() -> NodeStatus {
        let ready = json!({ "type": "Ready", "status": "True" });
        let status = json!({ "allocatable": { "memory": "1" }, "conditions": [ready] });
        serde_json::from_value(status).unwrap()
    }

    fn typed(node: &Value) -> Node {
        serde_json::from_value(node.clone()).unwrap()
    }

    #[test]
    fn extended_resources_become_allocatable_until_they_are_removed() {
        let mut node = json!({ "status": own_status() });
        node["status"]["capacity"] = json!({ "memory": "2" });
        assert!(is_current(&typed(&node), &own_status()));
        node["status"]["capacity"]["a.test/added"] = "3".into();
        node["status"]["allocatable"]["a.test/removed"] = "1".into();
        assert!(!is_current(&typed(&node), &own_status()));
        let expected = json!({ "memory": "1", "a.test/added": "3", "a.test/removed": null });
        let patch = status_patch(&typed(&node), &own_status(), &timestamp(0));
        assert_eq!(patch["status"]["allocatable"], expected);
    }

    #[test]
    fn report_keeps_foreign_conditions_and_transition_times() {
        let (old, new) = (timestamp(1), timestamp(2));
        for (stored, since) in [("True", &old), ("Unknown", &new)] {
            let ready = json!({ "type": "Ready", "status": stored, "lastTransitionTime": old });
            let node = json!({ "status": { "conditions": [{ "type": "KernelDeadlock" }, ready] } });
            assert_eq!(is_current(&typed(&node), &own_status()), stored == "True");
            let patch = status_patch(&typed(&node), &own_status(), &new);
            assert!(condition(&patch, "KernelDeadlock").is_some());
            assert_eq!(condition(&patch, "Ready").unwrap()["lastTransitionTime"], json!(since));
        }
    }
}
