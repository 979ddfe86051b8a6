//! How a pod is, as the cluster and its users read it: a plain function of what was seen.

use std::net::Ipv4Addr;

use serde_json::{Value, json};
use tripod_kube_api::{
    meta::{condition, items, text},
    time,
};

use super::{
    latest,
    plan::{ADDED, INIT, MAIN, Memory, Ran, Seen, waits_after_end},
};

/// The whole status; `now` in seconds since 1970.
pub(super) fn of(pod: &Value, seen: &Seen, memory: &Memory, node: Ipv4Addr, now: i64) -> Value {
    let policy = text(pod, "spec.restartPolicy");
    let init: Vec<Value> = statuses(pod, INIT, seen, memory, now);
    let main: Vec<Value> = statuses(pod, MAIN, seen, memory, now);
    let ended = |status: &Value| status["state"]["terminated"].is_object();
    let failed = |status: &Value| ended(status) && status["state"]["terminated"]["exitCode"] != 0;
    let is_initialized = items(pod, "spec.initContainers").zip(&init).all(|(container, status)| {
        let stays = text(container, "restartPolicy") == "Always";
        if stays {
            status["started"] == true
        } else {
            status["state"]["terminated"]["exitCode"] == 0
        }
    });
    let is_late = pod["spec"]["activeDeadlineSeconds"].as_i64().is_some_and(|limit| {
        time::parse(text(pod, "status.startTime")).is_some_and(|started| now - started >= limit)
    });
    let has_phase = |phase: &str| text(pod, "status.phase") == phase;
    let phase = if has_phase("Succeeded") || has_phase("Failed") {
        text(pod, "status.phase")
    } else if is_late || policy == "Never" && init.iter().any(failed) {
        "Failed"
    } else if !main.is_empty() && main.iter().all(ended) && policy != "Always" {
        match (main.iter().any(failed), policy) {
            (false, _) => "Succeeded",
            (true, "Never") => "Failed",
            _ => "Running",
        }
    } else if is_initialized
        && main.iter().any(|status| {
            status["state"]["running"].is_object() || status["restartCount"] != 0 || ended(status)
        })
    {
        "Running"
    } else {
        "Pending"
    };
    let are_ready =
        !main.is_empty() && main.iter().all(|status| status["ready"] == true) && is_initialized;
    let gates = items(pod, "spec.readinessGates")
        .all(|gate| tripod_kube_api::meta::is_true(pod, text(gate, "conditionType")));
    let has_ended = phase == "Succeeded" || phase == "Failed";
    let has_sandbox = seen.sandbox().is_some();
    let mut conditions = Vec::new();
    for (of_type, is_true) in [
        ("PodReadyToStartContainers", has_sandbox),
        ("Initialized", is_initialized || has_ended),
        ("Ready", are_ready && gates),
        ("ContainersReady", are_ready),
        ("PodScheduled", true),
    ] {
        let reason = match of_type {
            _ if is_true => "",
            "Initialized" => "ContainersNotInitialized",
            _ if phase == "Succeeded" => "PodCompleted",
            _ => "ContainersNotReady",
        };
        conditions.push(one(pod, of_type, is_true, reason, now));
    }
    // Conditions of others stay.
    let known: Vec<String> = conditions.iter().map(|one| text(one, "type").to_owned()).collect();
    conditions.extend(
        items(pod, "status.conditions")
            .filter(|one| !known.iter().any(|known| known == text(one, "type")))
            .cloned(),
    );
    let started = match text(pod, "status.startTime") {
        "" => time::format(now),
        known => known.to_owned(),
    };
    let mut status = json!({
        "phase": phase, "conditions": conditions, "hostIP": node.to_string(), "hostIPs": [{ "ip": node.to_string() }],
        "startTime": started, "containerStatuses": main, "qosClass": pod["status"]["qosClass"],
    });
    if !init.is_empty() {
        status["initContainerStatuses"] = init.into();
    }
    let added = statuses(pod, ADDED, seen, memory, now);
    if !added.is_empty() {
        status["ephemeralContainerStatuses"] = added.into();
    }
    if is_late {
        status["reason"] = "DeadlineExceeded".into();
        status["message"] = "Pod was active on the node longer than the specified deadline".into();
    }
    let on_host = pod["spec"]["hostNetwork"] == true;
    let address = seen.sandboxes.iter().map(|sandbox| sandbox.ip.clone()).find(|ip| !ip.is_empty());
    let address = if on_host && has_sandbox { Some(node.to_string()) } else { address };
    if let Some(address) = address {
        status["podIPs"] = json!([{ "ip": address }]);
        status["podIP"] = address.into();
    }
    status
}

