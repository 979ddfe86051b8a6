//! The per-pod worker. It observes the runtime, gets the next step from [`plan`], executes it and
//! reports status.

pub(crate) mod config;
mod environment;
mod handlers;
mod plan;
mod probes;
mod status;
mod steps;
mod subpaths;
pub(crate) mod volumes;

use std::{collections::BTreeMap, path::PathBuf, sync::Arc, time::Duration};

use plan::{ContainerExit, ContainerInstance, ObservedPod, Step, WorkerState};
use probes::Probes;
use serde_json::{Value, json};
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep_until},
};
use tripod_kube_api::meta::{is_terminating, items, text};

use crate::{
    AgentContext, RETRY_INTERVAL,
    cri::{CriError, proto},
    log_files,
    network::Network,
};

/// Labels that map sandboxes and containers back to their pod.
pub(crate) const POD_UID_LABEL: &str = "io.kubernetes.pod.uid";
pub(crate) const POD_NAME_LABEL: &str = "io.kubernetes.pod.name";
pub(crate) const POD_NAMESPACE_LABEL: &str = "io.kubernetes.pod.namespace";
/// Maximum time between syncs of a pod.
const RESYNC_INTERVAL: Duration = Duration::from_secs(30);
/// Seconds the runtime may take to report that a failed container was OOM-killed.
const EXIT_REASON_DELAY_S: i64 = 3;
/// Interval between refreshes of ConfigMap and Secret volumes.
const VOLUME_REFRESH_INTERVAL: Duration = Duration::from_secs(60);

/// Returns the pod's data directory.
pub(crate) fn pod_dir(agent: &AgentContext, uid: &str) -> PathBuf {
    agent.options.dir.join("pods").join(uid)
}

/// Returns the pod's log directory.
pub(crate) fn pod_log_dir(agent: &AgentContext, uid: &str) -> PathBuf {
    agent.options.dir.join("logs").join(uid)
}

/// Manages one pod until it has been removed from this node.
pub(crate) struct Worker {
    pub(crate) agent: AgentContext,
    pub(crate) network: Network,
    pub(crate) uid: String,
    /// The desired pod, or `None` once it is deleted from the API server.
    pub(crate) desired: watch::Receiver<Option<Arc<Value>>>,
    /// Notified when the pod's sandboxes or containers change.
    pub(crate) runtime_changed: Arc<Notify>,
}

impl Worker {
    pub(crate) async fn run(mut self) {
        let mut worker_state = WorkerState::default();
        let probe_changed = Arc::new(Notify::new());
        let mut probes = Probes::new(self.agent.clone(), Arc::clone(&probe_changed));
        let (mut reported, mut refreshed_at) = (Value::Null, Instant::now());
        loop {
            let pod = self.desired.borrow_and_update().clone();
            let observed = match self.observe(&mut worker_state).await {
                Ok(observed) => observed,
                Err(error) => {
                    tracing::debug!(%error, uid = self.uid, "failed to get pod state from container runtime");
                    tokio::time::sleep(Duration::from_secs(1)).await;
                    continue;
                }
            };
            if let Some(pod) = &pod {
                probes.sync(pod, &observed);
            }
            if let Some(pod) = pod.as_deref().filter(|_| reported.is_null()) {
                self.link_logs(pod, &observed);
            }
            worker_state.probes = probes.results();
            let now = crate::client::now();
            let step = plan::next(pod.as_deref(), &observed, &worker_state, now);
            let mut is_reported = true;
            if let Some(pod) = &pod {
                let status = status::build(pod, &observed, &worker_state, self.agent.address, now);
                // Once the containers are removed, keep the last reported status.
                let is_cleaned_up = is_terminating(pod) && observed.containers.is_empty();
                if status != reported && !is_cleaned_up {
                    is_reported = self.report_status(pod, &status).await;
                    if is_reported {
                        self.record_backoff_events(pod, &reported, &status);
                        reported = status;
                    }
                }
            }
            let is_final =
                observed.containers.iter().all(|container| is_status_final(container, now));
            let delay = match step {
                Step::Wait(delay) if is_reported && is_final => {
                    delay.unwrap_or(RESYNC_INTERVAL).min(RESYNC_INTERVAL)
                }
                Step::Wait(delay) => delay.unwrap_or(RETRY_INTERVAL).min(RETRY_INTERVAL),
                Step::Done => {
                    if self.finish(pod.as_deref()).await {
                        return;
                    }
                    Duration::from_secs(1)
                }
                step => {
                    self.execute(step, pod.as_deref(), &observed, &mut worker_state).await;
                    continue;
                }
            };
            if let Some(pod) = pod.as_deref().filter(|_| {
                refreshed_at.elapsed() >= VOLUME_REFRESH_INTERVAL
                    && observed.has_running_containers()
            }) {
                refreshed_at = Instant::now();
                if let Err(reason) = volumes::mount(&self.agent, pod).await {
                    tracing::debug!(error = reason, uid = self.uid, "failed to refresh volumes");
                }
            }
            tokio::select! {
                changed = self.desired.changed() => if changed.is_err() { return },
                () = self.runtime_changed.notified() => {}
                () = probe_changed.notified() => {}
                () = sleep_until(Instant::now() + delay) => {}
            }
        }
    }

