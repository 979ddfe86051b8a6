//! Rules for what selects: objects by their labels, nodes for pods, pods beside pods.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{Errors, faults, labels, names};
use crate::{
    meta::{items, text},
    status::FieldError,
};

const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";
/// Highest weight of a preference.
const WEIGHT_MAX: i64 = 100;

/// A selector of labels inside an object.
pub(super) fn selector(selector: &Value, at: &str, errors: &mut Errors) {
    labels(&selector["matchLabels"], &format!("{at}.matchLabels"), errors);
    for (index, one) in items(selector, "matchExpressions").enumerate() {
        expression(one, &format!("{at}.matchExpressions[{index}]"), false, errors);
    }
}

fn expression(one: &Value, at: &str, is_of_nodes: bool, errors: &mut Errors) {
    let values: Vec<&str> = items(one, "values").filter_map(Value::as_str).collect();
    let operator = text(one, "operator");
    let field = format!("{at}.values");
    match operator {
        "In" | "NotIn" if values.is_empty() => {
            let why = "must be specified when `operator` is 'In' or 'NotIn'";
            errors.push(FieldError::required(field, why));
        }
        "Exists" | "DoesNotExist" if !values.is_empty() => {
            let why = "may not be specified when `operator` is 'Exists' or 'DoesNotExist'";
            errors.push(FieldError::forbidden(field, why));
        }
        "Gt" | "Lt" if is_of_nodes && values.len() != 1 => {
            let why = "must be specified single value when `operator` is 'Lt' or 'Gt'";
            errors.push(FieldError::required(field, why));
        }
        "In" | "NotIn" | "Exists" | "DoesNotExist" => {}
        "Gt" | "Lt" if is_of_nodes => {}
        _ => {
            let why = "not a valid selector operator";
            errors.push(FieldError::invalid(format!("{at}.operator"), operator, why));
        }
    }
    let key = text(one, "key");
    faults(&format!("{at}.key"), key, names::of_key(key), errors);
    for (index, value) in values.iter().enumerate() {
        faults(&format!("{at}.values[{index}]"), value, names::of_value(value), errors);
    }
}

fn node_term(term: &Value, at: &str, errors: &mut Errors) {
    for (index, one) in items(term, "matchExpressions").enumerate() {
        expression(one, &format!("{at}.matchExpressions[{index}]"), true, errors);
    }
    for (index, one) in items(term, "matchFields").enumerate() {
        let at = format!("{at}.matchFields[{index}]");
        let (operator, key) = (text(one, "operator"), text(one, "key"));
        if !["In", "NotIn"].contains(&operator) {
            let why = "not a valid selector operator";
            errors.push(FieldError::invalid(format!("{at}.operator"), operator, why));
        } else if items(one, "values").count() != 1 {
            let why =
                "must be only one value when `operator` is 'In' or 'NotIn' for node field selector";
            errors.push(FieldError::required(format!("{at}.values"), why));
        }
        if key != "metadata.name" {
            let why = "not a valid field selector key";
            errors.push(FieldError::invalid(format!("{at}.key"), key, why));
        }
    }
}

/// Terms of which a node must fit one.
pub(super) fn node_selector(selector: &Value, at: &str, errors: &mut Errors) {
    let at = format!("{at}.nodeSelectorTerms");
    if items(selector, "nodeSelectorTerms").next().is_none() {
        errors.push(FieldError::required(at, "must have at least one node selector term"));
        return;
    }
    for (index, term) in items(selector, "nodeSelectorTerms").enumerate() {
        node_term(term, &format!("{at}[{index}]"), errors);
    }
}

fn weight(preference: &Value, at: &str, errors: &mut Errors) {
    let weight = preference["weight"].as_i64().unwrap_or(0);
    if !(1..=WEIGHT_MAX).contains(&weight) {
        let why = "must be in the range 1-100";
        errors.push(FieldError::invalid(format!("{at}.weight"), weight, why));
    }
}

fn pod_term(term: &Value, at: &str, errors: &mut Errors) {
    for field in ["labelSelector", "namespaceSelector"] {
        selector(&term[field], &format!("{at}.{field}"), errors);
    }
    for namespace in items(term, "namespaces").filter_map(Value::as_str) {
        faults(&format!("{at}.namespace"), namespace, names::of_label(namespace), errors);
    }
    let (key, at) = (text(term, "topologyKey"), format!("{at}.topologyKey"));
    if key.is_empty() {
        errors.push(FieldError::required(at.clone(), "can not be empty"));
    }
    faults(&at, key, names::of_key(key), errors);
}

