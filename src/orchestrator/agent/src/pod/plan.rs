//! Decides a pod's next step as a pure function of its spec, observed state and past failures.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use k8s_openapi::api::core::v1::{
    Container, ContainerRestartRuleOnExitCodes, ContainerStatus, LinuxContainerUser, Pod,
};

use super::{
    latest_by_name,
    object::{ContainerExt as _, List, PodExt as _, items, terminated, text},
};

/// Minimum and maximum restart backoff, matching the kubelet.
const BACKOFF_MIN_S: i64 = 10;
const BACKOFF_MAX_S: i64 = 300;
/// Waiting reasons for a failed sandbox or a missing Secret, ConfigMap or token.
const TRANSIENT_REASONS: [&str; 2] = ["ContainerCreating", "CreateContainerConfigError"];
/// Waiting reasons whose backoff grows to the maximum. The kubelet retries all others at each sync.
const GROWING_REASONS: [&str; 4] =
    ["ErrImagePull", "ImagePullBackOff", "InvalidImageName", "RunContainerError"];
/// The exit code of a container that the runtime no longer has.
pub(super) const LOST_EXIT_CODE: i32 = 137;
/// The backoff resets once a container has run for this many seconds.
const BACKOFF_RESET_S: i64 = 600;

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
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct ContainerInstance {
    pub(crate) id: String,
    pub(crate) sandbox: String,
    pub(crate) name: String,
    pub(crate) attempt: u32,
    pub(crate) is_running: bool,
    pub(crate) started_at: i64,
    /// The image as the pod named it. Empty if an older agent created the container.
    pub(crate) image: String,
    pub(crate) image_id: String,
    /// The identity of the first process, if the runtime reports it.
    pub(crate) user: Option<LinuxContainerUser>,
    /// The agent stopped the container in order to restart it, so its exit code does not count.
    pub(crate) must_restart: bool,
    pub(crate) exit: Option<ContainerExit>,
}

/// A pod's sandboxes and containers as reported by the runtime.
#[derive(Clone, Debug, Default, PartialEq)]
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
        // It may quote the spec, and the status of every container may repeat it.
        let is_long = message.len() > crate::MESSAGE_CHARS_MAX;
        let message =
            if is_long { format!("{message:.0$}", crate::MESSAGE_CHARS_MAX) } else { message };
        let grows = GROWING_REASONS.contains(&reason);
        let previous = previous.filter(|it| GROWING_REASONS.contains(&&*it.reason) == grows);
        let failures = previous.map_or(0, |previous| previous.failures) + 1;
        // Transient failures start with a shorter delay.
        let initial = if TRANSIENT_REASONS.contains(&reason) { 1 } else { BACKOFF_MIN_S };
        let limit = if grows { BACKOFF_MAX_S } else { BACKOFF_MIN_S };
        let delay = (initial << (failures - 1).min(8)).min(limit);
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
    /// Images that were pulled for a container that has not started yet.
    pub(crate) pulled: BTreeSet<String>,
    /// IDs of the containers that were stopped in order to be restarted.
    pub(crate) restarting: BTreeSet<String>,
    /// By container name, the environment of its last start in the current sandbox, if that refers
    /// to ConfigMaps or Secrets.
    pub(crate) environments: BTreeMap<String, Vec<(String, String)>>,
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
    Start { name: String, attempt: u32, list: List },
    /// Stop a container.
    Stop { id: String, name: String, reason: &'static str, grace_s: i64, restarts: bool },
    /// Stop all containers with the given grace period.
    StopAll { grace_s: i64 },
    /// Wait for a change or until the duration elapses.
    Wait(Option<Duration>),
    /// The deleted pod has been fully torn down.
    Done,
}

/// Returns a container's own restart policy, or else the pod's.
fn restart_policy<'a>(pod: &'a Pod, container: &'a Container) -> &'a str {
    container.restart_policy.as_deref().unwrap_or(text(&pod.spec().restart_policy))
}

/// Returns whether the restart rules and policy restart a container of `list` after `exit_code`.
fn restarts_after(pod: &Pod, list: List, container: &Container, exit_code: i32) -> bool {
    let has_initialized = list == List::Init && !container.is_sidecar() && exit_code == 0;
    if list == List::Ephemeral || has_initialized {
        return false;
    }
    let matches = |codes: &ContainerRestartRuleOnExitCodes| {
        items(&codes.values).contains(&exit_code) == (codes.operator == "In")
    };
    let mut rules = items(&container.restart_policy_rules).iter();
    rules.any(|rule| rule.exit_codes.as_ref().is_none_or(matches))
        || match restart_policy(pod, container) {
            "Never" => false,
            "OnFailure" => exit_code != 0,
            _ => true,
        }
}

