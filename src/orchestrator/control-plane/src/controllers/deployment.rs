//! Deployments: from one template to the next, never with more pods than allowed, never with fewer that are ready.
//!
//! One ReplicaSet for each template. A step changes the wanted numbers so far that the bounds hold whatever the
//! ReplicaSets have done by then: what counts against `maxSurge` is the larger of wanted and present pods, what counts
//! for availability the smaller of wanted and available ones.

mod status;

use std::sync::Arc;

use serde_json::{Map, Value, json};
use tripod_kube_api::{
    meta::{inner, text},
    selector::Selector,
};

use super::workload::{
    HASH, claimed, is_active, is_available, owner_of, share_of, template_hash, without_hash,
};
use crate::{
    cache::{Change, snapshot::World},
    object::{Key, Object},
    registry::Happening,
    resources::{deployments, pods, replica_sets},
    runtime::controller::{Controller, Now, Plan, Write, own, owners},
};

const BY: &str = "deployment-controller";
/// Counts the templates of a Deployment; kubectl reads it for `rollout history` and `undo`.
const REVISION: &str = "deployment.kubernetes.io/revision";
const DESIRED: &str = "deployment.kubernetes.io/desired-replicas";
const MAXIMUM: &str = "deployment.kubernetes.io/max-replicas";
/// Annotations that belong to the Deployment alone.
const OWN: [&str; 5] = [
    "kubectl.kubernetes.io/last-applied-configuration",
    REVISION,
    DESIRED,
    MAXIMUM,
    "deprecated.deployment.rollback.to",
];

/// See the module.
#[derive(Debug)]
pub(super) struct Deployments;

/// A ReplicaSet of a Deployment, with its pods counted.
#[derive(Clone, Debug)]
struct Set {
    object: Arc<Object>,
    value: Value,
    wanted: i64,
    /// Pods that are neither gone nor going.
    present: i64,
    /// Those and the ones on their way out.
    running: i64,
    ready: i64,
    available: i64,
}

impl Set {
    fn of(
        object: &Arc<Object>,
        world: &World,
        min_ready_s: i64,
        now: Now,
        plan: &mut Plan,
    ) -> Self {
        let value = object.value();
        let (mut present, mut running, mut ready, mut available) = (0, 0, 0, 0);
        for pod in world.controlled_by(pods(), &object.uid) {
            running += i64::from(!pod.pod().phase.has_ended());
            if !is_active(pod) {
                continue;
            }
            present += 1;
            ready += i64::from(pod.pod().is_ready);
            match is_available(pod.pod(), min_ready_s, now) {
                Ok(()) => available += 1,
                Err(Some(left)) => plan.look_again(left),
                Err(None) => {}
            }
        }
        let wanted = value["spec"]["replicas"].as_i64().unwrap_or(0);
        Self { object: Arc::clone(object), value, wanted, present, running, ready, available }
    }

    /// As many pods as there may be of it.
    fn most(&self) -> i64 {
        self.wanted.max(self.present)
    }

    /// As many as will be available when it has done what is wanted.
    fn sure(&self) -> i64 {
        self.wanted.min(self.available)
    }

    fn revision(&self) -> i64 {
        self.value["metadata"]["annotations"][REVISION]
            .as_str()
            .and_then(|text| text.parse().ok())
            .unwrap_or(0)
    }

    /// How many pods its Deployment wanted when it was scaled last.
    fn desired(&self) -> Option<i64> {
        self.value["metadata"]["annotations"][DESIRED].as_str()?.parse().ok()
    }

    fn scaled(&self, to: i64, limits: &Limits) -> Write {
        let mut value = self.value.clone();
        value["spec"]["replicas"] = to.into();
        annotate(&mut value, limits);
        Write::update(&self.object, value)
    }
}

/// Numbers that a rollout keeps to.
#[derive(Clone, Copy, Debug)]
struct Limits {
    wanted: i64,
    surge: i64,
    unavailable: i64,
}

impl Limits {
    fn of(deployment: &Value) -> Self {
        let wanted = deployment["spec"]["replicas"].as_i64().unwrap_or(1);
        let strategy = &deployment["spec"]["strategy"];
        if text(strategy, "type") == "Recreate" {
            return Self { wanted, surge: 0, unavailable: wanted };
        }
        let rolling = &strategy["rollingUpdate"];
        let surge = share_of(&rolling["maxSurge"], wanted, true);
        let unavailable = share_of(&rolling["maxUnavailable"], wanted, false).min(wanted);
        // Both zero by rounding: one must give.
        let unavailable = if surge == 0 && unavailable == 0 { 1 } else { unavailable };
        Self { wanted, surge, unavailable }
    }
}

