//! Decides which requests a webhook, a policy or a policy's binding applies to.

use serde_json::Value;
use tripod_kube_api::{
    catalog::Catalog,
    kinds::Resource,
    meta::{items, text},
    selector::Selector,
};

use super::{Attributes, Operation, view::old_object};
use crate::resources::namespaces;

/// The group that also serves core Events.
const EVENTS_GROUP: &str = "events.k8s.io";

/// What rules see of a request.
pub(super) struct Access<'a> {
    operation: Operation,
    /// The requested version of the resource, and then the others.
    versions: Vec<&'a Resource>,
    subresource: &'a str,
    name: &'a str,
}

impl<'a> Access<'a> {
    /// The rules of webhooks need no `name`.
    pub(super) fn new(
        catalog: &'a Catalog,
        operation: Operation,
        requested: &'a Resource,
        subresource: &'a str,
        name: Option<&'a str>,
    ) -> Self {
        let equivalents = catalog
            .in_group(&requested.storage_resource().group)
            .chain(catalog.in_group(EVENTS_GROUP))
            .filter(|other| other.is(requested) && *other != requested)
            .filter(|other| subresource.is_empty() || other.has_subresource(subresource));
        let versions = std::iter::once(requested).chain(equivalents).collect();
        Self { operation, versions, subresource, name: name.unwrap_or_default() }
    }
}

/// Rules and selectors.
#[derive(Debug)]
pub(super) struct Criteria {
    rules: Vec<Rule>,
    excluded: Vec<Rule>,
    /// Whether `matchPolicy` is `Exact`.
    is_exact: bool,
    namespace_selector: Selector,
    object_selector: Selector,
}

impl Criteria {
    /// Parses a webhook or a `MatchResources`, whose list of rules has the name `rules`.
    pub(super) fn parse(owner: &Value, rules: &str) -> Self {
        let selector = |field| Selector::from_label_selector(&owner[field]).unwrap_or_default();
        Self {
            rules: items(owner, rules).map(Rule::parse).collect(),
            excluded: items(owner, "excludeResourceRules").map(Rule::parse).collect(),
            is_exact: owner["matchPolicy"] == "Exact",
            namespace_selector: selector("namespaceSelector"),
            object_selector: selector("objectSelector"),
        }
    }

    /// Returns the version of the resource that a rule names, unless the request is excluded.
    pub(super) fn matching_version<'a>(&self, access: &Access<'a>) -> Option<&'a Resource> {
        self.find(&self.rules, access).filter(|_| self.find(&self.excluded, access).is_none())
    }

    /// Like [`Self::matching_version`] for a binding, which without rules matches every resource.
    pub(super) fn admits_resource(&self, access: &Access<'_>) -> bool {
        (self.rules.is_empty() || self.find(&self.rules, access).is_some())
            && self.find(&self.excluded, access).is_none()
    }

    fn find<'a>(&self, rules: &[Rule], access: &Access<'a>) -> Option<&'a Resource> {
        let is_match = |resource: &&Resource| {
            rules.iter().any(|rule| {
                rule.matches(access.operation, resource, access.subresource)
                    && (rule.names.is_empty() || rule.names.iter().any(|name| name == access.name))
            })
        };
        let count = if self.is_exact { 1 } else { usize::MAX };
        access.versions.iter().copied().take(count).find(is_match)
    }

    /// Evaluates the selectors.
    pub(super) fn selects(&self, attrs: &Attributes<'_>, object: &Value) -> bool {
        matches_namespace(&self.namespace_selector, attrs, object)
            && matches_object(&self.object_selector, attrs, object)
    }
}

/// Evaluates `namespaceSelector`. It always matches cluster-scoped resources other than Namespaces.
fn matches_namespace(selector: &Selector, attrs: &Attributes<'_>, object: &Value) -> bool {
    if attrs.is(namespaces()) {
        let namespace = if object.is_null() { attrs.old.unwrap_or(object) } else { object };
        return selector.matches_labels(&namespace["metadata"]["labels"]);
    }
    // Without the Namespace, a match is the safe choice.
    selector.is_empty()
        || attrs.namespace_object().is_none_or(|found| selector.matches(|key| found.label(key)))
}

/// Evaluates `objectSelector`, which matches if the old or the new object does.
fn matches_object(selector: &Selector, attrs: &Attributes<'_>, object: &Value) -> bool {
    if attrs.subresource == "scale" {
        // A Scale has no labels.
        return selector.matches_labels(&Value::Null);
    }
    let is_match = |object: &Value| {
        object["metadata"].is_object() && selector.matches_labels(&object["metadata"]["labels"])
    };
    selector.is_empty() || is_match(object) || old_object(attrs).is_some_and(is_match)
}

fn strings(object: &Value, field: &str) -> Vec<String> {
    items(object, field).filter_map(Value::as_str).map(str::to_owned).collect()
}

/// A `RuleWithOperations`, which in a policy may name objects.
#[derive(Debug)]
struct Rule {
    operations: Vec<String>,
    groups: Vec<String>,
    versions: Vec<String>,
    resources: Vec<String>,
    names: Vec<String>,
    scope: String,
}

impl Rule {
    fn parse(rule: &Value) -> Self {
        Self {
            operations: strings(rule, "operations"),
            groups: strings(rule, "apiGroups"),
            versions: strings(rule, "apiVersions"),
            resources: strings(rule, "resources"),
            names: strings(rule, "resourceNames"),
            scope: text(rule, "scope").to_owned(),
        }
    }

    fn matches(&self, operation: Operation, resource: &Resource, subresource: &str) -> bool {
        let is_match = |pattern: &str, value: &str| pattern == "*" || pattern == value;
        let lists = |patterns: &[String], value: &str| {
            patterns.iter().any(|pattern| is_match(pattern, value))
        };
        let names_resource = |pattern: &String| {
            let (main, sub) = pattern.split_once('/').unwrap_or((pattern, ""));
            is_match(main, &resource.plural) && is_match(sub, subresource)
        };
        let excluded_scope = if resource.is_namespaced { "Cluster" } else { "Namespaced" };
        lists(&self.groups, &resource.group)
            && self.resources.iter().any(names_resource)
            && lists(&self.versions, &resource.version)
            && lists(&self.operations, operation.as_str())
            && self.scope != excluded_scope
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::resources::pods;

    #[test]
    fn rules_match_resources_subresources_and_scope() {
        for (pattern, scope, resource, subresource, want) in [
            ("pods", "*", pods(), "", true),
            ("pods", "*", pods(), "status", false),
            ("*", "*", pods(), "", true),
            ("*", "*", pods(), "exec", false),
            ("pods/*", "*", pods(), "exec", true),
            ("pods/*", "*", pods(), "", true),
            ("*/status", "*", pods(), "status", true),
            ("*/status", "*", pods(), "", false),
            ("*/*", "Namespaced", pods(), "", true),
            ("*/*", "Cluster", pods(), "status", false),
            ("*", "Cluster", namespaces(), "", true),
            ("*", "Namespaced", namespaces(), "", false),
        ] {
            let rule = Rule::parse(&json!({
                "operations": ["UPDATE"], "apiGroups": [""], "apiVersions": ["*"],
                "resources": [pattern], "scope": scope,
            }));
            let got = rule.matches(Operation::Update, resource, subresource);
            assert_eq!(got, want, "{pattern} {scope} {resource:?} {subresource}");
            assert!(!rule.matches(Operation::Create, resource, subresource));
        }
    }
}