/// Returns the exit code of an instance that has exited and will not be restarted.
pub(super) fn final_exit_code(
    pod: &Pod,
    list: List,
    container: &Container,
    instance: &ContainerInstance,
) -> Option<i32> {
    let code = instance.exit.as_ref()?.code;
    (!instance.must_restart && !restarts_after(pod, list, container, code)).then_some(code)
}

/// Returns the status that the pod object has for a container of `list`.
pub(super) fn stored_status<'a>(
    pod: &'a Pod,
    list: List,
    name: &str,
) -> Option<&'a ContainerStatus> {
    list.statuses(pod.status()).iter().find(|status| status.name == name)
}

/// Returns the stored status of a container of `list` if it has terminated for good.
pub(super) fn final_status<'a>(
    pod: &'a Pod,
    list: List,
    container: &Container,
) -> Option<&'a ContainerStatus> {
    let stored = stored_status(pod, list, &container.name)?;
    let code = terminated(stored)?.exit_code;
    // A new sandbox runs the init containers again.
    let may_repeat = list == List::Init && restart_policy(pod, container) == "Always";
    (!may_repeat && !restarts_after(pod, list, container, code)).then_some(stored)
}

/// Returns whether a container that the runtime does not have was running, and must not run again.
pub(super) fn is_lost(pod: &Pod, list: List, container: &Container) -> bool {
    let state = stored_status(pod, list, &container.name).and_then(|it| it.state.as_ref());
    state.is_some_and(|state| state.running.is_some())
        && !restarts_after(pod, list, container, LOST_EXIT_CODE)
}

/// Returns the Unix time at which the pod exceeds `activeDeadlineSeconds`.
pub(super) fn deadline(pod: &Pod) -> Option<i64> {
    let limit = pod.spec().active_deadline_seconds?;
    Some(pod.status().start_time.as_ref()?.0.as_second().saturating_add(limit))
}

/// Returns the phase in which the pod ends, once no container will be started any more. Sidecars
/// do not count.
pub(super) fn outcome(pod: &Pod, observed: &ObservedPod, now: i64) -> Option<&'static str> {
    let phase = |has_succeeded| if has_succeeded { "Succeeded" } else { "Failed" };
    if pod.has_terminal_phase() {
        return Some(phase(text(&pod.status().phase) == "Succeeded"));
    }
    let latest = latest_by_name(&observed.containers);
    let exit_code = |list, container: &Container| match latest.get(&*container.name) {
        Some(instance) => final_exit_code(pod, list, container, instance),
        None if is_lost(pod, list, container) => Some(LOST_EXIT_CODE),
        None => Some(terminated(final_status(pod, list, container)?)?.exit_code),
    };
    let has_failed = |container| exit_code(List::Init, container).is_some_and(|it| it != 0);
    if deadline(pod).is_some_and(|deadline| now >= deadline)
        || pod.init_containers().iter().any(has_failed)
    {
        return Some("Failed");
    }
    let codes = pod.spec().containers.iter().map(|container| exit_code(List::Regular, container));
    Some(phase(codes.collect::<Option<Vec<_>>>()?.iter().all(|code| *code == 0)))
}

fn has_new_image(container: &Container, instance: &ContainerInstance) -> bool {
    !instance.image.is_empty() && instance.image != text(&container.image)
}

/// Returns the seconds between the exit of a container's latest `instance` and its restart.
pub(super) fn restart_delay_s(
    container: &Container,
    instance: &ContainerInstance,
    observed: &ObservedPod,
) -> i64 {
    let is_short_run = |other: &&ContainerInstance| {
        let uptime_s = other.exit.as_ref().map_or(0, |exit| exit.finished_at - other.started_at);
        !has_new_image(container, other) && (other.started_at == 0 || uptime_s < BACKOFF_RESET_S)
    };
    let runs = observed.containers.iter().filter(|other| other.name == instance.name);
    // The first restart is immediate.
    match runs.take_while(is_short_run).count() {
        0 | 1 => 0,
        failures => (BACKOFF_MIN_S << (failures - 2).min(5)).min(BACKOFF_MAX_S),
    }
}

