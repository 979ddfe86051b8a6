//! Validation of HorizontalPodAutoscalers, in their `autoscaling/v2` form.

use serde_json::Value;

use super::{Rules, field::Field, metadata::group_version};
use crate::{names::validate_path_segment, quantity::Quantity};

pub(crate) const HORIZONTAL_POD_AUTOSCALER: Rules = Rules::new(autoscaler).status(status);

/// Metric types and the fields that hold their sources, in the order of Kubernetes' checks.
const SOURCES: [(&str, &str); 5] = [
    ("Object", "object"),
    ("External", "external"),
    ("Pods", "pods"),
    ("Resource", "resource"),
    ("ContainerResource", "containerResource"),
];
const STABILIZATION_WINDOW_MAX_S: i64 = 3600;
const PERIOD_MAX_S: i64 = 1800;

fn autoscaler(object: &Field) {
    let spec = object.get("spec");
    let (min, max) = (spec.get("minReplicas"), spec.get("maxReplicas"));
    if min.is_set() && min.int() < 1 {
        min.invalid("must be greater than or equal to 1");
    }
    if max.int() < 1 {
        max.invalid("must be greater than 0");
    }
    if max.int() < min.int() {
        max.invalid("must be greater than or equal to `minReplicas`");
    }
    let target = spec.get("scaleTargetRef");
    // ReplicationController is the only scalable kind in the core group.
    reference(&target, target.text("kind") != "ReplicationController");
    spec.list("metrics").for_each(|item| metric(&item));
    if min.is_set()
        && min.int() == 0
        && !spec.list("metrics").any(|it| matches!(it.text("type"), "Object" | "External"))
    {
        let detail = "must specify at least one Object or External metric to support scaling to zero replicas";
        spec.get("metrics").forbidden(detail);
    }
    spec.present(["behavior.scaleUp", "behavior.scaleDown"]).iter().for_each(scaling_rules);
}

fn reference(reference: &Field, needs_group: bool) {
    for name in ["kind", "name"] {
        reference.get(name).check_required(validate_path_segment);
    }
    let version = reference.get("apiVersion");
    match group_version(version.str()) {
        None => version.invalid("unexpected GroupVersion string"),
        Some(("", _)) if needs_group => version.invalid("apiVersion must specify API group"),
        Some(_) => {}
    }
}

fn metric(metric: &Field) {
    let metric_type = metric.get("type");
    metric_type.required_one_of(&SOURCES.map(|(name, _)| name));
    let present: Vec<_> = SOURCES.iter().filter(|(_, field)| metric.has(field)).collect();
    if let Some((_, field)) = present.first() {
        source(field, &metric.get(field));
    }
    for (name, field) in SOURCES {
        if name == metric_type.str() && !metric.has(field) {
            metric.get(field).required("must populate information for the given metric source");
        } else if name != metric_type.str() && metric.has(field) && present.len() > 1 {
            metric.get(field).forbidden("must populate the given metric source only");
        }
    }
}

fn source(kind: &str, source: &Field) {
    let target = source.get("target");
    target.get("type").required_one_of(&["Utilization", "Value", "AverageValue"]);
    for value in target.present(["value", "averageValue"]) {
        if value.quantity() <= Some(Quantity::default()) {
            value.invalid("must be positive");
        }
    }
    target.get("averageUtilization").at_least(1);
    let is_resource = matches!(kind, "resource" | "containerResource");
    if is_resource {
        source.get("name").require();
    } else {
        source.get("metric.name").check_required(validate_path_segment);
    }
    let average = target.get("averageValue");
    let other = target.get(if is_resource { "averageUtilization" } else { "value" });
    match (kind, average.is_set(), other.is_set()) {
        ("pods", false, _) | ("object", false, false) => {
            average.required("must set a target value")
        }
        ("external", false, false) => average.required("must set either value or averageValue"),
        ("external", true, true) => other.forbidden("may not set both value and averageValue"),
        (_, false, false) if is_resource => {
            other.required("must set either a target raw value or a target utilization");
        }
        (_, true, true) if is_resource => {
            average.forbidden("may not set both a target raw value and a target utilization");
        }
        _ => {}
    }
    if kind == "object" {
        reference(&source.get("describedObject"), false);
    }
    if kind == "containerResource" {
        source.get("container").check_required(crate::names::validate_dns_label);
        let name = source.get("name");
        if !name.is_empty() {
            super::resources::container_resource_name(name.str(), &name);
        }
    }
}

fn scaling_rules(rules: &Field) {
    rules.get("stabilizationWindowSeconds").in_range(0..=STABILIZATION_WINDOW_MAX_S);
    rules.get("selectPolicy").one_of(&["Disabled", "Max", "Min"]);
    rules.get("policies").require();
    for policy in rules.list("policies") {
        policy.get("type").required_one_of(&["Percent", "Pods"]);
        for (name, max) in [("value", i64::from(i32::MAX)), ("periodSeconds", PERIOD_MAX_S)] {
            let field = policy.get(name);
            field.with(&field.int().into()).in_range(1..=max);
        }
    }
    rules.get("tolerance").non_negative();
}

fn status(_: &Value, new: &Field) {
    new.all_non_negative(&["status.currentReplicas", "status.desiredReplicas"]);
}
