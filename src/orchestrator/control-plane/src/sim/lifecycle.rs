//! The lifecycle of a simulated pod: containers start, exit and restart as they would on a real
//! node.
//!
//! The next status is a pure, idempotent function of the pod and the time.

use k8s_openapi::api::core::v1::{
    Container, ContainerState, ContainerStateRunning, ContainerStateTerminated,
    ContainerStateWaiting, ContainerStatus, HostIP, Pod, PodIP, PodSpec, PodStatus,
};

use super::command::{Exit, predict_exit};
use crate::{
    conditions::{pod_condition, set_pod_condition},
    registry::Event,
    resources::jobs,
    runtime::controller::{Now, Typed, unix_seconds},
};

const COMPONENT: &str = "kubelet";
/// Backoff before the second restart, in seconds. It doubles with each further restart.
const BACKOFF_MIN_S: i64 = 10;
const BACKOFF_MAX_S: i64 = 300;

/// The result of advancing a pod.
pub(super) struct Transition {
    /// A pod with only the new status.
    pub(super) pod: Pod,
    /// Unix time of the next timed transition.
    pub(super) next_at: Option<i64>,
    /// Events to record.
    pub(super) events: Vec<Event>,
}

/// How a simulated container behaves.
struct Behavior {
    /// When and how it exits, if ever.
    exit: Option<Exit>,
    /// Whether it restarts after a failure.
    restarts: bool,
    /// Whether the containers before it let it start.
    may_start: bool,
}

struct Lifecycle<'a> {
    pod: &'a Typed<Pod>,
    spec: &'a PodSpec,
    now: Now,
    next_at: Option<i64>,
    events: Vec<Event>,
    /// Names of the init containers that block later ones, and of the unready containers.
    incomplete: Vec<&'a str>,
    unready: Vec<&'a str>,
}

/// Computes the next state of a pod on the node with address `host_ip`. `pod_ip` allocates an
/// address.
pub(super) fn advance(
    pod: &Typed<Pod>,
    host_ip: Option<&str>,
    pod_ip: impl FnOnce() -> String,
    now: Now,
) -> Transition {
    let no_spec = PodSpec::default();
    let spec = pod.spec.as_ref().unwrap_or(&no_spec);
    let (events, incomplete, unready) = Default::default();
    let mut lifecycle = Lifecycle { pod, spec, now, next_at: None, events, incomplete, unready };
    let mut status = pod.status.clone().unwrap_or_default();
    let phase = lifecycle.run_containers(&mut status);
    status.phase = Some(phase.to_owned());
    status.start_time.get_or_insert_with(|| now.time());
    if let Some(ip) = host_ip {
        status.host_ip = Some(ip.to_owned());
        status.host_ips = Some(vec![HostIP { ip: ip.to_owned() }]);
    }
    if status.pod_ip.as_ref().is_none_or(String::is_empty) {
        let shared = host_ip.filter(|_| spec.host_network == Some(true));
        let ip = shared.map_or_else(pod_ip, str::to_owned);
        status.pod_ip = Some(ip.clone());
        status.pod_ips = Some(vec![PodIP { ip }]);
    }
    let mut next = Pod { status: Some(status), ..Pod::default() };
    lifecycle.set_conditions(&mut next, phase);
    Transition { pod: next, next_at: lifecycle.next_at, events: lifecycle.events }
}

/// Returns the exit code of a terminated container.
fn exit_code(status: &ContainerStatus) -> Option<i32> {
    Some(status.state.as_ref()?.terminated.as_ref()?.exit_code)
}

fn running(status: &ContainerStatus) -> Option<&ContainerStateRunning> {
    status.state.as_ref()?.running.as_ref()
}

fn waiting_reason(status: &ContainerStatus) -> Option<&str> {
    status.state.as_ref()?.waiting.as_ref()?.reason.as_deref()
}

fn waiting(reason: &str, message: Option<String>) -> Option<ContainerState> {
    let waiting = Some(ContainerStateWaiting { reason: Some(reason.to_owned()), message });
    Some(ContainerState { waiting, ..ContainerState::default() })
}

