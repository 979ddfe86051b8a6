//! Validation of label selectors, affinity and topology spread.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{Errors, add_invalid, labels, names};
use crate::{
    meta::{items, text},
    status::FieldError,
};

const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";
/// Maximum weight of a preferred term.
const WEIGHT_MAX: i64 = 100;

/// Validates a `LabelSelector`.
pub(super) fn selector(selector: &Value, path: &str, errors: &mut Errors) {
    labels(&selector["matchLabels"], &format!("{path}.matchLabels"), errors);
    for (index, requirement) in items(selector, "matchExpressions").enumerate() {
        expression(requirement, &format!("{path}.matchExpressions[{index}]"), false, errors);
    }
}

fn expression(requirement: &Value, path: &str, is_node_selector: bool, errors: &mut Errors) {
    let values: Vec<&str> = items(requirement, "values").filter_map(Value::as_str).collect();
    let operator = text(requirement, "operator");
    let field = format!("{path}.values");
    match operator {
        "In" | "NotIn" if values.is_empty() => {
            let detail = "must be specified when `operator` is 'In' or 'NotIn'";
            errors.push(FieldError::required(field, detail));
        }
        "Exists" | "DoesNotExist" if !values.is_empty() => {
            let detail = "may not be specified when `operator` is 'Exists' or 'DoesNotExist'";
            errors.push(FieldError::forbidden(field, detail));
        }
        "Gt" | "Lt" if is_node_selector && values.len() != 1 => {
            let detail = "must be specified single value when `operator` is 'Lt' or 'Gt'";
            errors.push(FieldError::required(field, detail));
        }
        "In" | "NotIn" | "Exists" | "DoesNotExist" => {}
        "Gt" | "Lt" if is_node_selector => {}
        _ => {
            let detail = "not a valid selector operator";
            errors.push(FieldError::invalid(format!("{path}.operator"), operator, detail));
        }
    }
    let key = text(requirement, "key");
    add_invalid(&format!("{path}.key"), key, names::validate_qualified_name(key), errors);
    for (index, value) in values.iter().enumerate() {
        add_invalid(
            &format!("{path}.values[{index}]"),
            value,
            names::validate_label_value(value),
            errors,
        );
    }
}

fn node_term(term: &Value, path: &str, errors: &mut Errors) {
    for (index, requirement) in items(term, "matchExpressions").enumerate() {
        expression(requirement, &format!("{path}.matchExpressions[{index}]"), true, errors);
    }
    for (index, requirement) in items(term, "matchFields").enumerate() {
        let path = format!("{path}.matchFields[{index}]");
        let (operator, key) = (text(requirement, "operator"), text(requirement, "key"));
        if !["In", "NotIn"].contains(&operator) {
            let detail = "not a valid selector operator";
            errors.push(FieldError::invalid(format!("{path}.operator"), operator, detail));
        } else if items(requirement, "values").count() != 1 {
            let detail =
                "must be only one value when `operator` is 'In' or 'NotIn' for node field selector";
            errors.push(FieldError::required(format!("{path}.values"), detail));
        }
        if key != "metadata.name" {
            let detail = "not a valid field selector key";
            errors.push(FieldError::invalid(format!("{path}.key"), key, detail));
        }
    }
}

/// Validates a `NodeSelector`.
pub(super) fn node_selector(selector: &Value, path: &str, errors: &mut Errors) {
    let path = format!("{path}.nodeSelectorTerms");
    if items(selector, "nodeSelectorTerms").next().is_none() {
        errors.push(FieldError::required(path, "must have at least one node selector term"));
        return;
    }
    for (index, term) in items(selector, "nodeSelectorTerms").enumerate() {
        node_term(term, &format!("{path}[{index}]"), errors);
    }
}

fn weight(preference: &Value, path: &str, errors: &mut Errors) {
    let weight = preference["weight"].as_i64().unwrap_or(0);
    if !(1..=WEIGHT_MAX).contains(&weight) {
        let detail = "must be in the range 1-100";
        errors.push(FieldError::invalid(format!("{path}.weight"), weight, detail));
    }
}

fn pod_term(term: &Value, path: &str, errors: &mut Errors) {
    for field in ["labelSelector", "namespaceSelector"] {
        selector(&term[field], &format!("{path}.{field}"), errors);
    }
    for namespace in items(term, "namespaces").filter_map(Value::as_str) {
        add_invalid(
            &format!("{path}.namespace"),
            namespace,
            names::validate_dns_label(namespace),
            errors,
        );
    }
    let (key, path) = (text(term, "topologyKey"), format!("{path}.topologyKey"));
    if key.is_empty() {
        errors.push(FieldError::required(path.clone(), "can not be empty"));
    }
    add_invalid(&path, key, names::validate_qualified_name(key), errors);
}

