//! The built-in kinds.
//!
//! Each submodule declares the kinds of some API groups: names, key prefix, subresources and the
//! functions that make up the kind's strategy. Names and key prefixes match kube-apiserver, so each
//! can read the other's data.

mod access;
mod builder;
mod core;
mod extensions;
mod network;
mod storage;
mod workloads;

use std::sync::LazyLock;

pub use crate::{
    resource::Resource,
    resource_info::{ResourceId, ResourceInfo, ScalePaths, Subresource, schema_name, version_rank},
};

/// API groups in discovery order. kubectl resolves an ambiguous name to the first group that has it.
pub static GROUPS: &[&str] = &[
    "",
    "apiregistration.k8s.io",
    "apps",
    "events.k8s.io",
    "authentication.k8s.io",
    "authorization.k8s.io",
    "autoscaling",
    "batch",
    "certificates.k8s.io",
    "networking.k8s.io",
    "policy",
    "rbac.authorization.k8s.io",
    "storage.k8s.io",
    "admissionregistration.k8s.io",
    "apiextensions.k8s.io",
    "scheduling.k8s.io",
    "coordination.k8s.io",
    "node.k8s.io",
    "discovery.k8s.io",
    "resource.k8s.io",
    "flowcontrol.apiserver.k8s.io",
];

/// Returns the built-in resources. If two share a key prefix, the first is the storage version.
#[must_use]
pub fn builtin() -> &'static [Resource] {
    static RESOURCES: LazyLock<Vec<Resource>> = LazyLock::new(|| {
        let kinds = [
            core::kinds(),
            workloads::kinds(),
            network::kinds(),
            storage::kinds(),
            access::kinds(),
            extensions::kinds(),
        ];
        let mut resources = Vec::new();
        for (index, kind) in (0..).zip(kinds.into_iter().flatten()) {
            resources.push(kind.build(ResourceId(index), &resources));
        }
        resources
    });
    &RESOURCES
}

/// Finds a built-in resource by group, version and plural name.
#[must_use]
pub fn find(group: &str, version: &str, plural: &str) -> Option<&'static Resource> {
    let is_match = |resource: &&Resource| {
        resource.plural == plural && resource.group == group && resource.version == version
    };
    builtin().iter().find(is_match)
}

/// Finds a built-in resource by `apiVersion` and kind.
#[must_use]
pub fn find_by_kind(api_version: &str, kind: &str) -> Option<&'static Resource> {
    let (group, version) = api_version.rsplit_once('/').unwrap_or(("", api_version));
    let is_match = |resource: &&Resource| {
        resource.kind == kind && resource.group == group && resource.version == version
    };
    builtin().iter().find(is_match)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kinds_without_effect_warn() {
        let warns = |resource: &&Resource| {
            let warnings = crate::validate::warnings(resource, &serde_json::json!({}));
            warnings.iter().any(|warning| warning.contains("are stored"))
        };
        let mut kinds: Vec<&str> =
            builtin().iter().filter(warns).map(|found| &*found.kind).collect();
        kinds.sort_unstable();
        assert_eq!(
            kinds.join(" "),
            "CSIDriver CSINode CSIStorageCapacity DeviceClass FlowSchema IPAddress \
             MutatingAdmissionPolicy MutatingAdmissionPolicyBinding \
             PriorityLevelConfiguration ResourceClaim ResourceClaimTemplate ResourceSlice \
             ServiceCIDR \
             VolumeAttachment VolumeAttributesClass"
        );
    }

    /// Follows the recipe in `docs/contributing.md` for kinds that are not served.
    #[test]
    fn declaration_alone_gives_a_new_kind_its_schema() {
        for (api_version, kind) in [
            ("certificates.k8s.io/v1beta1", "ClusterTrustBundle"),
            ("internal.apiserver.k8s.io/v1alpha1", "StorageVersion"),
            ("scheduling.k8s.io/v1alpha2", "PodGroup"),
            ("storagemigration.k8s.io/v1beta1", "StorageVersionMigration"),
        ] {
            let declared = builder::cluster_scoped(api_version, kind, "examples");
            let resource = declared.build(ResourceId(0), &[]);
            let spec = resource.schema().and_then(|schema| schema.field("spec"));
            assert_eq!(spec.map(|field| field.number), Some(2), "{kind}");
            let document = crate::openapi::v3(&[resource], "api/v1").to_string();
            assert!(document.contains(&format!(".{kind}Spec\":")), "{kind}");
        }
    }

    #[test]
    fn every_kind_has_a_schema_and_a_listed_group() {
        for resource in builtin() {
            assert!(resource.schema().is_some(), "{resource:?}");
            assert!(GROUPS.contains(&resource.group.as_str()), "{resource:?}");
        }
    }
}
