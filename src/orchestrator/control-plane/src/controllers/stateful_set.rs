//! The StatefulSet controller, which manages pods with stable ordinals and names.
//!
//! Unless the pod management policy is `Parallel`, a pod is created only when its predecessors are
//! available. Scale-down and updates start at the highest ordinal.

mod claims;

use std::{collections::BTreeMap, ops::Range, sync::Arc};

use k8s_openapi::{
    api::{
        apps::v1::{
            ControllerRevision, RollingUpdateStatefulSetStrategy, StatefulSet, StatefulSetSpec,
            StatefulSetStatus,
        },
        core::v1::{PersistentVolumeClaim, Pod},
    },
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use tripod_kube_api::{meta::text, status::Status};

use super::workload::{
    available_at,
    history::{History, PODS_BY_REVISION, REVISION_HASH_LABEL, revision_owner, template_of},
    is_active, is_available, is_create_rejection, omit_zero,
    ownership::{
        ORPHAN_PODS, adopt_pods, adopters, ownership_changed, retain_selected, update_metadata,
    },
    pod_state_changed, resolve_int_or_percent,
    template::{hashed_name, pod_from_template, set_label},
    to_i32, to_usize,
};
use crate::{
    cache::{Change, snapshot::Snapshot},
    object::{Key, Object, Phase},
    resources::{self, pods},
    runtime::controller::{Controller, Index, Now, Plan, Typed, Watches, Write, label_selector},
};

const COMPONENT: &str = "statefulset-controller";
const POD_NAME: &str = "statefulset.kubernetes.io/pod-name";
const POD_INDEX: &str = "apps.kubernetes.io/pod-index";

static SELECTORS: Index = Index::selector::<StatefulSet>("selector", |set| {
    label_selector(Some(&set.typed::<StatefulSet>()?.spec.as_ref()?.selector))
});

#[derive(Debug)]
pub(super) struct StatefulSetController;

/// A StatefulSet and its pods during one reconcile.
struct SetState<'a> {
    set: &'a Typed<StatefulSet>,
    spec: &'a StatefulSetSpec,
    snapshot: &'a Snapshot,
    now: Now,
    /// Revision names of the last complete rollout and of the desired template.
    current: &'a str,
    updated: &'a str,
    /// The desired ordinals. There may be 2^31 - 1, so a loop over them must end with the plan.
    ordinals: Range<i64>,
    pods: BTreeMap<i64, &'a Arc<Object>>,
}

/// Splits a name such as `web-3` into the set's name and the ordinal.
fn split_ordinal(name: &str) -> Option<(&str, i64)> {
    let (set, digits) = name.rsplit_once('-')?;
    let is_canonical = digits == "0" || digits.starts_with(|digit| matches!(digit, '1'..='9'));
    Some((set, digits.parse().ok().filter(|_| is_canonical)?))
}

/// Maps a deleted pod to the set that may be waiting for its name.
fn name_owner(change: &Change, snapshot: &Snapshot) -> Vec<Key> {
    let key = &change.object().key;
    let set = split_ordinal(&key.name).filter(|_| change.new.is_none());
    let set = set.map(|(set, _)| Key::new(&key.namespace, set));
    set.into_iter().filter(|set| snapshot.get(resources::stateful_sets(), set).is_some()).collect()
}

impl Controller for StatefulSetController {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn watches(&self) -> Watches {
        Watches::of::<StatefulSet>()
            .owns::<Pod>()
            .when(pod_state_changed)
            .watches::<Pod>(adopters(&SELECTORS))
            .when(ownership_changed)
            .watches::<Pod>(name_owner)
            .watches::<PersistentVolumeClaim>(claims::sets_of_claim)
            .when(ownership_changed)
            .watches::<ControllerRevision>(revision_owner)
            .index(&SELECTORS)
            .index(&ORPHAN_PODS)
            .index(&PODS_BY_REVISION)
    }

    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, now: Now) -> Plan {
        let mut plan = Plan::default();
        let Some(set) = snapshot.lister::<StatefulSet>().get(key) else { return plan };
        let (object, Some(spec)) = (set.object(), &set.spec) else { return plan };
        let Some(selector) = label_selector(Some(&spec.selector)) else { return plan };
        let ordinal = |pod: &Object| {
            split_ordinal(&pod.key.name).filter(|(set, _)| **set == *key.name).map(|(_, n)| n)
        };
        let owned = snapshot.controlled_by(pods(), &object.uid);
        let owned = retain_selected::<Pod>(object, &selector, owned, &mut plan);
        adopt_pods(object, &selector, snapshot, |pod| ordinal(pod).is_some(), &mut plan);
        if !plan.writes.is_empty() {
            return plan;
        }
        let current = set.status.as_ref().and_then(|status| status.current_revision.as_deref());
        let history = History {
            owner: object,
            metadata: &set.metadata,
            template: &spec.template,
            selector: &selector,
            limit: spec.revision_history_limit,
            pinned: current,
        };
        let updated = hashed_name(object, &history.sync(snapshot, &mut plan));
        let first = i64::from(spec.ordinals.as_ref().and_then(|range| range.start).unwrap_or(0));
        let state = SetState {
            set: &set,
            spec,
            snapshot,
            now,
            current: current.unwrap_or(&updated),
            updated: &updated,
            ordinals: first..first + i64::from(spec.replicas.unwrap_or(1)),
            pods: owned.into_iter().filter_map(|pod| Some((ordinal(pod)?, pod))).collect(),
        };
        if !object.is_terminating {
            state.sync_claim_owners(&mut plan);
            // Claim ownership must be up to date before any pod is deleted.
            if plan.writes.is_empty() {
                state.sync_pods(&mut plan);
            }
        }
        state.update_status(&mut plan);
        plan
    }

    fn on_write_rejected(
        &mut self,
        key: &Key,
        snapshot: &Snapshot,
        _now: Now,
        error: &Status,
    ) -> Plan {
        let mut plan = Plan::default();
        let kinds = [(pods(), "Pod"), (resources::claims(), "Claim")];
        if let Some(set) = snapshot.lister::<StatefulSet>().get(key)
            && let Some((_, kind)) = kinds.iter().find(|(kind, _)| is_create_rejection(error, kind))
        {
            let (name, owner) = (text(&error.details, "name"), &key.name);
            let message =
                format!("create {kind} {name} in StatefulSet {owner} failed error: {error}");
            plan.event(set.warning_event(COMPONENT, "FailedCreate", message));
        }
        plan
    }
}

