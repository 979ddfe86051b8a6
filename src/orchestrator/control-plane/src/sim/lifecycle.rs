//! The lifecycle of a simulated pod: containers start, exit and restart as they would on a real
//! node.
//!
//! The next status is a pure, idempotent function of the pod and the time.

use serde_json::{Value, json};
use tripod_kube_api::{
    meta::{child_object_mut, condition, is_condition_true, items, set_condition, text},
    time,
};

use super::command::{Exit, predict_exit};
use crate::{
    object::{Key, Object},
    registry::Event,
    runtime::controller::Now,
};

const COMPONENT: &str = "kubelet";
/// Backoff before the second restart, in seconds. It doubles with each further restart.
const BACKOFF_MIN_S: i64 = 10;
const BACKOFF_MAX_S: i64 = 300;

/// The result of advancing a pod.
pub(super) struct Transition {
    /// The pod with its new status.
    pub(super) pod: Value,
    /// Seconds until the next timed transition.
    pub(super) requeue_s: Option<i64>,
    /// Events to record.
    pub(super) events: Vec<Event>,
}

/// How a simulated container behaves.
struct Behavior {
    /// When and how it exits, if ever.
    exit: Option<Exit>,
    /// Whether it restarts after a failure.
    restarts: bool,
}

struct Lifecycle<'a> {
    pod: &'a Value,
    key: &'a Key,
    now: i64,
    requeue_s: Option<i64>,
    events: Vec<Event>,
}

/// Computes the next state of a pod on the node with address `host_ip`.
pub(super) fn advance(object: &Object, pod: &Value, host_ip: &str, now: Now) -> Transition {
    let mut lifecycle =
        Lifecycle { pod, key: &object.key, now: now.seconds, requeue_s: None, events: Vec::new() };
    let policy = text(pod, "spec.restartPolicy");
    let is_job = object.controller().is_some_and(|owner| &*owner.kind == "Job");
    let (mut init, mut incomplete, mut unready) = (Vec::new(), Vec::new(), Vec::new());
    for container in items(pod, "spec.initContainers") {
        let is_sidecar = text(container, "restartPolicy") == "Always";
        // Init containers always exit, since anything they wait for would never appear in a
        // simulation.
        let exit = (!is_sidecar).then(|| predict_exit(container).unwrap_or(Exit::SUCCESS));
        let behavior = Behavior { exit, restarts: policy != "Never" };
        let may_start = incomplete.is_empty();
        let mut status =
            lifecycle.container_status("initContainerStatuses", container, may_start, &behavior);
        if !is_sidecar {
            status["ready"] = (exit_code(&status) == Some(0)).into();
        }
        if status[if is_sidecar { "started" } else { "ready" }] != true {
            incomplete.push(text(container, "name"));
        }
        if is_sidecar && status["ready"] != true {
            unready.push(text(container, "name"));
        }
        init.push(status);
    }
    let mut main = Vec::new();
    for container in items(pod, "spec.containers") {
        let has_command = ["command", "args"].iter().any(|part| container[part].is_array());
        let exit =
            if is_job && !has_command { Some(Exit::SUCCESS) } else { predict_exit(container) };
        let exit = exit.filter(|_| policy != "Always");
        let behavior = Behavior { exit, restarts: policy == "OnFailure" };
        let status = lifecycle.container_status(
            "containerStatuses",
            container,
            incomplete.is_empty(),
            &behavior,
        );
        if status["ready"] != true {
            unready.push(text(container, "name"));
        }
        main.push(status);
    }
    let ephemeral: Vec<Value> = items(pod, "spec.ephemeralContainers")
        .map(|container| {
            let behavior = Behavior { exit: predict_exit(container), restarts: false };
            lifecycle.container_status("ephemeralContainerStatuses", container, true, &behavior)
        })
        .collect();
    let has_failed = |status: &Value| exit_code(status).is_some_and(|code| code != 0);
    let phase = if policy == "Never" && init.iter().any(has_failed) {
        "Failed"
    } else if !incomplete.is_empty() {
        "Pending"
    } else if !main.iter().all(|status| exit_code(status).is_some()) {
        "Running"
    } else if main.iter().any(has_failed) {
        "Failed"
    } else {
        "Succeeded"
    };
    if phase == "Succeeded" || phase == "Failed" {
        // Sidecars are stopped last.
        for status in init.iter_mut().filter(|entry| entry["state"]["running"].is_object()) {
            lifecycle.terminate(status, 0);
        }
    }
    let mut next = pod.clone();
    let status = child_object_mut(&mut next, "status");
    status.insert("phase".to_owned(), phase.into());
    status.entry("startTime").or_insert_with(|| time::format(now.seconds).into());
    if !host_ip.is_empty() {
        status.insert("hostIP".to_owned(), host_ip.into());
        status.insert("hostIPs".to_owned(), json!([{ "ip": host_ip }]));
    }
    if !status.contains_key("podIP") {
        // Derive a unique address in the shared address space (100.64.0.0/10) from the revision.
        let offset = u32::try_from(object.revision % (1 << 22)).unwrap_or(0);
        let pod_ip = std::net::Ipv4Addr::from(0x6440_0000 + offset).to_string();
        let address = if pod["spec"]["hostNetwork"] == true { host_ip } else { &pod_ip };
        status.insert("podIP".to_owned(), address.into());
        status.insert("podIPs".to_owned(), json!([{ "ip": address }]));
    }
    if !init.is_empty() {
        status.insert("initContainerStatuses".to_owned(), init.into());
    }
    status.insert("containerStatuses".to_owned(), main.into());
    if !ephemeral.is_empty() {
        status.insert("ephemeralContainerStatuses".to_owned(), ephemeral.into());
    }
    set_conditions(&mut next, phase, &incomplete, &unready, now.seconds);
    Transition { pod: next, requeue_s: lifecycle.requeue_s, events: lifecycle.events }
}

