//! Computes a pod's API status as a pure function of its observed state.

use std::net::Ipv4Addr;

use k8s_openapi::api::core::v1::{
    Container, ContainerState, ContainerStateRunning, ContainerStateTerminated,
    ContainerStateWaiting, ContainerStatus, ContainerUser, HostIP, Pod, PodCondition, PodIP,
    PodStatus, VolumeMount, VolumeMountStatus,
};

use super::{
    is_status_final, latest_by_name,
    object::{ContainerExt as _, EVICTED, List, PodExt as _, items, terminated, text},
    plan::{self, ContainerInstance, ObservedPod, WorkerState},
};
use crate::client::timestamp;

/// Builds the pod status at Unix time `now`, for a merge patch: a field that is `None` keeps its
/// stored value, and a list replaces the stored one.
pub(super) fn build(
    pod: &Pod,
    observed: &ObservedPod,
    worker_state: &WorkerState,
    node_ip: Ipv4Addr,
    now: i64,
) -> PodStatus {
    let (stored, outcome) = (pod.status(), plan::outcome(pod, observed, now));
    let is_ending = outcome.is_some() || pod.is_terminating();
    let reporter = Reporter { pod, observed, worker_state, is_ending, now };
    let (mut init, mut main) = (reporter.statuses(List::Init), reporter.statuses(List::Regular));
    main.sort_by(|a, b| a.name.cmp(&b.name));
    let has_run = |status: &ContainerStatus| {
        waiting_state(status).is_none()
            || status.last_state.as_ref().is_some_and(|last| last.terminated.is_some())
    };
    let is_incomplete = |(container, status): &(&Container, &ContainerStatus)| {
        if container.is_sidecar() { status.started != Some(true) } else { !has_succeeded(status) }
    };
    let incomplete = pod.init_containers().iter().zip(&init).filter(is_incomplete);
    let mut incomplete = names(incomplete.map(|(_, status)| status));
    // Initialization is not undone by a sidecar that restarts.
    if main.iter().any(has_run) {
        incomplete.clear();
    }
    // A terminal phase frees the pod's resources, so it waits for the containers to stop.
    let is_over = is_ending && !observed.has_running_containers();
    let phase = match outcome {
        Some(phase) if is_over || pod.has_terminal_phase() => phase,
        None if is_over && main.iter().all(has_succeeded) => "Succeeded",
        None if is_over => "Failed",
        _ if main.iter().all(has_run) || text(&stored.phase) == "Running" => "Running",
        _ => "Pending",
    };
    if is_over && text(&stored.reason) == EVICTED {
        init.iter_mut().chain(&mut main).for_each(mark_as_lost);
    } else if is_over && incomplete.is_empty() {
        main.iter_mut().for_each(mark_as_lost);
    }
    let sidecars = pod.init_containers().iter().zip(&init).filter(|(it, _)| it.is_sidecar());
    let unready = names(sidecars.map(|(_, status)| status).chain(&main).filter(|it| !it.ready));
    let address =
        observed.sandboxes.iter().map(|sandbox| sandbox.ip.clone()).find(|ip| !ip.is_empty());
    let address = if pod.is_host_network() { Some(node_ip.to_string()) } else { address };
    let (reason, message) = reporter.reason_and_message();
    PodStatus {
        phase: Some(phase.to_owned()),
        reason,
        message,
        conditions: Some(reporter.conditions(phase, &incomplete, &unready)),
        host_ip: Some(node_ip.to_string()),
        host_ips: Some(vec![HostIP { ip: node_ip.to_string() }]),
        pod_ips: address.clone().map(|ip| vec![PodIP { ip }]),
        pod_ip: address,
        start_time: Some(stored.start_time.clone().unwrap_or_else(|| timestamp(now))),
        init_container_statuses: unless_empty(init),
        container_statuses: Some(main),
        ephemeral_container_statuses: unless_empty(reporter.statuses(List::Ephemeral)),
        qos_class: stored.qos_class.clone(),
        observed_generation: pod.metadata.generation,
        ..PodStatus::default()
    }
}

fn unless_empty<T>(list: Vec<T>) -> Option<Vec<T>> {
    (!list.is_empty()).then_some(list)
}

fn optional(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}

/// Returns why a container is waiting, if it is.
pub(super) fn waiting_state(status: &ContainerStatus) -> Option<&ContainerStateWaiting> {
    status.state.as_ref()?.waiting.as_ref()
}

