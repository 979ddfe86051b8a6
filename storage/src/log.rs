//! The write-ahead log: indexed entries and a few meta records in checksummed segments.
//!
//! Invariants:
//! - everything appended before a successful [`Wal::sync`] survives a crash or power loss, and the
//!   recovered log is always a prefix of the operations performed;
//! - a torn write at the tail is truncated, but an invalid record that was once durable is
//!   [`Error::Corrupt`], because truncating there could lose a vote or an acknowledged entry;
//! - after a failed write or sync, every operation fails: the disk state is unknown, and a second
//!   fsync may falsely succeed because the page cache clears the error;
//! - a segment is recycled only after the purge that frees it is durable.
//!
//! | module | contents |
//! |---|---|
//! | `record` | encoding of records and segment headers |
//! | `segments` | the entry index, four bytes per entry |
//! | `read` | reads of entries and meta records |
//! | `scan`, `recover` | recovery, which distinguishes torn writes from corruption |
//! | `digest` | summaries of sealed segments, which recovery reads instead of them |
//! | `watermark` | the last synced position, stored next to the log |
//! | `pool` | preallocation and recycling of segment files |
//!
//! Each record stores the segment's synced offset at the time it was written, and a new segment
//! starts only after the previous one is sealed and durable. An invalid record is corruption if a
//! later valid record or segment shows that it had been synced. Otherwise it is a torn write: the
//! log is truncated there, and any later records are erased.
//!
//! Overwriting zero-filled space lets fdatasync skip file system metadata, which takes about half
//! as long as appending to a growing file.

mod digest;
#[cfg(any(test, feature = "testing"))]
mod fuzz;
mod options;
mod pool;
mod read;
mod record;
mod recover;
mod scan;
mod segments;
mod watermark;

use std::{io, path::Path, sync::Arc};

use bytes::Bytes;

#[cfg(any(test, feature = "testing"))]
pub use self::fuzz::fuzz_segment;
pub use self::options::{Preallocation, WalOptions};
pub(crate) use self::{digest::Digest, pool::corrupt_segment};
use self::{
    pool::{SegmentPool, check_meta, invalid_input, lock_error, segment_name},
    record::{Header, Kind, SEGMENT_HEADER_BYTES, payload_offset, record_bytes},
    recover::{Contents, Recovered},
    segments::Segment,
    watermark::{SyncedPosition, Watermark},
};
use crate::{
    Error,
    disk::{DirDisk, Disk, DiskFile, DiskLock},
};

/// Maximum size of an entry, close to the 4 GiB limit of offsets. An entry larger than a segment
/// gets its own segment. The store divides a larger batch into several entries.
pub const ENTRY_BYTES_MAX: usize = 3 << 30;
/// Maximum size of a meta record or purge payload. These are copied into every new segment.
pub const META_BYTES_MAX: usize = 64 << 10;
/// The meta record written by [`Wal::write_sync_marker`]. It has no payload; only the synced offset
/// in its header matters.
const META_SYNCED: u8 = u8::MAX;
/// Buffer size that triggers an automatic write.
const BUFFER_BYTES_MAX: usize = 4 << 20;
/// Buffer capacity retained between batches.
const BUFFER_CAPACITY: usize = 1 << 20;
/// Keeps the offsets in a segment from [`Wal::reserve`] within 32 bits.
const RESERVE_BYTES_MAX: usize = 1 << 30;

const SEGMENT_BYTES_MIN: u64 = 16 << 10;
const SEGMENT_BYTES_MAX: u64 = 1 << 30;

/// A byte position in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Position {
    /// Sequence number of the segment.
    pub segment: u64,
    /// Offset in bytes.
    pub offset: u32,
}

/// A callback that receives the index, position, payload and length of each entry during recovery.
///
/// If the segment has a digest, the payload is what that has kept of it. It may also receive purged entries, and is not meant for logs that get truncated.
pub type EntryVisitor<'a> = &'a mut dyn FnMut(u64, Position, &[u8], usize) -> Result<(), String>;

/// A log entry: an index and an opaque payload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WalEntry {
    /// Raft log index.
    pub index: u64,
    /// The payload, encoded by the caller.
    pub payload: Bytes,
}

/// Why a log that has not failed rejects operations.
const CLOSED: &str = "the log is closed";

