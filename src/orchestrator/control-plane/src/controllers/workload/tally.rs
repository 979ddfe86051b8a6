//! Pod counts per controller, maintained from changes so that a reconcile need not visit the pods.

use std::collections::{BTreeMap, HashMap};

use tripod_kube_api::selector::Selector;

use crate::{
    cache::Change,
    object::{Object, Owner},
    runtime::controller::{Now, Plan},
};

type Labels = Box<[(Box<str>, Box<str>)]>;

/// The unfinished pods of one controller that have the same labels.
#[derive(Debug, Default)]
struct Group {
    active: i64,
    terminating: i64,
    ready: i64,
    /// Number of ready pods by the Unix time at which they became ready.
    ready_since: BTreeMap<i64, i64>,
}

/// The pod counts of one controller.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PodCounts {
    /// Pods that are neither finished nor terminating.
    pub(crate) active: i64,
    /// Terminating pods that have not finished.
    pub(crate) terminating: i64,
    pub(crate) ready: i64,
    pub(crate) available: i64,
}

/// Pods by controller UID and labels. A controller's pods usually all have the same labels.
#[derive(Debug, Default)]
pub(crate) struct PodTally(HashMap<Box<str>, HashMap<Labels, Group>>);

impl PodTally {
    /// Applies a pod change. Returns the old and new controller, if they are of `owner_kind`.
    pub(crate) fn apply<'a>(&mut self, change: &'a Change, owner_kind: &str) -> Vec<&'a Owner> {
        let mut owners = Vec::new();
        // Adding first keeps the group of a single pod allocated.
        for (pod, delta) in [(&change.new, 1), (&change.old, -1)] {
            if let Some(pod) = pod
                && let Some(owner) = pod.controller().filter(|owner| *owner.kind == *owner_kind)
                && !pod.pod().phase.is_terminal()
            {
                self.add(&owner.uid, pod, delta);
                owners.push(owner);
            }
        }
        owners.dedup();
        owners
    }

    fn add(&mut self, owner_uid: &str, pod: &Object, delta: i64) {
        let groups = self.0.entry(owner_uid.into()).or_default();
        if !groups.contains_key(&pod.labels) {
            groups.insert(pod.labels.clone(), Group::default());
        }
        let Some(group) = groups.get_mut(&pod.labels) else { return };
        *(if pod.is_terminating { &mut group.terminating } else { &mut group.active }) += delta;
        if !pod.is_terminating && pod.pod().is_ready {
            group.ready += delta;
            let count = group.ready_since.entry(pod.pod().ready_since).or_default();
            *count += delta;
            if *count == 0 {
                group.ready_since.remove(&pod.pod().ready_since);
            }
        }
        if group.active == 0 && group.terminating == 0 {
            groups.remove(&pod.labels);
        }
        if groups.is_empty() {
            self.0.remove(owner_uid);
        }
    }

    /// Returns the counts of a controller, and requeues for when its next pod becomes available.
    pub(crate) fn counts(
        &self,
        owner_uid: &str,
        min_ready_s: i32,
        now: Now,
        plan: &mut Plan,
    ) -> PodCounts {
        let (mut counts, min_ready_s) = (PodCounts::default(), i64::from(min_ready_s));
        for group in self.0.get(owner_uid).into_iter().flat_map(HashMap::values) {
            counts.active += group.active;
            counts.terminating += group.terminating;
            counts.ready += group.ready;
            counts.available += group.ready;
            if min_ready_s > 0 {
                let recent = group.ready_since.range(now.seconds - min_ready_s + 1..);
                if let Some((since, _)) = recent.clone().next() {
                    plan.requeue_after(now.until(since.saturating_add(min_ready_s)));
                }
                counts.available -= recent.map(|(_, count)| count).sum::<i64>();
            }
        }
        counts
    }

    /// Returns the number of a controller's active pods that match `selector`.
    pub(crate) fn count_matching(&self, owner_uid: &str, selector: &Selector) -> i64 {
        let is_match = |labels: &Labels| {
            selector.matches(|key| {
                let position = labels.binary_search_by(|(existing, _)| (**existing).cmp(key));
                position.ok().map(|position| &*labels[position].1)
            })
        };
        let groups = self.0.get(owner_uid).into_iter().flatten();
        groups.filter(|(labels, _)| is_match(labels)).map(|(_, group)| group.active).sum()
    }
}