fn annotate(set: &mut Value, limits: &Limits) {
    let annotations = inner(&mut set["metadata"], "annotations");
    annotations.insert(DESIRED.to_owned(), limits.wanted.to_string().into());
    annotations.insert(MAXIMUM.to_owned(), (limits.wanted + limits.surge).to_string().into());
}

impl Controller for Deployments {
    fn name(&self) -> &'static str {
        BY
    }

    fn touched(&self, change: &Change, world: &World) -> Vec<Key> {
        let mut keys = owners(change, deployments());
        keys.extend(own(change, deployments()));
        // Pods belong to a ReplicaSet, and that to a Deployment.
        for object in [&change.before, &change.now]
            .into_iter()
            .flatten()
            .filter(|object| object.pod.is_some())
        {
            let set = object.controller().and_then(|owner| world.of_uid(&owner.uid));
            let owner =
                set.and_then(|set| set.controller()).filter(|owner| &*owner.kind == "Deployment");
            keys.extend(owner.map(|owner| Key::new(&object.key.namespace, &owner.name)));
        }
        // A set of nobody may be what a Deployment of its namespace lacks.
        let alone = change.now.as_ref().filter(|now| {
            now.resource.kind == "ReplicaSet" && now.controller().is_none() && !now.is_terminating
        });
        if let Some(set) = alone {
            let all = world.of_namespace(deployments(), &set.key.namespace);
            keys.extend(all.map(|one| one.key.clone()));
        }
        keys.dedup();
        keys
    }

    fn reconcile(&self, key: &Key, world: &World, now: Now) -> Plan {
        let mut plan = Plan::default();
        let Some(object) = world.get(deployments(), key) else { return plan };
        let deployment = object.value();
        let Some(selector) =
            Selector::of_object(&deployment["spec"]["selector"]).filter(|one| !one.is_empty())
        else {
            return plan;
        };
        let (owned, writes) = claimed(replica_sets(), object, &selector, world);
        if !writes.is_empty() {
            // Whose sets they are decides what is to be done.
            return writes.into();
        }
        let min_ready_s = deployment["spec"]["minReadySeconds"].as_i64().unwrap_or(0);
        let sets: Vec<Set> =
            owned.into_iter().map(|set| Set::of(set, world, min_ready_s, now, &mut plan)).collect();
        let template = &deployment["spec"]["template"];
        let is_new = |set: &Set| without_hash(&set.value["spec"]["template"]) == *template;
        // The oldest, if two are alike.
        let newest = sets.iter().filter(|set| is_new(set)).min_by_key(|set| set.object.revision);
        let newest = newest.map(|set| set.object.uid.clone());
        let (new, old): (Vec<Set>, Vec<Set>) =
            sets.into_iter().partition(|set| newest.as_ref() == Some(&set.object.uid));
        let new = new.into_iter().next();
        let limits = Limits::of(&deployment);
        if !object.is_terminating {
            if deployment["spec"]["paused"] == true {
                scale_as_it_is(&deployment, new.as_ref(), &old, &limits, &mut plan);
            } else if let Some(new) = &new {
                adopt(&deployment, new, &old, &mut plan);
                if plan.writes.is_empty() {
                    share_out(&deployment, new, &old, &limits, &mut plan);
                }
                if plan.writes.is_empty() {
                    roll(&deployment, new, &old, &limits, &mut plan);
                }
                if plan.writes.is_empty() {
                    forget(&deployment, &old, &mut plan);
                }
            } else {
                let set = founded(object, &deployment, &old, &limits);
                let name = text(&set, "metadata.name");
                if world.get(replica_sets(), &Key::new(&key.namespace, name)).is_some() {
                    // Somebody else's: with another count the same template has another name.
                    let mut next = deployment;
                    let count = next["status"]["collisionCount"].as_i64().unwrap_or(0) + 1;
                    inner(&mut next, "status").insert("collisionCount".to_owned(), count.into());
                    return vec![Write::status(object, next)].into();
                }
                let size = set["spec"]["replicas"].as_i64().unwrap_or(0);
                if size > 0 {
                    scaled_up(&deployment, name, 0, size, &mut plan);
                }
                let namespace = key.namespace.to_string();
                plan.writes.push(Write::Create {
                    resource: replica_sets(),
                    namespace,
                    object: set,
                });
            }
        }
        status::update(object, deployment, new.as_ref(), &old, &limits, now, &mut plan);
        plan
    }
}

/// The highest revision of these sets.
fn latest(sets: &[Set]) -> i64 {
    sets.iter().map(Set::revision).max().unwrap_or(0)
}

/// The hash of a Deployment's template, as its ReplicaSet has it.
fn hash_of(deployment: &Value) -> String {
    let collisions = deployment["status"]["collisionCount"].as_i64().unwrap_or(0);
    template_hash(&deployment["spec"]["template"], collisions)
}