/// A write-ahead log. It has a single owner and no internal locking.
#[derive(Debug)]
pub struct Wal {
    contents: Contents,
    /// Encoded records waiting to be written at offset `written`.
    buffer: Vec<u8>,
    /// Offset up to which the current segment has been written.
    written: u64,
    /// Offset up to which the current segment is durable.
    synced: u64,
    /// Sequence and length of segments to recycle once their purge is durable.
    released: Vec<(u64, u64)>,
    /// The first failure. Once it is set, all operations fail.
    failed: Option<String>,
    pool: SegmentPool,
    watermark: Watermark,
    /// Declared last so that it is dropped last. `None` after `close`.
    lock: Option<Box<dyn DiskLock>>,
}

/// Opening.
impl Wal {
    /// Opens the log in `dir`, creating it if needed.
    ///
    /// Reads every segment once, in 1 MB chunks.
    ///
    /// # Errors
    /// [`Error::Corrupt`] with file and offset if durable records are invalid or files are
    /// missing; [`Error::Io`] if another process has the log open, or the disk fails.
    pub fn open(dir: &Path, options: WalOptions) -> Result<Self, Error> {
        let disk = DirDisk::open(dir).map_err(|source| Error::Io {
            action: format!("open the log directory {}", dir.display()),
            source,
        })?;
        Self::open_in(Arc::new(disk), options)
    }

    /// Like [`Wal::open`], with a custom [`Disk`].
    ///
    /// # Errors
    /// Same as [`Wal::open`].
    pub fn open_in(disk: Arc<dyn Disk>, options: WalOptions) -> Result<Self, Error> {
        Self::open_with_visitor(disk, options, &mut |_, _, _, _| Ok(()))
    }

    /// Like [`Wal::open_in`], but passes each entry to `visitor` in order, so that a caller that
    /// needs all entries does not read the log twice.
    ///
    /// # Errors
    /// Same as [`Wal::open`]. An error from `visitor` becomes [`Error::Corrupt`] with the file and
    /// offset.
    #[expect(clippy::needless_pass_by_value, reason = "matches the signature of `open`")]
    pub fn open_with_visitor(
        disk: Arc<dyn Disk>,
        options: WalOptions,
        visitor: EntryVisitor<'_>,
    ) -> Result<Self, Error> {
        let lock = disk.lock().map_err(|source| lock_error(&*disk, source))?;
        let segment_bytes = options.segment_bytes.clamp(SEGMENT_BYTES_MIN, SEGMENT_BYTES_MAX);
        let segment_bytes = segment_bytes.next_multiple_of(SEGMENT_HEADER_BYTES);
        let action = || format!("open the log watermark in {}", disk.path());
        let watermark =
            Watermark::open(&*disk).map_err(|source| Error::Io { action: action(), source })?;
        let (mut pool, sequences) = SegmentPool::open(disk, segment_bytes, options.preallocation)?;
        let recovered = recover::recover(
            &mut pool,
            &sequences,
            watermark.read(),
            options.keeps_dropped,
            visitor,
        )?;
        let Recovered { contents, end, recycle } = recovered;
        let mut wal = Self {
            contents,
            buffer: Vec::new(),
            written: end.unwrap_or_default(),
            synced: end.unwrap_or_default(),
            released: recycle,
            failed: None,
            pool,
            watermark,
            lock: Some(lock),
        };
        match end {
            None => {
                if let Some(last) = wal.contents.segments.current() {
                    // Its purge records may be only in the page cache.
                    let synced = last.file.sync();
                    wal.check_io("sync", synced)?;
                    wal.recycle()?;
                }
                wal.start_segment(0)?;
            }
            Some(end) => wal.rewrite_preamble(end == SEGMENT_HEADER_BYTES)?,
        }
        wal.sync()?;
        wal.recycle()?;
        Ok(wal)
    }
}

