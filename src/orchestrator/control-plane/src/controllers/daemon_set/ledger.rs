//! The state of each node for one DaemonSet, and the totals over all nodes.
//!
//! The state follows from the snapshot, never from planned writes, so a failed write is simply
//! planned again.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use k8s_openapi::api::{
    apps::v1::DaemonSetSpec,
    core::v1::{Node, Pod, PodSpec},
};
use tripod_kube_api::selector::Selector;

use crate::{
    cache::snapshot::Snapshot,
    controllers::workload::{
        available_at, history::REVISION_HASH_LABEL, is_active, is_available,
        ownership::is_selected, resolve_int_or_percent,
    },
    object::{Key, Object, Phase},
    resources::{daemon_sets, nodes, pods},
    runtime::controller::{Index, Now},
    scheduler::filter::PodConstraints,
};

/// Maximum delay before a failed pod is replaced. The delay doubles with each failure on a node.
const FAILURE_BACKOFF_MAX_S: i64 = 900;
/// How long a deleted pod that has ended delays its replacement. Its node needs a moment to remove
/// it, but a finalizer can keep it forever.
const REMOVAL_WAIT_S: u64 = 10;

/// Daemon pods by `controller UID/node`.
pub(super) static PODS_BY_NODE: Index = Index::new::<Pod>("daemon-node", |pod| {
    let owner = pod.controller().filter(|owner| owner.is(daemon_sets()));
    owner.map(|owner| format!("{}/{}", owner.uid, target_node(pod))).into_iter().collect()
});

/// Returns the node that a pod is bound to or pinned to by affinity.
pub(super) fn target_node(pod: &Object) -> &str {
    let info = pod.pod();
    if info.node.is_empty() { &info.workload.pinned_node } else { &info.node }
}

/// Returns the Unix time until which a deleted pod that has ended is awaited, if that is still ahead.
fn removal_deadline(pod: &Object, now: Now) -> Option<i64> {
    let waited_s = now.monotonic.saturating_sub(pod.observed_at).as_secs();
    (waited_s < REMOVAL_WAIT_S)
        .then(|| now.seconds.saturating_add_unsigned(REMOVAL_WAIT_S - waited_s))
}

/// How outdated pods are replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Strategy {
    OnDelete,
    /// The old pod is deleted first.
    Replace,
    /// The old pod is deleted once the new one is available.
    Surge,
}

/// What one generation of a DaemonSet asks of each node.
#[derive(Debug)]
pub(super) struct Rules {
    uid: Box<str>,
    generation: i64,
    pub(super) hash: String,
    pub(super) strategy: Strategy,
    selector: Selector,
    min_ready_s: i32,
    /// The template's `nodeName`.
    only_node: Option<String>,
    constraints: PodConstraints,
}

impl Rules {
    pub(super) fn new(
        set: &Object,
        spec: &DaemonSetSpec,
        pod: &PodSpec,
        selector: Selector,
        hash: String,
    ) -> Self {
        let update = spec.update_strategy.as_ref();
        let surge = update.and_then(|update| update.rolling_update.as_ref()?.max_surge.as_ref());
        let strategy = match update.and_then(|update| update.type_.as_deref()) {
            Some("OnDelete") => Strategy::OnDelete,
            _ if resolve_int_or_percent(surge, 1, true) > 0 => Strategy::Surge,
            _ => Strategy::Replace,
        };
        Self {
            uid: set.uid.clone(),
            generation: set.generation,
            hash,
            strategy,
            selector,
            min_ready_s: spec.min_ready_seconds.unwrap_or(0),
            only_node: pod.node_name.clone().filter(|name| !name.is_empty()),
            constraints: PodConstraints::new(pod),
        }
    }

    pub(super) fn is_for(&self, set: &Object, hash: &str) -> bool {
        self.uid == set.uid && self.generation == set.generation && self.hash == hash
    }

    /// Returns whether a new pod should run on a node, and whether an existing one may stay.
    fn eligibility(&self, node: &Arc<Object>) -> (bool, bool) {
        let is_other = self.only_node.as_ref().is_some_and(|name| **name != *node.key.name);
        if node.is_terminating || is_other || !self.constraints.matches_node(node) {
            return (false, false);
        }
        let node = node.typed::<Node>();
        let taints = node.as_ref().and_then(|node| node.spec.as_ref()?.taints.as_ref());
        let tolerates = |effect: &str| {
            let mut taints = taints.into_iter().flatten().filter(|taint| taint.effect == effect);
            taints.all(|taint| self.constraints.tolerates(taint))
        };
        let may_stay = tolerates("NoExecute");
        (may_stay && tolerates("NoSchedule"), may_stay)
    }

    fn is_updated(&self, pod: &Object) -> bool {
        pod.label(REVISION_HASH_LABEL) == Some(&self.hash)
    }
}

