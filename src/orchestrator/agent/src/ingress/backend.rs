//! The endpoints of one Service port: round robin, pooled connections and retries.
//!
//! A connection carries one request at a time, also with HTTP/2. Long streams thus never use up a
//! backend's limit on concurrent streams, and the limit on connections bounds the buffers.
//!
//! A request is sent again only if no endpoint can have acted on it, or if it is a `GET` or `HEAD`
//! without a body whose pooled connection turned out to be closed.

use std::{
    error::Error,
    io,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use http_body_util::{
    BodyExt as _, Either, Empty, LengthLimitError, Limited, combinators::BoxBody,
};
use hyper::{
    Method, Request, Response, Uri,
    body::{Body as _, Incoming},
    client::conn::{TrySendError, http1, http2},
    header::{self, HeaderValue},
};
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::{Mutex, RwLock};
use tokio::{
    net::TcpStream,
    sync::Semaphore,
    time::{Instant, timeout},
};
use tripod_kube_api::ingress::Protocol;

use super::socket::{IdleTimeout, Socket};
use crate::{Stream, unverified_tls};

/// Long enough for one lost SYN.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long an endpoint is avoided after a connection to it has failed.
const PENALTY: Duration = Duration::from_secs(5);
/// Limit on the idle connections to one endpoint.
const IDLE_MAX: usize = 64;
/// Limit on a connection's buffers, and therefore on the size of a message's headers.
pub(super) const BUFFER_BYTES_MAX: usize = 64 << 10;
/// Limit on the response bytes that are buffered for an HTTP/2 connection.
const HTTP2_WINDOW_BYTES: u32 = 128 << 10;
const HTTP2_HEADER_BYTES_MAX: u32 = 64 << 10;

/// The client's body with its size limit, or the empty body of a repeated request.
pub(super) type RequestBody = Either<Limited<Incoming>, Empty<Bytes>>;
pub(super) type BackendBody = BoxBody<Bytes, hyper::Error>;

/// Why a request got no response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Failure {
    NoEndpoints,
    /// The limit on connections to backends is reached.
    Overloaded,
    Unreachable,
    TimedOut,
    BodyTooLarge,
    /// The connection broke, or the response was malformed.
    Broken,
}

impl From<&hyper::Error> for Failure {
    fn from(error: &hyper::Error) -> Self {
        let classify = |cause: &(dyn Error + 'static)| match cause.downcast_ref::<io::Error>() {
            Some(error) if error.kind() == io::ErrorKind::TimedOut => Some(Self::TimedOut),
            _ => cause.is::<LengthLimitError>().then_some(Self::BodyTooLarge),
        };
        let mut causes = std::iter::successors(error.source(), |&cause| cause.source());
        causes.find_map(classify).unwrap_or(Self::Broken)
    }
}

#[derive(Debug)]
enum Connection {
    Http1(http1::SendRequest<RequestBody>),
    Http2(http2::SendRequest<RequestBody>),
}

impl Connection {
    fn is_ready(&self) -> bool {
        match self {
            Self::Http1(sender) => sender.is_ready(),
            Self::Http2(sender) => sender.is_ready(),
        }
    }
}

/// Returns an HTTP/2 connection to its pool when dropped.
struct InUse(Arc<Endpoint>, http2::SendRequest<RequestBody>);

impl Drop for InUse {
    fn drop(&mut self) {
        self.0.put_idle(Connection::Http2(self.1.clone()));
    }
}

/// Turns an HTTP/1.1 request into one for HTTP/2. Changes nothing the second time.
fn convert_to_http2(request: &mut Request<RequestBody>, is_tls: bool) {
    let Some(host) = request.headers_mut().remove(header::HOST) else { return };
    let uri = Uri::builder().scheme(if is_tls { "https" } else { "http" });
    let path = request.uri().path_and_query().map_or("/", |path| path.as_str());
    if let Ok(uri) = uri.authority(host.as_bytes()).path_and_query(path).build() {
        *request.uri_mut() = uri;
    }
    // Some gRPC servers refuse a request without it.
    request.headers_mut().insert(header::TE, HeaderValue::from_static("trailers"));
}

