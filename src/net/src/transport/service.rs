//! The interface between transports and services.
//!
//! A transport (gRPC over HTTP/2, or the JSON gateway) identifies a method by its gRPC path and
//! passes messages as protobuf bytes. Each service is therefore implemented once and is available
//! on every transport.
//!
//! The futures are `!Send`, because a connection stays on one front-end thread for its lifetime.

use std::{cell::Cell, fmt::Debug, net::SocketAddr, rc::Rc, sync::Arc};

use bytes::Bytes;
use futures::future::LocalBoxFuture;
use http_body_util::combinators::UnsyncBoxBody;
use hyper::{Request, Response};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::mpsc,
};
use tripod_common::{durability::Durability, role::ClientRole};

pub use super::{outbox::OutboxWriter, unsent::Unsent};

/// gRPC status codes, with their wire values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[expect(missing_docs, reason = "standard gRPC names")]
pub enum Code {
    Ok = 0,
    Cancelled = 1,
    Unknown = 2,
    InvalidArgument = 3,
    DeadlineExceeded = 4,
    NotFound = 5,
    AlreadyExists = 6,
    PermissionDenied = 7,
    ResourceExhausted = 8,
    FailedPrecondition = 9,
    Aborted = 10,
    OutOfRange = 11,
    Unimplemented = 12,
    Internal = 13,
    Unavailable = 14,
    DataLoss = 15,
    Unauthenticated = 16,
}

/// The error status of a call: a gRPC code and an etcd-compatible message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Status {
    /// gRPC code.
    pub code: Code,
    /// Error message.
    pub message: String,
    /// The cause, where code in this process needs more than `code`. It is not sent.
    pub cause: Option<Cause>,
}

/// A cause of a [`Status`] that shares its gRPC code with others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The request exceeds the size limit.
    RequestTooLarge,
    /// This member is a learner, which does not serve the call.
    Learner,
}

impl Status {
    /// Creates a status.
    pub fn new(code: Code, message: impl Into<String>) -> Self {
        Self { code, message: message.into(), cause: None }
    }
}

/// The RPC type of a method, as labeled in gRPC metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RpcType {
    /// One request, one response.
    Unary,
    /// Many requests, one response.
    ClientStream,
    /// One request, many responses.
    ServerStream,
    /// Many requests, many responses.
    BidiStream,
}

/// The metric labels of a method.
#[derive(Clone, Debug)]
pub struct MethodName {
    /// `/package.Service/Method`.
    pub path: String,
    /// `package.Service`.
    pub service: String,
    /// `Method`.
    pub name: String,
    /// The RPC type.
    pub rpc_type: RpcType,
}

/// Counts the messages of a streaming call in the transport. A response body may call it from
/// another thread.
pub trait MessageCounter: Debug + Send + Sync {
    /// Records a received request of the given size.
    fn received(&self, bytes: usize);

    /// Records a sent response of the given size.
    fn sent(&self, bytes: usize);
}

/// A shared message counter for a streaming call.
pub type SharedMessageCounter = Arc<dyn MessageCounter>;

/// Number of distinct etcd client minor versions that are tracked.
pub const CLIENT_MINOR_VERSIONS: usize = 16;

/// The etcd client version (3.N) from a call's `client-api-version` metadata. Other clients do not
/// send it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClientVersion(Option<u8>);

impl ClientVersion {
    /// Parses the metadata value. Malformed or out-of-range versions are unknown.
    #[must_use]
    pub fn parse(value: &[u8]) -> Self {
        let minor = value.strip_prefix(b"3.").and_then(|text| std::str::from_utf8(text).ok());
        let minor = minor.and_then(|text| text.parse().ok());
        Self(minor.filter(|minor| usize::from(*minor) < CLIENT_MINOR_VERSIONS))
    }

    /// Returns the minor version, if known.
    #[must_use]
    pub fn minor(self) -> Option<u8> {
        self.0
    }
}

/// The subject of a verified client certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CertificateIdentity {
    /// Common name, used as the user name by etcd and Kubernetes.
    pub common_name: Option<String>,
    /// Organizations, used as the user's groups by Kubernetes.
    pub organizations: Vec<String>,
    /// Whether it is the certificate of an authenticating proxy, which only the Kubernetes API accepts.
    pub is_proxy: bool,
}

impl CertificateIdentity {
    /// Creates an identity with only a common name.
    #[must_use]
    pub fn with_common_name(common_name: &str) -> Option<Rc<Self>> {
        Some(Rc::new(Self { common_name: Some(common_name.to_owned()), ..Self::default() }))
    }

