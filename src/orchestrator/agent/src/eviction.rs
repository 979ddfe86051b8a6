//! Node pressure, and the eviction of pods under pressure or above their storage limits.
//!
//! Invariants:
//! - an evicted pod is stopped and stays stopped, even while no member is reachable;
//! - its worker reports it as Failed only once its containers have stopped;
//! - its volumes, logs and containers are removed once its final status is stored;
//! - a shortage evicts one pod at a time, and is measured again before the next;
//! - a disk shortage evicts a pod only if it persists after unused data has been removed.

mod measure;
mod policy;
mod reclaim;
mod thresholds;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use futures::future::join_all;
use k8s_openapi::api::core::v1::{ContainerStatus, Node, Pod, PodCondition, PodStatus};
use policy::VolumeUsage;
pub use thresholds::EvictionThresholds;
use thresholds::Shortage;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

use crate::{
    AgentContext,
    client::{now, timestamp},
    cri::proto,
    informer::{Informer, key_of},
    pod::{
        POD_UID_LABEL,
        object::{EVICTED, PodExt as _},
        pod_dir,
    },
};

const DISRUPTION_TARGET: &str = "DisruptionTarget";
/// Interval between measurements of the node's free resources, which are cheap.
const PRESSURE_INTERVAL: Duration = Duration::from_secs(2);
/// Interval between checks of storage limits, which walk directories.
const LIMIT_INTERVAL: Duration = Duration::from_secs(10);
/// How long a disk shortage waits for the files of its last victim to be removed.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(120);
/// The same for a memory shortage, as in the kubelet. The victim's volumes may be in memory.
const MEMORY_CLEANUP_TIMEOUT: Duration = Duration::from_secs(30);
/// How long each step of the removal of unused data may delay an eviction.
const RECLAIM_TIMEOUT: Duration = Duration::from_secs(30);
/// Grace period of an evicted pod. As with the kubelet's hard thresholds, its own is ignored.
const GRACE_PERIOD_S: i64 = 1;

/// Why and when a pod was evicted.
#[derive(Clone, Debug)]
struct Eviction {
    message: String,
    /// Whether the node is at fault, which a Job's pod failure policy can tell from a condition.
    is_disruption: bool,
    /// Unix time in seconds.
    at: i64,
}

impl Eviction {
    fn apply(&self, status: &mut PodStatus) {
        status.phase = Some("Failed".to_owned());
        status.reason = Some(EVICTED.to_owned());
        status.message = Some(self.message.clone());
        if self.is_disruption {
            let conditions = status.conditions.get_or_insert_default();
            conditions.retain(|condition| condition.type_ != DISRUPTION_TARGET);
            conditions.push(PodCondition {
                type_: DISRUPTION_TARGET.to_owned(),
                status: "True".to_owned(),
                reason: Some("TerminationByKubelet".to_owned()),
                message: Some(self.message.clone()),
                last_transition_time: Some(timestamp(self.at)),
                ..PodCondition::default()
            });
        }
    }
}

/// The node's pressure conditions and evicted pods. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct Evictions {
    /// The pods that this process has evicted and that still exist, by UID. `None` stands for a pod
    /// that had finished and loses only its files.
    evicted: watch::Sender<BTreeMap<String, Option<Eviction>>>,
    pressure: watch::Sender<BTreeSet<&'static str>>,
}

impl Evictions {
    /// Returns whether this process has evicted the pod.
    pub(crate) fn contains(&self, uid: &str) -> bool {
        self.evicted.borrow().contains_key(uid)
    }

    /// Completes once this process has evicted the pod.
    pub(crate) async fn wait_for(&self, uid: &str) {
        // The channel cannot close, because `self` has a sender.
        let _ = self.evicted.subscribe().wait_for(|evicted| evicted.contains_key(uid)).await;
    }

    fn insert(&self, uid: &str, eviction: Option<Eviction>) {
        self.evicted.send_modify(|evicted| drop(evicted.insert(uid.to_owned(), eviction)));
    }

    /// Returns the types of the pressure conditions that are true.
    pub(crate) fn pressure(&self) -> watch::Receiver<BTreeSet<&'static str>> {
        self.pressure.subscribe()
    }

    /// Returns the pod as its worker must see it: failed from the moment of its eviction, and
    /// `None`, which frees its storage, once the API server has its final status.
    pub(crate) fn overlay(&self, pod: Arc<Pod>) -> Option<Arc<Pod>> {
        let (status, entry) = (pod.status(), self.evicted.borrow().get(uid(&pod)).cloned());
        let is_evicted =
            status.reason.as_deref() == Some(EVICTED) && status.phase.as_deref() == Some("Failed");
        if is_evicted || matches!(entry, Some(None)) && pod.has_terminal_phase() {
            let lists = [&status.init_container_statuses, &status.container_statuses];
            let is_running = |status: &ContainerStatus| {
                status.state.as_ref().is_some_and(|state| state.running.is_some())
            };
            let is_stopping = lists.into_iter().flatten().flatten().any(is_running);
            return (is_stopping || pod.metadata.deletion_timestamp.is_some()).then_some(pod);
        }
        let has_succeeded = pod.status().phase.as_deref() == Some("Succeeded");
        let Some(eviction) = entry.flatten().filter(|_| !has_succeeded) else { return Some(pod) };
        let mut pod = Arc::unwrap_or_clone(pod);
        eviction.apply(pod.status.get_or_insert_default());
        pod.spec.get_or_insert_default().termination_grace_period_seconds = Some(GRACE_PERIOD_S);
        Some(Arc::new(pod))
    }
}