impl Lifecycle<'_> {
    fn restart_policy(&self) -> &str {
        self.spec.restart_policy.as_deref().unwrap_or_default()
    }

    /// Updates the statuses of all containers, and returns the pod's phase.
    fn run_containers(&mut self, status: &mut PodStatus) -> &'static str {
        let mut init = self.run_init_containers(status.init_container_statuses.as_deref());
        let (spec, policy) = (self.spec, self.restart_policy().to_owned());
        let is_job = self.pod.object().controller().is_some_and(|owner| owner.is(jobs()));
        let mut main = Vec::new();
        for container in &spec.containers {
            let has_command = container.command.is_some() || container.args.is_some();
            let exit =
                if is_job && !has_command { Some(Exit::SUCCESS) } else { predict_exit(container) };
            let behavior = Behavior {
                exit: exit.filter(|_| policy != "Always"),
                restarts: policy == "OnFailure",
                may_start: self.incomplete.is_empty(),
            };
            let next = self.run(container, status.container_statuses.as_deref(), &behavior);
            if !next.ready {
                self.unready.push(&container.name);
            }
            main.push(next);
        }
        let mut ephemeral = Vec::new();
        for container in spec.ephemeral_containers.iter().flatten() {
            let container = Container {
                name: container.name.clone(),
                image: container.image.clone(),
                command: container.command.clone(),
                args: container.args.clone(),
                stdin: container.stdin,
                ..Container::default()
            };
            let behavior =
                Behavior { exit: predict_exit(&container), restarts: false, may_start: true };
            let statuses = status.ephemeral_container_statuses.as_deref();
            ephemeral.push(self.run(&container, statuses, &behavior));
        }
        let has_failed = |status: &ContainerStatus| exit_code(status).is_some_and(|code| code != 0);
        let phase = if policy == "Never" && init.iter().any(has_failed) {
            "Failed"
        } else if !self.incomplete.is_empty() {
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
            for status in init.iter_mut().filter(|status| running(status).is_some()) {
                self.terminate(status, 0);
            }
        }
        let non_empty = |all: Vec<ContainerStatus>| (!all.is_empty()).then_some(all);
        status.init_container_statuses = non_empty(init);
        status.container_statuses = non_empty(main);
        status.ephemeral_container_statuses = non_empty(ephemeral);
        phase
    }

    fn run_init_containers(
        &mut self,
        existing: Option<&[ContainerStatus]>,
    ) -> Vec<ContainerStatus> {
        let (spec, mut statuses) = (self.spec, Vec::new());
        for container in spec.init_containers.iter().flatten() {
            let is_sidecar = container.restart_policy.as_deref() == Some("Always");
            let behavior = Behavior {
                // Init containers always exit, since anything they wait for would never appear in a
                // simulation.
                exit: (!is_sidecar).then(|| predict_exit(container).unwrap_or(Exit::SUCCESS)),
                restarts: self.restart_policy() != "Never",
                may_start: self.incomplete.is_empty(),
            };
            let mut status = self.run(container, existing, &behavior);
            if !is_sidecar {
                status.ready = exit_code(&status) == Some(0);
            }
            let is_complete = if is_sidecar { status.started == Some(true) } else { status.ready };
            if !is_complete {
                self.incomplete.push(&container.name);
            }
            if is_sidecar && !status.ready {
                self.unready.push(&container.name);
            }
            statuses.push(status);
        }
        statuses
    }

    /// Returns a container's next status, given the current statuses of its list.
    fn run(
        &mut self,
        container: &Container,
        statuses: Option<&[ContainerStatus]>,
        behavior: &Behavior,
    ) -> ContainerStatus {
        let existing = statuses.into_iter().flatten().find(|status| status.name == container.name);
        let mut status = existing.cloned().unwrap_or_else(|| ContainerStatus {
            name: container.name.clone(),
            image: container.image.clone().unwrap_or_default(),
            started: Some(false),
            state: waiting("PodInitializing", None),
            last_state: Some(ContainerState::default()),
            ..ContainerStatus::default()
        });
        match waiting_reason(&status) {
            Some("PodInitializing") if behavior.may_start => self.start(&mut status),
            Some("CrashLoopBackOff") => self.restart(&mut status),
            _ => {}
        }
        let started = running(&status).and_then(|running| running.started_at.as_ref());
        if let Some((started, exit)) = started.map(unix_seconds).zip(behavior.exit)
            && self.is_due(started.saturating_add(exit.after_s))
        {
            self.terminate(&mut status, i32::try_from(exit.code).unwrap_or(1));
            if exit.code != 0 && behavior.restarts {
                status.last_state = status.state.take();
                self.restart(&mut status);
            }
        }
        status
    }

    /// Returns whether Unix time `at` has come. If not, the pod is advanced again by then.
    fn is_due(&mut self, at: i64) -> bool {
        if at > self.now.seconds {
            self.next_at = Some(self.next_at.map_or(at, |existing| existing.min(at)));
        }
        at <= self.now.seconds
    }

    fn start(&mut self, status: &mut ContainerStatus) {
        let running = Some(ContainerStateRunning { started_at: Some(self.now.time()) });
        status.state = Some(ContainerState { running, ..ContainerState::default() });
        (status.ready, status.started) = (true, Some(true));
        "simulated://".clone_into(&mut status.image_id);
        status.container_id = Some(format!("simulated://{}", self.pod.object().uid));
        let pulled = format!(
            "Container image \"{}\" already present on machine and can be accessed by the pod",
            status.image
        );
        for (reason, message) in [
            ("Pulled", pulled),
            ("Created", "Container created".to_owned()),
            ("Started", "Container started".to_owned()),
        ] {
            self.events.push(self.pod.normal_event(COMPONENT, reason, message));
        }
    }

    fn terminate(&self, status: &mut ContainerStatus, exit_code: i32) {
        let terminated = Some(ContainerStateTerminated {
            exit_code,
            reason: Some(if exit_code == 0 { "Completed" } else { "Error" }.to_owned()),
            started_at: running(status).and_then(|running| running.started_at.clone()),
            finished_at: Some(self.now.time()),
            container_id: status.container_id.clone(),
            ..ContainerStateTerminated::default()
        });
        (status.ready, status.started) = (false, Some(false));
        status.state = Some(ContainerState { terminated, ..ContainerState::default() });
    }

    /// Restarts a failed container: immediately the first time, then with exponential backoff.
    fn restart(&mut self, status: &mut ContainerStatus) {
        let count = status.restart_count;
        let backoff =
            if count <= 0 { 0 } else { (BACKOFF_MIN_S << (count - 1).min(5)).min(BACKOFF_MAX_S) };
        let last = status.last_state.as_ref().and_then(|state| state.terminated.as_ref());
        let finished_at = last.and_then(|last| last.finished_at.as_ref());
        if self.is_due(finished_at.map_or(self.now.seconds, unix_seconds) + backoff) {
            status.restart_count = count.saturating_add(1);
            return self.start(status);
        }
        let (minutes, seconds) = (backoff / 60, backoff % 60);
        let backoff =
            if minutes > 0 { format!("{minutes}m{seconds}s") } else { format!("{seconds}s") };
        let (name, object) = (&status.name, self.pod.object());
        let pod = format!("{}_{}({})", object.key.name, object.key.namespace, object.uid);
        if waiting_reason(status) != Some("CrashLoopBackOff") {
            let message = format!("Back-off restarting failed container {name} in pod {pod}");
            self.events.push(self.pod.warning_event(COMPONENT, "BackOff", message));
        }
        let message = format!("back-off {backoff} restarting failed container={name} pod={pod}");
        status.state = waiting("CrashLoopBackOff", Some(message));
    }

    /// Sets the pod conditions, using the kubelet's reasons and messages.
    fn set_conditions(&self, pod: &mut Pod, phase: &str) {
        let is_terminal = phase == "Succeeded" || phase == "Failed";
        let initialized = (!self.incomplete.is_empty() && !is_terminal).then(|| {
            let names = self.incomplete.join(" ");
            ("ContainersNotInitialized", format!("containers with incomplete status: [{names}]"))
        });
        let containers_ready = match phase {
            "Succeeded" => Some(("PodCompleted", String::new())),
            "Failed" => Some(("PodFailed", String::new())),
            _ if self.unready.is_empty() => None,
            _ => Some((
                "ContainersNotReady",
                format!("containers with unready status: [{}]", self.unready.join(" ")),
            )),
        };
        let ready = containers_ready.clone().or_else(|| {
            let gates = self.spec.readiness_gates.iter().flatten();
            let unmet: Vec<_> =
                gates.filter_map(|gate| unmet_gate(pod, &gate.condition_type)).collect();
            (!unmet.is_empty()).then(|| ("ReadinessGatesNotReady", unmet.join(", ")))
        });
        for (type_, failure) in [
            ("PodReadyToStartContainers", None),
            ("Initialized", initialized),
            ("Ready", ready),
            ("ContainersReady", containers_ready),
        ] {
            let cause = failure.as_ref().map_or(("", ""), |(reason, message)| (reason, message));
            set_pod_condition(pod, type_, failure.is_none(), cause, &self.now.time());
        }
    }
}

/// Returns why a readiness gate is not met, or `None` if it is.
fn unmet_gate(pod: &Pod, gate: &str) -> Option<String> {
    match pod_condition(pod, gate).map(|condition| condition.status.as_str()) {
        Some("True") => None,
        Some(status) => Some(format!(
            "the status of pod readiness gate \"{gate}\" is not \"True\", but {status}"
        )),
        None => Some(format!(
            "corresponding condition of pod readiness gate \"{gate}\" does not exist."
        )),
    }
}
