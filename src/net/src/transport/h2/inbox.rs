//! Delivers a stream's request bytes to their reader, with backpressure.
//!
//! While the channel is full, bytes stay in `backlog` and their flow control window is not
//! released, so the client blocks after one window. If the reader is dropped, bytes are discarded.

use std::{
    collections::VecDeque,
    task::{Context, Poll},
};

use bytes::Bytes;
use futures::future::LocalBoxFuture;
use tokio::sync::mpsc;

use super::{
    super::service::{SharedMessageCounter, Status},
    grpc::{self, Deframer},
};

type Permit = Result<mpsc::OwnedPermit<Bytes>, mpsc::error::SendError<()>>;

/// Splits a stream's bytes into chunks and sends them to a bounded channel.
pub(super) struct Inbox {
    sender: Option<mpsc::Sender<Bytes>>,
    /// Splits the bytes into gRPC messages. If `None`, they are forwarded as they arrive.
    deframer: Option<Deframer>,
    /// A chunk that is waiting for channel capacity, and the future for its permit.
    pending: Option<(Bytes, LocalBoxFuture<'static, Permit>)>,
    backlog: Vec<u8>,
    /// Lengths of the chunks that may still be in the channel.
    sent: VecDeque<usize>,
    /// Length of the chunk that left the channel last.
    taken: usize,
    ended: bool,
    counter: Option<SharedMessageCounter>,
}

impl Inbox {
    pub(super) fn new(sender: mpsc::Sender<Bytes>, deframer: Option<Deframer>) -> Self {
        let (sender, backlog) = (Some(sender), Vec::new());
        let (sent, counter) = (VecDeque::new(), None);
        Self { sender, deframer, pending: None, backlog, sent, taken: 0, ended: false, counter }
    }

    /// Records the forwarded messages in `counter`.
    pub(super) fn with_counter(self, counter: Option<SharedMessageCounter>) -> Self {
        Self { counter, ..self }
    }

    /// Returns the number of bytes that the reader has not consumed, after decompression. The last
    /// gRPC message that it took counts too, since it may keep that while it waits.
    pub(super) fn buffered_bytes(&mut self) -> usize {
        // Once the sender is dropped, consumption cannot be observed, so the last chunks count
        // until the call finishes.
        if let Some(sender) = &self.sender {
            let queued = sender.max_capacity() - sender.capacity();
            let taken = self.sent.drain(..self.sent.len().saturating_sub(queued)).next_back();
            self.taken = taken.unwrap_or(self.taken);
        }
        let pending = self.pending.as_ref().map_or(0, |(chunk, _)| chunk.len());
        let deframer = self.deframer.as_ref().map_or(0, |it| it.buffered_bytes() + self.taken);
        self.backlog.len() + pending + deframer + self.sent.iter().sum::<usize>()
    }

    /// Accepts bytes from the client and returns how many were consumed.
    ///
    /// # Errors
    /// Returns the status with which to fail the call.
    pub(super) fn feed(&mut self, mut bytes: &[u8], end: bool) -> Result<usize, Status> {
        self.ended |= end;
        let length = bytes.len();
        if self.backlog.is_empty() {
            self.forward(&mut bytes)?;
        }
        self.backlog.extend_from_slice(bytes);
        self.close_if_done()?;
        Ok(length - bytes.len())
    }

    /// Forwards the backlog as capacity becomes available and returns how many bytes were consumed.
    ///
    /// # Errors
    /// Returns the status with which to fail the call.
    pub(super) fn poll(&mut self, context: &mut Context<'_>) -> Result<usize, Status> {
        let before = self.backlog.len();
        while let Some((chunk, mut reserve)) = self.pending.take() {
            match reserve.as_mut().poll(context) {
                Poll::Pending => {
                    self.pending = Some((chunk, reserve));
                    break;
                }
                Poll::Ready(Ok(permit)) => {
                    self.sent.push_back(chunk.len());
                    drop(permit.send(chunk));
                }
                Poll::Ready(Err(_)) => self.disconnect(),
            }
            let backlog = std::mem::take(&mut self.backlog);
            let mut rest = backlog.as_slice();
            self.forward(&mut rest)?;
            self.backlog = rest.to_vec();
        }
        self.close_if_done()?;
        Ok(before - self.backlog.len())
    }