/// Validates a pod's `affinity`.
pub(super) fn affinity(affinity: &Value, path: &str, errors: &mut Errors) {
    let nodes = &affinity["nodeAffinity"];
    let node_path = format!("{path}.nodeAffinity");
    if !nodes[REQUIRED].is_null() {
        node_selector(&nodes[REQUIRED], &format!("{node_path}.{REQUIRED}"), errors);
    }
    for (index, preference) in items(nodes, PREFERRED).enumerate() {
        let path = format!("{node_path}.{PREFERRED}[{index}]");
        weight(preference, &path, errors);
        node_term(&preference["preference"], &format!("{path}.preference"), errors);
    }
    for kind in ["podAffinity", "podAntiAffinity"] {
        for (index, term) in items(&affinity[kind], REQUIRED).enumerate() {
            pod_term(term, &format!("{path}.{kind}.{REQUIRED}[{index}]"), errors);
        }
        for (index, preference) in items(&affinity[kind], PREFERRED).enumerate() {
            let path = format!("{path}.{kind}.{PREFERRED}[{index}]");
            weight(preference, &path, errors);
            pod_term(&preference["podAffinityTerm"], &format!("{path}.podAffinityTerm"), errors);
        }
    }
}

/// Validates a pod's `topologySpreadConstraints`.
pub(super) fn topology_spread(spec: &Value, path: &str, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for (index, constraint) in items(spec, "topologySpreadConstraints").enumerate() {
        let path = format!("{path}.topologySpreadConstraints[{index}]");
        let (key, action) =
            (text(constraint, "topologyKey"), text(constraint, "whenUnsatisfiable"));
        let skew = constraint["maxSkew"].as_i64().unwrap_or(0);
        if skew <= 0 {
            let detail = "must be greater than zero";
            errors.push(FieldError::invalid(format!("{path}.maxSkew"), skew, detail));
        }
        if key.is_empty() {
            errors.push(FieldError::required(format!("{path}.topologyKey"), "can not be empty"));
        }
        let actions = ["DoNotSchedule", "ScheduleAnyway"];
        if !actions.contains(&action) {
            let field = format!("{path}.whenUnsatisfiable");
            errors.push(FieldError::unsupported(field, action, &actions));
        }
        if !seen.insert((key, action)) {
            let field = format!("{path}.{{topologyKey, whenUnsatisfiable}}");
            errors.push(FieldError::duplicate(field, format!("{{{key}, {action}}}")));
        }
        selector(&constraint["labelSelector"], &format!("{path}.labelSelector"), errors);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::validate::tests::pod_errors;

    #[test]
    fn rejects_invalid_affinity_and_spread() {
        let term = json!({"labelSelector": {"matchExpressions": [{"key": "a", "operator": "In"}]}});
        let required = "requiredDuringSchedulingIgnoredDuringExecution";
        let spec = json!({
            "affinity": {"nodeAffinity": {required: {}}, "podAffinity": {required: [term]}},
        });
        let term_path = format!("spec.affinity.podAffinity.{required}[0]");
        assert_eq!(
            pod_errors(spec),
            [
                format!(
                    "spec.affinity.nodeAffinity.{required}.nodeSelectorTerms: Required value: must have at least one \
                     node selector term"
                ),
                format!(
                    "{term_path}.labelSelector.matchExpressions[0].values: Required value: must be specified when \
                     `operator` is 'In' or 'NotIn'"
                ),
                format!("{term_path}.topologyKey: Required value: can not be empty"),
                format!(
                    "{term_path}.topologyKey: Invalid value: \"\": name part must be non-empty"
                ),
                format!(
                    "{term_path}.topologyKey: Invalid value: \"\": name part must consist of alphanumeric characters, \
                     '-', '_' or '.', and must start and end with an alphanumeric character (e.g. 'MyName',  or \
                     'my.name',  or '123-abc', regex used for validation is \
                     '([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9]')"
                ),
            ]
        );
        let spec = json!({"topologySpreadConstraints": [
            {"maxSkew": 0, "topologyKey": "zone", "whenUnsatisfiable": "Never"}]});
        let path = "spec.topologySpreadConstraints[0]";
        assert_eq!(
            pod_errors(spec),
            [
                format!("{path}.maxSkew: Invalid value: 0: must be greater than zero"),
                format!(
                    "{path}.whenUnsatisfiable: Unsupported value: \"Never\": supported values: \"DoNotSchedule\", \
                     \"ScheduleAnyway\""
                ),
            ]
        );
    }
}
