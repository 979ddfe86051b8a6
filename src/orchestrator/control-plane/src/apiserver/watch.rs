//! The watch handler: sends the initial state, then streams changes.
//!
//! A watch is a cursor into the watch cache that advances only as the client reads. A client that
//! falls too far behind gets an `Expired` error and must relist.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::stream;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep_until};
use tripod_kube_api::{convert, kinds::Resource, status::Status, table};
use tripod_storage::Revision;

use super::{
    ApiServer, RequestContext,
    read::Filter,
    response::{Accepts, Content, Format, Reply, build_table, partial_metadata, row},
    target::{Query, Target},
};
use crate::{
    cache::{Change, TooOld, Watch},
    object::Object,
    settings::Environment,
};

/// Interval between bookmark events.
const BOOKMARK_INTERVAL: Duration = Duration::from_secs(60);
/// Timeout for watches without `timeoutSeconds`, so that clients rebalance across members.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(3600);
/// Upper bound on `timeoutSeconds`, which could otherwise overflow an `Instant`.
const TIMEOUT_MAX: Duration = Duration::from_secs(365 * 24 * 3600);
/// Target size of one chunk of events.
const CHUNK_BYTES: usize = 64 << 10;

/// Encodes watch events in the negotiated format.
struct EventEncoder {
    resource: Resource,
    format: Format,
    with_object: bool,
    env: Arc<dyn Environment>,
    /// Only the first table includes column definitions.
    columns_sent: bool,
}

/// State of an active watch.
struct WatchStream {
    filter: Filter,
    encoder: EventEncoder,
    watch: Watch,
    pending: VecDeque<Arc<Change>>,
    /// Encoded events to send before any change.
    initial_events: Option<Vec<u8>>,
    /// Time of the next bookmark, and the bookmark interval.
    bookmarks: Option<(Instant, Duration)>,
    deadline: Instant,
    is_done: bool,
}

impl ApiServer {
    pub(super) async fn watch(
        &self,
        target: &Target,
        ctx: &RequestContext,
    ) -> Result<Reply, Status> {
        let query = &ctx.query;
        let filter = Filter::from_request(target, query)?;
        let accepts = Accepts::from_headers(&ctx.headers);
        if accepts.format == Format::Unsupported {
            return Err(Status::not_acceptable());
        }
        let mut encoder = EventEncoder {
            resource: target.resource.clone(),
            format: accepts.format,
            with_object: query.get("includeObject") == "Object",
            env: Arc::clone(&self.registry.env),
            columns_sent: false,
        };
        let timeout =
            query.number("timeoutSeconds")?.and_then(|seconds| u64::try_from(seconds).ok());
        let timeout =
            timeout.filter(|seconds| *seconds > 0).map_or(TIMEOUT_DEFAULT, Duration::from_secs);
        let send_initial_events = query.is_true("sendInitialEvents");
        let start_revision = query.number("resourceVersion")?.unwrap_or(0);
        let mut initial_events = Vec::new();
        let after = if start_revision == 0 || send_initial_events {
            let list = Query::parse(if query.get("resourceVersion") == "0" {
                "resourceVersion=0"
            } else {
                ""
            });
            let collection = Target { name: String::new(), ..target.clone() };
            let page = self.read_page(&collection, &list, &filter).await?;
            for object in &page.objects {
                encoder.event("ADDED", object, object.revision, &mut initial_events);
            }
            if send_initial_events {
                encoder.bookmark(page.revision, true, &mut initial_events);
            }
            page.revision
        } else {
            start_revision
        };
        let mut watch = self.registry.cache.watch(&target.resource, after);
        // As in Kubernetes, an expired resource version is reported in the stream.
        let (pending, is_done) = match watch.try_next() {
            Ok(pending) => (pending, false),
            Err(error) => {
                initial_events = expired_event(&error);
                (Vec::new(), true)
            }
        };
        let now = Instant::now();
        let watch_stream = WatchStream {
            filter,
            encoder,
            watch,
            pending: pending.into(),
            initial_events: (!initial_events.is_empty()).then_some(initial_events),
            bookmarks: query
                .is_true("allowWatchBookmarks")
                .then_some((now + BOOKMARK_INTERVAL, BOOKMARK_INTERVAL)),
            deadline: now + timeout.min(TIMEOUT_MAX),
            is_done,
        };
        let chunks = stream::unfold(watch_stream, |mut watch_stream| async {
            let chunk = watch_stream.next().await?;
            Some((Ok(Frame::data(Bytes::from(chunk))), watch_stream))
        });
        let body = StreamBody::new(chunks).boxed_unsync();
        Ok(Reply::new(Content::Stream { content_type: "application/json", body }))
    }
}

impl WatchStream {
    /// Returns the next non-empty chunk of events, or `None` when the watch is over.
    async fn next(&mut self) -> Option<Vec<u8>> {
        if let Some(initial_events) = self.initial_events.take() {
            return Some(initial_events);
        }
        loop {
            if self.is_done {
                return None;
            }
            let chunk = self.encode_pending();
            if !chunk.is_empty() {
                return Some(chunk);
            }
            let (bookmark, interval) = self.bookmarks.unwrap_or((self.deadline, Duration::ZERO));
            tokio::select! {
                biased;
                changes = self.watch.next() => match changes {
                    Ok(changes) => self.pending.extend(changes),
                    Err(error) => {
                        self.is_done = true;
                        return Some(expired_event(&error));
                    }
                },
                () = sleep_until(self.deadline) => self.is_done = true,
                () = sleep_until(bookmark), if self.bookmarks.is_some() => {
                    self.bookmarks = Some((Instant::now() + interval, interval));
                    let mut chunk = Vec::new();
                    self.encoder.bookmark(self.watch.revision(), false, &mut chunk);
                    return Some(chunk);
                }
            }
        }
    }

