//! Computes how many evictions each PodDisruptionBudget currently allows.
//!
//! A budget's pods are counted once. After that, each pod change adjusts the counts of the budgets
//! that select the pod.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};

use k8s_openapi::{
    api::{
        core::v1::Pod,
        policy::v1::{PodDisruptionBudget, PodDisruptionBudgetSpec, PodDisruptionBudgetStatus},
    },
    apimachinery::pkg::{apis::meta::v1::Condition, util::intstr::IntOrString},
};
use tripod_kube_api::selector::Selector;

use super::workload::{
    is_active,
    ownership::is_selected,
    pod_state_changed, resolve_int_or_percent,
    scale::{desired_replicas, scalable},
    to_i32,
};
use crate::{
    cache::{Change, snapshot::Snapshot},
    object::{Key, Object},
    resources::pods,
    runtime::controller::{Controller, Index, Now, Plan, Watches, label_selector, unix_seconds},
};

const COMPONENT: &str = "disruption-controller";
const CONDITION: &str = "DisruptionAllowed";
/// How long an approved eviction counts against the budget if the pod's deletion is not observed.
const DELETION_TIMEOUT_S: i64 = 120;
/// Delay before an expected count is computed again. A kind may gain a `scale` subresource.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

static SELECTORS: Index = Index::selector::<PodDisruptionBudget>("selector", |budget| {
    label_selector(budget.typed::<PodDisruptionBudget>()?.spec.as_ref()?.selector.as_ref())
});

#[derive(Debug, Default)]
pub(super) struct DisruptionController {
    counts: HashMap<Key, PodCounts>,
}

/// The pods that a budget selects.
#[derive(Debug, Default)]
struct PodCounts {
    selector: Option<Selector>,
    total: i64,
    healthy: i64,
    /// Number of pods by the UID of their controller.
    controllers: BTreeMap<Box<str>, i64>,
}

fn is_healthy(pod: &Object) -> bool {
    is_active(pod) && pod.pod().is_ready
}

impl PodCounts {
    fn selects(&self, pod: &Object) -> bool {
        self.selector.as_ref().is_some_and(|selector| is_selected(selector, pod))
    }

    fn add(&mut self, pod: &Object, delta: i64) {
        self.total += delta;
        self.healthy += delta * i64::from(is_healthy(pod));
        if let Some(owner) = pod.controller() {
            // Every budget keeps a copy, and no object has a longer UID.
            let uid = if owner.uid.len() <= 64 { &*owner.uid } else { "(too long)" };
            let count = self.controllers.entry(uid.into()).or_default();
            *count += delta;
            if *count == 0 {
                self.controllers.remove(uid);
            }
        }
    }

    /// Returns the total desired replicas of the pods' controllers.
    fn expected(&self, snapshot: &Snapshot) -> Result<i64, String> {
        let mut replicas = HashMap::new();
        for uid in self.controllers.keys() {
            let Some(owner) = snapshot.get_by_uid(uid) else {
                return Err(format!(
                    "failed to find the controller with UID {uid} of a selected pod"
                ));
            };
            // A Deployment's replica count covers all of its ReplicaSets.
            let parent = owner.controller().and_then(|parent| snapshot.get_by_uid(&parent.uid));
            let parent = parent.filter(|parent| parent.resource.builtin_kind() == "Deployment");
            let owner = parent.unwrap_or(owner);
            // A large one is decoded on every read.
            if replicas.contains_key(&owner.uid) {
                continue;
            }
            let Some(count) = desired_replicas(owner, snapshot) else {
                let name = owner.resource.qualified_name();
                return Err(format!("{name} does not implement the scale subresource"));
            };
            replicas.insert(&owner.uid, i64::from(count));
        }
        Ok(replicas.values().sum())
    }
}

/// Maps a workload that was resized or deleted to the budgets of one pod of each ReplicaSet, or of
/// its own. Pod changes do not reveal a resize while a quota blocks new pods.
fn budgets_of_workload(change: &Change, snapshot: &Snapshot) -> Vec<Key> {
    let workload = change.object();
    if !change.generation_changed() || scalable(workload, snapshot).is_none() {
        return Vec::new();
    }
    let is_deployment = workload.resource.builtin_kind() == "Deployment";
    let sets = snapshot.owned_by(&workload.uid).take_while(|_| is_deployment);
    let owners = sets.map(|set| &*set.uid).chain([&*workload.uid]);
    let pods = owners.filter_map(|uid| snapshot.controlled_by(pods(), uid).next());
    pods.flat_map(|pod| snapshot.selecting(&SELECTORS, pod)).map(|pdb| pdb.key.clone()).collect()
}

impl Controller for DisruptionController {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn watches(&self) -> Watches {
        Watches::of::<PodDisruptionBudget>()
            .observes::<PodDisruptionBudget>()
            .when(Change::generation_changed)
            .observes::<Pod>()
            .when(pod_state_changed)
            .watches_all(budgets_of_workload)
            .index(&SELECTORS)
    }

    fn observe(&mut self, change: &Change, snapshot: &Snapshot) -> Vec<Key> {
        let mut keys = Vec::new();
        if change.is::<PodDisruptionBudget>() {
            self.counts.remove(&change.object().key);
        } else if !self.counts.is_empty() {
            for (pod, delta) in [(&change.new, 1), (&change.old, -1)] {
                let Some(pod) = pod else { continue };
                // A budget without counts is already queued.
                for budget in snapshot.selecting(&SELECTORS, pod) {
                    if let Some(counts) = self.counts.get_mut(&budget.key) {
                        counts.add(pod, delta);
                        keys.push(budget.key.clone());
                    }
                }
            }
        }
        keys
    }