/// Writes. They are buffered in call order and become durable on [`Wal::sync`].
impl Wal {
    /// Buffers an entry whose payload is the concatenation of `parts`, and returns the payload's
    /// position. `index` must follow the last index, or the purged index if the log is empty.
    ///
    /// # Errors
    /// Returns [`Error::Io`] if the index is not contiguous, the entry exceeds [`ENTRY_BYTES_MAX`],
    /// a new segment cannot be created, or the log has already failed.
    pub fn append(&mut self, index: u64, parts: &[&[u8]]) -> Result<Position, Error> {
        self.check_not_failed()?;
        let next = self.contents.next_index();
        if next.is_some_and(|next| next != index) || index == u64::MAX {
            return Err(invalid_input(format!(
                "append log entry {index}: expected index {next:?}"
            )));
        }
        let bytes: usize = parts.iter().map(|part| part.len()).sum();
        if bytes > ENTRY_BYTES_MAX {
            return Err(invalid_input(format!(
                "append a log entry of {bytes} bytes: the limit is {ENTRY_BYTES_MAX}"
            )));
        }
        let (offset, end) = self.put(Kind::Entry, 0, index, parts)?;
        self.contents.segments.push(index, offset, end);
        Ok(Position { segment: self.current()?.sequence, offset: payload_offset(offset) })
    }

    /// Makes room in one segment for records with payloads of these sizes in bytes, up to 1 GiB in
    /// total. Starting a segment takes several syncs, so a batch should not start many.
    ///
    /// # Errors
    /// Returns [`Error::Io`] if a new segment cannot be created, or the log has already failed.
    pub fn reserve(&mut self, payloads: impl IntoIterator<Item = usize>) -> Result<(), Error> {
        self.check_not_failed()?;
        let bytes: usize = payloads.into_iter().map(record_bytes).sum();
        self.make_room(bytes.min(RESERVE_BYTES_MAX))
    }

    /// Sets a meta record, such as the vote or commit index. The last write wins and survives
    /// purges.
    ///
    /// # Errors
    /// Returns [`Error::Io`] if the payload exceeds [`META_BYTES_MAX`]. See also [`Wal::append`].
    pub fn set_meta(&mut self, kind: u8, payload: &[u8]) -> Result<(), Error> {
        self.check_not_failed()?;
        check_meta(payload)?;
        if self.contents.meta.get(&kind).is_some_and(|current| current == payload) {
            return Ok(());
        }
        self.put(Kind::Meta, kind, 0, &[payload])?;
        self.contents.meta.insert(kind, Bytes::copy_from_slice(payload));
        Ok(())
    }

    /// Removes all entries after `index`, or all entries if it is `None`.
    ///
    /// # Errors
    /// Same as [`Wal::append`].
    pub fn truncate_after(&mut self, index: Option<u64>) -> Result<(), Error> {
        self.check_not_failed()?;
        let Some((_, last)) = self.bounds() else { return Ok(()) };
        if index.is_some_and(|index| index >= last) {
            return Ok(());
        }
        self.put(Kind::Truncate, u8::from(index.is_some()), index.unwrap_or_default(), &[])?;
        self.contents.segments.truncate_after(index);
        Ok(())
    }

    /// Removes entries up to and including `index`, and stores `payload`. The next [`Wal::sync`]
    /// recycles the segments left empty. An index past the last entry empties the log, which then
    /// continues after `index`. An index that is already purged is a no-op.
    ///
    /// # Errors
    /// Returns [`Error::Io`] if the payload exceeds [`META_BYTES_MAX`]. See also [`Wal::append`].
    pub fn purge_to(&mut self, index: u64, payload: &[u8]) -> Result<(), Error> {
        self.check_not_failed()?;
        check_meta(payload)?;
        if self.contents.purged.as_ref().is_some_and(|(purged, _)| *purged >= index) {
            return Ok(());
        }
        self.put(Kind::Purge, 0, index, &[payload])?;
        let released = self.contents.purge_to(index, Bytes::copy_from_slice(payload));
        self.released.extend(released.iter().map(|s| (s.sequence, s.file_bytes)));
        Ok(())
    }

    /// Writes the buffer with pwrite and may start writeback, but does not wait for the disk.
    ///
    /// # Errors
    /// Returns [`Error::Io`] if the write fails or the log has already failed. The log is then
    /// unusable.
    pub fn write(&mut self) -> Result<(), Error> {
        self.check_not_failed()?;
        if self.buffer.is_empty() {
            return Ok(());
        }
        let segment = self.current()?;
        let bytes = self.buffer.len() as u64;
        let result = segment.file.write_at(&self.buffer, self.written);
        segment.file.start_writeback(self.written, bytes);
        let half_full = self.written > segment.file_bytes / 2;
        self.check_io("write", result)?;
        self.written += bytes;
        self.buffer.clear();
        self.buffer.shrink_to(BUFFER_CAPACITY);
        if half_full {
            self.pool.prepare();
        }
        Ok(())
    }