/// Returns the exit code of a terminated container.
fn exit_code(status: &Value) -> Option<i64> {
    status["state"]["terminated"]["exitCode"].as_i64()
}

impl Lifecycle<'_> {
    /// Returns a container's next status. It stays waiting until `may_start` is set.
    fn container_status(
        &mut self,
        list: &str,
        container: &Value,
        may_start: bool,
        behavior: &Behavior,
    ) -> Value {
        let name = text(container, "name");
        let existing = items(&self.pod["status"], list).find(|entry| text(entry, "name") == name);
        let mut status = existing.cloned().unwrap_or_else(|| {
            json!({
                "name": name, "image": container["image"], "imageID": "", "ready": false, "started": false,
                "restartCount": 0, "state": { "waiting": { "reason": "PodInitializing" } }, "lastState": {},
            })
        });
        let reason = text(&status, "state.waiting.reason").to_owned();
        if reason == "PodInitializing" && may_start {
            self.start(&mut status);
        } else if reason == "CrashLoopBackOff" {
            self.restart(&mut status);
        }
        let started = time::parse(text(&status, "state.running.startedAt"));
        if let (Some(started), Some(exit)) = (started, behavior.exit) {
            let remaining = exit.after_s.saturating_add(started - self.now);
            if remaining > 0 {
                self.requeue_after(remaining);
            } else {
                self.terminate(&mut status, exit.code);
                if exit.code != 0 && behavior.restarts {
                    status["lastState"] = status["state"].take();
                    self.restart(&mut status);
                }
            }
        }
        status
    }

    fn requeue_after(&mut self, after_s: i64) {
        self.requeue_s = Some(self.requeue_s.map_or(after_s, |existing| existing.min(after_s)));
    }

    fn start(&mut self, status: &mut Value) {
        status["state"] = json!({ "running": { "startedAt": time::format(self.now) } });
        (status["ready"], status["started"]) = (true.into(), true.into());
        status["imageID"] = "simulated://".into();
        status["containerID"] = format!("simulated://{}", text(self.pod, "metadata.uid")).into();
        let image = text(status, "image");
        let pulled = format!(
            "Container image \"{image}\" already present on machine and can be accessed by the pod"
        );
        for (reason, message) in [
            ("Pulled", pulled),
            ("Created", "Container created".to_owned()),
            ("Started", "Container started".to_owned()),
        ] {
            self.events.push(Event::normal(self.pod, COMPONENT, reason, message));
        }
    }

    fn terminate(&mut self, status: &mut Value, code: i64) {
        let started = status["state"]["running"]["startedAt"].take();
        (status["ready"], status["started"]) = (false.into(), false.into());
        status["state"] = json!({ "terminated": {
            "exitCode": code, "reason": if code == 0 { "Completed" } else { "Error" }, "startedAt": started,
            "finishedAt": time::format(self.now), "containerID": status["containerID"],
        } });
    }

    /// Restarts a failed container: immediately the first time, then with exponential backoff.
    fn restart(&mut self, status: &mut Value) {
        let count = status["restartCount"].as_i64().unwrap_or(0);
        let backoff =
            if count <= 0 { 0 } else { (BACKOFF_MIN_S << (count - 1).min(5)).min(BACKOFF_MAX_S) };
        let finished_at = time::parse(text(status, "lastState.terminated.finishedAt"));
        let remaining = finished_at.unwrap_or(self.now) + backoff - self.now;
        if remaining <= 0 {
            status["restartCount"] = (count + 1).into();
            self.start(status);
            return;
        }
        self.requeue_after(remaining);
        let (minutes, seconds) = (backoff / 60, backoff % 60);
        let backoff =
            if minutes > 0 { format!("{minutes}m{seconds}s") } else { format!("{seconds}s") };
        let (name, uid) = (text(status, "name"), text(self.pod, "metadata.uid"));
        let pod = format!("{}_{}({uid})", self.key.name, self.key.namespace);
        if text(status, "state.waiting.reason") != "CrashLoopBackOff" {
            let message = format!("Back-off restarting failed container {name} in pod {pod}");
            self.events.push(Event::warning(self.pod, COMPONENT, "BackOff", message));
        }
        let message = format!("back-off {backoff} restarting failed container={name} pod={pod}");
        status["state"] =
            json!({ "waiting": { "reason": "CrashLoopBackOff", "message": message } });
    }
}

