//! RBAC authorization based on the cached roles and bindings. Requests are denied by default.

pub mod node;
pub mod roles;

use std::sync::Arc;

use parking_lot::RwLock;
use serde_json::{Value, json};
use tripod_kube_api::{
    kinds::{Resource, find},
    meta::{items, text},
    selector::FieldSelector,
};
use tripod_storage::Revision;

use crate::{authn::User, ca::MASTERS_GROUP, cache::WatchCache};

/// The authorization attributes of a resource request.
#[derive(Clone, Copy, Debug)]
pub struct Action<'a> {
    /// `get`, `list`, `create` and so on.
    pub verb: &'a str,
    /// API group. Empty for the core group.
    pub group: &'a str,
    /// Plural resource name.
    pub resource: &'a str,
    /// Subresource name, or empty.
    pub subresource: &'a str,
    /// Empty for all namespaces.
    pub namespace: &'a str,
    /// Object name. Empty for a collection.
    pub name: &'a str,
    /// The field selector of a list or watch.
    pub field_selector: &'a str,
}

impl Action<'_> {
    /// Returns whether the request is limited to the object `name`, by URL or by field selector.
    fn targets_name(&self, name: &str) -> bool {
        let selects = ["list", "watch", "deletecollection"].contains(&self.verb);
        self.name == name
            || self.name.is_empty()
                && selects
                && FieldSelector::parse(self.field_selector)
                    .is_ok_and(|fields| fields.exact("metadata.name") == Some(name))
    }
}

/// One rule of a role.
#[derive(Clone, Debug, Default)]
struct Rule {
    verbs: Vec<String>,
    groups: Vec<String>,
    resources: Vec<String>,
    names: Vec<String>,
    paths: Vec<String>,
}

/// A binding resolved to the rules of its role.
#[derive(Clone, Debug)]
struct Grant {
    /// Empty for a ClusterRoleBinding.
    namespace: String,
    /// Subject kinds and names. Service accounts use their full user names.
    subjects: Vec<(String, String)>,
    rules: Arc<[Rule]>,
}

/// Authorizes requests against the cluster's roles and bindings.
#[derive(Debug, Default)]
pub struct Authorizer {
    cached: RwLock<(Revision, Arc<[Grant]>)>,
}

fn rbac(plural: &str) -> &'static Resource {
    find("rbac.authorization.k8s.io", "v1", plural).expect("RBAC resources are built in")
}

fn contains_or_wildcard(list: &[String], requested: &str) -> bool {
    list.iter().any(|entry| entry == "*" || entry == requested)
}

impl Rule {
    fn from_value(rule: &Value) -> Self {
        let list = |field: &str| {
            items(rule, field).filter_map(|entry| entry.as_str().map(str::to_owned)).collect()
        };
        Self {
            verbs: list("verbs"),
            groups: list("apiGroups"),
            resources: list("resources"),
            names: list("resourceNames"),
            paths: list("nonResourceURLs"),
        }
    }

    fn allows(&self, action: &Action<'_>) -> bool {
        let full_name = if action.subresource.is_empty() {
            action.resource.to_owned()
        } else {
            format!("{}/{}", action.resource, action.subresource)
        };
        let wildcard = format!("*/{}", action.subresource);
        let resource_matches = contains_or_wildcard(&self.resources, &full_name)
            || !action.subresource.is_empty() && self.resources.contains(&wildcard);
        contains_or_wildcard(&self.verbs, action.verb)
            && contains_or_wildcard(&self.groups, action.group)
            && resource_matches
            && (self.names.is_empty() || self.names.iter().any(|name| action.targets_name(name)))
    }

    /// Returns whether this rule grants everything that `other` grants.
    fn covers(&self, other: &Self) -> bool {
        let covers_all = |held: &[String], requested: &[String]| {
            requested.iter().all(|entry| contains_or_wildcard(held, entry))
        };
        let names = self.names.is_empty()
            || !other.names.is_empty()
                && other.names.iter().all(|entry| self.names.contains(entry));
        let paths = |requested: &String| {
            self.paths.iter().any(|held| {
                held == requested
                    || held.strip_suffix('*').is_some_and(|prefix| requested.starts_with(prefix))
            })
        };
        covers_all(&self.verbs, &other.verbs)
            && covers_all(&self.groups, &other.groups)
            && covers_all(&self.resources, &other.resources)
            && names
            && other.paths.iter().all(paths)
    }

