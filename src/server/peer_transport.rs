//! Peer connections over TCP or Unix sockets: the Raft transport and its acceptor.
//!
//! Both run on the member's consensus thread. [`PeerSecurity`] secures a TCP connection before the
//! first frame, with either [`Plaintext`] or [`PeerTls`].
//!
//! With TLS and a trusted CA, an inbound peer must present a client certificate signed by that CA,
//! and the raft crate checks its names against the membership's peer URLs. For outbound
//! connections, the certificate must match the URL's host.

mod unix;

use std::{fmt::Debug, io, net::SocketAddr, sync::Arc, time::Duration};

use futures::future::BoxFuture;
use tokio::net::{TcpListener, TcpStream};
use tripod_common::role::ClientRole;
use tripod_net::{
    frontend::UnixSocketGuard,
    tls::{self, Acceptor, CertInfo, ClientStream, Connector, Inventory, Settings, TrustedStream},
};
use tripod_raft::{
    Error, Lane, PeerCertificate, PeerIdentity, PeerStream, PeerTransport, RaftNode,
};

/// Default port of a peer URL, as in etcd.
const DEFAULT_PORT: u16 = 2380;

/// Number of unacknowledged TCP keepalive probes after which a connection is dead.
const KEEPALIVE_PROBES: u32 = 3;
/// The keepalive probe interval is the read timeout divided by this.
const KEEPALIVE_INTERVAL_DIVISOR: u32 = 5;
/// TCP keepalive has a resolution of one second.
const KEEPALIVE_MIN: Duration = Duration::from_secs(1);

/// Backoff after a failed accept, which usually means that file descriptors are exhausted.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// Timeouts of peer connections; zero disables one. The kernel enforces them with TCP keepalive and
/// `TCP_USER_TIMEOUT`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerTimeouts {
    /// How long the peer may be unresponsive.
    pub read: Duration,
    /// How long sent data may remain unacknowledged.
    pub write: Duration,
}

impl Default for PeerTimeouts {
    fn default() -> Self {
        Self { read: Duration::from_secs(5), write: Duration::from_secs(5) }
    }
}

/// A secured stream, and the peer's verified certificate if one is required.
pub type Accepted = (Box<dyn PeerStream>, Option<Arc<dyn PeerCertificate>>);

/// The security layer of peer TCP connections.
pub trait PeerSecurity: Debug + Send + Sync + 'static {
    /// Secures a connection this member opened to `host`.
    fn connect(
        &self,
        stream: TcpStream,
        host: &str,
    ) -> BoxFuture<'static, io::Result<Box<dyn PeerStream>>>;

    /// Secures an inbound connection and returns the peer's certificate. Must enforce its own
    /// timeout.
    fn accept(&self, stream: TcpStream) -> BoxFuture<'static, io::Result<Accepted>>;

    /// See [`PeerTransport::credentials_generation`].
    fn credentials_generation(&self) -> u64 {
        0
    }
}

/// No encryption or authentication. For trusted networks and tests.
#[derive(Clone, Copy, Debug, Default)]
pub struct Plaintext;

impl PeerSecurity for Plaintext {
    fn connect(
        &self,
        stream: TcpStream,
        _host: &str,
    ) -> BoxFuture<'static, io::Result<Box<dyn PeerStream>>> {
        Box::pin(async move { Ok(Box::new(stream) as Box<dyn PeerStream>) })
    }

    fn accept(&self, stream: TcpStream) -> BoxFuture<'static, io::Result<Accepted>> {
        Box::pin(async move { Ok((Box::new(stream) as Box<dyn PeerStream>, None)) })
    }
}

/// TLS, which is mutual if a trusted CA is configured.
#[derive(Debug)]
pub struct PeerTls {
    acceptor: Arc<Acceptor>,
    connector: Arc<Connector>,
    checks_membership: bool,
    enforces_roles: bool,
}

