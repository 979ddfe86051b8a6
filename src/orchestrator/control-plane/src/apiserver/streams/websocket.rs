//! Channels over a websocket. The first byte of each message is the channel ID.
//!
//! Only `v5.channel.k8s.io` lets a client close stdin. The `base64` subprotocols use text messages
//! for browsers, with the channel ID as an ASCII digit.

mod connection;

use std::io;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::{BufMut as _, Bytes, BytesMut};
use connection::{Message, Reader};
use futures::{StreamExt as _, future::ready, stream};
use http_body_util::BodyExt as _;
use hyper::{
    HeaderMap,
    header::{SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, DuplexStream},
    sync::mpsc,
};
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tripod_kube_api::status::Status;

use super::{CHUNK_BYTES, Chunk, Headers, frames, header_list};
use crate::apiserver::{Body, Duplex};

/// Returns the first `supported` subprotocol that the client offers, and the handshake response
/// headers. If the client offers none, the original unnamed protocol is used.
pub(super) fn accept<'a>(
    headers: &HeaderMap,
    supported: &[&'a str],
) -> Result<(&'a str, Headers), Status> {
    let key = headers
        .get(SEC_WEBSOCKET_KEY)
        .ok_or_else(|| Status::bad_request("missing Sec-WebSocket-Key header"))?;
    let mut response = vec![
        ("upgrade", "websocket".to_owned()),
        ("connection", "Upgrade".to_owned()),
        ("sec-websocket-accept", derive_accept_key(key.as_bytes())),
    ];
    let offered = header_list(headers, SEC_WEBSOCKET_PROTOCOL.as_str());
    if offered.is_empty() {
        return Ok(("", response));
    }
    let chosen =
        supported.iter().find(|supported| offered.contains(supported)).ok_or_else(|| {
            Status::bad_request(format!(
                "unsupported protocols {}; supported protocols: {}",
                offered.join(", "),
                supported.join(", ")
            ))
        })?;
    response.push(("sec-websocket-protocol", (*chosen).to_owned()));
    Ok((*chosen, response))
}

/// Decodes a part of a message whose first byte is `prefix`. The opcode is not used, since some
/// clients send binary data as text.
fn decode(prefix: u8, mut content: Bytes, is_base64: bool) -> Option<Chunk> {
    let mut channel = prefix;
    if is_base64 {
        channel = channel.checked_sub(b'0')?;
        content = STANDARD.decode(content).ok()?.into();
    }
    if channel == frames::CLOSE {
        return Some(((*content.first()?).into(), None));
    }
    Some((channel.into(), Some(content)))
}

fn encode(channel: u8, content: &[u8], is_base64: bool) -> Message {
    if is_base64 {
        let prefix = char::from(b'0'.saturating_add(channel));
        return Message::Text(format!("{prefix}{}", STANDARD.encode(content)).into());
    }
    let mut bytes = BytesMut::with_capacity(content.len() + 1);
    bytes.put_u8(channel);
    bytes.put_slice(content);
    Message::Binary(bytes.freeze())
}

async fn read_channels(
    mut reader: Reader,
    is_base64: bool,
    inbound: mpsc::Sender<Chunk>,
) -> io::Result<()> {
    loop {
        let (prefix, mut is_end) = reader.read(1).await?;
        let Some(&prefix) = prefix.first() else { continue };
        if is_end && let Some(chunk) = decode(prefix, Bytes::new(), is_base64) {
            let _ = inbound.send(chunk).await;
        }
        while !is_end {
            // Full parts are a multiple of four bytes long, so each is valid base64 on its own.
            let part;
            (part, is_end) = reader.read(CHUNK_BYTES).await?;
            if let Some(chunk) = decode(prefix, part, is_base64) {
                // The receiver may be dropped while output is still pending.
                let _ = inbound.send(chunk).await;
            }
        }
    }
}

/// Relays channels until `outbound` is closed or the client disconnects.
pub(super) async fn relay(
    io: Box<dyn Duplex>,
    protocol: &'static str,
    inbound: mpsc::Sender<Chunk>,
    mut outbound: mpsc::Receiver<Chunk>,
) {
    let is_base64 = protocol.contains("base64");
    // Only the client can close a channel.
    let message =
        |(channel, content): Chunk| Some(encode(u8::try_from(channel).ok()?, &content?, is_base64));
    let chunks = stream::poll_fn(move |context| outbound.poll_recv(context));
    let messages = chunks.filter_map(|chunk| ready(message(chunk)));
    connection::serve(io, messages, |reader| read_channels(reader, is_base64, inbound)).await;
}

