//! A websocket client for the JSON gateway.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use futures::{SinkExt as _, StreamExt as _};
use serde_json::{Value, json};
use tokio::{net::TcpStream, time::timeout};
use tokio_tungstenite::{
    WebSocketStream, client_async,
    tungstenite::{Error, Message, client::IntoClientRequest as _, http::HeaderValue},
};

use crate::http::Http;

/// Timeout for an expected message.
pub const TIMEOUT: Duration = Duration::from_secs(20);

pub fn base64(text: &str) -> String {
    BASE64_STANDARD.encode(text)
}

/// Extra handshake headers.
pub type Headers<'a> = &'a [(&'static str, &'a str)];

/// A message received from the server.
#[derive(Debug, PartialEq)]
pub enum Received {
    /// A text message that parses as JSON.
    Json(Value),
    /// Any other text.
    Text(String),
    /// The connection closed, with the close frame's code if there was one.
    Closed(Option<u16>),
}

/// One websocket.
pub struct Socket(pub WebSocketStream<TcpStream>);

impl Socket {
    pub async fn open(port: u16, path: &str) -> Result<Self> {
        Self::open_with(port, path, &[]).await?.map_err(|status| anyhow::anyhow!("status {status}"))
    }

    /// Returns the websocket, or the HTTP status if the handshake is rejected.
    pub async fn open_with(
        port: u16,
        path: &str,
        headers: Headers<'_>,
    ) -> Result<Result<Self, u16>> {
        let mut request = format!("ws://127.0.0.1:{port}{path}").into_client_request()?;
        for (name, value) in headers {
            request.headers_mut().insert(*name, HeaderValue::from_str(value)?);
        }
        let stream = TcpStream::connect(("127.0.0.1", port)).await?;
        match timeout(TIMEOUT, client_async(request, stream)).await? {
            Ok((socket, _)) => Ok(Ok(Self(socket))),
            Err(Error::Http(response)) => Ok(Err(response.status().as_u16())),
            Err(error) => Err(error.into()),
        }
    }

    pub async fn send_text(&mut self, text: &str) -> Result<()> {
        Ok(self.0.send(Message::text(text)).await?)
    }

    pub async fn send_json(&mut self, value: Value) -> Result<()> {
        self.send_text(&value.to_string()).await
    }

    pub async fn next(&mut self) -> Result<Received> {
        loop {
            match timeout(TIMEOUT, self.0.next())
                .await
                .context("timed out waiting for a message")?
            {
                Some(Ok(Message::Text(text))) => {
                    let json = serde_json::from_str(&text).map(Received::Json);
                    return Ok(json.unwrap_or_else(|_| Received::Text(text.to_string())));
                }
                Some(Ok(Message::Close(close))) => {
                    return Ok(Received::Closed(close.map(|close| close.code.into())));
                }
                Some(Ok(Message::Ping(_) | Message::Pong(_))) => {}
                None | Some(Err(Error::Protocol(_) | Error::Io(_) | Error::ConnectionClosed)) => {
                    return Ok(Received::Closed(None));
                }
                other => bail!("unexpected: {other:?}"),
            }
        }
    }

    /// Returns the next message, which must be a result.
    pub async fn result(&mut self) -> Result<Value> {
        match self.next().await? {
            Received::Json(mut value) if value["result"].is_object() => Ok(value["result"].take()),
            other => bail!("no result: {other:?}"),
        }
    }
}

/// Sends one request and collects all messages until the websocket closes.
pub async fn call(port: u16, path: &str, body: Value) -> Result<Vec<Received>> {
    let mut socket = Socket::open(port, path).await?;
    socket.send_json(body).await?;
    let mut received = Vec::new();
    loop {
        let next = socket.next().await?;
        let is_closed = matches!(next, Received::Closed(_));
        received.push(next);
        if is_closed {
            return Ok(received);
        }
    }
}

/// Sends a request over plain HTTP.
pub async fn post(port: u16, path: &'static str, body: Value) -> Result<Value> {
    tokio::task::spawn_blocking(move || {
        let response = Http::new(port).post(path, &body)?;
        ensure!(response.status == 200, "{path}: {}", response.text());
        response.json()
    })
    .await?
}

pub async fn put(port: u16, key: &str, value: &str) -> Result<Value> {
    post(port, "/v3/kv/put", json!({"key": base64(key), "value": base64(value)})).await
}
