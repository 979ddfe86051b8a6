//! The bytes of an HTTP/1.1 connection, with what hyper does not do for us.
//!
//! Invariants:
//! - a request's head has a time limit from its first byte on; between requests there is none;
//! - a client that ends its side right behind a request still has its answer: the end is held back
//!   until a whole answer is written. While there is none yet, or while it goes on and on, for
//!   [`END_HELD`] only: a client that waits for a lock or watches must be missed when it is gone;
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

use crate::net::transport::{h2::Limits, odd, pace::Pace, service::Duplex};

/// How long a client may have ended its side before a call of its is given up.
const END_HELD: Duration = Duration::from_secs(1);

/// Whose turn it is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Turn {
    /// The client's, if it has another request.
    #[default]
    Idle,
    /// The client's: it has begun a request.
    Head,
    /// Ours; there is no whole answer.
    Answer,
    /// Ours: the answer is whole and on its way.
    Send,
    /// Ours: hyper has all of the answer, and may not have written it.
    Flush,
    /// Nobody's: the connection is no HTTP any more.
    Over,
}

/// See the module.
pub(super) struct ClientIo {
    io: Box<dyn Duplex>,
    /// Read already, and not yet taken from `taken` on.
    received: Vec<u8>,
    taken: usize,
    turn: Rc<Cell<Turn>>,
    header_timeout: Duration,
    /// Ends the time for a head that stays incomplete, or for a call whose client has ended its side:
    /// set in which turn, and when.
    patience: Option<(Turn, Pin<Box<Sleep>>)>,
    /// The first line of a request is under way.
    in_line: bool,
    /// Who waits to read behind the client's end.
    reader: Option<Waker>,
    limits: Rc<Limits>,
    pace: Pace,
    /// Set while the client takes nothing.
    stalled: Option<Stalled>,
}

/// Since when the client takes nothing, and what wakes us to look at it.
struct Stalled {
    since: Instant,
    timer: Pin<Box<Sleep>>,
}

impl ClientIo {
    /// A connection of which `received` was read already. Whoever answers sets `turn`.
    pub(super) fn new(
        io: Box<dyn Duplex>,
        received: Vec<u8>,
        turn: Rc<Cell<Turn>>,
        header_timeout: Duration,
        limits: Rc<Limits>,
    ) -> Self {
        turn.set(Turn::Head);
        let mut in_line = true;
        Self {
            io,
            received: escaped(&received, &mut in_line).unwrap_or(received),
            taken: 0,
            turn,
            header_timeout,
            patience: None,
            in_line,
            reader: None,
            limits,
            pace: Pace::default(),
            stalled: None,
        }
    }

    /// From now on bytes are only passed on, those first that were `read` too early.
    pub(super) fn end_http(&mut self, read: Bytes) {
        self.turn.set(Turn::Over);
        if !read.is_empty() {
            let left = self.received.get(self.taken..).unwrap_or_default();
            (self.received, self.taken) = ([&read[..], left].concat(), 0);
        }
    }

    /// The client has ended its side: passes that on when no answer is under way any more.
    fn poll_end(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let turn = self.turn.get();
        if matches!(turn, Turn::Answer | Turn::Send | Turn::Flush) {
            self.reader = Some(context.waker().clone());
            if turn != Turn::Answer {
                return Poll::Pending;
            }
            ready!(self.wait_in_turn(context, END_HELD));
        }
        Poll::Ready(Ok(()))
    }

    /// Waits until the time is over that began with the first call in this turn.
    fn wait_in_turn(&mut self, context: &mut Context<'_>, time: Duration) -> Poll<()> {
        let turn = self.turn.get();
        self.patience.take_if(|(begun_in, _)| *begun_in != turn);
        let begin = || (turn, Box::pin(tokio::time::sleep(time)));
        self.patience.get_or_insert_with(begin).1.as_mut().poll(context)
    }

    /// Passes on what a write came to, or a failure once writes have waited too long.
    fn wrote(
        &mut self,
        context: &mut Context<'_>,
        polled: Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        match polled {
            Poll::Ready(Ok(bytes)) => {
                self.stalled = None;
                self.pace.note(now(), bytes, false);
                polled
            }
            Poll::Ready(Err(_)) => polled,
            Poll::Pending => self.wait(context).map(Err),
        }
    }