    /// Reads the pod's sandboxes and containers from the runtime.
    async fn observe(&self, worker_state: &mut WorkerState) -> Result<ObservedPod, CriError> {
        let runtime = &self.agent.runtime;
        let belongs_to_pod = |labels: &std::collections::HashMap<String, String>| {
            labels.get(POD_UID_LABEL) == Some(&self.uid)
        };
        let mut observed = ObservedPod::default();
        for sandbox in runtime.list_pod_sandbox(proto::ListPodSandboxRequest {}).await?.items {
            if !belongs_to_pod(&sandbox.labels) {
                continue;
            }
            let attempt = sandbox.metadata.map_or(0, |metadata| metadata.attempt);
            let is_ready = sandbox.state == i32::from(proto::PodSandboxState::SandboxReady);
            let mut ip = worker_state.addresses.get(&sandbox.id).cloned().unwrap_or_default();
            if ip.is_empty() && is_ready {
                let request = proto::PodSandboxStatusRequest {
                    pod_sandbox_id: sandbox.id.clone(),
                    verbose: false,
                };
                let status = runtime.pod_sandbox_status(request).await?.status;
                ip = status
                    .and_then(|status| status.network)
                    .map(|network| network.ip)
                    .unwrap_or_default();
                worker_state.addresses.insert(sandbox.id.clone(), ip.clone());
            }
            observed.sandboxes.push(plan::Sandbox { id: sandbox.id, attempt, is_ready, ip });
        }
        observed.sandboxes.sort_by_key(|sandbox| std::cmp::Reverse(sandbox.attempt));
        for container in runtime.list_containers(proto::ListContainersRequest {}).await?.containers
        {
            if !belongs_to_pod(&container.labels) {
                continue;
            }
            if let Some(cached) = worker_state.exited.get(&container.id) {
                observed.containers.push(cached.clone());
                continue;
            }
            let request = proto::ContainerStatusRequest {
                container_id: container.id.clone(),
                verbose: false,
            };
            let status = match runtime.container_status(request).await {
                Ok(response) => response.status.unwrap_or_default(),
                Err(error) if error.is_not_found() => continue,
                Err(error) => return Err(error),
            };
            let mut instance = container_from_status(&container.pod_sandbox_id, status);
            if let Some(exit) = &mut instance.exit {
                let message = self.termination_message(&instance.name, instance.attempt);
                if !message.is_empty() {
                    exit.message = message;
                }
            }
            if instance.exit.is_some() && is_status_final(&instance, crate::client::now()) {
                worker_state.exited.insert(instance.id.clone(), instance.clone());
            }
            observed.containers.push(instance);
        }
        observed.containers.sort_by(|a, b| (&a.name, b.attempt).cmp(&(&b.name, a.attempt)));
        Ok(observed)
    }

    /// Creates log symlinks for containers started by a previous agent process.
    fn link_logs(&self, pod: &Value, observed: &ObservedPod) {
        let Ok(dir) = std::fs::canonicalize(pod_log_dir(&self.agent, &self.uid)) else { return };
        for container in observed.containers.iter().filter(|container| container.is_running) {
            log_files::link_container_log(
                &dir,
                pod,
                &container.name,
                container.attempt,
                &container.id,
            );
        }
    }

