//! Authorization by RBAC and the node authorizer. Requests are denied by default.

mod escalation;
mod index;
pub(crate) mod ingress;
pub(crate) mod node;
pub(crate) mod roles;
mod rule;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use serde_json::Value;
use tripod_kube_api::selector::FieldSelector;

use self::{index::Index, rule::Rule};
use crate::{authn::User, ca::MASTERS_GROUP, cache::WatchCache};

/// The authorization attributes of a resource request.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Action<'a> {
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
    /// The label selector of a list or watch.
    pub label_selector: &'a str,
}

impl Action<'_> {
    /// Returns the value to which the field selector of a collection request limits `field`.
    fn selected(&self, field: &str) -> Option<String> {
        let selects = ["list", "watch", "deletecollection"].contains(&self.verb);
        let fields = FieldSelector::parse(self.field_selector).ok().filter(|_| selects)?;
        fields.exact(field).map(str::to_owned)
    }

    /// Returns the one object that the URL or the field selector names, or an empty string.
    fn object_name(&self) -> String {
        match self.name {
            "" => self.selected("metadata.name").unwrap_or_default(),
            name => name.to_owned(),
        }
    }

    /// Returns the resource as rules name it, such as `pods/log`.
    fn full_resource(&self) -> String {
        match self.subresource {
            "" => self.resource.to_owned(),
            subresource => format!("{}/{subresource}", self.resource),
        }
    }
}

/// Authorizes requests against the cluster's roles and bindings. It serves a single cache.
#[derive(Debug, Default)]
pub(crate) struct Authorizer {
    index: RwLock<Index>,
}

impl Authorizer {
    fn index(&self, cache: &Arc<WatchCache>) -> RwLockReadGuard<'_, Index> {
        let index = self.index.read();
        if index.is_current(cache) {
            return index;
        }
        drop(index);
        let mut index = self.index.write();
        index.update(cache);
        RwLockWriteGuard::downgrade(index)
    }

    /// Returns the user's roles: first those bound cluster-wide, then those bound in `namespace`.
    fn roles(
        &self,
        cache: &Arc<WatchCache>,
        user: &User,
        namespace: &str,
    ) -> impl Iterator<Item = Arc<[Rule]>> {
        let scopes = [""].into_iter().chain((!namespace.is_empty()).then_some(namespace));
        scopes.flat_map(move |scope| self.index(cache).roles_of(user, scope))
    }

    /// Checks whether `user` may perform `action`.
    ///
    /// # Errors
    /// Returns the Kubernetes-compatible denial message.
    pub(crate) fn check(
        &self,
        cache: &Arc<WatchCache>,
        user: &User,
        action: &Action<'_>,
    ) -> Result<(), String> {
        if user.is_in_group(MASTERS_GROUP)
            || is_self_review(action, user)
            || node::node_name(user).is_some_and(|node| node::allows(cache, node, action))
        {
            return Ok(());
        }
        let (resource, name) = (action.full_resource(), action.object_name());
        let mut roles = self.roles(cache, user, action.namespace);
        if roles.any(|rules| rules.iter().any(|rule| rule.allows(action, &resource, &name))) {
            return Ok(());
        }
        let scope = match action.namespace {
            "" => "at the cluster scope".to_owned(),
            namespace => format!("in the namespace {namespace:?}"),
        };
        Err(format!(
            "User {:?} cannot {} resource \"{resource}\" in API group {:?} {scope}",
            user.name, action.verb, action.group
        ))
    }

    /// Returns whether `user` may access a non-resource URL.
    pub(crate) fn allows_path(
        &self,
        cache: &Arc<WatchCache>,
        user: &User,
        verb: &str,
        path: &str,
    ) -> bool {
        let mut roles = self.roles(cache, user, "");
        is_public_path(path)
            || user.is_in_group(MASTERS_GROUP)
            || roles.any(|rules| rules.iter().any(|rule| rule.allows_path(verb, path)))
    }

    /// Returns the user's resource rules and non-resource rules in `namespace`, and whether some are
    /// left out because there are too many.
    pub(crate) fn rules(
        &self,
        cache: &Arc<WatchCache>,
        user: &User,
        namespace: &str,
    ) -> ([Vec<Value>; 2], bool) {
        const BYTES_MAX: usize = 16 << 20;
        let implicit = user.is_in_group(MASTERS_GROUP).then(cluster_admin_rules);
        let roles: Vec<_> =
            implicit.into_iter().chain(self.roles(cache, user, namespace)).collect();
        let (mut lists, mut bytes) = ([Vec::new(), Vec::new()], 0);
        for rule in roles.iter().flat_map(|rules| rules.iter()) {
            bytes += rule.value_bytes();
            if bytes > BYTES_MAX {
                return (lists, true);
            }
            lists[usize::from(rule.is_non_resource())].push(rule.to_value());
        }
        (lists, false)
    }
}

fn cluster_admin_rules() -> Arc<[Rule]> {
    roles::cluster_admin().iter().map(Rule::from_value).collect()
}

/// Returns whether everyone may read `path`, even before the default roles exist.
#[must_use]
pub fn is_public_path(path: &str) -> bool {
    matches!(path.split('/').nth(1), Some("healthz" | "livez" | "readyz" | "version"))
}

/// Returns whether this is a self-subject review, which every authenticated user may create.
fn is_self_review(action: &Action<'_>, user: &User) -> bool {
    let is_review = matches!(
        (action.group, action.resource),
        ("authentication.k8s.io", "selfsubjectreviews")
            | ("authorization.k8s.io", "selfsubjectaccessreviews" | "selfsubjectrulesreviews")
    );
    is_review
        && action.verb == "create"
        && user.name != "system:anonymous"
        && !user.is_in_group("system:unauthenticated")
}
