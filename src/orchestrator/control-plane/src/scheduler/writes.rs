//! Turns the scheduler's decisions into writes.
//!
//! Each binding, condition and preemption is written under a work queue key of its own, so a write
//! that is slow or rejected delays no other pod.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use k8s_openapi::api::core::v1::Pod;

use super::{
    SCHEDULER_NAME, Scheduler, cycle_key,
    groups::group_of,
    queue::{State, Trigger},
    volumes::{Choice, Progress},
};
use crate::{
    cache::snapshot::Snapshot,
    conditions::{pod_condition, set_pod_condition},
    object::{Key, Object},
    registry::{Event, PodBinding},
    runtime::controller::{Now, Plan, Write},
};

/// Prefix of the keys of bindings. No pod name contains a slash.
const BINDING_PREFIX: &str = "binding/";
/// Attempts to set a victim's `DisruptionTarget` condition before it is deleted without one.
const CONDITION_ATTEMPTS_MAX: u32 = 3;

/// How long a pod keeps its place on a node while its claims are not bound.
const VOLUME_BINDING_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval at which such a binding notices that its pod, node or volume is gone.
const VOLUME_BINDING_RECHECK: Duration = Duration::from_secs(2);

pub(super) fn binding_key(namespace: &str, number: u64) -> Key {
    Key::new(namespace, &format!("{BINDING_PREFIX}{number}"))
}

pub(super) fn binding_number(key: &Key) -> Option<u64> {
    key.name.strip_prefix(BINDING_PREFIX)?.parse().ok()
}

/// Assumed pods and their nodes, to be bound in one transaction.
#[derive(Debug)]
pub(super) struct Binding {
    pub(super) pods: Vec<(Arc<Object>, Arc<str>)>,
    /// The claims to bind first.
    pub(super) choices: Vec<Choice>,
    /// On the monotonic clock.
    pub(super) assumed_at: Duration,
    pub(super) is_sent: bool,
}

impl Binding {
    /// Returns the plan that advances the binding of the claims, or `None` once all are bound.
    fn bind_claims(&mut self, snapshot: &Snapshot, now: Now) -> Result<Option<Plan>, String> {
        let is_late = now.monotonic >= self.assumed_at + VOLUME_BINDING_TIMEOUT;
        let (mut plan, mut seen) = (None::<Plan>, BTreeSet::new());
        // Members of a group may share a claim.
        for choice in self.choices.iter_mut().filter(|it| seen.insert(it.claim.key.clone())) {
            let reason = match choice.advance(snapshot) {
                Progress::Bound => continue,
                Progress::Failed(reason) => reason,
                Progress::Waiting(_) if is_late => "was not bound in time; see its Events",
                Progress::Waiting(write) => {
                    let plan = plan.get_or_insert_default();
                    plan.extend(write);
                    plan.requeue_after(VOLUME_BINDING_RECHECK);
                    continue;
                }
            };
            return Err(format!("persistentvolumeclaim {:?} {reason}", choice.claim.key.name));
        }
        Ok(plan)
    }
}

/// The status to write to an unschedulable pod.
#[derive(Debug)]
pub(super) struct Report {
    pub(super) message: String,
    pub(super) nominated_node: Option<String>,
}

/// A victim that is not yet terminating.
#[derive(Debug)]
pub(super) struct Preemption {
    pub(super) uid: Box<str>,
    /// The message of the Event, until that is recorded.
    message: Option<String>,
    attempts: u32,
}

impl Preemption {
    pub(super) fn new(victim: &Object, message: String) -> Self {
        Self { uid: victim.uid.clone(), message: Some(message), attempts: 0 }
    }
}

impl Scheduler {
    /// Binds the claims, then the pods. The call after that has observed the outcome, and ends
    /// the binding.
    pub(super) fn bind(
        &mut self,
        namespace: &str,
        number: u64,
        snapshot: &Snapshot,
        now: Now,
    ) -> Plan {
        let Some(binding) = self.bindings.get_mut(&number) else { return Plan::default() };
        let is_current = |(pod, node): &(Arc<Object>, Arc<str>)| {
            let node = self.cluster.node_id(node).map(|id| self.cluster.node(id));
            self.queue.get(&pod.key).is_some_and(|(_, state)| *state == State::Assumed(number))
                && node.is_some_and(|node| node.spec.is_some())
        };
        if binding.is_sent || !binding.pods.iter().all(is_current) {
            return self.end_binding(number, None, now);
        }
        match binding.bind_claims(snapshot, now) {
            Ok(None) => binding.is_sent = true,
            Ok(Some(plan)) => return plan,
            Err(reason) => return self.end_binding(number, Some(&reason), now),
        }
        let write = match binding.pods.as_slice() {
            [(pod, node)] => Write::Bind {
                key: pod.key.clone(),
                uid: pod.uid.to_string(),
                node: node.to_string(),
            },
            members => {
                let member = |(pod, node): &(Arc<Object>, Arc<str>)| PodBinding {
                    name: pod.key.name.to_string(),
                    uid: pod.uid.to_string(),
                    node: node.to_string(),
                };
                let pods = members.iter().map(member).collect();
                Write::BindGroup { namespace: namespace.to_owned(), pods }
            }
        };
        Some(write).into()
    }

