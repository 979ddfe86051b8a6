//! Room for a pod of high priority: whom to drive out, and of which node.
//!
//! As few pods as possible go, of as little priority as possible. The pod waits for them to end; until then its place is
//! kept for it.

use std::{cmp::Reverse, sync::Arc};

use serde_json::Value;
use tripod_kube_api::{meta::text, selector::Selector};

use super::{
    affinity::Spread,
    filter::{Wishes, refusal},
    nodes::{Node, Nodes},
};
use crate::{cache::snapshot::World, object::Object, resources::disruption_budgets};

/// A place for a pod, once others have left it.
#[derive(Debug)]
pub(super) struct Room {
    /// The node's place among all.
    pub(super) place: usize,
    /// Who has to go; some may be on their way.
    pub(super) victims: Vec<Arc<Object>>,
}

/// Whether a pod may drive out others at all.
pub(super) fn is_allowed(pod: &Value) -> bool {
    text(&pod["spec"], "preemptionPolicy") != "Never"
}

/// A budget of disruptions, read once for all nodes.
struct Budget<'a> {
    namespace: &'a str,
    selector: Selector,
    allowed: usize,
}

impl<'a> Budget<'a> {
    fn of(budget: &'a Object) -> Option<Self> {
        let value = budget.value();
        let allowed = value["status"]["disruptionsAllowed"].as_u64().unwrap_or(0);
        Some(Self {
            namespace: &budget.key.namespace,
            selector: Selector::of_object(&value["spec"]["selector"])?,
            allowed: usize::try_from(allowed).unwrap_or(usize::MAX),
        })
    }

    /// How many of these pods it would rather keep.
    fn protects(&self, victims: &[Arc<Object>]) -> usize {
        let is_meant = |pod: &&Arc<Object>| {
            !pod.is_terminating
                && *pod.key.namespace == *self.namespace
                && self.selector.matches(|key| pod.label(key))
        };
        victims.iter().filter(is_meant).count().saturating_sub(self.allowed)
    }
}

/// The node that loses least.
pub(super) fn room(
    nodes: &Nodes,
    wishes: &Wishes,
    spread: &Spread,
    priority: i64,
    world: &World,
) -> Option<Room> {
    let budgets: Vec<Budget<'_>> =
        world.all(disruption_budgets()).filter_map(|budget| Budget::of(budget)).collect();
    let on_node =
        |(place, node)| Some(Room { place, victims: victims(node, wishes, spread, priority)? });
    let cost = |room: &Room| {
        // Those on their way cost nothing: what was begun on one node is not begun again on another.
        let new = room.victims.iter().filter(|pod| !pod.is_terminating);
        let priorities = new.map(|pod| pod.pod().priority);
        let protected: usize = budgets.iter().map(|one| one.protects(&room.victims)).sum();
        (
            protected,
            priorities.clone().max(),
            priorities.clone().sum::<i64>(),
            priorities.count(),
            room.place,
        )
    };
    nodes.all.iter().enumerate().filter_map(on_node).min_by_key(cost)
}

/// Who has to leave a node for a pod to fit; `None` if that does not help.
fn victims(
    node: &Node,
    wishes: &Wishes,
    spread: &Spread,
    priority: i64,
) -> Option<Vec<Arc<Object>>> {
    let is_less = |pod: &&Arc<Object>| pod.pod().priority < priority;
    let mut less: Vec<Arc<Object>> = node.residents.iter().filter(is_less).cloned().collect();
    if less.is_empty() || spread.refusal(node).is_some() {
        return None;
    }
    let mut rest = node.without_pods();
    node.residents.iter().filter(|pod| !is_less(pod)).for_each(|pod| rest.add(pod));
    if refusal(wishes, &rest).is_some() {
        return None;
    }
    // The important ones may stay if they can; those on their way are gone soon in any case.
    less.sort_by_key(|pod| (pod.is_terminating, Reverse(pod.pod().priority), pod.pod().created));
    let mut gone = Vec::new();
    for pod in less {
        let mut with = rest.clone();
        with.add(&pod);
        if refusal(wishes, &with).is_some() { gone.push(pod) } else { rest = with }
    }
    Some(gone)
}
