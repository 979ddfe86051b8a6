//! Encoding of records and segment headers.
//!
//! ```text
//! record   crc32c u32 | len u32 | synced u32 | tag u16 | kind u8 | arg u8 | index u64 | payload
//! header   magic 8 bytes | format u32 | pages u32 | sequence u64 | salt u64 | crc32c u32
//! ```
//! All integers are little-endian, and records are 8-byte aligned. The checksum covers the rest of
//! the record and is seeded with the segment's sequence number and salt, so stale records in a
//! recycled file and bytes crafted by a client are never accepted. `tag` is also derived from the
//! salt and rejects most such bytes without computing a checksum.
//!
//! `synced` is the offset up to which the segment was durable when the record was written. An
//! invalid record below the `synced` offset of a later valid record is corruption rather than a
//! torn tail.

/// Size of a record header.
pub(super) const RECORD_HEADER_BYTES: usize = 24;
/// Offset of a segment's first record. A full page, so that appends never rewrite the header.
pub(super) const SEGMENT_HEADER_BYTES: u64 = 4096;
/// Record alignment.
pub(super) const ALIGN: usize = 8;

const MAGIC: [u8; 8] = *b"tripodwl";
/// Format version of records and headers.
const FORMAT: u32 = 1;
/// Size of a segment header without padding.
pub(super) const HEADER_USED_BYTES: usize = 36;

/// The record type. The discriminants are part of the on-disk format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum Kind {
    /// The log entry at `index`.
    Entry = 1,
    /// A meta record, keyed by `arg`.
    Meta = 2,
    /// Removes the entries after `index`, or all entries if `arg` is 0.
    Truncate = 3,
    /// Purges the entries up to `index`. The payload is opaque.
    Purge = 4,
    /// The first record of a segment. Gives the range of entries in earlier segments: the payload
    /// (u64) is the first index and `index` is the last. `arg` is 0 if there are none.
    Base = 5,
    /// The last record of a segment. The log continues in the next one.
    Seal = 6,
}

impl Kind {
    pub(super) fn from_byte(byte: u8) -> Option<Self> {
        Some(match byte {
            1 => Self::Entry,
            2 => Self::Meta,
            3 => Self::Truncate,
            4 => Self::Purge,
            5 => Self::Base,
            6 => Self::Seal,
            _ => return None,
        })
    }
}

/// A record without its payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Header {
    pub(super) kind: Kind,
    pub(super) arg: u8,
    pub(super) index: u64,
    /// Payload length.
    pub(super) len: u32,
    /// Offset below which the segment was durable.
    pub(super) synced: u32,
}

/// Encodes and verifies records with one segment's checksum seed and tag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RecordCodec {
    seed: u32,
    tag: u16,
}

impl RecordCodec {
    pub(super) fn new(sequence: u64, salt: u64) -> Self {
        let seed =
            crc32c::crc32c_append(crc32c::crc32c(&sequence.to_le_bytes()), &salt.to_le_bytes());
        let salt = salt.to_le_bytes();
        // Never 0: zero-filled space must not look like a record.
        Self { seed, tag: u16::from_le_bytes([salt[2], salt[5]]) | 1 }
    }

    fn checksum(self, header: &[u8], parts: &[&[u8]]) -> u32 {
        let start = crc32c::crc32c_append(self.seed, header);
        parts.iter().fold(start, |crc, part| crc32c::crc32c_append(crc, part))
    }

    /// Appends a whole record to `out`. `parts` together are `header.len` bytes long.
    pub(super) fn encode(self, header: Header, parts: &[&[u8]], out: &mut Vec<u8>) {
        let mut bytes = [0; RECORD_HEADER_BYTES];
        bytes[4..8].copy_from_slice(&header.len.to_le_bytes());
        bytes[8..12].copy_from_slice(&header.synced.to_le_bytes());
        bytes[12..14].copy_from_slice(&self.tag.to_le_bytes());
        bytes[14] = header.kind as u8;
        bytes[15] = header.arg;
        bytes[16..24].copy_from_slice(&header.index.to_le_bytes());
        let crc = self.checksum(&bytes[4..], parts);
        bytes[..4].copy_from_slice(&crc.to_le_bytes());
        out.extend_from_slice(&bytes);
        let start = out.len();
        for part in parts {
            out.extend_from_slice(part);
        }
        debug_assert_eq!(out.len() - start, header.len as usize);
        out.resize(out.len().next_multiple_of(ALIGN), 0);
    }

    /// Parses a candidate record header. It cannot be trusted until [`RecordCodec::verify`]
    /// succeeds.
    pub(super) fn parse(self, bytes: &[u8; RECORD_HEADER_BYTES]) -> Option<Header> {
        if bytes[12..14] != self.tag.to_le_bytes() {
            return None;
        }
        Some(Header {
            kind: Kind::from_byte(bytes[14])?,
            arg: bytes[15],
            index: u64::from_le_bytes(to_array(&bytes[16..24])),
            len: u32::from_le_bytes(to_array(&bytes[4..8])),
            synced: u32::from_le_bytes(to_array(&bytes[8..12])),
        })
    }

