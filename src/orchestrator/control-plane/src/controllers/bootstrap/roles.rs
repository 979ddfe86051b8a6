//! Creates the default roles and their bindings, and upgrades those of older versions.

use std::collections::BTreeSet;

use k8s_openapi::api::rbac::v1::{ClusterRole, ClusterRoleBinding, PolicyRule, Role, RoleBinding};
use serde_json::{Value, json};

use super::{create_if_missing, typed};
use crate::{
    authz::roles::{self, aggregation_sources, labels_and_aggregation},
    resources::namespaces,
    runtime::controller::{Key, Lister, Plan, Snapshot, Typed, Write},
};

const RBAC_GROUP: &str = "rbac.authorization.k8s.io";
/// Annotation that, if `false`, keeps a default role as its owner left it.
const AUTOUPDATE_ANNOTATION: &str = "rbac.authorization.kubernetes.io/autoupdate";
/// Label of the roles that were created as defaults.
const BOOTSTRAPPING_LABEL: &str = "kubernetes.io/bootstrapping";

pub(super) fn sync(snapshot: &Snapshot, plan: &mut Plan) {
    let can_exist = |key: &Key| {
        key.namespace.is_empty()
            || snapshot.get(namespaces(), &Key::new("", &key.namespace)).is_some()
    };
    for (key, rules) in roles::roles().into_iter().filter(|(key, _)| can_exist(key)) {
        let role = default_object(&key.name, json!({ "rules": rules }));
        plan.push(if key.namespace.is_empty() {
            sync_role(&key.name, typed(&role), snapshot.lister())
        } else {
            create_if_missing::<Role>(&key, &typed(&role), snapshot)
        });
    }
    for (key, role, subjects) in roles::bindings().filter(|(key, ..)| can_exist(key)) {
        let kind = if key.namespace.is_empty() { "ClusterRole" } else { "Role" };
        let role = json!({ "apiGroup": RBAC_GROUP, "kind": kind, "name": role });
        let binding = default_object(&key.name, json!({ "roleRef": role, "subjects": subjects }));
        plan.push(if key.namespace.is_empty() {
            create_if_missing::<ClusterRoleBinding>(&key, &typed(&binding), snapshot)
        } else {
            create_if_missing::<RoleBinding>(&key, &typed(&binding), snapshot)
        });
    }
}

/// Adds the metadata of a default role or binding, and any aggregation rule, to `object`.
fn default_object(name: &str, mut object: Value) -> Value {
    let (labels, aggregation_rule) = labels_and_aggregation(name);
    let annotations = json!({ AUTOUPDATE_ANNOTATION: "true" });
    object["metadata"] = json!({ "name": name, "labels": labels, "annotations": annotations });
    object["aggregationRule"] = aggregation_rule;
    object
}

/// Returns the write that creates or upgrades the default role `role`, if one is due.
fn sync_role(name: &str, mut role: ClusterRole, roles: Lister<'_, ClusterRole>) -> Option<Write> {
    let get = |name: &str| roles.get(&Key::new("", name));
    // Preserve custom rules that were added to a role before it became aggregated.
    let aggregate = name.strip_prefix("system:aggregate-to-").and_then(get);
    if let Some(aggregate) = aggregate.filter(|aggregate| aggregate.aggregation_rule.is_none()) {
        add_missing_rules(&mut role, &aggregate);
    }
    // Aggregation would remove the rules of a source that is not created yet.
    if role.aggregation_rule.is_some()
        && aggregation_sources(name).any(|source| get(&source).is_none())
    {
        return None;
    }
    get(name).map_or_else(|| Some(Write::create("", &role)), |existing| upgrade(&existing, &role))
}

/// Makes a role of an older version aggregated, or adds the rules of `default` that it lacks.
fn upgrade(existing: &Typed<ClusterRole>, default: &ClusterRole) -> Option<Write> {
    if existing.aggregation_rule.is_some() {
        return None;
    }
    if default.aggregation_rule.is_some() {
        existing.object().label(BOOTSTRAPPING_LABEL)?;
        return existing.update(|role| {
            role.aggregation_rule.clone_from(&default.aggregation_rule);
            let labels = default.metadata.labels.clone().unwrap_or_default();
            role.metadata.labels.get_or_insert_default().extend(labels);
        });
    }
    let annotations = existing.metadata.annotations.as_ref();
    let autoupdate = annotations.and_then(|all| all.get(AUTOUPDATE_ANNOTATION));
    if autoupdate.is_some_and(|value| value == "false") {
        return None;
    }
    existing.update(|role| add_missing_rules(role, default))
}

fn add_missing_rules(role: &mut ClusterRole, source: &ClusterRole) {
    // Empty lists are not stored.
    let lists = |rule: &PolicyRule| {
        let lists =
            [&rule.api_groups, &rule.resources, &rule.resource_names, &rule.non_resource_urls];
        (rule.verbs.clone(), lists.map(|list| list.clone().unwrap_or_default()))
    };
    let present: BTreeSet<_> = role.rules.iter().flatten().map(lists).collect();
    for rule in source.rules.iter().flatten().filter(|rule| !present.contains(&lists(rule))) {
        role.rules.get_or_insert_default().push(rule.clone());
    }
}
