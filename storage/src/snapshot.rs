//! Snapshot export and import, streamed in checksummed chunks so that memory use stays bounded.
//!
//! ```text
//! chunk            kind u8 | sequence u32 | crc32c of kind, sequence and payload u32 | payload
//! header (first)   magic | format u8 | revision i64 | compact revision i64 | applied state
//! or start         pruned revision i64 | first main i64 | first sub u32 | header
//! rows             count u32 | for each: key length u32 | value length u32 | key | value
//! or compressed    length u32 | rows in LZ4's block format
//! trailer (last)   rows u64 | bytes of keys and values u64
//! ```
//! Integers are little-endian. The rows are engine rows (see `keys`): metadata tables first, then
//! history blocks in order, without pruned changes.
//!
//! A later snapshot can *continue* an interrupted one. It has all the metadata again, but only the
//! history that is missing. See [`Export::resume`].

mod export;
#[cfg(any(test, feature = "testing"))]
mod fuzz;
mod import;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

#[cfg(any(test, feature = "testing"))]
pub use self::fuzz::fuzz_chunks;
pub(crate) use self::import::{mark_complete, mark_incomplete};
pub use self::{export::Export, import::Importer};
use crate::{
    Error, Revision, apply::LastApplied, etcd_wire::put_change, history::ChangeRef, keys::corrupt,
    types::Rev,
};

/// A chunk is closed once its payload reaches this many bytes.
pub const CHUNK_BYTES_TARGET: usize = 1 << 20;

/// Maximum chunk size. A chunk exceeds its target by at most one row, and must hold any row that
/// the engine does.
pub const CHUNK_BYTES_MAX: usize = crate::log::ENTRY_BYTES_MAX + 2 * CHUNK_BYTES_TARGET;

const MAGIC: &[u8; 8] = b"tripod-s";
const FORMAT: u8 = 1;

const HEADER: u8 = 1;
const ROWS: u8 = 2;
const TRAILER: u8 = 3;
const START: u8 = 4;
const COMPRESSED: u8 = 5;

/// Larger payloads are not compressed, which bounds what a small chunk can allocate.
const COMPRESSED_BYTES_MAX: usize = 16 << 20;

const CRC_OFFSET: usize = 5;
const PAYLOAD_OFFSET: usize = 9;

/// Snapshot metadata, stored in the first chunk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Header {
    /// Revision of the state.
    pub revision: Revision,
    /// The compact revision, or -1 if the store was never compacted.
    pub compact_revision: Revision,
    /// The last log entry included, or `None` if nothing was applied.
    pub last_applied: Option<LastApplied>,
}

impl Header {
    /// Decodes the header from the first chunk of a snapshot.
    ///
    /// # Errors
    /// [`Error::Corrupt`].
    pub fn from_chunk(chunk: &[u8]) -> Result<Self, Error> {
        Ok(decode_first(chunk)?.0)
    }

    fn encode(&self) -> Vec<u8> {
        let mut out = MAGIC.to_vec();
        out.push(FORMAT);
        out.extend_from_slice(&self.revision.to_le_bytes());
        out.extend_from_slice(&self.compact_revision.to_le_bytes());
        if let Some(last_applied) = &self.last_applied {
            out.extend_from_slice(&last_applied.index.to_le_bytes());
            out.extend_from_slice(&last_applied.payload);
        }
        out
    }

    fn decode(payload: &[u8]) -> Result<Self, Error> {
        let rest = payload.strip_prefix(MAGIC).ok_or_else(|| corrupt_snapshot("invalid magic"))?;
        let (&format, mut rest) =
            rest.split_first().ok_or_else(|| corrupt_snapshot("truncated header"))?;
        if format != FORMAT {
            return Err(corrupt_snapshot(&format!(
                "unknown format {format}, this version reads {FORMAT}"
            )));
        }
        let mut next_i64 = || {
            let (number, tail) = rest.split_first_chunk::<8>()?;
            rest = tail;
            Some(i64::from_le_bytes(*number))
        };
        let (Some(revision), Some(compact_revision)) = (next_i64(), next_i64()) else {
            return Err(corrupt_snapshot("truncated header"));
        };
        let last_applied = match next_i64() {
            Some(index) => Some(LastApplied {
                index: index.cast_unsigned(),
                payload: Bytes::copy_from_slice(rest),
            }),
            None if rest.is_empty() => None,
            None => return Err(corrupt_snapshot("malformed header")),
        };
        Ok(Self { revision, compact_revision, last_applied })
    }
}

/// What an interrupted import has.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// The log index of the snapshot that it last received history from.
    index: u64,
    /// The Raft metadata of that snapshot.
    payload: Bytes,
    pruned_revision: Revision,
    /// The main and sub revision of the first change that it lacks.
    pub from: (Revision, u32),
    /// The [`fingerprint`] of the change before that.
    fingerprint: u32,
}

impl Progress {
    /// Returns the position of the interrupted snapshot. Only the same history may continue it.
    #[must_use]
    pub fn last_applied(&self) -> LastApplied {
        LastApplied { index: self.index, payload: self.payload.clone() }
    }
}