/// Returns the pod's termination grace period in seconds.
pub(super) fn grace_period_s(pod: &Pod) -> i64 {
    pod.spec().termination_grace_period_seconds.unwrap_or(30)
}

fn until(timestamp: i64, now: i64) -> Duration {
    Duration::from_secs(u64::try_from(timestamp.saturating_sub(now)).unwrap_or(0))
}

/// Returns the next step at Unix time `now`. If `pod` is `None`, the pod is torn down.
pub(crate) fn next(
    pod: Option<&Pod>,
    observed: &ObservedPod,
    worker_state: &WorkerState,
    now: i64,
) -> Step {
    let Some(pod) = pod.filter(|pod| !pod.is_terminating()) else {
        let grace_s = pod.and_then(|pod| pod.metadata.deletion_grace_period_seconds).unwrap_or(1);
        return if observed.has_running_containers() {
            Step::StopAll { grace_s }
        } else if let Some(sandbox) = observed.sandboxes.first() {
            Step::RemoveSandbox { sandbox: sandbox.id.clone() }
        } else {
            Step::Done
        };
    };
    if outcome(pod, observed, now).is_some() {
        let ready = observed.sandboxes.iter().find(|sandbox| sandbox.is_ready);
        return match ready {
            _ if observed.has_running_containers() => {
                Step::StopAll { grace_s: grace_period_s(pod) }
            }
            Some(sandbox) => Step::StopSandbox { sandbox: sandbox.id.clone() },
            None => Step::Wait(None),
        };
    }
    let latest = latest_by_name(&observed.containers);
    let mut planner = Planner { pod, observed, worker_state, latest, now, wake_at: deadline(pod) };
    planner.step().unwrap_or_else(|| Step::Wait(planner.wake_at.map(|time| until(time, now))))
}

/// Finds the next step for a pod that should be running.
struct Planner<'a> {
    pod: &'a Pod,
    observed: &'a ObservedPod,
    worker_state: &'a WorkerState,
    latest: BTreeMap<&'a str, &'a ContainerInstance>,
    now: i64,
    /// The earliest Unix time at which a step that has to wait becomes due.
    wake_at: Option<i64>,
}

