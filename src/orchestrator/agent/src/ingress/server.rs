//! Accepts connections and serves HTTP/1.1 and, over TLS, HTTP/2 on them.
//!
//! The server has its own threads and a share of the open file limit, so that traffic cannot keep
//! the agent from managing pods or renewing its Lease.

use std::{
    convert::Infallible,
    io,
    sync::{Arc, LazyLock},
    time::Duration,
};

use hyper::{
    header::HeaderValue,
    server::conn::{http1, http2},
    service::service_fn,
};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustls::{
    ServerConfig,
    server::{ClientHello, ResolvesServerCert},
    sign::CertifiedKey,
};
use socket2::SockRef;
use tokio::{
    net::TcpListener,
    runtime::Runtime,
    sync::{Semaphore, watch},
    time::{sleep, timeout},
};
use tokio_rustls::TlsAcceptor;

use super::{
    backend::BUFFER_BYTES_MAX,
    certificates::Certificates,
    memory::{Connections, Counted, Link},
    proxy::{Peer, Proxy},
    routes::Routes,
    socket::{IdleTimeout, Socket},
};
use crate::Stream;

/// The open file limit that the server asks for. It uses up to a quarter for clients and half for
/// backends.
const OPEN_FILES: u64 = 16_384;
/// The standard library's backlog of 128 would drop connections in a burst.
const BACKLOG: i32 = 4096;
const THREADS_MAX: usize = 8;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a client may take to send a request's headers, or stay silent.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(60);
/// Delay after a failed accept, which would fail again at once.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
const HTTP2_STREAMS_MAX: u32 = 100;
const HTTP2_HEADER_BYTES_MAX: u32 = 64 << 10;
/// Limit on the request bytes that are buffered for an HTTP/2 connection.
const HTTP2_WINDOW_BYTES: u32 = 256 << 10;

/// The protocol of a listener.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scheme {
    Http,
    Https,
}

impl Scheme {
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::Http => "http",
            Self::Https => "https",
        }
    }
}

/// Chooses a certificate by server name. Without one, the handshake fails.
#[derive(Debug)]
struct Resolver {
    routes: watch::Receiver<Arc<Routes>>,
    certificates: Arc<Certificates>,
}

impl ResolvesServerCert for Resolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let routes = Arc::clone(&self.routes.borrow());
        let name = hello.server_name().unwrap_or_default().trim_end_matches('.');
        routes.secrets_for(name).find_map(|secret| self.certificates.get(&secret))
    }
}

/// The running proxy. Dropping it closes its ports and connections.
pub(super) struct Server {
    /// Present until the server is dropped.
    runtime: Option<Runtime>,
    proxy: Arc<Proxy>,
    tls: TlsAcceptor,
    client_permits: Arc<Semaphore>,
}

impl Server {
    pub(super) fn start(
        routes: watch::Receiver<Arc<Routes>>,
        certificates: Arc<Certificates>,
        https_port: u16,
    ) -> io::Result<Self> {
        let mut config = ServerConfig::builder_with_provider(Arc::new(crate::crypto_provider()))
            .with_safe_default_protocol_versions()
            .map_err(io::Error::other)?
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(Resolver { routes: routes.clone(), certificates }));
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        let build = || {
            tokio::runtime::Builder::new_multi_thread()
                .worker_threads(threads.min(THREADS_MAX))
                .thread_name("ingress")
                .enable_all()
                .build()
        };
        // tokio has no other way to report that the node is out of PIDs.
        let runtime = std::panic::catch_unwind(build)
            .unwrap_or_else(|_| Err(io::Error::other("failed to start a thread")))?;
        let files = usize::try_from(raise_open_file_limit()).unwrap_or_default();
        let backend_permits = Arc::new(Semaphore::new(files / 2));
        Ok(Self {
            runtime: Some(runtime),
            proxy: Arc::new(Proxy { routes, backend_permits, https_port }),
            tls: Arc::new(config).into(),
            client_permits: Arc::new(Semaphore::new(files / 4)),
        })
    }

    /// Serves the connections of `listener` in the background.
    pub(super) fn serve(&self, listener: std::net::TcpListener, scheme: Scheme) -> io::Result<()> {
        let _context = self.runtime.as_ref().map(Runtime::enter);
        listener.set_nonblocking(true)?;
        SockRef::from(&listener).listen(BACKLOG)?;
        let listener = TcpListener::from_std(listener)?;
        let tls = (scheme == Scheme::Https).then(|| self.tls.clone());
        let (proxy, permits) = (Arc::clone(&self.proxy), Arc::clone(&self.client_permits));
        tokio::spawn(accept(listener, tls, proxy, permits));
        Ok(())
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // A plain drop would block, which is not allowed on the agent's runtime.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// Raises the soft limit toward [`OPEN_FILES`], and returns how many of those are available.
fn raise_open_file_limit() -> u64 {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let wanted = maximum.unwrap_or(u64::MAX).min(OPEN_FILES);
    let current = current.unwrap_or(u64::MAX);
    let raise = || setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), maximum });
    if current >= wanted || raise().is_ok() { wanted } else { current }
}

