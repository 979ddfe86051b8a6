//! Validation of changes to a pod: its spec, its ephemeral containers and its status.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::{
    address,
    affinity::toleration_identity,
    field::{Field, Seen, same, same_except},
    pod::{self, MIRROR_ANNOTATION},
    security,
};
use crate::{
    meta::{items, text, value_at},
    names::{validate_qualified_name, validate_subdomain},
};

const IMMUTABLE_SPEC_ERROR: &str = "pod updates may not change fields other than `spec.containers[*].image`,\
     `spec.initContainers[*].image`,`spec.activeDeadlineSeconds`,`spec.tolerations` (only additions to existing \
     tolerations),`spec.terminationGracePeriodSeconds` (allow it to be set to 1 if it was previously negative)";
const REQUIRED_TERMS: &str =
    "affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms";

/// Checks that only the mutable fields of a pod have changed.
pub(super) fn pod_update(old: &Value, new: &Field) {
    immutable_annotations(old, new);
    let (before, spec) = (new.with(&old["spec"]), new.get("spec"));
    let mut is_unchanged = true;
    for list in ["containers", "initContainers"] {
        if before.count(list) != spec.count(list) {
            return spec.get(list).forbidden("pod updates may not add or remove containers");
        }
        let mut pairs = items(before.value, list).zip(items(spec.value, list));
        is_unchanged &= pairs.all(|(old, new)| same_except(old, new, &["image"]));
    }
    let deadline = spec.get("activeDeadlineSeconds");
    match before.number("activeDeadlineSeconds") {
        Some(_) if !deadline.is_set() => {
            deadline.invalid("must not update from a positive integer to nil value");
        }
        Some(previous) if deadline.int() > previous => {
            return deadline.invalid("must be less than or equal to previous value");
        }
        _ => {}
    }
    let tolerations: BTreeSet<_> =
        spec.list("tolerations").map(|it| toleration_identity(&it)).collect();
    if before.list("tolerations").any(|it| !tolerations.contains(&toleration_identity(&it))) {
        let detail = "existing toleration can not be modified except its tolerationSeconds";
        spec.get("tolerations").forbidden(detail);
    }
    let gates: Seen = before.list("schedulingGates").map(|gate| gate.text("name")).collect();
    for gate in spec.list("schedulingGates").filter(|gate| !gates.contains(gate.text("name"))) {
        let name = gate.get("name");
        name.forbidden(&format!(
            "only deletion is allowed, but found new scheduling gate '{}'",
            name.str()
        ));
    }
    let mut mutable = vec![
        "containers",
        "initContainers",
        "activeDeadlineSeconds",
        "tolerations",
        "schedulingGates",
    ];
    if !gates.is_empty() {
        mutable.extend(["nodeSelector", "affinity"]);
        narrowed_placement(&before, &spec);
        let pod_affinity = ["affinity.podAffinity", "affinity.podAntiAffinity"];
        is_unchanged &= spec.changed(before.value, &pod_affinity).is_empty();
    }
    if !is_unchanged || !same_except(before.value, spec.value, &mutable) {
        spec.forbidden(IMMUTABLE_SPEC_ERROR);
    }
}

/// While a pod is gated, its node selector and required node affinity may only become narrower.
fn narrowed_placement(before: &Field, spec: &Field) {
    let selector = spec.get("nodeSelector");
    if before.get("nodeSelector").entries().any(|(key, old)| selector.value[key] != *old.value) {
        selector
            .invalid("only additions to spec.nodeSelector are allowed (no mutations or deletions)");
    }
    let (old_terms, terms) = (before.get(REQUIRED_TERMS), spec.get(REQUIRED_TERMS));
    if !old_terms.is_empty() && old_terms.len() != terms.len() {
        return terms
            .invalid("no additions/deletions to non-empty NodeSelectorTerms list are allowed");
    }
    for (old, term) in old_terms.items().zip(terms.items()) {
        let is_prefix = |list| {
            old.count(list) <= term.count(list)
                && items(old.value, list).zip(items(term.value, list)).all(|(a, b)| same(a, b))
        };
        // An empty term matches no node, so any addition would widen it.
        if old.is_empty() != term.is_empty()
            || !is_prefix("matchExpressions")
            || !is_prefix("matchFields")
        {
            term.invalid("only additions are allowed (no mutations or deletions)");
        }
    }
}

fn immutable_annotations(old: &Value, new: &Field) {
    let after = new.get("metadata.annotations");
    let before = after.with(&old["metadata"]["annotations"]);
    let keys: Seen = before.entries().chain(after.entries()).map(|(key, _)| key).collect();
    for key in keys {
        let is_immutable = key == MIRROR_ANNOTATION || security::is_app_armor_annotation(key);
        if is_immutable && before.value[key] != after.value[key] {
            after.key(key).forbidden("may not add, remove or update this annotation");
        }
    }
}