/// Passes the payload of all messages to `writer`.
async fn copy_payload(mut reader: Reader, mut writer: impl AsyncWrite + Unpin) -> io::Result<()> {
    loop {
        writer.write_all(&reader.read(CHUNK_BYTES).await?.0).await?;
    }
}

/// Sends a response body as messages without channel IDs, until it ends or the client disconnects.
pub(super) async fn relay_body(io: Box<dyn Duplex>, protocol: &'static str, body: Body) {
    let encode = |bytes: Bytes| match protocol.starts_with("base64") {
        true => Message::Text(STANDARD.encode(bytes).into()),
        false => Message::Binary(bytes),
    };
    let chunks = body.into_data_stream().scan((), |(), chunk| ready(chunk.ok()));
    // As in Kubernetes, an empty first message signals that the stream is ready.
    let messages = stream::iter([Bytes::new()]).chain(chunks).map(encode);
    connection::serve(io, messages, |reader| copy_payload(reader, tokio::io::sink())).await;
}

/// Sends each frame of a body as a message, until it ends or the client disconnects.
pub(super) async fn relay_frames(io: Box<dyn Duplex>, body: Body, is_binary: bool) {
    let frames = body.into_data_stream().scan((), |(), frame| ready(frame.ok()));
    let messages = frames.map(if is_binary { Message::Binary } else { Message::Text });
    connection::serve(io, messages, |reader| copy_payload(reader, tokio::io::sink())).await;
}

/// Relays a raw byte stream as binary messages.
pub(super) async fn relay_bytes(io: Box<dyn Duplex>, stream: DuplexStream) {
    let (output, input) = tokio::io::split(stream);
    let messages = stream::unfold(output, |mut output| async move {
        let mut chunk = BytesMut::with_capacity(CHUNK_BYTES);
        let is_open = matches!(output.read_buf(&mut chunk).await, Ok(1..));
        is_open.then(|| (Message::Binary(chunk.freeze()), output))
    });
    connection::serve(io, messages, |reader| copy_payload(reader, input)).await;
}

#[cfg(test)]
mod tests {
    use futures::SinkExt as _;
    use hyper::header::HeaderValue;
    use tokio_tungstenite::{
        WebSocketStream,
        tungstenite::{
            Message as ClientMessage,
            protocol::{Role, frame::coding::CloseCode},
        },
    };

    use super::*;

    #[test]
    fn selects_preferred_subprotocol() {
        let mut headers = HeaderMap::new();
        const SUPPORTED: [&str; 2] = ["v5.channel.k8s.io", "v4.channel.k8s.io"];
        assert!(accept(&headers, &SUPPORTED).is_err());
        headers.insert(SEC_WEBSOCKET_KEY, HeaderValue::from_static("dGhlIHNhbXBsZSBub25jZQ=="));
        let (chosen, response) = accept(&headers, &SUPPORTED).unwrap();
        assert_eq!((chosen, response.len()), ("", 3));
        assert_eq!(response[2].1, "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=", "RFC 6455 section 1.3");
        for (offered, want) in [
            ("v4.channel.k8s.io, v5.channel.k8s.io", Some("v5.channel.k8s.io")),
            ("channel.k8s.io,v4.channel.k8s.io", Some("v4.channel.k8s.io")),
            ("chat", None),
        ] {
            headers.insert(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(offered));
            assert_eq!(
                accept(&headers, &SUPPORTED).ok().map(|(chosen, _)| chosen),
                want,
                "{offered}"
            );
        }
    }

    /// Returns the chunks that `relay` makes of raw frames, after which the client disconnects.
    async fn received(protocol: &'static str, frames: Vec<u8>) -> Vec<Chunk> {
        let io = tokio::io::join(io::Cursor::new(frames), tokio::io::sink());
        let (inbound, mut from_client) = mpsc::channel(16);
        let (_to_client, outbound) = mpsc::channel(1);
        relay(Box::new(io), protocol, inbound, outbound).await;
        std::iter::from_fn(|| from_client.try_recv().ok()).collect()
    }

    /// Returns a client's frame, with the masking key zero.
    fn frame(first: u8, payload: &[u8]) -> Vec<u8> {
        let length = u16::try_from(payload.len()).unwrap().to_be_bytes();
        [&[first, 0x80 | 126][..], &length, &[0; 4], payload].concat()
    }

    #[tokio::test]
    async fn encodes_and_decodes_channel_prefix() {
        assert_eq!(encode(1, b"hello", false), Message::Binary("\x01hello".into()));
        assert_eq!(encode(1, b"hello", true), Message::Text("1aGVsbG8=".into()));
        let texts = |texts: &[&[u8]]| texts.iter().flat_map(|text| frame(0x81, text)).collect();
        let chunks = received("", texts(&[b"", b"\xff", b"\0ls", b"\xff\0"])).await;
        assert_eq!(chunks, [(0, Some("ls".into())), (0, None)]);
        let chunks = received("base64", texts(&[b"", b"0=", b"+", b"1aGVsbG8="])).await;
        assert_eq!(chunks, [(1, Some("hello".into()))]);
    }

