//! I/O wrapper for an HTTP/1.1 connection that adds behavior hyper lacks.
//!
//! Invariants:
//! - The header timeout starts at the first byte of a request. There is no timeout between
//!   requests.
//! - A client that half-closes after its request still gets the response: EOF is withheld from
//!   hyper until a complete response is written. For a pending or streaming response it is withheld
//!   only for [`HALF_CLOSE_TIMEOUT`], so that a disconnected lock waiter or watcher is detected.
//! - The connection fails if the client stops reading or reads too slowly.
//!
//! Path and query characters that etcd accepts but hyper rejects are percent-encoded in the request
//! line.
//!
//! Source: the behavior of Go's HTTP server, which etcd uses.

use std::{
    cell::Cell,
    future::Future,
    io,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, Waker, ready},
    time::{Duration, Instant},
};

use bytes::Bytes;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::Sleep,
};

use crate::transport::{
    limits::Limits,
    read_rate::ReadRateTracker,
    service::{Duplex, Unsent},
    uri_escape,
};

/// How long a pending request survives after the client half-closes.
const HALF_CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout has parts, so that the handler is polled even if each turn takes longer to come.
const HALF_CLOSE_PARTS: u8 = 4;

/// The connection's position in the request/response cycle.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Phase {
    /// Waiting for the next request.
    #[default]
    Idle,
    /// Part of a request head has been received.
    ReadingHead,
    /// The response is pending or streaming.
    Handling,
    /// A complete response is being sent.
    Sending,
    /// hyper has the entire response but may not have written it yet.
    Flushing,
    /// The connection has switched to another protocol.
    Upgraded,
}

/// A client connection with header, half-close and write timeouts.
pub(in crate::transport) struct ClientIo {
    io: Box<dyn Duplex>,
    /// Buffered input. Bytes from `consumed` on have not been returned yet.
    received: Vec<u8>,
    consumed: usize,
    phase: Rc<Cell<Phase>>,
    header_timeout: Duration,
    /// The header or half-close timer, and the phase in which it was started.
    phase_timer: Option<(Phase, Pin<Box<Sleep>>)>,
    /// Whether the request line is still being read.
    in_request_line: bool,
    /// The task waiting for the withheld EOF.
    read_waker: Option<Waker>,
    half_close_parts_left: u8,
    limits: Rc<Limits>,
    read_rate: ReadRateTracker,
    unsent: Unsent,
    /// Set while writes are blocked.
    stalled: Option<WriteStall>,
}

/// When writes became blocked, and the timer for the next check.
struct WriteStall {
    since: Instant,
    timer: Pin<Box<Sleep>>,
}

impl ClientIo {
    /// Wraps a connection from which `received` has already been read. The response path updates
    /// `phase`.
    pub(super) fn new(
        io: Box<dyn Duplex>,
        received: Vec<u8>,
        phase: Rc<Cell<Phase>>,
        header_timeout: Duration,
        limits: Rc<Limits>,
        unsent: Unsent,
    ) -> Self {
        phase.set(Phase::ReadingHead);
        let mut in_request_line = true;
        Self {
            io,
            received: escape_request_line(&received, &mut in_request_line).unwrap_or(received),
            consumed: 0,
            phase,
            header_timeout,
            phase_timer: None,
            in_request_line,
            read_waker: None,
            half_close_parts_left: HALF_CLOSE_PARTS,
            limits,
            read_rate: ReadRateTracker::default(),
            unsent,
            stalled: None,
        }
    }

    /// Wraps a connection of another protocol, to which only the write timeouts apply.
    #[cfg(feature = "kubernetes")]
    pub(in crate::transport) fn passthrough(io: Box<dyn Duplex>, limits: Rc<Limits>) -> Self {
        let mut io =
            Self::new(io, Vec::new(), Rc::default(), Duration::ZERO, limits, Unsent::default());
        io.upgrade(Bytes::new());
        io
    }

    /// Switches to pass-through mode. `read` holds bytes that hyper read ahead, which are replayed
    /// first.
    pub(super) fn upgrade(&mut self, read: Bytes) {
        self.phase.set(Phase::Upgraded);
        if !read.is_empty() {
            let remaining = self.received.get(self.consumed..).unwrap_or_default();
            (self.received, self.consumed) = ([&read[..], remaining].concat(), 0);
        }
    }

