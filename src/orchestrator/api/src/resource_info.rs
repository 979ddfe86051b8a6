//! The names and properties of a resource, as discovery and error messages show them.

use std::cmp::Reverse;

/// Group, version and kind.
type GroupVersionKind = (&'static str, &'static str, &'static str);

/// Identifies a stored collection. All versions of a resource share it, and a
/// CustomResourceDefinition that is deleted and created again gets a new one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ResourceId(pub(crate) u64);

/// A subresource, such as `status`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Subresource {
    /// The last path segment.
    pub name: &'static str,
    /// The request and response kind, if it differs from the parent's.
    pub kind: Option<GroupVersionKind>,
    /// Supported verbs, in discovery order.
    pub verbs: &'static [&'static str],
}

impl Subresource {
    pub(crate) const STATUS: Self = Self::updatable("status");
    pub(crate) const SCALE: Self =
        Self { kind: Some(("autoscaling", "v1", "Scale")), ..Self::updatable("scale") };

    /// A view of the parent that can be read and updated.
    pub(crate) const fn updatable(name: &'static str) -> Self {
        Self { name, kind: None, verbs: &["get", "patch", "update"] }
    }

    pub(crate) const fn of_kind(
        name: &'static str,
        kind: GroupVersionKind,
        verbs: &'static [&'static str],
    ) -> Self {
        Self { name, kind: Some(kind), verbs }
    }
}

/// The fields behind a `scale` subresource, as paths for [`crate::meta::value_at`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScalePaths {
    /// The desired number of replicas, such as `spec.replicas`.
    pub spec_replicas: String,
    /// The observed number of replicas.
    pub status_replicas: String,
    /// A label selector in string form. `None` for built-in kinds, which have `spec.selector`.
    pub label_selector: Option<String>,
}

/// The verbs of a stored resource.
pub(crate) const STORAGE_VERBS: &[&str] =
    &["create", "delete", "deletecollection", "get", "list", "patch", "update", "watch"];

/// The names and properties of one resource in one version of its group.
#[derive(Clone, Debug, Default)]
pub struct ResourceInfo {
    /// The stored collection.
    pub id: ResourceId,
    /// API group; empty for the core group.
    pub group: String,
    /// Version, such as `v1`.
    pub version: String,
    /// Kind, such as `Pod`. Not unique across groups: see [`ResourceInfo::builtin_kind`].
    pub kind: String,
    /// Kind of a list, such as `PodList`.
    pub list_kind: String,
    /// Plural name, such as `pods`.
    pub plural: String,
    /// Singular name, such as `pod`.
    pub singular: String,
    /// Short names, such as `po`.
    pub short_names: Vec<String>,
    /// Categories, such as `all`.
    pub categories: Vec<String>,
    /// Supported verbs, in discovery order.
    pub verbs: &'static [&'static str],
    /// Whether the resource is namespaced.
    pub is_namespaced: bool,
    /// Key prefix under `/registry/`; empty if the resource is not stored.
    pub key_prefix: String,
    /// The resource's subresources.
    pub subresources: Vec<Subresource>,
    /// Fields supported in field selectors, in addition to name and namespace.
    pub selectable_fields: Vec<String>,
    /// Whether the server maintains `metadata.generation`.
    pub has_generation: bool,
    /// Whether a `PUT` without `metadata.resourceVersion` is rejected.
    pub requires_resource_version: bool,
    /// Whether a delete responds with the removed object instead of a `Status`.
    pub returns_deleted_object: bool,
    /// Whether a delete without a propagation policy orphans the dependents.
    pub orphans_by_default: bool,
    /// The warning for every request to a deprecated version.
    pub deprecation_warning: Option<String>,
    pub(crate) scale_paths: Option<ScalePaths>,
    pub(crate) builtin_kind: &'static str,
}

impl ResourceInfo {
    /// Returns the kind of a built-in resource, or an empty string for a custom resource, which
    /// may have the same kind in another group.
    #[must_use]
    pub fn builtin_kind(&self) -> &'static str {
        self.builtin_kind
    }

    /// Returns whether a CustomResourceDefinition defines the resource.
    #[must_use]
    pub fn is_custom(&self) -> bool {
        self.builtin_kind.is_empty()
    }

    /// Returns whether both are versions of the same resource.
    #[must_use]
    pub fn is(&self, other: &Self) -> bool {
        self.id == other.id
    }

    /// Returns the `apiVersion`, such as `v1` or `apps/v1`.
    #[must_use]
    pub fn api_version(&self) -> String {
        if self.group.is_empty() {
            self.version.clone()
        } else {
            format!("{}/{}", self.group, self.version)
        }
    }

    /// Returns the name used in errors, such as `pods` or `deployments.apps`.
    #[must_use]
    pub fn qualified_name(&self) -> String {
        if self.group.is_empty() {
            self.plural.clone()
        } else {
            format!("{}.{}", self.plural, self.group)
        }
    }

    /// Returns the name of a built-in resource's schema, such as `core.v1.Pod`. Empty for a custom
    /// resource.
    #[must_use]
    pub fn schema_name(&self) -> String {
        if self.is_custom() {
            return String::new();
        }
        schema_name(&self.group, &self.version, &self.kind)
    }

    /// Returns whether objects are persisted. Reviews, for example, are not.
    #[must_use]
    pub fn is_stored(&self) -> bool {
        !self.key_prefix.is_empty()
    }

    /// Returns whether the resource has the named subresource.
    #[must_use]
    pub fn has_subresource(&self, subresource: &str) -> bool {
        self.subresources.iter().any(|sub| sub.name == subresource)
    }

    /// Returns the fields behind the `scale` subresource, if the resource has one.
    #[must_use]
    pub fn scale_paths(&self) -> Option<&ScalePaths> {
        self.scale_paths.as_ref()
    }
}

/// Returns the schema name of a built-in kind.
#[must_use]
pub fn schema_name(group: &str, version: &str, kind: &str) -> String {
    let group = group.split('.').next().filter(|group| !group.is_empty()).unwrap_or("core");
    format!("{group}.{version}.{kind}")
}

/// Returns a sort key that puts preferred versions first: stable before beta before alpha, higher
/// numbers first, and other names last in alphabetical order.
#[must_use]
pub fn version_rank(version: &str) -> impl Ord + '_ {
    let number = |digits: &str| digits.parse::<u32>().ok().filter(|_| !digits.starts_with('+'));
    let parse = || {
        let rest = version.strip_prefix('v')?;
        for (stability, word) in [(1, "beta"), (0, "alpha")] {
            if let Some((major, minor)) = rest.split_once(word) {
                return Some((stability, number(major)?, number(minor)?));
            }
        }
        Some((2, number(rest)?, 0))
    };
    (Reverse(parse()), version)
}

/// Returns the 64-bit FNV-1a hash of `parts`. Not collision resistant against chosen input.
pub(crate) fn fingerprint<'a>(parts: impl IntoIterator<Item = &'a [u8]>) -> u64 {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    parts.into_iter().flat_map(|part| part.iter().chain(&[0])).fold(0xcbf2_9ce4_8422_2325, step)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The example of "Versions in CustomResourceDefinitions" in the Kubernetes documentation.
    #[test]
    fn ranks_versions_as_kubernetes_does() {
        let want = "v10 v2 v1 v11beta2 v10beta3 v3beta1 v12alpha1 v11alpha2 foo1 foo10";
        let mut versions: Vec<&str> = want.split(' ').rev().collect();
        versions.sort_by_key(|version| version_rank(version));
        assert_eq!(versions.join(" "), want);
    }
}
