//! The node lifecycle controller, which taints unhealthy nodes and evicts their pods.
//!
//! A heartbeat is an update of the node's Lease. Its age is measured on the monotonic clock from
//! when this member observed it, so neither a leader change nor a system suspend marks nodes
//! unreachable.
//!
//! By default, pods tolerate an unreachable node for five minutes. The exceptions are:
//! - if its entire center is lost, they are evicted immediately;
//! - if no node sends heartbeats, the fault is probably the control plane's, and none is evicted;
//! - after a site promotion, the nodes of the other sites are fenced with the `out-of-service`
//!   taint until they send a heartbeat to the new cluster.
//!
//! An evicted pod stays terminating until its agent confirms that it has stopped, or until its node
//! is fenced. Only then does a StatefulSet replace it.

mod eviction;
mod taints;

use std::{
    cell::{Cell, OnceCell},
    collections::BTreeSet,
    fmt,
    time::Duration,
};

use serde_json::{Value, json};
use tripod_kube_api::{
    meta::{condition, items, set_condition, text},
    time,
};
use tripod_storage::Revision;

pub(super) use self::taints::is_out_of_service;
pub use self::taints::{CENTER_LOST_TAINT, OUT_OF_SERVICE_TAINT};
use self::{
    eviction::{Urgency, evict},
    taints::{NOT_READY, TaintState, UNREACHABLE, sync_taints},
};
use super::write_budget::take_batch;
use crate::{
    cache::{Change, snapshot::Snapshot},
    object::{Key, Object, REGION_LABEL, ZONE_LABEL},
    registry::Event,
    resources::{leases, nodes},
    runtime::controller::{Controller, Now, Plan, Write, key_if_kind},
    sim,
};

const COMPONENT: &str = "node-controller";
/// Namespace of node Leases.
const LEASE_NAMESPACE: &str = "kube-node-lease";
/// Time without a heartbeat after which a node is not ready: four heartbeat intervals.
const MONITOR_GRACE_PERIOD: Duration = Duration::from_secs(40);
/// Age at which a heartbeat is stale: two heartbeat intervals. The heartbeats of nodes that fail
/// together are all stale before the first of them is not ready.
const STALE_HEARTBEAT_AGE: Duration = Duration::from_secs(20);
/// Time that agents get to reconnect after a leader change or a full disruption.
const RECONNECT_GRACE_PERIOD: Duration = Duration::from_secs(20);
/// How often a node with a stale heartbeat is checked, since the state of its center can change.
const STALE_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// What the store knows about failed centers and sites.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Outages {
    /// The centers that no member reaches.
    pub lost_centers: BTreeSet<String>,
    /// Set from the promotion of a site until failback.
    pub promotion: Option<Promotion>,
}

/// The promotion of a site after the loss of the primary site.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Promotion {
    /// The promoted site.
    pub site: String,
    /// The last revision written before the promotion.
    pub fork_revision: Revision,
}

/// Monitors node health. Create one for each term of leadership.
pub struct NodeLifecycleController {
    outages: Box<dyn Fn() -> Outages>,
    /// Time of the first reconcile.
    started_at: OnceCell<Duration>,
    /// When a full disruption, in which all heartbeats are stale, was last observed.
    full_disruption_at: Cell<Option<Duration>>,
}

impl fmt::Debug for NodeLifecycleController {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeLifecycleController").finish_non_exhaustive()
    }
}

/// What is known about a node, apart from the status that it reported.
#[derive(Clone, Copy, Debug, Default)]
struct Health {
    /// Whether the node has missed too many heartbeats, or is fenced.
    is_unreachable: bool,
    /// Whether the heartbeat is stale and no member reaches its center.
    is_center_lost: bool,
    /// Whether the node is outside the promoted site and has sent no heartbeat since the promotion.
    is_fenced: bool,
}

