//! The requests in a body that goes on: one JSON document after the other.
//!
//! Invariants:
//! - a document has a longest length, and a time from its first byte to its last;
//! - between documents the client may be silent: that is what such a body is for.

use std::{borrow::BorrowMut, time::Duration};

use bytes::Bytes;
use tokio::time::{Instant, timeout_at};

use crate::{
    etcd::json::{Documents, JsonError, MessageId, Schema},
    net::transport::{body::next_chunk, service::HttpBody},
};

/// The documents of a body.
pub(super) struct Requests<B> {
    pub(super) body: B,
    /// Time for a document that has begun; none where something else bounds it.
    pub(super) timeout: Option<Duration>,
    documents: Documents,
    bytes_max: usize,
    /// When the document that has begun must be complete.
    deadline: Option<Instant>,
}

impl<B: BorrowMut<HttpBody>> Requests<B> {
    /// Documents of at most `bytes_max` bytes.
    pub(super) fn new(body: B, bytes_max: usize) -> Self {
        let documents = Documents::new(bytes_max);
        Self { body, timeout: None, documents, bytes_max, deadline: None }
    }

    /// Reads the next document; `None` at the end of the body.
    ///
    /// # Errors
    /// [`JsonError`] for what is none, is too long, or does not come to its end.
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

    /// Reads the next document as a message of type `input`, encoded for the wire.
    ///
    /// # Errors
    /// As [`Requests::next`], and for what is no such message.
    pub(super) async fn next_request(
        &mut self,
        input: MessageId,
    ) -> Result<Option<Bytes>, JsonError> {
        let Some(document) = self.next().await? else { return Ok(None) };
        Ok(Some(Schema::etcd().decode(input, &document)?.wire.into()))
    }

    /// Lets go of what has come of a document that nobody will read.
    pub(super) fn clear(&mut self) {
        self.documents = Documents::new(self.bytes_max);
    }

    /// The next bytes; `None` when the time of a document is over.
    async fn read_chunk(&mut self) -> Option<Result<Option<Bytes>, std::io::Error>> {
        let active_timeout = self.timeout.filter(|_| self.documents.has_partial());
        let read = next_chunk(self.body.borrow_mut());
        let Some(timeout) = active_timeout else { return Some(read.await) };
        let deadline = *self.deadline.get_or_insert_with(|| Instant::now() + timeout);
        timeout_at(deadline, read).await.ok()
    }
}
