//! Rebuilds the log from its segments after a shutdown or crash.
//!
//! The segments in use are the contiguous run that ends at the highest sequence number. Segments
//! before a gap are assumed to be purged ones whose removal was interrupted. A final check confirms
//! this: every entry that was neither purged nor truncated must have been found.

use std::{collections::BTreeMap, ops::Range, sync::Arc};

use bytes::Bytes;

use super::{
    Digest, EntryVisitor, Position, payload_offset,
    pool::{SegmentPool, corrupt_segment, segment_name},
    record::{Header, Kind, RECORD_HEADER_BYTES, SEGMENT_HEADER_BYTES},
    scan::{Record, Scanner, Tail},
    segments::{Segment, Segments},
    watermark::SyncedPosition,
};
use crate::{
    Error,
    disk::{Disk, DiskFile},
};

/// Bytes rewritten or zeroed at a time.
const CHUNK_BYTES: usize = 1 << 20;
/// Ends the names of the files with dropped records, of which the newest are kept.
const DROPPED_SUFFIX: &str = ".dropped";
const DROPPED_FILES_MAX: usize = 16;

/// The in-memory state of a log: its entry index, last purge and meta records.
#[derive(Debug, Default)]
pub(super) struct Contents {
    pub(super) segments: Segments,
    pub(super) purged: Option<(u64, Bytes)>,
    pub(super) meta: BTreeMap<u8, Bytes>,
}

/// A recovered log, ready for appends.
#[derive(Debug)]
pub(super) struct Recovered {
    pub(super) contents: Contents,
    /// Append offset in the last segment, or `None` if it is sealed or there are no segments.
    pub(super) end: Option<u64>,
    /// Sequence and length of segments to be recycled.
    pub(super) recycle: Vec<(u64, u64)>,
}

impl Contents {
    /// Returns the index that must be appended next, or `None` if any index is allowed.
    pub(super) fn next_index(&self) -> Option<u64> {
        let last = self.segments.bounds().map(|(_, last)| last);
        last.or(self.purged.as_ref().map(|(index, _)| *index)).map(|last| last.saturating_add(1))
    }

    /// Records a purge and returns the segments left without live entries.
    pub(super) fn purge_to(&mut self, index: u64, payload: Bytes) -> Vec<Segment> {
        self.purged = Some((index, payload));
        self.segments.purge_to(index)
    }
}

#[derive(Debug, Default)]
struct Replay {
    /// The log's directory, for messages.
    dir: String,
    contents: Contents,
    /// First and last index of the live entries that precede the replayed segments.
    missing: Option<(u64, u64)>,
    /// Sequence number and size of the segments without live entries.
    released: Vec<(u64, u64)>,
    /// Highest synced offset recorded in the current segment.
    synced: u32,
}

/// Replays all segments and prepares the last one for appends.
pub(super) fn recover(
    pool: &mut SegmentPool,
    sequences: &[u64],
    watermark: Option<SyncedPosition>,
    keeps_dropped: bool,
    visitor: EntryVisitor<'_>,
) -> Result<Recovered, Error> {
    let mut from = sequences.len().saturating_sub(1);
    while from > 0 && sequences[from - 1].checked_add(1) == Some(sequences[from]) {
        from -= 1;
    }
    let (leftover, in_use) = sequences.split_at(from);
    let mut replay = Replay { dir: pool.disk().path(), ..Replay::default() };
    let mut end = None;
    let digests = Digest::list(pool.disk()).map_err(|source| pool.error("list", source))?;
    for (position, &sequence) in in_use.iter().enumerate() {
        let is_last = position + 1 == in_use.len();
        let name = segment_name(sequence);
        let io_error = |source| Error::Io { action: format!("read log segment {name}"), source };
        let file = pool.disk().open(&name).map_err(io_error)?;
        let has_digest = !is_last && digests.binary_search(&sequence).is_ok();
        let digest = has_digest.then(|| Digest::load(pool.disk(), sequence, &*file)).flatten();
        let tail =
            replay.replay_segment(sequence, &file, digest.as_ref(), position == 0, visitor)?;
        let lost = watermark
            .is_some_and(|watermark| watermark.sequence == sequence && watermark.offset > tail.end);
        if tail.corrupt || lost || !(tail.sealed || is_last) {
            return Err(corrupt_segment(
                &replay.dir,
                sequence,
                tail.end,
                "record failed verification",
            ));
        }
        if is_last {
            if keeps_dropped && !tail.stale.is_empty() {
                // A full disk must not keep the member from starting after a crash.
                let kept = keep_dropped(pool.disk(), &*file, &tail)
                    .unwrap_or_else(|error| format!("nowhere: {error}"));
                tracing::warn!(
                    segment = name,
                    offset = tail.end,
                    kept,
                    "dropped damaged records from the end of the log; an interrupted write leaves \
                     such, but if the disk has damaged them, they may have been acknowledged"
                );
            }
            repair_tail(&*file, &tail, replay.synced).map_err(|source| Error::Io {
                action: format!("repair the tail of log segment {name}"),
                source,
            })?;
            end = (!tail.sealed).then_some(tail.end);
        }
    }
    // If the log had only segment 1 and lost it, start an empty log: the owner decides whether it
    // can be refilled, and the lost file can still be restored over the new one. That does not work
    // for later segments.
    if let Some(watermark) = watermark
        && watermark.sequence > in_use.last().copied().unwrap_or(1)
    {
        return Err(corrupt_segment(&replay.dir, watermark.sequence, 0, "the file is missing"));
    }
    if let Some((first, last)) = replay.missing {
        return Err(Error::Corrupt {
            subject: format!("the log in {}", pool.disk().path()),
            detail: format!("entries {first} to {last} not found; a segment file is missing"),
        });
    }
    pool.sync_dir().map_err(|source| pool.error("sync", source))?;
    let mut recycle = replay.released;
    for &sequence in leftover {
        let bytes = pool.disk().open(&segment_name(sequence)).and_then(|file| file.len());
        recycle.push((sequence, bytes.map_err(|source| pool.error("read", source))?));
    }
    Ok(Recovered { contents: replay.contents, end, recycle })
}

