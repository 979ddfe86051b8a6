//! Reads frames from a stream, however slowly it delivers them.

use std::{io, sync::Arc, time::Duration};

use bytes::{Buf as _, BufMut as _, BytesMut};
use tokio::{
    io::{AsyncRead, AsyncReadExt},
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{Instant, timeout, timeout_at},
};

use super::{FRAME_BYTES_MAX, FRAME_HEADER_BYTES, Frame, take_frame};

/// Maximum buffer space reserved ahead of the received data.
const READ_AHEAD_BYTES: usize = 256 << 10;
/// A longer frame needs room in the [`FrameBudget`]. Heartbeats and votes therefore never wait.
const SMALL_FRAME_BYTES_MAX: usize = 256 << 10;
/// Maximum total length of the longer frames that a budget has room for.
const BUDGET_BYTES: usize = 3 * FRAME_BYTES_MAX;
/// How long a frame waits for that room.
const BUDGET_TIMEOUT: Duration = Duration::from_secs(30);
/// The lowest rate, in bytes per second, at which a connection still counts as working.
const RATE_MIN: u64 = 32 << 10;

/// Returns how long `bytes` may take to cross a narrow link. Sending them again any sooner would
/// only add to its load. The transport notices a dead peer earlier, by its own timeouts.
pub(crate) fn transfer_time(bytes: usize) -> Duration {
    Duration::from_millis(bytes as u64 * 1_000 / RATE_MIN)
}

/// Room for unfinished frames, which inbound connections share.
#[derive(Clone, Debug)]
pub(crate) struct FrameBudget {
    bytes: Arc<Semaphore>,
    timeout: Duration,
}

impl Default for FrameBudget {
    fn default() -> Self {
        Self { bytes: Arc::new(Semaphore::new(BUDGET_BYTES)), timeout: BUDGET_TIMEOUT }
    }
}

impl FrameBudget {
    /// Waits for room for a whole frame. Frames that each had a part could block each other.
    async fn reserve(&self, length: u32) -> io::Result<OwnedSemaphorePermit> {
        match timeout(self.timeout, self.bytes.clone().acquire_many_owned(length)).await {
            Ok(room) => Ok(room.expect("never closed")),
            Err(_) => Err(io::Error::other(format!(
                "cannot receive a frame of {length} bytes: unfinished frames of other connections \
                 fill the limit of {BUDGET_BYTES}; check for slow links, and that only members \
                 can reach the peer port"
            ))),
        }
    }
}

/// Reads frames off a stream. Cancel safe: a partly read frame stays in the buffer.
#[derive(Debug)]
pub(crate) struct FrameReader<R> {
    stream: R,
    pub(super) buffer: BytesMut,
    budget: Option<FrameBudget>,
    /// The room for the frame at the front of the buffer.
    room: Option<OwnedSemaphorePermit>,
}

impl<R: AsyncRead + Unpin> FrameReader<R> {
    pub(crate) fn new(stream: R) -> Self {
        let buffer = BytesMut::with_capacity(READ_AHEAD_BYTES / 4);
        Self { stream, buffer, budget: None, room: None }
    }

    /// Returns a reader that pauses at a long frame until `budget` has room for it.
    pub(crate) fn with_budget(stream: R, budget: FrameBudget) -> Self {
        Self { budget: Some(budget), ..Self::new(stream) }
    }

