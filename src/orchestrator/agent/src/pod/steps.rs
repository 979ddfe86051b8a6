//! Executes the steps chosen by [`super::plan`].

use std::{
    fs,
    io::{Read as _, Seek as _, SeekFrom},
    os::unix::fs::PermissionsExt as _,
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use k8s_openapi::api::{
    core::v1::{Container, Pod},
    node::v1::RuntimeClass,
};
use serde_json::json;
use tripod_kube_api::support;

use super::{
    Worker, config,
    environment::{self, SMALL_BYTES, held_bytes},
    handlers::{HandlerTarget, pod_address},
    object::{List, PodExt as _, any_container, items, text},
    plan::{Backoff, ContainerInstance, ObservedPod, Step, WorkerState, grace_period_s},
    pod_dir, pod_log_dir, volumes,
};
use crate::{
    ApiError,
    client::now,
    cri::{CriError, proto},
    images, log_files,
    node::read_trimmed,
};

/// Maximum size of a termination message, matching the kubelet.
const MESSAGE_BYTES_MAX: u64 = 4096;
/// Maximum size of a termination message that is taken from the log, matching the kubelet.
const MESSAGE_LOG_LINES_MAX: usize = 80;
const MESSAGE_LOG_BYTES_MAX: usize = 2048;
/// Timeout for the postStart hook. Kubernetes has none.
const POST_START_TIMEOUT: Duration = Duration::from_secs(3600);
/// Seconds between SIGTERM and SIGKILL if a hook or other containers have used up the grace period.
const EXTRA_GRACE_S: i64 = 2;
/// Exited instances kept per container, for their logs and to compute the backoff.
const EXITED_CONTAINERS_MAX: usize = 7;

/// Reason and message of a failed container start.
type StartError = (&'static str, String);

impl Worker {
    pub(super) async fn execute(
        &self,
        step: Step,
        pod: Option<&Pod>,
        observed: &ObservedPod,
        worker_state: &mut WorkerState,
    ) {
        match (step, pod) {
            (Step::CreateSandbox { attempt }, Some(pod)) => {
                // They may contain the address of the previous sandbox.
                worker_state.environments.clear();
                if let Err(message) = self.network.check_sandbox(pod).await {
                    return self.wait_for_network(pod, message, worker_state);
                }
                let created = match support::check_pod(&json!(pod.spec)) {
                    Ok(()) => {
                        let created = self.create_sandbox(pod, attempt).await;
                        created.map_err(|message| ("ContainerCreating", message))
                    }
                    Err(message) => Err(("CreateContainerConfigError", message)),
                };
                match created {
                    Ok(()) => drop(worker_state.backoffs.remove("")),
                    Err((reason, message)) => {
                        self.agent.record_event(pod, true, "FailedCreatePodSandBox", &message);
                        let backoff = Backoff::after_failure(
                            worker_state.backoffs.get(""),
                            reason,
                            message,
                            now(),
                        );
                        worker_state.backoffs.insert(String::new(), backoff);
                    }
                }
            }
            (Step::Start { name, attempt, list }, Some(pod)) => {
                match self.start(pod, &name, attempt, list, observed, worker_state).await {
                    Ok(()) => drop(worker_state.backoffs.remove(&name)),
                    Err((reason, message)) => {
                        if reason == "CreateContainerConfigError" {
                            self.agent.record_event(
                                pod,
                                true,
                                "Failed",
                                &format!("Error: {message}"),
                            );
                        }
                        let backoff = Backoff::after_failure(
                            worker_state.backoffs.get(&name),
                            reason,
                            message,
                            now(),
                        );
                        worker_state.backoffs.insert(name, backoff);
                    }
                }
            }
            (Step::RemoveSandbox { sandbox }, _) => {
                let stop = proto::StopPodSandboxRequest { pod_sandbox_id: sandbox.clone() };
                let result = self.agent.runtime.stop_pod_sandbox(stop).await.map(drop);
                let remove = proto::RemovePodSandboxRequest { pod_sandbox_id: sandbox };
                let result =
                    result.and(self.agent.runtime.remove_pod_sandbox(remove).await.map(drop));
                self.back_off_on_error(result).await;
            }
            (Step::StopSandbox { sandbox }, _) => {
                let stop = proto::StopPodSandboxRequest { pod_sandbox_id: sandbox };
                let stopped = self.agent.runtime.stop_pod_sandbox(stop).await.map(drop);
                if let Err(error) = volumes::release(&self.agent, &self.uid).await {
                    tracing::warn!(%error, uid = self.uid, "failed to remove pod volumes");
                }
                self.back_off_on_error(stopped).await;
            }
            (Step::Stop { id, name, reason, grace_s, restarts }, Some(pod)) => {
                let sequel = if restarts { ", will be restarted" } else { "" };
                let message = format!("Container {name} {reason}{sequel}");
                self.agent.record_event(pod, false, "Killing", &message);
                tracing::info!(pod = pod.name(), container = name, reason, "stopping container");
                worker_state.restarting.extend(restarts.then(|| id.clone()));
                tokio::select! {
                    stopped = self.stop(Some(pod), observed, &id, &name, grace_s) => {
                        self.back_off_on_error(stopped).await;
                    }
                    () = self.wait_for_shorter_grace(grace_s) => {}
                }
            }
            (Step::StopAll { grace_s }, pod) => {
                if let Some(pod) =
                    pod.filter(|pod| observed.sandbox().is_none() && !pod.is_terminating())
                {
                    tracing::warn!(
                        pod = pod.name(),
                        "the pod's sandbox is not ready; stopping its containers"
                    );
                }
                self.stop_all(pod, observed, grace_s).await;
            }
            _ => {}
        }
    }

    /// Frees the address, host ports and volumes of a finished pod, which keeps its logs. The
    /// directory of the volumes goes last, so that the next sync retries a failure.
    pub(super) async fn release(&self, observed: &ObservedPod) {
        if !volumes::root(&self.agent, &self.uid).exists() {
            return;
        }
        // A sandbox that ended by itself, such as in a reboot, keeps its address until it is stopped.
        for sandbox in &observed.sandboxes {
            let stop = proto::StopPodSandboxRequest { pod_sandbox_id: sandbox.id.clone() };
            if let Err(error) = self.agent.runtime.stop_pod_sandbox(stop).await {
                return tracing::warn!(%error, uid = self.uid, "failed to stop sandbox; retrying");
            }
        }
        if let Err(error) = volumes::release(&self.agent, &self.uid).await {
            tracing::warn!(%error, uid = self.uid, "failed to remove volumes; retrying");
        }
    }

    /// Logs a runtime error and sleeps before the retry.
    async fn back_off_on_error(&self, result: Result<(), CriError>) {
        if let Err(error) = result {
            tracing::warn!(%error, uid = self.uid, "container runtime call failed; retrying");
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }

    /// Retries the sandbox without a growing delay, so that the pod starts as soon as it can.
    fn wait_for_network(&self, pod: &Pod, message: String, worker_state: &mut WorkerState) {
        if worker_state.backoffs.get("").is_none_or(|previous| previous.message != message) {
            self.agent.record_event(pod, true, "NetworkNotReady", &message);
        }
        let backoff = Backoff::after_failure(None, "ContainerCreating", message, now());
        worker_state.backoffs.insert(String::new(), backoff);
    }

    async fn create_sandbox(&self, pod: &Pod, attempt: u32) -> Result<(), String> {
        volumes::check_mount_count(pod)?;
        let root = volumes::root(&self.agent, &self.uid);
        fs::create_dir_all(&root).map_err(|error| format!("{}: {error}", root.display()))?;
        volumes::mount(&self.agent, pod).await?;
        let log_dir = pod_log_dir(&self.agent, &self.uid);
        let log_dir = log_files::create_pod_dir(&log_dir, pod)
            .map_err(|error| format!("{}: {error}", log_dir.display()))?;
        let config = config::sandbox(pod, attempt, &self.network.dns_settings(), &log_dir)?;
        let runtime_handler = self.runtime_handler(pod).await?;
        let request = proto::RunPodSandboxRequest { config: Some(config), runtime_handler };
        self.agent.runtime.run_pod_sandbox(request).await.map(drop).map_err(|error| error.message)
    }

    /// Returns the handler of the pod's RuntimeClass. An empty one selects the default runtime.
    async fn runtime_handler(&self, pod: &Pod) -> Result<String, String> {
        let name = text(&pod.spec().runtime_class_name);
        if name.is_empty() {
            return Ok(String::new());
        }
        let class = self.agent.client.api::<RuntimeClass>().get(name).await.map_err(ApiError::from);
        let failed = |error| format!("failed to get RuntimeClass {name:?}: {error}");
        class.map(|class| class.handler).map_err(failed)
    }

    async fn start(
        &self,
        pod: &Pod,
        name: &str,
        attempt: u32,
        list: List,
        observed: &ObservedPod,
        worker_state: &mut WorkerState,
    ) -> Result<(), StartError> {
        let containers = list.containers(pod);
        let Some(container) = containers.iter().find(|spec| spec.name == name) else {
            return Ok(());
        };
        let Some(sandbox) = observed.sandbox() else { return Ok(()) };
        // The log files preserve the restart count across reboots.
        let logged = log_files::attempts(&pod_log_dir(&self.agent, &self.uid).join(name));
        let attempt = attempt.max(logged.last().map_or(0, |last| last + 1));
        let config_error = |message: String| ("CreateContainerConfigError", message);
        // An ephemeral container is added after the pod has been checked.
        support::check_container(&json!(container)).map_err(config_error)?;
        let has_selinux = std::path::Path::new("/sys/fs/selinux/enforce").exists();
        config::verify_no_labels(pod, container, has_selinux).map_err(config_error)?;
        let image = self.pull_image(pod, container, worker_state).await?;
        config::verify_non_root(pod, container, &image).map_err(config_error)?;
        let enforced = self.network.enforce_policies(pod, &sandbox.ip).await;
        enforced.map_err(|message| ("NetworkNotReady", message))?;
        let (mut turn, kept) = (None, &mut worker_state.environments);
        let variables = loop {
            let bytes_max = if turn.is_some() { usize::MAX } else { SMALL_BYTES };
            match self.variables(pod, container, &sandbox.ip, bytes_max).await {
                Ok(Some(variables)) => break Ok(variables),
                Ok(None) => turn = Some(environment::large_turn(pod).await),
                // A restart must not depend on the API server for ConfigMaps and Secrets.
                Err(message) if self.agent.client.has_outage() => {
                    break kept.get(name).cloned().ok_or(message);
                }
                Err(message) => break Err(message),
            }
        };
        let variables = variables.map_err(config_error)?;
        kept.remove(name);
        let bytes: usize = kept.values().chain([&variables]).map(|it| held_bytes(it)).sum();
        if environment::has_sources(container) && bytes <= SMALL_BYTES {
            kept.insert(name.to_owned(), variables.clone());
        }
        let mut mounts =
            volumes::mounts(&self.agent, pod, container, &variables).map_err(config_error)?;
        mounts.extend(
            self.builtin_mounts(pod, container, attempt, &sandbox.ip)
                .map_err(|error| config_error(error.to_string()))?,
        );
        let log_dir = pod_log_dir(&self.agent, &self.uid);
        let log_dir = log_files::create_pod_dir(&log_dir, pod)
            .map_err(|error| config_error(error.to_string()))?;
        let seccomp = config::SeccompSettings {
            profile_dir: &self.agent.options.dir.join("seccomp"),
            is_default: self.agent.options.seccomp_default,
        };
        let mut config =
            config::container(pod, container, attempt, &variables, mounts, &image, &seccomp)
                .map_err(config_error)?;
        config::group_oom_kills(&mut config, &read_trimmed("/sys/fs/cgroup/cgroup.controllers"));
        let ephemeral = items(&pod.spec().ephemeral_containers).iter().find(|it| it.name == name);
        let target = ephemeral.map_or("", |it| text(&it.target_container_name));
        let is_target =
            |instance: &&ContainerInstance| instance.name == target && instance.is_running;
        if let Some(target) = observed.containers.iter().find(is_target) {
            config::join_pid_namespace(&mut config, &target.id);
        }
        let request = proto::CreateContainerRequest {
            pod_sandbox_id: sandbox.id.clone(),
            config: Some(config),
            sandbox_config: Some(
                config::sandbox(pod, sandbox.attempt, &self.network.dns_settings(), &log_dir)
                    .map_err(config_error)?,
            ),
        };
        let created = self.agent.runtime.create_container(request).await;
        drop((variables, turn));
        let id = match created {
            Ok(created) => created.container_id,
            Err(error) => {
                self.agent.record_event(pod, true, "Failed", &format!("Error: {}", error.message));
                return Err(("CreateContainerError", error.message));
            }
        };
        worker_state.pulled.remove(text(&container.image));
        self.agent.record_event(pod, false, "Created", &format!("Created container: {name}"));
        let request = proto::StartContainerRequest { container_id: id.clone() };
        let started = self.agent.runtime.start_container(request).await;
        self.remove_old_instances(observed, name).await;
        if let Err(error) = started {
            self.agent.record_event(pod, true, "Failed", &format!("Error: {}", error.message));
            return Err(("RunContainerError", error.message));
        }
        self.agent.record_event(pod, false, "Started", &format!("Started container {name}"));
        log_files::link_container_log(&log_dir, pod, name, attempt, &id);
        let hook = self.run_hook(pod, observed, name, &id, "postStart", POST_START_TIMEOUT);
        let hook_result = tokio::select! {
            hook_result = hook => hook_result,
            () = self.wait_for_end() => Ok(()),
        };
        if hook_result.is_err() {
            // A failed postStart hook kills the container, and the restart policy then applies.
            let stopped = self.stop(Some(pod), observed, &id, name, grace_period_s(pod)).await;
            self.back_off_on_error(stopped).await;
        }
        Ok(())
    }

    async fn remove_old_instances(&self, observed: &ObservedPod, name: &str) {
        let old = observed
            .containers
            .iter()
            .filter(|instance| instance.name == name && !instance.is_running)
            .skip(EXITED_CONTAINERS_MAX);
        for instance in old {
            let request = proto::RemoveContainerRequest { container_id: instance.id.clone() };
            if self.agent.runtime.remove_container(request).await.is_ok() {
                let _ = fs::remove_file(self.termination_log_path(name, instance.attempt));
                log_files::remove(
                    &pod_log_dir(&self.agent, &self.uid).join(name),
                    instance.attempt,
                );
            }
        }
    }

    /// Pulls a container's image as its policy requires, and returns the image.
    async fn pull_image(
        &self,
        pod: &Pod,
        container: &Container,
        worker_state: &mut WorkerState,
    ) -> Result<proto::Image, StartError> {
        let (image, policy) = (text(&container.image), text(&container.image_pull_policy));
        let name = &container.name;
        let inspect_error = |error: CriError| ("ImageInspectError", error.message);
        if let Some(present) = images::inspect(&self.agent, image).await.map_err(inspect_error)?
            && (policy != "Always" || worker_state.pulled.contains(image))
        {
            if !worker_state.pulled.contains(image) && !worker_state.backoffs.contains_key(name) {
                let message = format!("Container image \"{image}\" already present on machine");
                self.agent.record_event(pod, false, "Pulled", &message);
            }
            return Ok(present);
        }
        if policy == "Never" {
            let message =
                format!("Container image \"{image}\" is not present with pull policy of Never");
            self.agent.record_event(pod, true, "ErrImageNeverPull", &message);
            return Err(("ErrImageNeverPull", message));
        }
        if !images::is_valid_reference(image) {
            let message = format!("Failed to pull image \"{image}\": invalid reference format");
            self.agent.record_event(pod, true, "InspectFailed", &message);
            return Err(("InvalidImageName", message));
        }
        self.agent.record_event(pod, false, "Pulling", &format!("Pulling image \"{image}\""));
        let mut desired = self.desired.clone();
        let has_new_image = |pod: &Option<Arc<Pod>>| {
            let current = pod.as_ref().and_then(|pod| pod.container(name));
            current.is_some_and(|current| current.image != container.image)
        };
        let image_changed = async { drop(desired.wait_for(has_new_image).await) };
        let pulled = tokio::select! {
            // A registry that hangs must not hold up a corrected image.
            () = image_changed => return Err(("ContainerCreating", String::new())),
            pulled = images::pull(&self.agent, pod, image) => pulled,
            // Abort the pull if the pod is deleted or evicted.
            () = self.wait_for_end() => return Err(("ContainerCreating", String::new())),
        };
        match pulled {
            Ok(()) => {
                worker_state.pulled.insert(image.to_owned());
                self.agent.record_event(
                    pod,
                    false,
                    "Pulled",
                    &format!("Successfully pulled image \"{image}\""),
                );
                let pulled = images::inspect(&self.agent, image).await.map_err(inspect_error)?;
                pulled.ok_or_else(|| ("ErrImagePull", format!("image \"{image}\" was removed")))
            }
            Err(error) => {
                let message = format!("Failed to pull image \"{image}\": {}", error.message);
                self.agent.record_event(pod, true, "Failed", &message);
                let backoff = format!("Back-off pulling image \"{image}\"");
                self.agent.record_event(pod, false, "BackOff", &backoff);
                let is_retry =
                    worker_state.backoffs.get(name).is_some_and(|backoff| backoff.failures > 0);
                let reason = if is_retry { "ImagePullBackOff" } else { "ErrImagePull" };
                Err((reason, message))
            }
        }
    }

    /// Completes when the pod is terminating, deleted or evicted.
    async fn wait_for_end(&self) {
        let mut desired = self.desired.clone();
        let is_deleted = |pod: &Option<Arc<Pod>>| pod.as_ref().is_none_or(|it| it.is_terminating());
        // A closed channel also means the pod is gone.
        let deleted = async { drop(desired.wait_for(is_deleted).await) };
        tokio::select! {
            () = deleted => {}
            () = self.agent.evictions.wait_for(&self.uid) => {}
        }
    }

    /// Returns the host path of an attempt's termination log.
    fn termination_log_path(&self, name: &str, attempt: u32) -> PathBuf {
        let dir = pod_dir(&self.agent, &self.uid);
        dir.join("containers").join(name).join(attempt.to_string())
    }

    /// Creates the termination log and `/etc/hosts` and returns their mounts.
    fn builtin_mounts(
        &self,
        pod: &Pod,
        container: &Container,
        attempt: u32,
        address: &str,
    ) -> std::io::Result<Vec<proto::Mount>> {
        let termination_log = self.termination_log_path(&container.name, attempt);
        termination_log.parent().map_or(Ok(()), fs::create_dir_all)?;
        fs::write(&termination_log, "")?;
        fs::set_permissions(&termination_log, fs::Permissions::from_mode(0o666))?;
        let mount = |container_path: &str, host_path: &std::path::Path| proto::Mount {
            container_path: container_path.to_owned(),
            host_path: host_path.display().to_string(),
            ..proto::Mount::default()
        };
        let mut mounts = vec![mount(text(&container.termination_message_path), &termination_log)];
        let mounts_hosts =
            items(&container.volume_mounts).iter().any(|it| it.mount_path == "/etc/hosts");
        if !mounts_hosts {
            let hosts = pod_dir(&self.agent, &self.uid).join("hosts");
            let content = volumes::hosts(pod, address);
            // Running containers share the file, and would see it empty for a moment.
            let read =
                |file: fs::File| std::io::read_to_string(file.take(content.len() as u64 + 1));
            if !fs::File::open(&hosts).and_then(read).is_ok_and(|current| current == content) {
                fs::write(&hosts, content)?;
                fs::set_permissions(&hosts, fs::Permissions::from_mode(0o644))?;
            }
            mounts.push(mount("/etc/hosts", &hosts));
        }
        Ok(mounts)
    }

    /// Reads the termination message of an exited container.
    pub(super) fn termination_message(&self, pod: &Pod, instance: &ContainerInstance) -> String {
        let (name, attempt) = (instance.name.as_str(), instance.attempt);
        let mut message = Vec::new();
        // The container controls the file size, so read only the tail.
        let read = fs::File::open(self.termination_log_path(name, attempt)).and_then(|mut file| {
            let length = file.metadata()?.len();
            file.seek(SeekFrom::Start(length.saturating_sub(MESSAGE_BYTES_MAX)))?;
            file.take(MESSAGE_BYTES_MAX).read_to_end(&mut message)
        });
        if read.is_ok_and(|length| length > 0) {
            return String::from_utf8_lossy(&message).into_owned();
        }
        let falls_back = |spec: &Container| {
            spec.name == name && text(&spec.termination_message_policy) == "FallbackToLogsOnError"
        };
        let has_failed = instance.exit.as_ref().is_some_and(|exit| exit.code != 0);
        if !has_failed || !any_container(pod, falls_back) {
            return String::new();
        }
        let dir = pod_log_dir(&self.agent, &self.uid).join(name);
        log_files::tail(&dir, attempt, MESSAGE_LOG_LINES_MAX, MESSAGE_LOG_BYTES_MAX)
            .unwrap_or_default()
    }

    /// Runs the preStop hook and stops the container, both within the grace period. The hook is
    /// skipped if the pod object is gone.
    async fn stop(
        &self,
        pod: Option<&Pod>,
        observed: &ObservedPod,
        id: &str,
        name: &str,
        grace_s: i64,
    ) -> Result<(), CriError> {
        let started_at = now();
        if let Some(pod) = pod {
            let timeout = Duration::from_secs(u64::try_from(grace_s).unwrap_or(0).max(1));
            // The container is stopped even if the hook fails.
            let _ = self.run_hook(pod, observed, name, id, "preStop", timeout).await;
        }
        let remaining_s =
            grace_s.saturating_sub(now() - started_at).max(grace_s.clamp(1, EXTRA_GRACE_S));
        self.agent.runtime.stop_container(id, remaining_s).await
    }

    async fn stop_all(&self, pod: Option<&Pod>, observed: &ObservedPod, grace_s: i64) {
        let stop = |instance: &ContainerInstance, grace_s: i64| {
            let (id, name) = (instance.id.clone(), instance.name.clone());
            async move {
                if let Some(pod) = pod {
                    self.agent.record_event(
                        pod,
                        false,
                        "Killing",
                        &format!("Stopping container {name}"),
                    );
                }
                self.stop(pod, observed, &id, &name, grace_s).await
            }
        };
        // Sidecars stop last, in reverse order, because other containers may depend on them.
        let sidecar_names: Vec<&str> =
            pod.into_iter().flat_map(Pod::sidecars).map(|spec| spec.name.as_str()).collect();
        let running = observed.containers.iter().filter(|instance| instance.is_running);
        let (sidecars, others): (Vec<&ContainerInstance>, Vec<&ContainerInstance>) =
            running.partition(|instance| sidecar_names.contains(&&*instance.name));
        let started_at = now();
        let stop_in_order = async {
            let mut results =
                futures::future::join_all(others.iter().map(|instance| stop(instance, grace_s)))
                    .await;
            for name in sidecar_names.iter().rev() {
                for instance in sidecars.iter().filter(|instance| instance.name == **name) {
                    let remaining_s = grace_s - (now() - started_at);
                    results.push(
                        stop(instance, remaining_s.max(grace_s.clamp(1, EXTRA_GRACE_S))).await,
                    );
                }
            }
            results
        };
        tokio::select! {
            results = stop_in_order => for result in results { self.back_off_on_error(result).await; },
            // Once the pod object is gone, the grace period cannot change.
            () = self.wait_for_shorter_grace(grace_s), if pod.is_some() => {}
        }
    }

    /// Completes when the pod is gone, or is deleted with a grace period below `grace_s`.
    async fn wait_for_shorter_grace(&self, grace_s: i64) {
        let is_shorter = |pod: &Arc<Pod>| {
            pod.metadata.deletion_grace_period_seconds.is_some_and(|grace| grace < grace_s)
        };
        drop(self.desired.clone().wait_for(|pod| pod.as_ref().is_none_or(is_shorter)).await);
    }

    /// Runs a lifecycle hook, if defined, with a timeout. Failures are recorded as Events.
    async fn run_hook(
        &self,
        pod: &Pod,
        observed: &ObservedPod,
        name: &str,
        id: &str,
        hook_name: &str,
        timeout: Duration,
    ) -> Result<(), ()> {
        let Some(container) = pod.container(name) else { return Ok(()) };
        let hook = container.lifecycle.as_ref().and_then(|hooks| {
            if hook_name == "preStop" { &hooks.pre_stop } else { &hooks.post_start }.as_ref()
        });
        let Some(hook) = hook else { return Ok(()) };
        let target = HandlerTarget {
            agent: self.agent.clone(),
            id: id.to_owned(),
            container: container.clone(),
            address: pod_address(&self.agent, pod, observed),
        };
        let Err(message) = target.hook(hook, timeout).await else { return Ok(()) };
        let reason =
            if hook_name == "preStop" { "FailedPreStopHook" } else { "FailedPostStartHook" };
        self.agent.record_event(
            pod,
            true,
            reason,
            &format!("{hook_name} hook of {name} failed: {message}"),
        );
        Err(())
    }
}
