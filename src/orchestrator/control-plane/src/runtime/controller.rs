//! The controller interface: declare the inputs, and reconcile one key.
//!
//! A controller has no I/O, clock or randomness. It maps a snapshot to a [`Plan`], so it can be
//! tested without a runtime. `crate::runtime::manager` queues the keys and performs the writes.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use k8s_openapi::{
    apimachinery::pkg::apis::meta::v1::{LabelSelector, Time},
    jiff::Timestamp,
};
use tripod_kube_api::{selector::Selector, status::Status};

pub use super::{plan::Plan, watches::Watches, write::Write};
pub use crate::{
    cache::{Change, index::Index, lister::Lister, snapshot::Snapshot},
    object::{
        Key,
        typed::{Kind, Typed},
    },
    registry::{Event, PodBinding},
};

/// The current time during a reconcile.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Now {
    /// Unix seconds, as used in object timestamps.
    pub seconds: i64,
    /// This member's monotonic clock, comparable with [`crate::object::Object::observed_at`].
    pub monotonic: Duration,
}

impl Now {
    /// Returns the current time as an object timestamp.
    #[must_use]
    pub fn time(self) -> Time {
        Time(Timestamp::from_second(self.seconds).unwrap_or(Timestamp::MAX))
    }

    /// Returns the time until `unix_seconds`, or zero if that has passed. Never overflows.
    #[must_use]
    pub fn until(self, unix_seconds: i64) -> Duration {
        Duration::from_secs(unix_seconds.saturating_sub(self.seconds).max(0).unsigned_abs())
    }
}

/// Returns a timestamp in Unix seconds.
#[must_use]
pub fn unix_seconds(time: &Time) -> i64 {
    time.0.as_second()
}

/// Converts a `LabelSelector`. Returns `None`, which selects nothing, if it is absent or invalid.
#[must_use]
pub fn label_selector(selector: Option<&LabelSelector>) -> Option<Selector> {
    Selector::from_label_selector(&serde_json::to_value(selector?).ok()?)
}

/// Converts a plain label map, as used by Services and ReplicationControllers.
#[must_use]
pub fn map_selector(labels: &BTreeMap<String, String>) -> Selector {
    Selector::from_labels(
        &labels.iter().map(|(key, value)| (key.as_str(), value.as_str())).collect(),
    )
}

/// A control loop that moves the observed state toward the desired state.
///
/// After a plan with writes, its key is always reconciled again, but not before all of the writes
/// have finished and the snapshot includes those that succeeded. Failures are retried with
/// exponential backoff. A panic backs off the key and is reported as an Event.
pub trait Controller {
    /// Returns the name used in logs, metrics and Events.
    fn name(&self) -> &'static str;

    /// Declares the controller's inputs. Called once.
    fn watches(&self) -> Watches;

    /// Computes the plan for `key`. All controllers share a thread, so split work that takes more
    /// than about 20 ms with [`Plan::enqueue`].
    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, now: Now) -> Plan;

    /// Returns a plan that reports a rejected write for `key`. Not called for conflicts. For a
    /// rejected create, the status details have the `verb` `create` and the plural `kind`.
    fn on_write_rejected(
        &mut self,
        _key: &Key,
        _snapshot: &Snapshot,
        _now: Now,
        _status: &Status,
    ) -> Plan {
        Plan::default()
    }

    /// Updates the controller's own state and returns the keys to enqueue. Receives the changes
    /// declared with [`Watches::observes`] in order, each after it was applied to `snapshot`.
    fn observe(&mut self, _change: &Change, _snapshot: &Snapshot) -> Vec<Key> {
        Vec::new()
    }

    /// Drops all state derived from changes. Every existing object is then delivered again as a
    /// creation, with the kinds in no particular order. Called when the controller starts, when it
    /// has missed changes, and after it has panicked.
    fn reset(&mut self) {}
}

/// Creates a new controller each time this member becomes leader.
pub type ControllerFactory = Arc<dyn Fn() -> Box<dyn Controller> + Send + Sync>;
