//! Joins a client with the first process of a container, through the engine's own server.
//!
//! It speaks SPDY/3.1; this is what is needed of it: streams that we open, and bytes on them. The engine also has
//! websockets, but over them an input has no end.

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
    CLOSE, FRAMES_MAX, Frame, PIECE_BYTES, RESIZE, STATUS, STDERR, STDIN, STDOUT, read_frame,
    status_of, write_frames,
};
use crate::{Parts, Stream, cri::proto};

/// How the engine calls Kubernetes' channels.
const NAMES: [(u8, &str); 5] = [
    (STATUS, "error"),
    (STDIN, "stdin"),
    (STDOUT, "stdout"),
    (STDERR, "stderr"),
    (RESIZE, "resize"),
];
/// The sender writes no more on this stream.
const FIN: u8 = 1;

/// A frame that opens a stream. Its headers are "compressed": one block as it is, and an empty one that ends it.
fn opening(stream: u8, of_type: &str) -> io::Result<Vec<u8>> {
    const NAME: &str = "streamtype";
    let length = |text: &str| u8::try_from(text.len()).map_err(io::Error::other);
    let mut headers = vec![0, 0, 0, 1, 0, 0, 0, length(NAME)?];
    headers.extend(NAME.bytes());
    headers.extend([0, 0, 0, length(of_type)?]);
    headers.extend(of_type.bytes());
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
            "the engine lets nobody attach: {}",
            response.status()
        )));
    }
    Ok(TokioIo::new(hyper::upgrade::on(response).await.map_err(io::Error::other)?))
}

/// Sends what the engine says; returns when the process has ended. Without a status by the engine all is well.
async fn output(
    mut engine: impl AsyncRead + Unpin,
    channels: &[u8],
    frames: &mpsc::Sender<Frame>,
) -> io::Result<()> {
    let mut status = Vec::new();
    while let Ok(first) = engine.read_u32().await {
        let second = engine.read_u32().await?;
        let mut left = usize::try_from(second & 0xff_ffff).map_err(io::Error::other)?;
        // Control frames have the highest bit; the engine says nothing in them that matters here.
        let channel =
            usize::try_from(first / 2).ok().and_then(|place| channels.get(place)).copied();
        while left > 0 {
            let mut piece = vec![0; left.min(PIECE_BYTES)];
            engine.read_exact(&mut piece).await?;
            left -= piece.len();
            match channel {
                Some(STATUS) => status.extend(piece),
                Some(channel) => frames.send((channel, piece)).await.map_err(io::Error::other)?,
                None => {}
            }
        }
    }
    let status = if status.is_empty() { status_of(0) } else { status };
    frames.send((STATUS, status)).await.map_err(io::Error::other)
}

/// Attaches a client until it goes or the process ends.
pub(super) async fn run(
    parts: &Parts,
    id: &str,
    request: &Value,
    stream: Box<dyn Stream>,
) -> io::Result<()> {
    let (stdin, tty) = (request["stdin"] == true, request["tty"] == true);
    let wanted = proto::AttachRequest {
        container_id: id.to_owned(),
        stdin,
        tty,
        stdout: true,
        stderr: !tty,
    };
    let url = parts.engine.attach(wanted).await.map_err(io::Error::other)?.url;
    let (from_engine, mut to_engine) = tokio::io::split(connect(&url).await?);
    let is_wanted = |channel: u8| match channel {
        STDIN => stdin,
        STDERR => !tty,
        RESIZE => tty,
        _ => true,
    };
    // The streams have the numbers 1, 3, 5 and so on.
    let opened: Vec<(u8, &str)> =
        NAMES.into_iter().filter(|(channel, _)| is_wanted(*channel)).collect();
    let channels: Vec<u8> = opened.iter().map(|(channel, _)| *channel).collect();
    for ((_, name), number) in opened.into_iter().zip((1..).step_by(2)) {
        to_engine.write_all(&opening(number, name)?).await?;
    }
    to_engine.flush().await?;
    let (mut from_client, to_client) = tokio::io::split(stream);
    let (frames, to_send) = mpsc::channel(FRAMES_MAX);
    let sending = tokio::spawn(write_frames(to_send, to_client));
    let input = async {
        while let Ok((channel, content)) = read_frame(&mut from_client).await {
            let (channel, content, flags) =
                if channel == CLOSE { (STDIN, Vec::new(), FIN) } else { (channel, content, 0) };
            let Some(place) = channels.iter().position(|known| *known == channel) else { continue };
            let head = [place * 2 + 1, usize::from(flags) << 24 | content.len()];
            for number in head.map(u32::try_from) {
                to_engine.write_u32(number.map_err(io::Error::other)?).await?;
            }
            to_engine.write_all(&content).await?;
            to_engine.flush().await?;
        }
        Ok(())
    };
    let ended = tokio::select! {
        ended = input => ended,
        ended = output(from_engine, &channels, &frames) => ended,
    };
    drop(frames);
    sending.await.map_err(io::Error::other)??;
    ended
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn what_the_engine_says_is_sorted() {
        let mut said = vec![0x80, 3, 0, 2, 0, 0, 0, 4, 0, 0, 0, 1];
        said.extend([0, 0, 0, 3, 0, 0, 0, 2, b'h', b'i']);
        said.extend([0, 0, 0, 1, 1, 0, 0, 1, b'!']);
        let (frames, mut sent) = mpsc::channel(4);
        output(&said[..], &[STATUS, STDOUT], &frames).await.unwrap();
        assert_eq!(sent.recv().await, Some((STDOUT, b"hi".to_vec())));
        assert_eq!(sent.recv().await, Some((STATUS, b"!".to_vec())));
    }
}
