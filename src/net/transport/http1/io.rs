//! The bytes of an HTTP/1.1 connection, with what hyper does not do for us.
//!
//! Invariants:
//! - a request's head has a time limit from its first byte on; between requests there is none;
//! - a client that ends its side right behind a request still has its answer: the end is held back
//!   until a whole answer is written. While there is none yet, or while it goes on and on, for
//!   [`HALF_CLOSE_TIMEOUT`] only: a client that waits for a lock or watches must be missed when it is gone;
//! - a client that takes none of our bytes for too long, or too few, fails the connection.
//!
//! Characters of a path or a query that hyper refuses and etcd takes are escaped in the first line of a request.
//!
//! Source: Go's HTTP server, under etcd's.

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

use crate::net::transport::{h2::Limits, pace::Pace, service::Duplex, uri_escape};

/// How long a client may have ended its side before a call of its is given up.
const HALF_CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Whose turn it is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Phase {
    /// The client's, if it has another request.
    #[default]
    Idle,
    /// The client's: it has begun a request.
    ReadingHead,
    /// Ours; there is no whole answer.
    Handling,
    /// Ours: the answer is whole and on its way.
    Sending,
    /// Ours: hyper has all of the answer, and may not have written it.
    Flushing,
    /// Nobody's: the connection is no HTTP any more.
    Upgraded,
}

/// See the module.
pub(super) struct ClientIo {
    io: Box<dyn Duplex>,
    /// Read already, and not yet taken from `taken` on.
    received: Vec<u8>,
    consumed: usize,
    phase: Rc<Cell<Phase>>,
    header_timeout: Duration,
    /// Ends the time for a head that stays incomplete, or for a call whose client has ended its side:
    /// set in which turn, and when.
    phase_timer: Option<(Phase, Pin<Box<Sleep>>)>,
    /// The first line of a request is under way.
    in_request_line: bool,
    /// Who waits to read behind the client's end.
    read_waker: Option<Waker>,
    limits: Rc<Limits>,
    rate_monitor: Pace,
    /// Set while the client takes nothing.
    stalled: Option<WriteStall>,
}

/// Since when the client takes nothing, and what wakes us to look at it.
struct WriteStall {
    since: Instant,
    timer: Pin<Box<Sleep>>,
}

impl ClientIo {
    /// A connection of which `received` was read already. Whoever answers sets `turn`.
    pub(super) fn new(
        io: Box<dyn Duplex>,
        received: Vec<u8>,
        phase: Rc<Cell<Phase>>,
        header_timeout: Duration,
        limits: Rc<Limits>,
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
            limits,
            rate_monitor: Pace::default(),
            stalled: None,
        }
    }

    /// From now on bytes are only passed on, those first that were `read` too early.
    pub(super) fn upgrade(&mut self, read: Bytes) {
        self.phase.set(Phase::Upgraded);
        if !read.is_empty() {
            let remaining = self.received.get(self.consumed..).unwrap_or_default();
            (self.received, self.consumed) = ([&read[..], remaining].concat(), 0);
        }
    }

    /// The client has ended its side: passes that on when no answer is under way any more.
    fn poll_eof(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let phase = self.phase.get();
        if matches!(phase, Phase::Handling | Phase::Sending | Phase::Flushing) {
            self.read_waker = Some(context.waker().clone());
            if phase != Phase::Handling {
                return Poll::Pending;
            }
            ready!(self.poll_phase_timer(context, HALF_CLOSE_TIMEOUT));
        }
        Poll::Ready(Ok(()))
    }

    /// Waits until the time is over that began with the first call in this turn.
    fn poll_phase_timer(&mut self, context: &mut Context<'_>, duration: Duration) -> Poll<()> {
        let phase = self.phase.get();
        self.phase_timer.take_if(|(started_in, _)| *started_in != phase);
        let start = || (phase, Box::pin(tokio::time::sleep(duration)));
        self.phase_timer.get_or_insert_with(start).1.as_mut().poll(context)
    }

    /// Passes on what a write came to, or a failure once writes have waited too long.
    fn on_write(
        &mut self,
        context: &mut Context<'_>,
        polled: Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        match polled {
            Poll::Ready(Ok(bytes)) => {
                self.stalled = None;
                self.rate_monitor.record(now(), bytes, false);
                polled
            }
            Poll::Ready(Err(_)) => polled,
            Poll::Pending => self.poll_stall(context).map(Err),
        }
    }

    /// Passes on what a flush came to; after one, nothing waits for the client.
    fn on_flush(
        &mut self,
        context: &mut Context<'_>,
        polled: Poll<io::Result<()>>,
    ) -> Poll<io::Result<()>> {
        if polled.is_pending() {
            return self.poll_stall(context).map(Err);
        }
        self.stalled = None;
        self.rate_monitor.record(now(), 0, false);
        if self.phase.get() == Phase::Flushing {
            self.phase.set(Phase::Idle);
            // Nobody else would ask again.
            self.read_waker.take().into_iter().for_each(Waker::wake);
        }
        polled
    }

    /// Waits until the client has had its time; [`AsyncWrite`] is polled again when it takes bytes.
    fn poll_stall(&mut self, context: &mut Context<'_>) -> Poll<io::Error> {
        let mut now = now();
        let rate = self.limits.min_read_rate();
        let stall_timeout = self.limits.write_stall_timeout;
        self.rate_monitor.record(now, 0, true);
        loop {
            let since = self.stalled.as_ref().map_or(now, |stalled| stalled.since);
            let stalled = now.saturating_duration_since(since) >= stall_timeout;
            if stalled || self.rate_monitor.is_too_slow(now, rate) {
                return Poll::Ready(io::ErrorKind::TimedOut.into());
            }
            let due = since + stall_timeout;
            let due =
                self.rate_monitor.deadline(rate).map_or(due, |deadline| due.min(deadline)).into();
            let stalled = self.stalled.get_or_insert_with(|| WriteStall {
                since,
                timer: Box::pin(tokio::time::sleep_until(due)),
            });
            if stalled.timer.deadline() != due {
                stalled.timer.as_mut().reset(due);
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

/// Whether a request begins with these bytes: with a method and a space, or a part of a method. hyper
/// may hold the beginning of a request that came with the one before.
fn is_request_start(input: &[u8]) -> bool {
    let method = input.iter().take_while(|byte| byte.is_ascii_uppercase()).count();
    method > 0 && input.get(method).is_none_or(|byte| *byte == b' ')
}

/// What came with the odd characters of a request's first line escaped, while `in_line`; `None` where
/// there are none.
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

    // TLS takes bytes into a buffer of its own: what waits there for the client is seen here.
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
        assert_eq!(chunks.concat(), want, "in pieces");
    }
}
