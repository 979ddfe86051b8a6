//! The default roles and bindings.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::object::Key;

/// The table of roles and bindings. Its header documents the format.
const TABLE: &str = include_str!("default_roles.txt");

/// The aggregated roles, each with the role that it aggregates into.
const AGGREGATED_ROLES: [(&str, &str); 3] = [("admin", ""), ("edit", "admin"), ("view", "edit")];

/// Returns the labels of a default ClusterRole and its `aggregationRule`, which may be null.
#[must_use]
pub(crate) fn labels_and_aggregation(role: &str) -> (Value, Value) {
    let label = |target: &str| format!("rbac.authorization.k8s.io/aggregate-to-{target}");
    let mut labels = json!({ "kubernetes.io/bootstrapping": "rbac-defaults" });
    let aggregated = AGGREGATED_ROLES.iter().find(|(name, _)| *name == role);
    let parent =
        aggregated.map(|(_, parent)| *parent).or(role.strip_prefix("system:aggregate-to-"));
    if let Some(parent) = parent.filter(|parent| !parent.is_empty()) {
        labels[label(parent)] = "true".into();
    }
    let aggregation_rule =
        |_| json!({ "clusterRoleSelectors": [{ "matchLabels": { label(role): "true" } }] });
    (labels, aggregated.map_or(Value::Null, aggregation_rule))
}

/// Returns the names of the default roles that the aggregated default `role` takes its rules from.
pub(crate) fn aggregation_sources(role: &str) -> impl Iterator<Item = String> {
    let nested = AGGREGATED_ROLES.iter().filter(move |(_, parent)| *parent == role);
    nested.map(|(name, _)| (*name).to_owned()).chain([format!("system:aggregate-to-{role}")])
}

/// Returns the rules of `cluster-admin`.
pub(super) fn cluster_admin() -> Vec<Value> {
    ["* * *", "* url *"].map(parse_rule).into()
}

fn parse_rule(line: &str) -> Value {
    let mut columns = line.split_whitespace().map(|column| column.split(',').collect::<Vec<_>>());
    let [verbs, groups, resources, names] = [(); 4].map(|()| columns.next().unwrap_or_default());
    let verbs = verbs.into_iter().flat_map(|verb| match verb {
        "read" => vec!["get", "list", "watch"],
        "write" => vec!["create", "delete", "deletecollection", "patch", "update"],
        verb => vec![verb],
    });
    let mut rule = json!({ "verbs": verbs.collect::<Vec<_>>() });
    if groups == ["url"] {
        rule["nonResourceURLs"] = json!(resources);
        return rule;
    }
    rule["apiGroups"] = groups.into_iter().map(|it| if it == "core" { "" } else { it }).collect();
    rule["resources"] = json!(resources);
    if !names.is_empty() {
        rule["resourceNames"] = json!(names);
    }
    rule
}

fn parse_key(text: &str) -> Key {
    let (namespace, name) = text.split_once('/').unwrap_or(("", text));
    Key::new(namespace, name)
}

/// Returns the default roles with their rules. The key of a ClusterRole has no namespace.
#[must_use]
pub(crate) fn roles() -> BTreeMap<Key, Vec<Value>> {
    let (mut roles, mut lines) = (BTreeMap::new(), TABLE.lines().peekable());
    while let Some(line) = lines.next() {
        let Some(name) = line.strip_prefix("role ") else { continue };
        let rules = std::iter::from_fn(|| lines.next_if(|line| line.starts_with(' ')));
        roles.insert(parse_key(name), rules.map(parse_rule).collect::<Vec<_>>());
    }
    // These are complete from the start, before aggregation has run.
    for (name, _) in AGGREGATED_ROLES.into_iter().rev() {
        let rules = aggregation_sources(name).flat_map(|source| roles[&parse_key(&source)].clone());
        let rules = rules.collect();
        roles.insert(parse_key(name), rules);
    }
    roles
}

/// Returns each default binding with the name of its role and its subjects. One in a namespace
/// refers to a Role.
pub(crate) fn bindings() -> impl Iterator<Item = (Key, &'static str, Vec<Value>)> {
    let subject = |text: &str| match text.split_once('=')? {
        (kind @ "ServiceAccount", name) => {
            Some(json!({ "kind": kind, "name": name, "namespace": "kube-system" }))
        }
        (kind, name) => Some(json!({ "kind": kind, "name": name })),
    };
    TABLE.lines().filter_map(move |line| {
        let mut words = line.strip_prefix("binding ")?.split(' ');
        Some((parse_key(words.next()?), words.next()?, words.filter_map(subject).collect()))
    })
}