fn has_succeeded(status: &ContainerStatus) -> bool {
    terminated(status).is_some_and(|exit| exit.exit_code == 0)
}

fn names<'a>(statuses: impl Iterator<Item = &'a ContainerStatus>) -> String {
    statuses.map(|status| status.name.as_str()).collect::<Vec<_>>().join(" ")
}

/// Terminates the status of a container that is gone, or still waiting when its pod ends.
fn mark_as_lost(status: &mut ContainerStatus) {
    if waiting_state(status).is_some() {
        status.state = Some(state_after(Some(ContainerStateTerminated {
            exit_code: plan::LOST_EXIT_CODE,
            reason: optional("ContainerStatusUnknown"),
            message: optional("The container could not be located when the pod was terminated"),
            ..ContainerStateTerminated::default()
        })));
    }
}

/// The inputs of a pod's status.
struct Reporter<'a> {
    pod: &'a Pod,
    observed: &'a ObservedPod,
    worker_state: &'a WorkerState,
    /// No container will be started any more.
    is_ending: bool,
    now: i64,
}

impl Reporter<'_> {
    /// Returns why the node has ended the pod, if it has.
    fn reason_and_message(&self) -> (Option<String>, Option<String>) {
        if self.pod.has_terminal_phase() {
            (self.pod.status().reason.clone(), self.pod.status().message.clone())
        } else if plan::deadline(self.pod).is_some_and(|deadline| self.now >= deadline) {
            let message = "Pod was active on the node longer than the specified deadline";
            (optional("DeadlineExceeded"), optional(message))
        } else {
            (None, None)
        }
    }

    /// Returns all conditions, given the names of the containers that hold up initialization and
    /// readiness.
    fn conditions(&self, phase: &str, incomplete: &str, unready: &str) -> Vec<PodCondition> {
        let (pod, stored) = (self.pod, items(&self.pod.status().conditions));
        let condition = |name: &str| stored.iter().find(|condition| condition.type_ == name);
        let satisfied = (true, "", String::new());
        let initialized = match (phase, incomplete) {
            ("Succeeded", _) => (true, "PodCompleted", String::new()),
            (_, "") => satisfied.clone(),
            _ => {
                let message = format!("containers with incomplete status: [{incomplete}]");
                (false, "ContainersNotInitialized", message)
            }
        };
        let containers_ready = match (phase, unready) {
            ("Succeeded", _) => (false, "PodCompleted", String::new()),
            ("Failed", _) => (false, "PodFailed", String::new()),
            (_, "") => satisfied.clone(),
            _ => {
                let message = format!("containers with unready status: [{unready}]");
                (false, "ContainersNotReady", message)
            }
        };
        let mut gates = items(&pod.spec().readiness_gates).iter().map(|gate| &gate.condition_type);
        let ready = match gates.find(|gate| condition(gate).is_none_or(|it| it.status != "True")) {
            Some(gate) if containers_ready.0 => {
                let message = format!("the status of pod readiness gate {gate:?} is not \"True\"");
                (false, "ReadinessGatesNotReady", message)
            }
            _ => containers_ready.clone(),
        };
        let managed = [
            ("PodReadyToStartContainers", (self.observed.sandbox().is_some(), "", String::new())),
            ("Initialized", initialized),
            ("Ready", ready),
            ("ContainersReady", containers_ready),
            ("PodScheduled", satisfied),
        ];
        let foreign = stored.iter().filter(|it| managed.iter().all(|(name, _)| it.type_ != *name));
        let own = managed.iter().map(|(name, (is_true, reason, message))| {
            let status = if *is_true { "True" } else { "False" };
            let since = condition(name)
                .filter(|previous| previous.status == status)
                .and_then(|previous| previous.last_transition_time.clone());
            PodCondition {
                type_: (*name).to_owned(),
                status: status.to_owned(),
                reason: optional(reason),
                message: optional(message),
                last_probe_time: None,
                last_transition_time: Some(since.unwrap_or_else(|| timestamp(self.now))),
                observed_generation: pod.metadata.generation,
            }
        });
        own.chain(foreign.cloned()).collect()
    }

    fn statuses(&self, list: List) -> Vec<ContainerStatus> {
        let latest = latest_by_name(&self.observed.containers);
        let status = |container: &Container| {
            let instance = latest.get(&*container.name).copied();
            let mut status = self.container_status(list, container, instance);
            if instance.is_none() && plan::is_lost(self.pod, list, container) {
                mark_as_lost(&mut status);
            }
            // Containers are removed with their sandbox, but the API server rejects a status in
            // which one that has finished is no longer terminated.
            match plan::final_status(self.pod, list, container) {
                Some(stored) if terminated(&status).is_none() => stored.clone(),
                _ => status,
            }
        };
        list.containers(self.pod).iter().map(status).collect()
    }

    fn container_status(
        &self,
        list: List,
        container: &Container,
        instance: Option<&ContainerInstance>,
    ) -> ContainerStatus {
        let (name, empty) = (container.name.as_str(), ContainerStatus::default());
        let stored = plan::stored_status(self.pod, list, name).unwrap_or(&empty);
        let id = instance.map(container_id);
        let mut earlier = self.observed.containers.iter().filter(|other| {
            other.name == name && instance.is_some_and(|latest| other.attempt < latest.attempt)
        });
        // The previous instance may have been removed with its sandbox.
        let previous = earlier
            .find_map(exit_of)
            .or_else(|| terminated(stored).filter(|_| stored.container_id != id).cloned())
            .or_else(|| stored.last_state.as_ref()?.terminated.clone());
        let running = instance.filter(|instance| instance.is_running);
        let exited = instance.and_then(|instance| Some((instance, exit_of(instance)?)));
        let (state, last) = match (running, exited) {
            (Some(instance), _) => {
                let started_at = Some(timestamp(instance.started_at));
                let running = Some(ContainerStateRunning { started_at });
                (ContainerState { running, ..ContainerState::default() }, previous)
            }
            (None, Some((instance, exit))) => match self.restart_wait(list, container, instance) {
                Some(waiting) => (waiting, Some(exit)),
                None => (state_after(Some(exit)), previous),
            },
            (None, None) => (self.start_wait(name), previous),
        };
        let probes = running.and_then(|instance| self.worker_state.probes.get(&instance.id));
        let probes = probes.copied().unwrap_or_default();
        let is_ready = if list == List::Init && !container.is_sidecar() {
            state.terminated.as_ref().is_some_and(|exit| exit.exit_code == 0)
        } else {
            probes.is_ready
        };
        let image = instance.map(|instance| instance.image.as_str()).filter(|it| !it.is_empty());
        let attempt = instance.map(|instance| instance.attempt.try_into().unwrap_or(i32::MAX));
        // Pods cannot be resized, so a container that exists has the resources of its spec.
        let resources = instance.map(|_| container.resources.clone().unwrap_or_default());
        let mounts = items(&container.volume_mounts).iter().map(mount_status);
        ContainerStatus {
            name: name.to_owned(),
            image: image.unwrap_or(text(&container.image)).to_owned(),
            image_id: instance.map(|instance| instance.image_id.clone()).unwrap_or_default(),
            container_id: id.or_else(|| stored.container_id.clone()),
            state: Some(state),
            last_state: Some(state_after(last)),
            ready: is_ready,
            started: Some(probes.is_started),
            restart_count: attempt.unwrap_or(stored.restart_count),
            allocated_resources: resources.as_ref().and_then(|it| it.requests.clone()),
            resources,
            user: instance
                .and_then(|it| it.user.clone())
                .map(|it| ContainerUser { linux: Some(it) }),
            volume_mounts: unless_empty(mounts.collect()),
            ..ContainerStatus::default()
        }
    }

    /// Returns the state of a container that has not been started.
    fn start_wait(&self, name: &str) -> ContainerState {
        let backoffs = &self.worker_state.backoffs;
        let has_init = !self.pod.init_containers().is_empty();
        let default = if has_init { "PodInitializing" } else { "ContainerCreating" };
        match backoffs.get(name).or(backoffs.get("")) {
            Some(backoff) if backoff.reason == "ContainerCreating" => {
                waiting(default, &backoff.message)
            }
            Some(backoff) => waiting(&backoff.reason, &backoff.message),
            None => waiting(default, ""),
        }
    }

    /// Returns the state of an exited container if it is waiting to be restarted.
    fn restart_wait(
        &self,
        list: List,
        container: &Container,
        instance: &ContainerInstance,
    ) -> Option<ContainerState> {
        let (pod, name) = (self.pod, &instance.name);
        if self.is_ending || plan::final_exit_code(pod, list, container, instance).is_some() {
            return None;
        }
        let delay_s = plan::restart_delay_s(container, instance, self.observed);
        if instance.exit.as_ref()?.finished_at + delay_s > self.now && delay_s > 0 {
            // Like the kubelet, show the exit first. Clients wait for `Error` or `OOMKilled`.
            if !instance.must_restart && !is_status_final(instance, self.now) {
                return None;
            }
            let delay = match delay_s {
                ..60 => format!("{delay_s}s"),
                _ => format!("{}m{}s", delay_s / 60, delay_s % 60),
            };
            let (pod_name, namespace, uid) = (pod.name(), pod.namespace(), pod.uid());
            let message = format!(
                "back-off {delay} restarting failed container={name} pod={pod_name}_{namespace}({uid})"
            );
            return Some(waiting("CrashLoopBackOff", &message));
        }
        // A terminated state that the restart policy considers final could not be left again.
        (instance.must_restart || self.worker_state.backoffs.contains_key(name))
            .then(|| self.start_wait(name))
    }
}

