//! Computes a pod's API status as a pure function of its observed state.

use std::net::Ipv4Addr;

use serde_json::{Value, json};
use tripod_kube_api::{
    meta::{condition, items, text},
    time,
};

use super::{
    latest_by_name,
    plan::{
        CONTAINERS, ContainerInstance, EPHEMERAL_CONTAINERS, INIT_CONTAINERS, ObservedPod,
        WorkerState, backoff_until,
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
    let policy = text(pod, "spec.restartPolicy");
    let init: Vec<Value> = statuses(pod, INIT_CONTAINERS, observed, worker_state, now);
    let main: Vec<Value> = statuses(pod, CONTAINERS, observed, worker_state, now);
    let is_terminated = |status: &Value| status["state"]["terminated"].is_object();
    let failed =
        |status: &Value| is_terminated(status) && status["state"]["terminated"]["exitCode"] != 0;
    let is_initialized = items(pod, "spec.initContainers").zip(&init).all(|(container, status)| {
        let is_sidecar = text(container, "restartPolicy") == "Always";
        if is_sidecar {
            status["started"] == true
        } else {
            status["state"]["terminated"]["exitCode"] == 0
        }
    });
    let is_past_deadline = pod["spec"]["activeDeadlineSeconds"].as_i64().is_some_and(|limit| {
        time::parse(text(pod, "status.startTime")).is_some_and(|started| now - started >= limit)
    });
    let has_phase = |phase: &str| text(pod, "status.phase") == phase;
    let phase = if has_phase("Succeeded") || has_phase("Failed") {
        text(pod, "status.phase")
    } else if is_past_deadline || policy == "Never" && init.iter().any(failed) {
        "Failed"
    } else if !main.is_empty() && main.iter().all(is_terminated) && policy != "Always" {
        match (main.iter().any(failed), policy) {
            (false, _) => "Succeeded",
            (true, "Never") => "Failed",
            _ => "Running",
        }
    } else if is_initialized
        && main.iter().any(|status| {
            status["state"]["running"].is_object()
                || status["restartCount"] != 0
                || is_terminated(status)
        })
    {
        "Running"
    } else {
        "Pending"
    };
    let are_ready =
        !main.is_empty() && main.iter().all(|status| status["ready"] == true) && is_initialized;
    let gates = items(pod, "spec.readinessGates")
        .all(|gate| tripod_kube_api::meta::is_condition_true(pod, text(gate, "conditionType")));
    let is_terminal = phase == "Succeeded" || phase == "Failed";
    let has_sandbox = observed.sandbox().is_some();
    let mut conditions = Vec::new();
    for (condition_type, is_true) in [
        ("PodReadyToStartContainers", has_sandbox),
        ("Initialized", is_initialized || is_terminal),
        ("Ready", are_ready && gates),
        ("ContainersReady", are_ready),
        ("PodScheduled", true),
    ] {
        let reason = match condition_type {
            _ if is_true => "",
            "Initialized" => "ContainersNotInitialized",
            _ if phase == "Succeeded" => "PodCompleted",
            _ => "ContainersNotReady",
        };
        conditions.push(pod_condition(pod, condition_type, is_true, reason, now));
    }
    // Preserve conditions owned by other components.
    let managed: Vec<String> =
        conditions.iter().map(|condition| text(condition, "type").to_owned()).collect();
    conditions.extend(
        items(pod, "status.conditions")
            .filter(|condition| !managed.iter().any(|managed| managed == text(condition, "type")))
            .cloned(),
    );
    let started = match text(pod, "status.startTime") {
        "" => time::format(now),
        existing => existing.to_owned(),
    };
    let mut status = json!({
        "phase": phase, "conditions": conditions, "hostIP": node_ip.to_string(), "hostIPs": [{ "ip": node_ip.to_string() }],
        "startTime": started, "containerStatuses": main, "qosClass": pod["status"]["qosClass"],
    });
    if !init.is_empty() {
        status["initContainerStatuses"] = init.into();
    }
    let ephemeral = statuses(pod, EPHEMERAL_CONTAINERS, observed, worker_state, now);
    if !ephemeral.is_empty() {
        status["ephemeralContainerStatuses"] = ephemeral.into();
    }
    if is_past_deadline {
        status["reason"] = "DeadlineExceeded".into();
        status["message"] = "Pod was active on the node longer than the specified deadline".into();
    }
    let host_network = pod["spec"]["hostNetwork"] == true;
    let address =
        observed.sandboxes.iter().map(|sandbox| sandbox.ip.clone()).find(|ip| !ip.is_empty());
    let address = if host_network && has_sandbox { Some(node_ip.to_string()) } else { address };
    if let Some(address) = address {
        status["podIPs"] = json!([{ "ip": address }]);
        status["podIP"] = address.into();
    }
    status
}

fn pod_condition(
    pod: &Value,
    condition_type: &str,
    is_true: bool,
    reason: &str,
    now: i64,
) -> Value {
    let status = if is_true { "True" } else { "False" };
    let previous = condition(pod, condition_type).filter(|previous| previous["status"] == status);
    let since = previous
        .map(|previous| text(previous, "lastTransitionTime"))
        .filter(|since| !since.is_empty());
    let since = since.map_or_else(|| time::format(now), str::to_owned);
    let mut result = json!({ "type": condition_type, "status": status, "lastProbeTime": null, "lastTransitionTime": since });
    if !reason.is_empty() {
        result["reason"] = reason.into();
    }
    result
}

fn statuses(
    pod: &Value,
    list: &str,
    observed: &ObservedPod,
    worker_state: &WorkerState,
    now: i64,
) -> Vec<Value> {
    let latest = latest_by_name(&observed.containers);
    let container_status = |container: &Value| {
        let name = text(container, "name");
        let instance = latest.get(name).copied();
        let previous = observed.containers.iter().find(|other| {
            other.name == name
                && instance.is_some_and(|instance| other.attempt + 1 == instance.attempt)
        });
        let probe = instance
            .and_then(|instance| worker_state.probes.get(&instance.id))
            .copied()
            .unwrap_or_default();
        let is_running = instance.is_some_and(|instance| instance.is_running);
        let policy = match (list, text(pod, "spec.restartPolicy")) {
            (EPHEMERAL_CONTAINERS, _) => "Never",
            (INIT_CONTAINERS, _) if text(container, "restartPolicy") == "Always" => "Always",
            (INIT_CONTAINERS, "Always") => "OnFailure",
            (_, policy) => policy,
        };
        let backoff = worker_state
            .backoffs
            .get(name)
            .or(worker_state.backoffs.get("").filter(|_| observed.sandbox().is_none()));
        let is_init = list == INIT_CONTAINERS;
        let (state, last) = match instance {
            Some(instance) if is_running => (
                json!({ "running": { "startedAt": time::format(instance.started_at) } }),
                previous.and_then(terminated_state),
            ),
            // A start failure takes precedence over the last termination.
            Some(instance)
                if backoff.is_some_and(|backoff| backoff.until > now)
                    && instance.exit.is_some() =>
            {
                (
                    waiting(
                        backoff.map_or("", |backoff| &backoff.reason),
                        backoff.map_or("", |backoff| &backoff.message),
                    ),
                    terminated_state(instance),
                )
            }
            Some(instance) if instance.exit.is_some() => {
                match backoff_until(policy, instance, &observed.containers, now) {
                    Some(_) => {
                        let name = format!(
                            "{}_{}",
                            text(pod, "metadata.name"),
                            text(pod, "metadata.namespace")
                        );
                        let message = format!(
                            "back-off restarting failed container={} pod={name}",
                            text(container, "name")
                        );
                        (waiting("CrashLoopBackOff", &message), terminated_state(instance))
                    }
                    None => (
                        json!({ "terminated": terminated_state(instance) }),
                        previous.and_then(terminated_state),
                    ),
                }
            }
            _ => {
                let reason = match (backoff, is_init) {
                    (Some(backoff), _) => &backoff.reason,
                    (None, false)
                        if items(pod, "spec.initContainers").next().is_some()
                            && latest.is_empty() =>
                    {
                        "PodInitializing"
                    }
                    _ => "ContainerCreating",
                };
                (waiting(reason, backoff.map_or("", |backoff| &backoff.message)), None)
            }
        };
        let ready = is_running && probe.is_ready || is_init && state["terminated"]["exitCode"] == 0;
        json!({
            "name": name, "image": container["image"], "state": state,
            "imageID": instance.map_or("", |instance| &instance.image_id), "ready": ready, "started": is_running && probe.is_started,
            "restartCount": instance.map_or(0, |instance| instance.attempt),
            "containerID": instance.map(|instance| format!("containerd://{}", instance.id)),
            "lastState": last.map_or(json!({}), |last| json!({ "terminated": last })),
        })
    };
    // Containers are removed with their sandbox, but the API server rejects a status in which one
    // that has finished is no longer terminated.
    let reported_status = |container: &Value| {
        let status = container_status(container);
        match final_status(pod, list, container) {
            Some(stored) if !status["state"]["terminated"].is_object() => stored.clone(),
            _ => status,
        }
    };
    items(pod, list).map(reported_status).collect()
}

/// Returns the stored status of a container of `list` if it has terminated and its restart policy
/// does not restart it.
pub(super) fn final_status<'a>(pod: &'a Value, list: &str, container: &Value) -> Option<&'a Value> {
    let (path, pod_policy) = match list {
        EPHEMERAL_CONTAINERS => ("status.ephemeralContainerStatuses", "Never"),
        INIT_CONTAINERS => ("status.initContainerStatuses", text(pod, "spec.restartPolicy")),
        _ => ("status.containerStatuses", text(pod, "spec.restartPolicy")),
    };
    let stored = items(pod, path).find(|status| status["name"] == container["name"])?;
    let exit = &stored["state"]["terminated"];
    let is_final = match container["restartPolicy"].as_str().unwrap_or(pod_policy) {
        "Never" => true,
        "OnFailure" => exit["exitCode"] == 0,
        _ => false,
    };
    let has_rules = items(container, "restartPolicyRules").next().is_some();
    (exit.is_object() && is_final && !has_rules).then_some(stored)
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
}
