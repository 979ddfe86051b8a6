//! etcdctl-compatible exit codes and error messages.

use crate::remote::error::{Error, ErrorKind};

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
pub(super) struct Exit {
    /// Exit code.
    pub(super) code: u8,
    /// The text printed after `Error: `, or empty if the error was already reported.
    pub(super) message: String,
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
}

impl From<Error> for Exit {
    fn from(error: Error) -> Self {
        let code = match error.kind {
            ErrorKind::Usage => BAD_ARGS,
            // As in etcdctl, an authentication failure counts as a connection error.
            ErrorKind::NoEndpoints | ErrorKind::Login => BAD_CONNECTION,
            _ => FAILED,
        };
        Self::new(code, error.message)
    }
}

impl From<tonic::Status> for Exit {
    fn from(status: tonic::Status) -> Self {
        Error::from(status).into()
    }
}