    /// Reads the next frame, or returns `None` on EOF at a frame boundary.
    pub(crate) async fn next(&mut self) -> io::Result<Option<Frame>> {
        loop {
            if let Some(frame) = take_frame(&mut self.buffer)? {
                if self.room.take().is_some() {
                    // An idle connection would otherwise keep the allocation of that frame.
                    self.buffer = BytesMut::from(&self.buffer[..]);
                }
                return Ok(Some(frame));
            }
            // `take_frame` has checked the length once the header is complete.
            let length = match self.buffer.first_chunk::<FRAME_HEADER_BYTES>() {
                Some(header) => (&header[..]).get_u32_le(),
                None => 0,
            };
            if let (Some(budget), None) = (&self.budget, &self.room)
                && length as usize > SMALL_FRAME_BYTES_MAX
            {
                self.room = Some(budget.reserve(length).await?);
            }
            if self.buffer.capacity() - self.buffer.len() < READ_AHEAD_BYTES / 16 {
                // Grow with the received data, not with the length that the header claims.
                self.buffer.reserve(READ_AHEAD_BYTES.min(self.buffer.len().max(4096)));
            }
            if self.read().await? == 0 {
                if self.buffer.is_empty() {
                    return Ok(None);
                }
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
    }

    /// Reads more bytes. A half-open connection gives up its room before those who wait for it fail.
    async fn read(&mut self) -> io::Result<usize> {
        let (Some(budget), Some(_)) = (&self.budget, &self.room) else {
            return self.stream.read_buf(&mut self.buffer).await;
        };
        // The buffer may have grown beyond this frame, and the next one has no room yet.
        let mut buffer = (&mut self.buffer).limit(READ_AHEAD_BYTES);
        loop {
            match timeout(budget.timeout / 3, self.stream.read_buf(&mut buffer)).await {
                Ok(count) => return count,
                // The first waiter takes all permits that are left.
                Err(_) if budget.bytes.available_permits() > 0 => {}
                Err(_) => {
                    return Err(io::Error::other(
                        "the peer stalled within a frame while others wait",
                    ));
                }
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

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::io::{AsyncWriteExt as _, duplex};

    use super::{super::encode_frame, *};

    fn frame(length: usize) -> BytesMut {
        encode_frame(1, 1, &[&vec![0; length]]).unwrap()
    }

    #[tokio::test]
    async fn long_frames_wait_for_room_and_small_ones_do_not() {
        let budget = FrameBudget { timeout: Duration::from_millis(10), ..FrameBudget::default() };
        let longest = frame(FRAME_BYTES_MAX);
        let mut stalled = Vec::new();
        for _ in 0..BUDGET_BYTES / FRAME_BYTES_MAX {
            let (mut client, server) = duplex(100);
            client.write_all(&longest[..100]).await.unwrap();
            let mut reader = FrameReader::with_budget(server, budget.clone());
            assert!(reader.next().now_or_never().is_none());
            assert!(reader.buffer.capacity() < 1 << 20, "a claimed length allocates nothing");
            stalled.push((client, reader));
        }
        let input = [frame(SMALL_FRAME_BYTES_MAX), longest].concat();
        let mut reader = FrameReader::with_budget(&input[..], budget);
        assert_eq!(reader.next().await.unwrap().unwrap().body.len(), SMALL_FRAME_BYTES_MAX);
        let error = reader.next().await.unwrap_err().to_string();
        assert!(error.contains("unfinished frames"), "{error}");
        assert!(reader.buffer.capacity() < 1 << 20);
        let (_client, mut holder) = stalled.pop().unwrap();
        assert!(holder.next().await.unwrap_err().to_string().contains("stalled"));
        drop(holder);
        let (_, holder) = &mut stalled[0];
        assert!(timeout(Duration::from_millis(50), holder.next()).await.is_err(), "nobody waits");
        assert_eq!(reader.next().await.unwrap().unwrap().body.len(), FRAME_BYTES_MAX);
    }

    #[tokio::test]
    async fn reader_keeps_nothing_of_a_long_frame() {
        let (budget, input) = (FrameBudget::default(), frame(5 << 20).repeat(2));
        let mut reader = FrameReader::with_budget(&input[..], budget.clone());
        for _ in 0..2 {
            assert!(reader.next().await.unwrap().unwrap().body.is_unique());
            assert!(reader.buffer.capacity() <= READ_AHEAD_BYTES);
            assert_eq!(budget.bytes.available_permits(), BUDGET_BYTES);
        }
        assert!(reader.next().await.unwrap().is_none());
    }
}
