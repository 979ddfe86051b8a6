//! Serves one client connection, detecting HTTP/2 or HTTP/1.1 from its first bytes.
//!
//! hyper handles HTTP/1.1 (see `http1`), and HTTP/2 unless [`super::h2`] does. All run on the thread
//! that accepted the connection and shut down gracefully when the front end drains.

use std::{
    cell::{Cell, RefCell},
    future::Future,
    io,
    net::SocketAddr,
    pin::pin,
    rc::Rc,
    task::{Poll, Waker},
    time::Duration,
};

use tokio::io::{AsyncRead, AsyncReadExt};

use super::{
    h2::{self, PREFACE},
    http1,
    limits::Limits,
    service::{CallContext, CertificateIdentity, Duplex, HttpHandler, Services, Unsent},
};

/// Limits for HTTP/1.1 connections and protocol detection.
#[derive(Clone, Debug)]
pub struct Http1Limits {
    /// Timeout for reading a request head, measured from its first byte. As in etcd, idle
    /// keep-alive connections never time out.
    pub header_timeout: Duration,
    /// How long a new connection may take to send its first byte. It exceeds the time for which
    /// clients pool unused connections (90 s in Go).
    pub first_byte_timeout: Duration,
    /// Maximum size of a request head.
    pub header_bytes_max: usize,
    /// Maximum number of request headers.
    pub headers_max: usize,
    /// Idle time before a WebSocket client is pinged. The connection is closed after a second idle
    /// period.
    pub websocket_idle: Duration,
    /// What serves a connection that starts with the HTTP/2 preface.
    pub http2: Http2,
}

/// An implementation of HTTP/2.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Http2 {
    /// None: the connection is closed.
    Refused,
    /// [`super::h2`], which also serves gRPC.
    Grpc,
    /// hyper.
    #[cfg(feature = "kubernetes")]
    Hyper,
}

impl Default for Http1Limits {
    fn default() -> Self {
        Self {
            header_timeout: Duration::from_secs(30),
            first_byte_timeout: Duration::from_secs(300),
            header_bytes_max: 64 << 10,
            headers_max: 100,
            websocket_idle: Duration::from_secs(30),
            http2: Http2::Grpc,
        }
    }
}

/// Information about the remote end of a connection.
#[derive(Clone, Debug, Default)]
pub struct ConnectionInfo {
    /// Peer address.
    pub remote: Option<SocketAddr>,
    /// Identity from the verified client certificate.
    pub certificate: Option<Rc<CertificateIdentity>>,
    /// Whether the client presented a certificate, even one that establishes no identity.
    pub has_certificate: bool,
    /// Whether the connection uses TLS.
    pub is_tls: bool,
    /// The account for unsent responses, which [`serve`] opens.
    pub unsent: Unsent,
}

impl ConnectionInfo {
    /// Returns the context of a plain HTTP request.
    pub(super) fn call_context(&self) -> CallContext {
        let Self { remote, certificate, has_certificate, is_tls, unsent } = self.clone();
        CallContext {
            remote,
            certificate,
            has_certificate,
            is_tls,
            unsent,
            ..CallContext::default()
        }
    }
}

/// State shared by all connections on a thread.
#[derive(Clone)]
pub struct Environment {
    /// The gRPC services.
    pub services: Rc<dyn Services>,
    /// The handler for non-gRPC requests.
    pub http: Rc<dyn HttpHandler>,
    /// Limits of HTTP/2 connections.
    pub limits: Rc<Limits>,
    /// Limits of HTTP/1.1 connections.
    pub http1: Http1Limits,
    /// The graceful shutdown signal.
    pub drain: Rc<Drain>,
    /// Bytes buffered by this thread's connections.
    pub buffered: Rc<BufferUsage>,
}

/// Bytes buffered on behalf of clients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct BufferedBytes {
    /// Request bytes not yet consumed by a service.
    pub(crate) requests: usize,
    /// Response bytes not yet sent to a client.
    pub(crate) responses: usize,
    /// The part of them in complete responses that no service bounds, because each is small.
    pub(crate) small_responses: usize,
}

/// Total bytes buffered by the connections on a thread. Each protocol has the limits for itself,
/// because only HTTP/2 includes large responses.
#[derive(Debug, Default)]
pub struct BufferUsage {
    pub(super) http1: BufferTotal,
    pub(super) http2: BufferTotal,
}

#[derive(Debug, Default)]
pub(super) struct BufferTotal(Cell<BufferedBytes>);

impl BufferTotal {
    pub(crate) fn get(&self) -> BufferedBytes {
        self.0.get()
    }

    /// Records that one connection's usage changed from `before` to `after`.
    pub(crate) fn update(&self, before: BufferedBytes, after: BufferedBytes) {
        let total = self.0.get();
        self.0.set(BufferedBytes {
            requests: total.requests + after.requests - before.requests,
            responses: total.responses + after.responses - before.responses,
            small_responses: total.small_responses + after.small_responses - before.small_responses,
        });
    }
}

