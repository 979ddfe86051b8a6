//! Channels over a websocket. The first byte of each message is the channel ID.
//!
//! Only `v5.channel.k8s.io` lets a client close stdin. The `base64` subprotocols use text messages
//! for browsers, with the channel ID as an ASCII digit.

use std::time::Duration;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::{BufMut as _, Bytes, BytesMut};
use futures::{SinkExt as _, StreamExt as _};
use http_body_util::BodyExt as _;
use hyper::{
    HeaderMap,
    header::{SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream},
    sync::mpsc,
    time::timeout,
};
use tokio_tungstenite::{
    WebSocketStream,
    tungstenite::{
        Message,
        handshake::derive_accept_key,
        protocol::{CloseFrame, Role, WebSocketConfig, frame::coding::CloseCode},
    },
};
use tripod_kube_api::status::Status;

use super::{CHUNK_BYTES, Chunk, Headers, frames, header_list};
use crate::apiserver::{Body, Duplex};

/// Interval between keepalives. Clients disconnect after a minute without one.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// How long to wait for the client to close the connection.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the first `supported` subprotocol that the client offers, and the handshake response
/// headers. If the client offers none, the original unnamed protocol is used.
pub(super) fn accept(
    headers: &HeaderMap,
    supported: &[&'static str],
) -> Result<(&'static str, Headers), Status> {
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
    Ok((chosen, response))
}

async fn open(io: Box<dyn Duplex>) -> WebSocketStream<Box<dyn Duplex>> {
    let config = WebSocketConfig::default()
        .max_message_size(Some(frames::FRAME_BYTES_MAX))
        .max_frame_size(Some(frames::FRAME_BYTES_MAX));
    WebSocketStream::from_raw_socket(io, Role::Server, Some(config)).await
}

/// Decodes a message according to the subprotocol. The opcode is not used, since some clients send
/// binary data as text.
fn decode(message: Message, is_base64: bool) -> Option<Chunk> {
    if !message.is_binary() && !message.is_text() {
        return None;
    }
    let mut content = message.into_data();
    let mut channel = *content.first()?;
    content = content.slice(1..);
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
        return Message::text(format!(
            "{}{}",
            char::from(b'0'.saturating_add(channel)),
            STANDARD.encode(content)
        ));
    }
    let mut bytes = BytesMut::with_capacity(content.len() + 1);
    bytes.put_u8(channel);
    bytes.put_slice(content);
    Message::Binary(bytes.freeze())
}

/// Relays channels until `outbound` is closed or the client disconnects.
pub(super) async fn relay(
    io: Box<dyn Duplex>,
    protocol: &'static str,
    inbound: mpsc::Sender<Chunk>,
    mut outbound: mpsc::Receiver<Chunk>,
) {
    let is_base64 = protocol.contains("base64");
    let (mut to_client, mut from_client) = open(io).await.split();
    let reading = async {
        while let Some(Ok(message)) = from_client.next().await {
            // The receiver may be dropped while output is still pending.
            match decode(message, is_base64) {
                Some((channel, Some(content))) if !content.is_empty() => {
                    // Queues count chunks, and a slice would keep the whole message in memory.
                    for part in content.chunks(CHUNK_BYTES) {
                        let _ = inbound.send((channel, Some(Bytes::copy_from_slice(part)))).await;
                    }
                }
                Some((channel, content)) => {
                    let _ = inbound.send((channel, content.map(|_| Bytes::new()))).await;
                }
                None => {}
            }
        }
    };
    let writing = async {
        loop {
            let message = match timeout(KEEPALIVE_INTERVAL, outbound.recv()).await {
                Ok(Some((channel, Some(content)))) => {
                    let Ok(channel) = u8::try_from(channel) else { continue };
                    encode(channel, &content, is_base64)
                }
                // Only the client can close a channel.
                Ok(Some((_, None))) => continue,
                Ok(None) => break,
                Err(_) => Message::Pong(Bytes::new()),
            };
            if to_client.send(message).await.is_err() {
                return;
            }
        }
        let _ = to_client.send(close_message()).await;
    };
    tokio::select! {
        () = reading => return,
        () = writing => {}
    }
    // Drain the input: closing with unread data could reset the connection and lose the final
    // output.
    let _ =
        timeout(CLOSE_TIMEOUT, async { while let Some(Ok(_)) = from_client.next().await {} }).await;
}

fn close_message() -> Message {
    Message::Close(Some(CloseFrame { code: CloseCode::Normal, reason: "".into() }))
}

