//! Watches as server-sent events.
//!
//! This wraps the gRPC watch. An event's ID is its revision, and only the last event of a revision
//! carries one. A client that resumes from its last ID therefore receives an interrupted revision
//! again in full.
//!
//! Source: <https://html.spec.whatwg.org/multipage/server-sent-events.html>.

use std::{
    io,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::{
    HeaderMap, StatusCode,
    body::{Body, Frame},
    header::{self, HeaderValue},
};
use prost::Message;
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, Interval, MissedTickBehavior},
};
use tripod_net::transport::{
    service::{STREAM_REQUESTS_MAX, STREAM_RESPONSES_MAX, Status, Unsent},
    turns,
};
use tripod_proto::{
    etcdserverpb as pb,
    etcdserverpb::watch_request::RequestUnion,
    mvccpb::{Event, event::EventType},
};

use super::{Call, Gateway, KvError, KvResult, kv_json, response, set_header};
use crate::{etcd::json::put_string, service::watch::WatchRejection};

const WATCH: &str = "/etcdserverpb.Watch/Watch";

/// Interval between SSE comments, which stop proxies from closing an idle stream.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(15);

impl Gateway {
    /// Starts a watch and responds once it is created.
    pub(super) async fn kv_watch(&self, call: &Call) -> KvResult {
        let start_revision = start_revision(&call.headers, call.params.revision)?;
        let (key, range_end) = call.range();
        let create =
            pb::WatchCreateRequest { key, range_end, start_revision, ..Default::default() };
        let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let (requests, receiver) = mpsc::channel(STREAM_REQUESTS_MAX);
        let (responses, mut received) = mpsc::channel(STREAM_RESPONSES_MAX);
        let (status_tx, mut status_rx) = oneshot::channel::<Status>();
        let (services, context) = (Rc::clone(&self.services), call.context.clone());
        let first = Bytes::from(request.encode_to_vec());
        turns::spawn(run(services, context, (requests, receiver), first, responses, status_tx));
        let Some(wire) = received.recv().await else {
            let text = "failed to create watch; retry the request";
            let unavailable = KvError(StatusCode::SERVICE_UNAVAILABLE, text.to_owned());
            return Err(status_rx.try_recv().map_or(unavailable, KvError::from));
        };
        let created = pb::WatchResponse::decode(wire).map_err(super::malformed)?;
        if created.canceled && created.compact_revision == 0 {
            return Err(cancel_error(&created.cancel_reason));
        }
        let revision = created.header.map_or(0, |header| header.revision);
        let mut keep_alive =
            tokio::time::interval_at(Instant::now() + KEEP_ALIVE_INTERVAL, KEEP_ALIVE_INTERVAL);
        keep_alive.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // Send an initial ID so that a client reconnecting before the first event misses nothing.
        let last_id = if start_revision > 0 { start_revision - 1 } else { revision };
        let mut first =
            format!(": watching at revision {revision}\nid: {last_id}\n\n").into_bytes();
        let is_done = put_message(&mut first, &created);
        let events = Events {
            received,
            status_rx: Some(status_rx),
            first: Some(first),
            is_done,
            keep_alive,
            unsent: call.context.unsent.clone(),
        };
        let response = response::with_body(StatusCode::OK, events.boxed_unsync());
        let mut response = response::long_running(response);
        set_header(&mut response, "x-revision", revision);
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/event-stream"));
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
        Ok(response)
    }
}

/// Runs the call until it ends or the client disconnects.
async fn run(
    services: Rc<dyn tripod_net::transport::service::Services>,
    context: tripod_net::transport::service::CallContext,
    (requests, receiver): (mpsc::Sender<Bytes>, mpsc::Receiver<Bytes>),
    first: Bytes,
    responses: mpsc::Sender<Bytes>,
    mut status_tx: oneshot::Sender<Status>,
) {
    if requests.send(first).await.is_err() {
        return;
    }
    // Keep the request side open for the lifetime of the watch.
    let _requests = requests;
    let call = services.streaming(WATCH, receiver, responses, context);
    tokio::select! {
        biased;
        () = status_tx.closed() => {}
        result = call => {
            if let Err(status) = result {
                // The receiver may have been dropped.
                let _ = status_tx.send(status);
            }
        }
    }
}

