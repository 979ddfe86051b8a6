//! Preallocation and recycling of segment files.
//!
//! | file | contents |
//! |---|---|
//! | `<sequence>.wal` | a segment in use; its header is synced before it gets this name |
//! | `<sequence>.free` | a purged segment waiting for reuse |
//! | `ahead.new` | a segment being preallocated |
//!
//! The rename of a purged file is synced before its header is overwritten. Otherwise a power loss
//! could leave the old name with the new header.

use std::{io, sync::Arc, thread::JoinHandle};

use super::{
    META_BYTES_MAX, Preallocation,
    record::{RecordCodec, SEGMENT_HEADER_BYTES, encode_segment_header},
    segments::Segment,
};
use crate::{
    Error,
    disk::{Disk, DiskFile},
};

/// Maximum number of purged segments kept for reuse. Each saves 64 MB of zero-filling.
const FREE_SEGMENTS_MAX: usize = 3;

/// Bytes zero-filled between syncs. Syncing the whole file at once would fill the disk queue and
/// delay syncs of the current segment.
const FILL_BYTES: u64 = 1 << 20;

const PREALLOC_FILE: &str = "ahead.new";
const WAL_SUFFIX: &str = ".wal";
const FREE_SUFFIX: &str = ".free";

pub(super) fn segment_name(sequence: u64) -> String {
    format!("{sequence:016x}{WAL_SUFFIX}")
}

/// Creates an [`Error::Corrupt`] for an offset in a segment.
pub(crate) fn corrupt_segment(
    dir: &str,
    sequence: u64,
    offset: u64,
    detail: impl Into<String>,
) -> Error {
    let subject = format!("log segment {dir}/{} at offset {offset}", segment_name(sequence));
    Error::Corrupt { subject, detail: detail.into() }
}

fn parse_sequence(name: &str, suffix: &str) -> Option<u64> {
    let digits = name.strip_suffix(suffix)?;
    if digits.len() != 16 { None } else { u64::from_str_radix(digits, 16).ok() }
}

type CreateResult = io::Result<Arc<dyn DiskFile>>;

/// A segment preallocation, finished or still running.
#[derive(Debug)]
enum PendingSegment {
    Ready(CreateResult),
    Thread(JoinHandle<CreateResult>),
}

#[derive(Debug)]
pub(super) struct SegmentPool {
    disk: Arc<dyn Disk>,
    segment_bytes: u64,
    preallocation: Preallocation,
    free: Vec<String>,
    pending: Option<PendingSegment>,
    /// Whether the directory has changed since it was last synced.
    dir_dirty: bool,
}

impl SegmentPool {
    /// Scans the directory. Returns the pool and the sorted sequence numbers of the segments in
    /// use.
    pub(super) fn open(
        disk: Arc<dyn Disk>,
        segment_bytes: u64,
        preallocation: Preallocation,
    ) -> Result<(Self, Vec<u64>), Error> {
        let (free, pending) = (Vec::new(), None);
        let mut pool = Self { disk, segment_bytes, preallocation, free, pending, dir_dirty: true };
        let names = pool.disk.list().map_err(|source| pool.error("list", source))?;
        let mut in_use = Vec::new();
        for name in names {
            if let Some(sequence) = parse_sequence(&name, WAL_SUFFIX) {
                in_use.push(sequence);
            } else if parse_sequence(&name, FREE_SUFFIX).is_some()
                && pool.free.len() < FREE_SEGMENTS_MAX
            {
                pool.free.push(name);
            } else if name == PREALLOC_FILE || name.ends_with(FREE_SUFFIX) {
                let removed = pool.disk.remove(&name);
                removed.map_err(|source| pool.error("remove unused segments in", source))?;
            }
        }
        if in_use.is_empty() {
            // A new log restarts at sequence 1, so leftover names could collide.
            for name in std::mem::take(&mut pool.free) {
                let removed = pool.disk.remove(&name);
                removed.map_err(|source| pool.error("remove unused segments in", source))?;
            }
        }
        in_use.sort_unstable();
        Ok((pool, in_use))
    }

    pub(super) fn disk(&self) -> &dyn Disk {
        &*self.disk
    }

    /// Returns the size of the free and preallocated segments.
    pub(super) fn spare_bytes(&self) -> u64 {
        let pending = usize::from(self.pending.is_some());
        (self.free.len() + pending) as u64 * self.segment_bytes
    }

    /// Starts preallocating a segment unless a spare exists. Errors are handled when the segment is
    /// needed.
    pub(super) fn prepare(&mut self) {
        if !self.free.is_empty() || self.pending.is_some() {
            return;
        }
        let (disk, bytes, preallocation) =
            (Arc::clone(&self.disk), self.segment_bytes, self.preallocation);
        self.pending = Some(if disk.allows_threads() {
            let task = move || preallocate(&*disk, bytes, preallocation);
            match std::thread::Builder::new().name("wal-ahead".to_owned()).spawn(task) {
                Ok(thread) => PendingSegment::Thread(thread),
                Err(error) => PendingSegment::Ready(Err(error)),
            }
        } else {
            PendingSegment::Ready(preallocate(&*disk, bytes, preallocation))
        });
    }

    /// Returns an empty segment of at least `bytes`, with its header and name synced.
    pub(super) fn take(&mut self, sequence: u64, bytes: u64) -> Result<Segment, Error> {
        let bytes = self.segment_bytes.max(bytes.next_multiple_of(SEGMENT_HEADER_BYTES));
        let result = self.take_file(bytes).and_then(|(name, file)| {
            let salt = self.disk.salt();
            file.write_at(&encode_segment_header(sequence, salt, bytes), 0)?;
            file.sync()?;
            self.disk.rename(&name, &segment_name(sequence))?;
            self.dir_dirty = true;
            self.sync_dir()?;
            Ok(Segment::new(file, sequence, RecordCodec::new(sequence, salt), bytes))
        });
        result.map_err(|source| self.create_error(sequence, bytes, source))
    }

