//! The per-pod worker. It observes the runtime, gets the next step from [`plan`], executes it and
//! reports status.

pub(crate) mod admission;
pub(crate) mod config;
mod environment;
mod handlers;
pub(crate) mod object;
mod plan;
mod probes;
mod status;
mod steps;
mod subpaths;
pub(crate) mod volumes;

use std::{collections::BTreeMap, path::PathBuf, sync::Arc, time::Duration};

use admission::{Decision, DesiredPod, is_active};
use k8s_openapi::api::core::v1::{ContainerStatus, LinuxContainerUser, Pod, PodStatus};
use kube::api::{DeleteParams, Patch, PatchParams, Preconditions};
use object::{List, PodExt as _, text};
use plan::{ContainerExit, ContainerInstance, ObservedPod, Step, WorkerState};
use probes::Probes;
use serde_json::json;
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep_until},
};

use crate::{
    AgentContext, ApiError, RETRY_INTERVAL,
    client::timestamp,
    credentials::publish,
    cri::{CriError, proto},
    log_files,
    network::Network,
};

/// Labels that map sandboxes and containers back to their pod.
pub(crate) const POD_UID_LABEL: &str = "io.kubernetes.pod.uid";
pub(crate) const POD_NAME_LABEL: &str = "io.kubernetes.pod.name";
pub(crate) const POD_NAMESPACE_LABEL: &str = "io.kubernetes.pod.namespace";
/// Annotation with a container's image as the pod names it. The runtime reports any of its names.
const IMAGE_ANNOTATION: &str = "tripod.io/image";
/// Delay before a pod is rejected. Its controller replaces it at once, usually with one that is
/// rejected too.
const REJECTION_DELAY: Duration = Duration::from_secs(1);
/// Maximum time between syncs of a pod.
const RESYNC_INTERVAL: Duration = Duration::from_secs(30);
/// Seconds the runtime may take to report that a failed container was OOM-killed. A container that
/// backs off is reported as terminated for this long.
const EXIT_REASON_DELAY_S: i64 = 3;
/// Interval between refreshes of ConfigMap and Secret volumes.
const VOLUME_REFRESH_INTERVAL: Duration = Duration::from_secs(60);
/// Volumes that are older than this are refreshed before a container starts.
const START_VOLUME_AGE_MAX: Duration = Duration::from_secs(1);
/// Longest time for which that refresh delays the start.
const START_REFRESH_TIMEOUT: Duration = Duration::from_secs(3);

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
    pub(crate) desired: DesiredPod,
    /// Notified when the pod's sandboxes or containers change.
    pub(crate) runtime_changed: Arc<Notify>,
    /// The version of the cluster's CA bundle and token key that the pod's volumes have.
    pub(crate) credentials: watch::Sender<String>,
}

/// What a worker has written to the pod's status.
#[derive(Default)]
struct Reported {
    status: PodStatus,
    /// The pod as the API server returned it, which the watch may not have delivered yet.
    pod: Option<Arc<Pod>>,
}

