//! The scheduling cycle: takes pods from the queue and decides where they go.

use std::{collections::HashMap, sync::Arc, time::Duration};

use super::{
    Scheduler,
    nodes::NodeId,
    pending::{Blocked, PendingPod},
    preemption::{self, Candidate},
    queue::{State, Trigger},
    search::{FitError, Search},
    volumes::{Choice, PodVolumes},
    writes::{Binding, Preemption, Report, binding_key},
};
use crate::{
    cache::snapshot::Snapshot,
    object::{Key, Object},
    runtime::controller::Plan,
};

/// Number of attempts, or amount of work, after which a cycle lets other work run.
const CYCLE_ATTEMPTS_MAX: usize = 128;
const CYCLE_WORK_MAX: u64 = 200_000;
/// Bytes of a pod that cost one unit of work to decode.
const DECODE_BYTES_PER_UNIT: usize = 4;
/// Work charged for a failed attempt, which may write a condition and an Event.
const FAILURE_WORK: usize = 2000;

/// The state of one cycle.
pub(super) struct Cycle<'a> {
    pub(super) snapshot: &'a Snapshot,
    /// The monotonic time.
    pub(super) now: Duration,
    plan: Plan,
    /// The last pod of each namespace that neither fit nor could preempt. Equivalent pods fail in
    /// the same way. If the cycle changes that, a trigger has them tried again.
    failures: HashMap<Arc<str>, (PendingPod, FitError)>,
}

/// Returns the changes that can make `pod` fit.
pub(super) fn triggers(pod: &PendingPod, error: &FitError) -> Vec<Trigger> {
    let mut triggers = vec![Trigger::NodeChanged];
    triggers.extend(pod.volumes.triggers.iter().cloned());
    if error.resolvable_nodes > 0 || error.needs_other_pods {
        triggers.push(Trigger::PodRemoved);
    }
    if error.needs_other_pods {
        let matchers = pod.rules.iter().flat_map(|rule| &rule.query.matchers);
        triggers.extend(matchers.map(|matcher| Trigger::PodPlaced(matcher.scope().into())));
        triggers.sort();
        triggers.dedup();
    }
    triggers
}

impl Scheduler {
    /// Tries a bounded number of pods. The plan has no writes; it enqueues the keys that do.
    pub(super) fn run_cycle(&mut self, snapshot: &Snapshot, now: Duration) -> Plan {
        let mut cycle = Cycle { snapshot, now, plan: Plan::default(), failures: HashMap::new() };
        let work_max = self.cluster.work() + CYCLE_WORK_MAX;
        self.queue.activate(now);
        for _ in 0..CYCLE_ATTEMPTS_MAX {
            let work = self.cluster.work();
            let Some(pod) = self.queue.peek(now).filter(|_| work < work_max) else { break };
            self.attempt(&pod, &mut cycle);
            self.queue.charge(&pod.key.namespace, self.cluster.work() - work, now);
        }
        self.fire_triggers();
        match self.queue.next_attempt_at(now) {
            Some(at) if at <= now => cycle.plan.enqueue(super::cycle_key()),
            Some(at) => cycle.plan.requeue_after(at.saturating_sub(now)),
            None => {}
        }
        cycle.plan
    }

    pub(super) fn decode(
        &self,
        pod: &Arc<Object>,
        snapshot: &Snapshot,
    ) -> Result<PendingPod, Blocked> {
        self.cluster.charge(pod.raw.len() / DECODE_BYTES_PER_UNIT);
        let mut pending = PendingPod::new(pod)?;
        pending.volumes = PodVolumes::new(pod, snapshot, &self.cluster)?;
        Ok(pending)
    }

    /// Places a pod on a node that it fits, and reserves the volumes for its unbound claims, which
    /// it adds to `choices`. Returns the node's name.
    pub(super) fn place(
        &mut self,
        pod: &PendingPod,
        id: NodeId,
        choices: &mut Vec<Choice>,
    ) -> Arc<str> {
        let node = self.cluster.node(id);
        let chosen =
            node.spec.as_ref().and_then(|it| pod.volumes.choose(&self.cluster, &it.object));
        let name = Arc::clone(&node.name);
        for choice in chosen.into_iter().flatten() {
            let reservation = choice.volume.clone().map(|it| (it, choice.claim.key.clone()));
            self.cluster.reserved_volumes.extend(reservation);
            choices.push(choice);
        }
        self.cluster.place(&pod.object, &name);
        name
    }

    /// Ends the reservations that [`Scheduler::place`] made.
    pub(super) fn release_volumes(&mut self, choices: &[Choice]) {
        for volume in choices.iter().flat_map(|choice| &choice.volume) {
            self.cluster.reserved_volumes.remove(volume);
        }
    }

    /// Tries an active pod, which leaves it in another state.
    fn attempt(&mut self, object: &Arc<Object>, cycle: &mut Cycle<'_>) {
        let key = &object.key;
        let pod = match self.decode(object, cycle.snapshot) {
            Ok(pod) => pod,
            Err(Blocked::Gated) => return self.queue.set_state(key, State::Gated),
            Err(Blocked::Invalid(message)) => {
                self.release(key);
                return self.reject(key, Vec::new(), message, cycle);
            }
            Err(Blocked::Waiting { message, triggers }) => {
                self.release(key);
                return self.reject(key, triggers, message, cycle);
            }
        };
        if self.schedule_group(&pod, cycle) {
            return;
        }
        let reserved = self.cluster.remove(key);
        let placed = self.schedule(pod, reserved.is_some(), cycle);
        if reserved.is_some() && placed != reserved {
            self.fired.insert(Trigger::PodRemoved);
        }
    }