    /// Records an Event for each container that has entered CrashLoopBackOff.
    fn record_backoff_events(&self, pod: &Value, old_status: &Value, new_status: &Value) {
        let is_backing_off =
            |status: &&Value| text(status, "state.waiting.reason") == "CrashLoopBackOff";
        for list in ["initContainerStatuses", "containerStatuses"] {
            let already_reported: Vec<&str> = items(old_status, list)
                .filter(is_backing_off)
                .map(|container| text(container, "name"))
                .collect();
            let get = |field| text(pod, field);
            for name in items(new_status, list)
                .filter(is_backing_off)
                .map(|container| text(container, "name"))
            {
                if !already_reported.contains(&name) {
                    let message = format!(
                        "Back-off restarting failed container {name} in pod {}_{}({})",
                        get("metadata.name"),
                        get("metadata.namespace"),
                        self.uid
                    );
                    let node = &self.agent.options.name;
                    self.agent.client.record_event(pod, true, "BackOff", &message, node);
                }
            }
        }
    }

    /// Updates the pod status. Returns `false` if the update must be retried.
    async fn report_status(&self, pod: &Value, status: &Value) -> bool {
        let (namespace, name) = (text(pod, "metadata.namespace"), text(pod, "metadata.name"));
        let path = format!("/api/v1/namespaces/{namespace}/pods/{name}/status");
        let patch = json!({ "metadata": { "uid": self.uid }, "status": status });
        match self.agent.client.merge_patch(&path, &patch).await {
            Ok(_) => true,
            Err(error) if error.is_not_found() => true,
            Err(error) => {
                tracing::debug!(%error, name, "failed to update pod status");
                false
            }
        }
    }

    /// Cleans up a stopped pod and deletes its API object. Returns `false` if this must be retried.
    async fn finish(&self, pod: Option<&Value>) -> bool {
        if let Err(error) = volumes::unmount(&self.agent, &self.uid) {
            tracing::warn!(%error, uid = self.uid, "failed to remove pod directory");
        }
        log_files::remove_all(&pod_log_dir(&self.agent, &self.uid));
        let Some(pod) = pod else { return true };
        let (namespace, name) = (text(pod, "metadata.namespace"), text(pod, "metadata.name"));
        let options = json!({ "gracePeriodSeconds": 0, "preconditions": { "uid": self.uid } });
        match self
            .agent
            .client
            .delete(&format!("/api/v1/namespaces/{namespace}/pods/{name}"), &options)
            .await
        {
            Ok(_) => true,
            Err(error) if error.is_not_found() || error.is_conflict() => true,
            Err(error) => {
                tracing::debug!(%error, name, "failed to delete pod");
                false
            }
        }
    }
}

/// Returns `false` while the runtime may still change the container's exit reason.
fn is_status_final(instance: &ContainerInstance, now: i64) -> bool {
    instance
        .exit
        .as_ref()
        .is_none_or(|exit| exit.reason != "Error" || now - exit.finished_at > EXIT_REASON_DELAY_S)
}

fn container_from_status(sandbox: &str, status: proto::ContainerStatus) -> ContainerInstance {
    let seconds = |nanos: i64| nanos / 1_000_000_000;
    let metadata = status.metadata.unwrap_or_default();
    let has_exited = status.state == i32::from(proto::ContainerState::ContainerExited)
        || status.state == i32::from(proto::ContainerState::ContainerUnknown);
    let reason = match status.reason.as_str() {
        "" if status.exit_code == 0 => "Completed",
        "" => "Error",
        other => other,
    };
    ContainerInstance {
        id: status.id,
        sandbox: sandbox.to_owned(),
        name: metadata.name,
        attempt: metadata.attempt,
        is_running: status.state == i32::from(proto::ContainerState::ContainerRunning),
        started_at: seconds(status.started_at),
        image: status.image.map(|image| image.image).unwrap_or_default(),
        image_id: status.image_ref,
        exit: has_exited.then(|| ContainerExit {
            code: status.exit_code,
            reason: reason.to_owned(),
            message: status.message,
            finished_at: seconds(status.finished_at),
        }),
    }
}

/// Returns the latest attempt of each container, by name.
pub(crate) fn latest_by_name(
    containers: &[ContainerInstance],
) -> BTreeMap<&str, &ContainerInstance> {
    let mut latest: BTreeMap<&str, &ContainerInstance> = BTreeMap::new();
    for container in containers {
        let newest = latest.entry(&container.name).or_insert(container);
        if container.attempt > newest.attempt {
            *newest = container;
        }
    }
    latest
}
