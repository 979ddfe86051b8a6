//! The kubelet's `/metrics`, `/metrics/cadvisor` and `/stats/summary`, as far as the standard
//! dashboards use them. They are measured for each request.

pub(crate) mod server;

use std::{collections::BTreeMap, fmt::Display, time::Duration};

use k8s_openapi::api::core::v1::ObjectReference;
use serde_json::{Value, json};
use tokio::sync::Mutex;
use tripod_common::prometheus;
use tripod_kube_api::time;

use crate::{
    AgentContext, cgroups,
    cri::{CriError, proto},
    informer::key_of,
    local_volumes, node,
    pod::POD_UID_LABEL,
    stats::{self, ContainerSample},
};

/// How long a request waits for the others.
const TURN_TIMEOUT: Duration = Duration::from_secs(10);
/// The columns of `/proc/net/dev` that cAdvisor reports.
const NETWORK_COLUMNS: [(usize, &str); 8] = [
    (0, "receive_bytes"),
    (1, "receive_packets"),
    (2, "receive_errors"),
    (3, "receive_packets_dropped"),
    (8, "transmit_bytes"),
    (9, "transmit_packets"),
    (10, "transmit_errors"),
    (11, "transmit_packets_dropped"),
];

/// Prometheus's text format, which keeps the samples of a family together.
#[derive(Default)]
struct Exposition(BTreeMap<String, String>);

impl Exposition {
    fn add(&mut self, name: &str, labels: &[(&str, &str)], value: impl Display) {
        let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
        let text = self.0.entry(name.to_owned()).or_default();
        if text.is_empty() {
            prometheus::family(text, name, kind, "");
        }
        prometheus::sample(text, name, &prometheus::labels(labels.iter().copied()), value);
    }

    fn finish(self) -> String {
        self.0.into_values().collect()
    }
}

/// A ready sandbox and its running containers, by ID.
struct RunningPod {
    sandbox_id: String,
    metadata: proto::PodSandboxMetadata,
    containers: BTreeMap<String, ContainerSample>,
}

/// Returns the document at a `path` of the kubelet's API.
///
/// # Errors
/// Fails if there is no such document, or if the runtime does not respond.
pub(crate) async fn render(agent: &AgentContext, path: &str) -> Result<String, String> {
    // Many scrapers must not multiply the load on the runtime.
    static TURN: Mutex<()> = Mutex::const_new(());
    let turn = tokio::time::timeout(TURN_TIMEOUT, TURN.lock()).await;
    let _turn = turn.map_err(|_| "an earlier request still waits for containerd")?;
    let pods = running_pods(agent).await.map_err(|error| format!("containerd: {error}"))?;
    match path {
        "/metrics" => Ok(kubelet(agent, &pods)),
        "/metrics/cadvisor" => Ok(cadvisor(agent, &pods).await),
        "/stats/summary" => Ok(summary(agent, &pods).to_string()),
        _ => Err(format!("{path} not found")),
    }
}

async fn running_pods(agent: &AgentContext) -> Result<Vec<RunningPod>, CriError> {
    let mut samples = stats::sample_containers(&agent.runtime).await?;
    samples.retain(|_, sample| sample.cpu_total_ns.is_some());
    let sandboxes = agent.runtime.list_pod_sandbox(proto::ListPodSandboxRequest {}).await?.items;
    let ready = i32::from(proto::PodSandboxState::SandboxReady);
    let to_pod = |sandbox: proto::PodSandbox| {
        let uid = sandbox.labels.get(POD_UID_LABEL).filter(|_| sandbox.state == ready)?;
        let containers = samples.iter().filter(|(_, sample)| sample.pod_uid == *uid);
        let containers = containers.map(|(id, sample)| (id.clone(), sample.clone())).collect();
        Some(RunningPod { sandbox_id: sandbox.id, metadata: sandbox.metadata?, containers })
    };
    Ok(sandboxes.into_iter().filter_map(to_pod).collect())
}