    /// Writes the buffer, then calls fdatasync if anything is unsynced.
    ///
    /// # Errors
    /// Same as [`Wal::write`]. Do not retry: the member must stop.
    pub fn sync(&mut self) -> Result<(), Error> {
        self.write()?;
        if self.written > self.synced {
            let result = self.current()?.file.sync();
            self.check_io("sync", result)?;
            self.synced = self.written;
            let sequence = self.current()?.sequence;
            self.watermark.write(SyncedPosition { sequence, offset: self.synced });
            self.recycle()?;
        }
        Ok(())
    }

    /// Returns the file that records how far the log is synced. After any thread has synced it, recovery
    /// can tell corruption of those records from a torn tail also after a power loss.
    #[must_use]
    pub fn watermark_file(&self) -> Arc<dyn DiskFile> {
        Arc::clone(&self.watermark.file)
    }

    /// Writes a record with the current synced offset, so that recovery can distinguish corruption
    /// from a torn tail even if nothing else is written. The marker itself needs no sync.
    ///
    /// # Errors
    /// Same as [`Wal::write`].
    pub fn write_sync_marker(&mut self) -> Result<(), Error> {
        self.check_not_failed()?;
        self.put(Kind::Meta, META_SYNCED, 0, &[])?;
        self.write()
    }

    /// Deletes spare segment files to free disk space.
    ///
    /// # Errors
    /// Same as [`Wal::write`].
    pub fn release_spare(&mut self) -> Result<(), Error> {
        self.check_not_failed()?;
        let released = self.pool.release_spare();
        self.record_failure(released)
    }

    /// Returns whether the log has neither failed nor been closed.
    pub fn is_open(&self) -> bool {
        self.failed.is_none()
    }

    /// Releases the directory lock. Unsynced data may be lost, and all later operations fail.
    pub fn close(&mut self) {
        self.failed.get_or_insert_with(|| CLOSED.to_owned());
        self.pool.wait_for_preallocation();
        self.lock = None;
    }

    /// Undoes [`Wal::close`] without reading the files, which must not have changed meanwhile.
    ///
    /// # Errors
    /// Returns [`Error::Io`] if the log had failed, or if its directory is locked.
    pub(crate) fn reopen(&mut self, disk: &dyn Disk) -> Result<(), Error> {
        if self.failed.as_deref() == Some(CLOSED) {
            self.lock = Some(disk.lock().map_err(|source| lock_error(disk, source))?);
            self.failed = None;
        }
        self.check_not_failed()
    }
}

/// Internals.
impl Wal {
    fn check_not_failed(&self) -> Result<(), Error> {
        match &self.failed {
            None => Ok(()),
            Some(cause) => Err(Error::Io {
                action: "use the log after an earlier failure (restart this member)".to_owned(),
                source: io::Error::other(cause.clone()),
            }),
        }
    }

    /// Adds context to an I/O error and marks the log as failed.
    fn check_io(&mut self, action: &str, result: io::Result<()>) -> Result<(), Error> {
        result.or_else(|source| {
            let name = segment_name(self.current()?.sequence);
            let error = Error::Io { action: format!("{action} log segment {name}"), source };
            self.record_failure(Err(error))
        })
    }

    /// Marks the log as failed if `result` is an error.
    fn record_failure<T>(&mut self, result: Result<T, Error>) -> Result<T, Error> {
        if let Err(error) = &result {
            let source = std::error::Error::source(error).map(ToString::to_string);
            self.failed = Some(format!("{error}: {}", source.unwrap_or_default()));
        }
        result
    }

    fn current(&self) -> Result<&Segment, Error> {
        self.contents
            .segments
            .current()
            .ok_or_else(|| invalid_input("write a log without a segment"))
    }

