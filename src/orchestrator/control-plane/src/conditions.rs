//! Typed access to the conditions of pods and nodes.

use k8s_openapi::{
    api::core::v1::{Node, NodeCondition, Pod, PodCondition},
    apimachinery::pkg::apis::meta::v1::Time,
};

/// Returns a pod's condition of the given type.
pub(crate) fn pod_condition<'a>(pod: &'a Pod, type_: &str) -> Option<&'a PodCondition> {
    pod.status.as_ref()?.conditions.as_ref()?.iter().find(|condition| condition.type_ == type_)
}

/// Returns a node's `Ready` condition.
pub(crate) fn ready_condition(node: &Node) -> Option<&NodeCondition> {
    node.status.as_ref()?.conditions.as_ref()?.iter().find(|condition| condition.type_ == "Ready")
}

/// Returns whether a node's `Ready` condition is true.
pub(crate) fn is_node_ready(node: &Node) -> bool {
    ready_condition(node).is_some_and(|condition| condition.status == "True")
}

/// Sets a pod condition. An empty reason or message is omitted, and the transition time changes
/// only with the status.
pub(crate) fn set_pod_condition(
    pod: &mut Pod,
    type_: &str,
    is_true: bool,
    (reason, message): (&str, &str),
    now: &Time,
) {
    let status = if is_true { "True" } else { "False" };
    let unchanged = pod_condition(pod, type_).filter(|existing| existing.status == status);
    let since = unchanged.and_then(|existing| existing.last_transition_time.clone());
    let optional = |text: &str| (!text.is_empty()).then(|| text.to_owned());
    let condition = PodCondition {
        type_: type_.to_owned(),
        status: status.to_owned(),
        reason: optional(reason),
        message: optional(message),
        last_transition_time: since.or_else(|| Some(now.clone())),
        ..PodCondition::default()
    };
    let conditions = pod.status.get_or_insert_default().conditions.get_or_insert_default();
    match conditions.iter_mut().find(|existing| existing.type_ == type_) {
        Some(existing) => *existing = condition,
        None => conditions.push(condition),
    }
}
