//! Decides a pod's next step as a pure function of its spec, observed state and past failures.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use serde_json::Value;
use tripod_kube_api::meta::{is_terminating, items, text};

use super::{latest_by_name, status::final_status};

/// Minimum and maximum restart backoff, matching the kubelet.
const BACKOFF_MIN_S: i64 = 10;
const BACKOFF_MAX_S: i64 = 300;
/// Waiting reasons for a failed sandbox or a missing Secret, ConfigMap or token.
const TRANSIENT_REASONS: [&str; 2] = ["ContainerCreating", "CreateContainerConfigError"];
/// The backoff resets once a container has run for this many seconds.
const BACKOFF_RESET_S: i64 = 600;

/// Paths of the container lists in a pod.
pub(crate) const INIT_CONTAINERS: &str = "spec.initContainers";
pub(crate) const CONTAINERS: &str = "spec.containers";
pub(crate) const EPHEMERAL_CONTAINERS: &str = "spec.ephemeralContainers";

/// A pod sandbox, which holds the namespaces its containers share.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Sandbox {
    pub(crate) id: String,
    pub(crate) attempt: u32,
    pub(crate) is_ready: bool,
    pub(crate) ip: String,
}

/// How a container terminated.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ContainerExit {
    pub(crate) code: i32,
    pub(crate) reason: String,
    pub(crate) message: String,
    /// Unix time in seconds.
    pub(crate) finished_at: i64,
}

/// One attempt of a container. Times are Unix seconds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ContainerInstance {
    pub(crate) id: String,
    pub(crate) sandbox: String,
    pub(crate) name: String,
    pub(crate) attempt: u32,
    pub(crate) is_running: bool,
    pub(crate) started_at: i64,
    pub(crate) image: String,
    pub(crate) image_id: String,
    pub(crate) exit: Option<ContainerExit>,
}

/// A pod's sandboxes and containers as reported by the runtime.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ObservedPod {
    /// Newest first.
    pub(crate) sandboxes: Vec<Sandbox>,
    /// Sorted by name, then newest first.
    pub(crate) containers: Vec<ContainerInstance>,
}

impl ObservedPod {
    /// Returns the newest sandbox if it is ready.
    pub(crate) fn sandbox(&self) -> Option<&Sandbox> {
        self.sandboxes.first().filter(|sandbox| sandbox.is_ready)
    }

    pub(crate) fn has_running_containers(&self) -> bool {
        self.containers.iter().any(|container| container.is_running)
    }
}

/// A failed operation and its retry time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Backoff {
    pub(crate) reason: String,
    pub(crate) message: String,
    pub(crate) failures: u32,
    /// Unix time in seconds.
    pub(crate) until: i64,
}

impl Backoff {
    /// Records another failure and doubles the delay.
    pub(crate) fn after_failure(
        previous: Option<&Self>,
        reason: &str,
        message: String,
        now: i64,
    ) -> Self {
        let failures = previous.map_or(0, |previous| previous.failures) + 1;
        // Transient failures start with a shorter delay.
        let initial = if TRANSIENT_REASONS.contains(&reason) { 1 } else { BACKOFF_MIN_S };
        let delay = (initial << (failures - 1).min(8)).min(BACKOFF_MAX_S);
        Self { reason: reason.to_owned(), message, failures, until: now + delay }
    }
}

/// Probe results for one container.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ProbeState {
    /// The startup probe has succeeded, or there is none.
    pub(crate) is_started: bool,
    /// The container is ready to serve requests.
    pub(crate) is_ready: bool,
    /// The liveness or startup probe failed, so the container must be restarted.
    pub(crate) is_unhealthy: bool,
}

/// State that a worker keeps between syncs.
#[derive(Clone, Debug, Default)]
pub(crate) struct WorkerState {
    /// Pod IPs by sandbox ID.
    pub(crate) addresses: BTreeMap<String, String>,
    /// Cache of exited containers by ID. Their status no longer changes.
    pub(crate) exited: BTreeMap<String, ContainerInstance>,
    /// Start failures by container name. The empty name stands for the sandbox.
    pub(crate) backoffs: BTreeMap<String, Backoff>,
    /// Probe results by container ID.
    pub(crate) probes: BTreeMap<String, ProbeState>,
    /// Names of the containers whose image has been pulled.
    pub(crate) pulled: BTreeSet<String>,
}

