//! Validation of Deployments, ReplicaSets, StatefulSets, DaemonSets, ReplicationControllers,
//! ControllerRevisions and PodDisruptionBudgets.

use serde_json::{Value, json};

use super::{
    Rules,
    field::{Field, Seen, same_except},
    metadata::{self, label_selector},
    pod, storage, volume,
};
use crate::{names::validate_dns_label, selector::Selector};

pub(crate) const CONTROLLER_REVISION: Rules =
    Rules::new(controller_revision).update(controller_revision_update);
pub(crate) const DAEMON_SET: Rules = Rules::new(daemon_set).update(selector_update).status(status);
pub(crate) const DEPLOYMENT: Rules = Rules::new(deployment).update(selector_update).status(status);
pub(crate) const POD_DISRUPTION_BUDGET: Rules = Rules::new(disruption_budget)
    .name(crate::names::validate_path_segment)
    .any_finalizer()
    .status(disruption_budget_status);
pub(crate) const REPLICA_SET: Rules =
    Rules::new(replica_set).update(selector_update).status(status);
pub(crate) const REPLICATION_CONTROLLER: Rules = Rules::new(replication_controller).status(status);
pub(crate) const STATEFUL_SET: Rules = Rules::new(stateful_set)
    .name(crate::names::validate_dns_label)
    .create(stateful_set_create)
    .update(stateful_set_update)
    .status(status);

const MUTABLE_STATEFUL_SET_FIELDS: [&str; 7] = [
    "replicas",
    "ordinals",
    "template",
    "updateStrategy",
    "revisionHistoryLimit",
    "persistentVolumeClaimRetentionPolicy",
    "minReadySeconds",
];

/// Checks that the pod template's labels match `selector`.
pub(super) fn template_matches(spec: &Field, selector: Option<&Selector>) {
    let labels = spec.get("template.metadata.labels");
    if !selector.is_some_and(|selector| selector.matches_labels(labels.value)) {
        labels.invalid("`selector` does not match template `labels`");
    }
}

/// Validates the selector of a workload against its template. Returns false if it is malformed.
fn selector(spec: &Field, kind: &str) -> bool {
    let selector = spec.get("selector");
    if !label_selector(&selector) {
        selector.invalid("invalid label selector");
        return false;
    }
    if !selector.is_set() && kind != "daemonset" {
        selector.required("");
    } else if selector.is_set()
        && selector.count("matchLabels") + selector.count("matchExpressions") == 0
    {
        selector.invalid(&format!("empty selector is invalid for {kind}"));
    }
    template_matches(spec, Selector::from_label_selector(selector.value).as_ref());
    true
}

/// Applies the rules for pods that run until they are deleted.
fn long_running(spec: &Field) {
    spec.get("template.spec.restartPolicy").one_of(&["Always"]);
    if let Some(deadline) = spec.opt("template.spec.activeDeadlineSeconds") {
        deadline.forbidden("activeDeadlineSeconds is not supported in this kind of workload");
    }
}

fn replica_set(object: &Field) {
    let spec = object.get("spec");
    spec.all_non_negative(&["replicas", "minReadySeconds"]);
    if selector(&spec, "deployment") {
        pod::template(&spec.get("template"));
        long_running(&spec);
    }
}

fn replication_controller(object: &Field) {
    let spec = object.get("spec");
    spec.all_non_negative(&["replicas", "minReadySeconds"]);
    spec.get("selector").require();
    let Some(template) = spec.opt("template") else { return spec.get("template").required("") };
    template_matches(&spec, Some(&Selector::from_labels(&spec.value["selector"])));
    pod::template(&template);
    long_running(&spec);
}