    /// Encodes up to one chunk of the pending changes that match the filter.
    fn encode_pending(&mut self) -> Vec<u8> {
        let mut chunk = Vec::new();
        while chunk.len() < CHUNK_BYTES
            && let Some(change) = self.pending.pop_front()
        {
            let matching = |object: &Option<Arc<Object>>| {
                object.as_ref().filter(|object| self.filter.matches(object)).cloned()
            };
            match (matching(&change.old), matching(&change.new)) {
                (None, Some(new)) => self.encoder.event("ADDED", &new, change.revision, &mut chunk),
                (Some(_), Some(new)) => {
                    self.encoder.event("MODIFIED", &new, change.revision, &mut chunk)
                }
                // The object's last state, with the revision of the deletion.
                (Some(old), None) => {
                    self.encoder.event("DELETED", &old, change.revision, &mut chunk)
                }
                (None, None) => {}
            }
        }
        chunk
    }
}

/// Encodes the final error event that makes the client relist.
fn expired_event(error: &TooOld) -> Vec<u8> {
    json_line(&json!({ "type": "ERROR", "object": Status::expired(error.to_string()).to_json() }))
}

fn json_line(event: &Value) -> Vec<u8> {
    let mut line = event.to_string().into_bytes();
    line.push(b'\n');
    line
}

impl EventEncoder {
    fn event(&mut self, event_type: &str, object: &Object, revision: Revision, out: &mut Vec<u8>) {
        if self.format == Format::Full && !convert::needs_conversion(&self.resource) {
            out.extend_from_slice(format!("{{\"type\":\"{event_type}\",\"object\":").as_bytes());
            object.write_json(revision, out);
            out.extend_from_slice(b"}\n");
            return;
        }
        let mut value = convert::from_storage(&self.resource, object.value());
        value["metadata"]["resourceVersion"] = revision.to_string().into();
        let rendered = if self.format == Format::Full {
            value
        } else if self.format == Format::Metadata {
            partial_metadata(&value)
        } else {
            let columns = self.columns();
            let rows = vec![row(&self.resource, &value, self.env.now(), self.with_object)];
            build_table(json!({ "resourceVersion": revision.to_string() }), columns, rows)
        };
        out.extend(json_line(&json!({ "type": event_type, "object": rendered })));
    }

    fn columns(&mut self) -> Value {
        if std::mem::replace(&mut self.columns_sent, true) {
            Value::Null
        } else {
            table::columns(&self.resource)
        }
    }

    fn bookmark(&mut self, revision: Revision, ends_initial_events: bool, out: &mut Vec<u8>) {
        let mut metadata =
            json!({ "resourceVersion": revision.to_string(), "creationTimestamp": null });
        if ends_initial_events {
            metadata["annotations"] = json!({ "k8s.io/initial-events-end": "true" });
        }
        let object = match self.format {
            Format::Table => {
                let columns = self.columns();
                let embedded = json!({ "kind": self.resource.kind, "apiVersion": self.resource.api_version(), "metadata": metadata });
                let row = json!({ "cells": [], "object": embedded });
                build_table(metadata, columns, vec![row])
            }
            Format::Metadata => partial_metadata(&json!({ "metadata": metadata })),
            _ => {
                json!({ "kind": self.resource.kind, "apiVersion": self.resource.api_version(), "metadata": metadata })
            }
        };
        out.extend(json_line(&json!({ "type": "BOOKMARK", "object": object })));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        cache::WatchCache, resources::pods, settings::tests::FakeEnvironment, store::WatchEvent,
    };

    #[tokio::test]
    async fn idle_watch_receives_bookmarks() {
        let encoder = EventEncoder {
            resource: pods().clone(),
            format: Format::Full,
            with_object: false,
            env: Arc::new(FakeEnvironment::default()),
            columns_sent: false,
        };
        let (now, interval) = (Instant::now(), Duration::from_millis(50));
        let cache = Arc::new(WatchCache::default());
        cache.apply(WatchEvent::List { revision: 7, kvs: Vec::new() }, Duration::ZERO);
        let mut watch_stream = WatchStream {
            filter: Filter::default(),
            encoder,
            watch: cache.watch(pods(), 7),
            pending: VecDeque::new(),
            initial_events: None,
            bookmarks: Some((now + interval, interval)),
            deadline: now + interval * 5 / 2,
            is_done: false,
        };
        for number in 1..=2 {
            let chunk = watch_stream.next().await.expect("a bookmark");
            let event: Value = serde_json::from_slice(&chunk).unwrap();
            assert_eq!(
                (&event["type"], &event["object"]["kind"]),
                (&"BOOKMARK".into(), &"Pod".into())
            );
            assert!(event["object"]["metadata"]["resourceVersion"].is_string(), "{event}");
            assert!(now.elapsed() >= interval * number, "{:?}", now.elapsed());
        }
        assert_eq!(watch_stream.next().await, None, "watch timed out");
    }
}
