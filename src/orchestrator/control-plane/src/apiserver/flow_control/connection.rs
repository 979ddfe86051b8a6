//! Ties client connections to the flows that use them, so that a flow can be evicted.
//!
//! Closing a connection frees whatever its client has caused: requests, sessions, and the buffers of
//! TLS and HTTP/2.

use std::{
    collections::{HashMap, VecDeque},
    future::poll_fn,
    pin::pin,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{AtomicUsize, Charge, Flow, FlowControl};

/// The flow of a connection until one of its requests is authenticated.
const UNAUTHENTICATED: &str = "unauthenticated";
/// The weight of a connection and of an open request, for what the transport holds.
const CONNECTION_BYTES: usize = 64 << 10;
const REQUEST_BYTES: usize = 16 << 10;
/// Number of flows that a connection belongs to. Only one that impersonates users has many.
const FLOWS_MAX: usize = 8;

#[derive(Debug, Default)]
struct Link {
    close: Notify,
    requests: Arc<AtomicUsize>,
}

/// The connections of a flow, by the address of their link.
#[derive(Debug, Default)]
pub(super) struct Connections(Mutex<HashMap<usize, Arc<Link>>>);

impl Connections {
    pub(super) fn bytes(&self) -> usize {
        let bytes =
            |link: &Arc<Link>| CONNECTION_BYTES + link.requests.load(Relaxed) * REQUEST_BYTES;
        self.0.lock().values().map(bytes).sum()
    }

    /// Returns their number.
    pub(super) fn close_all(&self) -> usize {
        let links = std::mem::take(&mut *self.0.lock());
        links.values().for_each(|link| link.close.notify_one());
        links.len()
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

    /// Counts a request until the result is dropped.
    pub(in crate::apiserver) fn open_request(&self) -> Charge {
        Charge::new(&self.link.requests, 1).0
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
