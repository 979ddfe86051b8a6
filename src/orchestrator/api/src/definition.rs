//! A parsed CustomResourceDefinition.
//!
//! Schemas can make up a megabyte, so parsing skips them. The schema of a version is compiled when
//! a request first needs it, and is kept for as long as the definition's `spec` is unchanged.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use serde::Deserialize;
use serde_json::Value;

use crate::{
    meta::{items, text},
    resource_info::{ResourceId, fingerprint},
    schema::Schema,
};

/// The finalizer that keeps a definition until its objects are deleted.
pub const CLEANUP_FINALIZER: &str = "customresourcecleanup.apiextensions.k8s.io";
/// The annotation that a definition in a Kubernetes-owned group must have.
pub(crate) const APPROVAL_ANNOTATION: &str = "api-approved.kubernetes.io";

/// One revision of a CustomResourceDefinition.
pub struct Definition {
    /// `metadata.name`, which is `<plural>.<group>`.
    pub name: String,
    /// The collection of the definition's objects.
    pub id: ResourceId,
    /// The store revision of the last modification.
    pub revision: i64,
    /// A revision since which `spec` has not changed.
    pub spec_revision: i64,
    /// Whether `deletionTimestamp` is set.
    pub is_terminating: bool,
    /// The `status` field.
    pub status: Value,
    pub(crate) generation: i64,
    pub(crate) approval: String,
    pub(crate) spec: Spec,
    /// The stored JSON, shared with the watch cache.
    source: Bytes,
    /// One entry for each of `spec.versions`.
    schemas: Arc<[OnceLock<Schema>]>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Stored {
    metadata: Metadata,
    spec: Spec,
    status: Value,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Metadata {
    name: String,
    uid: String,
    generation: i64,
    deletion_timestamp: Option<String>,
    annotations: Option<Annotations>,
}

#[derive(Deserialize)]
struct Annotations {
    #[serde(default, rename = "api-approved.kubernetes.io")]
    approval: String,
}

/// The `spec` of a definition, without the schemas.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Spec {
    pub(crate) group: String,
    pub(crate) scope: String,
    pub(crate) names: Value,
    pub(crate) versions: Vec<Version>,
    pub(crate) conversion: Value,
}

/// An entry of `spec.versions`, without its schema.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Version {
    pub(crate) name: String,
    pub(crate) served: bool,
    pub(crate) storage: bool,
    pub(crate) deprecated: bool,
    pub(crate) deprecation_warning: Option<String>,
    pub(crate) subresources: Value,
    pub(crate) additional_printer_columns: Value,
    pub(crate) selectable_fields: Value,
}

impl Version {
    pub(crate) fn has_status(&self) -> bool {
        self.subresources["status"].is_object()
    }
}

impl Definition {
    /// Parses a stored definition. Takes the compiled schemas of `previous` if they still apply.
    pub(crate) fn parse(
        source: Bytes,
        revision: i64,
        previous: Option<&Self>,
    ) -> serde_json::Result<Self> {
        let Stored { metadata, spec, status } = serde_json::from_slice(&source)?;
        // The ID is derived from the server-chosen UID, so that all catalogs agree on it. The top
        // bit sets it apart from those of the built-in kinds.
        let id = fingerprint([metadata.name.as_bytes(), metadata.uid.as_bytes()]);
        let id = ResourceId(id | (1 << 63));
        let same_spec = previous.filter(|previous| {
            (previous.id, previous.generation) == (id, metadata.generation)
                && previous.schemas.len() == spec.versions.len()
        });
        let schemas = match same_spec {
            Some(previous) => Arc::clone(&previous.schemas),
            None => spec.versions.iter().map(|_| OnceLock::new()).collect(),
        };
        Ok(Self {
            name: metadata.name,
            id,
            revision,
            spec_revision: same_spec.map_or(revision, |previous| previous.spec_revision),
            is_terminating: metadata.deletion_timestamp.is_some(),
            status,
            generation: metadata.generation,
            approval: metadata.annotations.map(|all| all.approval).unwrap_or_default(),
            spec,
            source,
            schemas,
        })
    }

    /// Returns the API group.
    #[must_use]
    pub fn group(&self) -> &str {
        &self.spec.group
    }

    /// Returns whether the definition's objects are served.
    #[must_use]
    pub fn is_established(&self) -> bool {
        items(&self.status, "conditions")
            .any(|condition| condition["type"] == "Established" && condition["status"] == "True")
    }

    /// Returns whether `spec.names` are all accepted.
    #[must_use]
    pub fn has_accepted_names(&self) -> bool {
        self.spec.names == self.status["acceptedNames"]
    }

    /// Returns the `clientConfig` of the conversion webhook, if versions are converted by one.
    #[must_use]
    pub fn conversion_webhook(&self) -> Option<&Value> {
        let conversion = &self.spec.conversion;
        (text(conversion, "strategy") == "Webhook").then(|| &conversion["webhook"]["clientConfig"])
    }

    /// Returns the schema of a version. The first call for a version compiles it.
    pub(crate) fn schema(&self, version: &str) -> Option<&Schema> {
        let index = self.spec.versions.iter().position(|candidate| candidate.name == version)?;
        Some(self.schemas.get(index)?.get_or_init(|| {
            Schema::custom(&self.raw_schema(version), self.spec.versions[index].has_status())
        }))
    }

    /// Parses the `openAPIV3Schema` of a version from the stored JSON.
    pub(crate) fn raw_schema(&self, version: &str) -> Value {
        let mut stored: Value = serde_json::from_slice(&self.source).unwrap_or_default();
        let versions = stored.pointer_mut("/spec/versions").and_then(Value::as_array_mut);
        let found = versions.into_iter().flatten().find(|entry| entry["name"] == version);
        let schema = found.and_then(|entry| entry.pointer_mut("/schema/openAPIV3Schema"));
        schema.map(Value::take).unwrap_or_default()
    }
}

impl std::fmt::Debug for Definition {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}@{}", self.name, self.revision)
    }
}
