//! The life of a simulated pod: its containers start, work, end and start again as an agent would have it.
//!
//! A plain function of the pod and the time. Asked again without anything new, it says the same.

use serde_json::{Value, json};
use tripod_kube_api::{
    meta::{condition, inner, is_true, items, set_condition, text},
    time,
};

use super::command::{End, end_of};
use crate::{
    object::{Key, Object},
    registry::Happening,
    runtime::controller::Now,
};

const BY: &str = "kubelet";
/// First pause before a container starts for the third time, in seconds; it doubles.
const PAUSE_S: i64 = 10;
const PAUSE_MAX_S: i64 = 300;

/// What comes next for a pod.
pub(super) struct Next {
    /// The pod with its new status.
    pub(super) pod: Value,
    /// Seconds until something changes by itself.
    pub(super) again_s: Option<i64>,
    /// What people should hear of.
    pub(super) happenings: Vec<Happening>,
}

/// How a container lives.
struct Way {
    /// When it ends by itself, and how.
    end: Option<End>,
    /// It starts again after a failure.
    restarts: bool,
}

struct Life<'a> {
    pod: &'a Value,
    key: &'a Key,
    now: i64,
    again_s: Option<i64>,
    happenings: Vec<Happening>,
}

/// The next state of a pod on a node with an address.
pub(super) fn next(object: &Object, pod: &Value, host: &str, now: Now) -> Next {
    let mut life =
        Life { pod, key: &object.key, now: now.seconds, again_s: None, happenings: Vec::new() };
    let policy = text(pod, "spec.restartPolicy");
    let is_work = object.controller().is_some_and(|owner| &*owner.kind == "Job");
    let (mut init, mut incomplete, mut unready) = (Vec::new(), Vec::new(), Vec::new());
    for container in items(pod, "spec.initContainers") {
        let stays = text(container, "restartPolicy") == "Always";
        // Whoever waits for something there finds it soon: nothing else here would ever come.
        let end = (!stays).then(|| end_of(container).unwrap_or(End::DONE));
        let way = Way { end, restarts: policy != "Never" };
        let may_start = incomplete.is_empty();
        let mut status = life.container("initContainerStatuses", container, may_start, &way);
        if !stays {
            status["ready"] = (code_of(&status) == Some(0)).into();
        }
        if status[if stays { "started" } else { "ready" }] != true {
            incomplete.push(text(container, "name"));
        }
        if stays && status["ready"] != true {
            unready.push(text(container, "name"));
        }
        init.push(status);
    }
    let mut main = Vec::new();
    for container in items(pod, "spec.containers") {
        let has_words = ["command", "args"].iter().any(|part| container[part].is_array());
        let end = if is_work && !has_words { Some(End::DONE) } else { end_of(container) };
        let end = end.filter(|_| policy != "Always");
        let way = Way { end, restarts: policy == "OnFailure" };
        let status = life.container("containerStatuses", container, incomplete.is_empty(), &way);
        if status["ready"] != true {
            unready.push(text(container, "name"));
        }
        main.push(status);
    }
    let added: Vec<Value> = items(pod, "spec.ephemeralContainers")
        .map(|container| {
            let way = Way { end: end_of(container), restarts: false };
            life.container("ephemeralContainerStatuses", container, true, &way)
        })
        .collect();
    let has_failed = |status: &Value| code_of(status).is_some_and(|code| code != 0);
    let phase = if policy == "Never" && init.iter().any(has_failed) {
        "Failed"
    } else if !incomplete.is_empty() {
        "Pending"
    } else if !main.iter().all(|status| code_of(status).is_some()) {
        "Running"
    } else if main.iter().any(has_failed) {
        "Failed"
    } else {
        "Succeeded"
    };
    if phase == "Succeeded" || phase == "Failed" {
        // Sidecars go last.
        for status in init.iter_mut().filter(|one| one["state"]["running"].is_object()) {
            life.end(status, 0);
        }
    }
    let mut next = pod.clone();
    let status = inner(&mut next, "status");
    status.insert("phase".to_owned(), phase.into());
    status.entry("startTime").or_insert_with(|| time::format(now.seconds).into());
    if !host.is_empty() {
        status.insert("hostIP".to_owned(), host.into());
        status.insert("hostIPs".to_owned(), json!([{ "ip": host }]));
    }
    if !status.contains_key("podIP") {
        // From a range that no network uses for machines; the revision differs for each pod.
        let place = u32::try_from(object.revision % (1 << 22)).unwrap_or(0);
        let own = std::net::Ipv4Addr::from(0x6440_0000 + place).to_string();
        let address = if pod["spec"]["hostNetwork"] == true { host } else { &own };
        status.insert("podIP".to_owned(), address.into());
        status.insert("podIPs".to_owned(), json!([{ "ip": address }]));
    }
    if !init.is_empty() {
        status.insert("initContainerStatuses".to_owned(), init.into());
    }
    status.insert("containerStatuses".to_owned(), main.into());
    if !added.is_empty() {
        status.insert("ephemeralContainerStatuses".to_owned(), added.into());
    }
    conditions(&mut next, phase, &incomplete, &unready, now.seconds);
    Next { pod: next, again_s: life.again_s, happenings: life.happenings }
}

