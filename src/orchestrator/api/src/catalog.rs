//! The catalog: all resources that are served at one revision of the store.
//!
//! A catalog is immutable. Routing, discovery, garbage collection, quota and namespace deletion
//! read it, and the watch cache publishes the current one.

use std::{
    collections::BTreeMap,
    sync::{Arc, LazyLock},
};

use crate::{
    kinds::{self, GROUPS, Resource, ResourceId},
    resource_info::version_rank,
};

/// The served resources.
#[derive(Clone, Debug)]
pub struct Catalog {
    /// Served resources by group.
    groups: BTreeMap<String, Vec<Resource>>,
    /// Storage versions by collection.
    stored: BTreeMap<ResourceId, Resource>,
    /// Storage versions by key prefix.
    by_prefix: BTreeMap<String, Resource>,
}

impl Default for Catalog {
    /// Returns the catalog of the built-in resources.
    fn default() -> Self {
        let mut catalog =
            Self { groups: BTreeMap::new(), stored: BTreeMap::new(), by_prefix: BTreeMap::new() };
        for resource in kinds::builtin() {
            catalog.groups.entry(resource.group.clone()).or_default().push(resource.clone());
            if resource.is_stored() {
                let storage = resource.storage_resource();
                catalog.stored.insert(storage.id, storage.clone());
                catalog.by_prefix.insert(storage.key_prefix.clone(), storage.clone());
            }
        }
        catalog
    }
}

impl Catalog {
    /// Returns the shared catalog of the built-in resources.
    #[must_use]
    pub fn builtin() -> Arc<Self> {
        static BUILTIN: LazyLock<Arc<Catalog>> = LazyLock::new(Arc::default);
        Arc::clone(&BUILTIN)
    }

    /// Returns the served resources of a group, in all versions.
    pub fn in_group<'a>(&'a self, group: &str) -> impl Iterator<Item = &'a Resource> + use<'a> {
        self.groups.get(group).into_iter().flatten()
    }

    /// Returns the served resources of a group version.
    pub fn in_version<'a>(
        &'a self,
        group: &str,
        version: &'a str,
    ) -> impl Iterator<Item = &'a Resource> + use<'a> {
        self.in_group(group).filter(move |resource| resource.version == version)
    }

    /// Returns the groups in discovery order: the core group, the other built-in groups, and then
    /// those of custom resources by name.
    pub fn groups(&self) -> impl Iterator<Item = &str> {
        let custom = self.groups.keys().map(String::as_str).filter(|group| !GROUPS.contains(group));
        GROUPS.iter().copied().chain(custom)
    }

    /// Returns the served versions of a group, preferred version first.
    #[must_use]
    pub fn versions(&self, group: &str) -> Vec<&str> {
        let mut versions: Vec<&str> = self.in_group(group).map(|found| &*found.version).collect();
        versions.sort_by_key(|version| version_rank(version));
        versions.dedup();
        versions
    }

    /// Finds a served resource by group, version and plural name.
    #[must_use]
    pub fn find(&self, group: &str, version: &str, plural: &str) -> Option<&Resource> {
        self.in_group(group).find(|found| found.plural == plural && found.version == version)
    }

    /// Finds a served resource by `apiVersion` and kind.
    #[must_use]
    pub fn find_by_kind(&self, api_version: &str, kind: &str) -> Option<&Resource> {
        let (group, version) = api_version.rsplit_once('/').unwrap_or(("", api_version));
        self.in_group(group).find(|found| found.kind == kind && found.version == version)
    }

    /// Finds the storage version of a stored kind.
    #[must_use]
    pub fn find_group_kind(&self, group: &str, kind: &str) -> Option<&Resource> {
        self.get(self.in_group(group).find(|found| found.kind == kind)?.id)
    }

    /// Returns the storage version of a collection.
    #[must_use]
    pub fn get(&self, id: ResourceId) -> Option<&Resource> {
        self.stored.get(&id)
    }

    /// Returns the storage version of every collection.
    pub fn stored(&self) -> impl Iterator<Item = &Resource> {
        self.stored.values()
    }

    /// Splits a store key without its `/registry/` prefix into storage version, namespace and
    /// name. The namespace is empty for a cluster-scoped resource.
    #[must_use]
    pub fn parse_key<'k>(&self, key: &'k str) -> Option<(&Resource, &'k str, &'k str)> {
        // A key prefix has one or two segments.
        let (resource, suffix) = key.match_indices('/').take(2).find_map(|(end, _)| {
            Some((self.by_prefix.get(key.get(..end)?)?, key.get(end + 1..)?))
        })?;
        match suffix.split_once('/') {
            Some((namespace, name)) if resource.is_namespaced => Some((resource, namespace, name)),
            None if !resource.is_namespaced => Some((resource, "", suffix)),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_store_keys() {
        let catalog = Catalog::builtin();
        for (key, want) in [
            ("pods/a/p", Some(("pods", "a", "p"))),
            ("services/specs/a/s", Some(("services", "a", "s"))),
            ("minions/n", Some(("nodes", "", "n"))),
            ("apiregistration.k8s.io/apiservices/v1.a.b", Some(("apiservices", "", "v1.a.b"))),
            ("pods/p", None),
            ("minions/a/n", None),
            ("unknown/a", None),
        ] {
            let found = catalog.parse_key(key);
            let found =
                found.map(|(resource, namespace, name)| (&*resource.plural, namespace, name));
            assert_eq!(found, want, "{key}");
        }
    }

    #[test]
    fn versions_share_a_collection() {
        let catalog = Catalog::builtin();
        let storage = catalog.find_group_kind("events.k8s.io", "Event").unwrap();
        assert_eq!(storage.api_version(), "v1");
        assert!(storage.is(catalog.find_by_kind("events.k8s.io/v1", "Event").unwrap()));
        assert_eq!(catalog.find_group_kind("authentication.k8s.io", "TokenReview"), None);
    }
}
