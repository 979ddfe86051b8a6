//! The scheduler, a pure function from pods and nodes to bindings.
//!
//! Pods are scheduled by priority, then by age, and each decision accounts for the earlier ones. A
//! pod that fits no node preempts lower-priority pods or is marked unschedulable with a
//! Kubernetes-compatible message.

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

use affinity::TopologyState;
use filter::PodConstraints;
use nodes::NodeSet;
use serde_json::{Value, json};
use tripod_kube_api::{
    meta::{condition, items, set_condition, set_disruption_target, text},
    time,
};

use crate::{
    cache::{Change, snapshot::Snapshot},
    object::{Key, Object, Phase},
    registry::Event,
    resources::pods,
    runtime::controller::{Controller, Now, Plan, Write},
};

const SCHEDULER_NAME: &str = "default-scheduler";
/// Maximum number of pods bound per reconcile.
const BIND_BATCH_MAX: usize = 512;
/// Maximum number of pods marked unschedulable per reconcile.
const FAILURE_REPORTS_MAX: usize = 128;
/// JSON size above which a pod is scheduled in small batches, because each write holds a parsed
/// copy.
const LARGE_POD_BYTES: usize = 32 << 10;
/// Number of large pods bound or preempted that ends a pass. Also limits their failure reports.
const LARGE_POD_BATCH: usize = 8;

/// The controller that binds pending pods to nodes.
#[derive(Debug)]
pub struct Scheduler;

fn is_large(pod: &Object) -> bool {
    pod.raw.len() > LARGE_POD_BYTES
}

/// Counts the pods marked unschedulable in one pass. These limits never end the pass, so
/// unschedulable pods cannot starve others.
#[derive(Debug, Default)]
struct ReportBudget {
    total: usize,
    large: usize,
}

impl ReportBudget {
    /// Counts a report for `pod`, or returns `false` if it must wait for a later pass.
    fn try_take(&mut self, pod: &Object) -> bool {
        if self.total == FAILURE_REPORTS_MAX || is_large(pod) && self.large == LARGE_POD_BATCH {
            return false;
        }
        self.total += 1;
        self.large += usize::from(is_large(pod));
        true
    }
}

fn singleton_key() -> Key {
    Key::new("", "all")
}

/// Returns whether a pod is waiting to be scheduled by this scheduler.
fn is_pending(pod: &Object) -> bool {
    let info = pod.pod();
    info.node.is_empty()
        && info.phase == Phase::Pending
        && !pod.is_terminating
        && pod
            .field("spec.schedulerName")
            .is_none_or(|name| name.is_empty() || name == SCHEDULER_NAME)
}