impl PeerTls {
    /// Loads the certificates. With `checks_membership`, a peer's certificate must also match the
    /// host of a member's peer URL.
    ///
    /// # Errors
    /// [`tls::Error`] for the first file that cannot be used.
    pub fn new(mut settings: Settings, checks_membership: bool) -> Result<Self, tls::Error> {
        settings.files.is_for_peers = true;
        Ok(Self {
            acceptor: Arc::new(Acceptor::new(settings.clone())?),
            connector: Arc::new(Connector::for_peers(settings)?),
            checks_membership,
            enforces_roles: false,
        })
    }

    /// Sets whether only member certificates are accepted (`--client-cert-roles`).
    #[must_use]
    pub fn with_roles_enforced(self, enforces_roles: bool) -> Self {
        Self { enforces_roles, ..self }
    }

    /// Adds the certificates to `inventory`.
    pub fn report_to(&self, inventory: &Inventory) {
        inventory.track(Arc::clone(&self.acceptor));
        inventory.track(Arc::clone(&self.connector));
    }
}

/// Returns whether a certificate was issued to a member. A server certificate without a role
/// counts, so that a running cluster can turn roles on one member at a time.
fn is_member_certificate(certificate: &CertInfo) -> bool {
    let role = ClientRole::from_organizations(&certificate.organizations);
    role.map_or(certificate.server_auth, |role| role == ClientRole::Member)
}

impl PeerSecurity for PeerTls {
    fn connect(
        &self,
        stream: TcpStream,
        host: &str,
    ) -> BoxFuture<'static, io::Result<Box<dyn PeerStream>>> {
        let (connector, host) = (Arc::clone(&self.connector), host.to_owned());
        Box::pin(async move {
            let stream = connector.connect_watched(stream, &host).await?;
            Ok(Box::new(ClientStream(stream)) as Box<dyn PeerStream>)
        })
    }

    fn accept(&self, stream: TcpStream) -> BoxFuture<'static, io::Result<Accepted>> {
        let (acceptor, checks_membership) = (Arc::clone(&self.acceptor), self.checks_membership);
        let enforces_roles = self.enforces_roles;
        Box::pin(async move {
            let session = acceptor.accept(stream).await.map_err(io::Error::other)?;
            if enforces_roles && !session.client.as_ref().is_some_and(is_member_certificate) {
                let subject = session.client.map(|certificate| certificate.subject);
                tracing::warn!(?subject, "rejected peer connection: not a member certificate");
                return Err(io::ErrorKind::PermissionDenied.into());
            }
            let distrusted = acceptor.distrusted(&session);
            let certificate = session.client.filter(|_| checks_membership);
            let certificate =
                certificate.map(|info| Arc::new(Certificate(info)) as Arc<dyn PeerCertificate>);
            let stream = TrustedStream::new(session.stream, distrusted);
            Ok((Box::new(stream) as Box<dyn PeerStream>, certificate))
        })
    }

    fn credentials_generation(&self) -> u64 {
        self.connector.generation()
    }
}

/// A peer's verified certificate.
#[derive(Debug)]
struct Certificate(CertInfo);

impl PeerCertificate for Certificate {
    fn is_valid_for(&self, host: &str) -> bool {
        self.0.matches_host(host)
    }
}

/// Connects to peers by URL scheme: `http` in cleartext, `https` with TLS, and `unix` over a Unix
/// socket.
#[derive(Debug)]
pub struct TcpTransport {
    tls: Option<Arc<dyn PeerSecurity>>,
    timeouts: PeerTimeouts,
    requires_tls: bool,
}

impl TcpTransport {
    /// Creates a transport. Without `tls`, `https` URLs are rejected.
    pub fn new(tls: Option<Arc<dyn PeerSecurity>>, timeouts: PeerTimeouts) -> Self {
        Self { tls, timeouts, requires_tls: false }
    }

    /// Sets whether `http` URLs are dialed as if they were `https` URLs.
    #[must_use]
    pub(crate) fn with_tls_required(self, requires_tls: bool) -> Self {
        Self { requires_tls, ..self }
    }