/// Numbers of nodes, as in the DaemonSet's status.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Counts {
    pub(super) desired: i64,
    pub(super) current: i64,
    pub(super) ready: i64,
    pub(super) available: i64,
    pub(super) updated: i64,
    pub(super) misscheduled: i64,
    /// Nodes where a new pod that is not available yet runs alongside an old pod.
    pub(super) surging: i64,
}

impl Counts {
    fn add(&mut self, other: Self, sign: i64) {
        self.desired += sign * other.desired;
        self.current += sign * other.current;
        self.ready += sign * other.ready;
        self.available += sign * other.available;
        self.updated += sign * other.updated;
        self.misscheduled += sign * other.misscheduled;
        self.surging += sign * other.surging;
    }
}

/// A write for one node.
#[derive(Debug)]
pub(super) enum Action {
    Create,
    Delete(Key),
    Release(Key),
}

/// The result of evaluating one node.
#[derive(Debug, Default)]
struct Evaluation {
    counts: Counts,
    /// Writes that no rollout limit applies to.
    actions: Vec<Action>,
    /// The write that starts replacing an available, outdated pod.
    update: Option<Action>,
    /// Unix time at which the result changes by itself.
    expires_at: Option<i64>,
}

impl Evaluation {
    fn delete(&mut self, pod: &Object) {
        self.actions.push(Action::Delete(pod.key.clone()));
    }

    fn expire_at(&mut self, time: Option<i64>) {
        self.expires_at = self.expires_at.into_iter().chain(time).min();
    }
}

/// The most recent pod failure on a node.
#[derive(Debug)]
struct Failure {
    pod_uid: Box<str>,
    delay_s: i64,
    delete_at: i64,
}

#[derive(Debug)]
pub(super) struct Ledger {
    pub(super) rules: Rules,
    pub(super) counts: Counts,
    /// Nodes to evaluate again.
    marked: BTreeSet<Arc<str>>,
    /// Each node's share of `counts`, unless it is zero.
    shares: HashMap<Arc<str>, Counts>,
    actions: BTreeMap<Arc<str>, Vec<Action>>,
    updates: BTreeMap<Arc<str>, Action>,
    /// Nodes to evaluate at a Unix time, and the same entries by node.
    timers: BTreeSet<(i64, Arc<str>)>,
    timer_of: HashMap<Arc<str>, i64>,
    failures: HashMap<Arc<str>, Failure>,
}

impl Ledger {
    /// Creates a ledger with all nodes marked, including deleted ones that still have a pod.
    pub(super) fn new(rules: Rules, snapshot: &Snapshot) -> Self {
        let existing = snapshot.all(nodes()).map(|node| Arc::clone(&node.key.name));
        let used = snapshot.controlled_by(pods(), &rules.uid).map(|pod| target_node(pod).into());
        let marked = existing.chain(used).collect();
        Self {
            rules,
            marked,
            counts: Counts::default(),
            shares: HashMap::new(),
            actions: BTreeMap::new(),
            updates: BTreeMap::new(),
            timers: BTreeSet::new(),
            timer_of: HashMap::new(),
            failures: HashMap::new(),
        }
    }

    pub(super) fn mark(&mut self, node: &str) {
        self.marked.insert(node.into());
    }

    /// Returns the writes that are due, by node name.
    pub(super) fn actions(&self) -> impl Iterator<Item = (&str, &Action)> {
        self.actions
            .iter()
            .flat_map(|(node, list)| list.iter().map(move |action| (&**node, action)))
    }

    /// Returns the writes that would each start an update, by node name.
    pub(super) fn updates(&self) -> impl Iterator<Item = (&str, &Action)> {
        self.updates.iter().map(|(node, action)| (&**node, action))
    }

    /// Returns the Unix time at which a node next needs to be evaluated.
    pub(super) fn next_timer(&self) -> Option<i64> {
        self.timers.first().map(|(time, _)| *time)
    }

    /// Evaluates up to `limit` marked nodes. Returns whether none remain.
    pub(super) fn evaluate(&mut self, limit: usize, snapshot: &Snapshot, now: Now) -> bool {
        while self.next_timer().is_some_and(|time| time <= now.seconds) {
            self.marked.extend(self.timers.pop_first().map(|(_, node)| node));
        }
        for _ in 0..limit {
            let Some(node) = self.marked.pop_first() else { break };
            let evaluation = self.evaluate_node(&node, snapshot, now);
            self.record(node, evaluation);
        }
        self.marked.is_empty()
    }

    fn record(&mut self, node: Arc<str>, evaluation: Evaluation) {
        self.counts.add(self.shares.remove(&node).unwrap_or_default(), -1);
        self.counts.add(evaluation.counts, 1);
        if evaluation.counts != Counts::default() {
            self.shares.insert(Arc::clone(&node), evaluation.counts);
        }
        if let Some(time) = self.timer_of.remove(&node) {
            self.timers.remove(&(time, Arc::clone(&node)));
        }
        if let Some(time) = evaluation.expires_at {
            self.timers.insert((time, Arc::clone(&node)));
            self.timer_of.insert(Arc::clone(&node), time);
        }
        self.updates.remove(&node);
        self.updates.extend(evaluation.update.map(|action| (Arc::clone(&node), action)));
        self.actions.remove(&node);
        if !evaluation.actions.is_empty() {
            self.actions.insert(node, evaluation.actions);
        }
    }