/// Copies the bytes after the valid records to a new file, and returns its path.
fn keep_dropped(disk: &dyn Disk, segment: &dyn DiskFile, tail: &Tail) -> std::io::Result<String> {
    let number = |name: &String| name.strip_suffix(DROPPED_SUFFIX)?.parse::<u64>().ok();
    let earlier: Vec<String> = disk.list()?.into_iter().filter(|it| number(it).is_some()).collect();
    let next = earlier.last().and_then(number).map_or(1, |last| last.saturating_add(1));
    let name = format!("{next:08}{DROPPED_SUFFIX}");
    let file = disk.create(&name)?;
    copy(segment, tail.end..tail.stale_end, &*file, 0)?;
    file.sync()?;
    earlier.iter().rev().skip(DROPPED_FILES_MAX - 1).try_for_each(|name| disk.remove(name))?;
    disk.sync()?;
    Ok(format!("{}/{name}", disk.path()))
}

fn copy(from: &dyn DiskFile, range: Range<u64>, to: &dyn DiskFile, at: u64) -> std::io::Result<()> {
    let mut bytes = Vec::new();
    for offset in range.clone().step_by(CHUNK_BYTES) {
        bytes
            .resize(usize::try_from(range.end - offset).unwrap_or(CHUNK_BYTES).min(CHUNK_BYTES), 0);
        from.read_at(&mut bytes, offset)?;
        to.write_at(&bytes, at + offset - range.start)?;
    }
    Ok(())
}

/// Makes the tail on disk match the recovered state.
///
/// Erases the headers of unacknowledged records past the end. Otherwise an intact one could later
/// line up with a new tail, and a later write of the same bytes could complete a torn one. Also
/// rewrites data not known to be synced: after a failed sync it may exist only in page cache pages
/// that are marked clean.
fn repair_tail(file: &dyn DiskFile, tail: &Tail, synced: u32) -> std::io::Result<()> {
    for &offset in &tail.stale {
        file.write_at(&[0; RECORD_HEADER_BYTES], offset)?;
    }
    let offset = u64::from(synced).max(SEGMENT_HEADER_BYTES);
    copy(file, offset..tail.end, file, offset)?;
    file.sync()
}