    fn forward(&mut self, bytes: &mut &[u8]) -> Result<(), Status> {
        while self.pending.is_none() && !bytes.is_empty() {
            let Some(sender) = &self.sender else {
                *bytes = &[];
                break;
            };
            let chunk = match &mut self.deframer {
                Some(deframer) => deframer.next(bytes)?,
                None => Some(Bytes::copy_from_slice(std::mem::take(bytes))),
            };
            let Some(chunk) = chunk else { break };
            if let Some(counter) = &self.counter {
                counter.received(chunk.len());
            }
            let length = chunk.len();
            match sender.try_send(chunk) {
                Ok(()) => self.sent.push_back(length),
                Err(mpsc::error::TrySendError::Closed(_)) => self.disconnect(),
                Err(mpsc::error::TrySendError::Full(chunk)) => {
                    self.pending = Some((chunk, Box::pin(sender.clone().reserve_owned())));
                }
            }
        }
        Ok(())
    }

    /// Handles a dropped reader, whose queued chunks were dropped with it.
    fn disconnect(&mut self) {
        self.sender = None;
        self.taken = self.sent.drain(..).fold(self.taken, usize::max);
    }

    /// Closes the channel once the whole request has been forwarded.
    fn close_if_done(&mut self) -> Result<(), Status> {
        if self.ended && self.pending.is_none() && self.backlog.is_empty() && self.sender.is_some()
        {
            self.buffered_bytes();
            self.sender = None;
            if self.deframer.as_ref().is_some_and(|deframer| !deframer.is_at_boundary()) {
                return Err(grpc::truncated_message());
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use futures::task::noop_waker;

    use super::*;

    fn wire(messages: &[&[u8]]) -> Vec<u8> {
        messages.iter().flat_map(|message| [&grpc::prefix(message)[..], message].concat()).collect()
    }

    #[test]
    fn full_channel_applies_backpressure() {
        let (sender, mut reader) = mpsc::channel(1);
        let mut inbox = Inbox::new(sender, Some(Deframer::new(100, false)));
        let bytes = wire(&[b"one", b"two", b"three"]);
        // "one" is in the channel, "two" waits for capacity, and "three" is in the backlog.
        assert_eq!(inbox.feed(&bytes, true), Ok(16));
        assert_eq!(inbox.buffered_bytes(), 10 + "two".len() + "one".len());
        let waker = noop_waker();
        let mut context = Context::from_waker(&waker);
        assert_eq!(inbox.poll(&mut context), Ok(0));
        assert_eq!(reader.try_recv().unwrap(), "one");
        assert_eq!(inbox.poll(&mut context), Ok(10));
        assert_eq!(reader.try_recv().unwrap(), "two");
        assert_eq!(inbox.poll(&mut context), Ok(0));
        assert_eq!(reader.try_recv().unwrap(), "three");
        assert_eq!(reader.try_recv(), Err(mpsc::error::TryRecvError::Disconnected));
    }

    #[test]
    fn unread_bytes_count_after_end_of_stream() {
        let (sender, _reader) = mpsc::channel(4);
        let mut inbox = Inbox::new(sender, Some(Deframer::new(100, false)));
        inbox.feed(&wire(&[b"one", b"two"]), true).unwrap();
        assert_eq!(inbox.buffered_bytes(), 6);
    }

    #[test]
    fn last_message_that_was_taken_counts() {
        let (sender, mut reader) = mpsc::channel(4);
        let mut inbox = Inbox::new(sender, Some(Deframer::new(100, false)));
        inbox.feed(&wire(&[b"three", b"one"]), false).unwrap();
        for expected in [8, 3] {
            reader.try_recv().unwrap();
            assert_eq!(inbox.buffered_bytes(), expected);
        }
    }

    #[test]
    fn dropped_reader_discards_bytes() {
        let (sender, reader) = mpsc::channel(1);
        let mut inbox = Inbox::new(sender, Some(Deframer::new(100, false)));
        drop(reader);
        let bytes = wire(&[b"one", b"two"]);
        assert_eq!(inbox.feed(&bytes, false), Ok(bytes.len()));
        assert_eq!(inbox.buffered_bytes(), 0);
    }

    #[test]
    fn rejects_truncated_final_message() {
        let (sender, _reader) = mpsc::channel(1);
        let mut inbox = Inbox::new(sender, Some(Deframer::new(100, false)));
        assert_eq!(inbox.feed(&[0, 0, 0, 0, 2, b'a'], true), Err(grpc::truncated_message()));
    }
}
