//! Per-stream state and the stream table.

use std::{
    collections::{HashMap, VecDeque},
    hash::{BuildHasher, Hasher, RandomState},
};

use bytes::Bytes;

use super::super::{super::service::Status, grpc::PREFIX_BYTES};

/// The tag of a stream that is not attached to a handler.
pub(in super::super) const NO_TAG: u32 = u32::MAX;

/// Bytes to send on a stream: a message's prefix, then its body.
#[derive(Debug)]
pub(super) struct Chunk {
    prefix: [u8; PREFIX_BYTES],
    /// Prefix bytes already sent. Starts at the full length for a body without a prefix.
    prefix_sent: usize,
    body: Bytes,
}

impl Chunk {
    pub(super) fn message(prefix: [u8; PREFIX_BYTES], body: Bytes) -> Self {
        Self { prefix, prefix_sent: 0, body }
    }

    pub(super) fn body(body: Bytes) -> Self {
        Self { prefix: [0; PREFIX_BYTES], prefix_sent: PREFIX_BYTES, body }
    }

    pub(super) fn len(&self) -> usize {
        PREFIX_BYTES - self.prefix_sent + self.body.len()
    }

    /// Moves up to `bytes` to `out` and returns the number moved.
    pub(super) fn move_to(&mut self, out: &mut Vec<u8>, bytes: usize) -> usize {
        let from_prefix = bytes.min(PREFIX_BYTES - self.prefix_sent);
        let end = self.prefix_sent + from_prefix;
        out.extend_from_slice(self.prefix.get(self.prefix_sent..end).unwrap_or_default());
        self.prefix_sent = end;
        let from_body = (bytes - from_prefix).min(self.body.len());
        out.extend_from_slice(&self.body.split_to(from_body));
        from_prefix + from_body
    }
}

/// How a response is terminated.
#[derive(Clone, Debug)]
pub(in super::super) enum End {
    /// gRPC trailers: OK or a failure.
    Trailers(Result<(), Status>),
    /// END_STREAM on a non-gRPC body.
    Body,
}

/// Determines which limit a stream's queued bytes count toward.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ResponseClass {
    /// A streaming response, which is bounded per stream.
    Stream,
    /// A fully buffered response of ordinary size.
    Small,
    /// A fully buffered response of at least `Limits::large_response_bytes`.
    Large,
}

/// Queued bytes of fully buffered responses, by size class.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in super::super) struct Backlog {
    pub(in super::super) small: usize,
    pub(in super::super) large: usize,
}

impl Backlog {
    /// Returns the counter for `class`, if it has one.
    pub(super) fn counter_mut(&mut self, class: ResponseClass) -> Option<&mut usize> {
        match class {
            ResponseClass::Stream => None,
            ResponseClass::Small => Some(&mut self.small),
            ResponseClass::Large => Some(&mut self.large),
        }
    }
}

/// One open stream.
#[derive(Debug)]
pub(super) struct Stream {
    /// The caller's identifier for the stream, or [`NO_TAG`].
    pub tag: u32,
    /// Whether the client may still send.
    pub remote_open: bool,
    pub head_sent: bool,
    pub class: ResponseClass,
    /// Whether the entire response is in memory, so that only the client's read rate determines how
    /// long it is held.
    pub fully_buffered: bool,
    /// Whether the response is not gRPC. Each body chunk then gets its own frame, because some
    /// clients treat a frame as one message.
    pub plain: bool,
    /// Whether the stream is in the send queue.
    pub queued: bool,
    /// Whether the caller is waiting for `pending_bytes` to drop.
    pub wants_capacity: bool,
    pub send_window: i64,
    pub receive_window: i64,
    /// Bytes consumed by the caller but not yet returned in a WINDOW_UPDATE.
    pub pending_credit: u32,
    /// Remaining bytes of the declared `content-length`.
    pub content_remaining: Option<u64>,
    pub pending: VecDeque<Chunk>,
    pub pending_bytes: usize,
    pub end: Option<End>,
}

/// A randomly keyed hasher for stream IDs, which are chosen by the client.
#[derive(Clone)]
pub(super) struct StreamHash {
    key: u64,
}

impl StreamHash {
    pub(super) fn new() -> Self {
        thread_local! {
            static KEY: u64 = RandomState::new().hash_one(0) | 1;
        }
        Self { key: KEY.with(|key| *key) }
    }
}

impl BuildHasher for StreamHash {
    type Hasher = StreamHasher;

    fn build_hasher(&self) -> StreamHasher {
        StreamHasher { key: self.key, hash: 0 }
    }
}

pub(super) struct StreamHasher {
    key: u64,
    hash: u64,
}

impl Hasher for StreamHasher {
    #[expect(clippy::cast_possible_truncation, reason = "splits the product into halves")]
    fn write_u32(&mut self, number: u32) {
        let wide = u128::from(u64::from(number) ^ self.key) * u128::from(self.key);
        let [low, high] = [wide as u64, (wide >> 64) as u64];
        self.hash = low ^ high;
    }

    fn write(&mut self, bytes: &[u8]) {
        for &byte in bytes {
            self.write_u32(u32::from(byte));
        }
    }

    fn finish(&self) -> u64 {
        self.hash
    }
}

pub(super) type Streams = HashMap<u32, Stream, StreamHash>;
