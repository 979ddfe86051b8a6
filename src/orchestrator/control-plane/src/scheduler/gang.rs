//! Gang scheduling: binds at least the minimum of a pod group in one transaction, or nothing.
//!
//! All members are placed within one attempt and removed again if too few fit. A group therefore
//! never holds resources while it waits, and two groups cannot deadlock. For the same reason, a
//! group does not preempt. Once the minimum is bound, further members are scheduled one by one.

use std::sync::Arc;

use super::{
    Scheduler,
    cycle::Cycle,
    groups::{GROUP_BYTES_MAX, GROUP_SIZE_MAX, group_of, min_available},
    pending::PendingPod,
    queue::{State, Trigger},
    search::{FitError, Search},
};
use crate::{
    cache::snapshot::Snapshot,
    object::{Key, Object},
};

/// Work after which an attempt places no further members.
const ATTEMPT_WORK_MAX: u64 = 10_000_000;

impl Scheduler {
    /// Handles a pod whose group has not reached its minimum. Returns `false` if the pod is to be
    /// scheduled on its own.
    pub(super) fn schedule_group(&mut self, pod: &PendingPod, cycle: &mut Cycle<'_>) -> bool {
        let key = &pod.object.key;
        let Some(name) = group_of(&pod.object) else { return false };
        let Some(group) = self.groups.by_name.get(&name) else { return false };
        let min = match min_available(&pod.object) {
            Ok(min) => min,
            Err(message) => {
                self.release(key);
                self.reject(key, Vec::new(), message, cycle);
                return true;
            }
        };
        let bound = group.bound(&pod.object);
        if bound >= min {
            return false;
        }
        let (binding, pending) = (group.binding, group.pending.len());
        self.release(key);
        let triggers = vec![Trigger::GroupChanged(name.clone())];
        if binding.is_some_and(|number| self.bindings.contains_key(&number)) {
            self.queue.set_state(key, State::Unschedulable { triggers, retry_at: cycle.now });
            return true;
        }
        let incomplete = |min: usize| {
            format!("pod group {} is waiting for {min} schedulable members", name.name)
        };
        if bound + pending < min {
            self.reject(key, triggers, incomplete(min), cycle);
            return true;
        }
        let (others, is_truncated) = self.other_members(&name, &pod.object, cycle.snapshot);
        let members: Vec<&PendingPod> = [pod].into_iter().chain(&others).collect();
        // If the members disagree, the largest minimum applies.
        let mins = members.iter().filter_map(|member| min_available(&member.object).ok());
        let min = mins.max().unwrap_or(min);
        if bound + members.len() >= min {
            self.place_group(&name, &members, min - bound, cycle);
            return true;
        }
        let message = if is_truncated {
            format!(
                "pod group {}: {min} members exceed the {GROUP_BYTES_MAX} bytes that one \
                 transaction can bind",
                name.name
            )
        } else {
            incomplete(min)
        };
        for member in members {
            self.reject(&member.object.key, triggers.clone(), message.clone(), cycle);
        }
        true
    }

    /// Returns the schedulable members that fit in one transaction with `first`, and whether the
    /// size of the transaction excluded any.
    fn other_members(
        &self,
        name: &Key,
        first: &Object,
        snapshot: &Snapshot,
    ) -> (Vec<PendingPod>, bool) {
        let (mut members, mut bytes) = (Vec::new(), first.raw.len());
        let keys = self.groups.by_name.get(name).into_iter().flat_map(|group| &group.pending);
        for (pod, state) in
            keys.filter(|key| **key != first.key).filter_map(|key| self.queue.get(key))
        {
            self.cluster.charge(1);
            // A pod without triggers was rejected as invalid.
            let is_blocked = match state {
                State::Gated | State::Assumed(_) => true,
                State::Unschedulable { triggers, .. } => triggers.is_empty(),
                State::Active | State::Backoff(_) => false,
            };
            if is_blocked || min_available(pod).is_err() {
                continue;
            }
            bytes += pod.raw.len();
            if members.len() + 1 == GROUP_SIZE_MAX || bytes > GROUP_BYTES_MAX {
                return (members, true);
            }
            match self.decode(pod, snapshot) {
                Ok(member) => members.push(member),
                Err(_) => bytes -= pod.raw.len(),
            }
        }
        (members, false)
    }

    /// Binds the members that fit if there are at least `needed`, and otherwise none.
    fn place_group(
        &mut self,
        name: &Key,
        members: &[&PendingPod],
        needed: usize,
        cycle: &mut Cycle<'_>,
    ) {
        for member in members {
            self.release(&member.object.key);
        }
        let work_max = self.cluster.work() + ATTEMPT_WORK_MAX;
        let mut placed: Vec<(Arc<Object>, Arc<str>)> = Vec::new();
        let (mut unplaced, mut choices) = (members.to_vec(), Vec::new());
        // The last failure. It holds for equivalent members until another member is placed.
        let mut failure: Option<(&PendingPod, FitError, usize)> = None;
        let mut triggers = vec![Trigger::GroupChanged(name.clone()), Trigger::NodeChanged];
        // The second pass serves members with affinity to later ones.
        for _ in 0..2 {
            for member in std::mem::take(&mut unplaced) {
                let is_hopeless = failure.as_ref().is_some_and(|(failed, _, placed_before)| {
                    *placed_before == placed.len() && failed.is_equivalent(member)
                });
                if is_hopeless || self.cluster.work() > work_max {
                    unplaced.push(member);
                    continue;
                }
                let located = self.cluster.prepare(&member.rules);
                let search = Search::new(&self.cluster, member, &located);
                if let Some(id) = search.select() {
                    let node = self.place(member, id, &mut choices);
                    placed.push((Arc::clone(&member.object), node));
                } else {
                    let error = search.diagnose();
                    triggers.extend(super::cycle::triggers(member, &error));
                    failure = Some((member, error, placed.len()));
                    unplaced.push(member);
                }
            }
        }
        if placed.len() >= needed {
            let number = self.assume(placed, choices, cycle);
            if let Some(group) = self.groups.by_name.get_mut(name) {
                group.binding = Some(number);
            }
            return;
        }
        for (pod, _) in &placed {
            self.cluster.remove(&pod.key);
        }
        self.release_volumes(&choices);
        triggers.sort();
        triggers.dedup();
        let cause = failure.map_or_else(
            || "the scheduling constraints of its members are too expensive".to_owned(),
            |(_, error, _)| error.to_string(),
        );
        let message = format!(
            "pod group {} needs {needed} pods bound together, but only {} fit: {cause}",
            name.name,
            placed.len()
        );
        for member in members {
            self.reject(&member.object.key, triggers.clone(), message.clone(), cycle);
        }
    }
}
