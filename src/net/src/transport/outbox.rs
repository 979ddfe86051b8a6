//! A fast path that sends streaming responses without polling their calls.
//!
//! An event with a thousand watching streams would otherwise poll a thousand calls for one message
//! each. Instead, a service can append the message to the connection's outbox, which the connection
//! task flushes the next time it runs.
//!
//! Invariants, maintained by the transport:
//! - a writer is open only while its call has no queued responses, so outbox messages follow
//!   everything the call sent earlier;
//! - the outbox is flushed before any call on the connection is polled, so its messages precede
//!   everything the call sends later;
//! - an outbox accepts no more messages once it holds [`OUTBOX_BYTES_MAX`].

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};
use std::task::Waker;

use futures::task::AtomicWaker;
use parking_lot::Mutex;

use super::service::SharedMessageCounter;

/// Capacity of an outbox. When it is full, calls fall back to their response channels.
pub const OUTBOX_BYTES_MAX: usize = 64 << 10;

/// Buffers one connection's messages until its task runs.
#[derive(Debug, Default)]
pub struct Outbox {
    pending: Mutex<MessageBatch>,
    has_pending: AtomicBool,
    waker: AtomicWaker,
}

/// Messages for several streams, in arrival order.
#[derive(Debug, Default)]
pub struct MessageBatch {
    bytes: Vec<u8>,
    /// The stream ID and end offset in `bytes` of each message.
    ends: Vec<(u32, usize)>,
}

impl MessageBatch {
    /// Returns each message with its stream ID.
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
    /// Registers the task to wake when a message arrives.
    pub fn register(&self, waker: &Waker) {
        self.waker.register(waker);
    }

    /// Takes the pending messages, if any.
    pub fn take(&self) -> Option<MessageBatch> {
        self.has_pending
            .swap(false, Ordering::AcqRel)
            .then(|| std::mem::take(&mut *self.pending.lock()))
    }
}

/// One call's handle for writing to its connection's outbox.
#[derive(Debug)]
pub struct OutboxWriter {
    outbox: Arc<Outbox>,
    stream: u32,
    open: AtomicBool,
    counter: Option<SharedMessageCounter>,
}

impl OutboxWriter {
    /// Creates a closed writer that reports accepted messages to `counter`.
    pub fn new(
        outbox: Arc<Outbox>,
        stream: u32,
        counter: Option<SharedMessageCounter>,
    ) -> Arc<Self> {
        Arc::new(Self { outbox, stream, open: AtomicBool::new(false), counter })
    }

    /// Sets whether the writer accepts messages.
    pub fn set_open(&self, open: bool) {
        self.open.store(open, Ordering::Release);
    }

    /// Appends the message that `write` encodes into the buffer. Returns `false` if the writer is
    /// closed or the outbox is full; the caller must then use the response channel.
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
        if let Some(counter) = &self.counter {
            counter.sent(pending.bytes.len() - start);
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