    /// Splits the rule into rules with one verb and one resource or path each.
    fn expand(&self) -> Vec<Self> {
        let mut parts = Vec::new();
        for verb in &self.verbs {
            let part =
                || Self { verbs: vec![verb.clone()], names: self.names.clone(), ..Self::default() };
            parts
                .extend(self.paths.iter().map(|path| Self { paths: vec![path.clone()], ..part() }));
            for group in &self.groups {
                let for_resource = |resource: &String| Self {
                    groups: vec![group.clone()],
                    resources: vec![resource.clone()],
                    ..part()
                };
                parts.extend(self.resources.iter().map(for_resource));
            }
        }
        parts
    }

    fn allows_path(&self, verb: &str, path: &str) -> bool {
        let path_matches = |entry: &String| {
            entry == path || entry.strip_suffix('*').is_some_and(|prefix| path.starts_with(prefix))
        };
        contains_or_wildcard(&self.verbs, verb) && self.paths.iter().any(path_matches)
    }
}

/// Returns whether the `held` rules together grant everything in `requested`.
fn is_covered(held: &[&Rule], requested: &Rule) -> bool {
    requested.expand().iter().all(|part| held.iter().any(|rule| rule.covers(part)))
}

impl Authorizer {
    /// Returns all grants. They are rebuilt only when a role or binding changes.
    fn grants(&self, cache: &WatchCache) -> Arc<[Grant]> {
        const KINDS: [&str; 4] = ["roles", "clusterroles", "rolebindings", "clusterrolebindings"];
        let latest = cache.latest_revision(&KINDS.map(rbac));
        {
            let cached = self.cached.read();
            if cached.0 == latest {
                return Arc::clone(&cached.1);
            }
        }
        let mut grants = Vec::new();
        for plural in ["rolebindings", "clusterrolebindings"] {
            for binding in cache.objects(rbac(plural), "") {
                grants.extend(resolve_binding(cache, &binding.value()));
            }
        }
        let grants: Arc<[Grant]> = grants.into();
        *self.cached.write() = (latest, Arc::clone(&grants));
        grants
    }

    /// Checks whether `user` may perform `action`.
    ///
    /// # Errors
    /// Returns the Kubernetes-compatible denial message.
    pub fn check(
        &self,
        cache: &WatchCache,
        user: &User,
        action: &Action<'_>,
    ) -> Result<(), String> {
        let is_allowed = user.is_in_group(MASTERS_GROUP)
            || is_self_review(action, user)
            || self.grants(cache).iter().any(|grant| {
                let in_scope = grant.namespace.is_empty() || grant.namespace == action.namespace;
                in_scope
                    && grant.applies_to(user)
                    && grant.rules.iter().any(|rule| rule.allows(action))
            })
            || node::node_name(user).is_some_and(|node| node::allows(cache, node, action));
        if is_allowed {
            return Ok(());
        }
        let sub = if action.subresource.is_empty() {
            String::new()
        } else {
            format!("/{}", action.subresource)
        };
        let scope = if action.namespace.is_empty() {
            " at the cluster scope".to_owned()
        } else {
            format!(" in the namespace {:?}", action.namespace)
        };
        Err(format!(
            "User {:?} cannot {} resource \"{}{sub}\" in API group {:?}{scope}",
            user.name, action.verb, action.resource, action.group
        ))
    }

    /// Returns whether `user` may access a non-resource URL.
    pub fn allows_path(&self, cache: &WatchCache, user: &User, verb: &str, path: &str) -> bool {
        const PUBLIC_PATHS: [&str; 4] = ["/healthz", "/livez", "/readyz", "/version"];
        let is_public = PUBLIC_PATHS
            .iter()
            .any(|public| path == *public || path.starts_with(&format!("{public}/")));
        is_public
            || user.is_in_group(MASTERS_GROUP)
            || self.grants(cache).iter().any(|grant| {
                grant.namespace.is_empty()
                    && grant.applies_to(user)
                    && grant.rules.iter().any(|rule| rule.allows_path(verb, path))
            })
    }

