//! Reads frames from a stream, however slowly it delivers them.

use std::{io, time::Duration};

use bytes::BytesMut;
use tokio::{
    io::{AsyncRead, AsyncReadExt},
    time::{Instant, timeout_at},
};

use super::{Frame, take_frame};

/// Maximum buffer space reserved ahead of the received data.
const READ_AHEAD_BYTES: usize = 256 << 10;
/// The lowest rate, in bytes per second, at which a connection still counts as working.
const RATE_MIN: u64 = 32 << 10;

/// Returns how long `bytes` may take to cross a narrow link. Sending them again any sooner would
/// only add to its load. The transport notices a dead peer earlier, by its own timeouts.
pub(crate) fn transfer_time(bytes: usize) -> Duration {
    Duration::from_millis(bytes as u64 * 1_000 / RATE_MIN)
}

/// Reads frames off a stream. Cancel safe: a partly read frame stays in the buffer.
#[derive(Debug)]
pub(crate) struct FrameReader<R> {
    stream: R,
    pub(super) buffer: BytesMut,
}

impl<R: AsyncRead + Unpin> FrameReader<R> {
    pub(crate) fn new(stream: R) -> Self {
        Self { stream, buffer: BytesMut::with_capacity(READ_AHEAD_BYTES / 4) }
    }

    /// Reads the next frame, or returns `None` on EOF at a frame boundary.
    pub(crate) async fn next(&mut self) -> io::Result<Option<Frame>> {
        loop {
            if let Some(frame) = take_frame(&mut self.buffer)? {
                return Ok(Some(frame));
            }
            if self.buffer.capacity() - self.buffer.len() < READ_AHEAD_BYTES / 16 {
                // Grow with the received data, not with the length that the header claims.
                self.buffer.reserve(READ_AHEAD_BYTES.min(self.buffer.len().max(4096)));
            }
            if self.stream.read_buf(&mut self.buffer).await? == 0 {
                if self.buffer.is_empty() {
                    return Ok(None);
                }
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
    }

    /// Like [`FrameReader::next`], but fails after `limit` unless data arrives at the lowest rate.
    pub(crate) async fn next_within(&mut self, limit: Duration) -> io::Result<Option<Frame>> {
        let started = Instant::now();
        loop {
            let received = self.buffer.len();
            match timeout_at(started + limit + transfer_time(received), self.next()).await {
                Err(_) if self.buffer.len() > received => {}
                frame => return frame?,
            }
        }
    }

    /// Returns whether part of a frame has been received.
    pub(crate) fn has_partial_frame(&self) -> bool {
        !self.buffer.is_empty()
    }
}
