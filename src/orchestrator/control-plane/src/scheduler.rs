//! The scheduler, a pure state machine from changes of pods and nodes to bindings.
//!
//! It keeps its view of the cluster up to date change by change, so the cost of a pod does not
//! depend on the number of nodes or pods, unless few nodes fit it. Each decision accounts for the
//! earlier ones before they are written. A pod that fits no node preempts lower-priority pods or is
//! marked unschedulable with a Kubernetes-compatible message.
//!
//! | module | responsibility |
//! |---|---|
//! | `queue` | order of pods, fairness between namespaces, retries |
//! | `cluster`, `nodes`, `counts` | nodes, placed pods and counts per topology domain |
//! | `pending`, `terms` | a pod's compiled constraints and their limits |
//! | `search`, `filter`, `affinity`, `score` | sampling, filtering and scoring of nodes |
//! | `cycle`, `preemption`, `gang`, `groups` | decisions for pods and pod groups |
//! | `volumes` | the nodes that a pod's claims allow, and volumes for unbound claims |
//! | `writes` | bindings, conditions and evictions |

mod affinity;
mod cluster;
mod counts;
mod cycle;
pub(crate) mod filter;
mod gang;
mod groups;
mod metrics;
mod nodes;
mod pending;
mod preemption;
mod queue;
mod score;
mod search;
mod terms;
#[cfg(test)]
mod tests;
mod volumes;
mod writes;

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

use k8s_openapi::api::{
    core::v1::{Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod},
    storage::v1::StorageClass,
};
use tripod_kube_api::status::Status;

use self::{
    cluster::{Cluster, Placed},
    groups::Groups,
    metrics::SchedulerMetrics,
    queue::{Queue, State, Trigger},
    writes::{Binding, Preemption, Report, binding_key, binding_number},
};
use crate::{
    cache::{Change, snapshot::Snapshot},
    metrics::Metrics,
    object::{Key, Object, Phase},
    runtime::controller::{Controller, Now, Plan, Watches},
    volumes::{is_free, volume_class},
};

const SCHEDULER_NAME: &str = "default-scheduler";

/// The controller that binds pending pods to nodes.
#[derive(Debug, Default)]
pub(crate) struct Scheduler {
    cluster: Cluster,
    queue: Queue,
    groups: Groups,
    /// Triggers to fire at the end of the current step, so that they reach every pod that failed
    /// during it.
    fired: BTreeSet<Trigger>,
    /// Unfinished bindings by number.
    bindings: HashMap<u64, Binding>,
    binding_count: u64,
    /// The claims that bindings wait for, with the numbers of those bindings.
    awaited_claims: BTreeSet<(Key, u64)>,
    /// Unwritten conditions by pod.
    reports: HashMap<Key, Report>,
    /// By victim.
    preemptions: HashMap<Key, Preemption>,
    metrics: SchedulerMetrics,
}

/// Returns the key whose reconcile runs a scheduling cycle.
fn cycle_key() -> Key {
    Key::new("", "cycle")
}

/// Returns whether a pod is waiting to be scheduled by this scheduler.
fn is_pending(pod: &Object) -> bool {
    let info = pod.pod();
    info.node.is_empty()
        && info.phase == Phase::Pending
        && !pod.is_terminating
        && pod
            .field("spec.schedulerName")
            .is_none_or(|name| name.is_empty() || name == SCHEDULER_NAME)
}

/// Returns whether an update can make a pod schedulable, unlike an update of its status.
fn has_new_constraints(old: &Arc<Object>, new: &Arc<Object>) -> bool {
    let specs = || old.typed::<Pod>().zip(new.typed::<Pod>());
    old.labels != new.labels || specs().is_some_and(|(old, new)| old.spec != new.spec)
}

impl Scheduler {
    /// Creates a scheduler that reports to `metrics`.
    #[must_use]
    pub(crate) fn new(metrics: &Metrics) -> Self {
        let mut scheduler = Self::default();
        scheduler.metrics = SchedulerMetrics::new(metrics);
        scheduler
    }

    fn on_placed(&mut self, namespace: &Arc<str>) {
        self.fired.extend([Arc::clone(namespace), Arc::default()].map(Trigger::PodPlaced));
    }

    fn fire_triggers(&mut self) {
        while let Some(trigger) = self.fired.pop_first() {
            self.queue.fire(&trigger);
        }
        self.metrics.set_pending(self.queue.lengths);
    }

