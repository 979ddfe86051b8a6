//! Writes Events in the background and in order. A repeated Event increments the count of the first.

use std::{collections::HashMap, time::SystemTime};

use k8s_openapi::api::core::v1::{Event, EventSource, ObjectReference};
use kube::api::{ObjectMeta, Patch, PatchParams, PostParams};
use serde_json::json;
use tokio::sync::mpsc;

use super::{ApiError, Client, now, timestamp};

const COMPONENT: &str = "kubelet";
/// Maximum number of Events cached for deduplication. The cache is cleared when full.
const CACHE_MAX: usize = 1024;
/// Maximum number of Events queued for the API server. Further Events are dropped.
const QUEUE_MAX: usize = 1024;

/// Maps (object UID, reason, message) to the Event's name and count.
type Cache = HashMap<[Option<String>; 3], (String, u64)>;

impl Client {
    /// Records an Event for `object`, with `node` as its source.
    pub(crate) fn record(
        &self,
        object: ObjectReference,
        is_warning: bool,
        reason: &str,
        message: &str,
        node: &str,
    ) {
        let namespace = object.namespace.as_deref().filter(|namespace| !namespace.is_empty());
        // Lists are sorted by name, so a timestamp suffix keeps Events in order.
        let suffix = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos();
        let metadata = ObjectMeta {
            namespace: Some(namespace.unwrap_or("default").to_owned()),
            name: Some(format!("{}.{suffix:016x}", object.name.as_deref().unwrap_or_default())),
            ..ObjectMeta::default()
        };
        let (some, now) = (|text: &str| Some(text.to_owned()), Some(timestamp(now())));
        let event = Event {
            metadata,
            involved_object: object,
            type_: some(if is_warning { "Warning" } else { "Normal" }),
            reason: some(reason),
            message: Some(format!("{message:.0$}", 4 * crate::MESSAGE_CHARS_MAX)),
            count: Some(1),
            source: Some(EventSource { component: some(COMPONENT), host: some(node) }),
            reporting_component: some(COMPONENT),
            reporting_instance: some(node),
            first_timestamp: now.clone(),
            last_timestamp: now,
            ..Event::default()
        };
        if self.events.get_or_init(|| self.spawn_event_writer()).try_send(event).is_err() {
            tracing::debug!(reason, "event queue is full; dropping event");
        }
    }

    fn spawn_event_writer(&self) -> mpsc::Sender<Event> {
        let (sender, mut events) = mpsc::channel::<Event>(QUEUE_MAX);
        let client = self.clone();
        tokio::spawn(async move {
            let mut cache = Cache::new();
            while let Some(event) = events.recv().await {
                if cache.len() >= CACHE_MAX {
                    cache.clear();
                }
                if let Err(error) = client.write_event(&event, &mut cache).await {
                    tracing::debug!(%error, name = event.metadata.name, "failed to write event");
                }
            }
        });
        sender
    }

    /// Creates an Event, or increments the count of an identical earlier one.
    async fn write_event(&self, event: &Event, cache: &mut Cache) -> Result<(), ApiError> {
        let api = self.namespaced::<Event>(event.metadata.namespace.as_deref().unwrap_or_default());
        let key = [&event.involved_object.uid, &event.reason, &event.message].map(Clone::clone);
        if let Some((name, count)) = cache.get_mut(&key) {
            let patch = json!({ "count": *count + 1, "lastTimestamp": event.last_timestamp });
            let patched = api.patch(name, &PatchParams::default(), &Patch::Merge(&patch)).await;
            match patched.map_err(ApiError::from) {
                Err(error) if error.is_not_found() => {}
                result => {
                    *count += 1;
                    return result.map(drop);
                }
            }
        }
        api.create(&PostParams::default(), event).await?;
        cache.insert(key, (event.metadata.name.clone().unwrap_or_default(), 1));
        Ok(())
    }
}
