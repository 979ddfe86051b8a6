//! The server side of a websocket connection.
//!
//! Messages are read in parts, so a connection's memory does not depend on what the client sends.
//! Websocket libraries buffer whole messages, and clients send a file as one.
//! Source: RFC 6455, section 5.

use std::{io, pin::pin, time::Duration};

use bytes::{Buf, Bytes};
use futures::{Stream, StreamExt as _};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader, ReadHalf, WriteHalf},
    sync::watch,
    time::{sleep, timeout},
};

use crate::apiserver::Duplex;

/// Interval between keepalives. Clients disconnect after a minute without one.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// How long the closing handshake may take.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum payload of a control frame, and of a frame without an extended length.
const SHORT_BYTES_MAX: u8 = 125;
const NORMAL_CLOSURE: u16 = 1000;

const FIN: u8 = 0x80;
const MASKED: u8 = 0x80;
const CONTINUATION: u8 = 0;
const TEXT: u8 = 1;
const BINARY: u8 = 2;
const CLOSE: u8 = 8;
const PING: u8 = 9;
const PONG: u8 = 10;

/// A message for the client.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Message {
    /// UTF-8.
    Text(Bytes),
    Binary(Bytes),
}

/// The unread part of a frame.
#[derive(Default)]
struct Payload {
    remaining: u64,
    /// Rotated so that its first byte applies to the next byte of the payload.
    mask: [u8; 4],
}

/// Reads the client's messages.
pub(super) struct Reader {
    io: BufReader<ReadHalf<Box<dyn Duplex>>>,
    payload: Payload,
    /// Whether more frames of the current message follow.
    is_fragmented: bool,
    /// The payload of the latest ping, which is the only one that needs a reply.
    ping: watch::Sender<Vec<u8>>,
}

impl Reader {
    /// Returns the next `limit` bytes of a message, or fewer at its end, and whether it has ended.
    /// Not cancel safe.
    ///
    /// # Errors
    /// Fails once the client has closed the connection or violated the protocol.
    pub(super) async fn read(&mut self, limit: usize) -> io::Result<(Bytes, bool)> {
        let mut part = Vec::new();
        loop {
            if self.payload.remaining == 0 {
                self.start_data_frame().await?;
            }
            self.read_payload(&mut part, limit).await?;
            let is_end = self.payload.remaining == 0 && !self.is_fragmented;
            if is_end || part.len() == limit {
                return Ok((part.into(), is_end));
            }
        }
    }

    /// Appends to `part` until the frame ends or `part` has `limit` bytes.
    async fn read_payload(&mut self, part: &mut Vec<u8>, limit: usize) -> io::Result<()> {
        let (Payload { remaining, mask }, start) = (&mut self.payload, part.len());
        let count = usize::try_from(*remaining).unwrap_or(usize::MAX).min(limit - start);
        part.resize(start + count, 0);
        self.io.read_exact(&mut part[start..]).await?;
        for (index, byte) in part[start..].iter_mut().enumerate() {
            *byte ^= mask[index % 4];
        }
        mask.rotate_left(count % 4);
        *remaining -= count as u64;
        Ok(())
    }

    /// Reads up to the payload of the next data frame.
    async fn start_data_frame(&mut self) -> io::Result<()> {
        loop {
            let [first, second] = self.io.read_u16().await?.to_be_bytes();
            if second & MASKED == 0 {
                return Err(io::Error::other("websocket frame is not masked"));
            }
            let remaining = match second & !MASKED {
                126 => self.io.read_u16().await?.into(),
                127 => self.io.read_u64().await?,
                short => short.into(),
            };
            self.payload = Payload { remaining, mask: self.io.read_u32().await?.to_be_bytes() };
            // No extension is negotiated, so a reserved bit makes the opcode unknown.
            match (first & !FIN, self.is_fragmented) {
                (TEXT | BINARY, false) | (CONTINUATION, true) => {
                    self.is_fragmented = first & FIN == 0;
                    return Ok(());
                }
                (opcode @ (CLOSE | PING | PONG), _) if remaining <= u64::from(SHORT_BYTES_MAX) => {
                    let mut payload = Vec::new();
                    self.read_payload(&mut payload, SHORT_BYTES_MAX.into()).await?;
                    match opcode {
                        CLOSE => return Err(io::ErrorKind::UnexpectedEof.into()),
                        PING => drop(self.ping.send_replace(payload)),
                        _ => {}
                    }
                }
                _ => return Err(io::Error::other("unexpected websocket frame")),
            }
        }
    }
}

/// The payload is not copied, so that it counts against its flow until it has been sent.
fn frame(opcode: u8, payload: Bytes) -> impl Buf {
    let mut frame = vec![FIN | opcode];
    match (u8::try_from(payload.len()), u16::try_from(payload.len())) {
        (Ok(length @ ..=SHORT_BYTES_MAX), _) => frame.push(length),
        (_, Ok(length)) => frame.extend([126].into_iter().chain(length.to_be_bytes())),
        _ => frame.extend([127].into_iter().chain((payload.len() as u64).to_be_bytes())),
    }
    Buf::chain(Bytes::from(frame), payload)
}

/// Sends messages, pongs and keepalives, then a close frame once `messages` or the reader has ended.
async fn write(
    mut io: WriteHalf<Box<dyn Duplex>>,
    messages: impl Stream<Item = Message>,
    mut ping: watch::Receiver<Vec<u8>>,
) -> io::Result<()> {
    let mut messages = pin!(messages);
    loop {
        let mut frame = tokio::select! {
            pinged = ping.changed() => match pinged {
                Ok(()) => frame(PONG, ping.borrow_and_update().clone().into()),
                Err(_) => break,
            },
            message = messages.next() => match message {
                Some(Message::Text(text)) => frame(TEXT, text),
                Some(Message::Binary(bytes)) => frame(BINARY, bytes),
                None => break,
            },
            () = sleep(KEEPALIVE_INTERVAL) => frame(PONG, Bytes::new()),
        };
        io.write_all_buf(&mut frame).await?;
        io.flush().await?;
    }
    io.write_all_buf(&mut frame(CLOSE, NORMAL_CLOSURE.to_be_bytes().to_vec().into())).await?;
    io.flush().await
}

/// Sends `messages` and runs `read`, until either ends.
pub(super) async fn serve<F: Future>(
    io: Box<dyn Duplex>,
    messages: impl Stream<Item = Message>,
    read: impl FnOnce(Reader) -> F,
) {
    let (read_half, write_half) = tokio::io::split(io);
    let (ping, pinged) = watch::channel(Vec::new());
    let io = BufReader::new(read_half);
    let reader = Reader { io, payload: Payload::default(), is_fragmented: false, ping };
    let (mut reading, mut writing) =
        (pin!(read(reader)), pin!(write(write_half, messages, pinged)));
    tokio::select! {
        _ = &mut reading => drop(timeout(CLOSE_TIMEOUT, writing).await),
        // Closing with unread data could reset the connection and lose the final output.
        _ = &mut writing => drop(timeout(CLOSE_TIMEOUT, reading).await),
    }
}