impl Controller for NodeLifecycleController {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn keys_to_reconcile(&self, change: &Change, _snapshot: &Snapshot) -> Vec<Key> {
        let heartbeat =
            key_if_kind(change, leases()).filter(|key| &*key.namespace == LEASE_NAMESPACE);
        // Only the first heartbeat after an outage matters here. Timeouts are detected by
        // requeueing.
        let heartbeat = heartbeat.map(|key| Key::new("", &key.name));
        heartbeat.or(key_if_kind(change, nodes())).into_iter().collect()
    }

    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, now: Now) -> Plan {
        let mut plan = Plan::default();
        let Some(node) = snapshot.get(nodes(), key).filter(|node| !node.is_terminating) else {
            return plan;
        };
        let value = node.value();
        if node.label(sim::LABEL).is_some() {
            // Simulated nodes send no heartbeats and are always healthy.
            match sync_taints(&value, TaintState::default(), now) {
                Some(tainted) => plan.writes.push(Write::update(node, tainted)),
                None => evict(&value, Urgency::Normal, snapshot, now, &mut plan),
            }
            return plan;
        }
        let health = self.assess(node, snapshot, now, &mut plan);
        let mut next = value.clone();
        if health.is_unreachable {
            mark_conditions_unknown(&mut next, now);
        }
        if next["status"] != value["status"] {
            let text = format!("Node {} status is now: NodeNotReady", key.name);
            plan.events.push(Event::normal(&value, COMPONENT, "NodeNotReady", text));
            plan.writes.push(Write::status(node, next));
            return plan;
        }
        let health_taint = match condition(&value, "Ready").map(|entry| text(entry, "status")) {
            Some("True") => None,
            Some("False") => Some(NOT_READY),
            _ => Some(UNREACHABLE),
        };
        let may_defer_eviction = health_taint == Some(UNREACHABLE) && !health.is_fenced;
        let is_full_disruption = may_defer_eviction && self.is_full_disruption(snapshot, now);
        let state = TaintState {
            health_taint,
            is_full_disruption,
            is_center_lost: health.is_center_lost,
            is_fenced: health.is_fenced,
        };
        if let Some(tainted) = sync_taints(&value, state, now) {
            plan.writes.push(Write::update(node, tainted));
            return plan;
        }
        // Calls to a lost center fail, and leaving a Service is harmless, so it does not wait for
        // the whole grace period.
        if health.is_unreachable || health.is_center_lost {
            plan.writes = mark_pods_not_ready(&value, snapshot, now);
            if !plan.writes.is_empty() {
                return plan;
            }
        }
        let is_lost = health.is_unreachable && health.is_center_lost && !is_full_disruption;
        let urgency = if health.is_fenced || is_lost {
            Urgency::Immediate
        } else if may_defer_eviction && self.are_agents_reconnecting(now) {
            plan.requeue_after(STALE_CHECK_INTERVAL);
            Urgency::Suspended
        } else {
            Urgency::Normal
        };
        evict(&value, urgency, snapshot, now, &mut plan);
        plan
    }
}

impl NodeLifecycleController {
    /// Creates a controller that learns about failed centers and sites from `outages`.
    #[must_use]
    pub fn new(outages: impl Fn() -> Outages + 'static) -> Self {
        Self {
            outages: Box::new(outages),
            started_at: OnceCell::new(),
            full_disruption_at: None.into(),
        }
    }

