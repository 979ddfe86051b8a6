//! Startup, liveness and readiness probes.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use serde_json::Value;
use tokio::{sync::Notify, task::JoinHandle, time::sleep};
use tripod_kube_api::meta::{items, text};

use super::{
    handlers::{self, HandlerTarget},
    plan::{ContainerInstance, ObservedPod, ProbeState},
};
use crate::AgentContext;

type Results = Arc<Mutex<BTreeMap<String, ProbeState>>>;

/// The probes of one pod.
pub(super) struct Probes {
    agent: AgentContext,
    changed: Arc<Notify>,
    results: Results,
    running: HashMap<String, JoinHandle<()>>,
}

impl Drop for Probes {
    fn drop(&mut self) {
        self.running.values().for_each(JoinHandle::abort);
    }
}

impl Probes {
    pub(super) fn new(agent: AgentContext, changed: Arc<Notify>) -> Self {
        Self { agent, changed, results: Results::default(), running: HashMap::new() }
    }

    pub(super) fn results(&self) -> BTreeMap<String, ProbeState> {
        self.results.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Starts probing running containers and stops probing all others.
    pub(super) fn sync(&mut self, pod: &Arc<Value>, observed: &ObservedPod) {
        let live: Vec<&ContainerInstance> =
            observed.containers.iter().filter(|instance| instance.is_running).collect();
        self.running.retain(|id, task| {
            let is_live = live.iter().any(|instance| instance.id == *id);
            if !is_live {
                task.abort();
                self.results.lock().unwrap_or_else(PoisonError::into_inner).remove(id);
            }
            is_live
        });
        let ip = observed.sandbox().map(|sandbox| sandbox.ip.as_str()).unwrap_or_default();
        let address = handlers::pod_address(pod, ip);
        for instance in live {
            if self.running.contains_key(&instance.id) {
                continue;
            }
            let specs = items(pod, "spec.containers").chain(items(pod, "spec.initContainers"));
            let Some(container) =
                specs.into_iter().find(|container| text(container, "name") == instance.name)
            else {
                continue;
            };
            let mut container = container.clone();
            if let Some(state) = reported_state(pod, &instance.id) {
                // After an agent restart, resume from the reported state.
                let mut results = self.results.lock().unwrap_or_else(PoisonError::into_inner);
                results.insert(instance.id.clone(), state);
                adjust_for_age(&mut container, crate::client::now() - instance.started_at);
            }
            let target = HandlerTarget {
                agent: self.agent.clone(),
                id: instance.id.clone(),
                container,
                address: address.clone(),
            };
            let (results, changed) = (Arc::clone(&self.results), Arc::clone(&self.changed));
            let task = run_probes(target, Arc::clone(pod), results, changed);
            self.running.insert(instance.id.clone(), tokio::spawn(task));
        }
    }
}

/// Returns the probe state in the pod status, if the container had already started.
fn reported_state(pod: &Value, id: &str) -> Option<ProbeState> {
    let init_statuses = items(pod, "status.initContainerStatuses");
    let mut statuses = init_statuses.chain(items(pod, "status.containerStatuses"));
    let is_match =
        |status: &&Value| text(status, "containerID").ends_with(id) && status["started"] == true;
    let is_ready = statuses.find(is_match)?["ready"] == true;
    Some(ProbeState { is_started: true, is_ready, is_unhealthy: false })
}

/// Drops the startup probe and shortens initial delays for a container that has run for `age_s`
/// seconds.
fn adjust_for_age(container: &mut Value, age_s: i64) {
    let Some(fields) = container.as_object_mut() else { return };
    fields.remove("startupProbe");
    for probe in ["livenessProbe", "readinessProbe"] {
        if let Some(Value::Object(probe)) = fields.get_mut(probe) {
            let delay = probe.get("initialDelaySeconds").and_then(Value::as_i64).unwrap_or(0);
            probe.insert("initialDelaySeconds".to_owned(), (delay - age_s).max(0).into());
        }
    }
}

/// Runs all probes of a container until aborted.
async fn run_probes(
    target: HandlerTarget,
    pod: Arc<Value>,
    results: Results,
    changed: Arc<Notify>,
) {
    let update = |update: &dyn Fn(&mut ProbeState)| {
        let mut results = results.lock().unwrap_or_else(PoisonError::into_inner);
        let state = results.entry(target.id.clone()).or_default();
        let before = *state;
        update(state);
        if *state != before {
            changed.notify_one();
        }
    };
    let probe = |name: &str| target.container.get(name).cloned();
    if let Some(startup) = probe("startupProbe")
        && !probe_loop(&target, &pod, &startup, "Startup", true, |_| {}).await
    {
        update(&|state| state.is_unhealthy = true);
        return;
    }
    let readiness_probe = probe("readinessProbe");
    update(&|state| {
        (state.is_started, state.is_ready) = (true, state.is_ready || readiness_probe.is_none());
    });
    let liveness = async {
        if let Some(liveness) = probe("livenessProbe") {
            probe_loop(&target, &pod, &liveness, "Liveness", false, |_| {}).await;
            update(&|state| state.is_unhealthy = true);
        }
        std::future::pending::<()>().await;
    };
    let readiness = async {
        if let Some(readiness_probe) = &readiness_probe {
            probe_loop(&target, &pod, readiness_probe, "Readiness", false, |is_success| {
                update(&|state| state.is_ready = is_success)
            })
            .await;
        }
        std::future::pending::<()>().await;
    };
    tokio::join!(liveness, readiness);
}

/// Runs a probe periodically. Returns `true` at the success threshold if `until_success` is set,
/// and `false` at the failure threshold. Readiness probes never return.
async fn probe_loop(
    target: &HandlerTarget,
    pod: &Value,
    probe: &Value,
    probe_kind: &str,
    until_success: bool,
    mut on_result: impl FnMut(bool),
) -> bool {
    let number = |field: &str, default: u64| probe[field].as_u64().unwrap_or(default);
    sleep(Duration::from_secs(number("initialDelaySeconds", 0))).await;
    let period = Duration::from_secs(number("periodSeconds", 10).max(1));
    let timeout = Duration::from_secs(number("timeoutSeconds", 1).max(1));
    let (mut successes, mut failures) = (0, 0);
    loop {
        match target.run(probe, timeout).await {
            Ok(()) => {
                (successes, failures) = (successes + 1, 0);
                if successes >= number("successThreshold", 1) {
                    on_result(true);
                    if until_success {
                        return true;
                    }
                }
            }
            Err(reason) => {
                (successes, failures) = (0, failures + 1);
                let node = &target.agent.options.name;
                let message = format!("{probe_kind} probe failed: {reason}");
                target.agent.client.record_event(pod, true, "Unhealthy", &message, node);
                if failures >= number("failureThreshold", 3) {
                    on_result(false);
                    if probe_kind != "Readiness" {
                        return false;
                    }
                }
            }
        }
        sleep(period).await;
    }
}
