//! Records Kubernetes Events. A repeated Event increments the count of the existing one.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use serde_json::{Value, json};
use tripod_kube_api::{
    meta::{child_object_mut, text},
    status::Status,
};

use super::Registry;
use crate::{object::Object, resources::events, strategy::Subresource};

/// Capacity of the deduplication cache, which is cleared when full.
const CORRELATOR_ENTRIES_MAX: usize = 4096;

/// A Kubernetes Event to be recorded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// Reference to the object that the Event is about.
    involved_object: Value,
    /// Whether the type is `Warning` instead of `Normal`.
    is_warning: bool,
    /// Machine-readable reason.
    reason: &'static str,
    /// Human-readable description.
    message: String,
    /// The reporting component.
    component: &'static str,
}

impl Event {
    /// Creates a `Normal` Event.
    #[must_use]
    pub fn normal(
        object: &Value,
        component: &'static str,
        reason: &'static str,
        message: String,
    ) -> Self {
        let involved_object = json!({
            "apiVersion": object["apiVersion"], "kind": object["kind"],
            "namespace": text(object, "metadata.namespace"), "name": text(object, "metadata.name"),
            "uid": text(object, "metadata.uid"),
        });
        Self { involved_object, is_warning: false, reason, message, component }
    }

    /// Creates a `Warning` Event.
    #[must_use]
    pub fn warning(
        object: &Value,
        component: &'static str,
        reason: &'static str,
        message: String,
    ) -> Self {
        Self { is_warning: true, ..Self::normal(object, component, reason, message) }
    }

    /// Creates a `Normal` Event about a cached object, without parsing it.
    #[must_use]
    pub fn normal_for(
        object: &Object,
        component: &'static str,
        reason: &'static str,
        message: String,
    ) -> Self {
        let involved_object = json!({
            "apiVersion": object.resource.api_version(), "kind": object.resource.kind,
            "namespace": *object.key.namespace, "name": *object.key.name, "uid": *object.uid,
        });
        Self { involved_object, is_warning: false, reason, message, component }
    }

    /// Creates a `Warning` Event about a cached object, without parsing it.
    #[must_use]
    pub fn warning_for(
        object: &Object,
        component: &'static str,
        reason: &'static str,
        message: String,
    ) -> Self {
        Self { is_warning: true, ..Self::normal_for(object, component, reason, message) }
    }

    /// Returns the namespace of the object that the Event is about.
    pub(crate) fn namespace(&self) -> &str {
        text(&self.involved_object, "namespace")
    }

    pub(crate) fn is_warning(&self) -> bool {
        self.is_warning
    }

    /// Returns the key that Events share if they differ only in their message.
    pub(crate) fn series_key(&self) -> String {
        format!("{}{}{}", self.involved_object["uid"], self.reason, self.component)
    }

    /// Shortens the message, which may quote user input, to at most `bytes`.
    pub(crate) fn truncated(mut self, bytes: usize) -> Self {
        if let Some(end) = (0..=bytes).rev().find(|end| self.message.is_char_boundary(*end)) {
            self.message.truncate(end);
            self.message.shrink_to_fit();
        }
        self
    }

    /// Returns the `SuccessfulCreate` Event for the controller of a new pod.
    #[must_use]
    pub fn pod_created(pod: &Value) -> Option<Self> {
        let owner = tripod_kube_api::meta::controller(pod).filter(|_| pod["kind"] == "Pod")?;
        let component = match text(owner, "kind") {
            "ReplicaSet" => "replicaset-controller",
            "DaemonSet" => "daemonset-controller",
            "Job" => "job-controller",
            "StatefulSet" => "statefulset-controller",
            _ => "replication-controller",
        };
        let mut involved_object = owner.clone();
        involved_object["metadata"] = json!({
            "namespace": text(pod, "metadata.namespace"), "name": owner["name"], "uid": owner["uid"],
        });
        let name = text(pod, "metadata.name");
        let text = match text(owner, "kind") {
            "StatefulSet" => {
                format!("create Pod {name} in StatefulSet {} successful", text(owner, "name"))
            }
            _ => format!("Created pod: {name}"),
        };
        Some(Self::normal(&involved_object, component, "SuccessfulCreate", text))
    }

    /// Returns the key that identifies duplicates of this Event.
    fn dedup_key(&self) -> String {
        format!("{}{}{}{}", self.involved_object["uid"], self.reason, self.component, self.message)
    }
}

/// Maps recent Events to their object names for deduplication.
#[derive(Clone, Debug, Default)]
pub(super) struct EventCorrelator(Arc<Mutex<CorrelatorState>>);

#[derive(Debug, Default)]
struct CorrelatorState {
    names: HashMap<String, String>,
    /// Unix time in the most recently generated name, in nanoseconds.
    last_nanos: u128,
}

impl EventCorrelator {
    /// Returns the name of an earlier duplicate, or a new name. Names include the time, because
    /// lists are sorted by name.
    fn event_name(&self, event: &Event, unix_time: Duration) -> String {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if state.names.len() >= CORRELATOR_ENTRIES_MAX {
            state.names.clear();
        }
        if let Some(existing) = state.names.get(&event.dedup_key()) {
            return existing.clone();
        }
        state.last_nanos = unix_time.as_nanos().max(state.last_nanos + 1);
        let name = format!("{}.{:016x}", text(&event.involved_object, "name"), state.last_nanos);
        state.names.insert(event.dedup_key(), name.clone());
        name
    }
}

impl Registry {
    /// Records an Event on a best-effort basis.
    pub async fn record_event(&self, event: &Event) {
        if let Err(error) = self.write_event(event).await {
            tracing::debug!(%error, reason = event.reason, "failed to record event");
        }
    }

    async fn write_event(&self, event: &Event) -> Result<(), Status> {
        let namespace = text(&event.involved_object, "namespace");
        let namespace = if namespace.is_empty() { "default" } else { namespace };
        let name = self.correlator.event_name(event, self.env.unix_time());
        let now = tripod_kube_api::time::format(self.env.now());
        if self.cache.object(events(), namespace, &name).is_some() {
            let increment = |old: &Value| {
                let mut new = old.clone();
                let count = old["count"].as_i64().unwrap_or(1) + 1;
                child_object_mut(&mut new, "metadata").remove("resourceVersion");
                new["count"] = count.into();
                new["lastTimestamp"] = now.clone().into();
                Ok(new)
            };
            self.update(events(), namespace, &name, Subresource::Main, false, increment).await?;
            return Ok(());
        }
        let object = json!({
            "metadata": { "name": name }, "involvedObject": event.involved_object, "count": 1,
            "type": if event.is_warning { "Warning" } else { "Normal" },
            "reason": event.reason, "message": event.message,
            "source": { "component": event.component }, "reportingComponent": event.component, "reportingInstance": "",
            "firstTimestamp": now, "lastTimestamp": now, "eventTime": null,
        });
        self.create(events(), namespace, object, false).await?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deduplicates_events_and_orders_names_by_time() {
        let (correlator, pod) =
            (EventCorrelator::default(), json!({ "metadata": { "name": "p", "uid": "u" } }));
        let name = |reason, nanos| {
            let event = Event::normal(&pod, "test", reason, "message".to_owned());
            correlator.event_name(&event, Duration::from_nanos(nanos))
        };
        let names = [name("First", 90), name("Second", 90), name("Third", 7), name("First", 100)];
        assert!(names[0] < names[1] && names[1] < names[2], "{names:?}");
        assert_eq!(names[3], names[0]);
    }
}
