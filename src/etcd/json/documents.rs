//! Incremental splitting of concatenated JSON documents.

use bytes::{Buf as _, Bytes, BytesMut};

use super::JsonError;

/// After a larger document, the rest of the input moves to a new buffer, so that the old one is freed.
const RETAINED_BYTES_MAX: usize = 16 << 10;

/// Splits a stream of bytes into JSON objects (or `null`s) without parsing them.
///
/// Each byte is scanned once, regardless of chunk size. This only finds document boundaries; the
/// decoder checks the syntax.
#[derive(Debug)]
pub struct Documents {
    buffer: BytesMut,
    /// Number of buffered bytes already scanned.
    scanned: usize,
    /// Bracket depth at the scan position.
    depth: usize,
    /// Whether the scan position is inside a string.
    in_string: bool,
    /// Whether the previous byte was an escaping backslash.
    escaped: bool,
    /// Maximum document size in bytes.
    limit: usize,
}

impl Documents {
    /// Creates a splitter for documents of at most `limit` bytes.
    pub fn new(limit: usize) -> Self {
        Self {
            buffer: BytesMut::new(),
            scanned: 0,
            depth: 0,
            in_string: false,
            escaped: false,
            limit,
        }
    }

    /// Appends input. Drain all complete documents before pushing more.
    pub fn push(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// Returns the next complete document, or `None` if more input is needed.
    ///
    /// # Errors
    /// Returns [`JsonError::NotAnObject`] if the input does not start a document, and
    /// [`JsonError::TooLarge`] if the document exceeds the limit. The splitter is unusable
    /// afterwards.
    pub fn next_document(&mut self) -> Result<Option<Bytes>, JsonError> {
        if self.scanned == 0 {
            let space = self.buffer.iter().take_while(|b| b.is_ascii_whitespace()).count();
            self.buffer.advance(space);
        }
        let length = match self.buffer.first() {
            None => None,
            Some(b'{') => self.object_end(),
            Some(b'n') => (self.buffer.len() >= b"null".len()).then_some(b"null".len()),
            Some(_) => return Err(JsonError::NotAnObject { offset: 0 }),
        };
        if length.unwrap_or(self.buffer.len()) > self.limit {
            return Err(JsonError::TooLarge { limit: self.limit });
        }
        Ok(length.map(|length| {
            self.scanned = 0;
            let document = self.buffer.split_to(length).freeze();
            if length > RETAINED_BYTES_MAX {
                self.buffer = BytesMut::from(&self.buffer[..]);
            }
            document
        }))
    }

    /// Returns the size of the input that no returned document contains.
    pub fn buffered_bytes(&self) -> usize {
        self.buffer.len()
    }

    /// Returns whether a partial document is buffered.
    pub fn has_partial(&self) -> bool {
        !self.buffer.is_empty()
    }

    /// Signals the end of input.
    ///
    /// # Errors
    /// Returns [`JsonError::UnexpectedEnd`] if a document is incomplete.
    pub fn finish(&self) -> Result<(), JsonError> {
        if self.has_partial() { Err(JsonError::UnexpectedEnd) } else { Ok(()) }
    }

    /// Resumes scanning for the end of the first buffered object.
    fn object_end(&mut self) -> Option<usize> {
        while let Some(&byte) = self.buffer.get(self.scanned) {
            self.scanned += 1;
            if self.in_string {
                match byte {
                    _ if self.escaped => self.escaped = false,
                    b'\\' => self.escaped = true,
                    b'"' => self.in_string = false,
                    _ => {}
                }
                continue;
            }
            match byte {
                b'"' => self.in_string = true,
                b'{' | b'[' => self.depth += 1,
                b'}' | b']' => {
                    self.depth -= 1;
                    if self.depth == 0 {
                        return Some(self.scanned);
                    }
                }
                _ => {}
            }
        }
        None
    }
}
