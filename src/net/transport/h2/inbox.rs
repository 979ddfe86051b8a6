//! The way of a stream's request bytes to whoever reads them, under back-pressure.
//!
//! Bytes a reader has no room for stay in `backlog`, uncounted towards the client's window, so
//! the client stops after one window. A reader that went away has its bytes thrown away.

use std::{
    collections::VecDeque,
    task::{Context, Poll},
};

use bytes::Bytes;
use futures::future::LocalBoxFuture;
use tokio::sync::mpsc;

use super::{
    super::service::{Status, Traffic},
    grpc::{self, Deframer},
};

type Permit = Result<mpsc::OwnedPermit<Bytes>, mpsc::error::SendError<()>>;

/// Cuts a stream's bytes into pieces and hands them to a bounded channel.
pub(super) struct Inbox {
    sender: Option<mpsc::Sender<Bytes>>,
    /// Cuts messages; `None` hands bytes on as they come.
    deframer: Option<Deframer>,
    /// A piece that waits for room, and the wait.
    held: Option<(Bytes, LocalBoxFuture<'static, Permit>)>,
    backlog: Vec<u8>,
    /// Lengths of the latest pieces in the channel.
    sent: VecDeque<usize>,
    ended: bool,
    traffic: Option<Traffic>,
}

impl Inbox {
    pub(super) fn new(sender: mpsc::Sender<Bytes>, deframer: Option<Deframer>) -> Self {
        let (sender, backlog) = (Some(sender), Vec::new());
        let (sent, traffic) = (VecDeque::new(), None);
        Self { sender, deframer, held: None, backlog, sent, ended: false, traffic }
    }

    /// The same, counting what it hands on.
    pub(super) fn counted(self, traffic: Option<Traffic>) -> Self {
        Self { traffic, ..self }
    }

    /// Bytes that the reader has not taken, unpacked where they came packed.
    pub(super) fn held_bytes(&mut self) -> usize {
        // Once the client has ended nobody says what is read of the last pieces: they count until the call is over.
        if let Some(sender) = &self.sender {
            let waiting = sender.max_capacity() - sender.capacity();
            self.sent.drain(..self.sent.len().saturating_sub(waiting));
        }
        let held = self.held.as_ref().map_or(0, |(piece, _)| piece.len());
        let deframer = self.deframer.as_ref().map_or(0, Deframer::held_bytes);
        self.backlog.len() + held + deframer + self.sent.iter().sum::<usize>()
    }

    /// Takes bytes from the client; returns how many of them are used up.
    ///
    /// # Errors
    /// The status to end the call with.
    pub(super) fn feed(&mut self, mut bytes: &[u8], end: bool) -> Result<usize, Status> {
        self.ended |= end;
        let length = bytes.len();
        if self.backlog.is_empty() {
            self.hand_on(&mut bytes)?;
        }
        self.backlog.extend_from_slice(bytes);
        self.close_if_done()?;
        Ok(length - bytes.len())
    }

    /// Goes on with what waited for room; returns how many bytes were used up.
    ///
    /// # Errors
    /// The status to end the call with.
    pub(super) fn poll(&mut self, context: &mut Context<'_>) -> Result<usize, Status> {
        let before = self.backlog.len();
        while let Some((piece, mut wait)) = self.held.take() {
            match wait.as_mut().poll(context) {
                Poll::Pending => {
                    self.held = Some((piece, wait));
                    break;
                }
                Poll::Ready(Ok(permit)) => {
                    self.sent.push_back(piece.len());
                    drop(permit.send(piece));
                }
                Poll::Ready(Err(_)) => self.leave(),
            }
            let backlog = std::mem::take(&mut self.backlog);
            let mut rest = backlog.as_slice();
            self.hand_on(&mut rest)?;
            self.backlog = rest.to_vec();
        }
        self.close_if_done()?;
        Ok(before - self.backlog.len())
    }

    fn hand_on(&mut self, bytes: &mut &[u8]) -> Result<(), Status> {
        while self.held.is_none() && !bytes.is_empty() {
            let Some(sender) = &self.sender else {
                *bytes = &[];
                break;
            };
            let piece = match &mut self.deframer {
                Some(deframer) => deframer.next(bytes)?,
                None => Some(Bytes::copy_from_slice(std::mem::take(bytes))),
            };
            let Some(piece) = piece else { break };
            if let Some(traffic) = &self.traffic {
                traffic.received(piece.len());
            }
            let length = piece.len();
            match sender.try_send(piece) {
                Ok(()) => self.sent.push_back(length),
                Err(mpsc::error::TrySendError::Closed(_)) => self.leave(),
                Err(mpsc::error::TrySendError::Full(piece)) => {
                    self.held = Some((piece, Box::pin(sender.clone().reserve_owned())));
                }
            }
        }
        Ok(())
    }

    /// The reader went away, and what it had with it.
    fn leave(&mut self) {
        self.sender = None;
        self.sent.clear();
    }

    /// Closes the channel once everything the client sent went through it.
    fn close_if_done(&mut self) -> Result<(), Status> {
        if self.ended && self.held.is_none() && self.backlog.is_empty() && self.sender.is_some() {
            self.held_bytes();
            self.sender = None;
            if self.deframer.as_ref().is_some_and(|deframer| !deframer.is_at_boundary()) {
                return Err(grpc::cut_message());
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
    fn a_full_reader_leaves_bytes_uncounted_and_gets_them_later() {
        let (sender, mut reader) = mpsc::channel(1);
        let mut inbox = Inbox::new(sender, Some(Deframer::new(100, false)));
        let bytes = wire(&[b"one", b"two", b"three"]);
        // "one" is in the channel, "two" waits for room, "three" is in the backlog.
        assert_eq!(inbox.feed(&bytes, true), Ok(16));
        assert_eq!(inbox.held_bytes(), 10 + "two".len() + "one".len());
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
    fn what_nobody_has_read_counts_after_the_client_has_ended() {
        let (sender, _reader) = mpsc::channel(4);
        let mut inbox = Inbox::new(sender, Some(Deframer::new(100, false)));
        inbox.feed(&wire(&[b"one", b"two"]), true).unwrap();
        assert_eq!(inbox.held_bytes(), 6);
    }

    #[test]
    fn a_reader_that_left_costs_nothing() {
        let (sender, reader) = mpsc::channel(1);
        let mut inbox = Inbox::new(sender, Some(Deframer::new(100, false)));
        drop(reader);
        let bytes = wire(&[b"one", b"two"]);
        assert_eq!(inbox.feed(&bytes, false), Ok(bytes.len()));
        assert_eq!(inbox.held_bytes(), 0);
    }

    #[test]
    fn half_a_message_at_the_end_is_an_error() {
        let (sender, _reader) = mpsc::channel(1);
        let mut inbox = Inbox::new(sender, Some(Deframer::new(100, false)));
        assert_eq!(inbox.feed(&[0, 0, 0, 0, 2, b'a'], true), Err(grpc::cut_message()));
    }
}
