//! The catalog: all resources that are served at one revision of the store.
//!
//! Routing, discovery, garbage collection, quota and namespace deletion read it. The watch cache
//! publishes the current one as an immutable `Arc<Catalog>`, and changes a copy for each
//! CustomResourceDefinition that is written. A copy shares all resources and schemas, and what no
//! catalog or request refers to any more is freed.

use std::{
    collections::BTreeMap,
    sync::{Arc, LazyLock},
};

use bytes::Bytes;

use crate::{
    custom,
    definition::Definition,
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
    /// All CustomResourceDefinitions by name, whether established or not.
    definitions: BTreeMap<String, Arc<Definition>>,
}

impl Default for Catalog {
    /// Returns the catalog of the built-in resources.
    fn default() -> Self {
        let mut catalog = Self {
            groups: BTreeMap::new(),
            stored: BTreeMap::new(),
            by_prefix: BTreeMap::new(),
            definitions: BTreeMap::new(),
        };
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
        if let Some(served) = self.in_group(group).find(|found| found.kind == kind) {
            return self.get(served.id);
        }
        // A definition may serve none of its versions.
        self.stored().find(|found| found.kind == kind && found.group == group)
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

    /// Returns a CustomResourceDefinition by name.
    #[must_use]
    pub fn definition(&self, name: &str) -> Option<&Definition> {
        self.definitions.get(name).map(|definition| &**definition)
    }

    /// Returns the CustomResourceDefinitions of a group.
    pub fn definitions<'a>(&'a self, group: &'a str) -> impl Iterator<Item = &'a Definition> {
        self.definitions.values().map(|found| &**found).filter(move |found| found.group() == group)
    }

    /// Adds or replaces the CustomResourceDefinition that is stored as `json` under `name` at
    /// `revision`. Its resources are served if it is established and names no built-in resource.
    ///
    /// # Errors
    /// Fails if `json` is malformed. The previous definition is removed even then.
    pub fn insert_definition(
        &mut self,
        name: &str,
        json: Bytes,
        revision: i64,
    ) -> serde_json::Result<()> {
        let previous = self.remove_definition(name);
        let definition = Arc::new(Definition::parse(json, revision, previous.as_deref())?);
        let is_new = |(storage, _): &(Resource, Vec<Resource>)| {
            storage.qualified_name() == name
                && storage.group.contains('.')
                && !self.in_group(&storage.group).any(|other| other.plural == storage.plural)
        };
        if let Some((storage, served)) = custom::resources(&definition).filter(is_new) {
            if !served.is_empty() {
                self.groups.entry(storage.group.clone()).or_default().extend(served);
            }
            self.by_prefix.insert(storage.key_prefix.clone(), storage.clone());
            self.stored.insert(storage.id, storage);
        }
        self.definitions.insert(name.to_owned(), definition);
        Ok(())
    }

    /// Removes a CustomResourceDefinition and its resources.
    pub fn remove_definition(&mut self, name: &str) -> Option<Arc<Definition>> {
        let definition = self.definitions.remove(name)?;
        if let Some(storage) = self.stored.remove(&definition.id) {
            self.by_prefix.remove(&storage.key_prefix);
            let served = self.groups.entry(storage.group.clone()).or_default();
            served.retain(|resource| !resource.is(&storage));
            if served.is_empty() {
                self.groups.remove(&storage.group);
            }
        }
        Some(definition)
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