fn one(pod: &Value, of_type: &str, is_true: bool, reason: &str, now: i64) -> Value {
    let status = if is_true { "True" } else { "False" };
    let before = condition(pod, of_type).filter(|before| before["status"] == status);
    let since =
        before.map(|before| text(before, "lastTransitionTime")).filter(|since| !since.is_empty());
    let since = since.map_or_else(|| time::format(now), str::to_owned);
    let mut one = json!({ "type": of_type, "status": status, "lastProbeTime": null, "lastTransitionTime": since });
    if !reason.is_empty() {
        one["reason"] = reason.into();
    }
    one
}

fn statuses(pod: &Value, list: &str, seen: &Seen, memory: &Memory, now: i64) -> Vec<Value> {
    let latest = latest(&seen.containers);
    let one = |container: &Value| {
        let name = text(container, "name");
        let ran = latest.get(name).copied();
        let before = seen
            .containers
            .iter()
            .find(|one| one.name == name && ran.is_some_and(|ran| one.attempt + 1 == ran.attempt));
        let probed = ran.and_then(|ran| memory.probed.get(&ran.id)).copied().unwrap_or_default();
        let runs = ran.is_some_and(|ran| ran.is_running);
        let policy = match (list, text(pod, "spec.restartPolicy")) {
            (ADDED, _) => "Never",
            (INIT, _) if text(container, "restartPolicy") == "Always" => "Always",
            (INIT, "Always") => "OnFailure",
            (_, policy) => policy,
        };
        let trouble = memory
            .troubles
            .get(name)
            .or(memory.troubles.get("").filter(|_| seen.sandbox().is_none()));
        let is_init = list == INIT;
        let (state, last) = match ran {
            Some(ran) if runs => (
                json!({ "running": { "startedAt": time::format(ran.started) } }),
                before.and_then(end),
            ),
            // What stands in the way of the next start is told before how the last one ended.
            Some(ran)
                if trouble.is_some_and(|trouble| trouble.until > now) && ran.ended.is_some() =>
            {
                (
                    waiting(
                        trouble.map_or("", |one| &one.reason),
                        trouble.map_or("", |one| &one.message),
                    ),
                    end(ran),
                )
            }
            Some(ran) if ran.ended.is_some() => {
                match waits_after_end(policy, ran, &seen.containers, now) {
                    Some(_) => {
                        let name = format!(
                            "{}_{}",
                            text(pod, "metadata.name"),
                            text(pod, "metadata.namespace")
                        );
                        let why = format!(
                            "back-off restarting failed container={} pod={name}",
                            text(container, "name")
                        );
                        (waiting("CrashLoopBackOff", &why), end(ran))
                    }
                    None => (json!({ "terminated": end(ran) }), before.and_then(end)),
                }
            }
            _ => {
                let reason = match (trouble, is_init) {
                    (Some(trouble), _) => &trouble.reason,
                    (None, false)
                        if items(pod, "spec.initContainers").next().is_some()
                            && latest.is_empty() =>
                    {
                        "PodInitializing"
                    }
                    _ => "ContainerCreating",
                };
                (waiting(reason, trouble.map_or("", |one| &one.message)), None)
            }
        };
        let ready = runs && probed.is_ready || is_init && state["terminated"]["exitCode"] == 0;
        json!({
            "name": name, "image": container["image"], "state": state,
            "imageID": ran.map_or("", |ran| &ran.image_id), "ready": ready, "started": runs && probed.is_started,
            "restartCount": ran.map_or(0, |ran| ran.attempt),
            "containerID": ran.map(|ran| format!("containerd://{}", ran.id)),
            "lastState": last.map_or(json!({}), |last| json!({ "terminated": last })),
        })
    };
    items(pod, list).map(one).collect()
}

