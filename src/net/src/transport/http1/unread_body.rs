//! Drains the unread part of an HTTP/1.1 request body.
//!
//! A handler may respond without reading the whole body. Most clients send the entire body before
//! they read, so closing the connection would reset it and lose the response. A short remainder is
//! therefore discarded before the response is sent, and the connection stays open. With a longer
//! one, the connection closes after lingering long enough for the client to read.
//!
//! Source: Go's HTTP server does both.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use hyper::{
    HeaderMap,
    body::{Body, Frame, Incoming, SizeHint},
    header,
};
use parking_lot::Mutex;
use tokio::time::Sleep;

/// Maximum number of unread bytes to drain. Source: Go's `maxPostHandlerReadBytes`.
const DRAIN_BYTES_MAX: u64 = 256 << 10;
/// How long a response waits for the request body to drain.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of bytes discarded during a lingering close.
pub(super) const LINGER_BYTES_MAX: u64 = 16 << 20;

/// A request body that passes its unread remainder to [`UnreadBody`] on drop.
pub(super) struct TrackedBody {
    body: Option<Incoming>,
    slot: Arc<Mutex<Option<Incoming>>>,
}

/// The remainder of a body that the handler has dropped.
pub(super) struct UnreadBody {
    slot: Arc<Mutex<Option<Incoming>>>,
    discarding: Option<Discarding>,
    /// The client is waiting for `100 Continue` and will not send the body.
    expects_continue: bool,
}

/// A body that is being discarded.
struct Discarding {
    body: Incoming,
    discarded: u64,
    timer: Pin<Box<Sleep>>,
}

/// Wraps a body for the handler. Returns no [`UnreadBody`] if the body is empty.
pub(super) fn track(body: Incoming, headers: &HeaderMap) -> (TrackedBody, Option<UnreadBody>) {
    let slot = Arc::default();
    let expects_continue = headers.contains_key(header::EXPECT);
    let unread = (!body.is_end_stream()).then(|| UnreadBody {
        slot: Arc::clone(&slot),
        discarding: None,
        expects_continue,
    });
    (TrackedBody { body: Some(body), slot }, unread)
}

impl Body for TrackedBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let Some(body) = &mut self.body else { return Poll::Ready(None) };
        let polled = Pin::new(body).poll_frame(context);
        if matches!(polled, Poll::Ready(None)) {
            // A chunked body does not report its end through `is_end_stream`.
            self.body = None;
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map_or(SizeHint::with_exact(0), Body::size_hint)
    }
}

impl Drop for TrackedBody {
    fn drop(&mut self) {
        if let Some(body) = self.body.take().filter(|body| !body.is_end_stream()) {
            *self.slot.lock() = Some(body);
        }
    }
}

impl UnreadBody {
    /// Drains the remainder, within limits, and returns whether the connection can be reused. A
    /// body that a streaming handler is still reading is left alone.
    pub(super) fn poll_drain(&mut self, context: &mut Context<'_>) -> Poll<bool> {
        if let Some(body) = self.slot.lock().take() {
            if self.expects_continue || body.size_hint().lower() > DRAIN_BYTES_MAX {
                return Poll::Ready(false);
            }
            let timer = Box::pin(tokio::time::sleep(DRAIN_TIMEOUT));
            self.discarding = Some(Discarding { body, discarded: 0, timer });
        }
        let Some(discarding) = &mut self.discarding else { return Poll::Ready(true) };
        let is_drained = ready!(discarding.poll_end(context));
        self.discarding = None;
        Poll::Ready(is_drained)
    }
}

impl Discarding {
    /// Returns whether the body was read to the end.
    fn poll_end(&mut self, context: &mut Context<'_>) -> Poll<bool> {
        while let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(context) {
            let Some(Ok(frame)) = frame else { return Poll::Ready(frame.is_none()) };
            self.discarded += frame.data_ref().map_or(0, |data| data.len() as u64);
            if self.discarded > DRAIN_BYTES_MAX {
                return Poll::Ready(false);
            }
        }
        self.timer.as_mut().poll(context).map(|()| false)
    }
}
