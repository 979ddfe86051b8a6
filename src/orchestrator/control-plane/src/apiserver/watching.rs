//! Watches: what is there, then every change, for as long as the client listens.
//!
//! A watch is a position in the hub. A client that does not read is not read for either: when it comes back too late,
//! it is told to list again.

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
    Api, Exchange,
    answer::{Accepts, Content, Form, Reply, metadata_of, row, table_of},
    reading::Filter,
    target::{Query, Target},
};
use crate::{
    cache::{Change, TooOld, Watch},
    object::Object,
    settings::Surroundings,
};

/// Time between two bookmarks.
const BOOKMARK_INTERVAL: Duration = Duration::from_secs(60);
/// A watch without a time of its own ends after this, so that clients spread over the members again.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(3600);
/// Upper bound on `timeoutSeconds`, which could otherwise overflow an `Instant`.
const TIMEOUT_MAX: Duration = Duration::from_secs(365 * 24 * 3600);
/// Bytes of events sent in one piece.
const PIECE_BYTES: usize = 64 << 10;

/// How events are written.
struct Writer {
    resource: &'static Resource,
    form: Form,
    with_object: bool,
    surroundings: Arc<dyn Surroundings>,
    /// Column definitions go with the first table alone.
    has_columns: bool,
}

/// One watch on its way.
struct Running {
    filter: Filter,
    writer: Writer,
    watch: Watch,
    waiting: VecDeque<Arc<Change>>,
    /// What comes before any change.
    first: Option<Vec<u8>>,
    /// When the next bookmark is due, and the time from one to the next.
    bookmarks: Option<(Instant, Duration)>,
    deadline: Instant,
    has_ended: bool,
}

impl Api {
    pub(super) async fn watch(
        &self,
        target: &Target,
        exchange: &Exchange,
    ) -> Result<Reply, Status> {
        let query = &exchange.query;
        let filter = Filter::of(target, query)?;
        let accepts = Accepts::of(&exchange.headers);
        if accepts.form == Form::Unknown {
            return Err(Status::not_acceptable());
        }
        let mut writer = Writer {
            resource: target.resource,
            form: accepts.form,
            with_object: query.get("includeObject") == "Object",
            surroundings: Arc::clone(&self.registry.surroundings),
            has_columns: false,
        };
        let timeout =
            query.number("timeoutSeconds")?.and_then(|seconds| u64::try_from(seconds).ok());
        let timeout =
            timeout.filter(|seconds| *seconds > 0).map_or(TIMEOUT_DEFAULT, Duration::from_secs);
        let wants_first = query.is_true("sendInitialEvents");
        let from = query.number("resourceVersion")?.unwrap_or(0);
        let mut first = Vec::new();
        let after = if from == 0 || wants_first {
            let list = Query::parse(if query.get("resourceVersion") == "0" {
                "resourceVersion=0"
            } else {
                ""
            });
            let whole = Target { name: String::new(), ..target.clone() };
            let page = self.page(&whole, &list, &filter).await?;
            for object in &page.objects {
                writer.event("ADDED", object, object.revision, &mut first);
            }
            if wants_first {
                writer.bookmark(page.revision, true, &mut first);
            }
            page.revision
        } else {
            from
        };
        let mut watch = self.registry.hub.watch(target.resource, after);
        // A revision that is too old is told in the stream, as by Kubernetes.
        let (waiting, has_ended) = match watch.now() {
            Ok(waiting) => (waiting, false),
            Err(error) => {
                first = expired(&error);
                (Vec::new(), true)
            }
        };
        let now = Instant::now();
        let running = Running {
            filter,
            writer,
            watch,
            waiting: waiting.into(),
            first: (!first.is_empty()).then_some(first),
            bookmarks: query
                .is_true("allowWatchBookmarks")
                .then_some((now + BOOKMARK_INTERVAL, BOOKMARK_INTERVAL)),
            deadline: now + timeout.min(TIMEOUT_MAX),
            has_ended,
        };
        let pieces = stream::unfold(running, |mut running| async {
            let piece = running.next().await?;
            Some((Ok(Frame::data(Bytes::from(piece))), running))
        });
        let body = StreamBody::new(pieces).boxed_unsync();
        Ok(Reply::with(Content::Stream { of_type: "application/json", body }))
    }
}

impl Running {
    /// The next events, at least one; `None` at the end.
    async fn next(&mut self) -> Option<Vec<u8>> {
        if let Some(first) = self.first.take() {
            return Some(first);
        }
        loop {
            if self.has_ended {
                return None;
            }
            let piece = self.written();
            if !piece.is_empty() {
                return Some(piece);
            }
            let (bookmark, interval) = self.bookmarks.unwrap_or((self.deadline, Duration::ZERO));
            tokio::select! {
                biased;
                changes = self.watch.next() => match changes {
                    Ok(changes) => self.waiting.extend(changes),
                    Err(error) => {
                        self.has_ended = true;
                        return Some(expired(&error));
                    }
                },
                () = sleep_until(self.deadline) => self.has_ended = true,
                () = sleep_until(bookmark), if self.bookmarks.is_some() => {
                    self.bookmarks = Some((Instant::now() + interval, interval));
                    let mut piece = Vec::new();
                    self.writer.bookmark(self.watch.revision(), false, &mut piece);
                    return Some(piece);
                }
            }
        }
    }

