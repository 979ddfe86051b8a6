//! Minimal sans-I/O client protocols: bytes in, [`Event`]s and bytes out. Only [`Stream`] performs
//! I/O.
//!
//! A [`Codec`] holds the state of one connection. Each request in flight is identified by its slot,
//! the index of the client that sent it. The caller owns the socket, so parsing can be tested with
//! arbitrarily split input and one read or write can serve many requests.
//!
//! Invariants:
//! - every request produces exactly one [`Event::Done`], unless the connection fails with a
//!   [`WireError`], in which case all open slots count as failed;
//! - a call succeeds only with `:status 200` and `grpc-status 0`, or with an HTTP/1.1 status of 200
//!   and a complete body.

mod fields;
mod h2;
mod http1;

pub(crate) use h2::{GrpcCodec, MESSAGE_PREFIX_BYTES};
pub(crate) use http1::JsonCodec;

pub(crate) use tripod_net::stream::Stream;

/// The reason a request failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    /// The server returned a nonzero gRPC status.
    Grpc(u32, String),
    /// The server returned an HTTP status other than 200. Includes the start of the body.
    Http(u16, String),
    /// The server reset the stream with this HTTP/2 error code.
    Reset(u32),
    /// The response ended without a status.
    MissingStatus,
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Grpc(code, message) => write!(f, "grpc-status {code}: {message}"),
            Self::Http(status, body) => write!(f, "HTTP status {status}: {}", body.trim_end()),
            Self::Reset(code) => write!(f, "stream reset with HTTP/2 error {code}"),
            Self::MissingStatus => write!(f, "response has no status"),
        }
    }
}

/// Outcome of one request; boxed because failures are rare and events are many.
pub(crate) type Outcome = Result<(), Box<Failure>>;

/// An event produced by parsing input.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Event {
    /// Bytes were added to the captured body of a slot (only while capturing).
    Data {
        /// The request's slot.
        slot: u32,
    },
    /// A request completed.
    Done {
        /// The request's slot.
        slot: u32,
        /// Length of the response body in bytes.
        received: usize,
        /// Whether it succeeded.
        outcome: Outcome,
    },
}

/// A fatal connection error.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum WireError {
    /// A frame or message violated the protocol.
    #[error("protocol violation: {0}")]
    Protocol(&'static str),
    /// The server sent GOAWAY.
    #[error("server sent GOAWAY with HTTP/2 error {0}")]
    GoAway(u32),
    /// The server sent `connection: close`.
    #[error("server closed the connection after a response")]
    Closed,
}

/// The RPC methods used by the benchmarks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Method {
    Put,
    Range,
    Txn,
    Watch,
    Status,
}

/// Number of [`Method`] variants.
pub(super) const METHOD_COUNT: usize = 5;

impl Method {
    /// Index into per-method tables.
    pub(super) const fn index(self) -> usize {
        match self {
            Self::Put => 0,
            Self::Range => 1,
            Self::Txn => 2,
            Self::Watch => 3,
            Self::Status => 4,
        }
    }

    /// The gRPC path.
    pub(super) const fn grpc_path(self) -> &'static str {
        match self {
            Self::Put => "/etcdserverpb.KV/Put",
            Self::Range => "/etcdserverpb.KV/Range",
            Self::Txn => "/etcdserverpb.KV/Txn",
            Self::Watch => "/etcdserverpb.Watch/Watch",
            Self::Status => "/etcdserverpb.Maintenance/Status",
        }
    }

    /// The path of the JSON gateway.
    pub(super) const fn json_path(self) -> &'static str {
        match self {
            Self::Put => "/v3/kv/put",
            Self::Range => "/v3/kv/range",
            Self::Txn => "/v3/kv/txn",
            Self::Watch => "/v3/watch",
            Self::Status => "/v3/maintenance/status",
        }
    }
}

/// Protocol state of one connection.
#[derive(Debug)]
pub(crate) enum Codec {
    /// gRPC over HTTP/2.
    Grpc(Box<GrpcCodec>),
    /// JSON over HTTP/1.1.
    Json(Box<JsonCodec>),
}

impl Codec {
    /// Returns whether the handshake, if any, is complete.
    pub(crate) fn ready(&self) -> bool {
        match self {
            Self::Grpc(codec) => codec.ready(),
            Self::Json(_) => true,
        }
    }

    /// Returns the maximum number of concurrent requests.
    pub(crate) fn slots_max(&self) -> usize {
        match self {
            Self::Grpc(codec) => codec.streams_max(),
            Self::Json(_) => 1,
        }
    }

    /// Adds a request to the output.
    pub(crate) fn request(&mut self, slot: u32, method: Method, body: &[u8]) {
        match self {
            Self::Grpc(codec) => {
                codec.open(slot, method, body, true);
            }
            Self::Json(codec) => codec.request(slot, method, body),
        }
    }

    /// Processes bytes from the server and appends the resulting events to `events`.
    pub(crate) fn feed(&mut self, input: &[u8], events: &mut Vec<Event>) -> Result<(), WireError> {
        match self {
            Self::Grpc(codec) => codec.feed(input, events),
            Self::Json(codec) => codec.feed(input, events),
        }
    }

    /// Bytes to be written to the server; the caller drains them.
    pub(crate) fn output(&mut self) -> &mut Vec<u8> {
        match self {
            Self::Grpc(codec) => &mut codec.output,
            Self::Json(codec) => &mut codec.output,
        }
    }
}
