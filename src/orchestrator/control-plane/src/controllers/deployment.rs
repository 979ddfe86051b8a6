//! The Deployment controller: rolls out templates within `maxSurge` and `maxUnavailable`.
//!
//! Each template has one ReplicaSet. Every step sets replica counts so that the limits hold however
//! far the ReplicaSets have converged: `maxSurge` uses the larger of desired and active pods, and
//! availability uses the smaller of desired and available pods.

mod status;

use std::sync::Arc;

use serde_json::{Map, Value, json};
use tripod_kube_api::{
    meta::{child_object_mut, text},
    selector::Selector,
};

use super::workload::{
    TEMPLATE_HASH_LABEL, claim_objects, controller_ref, is_active, is_available,
    resolve_int_or_percent, template_hash, without_hash_label,
};
use crate::{
    cache::{Change, snapshot::Snapshot},
    object::{Key, Object},
    registry::Event,
    resources::{deployments, pods, replica_sets},
    runtime::controller::{Controller, Now, Plan, Write, key_if_kind, owner_keys},
};

const COMPONENT: &str = "deployment-controller";
/// Revision annotation, which kubectl reads for `rollout history` and `rollout undo`.
const REVISION: &str = "deployment.kubernetes.io/revision";
const DESIRED_REPLICAS: &str = "deployment.kubernetes.io/desired-replicas";
const MAX_REPLICAS: &str = "deployment.kubernetes.io/max-replicas";
/// Deployment annotations that are not copied to ReplicaSets.
const UNCOPIED_ANNOTATIONS: [&str; 5] = [
    "kubectl.kubernetes.io/last-applied-configuration",
    REVISION,
    DESIRED_REPLICAS,
    MAX_REPLICAS,
    "deprecated.deployment.rollback.to",
];

#[derive(Debug)]
pub(super) struct DeploymentController;

/// A Deployment's ReplicaSet and its pod counts.
#[derive(Clone, Debug)]
struct ReplicaSetState {
    object: Arc<Object>,
    value: Value,
    desired: i64,
    /// Pods that are neither finished nor terminating.
    active: i64,
    /// Active and terminating pods.
    running: i64,
    ready: i64,
    available: i64,
}

impl ReplicaSetState {
    fn new(
        object: &Arc<Object>,
        snapshot: &Snapshot,
        min_ready_s: i64,
        now: Now,
        plan: &mut Plan,
    ) -> Self {
        let value = object.value();
        let (mut active, mut running, mut ready, mut available) = (0, 0, 0, 0);
        for pod in snapshot.controlled_by(pods(), &object.uid) {
            running += i64::from(!pod.pod().phase.is_terminal());
            if !is_active(pod) {
                continue;
            }
            active += 1;
            ready += i64::from(pod.pod().is_ready);
            match is_available(pod.pod(), min_ready_s, now) {
                Ok(()) => available += 1,
                Err(Some(remaining)) => plan.requeue_after(remaining),
                Err(None) => {}
            }
        }
        let desired = value["spec"]["replicas"].as_i64().unwrap_or(0);
        Self { object: Arc::clone(object), value, desired, active, running, ready, available }
    }

    /// Returns an upper bound on the number of active pods.
    fn max_pods(&self) -> i64 {
        self.desired.max(self.active)
    }

    /// Returns the number of pods that remain available after scaling.
    fn min_available(&self) -> i64 {
        self.desired.min(self.available)
    }

    fn revision(&self) -> i64 {
        self.value["metadata"]["annotations"][REVISION]
            .as_str()
            .and_then(|text| text.parse().ok())
            .unwrap_or(0)
    }

    /// Returns the Deployment's replica count at the time this ReplicaSet was last scaled.
    fn annotated_replicas(&self) -> Option<i64> {
        self.value["metadata"]["annotations"][DESIRED_REPLICAS].as_str()?.parse().ok()
    }

    fn scale_to(&self, replicas: i64, limits: &RolloutLimits) -> Write {
        let mut value = self.value.clone();
        value["spec"]["replicas"] = replicas.into();
        annotate(&mut value, limits);
        Write::update(&self.object, value)
    }
}

