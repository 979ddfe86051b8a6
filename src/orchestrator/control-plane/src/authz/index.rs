//! An index from namespace and subject to RBAC rules, which follows the watch cache.
//!
//! A lookup costs the same however many bindings other subjects and namespaces have, and a change
//! costs only the size of the changed object.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::{Arc, LazyLock},
};

use tripod_kube_api::{
    kinds::Resource,
    meta::{items, text},
};
use tripod_storage::Revision;

use super::rule::Rule;
use crate::{
    authn::User,
    cache::WatchCache,
    object::{Key, Object},
    resources::kind,
};

static KINDS: LazyLock<[&Resource; 4]> = LazyLock::new(|| {
    ["Role", "ClusterRole", "RoleBinding", "ClusterRoleBinding"]
        .map(|name| kind("rbac.authorization.k8s.io/v1", name))
});

/// A binding's mention of a user or a group.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Grant {
    is_group: bool,
    /// The namespace of the binding, empty for a ClusterRoleBinding, and the subject's name.
    subject: Key,
    binding: Arc<str>,
}

/// All roles and bindings at one revision.
#[derive(Debug, Default)]
pub(super) struct Index {
    /// The cache's last RBAC change when the index was updated.
    latest_change: Revision,
    /// The revision up to which each of [`KINDS`] is indexed, or `None` before the first update.
    revisions: Option<[Revision; 4]>,
    /// Rules by role. The namespace of a ClusterRole is empty.
    roles: HashMap<Key, Arc<[Rule]>>,
    /// The role of each grant.
    grants: BTreeMap<Grant, Key>,
}

impl Index {
    pub(super) fn is_current(&self, cache: &WatchCache) -> bool {
        self.revisions.is_some() && self.latest_change == cache.latest_revision(&*KINDS)
    }

    /// Applies the cache's new changes, or starts over if it no longer has them.
    pub(super) fn update(&mut self, cache: &Arc<WatchCache>) {
        let latest_change = cache.latest_revision(&*KINDS);
        if latest_change < self.latest_change || self.follow(cache).is_none() {
            // Changes during the listing are applied again later, which is harmless.
            *self = Self { revisions: Some([cache.revision(); 4]), ..Self::default() };
            for object in KINDS.iter().flat_map(|resource| cache.objects(resource, "")) {
                self.set(&object, true);
            }
        }
        self.latest_change = latest_change;
    }

    fn follow(&mut self, cache: &Arc<WatchCache>) -> Option<()> {
        let mut revisions = self.revisions?;
        for (resource, revision) in KINDS.iter().zip(&mut revisions) {
            let mut watch = cache.watch(resource, *revision);
            for change in watch.try_next().ok()? {
                change.old.iter().for_each(|old| self.set(old, false));
                change.new.iter().for_each(|new| self.set(new, true));
            }
            *revision = watch.revision();
        }
        self.revisions = Some(revisions);
        Some(())
    }

    /// Adds or removes a role or a binding.
    fn set(&mut self, object: &Object, is_present: bool) {
        let Key { namespace, name: binding } = &object.key;
        if object.resource.builtin_kind().ends_with("Role") {
            self.roles.remove(&object.key);
            let rules = || items(&object.value(), "rules").map(Rule::from_value).collect();
            self.roles.extend(is_present.then(|| (object.key.clone(), rules())));
            return;
        }
        let value = object.value();
        let is_cluster_role = text(&value, "roleRef.kind") == "ClusterRole";
        let role =
            Key::new(if is_cluster_role { "" } else { namespace }, text(&value, "roleRef.name"));
        for subject in items(&value, "subjects") {
            let name =
                match (text(subject, "kind"), text(subject, "namespace"), text(subject, "name")) {
                    ("ServiceAccount", "", name) => {
                        format!("system:serviceaccount:{namespace}:{name}")
                    }
                    ("ServiceAccount", other, name) => {
                        format!("system:serviceaccount:{other}:{name}")
                    }
                    (_, _, name) => name.to_owned(),
                };
            let grant = Grant {
                is_group: subject["kind"] == "Group",
                subject: Key { namespace: Arc::clone(namespace), name: name.into() },
                binding: Arc::clone(binding),
            };
            if is_present {
                self.grants.insert(grant, role.clone());
            } else {
                self.grants.remove(&grant);
            }
        }
    }

    /// Returns the rules of a role, whose namespace is empty for a ClusterRole.
    pub(super) fn role(&self, key: &Key) -> Option<Arc<[Rule]>> {
        self.roles.get(key).cloned()
    }

    /// Returns the rules of each distinct role that bindings in `namespace` grant to `user`.
    pub(super) fn roles_of(&self, user: &User, namespace: &str) -> Vec<Arc<[Rule]>> {
        // A review may repeat a group.
        let groups: BTreeSet<_> = user.groups.iter().map(|group| (true, group)).collect();
        let mut roles: Vec<&Key> = Vec::new();
        for (is_group, name) in [(false, &user.name)].into_iter().chain(groups) {
            let first = Grant { is_group, subject: Key::new(namespace, name), binding: "".into() };
            let grants = self.grants.range(&first..).take_while(|(grant, _)| {
                grant.is_group == is_group && grant.subject == first.subject
            });
            roles.extend(grants.map(|(_, role)| role));
        }
        roles.sort_unstable();
        roles.dedup();
        roles.into_iter().filter_map(|role| self.role(role)).collect()
    }
}
