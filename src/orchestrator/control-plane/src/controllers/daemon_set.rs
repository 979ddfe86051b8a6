//! The DaemonSet controller, which runs one pod on every eligible node.
//!
//! Each DaemonSet has a [`Ledger`] with the state of its nodes. A change marks one node, and a
//! reconcile evaluates only the marked nodes. All nodes are evaluated only when the spec changes.

mod ledger;

use std::collections::BTreeMap;

use k8s_openapi::api::{
    apps::v1::{ControllerRevision, DaemonSet, DaemonSetSpec, DaemonSetStatus},
    core::v1::{
        Node, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, Pod, PodSpec, Toleration,
    },
};
use tripod_kube_api::status::Status;

use self::ledger::{Action, Ledger, PODS_BY_NODE, Rules, Strategy, target_node};
use super::workload::{
    delete_pod,
    history::{History, PODS_BY_REVISION, REVISION_HASH_LABEL, revision_owner},
    omit_zero,
    ownership::{ORPHAN_PODS, adopt_pods, adopters, ownership_changed, release},
    pod_state_changed, report_failed_create, resolve_int_or_percent,
    template::{pod_from_template, set_label},
    to_i32, to_usize,
};
use crate::{
    cache::{Change, snapshot::Snapshot},
    object::{Key, Phase},
    resources::{daemon_sets, pods},
    runtime::controller::{Controller, Index, Now, Plan, Typed, Watches, Write, label_selector},
};

const COMPONENT: &str = "daemonset-controller";
/// Tolerations added to every daemon pod, so that it keeps running on an unhealthy node.
const DEFAULT_TOLERATIONS: [(&str, &str); 6] = [
    ("node.kubernetes.io/not-ready", "NoExecute"),
    ("node.kubernetes.io/unreachable", "NoExecute"),
    ("node.kubernetes.io/disk-pressure", "NoSchedule"),
    ("node.kubernetes.io/memory-pressure", "NoSchedule"),
    ("node.kubernetes.io/pid-pressure", "NoSchedule"),
    ("node.kubernetes.io/unschedulable", "NoSchedule"),
];
/// Toleration added to pods that use the host's network.
const HOST_NETWORK_TOLERATION: (&str, &str) =
    ("node.kubernetes.io/network-unavailable", "NoSchedule");
/// Limits the nodes evaluated per reconcile, times the DaemonSet's size in bytes. The size bounds
/// its affinity terms and tolerations.
const EVALUATION_BYTES_MAX: usize = 2 << 20;

static SELECTORS: Index = Index::selector::<DaemonSet>("selector", |set| {
    label_selector(Some(&set.typed::<DaemonSet>()?.spec.as_ref()?.selector))
});

#[derive(Debug, Default)]
pub(super) struct DaemonSetController {
    ledgers: BTreeMap<Key, Ledger>,
}

/// Returns whether a change can affect a node's eligibility. A heartbeat cannot.
fn eligibility_changed(change: &Change) -> bool {
    let (Some(old), Some(new)) = (&change.old, &change.new) else { return true };
    let taints = |node: Option<Typed<Node>>| node?.spec.as_ref()?.taints.clone();
    old.labels != new.labels
        || old.is_terminating != new.is_terminating
        || taints(old.typed()) != taints(new.typed())
}

impl Controller for DaemonSetController {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn watches(&self) -> Watches {
        Watches::of::<DaemonSet>()
            .observes::<Node>()
            .observes::<Pod>()
            .when(|change| pod_state_changed(change) || change.changed(target_node))
            .watches::<Pod>(adopters(&SELECTORS))
            .when(ownership_changed)
            .watches::<ControllerRevision>(revision_owner)
            .index(&SELECTORS)
            .index(&ORPHAN_PODS)
            .index(&PODS_BY_REVISION)
            .index(&PODS_BY_NODE)
    }

    fn observe(&mut self, change: &Change, _snapshot: &Snapshot) -> Vec<Key> {
        // A DaemonSet without a ledger is already queued and will evaluate all nodes.
        if change.is::<Node>() {
            if self.ledgers.is_empty() || !eligibility_changed(change) {
                return Vec::new();
            }
            self.ledgers.values_mut().for_each(|ledger| ledger.mark(&change.object().key.name));
            return self.ledgers.keys().cloned().collect();
        }
        let mut keys = Vec::new();
        for pod in change.states() {
            if let Some(owner) = pod.controller().filter(|owner| owner.is(daemon_sets()))
                && let key = Key::new(&pod.key.namespace, &owner.name)
                && let Some(ledger) = self.ledgers.get_mut(&key)
            {
                ledger.mark(target_node(pod));
                keys.push(key);
            }
        }
        keys
    }

