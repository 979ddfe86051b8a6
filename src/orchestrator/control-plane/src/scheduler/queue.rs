//! The scheduling queue: which pending pod to try next, and when to try a failed one again.
//!
//! Pods are tried by priority. Among namespaces whose next pods have the same priority, the one that
//! has used the least scheduling work goes first, and a namespace that exceeds its rate of work
//! waits. Within a namespace, nominated pods go first, then older ones.
//!
//! An unschedulable pod costs nothing until one of its [`Trigger`]s fires.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
    time::Duration,
};

use tripod_storage::Revision;

use super::pending::PendingPod;
use crate::object::{Key, Object};

/// Nanoseconds that one unit of work is charged at. A unit takes a fraction of that, which is the
/// share of the thread that one namespace can use.
const WORK_UNIT_NS: u64 = 100;
/// How much charged time a namespace may use at once.
const BURST: Duration = Duration::from_secs(1);
/// JSON size of a namespace's assumed pods at which it waits for their bindings. Each binding parses
/// its pod.
const ASSUMED_BYTES_MAX: usize = 1 << 20;
/// Number of failed attempts after which a pod is retried without backoff.
const IMMEDIATE_RETRIES: u32 = 4;
/// Backoff after further failures, as in Kubernetes. It doubles each time.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(10);

/// A change that can make an unschedulable pod fit.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Trigger {
    /// A node was added or removed, or its labels, taints or allocatable resources changed.
    NodeChanged,
    /// A placed pod was removed or changed, or the labels of a namespace changed.
    PodRemoved,
    /// A pod was placed in this namespace, or in any namespace if it is empty.
    PodPlaced(Arc<str>),
    /// A member of this pod group was bound or removed, or its binding ended.
    GroupChanged(Key),
    /// This PersistentVolumeClaim changed.
    ClaimChanged(Key),
    /// This StorageClass changed, or one of its volumes became free.
    ClassChanged(Arc<str>),
}

/// Where a pending pod is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// Ready for an attempt.
    Active,
    /// Becomes active at this time.
    Backoff(Duration),
    /// Waits for a trigger or for a change to the pod, and at least until `retry_at`.
    Unschedulable { triggers: Vec<Trigger>, retry_at: Duration },
    /// Waits for its scheduling gates to be removed.
    Gated,
    /// Placed on a node by the binding with this number.
    Assumed(u64),
}

/// Priority, whether the pod is not nominated, creation time and first revision seen.
type Order = (Reverse<i64>, bool, i64, Revision);

#[derive(Debug)]
struct Entry {
    pod: Arc<Object>,
    state: State,
    order: Order,
    failures: u32,
    /// When this member first observed the pod.
    queued_at: Duration,
    /// JSON size of the pod when it was assumed.
    bytes: usize,
}

/// The active pods of one namespace.
#[derive(Debug, Default)]
struct Lane {
    pods: BTreeSet<(Order, Key)>,
    /// The time at which the namespace's work so far is paid off.
    paid_at: Duration,
    assumed_bytes: usize,
}

/// All pods that wait for a node.
#[derive(Debug, Default)]
pub(super) struct Queue {
    entries: HashMap<Key, Entry>,
    lanes: HashMap<Arc<str>, Lane>,
    /// The namespaces that may try a pod, by the priority of their first pod and `paid_at`.
    heads: BTreeSet<(Reverse<i64>, Duration, Arc<str>)>,
    backoff: BTreeSet<(Duration, Key)>,
    waiting: BTreeMap<Trigger, BTreeSet<Key>>,
    /// Number of active, backoff, unschedulable and gated pods.
    pub(super) lengths: [i64; 4],
}

impl Queue {
    pub(super) fn get(&self, key: &Key) -> Option<(&Arc<Object>, &State)> {
        self.entries.get(key).map(|entry| (&entry.pod, &entry.state))
    }

    /// Returns when a pod was first observed.
    pub(super) fn queued_at(&self, key: &Key) -> Option<Duration> {
        self.entries.get(key).map(|entry| entry.queued_at)
    }

    /// Adds a pod as active, or replaces its version without changing its state.
    pub(super) fn insert(&mut self, pod: &Arc<Object>) {
        if let Some(entry) = self.entries.get_mut(&pod.key) {
            entry.pod = Arc::clone(pod);
            return;
        }
        let order = (Reverse(pod.pod().priority), true, pod.pod().created_at, pod.revision);
        let (state, queued_at) = (State::Active, pod.observed_at);
        self.link(Entry { pod: Arc::clone(pod), state, order, failures: 0, queued_at, bytes: 0 });
    }

    pub(super) fn remove(&mut self, key: &Key) {
        self.unlink(key);
    }

    pub(super) fn set_state(&mut self, key: &Key, state: State) {
        if let Some(entry) = self.unlink(key) {
            self.link(Entry { state, ..entry });
        }
    }

    /// Counts a failed attempt, and returns the earliest time of the next one.
    pub(super) fn fail(&mut self, key: &Key, now: Duration) -> Duration {
        let Some(entry) = self.entries.get_mut(key) else { return now };
        entry.failures = entry.failures.saturating_add(1);
        let Some(doublings) = entry.failures.checked_sub(IMMEDIATE_RETRIES + 1) else { return now };
        // A nominated pod holds resources that nothing else can use.
        let is_nominated = !PendingPod::nominated_node(&entry.pod).is_empty();
        let doublings = if is_nominated { 0 } else { doublings.min(4) };
        now + (BACKOFF_MIN * (1 << doublings)).min(BACKOFF_MAX)
    }

