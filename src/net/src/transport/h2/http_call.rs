//! Non-gRPC requests over HTTP/2, which use the same handler as HTTP/1.1.

use std::{
    pin::Pin,
    task::{Context, Poll, Waker},
};

use bytes::Bytes;
use futures::future::LocalBoxFuture;
use http_body_util::{BodyExt, Empty, StreamBody};
use hyper::{
    Request, Response, StatusCode, Uri,
    body::{Body, Frame},
    header::{self, HeaderName, HeaderValue},
    http::uri::PathAndQuery,
};
use tokio::sync::mpsc;

use super::{
    super::{
        connection::{ConnectionInfo, Environment},
        service::{HttpBody, LongRunning, STREAM_REQUESTS_MAX, Status},
        uri_escape,
    },
    call_poll::CallPoll,
    core::{Core, End},
    frame::ErrorCode,
    head::RequestHead,
    inbox::Inbox,
};

/// Connection-specific headers, which HTTP/2 forbids (RFC 9113 section 8.2.2).
const HOP_FIELDS: [&str; 5] =
    ["connection", "proxy-connection", "keep-alive", "transfer-encoding", "upgrade"];

/// Maximum size of a JSON request body, as a multiple of the message size limit.
const BODY_EXPANSION: usize = 4;

/// The progress of a response.
enum ResponseState {
    Pending(LocalBoxFuture<'static, Response<HttpBody>>),
    Body(HttpBody),
}

/// A plain HTTP request and its response.
pub(super) struct HttpCall {
    inbox: Inbox,
    response: ResponseState,
    /// Set for HEAD requests, whose responses must not have a body.
    head_only: bool,
    is_long_running: bool,
    /// Size of the header fields copied for the handler.
    head_bytes: usize,
    /// Body bytes received so far, and the most that a handler may buffer.
    body_bytes: usize,
    body_bytes_max: usize,
}

impl HttpCall {
    pub(super) fn new(
        head: &RequestHead,
        ended: bool,
        environment: &Environment,
        info: &ConnectionInfo,
    ) -> Self {
        let (sender, receiver) = mpsc::channel(STREAM_REQUESTS_MAX);
        let mut inbox = Inbox::new(sender, None);
        let body = if ended {
            let _ = inbox.feed(&[], true); // Cannot fail without a deframer.
            Empty::new().map_err(|never| match never {}).boxed_unsync()
        } else {
            request_body(receiver)
        };
        let context = info.call_context();
        let path = uri_escape::escape(head.path.value());
        let path = PathAndQuery::try_from(path.as_deref().unwrap_or(head.path.value()));
        let response = match path {
            Ok(path) => environment.http.handle(build_request(head, path, body), context),
            Err(_) => Box::pin(std::future::ready(bad_request())),
        };
        Self {
            inbox,
            response: ResponseState::Pending(response),
            head_only: head.method.value() == b"HEAD",
            is_long_running: false,
            head_bytes: head.fields.iter().map(|field| field.table_bytes()).sum(),
            body_bytes: 0,
            body_bytes_max: BODY_EXPANSION * environment.limits.message_bytes_max,
        }
    }

    /// Returns whether the response has started and streams indefinitely.
    pub(super) fn is_long_running(&self) -> bool {
        self.is_long_running
    }

    /// Returns the buffered request bytes. Until it responds, the handler is assumed to retain
    /// everything it has read.
    pub(super) fn buffered_bytes(&mut self) -> usize {
        let unread = self.inbox.buffered_bytes();
        match self.response {
            ResponseState::Pending(_) => self.head_bytes + self.body_bytes.min(self.body_bytes_max),
            ResponseState::Body(_) => unread,
        }
    }

    /// Accepts body bytes and returns how many were consumed.
    pub(super) fn feed(&mut self, bytes: &[u8], end: bool) -> Result<usize, Status> {
        self.body_bytes += bytes.len();
        self.inbox.feed(bytes, end)
    }

