//! Log contents: all entries as write-ahead log records, and an in-memory cache of the newest.

use std::{collections::VecDeque, fmt::Debug, io, sync::Arc};

use bytes::Bytes;
use openraft::{entry::RaftEntry, storage::IOFlushed};
use parking_lot::Mutex;
use tokio::time::Instant;
use tripod_storage::log::Wal;

use super::{META_COMMITTED, lag::LagTracker};
use crate::{
    log::{applied::AppliedState, record},
    types::{Entry, LogId, Membership, Payload, TypeConfig, Vote},
};

/// Bytes read from disk at a time on a cache miss.
const READ_BYTES: usize = 4 << 20;

/// The write-ahead log and its in-memory state.
pub(super) struct LogRecords {
    /// `None` once closed: handles that outlive the member must not hold its files.
    pub(super) wal: Option<Wal>,
    pub(super) cache: Cache,
    pub(super) vote: Option<Vote>,
    pub(super) committed: Option<LogId>,
    pub(super) last: Option<LogId>,
    pub(super) purged: Option<LogId>,
    /// Callbacks of entries written but not synced.
    pub(super) callbacks: Vec<IOFlushed<TypeConfig>>,
    /// Set when entries were reported as flushed before they were synced.
    pub(super) needs_sync: bool,
    /// Append history since startup. Its readers do not wait for the disk.
    pub(super) lag_tracker: Arc<Mutex<LagTracker>>,
}

impl Debug for LogRecords {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LogRecords").field("last", &self.last).finish_non_exhaustive()
    }
}

impl LogRecords {
    pub(super) fn wal(&mut self) -> Result<&mut Wal, tripod_storage::Error> {
        self.wal.as_mut().ok_or_else(closed_error)
    }

    /// Returns the latest membership in the log, falling back to the applied one.
    pub(super) fn last_membership(
        &self,
        applied: &AppliedState,
    ) -> Result<Membership, LogReadError> {
        let mut latest = applied.membership.membership().clone();
        let next = applied.log_id.map_or(0, |log_id| log_id.index + 1);
        let (mut next_index, end) = (next, self.last.map_or(0, |last| last.index + 1));
        while next_index < end {
            let entries = self.entries(next_index, end, READ_BYTES)?;
            let Some(last) = entries.last() else { break };
            next_index = last.log_id.index + 1;
            for entry in entries {
                if let Payload::Membership(membership) = entry.payload {
                    latest = membership;
                }
            }
        }
        Ok(latest)
    }

    /// Returns the stored entries in `from..to`, up to about `bytes_max` but at least one.
    pub(super) fn entries(
        &self,
        from: u64,
        to: u64,
        bytes_max: usize,
    ) -> Result<Vec<Entry>, LogReadError> {
        let wal = self.wal.as_ref().ok_or_else(closed_error)?;
        let Some((first, last)) = wal.bounds() else { return Ok(Vec::new()) };
        let (mut next_index, to) = (from.max(first), to.min(last + 1));
        let mut entries = Vec::new();
        let mut bytes = 0;
        while next_index < to && (bytes < bytes_max || entries.is_empty()) {
            if let Some((entry, len)) = self.cache.get(next_index) {
                bytes += len;
                entries.push(entry.clone());
                next_index += 1;
                continue;
            }
            let end = self.cache.first().map_or(to, |first| first.max(next_index + 1).min(to));
            let records = wal.read(next_index, end, READ_BYTES.min(bytes_max - bytes).max(1))?;
            if records.is_empty() {
                return Err(LogReadError::MissingEntry(next_index));
            }
            for record in records {
                bytes += record.payload.len();
                let entry = record::decode(record.payload)?;
                if entry.log_id.index != next_index || record.index != next_index {
                    return Err(LogReadError::MissingEntry(next_index));
                }
                entries.push(entry);
                next_index += 1;
            }
        }
        Ok(entries)
    }

