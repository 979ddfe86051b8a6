//! Reading request bodies, bounded.

use bytes::{Bytes, BytesMut};
use hyper::body::Body as _;

use super::{BODY_TIMEOUT, DISCARD_BYTES_MAX};
use crate::net::transport::{body::next_piece, service::HttpBody};

/// Why a body could not be read.
#[derive(Debug, thiserror::Error)]
pub(in crate::etcd) enum BodyError {
    /// It has more bytes than allowed; this many were announced or arrived.
    #[error("the body is too large: {0} bytes or more")]
    TooLarge(usize),
    /// The connection failed.
    #[error(transparent)]
    Broken(std::io::Error),
}

/// Reads a body for as long as a client may take over it.
pub(in crate::etcd) async fn in_time<T>(
    read: impl Future<Output = Result<T, BodyError>>,
) -> Result<T, BodyError> {
    let late = |_| BodyError::Broken(std::io::ErrorKind::TimedOut.into());
    tokio::time::timeout(BODY_TIMEOUT, read).await.map_err(late)?
}

/// Reads a whole body of at most `limit` bytes; one that arrives in one piece is not copied.
pub(in crate::etcd) async fn collect(
    body: &mut HttpBody,
    limit: usize,
) -> Result<Bytes, BodyError> {
    let announced = usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX);
    if announced > limit {
        return Err(BodyError::TooLarge(announced));
    }
    let mut whole = Bytes::new();
    let mut pieces = BytesMut::new();
    while let Some(piece) = next_piece(body).await.map_err(BodyError::Broken)? {
        let length = whole.len() + pieces.len() + piece.len();
        if length > limit {
            return Err(BodyError::TooLarge(length));
        }
        if pieces.is_empty() && whole.is_empty() {
            whole = piece;
            continue;
        }
        if pieces.is_empty() {
            pieces.reserve(announced.max(length));
            pieces.extend_from_slice(&std::mem::take(&mut whole));
        }
        pieces.extend_from_slice(&piece);
    }
    Ok(if pieces.is_empty() { whole } else { pieces.freeze() })
}

/// Reads and forgets what is left of a body, so that a client still sending gets its answer.
pub(in crate::etcd) async fn discard(body: &mut HttpBody) {
    // What is wrong with the request is known already.
    let _: Result<(), BodyError> = in_time(skip(body)).await;
}

/// Reads and forgets a body that says nothing, to its end: a request whose body breaks off is none, and
/// must change nothing.
pub(in crate::etcd) async fn skip(body: &mut HttpBody) -> Result<(), BodyError> {
    let mut dropped = 0;
    while let Some(piece) = next_piece(body).await.map_err(BodyError::Broken)? {
        dropped += piece.len();
        if dropped > DISCARD_BYTES_MAX {
            return Err(BodyError::TooLarge(dropped));
        }
    }
    Ok(())
}