fn waiting(reason: &str, message: &str) -> Value {
    let mut waiting = json!({ "reason": reason });
    if !message.is_empty() {
        waiting["message"] = message.into();
    }
    json!({ "waiting": waiting })
}

fn end(ran: &Ran) -> Option<Value> {
    let ended = ran.ended.as_ref()?;
    let mut end = json!({
        "exitCode": ended.code, "reason": ended.reason, "startedAt": time::format(ran.started),
        "finishedAt": time::format(ended.at), "containerID": format!("containerd://{}", ran.id),
    });
    if !ended.message.is_empty() {
        end["message"] = ended.message.clone().into();
    }
    Some(end)
}

#[cfg(test)]
mod tests {
    use super::{
        super::plan::{Ended, Probed, Sandbox, Trouble},
        *,
    };

    fn status(policy: &str, containers: Vec<Ran>, memory: &Memory) -> Value {
        let pod = json!({"metadata": {"name": "p", "namespace": "n"}, "spec": {"restartPolicy": policy, "containers": [{"name": "a"}]}});
        let sandbox = Sandbox { id: "s".into(), is_ready: true, ip: "10.0.0.1".into(), attempt: 0 };
        of(&pod, &Seen { sandboxes: vec![sandbox], containers }, memory, Ipv4Addr::LOCALHOST, 1000)
    }

    fn ran(attempt: u32, code: Option<i32>) -> Ran {
        let ended =
            code.map(|code| Ended { code, reason: "Error".into(), at: 995, ..Ended::default() });
        Ran {
            id: attempt.to_string(),
            name: "a".into(),
            attempt,
            is_running: ended.is_none(),
            started: 990,
            ended,
            ..Ran::default()
        }
    }

    #[test]
    fn phases_follow_from_containers_and_policy() {
        let memory = Memory::default();
        let phase =
            |policy, all| status(policy, all, &memory)["phase"].as_str().unwrap().to_owned();
        assert_eq!(phase("Always", vec![]), "Pending");
        assert_eq!(phase("Always", vec![ran(0, None)]), "Running");
        assert_eq!(phase("Never", vec![ran(0, Some(0))]), "Succeeded");
        assert_eq!(phase("Never", vec![ran(0, Some(1))]), "Failed");
        assert_eq!(phase("OnFailure", vec![ran(0, Some(1))]), "Running");
        assert_eq!(phase("Always", vec![ran(0, Some(0))]), "Running");
    }

    #[test]
    fn readiness_and_trouble_are_told() {
        let mut memory = Memory::default();
        let ready =
            |status: &Value| tripod_kube_api::meta::is_true(&json!({"status": status}), "Ready");
        assert!(!ready(&status("Always", vec![ran(0, None)], &memory)));
        memory
            .probed
            .insert("0".into(), Probed { is_started: true, is_ready: true, is_sick: false });
        assert!(ready(&status("Always", vec![ran(0, None)], &memory)));
        memory
            .troubles
            .insert("a".into(), Trouble::again(None, "ErrImagePull", "not there".into(), 1000));
        let waiting = status("Always", vec![], &memory);
        assert_eq!(waiting["containerStatuses"][0]["state"]["waiting"]["reason"], "ErrImagePull");
        let again = status("Always", vec![ran(1, Some(1)), ran(0, Some(1))], &Memory::default());
        assert_eq!(again["containerStatuses"][0]["state"]["waiting"]["reason"], "CrashLoopBackOff");
        assert_eq!(again["containerStatuses"][0]["restartCount"], 1);
    }
}