#[derive(Debug)]
struct Endpoint {
    address: SocketAddr,
    protocol: Protocol,
    /// The most recently used connection is last.
    idle: Mutex<Vec<Connection>>,
    failed_at: Mutex<Option<Instant>>,
}

impl Endpoint {
    fn is_healthy(&self) -> bool {
        self.failed_at.lock().is_none_or(|time| time.elapsed() >= PENALTY)
    }

    fn take_idle(&self) -> Option<Connection> {
        let mut idle = self.idle.lock();
        std::iter::from_fn(|| idle.pop()).find(Connection::is_ready)
    }

    /// Sends a request. The connection returns to the pool once the exchange has completed.
    async fn exchange(
        self: &Arc<Self>,
        connection: Connection,
        mut request: Request<RequestBody>,
    ) -> Result<Response<BackendBody>, TrySendError<Request<RequestBody>>> {
        match connection {
            Connection::Http1(mut sender) => {
                let response = sender.try_send_request(request).await?;
                if sender.is_ready() {
                    self.put_idle(Connection::Http1(sender));
                } else {
                    let endpoint = Arc::clone(self);
                    tokio::spawn(async move {
                        if sender.ready().await.is_ok() {
                            endpoint.put_idle(Connection::Http1(sender));
                        }
                    });
                }
                Ok(response.map(BoxBody::new))
            }
            Connection::Http2(mut sender) => {
                convert_to_http2(&mut request, self.protocol.is_tls);
                let response = sender.try_send_request(request).await?;
                let in_use = InUse(Arc::clone(self), sender);
                // The closure lives as long as the body.
                let hold = move |error| {
                    let _held = &in_use;
                    error
                };
                Ok(response.map(|body| body.map_err(hold).boxed()))
            }
        }
    }

    fn put_idle(&self, connection: Connection) {
        if matches!(connection, Connection::Http2(_)) != self.protocol.is_http2 {
            return;
        }
        let mut idle = self.idle.lock();
        if idle.len() == IDLE_MAX {
            idle.remove(0);
        }
        idle.push(connection);
    }

    async fn connect(
        &self,
        idle_timeout: Duration,
        permits: &Arc<Semaphore>,
        is_upgrade: bool,
    ) -> Result<Connection, Failure> {
        let permit = Arc::clone(permits).try_acquire_owned().map_err(|_| Failure::Overloaded)?;
        // Only HTTP/1.1 has upgrades.
        let (is_tls, is_http2) = (self.protocol.is_tls, self.protocol.is_http2 && !is_upgrade);
        let open = async {
            let stream = timeout(CONNECT_TIMEOUT, TcpStream::connect(self.address)).await??;
            let socket = Socket::new(stream, IdleTimeout::new(idle_timeout), permit);
            if !is_tls {
                return Ok(Box::new(socket) as Box<dyn Stream>);
            }
            let host = self.address.ip().to_string();
            timeout(idle_timeout, unverified_tls::connect(socket, &host, is_http2)).await?
        };
        let Ok(io) = open.await.map(TokioIo::new) else {
            *self.failed_at.lock() = Some(Instant::now());
            return Err(Failure::Unreachable);
        };
        if is_http2 {
            let handshake = http2::Builder::new(TokioExecutor::new())
                .initial_connection_window_size(HTTP2_WINDOW_BYTES)
                .initial_stream_window_size(HTTP2_WINDOW_BYTES)
                .max_header_list_size(HTTP2_HEADER_BYTES_MAX)
                .max_send_buf_size(BUFFER_BYTES_MAX)
                .handshake(io);
            let (sender, connection) = handshake.await.map_err(|_| Failure::Broken)?;
            tokio::spawn(connection);
            return Ok(Connection::Http2(sender));
        }
        let handshake = http1::Builder::new().max_buf_size(BUFFER_BYTES_MAX).handshake(io);
        let (sender, connection) = handshake.await.map_err(|_| Failure::Broken)?;
        tokio::spawn(connection.with_upgrades());
        Ok(Connection::Http1(sender))
    }
}

