//! Validation of scheduling constraints: node selectors, affinity, topology spread and tolerations.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    field::{Field, Seen},
    metadata::{label_selector, label_values, set_operator},
};
use crate::names::{
    validate_dns_label, validate_label_value, validate_qualified_name, validate_subdomain,
};

const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";
pub(super) const TAINT_EFFECTS: [&str; 3] = ["NoSchedule", "PreferNoSchedule", "NoExecute"];

/// Validates a `NodeSelectorTerm`. Kubernetes checks label values only in required terms.
fn node_term(term: &Field, is_required: bool) {
    for expression in term.list("matchExpressions") {
        if !matches!(expression.text("operator"), "Gt" | "Lt") {
            set_operator(&expression);
        } else if expression.count("values") != 1 {
            let detail = "must be specified single value when `operator` is 'Lt' or 'Gt'";
            expression.get("values").required(detail);
        }
        expression.get("key").check(validate_qualified_name);
        if is_required {
            label_values(&expression);
        }
    }
    for expression in term.list("matchFields") {
        if !matches!(expression.text("operator"), "In" | "NotIn") {
            expression.get("operator").invalid("not a valid selector operator");
        } else if expression.count("values") != 1 {
            expression.get("values").required(
                "must be only one value when `operator` is 'In' or 'NotIn' for node field selector",
            );
        }
        if expression.text("key") == "metadata.name" {
            expression.list("values").for_each(|name| _ = name.check(validate_subdomain));
        } else {
            expression.get("key").invalid("not a valid field selector key");
        }
    }
}

/// Validates a `NodeSelector`.
pub(super) fn node_selector(selector: &Field) {
    let terms = selector.get("nodeSelectorTerms");
    if terms.is_empty() {
        terms.required("must have at least one node selector term");
    }
    terms.items().for_each(|term| node_term(&term, true));
}

fn weight(preference: &Field) {
    let weight = preference.get("weight");
    if !(1..=100).contains(&weight.int()) {
        weight.invalid("must be in the range 1-100");
    }
}

fn pod_term(term: &Field) {
    for selector in term.present(["labelSelector", "namespaceSelector"]) {
        label_selector(&selector);
    }
    for namespace in term.list("namespaces") {
        term.get("namespace").check_text(namespace.str(), validate_dns_label);
    }
    label_keys(term);
    let key = term.get("topologyKey");
    if key.is_empty() {
        key.required("can not be empty");
    }
    key.check(validate_qualified_name);
}

/// Validates the `matchLabelKeys` and `mismatchLabelKeys` of an affinity term or a spread
/// constraint.
fn label_keys(term: &Field) {
    for keys in term.present(["matchLabelKeys", "mismatchLabelKeys"]) {
        if term.has("labelSelector") {
            keys.items().for_each(|key| _ = key.check(validate_qualified_name));
        } else if !keys.is_empty() {
            keys.forbidden("must not be specified when labelSelector is not set");
        }
    }
    if term.count("matchLabelKeys") == 0 {
        return;
    }
    // Creating a pod adds one expression per key to the selector, so only a second use conflicts.
    let indexes: BTreeMap<&str, usize> =
        term.list("matchLabelKeys").enumerate().map(|(index, key)| (key.str(), index)).collect();
    let mut used: Seen =
        term.get("labelSelector.matchLabels").entries().map(|(key, _)| key).collect();
    for expression in term.list("labelSelector.matchExpressions") {
        let key = expression.text("key");
        if let (false, Some(index)) = (used.insert(key), indexes.get(key)) {
            term.at(*index).invalid_text(key, "exists in both matchLabelKeys and labelSelector");
        }
    }
    let mismatched: Seen = term.list("mismatchLabelKeys").map(|key| key.str()).collect();
    for key in term.list("matchLabelKeys").filter(|key| mismatched.contains(key.str())) {
        key.invalid("exists in both matchLabelKeys and mismatchLabelKeys");
    }
}