    /// Moves the pods that wait for `trigger` to the backoff queue.
    pub(super) fn fire(&mut self, trigger: &Trigger) {
        for key in self.waiting.remove(trigger).unwrap_or_default() {
            if let Some((_, &State::Unschedulable { retry_at, .. })) = self.get(&key) {
                self.set_state(&key, State::Backoff(retry_at));
            }
        }
    }

    /// Activates the pods whose backoff has ended.
    pub(super) fn activate(&mut self, now: Duration) {
        while let Some((_, key)) = self.backoff.first().filter(|(at, _)| *at <= now).cloned() {
            self.set_state(&key, State::Active);
        }
    }

    /// Returns the next pod to try. The caller must change its state.
    pub(super) fn peek(&self, now: Duration) -> Option<Arc<Object>> {
        let (_, _, namespace) =
            self.heads.iter().find(|(_, paid_at, _)| *paid_at <= now + BURST)?;
        let (_, key) = self.lanes.get(namespace)?.pods.first()?;
        self.entries.get(key).map(|entry| Arc::clone(&entry.pod))
    }

    /// Returns whether a pod can be tried now or after a delay.
    pub(super) fn has_work(&self) -> bool {
        !self.heads.is_empty() || !self.backoff.is_empty()
    }

    /// Returns the earliest time at which a pod can be tried.
    pub(super) fn next_attempt_at(&self, now: Duration) -> Option<Duration> {
        if self.peek(now).is_some() {
            return Some(now);
        }
        let throttled = self.heads.iter().map(|(_, paid_at, _)| paid_at.saturating_sub(BURST));
        throttled.chain(self.backoff.first().map(|(at, _)| *at)).min()
    }

    /// Charges a namespace for units of work.
    pub(super) fn charge(&mut self, namespace: &Arc<str>, work: u64, now: Duration) {
        self.edit_lane(namespace, |lane| {
            lane.paid_at = lane.paid_at.max(now) + Duration::from_nanos(work * WORK_UNIT_NS);
        });
    }

    /// Forgets the work of a deleted namespace.
    pub(super) fn remove_namespace(&mut self, namespace: &str) {
        if self
            .lanes
            .get(namespace)
            .is_some_and(|lane| lane.pods.is_empty() && lane.assumed_bytes == 0)
        {
            self.lanes.remove(namespace);
        }
    }

    fn edit_lane(&mut self, namespace: &Arc<str>, edit: impl FnOnce(&mut Lane)) {
        let head = |lane: &Lane| {
            let first = lane.pods.first().filter(|_| lane.assumed_bytes < ASSUMED_BYTES_MAX);
            first.map(|(order, _)| (order.0, lane.paid_at, Arc::clone(namespace)))
        };
        let lane = self.lanes.entry(Arc::clone(namespace)).or_default();
        if let Some(head) = head(lane) {
            self.heads.remove(&head);
        }
        edit(lane);
        self.heads.extend(head(lane));
    }

    fn count(&mut self, state: &State, delta: i64) {
        let index = match state {
            State::Active => 0,
            State::Backoff(_) => 1,
            State::Unschedulable { .. } => 2,
            State::Gated => 3,
            State::Assumed(_) => return,
        };
        self.lengths[index] += delta;
    }

    /// Stores an entry and adds it to the index of its state.
    fn link(&mut self, mut entry: Entry) {
        let key = entry.pod.key.clone();
        self.count(&entry.state, 1);
        match &entry.state {
            State::Active => {
                entry.order.1 = PendingPod::nominated_node(&entry.pod).is_empty();
                self.edit_lane(&key.namespace, |lane| {
                    lane.pods.insert((entry.order, key.clone()));
                });
            }
            State::Backoff(at) => {
                self.backoff.insert((*at, key.clone()));
            }
            State::Unschedulable { triggers, .. } => {
                for trigger in triggers {
                    self.waiting.entry(trigger.clone()).or_default().insert(key.clone());
                }
            }
            State::Assumed(_) => {
                entry.bytes = entry.pod.raw.len();
                self.edit_lane(&key.namespace, |lane| lane.assumed_bytes += entry.bytes);
            }
            State::Gated => {}
        }
        self.entries.insert(key, entry);
    }

    /// Undoes [`Queue::link`].
    fn unlink(&mut self, key: &Key) -> Option<Entry> {
        let entry = self.entries.remove(key)?;
        self.count(&entry.state, -1);
        match &entry.state {
            State::Active => self.edit_lane(&key.namespace, |lane| {
                lane.pods.remove(&(entry.order, key.clone()));
            }),
            State::Backoff(at) => {
                self.backoff.remove(&(*at, key.clone()));
            }
            State::Unschedulable { triggers, .. } => {
                for trigger in triggers {
                    let Some(keys) = self.waiting.get_mut(trigger) else { continue };
                    keys.remove(key);
                    if keys.is_empty() {
                        self.waiting.remove(trigger);
                    }
                }
            }
            State::Assumed(_) => {
                self.edit_lane(&key.namespace, |lane| lane.assumed_bytes -= entry.bytes);
            }
            State::Gated => {}
        }
        Some(entry)
    }
}
