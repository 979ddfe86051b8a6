//! Validation of Nodes, Namespaces, Leases, Events, PriorityClasses and RuntimeClasses.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{
    Rules, address, affinity,
    field::Field,
    metadata,
    pod::PREEMPTION_POLICIES,
    resources::{self, resource_quantity},
};
use crate::{
    meta::is_terminating,
    names::{validate_dns_label, validate_qualified_name},
};

pub(crate) const EVENT: Rules =
    Rules::new(event).name(crate::names::validate_path_segment).any_finalizer();
pub(crate) const LEASE: Rules = Rules::new(lease).any_finalizer();
pub(crate) const NAMESPACE: Rules =
    Rules::new(namespace).name(crate::names::validate_dns_label).status(namespace_status);
pub(crate) const NODE: Rules = Rules::new(node).update(node_update).status(node_status);
pub(crate) const PRIORITY_CLASS: Rules = Rules::new(priority_class).update(priority_class_update);
pub(crate) const RUNTIME_CLASS: Rules =
    Rules::new(runtime_class).any_finalizer().update(runtime_class_update);

/// The built-in priority classes.
const SYSTEM_CLASSES: [(&str, i64); 2] =
    [("system-cluster-critical", 2_000_000_000), ("system-node-critical", 2_000_001_000)];
/// Maximum user-defined priority.
const PRIORITY_MAX: i64 = 1_000_000_000;

fn node(node: &Field) {
    let spec = node.get("spec");
    // Kubernetes reports taint errors under `metadata`.
    affinity::taints(&node.get("metadata.taints").with(&spec.value["taints"]));
    let cidrs = spec.get("podCIDRs");
    let ranges = cidrs.items().filter_map(|cidr| address::cidr(&cidr));
    address::one_per_family(&cidrs, &ranges.map(|it| it.addr().is_ipv4()).collect::<Vec<_>>());
    node_resources(node);
}

fn node_resources(node: &Field) {
    for list in node.present(["status.capacity", "status.allocatable"]) {
        for (name, entry) in list.entries() {
            resource_quantity(name, &list.get(name).with(entry.value));
        }
    }
}

fn node_update(old: &Value, new: &Field) {
    for (path, name) in [("spec.podCIDRs", "podCIDR"), ("spec.providerID", "providerID")] {
        if new.with(old).count(path) > 0 && !new.changed(old, &[path]).is_empty() {
            let detail = format!("node updates may not change {name} except from \"\" to valid");
            new.get(path).forbidden(&detail);
        }
    }
}

fn node_status(_: &Value, new: &Field) {
    node_resources(new);
    let mut seen = BTreeSet::new();
    for entry in new.list("status.addresses") {
        if !seen.insert((entry.text("type"), entry.text("address"))) {
            entry.duplicate();
        }
    }
}

fn namespace(namespace: &Field) {
    let finalizers = namespace.get("spec.finalizers");
    for finalizer in finalizers.items().map(|item| finalizers.with(item.value)) {
        finalizer.check(validate_qualified_name);
        metadata::qualified_finalizer(&finalizer);
    }
}

fn namespace_status(_: &Value, new: &Field) {
    let (phase, condition) =
        if is_terminating(new.value) { ("Terminating", "not ") } else { ("Active", "") };
    if new.text("status.phase") != phase {
        // Kubernetes capitalizes this path.
        let detail = format!("may only be '{phase}' if `deletionTimestamp` is {condition}empty");
        new.get("status.Phase").invalid_text(new.text("status.phase"), &detail);
    }
}

fn lease(lease: &Field) {
    let spec = lease.get("spec");
    spec.get("leaseDurationSeconds").at_least(1);
    spec.get("leaseTransitions").non_negative();
}