    /// Returns the role that the organizations grant, if any.
    #[must_use]
    pub fn role(&self) -> Option<ClientRole> {
        ClientRole::from_organizations(&self.organizations)
    }
}

/// Per-call information provided by the transport. Cheap to clone.
#[derive(Clone, Default)]
pub struct CallContext {
    /// Value of the `token` or `authorization` metadata.
    pub token: Option<String>,
    /// Set by the `hasleader` metadata: fail immediately if there is no leader.
    pub require_leader: bool,
    /// Write durability requested with the `tripod-durability` metadata.
    pub durability: Option<Durability>,
    /// Version of the caller's client library.
    pub client_version: ClientVersion,
    /// Deadline of the call relative to its arrival (`grpc-timeout`), if any.
    pub timeout: Option<std::time::Duration>,
    /// Peer address.
    pub remote: Option<SocketAddr>,
    /// Identity from the client certificate, if the listener uses certificates for authentication.
    pub certificate: Option<Rc<CertificateIdentity>>,
    /// Whether the client presented a certificate, regardless of whether it is used for
    /// authentication.
    pub has_certificate: bool,
    /// Whether the call came through the JSON gateway.
    pub from_gateway: bool,
    /// Whether the connection uses TLS.
    pub is_tls: bool,
    /// WebSocket state of the request.
    pub websocket: Websocket,
    /// Set if the request asks for a protocol upgrade.
    pub upgrade: Option<Upgrade>,
    /// Fast path for streaming responses, if the transport has one.
    pub direct_writer: Option<Arc<OutboxWriter>>,
    /// Bounds the unsent messages of a streaming call or a plain HTTP request.
    pub unsent: Unsent,
}

impl CallContext {
    /// Returns the common name of the caller's certificate.
    #[must_use]
    pub fn common_name(&self) -> Option<&str> {
        self.certificate.as_ref()?.common_name.as_deref()
    }

    /// Returns the role of the caller's certificate. It is binding only with `--client-cert-roles`.
    #[must_use]
    pub fn role(&self) -> Option<ClientRole> {
        self.certificate.as_ref()?.role()
    }
}

/// A bidirectional byte stream, such as an upgraded connection.
pub trait Duplex: AsyncRead + AsyncWrite + Unpin {}

impl<IO: AsyncRead + AsyncWrite + Unpin> Duplex for IO {}

/// Takes over a connection after a protocol upgrade.
pub type UpgradeHandler = Box<dyn FnOnce(Box<dyn Duplex>) -> LocalBoxFuture<'static, ()>>;

/// A handle for upgrading an HTTP/1.1 connection, available for requests with an `Upgrade` header.
#[derive(Clone, Default)]
pub struct Upgrade(Rc<Cell<Option<UpgradeHandler>>>);

impl Upgrade {
    /// Passes the connection to `handler` after a 101 response is sent. During graceful shutdown,
    /// the handler is dropped once the drain timeout expires.
    pub fn on_upgrade<F>(&self, handler: impl FnOnce(Box<dyn Duplex>) -> F + 'static)
    where
        F: Future<Output = ()> + 'static,
    {
        self.0.set(Some(Box::new(|io| Box::pin(handler(io)))));
    }

    pub(crate) fn take(&self) -> Option<UpgradeHandler> {
        self.0.take()
    }
}

/// A response extension that marks an unbounded stream, such as a watch. Graceful shutdown waits
/// for other responses to complete, but ends this one at the next chunk boundary. An upgraded
/// connection with this marker is dropped.
#[derive(Clone, Copy, Debug)]
pub struct LongRunning;

/// The WebSocket state of a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Websocket {
    /// WebSocket is not available.
    #[default]
    Unavailable,
    /// The connection can be upgraded.
    Upgradable,
    /// The connection is upgraded. Messages form the request body until the client disconnects.
    Open,
}

impl std::fmt::Debug for CallContext {
    /// Omits the token, which is a bearer credential.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CallContext")
            .field("remote", &self.remote)
            .field("certificate", &self.certificate)
            .field("from_gateway", &self.from_gateway)
            .finish_non_exhaustive()
    }
}

/// Maximum number of unread requests per streaming call before flow control blocks the client.
pub const STREAM_REQUESTS_MAX: usize = 16;
/// Maximum number of queued responses per streaming call before `send` waits.
pub const STREAM_RESPONSES_MAX: usize = 16;

