//! Computes a pod's API status as a pure function of its observed state.

use std::net::Ipv4Addr;

use serde_json::{Value, json};
use tripod_kube_api::{
    meta::{condition, is_condition_true, is_terminating, items, text},
    time,
};

use super::{
    latest_by_name,
    plan::{
        self, CONTAINERS, ContainerInstance, EPHEMERAL_CONTAINERS, INIT_CONTAINERS, ObservedPod,
        WorkerState, is_sidecar,
    },
};

/// Builds the pod status at Unix time `now`.
pub(super) fn build(
    pod: &Value,
    observed: &ObservedPod,
    worker_state: &WorkerState,
    node_ip: Ipv4Addr,
    now: i64,
) -> Value {
    let outcome = plan::outcome(pod, observed, now);
    let is_ending = outcome.is_some() || is_terminating(pod);
    let reporter = Reporter { pod, observed, worker_state, is_ending, now };
    let (init, mut main) = (reporter.statuses(INIT_CONTAINERS), reporter.statuses(CONTAINERS));
    main.sort_by(|a, b| text(a, "name").cmp(text(b, "name")));
    let has_run = |status: &Value| {
        status["state"]["waiting"].is_null() || status["lastState"]["terminated"].is_object()
    };
    let is_incomplete = |(container, status): &(&Value, &Value)| {
        if is_sidecar(container) { status["started"] != true } else { !has_succeeded(status) }
    };
    let mut incomplete = names(items(pod, INIT_CONTAINERS).zip(&init).filter(is_incomplete));
    // Initialization is not undone by a sidecar that restarts.
    if main.iter().any(has_run) {
        incomplete.clear();
    }
    // A terminal phase frees the pod's resources, so it waits for the containers to stop.
    let is_over = is_ending && !observed.has_running_containers();
    let phase = match outcome {
        Some(phase) if is_over || plan::has_terminal_phase(pod) => phase,
        None if is_over && main.iter().all(has_succeeded) => "Succeeded",
        None if is_over => "Failed",
        _ if main.iter().all(has_run) || text(pod, "status.phase") == "Running" => "Running",
        _ => "Pending",
    };
    if is_over && incomplete.is_empty() {
        main.iter_mut().for_each(mark_as_lost);
    }
    let sidecars = items(pod, INIT_CONTAINERS).zip(&init).filter(|(it, _)| is_sidecar(it));
    let serving = sidecars.chain(main.iter().map(|status| (status, status)));
    let unready = names(serving.filter(|(_, status)| status["ready"] != true));
    let started = match text(pod, "status.startTime") {
        "" => time::format(now),
        existing => existing.to_owned(),
    };
    let mut status = json!({
        "phase": phase, "conditions": reporter.conditions(phase, &incomplete, &unready),
        "hostIP": node_ip.to_string(), "hostIPs": [{ "ip": node_ip.to_string() }],
        "startTime": started, "containerStatuses": main, "qosClass": pod["status"]["qosClass"],
        "observedGeneration": pod["metadata"]["generation"],
    });
    let ephemeral = reporter.statuses(EPHEMERAL_CONTAINERS);
    for (field, list) in
        [("initContainerStatuses", init), ("ephemeralContainerStatuses", ephemeral)]
    {
        if !list.is_empty() {
            status[field] = list.into();
        }
    }
    if plan::deadline(pod).is_some_and(|deadline| now >= deadline) && !plan::has_terminal_phase(pod)
    {
        status["reason"] = "DeadlineExceeded".into();
        status["message"] = "Pod was active on the node longer than the specified deadline".into();
    }
    let address =
        observed.sandboxes.iter().map(|sandbox| sandbox.ip.clone()).find(|ip| !ip.is_empty());
    let host_network = pod["spec"]["hostNetwork"] == true;
    if let Some(address) = if host_network { Some(node_ip.to_string()) } else { address } {
        status["podIPs"] = json!([{ "ip": address }]);
        status["podIP"] = address.into();
    }
    status
}

fn has_succeeded(status: &Value) -> bool {
    status["state"]["terminated"]["exitCode"] == 0
}

/// Joins the names of containers, each given with its status.
fn names<'a>(containers: impl Iterator<Item = (&'a Value, &'a Value)>) -> String {
    containers.map(|(container, _)| text(container, "name")).collect::<Vec<_>>().join(" ")
}

/// Terminates the status of a container that is still waiting when its pod ends.
fn mark_as_lost(status: &mut Value) {
    if status["state"]["waiting"].is_object() {
        let message = "The container could not be located when the pod was terminated";
        let exit =
            json!({ "exitCode": 137, "reason": "ContainerStatusUnknown", "message": message });
        status["state"] = json!({ "terminated": exit });
    }
}

/// The inputs of a pod's status.
struct Reporter<'a> {
    pod: &'a Value,
    observed: &'a ObservedPod,
    worker_state: &'a WorkerState,
    /// No container will be started any more.
    is_ending: bool,
    now: i64,
}

