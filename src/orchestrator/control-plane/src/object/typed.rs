//! Typed views of cached objects.

use std::{
    any::Any,
    ops::Deref,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use parking_lot::Mutex;
use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;
use tripod_kube_api::kinds::Resource;

use super::Object;
use crate::memory::{Memory, Pressure};

/// Cost of an object above which its typed form is not retained.
const RETAINED_COST_MAX: u64 = 256 << 10;
/// Total cost of the objects whose typed forms a watch cache retains, including past versions.
const RETAINED_TOTAL_MAX: u64 = 256 << 20;

/// Returns whether a resource has too many objects to retain any in typed form.
pub(super) fn is_numerous(resource: &Resource) -> bool {
    matches!(resource.builtin_kind(), "Pod" | "Event")
}

/// The total cost of the objects of one watch cache that retain a typed form. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct RetentionBudget(Arc<(AtomicU64, Arc<Memory>)>);

/// The typed form of an object, while it is retained.
#[derive(Debug, Default)]
pub(super) struct Decoded(Mutex<Option<Arc<Retained>>>);

impl Clone for Decoded {
    fn clone(&self) -> Self {
        Self(Mutex::new(self.0.lock().clone()))
    }
}

/// A typed form, which counts against a budget until it is dropped.
#[derive(Debug)]
struct Retained {
    value: Arc<dyn Any + Send + Sync>,
    budget: RetentionBudget,
    cost: u64,
}

impl RetentionBudget {
    pub(crate) fn new(memory: Arc<Memory>) -> Self {
        Self(Arc::new((AtomicU64::new(0), memory)))
    }

    /// Returns whether enough is retained to be worth a visit of all objects.
    pub(crate) fn is_used(&self) -> bool {
        self.0.0.load(Relaxed) > self.0.1.heavy_bytes() as u64
    }

    /// Returns `None` if the budget has no room for `cost`, or if memory is short.
    fn retain(self, value: Arc<dyn Any + Send + Sync>, cost: u64) -> Option<Retained> {
        let (total, memory) = &*self.0;
        let total_max = RETAINED_TOTAL_MAX.min(memory.limit_bytes() / 16);
        let has_room = memory.pressure() == Pressure::None;
        let add = |total| Some(total + cost).filter(|total| has_room && *total <= total_max);
        total.fetch_update(Relaxed, Relaxed, add).ok()?;
        Some(Retained { value, budget: self, cost })
    }
}

impl Drop for Retained {
    fn drop(&mut self) {
        self.budget.0.0.fetch_sub(self.cost, Relaxed);
    }
}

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
    /// Each version is decoded once. To bound memory, pods, Events and objects that take over
    /// 256 KiB are decoded on every call instead, as are all others once they total 256 MiB or a
    /// sixteenth of the memory limit, and while memory is short.
    #[must_use]
    pub fn typed<K: Kind>(self: &Arc<Self>) -> Option<Typed<K>> {
        if !GroupKind::of::<K>().matches(&self.resource) {
            return None;
        }
        // Another controller may use a different type for the same kind.
        let decoded = self.decoded.0.lock().clone();
        let retained = decoded.as_ref().and_then(|it| Arc::clone(&it.value).downcast().ok());
        let value = retained.or_else(|| self.deserialize::<K>().map(Arc::new))?;
        if decoded.is_none()
            && !is_numerous(&self.resource)
            && self.cost <= RETAINED_COST_MAX
            && let Some(retained) =
                self.budget.clone().unwrap_or_default().retain(Arc::<K>::clone(&value), self.cost)
        {
            *self.decoded.0.lock() = Some(Arc::new(retained));
        }
        Some(Typed { object: Arc::clone(self), value })
    }

    pub(crate) fn drop_typed_form(&self) {
        self.decoded.0.lock().take();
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

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use k8s_openapi::api::core::v1::ConfigMap;
    use tripod_storage::KeyValue;

    use super::*;
    use crate::{object::Key, resources::config_maps};

    #[test]
    fn typed_forms_are_retained_only_within_the_budget() {
        let budget = RetentionBudget::default();
        let object = || {
            let kv = KeyValue { value: r#"{"metadata":{}}"#.into(), ..KeyValue::default() };
            let object = Object::decode(config_maps(), &Key::new("a", "b"), &kv, Duration::ZERO);
            let budget = Some(budget.clone());
            Arc::new(Object { budget, cost: RETAINED_COST_MAX, ..object.unwrap() })
        };
        let is_retained = |object: &Arc<Object>| {
            let [first, second] = [(); 2].map(|()| object.typed::<ConfigMap>().unwrap());
            Arc::ptr_eq(&first.value, &second.value)
        };
        let mut all: Vec<_> =
            (0..RETAINED_TOTAL_MAX / RETAINED_COST_MAX).map(|_| object()).collect();
        assert!(all.iter().all(is_retained));
        let excess = object();
        assert!(!is_retained(&excess));
        all.pop();
        assert!(is_retained(&excess));
    }
}
