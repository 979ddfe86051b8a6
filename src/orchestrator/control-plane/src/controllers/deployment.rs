//! The Deployment controller, which keeps one ReplicaSet per template and a bounded history.

mod scaling;
mod status;

use std::cmp::Reverse;

use k8s_openapi::{
    api::{
        apps::v1::{Deployment, DeploymentSpec, ReplicaSet, ReplicaSetSpec},
        core::v1::Pod,
    },
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use tripod_kube_api::{selector::Selector, status::Status};

use self::scaling::RolloutLimits;
use super::workload::{
    is_create_rejection,
    ownership::{adopt, adopters, is_adoptable, ownership_changed, retain_selected},
    pod_state_changed,
    tally::{PodCounts, PodTally},
    template::{
        TEMPLATE_HASH_LABEL, annotation, hashed_name, set_annotation, set_label, stored_template,
        template_hash, template_matcher,
    },
    to_i32, to_usize,
};
use crate::{
    cache::{Change, snapshot::Snapshot},
    object::Key,
    resources::{deployments, replica_sets},
    runtime::controller::{Controller, Index, Now, Plan, Typed, Watches, Write, label_selector},
};

const COMPONENT: &str = "deployment-controller";
/// Revision annotation, which kubectl reads for `rollout history` and `rollout undo`.
const REVISION: &str = "deployment.kubernetes.io/revision";
/// The earlier revisions of a ReplicaSet that was rolled back to.
const REVISION_HISTORY: &str = "deployment.kubernetes.io/revision-history";
/// Maximum length of the [`REVISION_HISTORY`] annotation.
const REVISION_HISTORY_LEN_MAX: usize = 2000;
const DESIRED_REPLICAS: &str = "deployment.kubernetes.io/desired-replicas";
const MAX_REPLICAS: &str = "deployment.kubernetes.io/max-replicas";
/// Deployment annotations that are not copied to ReplicaSets.
const UNCOPIED_ANNOTATIONS: [&str; 6] = [
    "kubectl.kubernetes.io/last-applied-configuration",
    REVISION,
    REVISION_HISTORY,
    DESIRED_REPLICAS,
    MAX_REPLICAS,
    "deprecated.deployment.rollback.to",
];

static SELECTORS: Index = Index::selector::<Deployment>("selector", |deployment| {
    selector(deployment.typed::<Deployment>()?.spec.as_ref()?)
});

fn selector(spec: &DeploymentSpec) -> Option<Selector> {
    label_selector(Some(&spec.selector)).filter(|selector| !selector.is_empty())
}

#[derive(Debug, Default)]
pub(super) struct DeploymentController {
    /// Pods by ReplicaSet. Unlike a ReplicaSet's status, these counts are never stale.
    tally: PodTally,
}

/// A Deployment's ReplicaSet and its pod counts.
struct ReplicaSetState {
    set: Typed<ReplicaSet>,
    desired: i64,
    revision: i64,
    pods: PodCounts,
}

/// A Deployment and its ReplicaSets during one reconcile.
struct Rollout<'a> {
    deployment: &'a Typed<Deployment>,
    spec: &'a DeploymentSpec,
    limits: RolloutLimits,
    /// The ReplicaSet with the Deployment's template.
    new: Option<ReplicaSetState>,
    /// The other ReplicaSets, newest first.
    old: Vec<ReplicaSetState>,
}

impl Controller for DeploymentController {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn watches(&self) -> Watches {
        Watches::of::<Deployment>()
            .owns::<ReplicaSet>()
            .watches::<ReplicaSet>(adopters(&SELECTORS))
            .when(ownership_changed)
            .observes::<Pod>()
            .when(pod_state_changed)
            .index(&SELECTORS)
    }

    fn observe(&mut self, change: &Change, snapshot: &Snapshot) -> Vec<Key> {
        let sets = self.tally.apply(change, "ReplicaSet").into_iter();
        let owners = sets.filter_map(|set| snapshot.get_by_uid(&set.uid)?.controller());
        let owners = owners.filter(|owner| owner.is(deployments()));
        owners.map(|owner| Key::new(&change.object().key.namespace, &owner.name)).collect()
    }

