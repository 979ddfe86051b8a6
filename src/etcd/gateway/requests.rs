//! Reads a streaming request body as a sequence of JSON documents.
//!
//! Invariants:
//! - each document has a size limit, and a timeout that starts at its first byte;
//! - the client may be idle between documents.

use std::{borrow::BorrowMut, time::Duration};

use bytes::Bytes;
use tokio::time::{Instant, timeout_at};

use crate::{
    etcd::json::{Documents, JsonError, MessageId, Schema},
    net::transport::{body::next_chunk, service::HttpBody},
};

/// A reader of the JSON documents in a body.
pub(super) struct Requests<B> {
    pub(super) body: B,
    /// Timeout per document, or `None` if the caller enforces one.
    pub(super) timeout: Option<Duration>,
    documents: Documents,
    bytes_max: usize,
    /// Deadline of the partially received document.
    deadline: Option<Instant>,
}

impl<B: BorrowMut<HttpBody>> Requests<B> {
    /// Creates a reader for documents of at most `bytes_max` bytes.
    pub(super) fn new(body: B, bytes_max: usize) -> Self {
        let documents = Documents::new(bytes_max);
        Self { body, timeout: None, documents, bytes_max, deadline: None }
    }

    /// Reads the next document, or returns `None` at the end of the body.
    ///
    /// # Errors
    /// Returns [`JsonError`] if the document is malformed, too large or incomplete.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, JsonError> {
        loop {
            if let Some(document) = self.documents.next_document()? {
                self.deadline = None;
                return Ok(Some(document));
            }
            match self.read_chunk().await {
                Some(Ok(Some(chunk))) => self.documents.push(&chunk),
                Some(Ok(None)) => return self.documents.finish().map(|()| None),
                Some(Err(_)) | None => return Err(JsonError::UnexpectedEnd),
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
        Ok(Some(Schema::etcd().decode(input, &document)?.wire.into()))
    }

    /// Frees any partially received document.
    pub(super) fn clear(&mut self) {
        self.documents = Documents::new(self.bytes_max);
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
