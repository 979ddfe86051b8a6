//! etcdctl-compatible exit codes and error messages.

/// The request failed.
pub(super) const FAILED: u8 = 1;
/// The connection failed or was lost.
pub(super) const BAD_CONNECTION: u8 = 2;
/// The input could not be parsed.
pub(super) const INVALID_INPUT: u8 = 3;
/// The output format or client does not support the feature.
pub(super) const BAD_FEATURE: u8 = 4;
/// The server ended a stream.
pub(super) const INTERRUPTED: u8 = 5;
/// The arguments are invalid.
pub(super) const BAD_ARGS: u8 = 128;

/// A command failure.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Exit {
    /// Exit code.
    pub(super) code: u8,
    /// The text printed after `Error: `, or empty if the error was already reported.
    pub(crate) message: String,
}

impl Exit {
    pub(super) fn new(code: u8, message: impl Into<String>) -> Self {
        Self { code, message: message.into() }
    }

    pub(super) fn bad_args(message: impl Into<String>) -> Self {
        Self::new(BAD_ARGS, message)
    }

    /// Exits with `code` without printing a message.
    pub(super) fn silent(code: u8) -> Self {
        Self::new(code, "")
    }

    /// Returns the error for a request that timed out.
    pub(super) fn deadline() -> Self {
        Self::new(FAILED, "context deadline exceeded")
    }
}

impl From<tonic::Status> for Exit {
    fn from(status: tonic::Status) -> Self {
        Self::new(FAILED, status_text(&status))
    }
}

/// Formats a status like etcd's client: etcd errors by their message, others with the gRPC code.
/// For a locally created status, formats the more informative source error.
pub(super) fn status_text(status: &tonic::Status) -> String {
    if let Some(cause) = std::error::Error::source(status) {
        return dial_error_text(cause);
    }
    let message = status.message();
    match status.code() {
        _ if message.starts_with("etcdserver: ") => message.to_owned(),
        tonic::Code::DeadlineExceeded => "context deadline exceeded".to_owned(),
        code => format!("rpc error: code = {code:?} desc = {message}"),
    }
}

/// Formats a connection error. OS errors use Go's wording, because scripts match on it.
pub(super) fn dial_error_text(error: &(dyn std::error::Error + 'static)) -> String {
    let causes = || std::iter::successors(Some(error), |error| error.source());
    let os_error =
        causes().find_map(|cause| cause.downcast_ref::<std::io::Error>()?.raw_os_error());
    let Some(code) = os_error else {
        return causes().map(ToString::to_string).collect::<Vec<_>>().join(": ");
    };
    let text = std::io::Error::from_raw_os_error(code).to_string();
    let text = text.split(" (os error").next().unwrap_or_default();
    format!("connect: {}", text.to_lowercase())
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
        assert_eq!(dial_error_text(&refused), "connect: connection refused");
        assert_eq!(dial_error_text(&io::Error::other("bad certificate")), "bad certificate");
    }
}