impl Replay {
    /// Replays one segment, from its digest if it has one, and returns its tail.
    fn replay_segment(
        &mut self,
        sequence: u64,
        file: &Arc<dyn DiskFile>,
        digest: Option<&Digest>,
        is_first: bool,
        visitor: EntryVisitor<'_>,
    ) -> Result<Tail, Error> {
        let dir = self.dir.clone();
        let corrupt = |offset, detail: String| corrupt_segment(&dir, sequence, offset, detail);
        let io_error = |source| Error::Io {
            action: format!("read log segment {}", segment_name(sequence)),
            source,
        };
        let opened = Scanner::open(&**file).map_err(io_error)?;
        let mut scanner = opened.map_err(|detail| corrupt(0, detail))?;
        if scanner.sequence() != sequence {
            let detail = format!("header belongs to segment {}", scanner.sequence());
            return Err(corrupt(0, detail));
        }
        let (codec, bytes) = (scanner.codec(), scanner.file_bytes());
        self.contents.segments.add(Segment::new(Arc::clone(file), sequence, codec, bytes));
        self.synced = 0;
        let mut records = 0_u64;
        let mut digested = digest.map(Digest::records);
        while let Some(record) = match &mut digested {
            Some(digested) => digested.next(),
            None => scanner.next().map_err(io_error)?,
        } {
            let offset = u64::from(record.offset);
            if (record.header.kind == Kind::Base) != (records == 0) {
                return Err(corrupt(offset, "missing or misplaced base record".to_owned()));
            }
            self.replay_record(&record, is_first).map_err(|detail| corrupt(offset, detail))?;
            if record.header.kind == Kind::Entry {
                let position =
                    Position { segment: sequence, offset: payload_offset(record.offset) };
                visitor(record.header.index, position, record.payload, record.header.len as usize)
                    .map_err(|detail| corrupt(offset, detail))?;
            }
            self.synced = self.synced.max(record.header.synced);
            records += 1;
            if record.header.kind == Kind::Seal {
                let end = u64::from(record.end);
                return Ok(Tail {
                    end,
                    stale: Vec::new(),
                    stale_end: end,
                    corrupt: false,
                    sealed: true,
                });
            }
        }
        if is_first && records == 0 && sequence != 1 {
            let detail = "no base record, and earlier segments are missing";
            return Err(corrupt(SEGMENT_HEADER_BYTES, detail.to_owned()));
        }
        scanner.tail().map_err(io_error)
    }

    /// Replays one record. The error describes any inconsistency.
    fn replay_record(&mut self, record: &Record<'_>, is_first: bool) -> Result<(), String> {
        let Header { kind, arg, index, .. } = record.header;
        match kind {
            Kind::Entry => self.replay_entry(index, record)?,
            Kind::Meta => {
                self.contents.meta.insert(arg, Bytes::copy_from_slice(record.payload));
            }
            Kind::Truncate => {
                let keep = record.optional_index();
                self.contents.segments.truncate_after(keep);
                let truncate = |(first, last): (u64, u64)| {
                    keep.filter(|&keep| keep >= first).map(|keep| (first, last.min(keep)))
                };
                self.missing = self.missing.and_then(truncate);
            }
            Kind::Purge => {
                // Any segments released here were purged but not yet removed.
                let payload = Bytes::copy_from_slice(record.payload);
                let released = self.contents.purge_to(index, payload);
                self.released.extend(released.iter().map(|s| (s.sequence, s.file_bytes)));
                let purge = |(first, last): (u64, u64)| {
                    (last > index).then(|| (first.max(index + 1), last))
                };
                self.missing = self.missing.and_then(purge);
            }
            Kind::Base => {
                let claimed = record.bounds().ok_or("malformed base record")?;
                let known = match (self.missing, self.contents.segments.bounds()) {
                    (Some((first, _)), Some((_, last))) => Some((first, last)),
                    (missing, present) => present.or(missing),
                };
                if is_first {
                    self.missing = claimed;
                } else if known != claimed {
                    return Err(format!(
                        "base record has entry range {claimed:?}, expected {known:?}"
                    ));
                }
            }
            Kind::Seal => {}
        }
        Ok(())
    }

    fn replay_entry(&mut self, index: u64, record: &Record<'_>) -> Result<(), String> {
        let next = match (self.contents.segments.bounds(), self.missing) {
            (None, Some((_, last))) => Some(last.saturating_add(1)),
            _ => self.contents.next_index(),
        };
        if next.is_some_and(|next| next != index) || index == u64::MAX {
            return Err(format!("found entry {index}, expected {next:?}"));
        }
        self.contents.segments.push(index, record.offset, record.end);
        Ok(())
    }
}

/// Validates a single segment as if it were the first of a log, without modifying it.
#[cfg(any(test, feature = "testing"))]
pub(super) fn check_segment(sequence: u64, file: &Arc<dyn DiskFile>) -> Result<(), Error> {
    Replay::default().replay_segment(sequence, file, None, true, &mut |_, _, _, _| Ok(())).map(drop)
}