    /// Determines a node's health, and requeues it for when that can next change.
    fn assess(&self, node: &Object, snapshot: &Snapshot, now: Now, plan: &mut Plan) -> Health {
        let outages = (self.outages)();
        let lease = snapshot.get(leases(), &Key::new(LEASE_NAMESPACE, &node.key.name));
        let is_fenced = outages.promotion.is_some_and(|promotion| {
            node.label(REGION_LABEL).is_some_and(|site| site != promotion.site)
                && lease.is_none_or(|lease| lease.revision <= promotion.fork_revision)
        });
        let last_heartbeat = lease.map_or(node.observed_at, |lease| lease.observed_at);
        let heartbeat_age = now.monotonic.saturating_sub(last_heartbeat);
        let is_stale = is_fenced || heartbeat_age >= STALE_HEARTBEAT_AGE;
        plan.requeue_after(if is_stale {
            STALE_CHECK_INTERVAL
        } else {
            STALE_HEARTBEAT_AGE.saturating_sub(heartbeat_age)
        });
        // No heartbeat could be stored while the cluster had no leader.
        let started_at = *self.started_at.get_or_init(|| now.monotonic);
        let has_timed_out = heartbeat_age >= MONITOR_GRACE_PERIOD
            && now.monotonic.saturating_sub(started_at) >= RECONNECT_GRACE_PERIOD;
        let is_lost = |center: &str| outages.lost_centers.contains(center);
        Health {
            is_unreachable: is_fenced || has_timed_out,
            is_center_lost: is_stale && node.label(ZONE_LABEL).is_some_and(is_lost),
            is_fenced,
        }
    }

    /// Returns whether no node has sent a recent heartbeat, and remembers when that was so.
    fn is_full_disruption(&self, snapshot: &Snapshot, now: Now) -> bool {
        // A batch of reconciles shares one `now`, so it scans all Leases only once.
        let is_full_disruption = self.full_disruption_at.get() == Some(now.monotonic)
            || snapshot.in_namespace(leases(), LEASE_NAMESPACE).all(|lease| {
                now.monotonic.saturating_sub(lease.observed_at) >= STALE_HEARTBEAT_AGE
            });
        if is_full_disruption {
            self.full_disruption_at.set(Some(now.monotonic));
        }
        is_full_disruption
    }

    /// Returns whether healthy agents may still be reconnecting after a control plane outage.
    fn are_agents_reconnecting(&self, now: Now) -> bool {
        let since = self.full_disruption_at.get().or(self.started_at.get().copied());
        since.is_some_and(|since| now.monotonic.saturating_sub(since) < RECONNECT_GRACE_PERIOD)
    }
}

/// Marks the pods of an unreachable node not ready, so that Services and disruption budgets stop
/// counting them. Skips pods that reported ready since then, because their node is recovering.
fn mark_pods_not_ready(node: &Value, snapshot: &Snapshot, now: Now) -> Vec<Write> {
    let not_ready = condition(node, "Ready").filter(|entry| text(entry, "status") != "True");
    let since = not_ready.map(|entry| text(entry, "lastTransitionTime"));
    let since = since.and_then(time::parse).unwrap_or(now.seconds);
    let ready = snapshot.pods_on(text(node, "metadata.name")).filter(|pod| pod.pod().is_ready);
    let ready = ready.filter(|pod| pod.pod().ready_since <= since);
    take_batch(ready.map(|pod| mark_pod_not_ready(pod, now)))
}

/// Sets all conditions of an unreachable node to `Unknown`.
fn mark_conditions_unknown(node: &mut Value, now: Now) {
    let existing: Vec<String> =
        items(node, "status.conditions").map(|entry| text(entry, "type").to_owned()).collect();
    let timestamp = time::format(now.seconds);
    for condition_type in
        existing.iter().map(String::as_str).chain(["Ready"]).collect::<BTreeSet<_>>()
    {
        if condition(node, condition_type).is_some_and(|entry| text(entry, "status") == "Unknown") {
            continue;
        }
        set_condition(
            node,
            json!({
                "type": condition_type, "status": "Unknown", "reason": "NodeStatusUnknown",
                "message": "Kubelet stopped posting node status.", "lastTransitionTime": timestamp,
                "lastHeartbeatTime": condition(node, condition_type).map_or(Value::Null, |entry| entry["lastHeartbeatTime"].clone()),
            }),
        );
    }
}

/// Sets `Ready=False` on a pod of an unreachable node.
fn mark_pod_not_ready(pod: &Object, now: Now) -> Write {
    let mut next = pod.value();
    let timestamp = time::format(now.seconds);
    let ready = json!({ "type": "Ready", "status": "False", "lastTransitionTime": timestamp });
    set_condition(&mut next, ready);
    Write::status(pod, next)
}