/// The replica count, `maxSurge` and `maxUnavailable` as absolute numbers.
#[derive(Clone, Copy, Debug)]
struct RolloutLimits {
    desired: i64,
    surge: i64,
    unavailable: i64,
}

impl RolloutLimits {
    fn new(deployment: &Value) -> Self {
        let desired = deployment["spec"]["replicas"].as_i64().unwrap_or(1);
        let strategy = &deployment["spec"]["strategy"];
        if text(strategy, "type") == "Recreate" {
            return Self { desired, surge: 0, unavailable: desired };
        }
        let rolling = &strategy["rollingUpdate"];
        let surge = resolve_int_or_percent(&rolling["maxSurge"], desired, true);
        let unavailable =
            resolve_int_or_percent(&rolling["maxUnavailable"], desired, false).min(desired);
        // If both round to zero, allow one unavailable pod so that the rollout can progress.
        let unavailable = if surge == 0 && unavailable == 0 { 1 } else { unavailable };
        Self { desired, surge, unavailable }
    }
}

fn annotate(set: &mut Value, limits: &RolloutLimits) {
    let annotations = child_object_mut(&mut set["metadata"], "annotations");
    annotations.insert(DESIRED_REPLICAS.to_owned(), limits.desired.to_string().into());
    annotations.insert(MAX_REPLICAS.to_owned(), (limits.desired + limits.surge).to_string().into());
}

impl Controller for DeploymentController {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn keys_to_reconcile(&self, change: &Change, snapshot: &Snapshot) -> Vec<Key> {
        let mut keys = owner_keys(change, deployments());
        keys.extend(key_if_kind(change, deployments()));
        // Map a pod to its Deployment through its ReplicaSet.
        for object in
            [&change.old, &change.new].into_iter().flatten().filter(|object| object.pod.is_some())
        {
            let set = object.controller().and_then(|owner| snapshot.get_by_uid(&owner.uid));
            let owner =
                set.and_then(|set| set.controller()).filter(|owner| &*owner.kind == "Deployment");
            keys.extend(owner.map(|owner| Key::new(&object.key.namespace, &owner.name)));
        }
        // Any Deployment in the namespace may adopt an orphaned ReplicaSet.
        let orphan = change.new.as_ref().filter(|set| {
            set.resource.builtin_kind() == "ReplicaSet"
                && set.controller().is_none()
                && !set.is_terminating
        });
        if let Some(set) = orphan {
            let candidates = snapshot.in_namespace(deployments(), &set.key.namespace);
            keys.extend(candidates.map(|deployment| deployment.key.clone()));
        }
        keys.dedup();
        keys
    }

    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, now: Now) -> Plan {
        let mut plan = Plan::default();
        let Some(object) = snapshot.get(deployments(), key) else { return plan };
        let deployment = object.value();
        let Some(selector) = Selector::from_label_selector(&deployment["spec"]["selector"])
            .filter(|selector| !selector.is_empty())
        else {
            return plan;
        };
        let (owned, writes) = claim_objects(replica_sets(), object, &selector, snapshot);
        if !writes.is_empty() {
            // Resolve ownership first, since the rollout depends on it.
            return writes.into();
        }
        let min_ready_s = deployment["spec"]["minReadySeconds"].as_i64().unwrap_or(0);
        let sets: Vec<ReplicaSetState> = owned
            .into_iter()
            .map(|set| ReplicaSetState::new(set, snapshot, min_ready_s, now, &mut plan))
            .collect();
        let template = &deployment["spec"]["template"];
        let is_new =
            |set: &ReplicaSetState| without_hash_label(&set.value["spec"]["template"]) == *template;
        // If several match the template, use the least recently modified.
        let new_uid = sets.iter().filter(|set| is_new(set)).min_by_key(|set| set.object.revision);
        let new_uid = new_uid.map(|set| set.object.uid.clone());
        let (new, old): (Vec<ReplicaSetState>, Vec<ReplicaSetState>) =
            sets.into_iter().partition(|set| new_uid.as_ref() == Some(&set.object.uid));
        let new = new.into_iter().next();
        let limits = RolloutLimits::new(&deployment);
        if !object.is_terminating {
            if deployment["spec"]["paused"] == true {
                scale_paused(&deployment, new.as_ref(), &old, &limits, &mut plan);
            } else if let Some(new) = &new {
                sync_annotations(&deployment, new, &old, &mut plan);
                if plan.writes.is_empty() {
                    scale_proportionally(&deployment, new, &old, &limits, &mut plan);
                }
                if plan.writes.is_empty() {
                    rollout_step(&deployment, new, &old, &limits, &mut plan);
                }
                if plan.writes.is_empty() {
                    prune_history(&deployment, &old, &mut plan);
                }
            } else {
                let set = build_replica_set(object, &deployment, &old, &limits);
                let name = text(&set, "metadata.name");
                if snapshot.get(replica_sets(), &Key::new(&key.namespace, name)).is_some() {
                    // Name collision. Incrementing `collisionCount` changes the hash and thus the
                    // name.
                    let mut next = deployment;
                    let count = next["status"]["collisionCount"].as_i64().unwrap_or(0) + 1;
                    child_object_mut(&mut next, "status")
                        .insert("collisionCount".to_owned(), count.into());
                    return vec![Write::status(object, next)].into();
                }
                let size = set["spec"]["replicas"].as_i64().unwrap_or(0);
                if size > 0 {
                    record_scaling_event(&deployment, name, 0, size, &mut plan);
                }
                let namespace = key.namespace.to_string();
                plan.writes.push(Write::Create {
                    resource: replica_sets().clone(),
                    namespace,
                    object: set,
                });
            }
        }
        status::update(object, deployment, new.as_ref(), &old, &limits, now, &mut plan);
        plan
    }
}

