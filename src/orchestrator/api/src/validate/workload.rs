//! Validation of workloads, autoscalers and disruption budgets.

use serde_json::{Value, json};

use super::{Errors, NEGATIVE_ERROR, affinity, non_negative, pod::template};
use crate::{
    meta::{items, text},
    selector::Selector,
    status::FieldError,
};

/// Validates a Deployment, ReplicaSet, DaemonSet, StatefulSet or ReplicationController.
pub(super) fn workload(kind: &str, object: &Value, errors: &mut Errors) {
    let spec = &object["spec"];
    let numbers =
        ["replicas", "minReadySeconds", "revisionHistoryLimit", "progressDeadlineSeconds"];
    non_negative(spec, "spec", &numbers, errors);
    selector(kind, spec, errors);
    template(&with_claims(spec), "spec.template", errors);
    let policy = text(spec, "template.spec.restartPolicy");
    if policy != "Always" && !policy.is_empty() {
        let field = "spec.template.spec.restartPolicy";
        errors.push(FieldError::unsupported(field, policy, &["Always"]));
    }
    if kind == "StatefulSet" {
        stateful_set_policies(spec, errors);
    }
    if kind == "DaemonSet" {
        daemon_set_strategy(&spec["updateStrategy"], errors);
    }
    if kind == "Deployment" {
        let strategy = &spec["strategy"];
        match text(strategy, "type") {
            "Recreate" if !strategy["rollingUpdate"].is_null() => {
                let detail = "may not be specified when strategy `type` is 'Recreate'";
                errors.push(FieldError::forbidden("spec.strategy.rollingUpdate", detail));
            }
            "Recreate" => {}
            "RollingUpdate" => {
                rolling_update(&strategy["rollingUpdate"], "spec.strategy.rollingUpdate", errors)
            }
            other => errors.push(FieldError::unsupported(
                "spec.strategy.type",
                other,
                &["Recreate", "RollingUpdate"],
            )),
        }
    }
}

/// Returns the pod template with a placeholder volume for each volume claim template.
fn with_claims(spec: &Value) -> Value {
    let mut template = spec["template"].clone();
    let claims = items(spec, "volumeClaimTemplates").map(|claim| text(claim, "metadata.name"));
    let claims: Vec<Value> = claims.map(|name| json!({ "name": name, "emptyDir": {} })).collect();
    if !claims.is_empty() {
        let declared = items(&template, "spec.volumes")
            .filter(|volume| claims.iter().all(|claim| claim["name"] != volume["name"]));
        let volumes: Vec<Value> = declared.cloned().chain(claims.iter().cloned()).collect();
        template["spec"]["volumes"] = volumes.into();
    }
    template
}

/// Validates a StatefulSet's pod management policy and update strategy.
fn stateful_set_policies(spec: &Value, errors: &mut Errors) {
    let policy = text(spec, "podManagementPolicy");
    if !["OrderedReady", "Parallel"].contains(&policy) {
        let detail = "must be 'OrderedReady' or 'Parallel'";
        errors.push(FieldError::invalid("spec.podManagementPolicy", policy, detail));
    }
    let strategy = &spec["updateStrategy"];
    match text(strategy, "type") {
        "RollingUpdate" => {
            let path = "spec.updateStrategy.rollingUpdate";
            non_negative(&strategy["rollingUpdate"], path, &["partition"], errors);
        }
        "OnDelete" if strategy["rollingUpdate"].is_null() => {}
        "OnDelete" => {
            let detail = "only allowed for updateStrategy 'RollingUpdate'";
            let value = strategy["rollingUpdate"].clone();
            errors.push(FieldError::invalid("spec.updateStrategy.rollingUpdate", value, detail));
        }
        _ => {
            let detail = "must be 'RollingUpdate' or 'OnDelete'";
            errors.push(FieldError::invalid("spec.updateStrategy", strategy.clone(), detail));
        }
    }
}

/// Validates a HorizontalPodAutoscaler's `spec`.
pub(super) fn autoscaler(spec: &Value, errors: &mut Errors) {
    let (min, max) =
        (spec["minReplicas"].as_i64().unwrap_or(1), spec["maxReplicas"].as_i64().unwrap_or(0));
    if min < 1 {
        errors.push(FieldError::invalid(
            "spec.minReplicas",
            min,
            "must be greater than or equal to 1",
        ));
    }
    if max < 1 {
        errors.push(FieldError::invalid("spec.maxReplicas", max, "must be greater than 0"));
    }
    if max < min {
        let detail = "must be greater than or equal to `minReplicas`";
        errors.push(FieldError::invalid("spec.maxReplicas", max, detail));
    }
    for field in ["kind", "name"] {
        if text(&spec["scaleTargetRef"], field).is_empty() {
            errors.push(FieldError::required(format!("spec.scaleTargetRef.{field}"), ""));
        }
    }
}

