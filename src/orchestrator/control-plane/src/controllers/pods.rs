//! What nobody else cleans up: pods of nodes that are gone, and old events.

use std::time::Duration;

use tripod_kube_api::{
    meta::{disrupt, inner, text},
    time,
};

use crate::{
    cache::{Change, snapshot::World},
    object::Key,
    resources::{events, nodes, pods},
    runtime::controller::{Controller, Now, Plan, Write, own},
    strategy::Deletion,
};

/// How long events are kept, in seconds.
const EVENTS_S: i64 = 3600;
/// Time between two looks for old ones.
const LOOK: Duration = Duration::from_secs(60);
/// Events deleted in one step.
const STEP_MAX: usize = 512;
/// A pod may be seen before its new node.
const PATIENCE: Duration = Duration::from_secs(10);

/// Pods whose node is gone.
#[derive(Debug)]
pub(super) struct Pods;

impl Controller for Pods {
    fn name(&self) -> &'static str {
        "pod-garbage-collector"
    }

    fn touched(&self, change: &Change, world: &World) -> Vec<Key> {
        if own(change, nodes()).is_some() && change.now.is_none() {
            return world.pods_on(&change.object().key.name).map(|pod| pod.key.clone()).collect();
        }
        let is_lost = |key: &Key| {
            let node = world.get(pods(), key).map(|pod| pod.pod().node.clone()).unwrap_or_default();
            !node.is_empty() && world.get(nodes(), &Key::new("", &node)).is_none()
        };
        own(change, pods()).filter(is_lost).into_iter().collect()
    }

    fn reconcile(&self, key: &Key, world: &World, now: Now) -> Plan {
        let Some(pod) = world.get(pods(), key) else { return Plan::default() };
        let node = &pod.pod().node;
        if node.is_empty() || world.get(nodes(), &Key::new("", node)).is_some() {
            return Plan::default();
        }
        let age = now.own.saturating_sub(pod.seen);
        if age < PATIENCE {
            let mut plan = Plan::default();
            plan.look_again(PATIENCE.saturating_sub(age));
            return plan;
        }
        // Deleted already: it waits for whoever has a finalizer on it.
        if pod.is_held() {
            return Plan::default();
        }
        // Nobody is left who could end its containers.
        let how = Deletion { grace_s: Some(0), propagation: Some("Background".to_owned()) };
        let mut marked = pod.value();
        if !pod.pod().phase.has_ended() {
            inner(&mut marked, "status").insert("phase".to_owned(), "Failed".into());
        }
        disrupt(&mut marked, "DeletionByPodGC", "PodGC: node no longer exists", now.seconds);
        let delete =
            Write::Delete { resource: pods(), key: key.clone(), uid: pod.uid.to_string(), how };
        vec![Write::status(pod, marked), delete].into()
    }
}

/// Events that are old enough.
#[derive(Debug)]
pub(super) struct Events;

impl Controller for Events {
    fn name(&self) -> &'static str {
        "event-expiry"
    }

    fn touched(&self, change: &Change, world: &World) -> Vec<Key> {
        // The sweep requeues itself while any Event exists, so one Event is enough to start it.
        // A new leader sees every stored Event as added, including the first in key order.
        let added = own(change, events()).filter(|_| change.before.is_none());
        let is_first = added
            .is_some_and(|key| world.all(events()).next().is_some_and(|first| first.key == key));
        if is_first { vec![Key::new("", "all")] } else { Vec::new() }
    }

    fn reconcile(&self, _key: &Key, world: &World, now: Now) -> Plan {
        let is_old = |event: &&std::sync::Arc<crate::object::Object>| {
            // Only what has been here for a while can be old: the rest need not be read.
            if now.own.saturating_sub(event.seen).as_secs() < 60 && now.own.as_secs() > 120 {
                return false;
            }
            let value = event.value();
            let moments = ["lastTimestamp", "eventTime", "metadata.creationTimestamp"];
            let last = moments.into_iter().filter_map(|path| time::parse(text(&value, path))).max();
            last.is_none_or(|last| now.seconds - last > EVENTS_S)
        };
        let old = world.all(events()).filter(is_old).take(STEP_MAX);
        let mut plan = Plan::from(old.map(|event| Write::delete(event)).collect::<Vec<_>>());
        if world.all(events()).next().is_some() {
            plan.look_again(LOOK);
        }
        plan
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::Memory;

    #[test]
    fn events_expire_after_a_cold_start() {
        let mut memory = Memory::new(vec![Box::new(Events)]);
        for name in ["b", "a", "c"] {
            let pod = json!({ "kind": "Pod", "namespace": "default", "name": "p" });
            memory.create(
                events(),
                "default",
                json!({ "metadata": { "name": name }, "involvedObject": pod }),
            );
        }
        memory.restart();
        memory.settle();
        assert_eq!(memory.world.all(events()).count(), 3);
        memory.wait(Duration::from_secs(2 * EVENTS_S.unsigned_abs()));
        memory.settle();
        assert_eq!(memory.world.all(events()).count(), 0);
    }
}