    #[tokio::test]
    async fn joins_fragments_around_control_frames() {
        let text = format!("0{}", STANDARD.encode(vec![7; CHUNK_BYTES]));
        let (first, rest) = text.as_bytes().split_at(6);
        let sent = [frame(0x01, first), frame(0x89, b"ping"), frame(0x80, rest)].concat();
        let chunks = received("base64", sent).await;
        let content: Vec<u8> = chunks.into_iter().flat_map(|chunk| chunk.1.unwrap()).collect();
        assert_eq!(content, vec![7; CHUNK_BYTES]);
    }

    #[tokio::test]
    async fn message_is_not_buffered_until_it_ends() {
        let endless = [&[0x82, 0x80 | 127, 0x7f][..], &[255; 7], &[0; 4]].concat();
        let chunks = received("", [endless, vec![0; 2 * CHUNK_BYTES]].concat()).await;
        assert_eq!(chunks, [(0, Some(vec![0; CHUNK_BYTES].into()))]);
    }

    #[tokio::test]
    async fn invalid_frame_ends_the_session() {
        let (unmasked, long_ping) = (vec![0x82, 2, 0, 0], frame(0x89, &[0; 126]));
        for invalid in [unmasked, long_ping, frame(0x80, b"\0a"), frame(0xc2, b"\0a")] {
            assert_eq!(received("", [invalid, frame(0x82, b"\0a")].concat()).await, []);
        }
    }

    #[tokio::test]
    async fn replies_to_ping_and_close() {
        let (local, remote) = tokio::io::duplex(1024);
        let (inbound, _from_client) = mpsc::channel(1);
        let (to_client, outbound) = mpsc::channel(1);
        let client_task = async {
            let mut client = WebSocketStream::from_raw_socket(local, Role::Client, None).await;
            client.send(ClientMessage::Ping("a".into())).await.unwrap();
            assert_eq!(client.next().await.unwrap().unwrap(), ClientMessage::Pong("a".into()));
            // One length for each encoding of a frame's length.
            for length in [125, 126, 1 << 16] {
                to_client.send((1, Some(vec![0; length - 1].into()))).await.unwrap();
                assert_eq!(client.next().await.unwrap().unwrap().len(), length);
            }
            client.close(None).await.unwrap();
            assert!(client.next().await.unwrap().unwrap().is_close());
        };
        tokio::join!(client_task, relay(Box::new(remote), "", inbound, outbound));
    }

    #[tokio::test]
    async fn splits_large_messages() {
        let (local, remote) = tokio::io::duplex(1024);
        let (inbound, mut from_client) = mpsc::channel::<Chunk>(4);
        let (_to_client, outbound) = mpsc::channel(4);
        let client_task = async {
            let mut client = WebSocketStream::from_raw_socket(local, Role::Client, None).await;
            client.send(ClientMessage::binary(vec![0_u8; CHUNK_BYTES + 2])).await.unwrap();
            for length in [CHUNK_BYTES, 1] {
                let (channel, content) = from_client.recv().await.unwrap();
                assert_eq!((channel, content.unwrap().len()), (0, length));
            }
        };
        tokio::join!(client_task, relay(Box::new(remote), "v5.channel.k8s.io", inbound, outbound));
    }

    #[tokio::test]
    async fn sends_pending_output_before_close() {
        let (local, remote) = tokio::io::duplex(1024);
        let (inbound, mut from_client) = mpsc::channel(4);
        let (to_client, outbound) = mpsc::channel(4);
        let client_task = async {
            let mut client = WebSocketStream::from_raw_socket(local, Role::Client, None).await;
            client.send(ClientMessage::binary(vec![0, b'i', b'n'])).await.unwrap();
            assert_eq!(from_client.recv().await, Some((0, Some("in".into()))));
            // Stop consuming the client's input.
            drop(from_client);
            client.send(ClientMessage::binary(vec![0, b'x'])).await.unwrap();
            to_client.send((3, Some("status".into()))).await.unwrap();
            drop(to_client);
            assert_eq!(
                client.next().await.unwrap().unwrap(),
                ClientMessage::binary(&b"\x03status"[..])
            );
            let close = client.next().await.unwrap().unwrap();
            assert!(
                matches!(close, ClientMessage::Close(Some(close)) if close.code == CloseCode::Normal)
            );
            assert!(client.next().await.is_none());
        };
        tokio::join!(client_task, relay(Box::new(remote), "v5.channel.k8s.io", inbound, outbound));
    }
}
