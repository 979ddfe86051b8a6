//! The endpoints of one Service port: round robin, pooled HTTP/1.1 connections and retries.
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
use http_body_util::{Either, Empty, LengthLimitError, Limited};
use hyper::{
    Method, Request, Response,
    body::{Body as _, Incoming},
    client::conn::http1::{self, SendRequest},
};
use hyper_util::rt::TokioIo;
use parking_lot::{Mutex, RwLock};
use tokio::{
    net::TcpStream,
    sync::Semaphore,
    time::{Instant, timeout},
};

use super::socket::{IdleTimeout, Socket};

/// Long enough for one lost SYN.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long an endpoint is avoided after a connection to it has failed.
const PENALTY: Duration = Duration::from_secs(5);
/// Limit on the idle connections to one endpoint.
const IDLE_MAX: usize = 64;
/// Limit on a connection's buffers, and therefore on the size of a message's headers.
pub(super) const BUFFER_BYTES_MAX: usize = 64 << 10;

/// The client's body with its size limit, or the empty body of a repeated request.
pub(super) type RequestBody = Either<Limited<Incoming>, Empty<Bytes>>;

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
struct Endpoint {
    address: SocketAddr,
    /// The most recently used connection is last.
    idle: Mutex<Vec<SendRequest<RequestBody>>>,
    failed_at: Mutex<Option<Instant>>,
}

impl Endpoint {
    fn is_healthy(&self) -> bool {
        self.failed_at.lock().is_none_or(|time| time.elapsed() >= PENALTY)
    }

    fn take_idle(&self) -> Option<SendRequest<RequestBody>> {
        let mut idle = self.idle.lock();
        std::iter::from_fn(|| idle.pop()).find(SendRequest::is_ready)
    }

    /// Returns the connection to the pool once its exchange has completed.
    fn release(self: Arc<Self>, mut sender: SendRequest<RequestBody>) {
        if sender.is_ready() {
            return self.put_idle(sender);
        }
        tokio::spawn(async move {
            if sender.ready().await.is_ok() {
                self.put_idle(sender);
            }
        });
    }

    fn put_idle(&self, sender: SendRequest<RequestBody>) {
        let mut idle = self.idle.lock();
        if idle.len() == IDLE_MAX {
            idle.remove(0);
        }
        idle.push(sender);
    }

    async fn connect(
        &self,
        idle_timeout: Duration,
        permits: &Arc<Semaphore>,
    ) -> Result<SendRequest<RequestBody>, Failure> {
        let permit = Arc::clone(permits).try_acquire_owned().map_err(|_| Failure::Overloaded)?;
        let Ok(Ok(stream)) = timeout(CONNECT_TIMEOUT, TcpStream::connect(self.address)).await
        else {
            *self.failed_at.lock() = Some(Instant::now());
            return Err(Failure::Unreachable);
        };
        let io = TokioIo::new(Socket::new(stream, IdleTimeout::new(idle_timeout), permit));
        let handshake = http1::Builder::new().max_buf_size(BUFFER_BYTES_MAX).handshake(io);
        let (sender, connection) = handshake.await.map_err(|_| Failure::Broken)?;
        tokio::spawn(connection.with_upgrades());
        Ok(sender)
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
    pub(super) fn set_addresses(&self, mut addresses: Vec<SocketAddr>) {
        addresses.sort_unstable();
        addresses.dedup();
        let mut endpoints = self.endpoints.write();
        let endpoint = |address| match endpoints.binary_search_by_key(&address, |it| it.address) {
            Ok(position) => Arc::clone(&endpoints[position]),
            Err(_) => {
                Arc::new(Endpoint { address, idle: Mutex::default(), failed_at: None.into() })
            }
        };
        *endpoints = addresses.into_iter().map(endpoint).collect();
    }

    #[cfg(test)]
    pub(super) fn addresses(&self) -> Vec<String> {
        self.endpoints.read().iter().map(|it| it.address.to_string()).collect()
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
    ) -> Result<Response<Incoming>, Failure> {
        let mut endpoint = self.pick().ok_or(Failure::NoEndpoints)?;
        if let Some(mut sender) = endpoint.take_idle() {
            let copy = repeatable_copy(&request);
            match sender.try_send_request(request).await {
                Ok(response) => {
                    endpoint.release(sender);
                    return Ok(response);
                }
                Err(mut error) => {
                    let failure = Failure::from(error.error());
                    let copy = copy.filter(|_| failure == Failure::Broken);
                    request = error.take_message().or(copy).ok_or(failure)?;
                }
            }
        }
        let mut connected = endpoint.connect(self.timeout, permits).await;
        if matches!(connected, Err(Failure::Unreachable)) {
            endpoint = self.pick().ok_or(Failure::NoEndpoints)?;
            connected = endpoint.connect(self.timeout, permits).await;
        }
        let mut sender = connected?;
        let response = sender.send_request(request).await.map_err(|it| Failure::from(&it))?;
        endpoint.release(sender);
        Ok(response)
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
