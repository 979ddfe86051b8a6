//! The taints that reflect a node's health.

use serde_json::{Value, json};
use tripod_kube_api::{
    meta::{is_condition_true, items, object_mut, text},
    time,
};

use crate::runtime::controller::Now;

pub(super) const NOT_READY: &str = "node.kubernetes.io/not-ready";
pub(super) const UNREACHABLE: &str = "node.kubernetes.io/unreachable";
const UNSCHEDULABLE: &str = "node.kubernetes.io/unschedulable";
/// Key of the taint that fences a node: it declares that the node's containers have stopped.
pub const OUT_OF_SERVICE_TAINT: &str = "node.kubernetes.io/out-of-service";
/// Key of the `NoSchedule` taint on nodes with stale heartbeats in a center that no member reaches.
pub const CENTER_LOST_TAINT: &str = "tripod.io/center-lost";
/// Value of the `out-of-service` taints that the controller sets, and therefore may remove.
const SITE_LOST: &str = "site-lost";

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
pub(in crate::controllers) fn is_out_of_service(node: &Value) -> bool {
    !is_condition_true(node, "Ready")
        && items(node, "spec.taints").any(|taint| text(taint, "key") == OUT_OF_SERVICE_TAINT)
}

/// Returns the node with the taints that its state requires, or `None` if it already has them.
pub(super) fn sync_taints(node: &Value, state: TaintState, now: Now) -> Option<Value> {
    let health_taint = state.health_taint.unwrap_or_default();
    let required = [
        (health_taint, "NoSchedule", state.health_taint.is_some()),
        (health_taint, "NoExecute", state.health_taint.is_some() && !state.is_full_disruption),
        (UNSCHEDULABLE, "NoSchedule", node["spec"]["unschedulable"] == true),
        (CENTER_LOST_TAINT, "NoSchedule", state.is_center_lost),
        (OUT_OF_SERVICE_TAINT, "NoExecute", state.is_fenced),
    ];
    let required = || required.iter().filter(|(_, _, is_required)| *is_required);
    let is = |taint: &Value, key: &str, effect: &str| {
        text(taint, "key") == key && text(taint, "effect") == effect
    };
    let is_managed = |taint: &Value| match text(taint, "key") {
        // The fence outlasts failback. It ends when the agent reports the node's status.
        OUT_OF_SERVICE_TAINT => {
            text(taint, "value") == SITE_LOST && state.health_taint != Some(UNREACHABLE)
        }
        key => [NOT_READY, UNREACHABLE, UNSCHEDULABLE, CENTER_LOST_TAINT].contains(&key),
    };
    let before: Vec<Value> = items(node, "spec.taints").cloned().collect();
    let mut taints = before.clone();
    taints.retain(|taint| {
        !is_managed(taint) || required().any(|(key, effect, _)| is(taint, key, effect))
    });
    for (key, effect, _) in required() {
        if !taints.iter().any(|taint| is(taint, key, effect)) {
            let mut taint = json!({ "key": key, "effect": effect });
            if *key == OUT_OF_SERVICE_TAINT {
                taint["value"] = SITE_LOST.into();
            }
            taints.push(taint);
        }
    }
    // `tolerationSeconds` counts from `timeAdded`.
    for taint in taints
        .iter_mut()
        .filter(|taint| text(taint, "effect") == "NoExecute" && taint["timeAdded"].is_null())
    {
        object_mut(taint).insert("timeAdded".to_owned(), time::format(now.seconds).into());
    }
    if taints == before {
        return None;
    }
    let mut changed = node.clone();
    object_mut(&mut changed["spec"]).remove("taints");
    if !taints.is_empty() {
        changed["spec"]["taints"] = taints.into();
    }
    Some(changed)
}
