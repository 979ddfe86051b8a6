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
    collections::{BTreeSet, HashMap},
    fmt,
    sync::Arc,
    time::Duration,
};

use k8s_openapi::api::{
    coordination::v1::Lease,
    core::v1::{Node, NodeCondition, Pod},
};

pub(super) use self::taints::is_out_of_service;
pub use self::taints::{CENTER_LOST_TAINT, OUT_OF_SERVICE_TAINT};
use self::{
    eviction::{Urgency, evict},
    taints::{NOT_READY, TaintState, UNREACHABLE, sync_taints},
};
use crate::{
    cache::{Change, snapshot::Snapshot},
    conditions::{ready_condition, set_pod_condition},
    object::{Key, Object, REGION_LABEL, ZONE_LABEL},
    resources::leases,
    runtime::controller::{Controller, Now, Plan, Typed, Watches, Write, unix_seconds},
    settings::LEASE_NAMESPACE,
    sim,
    store::Promotion,
};

const COMPONENT: &str = "node-controller";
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
pub(crate) struct Outages {
    /// The centers that no member reaches.
    pub lost_centers: BTreeSet<String>,
    /// Set from the promotion of a site until failback.
    pub promotion: Option<Promotion>,
}

/// Monitors node health. Create one for each term of leadership.
pub(crate) struct NodeLifecycleController {
    outages: Box<dyn Fn() -> Outages>,
    /// Time of the first reconcile.
    started_at: Option<Duration>,
    /// When a full disruption, in which all heartbeats are stale, was last observed.
    full_disruption_at: Option<Duration>,
    /// When this member observed each node's last heartbeat.
    heartbeats: HashMap<Arc<str>, Duration>,
    /// The same in order of time.
    heartbeats_by_time: BTreeSet<(Duration, Arc<str>)>,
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

    fn watches(&self) -> Watches {
        Watches::of::<Node>().observes::<Lease>()
    }

    fn observe(&mut self, change: &Change, _snapshot: &Snapshot) -> Vec<Key> {
        let Key { namespace, name } = &change.object().key;
        if &**namespace != LEASE_NAMESPACE {
            return Vec::new();
        }
        if let Some(previous) = self.heartbeats.remove(name) {
            self.heartbeats_by_time.remove(&(previous, Arc::clone(name)));
        }
        if let Some(lease) = &change.new {
            self.heartbeats.insert(Arc::clone(name), lease.observed_at);
            self.heartbeats_by_time.insert((lease.observed_at, Arc::clone(name)));
        }
        // Only the first heartbeat after an outage matters here. Timeouts are detected by
        // requeueing.
        vec![Key::new("", name)]
    }

    /// Keeps the grace periods, which belong to the term of leadership.
    fn reset(&mut self) {
        self.heartbeats.clear();
        self.heartbeats_by_time.clear();
    }

    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, now: Now) -> Plan {
        let mut plan = Plan::default();
        let node = snapshot.lister::<Node>().get(key);
        let Some(node) = node.filter(|node| !node.object().is_terminating) else { return plan };
        if node.object().label(sim::LABEL).is_some() {
            // Simulated nodes send no heartbeats and are always healthy.
            match sync_taints(&node, TaintState::default(), now) {
                Some(write) => plan.push(write),
                None => evict(&node, Urgency::Normal, snapshot, now, &mut plan),
            }
            return plan;
        }
        let health = self.assess(node.object(), snapshot, now, &mut plan);
        if health.is_unreachable
            && let Some(write) = node.update_status(|node| mark_conditions_unknown(node, now))
        {
            let text = format!("Node {} status is now: NodeNotReady", key.name);
            plan.event(node.normal_event(COMPONENT, "NodeNotReady", text));
            plan.push(write);
            return plan;
        }
        let health_taint = match ready_condition(&node).map(|ready| ready.status.as_str()) {
            Some("True") => None,
            Some("False") => Some(NOT_READY),
            _ => Some(UNREACHABLE),
        };
        let may_defer_eviction = health_taint == Some(UNREACHABLE) && !health.is_fenced;
        let is_full_disruption = may_defer_eviction && self.is_full_disruption(now);
        let state = TaintState {
            health_taint,
            is_full_disruption,
            is_center_lost: health.is_center_lost,
            is_fenced: health.is_fenced,
        };
        if let Some(write) = sync_taints(&node, state, now) {
            plan.push(write);
            return plan;
        }
        // Calls to a lost center fail, and leaving a Service is harmless, so it does not wait for
        // the whole grace period.
        if health.is_unreachable || health.is_center_lost {
            plan.extend(mark_pods_not_ready(&node, snapshot, now));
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
        evict(&node, urgency, snapshot, now, &mut plan);
        plan
    }
}