fn name_of_set(deployment: &Value) -> String {
    format!("{}-{}", text(deployment, "metadata.name"), hash_of(deployment))
}

/// The ReplicaSet of a new template.
fn founded(object: &Arc<Object>, deployment: &Value, old: &[Set], limits: &Limits) -> Value {
    let hash = hash_of(deployment);
    let mut template = deployment["spec"]["template"].clone();
    inner(inner_of(&mut template, "metadata"), "labels")
        .insert(HASH.to_owned(), hash.clone().into());
    let mut selector = deployment["spec"]["selector"].clone();
    inner(&mut selector, "matchLabels").insert(HASH.to_owned(), hash.clone().into());
    let mut annotations = shared_annotations(deployment);
    annotations.insert(REVISION.to_owned(), latest(old).saturating_add(1).to_string().into());
    let size = first_size(deployment, old, limits);
    let mut set = json!({
        "metadata": {
            "name": name_of_set(deployment), "labels": template["metadata"]["labels"],
            "annotations": annotations, "ownerReferences": [owner_of(object)],
        },
        "spec": { "replicas": size, "selector": selector, "template": template },
    });
    if let Some(seconds) = deployment["spec"].get("minReadySeconds") {
        set["spec"]["minReadySeconds"] = seconds.clone();
    }
    annotate(&mut set, limits);
    set
}

fn inner_of<'a>(value: &'a mut Value, key: &str) -> &'a mut Value {
    inner(value, key);
    &mut value[key]
}

/// How many pods a new set begins with.
fn first_size(deployment: &Value, old: &[Set], limits: &Limits) -> i64 {
    if text(deployment, "spec.strategy.type") == "Recreate" {
        return if old.iter().all(|set| set.wanted + set.running == 0) { limits.wanted } else { 0 };
    }
    let present: i64 = old.iter().map(Set::most).sum();
    (limits.wanted + limits.surge - present).clamp(0, limits.wanted)
}

fn scaled_up(deployment: &Value, set: &str, from: i64, to: i64, plan: &mut Plan) {
    let way = if to > from { "up" } else { "down" };
    let text = format!("Scaled {way} replica set {set} from {from} to {to}");
    plan.happenings.push(Happening::normal(deployment, BY, "ScalingReplicaSet", text));
}

/// What a Deployment says of itself, why it was changed for example, belongs to its newest set, too.
fn shared_annotations(deployment: &Value) -> Map<String, Value> {
    let mut annotations =
        deployment["metadata"]["annotations"].as_object().cloned().unwrap_or_default();
    annotations.retain(|key, _| !OWN.contains(&key.as_str()));
    annotations
}

/// A template that comes back becomes the latest revision, and has what its Deployment says of it.
fn adopt(deployment: &Value, new: &Set, old: &[Set], plan: &mut Plan) {
    let mut wanted = shared_annotations(deployment);
    let revision = latest(old).saturating_add(1).max(new.revision());
    wanted.insert(REVISION.to_owned(), revision.to_string().into());
    let known = &new.value["metadata"]["annotations"];
    if wanted.iter().any(|(key, value)| known[key] != *value) {
        let mut value = new.value.clone();
        inner(&mut value["metadata"], "annotations").extend(wanted);
        plan.writes.push(Write::update(&new.object, value));
    }
}

/// More pods are wanted in the middle of a rollout: each set gets its share, lest a template that never becomes ready
/// gets them all.
fn share_out(deployment: &Value, new: &Set, old: &[Set], limits: &Limits, plan: &mut Plan) {
    let mut sets: Vec<&Set> =
        std::iter::once(new).chain(old).filter(|set| set.wanted > 0).collect();
    let knows_less = |set: &&Set| set.desired().is_some_and(|known| known < limits.wanted);
    let recreates = text(deployment, "spec.strategy.type") == "Recreate";
    if recreates || sets.len() < 2 || !sets.iter().any(knows_less) {
        return;
    }
    let total: i64 = sets.iter().map(|set| set.wanted).sum();
    let allowed = limits.wanted + limits.surge;
    let others: i64 = old.iter().map(Set::most).sum();
    let mut left = (allowed - others - new.most()).max(0);
    sets.sort_by_key(|set| std::cmp::Reverse((set.wanted, set.revision())));
    let mut shares = Vec::new();
    for set in &sets {
        // Rounded to the nearest.
        let share = (set.wanted * allowed).saturating_add(total / 2) / total - set.wanted;
        let share = share.clamp(0, left);
        left -= share;
        shares.push(share);
    }
    // What rounding leaves goes to the largest.
    shares[0] += left;
    for (set, share) in sets.into_iter().zip(shares) {
        let target = set.wanted + share;
        if share > 0 {
            scaled_up(deployment, &set.object.key.name, set.wanted, target, plan);
        }
        plan.writes.push(set.scaled(target, limits));
    }
}