/// Signals the connections on one thread to shut down gracefully.
#[derive(Debug, Default)]
pub struct Drain {
    draining: Cell<bool>,
    wakers: RefCell<Vec<Option<Waker>>>,
    free: RefCell<Vec<usize>>,
}

impl Drain {
    /// Returns whether draining has started.
    pub(crate) fn is_draining(&self) -> bool {
        self.draining.get()
    }

    /// Starts draining and wakes every connection.
    pub fn start(&self) {
        self.draining.set(true);
        for waker in self.wakers.borrow().iter().flatten() {
            waker.wake_by_ref();
        }
    }

    /// Runs `work`, returning `None` if draining starts before it completes.
    pub async fn run_until_draining<T>(
        self: &Rc<Self>,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        let (mut signal, mut work) = (self.subscribe(), pin!(work));
        std::future::poll_fn(|context| {
            signal.register(context.waker());
            if signal.is_draining() {
                return Poll::Ready(None);
            }
            work.as_mut().poll(context).map(Some)
        })
        .await
    }

    pub(crate) fn subscribe(self: &Rc<Self>) -> DrainSignal {
        DrainSignal { drain: Rc::clone(self), index: None }
    }
}

/// A connection's waker registration with a [`Drain`].
pub(crate) struct DrainSignal {
    drain: Rc<Drain>,
    index: Option<usize>,
}

impl DrainSignal {
    pub(crate) fn is_draining(&self) -> bool {
        self.drain.draining.get()
    }

    /// Registers `waker` to be woken when draining starts.
    pub(crate) fn register(&mut self, waker: &Waker) {
        let mut wakers = self.drain.wakers.borrow_mut();
        let index = *self.index.get_or_insert_with(|| {
            self.drain.free.borrow_mut().pop().unwrap_or_else(|| {
                wakers.push(None);
                wakers.len() - 1
            })
        });
        if let Some(slot) = wakers.get_mut(index)
            && !slot.as_ref().is_some_and(|registered| registered.will_wake(waker))
        {
            *slot = Some(waker.clone());
        }
    }

    /// Waits until draining starts.
    pub(crate) async fn wait(&mut self) {
        std::future::poll_fn(|context| {
            self.register(context.waker());
            if self.is_draining() { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }
}

impl Drop for DrainSignal {
    fn drop(&mut self) {
        if let Some(index) = self.index {
            if let Some(slot) = self.drain.wakers.borrow_mut().get_mut(index) {
                *slot = None;
            }
            self.drain.free.borrow_mut().push(index);
        }
    }
}

/// Serves a connection until it closes. `io` is boxed to avoid monomorphizing the protocols for
/// each stream type.
pub async fn serve(io: Box<dyn Duplex>, info: ConnectionInfo, environment: Rc<Environment>) {
    let Some((http, evicted)) = environment.http.accept() else {
        let (unsent, remote) = (environment.limits.unsent_budget.open(), info.remote);
        let info = ConnectionInfo { unsent: unsent.clone(), ..info };
        let served = pin!(serve_protocol(io, info, environment));
        futures::future::select(served, pin!(unsent.evicted(remote))).await;
        return;
    };
    let own = Rc::new(Environment { http, ..Environment::clone(&environment) });
    futures::future::select(evicted, Box::pin(serve_protocol(io, info, own))).await;
}

async fn serve_protocol(
    mut io: Box<dyn Duplex>,
    info: ConnectionInfo,
    environment: Rc<Environment>,
) {
    let sniffed = environment.drain.run_until_draining(sniff(&mut io, &environment.http1)).await;
    let Some(Ok(Sniffed { received, is_http2 })) = sniffed else { return };
    let (http2, drain) = (environment.http1.http2, environment.drain.subscribe());
    let served = pin!(async {
        match is_http2.then_some(http2) {
            None => http1::serve(io, received, info, environment).await,
            Some(Http2::Refused) => {}
            Some(Http2::Grpc) => h2::serve(io, received, info, environment).await,
            #[cfg(feature = "kubernetes")]
            Some(Http2::Hyper) => {
                Box::pin(super::http2::serve(io, received, info, environment)).await;
            }
        }
    });
    // The other ports do not serve the store.
    if http2 == Http2::Grpc { super::turns::share(drain, served).await } else { served.await }
}

/// The first bytes of a connection and the detected protocol.
struct Sniffed {
    received: Vec<u8>,
    is_http2: bool,
}

/// Reads until the bytes differ from the HTTP/2 preface or contain all of it.
async fn sniff(io: &mut (impl AsyncRead + Unpin), limits: &Http1Limits) -> io::Result<Sniffed> {
    let mut received = Vec::with_capacity(1024);
    let mut timeout = limits.first_byte_timeout;
    loop {
        if tokio::time::timeout(timeout, io.read_buf(&mut received)).await?? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let length = received.len().min(PREFACE.len());
        if received.get(..length) != PREFACE.get(..length) {
            return Ok(Sniffed { received, is_http2: false });
        }
        if length == PREFACE.len() {
            return Ok(Sniffed { received, is_http2: true });
        }
        timeout = limits.header_timeout;
    }
}