impl Planner<'_> {
    fn step(&mut self) -> Option<Step> {
        let (pod, observed) = (self.pod, self.observed);
        let Some(sandbox) = observed.sandbox() else {
            // Their exit codes decide whether the pod needs a new sandbox.
            if observed.has_running_containers() {
                return Some(Step::StopAll { grace_s: grace_period_s(pod) });
            }
            let attempt = observed.sandboxes.first().map_or(0, |sandbox| sandbox.attempt + 1);
            return self.is_due("", 0).then_some(Step::CreateSandbox { attempt });
        };
        // Remove old sandboxes once a new one is ready.
        if let Some(old) = observed.sandboxes.iter().find(|other| other.id != sandbox.id) {
            return Some(Step::RemoveSandbox { sandbox: old.id.clone() });
        }
        if let Some(stop) =
            pod.sidecars().chain(&pod.spec().containers).find_map(|it| self.stop(it))
        {
            return Some(stop);
        }
        // Ephemeral containers do not wait, so that an init container can be debugged.
        List::Ephemeral
            .containers(pod)
            .iter()
            .find_map(|container| self.start(List::Ephemeral, container))
            .or_else(|| self.start_in_order())
    }

    /// Starts the init containers one after another, and then the regular containers.
    fn start_in_order(&mut self) -> Option<Step> {
        let pod = self.pod;
        // Once a later container has been created, a sidecar that fails holds nothing up.
        let all = pod.init_and_regular_containers().enumerate();
        let created = all.filter(|(_, it)| self.latest.contains_key(&*it.name));
        let progress = created.last().map_or(0, |(index, _)| index);
        for (index, container) in pod.init_containers().iter().enumerate() {
            let is_passed = index < progress;
            if (container.is_sidecar() || !is_passed)
                && let Some(step) = self.start(List::Init, container)
            {
                return Some(step);
            }
            let instance = self.latest.get(container.name.as_str());
            let is_done = instance.is_some_and(|instance| {
                if container.is_sidecar() {
                    instance.is_running && self.probes(instance).is_started
                } else {
                    instance.exit.as_ref().is_some_and(|exit| exit.code == 0)
                }
            });
            if !is_done && !is_passed {
                return None;
            }
        }
        pod.spec().containers.iter().find_map(|container| self.start(List::Regular, container))
    }

    fn probes(&self, instance: &ContainerInstance) -> ProbeState {
        self.worker_state.probes.get(&instance.id).copied().unwrap_or_default()
    }

    /// Returns the step that stops a container that is out of date or has failed a probe.
    fn stop(&self, container: &Container) -> Option<Step> {
        let instance = self.latest.get(container.name.as_str()).filter(|it| it.is_running)?;
        let probes = self.probes(instance);
        let (reason, probe) = match (probes.is_unhealthy, probes.is_started) {
            _ if has_new_image(container, instance) => ("definition changed", None),
            (true, true) => ("failed liveness probe", container.liveness_probe.as_ref()),
            (true, false) => ("failed startup probe", container.startup_probe.as_ref()),
            (false, _) => return None,
        };
        let grace_s = probe.and_then(|probe| probe.termination_grace_period_seconds);
        Some(Step::Stop {
            id: instance.id.clone(),
            name: instance.name.clone(),
            reason,
            grace_s: grace_s.unwrap_or(grace_period_s(self.pod)),
            restarts: has_new_image(container, instance)
                || restart_policy(self.pod, container) != "Never",
        })
    }

    /// Returns the step that starts a container, if it should run and no backoff delays it.
    fn start(&mut self, list: List, container: &Container) -> Option<Step> {
        let (pod, name) = (self.pod, container.name.as_str());
        let (attempt, not_before) = match self.latest.get(name) {
            Some(instance) if instance.is_running => return None,
            Some(instance) if final_exit_code(pod, list, container, instance).is_some() => {
                return None;
            }
            Some(instance) => {
                let delay_s = restart_delay_s(container, instance, self.observed);
                let exit = instance.exit.as_ref();
                (instance.attempt + 1, exit.map_or(0, |exit| exit.finished_at + delay_s))
            }
            // What ran in an earlier sandbox is known only from the pod's status.
            None if list != List::Init && final_status(pod, list, container).is_some() => {
                return None;
            }
            None if is_lost(pod, list, container) => return None,
            None => {
                let stored = stored_status(pod, list, name);
                let count = stored
                    .filter(|status| status.container_id.is_some())
                    .and_then(|status| Some(u32::try_from(status.restart_count).ok()? + 1));
                (count.unwrap_or(0), 0)
            }
        };
        self.is_due(name, not_before).then(|| Step::Start { name: name.to_owned(), attempt, list })
    }

    /// Returns whether both `not_before` and the backoff of `name` have passed. Otherwise, notes
    /// when they will have.
    fn is_due(&mut self, name: &str, not_before: i64) -> bool {
        let backoff = self.worker_state.backoffs.get(name);
        let due = backoff.map_or(0, |backoff| backoff.until).max(not_before);
        if due > self.now {
            self.wake_at = Some(self.wake_at.map_or(due, |earlier| earlier.min(due)));
        }
        due <= self.now
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::{super::object::typed, *};

    fn next(pod: Option<&Value>, observed: &ObservedPod, state: &WorkerState, now: i64) -> Step {
        super::next(pod.map(typed).as_ref(), observed, state, now)
    }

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
            list: if is_init { List::Init } else { List::Regular },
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
        let start = Step::Start { name: "look".into(), attempt: 0, list: List::Ephemeral };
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
            Step::StopAll { grace_s: 30 }
        );
        lost.containers = vec![instance("a", 0, Some((255, 190)))];
        assert_eq!(
            next(Some(&pod("Always")), &lost, &worker_state, 200),
            Step::CreateSandbox { attempt: 1 }
        );
    }

    fn plan(spec: &Value, instances: Vec<ContainerInstance>) -> Step {
        let mut worker_state = WorkerState::default();
        let started = ProbeState { is_started: true, ..ProbeState::default() };
        worker_state.probes.extend(instances.iter().map(|it| (it.id.clone(), started)));
        next(Some(&json!({ "spec": spec })), &observed(instances), &worker_state, 200)
    }

    #[test]
    fn sidecar_restarts_until_the_regular_containers_end() {
        let spec = json!({
            "restartPolicy": "Never", "containers": [{ "name": "a" }],
            "initContainers": [{ "name": "side", "restartPolicy": "Always" }],
        });
        let crashed = |attempt| instance("side", attempt, Some((1, 199)));
        assert_eq!(plan(&spec, vec![instance("side", 0, None)]), start("a", 0, false));
        assert_eq!(plan(&spec, vec![instance("a", 0, None), crashed(0)]), start("side", 1, true));
        let backoff = Step::Wait(Some(Duration::from_secs(9)));
        assert_eq!(plan(&spec, vec![crashed(1), crashed(0)]), backoff, "a waits for it");
        let done = || instance("a", 0, Some((0, 199)));
        let stop = Step::StopAll { grace_s: 30 };
        assert_eq!(plan(&spec, vec![done(), instance("side", 0, None)]), stop);
        let stop = Step::StopSandbox { sandbox: "s".into() };
        assert_eq!(plan(&spec, vec![done(), crashed(0)]), stop);
    }

    #[test]
    fn container_policy_and_rules_override_the_pod_policy() {
        let rule = json!({ "exitCodes": { "operator": "In", "values": [42] } });
        let container =
            json!({ "name": "a", "restartPolicy": "Never", "restartPolicyRules": [rule] });
        let spec = json!({ "restartPolicy": "Always", "containers": [container] });
        let exited = |code| plan(&spec, vec![instance("a", 0, Some((code, 199)))]);
        assert_eq!(exited(42), start("a", 1, false));
        assert_eq!(exited(1), Step::StopSandbox { sandbox: "s".into() });
    }

    #[test]
    fn new_image_restarts_a_container_whatever_its_policy() {
        let spec =
            json!({ "restartPolicy": "Never", "containers": [{ "name": "a", "image": "2" }] });
        let old = |exit| ContainerInstance { image: "1".into(), ..instance("a", 0, exit) };
        assert!(matches!(plan(&spec, vec![old(None)]), Step::Stop { restarts: true, .. }));
        let stopped = ContainerInstance { must_restart: true, ..old(Some((0, 199))) };
        assert_eq!(plan(&spec, vec![stopped]), start("a", 1, false));
        assert_eq!(plan(&spec, vec![instance("a", 0, None)]), Step::Wait(None), "image unknown");
    }

    #[test]
    fn lost_container_runs_again_only_if_its_policy_allows() {
        let step = |policy: &str, observed: &ObservedPod| {
            let pod = json!({
                "spec": { "restartPolicy": policy, "containers": [{ "name": "a" }, { "name": "b" }] },
                "status": { "containerStatuses": [
                    { "name": "a", "state": { "running": {} } },
                    { "name": "b", "state": { "running": {} } },
                ] },
            });
            next(Some(&pod), observed, &WorkerState::default(), 200)
        };
        let (wiped, partial) = (ObservedPod::default(), observed(vec![instance("b", 0, None)]));
        assert_eq!(
            [step("Never", &wiped), step("Never", &partial)],
            [const { Step::Wait(None) }; 2]
        );
        assert_eq!(step("OnFailure", &wiped), Step::CreateSandbox { attempt: 0 });
        assert_eq!(step("OnFailure", &partial), start("a", 0, false));
    }

    #[test]
    fn wakes_at_the_deadline() {
        let mut pod = pod("Always");
        pod["spec"]["activeDeadlineSeconds"] = 205.into();
        pod["status"] = json!({ "startTime": "1970-01-01T00:00:00Z" });
        let running = observed(vec![instance("first", 0, None)]);
        let at = |now| next(Some(&pod), &running, &WorkerState::default(), now);
        assert_eq!(at(200), Step::Wait(Some(Duration::from_secs(5))));
        assert_eq!(at(205), Step::StopAll { grace_s: 30 });
    }

    #[test]
    fn missing_secret_is_retried_soon_however_long_it_has_been_missing() {
        let fail = |previous: Option<Backoff>, reason| {
            Some(Backoff::after_failure(previous.as_ref(), reason, String::new(), 0))
        };
        let repeat = |reason| [reason; 20].into_iter().fold(None, fail);
        assert_eq!(repeat("ContainerCreating").unwrap().until, 10);
        assert_eq!(repeat("CreateContainerConfigError").unwrap().until, 10);
        assert_eq!(repeat("ImagePullBackOff").unwrap().until, 300);
        assert_eq!(fail(repeat("CreateContainerConfigError"), "ErrImagePull").unwrap().until, 10);
    }
}