impl Reporter<'_> {
    /// Returns all conditions, given the names of the containers that hold up initialization and
    /// readiness.
    fn conditions(&self, phase: &str, incomplete: &str, unready: &str) -> Vec<Value> {
        let pod = self.pod;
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
        let mut gates = items(pod, "spec.readinessGates").map(|gate| text(gate, "conditionType"));
        let ready = match gates.find(|gate| !is_condition_true(pod, gate)) {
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
        let foreign = items(pod, "status.conditions")
            .filter(|stored| managed.iter().all(|(name, _)| stored["type"] != *name));
        let own = managed.iter().map(|(name, (is_true, reason, message))| {
            let status = if *is_true { "True" } else { "False" };
            let since = condition(pod, name)
                .filter(|previous| previous["status"] == status)
                .and_then(|previous| previous["lastTransitionTime"].as_str())
                .map_or_else(|| time::format(self.now), str::to_owned);
            let mut result = json!({
                "type": name, "status": status, "lastProbeTime": null, "lastTransitionTime": since,
                "observedGeneration": pod["metadata"]["generation"],
            });
            for (field, value) in [("reason", *reason), ("message", message.as_str())] {
                if !value.is_empty() {
                    result[field] = value.into();
                }
            }
            result
        });
        own.chain(foreign.cloned()).collect()
    }

    fn statuses(&self, list: &str) -> Vec<Value> {
        let latest = latest_by_name(&self.observed.containers);
        let status = |container: &Value| {
            let instance = latest.get(text(container, "name")).copied();
            let status = self.container_status(list, container, instance);
            // Containers are removed with their sandbox, but the API server rejects a status in
            // which one that has finished is no longer terminated.
            match plan::final_status(self.pod, list, container) {
                Some(stored) if !status["state"]["terminated"].is_object() => stored.clone(),
                _ => status,
            }
        };
        items(self.pod, list).map(status).collect()
    }

    fn container_status(
        &self,
        list: &str,
        container: &Value,
        instance: Option<&ContainerInstance>,
    ) -> Value {
        let name = text(container, "name");
        let stored = plan::stored_status(self.pod, list, name).unwrap_or(&Value::Null);
        let id = instance.map(|instance| format!("containerd://{}", instance.id));
        // The previous instance may have been removed with its sandbox.
        let is_superseded = stored["containerID"].as_str() != id.as_deref();
        let remembered = [is_superseded.then_some(&stored["state"]), Some(&stored["lastState"])];
        let mut remembered = remembered.into_iter().flatten().map(|state| &state["terminated"]);
        let mut earlier = self.observed.containers.iter().filter(|other| {
            other.name == name && instance.is_some_and(|latest| other.attempt < latest.attempt)
        });
        let previous = earlier
            .find_map(terminated_state)
            .or_else(|| remembered.find(|exit| exit.is_object()).cloned());
        let running = instance.filter(|instance| instance.is_running);
        let exited = instance.and_then(|instance| Some((instance, terminated_state(instance)?)));
        let (state, last) = match (running, exited) {
            (Some(instance), _) => {
                (json!({ "running": { "startedAt": time::format(instance.started_at) } }), previous)
            }
            (None, Some((instance, exit))) => match self.restart_wait(list, container, instance) {
                Some(waiting) => (waiting, Some(exit)),
                None => (json!({ "terminated": exit }), previous),
            },
            (None, None) => (self.start_wait(name), previous),
        };
        let probes = running.and_then(|instance| self.worker_state.probes.get(&instance.id));
        let probes = probes.copied().unwrap_or_default();
        let is_ready = if list == INIT_CONTAINERS && !is_sidecar(container) {
            state["terminated"]["exitCode"] == 0
        } else {
            probes.is_ready
        };
        let image = instance.map(|instance| instance.image.as_str()).filter(|it| !it.is_empty());
        let stored_count = stored["restartCount"].as_u64().unwrap_or(0);
        json!({
            "name": name, "image": image.unwrap_or(text(container, "image")), "state": state,
            "imageID": instance.map_or("", |instance| &instance.image_id),
            "ready": is_ready, "started": probes.is_started,
            "restartCount": instance.map_or(stored_count, |instance| instance.attempt.into()),
            "containerID": id.as_deref().or(stored["containerID"].as_str()),
            "lastState": last.map_or(json!({}), |last| json!({ "terminated": last })),
        })
    }

    /// Returns the state of a container that has not been started.
    fn start_wait(&self, name: &str) -> Value {
        let backoffs = &self.worker_state.backoffs;
        let has_init = items(self.pod, INIT_CONTAINERS).next().is_some();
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
        list: &str,
        container: &Value,
        instance: &ContainerInstance,
    ) -> Option<Value> {
        let (pod, name) = (self.pod, &instance.name);
        if self.is_ending || plan::final_exit_code(pod, list, container, instance).is_some() {
            return None;
        }
        let delay_s = plan::restart_delay_s(container, instance, self.observed);
        if instance.exit.as_ref()?.finished_at + delay_s > self.now && delay_s > 0 {
            let delay = match delay_s {
                ..60 => format!("{delay_s}s"),
                _ => format!("{}m{}s", delay_s / 60, delay_s % 60),
            };
            let [pod_name, namespace, uid] =
                ["name", "namespace", "uid"].map(|field| text(&pod["metadata"], field));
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

fn waiting(reason: &str, message: &str) -> Value {
    let mut waiting = json!({ "reason": reason });
    if !message.is_empty() {
        waiting["message"] = message.into();
    }
    json!({ "waiting": waiting })
}

fn terminated_state(instance: &ContainerInstance) -> Option<Value> {
    let exit = instance.exit.as_ref()?;
    let mut state = json!({
        "exitCode": exit.code, "reason": exit.reason, "startedAt": time::format(instance.started_at),
        "finishedAt": time::format(exit.finished_at), "containerID": format!("containerd://{}", instance.id),
    });
    if !exit.message.is_empty() {
        state["message"] = exit.message.clone().into();
    }
    Some(state)
}

#[cfg(test)]
mod tests {
    use super::{
        super::plan::{Backoff, ContainerExit, ProbeState, Sandbox},
        *,
    };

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
            json!({ "name": name, "state": state })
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
}