    /// What waits, as far as it is for this client and fits one piece.
    fn written(&mut self) -> Vec<u8> {
        let mut piece = Vec::new();
        while piece.len() < PIECE_BYTES
            && let Some(change) = self.waiting.pop_front()
        {
            let takes = |object: &Option<Arc<Object>>| {
                object.as_ref().filter(|object| self.filter.takes(object)).cloned()
            };
            match (takes(&change.before), takes(&change.now)) {
                (None, Some(now)) => self.writer.event("ADDED", &now, change.revision, &mut piece),
                (Some(_), Some(now)) => {
                    self.writer.event("MODIFIED", &now, change.revision, &mut piece)
                }
                // Its last state, with the revision at which it went.
                (Some(before), None) => {
                    self.writer.event("DELETED", &before, change.revision, &mut piece)
                }
                (None, None) => {}
            }
        }
        piece
    }
}

/// What ends a watch whose client must list again.
fn expired(error: &TooOld) -> Vec<u8> {
    line(&json!({ "type": "ERROR", "object": Status::expired(error.to_string()).object() }))
}

fn line(event: &Value) -> Vec<u8> {
    let mut line = event.to_string().into_bytes();
    line.push(b'\n');
    line
}

impl Writer {
    fn event(&mut self, of_type: &str, object: &Object, revision: Revision, to: &mut Vec<u8>) {
        if self.form == Form::Whole && !convert::is_other(self.resource) {
            to.extend_from_slice(format!("{{\"type\":\"{of_type}\",\"object\":").as_bytes());
            object.write_at(revision, to);
            to.extend_from_slice(b"}\n");
            return;
        }
        let mut value = convert::shown(self.resource, object.value());
        value["metadata"]["resourceVersion"] = revision.to_string().into();
        let shown = if self.form == Form::Whole {
            value
        } else if self.form == Form::Metadata {
            metadata_of(&value)
        } else {
            let columns = self.columns();
            let rows = vec![row(self.resource, &value, self.surroundings.now(), self.with_object)];
            table_of(json!({ "resourceVersion": revision.to_string() }), columns, rows)
        };
        to.extend(line(&json!({ "type": of_type, "object": shown })));
    }

    fn columns(&mut self) -> Value {
        if std::mem::replace(&mut self.has_columns, true) {
            Value::Null
        } else {
            table::columns(self.resource)
        }
    }

    fn bookmark(&mut self, revision: Revision, ends_first: bool, to: &mut Vec<u8>) {
        let mut metadata =
            json!({ "resourceVersion": revision.to_string(), "creationTimestamp": null });
        if ends_first {
            metadata["annotations"] = json!({ "k8s.io/initial-events-end": "true" });
        }
        let object = match self.form {
            Form::Table => {
                let columns = self.columns();
                let behind = json!({ "kind": self.resource.kind, "apiVersion": self.resource.api_version(), "metadata": metadata });
                let row = json!({ "cells": [], "object": behind });
                table_of(metadata, columns, vec![row])
            }
            Form::Metadata => metadata_of(&json!({ "metadata": metadata })),
            _ => {
                json!({ "kind": self.resource.kind, "apiVersion": self.resource.api_version(), "metadata": metadata })
            }
        };
        to.extend(line(&json!({ "type": "BOOKMARK", "object": object })));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{cache::Hub, resources::pods, settings::tests::Still, store::Followed};

    #[tokio::test]
    async fn a_quiet_watch_hears_now_and_then_how_far_it_is() {
        let writer = Writer {
            resource: pods(),
            form: Form::Whole,
            with_object: false,
            surroundings: Arc::new(Still::default()),
            has_columns: false,
        };
        let (now, interval) = (Instant::now(), Duration::from_millis(50));
        let hub = Arc::new(Hub::default());
        hub.take(Followed::Listing { revision: 7, kvs: Vec::new() }, Duration::ZERO);
        let mut running = Running {
            filter: Filter::default(),
            writer,
            watch: hub.watch(pods(), 7),
            waiting: VecDeque::new(),
            first: None,
            bookmarks: Some((now + interval, interval)),
            deadline: now + interval * 5 / 2,
            has_ended: false,
        };
        for number in 1..=2 {
            let piece = running.next().await.expect("a bookmark");
            let event: Value = serde_json::from_slice(&piece).unwrap();
            assert_eq!(
                (&event["type"], &event["object"]["kind"]),
                (&"BOOKMARK".into(), &"Pod".into())
            );
            assert!(event["object"]["metadata"]["resourceVersion"].is_string(), "{event}");
            assert!(now.elapsed() >= interval * number, "{:?}", now.elapsed());
        }
        assert_eq!(running.next().await, None, "its time is over");
    }
}
