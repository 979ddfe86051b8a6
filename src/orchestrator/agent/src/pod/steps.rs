//! Takes the steps that [`super::plan`] decides.

use std::{
    fs,
    io::{Read as _, Seek as _, SeekFrom},
    os::unix::fs::PermissionsExt as _,
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use serde_json::Value;
use tripod_kube_api::meta::{is_terminating, items, text};

use super::{
    Worker, config, dir_of, environment,
    handlers::{Subject, address_of},
    logs_of,
    plan::{Memory, Ran, Seen, Step, Trouble, grace_of},
    volumes,
};
use crate::{
    client::now,
    cri::{Failed, proto},
    images, log_files,
};

/// Longest message that a container may leave, in bytes, as in Kubernetes.
const MESSAGE_BYTES_MAX: u64 = 4096;
/// Time for the hook after a start. Kubernetes waits for ever.
const POST_START_MAX: Duration = Duration::from_secs(3600);
/// Ended containers of one name that are kept, for their logs and to know how often it failed.
const KEPT: usize = 7;

/// Why a container does not start: one word and a sentence.
type Refused = (&'static str, String);

impl Worker {
    fn tell(&self, pod: &Value, is_warning: bool, reason: &str, message: &str) {
        self.parts.client.event(pod, is_warning, reason, message, &self.parts.options.name);
    }

    pub(super) async fn take(
        &self,
        step: Step,
        pod: Option<&Value>,
        seen: &Seen,
        memory: &mut Memory,
    ) {
        match (step, pod) {
            (Step::Shelter { attempt }, Some(pod)) => match self.shelter(pod, attempt).await {
                Ok(()) => drop(memory.troubles.remove("")),
                Err(why) => {
                    self.tell(pod, true, "FailedCreatePodSandBox", &why);
                    let trouble =
                        Trouble::again(memory.troubles.get(""), "ContainerCreating", why, now());
                    memory.troubles.insert(String::new(), trouble);
                }
            },
            (Step::Start { name, attempt, list }, Some(pod)) => {
                match self.start(pod, &name, attempt, list, seen, memory).await {
                    Ok(()) => drop(memory.troubles.remove(&name)),
                    Err((reason, why)) => {
                        if reason == "CreateContainerConfigError" {
                            self.tell(pod, true, "Failed", &format!("Error: {why}"));
                        }
                        let trouble =
                            Trouble::again(memory.troubles.get(&name), reason, why, now());
                        memory.troubles.insert(name, trouble);
                    }
                }
            }
            (Step::Clear { sandbox }, _) => {
                let stop = proto::StopPodSandboxRequest { pod_sandbox_id: sandbox.clone() };
                let gone = self.parts.engine.stop_pod_sandbox(stop).await.map(drop);
                let remove = proto::RemovePodSandboxRequest { pod_sandbox_id: sandbox };
                let gone = gone.and(self.parts.engine.remove_pod_sandbox(remove).await.map(drop));
                self.wait_after(gone).await;
            }
            (Step::Close { sandbox }, _) => {
                let stop = proto::StopPodSandboxRequest { pod_sandbox_id: sandbox };
                let closed = self.parts.engine.stop_pod_sandbox(stop).await.map(drop);
                self.wait_after(closed).await;
            }
            (Step::Stop { id, name, why }, Some(pod)) => {
                self.tell(
                    pod,
                    false,
                    "Killing",
                    &format!("Container {name} {why}, it will be restarted"),
                );
                let stopped = self.stop(Some(pod), seen, &id, &name, grace_of(pod)).await;
                self.wait_after(stopped).await;
            }
            (Step::StopAll { grace_s }, pod) => self.stop_all(pod, seen, grace_s).await,
            _ => {}
        }
    }

    /// After a failure the engine has a moment.
    async fn wait_after(&self, done: Result<(), Failed>) {
        if let Err(error) = done {
            tracing::warn!(%error, uid = self.uid, "the engine could not do it; trying again");
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }

    async fn shelter(&self, pod: &Value, attempt: u32) -> Result<(), String> {
        if pod["spec"]["hostUsers"] == false {
            return Err("user namespaces (hostUsers: false) are not supported yet".to_owned());
        }
        volumes::mount(&self.parts, pod).await?;
        let logs = logs_of(&self.parts, &self.uid);
        let logs =
            log_files::make(&logs, pod).map_err(|error| format!("{}: {error}", logs.display()))?;
        let config = config::sandbox(pod, attempt, &self.network.names(), &logs);
        let request = proto::RunPodSandboxRequest { config: Some(config) };
        self.parts.engine.run_pod_sandbox(request).await.map(drop).map_err(|error| error.message)
    }

    async fn start(
        &self,
        pod: &Value,
        name: &str,
        attempt: u32,
        list: &str,
        seen: &Seen,
        memory: &mut Memory,
    ) -> Result<(), Refused> {
        let Some(container) = items(pod, list).find(|one| text(one, "name") == name) else {
            return Ok(());
        };
        let Some(sandbox) = seen.sandbox() else { return Ok(()) };
        // The logs tell how often it has run, also after the machine did.
        let logged = log_files::attempts(&logs_of(&self.parts, &self.uid).join(name));
        let attempt = attempt.max(logged.last().map_or(0, |last| last + 1));
        self.bring_image(pod, container, memory).await?;
        let wrong = |why: String| ("CreateContainerConfigError", why);
        images::refuse_root(&self.parts, pod, container).await.map_err(wrong)?;
        let security = &container["securityContext"];
        if security["procMount"] == "Unmasked" && security["privileged"] != true {
            return Err(wrong(
                "procMount: Unmasked needs a user namespace, and there are none yet".to_owned(),
            ));
        }
        let sources =
            environment::Sources::read(&self.parts, pod, container).await.map_err(wrong)?;
        let on_host = self.parts.address.to_string();
        let address =
            if pod["spec"]["hostNetwork"] == true { &on_host } else { &sandbox.ip }.clone();
        let mut known = environment::with_limits(pod, &self.parts.options);
        known["status"]["podIP"] = address.clone().into();
        known["status"]["hostIP"] = on_host.clone().into();
        known["status"]["podIPs"] = serde_json::json!([{ "ip": address }]);
        known["status"]["hostIPs"] = serde_json::json!([{ "ip": on_host }]);
        let services = self.network.variables(pod);
        let own = items(&known, list).find(|one| text(one, "name") == name).unwrap_or(container);
        let variables = environment::variables(&known, own, &sources, services).map_err(wrong)?;
        let mut mounts = volumes::mounts(&self.parts, pod, container, &variables).map_err(wrong)?;
        mounts.extend(
            self.own_files(pod, container, attempt, &sandbox.ip)
                .map_err(|error| wrong(error.to_string()))?,
        );
        let logs = logs_of(&self.parts, &self.uid);
        let logs = log_files::make(&logs, pod).map_err(|error| wrong(error.to_string()))?;
        let mut config = config::container(pod, container, attempt, &variables, mounts);
        let target = text(container, "targetContainerName");
        let is_target = |one: &&Ran| one.name == target && one.is_running;
        if let Some(target) = seen.containers.iter().find(is_target) {
            config::look_into(&mut config, &target.id);
        }
        let request = proto::CreateContainerRequest {
            pod_sandbox_id: sandbox.id.clone(),
            config: Some(config),
            sandbox_config: Some(config::sandbox(
                pod,
                sandbox.attempt,
                &self.network.names(),
                &logs,
            )),
        };
        let made = self.parts.engine.create_container(request).await;
        let id = match made {
            Ok(made) => made.container_id,
            Err(error) => {
                self.tell(pod, true, "Failed", &format!("Error: {}", error.message));
                return Err(("CreateContainerError", error.message));
            }
        };
        self.tell(pod, false, "Created", &format!("Created container: {name}"));
        if let Err(error) = self
            .parts
            .engine
            .start_container(proto::StartContainerRequest { container_id: id.clone() })
            .await
        {
            self.tell(pod, true, "Failed", &format!("Error: {}", error.message));
            return Err(("RunContainerError", error.message));
        }
        self.tell(pod, false, "Started", &format!("Started container {name}"));
        log_files::show(&logs, pod, name, attempt, &id);
        let hook = self.hook(pod, seen, name, &id, "postStart", POST_START_MAX);
        let hooked = tokio::select! {
            hooked = hook => hooked,
            () = self.terminates() => Ok(()),
        };
        if hooked.is_err() {
            // It has not become what it should be: it ends, and its restart policy says what then.
            let stopped = self.parts.engine.stop_container(&id, grace_of(pod)).await;
            self.wait_after(stopped).await;
        }
        let old =
            seen.containers.iter().filter(|one| one.name == name && !one.is_running).skip(KEPT);
        for one in old {
            let request = proto::RemoveContainerRequest { container_id: one.id.clone() };
            if self.parts.engine.remove_container(request).await.is_ok() {
                let _ = fs::remove_file(self.words_of(name, one.attempt));
                log_files::remove(&logs_of(&self.parts, &self.uid).join(name), one.attempt);
            }
        }
        Ok(())
    }

    async fn bring_image(
        &self,
        pod: &Value,
        container: &Value,
        memory: &mut Memory,
    ) -> Result<(), Refused> {
        let (image, policy) = (text(container, "image"), text(container, "imagePullPolicy"));
        let name = text(container, "name");
        let is_here = images::is_here(&self.parts, image).await;
        let is_here = is_here.map_err(|error| ("ImageInspectError", error.message))?;
        if is_here && (policy != "Always" || memory.pulled.contains(name)) {
            return Ok(());
        }
        if policy == "Never" {
            let why =
                format!("Container image \"{image}\" is not present with pull policy of Never");
            self.tell(pod, true, "ErrImageNeverPull", &why);
            return Err(("ErrImageNeverPull", why));
        }
        self.tell(pod, false, "Pulling", &format!("Pulling image \"{image}\""));
        let pulled = tokio::select! {
            pulled = images::pull(&self.parts, pod, image) => pulled,
            // It does not wait for its image.
            () = self.terminates() => return Err(("ContainerCreating", String::new())),
        };
        match pulled {
            Ok(()) => {
                memory.pulled.insert(name.to_owned());
                self.tell(pod, false, "Pulled", &format!("Successfully pulled image \"{image}\""));
                Ok(())
            }
            Err(error) => {
                let why = format!("Failed to pull image \"{image}\": {}", error.message);
                self.tell(pod, true, "Failed", &why);
                let again = memory.troubles.get(name).is_some_and(|trouble| trouble.failures > 0);
                let reason = if again { "ImagePullBackOff" } else { "ErrImagePull" };
                Err((reason, why))
            }
        }
    }

    /// Ends once the pod is to go.
    async fn terminates(&self) {
        let mut wanted = self.wanted.clone();
        let goes =
            |pod: &Option<_>| pod.as_ref().is_none_or(|pod: &Arc<Value>| is_terminating(pod));
        // Nobody tells any more: it has gone.
        let _ = wanted.wait_for(goes).await;
    }

    /// Where an attempt of a container leaves its last words.
    fn words_of(&self, name: &str, attempt: u32) -> PathBuf {
        let dir = dir_of(&self.parts, &self.uid);
        dir.join("containers").join(name).join(attempt.to_string())
    }

    /// Files that every container has besides its volumes: names of hosts, and where it leaves its last words.
    fn own_files(
        &self,
        pod: &Value,
        container: &Value,
        attempt: u32,
        address: &str,
    ) -> std::io::Result<Vec<proto::Mount>> {
        let words = self.words_of(text(container, "name"), attempt);
        words.parent().map_or(Ok(()), fs::create_dir_all)?;
        fs::write(&words, "")?;
        fs::set_permissions(&words, fs::Permissions::from_mode(0o666))?;
        let mount = |container_path: &str, host_path: &std::path::Path| proto::Mount {
            container_path: container_path.to_owned(),
            host_path: host_path.display().to_string(),
            ..proto::Mount::default()
        };
        let mut mounts = vec![mount(text(container, "terminationMessagePath"), &words)];
        let has_own =
            items(container, "volumeMounts").any(|one| text(one, "mountPath") == "/etc/hosts");
        if pod["spec"]["hostNetwork"] != true && !has_own {
            let hosts = dir_of(&self.parts, &self.uid).join("hosts");
            fs::write(&hosts, volumes::hosts(pod, address))?;
            mounts.push(mount("/etc/hosts", &hosts));
        }
        Ok(mounts)
    }

    /// What a container has left to say.
    pub(super) fn last_words(&self, name: &str, attempt: u32) -> String {
        let mut words = Vec::new();
        // It may have written more than this machine can hold.
        let read = fs::File::open(self.words_of(name, attempt)).and_then(|mut file| {
            let length = file.metadata()?.len();
            file.seek(SeekFrom::Start(length.saturating_sub(MESSAGE_BYTES_MAX)))?;
            file.take(MESSAGE_BYTES_MAX).read_to_end(&mut words)
        });
        if read.is_err() { String::new() } else { String::from_utf8_lossy(&words).into_owned() }
    }

    /// Stops a container after its hook; both have the grace period. A pod that the cluster has forgotten has no hooks.
    async fn stop(
        &self,
        pod: Option<&Value>,
        seen: &Seen,
        id: &str,
        name: &str,
        grace_s: i64,
    ) -> Result<(), Failed> {
        let began = now();
        if let Some(pod) = pod {
            let limit = Duration::from_secs(u64::try_from(grace_s).unwrap_or(0).max(1));
            // It stops in any case.
            let _ = self.hook(pod, seen, name, id, "preStop", limit).await;
        }
        let left = grace_s.saturating_sub(now() - began).max(1);
        self.parts.engine.stop_container(id, left).await
    }

    async fn stop_all(&self, pod: Option<&Value>, seen: &Seen, grace_s: i64) {
        let stop = |one: &Ran, grace_s: i64| {
            let (id, name) = (one.id.clone(), one.name.clone());
            async move {
                if let Some(pod) = pod {
                    self.tell(pod, false, "Killing", &format!("Stopping container {name}"));
                }
                self.stop(pod, seen, &id, &name, grace_s).await
            }
        };
        // Those that began first and stayed end last: the others may need them to the end.
        let stays = |one: &&Value| text(one, "restartPolicy") == "Always";
        let first = pod.into_iter().flat_map(|pod| items(pod, "spec.initContainers"));
        let staying: Vec<&str> = first.filter(stays).map(|one| text(one, "name")).collect();
        let running = seen.containers.iter().filter(|one| one.is_running);
        let (last, others): (Vec<&Ran>, Vec<&Ran>) =
            running.partition(|one| staying.contains(&&*one.name));
        let began = now();
        let all = async {
            let mut done =
                futures::future::join_all(others.iter().map(|one| stop(one, grace_s))).await;
            for name in staying.iter().rev() {
                for one in last.iter().filter(|one| one.name == **name) {
                    done.push(stop(one, (grace_s - (now() - began)).max(1)).await);
                }
            }
            done
        };
        let mut wanted = self.wanted.clone();
        // Somebody may be in more of a hurry later.
        let is_hurried = |pod: &Value| {
            pod["metadata"]["deletionGracePeriodSeconds"]
                .as_i64()
                .is_some_and(|grace| grace < grace_s)
        };
        let hurried = async {
            if pod.is_none() {
                // The cluster has forgotten it: nobody will ask for more.
                std::future::pending::<()>().await;
            }
            drop(wanted.wait_for(|pod| pod.as_ref().is_none_or(|pod| is_hurried(pod))).await)
        };
        tokio::select! {
            done = all => for one in done { self.wait_after(one).await; },
            _ = hurried => {}
        }
    }

    /// Runs a hook of a container, if it has one, for so long at most. Events say what failed.
    async fn hook(
        &self,
        pod: &Value,
        seen: &Seen,
        name: &str,
        id: &str,
        which: &str,
        limit: Duration,
    ) -> Result<(), ()> {
        let mut all = items(pod, "spec.containers").chain(items(pod, "spec.initContainers"));
        let container = all.find(|one| text(one, "name") == name);
        let hook = container.map(|one| (one, &one["lifecycle"][which]));
        let Some((container, hook)) = hook.filter(|(_, hook)| hook.is_object()) else {
            return Ok(());
        };
        let ip = seen.sandbox().map(|sandbox| sandbox.ip.as_str()).unwrap_or_default();
        let subject = Subject {
            parts: self.parts.clone(),
            id: id.to_owned(),
            container: container.clone(),
            address: address_of(pod, ip),
        };
        let Err(why) = subject.ask(hook, limit).await else { return Ok(()) };
        let reason = if which == "preStop" { "FailedPreStopHook" } else { "FailedPostStartHook" };
        self.tell(pod, true, reason, &format!("{which} hook of {name} failed: {why}"));
        Err(())
    }
}
