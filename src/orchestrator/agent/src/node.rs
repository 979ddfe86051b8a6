//! Node registration, status and heartbeat.

use std::{collections::BTreeMap, net::Ipv4Addr, time::Duration};

use serde_json::{Value, json};
use tokio::time::{Instant, MissedTickBehavior, interval};
use tripod_kube_api::{
    meta::{condition, items, set_condition, text},
    time::{format, format_micro},
};

use crate::{AgentContext, Client, Error, RETRY_INTERVAL, client::now, cri::proto};

/// Interval between node Lease renewals.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
/// `leaseDurationSeconds` of the node Lease.
const LEASE_DURATION_S: i64 = 40;
/// Interval between status reports when nothing has changed.
const STATUS_REPORT_INTERVAL: Duration = Duration::from_secs(300);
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

pub(crate) fn capacity_and_allocatable(options: &crate::Options) -> [Value; 2] {
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZeroUsize::get);
    let disk = rustix::fs::statvfs(&options.dir).map_or(0, |disk| disk.f_blocks * disk.f_frsize);
    [0, RESERVED_BYTES].map(|reserved| {
        json!({
            "cpu": cores.to_string(), "memory": format!("{}Ki", total_memory().saturating_sub(reserved) / 1024),
            "ephemeral-storage": format!("{}Ki", disk / 1024), "pods": PODS_MAX,
        })
    })
}

