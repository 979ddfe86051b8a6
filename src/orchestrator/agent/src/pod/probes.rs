//! Startup, liveness and readiness probes.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use k8s_openapi::api::core::v1::{ContainerStatus, ObjectReference, Pod, Probe};
use tokio::{
    sync::Notify,
    task::JoinHandle,
    time::{Instant, MissedTickBehavior},
};

use super::{
    handlers::{self, HandlerError, HandlerTarget},
    object::{List, PodExt as _, text},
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
    pub(super) fn new(agent: AgentContext) -> Self {
        Self {
            agent,
            changed: Arc::default(),
            results: Results::default(),
            running: HashMap::new(),
        }
    }

    /// Completes when a result has changed.
    pub(super) async fn changed(&self) {
        self.changed.notified().await;
    }

    pub(super) fn results(&self) -> BTreeMap<String, ProbeState> {
        self.results.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Starts probing running containers and stops probing all others.
    pub(super) fn sync(&mut self, pod: &Arc<Pod>, observed: &ObservedPod) {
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
        let address = handlers::pod_address(&self.agent, pod, observed);
        for instance in live {
            if self.running.contains_key(&instance.id) {
                continue;
            }
            let Some(container) = pod.container(&instance.name) else { continue };
            // After an agent restart, resume from the reported state.
            let state = reported_state(pod, &instance.id).unwrap_or_else(|| {
                let is_started = container.startup_probe.is_none();
                let is_ready = is_started && container.readiness_probe.is_none();
                ProbeState { is_started, is_ready, is_unhealthy: false }
            });
            let mut results = self.results.lock().unwrap_or_else(PoisonError::into_inner);
            results.insert(instance.id.clone(), state);
            let target = HandlerTarget {
                agent: self.agent.clone(),
                id: instance.id.clone(),
                container: container.clone(),
                address: address.clone(),
            };
            let prober = Prober {
                target,
                pod: kube::Resource::object_ref(&**pod, &()),
                started_at: instance.started_at,
                results: Arc::clone(&self.results),
                changed: Arc::clone(&self.changed),
            };
            self.running.insert(instance.id.clone(), tokio::spawn(prober.run(state.is_started)));
        }
    }
}

/// Returns the probe state in the pod status, if the container had already started.
fn reported_state(pod: &Pod, id: &str) -> Option<ProbeState> {
    let mut statuses =
        [List::Init, List::Regular].into_iter().flat_map(|it| it.statuses(pod.status()));
    let is_match = |status: &&ContainerStatus| {
        text(&status.container_id).ends_with(id) && status.started == Some(true)
    };
    let is_ready = statuses.find(is_match)?.ready;
    Some(ProbeState { is_started: true, is_ready, is_unhealthy: false })
}

/// Probes one running container.
struct Prober {
    target: HandlerTarget,
    pod: ObjectReference,
    /// Unix time in seconds, from which initial delays count.
    started_at: i64,
    results: Results,
    changed: Arc<Notify>,
}

impl Prober {
    /// Runs all probes of the container until aborted.
    async fn run(self, is_started: bool) {
        let container = &self.target.container;
        if !is_started {
            let startup = self.repeat("Startup", container.startup_probe.as_ref(), |is_success| {
                self.update(|state| {
                    (state.is_started, state.is_unhealthy) = (is_success, !is_success);
                    state.is_ready = is_success && container.readiness_probe.is_none();
                });
                false
            });
            if !startup.await {
                return;
            }
        }
        let liveness = self.repeat("Liveness", container.liveness_probe.as_ref(), |is_success| {
            self.update(|state| state.is_unhealthy = !is_success);
            is_success
        });
        let readiness =
            self.repeat("Readiness", container.readiness_probe.as_ref(), |is_success| {
                self.update(|state| state.is_ready = is_success);
                true
            });
        tokio::join!(liveness, readiness);
    }

    fn update(&self, change: impl FnOnce(&mut ProbeState)) {
        let mut results = self.results.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(state) = results.get_mut(&self.target.id) else { return };
        let before = *state;
        change(state);
        if *state != before {
            self.changed.notify_one();
        }
    }

    /// Runs a probe periodically, and passes each result that reaches its threshold to `on_result`,
    /// which returns whether to go on. Returns the last result; an absent probe succeeds.
    async fn repeat(
        &self,
        kind: &str,
        probe: Option<&Probe>,
        on_result: impl Fn(bool) -> bool,
    ) -> bool {
        let Some(probe) = probe else { return true };
        let number = |field: Option<i32>, default: u64| {
            field.and_then(|value| u64::try_from(value).ok()).unwrap_or(default)
        };
        // The start time is truncated to seconds, so the container may be a second younger.
        let age_s = u64::try_from(crate::client::now() - self.started_at - 1).unwrap_or(0);
        let delay =
            Duration::from_secs(number(probe.initial_delay_seconds, 0).saturating_sub(age_s));
        let period = Duration::from_secs(number(probe.period_seconds, 10).max(1));
        let timeout = Duration::from_secs(number(probe.timeout_seconds, 1).max(1));
        let mut ticker = tokio::time::interval_at(Instant::now() + delay, period);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let warn = |reason: &str, message: String| {
            let agent = &self.target.agent;
            agent.client.record(self.pod.clone(), true, reason, &message, &agent.options.name);
        };
        let (mut is_success, mut streak) = (false, 0);
        loop {
            ticker.tick().await;
            let result = self.target.probe(probe, timeout).await;
            match &result {
                Ok(None) => {}
                Ok(Some(warning)) => {
                    warn("ProbeWarning", format!("{kind} probe warning: {warning}"))
                }
                Err(HandlerError::Failed(why)) => {
                    warn("Unhealthy", format!("{kind} probe failed: {why}"));
                }
                // An outage of the container runtime must not restart healthy containers.
                Err(HandlerError::NotRun(why)) => {
                    let what = "probe errored and resulted in unknown state";
                    warn("Unhealthy", format!("{kind} {what}: {why}"));
                    continue;
                }
            }
            streak = if result.is_ok() == is_success { streak + 1 } else { 1 };
            is_success = result.is_ok();
            let threshold = if is_success {
                number(probe.success_threshold, 1)
            } else {
                number(probe.failure_threshold, 3)
            };
            if streak >= threshold && !on_result(is_success) {
                return is_success;
            }
        }
    }
}
