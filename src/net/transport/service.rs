//! The seam between transports and services.
//!
//! A transport (HTTP/2 gRPC, the JSON gateway) knows a method by its gRPC path and bodies as
//! protobuf bytes; a service turns those bytes into an answer. So each service is written once
//! and every transport has it.
//!
//! Everything here is thread-local (`!Send` futures): a connection lives and dies on one
//! front-end thread.

use std::{cell::Cell, fmt::Debug, net::SocketAddr, rc::Rc, sync::Arc};

use bytes::Bytes;
use futures::future::LocalBoxFuture;
use http_body_util::combinators::UnsyncBoxBody;
use hyper::{Request, Response};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::mpsc,
};

pub use super::outbox::OutboxWriter;
use crate::durability::Durability;

/// gRPC status codes in use. Numbers are the wire's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[expect(missing_docs, reason = "gRPC's own names")]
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

/// The end of a call that did not go well: a gRPC code and etcd's text.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Status {
    /// gRPC code.
    pub code: Code,
    /// Text, as etcd prints it.
    pub message: String,
}

impl Status {
    /// A status from its parts.
    pub fn new(code: Code, message: impl Into<String>) -> Self {
        Self { code, message: message.into() }
    }
}

/// How the messages of a method flow, by the names gRPC's metrics use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RpcType {
    /// One request, one response.
    Unary,
    /// Many requests, one response.
    ClientStream,
    /// One request, many responses.
    ServerStream,
    /// Many of both.
    BidiStream,
}

/// One method of a service, as metrics name it.
#[derive(Clone, Debug)]
pub struct MethodName {
    /// `/package.Service/Method`.
    pub path: String,
    /// `package.Service`.
    pub service: String,
    /// `Method`.
    pub name: String,
    /// How its messages flow.
    pub rpc_type: RpcType,
}

/// Counts the messages of one streaming call where the transport moves them: an answer's body may do so from
/// another thread.
pub trait MessageCounter: Debug + Send + Sync {
    /// A request of so many bytes came.
    fn received(&self, bytes: usize);

    /// A response of so many bytes went.
    fn sent(&self, bytes: usize);
}

/// Where the messages of a streaming call are counted.
pub type SharedMessageCounter = Arc<dyn MessageCounter>;

/// Minor versions of etcd's client library that are told apart.
pub const CLIENT_MINOR_VERSIONS: usize = 16;

/// The version of etcd's client library that a call comes from, as its metadata `client-api-version`
/// says: 3.N. Other clients say nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClientVersion(Option<u8>);

impl ClientVersion {
    /// Reads the metadata; what is no version that could be told apart is unknown.
    #[must_use]
    pub fn parse(value: &[u8]) -> Self {
        let minor = value.strip_prefix(b"3.").and_then(|text| std::str::from_utf8(text).ok());
        let minor = minor.and_then(|text| text.parse().ok());
        Self(minor.filter(|minor| usize::from(*minor) < CLIENT_MINOR_VERSIONS))
    }

    /// N of 3.N.
    #[must_use]
    pub fn minor(self) -> Option<u8> {
        self.0
    }
}

/// Whom the verified certificate of a client names.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CertificateIdentity {
    /// Common name: for etcd and for Kubernetes the user.
    pub common_name: Option<String>,
    /// Organizations: for Kubernetes the user's groups.
    pub organizations: Vec<String>,
}

impl CertificateIdentity {
    /// An owner with nothing but a common name.
    #[must_use]
    pub fn with_common_name(common_name: &str) -> Option<Rc<Self>> {
        Some(Rc::new(Self { common_name: Some(common_name.to_owned()), ..Self::default() }))
    }
}

/// What a transport knows about the caller. Cheap to clone.
#[derive(Clone, Default)]
pub struct CallContext {
    /// Value of the `token` or `authorization` metadata.
    pub token: Option<String>,
    /// `hasleader` metadata was `true`: fail at once without a leader.
    pub require_leader: bool,
    /// `tripod-durability` metadata: what writes wait for, where the caller says it.
    pub durability: Option<Durability>,
    /// The caller's library.
    pub client_version: ClientVersion,
    /// Deadline of the call relative to its arrival (`grpc-timeout`), if any.
    pub timeout: Option<std::time::Duration>,
    /// Peer address.
    pub remote: Option<SocketAddr>,
    /// Who the caller is by his certificate, where the port believes those.
    pub certificate: Option<Rc<CertificateIdentity>>,
    /// His connection has a certificate, whatever the port believes.
    pub has_certificate: bool,
    /// The call came through the JSON gateway.
    pub from_gateway: bool,
    /// The connection is encrypted.
    pub is_tls: bool,
    /// What the request has to do with websockets.
    pub websocket: Websocket,
    /// What the request offers to become of its connection; `None` for most.
    pub upgrade: Option<Upgrade>,
    /// A shorter way for messages of a streaming call, where the transport has one.
    pub direct_writer: Option<Arc<OutboxWriter>>,
}