    /// Writes entries to the file and the cache without syncing. The committed log ID is written
    /// along with them, because a separate write would write the same page twice.
    pub(super) fn append(
        &mut self,
        entries: impl IntoIterator<Item = Entry>,
    ) -> Result<AppendSummary, tripod_storage::Error> {
        let entries: Vec<_> =
            entries.into_iter().map(|entry| (record::encode(&entry), entry)).collect();
        let committed = self.committed.map(log_id_record);
        let sizes = entries.iter().map(|(record, _)| record.len());
        self.wal()?.reserve(sizes.chain(committed.as_ref().map(Bytes::len)))?;
        if let Some(committed) = committed {
            self.wal()?.set_meta(META_COMMITTED, &committed)?;
        }
        let mut written = AppendSummary::default();
        let mut writes = 0;
        for (record, entry) in entries {
            written.bytes += record.len() as u64;
            if let Payload::Normal(batch) = &entry.payload {
                writes += batch.len() as u64;
            }
            written.changes_membership |= matches!(entry.payload, Payload::Membership(_));
            self.wal()?.append(entry.log_id.index, &[&record.header, &record.payload])?;
            self.last = Some(entry.log_id);
            self.cache.push(entry, record.len());
        }
        self.wal()?.write()?;
        if let Some(last) = self.last {
            self.lag_tracker.lock().record_append(
                last.index,
                writes,
                written.bytes,
                Instant::now(),
            );
        }
        Ok(written)
    }

    pub(super) fn size_bytes(&self) -> u64 {
        self.wal.as_ref().map_or(0, Wal::size_bytes)
    }

    /// Purges records up to `log_id`, except those that are not yet durable in the engine.
    pub(super) fn purge(&mut self, log_id: LogId, durable_next: u64) -> Result<(), LogReadError> {
        let mut up_to = log_id;
        if up_to.index >= durable_next {
            // Unexpected: openraft normally purges only entries that are durable in the engine.
            let Some(index) = durable_next.checked_sub(1) else { return Ok(()) };
            let Some(entry) = self.entries(index, index + 1, 1)?.pop() else { return Ok(()) };
            tracing::warn!(requested = %log_id, kept_from = durable_next, "purging fewer log entries than requested");
            up_to = entry.log_id;
        }
        if self.purged >= Some(up_to) {
            return Ok(());
        }
        self.wal()?.purge_to(up_to.index, &log_id_record(up_to))?;
        self.cache.purge_to(up_to.index);
        self.purged = Some(up_to);
        self.last = self.last.max(Some(up_to));
        tracing::info!(compact_index = up_to.index, "compacted Raft logs");
        Ok(())
    }
}

/// Summary of one append.
#[derive(Default)]
pub(super) struct AppendSummary {
    /// Total size of the records.
    pub(super) bytes: u64,
    /// Whether any entry is a membership change.
    pub(super) changes_membership: bool,
}

/// A failure to read log entries. Always fatal.
#[derive(Debug, thiserror::Error)]
pub(super) enum LogReadError {
    #[error(transparent)]
    Storage(#[from] tripod_storage::Error),
    #[error(transparent)]
    Record(#[from] record::MalformedRecord),
    #[error("log entry {0} is missing")]
    MissingEntry(u64),
}

/// Returns the error for operations on a closed log.
fn closed_error() -> tripod_storage::Error {
    let source = io::Error::other("this member has stopped");
    tripod_storage::Error::Io { action: "access the log".into(), source }
}

/// Encodes a log ID as a header-only record, for `record::decode_log_id`.
pub(super) fn log_id_record(log_id: LogId) -> Bytes {
    let entry = Entry::new(log_id, Payload::Blank);
    Bytes::copy_from_slice(&record::encode(&entry).header)
}

/// A size-bounded cache of the newest entries, with no gaps.
#[derive(Debug, Default)]
pub(super) struct Cache {
    entries: VecDeque<(Entry, usize)>,
    bytes: usize,
    bytes_max: usize,
}

impl Cache {
    /// Creates an empty cache that holds about `bytes_max` bytes.
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { bytes_max, ..Self::default() }
    }

    fn first(&self) -> Option<u64> {
        self.entries.front().map(|(entry, _)| entry.log_id.index)
    }

    fn push(&mut self, entry: Entry, bytes: usize) {
        self.bytes += bytes;
        self.entries.push_back((entry, bytes));
        while self.bytes > self.bytes_max && self.entries.len() > 1 {
            self.pop_front();
        }
    }

    fn pop_front(&mut self) {
        if let Some((_, bytes)) = self.entries.pop_front() {
            self.bytes -= bytes;
        }
    }

    pub(super) fn truncate_after(&mut self, index: Option<u64>) {
        while self.entries.back().is_some_and(|(entry, _)| Some(entry.log_id.index) > index) {
            let (_, bytes) = self.entries.pop_back().expect("checked above");
            self.bytes -= bytes;
        }
    }

    fn purge_to(&mut self, index: u64) {
        while self.first().is_some_and(|first| first <= index) {
            self.pop_front();
        }
    }

    fn get(&self, index: u64) -> Option<&(Entry, usize)> {
        let offset = index.checked_sub(self.first()?)?;
        self.entries.get(usize::try_from(offset).ok()?)
    }
}
