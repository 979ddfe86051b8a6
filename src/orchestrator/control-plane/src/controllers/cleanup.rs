//! Garbage collection of pods that no agent will remove, and of expired Events.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use k8s_openapi::api::core::v1::{Event, Node, Pod};

use super::node_lifecycle::is_out_of_service;
use crate::{
    conditions::set_pod_condition,
    object::Object,
    resources::{events, nodes, pods},
    runtime::controller::{
        Change, Controller, Key, Now, Plan, Snapshot, Watches, Write, unix_seconds,
    },
    strategy::DeleteOptions,
};

/// How long events are kept, in seconds.
const EVENT_TTL_S: i64 = 3600;
/// Events that expire within this time of each other are deleted together.
const EVENT_GC_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of Events examined per reconcile.
const EVENT_BATCH_MAX: usize = 256;
/// How long to wait for a missing node, since a pod may be observed before its new node.
const ORPHAN_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// Fails and deletes pods whose node no longer exists, and terminating pods that have no node or
/// one that is out of service.
#[derive(Debug)]
pub(super) struct PodGcController;

/// Why no agent will remove a pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OrphanCause {
    NodeDeleted,
    NodeOutOfService,
    NeverScheduled,
}

fn is_fenced(node: &Arc<Object>) -> bool {
    node.typed::<Node>().is_some_and(|node| is_out_of_service(&node))
}

fn find_orphan_cause(pod: &Object, snapshot: &Snapshot) -> Option<OrphanCause> {
    let name = &pod.pod().node;
    if name.is_empty() {
        return pod.is_terminating.then_some(OrphanCause::NeverScheduled);
    }
    let Some(node) = snapshot.get(nodes(), &Key::new("", name)) else {
        return Some(OrphanCause::NodeDeleted);
    };
    (pod.is_terminating && is_fenced(node)).then_some(OrphanCause::NodeOutOfService)
}

fn orphan_keys<'a>(pods: impl Iterator<Item = &'a Arc<Object>>, snapshot: &Snapshot) -> Vec<Key> {
    let orphans = pods.filter(|pod| find_orphan_cause(pod, snapshot).is_some());
    orphans.map(|pod| pod.key.clone()).collect()
}

impl Controller for PodGcController {
    fn name(&self) -> &'static str {
        "pod-garbage-collector"
    }

    fn watches(&self) -> Watches {
        Watches::new()
            .watches::<Pod>(|change, snapshot| orphan_keys(change.new.iter(), snapshot))
            .when(|change| change.changed(|pod| (&pod.pod().node, pod.is_terminating)))
            .watches::<Node>(|change, snapshot| {
                orphan_keys(snapshot.pods_on(&change.object().key.name), snapshot)
            })
            .when(|change| change.new.as_ref().is_some_and(is_fenced))
    }

    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, now: Now) -> Plan {
        let mut plan = Plan::default();
        let Some(pod) = snapshot.get(pods(), key) else { return plan };
        let Some(cause) = find_orphan_cause(pod, snapshot) else { return plan };
        let is_deleted = pod.is_blocked_by_finalizers();
        let age = now.monotonic.saturating_sub(pod.observed_at);
        if cause == OrphanCause::NodeDeleted && age < ORPHAN_GRACE_PERIOD && !is_deleted {
            plan.requeue_after(ORPHAN_GRACE_PERIOD.saturating_sub(age));
            return plan;
        }
        // A finalizer's controller may wait for the pod to finish.
        if !pod.pod().phase.is_terminal() {
            let fail = |pod: &mut Pod| mark_failed(pod, cause, now);
            plan.push(pod.typed::<Pod>().and_then(|pod| pod.update_status(fail)));
        }
        if !is_deleted {
            // Force deletion, because there is no agent to stop the containers.
            let propagation = Some("Background".to_owned());
            plan.push(Write::delete_with(pod, DeleteOptions { grace_s: Some(0), propagation }));
        }
        plan
    }
}

fn mark_failed(pod: &mut Pod, cause: OrphanCause, now: Now) {
    pod.status.get_or_insert_default().phase = Some("Failed".to_owned());
    let message = match cause {
        OrphanCause::NodeDeleted => "PodGC: node no longer exists",
        OrphanCause::NodeOutOfService => "PodGC: node is out of service",
        OrphanCause::NeverScheduled => return,
    };
    set_pod_condition(pod, "DisruptionTarget", true, ("DeletionByPodGC", message), &now.time());
}