/// Validates an Event in its core form.
fn event(event: &Field) {
    let (namespace, involved) =
        (event.text("metadata.namespace"), event.get("involvedObject.namespace"));
    let has_time = event.count("eventTime") > 0;
    let is_in_namespace = match involved.str() {
        "" => namespace == "default" || has_time && namespace == "kube-system",
        other => has_time || other == namespace,
    };
    if !is_in_namespace {
        involved.invalid("does not match event.namespace");
    }
    if has_time {
        // Kubernetes uses the field's name in `events.k8s.io`.
        let controller = event.get("reportingController").with(&event.value["reportingComponent"]);
        controller.check_required(validate_qualified_name);
        for field in ["reportingInstance", "action", "reason"].map(|name| event.get(name)) {
            field.require();
            field.max_len(128);
        }
        event.get("message").max_len(1024);
    }
}

/// Applies the stricter rules of `events.k8s.io` to an Event in its core form.
pub(super) fn events_api(old: &Value, event: &Field) {
    if !old.is_null() {
        return events_api_update(old, event);
    }
    event.get("metadata.name").check_optional(crate::names::validate_subdomain);
    event_series(event);
    event.get("eventTime").require();
    event.get("type").required_one_of(&["Normal", "Warning"]);
    for name in ["firstTimestamp", "lastTimestamp", "count", "source"] {
        if event.count(name) > 0 || event.get(name).int() != 0 {
            event.get(name).invalid("needs to be unset");
        }
    }
}

fn event_series(event: &Field) {
    if let Some(series) = event.opt("series") {
        let count = series.get("count");
        count.with(&count.int().into()).at_least(2);
        series.get("lastObservedTime").require();
    }
}

/// Through `events.k8s.io`, only the series of an Event may change.
fn events_api_update(old: &Value, new: &Field) {
    if !new.changed(old, &["series"]).is_empty() {
        event_series(new);
    }
    new.immutable(
        old,
        &[
            "involvedObject",
            "reason",
            "message",
            "source",
            "firstTimestamp",
            "lastTimestamp",
            "count",
            "type",
            "eventTime",
            "action",
            "related",
            "reportingInstance",
        ],
    );
    for field in new.changed(old, &["reportingComponent"]) {
        new.get("reportingController").with(field.value).invalid("field is immutable");
    }
}

fn priority_class(class: &Field) {
    let (name, value) = (class.text("metadata.name"), class.get("value").int());
    if name.starts_with("system-") {
        let cause = match SYSTEM_CLASSES.iter().find(|(known, _)| *known == name) {
            None => format!("{name} is not a known system priority class"),
            Some((_, expected)) if value != *expected => {
                format!("value of {name} PriorityClass must be {expected}")
            }
            Some(_) if class.is_true("globalDefault") => {
                format!("globalDefault of {name} PriorityClass must be false")
            }
            Some(_) => return,
        };
        class.get("metadata.name").forbidden(&format!(
            "priority class names with 'system-' prefix are reserved for system use only. error: {cause}"
        ));
    } else if value > PRIORITY_MAX {
        let detail = format!("maximum allowed value of a user defined priority is {PRIORITY_MAX}");
        class.get("value").forbidden(&detail);
    }
    class.get("preemptionPolicy").one_of(&PREEMPTION_POLICIES);
}

fn priority_class_update(old: &Value, new: &Field) {
    for value in new.changed(old, &["value"]) {
        value.forbidden("may not be changed in an update.");
    }
    new.immutable(old, &["preemptionPolicy"]);
}

fn runtime_class(class: &Field) {
    class.get("handler").check(validate_dns_label);
    if let Some(overhead) = class.opt("overhead") {
        resources::overhead(&overhead.with(&overhead.value["podFixed"]));
    }
    metadata::labels(&class.get("scheduling.nodeSelector"));
    let tolerations = class.get("scheduling.tolerations");
    // Kubernetes repeats the name in this path.
    affinity::tolerations(&tolerations.get("tolerations").with(tolerations.value));
    let mut seen = BTreeSet::new();
    for toleration in
        tolerations.items().filter(|it| !seen.insert(affinity::toleration_identity(it)))
    {
        toleration.duplicate();
    }
}

fn runtime_class_update(old: &Value, new: &Field) {
    new.immutable(old, &["handler"]);
}
