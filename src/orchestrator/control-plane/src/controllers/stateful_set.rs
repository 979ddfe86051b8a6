//! The StatefulSet controller, which manages pods with stable ordinals and names.
//!
//! Unless the pod management policy is `Parallel`, a pod is created only when its predecessors are
//! available. Scale-down and updates start at the highest ordinal.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use serde_json::{Value, json};
use tripod_kube_api::{
    meta::{child_object_mut, items, text},
    selector::Selector,
    status::Status,
};

use super::{
    workload::{
        REVISION_HASH_LABEL, claim_eligible_objects, controller_ref, is_active, is_available,
        pod_from_template, report_failed_create, sync_revision_history, template_hash,
    },
    write_budget::WriteBudget,
};
use crate::{
    cache::{Change, snapshot::Snapshot},
    object::{Key, Object},
    registry::Event,
    resources::{claims, controller_revisions, pods, stateful_sets},
    runtime::controller::{Controller, Now, Plan, Write, key_if_kind, owner_keys},
};

const COMPONENT: &str = "statefulset-controller";
const POD_NAME: &str = "statefulset.kubernetes.io/pod-name";
const POD_INDEX: &str = "apps.kubernetes.io/pod-index";
/// How often to check whether a terminating claim has been deleted.
const CLAIM_DELETION_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the name of a pod's claim for a volume claim template.
fn claim_name(volume: &str, pod: &str) -> String {
    format!("{volume}-{pod}")
}

#[derive(Debug)]
pub(super) struct StatefulSetController;

/// A StatefulSet and its pods during one reconcile.
struct SetState<'a> {
    object: &'a Arc<Object>,
    value: &'a Value,
    snapshot: &'a Snapshot,
    now: Now,
    /// Revision names of the last complete rollout and of the desired template.
    current: String,
    updated: String,
    /// The desired ordinals.
    ordinals: std::ops::Range<i64>,
    /// The set's pods, sorted by ordinal.
    pods: Vec<(i64, &'a Arc<Object>)>,
}

impl Controller for StatefulSetController {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn keys_to_reconcile(&self, change: &Change, _snapshot: &Snapshot) -> Vec<Key> {
        let mut keys = owner_keys(change, stateful_sets());
        keys.extend(key_if_kind(change, stateful_sets()));
        keys
    }

    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, now: Now) -> Plan {
        let Some(object) = snapshot.get(stateful_sets(), key) else { return Plan::default() };
        let value = object.value();
        let hash = template_hash(&value["spec"]["template"], 0);
        let updated = format!("{}-{hash}", key.name);
        let existing = text(&value, "status.currentRevision");
        let first = value["spec"]["ordinals"]["start"].as_i64().unwrap_or(0);
        let parse_ordinal =
            |pod: &str| pod.strip_prefix(&*key.name)?.strip_prefix('-')?.parse().ok();
        let Some(selector) = Selector::from_label_selector(&value["spec"]["selector"]) else {
            return Plan::default();
        };
        // Adopt only orphans whose names match the set's naming scheme.
        let has_ordinal = |pod: &Object| parse_ordinal(&pod.key.name).is_some();
        let (claimed, changes) =
            claim_eligible_objects(pods(), object, &selector, snapshot, has_ordinal);
        if !changes.is_empty() {
            return changes.into();
        }
        let mut pods: Vec<(i64, &Arc<Object>)> = claimed
            .into_iter()
            .filter_map(|pod| Some((parse_ordinal(&pod.key.name)?, pod)))
            .collect();
        pods.sort_by_key(|(ordinal, _)| *ordinal);
        let set = SetState {
            object,
            value: &value,
            snapshot,
            now,
            current: if existing.is_empty() { updated.clone() } else { existing.to_owned() },
            updated,
            ordinals: first..first + value["spec"]["replicas"].as_i64().unwrap_or(1),
            pods,
        };
        let mut plan = Plan::default();
        if !object.is_terminating {
            sync_revision_history(object, &value, &hash, snapshot, &mut plan);
            set.sync_claim_owners(&mut plan);
            // Claim ownership must be up to date before any pod is deleted.
            if plan.writes.is_empty() {
                set.sync_pods(&mut plan);
            }
        }
        set.update_status(&mut plan);
        plan
    }

    fn on_write_rejected(
        &mut self,
        key: &Key,
        snapshot: &Snapshot,
        _now: Now,
        error: &Status,
    ) -> Plan {
        report_failed_create(stateful_sets(), key, snapshot, COMPONENT, error)
    }
}