    /// Returns `header` with the tag of this segment, and the length that it states.
    pub(super) fn retag(
        self,
        mut header: [u8; RECORD_HEADER_BYTES],
    ) -> ([u8; RECORD_HEADER_BYTES], usize) {
        header[12..14].copy_from_slice(&self.tag.to_le_bytes());
        (header, u32::from_le_bytes(to_array(&header[4..8])) as usize)
    }

    /// Returns true if the record's checksum matches.
    pub(super) fn verify(self, header: &[u8; RECORD_HEADER_BYTES], payload: &[u8]) -> bool {
        self.checksum(&header[4..], &[payload]).to_le_bytes() == header[..4]
    }
}

/// Returns the padded size of a record with a payload of `len` bytes.
pub(super) fn record_bytes(len: usize) -> usize {
    (RECORD_HEADER_BYTES + len).next_multiple_of(ALIGN)
}

/// Encodes the header page of a segment. `file_bytes` must be a multiple of the page size.
pub(super) fn encode_segment_header(sequence: u64, salt: u64, file_bytes: u64) -> Vec<u8> {
    let pages = u32::try_from(file_bytes / SEGMENT_HEADER_BYTES).unwrap_or_default();
    let mut bytes = Vec::with_capacity(4096);
    bytes.extend_from_slice(&MAGIC);
    bytes.extend_from_slice(&FORMAT.to_le_bytes());
    bytes.extend_from_slice(&pages.to_le_bytes());
    bytes.extend_from_slice(&sequence.to_le_bytes());
    bytes.extend_from_slice(&salt.to_le_bytes());
    bytes.extend_from_slice(&crc32c::crc32c(&bytes).to_le_bytes());
    bytes.resize(4096, 0);
    bytes
}

/// Validates a segment header and returns its sequence number and codec.
pub(super) fn decode_segment_header(
    bytes: &[u8; HEADER_USED_BYTES],
    file_bytes: u64,
) -> Result<(u64, RecordCodec), String> {
    if bytes[..8] != MAGIC {
        return Err("invalid segment magic".to_owned());
    }
    if crc32c::crc32c(&bytes[..32]).to_le_bytes() != bytes[32..36] {
        return Err("segment header checksum mismatch".to_owned());
    }
    let format = u32::from_le_bytes(to_array(&bytes[8..12]));
    if format != FORMAT {
        return Err(format!("unknown segment format {format}, this version reads {}", FORMAT));
    }
    let pages = u64::from(u32::from_le_bytes(to_array(&bytes[12..16])));
    if pages * SEGMENT_HEADER_BYTES != file_bytes {
        let expected = pages * SEGMENT_HEADER_BYTES;
        return Err(format!("file size is {file_bytes} bytes, expected {expected}"));
    }
    let sequence = u64::from_le_bytes(to_array(&bytes[16..24]));
    let salt = u64::from_le_bytes(to_array(&bytes[24..32]));
    Ok((sequence, RecordCodec::new(sequence, salt)))
}

/// Copies a slice of exactly `N` bytes into an array.
fn to_array<const N: usize>(bytes: &[u8]) -> [u8; N] {
    let mut out = [0; N];
    out.copy_from_slice(bytes);
    out
}

/// Returns the payload offset of the record at offset `record`.
pub(super) fn payload_offset(record: u32) -> u32 {
    // Cannot saturate: a record ends within its segment, whose size fits in 32 bits.
    record.saturating_add(u32::try_from(RECORD_HEADER_BYTES).unwrap_or(u32::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoding_is_stable() {
        // Golden bytes: changing them changes the on-disk format.
        let mut out = Vec::new();
        let header = Header { kind: Kind::Entry, arg: 0, index: 7, len: 3, synced: 4096 };
        RecordCodec::new(9, 0x1122_3344_5566_7788).encode(header, &[b"a", b"bc"], &mut out);
        let crc = &out[..4];
        assert_eq!(crc, GOLDEN_RECORD);
        let rest = [
            3, 0, 0, 0, 0, 0x10, 0, 0, 0x67, 0x33, 1, 0, 7, 0, 0, 0, 0, 0, 0, 0, b'a', b'b', b'c',
            0, 0, 0, 0, 0,
        ];
        assert_eq!(out[4..], rest);
        let header = encode_segment_header(9, 2, 3 * 4096);
        let used = [
            b't', b'r', b'i', b'p', b'o', b'd', b'w', b'l', 1, 0, 0, 0, 3, 0, 0, 0, 9, 0, 0, 0, 0,
            0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0,
        ];
        assert_eq!(header[..32], used);
        assert_eq!(header[32..36], GOLDEN_HEADER);
    }

    const GOLDEN_RECORD: [u8; 4] = [89, 66, 183, 163];
    const GOLDEN_HEADER: [u8; 4] = [172, 81, 123, 188];
}
