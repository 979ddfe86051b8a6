//! Creates the default roles and their bindings, and upgrades those of older versions.

use std::collections::BTreeSet;

use k8s_openapi::api::rbac::v1::{
    ClusterRole, ClusterRoleBinding, PolicyRule, Role, RoleRef, Subject,
};
use serde_json::{Value, json};

use super::{create_if_missing, metadata};
use crate::{
    aggregation::AUTHENTICATION_CONFIG_MAP,
    authz::roles::{
        aggregation_sources, cluster_role_bindings, cluster_roles, labels_and_aggregation,
    },
    resources::namespaces,
    runtime::controller::{Key, Lister, Plan, Snapshot, Typed, Write},
};

const RBAC_GROUP: &str = "rbac.authorization.k8s.io";
/// Annotation that, if `false`, keeps a default role as its owner left it.
const AUTOUPDATE_ANNOTATION: &str = "rbac.authorization.kubernetes.io/autoupdate";
/// Label of the roles that were created as defaults.
const BOOTSTRAPPING_LABEL: &str = "kubernetes.io/bootstrapping";
/// The Role in `kube-system` that the manifests of aggregated API servers bind.
pub(super) const AUTHENTICATION_READER: &str = "extension-apiserver-authentication-reader";

pub(super) fn sync(snapshot: &Snapshot, plan: &mut Plan) {
    if snapshot.get(namespaces(), &Key::new("", "kube-system")).is_some() {
        let key = Key::new("kube-system", AUTHENTICATION_READER);
        plan.push(create_if_missing(&key, &authentication_reader(), snapshot));
    }
    for (name, rules) in cluster_roles() {
        plan.push(sync_role(name, default_role(name, &rules), snapshot.lister()));
    }
    for (name, role, group) in cluster_role_bindings() {
        let role_ref = RoleRef {
            api_group: Some(RBAC_GROUP.to_owned()),
            kind: "ClusterRole".to_owned(),
            name: role.to_owned(),
        };
        let subject =
            Subject { kind: "Group".to_owned(), name: group.to_owned(), ..Subject::default() };
        let (metadata, subjects) = (metadata(name, &[]), Some(vec![subject]));
        let binding = ClusterRoleBinding { metadata, role_ref, subjects };
        plan.push(create_if_missing(&Key::new("", name), &binding, snapshot));
    }
}

/// Returns the Role without which an aggregated API server cannot learn whom to trust.
fn authentication_reader() -> Role {
    let rule = json!({
        "apiGroups": [""], "resources": ["configmaps"], "resourceNames": [AUTHENTICATION_CONFIG_MAP],
        "verbs": ["get", "list", "watch"],
    });
    let ClusterRole { metadata, rules, .. } = default_role(AUTHENTICATION_READER, &[rule]);
    Role { metadata, rules }
}

fn default_role(name: &str, rules: &[Value]) -> ClusterRole {
    let (labels, aggregation_rule) = labels_and_aggregation(name);
    let metadata = json!({ "name": name, "labels": labels });
    let role = json!({ "metadata": metadata, "rules": rules, "aggregationRule": aggregation_rule });
    serde_json::from_slice(role.to_string().as_bytes()).expect("the default roles are valid")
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