impl CallContext {
    /// The common name of the caller's certificate.
    #[must_use]
    pub fn common_name(&self) -> Option<&str> {
        self.certificate.as_ref()?.common_name.as_deref()
    }
}

/// The bytes of a connection that HTTP has left, in both directions.
pub trait Duplex: AsyncRead + AsyncWrite + Unpin {}

impl<IO: AsyncRead + AsyncWrite + Unpin> Duplex for IO {}

/// What goes on with a connection after HTTP.
pub(crate) type UpgradeHandler = Box<dyn FnOnce(Box<dyn Duplex>) -> LocalBoxFuture<'static, ()>>;

/// The way out of HTTP/1.1, for requests with an `Upgrade` header.
#[derive(Clone, Default)]
pub struct Upgrade(Rc<Cell<Option<UpgradeHandler>>>);

impl Upgrade {
    /// Hands the connection to `successor` once the answer is sent, if its status is 101. A graceful stop
    /// gives it the drain timeout and then drops it.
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

/// An answer that goes on for as long as its client listens, as a watch does. Extension of a response: a
/// graceful stop ends the body after a whole piece, where it waits for any other to be complete. A connection
/// that leaves HTTP with it is dropped then.
#[derive(Clone, Copy, Debug)]
pub struct LongRunning;

/// What a request has to do with websockets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Websocket {
    /// Nothing.
    #[default]
    Unavailable,
    /// Its connection can become one.
    Upgradable,
    /// It is one: messages are its body, which goes on for as long as the client is there.
    Open,
}

impl std::fmt::Debug for CallContext {
    /// Without the token: whoever has it is its user.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CallContext")
            .field("remote", &self.remote)
            .field("certificate", &self.certificate)
            .field("from_gateway", &self.from_gateway)
            .finish_non_exhaustive()
    }
}

/// Messages a client has not yet had read from one streaming call; then flow control stops it.
pub const STREAM_REQUESTS_MAX: usize = 16;
/// Messages a service may have waiting to be sent on one streaming call; then `send` waits.
pub const STREAM_RESPONSES_MAX: usize = 16;

/// How a method's messages flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MethodKind {
    /// One request, one response.
    Unary,
    /// Either side may be a stream, and it goes on until somebody ends it: Watch, LeaseKeepAlive. A
    /// graceful stop does.
    Streaming,
    /// Either side may be a stream that comes to an end: Snapshot.
    Transfer,
}

/// All services of a member behind one door. One instance per front-end thread.
pub trait Services: 'static {
    /// The kind of `path` (for example `/etcdserverpb.KV/Put`); `None` for an unknown method.
    fn method(&self, path: &str) -> Option<MethodKind>;

    /// Answers a unary call. The transport drops the future when the client goes away or the
    /// deadline passes; services must be safe to drop at any await.
    fn unary(
        &self,
        path: &str,
        request: Bytes,
        context: CallContext,
    ) -> LocalBoxFuture<'static, Result<Bytes, Status>>;

    /// Where the transport counts the messages of a streaming call; `None`: nowhere.
    fn traffic(&self, _path: &str) -> Option<SharedMessageCounter> {
        None
    }

    /// Runs a streaming call until it ends. `requests` closes when the client half-closes;
    /// `responses` is bounded and closes when the client is gone; nothing but the returned future
    /// sends there, and transports look into it after each poll. The context's tap may be used
    /// while the future has nothing to send. The returned status ends the stream (`Ok(())` is
    /// gRPC OK).
    fn streaming(
        &self,
        path: &str,
        requests: mpsc::Receiver<Bytes>,
        responses: mpsc::Sender<Bytes>,
        context: CallContext,
    ) -> LocalBoxFuture<'static, Result<(), Status>>;
}

/// No gRPC services, and why there are none on this port.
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

/// Body of plain HTTP requests and answers, streaming ones included.
pub type HttpBody = UnsyncBoxBody<Bytes, std::io::Error>;

/// An API over plain HTTP: of etcd's client port everything that is not gRPC. Reached over HTTP/1.1 and,
/// with the same meaning, over HTTP/2.
pub trait HttpHandler: 'static {
    /// Answers one request. The body is read by the handler, which bounds it. An answer that has no end
    /// carries [`LongRunning`].
    fn handle(
        &self,
        request: Request<HttpBody>,
        context: CallContext,
    ) -> LocalBoxFuture<'static, Response<HttpBody>>;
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

    /// CVE-2021-28235, GHSA-528j: a token in a log is a login for whoever reads it.
    #[test]
    fn debug_output_omits_token() {
        let token = Some("S3cret.7".to_owned());
        let certificate = CertificateIdentity::with_common_name("alice");
        let context = CallContext { token, certificate, ..CallContext::default() };
        let rendered = format!("{context:?}");
        assert!(rendered.contains("alice") && !rendered.contains("S3cret"), "{rendered}");
    }
}