/// Validates a pod's `affinity`.
pub(super) fn affinity(affinity: &Field) {
    let nodes = affinity.get("nodeAffinity");
    nodes.opt(REQUIRED).iter().for_each(node_selector);
    for preference in nodes.list(PREFERRED) {
        weight(&preference);
        node_term(&preference.get("preference"), false);
    }
    for pods in affinity.present(["podAffinity", "podAntiAffinity"]) {
        pods.list(REQUIRED).for_each(|term| pod_term(&term));
        for preference in pods.list(PREFERRED) {
            weight(&preference);
            pod_term(&preference.get("podAffinityTerm"));
        }
    }
}

/// Validates a pod's `topologySpreadConstraints`.
pub(super) fn topology_spread(constraints: &Field) {
    let identity = |constraint: &Field| {
        format!("{{{}, {}}}", constraint.text("topologyKey"), constraint.text("whenUnsatisfiable"))
    };
    let last: BTreeMap<String, usize> =
        constraints.items().enumerate().map(|(index, item)| (identity(&item), index)).collect();
    for (index, constraint) in constraints.items().enumerate() {
        if constraint.get("maxSkew").int() <= 0 {
            constraint.get("maxSkew").invalid("must be greater than zero");
        }
        if constraint.count("topologyKey") == 0 {
            constraint.get("topologyKey").required("can not be empty");
        }
        let action = constraint.get("whenUnsatisfiable");
        action.required_one_of(&["DoNotSchedule", "ScheduleAnyway"]);
        let identity = identity(&constraint);
        if last.get(&identity) != Some(&index) {
            constraint.get("{topologyKey, whenUnsatisfiable}").with(&identity.into()).duplicate();
        }
        if let Some(domains) = constraint.opt("minDomains") {
            domains.at_least(1);
            if action.str() != "DoNotSchedule" {
                domains.invalid("can only use minDomains if whenUnsatisfiable=DoNotSchedule");
            }
        }
        for policy in constraint.present(["nodeAffinityPolicy", "nodeTaintsPolicy"]) {
            policy.one_of(&["Honor", "Ignore"]);
        }
        label_keys(&constraint);
        label_selector(&constraint.get("labelSelector"));
    }
}

/// Validates a list of tolerations.
pub(super) fn tolerations(tolerations: &Field) {
    for toleration in tolerations.items() {
        let [key, operator, effect] =
            ["key", "operator", "effect"].map(|name| toleration.get(name));
        let value = toleration.text("value");
        key.check_optional(validate_qualified_name);
        if key.is_empty() && operator.str() != "Exists" {
            operator.invalid(
                "operator must be Exists when `key` is empty, which means \"match all values and all keys\"",
            );
        }
        if toleration.has("tolerationSeconds") && effect.str() != "NoExecute" {
            effect.invalid("effect must be 'NoExecute' when `tolerationSeconds` is set");
        }
        match operator.str() {
            "" | "Equal" => _ = operator.check_text(value, validate_label_value),
            "Exists" if value.is_empty() => {}
            "Exists" => {
                operator.invalid_text(value, "value must be empty when `operator` is 'Exists'");
            }
            _ => operator.unsupported(&["Equal", "Exists"]),
        }
        if !effect.is_empty() {
            effect.one_of(&TAINT_EFFECTS);
        }
    }
}

/// Identifies a toleration regardless of its `tolerationSeconds`.
pub(super) fn toleration_identity<'a>(toleration: &Field<'a>) -> [&'a str; 4] {
    ["key", "operator", "value", "effect"].map(|name| toleration.text(name))
}

/// Validates a node's taints.
pub(super) fn taints(taints: &Field) {
    let mut seen = BTreeSet::new();
    for taint in taints.items() {
        taint.get("key").check(validate_qualified_name);
        taint.get("value").check(validate_label_value);
        taint.get("effect").required_one_of(&TAINT_EFFECTS);
        if !seen.insert((taint.text("key"), taint.text("effect"))) {
            taint.duplicate();
        }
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