    /// Makes as much progress as the handler, flow control and the limits allow.
    pub(super) fn run(&mut self, stream: u32, core: &mut Core, waker: &Waker) -> CallPoll {
        let context = &mut Context::from_waker(waker);
        if let Ok(consumed) = self.inbox.poll(context) {
            core.release(stream, consumed);
        }
        if let ResponseState::Pending(handler) = &mut self.response {
            let Poll::Ready(response) = handler.as_mut().poll(context) else {
                return CallPoll::Pending;
            };
            let (parts, body) = response.into_parts();
            self.is_long_running = parts.extensions.get::<LongRunning>().is_some();
            let is_allowed = |name: &&HeaderName| !HOP_FIELDS.contains(&name.as_str());
            let fields = parts.headers.iter().filter(|(name, _)| is_allowed(name));
            let length = body.size_hint().exact().map(|length| length.to_string());
            if length.is_some() {
                core.set_fully_buffered(stream);
            }
            let length = length.filter(|_| !parts.headers.contains_key(header::CONTENT_LENGTH));
            core.send_http_head(
                stream,
                parts.status.as_u16(),
                fields
                    .map(|(name, value)| (name.as_str().as_bytes(), value.as_bytes()))
                    .chain(length.iter().map(|length| (&b"content-length"[..], length.as_bytes()))),
            );
            if self.head_only {
                core.finish(stream, End::Body);
                return CallPoll::Finished;
            }
            self.response = ResponseState::Body(body);
        }
        let ResponseState::Body(body) = &mut self.response else { return CallPoll::Pending };
        while core.has_capacity(stream) {
            match Pin::new(&mut *body).poll_frame(context) {
                Poll::Pending => return CallPoll::Pending,
                Poll::Ready(Some(Ok(frame))) => {
                    if let Ok(data) = frame.into_data() {
                        core.send_body(stream, data);
                    }
                }
                Poll::Ready(Some(Err(_))) => {
                    core.abort(stream, ErrorCode::Internal);
                    return CallPoll::Finished;
                }
                Poll::Ready(None) => {
                    core.finish(stream, End::Body);
                    return CallPoll::Finished;
                }
            }
        }
        core.request_capacity(stream);
        CallPoll::Pending
    }
}

/// Returns the response for an invalid path.
fn bad_request() -> Response<HttpBody> {
    let mut response = Response::new(Empty::new().map_err(|never| match never {}).boxed_unsync());
    *response.status_mut() = StatusCode::BAD_REQUEST;
    response
}

fn request_body(mut receiver: mpsc::Receiver<Bytes>) -> HttpBody {
    let chunks = futures::stream::poll_fn(move |context| {
        receiver.poll_recv(context).map(|chunk| chunk.map(|chunk| Ok(Frame::data(chunk))))
    });
    StreamBody::new(chunks).boxed_unsync()
}

/// Builds the handler's request. The fields were validated during decoding, so any that the `http`
/// types still reject are skipped.
fn build_request(head: &RequestHead, path: PathAndQuery, body: HttpBody) -> Request<HttpBody> {
    let mut request = Request::new(body);
    *request.version_mut() = hyper::Version::HTTP_2;
    if let Ok(method) = hyper::Method::from_bytes(head.method.value()) {
        *request.method_mut() = method;
    }
    *request.uri_mut() = Uri::from(path);
    let headers = request.headers_mut();
    for field in &head.fields {
        if let (Ok(name), Ok(value)) =
            (HeaderName::from_bytes(field.name()), HeaderValue::from_bytes(field.value()))
        {
            headers.append(name, value);
        }
    }
    // HTTP/1.1 handlers expect a `Host` header.
    if let Some(authority) = &head.authority
        && !headers.contains_key(header::HOST)
        && let Ok(value) = HeaderValue::from_bytes(authority.value())
    {
        headers.insert(header::HOST, value);
    }
    request
}