fn selector(kind: &str, spec: &Value, errors: &mut Errors) {
    let is_label_map = kind == "ReplicationController";
    if !is_label_map {
        affinity::selector(&spec["selector"], "spec.selector", errors);
    }
    let selector = if is_label_map {
        Some(Selector::from_labels(&spec["selector"]))
    } else if spec["selector"].is_null() {
        errors.push(FieldError::required("spec.selector", ""));
        selector_mismatch(spec, errors);
        return;
    } else {
        let is_empty = |expression: &Value| {
            ["In", "NotIn"].contains(&text(expression, "operator"))
                && items(expression, "values").next().is_none()
        };
        let selector = &spec["selector"];
        Selector::from_label_selector(selector)
            .filter(|_| !items(selector, "matchExpressions").any(is_empty))
    };
    let Some(selector) = selector else {
        errors.push(FieldError::invalid(
            "spec.selector",
            spec["selector"].clone(),
            "invalid label selector",
        ));
        return;
    };
    if selector.is_empty() {
        let detail = match kind {
            "ReplicationController" => {
                errors.push(FieldError::required("spec.selector", ""));
                return;
            }
            "DaemonSet" => "empty selector is invalid for daemonset",
            "StatefulSet" => "empty selector is invalid for statefulset",
            _ => "empty selector is invalid for deployment",
        };
        errors.push(FieldError::invalid("spec.selector", spec["selector"].clone(), detail));
        return;
    }
    if !selector.matches_labels(&spec["template"]["metadata"]["labels"]) {
        selector_mismatch(spec, errors);
    }
}

fn selector_mismatch(spec: &Value, errors: &mut Errors) {
    let detail = "`selector` does not match template `labels`";
    let value = spec["template"]["metadata"]["labels"].clone();
    errors.push(FieldError::invalid("spec.template.metadata.labels", value, detail));
}

/// Validates a non-negative integer or percentage.
fn int_or_percent(value: &Value, path: &str, errors: &mut Errors) {
    if value.as_i64().is_some_and(|number| number < 0) {
        errors.push(FieldError::invalid(path, value.clone(), NEGATIVE_ERROR));
    }
    let Some(text) = value.as_str() else { return };
    let digits = text.strip_suffix('%').filter(|digits| !digits.is_empty());
    if !digits.is_some_and(|digits| digits.bytes().all(|byte| byte.is_ascii_digit())) {
        let detail = "a valid percent string must be a numeric string followed by an ending '%' (e.g. '1%',  or \
                   '93%', regex used for validation is '[0-9]+%')";
        errors.push(FieldError::invalid(path, text, detail));
    }
}

/// Like [`int_or_percent`], but at most 100%.
fn bounded_int_or_percent(value: &Value, path: &str, errors: &mut Errors) {
    int_or_percent(value, path, errors);
    let percent = value.as_str().and_then(|text| text.strip_suffix('%')?.parse::<u32>().ok());
    if percent.is_some_and(|percent| percent > 100) {
        errors.push(FieldError::invalid(path, value.clone(), "must not be greater than 100%"));
    }
}

/// Validates a PodDisruptionBudget's `spec`.
pub(super) fn disruption_budget(spec: &Value, errors: &mut Errors) {
    if !spec["minAvailable"].is_null() && !spec["maxUnavailable"].is_null() {
        let detail = "minAvailable and maxUnavailable cannot be both set";
        errors.push(FieldError::invalid("spec", spec.clone(), detail));
    }
    bounded_int_or_percent(&spec["minAvailable"], "spec.minAvailable", errors);
    bounded_int_or_percent(&spec["maxUnavailable"], "spec.maxUnavailable", errors);
    affinity::selector(&spec["selector"], "spec.selector", errors);
    let policies = ["AlwaysAllow", "IfHealthyBudget"];
    super::one_of(spec, "spec", "unhealthyPodEvictionPolicy", &policies, errors);
}

/// Validates a DaemonSet's update strategy. Exactly one of `maxSurge` and `maxUnavailable` must be
/// nonzero.
fn daemon_set_strategy(strategy: &Value, errors: &mut Errors) {
    match text(strategy, "type") {
        "OnDelete" => return,
        "RollingUpdate" => {}
        other => {
            let types = ["RollingUpdate", "OnDelete"];
            errors.push(FieldError::unsupported("spec.updateStrategy.type", other, &types));
            return;
        }
    }
    let (rolling, path) = (&strategy["rollingUpdate"], "spec.updateStrategy.rollingUpdate");
    surge_and_unavailable(rolling, path, errors);
    let is_set = |field: &str| rolling[field] != 0 && rolling[field] != "0%";
    match (is_set("maxUnavailable"), is_set("maxSurge")) {
        (true, true) => {
            let detail = "may not be set when `maxUnavailable` is non-zero";
            let surge = rolling["maxSurge"].clone();
            errors.push(FieldError::invalid(format!("{path}.maxSurge"), surge, detail));
        }
        (false, false) => {
            let detail = "cannot be 0 when `maxSurge` is 0";
            errors.push(FieldError::required(format!("{path}.maxUnavailable"), detail));
        }
        _ => {}
    }
}

