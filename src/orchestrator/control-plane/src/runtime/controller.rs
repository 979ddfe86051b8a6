//! What a controller is: it names the objects that a change concerns, and says what is to be done about one.
//!
//! Both are plain functions of the state, so they are tested without a runtime; [`crate::runtime::manager`] does the rest.

use std::{sync::Arc, time::Duration};

use serde_json::Value;
use tripod_kube_api::{kinds::Resource, status::Status};

use crate::{
    cache::{Change, snapshot::Snapshot},
    object::{Key, Object},
    registry::Event,
    strategy::{DeleteOptions, Subresource},
};

/// The time at which something is decided.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Now {
    /// Seconds since 1970, as objects have them.
    pub seconds: i64,
    /// This member's own time, as [`Object::seen`] has it.
    pub monotonic: Duration,
}

/// One write, decided on a state; it is made only if the object is still as it was there.
#[derive(Clone, Debug, PartialEq)]
pub enum Write {
    /// A new object.
    Create {
        /// Its kind.
        resource: &'static Resource,
        /// Its namespace; empty for one of the cluster.
        namespace: String,
        /// The object.
        object: Value,
    },
    /// A changed one, with the revision that it was made of.
    Update {
        /// Its kind.
        resource: &'static Resource,
        /// Which part of it changes.
        subresource: Subresource,
        /// The object.
        object: Value,
    },
    /// One that is to go.
    Delete {
        /// Its kind.
        resource: &'static Resource,
        /// Its place.
        key: Key,
        /// Its uid: another one of that name stays.
        uid: String,
        /// How.
        options: DeleteOptions,
    },
    /// A pod that gets its node.
    Bind {
        /// Its place.
        key: Key,
        /// Its uid.
        uid: String,
        /// The node.
        node: String,
    },
}

impl Write {
    /// Deletes an object at once, its dependents after it.
    #[must_use]
    pub fn delete(object: &Object) -> Self {
        Self::Delete {
            resource: object.resource,
            key: object.key.clone(),
            uid: object.uid.to_string(),
            options: DeleteOptions { grace_s: None, propagation: Some("Background".to_owned()) },
        }
    }

    /// Changes the status of an object.
    #[must_use]
    pub fn status(object: &Object, value: Value) -> Self {
        Self::Update { resource: object.resource, subresource: Subresource::Status, object: value }
    }

    /// Changes everything but the status of an object.
    #[must_use]
    pub fn update(object: &Object, value: Value) -> Self {
        Self::Update { resource: object.resource, subresource: Subresource::Main, object: value }
    }
}

/// What is to be done about one object.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Plan {
    /// Writes that may all be made at once.
    pub writes: Vec<Write>,
    /// What people should hear of.
    pub events: Vec<Event>,
    /// Look again after this time, even if nothing changes.
    pub requeue_delay: Option<Duration>,
}

impl From<Vec<Write>> for Plan {
    fn from(writes: Vec<Write>) -> Self {
        Self { writes, ..Self::default() }
    }
}

impl Plan {
    /// Looks again after the shorter of two times.
    pub fn requeue_after(&mut self, delay: Duration) {
        self.requeue_delay = Some(self.requeue_delay.map_or(delay, |existing| existing.min(delay)));
    }
}

/// See the module.
pub trait Controller {
    /// Its name, for the log.
    fn name(&self) -> &'static str;

    /// The objects to look at again after a change; they need not exist.
    fn keys_to_reconcile(&self, change: &Change, snapshot: &Snapshot) -> Vec<Key>;

    /// What is to be done about an object, in this state. Asked again after its writes are seen.
    fn reconcile(&self, key: &Key, snapshot: &Snapshot, now: Now) -> Plan;

    /// What is to be said of an object when a write for it was refused. That write is tried again by itself, later each
    /// time.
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

/// Makes a controller, anew for each time that this member leads.
pub type ControllerFactory = Arc<dyn Fn() -> Box<dyn Controller> + Send + Sync>;

/// The key of the changed object, if it is of a kind.
#[must_use]
pub fn key_if_kind(change: &Change, resource: &Resource) -> Option<Key> {
    let object = change.object();
    (object.resource.kind == resource.kind && object.resource.group == resource.group)
        .then(|| object.key.clone())
}

/// The keys of those that control the changed object, before and after, if they are of a kind.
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