    /// Returns the `rules` that exceed the user's permissions in `namespace`, or cluster-wide if it
    /// is empty.
    pub fn uncovered_rules<'a>(
        &self,
        cache: &WatchCache,
        user: &User,
        namespace: &str,
        rules: &'a [Value],
    ) -> Vec<&'a Value> {
        if user.is_in_group(MASTERS_GROUP) {
            return Vec::new();
        }
        let grants = self.grants(cache);
        let held: Vec<&Rule> = grants
            .iter()
            .filter(|grant| {
                (grant.namespace.is_empty() || grant.namespace == namespace)
                    && grant.applies_to(user)
            })
            .flat_map(|grant| grant.rules.iter())
            .collect();
        rules.iter().filter(|rule| !is_covered(&held, &Rule::from_value(rule))).collect()
    }

    /// Returns the user's resource rules and non-resource rules in `namespace`.
    pub fn rules(
        &self,
        cache: &WatchCache,
        user: &User,
        namespace: &str,
    ) -> (Vec<Value>, Vec<Value>) {
        let all_resources = Rule {
            verbs: vec!["*".into()],
            groups: vec!["*".into()],
            resources: vec!["*".into()],
            names: Vec::new(),
            paths: Vec::new(),
        };
        let paths = Rule { verbs: vec!["*".into()], paths: vec!["*".into()], ..Rule::default() };
        let mut rules: Vec<Rule> =
            if user.is_in_group(MASTERS_GROUP) { vec![all_resources, paths] } else { Vec::new() };
        for grant in self.grants(cache).iter() {
            let in_scope = grant.namespace.is_empty() || grant.namespace == namespace;
            if in_scope && grant.applies_to(user) {
                rules.extend(grant.rules.iter().cloned());
            }
        }
        let (path_rules, resource_rules): (Vec<Rule>, Vec<Rule>) =
            rules.into_iter().partition(|rule| !rule.paths.is_empty());
        let resource = |rule: Rule| {
            let mut value = json!({ "verbs": rule.verbs, "apiGroups": rule.groups, "resources": rule.resources });
            if !rule.names.is_empty() {
                value["resourceNames"] = json!(rule.names);
            }
            value
        };
        let path = |rule: Rule| json!({ "verbs": rule.verbs, "nonResourceURLs": rule.paths });
        (
            resource_rules.into_iter().map(resource).collect(),
            path_rules.into_iter().map(path).collect(),
        )
    }
}

/// Returns whether this is a self-subject review, which every authenticated user may create.
fn is_self_review(action: &Action<'_>, user: &User) -> bool {
    const SELF_REVIEWS: [&str; 3] =
        ["selfsubjectreviews", "selfsubjectaccessreviews", "selfsubjectrulesreviews"];
    action.verb == "create"
        && SELF_REVIEWS.contains(&action.resource)
        && user.name != "system:anonymous"
}

impl Grant {
    fn applies_to(&self, user: &User) -> bool {
        self.subjects.iter().any(|(kind, name)| match kind.as_str() {
            "Group" => user.is_in_group(name),
            _ => *name == user.name,
        })
    }
}

fn resolve_binding(cache: &WatchCache, binding: &Value) -> Option<Grant> {
    let (namespace, role) = (text(binding, "metadata.namespace"), text(binding, "roleRef.name"));
    let is_cluster_role = text(binding, "roleRef.kind") == "ClusterRole";
    let (plural, scope) = if is_cluster_role { ("clusterroles", "") } else { ("roles", namespace) };
    let role = cache.object(rbac(plural), scope, role)?.value();
    let subject = |subject: &Value| {
        let (kind, name) = (text(subject, "kind"), text(subject, "name"));
        let name = match kind {
            "ServiceAccount" => {
                let account_namespace = text(subject, "namespace");
                format!(
                    "system:serviceaccount:{}:{name}",
                    if account_namespace.is_empty() { namespace } else { account_namespace }
                )
            }
            _ => name.to_owned(),
        };
        (kind.to_owned(), name)
    };
    Some(Grant {
        namespace: namespace.to_owned(),
        subjects: items(binding, "subjects").map(subject).collect(),
        rules: items(&role, "rules").map(Rule::from_value).collect(),
    })
}