/// Checks that no existing ephemeral container was changed or removed.
pub(super) fn ephemeral_containers(old: &Value, new: &Field) {
    let list = new.get("spec.ephemeralContainers");
    let updated: BTreeMap<&str, &Value> =
        list.items().map(|it| (it.text("name"), it.value)).collect();
    for existing in items(old, "spec.ephemeralContainers") {
        let name = text(existing, "name");
        let change = match updated.get(name) {
            None => "removed",
            Some(container) if !same(container, existing) => "changed",
            Some(_) => continue,
        };
        list.forbidden(&format!("existing ephemeral containers \"{name}\" may not be {change}\n"));
    }
}

/// Validates a write to a pod's status.
pub(super) fn pod_status(old: &Value, new: &Field) {
    let (spec, status) = (new.get("spec"), new.get("status"));
    pod::annotations(&new.get("metadata.annotations"), &spec);
    immutable_annotations(old, new);
    for condition in status.list("conditions") {
        condition.get("Type").check_text(condition.text("type"), validate_qualified_name);
        condition.get("observedGeneration").non_negative();
    }
    status.get("nominatedNodeName").check_optional(validate_subdomain);
    status.get("observedGeneration").non_negative();
    if status.count("qosClass") > 0 && old["status"]["qosClass"].is_string() {
        status.immutable(&old["status"], &["qosClass"]);
    }
    for (containers, statuses) in [
        ("containers", "containerStatuses"),
        ("initContainers", "initContainerStatuses"),
        ("ephemeralContainers", "ephemeralContainerStatuses"),
    ] {
        let policy =
            if containers == "ephemeralContainers" { "Never" } else { spec.text("restartPolicy") };
        let list = status.get(statuses);
        terminated_containers(&old["status"][statuses], &list, &spec.get(containers), policy);
        for user in list.items().filter_map(|container| container.opt("user.linux")) {
            let ids =
                user.present(["uid", "gid"]).into_iter().chain(user.list("supplementalGroups"));
            ids.for_each(|id| security::id(&id));
        }
    }
    let claims: Seen = spec.list("resourceClaims").map(|claim| claim.text("name")).collect();
    let mut reported = Seen::new();
    for claim in status.list("resourceClaimStatuses") {
        let name = claim.get("name");
        if !claims.contains(name.str()) {
            name.invalid("must match the name of an entry in `spec.resourceClaims`");
        }
        name.unique(&mut reported);
        if let Some(generated) = claim.opt("resourceClaimName") {
            name.check_text(generated.str(), validate_subdomain);
        }
    }
    addresses(&status);
}

/// Checks that a container that will not be restarted stays terminated.
fn terminated_containers(old: &Value, statuses: &Field, containers: &Field, pod_policy: &str) {
    let specs: BTreeMap<&str, Field> = containers.items().map(|it| (it.text("name"), it)).collect();
    let is_final = |status: &&Value| {
        let (exit, spec) = (value_at(status, "state.terminated"), specs.get(text(status, "name")));
        let own_policy = spec.map(|spec| spec.text("restartPolicy")).filter(|it| !it.is_empty());
        let may_restart = match own_policy.unwrap_or(pod_policy) {
            "Always" => true,
            "OnFailure" if exit["exitCode"].as_i64().unwrap_or(0) != 0 => true,
            _ => spec.is_some_and(|spec| spec.count("restartPolicyRules") > 0),
        };
        !exit.is_null() && !may_restart
    };
    let old = old.as_array().into_iter().flatten();
    let finished: Seen = old.filter(is_final).map(|status| text(status, "name")).collect();
    for status in statuses.items() {
        if finished.contains(status.text("name")) && !status.has("state.terminated") {
            status.get("state").forbidden("may not be transitioned to non-terminated state");
        }
    }
}

fn addresses(status: &Field) {
    for list in status.present(["podIPs", "hostIPs"]) {
        let parsed = list.items().filter_map(|item| address::ip(&item.with(&item.value["ip"])));
        address::one_per_family(&list, &parsed.map(|ip| ip.is_ipv4()).collect::<Vec<_>>());
    }
    let (pod_ip, first) = (status.get("podIP"), status.get("podIPs").at(0));
    if !pod_ip.is_empty() && pod_ip.str() != first.text("ip") {
        address::ip(&first.with(pod_ip.value));
    }
    let first = status.get("hostIPs").at(0);
    if first.is_set() && first.text("ip") != status.text("hostIP") {
        first.get("ip").invalid("must be equal to `hostIP`");
    }
}
