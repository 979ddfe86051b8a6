//! Digests: small files from which recovery replays a sealed segment without reading it.
//!
//! ```text
//! format u8 | crc32c of the rest u32 | the segment's header | records
//! record: kind | arg | index | len | synced | length of the payload here (varints) | payload
//! ```
//! An entry has a shorter payload here, which the log's owner chooses. A digest is a cache. It is
//! never synced, and is ignored unless it is intact and has the header, and so the salt, of its segment.

use std::io;

use super::{
    corrupt_segment,
    record::{HEADER_USED_BYTES, Header, Kind, SEGMENT_HEADER_BYTES, payload_offset, record_bytes},
    scan::{Record, Scanner},
};
use crate::{
    Error,
    disk::{Disk, DiskFile},
    keys::{put_varint, take_varint},
};

const FORMAT: u8 = 1;
const SUFFIX: &str = ".digest";
const HEADER_OFFSET: usize = 5;
const RECORDS_OFFSET: usize = HEADER_OFFSET + HEADER_USED_BYTES;

/// The contents of a digest file.
#[derive(Debug)]
pub(crate) struct Digest(pub(crate) Vec<u8>);

impl Digest {
    pub(crate) fn name(sequence: u64) -> String {
        format!("{sequence:016x}{SUFFIX}")
    }

    /// Returns the sequence numbers of the digests in `disk`, in order.
    pub(crate) fn list(disk: &dyn Disk) -> io::Result<Vec<u64>> {
        let parse = |name: &String| u64::from_str_radix(name.strip_suffix(SUFFIX)?, 16).ok();
        Ok(disk.list()?.iter().filter_map(parse).collect())
    }

    /// Reads and verifies a sealed segment. `condense` appends what to keep of an entry's payload.
    ///
    /// # Errors
    /// [`Error::Corrupt`] with the file and offset, or [`Error::Io`].
    pub(crate) fn build(
        dir: &str,
        sequence: u64,
        segment: &dyn DiskFile,
        condense: impl Fn(&[u8], &mut Vec<u8>),
    ) -> Result<Self, Error> {
        let action = || format!("read segment {sequence:016x} of the log in {dir}");
        let io_error = |source| Error::Io { action: action(), source };
        let scanner = Scanner::open(segment).map_err(io_error)?;
        let mut scanner = scanner.map_err(|detail| corrupt_segment(dir, sequence, 0, detail))?;
        let mut out = [&[FORMAT, 0, 0, 0, 0][..], scanner.header()].concat();
        let (mut end, mut kept) = (SEGMENT_HEADER_BYTES, Vec::new());
        while let Some(record) = scanner.next().map_err(io_error)? {
            let Header { kind, arg, index, len, synced } = record.header;
            kept.clear();
            match kind {
                Kind::Entry => condense(record.payload, &mut kept),
                _ => kept.extend_from_slice(record.payload),
            }
            let numbers =
                [kind as u64, arg.into(), index, len.into(), synced.into(), kept.len() as u64];
            numbers.into_iter().for_each(|number| put_varint(&mut out, number));
            out.extend_from_slice(&kept);
            if kind == Kind::Seal {
                let crc = crc32c::crc32c(&out[HEADER_OFFSET..]);
                out[1..HEADER_OFFSET].copy_from_slice(&crc.to_le_bytes());
                return Ok(Self(out));
            }
            end = record.end.into();
        }
        Err(corrupt_segment(dir, sequence, end, "record failed verification"))
    }

    /// Returns the digest of `segment`, if there is a usable one.
    pub(crate) fn load(disk: &dyn Disk, sequence: u64, segment: &dyn DiskFile) -> Option<Self> {
        let file = disk.open(&Self::name(sequence)).ok()?;
        let len = file.len().ok().filter(|len| segment.len().is_ok_and(|max| *len <= max))?;
        let (mut bytes, mut header) = (vec![0; usize::try_from(len).ok()?], [0; HEADER_USED_BYTES]);
        file.read_at(&mut bytes, 0).and_then(|()| segment.read_at(&mut header, 0)).ok()?;
        let (&[format, a, b, c, d], rest) = bytes.split_first_chunk()?;
        let is_intact = crc32c::crc32c(rest) == u32::from_le_bytes([a, b, c, d]);
        (format == FORMAT && is_intact && rest.starts_with(&header)).then_some(Self(bytes))
    }

    pub(crate) fn store(&self, disk: &dyn Disk, sequence: u64) -> io::Result<()> {
        Self::remove(disk, sequence)?;
        let written = disk.create(&Self::name(sequence))?.write_at(&self.0, 0);
        written.or_else(|error| Self::remove(disk, sequence).and(Err(error)))
    }

    pub(crate) fn remove(disk: &dyn Disk, sequence: u64) -> io::Result<()> {
        match disk.remove(&Self::name(sequence)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }

    /// Iterates over the records, with their places in the segment and their payloads in the digest.
    pub(super) fn records(&self) -> impl Iterator<Item = Record<'_>> {
        let (mut rest, mut end) = (&self.0[RECORDS_OFFSET..], SEGMENT_HEADER_BYTES);
        std::iter::from_fn(move || {
            let mut next = || take_varint(&mut rest);
            let header = Header {
                kind: Kind::from_byte(next()?.try_into().ok()?)?,
                arg: next()?.try_into().ok()?,
                index: next()?,
                len: next()?.try_into().ok()?,
                synced: next()?.try_into().ok()?,
            };
            let kept = next()?.try_into().ok()?;
            let payload = rest.split_off(..kept)?;
            let offset = end.try_into().ok()?;
            end += record_bytes(header.len as usize) as u64;
            Some(Record { offset, end: end.try_into().ok()?, header, payload })
        })
    }

    /// Iterates over the offset of each entry's payload in the segment, and what was kept of it.
    pub(crate) fn entries(&self) -> impl Iterator<Item = (u32, &[u8])> {
        let entries = self.records().filter(|record| record.header.kind == Kind::Entry);
        entries.map(|record| (payload_offset(record.offset), record.payload))
    }
}
