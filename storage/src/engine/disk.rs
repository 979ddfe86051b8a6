//! The on-disk engine: a log stores all pairs, and an index maps keys to locations in the log.
//!
//! ```text
//! DIR/<sequence>.wal    the log, one entry per batch unless it is too large (see `batch`)
//! DIR/<sequence>.digest what startup needs of an older segment (see `digests`)
//! DIR/index-*           the index, rebuilt at every startup
//! ```
//! Invariants:
//! - the log is the source of truth. Startup rebuilds the index from it, or from digests of it;
//! - every value is checksummed when read;
//! - the newest entry for a key wins. Entries are purged only from the front, and only when they
//!   hold no live value, so a delete is never purged before the value it deleted;
//! - each entry belongs to a keyspace, identified by its generation. A single meta record selects
//!   the active generation, which makes installing a snapshot atomic.
//!
//! Garbage collection: while more than half of the log is garbage, each write also relocates some
//! live pairs from the oldest entries to the end of the log.

mod batch;
mod digests;
mod index;
mod memory_index;
mod replacement;
mod replay;
mod store;
mod usage;
mod writer;

use std::{
    collections::BTreeMap,
    ops::Bound,
    path::Path,
    sync::{
        Arc, Mutex, PoisonError, RwLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use bytes::Bytes;

use self::{
    digests::{OutlineReader, RECENT_SEGMENTS},
    index::{Index, IndexUpdate, Indexes, Location, SledIndexes},
    memory_index::MemoryIndexes,
    replacement::DiskReplacement,
    replay::Replay,
    usage::LogUsage,
    writer::Writer,
};
use super::{
    Bounds, Engine, HistoryVisitor, Replacement, Scrubbed, Stored, WriteBatch, for_each_row,
    is_empty_range,
};
use crate::{
    Error,
    disk::{DirDisk, Disk, DiskFile},
    keys::{HISTORY, corrupt},
    log::{ENTRY_BYTES_MAX, Position, Preallocation, Wal, WalOptions, corrupt_segment},
};

/// Production sizes. An empty store occupies one segment.
const SIZES: Sizes = Sizes {
    segment_bytes: 8 << 20,
    garbage_bytes: 32 << 20,
    entry_bytes_max: ENTRY_BYTES_MAX,
    part_bytes: 64 << 20,
};
/// The meta record holding the active generation, which defaults to 0.
const META_GENERATION: u8 = 1;
/// Bytes of old entries that each write may relocate, in addition to twice its own size.
const RELOCATE_BYTES: u64 = 256 << 10;
/// Maximum bytes of old entries relocated in one step.
const RELOCATE_STEP_BYTES: u64 = 1 << 20;
/// Bytes relocated between syncs during defragmentation.
const SYNC_BYTES: u64 = 64 << 20;
/// Maximum number of attempts to read a value that is being relocated concurrently.
const LOOKUPS_MAX: usize = 1000;
/// Page size for reading the index.
const LOCATIONS_PER_SCAN: usize = 1024;

/// A log-structured [`Engine`] in a member's data directory, with sled as a disposable index.
#[derive(Debug)]
pub struct DiskEngine {
    store: Arc<Store>,
    keyspace: RwLock<Arc<KeySpace>>,
    /// False for a staged replacement, which a restart would discard.
    is_active: bool,
}

/// How a [`DiskEngine`] uses its directory. Any options can open any store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskOptions {
    /// Size of a segment file in bytes. Garbage may exceed the live data by four of them.
    pub segment_bytes: u64,
    /// Whether the index stays in memory instead of in sled.
    pub has_memory_index: bool,
}

impl Default for DiskOptions {
    fn default() -> Self {
        Self { segment_bytes: SIZES.segment_bytes, has_memory_index: false }
    }
}

#[derive(Clone, Copy, Debug)]
struct Sizes {
    /// Size of a log segment.
    segment_bytes: u64,
    /// Amount by which garbage may exceed live data before it is collected.
    garbage_bytes: u64,
    /// Size above which a batch is written in parts.
    entry_bytes_max: usize,
    /// Size of those parts.
    part_bytes: usize,
}

/// The pairs of one generation. Its index is removed when the last reference is dropped.
#[derive(Debug)]
struct KeySpace {
    generation: u64,
    index: Arc<dyn Index>,
    indexes: Arc<dyn Indexes>,
}

impl KeySpace {
    fn empty(generation: u64, indexes: &Arc<dyn Indexes>) -> Result<Self, Error> {
        Ok(Self { generation, index: indexes.create(generation)?, indexes: indexes.clone() })
    }
}

impl Drop for KeySpace {
    fn drop(&mut self) {
        if let Err(error) = self.indexes.remove(self.generation) {
            tracing::warn!(%error, "failed to remove unused index; it will be removed at the next startup");
        }
    }
}

/// State shared by all keyspaces.
#[derive(Debug)]
struct Store {
    disk: Arc<dyn Disk>,
    dir: String,
    sizes: Sizes,
    indexes: Arc<dyn Indexes>,
    /// Held while waiting for `writer`, so that a defragmentation cannot keep taking that back.
    turn: Mutex<()>,
    writer: Mutex<Writer>,
    /// The log's segments, for readers.
    files: RwLock<BTreeMap<u64, Arc<dyn DiskFile>>>,
    bytes: AtomicU64,
    has_found_corruption: AtomicBool,
}

/// The value locations of one keyspace, collected during replay.
type Locations = BTreeMap<Vec<u8>, Location>;

impl DiskEngine {
    /// Opens the store in `dir`, creating it if needed. Reads and verifies the newest segments, and
    /// the digests of the others. [`Engine::scrub`] verifies those.
    ///
    /// # Errors
    /// Returns [`Error::Corrupt`] with the file and offset of any corruption, [`Error::Io`] if the
    /// store is locked or I/O fails, and [`Error::Engine`] if the index cannot be created.
    pub fn open(dir: &Path) -> Result<Self, Error> {
        Self::open_with(dir, DiskOptions::default())
    }

    /// Like [`DiskEngine::open`], with other options.
    ///
    /// # Errors
    /// Same as [`DiskEngine::open`].
    pub fn open_with(dir: &Path, options: DiskOptions) -> Result<Self, Error> {
        let DiskOptions { segment_bytes, has_memory_index } = options;
        let disk = DirDisk::open(dir).map_err(|source| Error::Io {
            action: format!("open the store in {}", dir.display()),
            source,
        })?;
        let salt = disk.salt();
        let open_indexes = |dir: &str| -> Result<Arc<dyn Indexes>, Error> {
            if has_memory_index {
                return Ok(Arc::new(MemoryIndexes));
            }
            Ok(Arc::new(SledIndexes::open(dir, salt)?))
        };
        let sizes = Sizes { segment_bytes, garbage_bytes: 4 * segment_bytes, ..SIZES };
        Self::open_in(Arc::new(disk), sizes, open_indexes)
    }

    /// Like [`DiskEngine::open`], with a custom disk and index. `open_indexes` runs after the log
    /// is locked.
    fn open_in(
        disk: Arc<dyn Disk>,
        sizes: Sizes,
        open_indexes: impl FnOnce(&str) -> Result<Arc<dyn Indexes>, Error>,
    ) -> Result<Self, Error> {
        let dir = disk.path();
        let options = WalOptions {
            segment_bytes: sizes.segment_bytes,
            preallocation: Preallocation::Reserved,
            keeps_dropped: false,
        };
        let mut replay = Replay::default();
        let log = Wal::open_with_visitor(
            disk.clone(),
            options,
            &mut |index, position, payload, bytes| {
                replay.apply_entry(index, position, payload, bytes)
            },
        )?;
        let generation = match log.meta(META_GENERATION) {
            None => 0,
            Some(bytes) => u64::from_le_bytes((&bytes[..]).try_into().map_err(|_| {
                corrupt(format!("the store in {dir}"), "malformed generation record")
            })?),
        };
        let locations = replay.keyspaces.remove(&generation).unwrap_or_default();
        let next_generation =
            replay.keyspaces.last_key_value().map_or(0, |(last, _)| *last).max(generation) + 1;
        drop(replay.keyspaces);
        let mut usage = replay.usage.unwrap_or_else(|| {
            LogUsage::starting_at(log.purged().map_or(1, |(index, _)| index + 1))
        });
        let indexes = open_indexes(&dir)?;
        let keyspace = KeySpace::empty(generation, &indexes)?;
        for (key, location) in &locations {
            let is_tracked = usage.add_live(location.entry, pair_bytes(key, location.len));
            let is_purged = log.purged().is_some_and(|(purged, _)| location.entry <= purged);
            if !is_tracked || is_purged {
                let detail = format!("entry {} was purged but is still referenced", location.entry);
                return Err(corrupt(format!("the store in {dir}"), detail));
            }
        }
        let locations: Vec<IndexUpdate> =
            locations.into_iter().map(|(key, location)| (key, Some(location))).collect();
        keyspace.index.write(&locations)?;
        let keyspace = Arc::new(keyspace);
        let keyspaces = BTreeMap::from([(generation, keyspace.clone())]);
        let (first, last) = first_and_last(log.segments().map(|(it, _)| it)).unwrap_or_default();
        let next_digest = last.saturating_sub(RECENT_SEGMENTS) + 1;
        let writer = Writer { log, usage, keyspaces, next_generation, next_digest };
        let store = Store {
            disk,
            turn: Mutex::new(()),
            dir,
            sizes,
            indexes,
            files: RwLock::new(writer.files()),
            bytes: AtomicU64::new(0),
            has_found_corruption: AtomicBool::new(false),
            writer: Mutex::new(writer),
        };
        // One that is left behind only takes space.
        let _ = store.remove_digests(|sequence| sequence < first);
        store.purge_dead(&mut store.writer())?;
        Ok(Self { store: Arc::new(store), keyspace: RwLock::new(keyspace), is_active: true })
    }

    fn keyspace(&self) -> Arc<KeySpace> {
        self.keyspace.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Replaces the current keyspace with `next` and waits until the switch is durable.
    fn activate(&self, next: Arc<KeySpace>) -> Result<(), Error> {
        let mut writer = self.store.writer();
        if self.is_active {
            writer.log.set_meta(META_GENERATION, &next.generation.to_le_bytes())?;
            writer.sync()?;
        }
        let previous = {
            let mut keyspace = self.keyspace.write().unwrap_or_else(PoisonError::into_inner);
            std::mem::replace(&mut *keyspace, next)
        };
        self.store.discard(&mut writer, previous.generation)
    }

    /// Runs `read` on the current keyspace. Retries on error if the keyspace was replaced
    /// concurrently, because its data may have been purged.
    fn read<T>(&self, read: impl Fn(&KeySpace) -> Result<T, Error>) -> Result<T, Error> {
        loop {
            let keyspace = self.keyspace();
            match read(&keyspace) {
                Err(_) if self.keyspace().generation != keyspace.generation => {}
                result => return result,
            }
        }
    }

    /// Reads the value of `key` from `location`, following any concurrent relocation.
    fn read_value(
        &self,
        keyspace: &KeySpace,
        key: &[u8],
        mut location: Location,
    ) -> Result<Option<Bytes>, Error> {
        for _ in 0..LOOKUPS_MAX {
            if let Some(value) = self.store.read(location)? {
                return Ok(Some(value));
            }
            // Either the value was relocated and its segment recycled, or it is corrupt.
            match keyspace.index.get(key)? {
                None => return Ok(None),
                Some(current) if current == location => break,
                Some(current) => location = current,
            }
        }
        let detail = "value checksum mismatch";
        let error =
            corrupt_segment(&self.store.dir, location.segment, location.offset.into(), detail);
        let is_replaced = self.keyspace().generation != keyspace.generation;
        Err(if is_replaced { error } else { self.store.noting_corruption(error) })
    }
}

fn locate(entry: u64, position: Position, extent: batch::Extent) -> Location {
    let batch::Extent { offset, len, crc } = extent;
    // A segment is at most 4 GiB long.
    Location {
        entry,
        segment: position.segment,
        offset: position.offset.saturating_add(offset),
        len,
        crc,
    }
}

fn pair_bytes(key: &[u8], value_len: u32) -> u64 {
    key.len() as u64 + u64::from(value_len)
}

fn first_and_last(mut sequences: impl DoubleEndedIterator<Item = u64>) -> Option<(u64, u64)> {
    let first = sequences.next()?;
    Some((first, sequences.next_back().unwrap_or(first)))
}

impl Engine for DiskEngine {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        self.read(|keyspace| match keyspace.index.get(key)? {
            Some(location) => self.read_value(keyspace, key, location),
            None => Ok(None),
        })
    }

    fn scan(
        &self,
        range: (Bound<&[u8]>, Bound<&[u8]>),
        limit: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, Error> {
        if is_empty_range(&range) || limit == 0 {
            return Ok(Vec::new());
        }
        self.read(|keyspace| {
            let mut pairs = Vec::new();
            let mut from = range.0.map(<[u8]>::to_vec);
            loop {
                let rest = (from.as_ref().map(Vec::as_slice), range.1);
                let page = keyspace.index.scan(rest, limit - pairs.len())?;
                let is_last = page.len() < limit - pairs.len();
                let last = page.last().map(|(key, _)| key.to_vec());
                for (key, location) in page {
                    if let Some(value) = self.read_value(keyspace, &key, location)? {
                        pairs.push((key, value));
                    }
                }
                // Concurrent deletes can leave the page short. Continue until it is full or the
                // range ends.
                match last.filter(|_| !is_last && pairs.len() < limit) {
                    Some(last) => from = Bound::Excluded(last),
                    None => return Ok(pairs),
                }
            }
        })
    }

    fn last_at_or_below(&self, key: &[u8]) -> Result<Option<(Bytes, Bytes)>, Error> {
        self.read(|keyspace| {
            while let Some((last_key, location)) = keyspace.index.last_at_or_below(key)? {
                // If the key was deleted concurrently, retry to find its predecessor.
                if let Some(value) = self.read_value(keyspace, &last_key, location)? {
                    return Ok(Some((last_key, value)));
                }
            }
            Ok(None)
        })
    }

    fn write(&self, batch: WriteBatch) -> Result<(), Error> {
        let changes: BTreeMap<_, _> = batch.writes.into_iter().collect();
        let mut writer = self.store.writer();
        let keyspace = self.keyspace();
        let written = self.store.append(&mut writer, &keyspace, changes.into_iter().collect())?;
        self.store.purge_dead(&mut writer)?;
        let mut budget = RELOCATE_BYTES + 2 * written;
        while budget > 0 && writer.usage.needs_gc(self.store.sizes.garbage_bytes) {
            let last = writer.usage.next_index();
            let moved =
                self.store.relocate_oldest(&mut writer, last, budget.min(RELOCATE_STEP_BYTES))?;
            budget = budget.saturating_sub(moved.max(1));
        }
        let (first, last) =
            first_and_last(writer.log.segments().map(|(it, _)| it)).unwrap_or_default();
        let due = writer.next_digest.max(first)..last.saturating_sub(RECENT_SEGMENTS) + 1;
        writer.next_digest = due.end;
        drop(writer);
        for error in due.filter_map(|sequence| self.store.scrub(sequence)?.error) {
            tracing::error!(%error, "failed to verify a segment of the store");
        }
        Ok(())
    }

    fn visit_history(&self, visit: HistoryVisitor<'_>) -> Result<(), Error> {
        let (keyspace, mut outlines) = (self.keyspace(), OutlineReader::new(&self.store));
        let scan = |range: Bounds<'_>| keyspace.index.scan(range, LOCATIONS_PER_SCAN);
        for_each_row(HISTORY, scan, |key, location| match outlines.get(location) {
            Some(outline) => visit(key, Stored::Outline(outline)),
            None => {
                let value = self.read_value(&keyspace, key, location)?;
                value.map_or(Ok(()), |value| visit(key, Stored::Value(value)))
            }
        })
    }

    fn take_corruption(&self) -> bool {
        self.store.has_found_corruption.swap(false, Ordering::Relaxed)
    }

    fn scrub(&self, position: u64) -> Option<Scrubbed> {
        self.store.scrub(position)
    }

    fn sync(&self) -> Result<(), Error> {
        self.store.writer().sync()
    }

    /// Returns the size of all entries, including garbage but excluding preallocated space.
    fn size_bytes(&self) -> Result<u64, Error> {
        Ok(self.store.bytes.load(Ordering::Relaxed))
    }

    fn clear(&self) -> Result<(), Error> {
        let next = self.store.new_keyspace(&mut self.store.writer())?;
        self.activate(next)
    }

    fn defragment(&self) -> Result<(), Error> {
        let last = self.store.writer().usage.next_index().saturating_sub(1);
        let mut unsynced = 0;
        loop {
            // Lock per step so that writes can interleave.
            let mut writer = self.store.writer();
            let has_more = writer.usage.oldest().is_some_and(|(index, _)| index <= last);
            if !has_more {
                writer.sync()?;
                return writer.log.release_spare();
            }
            unsynced += self.store.relocate_oldest(&mut writer, last, RELOCATE_STEP_BYTES)?;
            if unsynced >= SYNC_BYTES {
                // Purged segments are recycled only after a sync.
                writer.sync()?;
                unsynced = 0;
            }
        }
    }

    fn close(&self) {
        self.store.writer().log.close();
    }

    fn reopen(&self) -> Result<(), Error> {
        self.store.writer().log.reopen(&*self.store.disk)
    }

    fn stage_replacement(&self) -> Result<Box<dyn Replacement + '_>, Error> {
        let keyspace = self.store.new_keyspace(&mut self.store.writer())?;
        let staged =
            Self { store: self.store.clone(), keyspace: RwLock::new(keyspace), is_active: false };
        Ok(Box::new(DiskReplacement::new(self, Arc::new(staged))))
    }
}

#[cfg(test)]
mod tests;
