//! Bounds the pods that a watch delivers although they do not run.
//!
//! Admission limits the pods that run on a node, but a tenant can bind any number to it, and those
//! that were rejected or have ended are not garbage collected.
//!
//! Pure.

use std::collections::BTreeMap;

use kube::api::ObjectMeta;
use serde_json::Value;

use super::budget::{Key, LARGE_BYTES, key};

/// What a pod counts for its worker, beside its typed form.
const WORKER_BYTES: usize = 16 << 10;
/// Total size of the waiting pods. A namespace may take as much as it leaves free.
const WAITING_BYTES_MAX: usize = 16 << 20;
/// A namespace whose waiting pods take less may always add one.
const WAITING_BYTES_MIN: usize = 128 << 10;
/// Total size of the pods that have ended.
const ENDED_BYTES_MAX: usize = 32 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// The node has neither admitted nor rejected the pod.
    Waiting,
    Active,
    /// The node has nothing left to do for the pod but to keep its logs.
    Ended,
}

impl Stage {
    pub(super) fn of(pod: &Value) -> Self {
        let status = &pod["status"];
        let is_terminal = matches!(status["phase"].as_str(), Some("Succeeded" | "Failed"));
        // The node must confirm a graceful deletion.
        let has_grace = pod["metadata"]["deletionGracePeriodSeconds"].as_i64() > Some(0);
        // The network view has no start time.
        let has_started = status["startTime"].is_string() || status["podIP"].is_string();
        match (is_terminal, has_started) {
            (true, _) if !has_grace => Self::Ended,
            (false, false) => Self::Waiting,
            _ => Self::Active,
        }
    }
}

/// The pods of one namespace in one stage, by name.
#[derive(Debug, Default)]
struct Held {
    bytes: usize,
    pods: BTreeMap<Option<String>, (usize, ObjectMeta)>,
}

/// The pods in one stage, by namespace.
#[derive(Debug, Default)]
struct Group(BTreeMap<Option<String>, Held>);

impl Group {
    fn bytes(&self) -> usize {
        self.0.values().map(|held| held.bytes).sum()
    }

    fn insert(&mut self, pod: &ObjectMeta, bytes: usize) {
        let held = self.0.entry(pod.namespace.clone()).or_default();
        held.bytes += bytes;
        held.pods.insert(pod.name.clone(), (bytes, pod.clone()));
    }

    fn remove(&mut self, pod: &ObjectMeta) -> Option<()> {
        let held = self.0.get_mut(&pod.namespace)?;
        held.bytes -= held.pods.remove(&pod.name)?.0;
        if held.pods.is_empty() {
            self.0.remove(&pod.namespace);
        }
        Some(())
    }
}

/// The waiting and the ended pods that the consumer of a watch holds.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    waiting: Group,
    ended: Group,
    /// The largest size of the waiting pods since one was refused. A list resets it.
    refused_at_bytes: Option<usize>,
}

impl Backlog {
    /// Returns whether a version of a pod whose typed form takes `bytes` may be delivered. Only a
    /// waiting pod that is new can be refused.
    pub(super) fn admit(&mut self, pod: &ObjectMeta, stage: Stage, bytes: usize) -> bool {
        // The rest counts against the budget for large objects.
        let bytes = bytes.min(LARGE_BYTES) + WORKER_BYTES;
        let was_waiting = self.waiting.remove(pod).is_some();
        self.ended.remove(pod);
        match stage {
            Stage::Active => {}
            Stage::Ended => self.ended.insert(pod, bytes),
            Stage::Waiting => {
                let own = self.waiting.0.get(&pod.namespace).map_or(0, |held| held.bytes);
                let total = self.waiting.bytes();
                let free = WAITING_BYTES_MAX.saturating_sub(total + bytes);
                if !was_waiting && own >= WAITING_BYTES_MIN && own + bytes > free {
                    self.refused_at_bytes.get_or_insert(total);
                    return false;
                }
                self.waiting.insert(pod, bytes);
                self.refused_at_bytes = self.refused_at_bytes.map(|most| most.max(total + bytes));
            }
        }
        true
    }

    pub(super) fn has_refused(&self) -> bool {
        self.refused_at_bytes.is_some()
    }

    /// Returns whether a refused pod may fit by now. Only a new list delivers it.
    pub(super) fn needs_list(&self) -> bool {
        self.refused_at_bytes.is_some_and(|bytes| self.waiting.bytes() < bytes)
    }

    /// Prepares for a list. Waiting pods keep their places, because their workers go on.
    pub(super) fn start_list(&mut self) {
        (self.ended, self.refused_at_bytes) = (Group::default(), None);
    }