    async fn connect_one(&self, url: &str) -> io::Result<Box<dyn PeerStream>> {
        if let Some(path) = unix::path(url) {
            return unix::connect(path).await;
        }
        let (security, scheme): (&dyn PeerSecurity, _) = match &self.tls {
            Some(tls) if url.starts_with("https://") => (tls.as_ref(), "https"),
            Some(tls) if self.requires_tls => (tls.as_ref(), "http"),
            _ => (&Plaintext, "http"),
        };
        let (host, port) = host_and_port(url, scheme)?;
        let stream = TcpStream::connect((host, port)).await?;
        configure_socket(&stream, self.timeouts)?;
        security.connect(stream, host).await
    }
}

impl PeerTransport for TcpTransport {
    fn connect<'a>(
        &'a self,
        urls: &'a [String],
        _lane: Lane,
    ) -> BoxFuture<'a, io::Result<Box<dyn PeerStream>>> {
        Box::pin(async move {
            let mut last_error = io::Error::new(io::ErrorKind::AddrNotAvailable, "no peer URL");
            // Split the timeout, because one network may drop packets while another works.
            let timeout = CONNECT_TIMEOUT / u32::try_from(urls.len().max(1)).unwrap_or(u32::MAX);
            for url in urls {
                match tokio::time::timeout(timeout, self.connect_one(url)).await {
                    Ok(Ok(stream)) => return Ok(stream),
                    Ok(Err(error)) => last_error = error,
                    Err(_) => {
                        last_error = io::Error::new(
                            io::ErrorKind::TimedOut,
                            format!("timed out connecting to {url}"),
                        )
                    }
                }
            }
            Err(last_error)
        })
    }

    fn credentials_generation(&self) -> u64 {
        self.tls.as_ref().map_or(0, |tls| tls.credentials_generation())
    }
}

/// Total connect timeout across all of a member's URLs.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(2_500);

/// Parses the host and port of a peer URL such as `http://10.0.0.1:2380` or `http://[::1]:2380`.
///
/// # Errors
/// Returns `InvalidInput` if the URL is malformed or has a different scheme.
fn host_and_port<'a>(url: &'a str, scheme: &str) -> io::Result<(&'a str, u16)> {
    let invalid =
        |reason: &str| io::Error::new(io::ErrorKind::InvalidInput, format!("{url}: {reason}"));
    let rest = url
        .strip_prefix(scheme)
        .and_then(|rest| rest.strip_prefix("://"))
        .ok_or_else(|| invalid("unexpected scheme"))?;
    let authority = rest.split('/').next().unwrap_or(rest);
    let (host, port) = match authority.strip_prefix('[') {
        Some(v6) => {
            let (host, after) = v6.split_once(']').ok_or_else(|| invalid("unclosed bracket"))?;
            (host, after.strip_prefix(':'))
        }
        None => match authority.split_once(':') {
            Some((host, port)) => (host, Some(port)),
            None => (authority, None),
        },
    };
    if host.is_empty() {
        return Err(invalid("no host"));
    }
    let port = match port {
        None => DEFAULT_PORT,
        Some(port) => port.parse().map_err(|_| invalid("bad port"))?,
    };
    Ok((host, port))
}

/// Enables `TCP_NODELAY` and dead peer detection.
fn configure_socket(stream: &TcpStream, timeouts: PeerTimeouts) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let socket = socket2::SockRef::from(stream);
    if !timeouts.write.is_zero() {
        socket.set_tcp_user_timeout(Some(timeouts.write))?;
    }
    if timeouts.read.is_zero() {
        return Ok(());
    }
    let interval = (timeouts.read / KEEPALIVE_INTERVAL_DIVISOR).max(KEEPALIVE_MIN);
    let idle = timeouts.read.saturating_sub(interval * KEEPALIVE_PROBES).max(KEEPALIVE_MIN);
    let keepalive = socket2::TcpKeepalive::new()
        .with_time(idle)
        .with_interval(interval)
        .with_retries(KEEPALIVE_PROBES);
    socket.set_tcp_keepalive(&keepalive)
}

/// A listener for peer connections.
#[derive(Debug)]
pub enum PeerListener {
    /// A TCP listener and its security layer.
    Tcp(std::net::TcpListener, Arc<dyn PeerSecurity>),
    /// A Unix socket listener and its path.
    Unix(std::os::unix::net::UnixListener, String, UnixSocketGuard),
}