/// Monitors the node's resources and the storage limits of its pods. Never returns.
pub(crate) async fn run(agent: &AgentContext) {
    let manager =
        Manager { agent, pods: agent.informers.local_pods(), last_seen: Mutex::default() };
    // Separate loops, so that a large volume does not delay the reaction to low memory.
    tokio::join!(
        manager.monitor(),
        manager.relieve_memory(),
        manager.relieve_disk(),
        manager.enforce_limits()
    );
}

struct Manager<'a> {
    agent: &'a AgentContext,
    pods: Informer<Pod>,
    /// When the shortage behind each true condition was last measured.
    last_seen: Mutex<BTreeMap<&'static str, Instant>>,
}

fn uid(pod: &Pod) -> &str {
    pod.metadata.uid.as_deref().unwrap_or_default()
}

impl Manager<'_> {
    fn candidates(&self) -> Vec<Arc<Pod>> {
        let mut pods: Vec<_> = self.pods.store().iter().cloned().collect();
        pods.retain(|pod| policy::is_evictable(pod) && !self.agent.evictions.contains(uid(pod)));
        pods
    }

    /// Measures all signals and updates the node's conditions.
    fn shortages(&self) -> Vec<Shortage> {
        let options = &self.agent.options;
        let observe = |signal| measure::observe(signal, &options.dir);
        let shortages = options.eviction_thresholds.shortages(observe);
        let mut last_seen = self.last_seen.lock().unwrap_or_else(PoisonError::into_inner);
        // A condition outlasts its shortage, so that it does not flap.
        last_seen.retain(|_, seen| seen.elapsed() < options.pressure_transition_period);
        last_seen.extend(shortages.iter().map(|low| (low.signal.condition(), Instant::now())));
        let conditions: BTreeSet<_> = last_seen.keys().copied().collect();
        if *self.agent.evictions.pressure.borrow() != conditions {
            tracing::warn!(?conditions, ?shortages, "node pressure changed");
            self.agent.evictions.pressure.send_replace(conditions);
        }
        shortages
    }

    /// Keeps the conditions current while the other loops wait.
    async fn monitor(&self) {
        loop {
            self.shortages();
            sleep(PRESSURE_INTERVAL).await;
        }
    }

    /// Relieves shortages of memory and process IDs.
    async fn relieve_memory(&self) {
        loop {
            sleep(PRESSURE_INTERVAL).await;
            if let Some(shortage) = self.shortages().into_iter().find(|low| !low.signal.is_disk()) {
                self.evict_one(shortage, MEMORY_CLEANUP_TIMEOUT).await;
            }
        }
    }

    async fn relieve_disk(&self) {
        let shortage = || self.shortages().into_iter().find(|low| low.signal.is_disk());
        let volumes = self.agent.informers.local_volumes();
        loop {
            sleep(PRESSURE_INTERVAL).await;
            if shortage().is_none() || !self.pods.is_synced() || !volumes.is_synced() {
                continue;
            }
            let pods: Vec<_> = self.pods.store().iter().cloned().collect();
            self.release_finished(&pods).await;
            let outcome = timeout(RECLAIM_TIMEOUT, reclaim::run(self.agent, &pods)).await;
            if !matches!(outcome, Ok(Ok(()))) {
                tracing::warn!(?outcome, "failed to remove dead containers and unused images");
            }
            // The runtime frees layers in the background, also those of a victim.
            sleep(PRESSURE_INTERVAL).await;
            if let Some(shortage) = shortage() {
                self.evict_one(shortage, CLEANUP_TIMEOUT).await;
                sleep(LIMIT_INTERVAL).await;
            }
        }
    }

    /// Has the workers of finished pods remove their containers and files, and waits for that.
    async fn release_finished(&self, pods: &[Arc<Pod>]) {
        let evictions = &self.agent.evictions;
        let finished = pods.iter().filter(|pod| pod.has_terminal_phase()).map(|pod| uid(pod));
        let uids: Vec<_> = finished.filter(|uid| !evictions.contains(uid)).collect();
        uids.iter().for_each(|uid| evictions.insert(uid, None));
        self.wait_for_cleanup(&uids, RECLAIM_TIMEOUT).await;
    }

    async fn wait_for_cleanup(&self, uids: &[&str], timeout: Duration) {
        let deadline = Instant::now() + timeout;
        while Instant::now() < deadline && uids.iter().any(|uid| pod_dir(self.agent, uid).exists())
        {
            sleep(PRESSURE_INTERVAL).await;
        }
    }

    /// Evicts the pod that ranks first for a shortage, and waits until its files are removed.
    async fn evict_one(&self, shortage: Shortage, cleanup_timeout: Duration) {
        let (pods, is_disk) = (self.candidates(), shortage.signal.is_disk());
        if pods.is_empty() {
            return;
        }
        let mut usage = measure::pod_usage(self.agent, &pods, is_disk).await;
        let volumes = if is_disk { measure::volume_usage(self.agent).await } else { Vec::new() };
        pods.iter().zip(&mut usage).for_each(|(pod, usage)| usage.charge(pod, &volumes));
        let mut candidates: Vec<_> = pods.iter().map(Arc::as_ref).zip(&usage).collect();
        candidates.retain(|(_, usage)| !policy::is_spared(shortage, usage, &volumes));
        let Some(victim) = policy::choose_victim(shortage.signal, candidates) else {
            return self.report_overflow(&volumes);
        };
        self.evict(victim, policy::shortage_message(shortage), true).await;
        self.wait_for_cleanup(&[uid(victim)], cleanup_timeout).await;
    }

    /// Tells the administrator which claim to clean up, because no eviction frees its space.
    fn report_overflow(&self, volumes: &[VolumeUsage]) {
        let Some(largest) = volumes.iter().max_by_key(|it| it.overflow_bytes) else { return };
        let (namespace, name) = &largest.claim;
        let message = format!(
            "Failed to relieve disk pressure: the volume of claim {namespace}/{name} exceeds its \
             size. Remove data from it, or delete the claim"
        );
        let (mut node, name) = (Node::default(), &self.agent.options.name);
        (node.metadata.name, node.metadata.uid) = (Some(name.clone()), Some(name.clone()));
        self.agent.record_event(&node, true, "VolumeSizeExceeded", &message);
    }

    async fn enforce_limits(&self) {
        loop {
            sleep(LIMIT_INTERVAL).await;
            self.forget_deleted();
            let mut pods = self.candidates();
            pods.retain(|pod| pod.spec.as_ref().is_some_and(policy::has_storage_limit));
            if pods.is_empty() {
                continue;
            }
            let usage = measure::pod_usage(self.agent, &pods, true).await;
            for (pod, usage) in pods.iter().zip(&usage) {
                let message =
                    pod.spec.as_ref().and_then(|spec| policy::exceeded_limit(spec, usage));
                if let Some(message) = message {
                    self.evict(pod, message, false).await;
                }
            }
        }
    }

    /// Fails a pod and waits until its containers have stopped.
    async fn evict(&self, pod: &Pod, message: String, is_disruption: bool) {
        let (agent, (namespace, name)) = (self.agent, key_of(pod));
        tracing::warn!(namespace, name, reason = message, "evicting pod");
        let eviction = Eviction { message, is_disruption, at: now() };
        agent.record_event(pod, true, EVICTED, &eviction.message);
        agent.evictions.insert(uid(pod), Some(eviction));
        // The worker may be busy, such as with a hook. It takes over after an error.
        let listed = agent.runtime.list_containers(proto::ListContainersRequest {}).await;
        let mut containers = listed.map(|list| list.containers).unwrap_or_default();
        containers.retain(|found| found.labels.get(POD_UID_LABEL).is_some_and(|id| id == uid(pod)));
        join_all(
            containers.iter().map(|own| agent.runtime.stop_container(&own.id, GRACE_PERIOD_S)),
        )
        .await;
    }

    /// Forgets the evictions of deleted pods.
    fn forget_deleted(&self) {
        let pods: Vec<_> = self.pods.store().iter().cloned().collect();
        // No worker waits for this, so none is woken.
        self.agent.evictions.evicted.send_if_modified(|evicted| {
            evicted.retain(|id, _| pods.iter().any(|pod| uid(pod) == id));
            false
        });
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn worker_sees_an_evicted_pod_as_failed_and_then_as_gone() {
        let evictions = Evictions::default();
        let typed = |pod: &Value| Arc::new(serde_json::from_value::<Pod>(pod.clone()).unwrap());
        let overlay = |pod: &Value| evictions.overlay(typed(pod)).map(|pod| json!(pod));
        let running = json!([{ "state": { "running": {} } }]);
        let pod = json!({
            "metadata": { "uid": "u" }, "status": { "phase": "Running", "containerStatuses": running },
        });
        assert_eq!(overlay(&pod), Some(json!(typed(&pod))));

        let eviction = Eviction { message: "low".to_owned(), is_disruption: true, at: 0 };
        evictions.insert("u", Some(eviction));
        let mut failed = overlay(&pod).unwrap();
        assert_eq!(failed["status"]["phase"], "Failed");
        assert_eq!(failed["status"]["conditions"][0]["type"], "DisruptionTarget");
        assert!(overlay(&failed).is_some(), "its containers have yet to be reported as stopped");

        failed["status"]["containerStatuses"][0]["state"] = json!({ "terminated": {} });
        assert_eq!(overlay(&failed), None);
        failed["metadata"]["deletionTimestamp"] = json!(timestamp(0));
        assert!(overlay(&failed).is_some(), "the worker must confirm the deletion");
    }
}
