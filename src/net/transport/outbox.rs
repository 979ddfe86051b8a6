//! Messages of streaming calls that need no turn of their call.
//!
//! An event that a thousand streams wait for would have a thousand calls polled, each of them for
//! one message. A service may leave the message in the outlet of the connection instead; the
//! connection's task sends it when it runs next.
//!
//! Invariants, kept by the transport:
//! - a tap is open only while nothing of its call waits on the way to the client, so that what is
//!   left here comes after all that the call sent before;
//! - the outlet is emptied before any call of the connection goes on, so that it comes before all
//!   that the call sends later;
//! - one outlet holds at most [`OUTBOX_BYTES_MAX`].

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};
use std::task::Waker;

use futures::task::AtomicWaker;
use parking_lot::Mutex;

use super::service::SharedMessageCounter;

/// Bytes that wait in one outlet; above it the calls send for themselves.
pub const OUTBOX_BYTES_MAX: usize = 64 << 10;

/// Where the messages for one connection wait, for as long as its task needs to run.
#[derive(Debug, Default)]
pub struct Outbox {
    pending: Mutex<MessageBatch>,
    has_pending: AtomicBool,
    waker: AtomicWaker,
}

/// Messages of several streams, in the order they came.
#[derive(Debug, Default)]
pub struct MessageBatch {
    bytes: Vec<u8>,
    /// The stream of each message, and where in `bytes` it ends.
    ends: Vec<(u32, usize)>,
}

impl MessageBatch {
    /// Streams and their messages.
    pub fn iter(&self) -> impl Iterator<Item = (u32, &[u8])> {
        let mut start = 0;
        self.ends.iter().map(move |&(stream, end)| {
            let message = self.bytes.get(start..end).unwrap_or_default();
            start = end;
            (stream, message)
        })
    }
}

impl Outbox {
    /// The task to wake from now on.
    pub fn register(&self, waker: &Waker) {
        self.waker.register(waker);
    }

    /// What was left, if anything.
    pub fn take(&self) -> Option<MessageBatch> {
        self.has_pending
            .swap(false, Ordering::AcqRel)
            .then(|| std::mem::take(&mut *self.pending.lock()))
    }
}

/// One call's way into the outlet of its connection.
#[derive(Debug)]
pub struct OutboxWriter {
    outbox: Arc<Outbox>,
    stream: u32,
    open: AtomicBool,
    traffic: Option<SharedMessageCounter>,
}

impl OutboxWriter {
    /// A closed tap that counts what it lets in.
    pub fn new(
        outbox: Arc<Outbox>,
        stream: u32,
        traffic: Option<SharedMessageCounter>,
    ) -> Arc<Self> {
        Arc::new(Self { outbox, stream, open: AtomicBool::new(false), traffic })
    }

    /// Lets messages in, or not.
    pub fn set_open(&self, open: bool) {
        self.open.store(open, Ordering::Release);
    }

    /// Leaves a message; `false` if it has to go through the call. `write` adds the message to
    /// the bytes it is given.
    #[must_use]
    pub fn try_send(&self, write: impl FnOnce(&mut Vec<u8>)) -> bool {
        if !self.open.load(Ordering::Acquire) {
            return false;
        }
        let mut pending = self.outbox.pending.lock();
        if pending.bytes.len() >= OUTBOX_BYTES_MAX {
            return false;
        }
        let start = pending.bytes.len();
        write(&mut pending.bytes);
        if let Some(traffic) = &self.traffic {
            traffic.sent(pending.bytes.len() - start);
        }
        let end = (self.stream, pending.bytes.len());
        pending.ends.push(end);
        drop(pending);
        if !self.outbox.has_pending.swap(true, Ordering::AcqRel) {
            self.outbox.waker.wake();
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn try_send(writer: &OutboxWriter, message: &[u8]) -> bool {
        writer.try_send(|out| out.extend_from_slice(message))
    }

    #[test]
    fn delivers_in_order_only_while_open() {
        let outbox = Arc::new(Outbox::default());
        let writers = [1, 3].map(|stream| OutboxWriter::new(Arc::clone(&outbox), stream, None));
        assert!(!try_send(&writers[0], b"early") && outbox.take().is_none());
        writers.iter().for_each(|writer| writer.set_open(true));
        assert!(
            try_send(&writers[1], b"one")
                && try_send(&writers[0], b"")
                && try_send(&writers[1], b"three")
        );
        writers[0].set_open(false);
        assert!(!try_send(&writers[0], b"late"));
        let pending = outbox.take().unwrap();
        let messages: Vec<_> = pending.iter().collect();
        assert_eq!(messages, [(3, &b"one"[..]), (1, b""), (3, b"three")]);
        assert!(outbox.take().is_none());
    }

    #[test]
    fn outbox_is_bounded() {
        let outbox = Arc::new(Outbox::default());
        let writer = OutboxWriter::new(Arc::clone(&outbox), 1, None);
        writer.set_open(true);
        let accepted = (0..).take_while(|_| try_send(&writer, &[0; 1 << 10])).count();
        assert_eq!(accepted, OUTBOX_BYTES_MAX >> 10);
        assert_eq!(outbox.take().map(|pending| pending.iter().count()), Some(accepted));
        assert!(try_send(&writer, b"room again"));
    }
}
