//! Cached objects: the stored JSON and frequently used fields in decoded form.

mod pod;
mod projection;
pub mod typed;
pub mod workload;

use std::{
    sync::{Arc, LazyLock, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use serde_json::Value;
use tripod_kube_api::{
    footprint,
    kinds::Resource,
    meta::{items, text, value_at},
    time,
};
use tripod_storage::{KeyValue, Revision};

pub use self::pod::{HostPort, NamedPort, Phase, PodInfo, ResourceList};
use self::{
    projection::Projection,
    typed::{Decoded, RetentionBudget},
};

/// Finalizer that protects a claim while pods use it. Added on create.
pub const PVC_PROTECTION_FINALIZER: &str = "kubernetes.io/pvc-protection";
/// Finalizer that protects a volume while it is bound. Added on create.
pub const PV_PROTECTION_FINALIZER: &str = "kubernetes.io/pv-protection";
/// Deprecated annotation of a claim or volume that takes precedence over `storageClassName`.
pub(crate) const STORAGE_CLASS_ANNOTATION: &str = "volume.beta.kubernetes.io/storage-class";
/// Annotation that marks a default StorageClass.
pub(crate) const DEFAULT_STORAGE_CLASS: &str = "storageclass.kubernetes.io/is-default-class";

/// Node label that names the node's data center.
pub const ZONE_LABEL: &str = "topology.kubernetes.io/zone";
/// Node label that names the node's site.
pub(crate) const REGION_LABEL: &str = "topology.kubernetes.io/region";

/// Field name of required affinity rules.
pub const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";

/// A namespace and name. The namespace is empty for cluster-scoped objects.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key {
    /// The namespace.
    pub namespace: Arc<str>,
    /// The name.
    pub name: Arc<str>,
}

impl Key {
    /// Creates a key.
    #[must_use]
    pub fn new(namespace: &str, name: &str) -> Self {
        Self { namespace: namespace.into(), name: name.into() }
    }
}

impl std::fmt::Display for Key {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if !self.namespace.is_empty() {
            write!(f, "{}/", self.namespace)?;
        }
        f.write_str(&self.name)
    }
}

/// An owner reference.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Owner {
    /// The owner's UID.
    pub uid: Box<str>,
    /// The owner's API group.
    pub group: Box<str>,
    /// The owner's kind.
    pub kind: Box<str>,
    /// The owner's name.
    pub name: Box<str>,
    /// Whether the owner is the managing controller.
    pub is_controller: bool,
    /// Whether foreground deletion of the owner waits for this object (`blockOwnerDeletion`).
    pub blocks_deletion: bool,
}

impl Owner {
    /// Returns whether the owner is of this resource, and not of its namesake in another group.
    #[must_use]
    pub fn is(&self, resource: &Resource) -> bool {
        *self.kind == *resource.kind && *self.group == *resource.group
    }
}

/// An immutable version of an API object.
#[derive(Clone, Debug)]
pub struct Object {
    /// The resource type.
    pub resource: Resource,
    /// The namespace and name.
    pub key: Key,
    /// The revision of the last modification.
    pub revision: Revision,
    /// The stored JSON, without `resourceVersion`.
    pub raw: Bytes,
    /// The bytes that this version counts against its namespace's limit. The watch cache adds its
    /// measurement of the summary to [`base_cost`].
    pub(crate) cost: u64,
    /// What the watch cache holds for this version, from a measurement of its summary. Zero outside
    /// of the cache.
    pub(crate) memory: u64,
    /// When this member observed this version, on its monotonic clock.
    pub observed_at: Duration,
    /// `metadata.uid`.
    pub uid: Box<str>,
    /// `metadata.generation`, or zero.
    pub generation: i64,
    /// Creation time in Unix seconds.
    pub created_at: i64,
    /// Labels, sorted by key.
    pub labels: Box<[(Box<str>, Box<str>)]>,
    /// Owner references.
    pub owners: Box<[Owner]>,
    /// Whether `deletionTimestamp` is set.
    pub is_terminating: bool,
    /// `metadata.finalizers`.
    pub finalizers: Box<[Box<str>]>,
    /// Values of the selectable fields, in the order that the resource declares them.
    fields: Box<[Box<str>]>,
    /// Pod-specific fields, if the object is a pod.
    pub pod: Option<Box<PodInfo>>,
    /// Offset in `raw` at which `resourceVersion` is inserted.
    splice_offset: Option<usize>,
    /// The typed form, once a controller has asked for it.
    decoded: Decoded,
    /// What `decoded` counts against. `None` for a short-lived object outside of the watch cache.
    pub(crate) budget: Option<RetentionBudget>,
}