impl Worker {
    /// Runs the pod, if it has been admitted before or passes admission now.
    pub(crate) async fn run(mut self, admission: Option<Decision>) {
        let mut reported = Reported::default();
        if let Some(decision) = admission
            && !self.admit(decision, &mut reported).await
        {
            return;
        }
        let mut worker_state = WorkerState::default();
        let mut probes = Probes::new(self.agent.clone());
        let (mut previous, mut refreshed_at) = (None::<Arc<Pod>>, Instant::now());
        let mut has_new_metadata = false;
        let mut rotations = self.agent.credentials.wanted.subscribe();
        let mut attempted = self.credentials.borrow().clone();
        loop {
            let is_evicted = self.agent.evictions.contains(&self.uid);
            self.desired.mark_unchanged();
            let stored = self.latest_pod(&reported);
            let pod = stored.clone().and_then(|pod| self.agent.evictions.overlay(pod));
            let observed = match self.observe(pod.as_deref(), &mut worker_state).await {
                Ok(observed) => observed,
                Err(error) => {
                    tracing::debug!(%error, uid = self.uid, "failed to get pod state from container runtime");
                    tokio::time::sleep(Duration::from_secs(1)).await;
                    continue;
                }
            };
            if let Some(pod) = &pod {
                probes.sync(pod, &observed);
                match previous.replace(Arc::clone(pod)) {
                    None => self.link_logs(pod, &observed),
                    // A corrected image must not wait for the backoff of the wrong one.
                    Some(old) if old.spec != pod.spec => worker_state.backoffs.clear(),
                    Some(old) => {
                        has_new_metadata |= old.metadata.labels != pod.metadata.labels
                            || old.metadata.annotations != pod.metadata.annotations;
                    }
                }
            }
            worker_state.probes = probes.results();
            let now = crate::client::now();
            let mut step = plan::next(pod.as_deref(), &observed, &worker_state, now);
            let mut is_reported = true;
            if let Some(pod) = pod_to_report(stored.as_deref(), pod.as_deref(), &observed) {
                let status = status::build(pod, &observed, &worker_state, self.agent.address, now);
                let result = self.report_status(pod, status, &mut reported).await;
                is_reported = result.is_ok();
                // The exit codes are lost with the sandbox, so they have to be stored first.
                if result.is_err_and(|error| error.is_transient() || error.is_conflict())
                    && pod.is_terminating()
                    && !observed.has_running_containers()
                {
                    step = Step::Wait(None);
                }
            }
            if matches!(step, Step::Wait(_)) && stored.is_some_and(|it| it.has_terminal_phase()) {
                self.release(&observed).await;
            }
            let is_final =
                observed.containers.iter().all(|container| is_status_final(container, now));
            let delay = match step {
                Step::Wait(delay) if is_reported && is_final => {
                    delay.unwrap_or(RESYNC_INTERVAL).min(RESYNC_INTERVAL)
                }
                Step::Wait(delay) => delay.unwrap_or(RETRY_INTERVAL).min(RETRY_INTERVAL),
                Step::Done => {
                    // An evicted pod may have been deleted meanwhile, which must be confirmed.
                    if self.finish(pod.as_deref()).await
                        && (pod.is_some() || !self.desired.has_changed().unwrap_or(false))
                    {
                        return;
                    }
                    Duration::from_secs(1)
                }
                step => {
                    let (snapshot, done) = (worker_state.clone(), Notify::new());
                    let execution = async {
                        let pod = pod.as_deref();
                        self.refresh_before(&step, pod, &mut refreshed_at).await;
                        self.execute(step, pod, &observed, &mut worker_state).await;
                        done.notify_one();
                    };
                    let reports =
                        self.report_probes(&probes, &observed, snapshot, &mut reported, &done);
                    tokio::join!(execution, reports);
                    continue;
                }
            };
            let wanted = rotations.borrow_and_update().clone();
            let is_due = has_new_metadata
                || wanted != attempted
                || refreshed_at.elapsed() >= VOLUME_REFRESH_INTERVAL;
            match pod.as_deref().filter(|_| observed.has_running_containers()) {
                Some(pod) if is_due => {
                    (refreshed_at, has_new_metadata) = (Instant::now(), false);
                    // Failures are recorded as Events.
                    if volumes::mount(&self.agent, pod).await.is_ok() {
                        publish(&self.credentials, &wanted);
                    }
                    attempted = wanted;
                }
                Some(_) => {}
                // Volumes are refreshed before a container starts.
                None => publish(&self.credentials, &wanted),
            }
            tokio::select! {
                changed = self.desired.changed() => if changed.is_err() { return },
                () = self.runtime_changed.notified() => {}
                () = probes.changed() => {}
                Ok(()) = rotations.changed() => {}
                () = self.agent.evictions.wait_for(&self.uid), if !is_evicted => {}
                () = sleep_until(Instant::now() + delay) => {}
            }
        }
    }

    /// Refreshes the volumes if `step` starts a container, so that one that crashes gets its
    /// corrected ConfigMap. On failure, the container starts with the files that are there.
    async fn refresh_before(&self, step: &Step, pod: Option<&Pod>, refreshed_at: &mut Instant) {
        match (step, pod) {
            (Step::CreateSandbox { .. }, _) => *refreshed_at = Instant::now(),
            // An ephemeral container may be the first to use a volume.
            (Step::Start { list, .. }, Some(pod))
                if (*list == List::Ephemeral || refreshed_at.elapsed() >= START_VOLUME_AGE_MAX)
                    && !self.agent.client.has_outage() =>
            {
                let refresh = volumes::mount(&self.agent, pod);
                if tokio::time::timeout(START_REFRESH_TIMEOUT, refresh).await.is_ok() {
                    *refreshed_at = Instant::now();
                }
            }
            _ => {}
        }
    }

    /// Reports changes of readiness until `done` is notified. A step can take a whole grace period
    /// or image pull, during which a container that has failed must not keep getting traffic.
    async fn report_probes(
        &self,
        probes: &Probes,
        observed: &ObservedPod,
        mut worker_state: WorkerState,
        reported: &mut Reported,
        done: &Notify,
    ) {
        let mut must_retry = false;
        loop {
            tokio::select! {
                biased;
                () = done.notified() => return,
                () = probes.changed() => {}
                () = tokio::time::sleep(RETRY_INTERVAL), if must_retry => {}
            }
            let pod = self.latest_pod(reported).filter(|_| observed.has_running_containers());
            let Some(pod) = pod else { continue };
            worker_state.probes = probes.results();
            let now = crate::client::now();
            let status = status::build(&pod, observed, &worker_state, self.agent.address, now);
            must_retry = self.report_status(&pod, status, reported).await.is_err();
        }
    }

