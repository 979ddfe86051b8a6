//! Bridges a WebSocket to a POST request: client messages form the request body, and each response
//! line becomes a message.
//!
//! The reader and writer run concurrently. The reader forwards payload and queues control frames.
//! Only the writer writes, so frames never interleave. Short queues provide backpressure, and the
//! connection's write deadline stops both.

use std::{io, time::Duration};

use bytes::{Bytes, BytesMut};
use futures::{future::LocalBoxFuture, stream};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::{Request, Response, body::Frame};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, ReadHalf, WriteHalf},
    sync::mpsc,
    time::timeout,
};

use super::{
    frame::{self, Decoder, Event, Opcode, code},
    handshake::{self, Accepted},
};
use crate::transport::{
    body::next_chunk,
    connection::{DrainSignal, Environment},
    service::{CallContext, Duplex, HttpBody, Websocket},
};

/// Read buffer size, which is also the memory that an idle WebSocket holds.
const READ_BYTES: usize = 8 * 1024;
/// Chunks queued for the handler before reading from the client pauses.
const CHUNK_QUEUE_MAX: usize = 4;
/// How long to wait for the handler to accept a chunk.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of control frames queued for the writer.
const CONTROL_QUEUE_MAX: usize = 4;
/// Maximum number of bytes buffered for a partial line or coalesced into one write.
const COPY_BYTES_MAX: usize = 16 * 1024;
/// Timeout for shutting down our side and waiting for the client to close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Separates messages in the request body. Whitespace between JSON documents is optional.
const SEPARATOR: Bytes = Bytes::from_static(b"\n");

/// A WebSocket upgrade request awaiting the handler's response.
pub(crate) struct PendingWebsocket {
    request: Request<()>,
    context: CallContext,
    message_bytes_max: usize,
}

impl PendingWebsocket {
    /// Captures the request that the WebSocket will be bridged to.
    pub(crate) fn new<B>(request: &Request<B>, context: &CallContext) -> Self {
        let context = CallContext { websocket: Websocket::Open, ..context.clone() };
        Self { request: handshake::to_post_request(request), context, message_bytes_max: 0 }
    }

    /// Applies the handler's response. Returns `None` if it did not accept the upgrade.
    pub(crate) fn accept(self, response: &Response<HttpBody>) -> Option<Self> {
        let Accepted { message_bytes_max } = *response.extensions().get::<Accepted>()?;
        Some(Self { message_bytes_max, ..self })
    }
}

/// Serves a WebSocket until it closes. `received` has already been read from it.
pub(crate) async fn serve(
    io: Box<dyn Duplex>,
    received: Bytes,
    pending: PendingWebsocket,
    environment: &Environment,
) {
    let mut drain_signal = environment.drain.subscribe();
    let drain_expired = async {
        drain_signal.wait().await;
        tokio::time::sleep(environment.limits.drain_timeout).await;
    };
    tokio::select! {
        () = relay(io, received, pending, environment) => {}
        () = drain_expired => {}
    }
}

async fn relay(
    io: Box<dyn Duplex>,
    received: Bytes,
    pending: PendingWebsocket,
    environment: &Environment,
) {
    let (chunks, body) = body_channel();
    let PendingWebsocket { request, context, message_bytes_max } = pending;
    let response = environment.http.handle(request.map(|()| body), context);
    let (reader, writer) = tokio::io::split(io);
    let (controls, controls_rx) = mpsc::channel(CONTROL_QUEUE_MAX);
    let mut reader = Reader {
        io: reader,
        input: received.into(),
        decoder: Decoder::new(message_bytes_max),
        idle_timeout: environment.http1.websocket_idle,
    };
    let mut writer =
        Writer { io: writer, out: Vec::new(), partial_line: Vec::new(), in_message: false };
    let drain_signal = environment.drain.subscribe();
    let sent = tokio::select! {
        biased;
        // The client disconnected.
        () = reader.run(chunks, controls) => return,
        sent = writer.run(ResponseStream::new(response), controls_rx, drain_signal) => sent,
    };
    if sent.is_ok() {
        // Closing with unread input would reset the connection and discard our last frames, so wait
        // briefly for the client to close first.
        let close = async {
            writer.io.shutdown().await?;
            reader.discard().await
        };
        let _ = timeout(CLOSE_TIMEOUT, close).await;
    }
}