/// Returns the highest revision among `sets`.
fn max_revision(sets: &[ReplicaSetState]) -> i64 {
    sets.iter().map(ReplicaSetState::revision).max().unwrap_or(0)
}

/// Returns the `pod-template-hash` of the Deployment's current template.
fn current_hash(deployment: &Value) -> String {
    let collisions = deployment["status"]["collisionCount"].as_i64().unwrap_or(0);
    template_hash(&deployment["spec"]["template"], collisions)
}

fn replica_set_name(deployment: &Value) -> String {
    format!("{}-{}", text(deployment, "metadata.name"), current_hash(deployment))
}

/// Builds the ReplicaSet for a new template.
fn build_replica_set(
    object: &Arc<Object>,
    deployment: &Value,
    old: &[ReplicaSetState],
    limits: &RolloutLimits,
) -> Value {
    let hash = current_hash(deployment);
    let mut template = deployment["spec"]["template"].clone();
    child_object_mut(ensure_child(&mut template, "metadata"), "labels")
        .insert(TEMPLATE_HASH_LABEL.to_owned(), hash.clone().into());
    let mut selector = deployment["spec"]["selector"].clone();
    child_object_mut(&mut selector, "matchLabels")
        .insert(TEMPLATE_HASH_LABEL.to_owned(), hash.clone().into());
    let mut annotations = copied_annotations(deployment);
    annotations.insert(REVISION.to_owned(), max_revision(old).saturating_add(1).to_string().into());
    let size = initial_replicas(deployment, old, limits);
    let mut set = json!({
        "metadata": {
            "name": replica_set_name(deployment), "labels": template["metadata"]["labels"],
            "annotations": annotations, "ownerReferences": [controller_ref(object)],
        },
        "spec": { "replicas": size, "selector": selector, "template": template },
    });
    if let Some(seconds) = deployment["spec"].get("minReadySeconds") {
        set["spec"]["minReadySeconds"] = seconds.clone();
    }
    annotate(&mut set, limits);
    set
}

fn ensure_child<'a>(value: &'a mut Value, key: &str) -> &'a mut Value {
    child_object_mut(value, key);
    &mut value[key]
}

/// Returns the initial replica count of a new ReplicaSet.
fn initial_replicas(deployment: &Value, old: &[ReplicaSetState], limits: &RolloutLimits) -> i64 {
    if text(deployment, "spec.strategy.type") == "Recreate" {
        return if old.iter().all(|set| set.desired + set.running == 0) {
            limits.desired
        } else {
            0
        };
    }
    let active: i64 = old.iter().map(ReplicaSetState::max_pods).sum();
    (limits.desired + limits.surge - active).clamp(0, limits.desired)
}

