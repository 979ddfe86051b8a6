//! Reading request bodies, bounded.

use bytes::{Bytes, BytesMut};
use hyper::body::Body as _;

use super::{BODY_TIMEOUT, DISCARD_BYTES_MAX};
use crate::net::transport::{body::next_chunk, service::HttpBody};

/// Why a body could not be read.
#[derive(Debug, thiserror::Error)]
pub(in crate::etcd) enum BodyError {
    /// It has more bytes than allowed; this many were announced or arrived.
    #[error("the body is too large: {0} bytes or more")]
    TooLarge(usize),
    /// The connection failed.
    #[error(transparent)]
    Io(std::io::Error),
}

/// Reads a body for as long as a client may take over it.
pub(in crate::etcd) async fn with_timeout<T>(
    read: impl Future<Output = Result<T, BodyError>>,
) -> Result<T, BodyError> {
    let timed_out = |_| BodyError::Io(std::io::ErrorKind::TimedOut.into());
    tokio::time::timeout(BODY_TIMEOUT, read).await.map_err(timed_out)?
}

/// Reads a whole body of at most `limit` bytes; one that arrives in one piece is not copied.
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

/// Reads and forgets what is left of a body, so that a client still sending gets its answer.
pub(in crate::etcd) async fn discard(body: &mut HttpBody) {
    // What is wrong with the request is known already.
    let _: Result<(), BodyError> = with_timeout(skip(body)).await;
}

/// Reads and forgets a body that says nothing, to its end: a request whose body breaks off is none, and
/// must change nothing.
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
