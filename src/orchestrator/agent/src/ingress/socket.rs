//! A TCP connection that counts against a limit and fails when it has been silent for too long.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
    sync::OwnedSemaphorePermit,
    time::{Instant, Sleep, sleep},
};

/// How long a [`Socket`] may be silent, in whole seconds. Clones share the value.
#[derive(Clone, Debug)]
pub(super) struct IdleTimeout(Arc<AtomicU64>);

impl IdleTimeout {
    pub(super) fn new(timeout: Duration) -> Self {
        Self(Arc::new(timeout.as_secs().into()))
    }

    /// Raises the timeout to at least `timeout`.
    pub(super) fn extend(&self, timeout: Duration) {
        self.0.fetch_max(timeout.as_secs(), Ordering::Relaxed);
    }

    fn get(&self) -> Duration {
        Duration::from_secs(self.0.load(Ordering::Relaxed))
    }
}

/// Fails with [`io::ErrorKind::TimedOut`] once no byte has moved in either direction for the
/// timeout. One task must do both the reading and the writing.
#[derive(Debug)]
pub(super) struct Socket {
    stream: TcpStream,
    timeout: IdleTimeout,
    active_at: Instant,
    /// Set again only when it fires, which is cheaper than on every transfer.
    timer: Pin<Box<Sleep>>,
    _permit: OwnedSemaphorePermit,
}

impl Socket {
    pub(super) fn new(
        stream: TcpStream,
        timeout: IdleTimeout,
        permit: OwnedSemaphorePermit,
    ) -> Self {
        // Failure only costs latency.
        let _ = stream.set_nodelay(true);
        let timer = Box::pin(sleep(timeout.get()));
        Self { stream, timeout, active_at: Instant::now(), timer, _permit: permit }
    }

    fn track<T>(&mut self, cx: &mut Context<'_>, poll: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if poll.is_ready() {
            self.active_at = Instant::now();
            return poll;
        }
        loop {
            ready!(self.timer.as_mut().poll(cx));
            let deadline = self.active_at + self.timeout.get();
            if deadline <= Instant::now() {
                return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
            }
            self.timer.as_mut().reset(deadline);
        }
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let poll = Pin::new(&mut self.stream).poll_read(cx, buffer);
        self.track(cx, poll)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let poll = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.track(cx, poll)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let poll = Pin::new(&mut self.stream).poll_write_vectored(cx, slices);
        self.track(cx, poll)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