/// One step from old sets to the new one.
fn roll(deployment: &Value, new: &Set, old: &[Set], limits: &Limits, plan: &mut Plan) {
    let recreates = text(deployment, "spec.strategy.type") == "Recreate";
    let others: i64 = old.iter().map(Set::most).sum();
    let must_wait = recreates && old.iter().any(|set| set.wanted + set.running > 0);
    let room = if must_wait { 0 } else { limits.wanted + limits.surge - others };
    let target = room.clamp(0, limits.wanted);
    // Never down because others are still there: only because fewer are wanted.
    let target = target.max(new.wanted.min(limits.wanted));
    if target != new.wanted {
        scaled_up(deployment, &new.object.key.name, new.wanted, target, plan);
        plan.writes.push(new.scaled(target, limits));
    }
    shrink(deployment, new, old, limits, recreates, plan);
}

/// Takes from the old sets what is not needed for the pods that must be available.
fn shrink(
    deployment: &Value,
    new: &Set,
    old: &[Set],
    limits: &Limits,
    recreates: bool,
    plan: &mut Plan,
) {
    let needed = limits.wanted - limits.unavailable;
    let (mut spare, mut useless_max) = (i64::MAX, i64::MAX);
    if !recreates {
        spare = new.sure() + old.iter().map(Set::sure).sum::<i64>() - needed;
        // Old pods that may still become ready are not given up for new ones that are not either.
        let all = new.wanted + old.iter().map(|set| set.wanted).sum::<i64>();
        useless_max = all - needed - (new.wanted - new.available).max(0);
        if useless_max <= 0 {
            return;
        }
    }
    let mut old: Vec<&Set> = old.iter().filter(|set| set.wanted > 0).collect();
    old.sort_by_key(|set| set.revision());
    for set in old {
        // Pods that are not available help nobody.
        let useless = (set.wanted - set.available).clamp(0, useless_max);
        useless_max -= useless;
        let useful = (set.wanted - useless).min(spare.max(0));
        spare = spare.saturating_sub(useful);
        let target = set.wanted - useless - useful;
        if target < set.wanted {
            scaled_up(deployment, &set.object.key.name, set.wanted, target, plan);
            plan.writes.push(set.scaled(target, limits));
        }
    }
}

/// A paused Deployment still has the number of pods that is wanted, in the proportions that it has.
fn scale_as_it_is(
    deployment: &Value,
    new: Option<&Set>,
    old: &[Set],
    limits: &Limits,
    plan: &mut Plan,
) {
    let sets: Vec<&Set> = new.into_iter().chain(old).filter(|set| set.wanted > 0).collect();
    let total: i64 = sets.iter().map(|set| set.wanted).sum();
    let Some(largest) = sets.iter().max_by_key(|set| set.wanted) else {
        // Nothing runs: the newest one grows.
        let newest = new.or(old.iter().max_by_key(|set| set.revision()));
        if let Some(newest) = newest.filter(|_| limits.wanted > 0) {
            plan.writes.push(newest.scaled(limits.wanted, limits));
        }
        return;
    };
    let rolls = sets.len() > 1;
    let allowed = if rolls { limits.wanted + limits.surge } else { limits.wanted };
    if total == allowed || rolls && (limits.wanted..=allowed).contains(&total) {
        return;
    }
    let mut left = allowed - total;
    for set in &sets {
        let part = (allowed - total).saturating_mul(set.wanted) / total;
        let part = if set.object.uid == largest.object.uid { continue } else { part };
        left -= part;
        if part != 0 {
            plan.writes.push(set.scaled(set.wanted + part, limits));
        }
    }
    scaled_up(deployment, &largest.object.key.name, largest.wanted, largest.wanted + left, plan);
    plan.writes.push(largest.scaled((largest.wanted + left).max(0), limits));
}

/// Deletes old sets beyond the history that is kept, once the new one is complete.
fn forget(deployment: &Value, old: &[Set], plan: &mut Plan) {
    let kept = usize::try_from(deployment["spec"]["revisionHistoryLimit"].as_i64().unwrap_or(10))
        .unwrap_or(0);
    let mut idle: Vec<&Set> = old
        .iter()
        .filter(|set| set.wanted == 0 && set.present == 0 && !set.object.is_terminating)
        .collect();
    idle.sort_by_key(|set| set.revision());
    let surplus = idle.len().saturating_sub(kept);
    plan.writes.extend(idle.into_iter().take(surplus).map(|set| Write::delete(&set.object)));
}