impl SetState<'_> {
    fn is_updated(&self, pod: &Object) -> bool {
        pod.label(REVISION_HASH_LABEL) == Some(&self.updated)
    }

    fn min_ready_s(&self) -> i64 {
        self.value["spec"]["minReadySeconds"].as_i64().unwrap_or(0)
    }

    fn record_event(&self, reason: &'static str, text: String, plan: &mut Plan) {
        plan.events.push(Event::normal(self.value, COMPONENT, reason, text));
    }

    fn delete_pod(&self, pod: &Object, plan: &mut Plan) {
        let (name, set) = (&pod.key.name, &self.object.key.name);
        let text = format!("delete Pod {name} in StatefulSet {set} successful");
        self.record_event("SuccessfulDelete", text, plan);
        plan.writes.push(Write::delete(pod));
    }

    /// Implements the claim retention policy by making the set or a scaled-down pod the owner of a
    /// claim.
    fn sync_claim_owners(&self, plan: &mut Plan) {
        let policy = &self.value["spec"]["persistentVolumeClaimRetentionPolicy"];
        let deletes = |when: &str| text(policy, when) == "Delete";
        let mut budget = WriteBudget::default();
        for (ordinal, pod) in &self.pods {
            let owned_by_pod = deletes("whenScaled") && !self.ordinals.contains(ordinal);
            let owned_by_set = deletes("whenDeleted") && !owned_by_pod;
            for template in items(self.value, "spec.volumeClaimTemplates") {
                let name = format!("{}-{}", text(template, "metadata.name"), pod.key.name);
                let key = Key::new(&self.object.key.namespace, &name);
                let Some(claim) = self.snapshot.get(claims(), &key) else { continue };
                let is_owned_by =
                    |object: &Object| claim.owners.iter().any(|owner| owner.uid == object.uid);
                if (is_owned_by(pod), is_owned_by(self.object)) == (owned_by_pod, owned_by_set) {
                    continue;
                }
                if budget.is_exhausted(plan) {
                    return;
                }
                let mut changed = claim.value();
                let mut owners: Vec<Value> =
                    items(&changed, "metadata.ownerReferences").cloned().collect();
                owners.retain(|entry| entry["uid"] != *pod.uid && entry["uid"] != *self.object.uid);
                owners.extend(owned_by_pod.then(|| controller_ref(pod)));
                owners.extend(owned_by_set.then(|| controller_ref(self.object)));
                child_object_mut(&mut changed, "metadata")
                    .insert("ownerReferences".to_owned(), owners.into());
                plan.writes.push(Write::update(claim, changed));
            }
        }
    }

    /// Takes the next step toward the desired state.
    fn sync_pods(&self, plan: &mut Plan) {
        let in_order = text(self.value, "spec.podManagementPolicy") != "Parallel";
        let mut budget = WriteBudget::default();
        for ordinal in self.ordinals.clone() {
            if budget.is_exhausted(plan) {
                // Surplus pods may hold the quota that the new pods need, so still delete them.
                break;
            }
            let position = self.pods.binary_search_by_key(&ordinal, |(ordinal, _)| *ordinal);
            let found = position.ok().map(|position| self.pods[position].1);
            let is_blocking = match found {
                None => {
                    self.create_pod(ordinal, &mut budget, plan);
                    true
                }
                Some(pod) if pod.is_terminating => true,
                Some(pod) if pod.pod().phase.is_terminal() => {
                    self.delete_pod(pod, plan);
                    true
                }
                Some(pod) => match is_available(pod.pod(), self.min_ready_s(), self.now) {
                    Ok(()) => false,
                    Err(remaining) => {
                        remaining.into_iter().for_each(|remaining| plan.requeue_after(remaining));
                        true
                    }
                },
            };
            if is_blocking && in_order {
                return;
            }
        }
        let mut surplus = self
            .pods
            .iter()
            .rev()
            .filter(|(ordinal, _)| !self.ordinals.contains(ordinal))
            .peekable();
        if surplus.peek().is_some() {
            for (_, pod) in surplus {
                if !pod.is_terminating {
                    self.delete_pod(pod, plan);
                }
                if in_order {
                    return;
                }
            }
            return;
        }
        self.rolling_update(plan);
    }

    /// Deletes the highest outdated pod if all pods with higher ordinals are available.
    fn rolling_update(&self, plan: &mut Plan) {
        let strategy = &self.value["spec"]["updateStrategy"];
        if text(strategy, "type") != "RollingUpdate" {
            return;
        }
        let partition =
            self.ordinals.start + strategy["rollingUpdate"]["partition"].as_i64().unwrap_or(0);
        // A pod that is still being created is not available.
        let exists = |ordinal: i64| self.pods.iter().any(|(existing, _)| *existing == ordinal);
        if !(partition.max(self.ordinals.start)..self.ordinals.end).all(exists) {
            return;
        }
        for (_, pod) in self.pods.iter().rev().filter(|(ordinal, _)| *ordinal >= partition) {
            if !self.is_updated(pod) && !pod.is_terminating {
                self.delete_pod(pod, plan);
                return;
            }
            if pod.is_terminating || is_available(pod.pod(), self.min_ready_s(), self.now).is_err()
            {
                return;
            }
        }
    }

    /// Returns the template and revision for an ordinal. During an update, low ordinals keep the
    /// current revision.
    fn template(&self, ordinal: i64) -> (Value, &str) {
        let strategy = &self.value["spec"]["updateStrategy"];
        let partition =
            strategy["rollingUpdate"]["partition"].as_i64().filter(|partition| *partition > 0);
        let old = self.pods.iter().filter(|(_, pod)| {
            is_active(pod) && pod.label(REVISION_HASH_LABEL) == Some(&self.current)
        });
        let old = partition.unwrap_or_else(|| i64::try_from(old.count()).unwrap_or(0));
        let is_old = self.current != self.updated && ordinal < self.ordinals.start + old;
        let key = Key::new(&self.object.key.namespace, &self.current);
        let revision = self.snapshot.get(controller_revisions(), &key).filter(|_| is_old);
        match revision.map(|revision| revision.value()["data"]["spec"]["template"].take()) {
            Some(Value::Object(mut template)) => {
                template.remove("$patch");
                (Value::Object(template), &self.current)
            }
            _ => (self.value["spec"]["template"].clone(), &self.updated),
        }
    }

    /// Creates the pod for an ordinal together with its claims, or adopts a matching orphan.
    fn create_pod(&self, ordinal: i64, budget: &mut WriteBudget, plan: &mut Plan) {
        let namespace = &*self.object.key.namespace;
        let name = format!("{}-{ordinal}", self.object.key.name);
        let key = Key::new(namespace, &name);
        if let Some(existing) = self.snapshot.get(pods(), &key) {
            let selector = Selector::from_label_selector(&self.value["spec"]["selector"]);
            let is_selected =
                selector.is_some_and(|selector| selector.matches(|key| existing.label(key)));
            if existing.controller().is_none() && is_selected && !existing.is_terminating {
                let mut adopted = existing.value();
                child_object_mut(&mut adopted, "metadata")
                    .insert("ownerReferences".to_owned(), json!([controller_ref(self.object)]));
                plan.writes.push(Write::update(existing, adopted));
            }
            return;
        }
        let claim_names = items(self.value, "spec.volumeClaimTemplates")
            .map(|claim| claim_name(text(claim, "metadata.name"), &name));
        let mut existing =
            claim_names.filter_map(|name| self.snapshot.get(claims(), &Key::new(namespace, &name)));
        if existing.any(|claim| claim.is_terminating) {
            // Wait for the old claim to be deleted, then create a new one.
            plan.requeue_after(CLAIM_DELETION_POLL_INTERVAL);
            return;
        }
        let (template, revision) = self.template(ordinal);
        let mut pod = pod_from_template(&template, self.object);
        let meta = child_object_mut(&mut pod, "metadata");
        meta.remove("generateName");
        meta.insert("name".to_owned(), name.clone().into());
        let labels = child_object_mut(&mut pod["metadata"], "labels");
        labels.insert(REVISION_HASH_LABEL.to_owned(), revision.into());
        labels.insert(POD_NAME.to_owned(), name.clone().into());
        labels.insert(POD_INDEX.to_owned(), ordinal.to_string().into());
        let spec = child_object_mut(&mut pod, "spec");
        spec.insert("hostname".to_owned(), name.clone().into());
        let service = text(self.value, "spec.serviceName");
        if !service.is_empty() {
            spec.insert("subdomain".to_owned(), service.into());
        }
        for claim in items(self.value, "spec.volumeClaimTemplates") {
            if budget.is_exhausted(plan) {
                return;
            }
            self.ensure_claim(claim, &name, plan);
        }
        self.add_claim_volumes(&name, &mut pod);
        plan.writes.push(Write::Create {
            resource: pods().clone(),
            namespace: namespace.to_owned(),
            object: pod,
        });
    }

    /// Creates the pod's claim if it is missing. The claim outlives the pod.
    fn ensure_claim(&self, template: &Value, pod_name: &str, plan: &mut Plan) {
        let namespace = self.object.key.namespace.to_string();
        let volume = text(template, "metadata.name");
        let name = claim_name(volume, pod_name);
        if self.snapshot.get(claims(), &Key::new(&namespace, &name)).is_none() {
            let labels = &self.value["spec"]["selector"]["matchLabels"];
            let mut claim = json!({ "metadata": template["metadata"], "spec": template["spec"] });
            claim["metadata"]["name"] = name.clone().into();
            for (key, value) in labels.as_object().into_iter().flatten() {
                child_object_mut(&mut claim["metadata"], "labels")
                    .insert(key.clone(), value.clone());
            }
            let set = &self.object.key.name;
            let text = format!("create Claim {name} Pod {pod_name} in StatefulSet {set} success");
            self.record_event("SuccessfulCreate", text, plan);
            plan.writes.push(Write::Create {
                resource: claims().clone(),
                namespace,
                object: claim,
            });
        }
    }

    /// Adds a volume for each claim template, replacing any volume with the same name.
    fn add_claim_volumes(&self, pod_name: &str, pod: &mut Value) {
        let mut names = BTreeSet::new();
        let claim_volumes: Vec<Value> = items(self.value, "spec.volumeClaimTemplates")
            .map(|template| text(template, "metadata.name"))
            .filter(|name| names.insert(*name))
            .map(|name| {
                let claim = json!({ "claimName": claim_name(name, pod_name) });
                json!({ "name": name, "persistentVolumeClaim": claim })
            })
            .collect();
        if !claim_volumes.is_empty() {
            let others =
                items(pod, "spec.volumes").filter(|volume| !names.contains(text(volume, "name")));
            pod["spec"]["volumes"] = others.cloned().chain(claim_volumes).collect();
        }
    }

    fn update_status(&self, plan: &mut Plan) {
        let live = || self.pods.iter().map(|(_, pod)| *pod).filter(|pod| is_active(pod));
        let is_pod_available =
            |pod: &&Arc<Object>| is_available(pod.pod(), self.min_ready_s(), self.now).is_ok();
        let updated = live().filter(|pod| self.is_updated(pod)).count();
        let (ready, available) = (
            live().filter(|pod| pod.pod().is_ready).count(),
            live().filter(is_pod_available).count(),
        );
        let desired = usize::try_from(self.ordinals.end - self.ordinals.start).unwrap_or(0);
        let is_complete = updated == desired && ready == desired && self.pods.len() == desired;
        let current = if is_complete { &self.updated } else { &self.current };
        let mut status = json!({
            "observedGeneration": self.value["metadata"]["generation"], "replicas": self.pods.len(),
            "availableReplicas": available, "collisionCount": 0,
            "currentRevision": current, "updateRevision": self.updated,
        });
        let current_replicas =
            live().filter(|pod| pod.label(REVISION_HASH_LABEL) == Some(current)).count();
        for (field, count) in [
            ("readyReplicas", ready),
            ("currentReplicas", current_replicas),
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TestCluster;

    fn start(mut spec: Value) -> (TestCluster, Key) {
        let mut cluster = TestCluster::new(vec![Box::new(StatefulSetController)]);
        spec["selector"] = json!({ "matchLabels": { "app": "a" } });
        spec["template"] = json!({
            "metadata": { "labels": { "app": "a" } },
            "spec": { "volumes": [{ "name": "data" }, { "name": "tmp" }] },
        });
        let set = json!({ "metadata": { "name": "s" }, "spec": spec });
        let key = cluster.create(stateful_sets(), "default", set);
        cluster.run_until_idle();
        (cluster, key)
    }

    #[test]
    fn parallel_set_deletes_surplus_pods_while_creates_are_pending() {
        let (mut cluster, key) = start(json!({ "podManagementPolicy": "Parallel" }));
        cluster.edit(stateful_sets(), &key, |set| {
            set["spec"]["ordinals"] = json!({ "start": 1 });
            set["spec"]["replicas"] = 1_000.into();
        });
        let (_, plan) = cluster.reconcile_next(0).unwrap();
        assert!(plan.writes.contains(&Write::delete(&cluster.pods()[0])));
    }

    #[test]
    fn claims_replace_volumes_with_the_same_name() {
        let templates = ["log", "data", "log"].map(|name| json!({ "metadata": { "name": name } }));
        let (cluster, _) = start(json!({ "volumeClaimTemplates": templates }));
        let pod = cluster.pods()[0].value();
        let claim_names: Vec<_> = items(&pod, "spec.volumes")
            .map(|volume| text(volume, "persistentVolumeClaim.claimName"))
            .collect();
        assert_eq!(claim_names, ["", "log-s-0", "data-s-0"]);
    }
}
