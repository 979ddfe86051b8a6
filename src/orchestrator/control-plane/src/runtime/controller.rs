//! The controller interface: map a change to keys, and reconcile one key.
//!
//! Both are pure functions of a snapshot, so they can be tested without a runtime.
//! [`crate::runtime::manager`] queues the keys and performs the writes.

use std::{sync::Arc, time::Duration};

use serde_json::Value;
use tripod_kube_api::{kinds::Resource, status::Status};

use crate::{
    cache::{Change, snapshot::Snapshot},
    object::{Key, Object},
    registry::Event,
    strategy::{DeleteOptions, Subresource},
};

/// The current time during a reconcile.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Now {
    /// Unix seconds, as used in object timestamps.
    pub seconds: i64,
    /// This member's monotonic clock, comparable with [`Object::observed_at`].
    pub monotonic: Duration,
}

/// A write computed from a snapshot. It succeeds only if the object has not changed since.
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
}

impl Write {
    /// Deletes an object with background propagation.
    #[must_use]
    pub fn delete(object: &Object) -> Self {
        Self::Delete {
            resource: object.resource.clone(),
            key: object.key.clone(),
            uid: object.uid.to_string(),
            options: DeleteOptions { grace_s: None, propagation: Some("Background".to_owned()) },
        }
    }

    /// Updates the status of an object.
    #[must_use]
    pub fn status(object: &Object, value: Value) -> Self {
        Self::Update {
            resource: object.resource.clone(),
            subresource: Subresource::Status,
            object: value,
        }
    }

    /// Updates an object, except for its status.
    #[must_use]
    pub fn update(object: &Object, value: Value) -> Self {
        Self::Update {
            resource: object.resource.clone(),
            subresource: Subresource::Main,
            object: value,
        }
    }

    /// Returns the approximate JSON size of the object that this write holds, if any.
    pub(crate) fn object_size(&self) -> Option<usize> {
        match self {
            Self::Create { object, .. } | Self::Update { object, .. } => Some(json_size(object)),
            Self::Delete { .. } | Self::Bind { .. } => None,
        }
    }
}

/// Estimates the JSON size of a value without serializing it.
pub(crate) fn json_size(value: &Value) -> usize {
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

/// The result of reconciling one key.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Plan {
    /// Writes to perform. They may run concurrently.
    pub writes: Vec<Write>,
    /// Events to record.
    pub events: Vec<Event>,
    /// Delay after which the key is reconciled again even if nothing changes.
    pub requeue_delay: Option<Duration>,
}

impl From<Vec<Write>> for Plan {
    fn from(writes: Vec<Write>) -> Self {
        Self { writes, ..Self::default() }
    }
}

impl Plan {
    /// Requeues the key after `delay`, unless an earlier requeue is already set.
    pub fn requeue_after(&mut self, delay: Duration) {
        self.requeue_delay = Some(self.requeue_delay.map_or(delay, |existing| existing.min(delay)));
    }
}

/// A control loop that moves the observed state toward the desired state.
pub trait Controller {
    /// Returns the name used in logs.
    fn name(&self) -> &'static str;

    /// Returns the keys affected by a change. The objects need not exist.
    fn keys_to_reconcile(&self, change: &Change, snapshot: &Snapshot) -> Vec<Key>;

    /// Computes the plan for `key`. Called again once the plan's writes have been observed.
    fn reconcile(&self, key: &Key, snapshot: &Snapshot, now: Now) -> Plan;

    /// Returns a plan that reports a rejected write for `key`. The write itself is retried with
    /// exponential backoff.
    fn on_write_rejected(
        &self,
        _key: &Key,
        _snapshot: &Snapshot,
        _now: Now,
        _status: &Status,
    ) -> Plan {
        Plan::default()
    }
}

/// Creates a new controller each time this member becomes leader.
pub type ControllerFactory = Arc<dyn Fn() -> Box<dyn Controller> + Send + Sync>;

/// Returns the key of the changed object if it is of type `resource`.
#[must_use]
pub fn key_if_kind(change: &Change, resource: &Resource) -> Option<Key> {
    let object = change.object();
    object.resource.is(resource).then(|| object.key.clone())
}

/// Returns the keys of the changed object's old and new controlling owners of type `resource`.
#[must_use]
pub fn owner_keys(change: &Change, resource: &Resource) -> Vec<Key> {
    let mut keys = Vec::new();
    for object in [&change.old, &change.new].into_iter().flatten() {
        if let Some(owner) = object.controller().filter(|owner| *owner.kind == *resource.kind) {
            keys.push(Key::new(&object.key.namespace, &owner.name));
        }
    }
    keys.dedup();
    keys
}