fn deployment(object: &Field) {
    replica_set(object);
    let spec = object.get("spec");
    let (strategy, rolling) = (spec.get("strategy"), spec.get("strategy.rollingUpdate"));
    match strategy.text("type") {
        "Recreate" if rolling.is_set() => {
            rolling.forbidden("may not be specified when strategy `type` is 'Recreate'");
        }
        "Recreate" => {}
        "RollingUpdate" => {
            let (unavailable, surge) = (rolling.get("maxUnavailable"), rolling.get("maxSurge"));
            if (at_most_all(&unavailable), int_or_percent(&surge)) == (0, 0) {
                unavailable.invalid("may not be 0 when `maxSurge` is 0");
            }
        }
        _ => strategy.unsupported(&["Recreate", "RollingUpdate"]),
    }
    spec.all_non_negative(&["revisionHistoryLimit", "progressDeadlineSeconds"]);
    let deadline = spec.get("progressDeadlineSeconds");
    if deadline.is_set() && deadline.int() <= spec.get("minReadySeconds").int() {
        deadline.invalid("must be greater than minReadySeconds");
    }
}

fn daemon_set(object: &Field) {
    let spec = object.get("spec");
    let labels = spec.get("selector");
    // Unlike the other workloads, a malformed selector is reported only at its own fields.
    if label_selector(&labels) {
        selector(&spec, "daemonset");
    }
    pod::template(&spec.get("template"));
    long_running(&spec);
    spec.all_non_negative(&["minReadySeconds", "revisionHistoryLimit"]);
    let strategy = spec.get("updateStrategy");
    match strategy.text("type") {
        "OnDelete" => {}
        "RollingUpdate" => {
            let unavailable = strategy.get("rollingUpdate.maxUnavailable");
            let surge = strategy.get("rollingUpdate.maxSurge");
            match (at_most_all(&unavailable), at_most_all(&surge)) {
                (0, 0) => unavailable.required("cannot be 0 when `maxSurge` is 0"),
                (0, _) | (_, 0) => {}
                _ => surge.invalid("may not be set when `maxUnavailable` is non-zero"),
            }
        }
        _ => strategy.unsupported(&["RollingUpdate", "OnDelete"]),
    }
}

fn stateful_set(object: &Field) {
    let spec = object.get("spec");
    let policy = spec.get("podManagementPolicy");
    if !matches!(policy.str(), "OrderedReady" | "Parallel") {
        policy.invalid("must be 'OrderedReady' or 'Parallel'");
    }
    stateful_set_strategy(&spec.get("updateStrategy"));
    for policy in
        spec.get("persistentVolumeClaimRetentionPolicy").present(["whenDeleted", "whenScaled"])
    {
        policy.one_of(&["Retain", "Delete"]);
    }
    spec.get("serviceName").check_optional(validate_dns_label);
    spec.all_non_negative(&["replicas", "minReadySeconds", "ordinals.start"]);
    if selector(&spec, "statefulset") {
        // Each claim template becomes a volume of the pod, and replaces one with the same name.
        let claims: Seen =
            spec.list("volumeClaimTemplates").map(|it| it.text("metadata.name")).collect();
        let volume = |name| json!({ "name": name, "persistentVolumeClaim": { "claimName": name } });
        let declared =
            spec.list("template.spec.volumes").filter(|it| !claims.contains(it.text("name")));
        let all: Value =
            claims.iter().map(volume).chain(declared.map(|it| it.value.clone())).collect();
        let volumes = volume::volumes(&spec.get("template.spec.volumes").with(&all), "");
        pod::template_with_volumes(&spec.get("template"), volumes);
    }
    long_running(&spec);
}

fn stateful_set_create(object: &Field) {
    object
        .list("spec.volumeClaimTemplates")
        .for_each(|claim| storage::claim_spec(&claim.get("spec")));
}

fn stateful_set_strategy(strategy: &Field) {
    let rolling = strategy.get("rollingUpdate");
    match strategy.text("type") {
        "RollingUpdate" => {
            rolling.get("partition").non_negative();
            if let Some(unavailable) = rolling.opt("maxUnavailable")
                && at_most_all(&unavailable) == 0
            {
                unavailable.invalid("cannot be 0");
            }
        }
        "OnDelete" if rolling.is_set() => {
            rolling.invalid("only allowed for updateStrategy 'RollingUpdate'");
        }
        "OnDelete" => {}
        _ => strategy.invalid("must be 'RollingUpdate' or 'OnDelete'"),
    }
}