/// The worker's next action.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Create the sandbox.
    CreateSandbox { attempt: u32 },
    /// Stop and remove a sandbox.
    RemoveSandbox { sandbox: String },
    /// Stop the sandbox of a finished pod, keeping its logs.
    StopSandbox { sandbox: String },
    /// Start a container of one of the pod's lists.
    Start { name: String, attempt: u32, list: &'static str },
    /// Stop a container.
    Stop { id: String, name: String, reason: &'static str },
    /// Stop all containers with the given grace period.
    StopAll { grace_s: i64 },
    /// Wait for a change or until the duration elapses.
    Wait(Option<Duration>),
    /// The deleted pod has been fully torn down.
    Done,
}

/// Returns the Unix time at which an exited container may restart, or `None` if it must not.
fn restart_time(
    policy: &str,
    instance: &ContainerInstance,
    instances: &[ContainerInstance],
) -> Option<i64> {
    let exit = instance.exit.as_ref()?;
    let may_restart = match policy {
        "Never" => false,
        "OnFailure" => exit.code != 0,
        _ => true,
    };
    if !may_restart {
        return None;
    }
    // Count the failures since the last backoff reset.
    let mut failures = 0;
    for container in instances.iter().filter(|container| container.name == instance.name) {
        let uptime_s =
            container.exit.as_ref().map_or(0, |exit| exit.finished_at - container.started_at);
        if container.started_at > 0 && uptime_s >= BACKOFF_RESET_S {
            break;
        }
        failures += 1;
    }
    // The first restart is immediate.
    let delay =
        if failures <= 1 { 0 } else { (BACKOFF_MIN_S << (failures - 2).min(5)).min(BACKOFF_MAX_S) };
    Some(exit.finished_at + delay)
}

/// Returns the pod's termination grace period in seconds.
pub(super) fn grace_period_s(pod: &Value) -> i64 {
    pod["spec"]["terminationGracePeriodSeconds"].as_i64().unwrap_or(30)
}

fn until(timestamp: i64, now: i64) -> Duration {
    Duration::from_secs(u64::try_from(timestamp - now).unwrap_or(0))
}

/// Returns the next step at Unix time `now`. If `pod` is `None`, the pod is torn down.
pub(crate) fn next(
    pod: Option<&Value>,
    observed: &ObservedPod,
    worker_state: &WorkerState,
    now: i64,
) -> Step {
    let Some(pod) = pod.filter(|pod| !is_terminating(pod)) else {
        let grace_s =
            pod.and_then(|pod| pod["metadata"]["deletionGracePeriodSeconds"].as_i64()).unwrap_or(1);
        return if observed.has_running_containers() {
            Step::StopAll { grace_s }
        } else if let Some(sandbox) = observed.sandboxes.first() {
            Step::RemoveSandbox { sandbox: sandbox.id.clone() }
        } else {
            Step::Done
        };
    };
    if ["Succeeded", "Failed"].contains(&text(pod, "status.phase")) {
        let ready = observed.sandboxes.iter().find(|sandbox| sandbox.is_ready);
        return match ready {
            _ if observed.has_running_containers() => {
                Step::StopAll { grace_s: grace_period_s(pod) }
            }
            Some(sandbox) => Step::StopSandbox { sandbox: sandbox.id.clone() },
            None => Step::Wait(None),
        };
    }
    let policy = text(pod, "spec.restartPolicy");
    let by_name = latest_by_name(&observed.containers);
    if let Some(recheck_delay) = deadline_exceeded(pod, now) {
        return if observed.has_running_containers() {
            Step::StopAll { grace_s: grace_period_s(pod) }
        } else {
            Step::Wait(Some(recheck_delay))
        };
    }
    let is_finished = |container: &Value| {
        let instance = by_name.get(text(container, "name"));
        instance.is_some_and(|instance| {
            instance.exit.is_some()
                && restart_time(policy, instance, &observed.containers).is_none()
        })
    };
    let Some(sandbox) = observed.sandbox() else {
        // All containers have finished, so no sandbox is needed.
        if items(pod, "spec.containers").all(is_finished) && !by_name.is_empty() {
            return Step::Wait(None);
        }
        if let Some(old) = observed.sandboxes.first().filter(|_| observed.has_running_containers())
        {
            return Step::RemoveSandbox { sandbox: old.id.clone() };
        }
        if let Some(backoff) = worker_state.backoffs.get("").filter(|backoff| backoff.until > now) {
            return Step::Wait(Some(until(backoff.until, now)));
        }
        let attempt = observed.sandboxes.first().map_or(0, |sandbox| sandbox.attempt + 1);
        return Step::CreateSandbox { attempt };
    };
    // Remove old sandboxes once a new one is ready.
    if let Some(old) = observed.sandboxes.iter().find(|other| other.id != sandbox.id) {
        return Step::RemoveSandbox { sandbox: old.id.clone() };
    }
    let is_unhealthy = |container: &&ContainerInstance| {
        container.is_running
            && worker_state.probes.get(&container.id).is_some_and(|probe| probe.is_unhealthy)
    };
    if let Some(unhealthy) = observed.containers.iter().find(is_unhealthy) {
        return Step::Stop {
            id: unhealthy.id.clone(),
            name: unhealthy.name.clone(),
            reason: "failed its probe",
        };
    }
    let mut wait: Option<Duration> = None;
    for container in items(pod, "spec.initContainers") {
        let name = text(container, "name");
        let is_sidecar = text(container, "restartPolicy") == "Always";
        let init_policy = if is_sidecar {
            "Always"
        } else if policy == "Always" {
            "OnFailure"
        } else {
            policy
        };
        match by_name.get(name) {
            Some(instance) if instance.is_running => {
                let is_started =
                    worker_state.probes.get(&instance.id).is_some_and(|probe| probe.is_started);
                if !is_sidecar || !is_started {
                    return Step::Wait(wait);
                }
            }
            Some(instance)
                if instance.exit.as_ref().is_some_and(|exit| exit.code == 0) && !is_sidecar => {}
            previous => match try_start(
                pod,
                name,
                init_policy,
                previous.copied(),
                observed,
                worker_state,
                now,
                INIT_CONTAINERS,
            ) {
                Ok(step) => return step,
                // The init container failed permanently, which fails the pod.
                Err(None) => return Step::Wait(None),
                Err(Some(delay)) if !is_sidecar => return Step::Wait(Some(delay)),
                Err(Some(delay)) => wait = Some(wait.map_or(delay, |current| current.min(delay))),
            },
        }
    }
    for container in items(pod, "spec.containers") {
        let name = text(container, "name");
        let previous = by_name.get(name).copied();
        // A container that finished in an earlier sandbox is known only from the pod's status.
        if previous.is_some_and(|instance| instance.is_running)
            || final_status(pod, CONTAINERS, container).is_some()
        {
            continue;
        }
        match try_start(pod, name, policy, previous, observed, worker_state, now, CONTAINERS) {
            Ok(step) => return step,
            Err(Some(delay)) => wait = Some(wait.map_or(delay, |current| current.min(delay))),
            Err(None) => {}
        }
    }
    // Ephemeral containers run only once, even if they were removed with an earlier sandbox.
    let is_new = |container: &&Value| {
        !by_name.contains_key(text(container, "name"))
            && final_status(pod, EPHEMERAL_CONTAINERS, container).is_none()
    };
    for container in items(pod, EPHEMERAL_CONTAINERS).filter(is_new) {
        match try_start(
            pod,
            text(container, "name"),
            "Never",
            None,
            observed,
            worker_state,
            now,
            EPHEMERAL_CONTAINERS,
        ) {
            Ok(step) => return step,
            Err(delay) => wait = [wait, delay].into_iter().flatten().min(),
        }
    }
    Step::Wait(wait)
}

/// Returns the step that starts a container, or the time to wait first. `Err(None)` means it must
/// not start.
#[expect(clippy::too_many_arguments, reason = "the decision depends on all of these inputs")]
fn try_start(
    pod: &Value,
    name: &str,
    policy: &str,
    previous: Option<&ContainerInstance>,
    observed: &ObservedPod,
    worker_state: &WorkerState,
    now: i64,
    list: &'static str,
) -> Result<Step, Option<Duration>> {
    if let Some(backoff) = worker_state.backoffs.get(name).filter(|backoff| backoff.until > now) {
        return Err(Some(until(backoff.until, now)));
    }
    let attempt = match previous {
        None => attempt_from_status(pod, name),
        Some(instance) if instance.exit.is_none() => instance.attempt + 1,
        Some(instance) => match restart_time(policy, instance, &observed.containers) {
            None => return Err(None),
            Some(timestamp) if timestamp > now => return Err(Some(until(timestamp, now))),
            Some(_) => instance.attempt + 1,
        },
    };
    Ok(Step::Start { name: name.to_owned(), attempt, list })
}

/// Derives the next attempt number from the pod status, for containers removed along with their
/// sandbox.
fn attempt_from_status(pod: &Value, name: &str) -> u32 {
    let statuses =
        items(pod, "status.containerStatuses").chain(items(pod, "status.initContainerStatuses"));
    let mut matching =
        statuses.filter(|status| text(status, "name") == name && status["containerID"].is_string());
    let count = matching.next().and_then(|status| status["restartCount"].as_u64());
    count.and_then(|count| u32::try_from(count + 1).ok()).unwrap_or(0)
}

/// Returns a recheck delay if the pod has exceeded `activeDeadlineSeconds`.
fn deadline_exceeded(pod: &Value, now: i64) -> Option<Duration> {
    let limit = pod["spec"]["activeDeadlineSeconds"].as_i64()?;
    let started = tripod_kube_api::time::parse(text(pod, "status.startTime"))?;
    (now - started >= limit).then_some(Duration::from_secs(30))
}

/// Returns the end of the restart backoff if the container is still backing off.
pub(crate) fn backoff_until(
    policy: &str,
    instance: &ContainerInstance,
    instances: &[ContainerInstance],
    now: i64,
) -> Option<i64> {
    restart_time(policy, instance, instances).filter(|timestamp| *timestamp > now)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod(policy: &str) -> Value {
        json!({"metadata": {"name": "p"}, "spec": {"restartPolicy": policy,
            "initContainers": [{"name": "first"}], "containers": [{"name": "a"}, {"name": "b"}]}})
    }

    fn instance(name: &str, attempt: u32, exit: Option<(i32, i64)>) -> ContainerInstance {
        ContainerInstance {
            id: format!("{name}{attempt}"),
            name: name.to_owned(),
            attempt,
            is_running: exit.is_none(),
            started_at: 100,
            exit: exit.map(|(code, finished_at)| ContainerExit {
                code,
                finished_at,
                ..ContainerExit::default()
            }),
            ..ContainerInstance::default()
        }
    }

    fn observed(containers: Vec<ContainerInstance>) -> ObservedPod {
        let sandbox = Sandbox { id: "s".into(), is_ready: true, ..Sandbox::default() };
        ObservedPod { sandboxes: vec![sandbox], containers }
    }

    fn start(name: &str, attempt: u32, is_init: bool) -> Step {
        Step::Start {
            name: name.into(),
            attempt,
            list: if is_init { INIT_CONTAINERS } else { CONTAINERS },
        }
    }

    #[test]
    fn only_failed_containers_run_again_in_a_new_sandbox() {
        let (running, state) = (observed(vec![instance("a", 1, None)]), WorkerState::default());
        for (code, is_started) in [(0, false), (1, true)] {
            let exited = json!({ "name": "b", "state": { "terminated": { "exitCode": code } } });
            let containers = json!([{ "name": "a" }, { "name": "b" }]);
            let pod = json!({
                "spec": { "restartPolicy": "OnFailure", "containers": containers },
                "status": { "containerStatuses": [exited] },
            });
            let step = next(Some(&pod), &running, &state, 200);
            assert_eq!(matches!(step, Step::Start { .. }), is_started, "exit code {code}");
        }
    }

    #[test]
    fn finished_ephemeral_container_does_not_run_in_a_new_sandbox() {
        let mut pod = json!({ "spec": {
            "restartPolicy": "Always", "containers": [{ "name": "a" }],
            "ephemeralContainers": [{ "name": "debug" }],
        } });
        let (running, state) = (observed(vec![instance("a", 1, None)]), WorkerState::default());
        assert!(matches!(next(Some(&pod), &running, &state, 200), Step::Start { .. }));
        let exited = json!({ "name": "debug", "state": { "terminated": { "exitCode": 255 } } });
        pod["status"] = json!({ "ephemeralContainerStatuses": [exited] });
        assert_eq!(next(Some(&pod), &running, &state, 200), Step::Wait(None));
    }

    #[test]
    fn starts_sandbox_then_init_then_main_containers() {
        let (pod, worker_state) = (pod("Always"), WorkerState::default());
        let next = |observed: &ObservedPod| next(Some(&pod), observed, &worker_state, 200);
        assert_eq!(next(&ObservedPod::default()), Step::CreateSandbox { attempt: 0 });
        assert_eq!(next(&observed(vec![])), start("first", 0, true));
        assert_eq!(next(&observed(vec![instance("first", 0, None)])), Step::Wait(None));
        let first = instance("first", 0, Some((0, 150)));
        assert_eq!(next(&observed(vec![first.clone()])), start("a", 0, false));
        assert_eq!(
            next(&observed(vec![first.clone(), instance("a", 0, None)])),
            start("b", 0, false)
        );
        assert_eq!(
            next(&observed(vec![first, instance("a", 0, None), instance("b", 0, None)])),
            Step::Wait(None)
        );
    }

    #[test]
    fn ephemeral_container_runs_once() {
        let mut pod = pod("Always");
        pod["spec"]["ephemeralContainers"] = json!([{ "name": "look" }]);
        let instances = vec![
            instance("first", 0, Some((0, 150))),
            instance("a", 0, None),
            instance("b", 0, None),
        ];
        let next =
            |containers| next(Some(&pod), &observed(containers), &WorkerState::default(), 200);
        let start = Step::Start { name: "look".into(), attempt: 0, list: EPHEMERAL_CONTAINERS };
        assert_eq!(next(instances.clone()), start);
        assert_eq!(
            next([instances, vec![instance("look", 0, Some((1, 190)))]].concat()),
            Step::Wait(None)
        );
    }

    #[test]
    fn restarts_by_policy_with_backoff() {
        let worker_state = WorkerState::default();
        let first = instance("first", 0, Some((0, 150)));
        let plan_with = |policy: &str, exits: Vec<ContainerInstance>, now| {
            let instances = [vec![first.clone(), instance("b", 0, None)], exits].concat();
            next(Some(&pod(policy)), &observed(instances), &worker_state, now)
        };
        let once = || vec![instance("a", 0, Some((1, 200)))];
        assert_eq!(
            plan_with("Always", once(), 200),
            start("a", 1, false),
            "first restart is immediate"
        );
        assert_eq!(plan_with("Never", once(), 200), Step::Wait(None));
        assert_eq!(
            plan_with("OnFailure", vec![instance("a", 0, Some((0, 200)))], 200),
            Step::Wait(None)
        );
        let twice = || vec![instance("a", 1, Some((1, 210))), instance("a", 0, Some((1, 200)))];
        assert_eq!(plan_with("Always", twice(), 212), Step::Wait(Some(Duration::from_secs(8))));
        assert_eq!(plan_with("Always", twice(), 220), start("a", 2, false));
        let long = || vec![instance("a", 5, Some((1, 5000)))];
        assert_eq!(
            plan_with("Always", long(), 5000),
            start("a", 6, false),
            "a long run resets the backoff"
        );
    }

    #[test]
    fn tears_down_terminating_pod() {
        let mut pod = pod("Always");
        pod["metadata"]["deletionTimestamp"] = "1970-01-01T00:00:00Z".into();
        pod["metadata"]["deletionGracePeriodSeconds"] = 5.into();
        let next = |observed: &ObservedPod| next(Some(&pod), observed, &WorkerState::default(), 0);
        assert_eq!(next(&observed(vec![instance("a", 0, None)])), Step::StopAll { grace_s: 5 });
        assert_eq!(
            next(&observed(vec![instance("a", 0, Some((0, 1)))])),
            Step::RemoveSandbox { sandbox: "s".into() }
        );
        assert_eq!(next(&ObservedPod::default()), Step::Done);
    }

    #[test]
    fn stops_unhealthy_container_and_replaces_lost_sandbox() {
        let first = instance("first", 0, Some((0, 150)));
        let running = observed(vec![first, instance("a", 0, None), instance("b", 0, None)]);
        let mut worker_state = WorkerState::default();
        worker_state
            .probes
            .insert("a0".into(), ProbeState { is_unhealthy: true, ..ProbeState::default() });
        assert!(
            matches!(next(Some(&pod("Always")), &running, &worker_state, 200), Step::Stop { name, .. } if name == "a")
        );
        let mut lost = running;
        lost.sandboxes[0].is_ready = false;
        assert_eq!(
            next(Some(&pod("Always")), &lost, &worker_state, 200),
            Step::RemoveSandbox { sandbox: "s".into() }
        );
        lost.containers = vec![instance("a", 0, Some((255, 190)))];
        assert_eq!(
            next(Some(&pod("Always")), &lost, &worker_state, 200),
            Step::CreateSandbox { attempt: 1 }
        );
    }
}
