//! Keeps ReplicaSets and ReplicationControllers at their desired replica count.
//!
//! A reconcile reads pod counts from a [`PodTally`]. It visits the pods only to release or delete
//! some.

use std::marker::PhantomData;

use k8s_openapi::api::{
    apps::v1::{ReplicaSet, ReplicaSetCondition, ReplicaSetStatus},
    core::v1::{
        Pod, PodTemplateSpec, ReplicationController, ReplicationControllerCondition,
        ReplicationControllerStatus,
    },
};
use tripod_kube_api::{selector::Selector, status::Status};

use super::workload::{
    delete_pod, is_active, omit_empty, omit_zero,
    ownership::{ORPHAN_PODS, adopt_pods, adopters, ownership_changed, retain_selected},
    pod_state_changed, pods_to_delete, report_failed_create,
    tally::PodTally,
    template::pod_from_template,
    to_i32, to_usize,
};
use crate::{
    cache::{Change, snapshot::Snapshot},
    object::{Key, Object, ZONE_LABEL},
    resources::{nodes, pods},
    runtime::controller::{
        Controller, Index, Kind, Now, Plan, Typed, Watches, Write, label_selector, map_selector,
    },
};

/// Condition set when pod creation is rejected. It is copied to the owning Deployment.
pub(super) const REPLICA_FAILURE: &str = "ReplicaFailure";

/// The spec fields that both kinds have.
pub(super) struct Spec<'a> {
    replicas: i64,
    min_ready_s: i32,
    selector: Selector,
    template: &'a PodTemplateSpec,
}

/// A ReplicaSet or a ReplicationController.
pub(super) trait Replicated: Kind {
    const COMPONENT: &'static str;

    /// Returns the index of this kind by selector.
    fn selectors() -> &'static Index;
    /// Returns `None` if the template or a valid selector is missing.
    fn spec(&self) -> Option<Spec<'_>>;
    fn status(&self) -> ReplicaSetStatus;
    fn set_status(&mut self, status: ReplicaSetStatus);
}

fn selector_of<K: Replicated>(set: &std::sync::Arc<Object>) -> Option<Selector> {
    Some(set.typed::<K>()?.spec()?.selector)
}

impl Replicated for ReplicaSet {
    const COMPONENT: &'static str = "replicaset-controller";

    fn selectors() -> &'static Index {
        static INDEX: Index = Index::selector::<ReplicaSet>("selector", selector_of::<ReplicaSet>);
        &INDEX
    }

    fn spec(&self) -> Option<Spec<'_>> {
        let spec = self.spec.as_ref()?;
        Some(Spec {
            replicas: spec.replicas.unwrap_or(1).into(),
            min_ready_s: spec.min_ready_seconds.unwrap_or(0),
            selector: label_selector(Some(&spec.selector)).filter(|terms| !terms.is_empty())?,
            template: spec.template.as_ref()?,
        })
    }

    fn status(&self) -> ReplicaSetStatus {
        self.status.clone().unwrap_or_default()
    }

    fn set_status(&mut self, status: ReplicaSetStatus) {
        self.status = Some(status);
    }
}

/// Converts between the statuses of the two kinds, which differ only in their type names.
macro_rules! convert_status {
    ($from:expr, $status:ident, $condition:ident $(, $rest:expr)?) => {{
        let from = $from;
        let conditions = from.conditions.into_iter().flatten().map(|entry| $condition {
            type_: entry.type_,
            status: entry.status,
            reason: entry.reason,
            message: entry.message,
            last_transition_time: entry.last_transition_time,
        });
        $status {
            replicas: from.replicas,
            ready_replicas: from.ready_replicas,
            available_replicas: from.available_replicas,
            fully_labeled_replicas: from.fully_labeled_replicas,
            observed_generation: from.observed_generation,
            conditions: omit_empty(conditions.collect()),
            $(..$rest)?
        }
    }};
}

impl Replicated for ReplicationController {
    const COMPONENT: &'static str = "replication-controller";

    fn selectors() -> &'static Index {
        static INDEX: Index = Index::selector::<ReplicationController>(
            "selector",
            selector_of::<ReplicationController>,
        );
        &INDEX
    }

    fn spec(&self) -> Option<Spec<'_>> {
        let spec = self.spec.as_ref()?;
        Some(Spec {
            replicas: spec.replicas.unwrap_or(1).into(),
            min_ready_s: spec.min_ready_seconds.unwrap_or(0),
            selector: map_selector(spec.selector.as_ref().filter(|labels| !labels.is_empty())?),
            template: spec.template.as_ref()?,
        })
    }

    fn status(&self) -> ReplicaSetStatus {
        let status = self.status.clone().unwrap_or_default();
        convert_status!(status, ReplicaSetStatus, ReplicaSetCondition, ReplicaSetStatus::default())
    }

    fn set_status(&mut self, status: ReplicaSetStatus) {
        self.status = Some(convert_status!(
            status,
            ReplicationControllerStatus,
            ReplicationControllerCondition
        ));
    }
}