    fn reset(&mut self) {
        self.counts.clear();
    }

    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, now: Now) -> Plan {
        let mut plan = Plan::default();
        let Some(budget) = snapshot.lister::<PodDisruptionBudget>().get(key) else { return plan };
        let Some(spec) = &budget.spec else { return plan };
        let counts = self.counts.entry(key.clone()).or_insert_with(|| {
            let (mut counts, selector) =
                (PodCounts::default(), label_selector(spec.selector.as_ref()));
            if let Some(selector) = &selector {
                snapshot
                    .matching(pods(), &key.namespace, selector)
                    .for_each(|pod| counts.add(pod, 1));
            }
            PodCounts { selector, ..counts }
        });
        let mut status = budget.status.clone().unwrap_or_default();
        let healthy =
            counts.healthy - expire_evictions(key, counts, &mut status, snapshot, now, &mut plan);
        let mut failure = None;
        let (expected, desired) = required_pods(spec, counts, snapshot).unwrap_or_else(|message| {
            // Without an expected count, no eviction is safe.
            failure = Some(message);
            plan.requeue_after(RETRY_INTERVAL);
            (0, 0)
        });
        let allowed = if expected > 0 { (healthy - desired).max(0) } else { 0 };
        [
            status.current_healthy,
            status.desired_healthy,
            status.expected_pods,
            status.disruptions_allowed,
        ] = [healthy, desired, expected, allowed].map(|count| Some(to_i32(count)));
        status.observed_generation = budget.metadata.generation;
        set_condition(&mut status, failure.as_deref(), now);
        if budget.status.as_ref() == Some(&status) {
            return plan;
        }
        if let Some(message) = failure {
            let message = format!("Failed to calculate the number of expected pods: {message}");
            plan.event(budget.warning_event(COMPONENT, "CalculateExpectedPodCountFailed", message));
        } else if is_relative(spec) && counts.controllers.values().sum::<i64>() < counts.total {
            let message = "Pods without a controller do not count as expected pods; use an integer minAvailable for them";
            plan.event(budget.warning_event(COMPONENT, "UnmanagedPods", message.to_owned()));
        }
        plan.push(budget.update_status(|budget| budget.status = Some(status)));
        plan
    }
}

/// Returns whether the budget depends on the desired replica count instead of the existing pods.
fn is_relative(spec: &PodDisruptionBudgetSpec) -> bool {
    spec.max_unavailable.is_some() || matches!(spec.min_available, Some(IntOrString::String(_)))
}

/// Returns the number of expected pods, and how many of them must stay healthy.
fn required_pods(
    spec: &PodDisruptionBudgetSpec,
    counts: &PodCounts,
    snapshot: &Snapshot,
) -> Result<(i64, i64), String> {
    let expected = if is_relative(spec) { counts.expected(snapshot)? } else { counts.total };
    let resolve = |limit| resolve_int_or_percent(Some(limit), expected, true);
    Ok(match (&spec.max_unavailable, &spec.min_available) {
        (Some(max), _) => (expected, (expected - resolve(max)).max(0)),
        (None, Some(min)) => (expected, resolve(min)),
        (None, None) => (0, 0),
    })
}

/// Drops the approved evictions that were observed or timed out. Returns the number of healthy pods
/// whose deletion is still expected.
fn expire_evictions(
    budget: &Key,
    counts: &PodCounts,
    status: &mut PodDisruptionBudgetStatus,
    snapshot: &Snapshot,
    now: Now,
    plan: &mut Plan,
) -> i64 {
    let (mut evicted, mut healthy) = (status.disrupted_pods.take().unwrap_or_default(), 0);
    evicted.retain(|name, evicted_at| {
        let deadline = unix_seconds(evicted_at).saturating_add(DELETION_TIMEOUT_S);
        let is_pending =
            |pod: &&Arc<Object>| deadline > now.seconds && is_active(pod) && counts.selects(pod);
        let pod = snapshot.get(pods(), &Key::new(&budget.namespace, name));
        let Some(pod) = pod.filter(is_pending) else { return false };
        healthy += i64::from(is_healthy(pod));
        plan.requeue_after(now.until(deadline));
        true
    });
    status.disrupted_pods = (!evicted.is_empty()).then_some(evicted);
    healthy
}

fn set_condition(status: &mut PodDisruptionBudgetStatus, failure: Option<&str>, now: Now) {
    let (state, reason) = match failure {
        Some(_) => ("False", "SyncFailed"),
        None if status.disruptions_allowed > Some(0) => ("True", "SufficientPods"),
        None => ("False", "InsufficientPods"),
    };
    let conditions = status.conditions.get_or_insert_default();
    let existing = conditions.iter_mut().find(|entry| entry.type_ == CONDITION);
    let unchanged = existing.as_ref().filter(|entry| entry.status == state);
    let condition = Condition {
        type_: CONDITION.to_owned(),
        status: state.to_owned(),
        reason: reason.to_owned(),
        message: failure.unwrap_or_default().to_owned(),
        observed_generation: status.observed_generation,
        last_transition_time: unchanged
            .map_or(now.time(), |entry| entry.last_transition_time.clone()),
    };
    match existing {
        Some(entry) => *entry = condition,
        None => conditions.push(condition),
    }
}
