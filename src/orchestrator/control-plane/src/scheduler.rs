//! The scheduler: a node for every pod.
//!
//! Pure: pods and nodes in, bindings out. Pods are placed by priority, then age, each with those before it counted; a pod
//! that fits nowhere drives out others of less priority, or says why it waits, in Kubernetes' words.

pub mod affinity;
pub mod filter;
pub mod nodes;
mod preemption;
mod score;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use affinity::Spread;
use filter::Wishes;
use nodes::Nodes;
use serde_json::{Value, json};
use tripod_kube_api::{
    meta::{condition, disrupt, items, set_condition, text},
    time,
};

use crate::{
    cache::{Change, snapshot::World},
    object::{Key, Object, Phase},
    registry::Happening,
    resources::pods,
    runtime::controller::{Controller, Now, Plan, Write},
};

const BY: &str = "default-scheduler";
/// Pods placed in one step.
const STEP_MAX: usize = 512;
/// Pods told in one step why they wait.
const REFUSED_MAX: usize = 128;
/// JSON size above which a pod is scheduled in small batches, because each write holds a parsed copy.
const LARGE_POD_BYTES: usize = 32 << 10;
/// Number of writes in a plan after which large pods wait for the next pass.
const LARGE_POD_BATCH: usize = 8;

/// See the module.
#[derive(Debug)]
pub struct Scheduler;

fn job() -> Key {
    Key::new("", "all")
}

/// It waits for a node, and for this scheduler.
fn is_waiting(pod: &Object) -> bool {
    let facts = pod.pod();
    facts.node.is_empty()
        && facts.phase == Phase::Pending
        && !pod.is_terminating
        && pod.field("spec.schedulerName").is_none_or(|name| name.is_empty() || name == BY)
}

impl Controller for Scheduler {
    fn name(&self) -> &'static str {
        BY
    }

    fn touched(&self, change: &Change, _world: &World) -> Vec<Key> {
        let object = change.object();
        let concerns = match object.resource.kind {
            "Node" => true,
            "Pod" => {
                let waits = change.now.as_ref().is_some_and(|now| is_waiting(now));
                let frees = change.now.as_ref().is_none_or(|now| now.pod().phase.has_ended());
                // Somebody else has placed it: others may want to be near.
                let is_placed = change.before.is_none() && !object.pod().node.is_empty();
                waits || frees || is_placed
            }
            _ => false,
        };
        if concerns { vec![job()] } else { Vec::new() }
    }

    fn reconcile(&self, _key: &Key, world: &World, now: Now) -> Plan {
        let mut waiting: Vec<&Arc<Object>> =
            world.all(pods()).filter(|pod| is_waiting(pod)).collect();
        if waiting.is_empty() {
            return Plan::default();
        }
        waiting.sort_by_key(|pod| {
            // Others have left for some of them.
            let is_expected =
                pod.field("status.nominatedNodeName").is_some_and(|node| !node.is_empty());
            let facts = pod.pod();
            (std::cmp::Reverse(facts.priority), !is_expected, facts.created, pod.revision)
        });
        let mut nodes = Nodes::of(world);
        let mut plan = Plan::default();
        let (mut placed, mut refused) = (0, 0);
        let mut driven_out = BTreeSet::new();
        // Pods of one template that fit nowhere fail alike; those behind have no more priority.
        let mut hopeless: BTreeMap<(String, bool), String> = BTreeMap::new();
        for pod in waiting {
            if placed == STEP_MAX {
                break;
            }
            if pod.raw.len() > LARGE_POD_BYTES && plan.writes.len() >= LARGE_POD_BATCH {
                continue;
            }
            let value = pod.value();
            if items(&value, "spec.schedulingGates").next().is_some() {
                continue;
            }
            let wishes = Wishes::of(&value, pod);
            let may_preempt = preemption::is_allowed(&value);
            let class = (wishes.class.clone(), may_preempt);
            if let Some(why) = hopeless.get(&class) {
                refused += refuse(pod, value, why, None, refused, now, &mut plan);
                continue;
            }
            let spread = Spread::of(&wishes, &nodes, world);
            match nodes.place(pod, &wishes, &spread) {
                Ok(node) => {
                    placed += 1;
                    let name = node.to_owned();
                    let text = format!("Successfully assigned {} to {name}", pod.key);
                    plan.happenings.push(Happening::normal(&value, BY, "Scheduled", text));
                    let uid = pod.uid.to_string();
                    plan.writes.push(Write::Bind { key: pod.key.clone(), uid, node: name });
                }
                Err(why) => {
                    let priority = pod.pod().priority;
                    let room = may_preempt
                        .then(|| preemption::room(&nodes, &wishes, &spread, priority, world))
                        .flatten();
                    let Some(room) = room else {
                        let why = why.without_room(may_preempt);
                        refused += refuse(pod, value, &why, None, refused, now, &mut plan);
                        hopeless.insert(class, why);
                        continue;
                    };
                    // Its place is kept: those who come after it have no more priority.
                    nodes.add(pod, room.place);
                    let node = &nodes.all[room.place].name;
                    for victim in room.victims.iter().filter(|victim| !victim.is_terminating) {
                        if driven_out.insert(victim.uid.clone()) {
                            drive_out(victim, pod, node, now, &mut plan);
                        }
                    }
                    let why = why.to_string();
                    refused += refuse(pod, value, &why, Some(node), refused, now, &mut plan);
                }
            }
        }
        plan
    }
}

/// Ends a pod for one of higher priority, and says so.
fn drive_out(victim: &Object, pod: &Object, node: &str, now: Now, plan: &mut Plan) {
    let mut value = victim.value();
    let text = format!("Preempted by pod {} on node {node}", pod.uid);
    plan.happenings.push(Happening::normal(&value, BY, "Preempted", text));
    let why = format!("{BY}: preempting to accommodate a higher priority pod");
    disrupt(&mut value, "PreemptionByScheduler", &why, now.seconds);
    plan.writes.push(Write::status(victim, value));
    plan.writes.push(Write::delete(victim));
}

/// Says in the pod why it waits, and where it will run when others have left; how many were told.
fn refuse(
    pod: &Arc<Object>,
    value: Value,
    why: &str,
    nominated: Option<&str>,
    refused: usize,
    now: Now,
    plan: &mut Plan,
) -> usize {
    let is_said = condition(&value, "PodScheduled")
        .is_some_and(|known| text(known, "message") == why)
        && nominated.is_none_or(|node| text(&value, "status.nominatedNodeName") == node);
    if is_said || refused >= REFUSED_MAX {
        return 0;
    }
    plan.happenings.push(Happening::warning(&value, BY, "FailedScheduling", why.to_owned()));
    let mut changed = value;
    if let Some(node) = nominated {
        changed["status"]["nominatedNodeName"] = node.into();
    }
    set_condition(
        &mut changed,
        json!({
            "type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": why,
            "lastProbeTime": null, "lastTransitionTime": time::format(now.seconds),
        }),
    );
    plan.writes.push(Write::status(pod, changed));
    1
}