fn boxed(text: &str) -> Box<str> {
    text.into()
}

/// The paths that [`Object::decode`] parses in every object. It skips all others.
const METADATA_PATHS: [&str; 8] = [
    "metadata.uid",
    "metadata.generation",
    "metadata.creationTimestamp",
    "metadata.deletionTimestamp",
    "metadata.labels",
    "metadata.ownerReferences",
    "metadata.finalizers",
    "metadata.resourceVersion",
];

/// The paths that [`selector_field_path`] resolves aliases to.
const ALIASED_PATHS: [&str; 2] = ["status.succeeded", "reportingComponent"];

/// Parses the parts of an object that its summary is built from.
fn parse_summary(resource: &Resource, json: &[u8]) -> Option<Value> {
    static METADATA: LazyLock<Projection> = LazyLock::new(|| Projection::new(METADATA_PATHS));
    static POD: OnceLock<Projection> = OnceLock::new();
    let projection = |paths: &[&str]| {
        let selectable = resource.selectable_fields.iter().map(String::as_str);
        Projection::new(METADATA_PATHS.into_iter().chain(paths.iter().copied()).chain(selectable))
    };
    if resource.builtin_kind() == "Pod" {
        let summary =
            POD.get_or_init(|| projection(&[pod::PATHS, &workload::PATHS].concat())).parse(json)?;
        #[cfg(test)]
        assert_eq!(
            PodInfo::from_pod(&summary),
            PodInfo::from_pod(&with_revision(json, 0)),
            "pod::PATHS lacks a path"
        );
        Some(summary)
    } else if resource.selectable_fields.is_empty() {
        METADATA.parse(json)
    } else {
        projection(&ALIASED_PATHS).parse(json)
    }
}

/// Maps a field selector name to its path in the object, resolving aliases.
fn selector_field_path<'a>(field: &'a str, value: &Value) -> &'a str {
    match field {
        "status.successful" => "status.succeeded",
        "source" if text(value, "source.component").is_empty() => "reportingComponent",
        "source" => "source.component",
        other => other,
    }
}

impl Object {
    /// Decodes a stored key-value pair. Returns `None` if the value is not an API object.
    #[must_use]
    pub fn decode(
        resource: &Resource,
        key: &Key,
        kv: &KeyValue,
        observed_at: Duration,
    ) -> Option<Self> {
        let value = parse_summary(resource, &kv.value)?;
        let meta = value.get("metadata")?;
        let labels = meta["labels"].as_object().into_iter().flatten();
        let label = |(key, value): (&String, &Value)| {
            (boxed(key), boxed(value.as_str().unwrap_or_default()))
        };
        let mut labels: Vec<_> = labels.map(label).collect();
        labels.sort_unstable();
        let owner = |owner: &Value| Owner {
            uid: text(owner, "uid").into(),
            group: text(owner, "apiVersion").split_once('/').map_or("", |(group, _)| group).into(),
            kind: text(owner, "kind").into(),
            name: text(owner, "name").into(),
            is_controller: owner["controller"] == true,
            blocks_deletion: owner["blockOwnerDeletion"] == true,
        };
        let field = |path: &String| match value_at(&value, selector_field_path(path, &value)) {
            Value::String(text) => boxed(text),
            Value::Null if *path == "status.successful" => boxed("0"),
            Value::Null => boxed(""),
            other => other.to_string().into(),
        };
        Some(Self {
            resource: resource.clone(),
            key: key.clone(),
            revision: kv.mod_revision,
            raw: kv.value.clone(),
            observed_at,
            uid: text(meta, "uid").into(),
            generation: meta["generation"].as_i64().unwrap_or(0),
            created_at: time::parse(text(meta, "creationTimestamp")).unwrap_or(0),
            labels: labels.into(),
            owners: items(meta, "ownerReferences").map(owner).collect(),
            is_terminating: meta["deletionTimestamp"].is_string(),
            finalizers: items(meta, "finalizers").filter_map(Value::as_str).map(boxed).collect(),
            fields: resource.selectable_fields.iter().map(field).collect(),
            pod: (resource.builtin_kind() == "Pod").then(|| Box::new(PodInfo::from_pod(&value))),
            cost: base_cost(resource, &kv.value),
            splice_offset: metadata_offset(&kv.value).filter(|_| meta["resourceVersion"].is_null()),
            memory: 0,
            decoded: Decoded::default(),
            budget: None,
        })
    }

