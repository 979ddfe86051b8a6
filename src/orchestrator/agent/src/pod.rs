//! One pod on this node: a worker looks at what runs, asks [`plan`] for the next step, takes it, and reports.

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

use plan::{Ended, Memory, Ran, Seen, Step};
use probes::Probes;
use serde_json::{Value, json};
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep_until},
};
use tripod_kube_api::meta::{is_terminating, items, text};

use crate::{
    Parts, RETRY,
    cri::{Failed, proto},
    log_files,
    network::Network,
};

/// Labels by which the engine's things are found again.
pub(crate) const UID: &str = "io.kubernetes.pod.uid";
pub(crate) const NAME: &str = "io.kubernetes.pod.name";
pub(crate) const NAMESPACE: &str = "io.kubernetes.pod.namespace";
/// Longest time without a look at the pod.
const LOOK: Duration = Duration::from_secs(30);
/// After this time the engine knows whether a container that failed had run out of memory, in seconds.
const SETTLED_S: i64 = 3;
/// Time between two looks at ConfigMaps and Secrets in volumes.
const REFRESH: Duration = Duration::from_secs(60);

/// The folder of a pod.
pub(crate) fn dir_of(parts: &Parts, uid: &str) -> PathBuf {
    parts.options.dir.join("pods").join(uid)
}

/// The folder of its containers' logs.
pub(crate) fn logs_of(parts: &Parts, uid: &str) -> PathBuf {
    parts.options.dir.join("logs").join(uid)
}

/// Sees to one pod until it is gone from here.
pub(crate) struct Worker {
    pub(crate) parts: Parts,
    pub(crate) network: Network,
    pub(crate) uid: String,
    /// The pod as the cluster wants it; `None` once it is not there any more.
    pub(crate) wanted: watch::Receiver<Option<Arc<Value>>>,
    /// Told when something changed in the engine.
    pub(crate) engine: Arc<Notify>,
}

impl Worker {
    pub(crate) async fn run(mut self) {
        let mut memory = Memory::default();
        let woken = Arc::new(Notify::new());
        let mut probes = Probes::new(self.parts.clone(), Arc::clone(&woken));
        let (mut reported, mut refreshed) = (Value::Null, Instant::now());
        loop {
            let pod = self.wanted.borrow_and_update().clone();
            let seen = match self.look(&mut memory).await {
                Ok(seen) => seen,
                Err(error) => {
                    tracing::debug!(%error, uid = self.uid, "the engine does not say what runs");
                    tokio::time::sleep(Duration::from_secs(1)).await;
                    continue;
                }
            };
            if let Some(pod) = &pod {
                probes.follow(pod, &seen);
            }
            if let Some(pod) = pod.as_deref().filter(|_| reported.is_null()) {
                self.show_logs(pod, &seen);
            }
            memory.probed = probes.results();
            let now = crate::client::now();
            let step = plan::next(pod.as_deref(), &seen, &memory, now);
            let mut is_told = true;
            if let Some(pod) = &pod {
                let status = status::of(pod, &seen, &memory, self.parts.address, now);
                // Once its containers are cleared away, what was said of them last stays true.
                let is_cleared = is_terminating(pod) && seen.containers.is_empty();
                if status != reported && !is_cleared {
                    is_told = self.report(pod, &status).await;
                    if is_told {
                        self.tell_pauses(pod, &reported, &status);
                        reported = status;
                    }
                }
            }
            let is_settled = seen.containers.iter().all(|one| has_settled(one, now));
            let pause = match step {
                Step::Rest(pause) if is_told && is_settled => pause.unwrap_or(LOOK).min(LOOK),
                Step::Rest(pause) => pause.unwrap_or(RETRY).min(RETRY),
                Step::Done => {
                    if self.finish(pod.as_deref()).await {
                        return;
                    }
                    Duration::from_secs(1)
                }
                step => {
                    self.take(step, pod.as_deref(), &seen, &mut memory).await;
                    continue;
                }
            };
            if let Some(pod) =
                pod.as_deref().filter(|_| refreshed.elapsed() >= REFRESH && seen.runs())
            {
                refreshed = Instant::now();
                if let Err(why) = volumes::mount(&self.parts, pod).await {
                    tracing::debug!(why, uid = self.uid, "the volumes were not refreshed");
                }
            }
            tokio::select! {
                changed = self.wanted.changed() => if changed.is_err() { return },
                () = self.engine.notified() => {}
                () = woken.notified() => {}
                () = sleep_until(Instant::now() + pause) => {}
            }
        }
    }

