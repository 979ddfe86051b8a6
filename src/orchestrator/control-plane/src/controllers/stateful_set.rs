//! StatefulSets: pods with a number each, made in order and replaced under their names.
//!
//! One step at a time unless the set asks for `Parallel`: the next pod waits until those before it are available, the
//! last one goes first, and an update begins at the highest number.

use std::{sync::Arc, time::Duration};

use serde_json::{Value, json};
use tripod_kube_api::{
    meta::{inner, items, text},
    selector::Selector,
    status::Status,
};

use super::{
    create_budget::CreateBudget,
    workload::{
        REVISION, claimed, is_active, is_available, owner_of, pod_of, remember, tell_refusal,
        template_hash,
    },
};
use crate::{
    cache::{Change, snapshot::World},
    object::{Key, Object},
    registry::Happening,
    resources::{claims, controller_revisions, pods, stateful_sets},
    runtime::controller::{Controller, Now, Plan, Write, own, owners},
};

const BY: &str = "statefulset-controller";
const POD_NAME: &str = "statefulset.kubernetes.io/pod-name";
const POD_INDEX: &str = "apps.kubernetes.io/pod-index";
/// Pause before a claim is looked at again that was deleted and is still there.
const GOING: Duration = Duration::from_secs(1);

/// The name of a pod's own claim.
fn claim_name(volume: &str, pod: &str) -> String {
    format!("{volume}-{pod}")
}

/// See the module.
#[derive(Debug)]
pub(super) struct StatefulSets;

/// A set as it is to be looked at.
struct Set<'a> {
    object: &'a Arc<Object>,
    value: &'a Value,
    world: &'a World,
    now: Now,
    /// Names of the templates: of the last complete rollout, and the one that is wanted.
    current: String,
    updated: String,
    /// The first number and the one behind the last.
    numbers: std::ops::Range<i64>,
    /// Pods of the set by number.
    pods: Vec<(i64, &'a Arc<Object>)>,
}

impl Controller for StatefulSets {
    fn name(&self) -> &'static str {
        BY
    }

    fn touched(&self, change: &Change, _world: &World) -> Vec<Key> {
        let mut keys = owners(change, stateful_sets());
        keys.extend(own(change, stateful_sets()));
        keys
    }

    fn reconcile(&self, key: &Key, world: &World, now: Now) -> Plan {
        let Some(object) = world.get(stateful_sets(), key) else { return Plan::default() };
        let value = object.value();
        let hash = template_hash(&value["spec"]["template"], 0);
        let updated = format!("{}-{hash}", key.name);
        let known = text(&value, "status.currentRevision");
        let first = value["spec"]["ordinals"]["start"].as_i64().unwrap_or(0);
        let number = |pod: &str| pod.strip_prefix(&*key.name)?.strip_prefix('-')?.parse().ok();
        let Some(selector) = Selector::of_object(&value["spec"]["selector"]) else {
            return Plan::default();
        };
        let (claimed, mut changes) = claimed(pods(), object, &selector, world);
        // Of pods that nobody controls only those with a name of the set are taken in.
        changes.retain(|change| match change {
            Write::Update { object, .. } => number(text(object, "metadata.name")).is_some(),
            _ => true,
        });
        if !changes.is_empty() {
            return changes.into();
        }
        let mut pods: Vec<(i64, &Arc<Object>)> =
            claimed.into_iter().filter_map(|pod| Some((number(&pod.key.name)?, pod))).collect();
        pods.sort_by_key(|(number, _)| *number);
        let set = Set {
            object,
            value: &value,
            world,
            now,
            current: if known.is_empty() { updated.clone() } else { known.to_owned() },
            updated,
            numbers: first..first + value["spec"]["replicas"].as_i64().unwrap_or(1),
            pods,
        };
        let mut plan = Plan::default();
        if !object.is_terminating {
            remember(object, &value, &hash, world, &mut plan);
            set.keep_claims(&mut plan);
            // Before a pod goes its claims must know whether they go with it.
            if plan.writes.is_empty() {
                set.advance(&mut plan);
            }
        }
        set.report(&mut plan);
        plan
    }

    fn refused(&self, key: &Key, world: &World, _now: Now, why: &Status) -> Plan {
        tell_refusal(stateful_sets(), key, world, BY, why)
    }
}