    /// Parses the full object and sets its `resourceVersion`.
    #[must_use]
    pub fn value(&self) -> Value {
        with_revision(&self.raw, self.revision)
    }

    /// Appends the object's JSON to `out`, with `revision` as the `resourceVersion`.
    pub fn write_json(&self, revision: Revision, out: &mut Vec<u8>) {
        let Some((before, after)) =
            self.splice_offset.and_then(|offset| self.raw.split_at_checked(offset))
        else {
            out.extend_from_slice(with_revision(&self.raw, revision).to_string().as_bytes());
            return;
        };
        out.extend_from_slice(before);
        out.extend_from_slice(format!("\"resourceVersion\":\"{revision}\"").as_bytes());
        if after.first() != Some(&b'}') {
            out.push(b',');
        }
        out.extend_from_slice(after);
    }

    /// Returns the value of a label.
    #[must_use]
    pub fn label(&self, key: &str) -> Option<&str> {
        /// Up to this many labels, a scan is faster: it reads only the keys of the right length.
        const SCANNED_LABELS_MAX: usize = 32;
        if self.labels.len() <= SCANNED_LABELS_MAX {
            return self.labels.iter().find(|label| *label.0 == *key).map(|label| &*label.1);
        }
        let index = self.labels.binary_search_by(|(existing, _)| (**existing).cmp(key));
        index.ok().map(|index| &*self.labels[index].1)
    }

    /// Returns the value of a selectable field, or `None` if the field is not selectable.
    #[must_use]
    pub fn field(&self, path: &str) -> Option<&str> {
        match path {
            "metadata.name" => return Some(&self.key.name),
            "metadata.namespace" => return Some(&self.key.namespace),
            _ => {}
        }
        let index = self.resource.selectable_fields.iter().position(|field| field == path)?;
        self.fields.get(index).map(|value| &**value)
    }

    /// Returns the controlling owner.
    #[must_use]
    pub fn controller(&self) -> Option<&Owner> {
        self.owners.iter().find(|owner| owner.is_controller)
    }

    /// Returns whether only finalizers delay the object's removal, so that deleting it again has no
    /// effect.
    #[must_use]
    pub fn is_blocked_by_finalizers(&self) -> bool {
        self.is_terminating
            && !self.finalizers.is_empty()
            && self.value()["metadata"]["deletionGracePeriodSeconds"] == 0
    }

    /// Returns the pod fields, or defaults if the object is not a pod.
    #[must_use]
    pub fn pod(&self) -> &PodInfo {
        static EMPTY: LazyLock<PodInfo> = LazyLock::new(PodInfo::default);
        self.pod.as_deref().unwrap_or(&EMPTY)
    }
}

/// Returns an upper bound of the memory of an object's typed form. No measurement can replace it,
/// because that form is built in one step.
pub(crate) fn typed_bytes(resource: &Resource, json: &[u8]) -> usize {
    footprint::structure_bytes(if resource.is_custom() { None } else { resource.schema() }, json)
}