/// A Service port to which requests are forwarded.
#[derive(Debug)]
pub(super) struct Backend {
    /// How long a connection may be silent, whether it is in use or idle.
    timeout: Duration,
    /// Sorted by address.
    endpoints: RwLock<Vec<Arc<Endpoint>>>,
    turn: AtomicUsize,
}

impl Backend {
    pub(super) fn new(timeout: Duration) -> Self {
        Self { timeout, endpoints: RwLock::default(), turn: AtomicUsize::new(0) }
    }

    /// Replaces the endpoints. Requests in flight to a removed endpoint complete.
    pub(super) fn set_addresses(&self, mut addresses: Vec<SocketAddr>, protocol: Protocol) {
        addresses.sort_unstable();
        addresses.dedup();
        let mut endpoints = self.endpoints.write();
        let endpoint = |address| match endpoints.binary_search_by_key(&address, |it| it.address) {
            Ok(at) if endpoints[at].protocol == protocol => Arc::clone(&endpoints[at]),
            _ => Arc::new(Endpoint {
                address,
                protocol,
                idle: Mutex::default(),
                failed_at: None.into(),
            }),
        };
        *endpoints = addresses.into_iter().map(endpoint).collect();
    }

    /// Returns what was last passed to [`Self::set_addresses`].
    pub(super) fn addresses(&self) -> (Vec<SocketAddr>, Protocol) {
        let endpoints = self.endpoints.read();
        let protocol = endpoints.first().map(|it| it.protocol).unwrap_or_default();
        (endpoints.iter().map(|it| it.address).collect(), protocol)
    }

    #[cfg(test)]
    pub(super) fn idle_connections(&self) -> usize {
        self.endpoints.read().iter().map(|it| it.idle.lock().len()).sum()
    }

    /// Returns the next endpoint, preferring those that have not failed recently.
    fn pick(&self) -> Option<Arc<Endpoint>> {
        let endpoints = self.endpoints.read();
        let first = self.turn.fetch_add(1, Ordering::Relaxed).checked_rem(endpoints.len())?;
        let mut in_turn = endpoints[first..].iter().chain(&endpoints[..first]);
        Some(Arc::clone(in_turn.find(|it| it.is_healthy()).unwrap_or(&endpoints[first])))
    }

    /// Sends a request and waits for the response headers. A new connection takes one of `permits`.
    pub(super) async fn send(
        &self,
        mut request: Request<RequestBody>,
        permits: &Arc<Semaphore>,
    ) -> Result<Response<BackendBody>, Failure> {
        let mut endpoint = self.pick().ok_or(Failure::NoEndpoints)?;
        let is_upgrade = request.headers().contains_key(header::UPGRADE);
        if !(is_upgrade && endpoint.protocol.is_http2)
            && let Some(connection) = endpoint.take_idle()
        {
            let copy = repeatable_copy(&request);
            match endpoint.exchange(connection, request).await {
                Ok(response) => return Ok(response),
                Err(mut error) => {
                    let failure = Failure::from(error.error());
                    let copy = copy.filter(|_| failure == Failure::Broken);
                    request = error.take_message().or(copy).ok_or(failure)?;
                }
            }
        }
        let mut connected = endpoint.connect(self.timeout, permits, is_upgrade).await;
        if matches!(connected, Err(Failure::Unreachable)) {
            endpoint = self.pick().ok_or(Failure::NoEndpoints)?;
            connected = endpoint.connect(self.timeout, permits, is_upgrade).await;
        }
        endpoint.exchange(connected?, request).await.map_err(|it| Failure::from(it.error()))
    }
}

fn repeatable_copy(request: &Request<RequestBody>) -> Option<Request<RequestBody>> {
    let is_safe = matches!(*request.method(), Method::GET | Method::HEAD);
    (is_safe && request.body().is_end_stream()).then(|| {
        let mut copy = Request::new(Either::Right(Empty::new()));
        *copy.method_mut() = request.method().clone();
        *copy.uri_mut() = request.uri().clone();
        *copy.headers_mut() = request.headers().clone();
        copy
    })
}
