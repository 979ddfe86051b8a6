//! Scans a segment in bounded memory and finds the end of its valid records.

use std::io;

use super::record::{
    ALIGN, HEADER_USED_BYTES, Header, RECORD_HEADER_BYTES, RecordCodec, SEGMENT_HEADER_BYTES,
    decode_segment_header, record_bytes,
};
use crate::disk::DiskFile;

/// Read size. A larger record is read in one piece, bounded by the file size.
const CHUNK_BYTES: u64 = 1 << 20;

/// A page of unused space.
const ZEROS: [u8; 4096] = [0; 4096];

/// A window that moves forward over a file.
#[derive(Debug)]
struct Window<'a> {
    file: &'a dyn DiskFile,
    file_bytes: u64,
    bytes: Vec<u8>,
    start: u64,
}

impl Window<'_> {
    /// Returns `len` bytes at `offset`, or `None` if the file is too short.
    fn get(&mut self, offset: u64, len: usize) -> io::Result<Option<&[u8]>> {
        let end = offset + len as u64;
        if end > self.file_bytes {
            return Ok(None);
        }
        if offset < self.start || end > self.start + self.bytes.len() as u64 {
            let read_end = end.max(offset + CHUNK_BYTES).min(self.file_bytes);
            let read_len = usize::try_from(read_end - offset)
                .map_err(|_| io::Error::from(io::ErrorKind::OutOfMemory))?;
            self.bytes.resize(read_len, 0);
            self.start = offset;
            self.file.read_at(&mut self.bytes, offset)?;
        }
        // Within the window, whose length is a usize.
        let from = usize::try_from(offset - self.start).unwrap_or(usize::MAX);
        Ok(self.bytes.get(from..from + len))
    }
}

/// A verified record and its position.
#[derive(Clone, Copy, Debug)]
pub(super) struct Record<'a> {
    pub(super) offset: u32,
    pub(super) end: u32,
    pub(super) header: Header,
    pub(super) payload: &'a [u8],
}

/// The state of a segment's tail.
#[derive(Debug)]
pub(super) struct Tail {
    /// End offset of the contiguous valid records.
    pub(super) end: u64,
    /// Offsets of intact or torn records past `end`, left by unsynced writes.
    pub(super) stale: Vec<u64>,
    /// End offset of the last of them, as their headers state it.
    pub(super) stale_end: u64,
    /// Whether a later record shows that data past `end` had been synced.
    pub(super) corrupt: bool,
    /// Whether the last record is a seal.
    pub(super) sealed: bool,
}

/// Reads the records of one segment.
#[derive(Debug)]
pub(super) struct Scanner<'a> {
    window: Window<'a>,
    header: [u8; HEADER_USED_BYTES],
    codec: RecordCodec,
    sequence: u64,
    offset: u64,
}

impl<'a> Scanner<'a> {
    /// Reads the segment header. The inner error describes an invalid one.
    pub(super) fn open(file: &'a dyn DiskFile) -> io::Result<Result<Self, String>> {
        let file_bytes = file.len()?;
        if file_bytes < SEGMENT_HEADER_BYTES || file_bytes > u64::from(u32::MAX) {
            return Ok(Err(format!("invalid segment size of {file_bytes} bytes")));
        }
        let window = Window { file, file_bytes, bytes: Vec::new(), start: 0 };
        let mut header = [0; HEADER_USED_BYTES];
        file.read_at(&mut header, 0)?;
        let offset = SEGMENT_HEADER_BYTES;
        Ok(decode_segment_header(&header, file_bytes).map(|(sequence, codec)| Self {
            window,
            header,
            codec,
            sequence,
            offset,
        }))
    }

    pub(super) fn header(&self) -> &[u8] {
        &self.header
    }

    pub(super) fn sequence(&self) -> u64 {
        self.sequence
    }

    pub(super) fn codec(&self) -> RecordCodec {
        self.codec
    }

    pub(super) fn file_bytes(&self) -> u64 {
        self.window.file_bytes
    }