/// Maps a watch's cancel reason to an HTTP error.
fn cancel_error(reason: &str) -> KvError {
    use WatchRejection as R;
    let status = match WatchRejection::decode(reason) {
        Some(R::PermissionDenied | R::Reserved | R::OwnerOnly | R::Role) => StatusCode::FORBIDDEN,
        Some(R::InvalidToken | R::StaleToken) => StatusCode::UNAUTHORIZED,
        _ => StatusCode::BAD_REQUEST,
    };
    KvError(status, reason.to_owned())
}

/// Returns the start revision: the one after `Last-Event-ID`, else `revision`, else 0 (now).
fn start_revision(headers: &HeaderMap, revision: Option<i64>) -> Result<i64, KvError> {
    let Some(last) = headers.get("last-event-id") else { return Ok(revision.unwrap_or(0)) };
    let last = std::str::from_utf8(last.as_bytes()).ok().and_then(|last| last.parse().ok());
    let next = last.and_then(|last: i64| last.checked_add(1)).filter(|next| *next > 0);
    next.ok_or_else(|| KvError::bad_request("Last-Event-ID must be the id of a previous event"))
}

/// The SSE response body.
struct Events {
    received: mpsc::Receiver<Bytes>,
    status_rx: Option<oneshot::Receiver<Status>>,
    first: Option<Vec<u8>>,
    is_done: bool,
    keep_alive: Interval,
    unsent: Unsent,
}

impl Body for Events {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, io::Error>>> {
        if let Some(first) = self.first.take() {
            return Poll::Ready(Some(Ok(Frame::data(first.into()))));
        }
        if self.is_done {
            return Poll::Ready(None);
        }
        // The message keeps its permit until the chunk has one.
        let (mut chunk, mut source) = (Vec::new(), None);
        while chunk.is_empty() {
            match self.received.poll_recv(context) {
                Poll::Ready(Some(wire)) => {
                    self.is_done = match pb::WatchResponse::decode(source.insert(wire).clone()) {
                        Ok(message) => put_message(&mut chunk, &message),
                        Err(error) => put_error(&mut chunk, &error.to_string(), 0),
                    };
                    if self.is_done && chunk.is_empty() {
                        return Poll::Ready(None);
                    }
                }
                Poll::Ready(None) => {
                    self.is_done = true;
                    let status =
                        self.status_rx.take().and_then(|mut status_rx| status_rx.try_recv().ok());
                    let text = status.map_or_else(
                        || "the server is shutting down".to_owned(),
                        |status| status.message,
                    );
                    put_error(&mut chunk, &text, 0);
                }
                Poll::Pending => {
                    ready!(self.keep_alive.poll_tick(context));
                    chunk.extend_from_slice(b": keep-alive\n\n");
                }
            }
        }
        self.keep_alive.reset();
        Poll::Ready(Some(Ok(Frame::data(self.unsent.charge(chunk.into())))))
    }
}

/// Appends the events of `message` and returns whether the stream has ended.
fn put_message(out: &mut Vec<u8>, message: &pb::WatchResponse) -> bool {
    for (index, event) in message.events.iter().enumerate() {
        let next = message.events.get(index + 1);
        let revision = |event: &Event| event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
        put_event(out, event, next.is_none_or(|next| revision(next) != revision(event)));
    }
    if message.compact_revision > 0 {
        let text = "the requested revision has been compacted; read the current state and watch from \
         its revision";
        return put_error(out, text, message.compact_revision);
    }
    if message.canceled {
        return put_error(out, &message.cancel_reason, 0);
    }
    false
}

/// Appends an event. `is_last` marks the last event of its revision.
fn put_event(out: &mut Vec<u8>, event: &Event, is_last: bool) {
    let Some(kv) = &event.kv else { return };
    let is_delete = event.r#type() == EventType::Delete;
    out.extend_from_slice(if is_delete { b"event: delete\n" } else { b"event: put\n" });
    if is_last {
        out.extend_from_slice(format!("id: {}\n", kv.mod_revision).as_bytes());
    }
    out.extend_from_slice(b"data: ");
    if is_delete {
        kv_json::put_deleted(out, kv);
    } else {
        kv_json::put_pair(out, kv, true);
    }
    out.extend_from_slice(b"\n\n");
}

/// Appends the terminal error event. Always returns true, for "stream ended".
fn put_error(out: &mut Vec<u8>, text: &str, compact_revision: i64) -> bool {
    out.extend_from_slice(b"event: error\ndata: {\"message\":");
    put_string(out, text.as_bytes());
    if compact_revision > 0 {
        out.extend_from_slice(format!(",\"compact_revision\":{compact_revision}").as_bytes());
    }
    out.extend_from_slice(b"}\n\n");
    true
}