fn mount_status(mount: &VolumeMount) -> VolumeMountStatus {
    let read_only = mount.read_only.filter(|is_read_only| *is_read_only);
    VolumeMountStatus {
        name: mount.name.clone(),
        mount_path: mount.mount_path.clone(),
        read_only,
        // The agent makes no recursively read-only mounts.
        recursive_read_only: read_only.map(|_| "Disabled".to_owned()),
        ..VolumeMountStatus::default()
    }
}

fn container_id(instance: &ContainerInstance) -> String {
    format!("containerd://{}", instance.id)
}

fn waiting(reason: &str, message: &str) -> ContainerState {
    let waiting = ContainerStateWaiting { reason: optional(reason), message: optional(message) };
    ContainerState { waiting: Some(waiting), ..ContainerState::default() }
}

/// Returns the terminated state after `exit`, or an empty state without one.
fn state_after(exit: Option<ContainerStateTerminated>) -> ContainerState {
    ContainerState { terminated: exit, ..ContainerState::default() }
}

fn exit_of(instance: &ContainerInstance) -> Option<ContainerStateTerminated> {
    let exit = instance.exit.as_ref()?;
    Some(ContainerStateTerminated {
        exit_code: exit.code,
        reason: optional(&exit.reason),
        message: optional(&exit.message),
        started_at: Some(timestamp(instance.started_at)),
        finished_at: Some(timestamp(exit.finished_at)),
        container_id: Some(container_id(instance)),
        signal: None,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use tripod_kube_api::meta::{condition, is_condition_true, text};

    use super::{
        super::{
            object::typed,
            plan::{Backoff, ContainerExit, ProbeState, Sandbox},
        },
        *,
    };

    fn build(
        pod: &Value,
        observed: &ObservedPod,
        state: &WorkerState,
        ip: Ipv4Addr,
        now: i64,
    ) -> Value {
        json!(super::build(&typed(pod), observed, state, ip, now))
    }

    fn status(
        policy: &str,
        containers: Vec<ContainerInstance>,
        worker_state: &WorkerState,
    ) -> Value {
        let pod = json!({"metadata": {"name": "p", "namespace": "n"}, "spec": {"restartPolicy": policy, "containers": [{"name": "a"}]}});
        let sandbox = Sandbox { id: "s".into(), is_ready: true, ip: "10.0.0.1".into(), attempt: 0 };
        build(
            &pod,
            &ObservedPod { sandboxes: vec![sandbox], containers },
            worker_state,
            Ipv4Addr::LOCALHOST,
            1000,
        )
    }

    fn instance(attempt: u32, code: Option<i32>) -> ContainerInstance {
        let exit = code.map(|code| ContainerExit {
            code,
            reason: "Error".into(),
            finished_at: 995,
            ..ContainerExit::default()
        });
        ContainerInstance {
            id: attempt.to_string(),
            name: "a".into(),
            attempt,
            is_running: exit.is_none(),
            started_at: 990,
            exit,
            ..ContainerInstance::default()
        }
    }

    #[test]
    fn phases_follow_from_containers_and_policy() {
        let worker_state = WorkerState::default();
        let phase = |policy, containers| {
            status(policy, containers, &worker_state)["phase"].as_str().unwrap().to_owned()
        };
        assert_eq!(phase("Always", vec![]), "Pending");
        assert_eq!(phase("Always", vec![instance(0, None)]), "Running");
        assert_eq!(phase("Never", vec![instance(0, Some(0))]), "Succeeded");
        assert_eq!(phase("Never", vec![instance(0, Some(1))]), "Failed");
        assert_eq!(phase("OnFailure", vec![instance(0, Some(1))]), "Running");
        assert_eq!(phase("Always", vec![instance(0, Some(0))]), "Running");
    }

    #[test]
    fn finished_containers_stay_terminated_in_a_new_sandbox() {
        let exited = |name: &str, code: i32| {
            let state = json!({ "terminated": { "exitCode": code } });
            json!(typed::<ContainerStatus>(&json!({ "name": name, "state": state })))
        };
        let pod = json!({
            "spec": {
                "restartPolicy": "OnFailure", "containers": [{ "name": "a" }, { "name": "b" }],
                "ephemeralContainers": [{ "name": "debug" }],
            },
            "status": {
                "containerStatuses": [exited("a", 255), exited("b", 0)],
                "ephemeralContainerStatuses": [exited("debug", 255)],
            },
        });
        let sandbox = Sandbox { id: "new".into(), is_ready: true, ..Sandbox::default() };
        let observed =
            ObservedPod { sandboxes: vec![sandbox], containers: vec![instance(1, None)] };
        let status = build(&pod, &observed, &WorkerState::default(), Ipv4Addr::LOCALHOST, 1000);
        assert!(status["containerStatuses"][0]["state"]["running"].is_object());
        assert_eq!(status["containerStatuses"][1], exited("b", 0));
        assert_eq!(status["ephemeralContainerStatuses"][0], exited("debug", 255));
    }

    #[test]
    fn reports_readiness_and_waiting_reasons() {
        let mut worker_state = WorkerState::default();
        let ready = |status: &Value| {
            tripod_kube_api::meta::is_condition_true(&json!({"status": status}), "Ready")
        };
        assert!(!ready(&status("Always", vec![instance(0, None)], &worker_state)));
        worker_state.probes.insert(
            "0".into(),
            ProbeState { is_started: true, is_ready: true, is_unhealthy: false },
        );
        assert!(ready(&status("Always", vec![instance(0, None)], &worker_state)));
        worker_state.backoffs.insert(
            "a".into(),
            Backoff::after_failure(None, "ErrImagePull", "not there".into(), 1000),
        );
        let waiting = status("Always", vec![], &worker_state);
        assert_eq!(waiting["containerStatuses"][0]["state"]["waiting"]["reason"], "ErrImagePull");
        let crashing = status(
            "Always",
            vec![instance(1, Some(1)), instance(0, Some(1))],
            &WorkerState::default(),
        );
        assert_eq!(
            crashing["containerStatuses"][0]["state"]["waiting"]["reason"],
            "CrashLoopBackOff"
        );
        assert_eq!(crashing["containerStatuses"][0]["restartCount"], 1);
    }

    #[test]
    fn crashed_container_is_terminated_before_it_backs_off() {
        let mut containers = vec![instance(1, Some(1)), instance(0, Some(1))];
        containers[0].exit.as_mut().unwrap().finished_at = 999;
        let crashed = status("OnFailure", containers, &WorkerState::default());
        assert_eq!(crashed["containerStatuses"][0]["state"]["terminated"]["reason"], "Error");
        assert_eq!(crashed["phase"], "Running");
    }

    /// Builds the status of `pod`, in which every running container but `unready` is ready.
    fn report(pod: &Value, exits: &[(&str, Option<i32>)], unready: &str) -> Value {
        let mut worker_state = WorkerState::default();
        let mut observed = ObservedPod::default();
        for &(name, code) in exits {
            let probes =
                ProbeState { is_started: true, is_ready: name != unready, is_unhealthy: false };
            worker_state.probes.insert(name.into(), probes);
            let named =
                ContainerInstance { id: name.into(), name: name.into(), ..instance(0, code) };
            observed.containers.push(named);
        }
        json!({ "status": build(pod, &observed, &worker_state, Ipv4Addr::LOCALHOST, 1000) })
    }

    fn with_init(init: Value) -> Value {
        let main = json!([{ "name": "a" }]);
        json!({ "spec": { "restartPolicy": "Never", "initContainers": init, "containers": main } })
    }

    #[test]
    fn failed_init_container_leaves_the_others_initializing() {
        let pod = with_init(json!([{ "name": "one" }, { "name": "two" }]));
        let pod = report(&pod, &[("one", Some(1))], "");
        assert_eq!(pod["status"]["phase"], "Failed");
        for (list, index) in [("initContainerStatuses", 1), ("containerStatuses", 0)] {
            assert_eq!(
                text(&pod["status"][list][index], "state.waiting.reason"),
                "PodInitializing"
            );
        }
        let message = &condition(&pod, "Initialized").unwrap()["message"];
        assert_eq!(message, "containers with incomplete status: [one two]");
    }

    #[test]
    fn sidecar_counts_for_readiness_but_not_for_the_outcome() {
        let pod = with_init(json!([{ "name": "side", "restartPolicy": "Always" }]));
        let running = [("side", None), ("a", None)];
        assert!(is_condition_true(&report(&pod, &running, ""), "Ready"));
        assert!(!is_condition_true(&report(&pod, &running, "side"), "Ready"));
        let crashed = report(&pod, &[("side", Some(1)), ("a", None)], "");
        assert!(is_condition_true(&crashed, "Initialized"));
        let phase = |side, main| {
            report(&pod, &[("side", side), ("a", main)], "")["status"]["phase"].clone()
        };
        assert_eq!(phase(Some(1), None), "Running");
        assert_eq!(phase(None, Some(0)), "Running", "the sidecar has not stopped yet");
        assert_eq!(phase(Some(137), Some(0)), "Succeeded");
    }

    #[test]
    fn deleted_pod_ends_in_a_terminal_phase() {
        let pod = json!({
            "metadata": { "deletionTimestamp": "1970-01-01T00:00:00Z" },
            "spec": { "restartPolicy": "Always", "containers": [{ "name": "a" }] },
        });
        for (code, phase) in [(None, "Running"), (Some(0), "Succeeded"), (Some(137), "Failed")] {
            assert_eq!(report(&pod, &[("a", code)], "")["status"]["phase"], phase);
        }
        assert_eq!(report(&pod, &[], "")["status"]["phase"], "Failed");
    }

    #[test]
    fn keeps_the_conditions_of_others_and_their_transition_times() {
        let since = "1970-01-01T00:00:05Z";
        let gate = json!({ "type": "x.io/gate", "status": "True", "lastProbeTime": since });
        let ready = json!({ "type": "Ready", "status": "True", "lastTransitionTime": since });
        let mut pod = with_init(json!([]));
        pod["spec"]["readinessGates"] = json!([{ "conditionType": "x.io/gate" }]);
        assert!(!is_condition_true(&report(&pod, &[("a", None)], ""), "Ready"));
        pod["status"] = json!({ "conditions": [gate, ready] });
        let pod = report(&pod, &[("a", None)], "");
        assert_eq!(condition(&pod, "x.io/gate"), Some(&gate));
        assert_eq!(condition(&pod, "Ready"), Some(&ready));
    }

    #[test]
    fn reports_resources_user_and_mounts() {
        let resources = json!({ "limits": { "cpu": "1" }, "requests": { "cpu": "100m" } });
        let mut mounts = json!([
            { "name": "v", "mountPath": "/v" }, { "name": "v", "mountPath": "/r", "readOnly": true },
        ]);
        let container = json!({ "name": "a", "resources": resources, "volumeMounts": mounts });
        let pod = json!({ "spec": { "containers": [container] } });
        let status = |containers| {
            let observed = ObservedPod { sandboxes: Vec::new(), containers };
            let status = build(&pod, &observed, &WorkerState::default(), Ipv4Addr::LOCALHOST, 1000);
            status["containerStatuses"][0].clone()
        };
        mounts[1]["recursiveReadOnly"] = "Disabled".into();
        let waiting = status(Vec::new());
        assert_eq!((&waiting["volumeMounts"], &waiting["resources"]), (&mounts, &Value::Null));
        let user = json!({ "uid": 7, "gid": 8, "supplementalGroups": [9] });
        let running =
            status(vec![ContainerInstance { user: Some(typed(&user)), ..instance(0, None) }]);
        assert_eq!((&running["resources"], &running["user"]["linux"]), (&resources, &user));
        assert_eq!(running["allocatedResources"], resources["requests"]);
    }

    #[test]
    fn eviction_ends_the_containers_that_have_not_started() {
        let mut pod = with_init(json!([{ "name": "one" }]));
        pod["status"] = json!({ "phase": "Failed", "reason": "Evicted", "message": "low" });
        let status = &report(&pod, &[], "")["status"];
        assert_eq!((text(status, "reason"), text(status, "message")), ("Evicted", "low"));
        for list in ["initContainerStatuses", "containerStatuses"] {
            assert_eq!(text(&status[list][0], "state.terminated.reason"), "ContainerStatusUnknown");
        }
    }
}