fn record_scaling_event(deployment: &Value, set: &str, from: i64, to: i64, plan: &mut Plan) {
    let direction = if to > from { "up" } else { "down" };
    let text = format!("Scaled {direction} replica set {set} from {from} to {to}");
    plan.events.push(Event::normal(deployment, COMPONENT, "ScalingReplicaSet", text));
}

/// Returns the Deployment annotations, such as the change cause, to copy to the new ReplicaSet.
fn copied_annotations(deployment: &Value) -> Map<String, Value> {
    let mut annotations =
        deployment["metadata"]["annotations"].as_object().cloned().unwrap_or_default();
    annotations.retain(|key, _| !UNCOPIED_ANNOTATIONS.contains(&key.as_str()));
    annotations
}

/// Copies annotations to the new ReplicaSet and, after a rollback, gives it the latest revision.
fn sync_annotations(
    deployment: &Value,
    new: &ReplicaSetState,
    old: &[ReplicaSetState],
    plan: &mut Plan,
) {
    let mut desired = copied_annotations(deployment);
    let revision = max_revision(old).saturating_add(1).max(new.revision());
    desired.insert(REVISION.to_owned(), revision.to_string().into());
    let existing = &new.value["metadata"]["annotations"];
    if desired.iter().any(|(key, value)| existing[key] != *value) {
        let mut value = new.value.clone();
        child_object_mut(&mut value["metadata"], "annotations").extend(desired);
        plan.writes.push(Write::update(&new.object, value));
    }
}

/// Distributes a scale-up during a rollout proportionally, so that a template that never becomes
/// ready does not get all of the new replicas.
fn scale_proportionally(
    deployment: &Value,
    new: &ReplicaSetState,
    old: &[ReplicaSetState],
    limits: &RolloutLimits,
    plan: &mut Plan,
) {
    let mut sets: Vec<&ReplicaSetState> =
        std::iter::once(new).chain(old).filter(|set| set.desired > 0).collect();
    let predates_scale_up = |set: &&ReplicaSetState| {
        set.annotated_replicas().is_some_and(|existing| existing < limits.desired)
    };
    let is_recreate = text(deployment, "spec.strategy.type") == "Recreate";
    if is_recreate || sets.len() < 2 || !sets.iter().any(predates_scale_up) {
        return;
    }
    let total: i64 = sets.iter().map(|set| set.desired).sum();
    let allowed = limits.desired + limits.surge;
    let old_pods: i64 = old.iter().map(ReplicaSetState::max_pods).sum();
    let mut remaining = (allowed - old_pods - new.max_pods()).max(0);
    sets.sort_by_key(|set| std::cmp::Reverse((set.desired, set.revision())));
    let mut shares = Vec::new();
    for set in &sets {
        // Round to the nearest integer.
        let share = (set.desired * allowed).saturating_add(total / 2) / total - set.desired;
        let share = share.clamp(0, remaining);
        remaining -= share;
        shares.push(share);
    }
    // The largest ReplicaSet gets the remainder.
    shares[0] += remaining;
    for (set, share) in sets.into_iter().zip(shares) {
        let target = set.desired + share;
        if share > 0 {
            record_scaling_event(deployment, &set.object.key.name, set.desired, target, plan);
        }
        plan.writes.push(set.scale_to(target, limits));
    }
}

/// Advances the rollout by one step.
fn rollout_step(
    deployment: &Value,
    new: &ReplicaSetState,
    old: &[ReplicaSetState],
    limits: &RolloutLimits,
    plan: &mut Plan,
) {
    let is_recreate = text(deployment, "spec.strategy.type") == "Recreate";
    let old_pods: i64 = old.iter().map(ReplicaSetState::max_pods).sum();
    let must_wait = is_recreate && old.iter().any(|set| set.desired + set.running > 0);
    let capacity = if must_wait { 0 } else { limits.desired + limits.surge - old_pods };
    let target = capacity.clamp(0, limits.desired);
    // Scale the new ReplicaSet down only if the desired count dropped, never because of old pods.
    let target = target.max(new.desired.min(limits.desired));
    if target != new.desired {
        record_scaling_event(deployment, &new.object.key.name, new.desired, target, plan);
        plan.writes.push(new.scale_to(target, limits));
    }
    scale_down_old(deployment, new, old, limits, is_recreate, plan);
}

