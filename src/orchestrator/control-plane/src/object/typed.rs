//! Typed views of cached objects.

use std::{any::Any, ops::Deref, sync::Arc};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;
use tripod_kube_api::kinds::Resource;

use super::Object;

/// JSON size above which the typed form is not retained, because it can be many times larger.
const RETAINED_BYTES_MAX: usize = 64 << 10;

/// A Rust type for the objects of one API kind.
///
/// Implemented for all `k8s-openapi` resources. A type for a custom resource describes the storage
/// version, and may omit fields that the controller does not use: updates preserve them.
pub trait Kind: Serialize + DeserializeOwned + Clone + PartialEq + Send + Sync + 'static {
    /// The API group. Empty for the core group.
    const GROUP: &'static str;
    /// The version, such as `v1`.
    const VERSION: &'static str;
    /// The kind, such as `Deployment`.
    const KIND: &'static str;
    /// The plural resource name, such as `deployments`.
    const PLURAL: &'static str;

    /// Drops data that controllers do not read, to save memory. Called after decoding.
    fn trim(&mut self) {}
}

impl<K> Kind for K
where
    K: k8s_openapi::Metadata<Ty = ObjectMeta>,
    K: Serialize + DeserializeOwned + Clone + PartialEq + Send + Sync + 'static,
{
    const GROUP: &'static str = <K as k8s_openapi::Resource>::GROUP;
    const VERSION: &'static str = <K as k8s_openapi::Resource>::VERSION;
    const KIND: &'static str = <K as k8s_openapi::Resource>::KIND;
    const PLURAL: &'static str = <K as k8s_openapi::Resource>::URL_PATH_SEGMENT;

    fn trim(&mut self) {
        self.metadata_mut().managed_fields = None;
    }
}

/// Identifies a [`Kind`] at run time. Unlike a resource ID, it is known before a custom resource
/// is installed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct GroupKind {
    pub(crate) group: &'static str,
    pub(crate) kind: &'static str,
}

impl GroupKind {
    pub(crate) const fn of<K: Kind>() -> Self {
        Self { group: K::GROUP, kind: K::KIND }
    }

    pub(crate) fn matches(self, resource: &Resource) -> bool {
        resource.kind == self.kind && resource.group == self.group
    }
}

/// One version of an object, decoded as `K`. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Typed<K> {
    object: Arc<Object>,
    value: Arc<K>,
}

impl<K> Deref for Typed<K> {
    type Target = K;

    fn deref(&self) -> &K {
        &self.value
    }
}

impl<K> Typed<K> {
    /// Returns the cached object, with its key, UID, labels and owners.
    #[must_use]
    pub fn object(&self) -> &Arc<Object> {
        &self.object
    }

    /// Returns the reference that makes this object the controller of a dependent.
    #[must_use]
    pub fn owner_reference(&self) -> OwnerReference {
        OwnerReference {
            api_version: self.object.resource.api_version(),
            kind: self.object.resource.kind.clone(),
            name: self.object.key.name.to_string(),
            uid: self.object.uid.to_string(),
            controller: Some(true),
            block_owner_deletion: Some(true),
        }
    }
}

impl Object {
    /// Decodes the object as `K`, without its managed fields. Returns `None` if it is of another
    /// kind, or if it does not fit `K`, which is logged.
    ///
    /// Each version is decoded once. Pods, Events and objects over 64 KiB are decoded on every
    /// call instead, to bound memory.
    #[must_use]
    pub fn typed<K: Kind>(self: &Arc<Self>) -> Option<Typed<K>> {
        if !GroupKind::of::<K>().matches(&self.resource) {
            return None;
        }
        let decode = || self.deserialize::<K>().map(Arc::new);
        let is_numerous = matches!(self.resource.builtin_kind(), "Pod" | "Event");
        let value = if is_numerous || self.raw.len() > RETAINED_BYTES_MAX {
            decode()
        } else {
            let erase = |value: Arc<K>| value as Arc<dyn Any + Send + Sync>;
            let retained = self.decoded.get_or_init(|| decode().map(erase)).clone();
            // Another controller may use a different type for the same kind.
            retained.and_then(|value| value.downcast().ok()).or_else(decode)
        };
        Some(Typed { object: Arc::clone(self), value: value? })
    }

    fn deserialize<K: Kind>(&self) -> Option<K> {
        let mut json = Vec::with_capacity(self.raw.len() + 64);
        self.write_json(self.revision, &mut json);
        let decoded = serde_json::from_slice::<K>(&json).or_else(|_| {
            let mut value = self.value();
            clamp_times(&mut value);
            serde_json::from_slice(value.to_string().as_bytes())
        });
        let mut value = decoded.inspect_err(|error| self.log_decode_error(error)).ok()?;
        value.trim();
        Some(value)
    }

    fn log_decode_error(&self, error: &serde_json::Error) {
        // The message may quote a value, so only its position is logged.
        let (kind, offset) = (&self.resource.kind, error.column());
        tracing::warn!(kind, name = %self.key, offset, "failed to decode object; controllers skip it");
    }
}

/// Moves valid RFC 3339 times from the last two days of year 9999 into the range of typed times.
fn clamp_times(value: &mut Value) {
    match value {
        Value::String(text)
            if text.starts_with("9999-12-3") && tripod_kube_api::time::parse(text).is_some() =>
        {
            "9999-12-29T00:00:00Z".clone_into(text);
        }
        Value::Array(items) => items.iter_mut().for_each(clamp_times),
        Value::Object(fields) => fields.values_mut().for_each(clamp_times),
        _ => {}
    }
}