    fn reset(&mut self) {
        self.tally = PodTally::default();
    }

    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, now: Now) -> Plan {
        let mut plan = Plan::default();
        let Some(deployment) = snapshot.lister::<Deployment>().get(key) else { return plan };
        let (object, Some(spec)) = (deployment.object(), &deployment.spec) else { return plan };
        let Some(selector) = selector(spec) else { return plan };
        let owned = snapshot.controlled_by(replica_sets(), &object.uid);
        let owned = retain_selected::<ReplicaSet>(object, &selector, owned, &mut plan);
        if !object.is_terminating {
            let selected = snapshot.matching(replica_sets(), &key.namespace, &selector);
            let orphans = selected.filter(|set| is_adoptable(set));
            plan.extend(orphans.filter_map(|set| adopt::<ReplicaSet>(object, set)));
        }
        if !plan.writes.is_empty() {
            // Resolve ownership first, since the rollout depends on it.
            return plan;
        }
        let sets = owned.into_iter().filter_map(|set| set.typed::<ReplicaSet>());
        let mut old: Vec<_> = sets.filter_map(|set| self.state_of(set, now, &mut plan)).collect();
        old.sort_by_key(|state| Reverse(state.revision));
        let is_current = template_matcher(&spec.template);
        let new = old.iter().position(|state| {
            let template = state.set.spec.as_ref().and_then(|spec| spec.template.as_ref());
            template.is_some_and(&is_current)
        });
        let new = new.map(|position| old.remove(position));
        let limits = RolloutLimits::new(spec);
        let rollout = Rollout { deployment: &deployment, spec, limits, new, old };
        if object.is_terminating {
            // Only the status is kept up to date.
        } else if rollout.new.is_some() || rollout.is_paused() {
            rollout.advance(&mut plan);
        } else if !rollout.create_replica_set(snapshot, &mut plan) {
            return plan;
        }
        rollout.update_status(now, &mut plan);
        plan
    }

    fn on_write_rejected(
        &mut self,
        key: &Key,
        snapshot: &Snapshot,
        now: Now,
        error: &Status,
    ) -> Plan {
        let deployment = snapshot.lister::<Deployment>().get(key);
        let deployment = deployment.filter(|_| is_create_rejection(error, replica_sets()));
        deployment.map(|found| status::report_create_error(&found, error, now)).unwrap_or_default()
    }
}

impl DeploymentController {
    fn state_of(
        &self,
        set: Typed<ReplicaSet>,
        now: Now,
        plan: &mut Plan,
    ) -> Option<ReplicaSetState> {
        let spec = set.spec.as_ref()?;
        // Each ReplicaSet keeps the `minReadySeconds` of its own rollout. Judged by a longer one,
        // serving pods would count as unavailable and be deleted first.
        let min_ready_s = spec.min_ready_seconds.unwrap_or(0);
        let pods = self.tally.counts(&set.object().uid, min_ready_s, now, plan);
        let revision = annotation(&set.metadata, REVISION).and_then(|text| text.parse().ok());
        let desired = spec.replicas.unwrap_or(1).into();
        Some(ReplicaSetState { set, desired, revision: revision.unwrap_or(0), pods })
    }
}