fn surge_and_unavailable(rolling: &Value, path: &str, errors: &mut Errors) {
    bounded_int_or_percent(&rolling["maxUnavailable"], &format!("{path}.maxUnavailable"), errors);
    int_or_percent(&rolling["maxSurge"], &format!("{path}.maxSurge"), errors);
}

fn rolling_update(rolling: &Value, path: &str, errors: &mut Errors) {
    surge_and_unavailable(rolling, path, errors);
    let is_zero = |field: &str| rolling[field] == 0 || rolling[field] == "0%";
    if is_zero("maxUnavailable") && is_zero("maxSurge") {
        let detail = "may not be 0 when `maxSurge` is 0";
        errors.push(FieldError::invalid(
            format!("{path}.maxUnavailable"),
            rolling["maxUnavailable"].clone(),
            detail,
        ));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::validate::tests::validation_errors;

    fn deployment(change: impl Fn(&mut Value)) -> Vec<String> {
        let mut object = json!({"metadata": {"name": "d"}, "spec": {
            "selector": {"matchLabels": {"app": "a"}},
            "template": {"metadata": {"labels": {"app": "a"}}, "spec": {"containers": [{"name": "a", "image": "x"}]}},
        }});
        change(&mut object["spec"]);
        validation_errors("apps/v1", "Deployment", object)
    }

    #[test]
    fn deployment_errors_match_kubernetes() {
        assert_eq!(deployment(|_| {}), [""; 0]);
        assert_eq!(
            deployment(|spec| spec["template"]["metadata"]["labels"] = json!({"app": "b"})),
            [
                "spec.template.metadata.labels: Invalid value: {\"app\":\"b\"}: `selector` does not match template `labels`",
            ]
        );
        assert_eq!(
            deployment(|spec| spec["replicas"] = json!(-1)),
            ["spec.replicas: Invalid value: -1: must be greater than or equal to 0",]
        );
        assert_eq!(
            deployment(|spec| spec["template"]["spec"]["restartPolicy"] = json!("Never")),
            [
                "spec.template.spec.restartPolicy: Unsupported value: \"Never\": supported values: \"Always\"",
            ]
        );
        let stalled =
            json!({"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 0, "maxUnavailable": 0}});
        assert_eq!(deployment(|spec| spec["strategy"] = stalled.clone()).len(), 1);
    }

    #[test]
    fn validates_percentages_and_selectors() {
        let rolling = |max: Value| {
            deployment(|spec| {
                spec["strategy"] =
                    json!({"type": "RollingUpdate", "rollingUpdate": {"maxUnavailable": max}});
            })
        };
        let path = "spec.strategy.rollingUpdate.maxUnavailable";
        assert_eq!(
            rolling(json!("200%")),
            [format!("{path}: Invalid value: \"200%\": must not be greater than 100%")]
        );
        let selector = json!({"matchExpressions": [{"key": "app", "operator": "In"}]});
        assert_eq!(
            deployment(|spec| spec["selector"] = selector.clone())[0],
            "spec.selector.matchExpressions[0].values: Required value: must be specified when `operator` is 'In' or \
             'NotIn'"
        );
        let disruption_budget = |spec: Value| {
            let object = json!({"metadata": {"name": "b"}, "spec": spec});
            validation_errors("policy/v1", "PodDisruptionBudget", object)
        };
        assert_eq!(
            disruption_budget(json!({"minAvailable": -1})),
            ["spec.minAvailable: Invalid value: -1: must be greater than or equal to 0"]
        );
        assert_eq!(
            disruption_budget(json!({"maxUnavailable": "150%"})),
            ["spec.maxUnavailable: Invalid value: \"150%\": must not be greater than 100%"]
        );
        assert_eq!(disruption_budget(json!({"minAvailable": 1, "maxUnavailable": 1})).len(), 1);
    }

    #[test]
    fn stateful_set_can_mount_claim_templates() {
        let mut set = json!({"metadata": {"name": "s"}, "spec": {
            "selector": {"matchLabels": {"app": "a"}},
            "template": {"metadata": {"labels": {"app": "a"}}, "spec": {"containers": [
                {"name": "a", "image": "x", "volumeMounts": [{"name": "data", "mountPath": "/d"}]},
            ]}},
            "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": {}}],
        }});
        assert_eq!(validation_errors("apps/v1", "StatefulSet", set.clone()), [""; 0]);
        set["spec"]["updateStrategy"] = json!({"rollingUpdate": {"partition": -1}});
        assert_eq!(
            validation_errors("apps/v1", "StatefulSet", set.clone()),
            [
                "spec.updateStrategy.rollingUpdate.partition: Invalid value: -1: must be greater than or equal to 0",
            ]
        );
        set["spec"]["updateStrategy"] = json!({});
        set["spec"]["volumeClaimTemplates"] = json!([]);
        assert_eq!(validation_errors("apps/v1", "StatefulSet", set).len(), 1);
    }
}