impl NodeLifecycleController {
    /// Creates a controller that learns about failed centers and sites from `outages`.
    #[must_use]
    pub(crate) fn new(outages: impl Fn() -> Outages + 'static) -> Self {
        Self {
            outages: Box::new(outages),
            started_at: None,
            full_disruption_at: None,
            heartbeats: HashMap::new(),
            heartbeats_by_time: BTreeSet::new(),
        }
    }

    /// Determines a node's health, and requeues it for when that can next change.
    fn assess(&mut self, node: &Object, snapshot: &Snapshot, now: Now, plan: &mut Plan) -> Health {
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
        let started_at = *self.started_at.get_or_insert(now.monotonic);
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
    fn is_full_disruption(&mut self, now: Now) -> bool {
        let is_full_disruption = self
            .heartbeats_by_time
            .last()
            .is_none_or(|(latest, _)| now.monotonic.saturating_sub(*latest) >= STALE_HEARTBEAT_AGE);
        if is_full_disruption {
            self.full_disruption_at = Some(now.monotonic);
        }
        is_full_disruption
    }

    /// Returns whether healthy agents may still be reconnecting after a control plane outage.
    fn are_agents_reconnecting(&self, now: Now) -> bool {
        let since = self.full_disruption_at.or(self.started_at);
        since.is_some_and(|since| now.monotonic.saturating_sub(since) < RECONNECT_GRACE_PERIOD)
    }
}

/// Marks the pods of an unreachable node not ready, so that Services and disruption budgets stop
/// counting them. Skips pods that reported ready since then, because their node is recovering.
fn mark_pods_not_ready(
    node: &Typed<Node>,
    snapshot: &Snapshot,
    now: Now,
) -> impl Iterator<Item = Write> {
    let not_ready = ready_condition(node).filter(|ready| ready.status != "True");
    let since = not_ready.and_then(|ready| ready.last_transition_time.as_ref());
    let since = since.map_or(now.seconds, unix_seconds);
    let pods = snapshot.pods_on(&node.object().key.name);
    let ready = pods.filter(move |pod| pod.pod().is_ready && pod.pod().ready_since <= since);
    ready.filter_map(move |pod| {
        let mark = |pod: &mut Pod| set_pod_condition(pod, "Ready", false, ("", ""), &now.time());
        pod.typed::<Pod>()?.update_status(mark)
    })
}

/// Sets all conditions of an unreachable node to `Unknown`.
fn mark_conditions_unknown(node: &mut Node, now: Now) {
    let conditions = node.status.get_or_insert_default().conditions.get_or_insert_default();
    if !conditions.iter().any(|condition| condition.type_ == "Ready") {
        conditions.push(NodeCondition { type_: "Ready".to_owned(), ..NodeCondition::default() });
    }
    for condition in conditions.iter_mut().filter(|condition| condition.status != "Unknown") {
        "Unknown".clone_into(&mut condition.status);
        condition.reason = Some("NodeStatusUnknown".to_owned());
        condition.message = Some("Kubelet stopped posting node status.".to_owned());
        condition.last_transition_time = Some(now.time());
    }
}
