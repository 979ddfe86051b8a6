//! The taints that reflect a node's health.

use k8s_openapi::api::core::v1::{Node, Taint};

use crate::{
    conditions::is_node_ready,
    runtime::controller::{Now, Typed, Write},
};

pub(super) const NOT_READY: &str = "node.kubernetes.io/not-ready";
pub(super) const UNREACHABLE: &str = "node.kubernetes.io/unreachable";
const UNSCHEDULABLE: &str = "node.kubernetes.io/unschedulable";
/// Key of the taint that fences a node: it declares that the node's containers have stopped.
pub const OUT_OF_SERVICE_TAINT: &str = "node.kubernetes.io/out-of-service";
/// Key of the `NoSchedule` taint on nodes with stale heartbeats in a center that no member reaches.
pub const CENTER_LOST_TAINT: &str = "tripod.io/center-lost";
/// Value of the `out-of-service` taints that the controller sets, and therefore may remove.
const SITE_LOST: &str = "site-lost";

/// Node conditions, and the `NoSchedule` taint that a node has while one is true.
const PRESSURE_TAINTS: [(&str, &str); 3] = [
    ("MemoryPressure", "node.kubernetes.io/memory-pressure"),
    ("DiskPressure", "node.kubernetes.io/disk-pressure"),
    ("PIDPressure", "node.kubernetes.io/pid-pressure"),
];

/// The facts that determine a node's taints. The default is a healthy node.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct TaintState {
    /// [`NOT_READY`] or [`UNREACHABLE`], according to the `Ready` condition.
    pub(super) health_taint: Option<&'static str>,
    /// Withholds the `NoExecute` taint, so that tolerations restart when other nodes return.
    pub(super) is_full_disruption: bool,
    pub(super) is_center_lost: bool,
    /// Whether a promotion has fenced the node.
    pub(super) is_fenced: bool,
}

/// Returns whether a node is fenced, so that its terminating pods are known to have stopped. As in
/// Kubernetes, the taint has no such effect on a ready node.
pub(in crate::controllers) fn is_out_of_service(node: &Node) -> bool {
    !is_node_ready(node) && taints(node).iter().any(|taint| taint.key == OUT_OF_SERVICE_TAINT)
}

pub(super) fn taints(node: &Node) -> &[Taint] {
    node.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default()
}

/// Returns the write that gives a node the taints that its state requires, unless it has them.
pub(super) fn sync_taints(node: &Typed<Node>, state: TaintState, now: Now) -> Option<Write> {
    let is_cordoned = node.spec.as_ref().is_some_and(|spec| spec.unschedulable == Some(true));
    let health_taint = state.health_taint.unwrap_or_default();
    let required = [
        (health_taint, "NoSchedule", state.health_taint.is_some()),
        (health_taint, "NoExecute", state.health_taint.is_some() && !state.is_full_disruption),
        (UNSCHEDULABLE, "NoSchedule", is_cordoned),
        (CENTER_LOST_TAINT, "NoSchedule", state.is_center_lost),
        (OUT_OF_SERVICE_TAINT, "NoExecute", state.is_fenced),
    ];
    let pressures = PRESSURE_TAINTS.map(|(type_, key)| {
        let mut conditions = node.status.iter().flat_map(|status| &status.conditions).flatten();
        (key, "NoSchedule", conditions.any(|found| found.type_ == type_ && found.status == "True"))
    });
    let required = || required.iter().chain(&pressures).filter(|(_, _, is_required)| *is_required);
    let is = |taint: &Taint, key: &str, effect: &str| taint.key == key && taint.effect == effect;
    let is_managed = |taint: &Taint| match taint.key.as_str() {
        // The fence outlasts failback. It ends when the agent reports the node's status.
        OUT_OF_SERVICE_TAINT => {
            taint.value.as_deref() == Some(SITE_LOST) && state.health_taint != Some(UNREACHABLE)
        }
        key if PRESSURE_TAINTS.iter().any(|(_, known)| *known == key) => {
            taint.effect == "NoSchedule"
        }
        key => [NOT_READY, UNREACHABLE, UNSCHEDULABLE, CENTER_LOST_TAINT].contains(&key),
    };
    let mut next = taints(node).to_vec();
    next.retain(|taint| {
        !is_managed(taint) || required().any(|(key, effect, _)| is(taint, key, effect))
    });
    for &(key, effect, _) in required() {
        if !next.iter().any(|taint| is(taint, key, effect)) {
            let value = (key == OUT_OF_SERVICE_TAINT).then(|| SITE_LOST.to_owned());
            next.push(Taint { key: key.into(), effect: effect.into(), value, time_added: None });
        }
    }
    // `tolerationSeconds` counts from `timeAdded`.
    for taint in next.iter_mut().filter(|taint| taint.effect == "NoExecute") {
        taint.time_added.get_or_insert_with(|| now.time());
    }
    if next == taints(node) {
        return None;
    }
    node.update(|node| {
        node.spec.get_or_insert_default().taints = (!next.is_empty()).then_some(next)
    })
}