/// Deletes expired Events. Keyed by namespace, with an empty name.
#[derive(Debug, Default)]
pub(super) struct EventGcController {
    /// The Events of each namespace, by the earliest Unix time at which they can expire. An Event
    /// is decoded only then.
    schedules: BTreeMap<Arc<str>, BTreeSet<(i64, Arc<str>)>>,
}

fn earliest_expiry(event: &Object) -> (i64, Arc<str>) {
    (event.created_at.saturating_add(EVENT_TTL_S), Arc::clone(&event.key.name))
}

/// Returns the Unix time at which an Event expires.
fn expiry(object: &Arc<Object>, now: Now) -> i64 {
    let last_seen = object.typed::<Event>().and_then(|event| {
        let series = event.series.as_ref().and_then(|series| series.last_observed_time.as_ref());
        let precise = series.into_iter().chain(&event.event_time).map(|time| time.0.as_second());
        precise.chain(event.last_timestamp.as_ref().map(unix_seconds)).max()
    });
    // Clients choose those times, so none counts as later than the write that stored it.
    let age_s = now.monotonic.saturating_sub(object.observed_at).as_secs();
    let written_at = now.seconds.saturating_sub_unsigned(age_s);
    last_seen.unwrap_or(0).min(written_at).max(object.created_at).saturating_add(EVENT_TTL_S)
}

impl Controller for EventGcController {
    fn name(&self) -> &'static str {
        "event-expiry"
    }

    fn watches(&self) -> Watches {
        Watches::new().observes::<Event>().when(|_| false)
    }

    fn observe(&mut self, change: &Change, _snapshot: &Snapshot) -> Vec<Key> {
        let event = change.object();
        let (namespace, entry) = (&event.key.namespace, earliest_expiry(event));
        if change.new.is_none() {
            // An entry that was rescheduled is dropped when it is due.
            if let Some(schedule) = self.schedules.get_mut(namespace) {
                schedule.remove(&entry);
            }
            return Vec::new();
        }
        let schedule = self.schedules.entry(Arc::clone(namespace)).or_default();
        let is_earliest = schedule.first().is_none_or(|first| entry.0 < first.0);
        schedule.insert(entry);
        is_earliest.then(|| Key::new(namespace, "")).into_iter().collect()
    }

    fn reset(&mut self) {
        self.schedules.clear();
    }

    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, now: Now) -> Plan {
        let mut plan = Plan::default();
        let Some(schedule) = self.schedules.get_mut(&key.namespace) else { return plan };
        let due = schedule.iter().take_while(|(time, _)| *time <= now.seconds);
        let due: Vec<_> = due.take(EVENT_BATCH_MAX).cloned().collect();
        if due.len() == EVENT_BATCH_MAX {
            plan.enqueue(key.clone());
        }
        for entry in due {
            let event = snapshot.get(events(), &Key::new(&key.namespace, &entry.1));
            match event
                .filter(|event| !event.is_terminating)
                .map(|event| (event, expiry(event, now)))
            {
                // The entry stays until the deletion is observed, in case it fails.
                Some((event, expiry)) if expiry <= now.seconds => plan.push(Write::delete(event)),
                later => {
                    schedule.remove(&entry);
                    schedule.extend(later.map(|(_, expiry)| (expiry, entry.1)));
                }
            }
        }
        match schedule.first() {
            Some((time, _)) => plan.requeue_after(now.until(*time).max(EVENT_GC_INTERVAL)),
            None => drop(self.schedules.remove(&key.namespace)),
        }
        plan
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::TestCluster;

    #[test]
    fn events_expire_after_a_cold_start() {
        let mut cluster = TestCluster::new(vec![Box::new(EventGcController::default())]);
        for name in ["b", "a", "c"] {
            let pod = json!({ "kind": "Pod", "namespace": "default", "name": "p" });
            cluster.create(
                events(),
                "default",
                json!({ "metadata": { "name": name }, "involvedObject": pod }),
            );
        }
        cluster.restart();
        cluster.run_until_idle();
        assert_eq!(cluster.snapshot.all(events()).count(), 3);
        cluster.advance(Duration::from_secs(2 * EVENT_TTL_S.unsigned_abs()));
        cluster.run_until_idle();
        assert_eq!(cluster.snapshot.all(events()).count(), 0);
    }
}
