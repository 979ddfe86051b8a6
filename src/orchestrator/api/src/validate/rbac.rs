//! Validation of roles and role bindings.

use serde_json::Value;

use super::{Rules, field::Field, metadata::label_selector};
use crate::names::{validate_path_segment, validate_subdomain};

pub(crate) const CLUSTER_ROLE: Rules =
    Rules::new(cluster_role).name(crate::names::validate_path_segment);
pub(crate) const CLUSTER_ROLE_BINDING: Rules = Rules::new(cluster_role_binding)
    .name(crate::names::validate_path_segment)
    .update(binding_update);
pub(crate) const ROLE: Rules = Rules::new(role).name(crate::names::validate_path_segment);
pub(crate) const ROLE_BINDING: Rules =
    Rules::new(role_binding).name(crate::names::validate_path_segment).update(binding_update);

const GROUP: &str = "rbac.authorization.k8s.io";

fn role(role: &Field) {
    rules(role, true);
}

fn cluster_role(role: &Field) {
    rules(role, false);
    let Some(aggregation) = role.opt("aggregationRule") else { return };
    let selectors = aggregation.get("clusterRoleSelectors");
    if selectors.is_empty() {
        selectors
            .required("at least one clusterRoleSelector required if aggregationRule is non-nil");
    }
    for selector in selectors.items().filter(|selector| !label_selector(selector)) {
        selector.invalid("invalid label selector");
    }
}

fn rules(role: &Field, is_namespaced: bool) {
    for rule in role.list("rules") {
        if rule.count("verbs") == 0 {
            rule.get("verbs").required("verbs must contain at least one value");
        }
        let urls = rule.get("nonResourceURLs");
        if urls.is_empty() {
            for (field, noun) in [("apiGroups", "api group"), ("resources", "resource")] {
                if rule.count(field) == 0 {
                    rule.get(field)
                        .required(&format!("resource rules must supply at least one {noun}"));
                }
            }
        } else if is_namespaced {
            urls.invalid("namespaced rules cannot apply to non-resource URLs");
        } else if rule.count("apiGroups") + rule.count("resources") + rule.count("resourceNames")
            > 0
        {
            urls.invalid("rules cannot apply to both regular resources and non-resource URLs");
        }
    }
}

fn role_binding(object: &Field) {
    binding(object, &["Role", "ClusterRole"]);
}

fn cluster_role_binding(object: &Field) {
    binding(object, &["ClusterRole"]);
    // In a RoleBinding, a service account without a namespace is in that of the binding.
    for subject in object.list("subjects").filter(|it| it.text("kind") == "ServiceAccount") {
        subject.get("namespace").require();
    }
}

fn binding(binding: &Field, role_kinds: &[&str]) {
    binding.get("roleRef.apiGroup").one_of(&[GROUP]);
    binding.get("roleRef.kind").required_one_of(role_kinds);
    binding.get("roleRef.name").check_required(validate_path_segment);
    for subject in binding.list("subjects") {
        let (name, group) = (subject.get("name"), subject.get("apiGroup"));
        name.require();
        match subject.text("kind") {
            "ServiceAccount" => {
                name.check_optional(validate_subdomain);
                group.one_of(&[""]);
            }
            "User" | "Group" => _ = group.one_of(&[GROUP]),
            _ => subject.get("kind").unsupported(&["ServiceAccount", "User", "Group"]),
        }
    }
}

fn binding_update(old: &Value, new: &Field) {
    for role in new.changed(old, &["roleRef"]) {
        role.invalid("cannot change roleRef");
    }
}