/// Serves peers on `listener` until the member stops. The raft crate enforces the connection limit
/// and the handshake timeout.
///
/// # Errors
/// [`Error`] if the member has stopped or the listener cannot be used.
pub fn serve(node: &RaftNode, listener: PeerListener, timeouts: PeerTimeouts) -> Result<(), Error> {
    let task_node = node.clone();
    let (listener, security) = match listener {
        PeerListener::Tcp(listener, security) => (listener, security),
        PeerListener::Unix(listener, path, guard) => {
            return node.spawn_on_consensus(move || {
                Box::pin(unix::accept(task_node, listener, path, guard))
            });
        }
    };
    let io_error = |source| Error::Io { action: "configure the peer listener".into(), source };
    listener.set_nonblocking(true).map_err(io_error)?;
    node.spawn_on_consensus(move || {
        Box::pin(async move {
            match TcpListener::from_std(listener) {
                Ok(listener) => accept(task_node, listener, security, timeouts).await,
                Err(error) => tracing::error!(%error, "failed to register peer listener"),
            }
        })
    })
}

async fn accept(
    node: RaftNode,
    listener: TcpListener,
    security: Arc<dyn PeerSecurity>,
    timeouts: PeerTimeouts,
) {
    loop {
        match listener.accept().await {
            Ok((stream, address)) => {
                let address = tripod_net::canonical(address);
                if let Err(error) = configure_socket(&stream, timeouts) {
                    tracing::debug!(%address, %error, "failed to configure peer connection");
                    continue;
                }
                let connection = serve_one(node.clone(), stream, address, security.clone());
                tokio::task::spawn_local(connection);
            }
            Err(error) => {
                tracing::warn!(%error, "failed to accept peer connection");
                tokio::time::sleep(ACCEPT_BACKOFF).await;
            }
        }
    }
}

async fn serve_one(
    node: RaftNode,
    stream: TcpStream,
    address: SocketAddr,
    security: Arc<dyn PeerSecurity>,
) {
    match security.accept(stream).await {
        Ok((stream, certificate)) => {
            let identity = PeerIdentity { address: address.to_string(), certificate };
            node.serve_peer(stream, identity).await;
        }
        // The acceptor already logs this, with rate limiting.
        Err(error) => tracing::debug!(%address, %error, "peer handshake failed"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn timeouts_map_to_socket_options() {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let (seconds, second) = (Duration::from_secs, Duration::from_secs(1));
        // Read and write timeouts, then the expected keepalive idle time, probe interval and user
        // timeout.
        let cases = [
            (5, 5, Some((seconds(2), second, seconds(5)))),
            (20, 7, Some((seconds(8), seconds(4), seconds(7)))),
            (1, 1, Some((second, second, second))),
            (0, 0, None),
        ];
        for (read, write, want) in cases {
            let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            let timeouts = PeerTimeouts { read: seconds(read), write: seconds(write) };
            configure_socket(&stream, timeouts).unwrap();
            let socket = socket2::SockRef::from(&stream);
            assert_eq!(socket.keepalive().unwrap(), want.is_some(), "{timeouts:?}");
            let Some((idle, interval, user_timeout)) = want else { continue };
            assert_eq!(socket.tcp_keepalive_time().unwrap(), idle, "{timeouts:?}");
            assert_eq!(socket.tcp_keepalive_interval().unwrap(), interval, "{timeouts:?}");
            assert_eq!(socket.tcp_user_timeout().unwrap(), Some(user_timeout), "{timeouts:?}");
        }
    }

    #[test]
    fn parses_host_and_port() {
        let cases = [
            ("http://10.0.0.1:2380", Some(("10.0.0.1", 2380))),
            ("http://a.example:1/", Some(("a.example", 1))),
            ("http://a.example", Some(("a.example", 2380))),
            ("http://[::1]:9", Some(("::1", 9))),
            ("http://[::1]", Some(("::1", 2380))),
            ("https://10.0.0.1:2380", None),
            ("http://:2380", None),
            ("http://a:x", None),
            ("http://[::1:9", None),
            ("a:2380", None),
        ];
        for (url, want) in cases {
            assert_eq!(host_and_port(url, "http").ok(), want, "{url}");
        }
    }
}