/// Scales down old ReplicaSets as far as minimum availability allows.
fn scale_down_old(
    deployment: &Value,
    new: &ReplicaSetState,
    old: &[ReplicaSetState],
    limits: &RolloutLimits,
    is_recreate: bool,
    plan: &mut Plan,
) {
    let needed = limits.desired - limits.unavailable;
    let (mut spare, mut cleanup_max) = (i64::MAX, i64::MAX);
    if !is_recreate {
        spare = new.min_available() + old.iter().map(ReplicaSetState::min_available).sum::<i64>()
            - needed;
        // Do not replace old pods that may still become ready with new pods that are also unready.
        let total = new.desired + old.iter().map(|set| set.desired).sum::<i64>();
        cleanup_max = total - needed - (new.desired - new.available).max(0);
        if cleanup_max <= 0 {
            return;
        }
    }
    let mut old: Vec<&ReplicaSetState> = old.iter().filter(|set| set.desired > 0).collect();
    old.sort_by_key(|set| set.revision());
    for set in old {
        // Remove unavailable pods first, since that does not reduce availability.
        let unhealthy = (set.desired - set.available).clamp(0, cleanup_max);
        cleanup_max -= unhealthy;
        let healthy = (set.desired - unhealthy).min(spare.max(0));
        spare = spare.saturating_sub(healthy);
        let target = set.desired - unhealthy - healthy;
        if target < set.desired {
            record_scaling_event(deployment, &set.object.key.name, set.desired, target, plan);
            plan.writes.push(set.scale_to(target, limits));
        }
    }
}

/// Scales a paused Deployment, preserving the proportions of its ReplicaSets.
fn scale_paused(
    deployment: &Value,
    new: Option<&ReplicaSetState>,
    old: &[ReplicaSetState],
    limits: &RolloutLimits,
    plan: &mut Plan,
) {
    let sets: Vec<&ReplicaSetState> =
        new.into_iter().chain(old).filter(|set| set.desired > 0).collect();
    let total: i64 = sets.iter().map(|set| set.desired).sum();
    let Some(largest) = sets.iter().max_by_key(|set| set.desired) else {
        // No ReplicaSet is active, so scale up the newest.
        let newest = new.or(old.iter().max_by_key(|set| set.revision()));
        if let Some(newest) = newest.filter(|_| limits.desired > 0) {
            plan.writes.push(newest.scale_to(limits.desired, limits));
        }
        return;
    };
    let is_rolling = sets.len() > 1;
    let allowed = if is_rolling { limits.desired + limits.surge } else { limits.desired };
    if total == allowed || is_rolling && (limits.desired..=allowed).contains(&total) {
        return;
    }
    let mut remaining = allowed - total;
    for set in &sets {
        let delta = (allowed - total).saturating_mul(set.desired) / total;
        let delta = if set.object.uid == largest.object.uid { continue } else { delta };
        remaining -= delta;
        if delta != 0 {
            plan.writes.push(set.scale_to(set.desired + delta, limits));
        }
    }
    record_scaling_event(
        deployment,
        &largest.object.key.name,
        largest.desired,
        largest.desired + remaining,
        plan,
    );
    plan.writes.push(largest.scale_to((largest.desired + remaining).max(0), limits));
}

/// Deletes empty old ReplicaSets beyond `revisionHistoryLimit`.
fn prune_history(deployment: &Value, old: &[ReplicaSetState], plan: &mut Plan) {
    let limit = usize::try_from(deployment["spec"]["revisionHistoryLimit"].as_i64().unwrap_or(10))
        .unwrap_or(0);
    let mut idle: Vec<&ReplicaSetState> = old
        .iter()
        .filter(|set| set.desired == 0 && set.active == 0 && !set.object.is_terminating)
        .collect();
    idle.sort_by_key(|set| set.revision());
    let surplus = idle.len().saturating_sub(limit);
    plan.writes.extend(idle.into_iter().take(surplus).map(|set| Write::delete(&set.object)));
}