    /// Passes on what a flush came to; after one, nothing waits for the client.
    fn flushed(
        &mut self,
        context: &mut Context<'_>,
        polled: Poll<io::Result<()>>,
    ) -> Poll<io::Result<()>> {
        if polled.is_pending() {
            return self.wait(context).map(Err);
        }
        self.stalled = None;
        self.pace.note(now(), 0, false);
        if self.turn.get() == Turn::Flush {
            self.turn.set(Turn::Idle);
            // Nobody else would ask again.
            self.reader.take().into_iter().for_each(Waker::wake);
        }
        polled
    }

    /// Waits until the client has had its time; [`AsyncWrite`] is polled again when it takes bytes.
    fn wait(&mut self, context: &mut Context<'_>) -> Poll<io::Error> {
        let mut now = now();
        let rate = self.limits.pace();
        let stall_timeout = self.limits.write_stall_timeout;
        self.pace.note(now, 0, true);
        loop {
            let since = self.stalled.as_ref().map_or(now, |stalled| stalled.since);
            let stalled = now.saturating_duration_since(since) >= stall_timeout;
            if stalled || self.pace.is_too_slow(now, rate) {
                return Poll::Ready(io::ErrorKind::TimedOut.into());
            }
            let due = since + stall_timeout;
            let due = self.pace.due(rate).map_or(due, |at| due.min(at)).into();
            let stalled = self.stalled.get_or_insert_with(|| Stalled {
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
            let (turn, is_end) = (this.turn.get(), buffer.filled().len() == before);
            match polled {
                Poll::Pending if turn == Turn::Head => {
                    ready!(this.wait_in_turn(context, this.header_timeout));
                    return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
                }
                Poll::Ready(Ok(())) if is_end => return this.poll_end(context),
                Poll::Ready(Ok(())) if matches!(turn, Turn::Idle | Turn::Head) => {
                    let came = buffer.filled().get(before..).unwrap_or_default();
                    if turn == Turn::Idle {
                        this.turn.set(Turn::Head);
                        this.in_line = is_beginning(came);
                        this.patience = None;
                    }
                    match escaped(came, &mut this.in_line) {
                        None => return polled,
                        Some(escaped) => (this.received, this.taken) = (escaped, 0),
                    }
                    buffer.set_filled(before);
                }
                _ => return polled,
            }
        }
        let left = this.received.get(this.taken..).unwrap_or_default();
        let length = left.len().min(buffer.remaining());
        buffer.put_slice(left.get(..length).unwrap_or_default());
        this.taken += length;
        if this.taken == this.received.len() {
            (this.received, this.taken) = (Vec::new(), 0);
        }
        Poll::Ready(Ok(()))
    }
}

/// Whether a request begins with these bytes: with a method and a space, or a part of a method. hyper
/// may hold the beginning of a request that came with the one before.
fn is_beginning(came: &[u8]) -> bool {
    let method = came.iter().take_while(|byte| byte.is_ascii_uppercase()).count();
    method > 0 && came.get(method).is_none_or(|byte| *byte == b' ')
}

/// What came with the odd characters of a request's first line escaped, while `in_line`; `None` where
/// there are none.
fn escaped(came: &[u8], in_line: &mut bool) -> Option<Vec<u8>> {
    if !*in_line {
        return None;
    }
    let end = came.iter().position(|byte| *byte == b'\n');
    *in_line = end.is_none();
    let (line, rest) = came.split_at(end.unwrap_or(came.len()));
    let mut escaped = odd::escaped(line)?;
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
        self.wrote(context, polled)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        pieces: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.io).poll_write_vectored(context, pieces);
        self.wrote(context, polled)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    // TLS takes bytes into a buffer of its own: what waits there for the client is seen here.
    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.io).poll_flush(context);
        self.flushed(context, polled)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.io).poll_shutdown(context);
        self.flushed(context, polled)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn odd_characters_are_escaped_in_the_request_line_alone() {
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
            assert_eq!(escaped(sent, &mut true).as_deref(), want, "{}", sent.escape_ascii());
        }
        for (came, is_first) in [("GET /", true), ("GE", true), ("X-A: \"", false), ("a\"", false)]
        {
            assert_eq!(is_beginning(came.as_bytes()), is_first, "{came}");
        }
        let mut in_line = true;
        let pieces = [&b"GET /a\"b"[..], b"\"c HTTP/1.1\r\nX: \"\r\n", b"Y: \"\r\n\r\n"];
        let pieces = pieces.map(|piece| escaped(piece, &mut in_line).unwrap_or(piece.into()));
        let want = b"GET /a%22b%22c HTTP/1.1\r\nX: \"\r\nY: \"\r\n\r\n";
        assert_eq!(pieces.concat(), want, "in pieces");
    }
}
