//! This machine as a node: what it has, that it lives.

use std::{net::Ipv4Addr, time::Duration};

use serde_json::{Value, json};
use tokio::time::{Instant, MissedTickBehavior, interval};
use tripod_kube_api::{
    meta::{items, text},
    time::{format, format_micro},
};

use crate::{Client, Error, Parts, RETRY, client::now, cri::proto};

/// Time between two heartbeats.
const BEAT: Duration = Duration::from_secs(10);
/// How long one counts, in seconds, for those who read the lease.
const LEASE_S: i64 = 40;
/// Time between two reports of the whole status without a change.
const REPORT: Duration = Duration::from_secs(300);
/// Memory kept from pods: for the machine itself.
const RESERVED_BYTES: u64 = 256 << 20;
const PODS_MAX: &str = "110";

/// The address from which this machine reaches the API server; no packet is sent.
pub(crate) fn own_address(client: &Client) -> Option<Ipv4Addr> {
    let servers = client.access().servers;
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

fn file(path: &str) -> String {
    std::fs::read_to_string(path).map(|text| text.trim().to_owned()).unwrap_or_default()
}

/// Bytes of memory, from `/proc/meminfo`.
pub(crate) fn memory() -> u64 {
    let info = file("/proc/meminfo");
    let line = info.lines().find_map(|line| line.strip_prefix("MemTotal:"));
    let kib = line.and_then(|line| line.trim().split(' ').next()?.parse::<u64>().ok());
    kib.unwrap_or(0) * 1024
}

pub(crate) fn amounts(options: &crate::Options) -> [Value; 2] {
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZeroUsize::get);
    let disk = rustix::fs::statvfs(&options.dir).map_or(0, |disk| disk.f_blocks * disk.f_frsize);
    [0, RESERVED_BYTES].map(|reserved| {
        json!({
            "cpu": cores.to_string(), "memory": format!("{}Ki", memory().saturating_sub(reserved) / 1024),
            "ephemeral-storage": format!("{}Ki", disk / 1024), "pods": PODS_MAX,
        })
    })
}