    /// Stops counting the waiting pods that were deleted before a list.
    pub(super) fn end_list(&mut self, is_listed: impl Fn(&Key) -> bool) {
        let pods = self.waiting.0.values().flat_map(|held| held.pods.values()).map(|it| &it.1);
        for pod in Vec::from_iter(pods.filter(|pod| !is_listed(&key(pod))).cloned()) {
            self.waiting.remove(&pod);
        }
    }

    /// Stops counting a pod as waiting. One that cannot be decoded would wait forever.
    pub(super) fn skip(&mut self, pod: &ObjectMeta) {
        self.waiting.remove(pod);
    }

    /// Stops counting a deleted pod.
    pub(super) fn release(&mut self, pod: &ObjectMeta) {
        self.waiting.remove(pod);
        self.ended.remove(pod);
    }

    /// While too many pods have ended, removes and returns one that the consumer must treat as
    /// deleted: in the namespace with the most, the one that has been unchanged for longest.
    pub(super) fn pop_excess(&mut self) -> Option<Box<ObjectMeta>> {
        if self.ended.bytes() <= ENDED_BYTES_MAX {
            return None;
        }
        let pods = self.ended.0.values().max_by_key(|held| held.bytes)?.pods.values();
        let revision = |pod: &&ObjectMeta| pod.resource_version.as_ref()?.parse::<u64>().ok();
        let oldest = Box::new(pods.map(|(_, pod)| pod).min_by_key(revision)?.clone());
        self.ended.remove(&oldest);
        Some(oldest)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// With its worker, a pod of this size counts 64 KiB.
    const BYTES: usize = 48 << 10;

    fn pod(namespace: &str, revision: usize) -> ObjectMeta {
        let (namespace, name) = (Some(namespace.into()), Some(revision.to_string()));
        ObjectMeta { namespace, resource_version: name.clone(), name, ..ObjectMeta::default() }
    }

    #[test]
    fn pod_has_ended_once_the_node_owes_it_nothing() {
        for (status, grace, stage) in [
            (json!({ "phase": "Pending" }), json!(30), Stage::Waiting),
            (json!({ "phase": "Pending", "startTime": "x" }), json!(null), Stage::Active),
            (json!({ "phase": "Running", "podIP": "x" }), json!(0), Stage::Active),
            (json!({ "phase": "Failed" }), json!(30), Stage::Active),
            (json!({ "phase": "Failed", "startTime": "x" }), json!(0), Stage::Ended),
            (json!({ "phase": "Succeeded" }), json!(null), Stage::Ended),
        ] {
            let pod =
                json!({ "metadata": { "deletionGracePeriodSeconds": grace }, "status": status });
            assert_eq!(Stage::of(&pod), stage, "{pod}");
        }
    }

    #[test]
    fn waiting_pods_leave_room_for_other_namespaces() {
        let mut backlog = Backlog::default();
        let admitted = ["a", "b", "c", "d", "e", "f", "g", "h", "i"].map(|namespace| {
            (0..200).filter(|i| backlog.admit(&pod(namespace, *i), Stage::Waiting, BYTES)).count()
        });
        assert_eq!(admitted, [128, 64, 32, 16, 8, 4, 2, 2, 2]);
        assert!(backlog.has_refused() && !backlog.needs_list());
        backlog.release(&pod("b", 0));
        assert!(backlog.needs_list());
        backlog.start_list();
        assert!(!backlog.admit(&pod("a", 199), Stage::Waiting, BYTES), "a list makes no room");
        assert!(backlog.admit(&pod("a", 0), Stage::Waiting, LARGE_BYTES), "it has a worker");
        assert!(backlog.admit(&pod("a", 199), Stage::Active, BYTES), "it runs");
        assert!(backlog.admit(&pod("i", 0), Stage::Ended, BYTES));
        assert!(backlog.admit(&pod("i", 2), Stage::Waiting, BYTES));
        backlog.end_list(|key| key.0.as_deref() == Some("i"));
        assert!(backlog.needs_list() && backlog.admit(&pod("i", 3), Stage::Waiting, BYTES));
    }

    #[test]
    fn oldest_ended_pods_of_the_largest_namespace_go_first() {
        let (mut backlog, mut dropped) = (Backlog::default(), Vec::new());
        for pod in [pod("small", 1)].into_iter().chain((8..522).map(|i| pod("large", i))) {
            assert!(backlog.admit(&pod, Stage::Ended, BYTES));
            dropped.extend(backlog.pop_excess().map(|pod| *pod));
        }
        assert_eq!(dropped, [8, 9, 10].map(|revision| pod("large", revision)));
        backlog.release(&pod("small", 1));
        assert!(backlog.admit(&pod("large", 600), Stage::Ended, BYTES));
        assert_eq!(backlog.pop_excess(), None);
    }
}
