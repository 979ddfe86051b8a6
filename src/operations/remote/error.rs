//! The client's error, and the one place that interprets etcd's statuses.
//!
//! Several of etcd's errors share a gRPC code, so its protocol identifies them by their exact
//! message. Source: `api/v3rpc/rpctypes/error.go` of etcd 3.5.

use tonic::{Code, Status};
use tripod_storage::Rejected;

use crate::operations::display_chain;

/// Starts the message of an error from etcd's server, as opposed to gRPC or the transport.
const SERVER_PREFIX: &str = "etcdserver: ";
/// Go's text for an expired timeout, which scripts match.
const TIMEOUT_MESSAGE: &str = "context deadline exceeded";

/// The failures that callers tell apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    /// A flag, or the answer to a prompt, is invalid.
    Usage,
    /// The list of endpoints is empty.
    NoEndpoints,
    /// Logging in with `--user` failed.
    Login,
    /// The connection failed, or the member cannot serve. Another endpoint may succeed.
    Unavailable,
    /// The member knows no leader. Another endpoint may succeed.
    NoLeader,
    /// There was no response in time. A write may have been applied.
    Timeout,
    /// The requested revision has been compacted.
    Compacted,
    /// The response would exceed the server's limit. A smaller range may succeed.
    ResponseTooLarge,
    /// The user lacks a permission.
    PermissionDenied,
    /// The server needs no login.
    AuthNotEnabled,
    /// Authentication cannot be enabled until the root user has the root role.
    RootRoleMissing,
    /// The token is missing or no longer valid, so logging in again may help.
    Token,
    /// Any other failure.
    Other,
}

/// A failed request, or settings that no request can be made with.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    pub kind: ErrorKind,
    /// The text that etcd's client shows for this failure. For display only.
    pub message: String,
}

impl Error {
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into() }
    }

    /// Returns the error for an invalid setting.
    pub fn usage(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Usage, message)
    }

    /// Returns the error for an expired timeout.
    pub fn timeout() -> Self {
        Self::new(ErrorKind::Timeout, TIMEOUT_MESSAGE)
    }

    /// Returns the error for a failed connection. OS errors use Go's wording, because scripts match
    /// on it.
    pub(super) fn connection(error: &(dyn std::error::Error + 'static)) -> Self {
        let mut causes = std::iter::successors(Some(error), |error| error.source());
        let os_error =
            causes.find_map(|cause| cause.downcast_ref::<std::io::Error>()?.raw_os_error());
        let message = match os_error {
            None => display_chain(error),
            Some(code) => {
                let text = std::io::Error::from_raw_os_error(code).to_string();
                let text = text.split(" (os error").next().unwrap_or_default();
                format!("connect: {}", text.to_lowercase())
            }
        };
        Self::new(ErrorKind::Unavailable, message)
    }

    /// Returns whether the member cannot serve or the connection failed, so that another endpoint
    /// may succeed.
    pub fn is_unavailable(&self) -> bool {
        matches!(self.kind, ErrorKind::Unavailable | ErrorKind::NoLeader)
    }

    /// Returns whether the endpoint was unavailable or too slow, rather than rejecting the request.
    pub(super) fn is_endpoint_failure(&self) -> bool {
        self.is_unavailable() || self.kind == ErrorKind::Timeout
    }
}

/// Formats a status like etcd's client: etcd's errors by their message, others with the gRPC code.
impl From<Status> for Error {
    fn from(status: Status) -> Self {
        // Only a locally created status has a source, which is more informative.
        if let Some(cause) = std::error::Error::source(&status) {
            return Self::connection(cause);
        }
        let (code, message) = (status.code(), status.message());
        let kind = known_kind(message).unwrap_or(match code {
            Code::Unavailable => ErrorKind::Unavailable,
            _ => ErrorKind::Other,
        });
        match code {
            // This includes an unconfirmed site-durable write, which has the code
            // `DeadlineExceeded` although its outcome is known.
            _ if message.starts_with(SERVER_PREFIX) => Self::new(kind, message),
            Code::DeadlineExceeded => Self::timeout(),
            _ => Self::new(kind, format!("rpc error: code = {code:?} desc = {message}")),
        }
    }
}

/// Looks up a message among the errors that Tripod's own server sends, whose texts are etcd's.
fn known_kind(message: &str) -> Option<ErrorKind> {
    let known = [
        (crate::service::Error::NoLeader.to_string(), ErrorKind::NoLeader),
        (Rejected::Compacted { compact_revision: 0 }.to_string(), ErrorKind::Compacted),
        (Rejected::ResponseTooLarge.to_string(), ErrorKind::ResponseTooLarge),
        (Rejected::PermissionDenied.to_string(), ErrorKind::PermissionDenied),
        (Rejected::UserEmpty.to_string(), ErrorKind::Token),
        (Rejected::InvalidAuthToken.to_string(), ErrorKind::Token),
        (Rejected::AuthOldRevision.to_string(), ErrorKind::Token),
        (Rejected::AuthNotEnabled.to_string(), ErrorKind::AuthNotEnabled),
        (Rejected::RootRoleMissing.to_string(), ErrorKind::RootRoleMissing),
    ];
    known.into_iter().find(|(text, _)| text == message).map(|(_, kind)| kind)
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("transport error")]
    struct Transport(#[source] io::Error);

    #[test]
    fn formats_connection_refused_like_go() {
        // ECONNREFUSED on Linux.
        let refused = Transport(io::Error::from_raw_os_error(111));
        assert_eq!(Error::connection(&refused).message, "connect: connection refused");
        let untrusted = io::Error::other("bad certificate");
        assert_eq!(Error::connection(&untrusted).message, "bad certificate");
    }

    #[test]
    fn classifies_etcd_errors_and_keeps_their_text() {
        let compacted = "mvcc: required revision has been compacted";
        let no_root_role = "root user does not have root role";
        let cases = [
            (Code::OutOfRange, compacted, ErrorKind::Compacted),
            (Code::Unavailable, "no leader", ErrorKind::NoLeader),
            (Code::Unavailable, "request timed out", ErrorKind::Unavailable),
            (Code::PermissionDenied, "permission denied", ErrorKind::PermissionDenied),
            (Code::FailedPrecondition, "authentication is not enabled", ErrorKind::AuthNotEnabled),
            (Code::FailedPrecondition, no_root_role, ErrorKind::RootRoleMissing),
            (Code::InvalidArgument, "request is too large", ErrorKind::Other),
            (Code::DeadlineExceeded, "the write has taken effect", ErrorKind::Other),
        ];
        for (code, text, kind) in cases {
            let message = format!("etcdserver: {text}");
            assert_eq!(Error::from(Status::new(code, message.as_str())), Error { kind, message });
        }
    }

    #[test]
    fn formats_other_statuses_like_go() {
        assert_eq!(Error::from(Status::deadline_exceeded("too slow")), Error::timeout());
        let text = "rpc error: code = Unavailable desc = closing";
        let want = Error::new(ErrorKind::Unavailable, text);
        assert_eq!(Error::from(Status::unavailable("closing")), want);
    }
}