/// Sends a response body as messages without channel IDs, until it ends or the client disconnects.
pub(super) async fn relay_body(io: Box<dyn Duplex>, protocol: &'static str, mut body: Body) {
    let (mut to_client, mut from_client) = open(io).await.split();
    let encode = |bytes: Bytes| match protocol.starts_with("base64") {
        true => Message::text(STANDARD.encode(bytes)),
        false => Message::Binary(bytes),
    };
    let writing = async {
        // As in Kubernetes, an empty first message signals that the stream is ready.
        let mut message = encode(Bytes::new());
        while to_client.send(message).await.is_ok() {
            message = match timeout(KEEPALIVE_INTERVAL, body.frame()).await {
                Ok(Some(Ok(frame))) => encode(frame.into_data().unwrap_or_default()),
                Ok(_) => break,
                Err(_) => Message::Pong(Bytes::new()),
            };
        }
        let _ = to_client.send(close_message()).await;
        tokio::time::sleep(CLOSE_TIMEOUT).await;
    };
    tokio::select! {
        () = async { while let Some(Ok(_)) = from_client.next().await {} } => {}
        () = writing => {}
    }
}

/// Relays a raw byte stream as binary messages.
pub(super) async fn relay_bytes(io: Box<dyn Duplex>, stream: DuplexStream) {
    let (mut to_client, mut from_client) = open(io).await.split();
    let (mut reader, mut writer) = tokio::io::split(stream);
    let reading = async {
        while let Some(Ok(message)) = from_client.next().await {
            if let Message::Binary(bytes) = message
                && writer.write_all(&bytes).await.is_err()
            {
                return;
            }
        }
    };
    let writing = async {
        loop {
            let mut chunk = BytesMut::with_capacity(CHUNK_BYTES);
            let message = match timeout(KEEPALIVE_INTERVAL, reader.read_buf(&mut chunk)).await {
                Ok(Ok(1..)) => Message::Binary(chunk.freeze()),
                Ok(_) => break,
                Err(_) => Message::Pong(Bytes::new()),
            };
            if to_client.send(message).await.is_err() {
                return;
            }
        }
        let _ = to_client.send(close_message()).await;
    };
    tokio::select! {
        () = reading => {}
        () = writing => {}
    }
}

#[cfg(test)]
mod tests {
    use hyper::header::HeaderValue;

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

    #[test]
    fn encodes_and_decodes_channel_prefix() {
        for is_base64 in [false, true] {
            let message = encode(1, b"hello", is_base64);
            assert_eq!(message.is_text(), is_base64);
            assert_eq!(decode(message, is_base64), Some((1, Some(Bytes::from_static(b"hello")))));
        }
        assert_eq!(decode(Message::binary(vec![255, 0]), false), Some((0, None)), "closes stdin");
        assert_eq!(decode(Message::text("\0ls"), false), Some((0, Some("ls".into()))));
        for (invalid, is_base64) in [("", false), ("", true), ("0=", true), ("+", true)] {
            assert_eq!(decode(Message::text(invalid), is_base64), None, "{invalid}");
        }
        assert_eq!(decode(Message::binary(vec![255]), false), None);
    }

    #[tokio::test]
    async fn splits_large_messages() {
        let (local, remote) = tokio::io::duplex(1024);
        let (inbound, mut from_client) = mpsc::channel::<Chunk>(4);
        let (_to_client, outbound) = mpsc::channel(4);
        let client_task = async {
            let mut client = WebSocketStream::from_raw_socket(local, Role::Client, None).await;
            client.send(Message::binary(vec![0_u8; CHUNK_BYTES + 2])).await.unwrap();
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
            client.send(Message::binary(vec![0, b'i', b'n'])).await.unwrap();
            assert_eq!(from_client.recv().await, Some((0, Some("in".into()))));
            // Stop consuming the client's input.
            drop(from_client);
            client.send(Message::binary(vec![0, b'x'])).await.unwrap();
            to_client.send((3, Some("status".into()))).await.unwrap();
            drop(to_client);
            assert_eq!(client.next().await.unwrap().unwrap(), Message::binary(&b"\x03status"[..]));
            assert_eq!(client.next().await.unwrap().unwrap(), close_message());
            assert!(client.next().await.is_none());
        };
        tokio::join!(client_task, relay(Box::new(remote), "v5.channel.k8s.io", inbound, outbound));
    }
}