/// The controller for either ReplicaSets or ReplicationControllers.
#[derive(Debug)]
pub(super) struct ReplicaSetController<K> {
    tally: PodTally,
    kind: PhantomData<K>,
}

impl ReplicaSetController<ReplicaSet> {
    pub(super) fn for_replica_sets() -> Self {
        Self { tally: PodTally::default(), kind: PhantomData }
    }
}

impl ReplicaSetController<ReplicationController> {
    pub(super) fn for_replication_controllers() -> Self {
        Self { tally: PodTally::default(), kind: PhantomData }
    }
}

impl<K: Replicated> Controller for ReplicaSetController<K> {
    fn name(&self) -> &'static str {
        K::COMPONENT
    }

    fn watches(&self) -> Watches {
        Watches::of::<K>()
            .observes::<Pod>()
            .when(pod_state_changed)
            .watches::<Pod>(adopters(K::selectors()))
            .when(ownership_changed)
            .index(K::selectors())
            .index(&ORPHAN_PODS)
    }

    fn observe(&mut self, change: &Change, _snapshot: &Snapshot) -> Vec<Key> {
        let owners = self.tally.apply(change, K::KIND).into_iter();
        owners.map(|owner| Key::new(&change.object().key.namespace, &owner.name)).collect()
    }

    fn reset(&mut self) {
        self.tally = PodTally::default();
    }

    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, now: Now) -> Plan {
        let mut plan = Plan::default();
        let Some(set) = snapshot.lister::<K>().get(key) else { return plan };
        let (object, Some(spec)) = (set.object(), set.spec()) else { return plan };
        let counts = self.tally.counts(&object.uid, spec.min_ready_s, now, &mut plan);
        let active = || snapshot.controlled_by(pods(), &object.uid).filter(|pod| is_active(pod));
        if self.tally.count_matching(&object.uid, &spec.selector) < counts.active {
            retain_selected::<Pod>(object, &spec.selector, active(), &mut plan);
        }
        adopt_pods(object, &spec.selector, snapshot, |_| true, &mut plan);
        if !plan.writes.is_empty() {
            // Resolve ownership first, since the counts depend on it.
            return plan;
        }
        if !object.is_terminating {
            let create =
                |_| Write::create(&key.namespace, &pod_from_template(spec.template, object));
            plan.extend((counts.active..spec.replicas).map(create));
        }
        if !object.is_terminating && counts.active > spec.replicas {
            let center_of = |pod: &Object| {
                snapshot.get(nodes(), &Key::new("", &pod.pod().node))?.label(ZONE_LABEL)
            };
            let surplus = to_usize(counts.active - spec.replicas);
            for pod in pods_to_delete(active().collect(), surplus, center_of) {
                delete_pod(object, K::COMPONENT, pod, &mut plan);
            }
        }
        let labels = spec.template.metadata.as_ref().and_then(|metadata| metadata.labels.as_ref());
        let labels = labels.map(map_selector).unwrap_or_default();
        let mut conditions = set.status().conditions.unwrap_or_default();
        conditions.retain(|entry| entry.type_ != REPLICA_FAILURE || counts.active < spec.replicas);
        let status = ReplicaSetStatus {
            replicas: to_i32(counts.active),
            ready_replicas: omit_zero(counts.ready),
            available_replicas: omit_zero(counts.available),
            fully_labeled_replicas: omit_zero(self.tally.count_matching(&object.uid, &labels)),
            observed_generation: Some(object.generation),
            conditions: omit_empty(conditions),
            terminating_replicas: None,
        };
        write_status(&set, status, &mut plan);
        plan
    }

    fn on_write_rejected(
        &mut self,
        key: &Key,
        snapshot: &Snapshot,
        now: Now,
        error: &Status,
    ) -> Plan {
        let Some(set) = snapshot.lister::<K>().get(key) else { return Plan::default() };
        let mut plan = report_failed_create(Some(set.object()), K::COMPONENT, pods(), error);
        let mut status = set.status();
        let conditions = status.conditions.get_or_insert_default();
        // Keep the first failure until there are enough pods, since each message has a different
        // pod name.
        if !plan.events.is_empty() && conditions.iter().all(|entry| entry.type_ != REPLICA_FAILURE)
        {
            conditions.push(ReplicaSetCondition {
                type_: REPLICA_FAILURE.to_owned(),
                status: "True".to_owned(),
                reason: Some("FailedCreate".to_owned()),
                message: Some(error.message.clone()),
                last_transition_time: Some(now.time()),
            });
            write_status(&set, status, &mut plan);
        }
        plan
    }
}

fn write_status<K: Replicated>(set: &Typed<K>, status: ReplicaSetStatus, plan: &mut Plan) {
    if set.status() != status {
        plan.push(set.update_status(|set| set.set_status(status)));
    }
}
