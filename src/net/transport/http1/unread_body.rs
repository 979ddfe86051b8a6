//! What is left of a request's body when its answer is there, over HTTP/1.1.
//!
//! A handler may answer before it has read a body, or without reading it. Most clients send all of
//! it before they read: closing the connection on them would reset it, and the answer would be lost
//! with it. So a short rest is read and dropped before the answer goes out, and the connection lives
//! on; behind an answer to a longer one it ends, but late enough for the client to read.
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

/// Bytes of a rest that are waited for. Source: Go's `maxPostHandlerReadBytes`.
const DRAIN_BYTES_MAX: u64 = 256 << 10;
/// How long an answer waits for the rest of its request.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Bytes that an ended connection drops while its client reads.
pub(super) const LINGER_BYTES_MAX: u64 = 16 << 20;

/// The body of a request, which leaves behind what nobody has read of it.
pub(super) struct TrackedBody {
    body: Option<Incoming>,
    slot: Arc<Mutex<Option<Incoming>>>,
}

/// The rest of a body, once its handler has given it up.
pub(super) struct UnreadBody {
    slot: Arc<Mutex<Option<Incoming>>>,
    discarding: Option<Discarding>,
    /// The client waits to be asked for the body: nothing comes.
    expects_continue: bool,
}

/// A rest on its way to nowhere.
struct Discarding {
    body: Incoming,
    discarded: u64,
    timer: Pin<Box<Sleep>>,
}

/// Sets a body up to be read by a handler; nothing is needed for one without bytes.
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
            // One in chunks does not know itself that it has ended.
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
    /// Waits until there is no rest, or until it is not worth waiting for: whether the connection can
    /// go on. A body that is still being read, as a streaming call does while it answers, is no rest.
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
    /// Whether all of it came.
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