/// The code that a container has ended with for good.
fn code_of(status: &Value) -> Option<i64> {
    status["state"]["terminated"]["exitCode"].as_i64()
}

impl Life<'_> {
    /// A container's next status; one that must not start yet waits.
    fn container(&mut self, list: &str, container: &Value, may_start: bool, way: &Way) -> Value {
        let name = text(container, "name");
        let known = items(&self.pod["status"], list).find(|one| text(one, "name") == name);
        let mut status = known.cloned().unwrap_or_else(|| {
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
        if let (Some(started), Some(end)) = (started, way.end) {
            let left = end.after_s.saturating_add(started - self.now);
            if left > 0 {
                self.look_again(left);
            } else {
                self.end(&mut status, end.code);
                if end.code != 0 && way.restarts {
                    status["lastState"] = status["state"].take();
                    self.restart(&mut status);
                }
            }
        }
        status
    }

    fn look_again(&mut self, after_s: i64) {
        self.again_s = Some(self.again_s.map_or(after_s, |known| known.min(after_s)));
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
            self.happenings.push(Happening::normal(self.pod, BY, reason, message));
        }
    }

    fn end(&mut self, status: &mut Value, code: i64) {
        let started = status["state"]["running"]["startedAt"].take();
        (status["ready"], status["started"]) = (false.into(), false.into());
        status["state"] = json!({ "terminated": {
            "exitCode": code, "reason": if code == 0 { "Completed" } else { "Error" }, "startedAt": started,
            "finishedAt": time::format(self.now), "containerID": status["containerID"],
        } });
    }

    /// Starts what has failed once more: the first time at once, then after growing pauses.
    fn restart(&mut self, status: &mut Value) {
        let count = status["restartCount"].as_i64().unwrap_or(0);
        let pause = if count <= 0 { 0 } else { (PAUSE_S << (count - 1).min(5)).min(PAUSE_MAX_S) };
        let ended = time::parse(text(status, "lastState.terminated.finishedAt"));
        let left = ended.unwrap_or(self.now) + pause - self.now;
        if left <= 0 {
            status["restartCount"] = (count + 1).into();
            self.start(status);
            return;
        }
        self.look_again(left);
        let (minutes, seconds) = (pause / 60, pause % 60);
        let pause =
            if minutes > 0 { format!("{minutes}m{seconds}s") } else { format!("{seconds}s") };
        let (name, uid) = (text(status, "name"), text(self.pod, "metadata.uid"));
        let pod = format!("{}_{}({uid})", self.key.name, self.key.namespace);
        if text(status, "state.waiting.reason") != "CrashLoopBackOff" {
            let message = format!("Back-off restarting failed container {name} in pod {pod}");
            self.happenings.push(Happening::warning(self.pod, BY, "BackOff", message));
        }
        let message = format!("back-off {pause} restarting failed container={name} pod={pod}");
        status["state"] =
            json!({ "waiting": { "reason": "CrashLoopBackOff", "message": message } });
    }
}

/// What the pod says of itself, in the kubelet's words.
fn conditions(pod: &mut Value, phase: &str, incomplete: &[&str], unready: &[&str], now: i64) {
    let has_ended = phase == "Succeeded" || phase == "Failed";
    let initialized = if incomplete.is_empty() || has_ended {
        None
    } else {
        let message = format!("containers with incomplete status: [{}]", incomplete.join(" "));
        Some(("ContainersNotInitialized", message))
    };
    let contained = match phase {
        "Succeeded" => Some(("PodCompleted", String::new())),
        "Failed" => Some(("PodFailed", String::new())),
        _ if unready.is_empty() => None,
        _ => Some((
            "ContainersNotReady",
            format!("containers with unready status: [{}]", unready.join(" ")),
        )),
    };
    let ready = contained.clone().or_else(|| {
        let gates = items(pod, "spec.readinessGates").map(|gate| text(gate, "conditionType"));
        let closed =
            gates.filter(|gate| !is_true(pod, gate)).map(|gate| match condition(pod, gate) {
                None => format!(
                    "corresponding condition of pod readiness gate \"{gate}\" does not exist."
                ),
                Some(one) => {
                    let status = text(one, "status");
                    format!(
                        "the status of pod readiness gate \"{gate}\" is not \"True\", but {status}"
                    )
                }
            });
        let closed = closed.collect::<Vec<_>>().join(", ");
        (!closed.is_empty()).then_some(("ReadinessGatesNotReady", closed))
    });
    for (of_type, lacks) in [
        ("PodReadyToStartContainers", None),
        ("Initialized", initialized),
        ("Ready", ready),
        ("ContainersReady", contained),
    ] {
        let mut one = json!({
            "type": of_type, "status": if lacks.is_none() { "True" } else { "False" }, "lastProbeTime": null,
            "lastTransitionTime": time::format(now),
        });
        if let Some((reason, message)) = lacks {
            one["reason"] = reason.into();
            if !message.is_empty() {
                one["message"] = message.into();
            }
        }
        set_condition(pod, one);
    }
}
