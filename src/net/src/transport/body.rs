//! Helpers for streaming HTTP bodies.

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::Body as _;

use super::service::HttpBody;

/// Returns the next data chunk, or `None` at the end of the body. Trailers are skipped.
pub async fn next_chunk(body: &mut HttpBody) -> Result<Option<Bytes>, std::io::Error> {
    while !body.is_end_stream() {
        match body.frame().await {
            None => break,
            Some(frame) => {
                if let Ok(data) = frame?.into_data() {
                    return Ok(Some(data));
                }
            }
        }
    }
    Ok(None)
}
