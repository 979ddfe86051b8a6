//! Relays exec and attach sessions to the runtime's streaming server.
//!
//! Implements the required subset of SPDY/3.1: client-initiated streams and data frames. The
//! runtime also supports WebSocket, but that protocol cannot close stdin.

use std::{io, time::Duration};

use http_body_util::Empty;
use hyper::{Request, StatusCode, body::Bytes, client::conn::http1, header};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::TcpStream,
    sync::mpsc,
    time::timeout,
};
use tripod_kube_api::meta::{items, text};

use super::frames::{
    CHUNK_BYTES, CLOSE, FRAMES_MAX, Frame, RESIZE, STATUS, STDERR, STDIN, STDOUT, read_frame,
    write_frames,
};
use super::runc;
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
/// Timeout for connecting to the streaming server.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait for the member to close a session that has ended.
const LINGER_TIMEOUT: Duration = Duration::from_secs(30);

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
    socket.set_nodelay(true)?;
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
            "container runtime rejected the session: {}",
            response.status()
        )));
    }
    Ok(TokioIo::new(hyper::upgrade::on(response).await.map_err(io::Error::other)?))
}

/// Forwards output until the process exits, and returns the runtime's `Status` object.
async fn forward_output(
    mut runtime: impl AsyncRead + Unpin,
    channels: &[u8],
    frames: &mpsc::Sender<Frame>,
) -> io::Result<Vec<u8>> {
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
    // The runtime also reports success, so a missing status must not pass for exit code 0.
    if status.is_empty() {
        return Err(io::Error::other("the container runtime closed the connection"));
    }
    Ok(status)
}

/// Forwards input until the client disconnects.
async fn forward_input(
    mut client: impl AsyncRead + Unpin,
    channels: &[u8],
    mut runtime: impl AsyncWrite + Unpin,
) {
    while let Ok((channel, payload)) = read_frame(&mut client).await {
        let (channel, payload, flags) =
            if channel == CLOSE { (STDIN, Vec::new(), FIN) } else { (channel, payload, 0) };
        let mut streams = channels.iter().zip((1_u32..).step_by(2));
        let Some((_, stream_id)) = streams.find(|(candidate, _)| **candidate == channel) else {
            continue;
        };
        // `read_frame` limits the length to fewer than 24 bits.
        let Ok(length) = u32::try_from(payload.len()) else { return };
        let mut frame =
            [stream_id, (u32::from(flags) << 24) | length].map(u32::to_be_bytes).concat();
        frame.extend(payload);
        // A process may exit without reading its input. Its output and status are still due.
        if runtime.write_all(&frame).await.is_ok() {
            let _ = runtime.flush().await;
        }
    }
}

/// Starts a session in the runtime and relays it. Returns its `Status` object.
async fn relay(
    agent: &AgentContext,
    id: &str,
    request: &Value,
    from_client: impl AsyncRead + Unpin,
    frames: &mpsc::Sender<Frame>,
) -> io::Result<Vec<u8>> {
    let (stdin, tty) = (request["stdin"] == true, request["tty"] == true);
    let (container_id, stdout, stderr) = (id.to_owned(), true, !tty);
    let url = if text(request, "kind") == "exec" {
        let cmd: Vec<_> =
            items(request, "command").filter_map(Value::as_str).map(str::to_owned).collect();
        if stdin
            && !tty
            && let Some(child) = runc::spawn(id, &cmd)
        {
            return runc::relay(child, from_client, frames).await;
        }
        let exec = proto::ExecRequest { container_id, cmd, tty, stdin, stdout, stderr };
        agent.runtime.exec(exec).await.map_err(io::Error::other)?.url
    } else {
        let attach = proto::AttachRequest { container_id, stdin, tty, stdout, stderr };
        agent.runtime.attach(attach).await.map_err(io::Error::other)?.url
    };
    let runtime = timeout(CONNECT_TIMEOUT, connect(&url)).await??;
    let (from_runtime, mut to_runtime) = tokio::io::split(runtime);
    let is_enabled = |channel: u8| match channel {
        STDIN => stdin,
        STDERR => stderr,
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
    tokio::select! {
        () = forward_input(from_client, &channels, to_runtime) => Err(io::ErrorKind::BrokenPipe.into()),
        status = forward_output(from_runtime, &channels, frames) => status,
    }
}

/// Serves an exec or attach `request` until the client disconnects or the process exits.
pub(super) async fn run(
    agent: &AgentContext,
    id: &str,
    request: &Value,
    stream: Box<dyn Stream>,
) -> io::Result<()> {
    let (mut from_client, to_client) = tokio::io::split(stream);
    let (frames, outgoing) = mpsc::channel(FRAMES_MAX);
    let writer = tokio::spawn(write_frames(outgoing, to_client));
    let status = relay(agent, id, request, &mut from_client, &frames).await.unwrap_or_else(|error| {
        let message = format!("failed to {} in container {id}: {error}", text(request, "kind"));
        let status = json!({
            "metadata": {}, "status": "Failure", "reason": "InternalError", "message": message, "code": 500,
        });
        status.to_string().into_bytes()
    });
    // If the client has gone, the writer returns the error.
    let _ = frames.send((STATUS, status)).await;
    drop(frames);
    writer.await.map_err(io::Error::other)??;
    // Closing a socket with unread input resets the connection, which can discard the status.
    let _ =
        timeout(LINGER_TIMEOUT, tokio::io::copy(&mut from_client, &mut tokio::io::sink())).await;
    Ok(())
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
        let status = forward_output(&input[..], &[STATUS, STDOUT], &frames).await.unwrap();
        assert_eq!(sent.recv().await, Some((STDOUT, b"hi".to_vec())));
        assert_eq!(status, b"!");
    }

    #[tokio::test]
    async fn session_without_a_status_has_failed() {
        let (frames, _sent) = mpsc::channel(4);
        let output = [0, 0, 0, 3, 0, 0, 0, 2, b'h', b'i'];
        assert!(forward_output(&output[..], &[STATUS, STDOUT], &frames).await.is_err());
    }

    #[tokio::test]
    async fn closing_stdin_half_closes_its_stream() {
        let input = [STDIN, 0, 0, 0, 1, b'x', RESIZE, 0, 0, 0, 0, CLOSE, 0, 0, 0, 0];
        let mut sent = Vec::new();
        forward_input(&input[..], &[STATUS, STDIN], &mut sent).await;
        assert_eq!(sent, [0, 0, 0, 3, 0, 0, 0, 1, b'x', 0, 0, 0, 3, FIN, 0, 0, 0]);
    }
}
