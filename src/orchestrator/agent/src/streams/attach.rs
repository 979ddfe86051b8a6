//! Attaches a client to a container's main process through the runtime's streaming server.
//!
//! Implements the required subset of SPDY/3.1: client-initiated streams and data frames. The
//! runtime also supports WebSocket, but that protocol cannot close stdin.

use std::io;

use http_body_util::Empty;
use hyper::{Request, StatusCode, body::Bytes, client::conn::http1, header};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::TcpStream,
    sync::mpsc,
};

use super::exec::{
    CHUNK_BYTES, CLOSE, FRAMES_MAX, Frame, RESIZE, STATUS, STDERR, STDIN, STDOUT, exit_status_json,
    read_frame, write_frames,
};
use crate::{AgentContext, Stream, cri::proto};

/// The SPDY stream type of each channel.
const STREAM_TYPES: [(u8, &str); 5] = [
    (STATUS, "error"),
    (STDIN, "stdin"),
    (STDOUT, "stdout"),
    (STDERR, "stderr"),
    (RESIZE, "resize"),
];
/// Flag that half-closes a stream.
const FIN: u8 = 1;

/// Builds a SYN_STREAM frame. The zlib header block is a stored block followed by a sync flush.
fn syn_stream(stream: u8, stream_type: &str) -> io::Result<Vec<u8>> {
    const NAME: &str = "streamtype";
    let length = |text: &str| u8::try_from(text.len()).map_err(io::Error::other);
    let mut headers = vec![0, 0, 0, 1, 0, 0, 0, length(NAME)?];
    headers.extend(NAME.bytes());
    headers.extend([0, 0, 0, length(stream_type)?]);
    headers.extend(stream_type.bytes());
    let mut block = if stream == 1 { vec![0x78, 0x01] } else { Vec::new() };
    let length = u16::try_from(headers.len()).map_err(io::Error::other)?;
    block.push(0);
    block.extend(length.to_le_bytes());
    block.extend((!length).to_le_bytes());
    block.extend(headers);
    block.extend([0, 0, 0, 0xff, 0xff]);
    let length = u8::try_from(block.len() + 10).map_err(io::Error::other)?;
    let mut frame = vec![0x80, 3, 0, 1, 0, 0, 0, length, 0, 0, 0, stream, 0, 0, 0, 0, 0, 0];
    frame.extend(block);
    Ok(frame)
}

async fn connect(url: &str) -> io::Result<impl AsyncRead + AsyncWrite + Unpin + Send + 'static> {
    let (authority, path) =
        url.trim_start_matches("http://").split_once('/').ok_or(io::ErrorKind::InvalidData)?;
    let socket = TcpStream::connect(authority).await?;
    let (mut sender, connection) =
        http1::handshake(TokioIo::new(socket)).await.map_err(io::Error::other)?;
    tokio::spawn(connection.with_upgrades());
    let request = Request::post(format!("/{path}"))
        .header(header::HOST, authority)
        .header(header::CONNECTION, "Upgrade")
        .header(header::UPGRADE, "SPDY/3.1")
        .header("x-stream-protocol-version", "v4.channel.k8s.io")
        .body(Empty::<Bytes>::new())
        .map_err(io::Error::other)?;
    let response = sender.send_request(request).await.map_err(io::Error::other)?;
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        return Err(io::Error::other(format!(
            "container runtime rejected attach: {}",
            response.status()
        )));
    }
    Ok(TokioIo::new(hyper::upgrade::on(response).await.map_err(io::Error::other)?))
}