/// Creates a request body and the sender that feeds it.
fn body_channel() -> (mpsc::Sender<Bytes>, HttpBody) {
    let (sender, mut receiver) = mpsc::channel(CHUNK_QUEUE_MAX);
    let chunks = stream::poll_fn(move |context| {
        receiver.poll_recv(context).map(|chunk| chunk.map(|chunk| Ok(Frame::data(chunk))))
    });
    (sender, StreamBody::new(chunks).boxed_unsync())
}

/// A control frame that the reader requests from the writer.
enum Control {
    Ping,
    Pong(Bytes),
    Close(Option<u16>, &'static str),
}

/// The read half of the bridge.
struct Reader {
    io: ReadHalf<Box<dyn Duplex>>,
    input: BytesMut,
    decoder: Decoder,
    /// Idle time before a ping is sent, and again before the connection is dropped.
    idle_timeout: Duration,
}

impl Reader {
    /// Forwards client messages until the client disconnects or the writer stops.
    async fn run(&mut self, chunks: mpsc::Sender<Bytes>, controls: mpsc::Sender<Control>) {
        let close = self.until_close(chunks, &controls).await;
        if let Some((code, reason)) = close {
            let _ = controls.send(Control::Close(code, reason)).await;
            controls.closed().await;
        }
    }

    /// Forwards client messages. Returns the close code and reason to send, or `None` if the client
    /// is gone.
    async fn until_close(
        &mut self,
        chunks: mpsc::Sender<Bytes>,
        controls: &mpsc::Sender<Control>,
    ) -> Option<(Option<u16>, &'static str)> {
        let mut chunks = Some(chunks);
        loop {
            match self.decoder.next(&mut self.input) {
                Err(violation) => return Some((Some(violation.code), violation.reason)),
                Ok(None) => self.fill(controls).await?,
                Ok(Some(Event::Close(code))) => return Some((code, "")),
                Ok(Some(Event::Pong)) => {}
                Ok(Some(Event::Ping(payload))) => {
                    controls.send(Control::Pong(payload)).await.ok()?
                }
                Ok(Some(Event::Data { bytes, is_final })) => {
                    // Discard input once the handler has dropped the body.
                    let Some(sender) = &chunks else { continue };
                    match timeout(DELIVERY_TIMEOUT, forward(sender, bytes, is_final)).await {
                        Ok(Ok(())) => {}
                        Ok(Err(BodyDropped)) => chunks = None,
                        Err(_) => {
                            let reason = "server is not accepting more messages: try again later";
                            return Some((Some(code::TRY_AGAIN), reason));
                        }
                    }
                }
            }
        }
    }

    /// Reads more input. Returns `None` if the client disconnects or does not respond to a ping.
    async fn fill(&mut self, controls: &mpsc::Sender<Control>) -> Option<()> {
        let mut pinged = false;
        loop {
            self.input.reserve(READ_BYTES);
            match timeout(self.idle_timeout, self.io.read_buf(&mut self.input)).await {
                Ok(read) => return read.ok().filter(|length| *length > 0).map(drop),
                Err(_) if pinged => return None,
                Err(_) => {
                    pinged = true;
                    controls.send(Control::Ping).await.ok()?;
                }
            }
        }
    }

    /// Discards input until the client closes.
    async fn discard(&mut self) -> io::Result<()> {
        loop {
            self.input.clear();
            self.input.reserve(READ_BYTES);
            if self.io.read_buf(&mut self.input).await? == 0 {
                return Ok(());
            }
        }
    }
}

/// The handler has dropped the request body.
struct BodyDropped;

async fn forward(
    sender: &mpsc::Sender<Bytes>,
    bytes: Bytes,
    is_final: bool,
) -> Result<(), BodyDropped> {
    if !bytes.is_empty() {
        sender.send(bytes).await.map_err(|_| BodyDropped)?;
    }
    if is_final {
        sender.send(SEPARATOR).await.map_err(|_| BodyDropped)?;
    }
    Ok(())
}

/// The body of the handler's response, regardless of its status code.
struct ResponseStream {
    future: Option<LocalBoxFuture<'static, Response<HttpBody>>>,
    body: Option<HttpBody>,
}

impl ResponseStream {
    fn new(future: LocalBoxFuture<'static, Response<HttpBody>>) -> Self {
        Self { future: Some(future), body: None }
    }

