//! Ties client connections to the flows that use them, so that a flow can be evicted.
//!
//! Closing a connection frees whatever its client has caused: requests, sessions, and the buffers of
//! TLS and HTTP/2.

use std::{
    collections::{HashMap, VecDeque},
    future::poll_fn,
    pin::{Pin, pin},
    sync::{Arc, atomic::Ordering::Relaxed},
    task::{Context, Poll},
};

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::{Frame, SizeHint};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{AtomicUsize, Charge, Flow, FlowControl};
use crate::apiserver::Body;

/// The flow of a connection until one of its requests is authenticated.
const UNAUTHENTICATED: &str = "unauthenticated";
/// The weight of a connection, an open request and an unsent chunk, for what the transport holds.
const CONNECTION_BYTES: usize = 64 << 10;
const REQUEST_BYTES: usize = 16 << 10;
const CHUNK_BYTES: usize = 1 << 10;
/// Number of flows that a connection belongs to. Only one that impersonates users has many.
const FLOWS_MAX: usize = 8;

#[derive(Debug, Default)]
struct Link {
    close: Notify,
    /// The weight of its open requests, and its unsent response bytes.
    bytes: Arc<AtomicUsize>,
    /// The requests with a body that have no response yet, and the input since there were none. A
    /// small piece of a body can keep a whole read buffer alive.
    uploads: Arc<AtomicUsize>,
    upload_bytes: AtomicUsize,
}

impl Link {
    fn bytes(&self) -> usize {
        let uploaded =
            if self.uploads.load(Relaxed) > 0 { self.upload_bytes.load(Relaxed) } else { 0 };
        CONNECTION_BYTES + self.bytes.load(Relaxed) + uploaded
    }
}

/// The connections of a flow, by the address of their link.
#[derive(Debug, Default)]
pub(super) struct Connections(Mutex<HashMap<usize, Arc<Link>>>);

impl Connections {
    pub(super) fn bytes(&self) -> usize {
        self.0.lock().values().map(|link| link.bytes()).sum()
    }

    /// Returns their number.
    pub(super) fn close_all(&self) -> usize {
        let links = std::mem::take(&mut *self.0.lock());
        links.values().for_each(|link| link.close.notify_one());
        links.len()
    }
}

/// A request that has no response yet.
pub(in crate::apiserver) struct OpenRequest {
    weight: Charge,
    _upload: Charge,
}

impl OpenRequest {
    /// Counts the request until its response has ended, and each chunk until it is sent.
    pub(in crate::apiserver) fn respond(self, body: Body) -> Body {
        ChargedBody { body, weight: self.weight }.boxed_unsync()
    }
}

struct ChargedBody {
    body: Body,
    weight: Charge,
}

impl hyper::body::Body for ChargedBody {
    type Data = Bytes;
    type Error = std::io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<std::io::Result<Frame<Bytes>>>> {
        let polled = Pin::new(&mut self.body).poll_frame(context);
        let charge =
            |bytes: Bytes| Charge::new(&self.weight.0, CHUNK_BYTES + bytes.len()).0.with(bytes);
        polled.map_ok(|frame| frame.map_data(charge))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Keeps a connection in a flow until it is dropped.
#[derive(Debug)]
struct Membership(Arc<Flow>, usize);

impl Membership {
    fn new(flow: Arc<Flow>, link: &Arc<Link>) -> Self {
        let id = Arc::as_ptr(link).addr();
        flow.connections.0.lock().insert(id, Arc::clone(link));
        Self(flow, id)
    }
}

impl Drop for Membership {
    fn drop(&mut self) {
        self.0.connections.0.lock().remove(&self.1);
    }
}

/// A client connection. The host adds it to the extensions of each of its requests.
#[derive(Debug)]
pub struct Connection {
    control: Arc<FlowControl>,
    unauthenticated: Mutex<Option<Membership>>,
    flows: Mutex<VecDeque<Membership>>,
    link: Arc<Link>,
}

impl Connection {
    pub(in crate::apiserver) fn new(control: Arc<FlowControl>) -> Self {
        let link = Arc::default();
        let first = Membership::new(control.flow(UNAUTHENTICATED.to_owned()), &link);
        Self { control, unauthenticated: Mutex::new(Some(first)), flows: Mutex::default(), link }
    }

    /// Resolves when the host must close the connection. Poll it whenever the connection is active:
    /// that is when memory is checked.
    pub async fn evicted(&self) {
        let mut closed = pin!(self.link.close.notified());
        poll_fn(|context| {
            self.control.relieve();
            closed.as_mut().poll(context)
        })
        .await;
    }

    /// Records input that the transport has read.
    pub fn received(&self, bytes: usize) {
        self.link.upload_bytes.fetch_add(bytes, Relaxed);
    }

    /// Counts a request until the result is dropped.
    pub(in crate::apiserver) fn open_request(&self, has_body: bool) -> OpenRequest {
        let (upload, others) = Charge::new(&self.link.uploads, usize::from(has_body));
        if others == 0 {
            self.link.upload_bytes.store(0, Relaxed);
        }
        OpenRequest { weight: Charge::new(&self.link.bytes, REQUEST_BYTES).0, _upload: upload }
    }

    /// Records an authenticated request. It has no flow if it is exempt.
    pub(in crate::apiserver) fn join(&self, flow: Option<&Arc<Flow>>) {
        self.unauthenticated.lock().take();
        let mut flows = self.flows.lock();
        if let Some(flow) = flow.filter(|flow| !flows.iter().any(|it| Arc::ptr_eq(&it.0, flow))) {
            flows.push_front(Membership::new(Arc::clone(flow), &self.link));
            flows.truncate(FLOWS_MAX);
        }
    }
}
