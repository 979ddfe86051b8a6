//! One client connection: tells HTTP/2 from HTTP/1.1 by the first bytes and serves it.
//!
//! HTTP/2 goes to our engine ([`super::h2`]), HTTP/1.1 to hyper (see `http1`). Both run
//! on the thread that accepted the connection and end gracefully when the front end drains.

use std::{
    cell::{Cell, RefCell},
    future::Future,
    io,
    net::SocketAddr,
    rc::Rc,
    task::{Poll, Waker},
    time::Duration,
};

use tokio::io::{AsyncRead, AsyncReadExt};

use super::{
    h2::{self, Limits, PREFACE},
    http1,
    service::{CertificateIdentity, Duplex, HttpHandler, Services},
};

/// Limits of an HTTP/1.1 connection, and of the choice between the two protocols.
#[derive(Clone, Debug)]
pub struct Http1Limits {
    /// Time for a request's head, counted from its first byte. Clients keep connections for the next
    /// request as long as they like, as with etcd.
    pub header_timeout: Duration,
    /// Time in which a new connection must say something: more than clients keep those that they
    /// opened and had no use for (Go's: 90 s).
    pub first_byte_timeout: Duration,
    /// Bytes of a request's head.
    pub header_bytes_max: usize,
    /// Header fields of a request.
    pub headers_max: usize,
    /// Silence after which the client of a websocket is asked whether it is there; after as much
    /// again it is given up.
    pub websocket_idle: Duration,
}

impl Default for Http1Limits {
    fn default() -> Self {
        Self {
            header_timeout: Duration::from_secs(30),
            first_byte_timeout: Duration::from_secs(300),
            header_bytes_max: 64 << 10,
            headers_max: 100,
            websocket_idle: Duration::from_secs(30),
        }
    }
}

/// Who is at the other end.
#[derive(Clone, Debug, Default)]
pub struct ConnectionInfo {
    /// Peer address.
    pub remote: Option<SocketAddr>,
    /// Who it is by the verified certificate.
    pub certificate: Option<Rc<CertificateIdentity>>,
    /// It has shown one, whether that says who it is or not.
    pub has_certificate: bool,
    /// It is encrypted.
    pub is_tls: bool,
}

/// What all connections of a thread share.
pub struct Environment {
    /// The gRPC services.
    pub services: Rc<dyn Services>,
    /// Everything else.
    pub http: Rc<dyn HttpHandler>,
    /// Limits of HTTP/2 connections.
    pub limits: Rc<Limits>,
    /// Limits of HTTP/1.1 connections.
    pub http1: Http1Limits,
    /// Tells connections to end.
    pub drain: Rc<Drain>,
    /// Memory the thread's HTTP/2 connections hold for their clients.
    pub buffered: Rc<BufferAccount>,
}

/// Bytes held for clients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct BufferedBytes {
    /// Of requests no service has taken.
    pub(crate) requests: usize,
    /// Of answers no client has taken.
    pub(crate) responses: usize,
}

/// What all connections of a thread hold together.
#[derive(Debug, Default)]
pub struct BufferAccount(Cell<BufferedBytes>);

impl BufferAccount {
    pub(crate) fn get(&self) -> BufferedBytes {
        self.0.get()
    }

    /// One connection holds `after` where it held `before`.
    pub(crate) fn update(&self, before: BufferedBytes, after: BufferedBytes) {
        let total = self.0.get();
        self.0.set(BufferedBytes {
            requests: total.requests + after.requests - before.requests,
            responses: total.responses + after.responses - before.responses,
        });
    }
}

/// Tells the connections of one thread to end gracefully.
#[derive(Debug, Default)]
pub struct Drain {
    draining: Cell<bool>,
    wakers: RefCell<Vec<Option<Waker>>>,
    free: RefCell<Vec<usize>>,
}

impl Drain {
    /// Whether connections are to end.
    pub(crate) fn is_draining(&self) -> bool {
        self.draining.get()
    }

    /// Starts the end of every connection.
    pub fn start(&self) {
        self.draining.set(true);
        for waker in self.wakers.borrow().iter().flatten() {
            waker.wake_by_ref();
        }
    }

    /// Does `work`, unless the drain begins before it is done.
    pub async fn run_until_draining<T>(
        self: &Rc<Self>,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        let (mut ticket, mut work) = (self.ticket(), std::pin::pin!(work));
        std::future::poll_fn(|context| {
            ticket.register(context.waker());
            if ticket.is_draining() {
                return Poll::Ready(None);
            }
            work.as_mut().poll(context).map(Some)
        })
        .await
    }

    pub(crate) fn ticket(self: &Rc<Self>) -> DrainTicket {
        DrainTicket { drain: Rc::clone(self), index: None }
    }
}

/// One connection's place in a [`Drain`].
pub(crate) struct DrainTicket {
    drain: Rc<Drain>,
    index: Option<usize>,
}

impl DrainTicket {
    pub(crate) fn is_draining(&self) -> bool {
        self.drain.draining.get()
    }

    /// Sees to it that `waker` is woken when the drain begins.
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

    /// Waits for the drain to begin.
    pub(crate) async fn wait(&mut self) {
        std::future::poll_fn(|context| {
            self.register(context.waker());
            if self.is_draining() { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }
}

impl Drop for DrainTicket {
    fn drop(&mut self) {
        if let Some(index) = self.index {
            if let Some(slot) = self.drain.wakers.borrow_mut().get_mut(index) {
                *slot = None;
            }
            self.drain.free.borrow_mut().push(index);
        }
    }
}

/// Serves one connection until it ends. Boxed, since the protocols would be compiled again for each kind of stream.
pub async fn serve(mut io: Box<dyn Duplex>, info: ConnectionInfo, environment: Rc<Environment>) {
    let sniffed = environment.drain.run_until_draining(sniff(&mut io, &environment.http1)).await;
    match sniffed {
        Some(Ok(Sniffed { received, is_http2: true })) => {
            h2::serve(io, received, info, environment).await;
        }
        Some(Ok(Sniffed { received, is_http2: false })) => {
            http1::serve(io, received, info, environment).await;
        }
        Some(Err(_)) | None => {}
    }
}

/// The first bytes of a connection and what they say.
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
