//! Garbage collection of pods on deleted or fenced nodes, and of expired Events.

use std::time::Duration;

use tripod_kube_api::{
    meta::{child_object_mut, set_disruption_target, text},
    time,
};

use super::node_lifecycle::is_out_of_service;
use crate::{
    cache::{Change, snapshot::Snapshot},
    object::{Key, Object},
    resources::{events, nodes, pods},
    runtime::controller::{Controller, Now, Plan, Write, key_if_kind},
    strategy::DeleteOptions,
};

/// How long events are kept, in seconds.
const EVENT_TTL_S: i64 = 3600;
/// Interval between scans for expired Events.
const EVENT_GC_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of Events deleted per reconcile.
const DELETE_BATCH_MAX: usize = 512;
/// How long to wait for a missing node, since a pod may be observed before its new node.
const ORPHAN_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// Deletes pods whose node no longer exists, and terminating pods whose node is out of service.
#[derive(Debug)]
pub(super) struct PodGcController;

impl Controller for PodGcController {
    fn name(&self) -> &'static str {
        "pod-garbage-collector"
    }

    fn keys_to_reconcile(&self, change: &Change, snapshot: &Snapshot) -> Vec<Key> {
        if key_if_kind(change, nodes()).is_some()
            && change
                .new
                .as_ref()
                .is_none_or(|node| node.typed().is_some_and(|node| is_out_of_service(&node)))
        {
            return snapshot
                .pods_on(&change.object().key.name)
                .map(|pod| pod.key.clone())
                .collect();
        }
        let is_orphaned = |key: &Key| {
            snapshot.get(pods(), key).is_some_and(|pod| find_orphan_cause(pod, snapshot).is_some())
        };
        key_if_kind(change, pods()).filter(is_orphaned).into_iter().collect()
    }

    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, now: Now) -> Plan {
        let Some(pod) = snapshot.get(pods(), key) else { return Plan::default() };
        let Some(cause) = find_orphan_cause(pod, snapshot) else { return Plan::default() };
        let age = now.monotonic.saturating_sub(pod.observed_at);
        if cause == OrphanCause::NodeDeleted && age < ORPHAN_GRACE_PERIOD {
            let mut plan = Plan::default();
            plan.requeue_after(ORPHAN_GRACE_PERIOD.saturating_sub(age));
            return plan;
        }
        // Already deleted and only waiting for finalizers.
        if pod.is_blocked_by_finalizers() {
            return Plan::default();
        }
        // Force deletion, because there is no agent to stop the containers.
        let options =
            DeleteOptions { grace_s: Some(0), propagation: Some("Background".to_owned()) };
        let mut marked = pod.value();
        if !pod.pod().phase.is_terminal() {
            child_object_mut(&mut marked, "status").insert("phase".to_owned(), "Failed".into());
        }
        let message = match cause {
            OrphanCause::NodeDeleted => "PodGC: node no longer exists",
            OrphanCause::NodeOutOfService => "PodGC: node is out of service",
        };
        set_disruption_target(&mut marked, "DeletionByPodGC", message, now.seconds);
        let delete = Write::Delete {
            resource: pods().clone(),
            key: key.clone(),
            uid: pod.uid.to_string(),
            options,
        };
        vec![Write::status(pod, marked), delete].into()
    }
}

/// Why no agent will remove a pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OrphanCause {
    NodeDeleted,
    NodeOutOfService,
}

fn find_orphan_cause(pod: &Object, snapshot: &Snapshot) -> Option<OrphanCause> {
    let name = &pod.pod().node;
    if name.is_empty() {
        return None;
    }
    let Some(node) = snapshot.get(nodes(), &Key::new("", name)) else {
        return Some(OrphanCause::NodeDeleted);
    };
    (pod.is_terminating && node.typed().is_some_and(|node| is_out_of_service(&node)))
        .then_some(OrphanCause::NodeOutOfService)
}

/// Deletes expired Events.
#[derive(Debug)]
pub(super) struct EventGcController;

impl Controller for EventGcController {
    fn name(&self) -> &'static str {
        "event-expiry"
    }

    fn keys_to_reconcile(&self, change: &Change, snapshot: &Snapshot) -> Vec<Key> {
        // The sweep requeues itself while any Event exists, so one Event is enough to start it.
        // A new leader sees every stored Event as added, including the first in key order.
        let added = key_if_kind(change, events()).filter(|_| change.old.is_none());
        let is_first = added
            .is_some_and(|key| snapshot.all(events()).next().is_some_and(|first| first.key == key));
        if is_first { vec![Key::new("", "all")] } else { Vec::new() }
    }

    fn reconcile(&mut self, _key: &Key, snapshot: &Snapshot, now: Now) -> Plan {
        let is_expired = |event: &&std::sync::Arc<Object>| {
            // Skip decoding recently observed Events, which cannot have expired.
            if now.monotonic.saturating_sub(event.observed_at).as_secs() < 60
                && now.monotonic.as_secs() > 120
            {
                return false;
            }
            let value = event.value();
            let timestamp_fields = ["lastTimestamp", "eventTime", "metadata.creationTimestamp"];
            let last = timestamp_fields
                .into_iter()
                .filter_map(|path| time::parse(text(&value, path)))
                .max();
            last.is_none_or(|last| now.seconds - last > EVENT_TTL_S)
        };
        let expired = snapshot.all(events()).filter(is_expired).take(DELETE_BATCH_MAX);
        let mut plan = Plan::from(expired.map(|event| Write::delete(event)).collect::<Vec<_>>());
        if snapshot.all(events()).next().is_some() {
            plan.requeue_after(EVENT_GC_INTERVAL);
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
        let mut cluster = TestCluster::new(vec![Box::new(EventGcController)]);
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