/// At the connection limit, further clients wait in the kernel's backlog.
async fn accept(
    listener: TcpListener,
    tls: Option<TlsAcceptor>,
    proxy: Arc<Proxy>,
    permits: Arc<Semaphore>,
) {
    while let Ok(permit) = Arc::clone(&permits).acquire_owned().await {
        let Ok((stream, address)) = listener.accept().await else {
            sleep(ACCEPT_BACKOFF).await;
            continue;
        };
        let Ok(address) = HeaderValue::try_from(address.ip().to_string()) else { continue };
        let idle_timeout = IdleTimeout::new(CLIENT_TIMEOUT);
        let socket = Socket::new(stream, idle_timeout.clone(), permit);
        let peer = Peer { address, is_tls: tls.is_some(), idle_timeout };
        let proxy = Arc::clone(&proxy);
        match &tls {
            None => tokio::spawn(serve_connection(Box::new(socket), false, proxy, peer)),
            Some(tls) => {
                let handshake = timeout(HANDSHAKE_TIMEOUT, tls.accept(socket));
                tokio::spawn(async move {
                    let Ok(Ok(stream)) = handshake.await else { return };
                    let is_http2 = stream.get_ref().1.alpn_protocol() == Some(b"h2");
                    serve_connection(Box::new(stream), is_http2, proxy, peer).await;
                })
            }
        };
    }
}

async fn serve_connection(stream: Box<dyn Stream>, is_http2: bool, proxy: Arc<Proxy>, peer: Peer) {
    // Like the memory that it measures, this belongs to the process.
    static CONNECTIONS: LazyLock<Connections> = LazyLock::new(Connections::default);
    let served = CONNECTIONS.serve(|link| serve_http(stream, is_http2, proxy, peer, link));
    if let Some(Err(error)) = served.await {
        tracing::debug!(%error, "ingress connection failed");
    }
}

async fn serve_http(
    stream: Box<dyn Stream>,
    is_http2: bool,
    proxy: Arc<Proxy>,
    peer: Peer,
    link: Link,
) -> hyper::Result<()> {
    let context = Arc::new((proxy, peer));
    let service = service_fn(move |request| {
        let (context, link) = (Arc::clone(&context), Arc::clone(&link));
        async move {
            let response = context.0.handle(request, &context.1).await;
            Ok::<_, Infallible>(response.map(|body| Counted { body, _link: link }))
        }
    });
    if is_http2 {
        http2::Builder::new(TokioExecutor::new())
            .timer(TokioTimer::new())
            .max_concurrent_streams(HTTP2_STREAMS_MAX)
            .max_header_list_size(HTTP2_HEADER_BYTES_MAX)
            .initial_connection_window_size(HTTP2_WINDOW_BYTES)
            .initial_stream_window_size(HTTP2_WINDOW_BYTES / 2)
            .max_send_buf_size(BUFFER_BYTES_MAX)
            .serve_connection(TokioIo::new(stream), service)
            .await
    } else {
        http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(CLIENT_TIMEOUT)
            .max_buf_size(BUFFER_BYTES_MAX)
            .serve_connection(TokioIo::new(stream), service)
            .with_upgrades()
            .await
    }
}