    /// Returns the newest known version of the pod.
    fn latest_pod(&self, reported: &Reported) -> Option<Arc<Pod>> {
        let watched = self.desired.borrow().clone()?;
        let version = |pod: &Pod| text(&pod.metadata.resource_version).parse::<u64>().ok();
        let written = reported.pod.clone().filter(|written| version(written) > version(&watched));
        Some(written.unwrap_or(watched))
    }

    /// Returns once the pod has been admitted, has failed admission, or needs none any more.
    /// Returns `false` if the agent stops first.
    async fn admit(&self, decision: Decision, reported: &mut Reported) -> bool {
        let mut desired = self.desired.clone();
        let has_ended =
            async { desired.wait_for(|pod| !pod.as_deref().is_some_and(is_active)).await.is_ok() };
        let outcome = tokio::select! {
            Ok(outcome) = decision => outcome,
            has_ended = has_ended => return has_ended,
        };
        while let Err(rejection) = &outcome
            && let Some(pod) = self.latest_pod(reported).filter(|pod| is_active(pod))
        {
            tokio::time::sleep(REJECTION_DELAY).await;
            let status = PodStatus {
                phase: Some("Failed".to_owned()),
                reason: Some(rejection.reason.clone()),
                message: Some(format!("Pod was rejected: {}", rejection.message)),
                start_time: Some(timestamp(crate::client::now())),
                ..PodStatus::default()
            };
            if self.report_status(&pod, status, reported).await.is_ok() {
                self.agent.record_event(&*pod, true, &rejection.reason, &rejection.message);
            }
        }
        true
    }

    /// Reads the pod's sandboxes and containers from the runtime.
    async fn observe(
        &self,
        pod: Option<&Pod>,
        worker_state: &mut WorkerState,
    ) -> Result<ObservedPod, CriError> {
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
            instance.must_restart = worker_state.restarting.contains(&instance.id);
            let message = pod.filter(|_| instance.exit.is_some());
            let message = message.map(|pod| self.termination_message(pod, &instance));
            if let Some((exit, message)) = instance.exit.as_mut().zip(message)
                && !message.is_empty()
            {
                exit.message = message;
            }
            if instance.exit.is_some() && is_status_final(&instance, crate::client::now()) {
                worker_state.exited.insert(instance.id.clone(), instance.clone());
            }
            observed.containers.push(instance);
        }
        let exists = |id: &String| observed.containers.iter().any(|instance| instance.id == *id);
        worker_state.exited.retain(|id, _| exists(id));
        worker_state.restarting.retain(exists);
        observed.containers.sort_by(|a, b| (&a.name, b.attempt).cmp(&(&b.name, a.attempt)));
        Ok(observed)
    }

    /// Creates log symlinks for containers started by a previous agent process.
    fn link_logs(&self, pod: &Pod, observed: &ObservedPod) {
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
    fn record_backoff_events(&self, pod: &Pod, old_status: &PodStatus, new_status: &PodStatus) {
        let is_backing_off = |container: &&ContainerStatus| {
            status::waiting_state(container)
                .is_some_and(|it| text(&it.reason) == "CrashLoopBackOff")
        };
        for list in [List::Init, List::Regular] {
            let reported = list.statuses(old_status).iter().filter(is_backing_off);
            let reported: Vec<&String> = reported.map(|container| &container.name).collect();
            let current = list.statuses(new_status).iter().filter(is_backing_off);
            for name in current.map(|it| &it.name).filter(|name| !reported.contains(name)) {
                let message = format!(
                    "Back-off restarting failed container {name} in pod {}_{}({})",
                    pod.name(),
                    pod.namespace(),
                    self.uid
                );
                self.agent.record_event(pod, true, "BackOff", &message);
            }
        }
    }

    /// Writes the pod's status if it has changed. The write fails if `pod` is out of date, so that
    /// it cannot undo an eviction or drop another writer's condition.
    async fn report_status(
        &self,
        pod: &Pod,
        status: PodStatus,
        reported: &mut Reported,
    ) -> Result<(), ApiError> {
        if status == reported.status {
            return Ok(());
        }
        let (pods, name) = (self.agent.client.namespaced::<Pod>(pod.namespace()), pod.name());
        let metadata = json!({ "uid": self.uid, "resourceVersion": pod.metadata.resource_version });
        let patch = Patch::Merge(json!({ "metadata": metadata, "status": status }));
        match pods.patch_status(name, &PatchParams::default(), &patch).await.map_err(ApiError::from)
        {
            Ok(mut written) => {
                written.metadata.managed_fields = None;
                self.record_backoff_events(pod, &reported.status, &status);
                *reported = Reported { status, pod: Some(Arc::new(written)) };
                Ok(())
            }
            Err(error) => {
                tracing::debug!(%error, name, "failed to update pod status");
                if error.is_conflict() {
                    reported.pod = None;
                }
                Err(error)
            }
        }
    }

    /// Cleans up a stopped pod and deletes its API object. Returns `false` if this must be retried.
    async fn finish(&self, pod: Option<&Pod>) -> bool {
        if let Err(error) = volumes::unmount(&self.agent, &self.uid).await {
            tracing::warn!(%error, uid = self.uid, "failed to remove pod directory");
        }
        log_files::remove_all(&pod_log_dir(&self.agent, &self.uid));
        crate::cgroups::remove(&self.uid);
        let Some(pod) = pod else { return true };
        let (pods, name) = (self.agent.client.namespaced::<Pod>(pod.namespace()), pod.name());
        let this_pod = Preconditions { uid: Some(self.uid.clone()), resource_version: None };
        let options = DeleteParams::default().grace_period(0).preconditions(this_pod);
        match pods.delete(name, &options).await.map_err(ApiError::from) {
            Ok(_) => true,
            Err(error) if error.is_not_found() || error.is_conflict() => true,
            Err(error) => {
                tracing::debug!(%error, name, "failed to delete pod");
                false
            }
        }
    }
}