    fn observe_pod(&mut self, key: &Key, new: Option<&Arc<Object>>) {
        let pending = new.filter(|pod| is_pending(pod));
        let groups = self.groups.update(key, new, pending.is_some());
        self.fired.extend(groups.into_iter().map(Trigger::GroupChanged));
        let is_victim = |preemption: &Preemption| {
            new.is_some_and(|pod| pod.uid == preemption.uid && !pod.is_terminating)
        };
        if !self.preemptions.get(key).is_none_or(is_victim) {
            self.preemptions.remove(key);
        }
        if let Some(pod) = pending
            && let Some((old, state)) = self.queue.get(key).filter(|(old, _)| old.uid == pod.uid)
        {
            let is_waiting = matches!(state, State::Gated | State::Unschedulable { .. });
            let is_retried = is_waiting && has_new_constraints(old, pod);
            self.queue.insert(pod);
            if is_retried {
                self.queue.set_state(key, State::Active);
            }
            return;
        }
        match new.filter(|pod| !pod.pod().node.is_empty() && !pod.pod().phase.is_terminal()) {
            Some(pod) => {
                self.observe_latency(pod);
                let placed = self.cluster.place(pod, &pod.pod().node);
                if placed != Placed::Unchanged {
                    self.on_placed(&key.namespace);
                }
                self.fired.extend((placed == Placed::Changed).then_some(Trigger::PodRemoved));
            }
            None => self.release(key),
        }
        self.reports.remove(key);
        self.queue.remove(key);
        if let Some(pod) = pending {
            self.queue.insert(pod);
        }
    }
}

impl Controller for Scheduler {
    fn name(&self) -> &'static str {
        SCHEDULER_NAME
    }

    fn watches(&self) -> Watches {
        Watches::new()
            .observes::<Pod>()
            .observes::<Node>()
            .observes::<Namespace>()
            .observes::<PersistentVolumeClaim>()
            .observes::<PersistentVolume>()
            .observes::<StorageClass>()
            .index(&volumes::FREE_VOLUMES)
    }

    fn observe(&mut self, change: &Change, _snapshot: &Snapshot) -> Vec<Key> {
        let (key, new) = (&change.object().key, change.new.as_ref());
        let before = self.queue.lengths;
        let mut keys = Vec::new();
        if change.is::<Pod>() {
            self.observe_pod(key, new);
        } else if change.is::<Node>() {
            self.fired
                .extend(self.cluster.set_node(&key.name, new).then_some(Trigger::NodeChanged));
        } else if change.is::<PersistentVolumeClaim>() {
            self.fired.insert(Trigger::ClaimChanged(key.clone()));
            let waiting = self.awaited_claims.range((key.clone(), 0)..=(key.clone(), u64::MAX));
            keys.extend(waiting.map(|(_, number)| binding_key(&key.namespace, *number)));
        } else if change.is::<PersistentVolume>() {
            let volume = new.and_then(|volume| volume.typed::<PersistentVolume>());
            if let Some(volume) = volume.filter(is_free) {
                self.fired.insert(Trigger::ClassChanged(volume_class(&volume)[0].into()));
            }
        } else if change.is::<StorageClass>() {
            self.fired.insert(Trigger::ClassChanged(Arc::clone(&key.name)));
        } else if new.is_none() {
            self.cluster.set_namespace(&key.name, None);
            self.queue.remove_namespace(&key.name);
        } else if self.cluster.set_namespace(&key.name, new) && change.old.is_some() {
            self.fired.insert(Trigger::PodRemoved);
        }
        self.fire_triggers();
        // Otherwise a cycle is already queued or timed.
        let has_new_work = self.queue.lengths != before && self.queue.has_work();
        keys.extend(has_new_work.then(cycle_key));
        keys
    }

    fn reset(&mut self) {
        // Keys of earlier bindings may still be queued, so their numbers are not used again.
        let (metrics, binding_count) = (self.metrics.clone(), self.binding_count);
        *self = Self::default();
        (self.metrics, self.binding_count) = (metrics, binding_count);
    }

    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, now: Now) -> Plan {
        match binding_number(key) {
            Some(number) => self.bind(&key.namespace, number, snapshot, now),
            None if key.namespace.is_empty() => self.run_cycle(snapshot, now.monotonic),
            None => self.update_pod(key, snapshot, now),
        }
    }

    fn on_write_rejected(&mut self, key: &Key, _: &Snapshot, now: Now, error: &Status) -> Plan {
        // A binding that timed out may have committed. It keeps its resources until the next
        // reconcile of its key, which sees the outcome.
        if error.reason == "Timeout" {
            return Plan::default();
        }
        let end = |number| self.end_binding(number, Some(&error.message), now);
        binding_number(key).map(end).unwrap_or_default()
    }
}

impl Drop for Scheduler {
    /// A member that is no longer the leader has no pending pods.
    fn drop(&mut self) {
        self.metrics.set_pending([0; 4]);
    }
}