impl Set<'_> {
    fn is_updated(&self, pod: &Object) -> bool {
        pod.label(REVISION) == Some(&self.updated)
    }

    fn min_ready_s(&self) -> i64 {
        self.value["spec"]["minReadySeconds"].as_i64().unwrap_or(0)
    }

    fn tell(&self, reason: &'static str, text: String, plan: &mut Plan) {
        plan.happenings.push(Happening::normal(self.value, BY, reason, text));
    }

    fn remove(&self, pod: &Object, plan: &mut Plan) {
        let (name, set) = (&pod.key.name, &self.object.key.name);
        let text = format!("delete Pod {name} in StatefulSet {set} successful");
        self.tell("SuccessfulDelete", text, plan);
        plan.writes.push(Write::delete(pod));
    }

    /// Claims go with the set, or with a pod that is no longer wanted, if the set says so: then that one owns them.
    fn keep_claims(&self, plan: &mut Plan) {
        let policy = &self.value["spec"]["persistentVolumeClaimRetentionPolicy"];
        let deletes = |when: &str| text(policy, when) == "Delete";
        for (number, pod) in &self.pods {
            let with_pod = deletes("whenScaled") && !self.numbers.contains(number);
            let with_set = deletes("whenDeleted") && !with_pod;
            for template in items(self.value, "spec.volumeClaimTemplates") {
                let name = format!("{}-{}", text(template, "metadata.name"), pod.key.name);
                let place = Key::new(&self.object.key.namespace, &name);
                let Some(claim) = self.world.get(claims(), &place) else { continue };
                let owned = |by: &Object| claim.owners.iter().any(|owner| owner.uid == by.uid);
                if (owned(pod), owned(self.object)) == (with_pod, with_set) {
                    continue;
                }
                let mut changed = claim.value();
                let mut owners: Vec<Value> =
                    items(&changed, "metadata.ownerReferences").cloned().collect();
                owners.retain(|one| one["uid"] != *pod.uid && one["uid"] != *self.object.uid);
                owners.extend(with_pod.then(|| owner_of(pod)));
                owners.extend(with_set.then(|| owner_of(self.object)));
                inner(&mut changed, "metadata").insert("ownerReferences".to_owned(), owners.into());
                plan.writes.push(Write::update(claim, changed));
            }
        }
    }

    /// The next step towards what is wanted.
    fn advance(&self, plan: &mut Plan) {
        let in_order = text(self.value, "spec.podManagementPolicy") != "Parallel";
        let mut budget = CreateBudget::default();
        for number in self.numbers.clone() {
            if budget.is_exhausted(plan) {
                return;
            }
            let position = self.pods.binary_search_by_key(&number, |(ordinal, _)| *ordinal);
            let found = position.ok().map(|position| self.pods[position].1);
            let waits = match found {
                None => {
                    self.make(number, &mut budget, plan);
                    true
                }
                Some(pod) if pod.is_terminating => true,
                Some(pod) if pod.pod().phase.has_ended() => {
                    self.remove(pod, plan);
                    true
                }
                Some(pod) => match is_available(pod.pod(), self.min_ready_s(), self.now) {
                    Ok(()) => false,
                    Err(left) => {
                        left.into_iter().for_each(|left| plan.look_again(left));
                        true
                    }
                },
            };
            if waits && in_order {
                return;
            }
        }
        let mut surplus =
            self.pods.iter().rev().filter(|(number, _)| !self.numbers.contains(number)).peekable();
        if surplus.peek().is_some() {
            for (_, pod) in surplus {
                if !pod.is_terminating {
                    self.remove(pod, plan);
                }
                if in_order {
                    return;
                }
            }
            return;
        }
        self.update(plan);
    }

    /// Replaces the last pod of an old template, if all behind it are well.
    fn update(&self, plan: &mut Plan) {
        let strategy = &self.value["spec"]["updateStrategy"];
        if text(strategy, "type") != "RollingUpdate" {
            return;
        }
        let kept =
            self.numbers.start + strategy["rollingUpdate"]["partition"].as_i64().unwrap_or(0);
        // One that was just made is not well yet.
        let is_there = |number: i64| self.pods.iter().any(|(known, _)| *known == number);
        if !(kept.max(self.numbers.start)..self.numbers.end).all(is_there) {
            return;
        }
        for (_, pod) in self.pods.iter().rev().filter(|(number, _)| *number >= kept) {
            if !self.is_updated(pod) && !pod.is_terminating {
                self.remove(pod, plan);
                return;
            }
            if pod.is_terminating || is_available(pod.pod(), self.min_ready_s(), self.now).is_err()
            {
                return;
            }
        }
    }

    /// The template of a number: during an update the low ones keep the old one.
    fn template(&self, number: i64) -> (Value, &str) {
        let strategy = &self.value["spec"]["updateStrategy"];
        let partition =
            strategy["rollingUpdate"]["partition"].as_i64().filter(|partition| *partition > 0);
        let old = self
            .pods
            .iter()
            .filter(|(_, pod)| is_active(pod) && pod.label(REVISION) == Some(&self.current));
        let old = partition.unwrap_or_else(|| i64::try_from(old.count()).unwrap_or(0));
        let is_old = self.current != self.updated && number < self.numbers.start + old;
        let place = Key::new(&self.object.key.namespace, &self.current);
        let revision = self.world.get(controller_revisions(), &place).filter(|_| is_old);
        match revision.map(|revision| revision.value()["data"]["spec"]["template"].take()) {
            Some(Value::Object(mut template)) => {
                template.remove("$patch");
                (Value::Object(template), &self.current)
            }
            _ => (self.value["spec"]["template"].clone(), &self.updated),
        }
    }

    /// Makes the pod of a number with its claims, or takes in one that nobody controls.
    fn make(&self, number: i64, budget: &mut CreateBudget, plan: &mut Plan) {
        let namespace = &*self.object.key.namespace;
        let name = format!("{}-{number}", self.object.key.name);
        let place = Key::new(namespace, &name);
        if let Some(known) = self.world.get(pods(), &place) {
            let selector = Selector::of_object(&self.value["spec"]["selector"]);
            let fits = selector.is_some_and(|selector| selector.matches(|key| known.label(key)));
            if known.controller().is_none() && fits && !known.is_terminating {
                let mut taken = known.value();
                inner(&mut taken, "metadata")
                    .insert("ownerReferences".to_owned(), json!([owner_of(self.object)]));
                plan.writes.push(Write::update(known, taken));
            }
            return;
        }
        let own = items(self.value, "spec.volumeClaimTemplates")
            .map(|claim| claim_name(text(claim, "metadata.name"), &name));
        let mut known =
            own.filter_map(|name| self.world.get(claims(), &Key::new(namespace, &name)));
        if known.any(|claim| claim.is_terminating) {
            // The pod gets a new one, once the old one is gone.
            plan.look_again(GOING);
            return;
        }
        let (template, revision) = self.template(number);
        let mut pod = pod_of(&template, self.object);
        let meta = inner(&mut pod, "metadata");
        meta.remove("generateName");
        meta.insert("name".to_owned(), name.clone().into());
        let labels = inner(&mut pod["metadata"], "labels");
        labels.insert(REVISION.to_owned(), revision.into());
        labels.insert(POD_NAME.to_owned(), name.clone().into());
        labels.insert(POD_INDEX.to_owned(), number.to_string().into());
        let spec = inner(&mut pod, "spec");
        spec.insert("hostname".to_owned(), name.clone().into());
        let service = text(self.value, "spec.serviceName");
        if !service.is_empty() {
            spec.insert("subdomain".to_owned(), service.into());
        }
        for claim in items(self.value, "spec.volumeClaimTemplates") {
            if budget.is_exhausted(plan) {
                return;
            }
            self.claim(claim, &name, &mut pod, plan);
        }
        plan.writes.push(Write::Create {
            resource: pods(),
            namespace: namespace.to_owned(),
            object: pod,
        });
    }

    /// A claim of the pod's own, which outlives it.
    fn claim(&self, template: &Value, pod_name: &str, pod: &mut Value, plan: &mut Plan) {
        let namespace = self.object.key.namespace.to_string();
        let volume = text(template, "metadata.name");
        let name = claim_name(volume, pod_name);
        if self.world.get(claims(), &Key::new(&namespace, &name)).is_none() {
            let labels = &self.value["spec"]["selector"]["matchLabels"];
            let mut claim = json!({ "metadata": template["metadata"], "spec": template["spec"] });
            claim["metadata"]["name"] = name.clone().into();
            for (key, value) in labels.as_object().into_iter().flatten() {
                inner(&mut claim["metadata"], "labels").insert(key.clone(), value.clone());
            }
            let set = &self.object.key.name;
            let text = format!("create Claim {name} Pod {pod_name} in StatefulSet {set} success");
            self.tell("SuccessfulCreate", text, plan);
            plan.writes.push(Write::Create { resource: claims(), namespace, object: claim });
        }
        let volumes = inner(pod, "spec").entry("volumes").or_insert_with(|| json!([]));
        if let Value::Array(volumes) = volumes {
            volumes.retain(|one| one["name"] != volume);
            volumes.push(json!({ "name": volume, "persistentVolumeClaim": { "claimName": name } }));
        }
    }

    fn report(&self, plan: &mut Plan) {
        let live = || self.pods.iter().map(|(_, pod)| *pod).filter(|pod| is_active(pod));
        let is_well =
            |pod: &&Arc<Object>| is_available(pod.pod(), self.min_ready_s(), self.now).is_ok();
        let updated = live().filter(|pod| self.is_updated(pod)).count();
        let (ready, available) =
            (live().filter(|pod| pod.pod().is_ready).count(), live().filter(is_well).count());
        let wanted = usize::try_from(self.numbers.end - self.numbers.start).unwrap_or(0);
        let is_complete = updated == wanted && ready == wanted && self.pods.len() == wanted;
        let current = if is_complete { &self.updated } else { &self.current };
        let mut status = json!({
            "observedGeneration": self.value["metadata"]["generation"], "replicas": self.pods.len(),
            "availableReplicas": available, "collisionCount": 0,
            "currentRevision": current, "updateRevision": self.updated,
        });
        let of_current = live().filter(|pod| pod.label(REVISION) == Some(current)).count();
        for (field, count) in [
            ("readyReplicas", ready),
            ("currentReplicas", of_current),
            ("updatedReplicas", updated),
        ] {
            if count > 0 {
                status[field] = count.into();
            }
        }
        if self.value["status"] != status {
            let mut changed = self.value.clone();
            changed["status"] = status;
            plan.writes.push(Write::status(self.object, changed));
        }
    }
}