    /// Reports the client's EOF once no response is in progress.
    fn poll_eof(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let phase = self.phase.get();
        if matches!(phase, Phase::Handling | Phase::Sending | Phase::Flushing) {
            self.read_waker = Some(context.waker().clone());
            if phase != Phase::Handling {
                return Poll::Pending;
            }
            while self.half_close_parts_left > 0 {
                ready!(
                    self.poll_phase_timer(
                        context,
                        HALF_CLOSE_TIMEOUT / u32::from(HALF_CLOSE_PARTS)
                    )
                );
                self.half_close_parts_left -= 1;
                self.phase_timer = None;
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Polls a timer that starts with the first call in the current phase.
    fn poll_phase_timer(&mut self, context: &mut Context<'_>, duration: Duration) -> Poll<()> {
        let phase = self.phase.get();
        self.phase_timer.take_if(|(started_in, _)| *started_in != phase);
        let start = || (phase, Box::pin(tokio::time::sleep(duration)));
        self.phase_timer.get_or_insert_with(start).1.as_mut().poll(context)
    }

    /// Returns the result of a write, or an error if writes have been blocked for too long.
    fn on_write(
        &mut self,
        context: &mut Context<'_>,
        polled: Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        match polled {
            Poll::Ready(Ok(bytes)) => {
                self.stalled = None;
                self.read_rate.record(now(), bytes, false);
                self.unsent.record_sent(bytes);
                polled
            }
            Poll::Ready(Err(_)) => polled,
            Poll::Pending => self.poll_stall(context).map(Err),
        }
    }

    /// Returns the result of a flush. A completed flush clears the stall.
    fn on_flush(
        &mut self,
        context: &mut Context<'_>,
        polled: Poll<io::Result<()>>,
    ) -> Poll<io::Result<()>> {
        if polled.is_pending() {
            return self.poll_stall(context).map(Err);
        }
        self.stalled = None;
        self.read_rate.record(now(), 0, false);
        if self.phase.get() == Phase::Flushing {
            self.phase.set(Phase::Idle);
            // Nothing else would wake the reader.
            self.read_waker.take().into_iter().for_each(Waker::wake);
        }
        polled
    }

    /// Resolves to an error once the client is stalled or too slow. The socket wakes the task if it
    /// becomes writable first.
    fn poll_stall(&mut self, context: &mut Context<'_>) -> Poll<io::Error> {
        let mut now = now();
        let rate = self.limits.min_read_rate();
        let stall_timeout = self.limits.write_stall_timeout;
        self.read_rate.record(now, 0, true);
        loop {
            let since = self.stalled.as_ref().map_or(now, |stalled| stalled.since);
            let stalled = now.saturating_duration_since(since) >= stall_timeout;
            if stalled || self.read_rate.is_too_slow(now, rate) {
                return Poll::Ready(io::ErrorKind::TimedOut.into());
            }
            let next_check = since + stall_timeout;
            let next_check = self
                .read_rate
                .deadline(rate)
                .map_or(next_check, |deadline| next_check.min(deadline))
                .into();
            let stalled = self.stalled.get_or_insert_with(|| WriteStall {
                since,
                timer: Box::pin(tokio::time::sleep_until(next_check)),
            });
            if stalled.timer.deadline() != next_check {
                stalled.timer.as_mut().reset(next_check);
            }
            ready!(stalled.timer.as_mut().poll(context));
            now = self::now();
        }
    }
}

fn now() -> Instant {
    tokio::time::Instant::now().into_std()
}

impl AsyncRead for ClientIo {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        let before = buffer.filled().len();
        if this.received.is_empty() {
            let polled = Pin::new(&mut this.io).poll_read(context, buffer);
            let (phase, is_eof) = (this.phase.get(), buffer.filled().len() == before);
            match polled {
                Poll::Pending if phase == Phase::ReadingHead => {
                    ready!(this.poll_phase_timer(context, this.header_timeout));
                    return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
                }
                Poll::Ready(Ok(())) if is_eof => return this.poll_eof(context),
                Poll::Ready(Ok(())) if matches!(phase, Phase::Idle | Phase::ReadingHead) => {
                    let input = buffer.filled().get(before..).unwrap_or_default();
                    if phase == Phase::Idle {
                        this.phase.set(Phase::ReadingHead);
                        this.in_request_line = is_request_start(input);
                        this.phase_timer = None;
                    }
                    match escape_request_line(input, &mut this.in_request_line) {
                        None => return polled,
                        Some(escaped) => (this.received, this.consumed) = (escaped, 0),
                    }
                    buffer.set_filled(before);
                }
                _ => return polled,
            }
        }
        let remaining = this.received.get(this.consumed..).unwrap_or_default();
        let length = remaining.len().min(buffer.remaining());
        buffer.put_slice(remaining.get(..length).unwrap_or_default());
        this.consumed += length;
        if this.consumed == this.received.len() {
            (this.received, this.consumed) = (Vec::new(), 0);
        }
        Poll::Ready(Ok(()))
    }
}

/// Returns whether `input` starts with a method and a space, or is a partial method. hyper may
/// already have buffered the start of a pipelined request.
fn is_request_start(input: &[u8]) -> bool {
    let method = input.iter().take_while(|byte| byte.is_ascii_uppercase()).count();
    method > 0 && input.get(method).is_none_or(|byte| *byte == b' ')
}

/// Percent-encodes unsupported characters while `in_request_line` is set. Returns `None` if there
/// are none.
fn escape_request_line(input: &[u8], in_request_line: &mut bool) -> Option<Vec<u8>> {
    if !*in_request_line {
        return None;
    }
    let end = input.iter().position(|byte| *byte == b'\n');
    *in_request_line = end.is_none();
    let (line, rest) = input.split_at(end.unwrap_or(input.len()));
    let mut escaped = uri_escape::escape(line)?;
    escaped.extend_from_slice(rest);
    Some(escaped)
}

impl AsyncWrite for ClientIo {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.io).poll_write(context, bytes);
        self.on_write(context, polled)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        chunks: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.io).poll_write_vectored(context, chunks);
        self.on_write(context, polled)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    // TLS buffers writes, so a stalled client may only become visible on flush.
    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.io).poll_flush(context);
        self.on_flush(context, polled)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.io).poll_shutdown(context);
        self.on_flush(context, polled)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_only_the_request_line() {
        let cases: [(&[u8], Option<&[u8]>); 5] = [
            (b"GET /v2/keys/a?b=%3C HTTP/1.1\r\nX: <\"\xff>\r\n\r\n", None),
            (
                b"PUT /v2/keys/j?value={\"a\":1} HTTP/1.1\r\nX: \"\r\n\r\n",
                Some(b"PUT /v2/keys/j?value={%22a%22:1} HTTP/1.1\r\nX: \"\r\n\r\n"),
            ),
            (b"GET /x<y>`#z HTTP/1.1\r\n", Some(b"GET /x%3Cy%3E%60%23z HTTP/1.1\r\n")),
            (b"GET /\xc3\xa4 HTT", Some(b"GET /%C3%A4 HTT")),
            (b"", None),
        ];
        for (sent, want) in cases {
            assert_eq!(
                escape_request_line(sent, &mut true).as_deref(),
                want,
                "{}",
                sent.escape_ascii()
            );
        }
        for (input, is_first) in [("GET /", true), ("GE", true), ("X-A: \"", false), ("a\"", false)]
        {
            assert_eq!(is_request_start(input.as_bytes()), is_first, "{input}");
        }
        let mut in_request_line = true;
        let chunks = [&b"GET /a\"b"[..], b"\"c HTTP/1.1\r\nX: \"\r\n", b"Y: \"\r\n\r\n"];
        let chunks = chunks
            .map(|chunk| escape_request_line(chunk, &mut in_request_line).unwrap_or(chunk.into()));
        let want = b"GET /a%22b%22c HTTP/1.1\r\nX: \"\r\nY: \"\r\n\r\n";
        assert_eq!(chunks.concat(), want, "split across reads");
    }
}