/// Forwards output until the process exits. An empty error stream means success.
async fn forward_output(
    mut runtime: impl AsyncRead + Unpin,
    channels: &[u8],
    frames: &mpsc::Sender<Frame>,
) -> io::Result<()> {
    let mut status = Vec::new();
    while let Ok(stream_id) = runtime.read_u32().await {
        let flags_and_length = runtime.read_u32().await?;
        let mut remaining =
            usize::try_from(flags_and_length & 0xff_ffff).map_err(io::Error::other)?;
        // Control frames have the high bit set, so they match no channel and are skipped.
        let channel =
            usize::try_from(stream_id / 2).ok().and_then(|index| channels.get(index)).copied();
        while remaining > 0 {
            let mut chunk = vec![0; remaining.min(CHUNK_BYTES)];
            runtime.read_exact(&mut chunk).await?;
            remaining -= chunk.len();
            match channel {
                Some(STATUS) => status.extend(chunk),
                Some(channel) => frames.send((channel, chunk)).await.map_err(io::Error::other)?,
                None => {}
            }
        }
    }
    let status = if status.is_empty() { exit_status_json(0) } else { status };
    frames.send((STATUS, status)).await.map_err(io::Error::other)
}

/// Attaches a client until it disconnects or the process exits.
pub(super) async fn run(
    agent: &AgentContext,
    id: &str,
    request: &Value,
    stream: Box<dyn Stream>,
) -> io::Result<()> {
    let (stdin, tty) = (request["stdin"] == true, request["tty"] == true);
    let attach_request = proto::AttachRequest {
        container_id: id.to_owned(),
        stdin,
        tty,
        stdout: true,
        stderr: !tty,
    };
    let url = agent.runtime.attach(attach_request).await.map_err(io::Error::other)?.url;
    let (from_runtime, mut to_runtime) = tokio::io::split(connect(&url).await?);
    let is_enabled = |channel: u8| match channel {
        STDIN => stdin,
        STDERR => !tty,
        RESIZE => tty,
        _ => true,
    };
    // Client stream IDs are odd: 1, 3, 5, ...
    let opened: Vec<(u8, &str)> =
        STREAM_TYPES.into_iter().filter(|(channel, _)| is_enabled(*channel)).collect();
    let channels: Vec<u8> = opened.iter().map(|(channel, _)| *channel).collect();
    for ((_, name), stream_id) in opened.into_iter().zip((1..).step_by(2)) {
        to_runtime.write_all(&syn_stream(stream_id, name)?).await?;
    }
    to_runtime.flush().await?;
    let (mut from_client, to_client) = tokio::io::split(stream);
    let (frames, outgoing) = mpsc::channel(FRAMES_MAX);
    let writer = tokio::spawn(write_frames(outgoing, to_client));
    let input = async {
        while let Ok((channel, payload)) = read_frame(&mut from_client).await {
            let (channel, payload, flags) =
                if channel == CLOSE { (STDIN, Vec::new(), FIN) } else { (channel, payload, 0) };
            let Some(index) = channels.iter().position(|candidate| *candidate == channel) else {
                continue;
            };
            let header = [index * 2 + 1, usize::from(flags) << 24 | payload.len()];
            for word in header.map(u32::try_from) {
                to_runtime.write_u32(word.map_err(io::Error::other)?).await?;
            }
            to_runtime.write_all(&payload).await?;
            to_runtime.flush().await?;
        }
        Ok(())
    };
    let result = tokio::select! {
        result = input => result,
        result = forward_output(from_runtime, &channels, &frames) => result,
    };
    drop(frames);
    writer.await.map_err(io::Error::other)??;
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn demultiplexes_runtime_output() {
        let mut input = vec![0x80, 3, 0, 2, 0, 0, 0, 4, 0, 0, 0, 1];
        input.extend([0, 0, 0, 3, 0, 0, 0, 2, b'h', b'i']);
        input.extend([0, 0, 0, 1, 1, 0, 0, 1, b'!']);
        let (frames, mut sent) = mpsc::channel(4);
        forward_output(&input[..], &[STATUS, STDOUT], &frames).await.unwrap();
        assert_eq!(sent.recv().await, Some((STDOUT, b"hi".to_vec())));
        assert_eq!(sent.recv().await, Some((STATUS, b"!".to_vec())));
    }
}