/// A pod's `affinity`.
pub(super) fn affinity(affinity: &Value, at: &str, errors: &mut Errors) {
    let nodes = &affinity["nodeAffinity"];
    let of_nodes = format!("{at}.nodeAffinity");
    if !nodes[REQUIRED].is_null() {
        node_selector(&nodes[REQUIRED], &format!("{of_nodes}.{REQUIRED}"), errors);
    }
    for (index, preference) in items(nodes, PREFERRED).enumerate() {
        let at = format!("{of_nodes}.{PREFERRED}[{index}]");
        weight(preference, &at, errors);
        node_term(&preference["preference"], &format!("{at}.preference"), errors);
    }
    for kind in ["podAffinity", "podAntiAffinity"] {
        for (index, term) in items(&affinity[kind], REQUIRED).enumerate() {
            pod_term(term, &format!("{at}.{kind}.{REQUIRED}[{index}]"), errors);
        }
        for (index, preference) in items(&affinity[kind], PREFERRED).enumerate() {
            let at = format!("{at}.{kind}.{PREFERRED}[{index}]");
            weight(preference, &at, errors);
            pod_term(&preference["podAffinityTerm"], &format!("{at}.podAffinityTerm"), errors);
        }
    }
}

/// A pod's `topologySpreadConstraints`.
pub(super) fn spread(spec: &Value, at: &str, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for (index, one) in items(spec, "topologySpreadConstraints").enumerate() {
        let at = format!("{at}.topologySpreadConstraints[{index}]");
        let (key, action) = (text(one, "topologyKey"), text(one, "whenUnsatisfiable"));
        let skew = one["maxSkew"].as_i64().unwrap_or(0);
        if skew <= 0 {
            let why = "must be greater than zero";
            errors.push(FieldError::invalid(format!("{at}.maxSkew"), skew, why));
        }
        if key.is_empty() {
            errors.push(FieldError::required(format!("{at}.topologyKey"), "can not be empty"));
        }
        let actions = ["DoNotSchedule", "ScheduleAnyway"];
        if !actions.contains(&action) {
            let field = format!("{at}.whenUnsatisfiable");
            errors.push(FieldError::unsupported(field, action, &actions));
        }
        if !seen.insert((key, action)) {
            let field = format!("{at}.{{topologyKey, whenUnsatisfiable}}");
            errors.push(FieldError::duplicate(field, format!("{{{key}, {action}}}")));
        }
        selector(&one["labelSelector"], &format!("{at}.labelSelector"), errors);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::validate::tests::of_pod;

    #[test]
    fn what_selects_nothing_is_refused() {
        let term = json!({"labelSelector": {"matchExpressions": [{"key": "a", "operator": "In"}]}});
        let required = "requiredDuringSchedulingIgnoredDuringExecution";
        let spec = json!({
            "affinity": {"nodeAffinity": {required: {}}, "podAffinity": {required: [term]}},
        });
        let of_pods = format!("spec.affinity.podAffinity.{required}[0]");
        assert_eq!(
            of_pod(spec),
            [
                format!(
                    "spec.affinity.nodeAffinity.{required}.nodeSelectorTerms: Required value: must have at least one \
                     node selector term"
                ),
                format!(
                    "{of_pods}.labelSelector.matchExpressions[0].values: Required value: must be specified when \
                     `operator` is 'In' or 'NotIn'"
                ),
                format!("{of_pods}.topologyKey: Required value: can not be empty"),
                format!("{of_pods}.topologyKey: Invalid value: \"\": name part must be non-empty"),
                format!(
                    "{of_pods}.topologyKey: Invalid value: \"\": name part must consist of alphanumeric characters, \
                     '-', '_' or '.', and must start and end with an alphanumeric character (e.g. 'MyName',  or \
                     'my.name',  or '123-abc', regex used for validation is \
                     '([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9]')"
                ),
            ]
        );
        let spec = json!({"topologySpreadConstraints": [
            {"maxSkew": 0, "topologyKey": "zone", "whenUnsatisfiable": "Never"}]});
        let at = "spec.topologySpreadConstraints[0]";
        assert_eq!(
            of_pod(spec),
            [
                format!("{at}.maxSkew: Invalid value: 0: must be greater than zero"),
                format!(
                    "{at}.whenUnsatisfiable: Unsupported value: \"Never\": supported values: \"DoNotSchedule\", \
                     \"ScheduleAnyway\""
                ),
            ]
        );
    }
}