    /// Buffers a record, starting a new segment if the current one is full. Returns the record's
    /// start and end offsets.
    fn put(
        &mut self,
        kind: Kind,
        arg: u8,
        index: u64,
        parts: &[&[u8]],
    ) -> Result<(u32, u32), Error> {
        self.make_room(record_bytes(parts.iter().map(|part| part.len()).sum()))?;
        self.encode(kind, arg, index, parts)
    }

    /// Prepares the segment and the buffer for `bytes` of records.
    fn make_room(&mut self, bytes: usize) -> Result<(), Error> {
        let end = self.written + (self.buffer.len() + bytes + record_bytes(0)) as u64;
        if end > self.current()?.file_bytes {
            self.seal_segment()?;
            // Pending purges are now durable. Recycle first, because a full disk may have no other
            // space.
            self.recycle()?;
            self.start_segment(bytes)?;
        } else if self.buffer.len() >= BUFFER_BYTES_MAX {
            self.write()?;
        }
        Ok(())
    }

    fn encode(
        &mut self,
        kind: Kind,
        arg: u8,
        index: u64,
        parts: &[&[u8]],
    ) -> Result<(u32, u32), Error> {
        let to_u32 = |bytes: u64| {
            u32::try_from(bytes).map_err(|_| invalid_input("write past the end of a log segment"))
        };
        let start = to_u32(self.written + self.buffer.len() as u64)?;
        let len = parts.iter().map(|part| part.len() as u64).sum();
        let header = Header { kind, arg, index, len: to_u32(len)?, synced: to_u32(self.synced)? };
        let codec = self.current()?.codec;
        codec.encode(header, parts, &mut self.buffer);
        Ok((start, to_u32(self.written + self.buffer.len() as u64)?))
    }

    /// Seals and syncs the current segment, which must happen before the next one is created.
    fn seal_segment(&mut self) -> Result<(), Error> {
        self.encode(Kind::Seal, 0, 0, &[])?;
        self.write()?;
        let result = self.current()?.file.sync();
        self.check_io("sync", result)
    }

    /// Starts a segment that can hold `bytes` of records, and writes its preamble: the base,
    /// purge and meta records that recovery needs once older segments are gone.
    fn start_segment(&mut self, bytes: usize) -> Result<(), Error> {
        let meta = self.contents.meta.clone();
        let purged = self.contents.purged.clone();
        let payloads = meta.values().chain(purged.as_ref().map(|(_, payload)| payload));
        let preamble_bytes: usize = payloads.map(|payload| record_bytes(payload.len())).sum();
        // Include the base and seal records.
        let needed = SEGMENT_HEADER_BYTES
            + (preamble_bytes + record_bytes(8) + record_bytes(0) + bytes) as u64;
        let sequence = self.contents.segments.current().map_or(0, |segment| segment.sequence) + 1;
        let result = self.pool.take(sequence, needed);
        let segment = self.record_failure(result)?;
        self.contents.segments.add(segment);
        (self.written, self.synced) = (SEGMENT_HEADER_BYTES, SEGMENT_HEADER_BYTES);
        self.put_base()?;
        if let Some((index, payload)) = &purged {
            self.encode(Kind::Purge, 0, *index, &[payload])?;
        }
        for (kind, payload) in &meta {
            self.encode(Kind::Meta, *kind, 0, &[payload])?;
        }
        Ok(())
    }

    fn put_base(&mut self) -> Result<(), Error> {
        match self.bounds() {
            Some((first, last)) => self.encode(Kind::Base, 1, last, &[&first.to_le_bytes()])?,
            None => self.encode(Kind::Base, 0, 0, &[])?,
        };
        Ok(())
    }

    /// Rewrites the preamble in case a crash truncated it. Recycling older segments is safe only if
    /// it is complete.
    fn rewrite_preamble(&mut self, is_blank: bool) -> Result<(), Error> {
        if is_blank {
            self.put_base()?;
        }
        if let Some((index, payload)) = self.contents.purged.clone() {
            self.put(Kind::Purge, 0, index, &[&payload])?;
        }
        for (kind, payload) in self.contents.meta.clone() {
            self.put(Kind::Meta, kind, 0, &[&payload])?;
        }
        Ok(())
    }

    fn recycle(&mut self) -> Result<(), Error> {
        for (sequence, bytes) in std::mem::take(&mut self.released) {
            let result = self.pool.recycle(sequence, bytes);
            self.record_failure(result)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
