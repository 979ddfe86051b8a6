//! The writes that a controller can plan.
//!
//! A typed update is the difference between two typed values, applied to the stored JSON. Fields
//! that the type does not know, such as those of a newer version, are therefore preserved.

use serde_json::Value;
use tripod_kube_api::kinds::{Resource, find};
use tripod_storage::Revision;

use crate::{
    object::{
        Key, Object,
        typed::{Kind, Typed},
    },
    registry::{Event, PodBinding},
    strategy::{DeleteOptions, Subresource},
};

/// Longest list in which moved items are matched to their stored form. The search is quadratic.
const MATCHED_ITEMS_MAX: usize = 128;
/// Fields that identify an item of a list, in order of preference.
const ITEM_KEYS: [&str; 3] = ["uid", "name", "type"];

/// A write computed from a snapshot. An update succeeds only if the object has not changed since.
#[derive(Clone, Debug, PartialEq)]
pub enum Write {
    /// Creates an object.
    Create {
        /// The resource type.
        resource: Resource,
        /// The namespace. Empty for cluster-scoped objects.
        namespace: String,
        /// The object.
        object: Value,
    },
    /// Creates a custom resource. Its `apiVersion` and `kind` are resolved when the write runs.
    CreateCustom {
        /// The namespace. Empty for cluster-scoped objects.
        namespace: String,
        /// The object.
        object: Value,
    },
    /// Updates an object, conditional on its `resourceVersion`.
    Update {
        /// The resource type.
        resource: Resource,
        /// The subresource to update.
        subresource: Subresource,
        /// The object.
        object: Value,
    },
    /// Deletes an object.
    Delete {
        /// The resource type.
        resource: Resource,
        /// The namespace and name.
        key: Key,
        /// UID precondition, which protects a replacement with the same name.
        uid: String,
        /// Revision precondition, for a decision that any change to the object could reverse.
        revision: Option<Revision>,
        /// Grace period and propagation policy.
        options: DeleteOptions,
    },
    /// Binds a pod to a node.
    Bind {
        /// The pod's namespace and name.
        key: Key,
        /// The pod's UID.
        uid: String,
        /// The node name.
        node: String,
    },
    /// Binds all pods in one store transaction, or none of them.
    BindGroup {
        /// The namespace of the pods.
        namespace: String,
        /// The pods and their nodes.
        pods: Vec<PodBinding>,
    },
}

impl Write {
    /// Creates an object in `namespace`, which is empty for a cluster-scoped kind.
    #[must_use]
    pub fn create<K: Kind>(namespace: &str, object: &K) -> Self {
        Self::create_json([K::GROUP, K::VERSION, K::KIND, K::PLURAL], namespace, to_json(object))
    }

    fn create_json(names: [&str; 4], namespace: &str, mut object: Value) -> Self {
        let ([group, version, kind, plural], namespace) = (names, namespace.to_owned());
        if let Some(resource) = find(group, version, plural) {
            return Self::Create { resource: resource.clone(), namespace, object };
        }
        object["apiVersion"] = format!("{group}/{version}").into();
        object["kind"] = kind.into();
        Self::CreateCustom { namespace, object }
    }

    /// Deletes an object with background propagation.
    #[must_use]
    pub fn delete(object: &Object) -> Self {
        let propagation = Some("Background".to_owned());
        Self::delete_with(object, DeleteOptions { grace_s: None, propagation })
    }

    /// Deletes an object with a grace period or propagation policy.
    #[must_use]
    pub fn delete_with(object: &Object, options: DeleteOptions) -> Self {
        let (resource, key) = (object.resource.clone(), object.key.clone());
        Self::Delete { resource, key, uid: object.uid.to_string(), revision: None, options }
    }

    /// Like [`Write::delete_with`], but conflicts if the object has changed in any way.
    #[must_use]
    pub fn delete_if_unchanged(object: &Object, options: DeleteOptions) -> Self {
        let (resource, key, uid) =
            (object.resource.clone(), object.key.clone(), object.uid.to_string());
        Self::Delete { resource, key, uid, revision: Some(object.revision), options }
    }