    /// What there is of the pod in the engine.
    async fn look(&self, memory: &mut Memory) -> Result<Seen, Failed> {
        let engine = &self.parts.engine;
        let is_ours =
            |labels: &std::collections::HashMap<String, String>| labels.get(UID) == Some(&self.uid);
        let mut seen = Seen::default();
        for sandbox in engine.list_pod_sandbox(proto::ListPodSandboxRequest {}).await?.items {
            if !is_ours(&sandbox.labels) {
                continue;
            }
            let attempt = sandbox.metadata.map_or(0, |metadata| metadata.attempt);
            let is_ready = sandbox.state == i32::from(proto::PodSandboxState::SandboxReady);
            let mut ip = memory.addresses.get(&sandbox.id).cloned().unwrap_or_default();
            if ip.is_empty() && is_ready {
                let request = proto::PodSandboxStatusRequest {
                    pod_sandbox_id: sandbox.id.clone(),
                    verbose: false,
                };
                let status = engine.pod_sandbox_status(request).await?.status;
                ip = status
                    .and_then(|status| status.network)
                    .map(|network| network.ip)
                    .unwrap_or_default();
                memory.addresses.insert(sandbox.id.clone(), ip.clone());
            }
            seen.sandboxes.push(plan::Sandbox { id: sandbox.id, attempt, is_ready, ip });
        }
        seen.sandboxes.sort_by_key(|sandbox| std::cmp::Reverse(sandbox.attempt));
        for container in engine.list_containers(proto::ListContainersRequest {}).await?.containers {
            if !is_ours(&container.labels) {
                continue;
            }
            if let Some(known) = memory.ended.get(&container.id) {
                seen.containers.push(known.clone());
                continue;
            }
            let request = proto::ContainerStatusRequest {
                container_id: container.id.clone(),
                verbose: false,
            };
            let status = match engine.container_status(request).await {
                Ok(answer) => answer.status.unwrap_or_default(),
                Err(error) if error.is_not_found() => continue,
                Err(error) => return Err(error),
            };
            let mut ran = ran(&container.pod_sandbox_id, status);
            if let Some(ended) = &mut ran.ended {
                let words = self.last_words(&ran.name, ran.attempt);
                if !words.is_empty() {
                    ended.message = words;
                }
            }
            if ran.ended.is_some() && has_settled(&ran, crate::client::now()) {
                memory.ended.insert(ran.id.clone(), ran.clone());
            }
            seen.containers.push(ran);
        }
        seen.containers.sort_by(|a, b| (&a.name, b.attempt).cmp(&(&b.name, a.attempt)));
        Ok(seen)
    }

    /// Shows the logs of containers that an agent from before has started.
    fn show_logs(&self, pod: &Value, seen: &Seen) {
        let Ok(folder) = std::fs::canonicalize(logs_of(&self.parts, &self.uid)) else { return };
        for one in seen.containers.iter().filter(|one| one.is_running) {
            log_files::show(&folder, pod, &one.name, one.attempt, &one.id);
        }
    }

