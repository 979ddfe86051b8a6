//! Privilege escalation prevention: users can grant only the permissions that they hold.
//!
//! Source: <https://kubernetes.io/docs/reference/access-authn-authz/rbac/#privilege-escalation-prevention-and-bootstrapping>.

use std::sync::Arc;

use serde_json::Value;
use tripod_kube_api::{
    kinds::Resource,
    meta::{items, text},
    status::Status,
};

use super::{
    Action, Authorizer, cluster_admin_rules,
    rule::{Coverage, Rule, TooComplex},
};
use crate::{authn::User, cache::WatchCache, object::Key, resources::kind};

impl Authorizer {
    /// Checks a write of a role or binding in `namespace`, which is empty for cluster-scoped ones.
    /// Users with the verb `escalate` or `bind` are exempt.
    ///
    /// # Errors
    /// Returns `Forbidden`, or `NotFound` for a binding to a missing role, which could later be
    /// created with any permissions.
    pub(crate) fn check_escalation(
        &self,
        cache: &Arc<WatchCache>,
        user: &User,
        resource: &Resource,
        namespace: &str,
        object: &Value,
    ) -> Result<(), Status> {
        let name = text(object, "metadata.name");
        let is_binding = resource.builtin_kind().ends_with("Binding");
        let (verb, roles, role) = if is_binding {
            let is_cluster_role = text(object, "roleRef.kind") == "ClusterRole";
            let (role_kind, scope) =
                if is_cluster_role { ("ClusterRole", "") } else { ("Role", namespace) };
            let roles = kind(&resource.api_version(), role_kind);
            ("bind", roles, Key::new(scope, text(object, "roleRef.name")))
        } else {
            ("escalate", resource, Key::new(namespace, name))
        };
        let (group, plural) = (&*roles.group, &*roles.plural);
        let exemption = Action {
            verb,
            group,
            resource: plural,
            namespace,
            name: &role.name,
            ..Action::default()
        };
        if self.check(cache, user, &exemption).is_ok() {
            return Ok(());
        }
        let requested: Arc<[Rule]> = if is_binding {
            self.index(cache).role(&role).ok_or_else(|| Status::not_found(roles, &role.name))?
        } else {
            items(object, "rules").map(Rule::from_value).collect()
        };
        let held: Vec<Arc<[Rule]>> = self.roles(cache, user, namespace).collect();
        let mut coverage = Coverage::new(held.iter().flat_map(|rules| rules.iter()).collect());
        let forbidden = |reason: &str| Status::forbidden(resource, name, reason);
        let mut missing = |rules: &[Rule]| {
            let mut missing = Vec::new();
            for rule in rules {
                let is_covered = coverage.covers(rule).map_err(|TooComplex| {
                    forbidden(&format!(
                        "the rules are too large to compare with those of user {:?}; split the \
                         role, or use the verb {verb:?}",
                        user.name
                    ))
                })?;
                missing.extend((!is_covered).then(|| format_rule(&rule.to_value())));
            }
            Ok::<_, Status>(missing)
        };
        // An aggregated role can collect any current or future rule.
        if !object["aggregationRule"].is_null() && !missing(&cluster_admin_rules())?.is_empty() {
            return Err(forbidden("must have cluster-admin privileges to use the aggregationRule"));
        }
        let missing = missing(&requested)?;
        if missing.is_empty() {
            return Ok(());
        }
        Err(forbidden(&format!(
            "user {:?} (groups={}) is attempting to grant RBAC permissions not currently held:\n{}",
            user.name,
            format_list(&user.groups.clone().into()),
            missing.join("\n")
        )))
    }
}

/// Formats a list of strings like Go's `%q`.
fn format_list(list: &Value) -> String {
    let entries: Vec<String> =
        list.as_array().into_iter().flatten().map(Value::to_string).collect();
    format!("[{}]", entries.join(" "))
}

fn format_rule(rule: &Value) -> String {
    const FIELDS: [(&str, &str); 5] = [
        ("apiGroups", "APIGroups"),
        ("resources", "Resources"),
        ("nonResourceURLs", "NonResourceURLs"),
        ("resourceNames", "ResourceNames"),
        ("verbs", "Verbs"),
    ];
    let part = |(field, name): &(&str, &str)| {
        rule[field].is_array().then(|| format!("{name}:{}", format_list(&rule[field])))
    };
    format!("{{{}}}", FIELDS.iter().filter_map(part).collect::<Vec<_>>().join(", "))
}