/// How the transport handles a method.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MethodKind {
    /// One request, one response.
    Unary,
    /// An unbounded stream, such as Watch or LeaseKeepAlive. Graceful shutdown cancels it.
    Streaming,
    /// A finite stream, such as Snapshot.
    Transfer,
}

/// Dispatches calls to a member's gRPC services. There is one instance per front-end thread.
pub trait Services: 'static {
    /// Returns the kind of the method at `path` (for example `/etcdserverpb.KV/Put`), or `None` if
    /// it is unknown.
    fn method(&self, path: &str) -> Option<MethodKind>;

    /// Handles a unary call. The transport drops the future if the client disconnects or the
    /// deadline passes, so it must be cancel safe.
    fn unary(
        &self,
        path: &str,
        request: Bytes,
        context: CallContext,
    ) -> LocalBoxFuture<'static, Result<Bytes, Status>>;

    /// Returns the message counter for a streaming call, if any.
    fn message_counter(&self, _path: &str) -> Option<SharedMessageCounter> {
        None
    }

    /// Runs a streaming call to completion. `requests` closes when the client half-closes.
    /// `responses` is bounded and closes when the client disconnects; only the returned future may
    /// send on it, because transports check it after each poll. The context's fast path may be used
    /// while the future has nothing to send. The result is the final status of the stream (`Ok(())`
    /// is gRPC OK).
    fn streaming(
        &self,
        path: &str,
        requests: mpsc::Receiver<Bytes>,
        responses: mpsc::Sender<Bytes>,
        context: CallContext,
    ) -> LocalBoxFuture<'static, Result<(), Status>>;
}

/// Rejects all gRPC calls with the given message.
#[derive(Clone, Copy, Debug)]
pub struct NoServices(pub &'static str);

impl NoServices {
    fn unimplemented(self) -> Status {
        Status::new(Code::Unimplemented, self.0)
    }
}

impl Services for NoServices {
    fn method(&self, _path: &str) -> Option<MethodKind> {
        None
    }

    fn unary(
        &self,
        _path: &str,
        _request: Bytes,
        _context: CallContext,
    ) -> LocalBoxFuture<'static, Result<Bytes, Status>> {
        Box::pin(std::future::ready(Err(self.unimplemented())))
    }

    fn streaming(
        &self,
        _path: &str,
        _requests: mpsc::Receiver<Bytes>,
        _responses: mpsc::Sender<Bytes>,
        _context: CallContext,
    ) -> LocalBoxFuture<'static, Result<(), Status>> {
        Box::pin(std::future::ready(Err(self.unimplemented())))
    }
}

/// The body of a plain HTTP request or response, possibly streaming.
pub type HttpBody = UnsyncBoxBody<Bytes, std::io::Error>;

/// A plain HTTP API, served identically over HTTP/1.1 and HTTP/2. On the etcd client port, it
/// receives all non-gRPC requests.
pub trait HttpHandler: 'static {
    /// Handles one request. The handler must limit how much of the body it reads, and mark
    /// unbounded responses with [`LongRunning`].
    fn handle(
        &self,
        request: Request<HttpBody>,
        context: CallContext,
    ) -> LocalBoxFuture<'static, Response<HttpBody>>;

    /// Returns a handler for one new connection, and a future that closes the connection when it
    /// resolves. By default, this handler serves all connections.
    fn accept(&self) -> Option<(Rc<dyn HttpHandler>, LocalBoxFuture<'static, ()>)> {
        None
    }

    /// Tells the handler of one connection that hyper has read `bytes` of HTTP/2 from it.
    fn received(&self, _bytes: usize) {}
}

#[cfg(test)]
mod tests {
    use super::{CallContext, CertificateIdentity, ClientVersion};

    #[test]
    fn parses_client_version() {
        for (text, want) in [
            ("3.5", Some(5)),
            ("3.15", Some(15)),
            ("3.16", None),
            ("3.5.1", None),
            ("4.0", None),
            ("unknown", None),
            ("", None),
        ] {
            assert_eq!(ClientVersion::parse(text.as_bytes()).minor(), want, "{text}");
        }
    }

    /// CVE-2021-28235, GHSA-528j: a logged token lets anyone with log access authenticate.
    #[test]
    fn debug_output_omits_token() {
        let token = Some("S3cret.7".to_owned());
        let certificate = CertificateIdentity::with_common_name("alice");
        let context = CallContext { token, certificate, ..CallContext::default() };
        let rendered = format!("{context:?}");
        assert!(rendered.contains("alice") && !rendered.contains("S3cret"), "{rendered}");
    }
}