/// Returns the version of a pod from which to build its status, if one is to be reported.
/// `effective` differs from `stored` in that it is Failed from the moment of an eviction.
fn pod_to_report<'a>(
    stored: Option<&'a Pod>,
    effective: Option<&'a Pod>,
    observed: &ObservedPod,
) -> Option<&'a Pod> {
    let (stored, effective) = stored.zip(effective)?;
    // Once the containers of a pod that has ended are removed, keep its last status.
    let is_removed = stored.has_terminal_phase() && observed.containers.is_empty();
    // A Failed pod is replaced, and its replacement may use the same volume.
    (!is_removed).then_some(if observed.has_running_containers() { stored } else { effective })
}

/// Returns `false` while a container's exit is so recent that its status may still change.
fn is_status_final(instance: &ContainerInstance, now: i64) -> bool {
    instance.exit.as_ref().is_none_or(|exit| now - exit.finished_at > EXIT_REASON_DELAY_S)
}

fn container_from_status(sandbox: &str, mut status: proto::ContainerStatus) -> ContainerInstance {
    let seconds = |nanos: i64| nanos / 1_000_000_000;
    let metadata = status.metadata.unwrap_or_default();
    let is_unknown = status.state == i32::from(proto::ContainerState::ContainerUnknown);
    let has_exited =
        is_unknown || status.state == i32::from(proto::ContainerState::ContainerExited);
    let reason = match status.reason.as_str() {
        _ if is_unknown => "ContainerStatusUnknown",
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
        image: status.annotations.remove(IMAGE_ANNOTATION).unwrap_or_default(),
        must_restart: false,
        image_id: status.image_ref,
        user: status.user.and_then(|user| user.linux).map(|user| LinuxContainerUser {
            uid: user.uid,
            gid: user.gid,
            supplemental_groups: Some(user.supplemental_groups).filter(|it| !it.is_empty()),
        }),
        exit: has_exited.then(|| ContainerExit {
            code: if is_unknown { 137 } else { status.exit_code },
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

#[cfg(test)]
mod tests {
    use super::{object::typed, *};

    #[test]
    fn eviction_is_reported_once_no_container_runs() {
        let [running, failed]: [Pod; 2] =
            ["Running", "Failed"].map(|phase| typed(&json!({ "status": { "phase": phase } })));
        let observed = |states: &[bool]| {
            let instance =
                |&is_running: &bool| ContainerInstance { is_running, ..Default::default() };
            ObservedPod { sandboxes: Vec::new(), containers: states.iter().map(instance).collect() }
        };
        let subject =
            |stored, states| pod_to_report(Some(stored), Some(&failed), &observed(states));
        assert_eq!(subject(&running, &[false, true]), Some(&running));
        assert_eq!(subject(&running, &[false, false]), Some(&failed));
        assert_eq!(subject(&running, &[]), Some(&failed));
        assert_eq!(subject(&failed, &[]), None);
    }
}