    /// Returns the next chunk, or `None` at the end. Cancel safe.
    async fn next(&mut self) -> io::Result<Option<Bytes>> {
        if let Some(future) = &mut self.future {
            self.body = Some(future.await.into_body());
            self.future = None;
        }
        match &mut self.body {
            Some(body) => next_chunk(body).await,
            None => Ok(None),
        }
    }
}

/// The write half of the bridge.
struct Writer {
    io: WriteHalf<Box<dyn Duplex>>,
    /// Encoded frames not yet written.
    out: Vec<u8>,
    /// The unsent part of an incomplete line, at most [`COPY_BYTES_MAX`].
    partial_line: Vec<u8>,
    /// Whether a fragmented message is in progress.
    in_message: bool,
}

impl Writer {
    /// Sends the response and control frames, followed by a close frame.
    async fn run(
        &mut self,
        mut response: ResponseStream,
        mut controls: mpsc::Receiver<Control>,
        mut drain_signal: DrainSignal,
    ) -> io::Result<()> {
        let (code, reason) = loop {
            tokio::select! {
                biased;
                Some(control) = controls.recv() => match control {
                    Control::Ping => frame::put_control(&mut self.out, Opcode::Ping, b""),
                    Control::Pong(payload) => {
                        frame::put_control(&mut self.out, Opcode::Pong, &payload);
                    }
                    Control::Close(code, reason) => break (code, reason),
                },
                () = drain_signal.wait() => break (Some(code::GOING_AWAY), "server is shutting down"),
                chunk = response.next() => match chunk {
                    Ok(Some(chunk)) => self.write_lines(chunk).await?,
                    Ok(None) => {
                        self.write_fragment(b"", true).await?;
                        break (Some(code::NORMAL), "");
                    }
                    Err(_) => break (Some(code::INTERNAL), "response was truncated"),
                },
            }
            self.flush().await?;
        };
        frame::put_close(&mut self.out, code, reason);
        self.flush().await
    }

    /// Sends all complete lines and buffers a short incomplete one.
    async fn write_lines(&mut self, mut chunk: Bytes) -> io::Result<()> {
        while let Some(end) = chunk.iter().position(|byte| *byte == b'\n') {
            self.write_fragment(&chunk[..end], true).await?;
            chunk = chunk.slice(end + 1..);
        }
        self.write_fragment(&chunk, false).await
    }

    /// Sends part of a line. Each non-empty line is one message. Long lines are fragmented as they
    /// arrive, so a response is never buffered in full.
    async fn write_fragment(&mut self, bytes: &[u8], is_final: bool) -> io::Result<()> {
        let length = self.partial_line.len() + bytes.len();
        if !is_final && length <= COPY_BYTES_MAX {
            self.partial_line.extend_from_slice(bytes);
            return Ok(());
        }
        if length == 0 && !self.in_message {
            return Ok(());
        }
        let kind = if self.in_message { Opcode::Continuation } else { Opcode::Text };
        frame::put_header(&mut self.out, kind, is_final, length);
        self.in_message = !is_final;
        self.out.append(&mut self.partial_line);
        if bytes.len() > COPY_BYTES_MAX {
            self.write_out().await?;
            return self.io.write_all(bytes).await;
        }
        self.out.extend_from_slice(bytes);
        if self.out.len() > COPY_BYTES_MAX { self.write_out().await } else { Ok(()) }
    }

    async fn write_out(&mut self) -> io::Result<()> {
        self.io.write_all(&self.out).await?;
        self.out.clear();
        Ok(())
    }

    async fn flush(&mut self) -> io::Result<()> {
        self.write_out().await?;
        self.io.flush().await
    }
}