fn has_revision(pod: &Object, revision: &str) -> bool {
    pod.label(REVISION_HASH_LABEL) == Some(revision)
}

fn set_identity_labels(metadata: &mut ObjectMeta, name: &str, ordinal: i64) {
    set_label(metadata, POD_NAME, name);
    set_label(metadata, POD_INDEX, ordinal);
}

impl SetState<'_> {
    fn key(&self) -> &Key {
        &self.set.object().key
    }

    fn is_ordered(&self) -> bool {
        self.spec.pod_management_policy.as_deref() != Some("Parallel")
    }

    fn is_on_delete(&self) -> bool {
        let strategy = self.spec.update_strategy.as_ref();
        strategy.and_then(|strategy| strategy.type_.as_deref()) == Some("OnDelete")
    }

    fn rolling_strategy(&self) -> Option<&RollingUpdateStatefulSetStrategy> {
        self.spec.update_strategy.as_ref()?.rolling_update.as_ref()
    }

    /// Returns the lowest ordinal that a rolling update replaces.
    fn partition(&self) -> i64 {
        let partition = self.rolling_strategy().and_then(|rolling| rolling.partition);
        (self.ordinals.start + i64::from(partition.unwrap_or(0).max(0))).min(self.ordinals.end)
    }

    fn is_available(&self, pod: &Object) -> bool {
        is_available(pod, self.spec.min_ready_seconds.unwrap_or(0), self.now)
    }

    fn delete_pod(&self, pod: &Object, plan: &mut Plan) {
        let (name, set) = (&pod.key.name, &self.key().name);
        let message = format!("delete Pod {name} in StatefulSet {set} successful");
        plan.event(self.set.normal_event(COMPONENT, "SuccessfulDelete", message));
        plan.push(Write::delete(pod));
    }

    /// Takes the next step toward the desired state.
    fn sync_pods(&self, plan: &mut Plan) {
        // Surplus pods may hold the quota that new pods need, so they come first in a full plan.
        if !self.is_ordered() {
            self.scale_down(plan);
        }
        for ordinal in self.ordinals.clone() {
            if plan.is_full() || !self.sync_replica(ordinal, plan) && self.is_ordered() {
                return;
            }
        }
        if self.is_ordered() && self.scale_down(plan) {
            return;
        }
        if plan.writes.is_empty() && !self.is_on_delete() {
            self.rolling_update(plan);
        }
    }

    /// Creates or repairs the pod for an ordinal. Returns whether it is available.
    fn sync_replica(&self, ordinal: i64, plan: &mut Plan) -> bool {
        let Some(pod) = self.pods.get(&ordinal) else {
            self.create_pod(ordinal, plan);
            return false;
        };
        let name = &*pod.key.name;
        if pod.is_terminating {
            return false;
        } else if pod.pod().phase.is_terminal() {
            if pod.pod().phase == Phase::Failed {
                let message = format!("StatefulSet {} is recreating failed Pod {name}", self.key());
                plan.event(self.set.warning_event(COMPONENT, "RecreatingFailedPod", message));
            }
            self.delete_pod(pod, plan);
        } else if pod.label(POD_NAME) != Some(name) {
            plan.push(update_metadata::<Pod>(pod, |meta| set_identity_labels(meta, name, ordinal)));
        } else if pod.pod().phase == Phase::Pending {
            self.ensure_claims(name, plan);
        }
        self.is_available(pod)
    }

    /// Deletes pods outside the desired ordinals. Returns whether there are any.
    fn scale_down(&self, plan: &mut Plan) -> bool {
        let surplus = self.pods.iter().filter(|(ordinal, _)| !self.ordinals.contains(ordinal));
        let surplus: Vec<&Object> = surplus.rev().map(|(_, pod)| &***pod).collect();
        let Some((highest, lower)) = surplus.split_first() else { return false };
        if !self.is_ordered() {
            for pod in surplus.iter().filter(|pod| !pod.is_terminating) {
                if plan.is_full() {
                    break;
                }
                self.delete_pod(pod, plan);
            }
        } else if !highest.is_terminating
            // An unavailable pod may be waiting for a lower one, so that one must recover first.
            && (self.is_available(highest) || lower.iter().all(|pod| self.is_available(pod)))
        {
            self.delete_pod(highest, plan);
        }
        true
    }

    /// Deletes outdated pods from the highest ordinal down, up to `maxUnavailable` at a time.
    fn rolling_update(&self, plan: &mut Plan) {
        let (partition, end) = (self.partition(), self.ordinals.end);
        // A pod that is still being created is not available.
        if self.pods.range(partition..end).count() < to_usize(end - partition) {
            return;
        }
        let replicas = end - self.ordinals.start;
        let limit = self.rolling_strategy().and_then(|rolling| rolling.max_unavailable.as_ref());
        let mut slots = to_usize(resolve_int_or_percent(limit, replicas, false).max(1));
        let desired = self.pods.range(self.ordinals.start..end);
        let unavailable =
            to_usize(replicas) - desired.filter(|(_, pod)| self.is_available(pod)).count();
        // With the default of one, only higher ordinals hold up a pod. Otherwise a lower pod that
        // the old template broke would block the update that fixes it.
        let mut spare = if slots == 1 { 1 } else { slots.saturating_sub(unavailable) };
        for (_, pod) in self.pods.range(partition..end).rev() {
            let is_outdated = !has_revision(pod, self.updated) && !pod.is_terminating;
            if self.is_available(pod) {
                if !is_outdated {
                    continue;
                }
                let Some(remaining) = spare.checked_sub(1) else { return };
                spare = remaining;
            }
            if is_outdated {
                self.delete_pod(pod, plan);
            }
            slots -= 1;
            if slots == 0 || plan.is_full() {
                return;
            }
        }
    }

    /// Creates the pod for an ordinal once its claims exist. Ordinals below the partition keep the
    /// current revision.
    fn create_pod(&self, ordinal: i64, plan: &mut Plan) {
        let (namespace, name) = (&*self.key().namespace, format!("{}-{ordinal}", self.key().name));
        let is_taken = self.snapshot.get(pods(), &Key::new(namespace, &name)).is_some();
        if is_taken || !self.ensure_claims(&name, plan) {
            return;
        }
        let is_held_back = !self.is_on_delete() && ordinal < self.partition();
        let revisions = self.snapshot.lister::<ControllerRevision>();
        let current = is_held_back.then(|| revisions.get(&Key::new(namespace, self.current)));
        let current = current.flatten().and_then(|revision| template_of(&revision));
        let (template, revision) = match &current {
            Some(template) => (template, self.current),
            None => (&self.spec.template, self.updated),
        };
        let mut pod = pod_from_template(template, self.set.object());
        set_label(&mut pod.metadata, REVISION_HASH_LABEL, revision);
        set_identity_labels(&mut pod.metadata, &name, ordinal);
        let spec = pod.spec.get_or_insert_default();
        spec.hostname = Some(name.clone());
        spec.subdomain = self.spec.service_name.clone().filter(|service| !service.is_empty());
        self.add_claim_volumes(&name, spec);
        pod.metadata.name = Some(name);
        plan.push(Write::create(namespace, &pod));
    }

    fn update_status(&self, plan: &mut Plan) {
        let active = || self.pods.values().filter(|pod| is_active(pod));
        let min_ready_s = self.spec.min_ready_seconds.unwrap_or(0);
        if let Some(time) =
            active().filter_map(|pod| available_at(pod.pod(), min_ready_s, self.now)).min()
        {
            plan.requeue_after(self.now.until(time));
        }
        let with_revision = |revision| active().filter(|pod| has_revision(pod, revision)).count();
        let (updated, ready) =
            (with_revision(self.updated), active().filter(|pod| pod.pod().is_ready).count());
        let desired = to_usize(self.ordinals.end - self.ordinals.start);
        let is_complete = [updated, ready, self.pods.len()] == [desired; 3];
        let current = if is_complete { self.updated } else { self.current };
        let before = self.set.status.clone().unwrap_or_default();
        let status = Some(StatefulSetStatus {
            observed_generation: self.set.metadata.generation,
            replicas: to_i32(self.pods.len()),
            ready_replicas: omit_zero(ready),
            available_replicas: Some(to_i32(active().filter(|pod| self.is_available(pod)).count())),
            current_replicas: omit_zero(with_revision(current)),
            updated_replicas: omit_zero(updated),
            current_revision: Some(current.to_owned()),
            update_revision: Some(self.updated.to_owned()),
            collision_count: before.collision_count.or(Some(0)),
            conditions: before.conditions,
        });
        if self.set.status != status {
            plan.push(self.set.update_status(|set| set.status = status));
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use tripod_kube_api::meta::items;

    use super::*;
    use crate::{resources::stateful_sets, testing::TestCluster};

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