    fn reset(&mut self) {
        self.ledgers.clear();
    }

    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, now: Now) -> Plan {
        let (mut plan, ledger) = (Plan::default(), self.ledgers.remove(key));
        let Some(set) = snapshot.lister::<DaemonSet>().get(key) else { return plan };
        let (object, Some(spec)) = (set.object(), &set.spec) else { return plan };
        let Some(selector) = label_selector(Some(&spec.selector)) else { return plan };
        adopt_pods(object, &selector, snapshot, |_| true, &mut plan);
        let is_adopting = !plan.writes.is_empty();
        let history = History {
            owner: object,
            metadata: &set.metadata,
            template: &spec.template,
            selector: &selector,
            limit: spec.revision_history_limit,
            pinned: None,
        };
        let hash = history.sync(snapshot, &mut plan);
        let ledger = ledger.filter(|ledger| ledger.rules.is_for(object, &hash));
        let ledger = ledger.unwrap_or_else(|| {
            Ledger::new(Rules::new(object, spec, &pod_spec(spec), selector, hash), snapshot)
        });
        let ledger = self.ledgers.entry(key.clone()).or_insert(ledger);
        let nodes_max = (EVALUATION_BYTES_MAX / object.raw.len().max(1)).max(1);
        if !ledger.evaluate(nodes_max, snapshot, now) {
            // The counts are incomplete.
            plan.enqueue(key.clone());
            return plan;
        }
        if let Some(time) = ledger.next_timer() {
            plan.requeue_after(now.until(time));
        }
        if is_adopting {
            // Resolve ownership first, since the counts depend on it.
            return plan;
        }
        if !object.is_terminating {
            for (node, action) in ledger.actions().chain(rollout_actions(spec, ledger)) {
                if plan.is_full() {
                    break;
                }
                perform(&set, &ledger.rules.hash, node, action, snapshot, &mut plan);
            }
        }
        update_status(&set, ledger, &mut plan);
        plan
    }

    fn on_write_rejected(
        &mut self,
        key: &Key,
        snapshot: &Snapshot,
        _now: Now,
        error: &Status,
    ) -> Plan {
        report_failed_create(snapshot.get(daemon_sets(), key), COMPONENT, pods(), error)
    }
}

/// Returns the replacements of available pods that `maxSurge` or `maxUnavailable` allows.
fn rollout_actions<'a>(
    spec: &DaemonSetSpec,
    ledger: &'a Ledger,
) -> impl Iterator<Item = (&'a str, &'a Action)> + use<'a> {
    let rolling = spec.update_strategy.as_ref().and_then(|update| update.rolling_update.as_ref());
    let counts = ledger.counts;
    let resolve = |limit| resolve_int_or_percent(limit, counts.desired, true).max(1);
    let budget = match ledger.rules.strategy {
        Strategy::OnDelete => 0,
        Strategy::Surge => {
            resolve(rolling.and_then(|rolling| rolling.max_surge.as_ref())) - counts.surging
        }
        Strategy::Replace => {
            let unavailable = counts.desired - counts.available;
            resolve(rolling.and_then(|rolling| rolling.max_unavailable.as_ref())) - unavailable
        }
    };
    ledger.updates().take(to_usize(budget))
}

fn perform(
    set: &Typed<DaemonSet>,
    hash: &str,
    node: &str,
    action: &Action,
    snapshot: &Snapshot,
    plan: &mut Plan,
) {
    let (object, Some(spec)) = (set.object(), &set.spec) else { return };
    match action {
        Action::Create => {
            let mut pod = pod_from_template(&spec.template, object);
            set_label(&mut pod.metadata, REVISION_HASH_LABEL, hash);
            pin_to_node(pod.spec.insert(pod_spec(spec)), node);
            plan.push(Write::create(&object.key.namespace, &pod));
        }
        Action::Release(key) => {
            plan.push(snapshot.get(pods(), key).and_then(|pod| release::<Pod>(object, pod)));
        }
        Action::Delete(key) => {
            let Some(pod) = snapshot.get(pods(), key) else { return };
            if pod.pod().phase == Phase::Failed {
                let message = format!("Replacing failed daemon pod {key} on node {node}");
                plan.event(set.warning_event(COMPONENT, "FailedDaemonPod", message));
            }
            delete_pod(object, COMPONENT, pod, plan);
        }
    }
}

/// Returns the template's pod spec with the tolerations of a daemon pod.
fn pod_spec(set: &DaemonSetSpec) -> PodSpec {
    let mut spec = set.template.spec.clone().unwrap_or_default();
    let host_network = (spec.host_network == Some(true)).then_some(HOST_NETWORK_TOLERATION);
    let tolerations = spec.tolerations.get_or_insert_default();
    for (key, effect) in DEFAULT_TOLERATIONS.into_iter().chain(host_network) {
        let [key, effect, operator] = [key, effect, "Exists"].map(|text| Some(text.to_owned()));
        // The template's own entry could have `tolerationSeconds`.
        tolerations
            .retain(|own| (&own.key, &own.effect, &own.operator) != (&key, &effect, &operator));
        tolerations.push(Toleration { key, effect, operator, ..Toleration::default() });
    }
    spec
}

/// Replaces the required node affinity, which `node` satisfies, with the node's name.
fn pin_to_node(spec: &mut PodSpec, node: &str) {
    let name = NodeSelectorRequirement {
        key: "metadata.name".to_owned(),
        operator: "In".to_owned(),
        values: Some(vec![node.to_owned()]),
    };
    let term = NodeSelectorTerm { match_fields: Some(vec![name]), match_expressions: None };
    let affinity = spec.affinity.get_or_insert_default().node_affinity.get_or_insert_default();
    affinity.required_during_scheduling_ignored_during_execution =
        Some(NodeSelector { node_selector_terms: vec![term] });
}

fn update_status(set: &Typed<DaemonSet>, ledger: &Ledger, plan: &mut Plan) {
    let counts = ledger.counts;
    let status = Some(DaemonSetStatus {
        desired_number_scheduled: to_i32(counts.desired),
        current_number_scheduled: to_i32(counts.current),
        number_misscheduled: to_i32(counts.misscheduled),
        number_ready: to_i32(counts.ready),
        number_available: omit_zero(counts.available),
        number_unavailable: omit_zero(counts.desired - counts.available),
        updated_number_scheduled: omit_zero(counts.updated),
        observed_generation: set.metadata.generation,
        ..set.status.clone().unwrap_or_default()
    });
    if set.status != status {
        plan.push(set.update_status(|set| set.status = status));
    }
}