/// Histories that have forked before a change are very unlikely to agree on it.
fn fingerprint(change: &ChangeRef<'_>) -> u32 {
    let mut bytes = Vec::new();
    put_change(&mut bytes, change);
    crc32c::crc32c(&bytes)
}

/// Which part of the history a snapshot has.
#[derive(Clone, Copy, Debug)]
struct Start {
    /// It lacks exactly the changes that a compaction at this revision drops.
    pruned_revision: Revision,
    from: Rev,
}

impl Start {
    fn encode(self, header: &Header) -> Vec<u8> {
        let Self { pruned_revision, from: Rev { main, sub } } = self;
        [
            &pruned_revision.to_le_bytes()[..],
            &main.to_le_bytes(),
            &sub.to_le_bytes(),
            &header.encode(),
        ]
        .concat()
    }

    fn decode(payload: &[u8]) -> Option<(Self, &[u8])> {
        let (pruned_revision, rest) = payload.split_first_chunk()?;
        let (main, rest) = rest.split_first_chunk()?;
        let (sub, rest) = rest.split_first_chunk()?;
        let from = Rev { main: i64::from_le_bytes(*main), sub: u32::from_le_bytes(*sub) };
        Some((Self { pruned_revision: i64::from_le_bytes(*pruned_revision), from }, rest))
    }
}

fn decode_first(chunk: &[u8]) -> Result<(Header, Option<Start>), Error> {
    match decode_chunk(chunk, 0)? {
        (HEADER, payload) => Ok((Header::decode(payload)?, None)),
        (START, payload) => {
            let start =
                Start::decode(payload).ok_or_else(|| corrupt_snapshot("truncated header"))?;
            Ok((Header::decode(start.1)?, Some(start.0)))
        }
        _ => Err(corrupt_snapshot("first chunk is not a header")),
    }
}

/// Returns whether the first chunk of a snapshot continues an interrupted import.
#[must_use]
pub fn is_continuation(chunk: &[u8]) -> bool {
    decode_first(chunk).is_ok_and(|(_, start)| start.is_some_and(|it| it.from != Rev::default()))
}

/// Compresses an exported chunk, if that saves an eighth.
#[must_use]
pub fn compress(chunk: Vec<u8>) -> Vec<u8> {
    let Some((&[ROWS, a, b, c, d, ..], rows)) = chunk.split_first_chunk::<PAYLOAD_OFFSET>() else {
        return chunk;
    };
    let packed =
        (rows.len() <= COMPRESSED_BYTES_MAX).then(|| lz4_flex::block::compress_prepend_size(rows));
    match packed.filter(|packed| packed.len() <= rows.len() - rows.len() / 8) {
        Some(packed) => encode_chunk(COMPRESSED, u32::from_le_bytes([a, b, c, d]), &packed),
        None => chunk,
    }
}

fn decompress(payload: &[u8]) -> Result<Vec<u8>, Error> {
    let sized = lz4_flex::block::uncompressed_size(payload).ok();
    let sized = sized.filter(|(bytes, _)| *bytes <= COMPRESSED_BYTES_MAX);
    let rows = sized.and_then(|(bytes, packed)| lz4_flex::block::decompress(packed, bytes).ok());
    rows.ok_or_else(|| corrupt_snapshot("a compressed chunk is malformed"))
}

fn encode_chunk(kind: u8, sequence: u32, payload: &[u8]) -> Vec<u8> {
    let mut chunk = Vec::with_capacity(PAYLOAD_OFFSET + payload.len());
    chunk.push(kind);
    chunk.extend_from_slice(&sequence.to_le_bytes());
    let crc = crc32c::crc32c_append(crc32c::crc32c(&chunk), payload);
    chunk.extend_from_slice(&crc.to_le_bytes());
    chunk.extend_from_slice(payload);
    chunk
}

/// Verifies a chunk's checksum and sequence number, and returns its kind and payload.
fn decode_chunk(chunk: &[u8], sequence: u32) -> Result<(u8, &[u8]), Error> {
    if chunk.len() > CHUNK_BYTES_MAX {
        return Err(corrupt_snapshot("chunk is too large"));
    }
    let (head, payload) = chunk
        .split_at_checked(PAYLOAD_OFFSET)
        .ok_or_else(|| corrupt_snapshot("truncated chunk"))?;
    let (prefix, crc) = head.split_at(CRC_OFFSET);
    if crc32c::crc32c_append(crc32c::crc32c(prefix), payload).to_le_bytes() != *crc {
        return Err(corrupt_snapshot(&format!("the checksum of chunk {sequence} does not match")));
    }
    if prefix.get(1..) != Some(&sequence.to_le_bytes()[..]) {
        return Err(corrupt_snapshot(&format!("chunk {sequence} is missing or out of order")));
    }
    Ok((prefix.first().copied().unwrap_or_default(), payload))
}

fn corrupt_snapshot(detail: &str) -> Error {
    corrupt("snapshot", detail)
}

#[cfg(test)]
mod tests;