    /// Records the pods that a binding has bound, and returns the others to the queue. `error` is
    /// the reason if the write was rejected.
    pub(super) fn end_binding(&mut self, number: u64, error: Option<&str>, now: Now) -> Plan {
        let mut plan = Plan::default();
        let Some(binding) = self.bindings.remove(&number) else { return plan };
        self.release_volumes(&binding.choices);
        for choice in &binding.choices {
            self.awaited_claims.remove(&(choice.claim.key.clone(), number));
            if choice.volume.is_some() && !binding.is_sent {
                self.fired.insert(Trigger::ClassChanged(Arc::clone(&choice.class)));
            }
        }
        for (pod, node) in &binding.pods {
            if self.queue.get(&pod.key).is_some_and(|(_, state)| *state == State::Assumed(number)) {
                self.metrics.errors.inc();
                self.release(&pod.key);
                let retry_at = self.queue.fail(&pod.key, now.monotonic);
                self.queue.set_state(&pod.key, State::Backoff(retry_at));
                if let Some(error) = error {
                    let message = format!("failed to bind the pod to node {node}: {error}");
                    plan.event(Event::warning_for(
                        pod,
                        SCHEDULER_NAME,
                        "FailedScheduling",
                        message,
                    ));
                }
            } else if self.cluster.is_placed_on(pod, node) {
                self.metrics.scheduled.inc();
                let message = format!("Successfully assigned {} to {node}", pod.key);
                plan.event(Event::normal_for(pod, SCHEDULER_NAME, "Scheduled", message));
            }
        }
        let group = binding.pods.first().and_then(|(pod, _)| group_of(pod));
        self.fired.extend(group.map(Trigger::GroupChanged));
        self.fire_triggers();
        if self.queue.has_work() {
            plan.enqueue(cycle_key());
        }
        plan
    }

    /// Records how long a pod that has just been bound was pending.
    pub(super) fn observe_latency(&self, pod: &Object) {
        if let Some(queued_at) = self.queue.queued_at(&pod.key) {
            let latency: Duration = pod.observed_at.saturating_sub(queued_at);
            self.metrics.latency.observe(latency);
        }
    }

    /// Performs the next step of a pod's preemption, or else sets its `Unschedulable` condition.
    pub(super) fn update_pod(&mut self, key: &Key, snapshot: &Snapshot, now: Now) -> Plan {
        let mut plan = Plan::default();
        if !self.preemptions.contains_key(key) && !self.reports.contains_key(key) {
            return plan;
        }
        let pod = snapshot.lister::<Pod>().get(key);
        if let Some(preemption) = self.preemptions.get_mut(key) {
            let Some(victim) = snapshot.get(crate::resources::pods(), key) else { return plan };
            if let Some(message) = preemption.message.take() {
                plan.event(Event::normal_for(victim, SCHEDULER_NAME, "Preempted", message));
            }
            preemption.attempts = preemption.attempts.saturating_add(1);
            let message =
                format!("{SCHEDULER_NAME}: preempting to accommodate a higher priority pod");
            let cause = ("PreemptionByScheduler", &*message);
            let mark =
                pod.filter(|_| preemption.attempts <= CONDITION_ATTEMPTS_MAX).and_then(|pod| {
                    pod.update_status(|pod| {
                        set_pod_condition(pod, "DisruptionTarget", true, cause, &now.time())
                    })
                });
            plan.push(mark.unwrap_or_else(|| Write::delete(victim)));
            return plan;
        }
        let is_reported = |pod: &Pod, report: &Report| {
            let condition = pod_condition(pod, "PodScheduled");
            condition.is_some_and(|condition| condition.message.as_ref() == Some(&report.message))
                && pod.status.as_ref().and_then(|status| status.nominated_node_name.as_ref())
                    == report.nominated_node.as_ref()
        };
        match pod.zip(self.reports.get(key)).filter(|(pod, report)| !is_reported(pod, report)) {
            Some((pod, report)) => {
                let cause = ("Unschedulable", &*report.message);
                plan.push(pod.update_status(|pod| {
                    set_pod_condition(pod, "PodScheduled", false, cause, &now.time());
                    let status = pod.status.get_or_insert_default();
                    status.nominated_node_name.clone_from(&report.nominated_node);
                }));
                plan.event(pod.warning_event(
                    SCHEDULER_NAME,
                    "FailedScheduling",
                    report.message.clone(),
                ));
            }
            None => drop(self.reports.remove(key)),
        }
        plan
    }
}
