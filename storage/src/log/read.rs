//! Reads of entries and meta records, from the segments and the write buffer.

use std::sync::Arc;

use bytes::Bytes;

use super::{
    Wal, WalEntry,
    pool::{corrupt_segment, segment_name},
    record::{Kind, RECORD_HEADER_BYTES, RecordCodec, record_bytes},
    segments::Run,
};
use crate::{Error, disk::DiskFile};

/// Reads.
impl Wal {
    /// Returns the first and last index, or `None` if the log is empty.
    pub fn bounds(&self) -> Option<(u64, u64)> {
        self.contents.segments.bounds()
    }

    /// Returns the index and payload (the purged log ID) of the last purge.
    pub fn purged(&self) -> Option<(u64, Bytes)> {
        self.contents.purged.clone()
    }

    /// Returns the last index that is followed by at least `bytes` of entries.
    pub fn index_before(&self, bytes: u64) -> Option<u64> {
        self.contents.segments.index_before(bytes)
    }

    /// Returns the current value of the meta record `kind`.
    pub fn meta(&self, kind: u8) -> Option<Bytes> {
        self.contents.meta.get(&kind).cloned()
    }

    /// Returns the size of all segment files, including spare ones.
    pub fn size_bytes(&self) -> u64 {
        let in_use: u64 = self.contents.segments.iter().map(|segment| segment.file_bytes).sum();
        in_use + self.pool.spare_bytes()
    }

    /// Returns the sequence number and file of each segment in use, oldest first. A file stays
    /// readable after it is recycled, but its contents change.
    pub fn segments(&self) -> impl DoubleEndedIterator<Item = (u64, &Arc<dyn DiskFile>)> {
        self.contents.segments.iter().map(|segment| (segment.sequence, &segment.file))
    }

    /// Reads the available entries in `from..to`, including buffered and unsynced ones. Stops after
    /// about `max_bytes`, but returns at least one entry.
    ///
    /// Issues one read per segment. The entries share the read buffer.
    ///
    /// # Errors
    /// Returns [`Error::Corrupt`] if an entry fails verification, or [`Error::Io`] if the read
    /// fails.
    pub fn read(&self, from: u64, to: u64, max_bytes: usize) -> Result<Vec<WalEntry>, Error> {
        self.check_not_failed()?;
        let mut entries = Vec::new();
        let Some((first, _)) = self.bounds() else { return Ok(entries) };
        let (mut index, mut remaining) = (from.max(first), max_bytes);
        while let Some(run) = self.contents.segments.run(index, to, remaining) {
            let bytes = self.read_run(run, max_bytes)?;
            let start = run.offsets[0];
            for &offset in run.offsets {
                // Offsets of one run are in ascending order.
                let entry =
                    decode_entry(&bytes, (offset - start) as usize, run.segment.codec, index);
                let corrupt = || {
                    let detail = format!("entry {index} failed verification");
                    let dir = self.pool.disk().path();
                    corrupt_segment(&dir, run.segment.sequence, u64::from(offset), detail)
                };
                entries.push(entry.ok_or_else(corrupt)?);
                index += 1;
            }
            remaining = remaining.saturating_sub(bytes.len());
            if remaining == 0 {
                break;
            }
        }
        Ok(entries)
    }

    /// Reads the bytes of a run from the disk or the write buffer.
    fn read_run(&self, run: Run<'_>, max_bytes: usize) -> Result<Bytes, Error> {
        let (start, mut end) = (u64::from(run.offsets[0]), u64::from(run.end));
        let is_current = self.current()?.sequence == run.segment.sequence;
        if is_current && start >= self.written {
            return Ok(Bytes::copy_from_slice(self.buffered(start, end)));
        }
        let error = |source| Error::Io {
            action: format!("read log segment {}", segment_name(run.segment.sequence)),
            source,
        };
        if run.offsets.len() == 1 && end - start > max_bytes as u64 {
            // Truncated records may follow this entry, so use the length from its header.
            let mut header = [0; RECORD_HEADER_BYTES];
            run.segment.file.read_at(&mut header, start).map_err(error)?;
            if let Some(header) = run.segment.codec.parse(&header) {
                end = end.min(start + record_bytes(header.len as usize) as u64);
            }
        }
        let on_disk = if is_current { end.min(self.written) } else { end };
        // A segment's length fits in 32 bits.
        let mut bytes = vec![0; usize::try_from(on_disk - start).unwrap_or_default()];
        run.segment.file.read_at(&mut bytes, start).map_err(error)?;
        bytes.extend_from_slice(self.buffered(on_disk, end));
        Ok(Bytes::from(bytes))
    }

    /// Returns the buffered bytes between two offsets of the current segment.
    fn buffered(&self, start: u64, end: u64) -> &[u8] {
        let position = |offset: u64| usize::try_from(offset.saturating_sub(self.written)).ok();
        let range = position(start).zip(position(end));
        range.and_then(|(start, end)| self.buffer.get(start..end)).unwrap_or_default()
    }
}

/// Decodes the record at `offset` if it is a valid entry with the given `index`.
fn decode_entry(bytes: &Bytes, offset: usize, codec: RecordCodec, index: u64) -> Option<WalEntry> {
    let raw = bytes.get(offset..)?.first_chunk::<RECORD_HEADER_BYTES>()?;
    let header = codec.parse(raw)?;
    let start = offset + RECORD_HEADER_BYTES;
    let end = start.checked_add(header.len as usize)?;
    let payload = bytes.get(start..end)?;
    let is_valid =
        header.kind == Kind::Entry && header.index == index && codec.verify(raw, payload);
    is_valid.then(|| WalEntry { index, payload: bytes.slice(start..end) })
}