impl Rollout<'_> {
    fn is_paused(&self) -> bool {
        self.spec.paused == Some(true)
    }

    /// Returns all ReplicaSets, newest first.
    fn sets(&self) -> impl Iterator<Item = &ReplicaSetState> {
        self.new.iter().chain(&self.old)
    }

    fn next_revision(&self) -> i64 {
        self.old.first().map_or(0, |newest| newest.revision).saturating_add(1)
    }

    fn is_complete(&self) -> bool {
        let desired = self.limits.desired;
        self.new.as_ref().is_some_and(|new| [new.pods.active, new.pods.available] == [desired; 2])
            && self.old.iter().all(|old| old.pods.active == 0)
    }

    /// Takes the first step that has something to write.
    fn advance(&self, plan: &mut Plan) {
        let steps = [Self::sync_new_set, Self::scale, Self::roll_out, Self::prune_history];
        for step in steps {
            if plan.writes.is_empty() {
                step(self, plan);
            }
        }
    }

    /// Returns the hash and name for a ReplicaSet with the current template.
    fn new_set_name(&self) -> (String, String) {
        let status = self.deployment.status.as_ref();
        let collisions = status.and_then(|status| status.collision_count).unwrap_or(0);
        let hash = template_hash(&stored_template(self.deployment.object()), collisions.into());
        let name = hashed_name(self.deployment.object(), &hash);
        (hash, name)
    }

    /// Creates the ReplicaSet for a new template. If the name is taken, increments
    /// `collisionCount`, which changes the hash, and returns `false`.
    fn create_replica_set(&self, snapshot: &Snapshot, plan: &mut Plan) -> bool {
        let (hash, name) = self.new_set_name();
        let namespace = &*self.deployment.object().key.namespace;
        if snapshot.get(replica_sets(), &Key::new(namespace, &name)).is_some() {
            plan.push(self.deployment.update_status(|deployment| {
                let status = deployment.status.get_or_insert_default();
                status.collision_count =
                    Some(status.collision_count.unwrap_or(0).saturating_add(1));
            }));
            return false;
        }
        let replicas = self.new_set_capacity();
        self.record_scaling(&name, 0, replicas, plan);
        let (mut template, mut selector) = (self.spec.template.clone(), self.spec.selector.clone());
        let template_metadata = template.metadata.get_or_insert_default();
        set_label(template_metadata, TEMPLATE_HASH_LABEL, &hash);
        selector.match_labels.get_or_insert_default().insert(TEMPLATE_HASH_LABEL.to_owned(), hash);
        let mut metadata = ObjectMeta {
            name: Some(name),
            labels: template_metadata.labels.clone(),
            owner_references: Some(vec![self.deployment.owner_reference()]),
            ..ObjectMeta::default()
        };
        self.copy_annotations(&mut metadata);
        set_annotation(&mut metadata, REVISION, self.next_revision());
        self.limits.annotate(&mut metadata);
        let spec = ReplicaSetSpec {
            replicas: Some(to_i32(replicas)),
            min_ready_seconds: self.spec.min_ready_seconds,
            selector,
            template: Some(template),
        };
        plan.push(Write::create(
            namespace,
            &ReplicaSet { metadata, spec: Some(spec), status: None },
        ));
        true
    }

    /// Copies annotations such as the change cause from the Deployment.
    fn copy_annotations(&self, metadata: &mut ObjectMeta) {
        for (key, value) in self.deployment.metadata.annotations.iter().flatten() {
            if !UNCOPIED_ANNOTATIONS.contains(&key.as_str()) {
                set_annotation(metadata, key, value);
            }
        }
    }

    /// Copies annotations and `minReadySeconds` to the new ReplicaSet and, after a rollback, gives
    /// it the latest revision.
    fn sync_new_set(&self, plan: &mut Plan) {
        let Some(new) = &self.new else { return };
        let mut metadata = new.set.metadata.clone();
        self.copy_annotations(&mut metadata);
        if new.revision < self.next_revision() {
            set_annotation(&mut metadata, REVISION, self.next_revision());
            let earlier = annotation(&new.set.metadata, REVISION_HISTORY).into_iter();
            let earlier = earlier.filter(|list| list.len() < REVISION_HISTORY_LEN_MAX);
            let history: Vec<_> = earlier.chain(annotation(&new.set.metadata, REVISION)).collect();
            if !history.is_empty() {
                set_annotation(&mut metadata, REVISION_HISTORY, history.join(","));
            }
        }
        let min_ready_s = new.set.spec.as_ref().and_then(|spec| spec.min_ready_seconds);
        if metadata != new.set.metadata
            || min_ready_s.unwrap_or(0) != self.spec.min_ready_seconds.unwrap_or(0)
        {
            plan.push(new.set.update(|set| {
                set.metadata = metadata;
                set.spec.get_or_insert_default().min_ready_seconds = self.spec.min_ready_seconds;
            }));
        }
    }

    /// Deletes empty old ReplicaSets beyond `revisionHistoryLimit`. An unfinished rollout keeps
    /// them all, so that it can be rolled back.
    fn prune_history(&self, plan: &mut Plan) {
        if !self.is_complete() && !self.is_paused() {
            return;
        }
        let limit = to_usize(self.spec.revision_history_limit.unwrap_or(10));
        let old = self.old.iter().filter(|old| !old.set.object().is_terminating);
        let idle = old.skip(limit).filter(|old| old.max_pods() == 0);
        plan.extend(idle.map(|old| Write::delete(old.set.object())));
    }
}