    /// Updates the status of an object. `value` is a modified [`Object::value`].
    #[must_use]
    pub fn status(object: &Object, value: Value) -> Self {
        let resource = object.resource.clone();
        Self::Update { resource, subresource: Subresource::Status, object: value }
    }

    /// Updates an object, except for its status. `value` is a modified [`Object::value`].
    #[must_use]
    pub fn update(object: &Object, value: Value) -> Self {
        let resource = object.resource.clone();
        Self::Update { resource, subresource: Subresource::Main, object: value }
    }

    /// Returns the approximate JSON size of the object that this write holds, if any.
    pub(crate) fn object_size(&self) -> Option<usize> {
        match self {
            Self::Create { object, .. }
            | Self::CreateCustom { object, .. }
            | Self::Update { object, .. } => Some(json_size(object)),
            Self::Delete { .. } | Self::Bind { .. } | Self::BindGroup { .. } => None,
        }
    }
}

impl<K: Kind> Typed<K> {
    /// Returns the write that applies `change` to everything but the status, or `None` if it
    /// changes nothing.
    #[must_use]
    pub fn update(&self, change: impl FnOnce(&mut K)) -> Option<Write> {
        self.update_subresource(Subresource::Main, change)
    }

    /// Returns the write that applies `change` to the status, or `None` if it changes nothing.
    #[must_use]
    pub fn update_status(&self, change: impl FnOnce(&mut K)) -> Option<Write> {
        self.update_subresource(Subresource::Status, change)
    }

    /// Returns the write that applies `change` through `subresource`, or `None` if it changes
    /// nothing.
    #[must_use]
    pub fn update_subresource(
        &self,
        subresource: Subresource,
        change: impl FnOnce(&mut K),
    ) -> Option<Write> {
        let mut changed = K::clone(self);
        change(&mut changed);
        if changed == **self {
            return None;
        }
        let (before, after) = (to_json::<K>(self), to_json(&changed));
        if before == after {
            return None;
        }
        let mut object = self.object().value();
        apply_diff(&mut object, &before, after);
        Some(Write::Update { resource: self.object().resource.clone(), subresource, object })
    }

    /// Returns a `Normal` Event about this object.
    #[must_use]
    pub fn normal_event(
        &self,
        component: &'static str,
        reason: &'static str,
        message: String,
    ) -> Event {
        Event::normal_for(self.object(), component, reason, message)
    }

    /// Returns a `Warning` Event about this object.
    #[must_use]
    pub fn warning_event(
        &self,
        component: &'static str,
        reason: &'static str,
        message: String,
    ) -> Event {
        Event::warning_for(self.object(), component, reason, message)
    }
}

fn to_json<K: Kind>(object: &K) -> Value {
    serde_json::to_value(object).expect("an API object has only string keys")
}

/// Applies the difference between `before` and `after` to `stored`, of which `before` is a view.
fn apply_diff(stored: &mut Value, before: &Value, after: Value) {
    if *before == after {
        return;
    }
    match (stored, before, after) {
        (Value::Object(stored), Value::Object(before), Value::Object(after)) => {
            stored.retain(|name, _| after.contains_key(name) || !before.contains_key(name));
            for (name, value) in after {
                match (stored.get_mut(&name), before.get(&name)) {
                    (Some(stored), Some(before)) => apply_diff(stored, before, value),
                    _ => drop(stored.insert(name, value)),
                }
            }
        }
        (Value::Array(stored), Value::Array(before), Value::Array(after))
            if stored.len() == before.len() =>
        {
            let merge = |(position, item): (usize, Value)| {
                let Some(origin) = find_origin(before, position, &item) else { return item };
                let mut merged = stored[origin].clone();
                apply_diff(&mut merged, &before[origin], item);
                merged
            };
            let merged = after.into_iter().enumerate().map(merge).collect();
            *stored = merged;
        }
        (stored, _, after) => *stored = after,
    }
}

