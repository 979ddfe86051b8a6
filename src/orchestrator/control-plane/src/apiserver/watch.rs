//! The watch handler: sends the initial state, then streams changes.
//!
//! A watch is a cursor into the watch cache that advances only as the client reads. A client that
//! falls too far behind gets an `Expired` error and must relist.

use std::{
    collections::VecDeque,
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use futures::stream;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep_until};
use tripod_kube_api::{convert, kinds::Resource, protobuf, status::Status, table};
use tripod_storage::Revision;

use super::{
    ApiServer, RequestContext,
    custom::convert_changes,
    filters::contain_stream,
    list_options::{ListOptions, Version, WatchOptions},
    negotiation::{Accepts, Format, Style},
    network_view,
    read::Filter,
    response::{Content, Reply},
    streams,
    target::Target,
};
use crate::{
    cache::{Change, TooOld, Watch},
    object::Object,
    registry::Registry,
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
const PROTOBUF_STREAM: &str = "application/vnd.kubernetes.protobuf;stream=watch";

/// Encodes watch events in the negotiated format.
struct EventEncoder {
    resource: Resource,
    accepts: Accepts,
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
    /// Converts the changes of a custom resource.
    converter: Option<Box<Registry>>,
    /// Objects to send before any change. They are encoded only as the client reads, and are held
    /// weakly, so that a stalled client does not retain versions that have left the cache.
    initial_objects: std::vec::IntoIter<Weak<Object>>,
    /// Keeps alive those initial objects that were read from the store instead.
    uncached_objects: Vec<Arc<Object>>,
    /// The revision of the bookmark that follows them, if the client asked for it.
    initial_bookmark: Option<Revision>,
    /// Time of the next bookmark, and the bookmark interval.
    bookmarks: Option<(Instant, Duration)>,
    deadline: Instant,
    /// The size from which a chunk takes no further event. A websocket message has only one.
    chunk_bytes: usize,
    is_done: bool,
}

impl ApiServer {
    pub(super) async fn watch(
        &self,
        target: &Target,
        ctx: RequestContext,
    ) -> Result<Reply, Status> {
        let (filter, options) =
            (Filter::from_request(target, &ctx.query)?, WatchOptions::parse(&ctx.query)?);
        let mut accepts = ctx.accepts;
        accepts.format = network_view::negotiate(target, &ctx);
        if accepts.style == Style::Yaml {
            return Err(Status::not_acceptable());
        }
        let (is_protobuf, is_websocket) =
            (accepts.style == Style::Protobuf, streams::is_websocket(&ctx.headers));
        let encoder = EventEncoder {
            resource: target.resource.clone(),
            accepts,
            env: Arc::clone(&self.registry.env),
            columns_sent: false,
        };
        let (after, initial_objects) = match options.version {
            version if options.sends_state => {
                let list = ListOptions { version, ..ListOptions::default() };
                let page = self.read_page(target, &list, &filter).await?;
                (page.revision, page.objects)
            }
            Version::NotOlderThan(revision) => (revision, Vec::new()),
            _ => (self.read_revision().await?, Vec::new()),
        };
        let scope = filter.scope(&target.resource);
        let watch = self.registry.cache.watch_scope(&target.resource, scope, after);
        let now = Instant::now();
        let watch_stream = WatchStream {
            filter,
            encoder,
            watch,
            pending: VecDeque::new(),
            converter: target.resource.is_custom().then(|| Box::new(self.registry.clone())),
            initial_objects: initial_objects
                .iter()
                .map(Arc::downgrade)
                .collect::<Vec<_>>()
                .into_iter(),
            uncached_objects: initial_objects
                .into_iter()
                .filter(|object| Arc::strong_count(object) == 1)
                .collect(),
            initial_bookmark: (options.sends_state && options.has_bookmarks).then_some(after),
            bookmarks: options
                .has_bookmarks
                .then_some((now + BOOKMARK_INTERVAL, BOOKMARK_INTERVAL)),
            deadline: now + options.timeout.unwrap_or(TIMEOUT_DEFAULT).min(TIMEOUT_MAX),
            chunk_bytes: if is_websocket { 1 } else { CHUNK_BYTES },
            is_done: false,
        };
        let chunks = stream::unfold(watch_stream, move |mut watch_stream| async move {
            let mut chunk = watch_stream.next().await?;
            if is_protobuf {
                chunk = to_protobuf(&chunk)?;
                // A message needs no length prefix.
                chunk.drain(..if is_websocket { size_of::<u32>() } else { 0 });
            }
            Some((Ok(Frame::data(Bytes::from(chunk))), watch_stream))
        });
        let body = StreamBody::new(chunks).boxed_unsync();
        if is_websocket {
            let events = contain_stream(body, ctx.flow.clone(), true, None);
            return streams::send_events(ctx, events, is_protobuf);
        }
        let content_type = if is_protobuf { PROTOBUF_STREAM } else { "application/json" };
        Ok(Reply::new(Content::Stream { content_type, body }))
    }
}

impl WatchStream {
    /// Returns the next non-empty chunk of events, or `None` when the watch is over.
    async fn next(&mut self) -> Option<Vec<u8>> {
        while !self.is_done {
            let chunk = self.encode_pending();
            if !chunk.is_empty() {
                return Some(chunk);
            }
            let (bookmark, interval) = self.bookmarks.unwrap_or((self.deadline, Duration::ZERO));
            let mut is_bookmark_due = false;
            tokio::select! {
                biased;
                () = sleep_until(self.deadline) => self.is_done = true,
                () = sleep_until(bookmark), if self.bookmarks.is_some() => is_bookmark_due = true,
                () = self.watch.changed() => {}
            }
            // An idle watch also advances here, so that its bookmark has a recent revision.
            match self.watch.read() {
                Ok((changes, _)) if self.converter.is_none() => self.pending.extend(changes),
                Ok((changes, _)) => {
                    if let Err(error) = Box::pin(self.convert(&changes)).await {
                        self.is_done = true;
                        return Some(error_event(&error));
                    }
                }
                Err(error) => {
                    self.is_done = true;
                    // As in Kubernetes, an expired resource version is reported in the stream.
                    return (!self.watch.is_resource_removed()).then(|| expired_event(&error));
                }
            }
            if is_bookmark_due {
                self.bookmarks = Some((Instant::now() + interval, interval));
                let mut chunk = Vec::new();
                let undelivered = self.pending.front().map(|change| change.revision - 1);
                self.encoder.bookmark(
                    undelivered.unwrap_or(self.watch.revision()),
                    false,
                    &mut chunk,
                );
                return Some(chunk);
            }
        }
        None
    }

    /// Queues the changes of a custom resource as its current definition presents them.
    async fn convert(&mut self, changes: &[Arc<Change>]) -> Result<(), Status> {
        let Some(registry) = &self.converter else { return Ok(()) };
        let (catalog, resource) = (registry.cache.catalog(), &mut self.encoder.resource);
        // The last changes of a deleted definition are presented by that definition.
        if catalog.get(resource.id).is_some() {
            let current = catalog.find(&resource.group, &resource.version, &resource.plural);
            *resource = current.ok_or_else(Status::no_such_path)?.clone();
        }
        self.pending.extend(convert_changes(registry, resource, changes, &self.filter).await?);
        Ok(())
    }

    /// Encodes up to one chunk of the initial objects and of the pending changes that match the
    /// filter.
    fn encode_pending(&mut self) -> Vec<u8> {
        let mut chunk = Vec::new();
        for object in self.initial_objects.by_ref() {
            let Some(object) = object.upgrade() else {
                // The change that replaced it has been evicted, so the watch has expired.
                self.is_done = true;
                let error =
                    TooOld { requested: self.watch.revision(), oldest: self.watch.revision() + 1 };
                chunk.extend(expired_event(&error));
                return chunk;
            };
            self.encoder.event("ADDED", &object, object.revision, &mut chunk);
            if chunk.len() >= self.chunk_bytes {
                return chunk;
            }
        }
        (self.initial_objects, self.uncached_objects) = Default::default();
        if let Some(revision) = self.initial_bookmark.take() {
            self.encoder.bookmark(revision, true, &mut chunk);
        }
        while chunk.len() < self.chunk_bytes
            && let Some(change) = self.pending.pop_front()
        {
            let matching = |object: &Option<Arc<Object>>| {
                object.as_ref().filter(|object| self.filter.matches(object)).cloned()
            };
            let (old, new) = (matching(&change.old), matching(&change.new));
            if let Some(object) = old.iter().chain(&new).find(|object| object.is_unreadable()) {
                // Status 410 makes the client list again, which fails while the object is unreadable.
                self.is_done = true;
                chunk.extend(error_event(&Status::expired(object.unreadable_error().message)));
                return chunk;
            }
            match (old, new) {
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
    error_event(&Status::expired(error.to_string()))
}

fn error_event(status: &Status) -> Vec<u8> {
    json_line(&json!({ "type": "ERROR", "object": status.to_json() }))
}

/// Converts a chunk of JSON events to protobuf frames.
fn to_protobuf(chunk: &[u8]) -> Option<Vec<u8>> {
    let mut frames = Vec::new();
    for event in serde_json::Deserializer::from_slice(chunk).into_iter::<Value>() {
        frames.extend(protobuf::encode_event(&event.ok()?)?);
    }
    Some(frames)
}

fn json_line(event: &Value) -> Vec<u8> {
    let mut line = event.to_string().into_bytes();
    line.push(b'\n');
    line
}

impl EventEncoder {
    fn event(&mut self, event_type: &str, object: &Object, revision: Revision, out: &mut Vec<u8>) {
        if self.accepts.format == Format::Full && !convert::needs_conversion(&self.resource) {
            out.extend_from_slice(format!("{{\"type\":\"{event_type}\",\"object\":").as_bytes());
            object.write_json(revision, out);
            out.extend_from_slice(b"}\n");
            return;
        }
        let mut value = convert::from_storage(&self.resource, object.value());
        value["metadata"]["resourceVersion"] = revision.to_string().into();
        let rendered = match self.accepts.format {
            Format::Metadata => self.accepts.partial_metadata(&value),
            Format::NetworkView => network_view::render(&value),
            Format::Table => {
                let columns = self.columns();
                let rows = vec![self.accepts.row(&self.resource, &value, self.env.now())];
                self.accepts.table(
                    json!({ "resourceVersion": revision.to_string() }),
                    columns,
                    rows,
                )
            }
            _ => value,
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
        let object = match self.accepts.format {
            Format::Table => {
                let columns = self.columns();
                let embedded = json!({ "kind": self.resource.kind, "apiVersion": self.resource.api_version(), "metadata": metadata });
                let row = json!({ "cells": [], "object": embedded });
                self.accepts.table(metadata, columns, vec![row])
            }
            Format::Metadata => self.accepts.partial_metadata(&json!({ "metadata": metadata })),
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
            accepts: Accepts::default(),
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
            converter: None,
            initial_objects: Vec::new().into_iter(),
            uncached_objects: Vec::new(),
            initial_bookmark: None,
            bookmarks: Some((now + interval, interval)),
            deadline: now + Duration::from_secs(600),
            chunk_bytes: CHUNK_BYTES,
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
        watch_stream.deadline = now;
        assert_eq!(watch_stream.next().await, None, "watch timed out");
    }
}