    fn take_file(&mut self, bytes: u64) -> io::Result<(String, Arc<dyn DiskFile>)> {
        self.sync_dir()?;
        while bytes == self.segment_bytes
            && let Some(name) = self.free.pop()
        {
            let file = self.disk.open(&name)?;
            if file.len()? == bytes {
                return Ok((name, file));
            }
            self.disk.remove(&name)?;
        }
        let pending = match self.pending.take() {
            Some(PendingSegment::Ready(result)) => Some(result),
            Some(PendingSegment::Thread(thread)) => Some(
                thread
                    .join()
                    .unwrap_or_else(|_| Err(io::Error::other("preallocation thread panicked"))),
            ),
            None => None,
        };
        match pending {
            Some(Ok(file)) if bytes == self.segment_bytes => Ok((PREALLOC_FILE.to_owned(), file)),
            // There is no spare, it is too small, or preallocation failed. Space may have been
            // freed since.
            _ => preallocate(&*self.disk, bytes, self.preallocation)
                .map(|file| (PREALLOC_FILE.to_owned(), file)),
        }
    }

    /// Recycles or deletes a segment whose entries are durably purged.
    pub(super) fn recycle(&mut self, sequence: u64, bytes: u64) -> Result<(), Error> {
        let name = segment_name(sequence);
        let result = if bytes == self.segment_bytes && self.free.len() < FREE_SEGMENTS_MAX {
            let free = format!("{sequence:016x}{FREE_SUFFIX}");
            self.disk.rename(&name, &free).map(|()| self.free.push(free))
        } else {
            self.disk.remove(&name)
        };
        self.dir_dirty = true;
        result.map_err(|source| self.error("recycle segments in", source))
    }

    /// Joins the preallocation thread. Call this before unlocking the directory.
    pub(super) fn wait_for_preallocation(&mut self) {
        if let Some(PendingSegment::Thread(thread)) = self.pending.take() {
            drop(thread.join());
        }
    }

    /// Deletes the free and preallocated segments.
    pub(super) fn release_spare(&mut self) -> Result<(), Error> {
        let pending = match self.pending.take() {
            Some(PendingSegment::Thread(thread)) => thread.join().is_ok(),
            pending => pending.is_some(),
        };
        let mut names = std::mem::take(&mut self.free);
        names.extend(pending.then(|| PREALLOC_FILE.to_owned()));
        for name in names {
            match self.disk.remove(&name) {
                Err(source) if source.kind() != io::ErrorKind::NotFound => {
                    return Err(self.error("remove unused segments in", source));
                }
                _ => self.dir_dirty = true,
            }
        }
        Ok(())
    }

    pub(super) fn sync_dir(&mut self) -> io::Result<()> {
        if std::mem::take(&mut self.dir_dirty) {
            self.disk.sync()?;
        }
        Ok(())
    }

    pub(super) fn error(&self, action: &str, source: io::Error) -> Error {
        Error::Io { action: format!("{action} the log directory {}", self.disk.path()), source }
    }

    fn create_error(&self, sequence: u64, bytes: u64, source: io::Error) -> Error {
        let (name, path) = (segment_name(sequence), self.disk.path());
        let action = if source.kind() == io::ErrorKind::StorageFull {
            format!(
                "create log segment {name}: the disk holding {path} is full; free at least \
                 {bytes} bytes and restart this member"
            )
        } else {
            format!("create log segment {name} of {bytes} bytes in {path}")
        };
        Error::Io { action, source }
    }
}

impl Drop for SegmentPool {
    fn drop(&mut self) {
        self.wait_for_preallocation();
    }
}

/// Creates `ahead.new` and syncs its contents.
fn preallocate(disk: &dyn Disk, bytes: u64, preallocation: Preallocation) -> CreateResult {
    match disk.remove(PREALLOC_FILE) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let file = disk.create(PREALLOC_FILE)?;
    let result = match preallocation {
        Preallocation::Zeroed => fill(&*file, bytes),
        Preallocation::Reserved => file.reserve(bytes).and_then(|()| file.sync()),
    };
    if let Err(error) = result {
        // Free the space, but report the original error.
        drop(disk.remove(PREALLOC_FILE));
        return Err(error);
    }
    Ok(file)
}

fn fill(file: &dyn DiskFile, bytes: u64) -> io::Result<()> {
    let mut offset = 0;
    while offset < bytes {
        let end = bytes.min(offset + FILL_BYTES);
        file.zero_fill(offset, end)?;
        file.sync()?;
        offset = end;
    }
    Ok(())
}

/// Rejects a payload that is too large to copy into every segment.
pub(super) fn check_meta(payload: &[u8]) -> Result<(), Error> {
    let bytes = payload.len();
    if bytes > META_BYTES_MAX {
        return Err(invalid_input(format!(
            "write a meta record of {bytes} bytes: the limit is {META_BYTES_MAX}"
        )));
    }
    Ok(())
}

/// Creates the error for an invalid call. The log remains usable.
pub(super) fn invalid_input(action: impl Into<String>) -> Error {
    Error::Io { action: action.into(), source: io::ErrorKind::InvalidInput.into() }
}

/// Creates the error for a failure to lock the log directory.
pub(super) fn lock_error(disk: &dyn Disk, source: io::Error) -> Error {
    let path = disk.path();
    let action = if source.kind() == io::ErrorKind::WouldBlock {
        format!("lock the log directory {path}: in use by another process")
    } else {
        format!("lock the log directory {path}")
    };
    Error::Io { action, source }
}