    /// Returns the next record and advances past it, or `None` if it is not valid.
    pub(super) fn next(&mut self) -> io::Result<Option<Record<'_>>> {
        let pos = self.offset;
        let candidate = record_at(&mut self.window, self.codec, pos)?;
        let Some(Candidate { header, is_valid: true }) = candidate else { return Ok(None) };
        let len = header.len as usize;
        self.offset = pos + record_bytes(len) as u64;
        let payload = self.window.get(pos + RECORD_HEADER_BYTES as u64, len)?.unwrap_or_default();
        // `open` checked that the file size fits in 32 bits.
        let to_u32 = |offset: u64| u32::try_from(offset).unwrap_or(u32::MAX);
        Ok(Some(Record { offset: to_u32(pos), end: to_u32(self.offset), header, payload }))
    }

    /// Returns the size of the next record if its tag or its kind is damaged.
    fn unparsable_bytes(&mut self) -> io::Result<Option<usize>> {
        let header =
            self.window.get(self.offset, RECORD_HEADER_BYTES)?.and_then(|it| it.try_into().ok());
        let Some(header) = header.filter(|it| self.codec.parse(it).is_none()) else {
            return Ok(None);
        };
        let (retagged, len) = self.codec.retag(header);
        let payload = self.window.get(self.offset + RECORD_HEADER_BYTES as u64, len)?;
        let is_record =
            retagged == header || payload.is_some_and(|it| self.codec.verify(&retagged, it));
        Ok(is_record.then(|| record_bytes(len)))
    }

    /// Inspects the rest of the file after the last valid record.
    pub(super) fn tail(&mut self) -> io::Result<Tail> {
        let end = self.offset;
        let mut tail =
            Tail { end, stale: Vec::new(), stale_end: end, corrupt: false, sealed: false };
        if let Some(bytes) = self.unparsable_bytes()? {
            tail.stale.push(end);
            tail.stale_end = (end + bytes as u64).min(self.window.file_bytes);
        }
        let mut pos = end;
        while pos + RECORD_HEADER_BYTES as u64 <= self.window.file_bytes {
            if self.window.get(pos, ZEROS.len())?.is_some_and(|bytes| bytes == ZEROS) {
                // Tags are never zero, so skip the page, except for a header that may straddle its
                // end.
                pos += (ZEROS.len() - RECORD_HEADER_BYTES) as u64;
                continue;
            }
            let Some(Candidate { header, is_valid }) =
                record_at(&mut self.window, self.codec, pos)?
            else {
                pos += ALIGN as u64;
                continue;
            };
            let bytes = record_bytes(header.len as usize);
            tail.corrupt |= is_valid && u64::from(header.synced) > end;
            tail.stale_end = tail.stale_end.max(pos + bytes as u64).min(self.window.file_bytes);
            tail.stale.push(pos);
            pos += if is_valid { bytes } else { ALIGN } as u64;
        }
        Ok(tail)
    }
}

/// A possible record: its tag matches, but its checksum may not.
struct Candidate {
    header: Header,
    is_valid: bool,
}

/// Returns the candidate record at `pos`, if any.
fn record_at(
    window: &mut Window<'_>,
    codec: RecordCodec,
    pos: u64,
) -> io::Result<Option<Candidate>> {
    let Some(bytes) = window.get(pos, RECORD_HEADER_BYTES)? else { return Ok(None) };
    let mut raw = [0; RECORD_HEADER_BYTES];
    raw.copy_from_slice(bytes);
    let Some(header) = codec.parse(&raw) else { return Ok(None) };
    let len = header.len as usize;
    let mut is_valid = pos + record_bytes(len) as u64 <= window.file_bytes;
    if is_valid {
        let payload = window.get(pos + RECORD_HEADER_BYTES as u64, len)?;
        is_valid = payload.is_some_and(|payload| codec.verify(&raw, payload));
    }
    Ok(Some(Candidate { header, is_valid }))
}

impl Record<'_> {
    /// Returns `index`, or `None` if `arg` is 0.
    pub(super) fn optional_index(&self) -> Option<u64> {
        (self.header.arg != 0).then_some(self.header.index)
    }

    /// Returns the entry range of a base record. The outer `None` means that it is malformed.
    pub(super) fn bounds(&self) -> Option<Option<(u64, u64)>> {
        let Some(last) = self.optional_index() else { return Some(None) };
        let first = u64::from_le_bytes(self.payload.try_into().ok()?);
        (first <= last).then_some(Some((first, last)))
    }
}