impl Controller for Scheduler {
    fn name(&self) -> &'static str {
        SCHEDULER_NAME
    }

    fn keys_to_reconcile(&self, change: &Change, _snapshot: &Snapshot) -> Vec<Key> {
        let object = change.object();
        let is_relevant = match object.resource.builtin_kind() {
            "Node" => true,
            "Pod" => {
                let needs_node = change.new.as_ref().is_some_and(|pod| is_pending(pod));
                let frees_resources =
                    change.new.as_ref().is_none_or(|pod| pod.pod().phase.is_terminal());
                // A pod created with `nodeName` may satisfy the affinity of pending pods.
                let is_prebound = change.old.is_none() && !object.pod().node.is_empty();
                needs_node || frees_resources || is_prebound
            }
            _ => false,
        };
        if is_relevant { vec![singleton_key()] } else { Vec::new() }
    }

    fn reconcile(&mut self, _key: &Key, snapshot: &Snapshot, now: Now) -> Plan {
        let mut pending: Vec<&Arc<Object>> =
            snapshot.all(pods()).filter(|pod| is_pending(pod)).collect();
        if pending.is_empty() {
            return Plan::default();
        }
        pending.sort_by_key(|pod| {
            // Nominated pods go first, since they already preempted others.
            let is_nominated =
                pod.field("status.nominatedNodeName").is_some_and(|node| !node.is_empty());
            let info = pod.pod();
            (std::cmp::Reverse(info.priority), !is_nominated, info.created_at, pod.revision)
        });
        let mut nodes = NodeSet::from_snapshot(snapshot);
        let mut plan = Plan::default();
        let (mut bound, mut large_writes) = (0, 0);
        let mut reports = ReportBudget::default();
        let mut preempted = BTreeSet::new();
        // Equivalent pods fail in the same way, because later pods never have a higher priority.
        let mut unschedulable: BTreeMap<(String, bool), String> = BTreeMap::new();
        for pod in pending {
            // Skipping a pod instead would give its place to one with a lower priority.
            if bound == BIND_BATCH_MAX || large_writes >= LARGE_POD_BATCH {
                break;
            }
            let value = pod.value();
            if items(&value, "spec.schedulingGates").next().is_some() {
                continue;
            }
            let constraints = PodConstraints::from_pod(&value, pod);
            let may_preempt = preemption::is_allowed(&value);
            let class = (constraints.equivalence_class.clone(), may_preempt);
            if let Some(message) = unschedulable.get(&class) {
                report_unschedulable(pod, value, message, None, &mut reports, now, &mut plan);
                continue;
            }
            let topology = TopologyState::new(&constraints, &nodes, snapshot);
            match nodes.schedule(pod, &constraints, &topology) {
                Ok(node) => {
                    bound += 1;
                    large_writes += usize::from(is_large(pod));
                    let name = node.to_owned();
                    let text = format!("Successfully assigned {} to {name}", pod.key);
                    plan.events.push(Event::normal(&value, SCHEDULER_NAME, "Scheduled", text));
                    let uid = pod.uid.to_string();
                    plan.writes.push(Write::Bind { key: pod.key.clone(), uid, node: name });
                }
                Err(error) => {
                    let priority = pod.pod().priority;
                    let candidate = may_preempt
                        .then(|| {
                            preemption::find_candidate(
                                &nodes,
                                &constraints,
                                &topology,
                                priority,
                                snapshot,
                            )
                        })
                        .flatten();
                    let Some(candidate) = candidate else {
                        let message = error.with_preemption_failure(may_preempt);
                        report_unschedulable(
                            pod,
                            value,
                            &message,
                            None,
                            &mut reports,
                            now,
                            &mut plan,
                        );
                        unschedulable.insert(class, message);
                        continue;
                    };
                    // Reserve the resources. Later pods never have a higher priority.
                    nodes.add_pod(pod, candidate.node_index);
                    let node = &nodes.infos[candidate.node_index].name;
                    for victim in candidate.victims.iter().filter(|victim| !victim.is_terminating) {
                        if preempted.insert(victim.uid.clone()) {
                            large_writes += usize::from(is_large(victim));
                            preempt(victim, pod, node, now, &mut plan);
                        }
                    }
                    let message = error.to_string();
                    report_unschedulable(
                        pod,
                        value,
                        &message,
                        Some(node),
                        &mut reports,
                        now,
                        &mut plan,
                    );
                }
            }
        }
        plan
    }
}

/// Deletes `victim` in favor of `pod` and records the preemption.
fn preempt(victim: &Object, pod: &Object, node: &str, now: Now, plan: &mut Plan) {
    let mut value = victim.value();
    let text = format!("Preempted by pod {} on node {node}", pod.uid);
    plan.events.push(Event::normal(&value, SCHEDULER_NAME, "Preempted", text));
    let message = format!("{SCHEDULER_NAME}: preempting to accommodate a higher priority pod");
    set_disruption_target(&mut value, "PreemptionByScheduler", &message, now.seconds);
    plan.writes.push(Write::status(victim, value));
    plan.writes.push(Write::delete(victim));
}

/// Sets a pod's `Unschedulable` condition and nominated node, if the budget allows.
fn report_unschedulable(
    pod: &Arc<Object>,
    value: Value,
    message: &str,
    nominated: Option<&str>,
    reports: &mut ReportBudget,
    now: Now,
    plan: &mut Plan,
) {
    let is_reported = condition(&value, "PodScheduled")
        .is_some_and(|existing| text(existing, "message") == message)
        && nominated.is_none_or(|node| text(&value, "status.nominatedNodeName") == node);
    if is_reported || !reports.try_take(pod) {
        return;
    }
    plan.events.push(Event::warning(
        &value,
        SCHEDULER_NAME,
        "FailedScheduling",
        message.to_owned(),
    ));
    let mut changed = value;
    if let Some(node) = nominated {
        changed["status"]["nominatedNodeName"] = node.into();
    }
    set_condition(
        &mut changed,
        json!({
            "type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": message,
            "lastProbeTime": null, "lastTransitionTime": time::format(now.seconds),
        }),
    );
    plan.writes.push(Write::status(pod, changed));
}
