//! Reads a streaming request body as a sequence of JSON documents.
//!
//! Invariants:
//! - each document has a size limit, and a timeout that starts at its first byte;
//! - the client may be idle between documents;
//! - while the streams of a thread hold too much input, those that hold much fail. The transports
//!   count a body only until its response starts, and that of a WebSocket not at all.

use std::{
    borrow::BorrowMut,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use tokio::time::{Instant, timeout_at};
use tripod_net::transport::{body::next_chunk, service::HttpBody};

use crate::etcd::json::{Documents, JsonError, MessageId, Schema};

/// Input that the streams of a thread may hold, unless two documents can be larger.
const THREAD_BYTES_MAX: usize = 32 << 20;
/// Input that a stream may hold in any case.
const FREE_BYTES: usize = 64 << 10;

/// Counts bytes for a stream and for its thread, until it is dropped.
struct Held {
    bytes: usize,
    totals: [Arc<AtomicUsize>; 2],
}

impl Held {
    fn set(&mut self, bytes: usize) {
        for total in &self.totals {
            total.fetch_add(bytes, Relaxed);
            total.fetch_sub(self.bytes, Relaxed);
        }
        self.bytes = bytes;
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// A message that counts while it is queued, and while the service keeps any part of it.
struct HeldMessage(Vec<u8>, Held);

impl AsRef<[u8]> for HeldMessage {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

/// A reader of the JSON documents in a body.
pub(super) struct Requests<B> {
    pub(super) body: B,
    /// Timeout per document, or `None` if the caller enforces one.
    pub(super) timeout: Option<Duration>,
    documents: Documents,
    /// The input in `documents`.
    held: Held,
    bytes_max: usize,
    /// Deadline of the partially received document.
    deadline: Option<Instant>,
    /// Whether reading the body has failed.
    is_broken: bool,
}

impl<B: BorrowMut<HttpBody>> Requests<B> {
    /// Creates a reader for documents of at most `bytes_max` bytes. All readers of a thread share `thread_bytes`.
    pub(super) fn new(body: B, bytes_max: usize, thread_bytes: Arc<AtomicUsize>) -> Self {
        let documents = Documents::new(bytes_max);
        let held = Held { bytes: 0, totals: [Arc::default(), thread_bytes] };
        Self { body, timeout: None, documents, held, bytes_max, deadline: None, is_broken: false }
    }

    /// Reads the next document, or returns `None` at the end of the body.
    ///
    /// # Errors
    /// Returns [`JsonError`] if the document is malformed, too large or incomplete, or if there
    /// is no room for it.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, JsonError> {
        loop {
            let document = self.documents.next_document()?;
            self.held.set(self.documents.buffered_bytes());
            let [own, thread] = self.held.totals.each_ref().map(|total| total.load(Relaxed));
            if own > FREE_BYTES && thread > THREAD_BYTES_MAX.max(2 * self.bytes_max) {
                return Err(JsonError::Overloaded);
            }
            if document.is_some() {
                self.deadline = None;
                return Ok(document);
            }
            match self.read_chunk().await {
                Some(Ok(Some(chunk))) => self.documents.push(&chunk),
                Some(Ok(None)) => return self.documents.finish().map(|()| None),
                failure => {
                    self.is_broken = failure.is_some();
                    return Err(JsonError::UnexpectedEnd);
                }
            }
        }
    }

    /// Reads the next document and transcodes it to a protobuf message of type `input`.
    ///
    /// # Errors
    /// Fails like [`Requests::next`], or if the document does not match the message type.
    pub(super) async fn next_request(
        &mut self,
        input: MessageId,
    ) -> Result<Option<Bytes>, JsonError> {
        let Some(document) = self.next().await? else { return Ok(None) };
        let wire = Schema::etcd().decode(input, &document)?.wire;
        let mut message = HeldMessage(wire, Held { bytes: 0, totals: self.held.totals.clone() });
        message.1.set(message.0.capacity());
        Ok(Some(Bytes::from_owner(message)))
    }

    /// Frees any partially received document.
    pub(super) fn clear(&mut self) {
        self.documents = Documents::new(self.bytes_max);
        self.held.set(0);
    }

    /// Discards the rest of the body, and returns whether the connection has failed. HTTP/1.1 notices
    /// that only by reading.
    pub(super) async fn discard(&mut self) -> bool {
        self.clear();
        while !self.is_broken {
            match next_chunk(self.body.borrow_mut()).await {
                Ok(Some(_)) => {}
                Ok(None) => return false,
                Err(_) => break,
            }
        }
        true
    }

    /// Reads the next chunk, or returns `None` if the document's deadline passes.
    async fn read_chunk(&mut self) -> Option<Result<Option<Bytes>, std::io::Error>> {
        let active_timeout = self.timeout.filter(|_| self.documents.has_partial());
        let read = next_chunk(self.body.borrow_mut());
        let Some(timeout) = active_timeout else { return Some(read.await) };
        let deadline = *self.deadline.get_or_insert_with(|| Instant::now() + timeout);
        timeout_at(deadline, read).await.ok()
    }
}