/// Returns the bytes of [`Object::cost`] that are known before an object is stored: a fixed part, the
/// text and the typed form.
fn base_cost(resource: &Resource, json: &[u8]) -> u64 {
    const FIXED_BYTES: usize = 1024;
    /// The part of a typed form that is free for pods and Events. They are numerous, and a member
    /// never keeps them in typed form.
    const TRANSIENT_BYTES: usize = 32 << 10;
    let mut typed = typed_bytes(resource, json);
    if typed::is_numerous(resource) {
        typed = typed.saturating_sub(TRANSIENT_BYTES);
    }
    (FIXED_BYTES + json.len() + typed) as u64
}

/// Returns the offset after the top-level `"metadata":{`, if it appears in exactly that form.
fn metadata_offset(json: &[u8]) -> Option<usize> {
    const NAME: &[u8] = b"\"metadata\":{";
    let (mut depth, mut in_string, mut offset) = (0_u32, false, 0);
    while let Some(byte) = json.get(offset) {
        match byte {
            b'\\' if in_string => offset += 1,
            b'"' if !in_string && depth == 1 && json.get(offset..)?.starts_with(NAME) => {
                return Some(offset + NAME.len());
            }
            b'"' => in_string = !in_string,
            b'{' | b'[' if !in_string => depth += 1,
            b'}' | b']' if !in_string => depth = depth.checked_sub(1)?,
            _ => {}
        }
        offset += 1;
    }
    None
}

/// Parses stored JSON and sets its `resourceVersion`.
#[must_use]
pub fn with_revision(raw: &[u8], revision: Revision) -> Value {
    let mut value: Value = serde_json::from_slice(raw).unwrap_or_default();
    tripod_kube_api::meta::child_object_mut(&mut value, "metadata")
        .insert("resourceVersion".to_owned(), revision.to_string().into());
    value
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn decodes_labels_and_selectable_fields() {
        let pods = tripod_kube_api::kinds::find("", "v1", "pods").unwrap();
        let value = json!({
            "metadata": {"name": "a", "labels": {"b": "2", "a": "1"}},
            "spec": {"nodeName": "n"}, "status": {"phase": "Running"},
        });
        let kv =
            KeyValue { value: value.to_string().into(), mod_revision: 7, ..KeyValue::default() };
        let object = Object::decode(pods, &Key::new("ns", "a"), &kv, Duration::ZERO).unwrap();
        assert_eq!((object.label("b"), object.label("c")), (Some("2"), None));
        assert_eq!(object.field("spec.nodeName"), Some("n"));
        assert_eq!(object.field("spec.other"), None);
        let mut written = Vec::new();
        object.write_json(7, &mut written);
        assert_eq!(serde_json::from_slice::<Value>(&written).unwrap(), object.value());
        assert_eq!(object.value()["metadata"]["resourceVersion"], "7");
    }

    #[test]
    fn finds_a_label_among_many() {
        let pods = tripod_kube_api::kinds::find("", "v1", "pods").unwrap();
        let labels: Value = (0..100).map(|i| (format!("k{i}"), format!("v{i}"))).collect();
        let value = json!({"metadata": {"labels": labels}}).to_string().into();
        let kv = KeyValue { value, ..KeyValue::default() };
        let object = Object::decode(pods, &Key::new("ns", "a"), &kv, Duration::ZERO).unwrap();
        assert_eq!((object.label("k42"), object.label("k100")), (Some("v42"), None));
    }

    #[test]
    fn finds_only_top_level_metadata() {
        let json = br#"{"data":{"metadata":{"a":"\"metadata\":{"}},"metadata":{"name":"x"}}"#;
        let offset = metadata_offset(json).unwrap();
        assert!(json[offset..].starts_with(b"\"name\""));
        assert_eq!(metadata_offset(b"{}"), None);
    }
}