/// Builds the current node status.
async fn status(agent: &AgentContext) -> Value {
    let version = agent.runtime.version(proto::VersionRequest { version: "v1".to_owned() }).await;
    let runtime = version.as_ref().map_or_else(
        |_| "containerd://unknown".to_owned(),
        |response| format!("{}://{}", response.runtime_name, response.runtime_version),
    );
    let conditions = match agent.runtime.status(proto::StatusRequest {}).await {
        Ok(response) => response.status.map(|status| status.conditions).unwrap_or_default(),
        Err(error) => vec![proto::RuntimeCondition {
            r#type: "RuntimeReady".to_owned(),
            status: false,
            reason: "RuntimeUnreachable".to_owned(),
            message: error.to_string(),
        }],
    };
    let failing = conditions.iter().find(|condition| !condition.status);
    let timestamp = format(now());
    let condition = |condition_type: &str, status: &str, reason: &str, message: &str| {
        json!({ "type": condition_type, "status": status, "reason": reason, "message": message, "lastHeartbeatTime": timestamp,
                "lastTransitionTime": timestamp })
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
    let conditions: Vec<Value> = conditions.chain([ready]).collect();
    let [capacity, allocatable] = capacity_and_allocatable(&agent.options);
    let system = rustix::system::uname();
    let release = read_trimmed("/etc/os-release");
    let os_image = release
        .lines()
        .find_map(|line| line.strip_prefix("PRETTY_NAME="))
        .unwrap_or("Linux")
        .trim_matches('"');
    json!({
        "capacity": capacity, "allocatable": allocatable,
        "conditions": conditions,
        "addresses": [
            { "type": "InternalIP", "address": agent.address.to_string() },
            { "type": "Hostname", "address": agent.options.name },
        ],
        "nodeInfo": {
            "machineID": read_trimmed("/etc/machine-id"), "systemUUID": read_trimmed("/sys/class/dmi/id/product_uuid"),
            "bootID": read_trimmed("/proc/sys/kernel/random/boot_id"), "kernelVersion": system.release().to_string_lossy(),
            "osImage": os_image, "containerRuntimeVersion": runtime, "kubeletVersion": concat!("v1.36.0-tripod.", env!("CARGO_PKG_VERSION")),
            "kubeProxyVersion": "", "operatingSystem": "linux", "architecture": architecture(),
        },
    })
}

fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

/// Creates the Node or reuses the existing one, and waits until it has a pod CIDR. Reclaims
/// `previous_cidr` if it is still free.
pub(crate) async fn register(agent: &AgentContext, previous_cidr: &str) -> Result<Value, Error> {
    let name = &agent.options.name;
    let mut labels = json!({
        "kubernetes.io/hostname": name, "kubernetes.io/os": "linux", "kubernetes.io/arch": architecture(),
    });
    for (key, value) in &agent.options.labels {
        labels[key] = value.clone().into();
    }
    let path = format!("/api/v1/nodes/{name}");
    loop {
        let result = match agent.client.get(&path).await {
            Err(error) if error.is_not_found() => {
                let mut node = json!({
                    "apiVersion": "v1", "kind": "Node", "metadata": { "name": name, "labels": labels },
                    "status": status(agent).await,
                });
                let is_free = |nodes: Value| {
                    items(&nodes, "items").all(|other| text(other, "spec.podCIDR") != previous_cidr)
                };
                // If the list fails, assume the CIDR is taken.
                if !previous_cidr.is_empty()
                    && agent.client.get("/api/v1/nodes").await.is_ok_and(is_free)
                {
                    node["spec"] = json!({ "podCIDR": previous_cidr, "podCIDRs": [previous_cidr] });
                }
                match agent.client.create("/api/v1/nodes", &node).await {
                    // Admission refuses a CIDR that is no longer available.
                    Err(error) if error.code == 403 && node["spec"].is_object() => {
                        node["spec"] = json!({});
                        agent.client.create("/api/v1/nodes", &node).await
                    }
                    result => result,
                }
            }
            result => result,
        };
        match result {
            Ok(node) if !text(&node, "spec.podCIDR").is_empty() => {
                let patch = json!({ "metadata": { "labels": labels } });
                if let Err(error) = agent.client.merge_patch(&path, &patch).await {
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

/// Makes the Node the owner of its Lease, so that the Lease is deleted with it. A controller cannot
/// do this, because every write to the Lease counts as a heartbeat.
async fn set_lease_owner(agent: &AgentContext, lease_path: &str) -> Result<Value, crate::ApiError> {
    let name = &agent.options.name;
    let node = agent.client.get(&format!("/api/v1/nodes/{name}")).await?;
    let owner =
        json!({ "apiVersion": "v1", "kind": "Node", "name": name, "uid": node["metadata"]["uid"] });
    agent
        .client
        .merge_patch(lease_path, &json!({ "metadata": { "ownerReferences": [owner] } }))
        .await
}

/// Renews the node Lease and reports status. Returns only if the node was deleted and cannot
/// re-register with `pod_cidr`.
pub(crate) async fn heartbeat(agent: &AgentContext, pod_cidr: &str) -> Error {
    let name = &agent.options.name;
    let leases_path = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
    let mut ticker = interval(HEARTBEAT_INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut reported_at, mut last) = (None::<Instant>, Value::Null);
    let mut pressure = agent.evictions.pressure();
    loop {
        tokio::select! {
            _ = ticker.tick() => {}
            Ok(()) = pressure.changed() => {}
        }
        let timestamp = format_micro(now() * 1_000_000);
        let lease = json!({
            "apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": { "name": name },
            "spec": { "holderIdentity": name, "leaseDurationSeconds": LEASE_DURATION_S, "renewTime": timestamp },
        });
        let mut renewed = agent
            .client
            .merge_patch(&format!("{leases_path}/{name}"), &json!({ "spec": lease["spec"] }))
            .await;
        if renewed.as_ref().is_err_and(crate::ApiError::is_not_found) {
            renewed = agent.client.create(leases_path, &lease).await;
        }
        if renewed.as_ref().is_ok_and(|lease| lease["metadata"]["ownerReferences"].is_null())
            && let Err(error) = set_lease_owner(agent, &format!("{leases_path}/{name}")).await
        {
            tracing::debug!(%error, "failed to set the owner of the node lease; retrying later");
        }
        if let Err(error) = renewed {
            tracing::warn!(%error, "failed to renew node lease");
            ticker.reset_after(RETRY_INTERVAL);
            continue;
        }
        let status = status(agent).await;
        let stripped = strip_timestamps(&status);
        let is_due = stripped != last
            || reported_at.is_none_or(|instant| instant.elapsed() >= STATUS_REPORT_INTERVAL);
        let path = format!("/api/v1/nodes/{name}");
        let reported = match agent.client.get(&path).await {
            Ok(node) if !is_due && is_current(&node, &status) => continue,
            Ok(node) => {
                let patch = status_patch(&node, status);
                agent.client.merge_patch(&format!("{path}/status"), &patch).await
            }
            Err(error) => Err(error),
        };
        match reported {
            Ok(_) => (reported_at, last) = (Some(Instant::now()), stripped),
            Err(error) if error.is_not_found() => match register(agent, pod_cidr).await {
                Ok(node) if text(&node, "spec.podCIDR") == pod_cidr => {}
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
/// add to `capacity`. A null value removes a resource.
fn extended_resource_changes(node: &Value) -> BTreeMap<&str, &Value> {
    let (capacity, allocatable) = (&node["status"]["capacity"], &node["status"]["allocatable"]);
    let lists = [capacity, allocatable].into_iter().filter_map(Value::as_object);
    let names = lists.flat_map(|list| list.keys()).map(String::as_str);
    let changed = names.filter(|name| name.contains('/') && capacity[*name] != allocatable[*name]);
    changed.map(|name| (name, &capacity[name])).collect()
}

/// Returns whether the changes that others made to `node` need no response. For example, the leader
/// marks the conditions as unknown after missed heartbeats.
fn is_current(node: &Value, status: &Value) -> bool {
    let is_stored = |own: &Value| {
        condition(node, text(own, "type")).is_some_and(|stored| stored["status"] == own["status"])
    };
    items(status, "conditions").all(is_stored) && extended_resource_changes(node).is_empty()
}

/// Returns the merge patch that writes `status` to `node`. It keeps transition times, and the
/// conditions of others such as a node problem detector.
fn status_patch(node: &Value, mut status: Value) -> Value {
    let stored: Vec<&Value> = items(node, "status.conditions").collect();
    let mut merged = json!({ "status": { "conditions": stored } });
    for own in items(&status, "conditions") {
        set_condition(&mut merged, own.clone());
    }
    status["conditions"] = merged["status"]["conditions"].take();
    for (name, amount) in extended_resource_changes(node) {
        status["allocatable"][name] = amount.clone();
    }
    json!({ "metadata": { "resourceVersion": node["metadata"]["resourceVersion"] }, "status": status })
}

/// Returns the status without condition timestamps, for comparison.
fn strip_timestamps(status: &Value) -> Value {
    let mut stripped = status.clone();
    for condition in stripped["conditions"].as_array_mut().into_iter().flatten() {
        for field in ["lastHeartbeatTime", "lastTransitionTime"] {
            condition[field] = Value::Null;
        }
    }
    stripped
}

#[cfg(test)]
mod tests {
    use super::*;

    fn own_status() -> Value {
        let ready = json!({ "type": "Ready", "status": "True", "lastTransitionTime": "new" });
        json!({ "allocatable": { "memory": "1" }, "conditions": [ready] })
    }

    #[test]
    fn extended_resources_become_allocatable_until_they_are_removed() {
        let mut node = json!({ "status": own_status() });
        node["status"]["capacity"] = json!({ "memory": "2" });
        assert!(is_current(&node, &own_status()));
        node["status"]["capacity"]["a.test/added"] = "3".into();
        node["status"]["allocatable"]["a.test/removed"] = "1".into();
        assert!(!is_current(&node, &own_status()));
        let expected = json!({ "memory": "1", "a.test/added": "3", "a.test/removed": null });
        assert_eq!(status_patch(&node, own_status())["status"]["allocatable"], expected);
    }

    #[test]
    fn report_keeps_foreign_conditions_and_transition_times() {
        for (stored, since) in [("True", "old"), ("Unknown", "new")] {
            let ready = json!({ "type": "Ready", "status": stored, "lastTransitionTime": "old" });
            let node = json!({ "status": { "conditions": [{ "type": "KernelDeadlock" }, ready] } });
            assert_eq!(is_current(&node, &own_status()), stored == "True");
            let patch = status_patch(&node, own_status());
            assert!(condition(&patch, "KernelDeadlock").is_some());
            assert_eq!(condition(&patch, "Ready").unwrap()["lastTransitionTime"], since);
        }
    }
}
