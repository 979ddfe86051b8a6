//! Reads request bodies with size and time limits.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use hyper::body::Body as _;
use tripod_net::transport::{body::next_chunk, service::HttpBody};

/// Timeout for receiving a request body, enough for the largest request at 0.5 Mbit/s.
pub(crate) const BODY_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum bytes of an oversized body to drain so that the client can read the response. Beyond
/// this, the connection is closed.
const DISCARD_BYTES_MAX: usize = 64 * 1024 * 1024;

/// An error reading a request body.
#[derive(Debug, thiserror::Error)]
pub(in crate::etcd) enum BodyError {
    /// The body exceeds the limit. Holds the number of bytes declared or received so far.
    #[error("request body is too large: at least {0} bytes")]
    TooLarge(usize),
    /// The connection failed.
    #[error(transparent)]
    Io(std::io::Error),
}

/// Runs `read` with the request body timeout.
pub(in crate::etcd) async fn with_timeout<T>(
    read: impl Future<Output = Result<T, BodyError>>,
) -> Result<T, BodyError> {
    let timed_out = |_| BodyError::Io(std::io::ErrorKind::TimedOut.into());
    tokio::time::timeout(BODY_TIMEOUT, read).await.map_err(timed_out)?
}

/// Reads a body of at most `limit` bytes. A single-chunk body is not copied.
pub(in crate::etcd) async fn collect(
    body: &mut HttpBody,
    limit: usize,
) -> Result<Bytes, BodyError> {
    let declared = usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX);
    if declared > limit {
        return Err(BodyError::TooLarge(declared));
    }
    let mut first = Bytes::new();
    let mut buffer = BytesMut::new();
    while let Some(chunk) = next_chunk(body).await.map_err(BodyError::Io)? {
        let length = first.len() + buffer.len() + chunk.len();
        if length > limit {
            return Err(BodyError::TooLarge(length));
        }
        if buffer.is_empty() && first.is_empty() {
            first = chunk;
            continue;
        }
        if buffer.is_empty() {
            buffer.reserve(declared.max(length));
            buffer.extend_from_slice(&std::mem::take(&mut first));
        }
        buffer.extend_from_slice(&chunk);
    }
    Ok(if buffer.is_empty() { first } else { buffer.freeze() })
}

/// Drains the rest of a body so that a client that is still sending receives the response.
pub(in crate::etcd) async fn discard(body: &mut HttpBody) {
    // The request has already failed, so further errors are irrelevant.
    let _: Result<(), BodyError> = with_timeout(skip(body)).await;
}

/// Reads and drops an unused body. Errors are returned because a truncated request must have no
/// effect.
pub(in crate::etcd) async fn skip(body: &mut HttpBody) -> Result<(), BodyError> {
    let mut dropped = 0;
    while let Some(chunk) = next_chunk(body).await.map_err(BodyError::Io)? {
        dropped += chunk.len();
        if dropped > DISCARD_BYTES_MAX {
            return Err(BodyError::TooLarge(dropped));
        }
    }
    Ok(())
}