    /// Tells people of containers that wait because they failed again.
    fn tell_pauses(&self, pod: &Value, before: &Value, now: &Value) {
        let waits = |status: &&Value| text(status, "state.waiting.reason") == "CrashLoopBackOff";
        for list in ["initContainerStatuses", "containerStatuses"] {
            let known: Vec<&str> =
                items(before, list).filter(waits).map(|one| text(one, "name")).collect();
            let of = |field| text(pod, field);
            for name in items(now, list).filter(waits).map(|one| text(one, "name")) {
                if !known.contains(&name) {
                    let message = format!(
                        "Back-off restarting failed container {name} in pod {}_{}({})",
                        of("metadata.name"),
                        of("metadata.namespace"),
                        self.uid
                    );
                    let node = &self.parts.options.name;
                    self.parts.client.event(pod, true, "BackOff", &message, node);
                }
            }
        }
    }

    /// Tells the cluster how the pod is; whether it arrived.
    async fn report(&self, pod: &Value, status: &Value) -> bool {
        let (namespace, name) = (text(pod, "metadata.namespace"), text(pod, "metadata.name"));
        let path = format!("/api/v1/namespaces/{namespace}/pods/{name}/status");
        let change = json!({ "metadata": { "uid": self.uid }, "status": status });
        match self.parts.client.merge(&path, &change).await {
            Ok(_) => true,
            Err(error) if error.is_not_found() => true,
            Err(error) => {
                tracing::debug!(%error, name, "the pod's status did not arrive");
                false
            }
        }
    }

    /// Nothing runs any more: clears up and lets the cluster forget the pod. Whether that is done.
    async fn finish(&self, pod: Option<&Value>) -> bool {
        if let Err(error) = volumes::unmount(&self.parts, &self.uid) {
            tracing::warn!(%error, uid = self.uid, "the pod's folder stays");
        }
        log_files::remove_all(&logs_of(&self.parts, &self.uid));
        let Some(pod) = pod else { return true };
        let (namespace, name) = (text(pod, "metadata.namespace"), text(pod, "metadata.name"));
        let options = json!({ "gracePeriodSeconds": 0, "preconditions": { "uid": self.uid } });
        match self
            .parts
            .client
            .delete(&format!("/api/v1/namespaces/{namespace}/pods/{name}"), &options)
            .await
        {
            Ok(_) => true,
            Err(error) if error.is_not_found() || error.is_conflict() => true,
            Err(error) => {
                tracing::debug!(%error, name, "the pod cannot be let go yet");
                false
            }
        }
    }
}

/// Whether the engine has said all of how a container ended.
fn has_settled(ran: &Ran, now: i64) -> bool {
    ran.ended.as_ref().is_none_or(|ended| ended.reason != "Error" || now - ended.at > SETTLED_S)
}

fn ran(sandbox: &str, status: proto::ContainerStatus) -> Ran {
    let seconds = |nanos: i64| nanos / 1_000_000_000;
    let metadata = status.metadata.unwrap_or_default();
    let has_ended = status.state == i32::from(proto::ContainerState::ContainerExited)
        || status.state == i32::from(proto::ContainerState::ContainerUnknown);
    let reason = match status.reason.as_str() {
        "" if status.exit_code == 0 => "Completed",
        "" => "Error",
        other => other,
    };
    Ran {
        id: status.id,
        sandbox: sandbox.to_owned(),
        name: metadata.name,
        attempt: metadata.attempt,
        is_running: status.state == i32::from(proto::ContainerState::ContainerRunning),
        started: seconds(status.started_at),
        image: status.image.map(|image| image.image).unwrap_or_default(),
        image_id: status.image_ref,
        ended: has_ended.then(|| Ended {
            code: status.exit_code,
            reason: reason.to_owned(),
            message: status.message,
            at: seconds(status.finished_at),
        }),
    }
}

/// The containers of a pod by name, for those who look one up.
pub(crate) fn latest(containers: &[Ran]) -> BTreeMap<&str, &Ran> {
    let mut latest: BTreeMap<&str, &Ran> = BTreeMap::new();
    for one in containers {
        let known = latest.entry(&one.name).or_insert(one);
        if one.attempt > known.attempt {
            *known = one;
        }
    }
    latest
}
