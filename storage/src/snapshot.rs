//! Snapshot export and import, streamed in checksummed chunks so that memory use stays bounded.
//!
//! ```text
//! chunk: kind u8 | sequence u32 | crc32c of kind, sequence, payload u32 | payload   (little
//! endian) header (first): magic | format u8 | revision i64 | compact revision i64 | applied state
//! rows (any number): count u32, then key length u32 | value length u32 | key | value trailer
//! (last): rows u64 | bytes of keys and values u64 ``` The rows are engine rows (see `keys`):
//! metadata tables first, then history blocks in order, excluding compacted changes.

mod export;
mod fuzz;
mod import;

use bytes::Bytes;

pub(crate) use self::import::{mark_complete, mark_incomplete};
pub use self::{export::Export, fuzz::fuzz_chunks, import::Importer};
use crate::{Error, Revision, apply::LastApplied, keys::corrupt};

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
        match decode_chunk(chunk, 0)? {
            (HEADER, payload) => Self::decode(payload),
            _ => Err(corrupt_snapshot("first chunk is not a header")),
        }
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