/// Returns the position in `before` of the list item that became `item`.
fn find_origin(before: &[Value], position: usize, item: &Value) -> Option<usize> {
    let key = ITEM_KEYS.into_iter().find(|key| item[*key].is_string());
    let has_same_key = |old: &Value| key.is_some_and(|key| old[key] == item[key]);
    if before.get(position).is_some_and(|old| old == item || has_same_key(old)) {
        return Some(position);
    }
    let searched = if before.len() <= MATCHED_ITEMS_MAX { before } else { &[] };
    searched.iter().position(|old| old == item).or_else(|| searched.iter().position(has_same_key))
}

/// Estimates the JSON size of a value without serializing it.
fn json_size(value: &Value) -> usize {
    // Quotes or brackets, and a separator.
    const PUNCTUATION: usize = 3;
    let field_size = |(name, value): (&String, &Value)| PUNCTUATION + name.len() + json_size(value);
    let content = match value {
        Value::String(text) => text.len(),
        Value::Array(items) => items.iter().map(json_size).sum(),
        Value::Object(fields) => fields.iter().map(field_size).sum(),
        Value::Null | Value::Bool(_) | Value::Number(_) => 2,
    };
    PUNCTUATION + content
}

#[cfg(test)]
mod tests {
    use std::{sync::Arc, time::Duration};

    use k8s_openapi::api::core::v1::{Pod, Service};
    use serde_json::json;
    use tripod_storage::KeyValue;

    use super::*;
    use crate::resources::{pods, services};

    fn stored(resource: &Resource, value: &Value) -> Arc<Object> {
        let value = value.to_string().into();
        let kv = KeyValue { value, mod_revision: 7, ..KeyValue::default() };
        Arc::new(Object::decode(resource, &Key::new("ns", "a"), &kv, Duration::ZERO).unwrap())
    }

    #[test]
    fn typed_update_preserves_what_the_type_does_not_represent() {
        let container = |name: &str| json!({ "name": name, "image": "old", "future": name });
        let mut value = json!({
            "metadata": {
                "name": "a", "labels": { "a": "1", "b": "2" }, "managedFields": [{ "manager": "m" }],
                "deletionTimestamp": "9999-12-31T23:59:59Z",
            },
            "spec": { "containers": [container("x"), container("y"), container("z")], "future": 1 },
            "status": { "conditions": [{ "type": "Ready", "status": "True", "lastProbeTime": null }] },
        });
        let pod = stored(pods(), &value).typed::<Pod>().unwrap();
        assert_eq!(pod.update(|_| {}), None);
        let write = pod.update(|pod| {
            pod.metadata.labels.as_mut().unwrap().remove("a");
            let containers = &mut pod.spec.as_mut().unwrap().containers;
            containers.remove(0);
            containers[1].image = Some("new".to_owned());
        });
        value["metadata"]["resourceVersion"] = "7".into();
        value["metadata"]["labels"] = json!({ "b": "2" });
        value["spec"]["containers"] = json!([container("y"), container("z")]);
        value["spec"]["containers"][1]["image"] = "new".into();
        let Some(Write::Update { mut object, .. }) = write else { panic!("{write:?}") };
        object.as_object_mut().unwrap().retain(|name, _| name != "apiVersion" && name != "kind");
        assert_eq!(object, value);
    }

    #[test]
    fn each_version_is_decoded_once_and_only_as_its_own_kind() {
        let service = stored(services(), &json!({ "metadata": { "name": "a" } }));
        let [first, second] = [(); 2].map(|()| service.typed::<Service>().unwrap());
        assert!(std::ptr::eq::<Service>(&*first, &*second));
        assert!(service.typed::<Pod>().is_none());
        let malformed = stored(services(), &json!({ "metadata": {}, "spec": { "ports": 1 } }));
        assert!(malformed.typed::<Service>().is_none());
    }
}