/// The whole status as it is now.
async fn status(parts: &Parts) -> Value {
    let version = parts.engine.version(proto::VersionRequest { version: "v1".to_owned() }).await;
    let engine = version.as_ref().map_or_else(
        |_| "containerd://unknown".to_owned(),
        |found| format!("{}://{}", found.runtime_name, found.runtime_version),
    );
    let conditions = match parts.engine.status(proto::StatusRequest {}).await {
        Ok(answer) => answer.status.map(|status| status.conditions).unwrap_or_default(),
        Err(error) => vec![proto::RuntimeCondition {
            r#type: "RuntimeReady".to_owned(),
            status: false,
            reason: "EngineDoesNotAnswer".to_owned(),
            message: error.to_string(),
        }],
    };
    let wrong = conditions.iter().find(|one| !one.status);
    let moment = format(now());
    let condition = |of_type: &str, status: &str, reason: &str, message: &str| {
        json!({ "type": of_type, "status": status, "reason": reason, "message": message, "lastHeartbeatTime": moment,
                "lastTransitionTime": moment })
    };
    let ready = match wrong {
        None => condition("Ready", "True", "KubeletReady", "the agent and its engine are ready"),
        Some(wrong) => condition(
            "Ready",
            "False",
            "KubeletNotReady",
            &format!("{}: {}", wrong.r#type, wrong.message),
        ),
    };
    let [capacity, allocatable] = amounts(&parts.options);
    let system = rustix::system::uname();
    let release = file("/etc/os-release");
    let name = release
        .lines()
        .find_map(|line| line.strip_prefix("PRETTY_NAME="))
        .unwrap_or("Linux")
        .trim_matches('"');
    json!({
        "capacity": capacity, "allocatable": allocatable,
        "conditions": [
            condition("MemoryPressure", "False", "KubeletHasSufficientMemory", "there is memory"),
            condition("DiskPressure", "False", "KubeletHasNoDiskPressure", "there is space"),
            condition("PIDPressure", "False", "KubeletHasSufficientPID", "there is room for processes"),
            ready,
        ],
        "addresses": [
            { "type": "InternalIP", "address": parts.address.to_string() },
            { "type": "Hostname", "address": parts.options.name },
        ],
        "nodeInfo": {
            "machineID": file("/etc/machine-id"), "systemUUID": file("/sys/class/dmi/id/product_uuid"),
            "bootID": file("/proc/sys/kernel/random/boot_id"), "kernelVersion": system.release().to_string_lossy(),
            "osImage": name, "containerRuntimeVersion": engine, "kubeletVersion": concat!("v1.36.0-tripod.", env!("CARGO_PKG_VERSION")),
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

/// Makes the node, or takes it up again; returns once it has its range of pod addresses: the one that it `had`, if that is
/// still free.
pub(crate) async fn register(parts: &Parts, had: &str) -> Result<Value, Error> {
    let name = &parts.options.name;
    let mut labels = json!({
        "kubernetes.io/hostname": name, "kubernetes.io/os": "linux", "kubernetes.io/arch": architecture(),
    });
    for (key, value) in &parts.options.labels {
        labels[key] = value.clone().into();
    }
    let path = format!("/api/v1/nodes/{name}");
    loop {
        let found = match parts.client.get(&path).await {
            Err(error) if error.is_not_found() => {
                let mut node = json!({
                    "apiVersion": "v1", "kind": "Node", "metadata": { "name": name, "labels": labels },
                    "status": status(parts).await,
                });
                let is_free = |others: Value| {
                    items(&others, "items").all(|one| text(one, "spec.podCIDR") != had)
                };
                // Where nobody says so it is not free.
                if !had.is_empty() && parts.client.get("/api/v1/nodes").await.is_ok_and(is_free) {
                    node["spec"] = json!({ "podCIDR": had, "podCIDRs": [had] });
                }
                parts.client.create("/api/v1/nodes", &node).await
            }
            found => found,
        };
        match found {
            Ok(node) if !text(&node, "spec.podCIDR").is_empty() => {
                let change = json!({ "metadata": { "labels": labels } });
                if let Err(error) = parts.client.merge(&path, &change).await {
                    tracing::warn!(%error, "the node keeps its old labels");
                }
                return Ok(node);
            }
            Ok(_) => tokio::time::sleep(Duration::from_millis(50)).await,
            Err(error) if error.is_passing() || error.is_conflict() => {
                tracing::info!(%error, "the node is not registered yet");
                tokio::time::sleep(RETRY).await;
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// Says that the node lives, again and again; returns when the cluster no longer wants it, or has given its `range` away.
pub(crate) async fn beat(parts: &Parts, range: &str) -> Error {
    let name = &parts.options.name;
    let all = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
    let mut beats = interval(BEAT);
    beats.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut reported, mut last) = (None::<Instant>, Value::Null);
    loop {
        beats.tick().await;
        let moment = format_micro(now() * 1_000_000);
        let lease = json!({
            "apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": { "name": name },
            "spec": { "holderIdentity": name, "leaseDurationSeconds": LEASE_S, "renewTime": moment },
        });
        let mut beaten =
            parts.client.merge(&format!("{all}/{name}"), &json!({ "spec": lease["spec"] })).await;
        if beaten.as_ref().is_err_and(crate::ApiError::is_not_found) {
            beaten = parts.client.create(all, &lease).await;
        }
        if let Err(error) = beaten {
            tracing::warn!(%error, "the heartbeat did not arrive");
            beats.reset_after(RETRY);
            continue;
        }
        let status = status(parts).await;
        let essence = essence(&status);
        if essence == last && reported.is_some_and(|at| at.elapsed() < REPORT) {
            // A leader that missed us says so in the status: then it is to be corrected at once.
            let known = parts.client.get(&format!("/api/v1/nodes/{name}")).await;
            if known.is_ok_and(|node| tripod_kube_api::meta::is_true(&node, "Ready")) {
                continue;
            }
        }
        match parts
            .client
            .merge(&format!("/api/v1/nodes/{name}/status"), &json!({ "status": status }))
            .await
        {
            Ok(_) => (reported, last) = (Some(Instant::now()), essence),
            Err(error) if error.is_not_found() => match register(parts, range).await {
                Ok(node) if text(&node, "spec.podCIDR") == range => {}
                Ok(_) => {
                    let why = format!(
                        "this node was deleted, and another one has its pod addresses, {range}: remove its pods and \
                             start it again"
                    );
                    return Error::Unfit(why);
                }
                Err(error) => return error,
            },
            Err(error) => tracing::warn!(%error, "the status did not arrive"),
        }
    }
}

/// A status without its times.
fn essence(status: &Value) -> Value {
    let mut rest = status.clone();
    for condition in rest["conditions"].as_array_mut().into_iter().flatten() {
        for field in ["lastHeartbeatTime", "lastTransitionTime"] {
            condition[field] = Value::Null;
        }
    }
    rest
}