    fn evaluate_node(&mut self, name: &Arc<str>, snapshot: &Snapshot, now: Now) -> Evaluation {
        let node = snapshot.get(nodes(), &Key::new("", name));
        let (should_run, may_stay) =
            node.map_or((false, false), |node| self.rules.eligibility(node));
        let mut result = Evaluation::default();
        // A replacement waits until the old pod is gone, since both may need the same files or ports.
        let (mut active, mut is_occupied, mut removed_by) = (Vec::new(), false, None);
        let entry = format!("{}/{name}", self.rules.uid);
        for pod in snapshot.indexed(&PODS_BY_NODE, &entry) {
            let has_ended = pod.is_terminating && pod.pod().phase.is_terminal();
            let deadline = removal_deadline(pod, now).filter(|_| has_ended);
            is_occupied |= !has_ended || deadline.is_some();
            removed_by = removed_by.max(deadline);
            if pod.is_terminating {
                continue;
            } else if !is_selected(&self.rules.selector, pod) {
                result.actions.push(Action::Release(pod.key.clone()));
            } else if is_active(pod) {
                active.push(&**pod);
            } else if let Some(time) = self.failure_backoff(name, pod, now).filter(|_| should_run) {
                result.expire_at(Some(time));
            } else {
                result.delete(pod);
            }
        }
        if !should_run {
            self.failures.remove(name);
            result.counts.misscheduled = (node.is_some() && !active.is_empty()).into();
            active.into_iter().filter(|_| !may_stay).for_each(|pod| result.delete(pod));
            return result;
        }
        result.counts.desired = 1;
        if !is_occupied {
            result.actions.push(Action::Create);
        }
        self.evaluate_pods(active, now, &mut result);
        result.expire_at(removed_by);
        result
    }

    /// Returns the Unix time until which a failed pod is kept, so that a node that rejects the pod
    /// does not cause a hot loop.
    fn failure_backoff(&mut self, node: &Arc<str>, pod: &Object, now: Now) -> Option<i64> {
        if pod.pod().phase != Phase::Failed {
            return None;
        }
        let last = self.failures.get(node);
        // While one failed pod waits, others on the node wait with it.
        if last.is_none_or(|last| last.pod_uid != pod.uid && last.delete_at <= now.seconds) {
            let recent = last.filter(|last| now.seconds - last.delete_at < FAILURE_BACKOFF_MAX_S);
            let delay_s =
                recent.map_or(0, |last| (2 * last.delay_s).clamp(1, FAILURE_BACKOFF_MAX_S));
            let failure =
                Failure { pod_uid: pod.uid.clone(), delay_s, delete_at: now.seconds + delay_s };
            self.failures.insert(Arc::clone(node), failure);
        }
        self.failures.get(node).map(|last| last.delete_at).filter(|time| *time > now.seconds)
    }

    /// Evaluates the active pods of an eligible node.
    fn evaluate_pods(&self, mut pods: Vec<&Object>, now: Now, result: &mut Evaluation) {
        let rules = &self.rules;
        let is_pod_available = |pod: &Object| is_available(pod, rules.min_ready_s, now);
        // A new pod that failed holds its place in the surge until it is deleted.
        let has_finished_pod = result.expires_at.is_some() || !result.actions.is_empty();
        // Among duplicates, keep the oldest ready pod.
        pods.sort_by_key(|pod| (!pod.pod().is_ready, pod.pod().created_at));
        let [new, old] = [true, false]
            .map(|is_new| pods.iter().copied().find(|pod| rules.is_updated(pod) == is_new));
        let (main, surge) = match (new, old) {
            (Some(new), Some(old)) if rules.strategy == Strategy::Surge => {
                let keeps_old = !is_pod_available(new) && old.pod().is_ready;
                if keeps_old { (old, Some(new)) } else { (new, None) }
            }
            _ if pods.is_empty() => return,
            _ => (pods[0], None),
        };
        for pod in pods {
            if pod.uid == main.uid || surge.is_some_and(|surge| surge.uid == pod.uid) {
                result.expire_at(available_at(pod.pod(), rules.min_ready_s, now));
            } else {
                result.delete(pod);
            }
        }
        result.counts.current = 1;
        result.counts.ready = main.pod().is_ready.into();
        result.counts.available = is_pod_available(main).into();
        result.counts.updated = rules.is_updated(main).into();
        match rules.strategy {
            _ if rules.is_updated(main) => {}
            Strategy::OnDelete => {}
            Strategy::Surge if surge.is_some() || has_finished_pod => result.counts.surging = 1,
            // Replacing an unavailable pod costs no availability.
            _ if !is_pod_available(main) => result.delete(main),
            Strategy::Surge => result.update = Some(Action::Create),
            Strategy::Replace => result.update = Some(Action::Delete(main.key.clone())),
        }
    }
}