fn kubelet(agent: &AgentContext, pods: &[RunningPod]) -> String {
    let mut out = Exposition::default();
    out.add("kubelet_node_name", &[("node", &agent.options.name)], 1);
    out.add("kubelet_running_pods", &[], pods.len());
    let containers: usize = pods.iter().map(|pod| pod.containers.len()).sum();
    out.add("kubelet_running_containers", &[("container_state", "running")], containers);
    let volumes: Vec<_> = agent.informers.local_volumes().store().iter().cloned().collect();
    for volume in volumes {
        let is_bound = volume.status.as_ref().and_then(|it| it.phase.as_deref()) == Some("Bound");
        let claim = volume.spec.as_ref().and_then(|it| it.claim_ref.as_ref()).filter(|_| is_bound);
        let Some(ObjectReference { namespace: Some(namespace), name: Some(name), .. }) = claim
        else {
            continue;
        };
        let Ok(dir) = local_volumes::directory(agent, key_of(&*volume).1) else { continue };
        // As for the kubelet's local volumes, these are the figures of the whole file system.
        let Ok(disk) = rustix::fs::statvfs(dir) else { continue };
        let labels = [("namespace", namespace.as_str()), ("persistentvolumeclaim", name)];
        for (name, value) in [
            ("capacity_bytes", disk.f_blocks * disk.f_frsize),
            ("available_bytes", disk.f_bavail * disk.f_frsize),
            ("used_bytes", disk.f_blocks.saturating_sub(disk.f_bfree) * disk.f_frsize),
            ("inodes", disk.f_files),
            ("inodes_free", disk.f_ffree),
            ("inodes_used", disk.f_files.saturating_sub(disk.f_ffree)),
        ] {
            out.add(&format!("kubelet_volume_stats_{name}"), &labels, value);
        }
    }
    out.finish()
}

async fn cadvisor(agent: &AgentContext, pods: &[RunningPod]) -> String {
    let mut out = Exposition::default();
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    out.add("machine_cpu_cores", &[], cores);
    out.add("machine_memory_bytes", &[], node::total_memory());
    for RunningPod { sandbox_id, metadata, containers } in pods {
        let pod = [("namespace", metadata.namespace.as_str()), ("pod", &metadata.name)];
        for (id, sample) in containers {
            // The container may have exited since it was listed.
            let Some((pid, image)) = agent.runtime.container_process(id).await else { continue };
            let (cgroup, counters) = cgroups::read_counters(pid);
            let own = [
                ("container", sample.name.as_str()),
                ("id", &cgroup),
                ("image", &image),
                ("name", id),
            ];
            let labels = [&own[..], &pod].concat();
            let cpu = Duration::from_nanos(sample.cpu_total_ns.unwrap_or(0));
            let cpu_labels = [&labels[..], &[("cpu", "total")]].concat();
            out.add("container_cpu_usage_seconds_total", &cpu_labels, cpu.as_secs_f64());
            out.add("container_memory_working_set_bytes", &labels, sample.memory_bytes);
            out.add("container_fs_usage_bytes", &labels, sample.layer_bytes);
            for ((name, device), value) in counters {
                let (device, mut labels) =
                    (device.as_deref().map(cgroups::device_path), labels.clone());
                labels.extend(device.as_deref().map(|path| ("device", path)));
                out.add(&format!("container_{name}"), &labels, value);
            }
        }
        let Some(pid) = agent.runtime.sandbox_pid(sandbox_id).await else { continue };
        let devices = node::read_trimmed(&format!("/proc/{pid}/net/dev"));
        for (interface, columns) in devices.lines().filter_map(|line| line.trim().split_once(':')) {
            // A pod on the host's network sees one `veth` for each of the others.
            if interface == "lo" || interface.starts_with("veth") {
                continue;
            }
            let labels = [&pod[..], &[("interface", interface), ("name", sandbox_id)]].concat();
            let columns: Vec<_> = columns.split_whitespace().collect();
            for (index, name) in NETWORK_COLUMNS {
                if let Some(value) = columns.get(index).and_then(|it| it.parse::<u64>().ok()) {
                    out.add(&format!("container_network_{name}_total"), &labels, value);
                }
            }
        }
    }
    out.finish()
}

fn summary(agent: &AgentContext, pods: &[RunningPod]) -> Value {
    let now = time::format(crate::client::now());
    let usage = |cpu_ns: u64, memory_bytes: u64| {
        let cpu = json!({ "time": now, "usageCoreNanoSeconds": cpu_ns });
        json!({ "cpu": cpu, "memory": { "time": now, "workingSetBytes": memory_bytes } })
    };
    let container = |sample: &ContainerSample| {
        let mut stats = usage(sample.cpu_total_ns.unwrap_or(0), sample.memory_bytes);
        stats["name"] = sample.name.as_str().into();
        stats["rootfs"] =
            json!({ "usedBytes": sample.layer_bytes, "inodesUsed": sample.layer_inodes });
        stats
    };
    let pod = |RunningPod { metadata, containers, .. }: &RunningPod| {
        let proto::PodSandboxMetadata { name, namespace, uid, .. } = metadata;
        let containers: Value = containers.values().map(container).collect();
        json!({ "podRef": { "name": name, "namespace": namespace, "uid": uid }, "containers": containers })
    };
    let (cpu_ns, memory_bytes) = stats::sample_node();
    let mut node = usage(cpu_ns, memory_bytes);
    node["nodeName"] = agent.options.name.as_str().into();
    json!({ "node": node, "pods": pods.iter().map(pod).collect::<Value>() })
}
