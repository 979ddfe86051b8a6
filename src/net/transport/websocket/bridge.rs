//! A connection that has become a websocket: the client's messages go into the body of a POST, the
//! lines of its answer come out as messages.
//!
//! Two directions run side by side. The reading one passes on payload and turns what it has to say
//! to the client into an order; the writing one alone writes, so that frames never mix. Each
//! waits for the other through a short queue, and the connection's write deadline ends both.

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
use crate::net::transport::{
    body::next_chunk,
    connection::{DrainTicket, Environment},
    service::{CallContext, Duplex, HttpBody, Websocket},
};

/// Bytes read at once; also what a silent websocket holds.
const READ_BYTES: usize = 8 * 1024;
/// Pieces of messages that the call has not taken; then the client is not read from.
const CHUNK_QUEUE_MAX: usize = 4;
/// Time a call may leave messages waiting.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// Orders from the reading direction that wait to be written.
const CONTROL_QUEUE_MAX: usize = 4;
/// Longest part of a message that is kept for more, or copied together with others into one write, in
/// bytes.
const COPY_BYTES_MAX: usize = 16 * 1024;
/// Time for the end: ours to be sent, the client's to come.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// What separates the messages in the body: JSON documents need not be, but may be, apart.
const SEPARATOR: Bytes = Bytes::from_static(b"\n");

/// A request whose connection becomes a websocket, if the answer says so.
pub(crate) struct PendingWebsocket {
    request: Request<()>,
    context: CallContext,
    message_bytes_max: usize,
}

impl PendingWebsocket {
    /// What a request that asks for a websocket would open.
    pub(crate) fn new<B>(request: &Request<B>, context: &CallContext) -> Self {
        let context = CallContext { websocket: Websocket::Open, ..context.clone() };
        Self { request: handshake::to_post_request(request), context, message_bytes_max: 0 }
    }

    /// The same once the answer is there; `None` where it keeps the connection as it is.
    pub(crate) fn accept(self, response: &Response<HttpBody>) -> Option<Self> {
        let Accepted { message_bytes_max } = *response.extensions().get::<Accepted>()?;
        Some(Self { message_bytes_max, ..self })
    }
}

/// Serves a websocket until it ends; `received` was read already.
pub(crate) async fn serve(
    io: Box<dyn Duplex>,
    received: Bytes,
    pending: PendingWebsocket,
    environment: &Environment,
) {
    let mut drain_watch = environment.drain.ticket();
    let drain_expired = async {
        drain_watch.wait().await;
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
    let drain_watch = environment.drain.ticket();
    let sent = tokio::select! {
        biased;
        // The client is gone.
        () = reader.run(chunks, controls) => return,
        sent = writer.run(ResponseStream::new(response), controls_rx, drain_watch) => sent,
    };
    if sent.is_ok() {
        // The call is over. A connection closed with bytes unread would take our last ones back, so
        // the client closes first, if it does soon.
        let close = async {
            writer.io.shutdown().await?;
            reader.discard().await
        };
        let _ = timeout(CLOSE_TIMEOUT, close).await;
    }
}

/// A body and where its pieces come from.
fn body_channel() -> (mpsc::Sender<Bytes>, HttpBody) {
    let (sender, mut receiver) = mpsc::channel(CHUNK_QUEUE_MAX);
    let chunks = stream::poll_fn(move |context| {
        receiver.poll_recv(context).map(|chunk| chunk.map(|chunk| Ok(Frame::data(chunk))))
    });
    (sender, StreamBody::new(chunks).boxed_unsync())
}

/// What the reading direction wants said to the client.
enum Control {
    Ping,
    Pong(Bytes),
    Close(Option<u16>, &'static str),
}

/// The client's bytes.
struct Reader {
    io: ReadHalf<Box<dyn Duplex>>,
    input: BytesMut,
    decoder: Decoder,
    /// Silence after which the client is asked, and again after which it is given up.
    idle_timeout: Duration,
}

impl Reader {
    /// Passes on what comes; returns when nobody is there any more, on either side.
    async fn run(&mut self, chunks: mpsc::Sender<Bytes>, controls: mpsc::Sender<Control>) {
        let close = self.until_close(chunks, &controls).await;
        if let Some((code, reason)) = close {
            let _ = controls.send(Control::Close(code, reason)).await;
            controls.closed().await;
        }
    }

    /// Passes on what comes until it is time to say why no more is taken; `None`: to nobody.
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
                    // A call that wants no more gets none; what comes is dropped.
                    let Some(sender) = &chunks else { continue };
                    match timeout(DELIVERY_TIMEOUT, forward(sender, bytes, is_final)).await {
                        Ok(Ok(())) => {}
                        Ok(Err(BodyDropped)) => chunks = None,
                        Err(_) => {
                            let reason = "the call takes no more messages: try again later";
                            return Some((Some(code::TRY_AGAIN), reason));
                        }
                    }
                }
            }
        }
    }

    /// Reads more; `None` when the client has gone or says nothing though asked.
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

    /// Reads and forgets until the client closes.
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

/// The call takes nothing more.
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

/// The answer to the POST: its bytes, whatever its status is.
struct ResponseStream {
    future: Option<LocalBoxFuture<'static, Response<HttpBody>>>,
    body: Option<HttpBody>,
}

impl ResponseStream {
    fn new(future: LocalBoxFuture<'static, Response<HttpBody>>) -> Self {
        Self { future: Some(future), body: None }
    }

    /// The next piece; `None` at the end. Loses nothing when dropped.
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

/// Our bytes.
struct Writer {
    io: WriteHalf<Box<dyn Duplex>>,
    /// Frames not written yet.
    out: Vec<u8>,
    /// The start, or a later part, of a line whose end is to come; at most [`COPY_BYTES_MAX`].
    partial_line: Vec<u8>,
    /// A message has begun to go out whose end is to come.
    in_message: bool,
}

impl Writer {
    /// Sends the answer and what is ordered, and last of all the end.
    async fn run(
        &mut self,
        mut response: ResponseStream,
        mut controls: mpsc::Receiver<Control>,
        mut drain_watch: DrainTicket,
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
                () = drain_watch.wait() => break (Some(code::GOING_AWAY), "the server stops"),
                chunk = response.next() => match chunk {
                    Ok(Some(chunk)) => self.write_lines(chunk).await?,
                    Ok(None) => {
                        self.write_fragment(b"", true).await?;
                        break (Some(code::NORMAL), "");
                    }
                    Err(_) => break (Some(code::INTERNAL), "the answer was cut short"),
                },
            }
            self.flush().await?;
        };
        frame::put_close(&mut self.out, code, reason);
        self.flush().await
    }

    /// Sends the lines that are whole, and keeps a short start of the next.
    async fn write_lines(&mut self, mut chunk: Bytes) -> io::Result<()> {
        while let Some(end) = chunk.iter().position(|byte| *byte == b'\n') {
            self.write_fragment(&chunk[..end], true).await?;
            chunk = chunk.slice(end + 1..);
        }
        self.write_fragment(&chunk, false).await
    }

    /// Sends a part of a line, the last one if it `ends`. A line is a message; an empty one is none. A
    /// long one goes out in fragments as it comes, so that no answer is held here.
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
