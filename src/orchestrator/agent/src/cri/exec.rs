//! The call `ExecSync`, whose response is decoded as it arrives.
//!
//! The response has all output of the command, up to 16 MiB for each stream, and all containers of a
//! node can run their probes at once. A generated client would hold each response whole.

use std::{io, time::Duration};

use bytes::Bytes;
use futures::{AsyncRead, AsyncReadExt as _, TryStreamExt as _};
use http_body_util::{BodyStream, Full};
use hyper::body::Frame;
use prost::Message as _;
use tower::ServiceExt as _;

use super::{CriClient, CriError, proto};

/// How much of a command's output is kept, matching the kubelet's Events.
const OUTPUT_BYTES_MAX: u64 = 10 << 10;

impl CriClient {
    /// Runs a command in a container, and returns its exit code and the start of its output. The
    /// runtime kills it after `timeout`.
    pub(crate) async fn exec_sync(
        &self,
        container_id: &str,
        cmd: Vec<String>,
        timeout: Duration,
    ) -> Result<(i32, Vec<u8>), CriError> {
        let container_id = container_id.to_owned();
        let timeout = i64::try_from(timeout.as_secs()).unwrap_or(i64::MAX).max(1);
        let message = proto::ExecSyncRequest { container_id, cmd, timeout }.encode_to_vec();
        let request = hyper::Request::post("/runtime.v1.RuntimeService/ExecSync")
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(tonic::body::Body::new(Full::new(framed(message))))
            .expect("the path and the headers are valid");
        let broken = |error: &dyn std::error::Error| CriError {
            code: tonic::Code::Unavailable,
            message: format!("failed to run the command through containerd: {error}"),
        };
        let response = self.channel.clone().oneshot(request).await.map_err(|it| broken(&it))?;
        // A call that fails before its response has its status in the headers.
        if let Some(status) = tonic::Status::from_header_map(response.headers()) {
            return Err(status.into());
        }
        let frames = BodyStream::new(response.into_body()).map_err(io::Error::other);
        let body = frames.and_then(|frame| std::future::ready(data_of(frame)));
        let result = read_response(body.into_async_read()).await;
        result.map_err(|error| error.downcast().unwrap_or_else(|error| broken(&error)))
    }
}

/// Returns the data of a frame, or the [`CriError`] in the trailers.
fn data_of(frame: Frame<Bytes>) -> io::Result<Bytes> {
    match frame.trailers_ref().and_then(tonic::Status::from_header_map) {
        Some(status) if status.code() != tonic::Code::Ok => {
            Err(io::Error::other(CriError::from(status)))
        }
        _ => Ok(frame.into_data().unwrap_or_default()),
    }
}

/// Adds gRPC's prefix for an uncompressed message.
fn framed(mut message: Vec<u8>) -> Bytes {
    let [.., a, b, c, d] = message.len().to_be_bytes();
    message.splice(..0, [0, a, b, c, d]);
    message.into()
}

/// Reads a framed `ExecSyncResponse`. Source: <https://protobuf.dev/programming-guides/encoding/>.
async fn read_response(mut body: impl AsyncRead + Unpin) -> io::Result<(i32, Vec<u8>)> {
    let mut prefix = [0; 5];
    body.read_exact(&mut prefix).await?;
    let [_, length @ ..] = prefix;
    let mut message = (&mut body).take(u32::from_be_bytes(length).into());
    let (mut exit_code, mut output) = (0, Vec::new());
    while message.limit() > 0 {
        let (tag, value) = (read_varint(&mut message).await?, read_varint(&mut message).await?);
        match (tag >> 3, tag & 7) {
            // A negative `int32` is extended to 64 bits.
            (3, 0) => exit_code = i32::try_from(value.cast_signed()).map_err(io::Error::other)?,
            (_, 0) => {}
            (number, 2) => {
                let mut field = (&mut message).take(value);
                let room = if number < 3 { OUTPUT_BYTES_MAX - output.len() as u64 } else { 0 };
                (&mut field).take(room).read_to_end(&mut output).await?;
                futures::io::copy(field, &mut futures::io::sink()).await?;
            }
            _ => return Err(io::ErrorKind::InvalidData.into()),
        }
    }
    // The trailers have the status.
    futures::io::copy(body, &mut futures::io::sink()).await?;
    Ok((exit_code, output))
}

async fn read_varint(reader: &mut (impl AsyncRead + Unpin)) -> io::Result<u64> {
    let (mut value, mut byte) = (0, [0]);
    for shift in (0..64).step_by(7) {
        reader.read_exact(&mut byte).await?;
        value |= u64::from(byte[0] & 0x7f) << shift;
        if byte[0] < 0x80 {
            return Ok(value);
        }
    }
    Err(io::ErrorKind::InvalidData.into())
}

#[cfg(test)]
mod tests {
    use futures::executor::block_on;

    use super::*;

    #[test]
    fn keeps_the_exit_code_and_the_start_of_the_output() {
        for (out, err, exit_code) in [(0, 0, 0), (3, 200, 1), (20 << 20, 5, -1), (5, 1 << 20, 137)]
        {
            let (stdout, stderr) = (vec![b'o'; out], vec![b'e'; err]);
            let mut expected = [&stdout[..], &stderr].concat();
            expected.truncate(10 << 10);
            let response = proto::ExecSyncResponse { stdout, stderr, exit_code };
            let body = framed(response.encode_to_vec());
            assert!(block_on(read_response(&body[..])).unwrap() == (exit_code, expected));
            // A response that breaks off must not pass for a success.
            assert!(block_on(read_response(&body[..body.len() / 2])).is_err());
        }
    }
}