/// Sets the pod conditions, using the kubelet's reasons and messages.
fn set_conditions(pod: &mut Value, phase: &str, incomplete: &[&str], unready: &[&str], now: i64) {
    let is_terminal = phase == "Succeeded" || phase == "Failed";
    let initialized = if incomplete.is_empty() || is_terminal {
        None
    } else {
        let message = format!("containers with incomplete status: [{}]", incomplete.join(" "));
        Some(("ContainersNotInitialized", message))
    };
    let containers_ready = match phase {
        "Succeeded" => Some(("PodCompleted", String::new())),
        "Failed" => Some(("PodFailed", String::new())),
        _ if unready.is_empty() => None,
        _ => Some((
            "ContainersNotReady",
            format!("containers with unready status: [{}]", unready.join(" ")),
        )),
    };
    let ready = containers_ready.clone().or_else(|| {
        let gates = items(pod, "spec.readinessGates").map(|gate| text(gate, "conditionType"));
        let unmet = gates.filter(|gate| !is_condition_true(pod, gate)).map(|gate| match condition(
            pod, gate,
        ) {
            None => {
                format!("corresponding condition of pod readiness gate \"{gate}\" does not exist.")
            }
            Some(entry) => {
                let status = text(entry, "status");
                format!("the status of pod readiness gate \"{gate}\" is not \"True\", but {status}")
            }
        });
        let unmet = unmet.collect::<Vec<_>>().join(", ");
        (!unmet.is_empty()).then_some(("ReadinessGatesNotReady", unmet))
    });
    for (condition_type, failure) in [
        ("PodReadyToStartContainers", None),
        ("Initialized", initialized),
        ("Ready", ready),
        ("ContainersReady", containers_ready),
    ] {
        let mut entry = json!({
            "type": condition_type, "status": if failure.is_none() { "True" } else { "False" }, "lastProbeTime": null,
            "lastTransitionTime": time::format(now),
        });
        if let Some((reason, message)) = failure {
            entry["reason"] = reason.into();
            if !message.is_empty() {
                entry["message"] = message.into();
            }
        }
        set_condition(pod, entry);
    }
}
