//! The whole state out and in, in checked chunks; never the whole of it in memory.
//!
//! ```text
//! chunk: kind u8 | sequence u32 | crc32c of kind, sequence, payload u32 | payload   (little endian)
//! header (first): magic | format u8 | revision i64 | compact revision i64 | applied state
//! rows (any number): count u32, then key length u32 | value length u32 | key | value
//! trailer (last): rows u64 | bytes of keys and values u64
//! ```
//! Rows are those of the engine (`keys`): small tables first, then history blocks in order,
//! without what compaction dropped.

mod export;
mod fuzz;
mod import;

use bytes::Bytes;

pub(crate) use self::import::{mark_complete, mark_incomplete};
pub use self::{export::Export, fuzz::fuzz_chunks, import::Importer};
use crate::{Error, Revision, apply::LastApplied, keys::corrupt};

/// A chunk is closed once its payload reaches this many bytes.
pub const CHUNK_BYTES_TARGET: usize = 1 << 20;

/// Larger chunks are refused: a block holds at most one request beyond its full size.
pub const CHUNK_BYTES_MAX: usize = 256 << 20;

const MAGIC: &[u8; 8] = b"tripod-s";
const FORMAT: u8 = 1;

const HEADER: u8 = 1;
const ROWS: u8 = 2;
const TRAILER: u8 = 3;

const CRC_OFFSET: usize = 5;
const PAYLOAD_OFFSET: usize = 9;

/// What a snapshot says about itself in its first chunk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Header {
    /// Revision of the state.
    pub revision: Revision,
    /// Reads below it are refused; -1 where nothing was compacted.
    pub compact_revision: Revision,
    /// How far the log is in it; `None` for a state to which nothing was applied.
    pub last_applied: Option<LastApplied>,
}

impl Header {
    /// Reads the first chunk of a snapshot alone.
    ///
    /// # Errors
    /// [`Error::Corrupt`].
    pub fn from_chunk(chunk: &[u8]) -> Result<Self, Error> {
        match decode_chunk(chunk, 0)? {
            (HEADER, payload) => Self::decode(payload),
            _ => Err(corrupt_snapshot("it does not begin with a header")),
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
        let rest =
            payload.strip_prefix(MAGIC).ok_or_else(|| corrupt_snapshot("it is no snapshot"))?;
        let (&format, mut rest) =
            rest.split_first().ok_or_else(|| corrupt_snapshot("its header is short"))?;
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
            return Err(corrupt_snapshot("its header is short"));
        };
        let last_applied = match next_i64() {
            Some(index) => Some(LastApplied {
                index: index.cast_unsigned(),
                payload: Bytes::copy_from_slice(rest),
            }),
            None if rest.is_empty() => None,
            None => return Err(corrupt_snapshot("its header is odd")),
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

/// Kind and payload of a chunk that is whole and in its place.
fn decode_chunk(chunk: &[u8], sequence: u32) -> Result<(u8, &[u8]), Error> {
    if chunk.len() > CHUNK_BYTES_MAX {
        return Err(corrupt_snapshot("a chunk is too long"));
    }
    let (head, payload) = chunk
        .split_at_checked(PAYLOAD_OFFSET)
        .ok_or_else(|| corrupt_snapshot("a chunk is cut short"))?;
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