fn selector_update(old: &Value, new: &Field) {
    new.immutable(old, &["spec.selector"]);
}

fn stateful_set_update(old: &Value, new: &Field) {
    if !same_except(&old["spec"], &new.value["spec"], &MUTABLE_STATEFUL_SET_FIELDS) {
        new.get("spec").forbidden(
            "updates to statefulset spec for fields other than 'replicas', 'ordinals', 'template', \
             'updateStrategy', 'revisionHistoryLimit', 'persistentVolumeClaimRetentionPolicy' and \
             'minReadySeconds' are forbidden",
        );
    }
}

/// Validates the status of any workload in this module, which consists of counters.
fn status(old: &Value, new: &Field) {
    let status = new.get("status");
    for (name, _) in status.entries().filter(|(_, value)| value.value.is_number()) {
        status.get(name).non_negative();
    }
    for (part, whole) in [
        ("updatedReplicas", "replicas"),
        ("currentReplicas", "replicas"),
        ("fullyLabeledReplicas", "replicas"),
        ("readyReplicas", "replicas"),
        ("availableReplicas", "replicas"),
        ("availableReplicas", "readyReplicas"),
    ] {
        let is_counted = match part {
            "updatedReplicas" => matches!(new.text("kind"), "Deployment" | "StatefulSet"),
            "currentReplicas" => new.text("kind") == "StatefulSet",
            "fullyLabeledReplicas" => new.text("kind").starts_with("Replica"),
            _ => true,
        };
        if is_counted && status.get(part).int() > status.get(whole).int() {
            status.get(part).invalid(&format!("cannot be greater than status.{whole}"));
        }
    }
    if status.number("collisionCount") < old["status"]["collisionCount"].as_i64() {
        status.get("collisionCount").invalid("cannot be decremented");
    }
}

fn controller_revision(revision: &Field) {
    let data = revision.get("data");
    if !data.value.is_object() {
        data.required("data must be a valid JSON object");
    }
    revision.get("revision").non_negative();
}

fn controller_revision_update(old: &Value, new: &Field) {
    new.immutable(old, &["data"]);
}

/// Validates a non-negative integer or percentage, and returns its number. A malformed one is 0.
fn int_or_percent(field: &Field) -> i64 {
    let Some(text) = field.value.as_str() else {
        field.non_negative();
        return field.int();
    };
    match text.strip_suffix('%') {
        Some(digits) if !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit()) => {
            digits.parse().unwrap_or(i64::MAX)
        }
        _ => {
            field.invalid(
                "a valid percent string must be a numeric string followed by an ending '%' (e.g. '1%',  or \
                 '93%', regex used for validation is '[0-9]+%')",
            );
            text.parse().unwrap_or(0)
        }
    }
}

/// Like [`int_or_percent`], but at most 100%.
fn at_most_all(field: &Field) -> i64 {
    let number = int_or_percent(field);
    if field.str().ends_with('%') && number > 100 {
        field.invalid("must not be greater than 100%");
    }
    number
}

fn disruption_budget(budget: &Field) {
    let spec = budget.get("spec");
    let bounds = spec.present(["minAvailable", "maxUnavailable"]);
    if bounds.len() > 1 {
        spec.invalid("minAvailable and maxUnavailable cannot be both set");
    }
    bounds.iter().for_each(|bound| _ = at_most_all(bound));
    label_selector(&spec.get("selector"));
    spec.get("unhealthyPodEvictionPolicy").one_of(&["AlwaysAllow", "IfHealthyBudget"]);
}

fn disruption_budget_status(_: &Value, new: &Field) {
    let status = new.get("status");
    metadata::conditions(&status.get("conditions"));
    status.all_non_negative(&[
        "disruptionsAllowed",
        "currentHealthy",
        "desiredHealthy",
        "expectedPods",
    ]);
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
            "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}}],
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