    /// Assumes, nominates or rejects a pod. Returns the node on which it is now placed.
    fn schedule(
        &mut self,
        pod: PendingPod,
        was_nominated: bool,
        cycle: &mut Cycle<'_>,
    ) -> Option<Arc<str>> {
        let object = Arc::clone(&pod.object);
        let known = cycle.failures.get(&object.key.namespace);
        let error = match known.filter(|(failed, _)| !was_nominated && failed.is_equivalent(&pod)) {
            Some((_, error)) => error.clone(),
            None => {
                let located = self.cluster.prepare(&pod.rules);
                let search = Search::new(&self.cluster, &pod, &located);
                if let Some(id) = search.select() {
                    let mut choices = Vec::new();
                    let node = self.place(&pod, id, &mut choices);
                    self.assume(vec![(object, Arc::clone(&node))], choices, cycle);
                    return Some(node);
                }
                let error = search.diagnose();
                if pod.may_preempt && error.resolvable_nodes > 0 {
                    self.metrics.preemption_attempts.inc();
                    let is_leaving = |pod: &Object| self.is_leaving(pod);
                    if let Some(found) =
                        preemption::find_candidate(&search, cycle.snapshot, &is_leaving)
                    {
                        return Some(self.nominate(&pod, found, &error, cycle));
                    }
                }
                error
            }
        };
        let message = error.with_preemption_failure(pod.may_preempt);
        self.reject(&object.key, triggers(&pod, &error), message, cycle);
        cycle.failures.insert(Arc::clone(&object.key.namespace), (pod, error));
        None
    }

    /// Returns whether a placed pod is terminating, about to be, or only nominated.
    fn is_leaving(&self, pod: &Object) -> bool {
        pod.is_terminating || self.preemptions.contains_key(&pod.key) || self.is_nominated(&pod.key)
    }

    /// Returns whether a placed pod is only nominated.
    fn is_nominated(&self, key: &Key) -> bool {
        self.queue.get(key).is_some_and(|(_, state)| !matches!(state, State::Assumed(_)))
    }

    /// Evicts the victims and reserves their resources for `pod`. Returns the node.
    fn nominate(
        &mut self,
        pod: &PendingPod,
        Candidate { node, victims }: Candidate,
        error: &FitError,
        cycle: &mut Cycle<'_>,
    ) -> Arc<str> {
        for victim in victims {
            if self.is_nominated(&victim.key) {
                self.release(&victim.key);
            } else if !self.is_leaving(&victim) {
                let message = format!("Preempted by pod {} on node {node}", pod.object.uid);
                self.preemptions.insert(victim.key.clone(), Preemption::new(&victim, message));
                cycle.plan.enqueue(victim.key.clone());
            }
        }
        let key = &pod.object.key;
        self.cluster.place(&pod.object, &node);
        self.reject(key, triggers(pod, error), error.to_string(), cycle);
        if let Some(report) = self.reports.get_mut(key) {
            report.nominated_node = Some(node.to_string());
        }
        node
    }

    /// Ends the reservation of a pending pod, if it has one.
    pub(super) fn release(&mut self, key: &Key) {
        if self.cluster.remove(key).is_some() {
            self.fired.insert(Trigger::PodRemoved);
        }
    }

    /// Marks a pod unschedulable until one of `triggers` fires or the pod changes.
    pub(super) fn reject(
        &mut self,
        key: &Key,
        triggers: Vec<Trigger>,
        message: String,
        cycle: &mut Cycle<'_>,
    ) {
        self.cluster.charge(FAILURE_WORK);
        self.metrics.unschedulable.inc();
        let retry_at = self.queue.fail(key, cycle.now);
        self.queue.set_state(key, State::Unschedulable { triggers, retry_at });
        self.reports.insert(key.clone(), Report { message, nominated_node: None });
        cycle.plan.enqueue(key.clone());
    }

    /// Starts one binding for pods of one namespace that have been placed. Returns its number.
    pub(super) fn assume(
        &mut self,
        pods: Vec<(Arc<Object>, Arc<str>)>,
        choices: Vec<Choice>,
        cycle: &mut Cycle<'_>,
    ) -> u64 {
        self.binding_count += 1;
        let number = self.binding_count;
        for (pod, _) in &pods {
            self.queue.set_state(&pod.key, State::Assumed(number));
            self.reports.remove(&pod.key);
        }
        if let Some((pod, _)) = pods.first() {
            self.on_placed(&pod.key.namespace);
            cycle.plan.enqueue(binding_key(&pod.key.namespace, number));
        }
        self.awaited_claims.extend(choices.iter().map(|it| (it.claim.key.clone(), number)));
        let binding = Binding { pods, choices, assumed_at: cycle.now, is_sent: false };
        self.bindings.insert(number, binding);
        number
    }
}
