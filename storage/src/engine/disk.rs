//! A member's data directory: a log holds all pairs, an index says where.
//!
//! ```text
//! DIR/<sequence>.wal    the log, one row a batch (see `row`)
//! DIR/index-*           the index, worthless after the process ends
//! ```
//! Invariants:
//! - the log alone is the truth. It is read once at every start, which verifies all of it and makes the
//!   index anew;
//! - every value is read with its checksum;
//! - the newest row of a key counts. A row leaves the log, from the front only, when it holds the newest
//!   value of no key. So a removal is never forgotten before what it removed;
//! - rows belong to a key space by its generation. One record of the log says which generation is in
//!   use: whole states change places at once.
//!
//! Space: when more than half of the log is of no use, the pairs of the oldest rows that are still
//! needed are written again at its end, a little with each batch.

mod index;
mod next;
mod row;
mod rows;

use std::{
    collections::BTreeMap,
    io,
    ops::Bound,
    path::Path,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError, RwLock,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;

use self::{
    index::{Index, Indexes, Moved, Place, SledIndexes},
    next::Next,
    row::Change,
    rows::Rows,
};
use super::{Engine, Successor, WriteBatch, is_empty_range};
use crate::{
    Error,
    disk::{DirDisk, Disk, DiskFile},
    keys::corrupt,
    log::{Position, Space, Wal, WalOptions, damaged},
};

/// Sizes of a member's store. An empty one takes one segment.
const SIZES: Sizes = Sizes { segment_bytes: 8 << 20, waste_bytes: 32 << 20 };
/// Meta record: generation of the key space in use; 0 without one.
const META_GENERATION: u8 = 1;
/// What a batch may move of old rows, besides twice its own bytes.
const MOVED_BYTES: u64 = 256 << 10;
/// Old rows are moved together up to this many bytes.
const MOVED_ROW_BYTES: u64 = 1 << 20;
/// Bytes of rows moved between two syncs.
const SYNC_BYTES: u64 = 64 << 20;
/// Keys put into the index at a time at the start.
const INDEX_KEYS: usize = 1 << 10;
/// How often a value may move while it is being looked up.
const LOOKUPS_MAX: usize = 1000;

/// The engine of a member's data directory. See the module.
#[derive(Debug)]
pub struct DiskEngine {
    store: Arc<Store>,
    space: RwLock<Arc<KeySpace>>,
    /// This is the key space that a start finds, and not one on its way there.
    is_in_use: bool,
}

#[derive(Clone, Copy, Debug)]
struct Sizes {
    /// Of the log's segments.
    segment_bytes: u64,
    /// What the log may hold for nothing, besides as much as it holds for use.
    waste_bytes: u64,
}

/// Pairs of one generation. Its index goes with the last reader.
#[derive(Debug)]
struct KeySpace {
    generation: u64,
    index: Arc<dyn Index>,
    indexes: Arc<dyn Indexes>,
}

impl KeySpace {
    fn empty(generation: u64, indexes: &Arc<dyn Indexes>) -> Result<Self, Error> {
        Ok(Self { generation, index: indexes.make(generation)?, indexes: indexes.clone() })
    }
}

impl Drop for KeySpace {
    fn drop(&mut self) {
        if let Err(error) = self.indexes.remove(self.generation) {
            tracing::warn!(%error, "an index that is not needed cannot be removed before the next start");
        }
    }
}

/// What all key spaces share.
#[derive(Debug)]
struct Store {
    dir: String,
    waste_bytes: u64,
    indexes: Arc<dyn Indexes>,
    writer: Mutex<Writer>,
    /// The log's segments, for readers.
    files: RwLock<BTreeMap<u64, Arc<dyn DiskFile>>>,
    bytes: AtomicU64,
}

#[derive(Debug)]
struct Writer {
    log: Wal,
    rows: Rows,
    /// All key spaces that rows may belong to.
    spaces: BTreeMap<u64, Arc<KeySpace>>,
    next_generation: u64,
}

/// Places of one key space while the log is read.
type Places = BTreeMap<Vec<u8>, Place>;

impl DiskEngine {
    /// Opens the store in `dir`, making it if need be. Cost: reads all of it once.
    ///
    /// # Errors
    /// [`Error::Corrupt`] with file and offset where it is damaged; [`Error::Io`] where another process
    /// has it open or the disk refuses; [`Error::Engine`] where no index can be made.
    pub fn open(dir: &Path) -> Result<Self, Error> {
        let disk = DirDisk::open(dir).map_err(|source| Error::Io {
            action: format!("open the store in {}", dir.display()),
            source,
        })?;
        let salt = disk.salt();
        let open_indexes = |dir: &str| -> Result<Arc<dyn Indexes>, Error> {
            Ok(Arc::new(SledIndexes::open(dir, salt)?))
        };
        Self::open_in(Arc::new(disk), SIZES, open_indexes)
    }

    /// As [`DiskEngine::open`], on any disk and with any index, which is made once the log is locked.
    fn open_in(
        disk: Arc<dyn Disk>,
        sizes: Sizes,
        open_indexes: impl FnOnce(&str) -> Result<Arc<dyn Indexes>, Error>,
    ) -> Result<Self, Error> {
        let dir = disk.path();
        let options = WalOptions { segment_bytes: sizes.segment_bytes, space: Space::Reserved };
        let mut found = Found::default();
        let log = Wal::open_reading(disk, options, &mut |number, position, payload| {
            found.row(number, position, payload)
        })?;
        let generation = match log.meta(META_GENERATION) {
            None => 0,
            Some(bytes) => u64::from_le_bytes((&bytes[..]).try_into().map_err(|_| {
                corrupt(format!("the store in {dir}"), "its generation is malformed")
            })?),
        };
        let places = found.spaces.remove(&generation).unwrap_or_default();
        let next_generation =
            found.spaces.last_key_value().map_or(0, |(last, _)| *last).max(generation) + 1;
        drop(found.spaces);
        let mut rows = found
            .rows
            .unwrap_or_else(|| Rows::starting_at(log.purged().map_or(1, |(index, _)| index + 1)));
        let indexes = open_indexes(&dir)?;
        let space = KeySpace::empty(generation, &indexes)?;
        for (key, place) in &places {
            let is_held = rows.hold(place.row, pair_bytes(key, place.len));
            let is_purged = log.purged().is_some_and(|(purged, _)| place.row <= purged);
            if !is_held || is_purged {
                let detail = format!("row {} was removed while it was in use", place.row);
                return Err(corrupt(format!("the store in {dir}"), detail));
            }
        }
        let places: Vec<Moved> =
            places.into_iter().map(|(key, place)| (key, Some(place))).collect();
        for places in places.chunks(INDEX_KEYS) {
            space.index.write(places)?;
        }
        let space = Arc::new(space);
        let spaces = BTreeMap::from([(generation, space.clone())]);
        let writer = Writer { log, rows, spaces, next_generation };
        let store = Store {
            dir,
            waste_bytes: sizes.waste_bytes,
            indexes,
            files: RwLock::new(writer.files()),
            bytes: AtomicU64::new(0),
            writer: Mutex::new(writer),
        };
        store.forget_useless(&mut store.writer())?;
        Ok(Self { store: Arc::new(store), space: RwLock::new(space), is_in_use: true })
    }

    fn space(&self) -> Arc<KeySpace> {
        self.space.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Puts `next` into the place of this key space, for good. Returns when that is on disk.
    fn put_in_use(&self, next: Arc<KeySpace>) -> Result<(), Error> {
        let mut writer = self.store.writer();
        if self.is_in_use {
            writer.log.set_meta(META_GENERATION, &next.generation.to_le_bytes())?;
            writer.sync()?;
        }
        let before = {
            let mut space = self.space.write().unwrap_or_else(PoisonError::into_inner);
            std::mem::replace(&mut *space, next)
        };
        self.store.abandon(&mut writer, before.generation)
    }

    /// Reads from the key space in use; anew where another one took its place meanwhile, as the pairs of
    /// the one before may be gone by then.
    fn read<T>(&self, read: impl Fn(&KeySpace) -> Result<T, Error>) -> Result<T, Error> {
        loop {
            let space = self.space();
            match read(&space) {
                Err(_) if self.space().generation != space.generation => {}
                result => return result,
            }
        }
    }

    /// The value at `place`, where `key` had it a moment ago.
    fn value(
        &self,
        space: &KeySpace,
        key: &[u8],
        mut place: Place,
    ) -> Result<Option<Bytes>, Error> {
        for _ in 0..LOOKUPS_MAX {
            if let Some(value) = self.store.read(place)? {
                return Ok(Some(value));
            }
            // Moved meanwhile, and the file has another life; or damaged.
            match space.index.get(key)? {
                None => return Ok(None),
                Some(now) if now == place => break,
                Some(now) => place = now,
            }
        }
        let detail = "a value there does not verify";
        Err(damaged(&self.store.dir, place.segment, u64::from(place.offset), detail))
    }
}

/// What the rows say, while the log is read.
#[derive(Default)]
struct Found {
    spaces: BTreeMap<u64, Places>,
    rows: Option<Rows>,
}

impl Found {
    fn row(&mut self, number: u64, position: Position, payload: &[u8]) -> Result<(), String> {
        let row = row::decode(payload)?;
        let rows = self.rows.get_or_insert_with(|| Rows::starting_at(number));
        if rows.next() != number {
            return Err(format!("row {number} is there where {} has to follow", rows.next()));
        }
        rows.push(row.generation, payload.len() as u64);
        let places = self.spaces.entry(row.generation).or_default();
        for (key, extent) in row.changes {
            match extent {
                Some(extent) => drop(places.insert(key.to_vec(), place(number, position, extent))),
                None => drop(places.remove(key)),
            }
        }
        Ok(())
    }
}

fn place(row: u64, position: Position, extent: row::Extent) -> Place {
    let row::Extent { offset, len, crc } = extent;
    // A segment is at most 4 GiB long.
    Place {
        row,
        segment: position.segment,
        offset: position.offset.saturating_add(offset),
        len,
        crc,
    }
}

fn pair_bytes(key: &[u8], value_len: u32) -> u64 {
    key.len() as u64 + u64::from(value_len)
}

fn ends(mut numbers: impl DoubleEndedIterator<Item = u64>) -> Option<(u64, u64)> {
    let first = numbers.next()?;
    Some((first, numbers.next_back().unwrap_or(first)))
}

impl Store {
    // No change below panics half way, so a poisoned lock still guards a whole state.
    fn writer(&self) -> MutexGuard<'_, Writer> {
        self.writer.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn corrupt(&self, detail: impl Into<String>) -> Error {
        corrupt(format!("the store in {}", self.dir), detail)
    }

    /// The value at `place`; `None` where something else lies there.
    fn read(&self, place: Place) -> Result<Option<Bytes>, Error> {
        let files = self.files.read().unwrap_or_else(PoisonError::into_inner);
        let Some(file) = files.get(&place.segment).cloned() else { return Ok(None) };
        drop(files);
        let mut value = vec![0; place.len as usize];
        match file.read_at(&mut value, u64::from(place.offset)) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
            read => read.map_err(|source| Error::Io {
                action: format!("read segment {:016x} of the store in {}", place.segment, self.dir),
                source,
            })?,
        }
        Ok((crc32c::crc32c(&value) == place.crc).then(|| value.into()))
    }

    /// Appends a row and tells the index. Of `changes`, each key is there once.
    fn append(
        &self,
        writer: &mut Writer,
        space: &KeySpace,
        changes: Vec<Change>,
    ) -> Result<u64, Error> {
        let mut before = Vec::with_capacity(changes.len());
        let mut kept = Vec::with_capacity(changes.len());
        for change in changes {
            let place = space.index.get(&change.0)?;
            // The removal of a key that is not there need not be remembered.
            if place.is_some() || change.1.is_some() {
                before.push(place);
                kept.push(change);
            }
        }
        if kept.is_empty() {
            return Ok(0);
        }
        let number = writer.rows.next();
        let (head, extents) = row::encode(space.generation, &kept).ok_or_else(|| Error::Io {
            action: "write a batch of 4 GiB and more".to_owned(),
            source: io::ErrorKind::InvalidInput.into(),
        })?;
        let values = kept.iter().filter_map(|(_, value)| value.as_deref());
        let parts: Vec<&[u8]> = std::iter::once(&head[..]).chain(values).collect();
        let bytes = parts.iter().map(|part| part.len() as u64).sum();
        let position = writer.log.append(number, &parts)?;
        writer.log.write()?;
        self.publish_files(writer);
        writer.rows.push(space.generation, bytes);
        let mut moved = Vec::with_capacity(kept.len());
        for (((key, _), extent), before) in kept.into_iter().zip(extents).zip(before) {
            if let Some(before) = before {
                writer.rows.release(before.row, pair_bytes(&key, before.len));
            }
            if let Some(extent) = extent {
                writer.rows.hold(number, pair_bytes(&key, extent.len));
            }
            moved.push((key, extent.map(|extent| place(number, position, extent))));
        }
        space.index.write(&moved)?;
        self.bytes.store(writer.rows.bytes(), Ordering::Relaxed);
        Ok(bytes)
    }

    /// Lets readers find the segments that are in use now.
    fn publish_files(&self, writer: &Writer) {
        let is_known = {
            // Their numbers follow each other.
            let files = self.files.read().unwrap_or_else(PoisonError::into_inner);
            ends(files.keys().copied()) == ends(writer.log.segments().map(|(number, _)| number))
        };
        if !is_known {
            *self.files.write().unwrap_or_else(PoisonError::into_inner) = writer.files();
        }
    }

    /// Forgets the oldest rows as far as nothing in them is needed.
    fn forget_useless(&self, writer: &mut Writer) -> Result<(), Error> {
        if let Some(last) = writer.rows.pop_useless() {
            writer.log.purge_to(last, &[])?;
            self.publish_files(writer);
        }
        self.bytes.store(writer.rows.bytes(), Ordering::Relaxed);
        Ok(())
    }

    /// Writes what is needed of the oldest rows again, up to row `last` and about `bytes_max` of
    /// them. Returns how many bytes of rows it went through.
    fn move_oldest(&self, writer: &mut Writer, last: u64, bytes_max: u64) -> Result<u64, Error> {
        let Some((first, oldest)) = writer.rows.oldest() else { return Ok(0) };
        let space = writer.spaces.get(&oldest.generation).cloned();
        let space = space.ok_or_else(|| self.corrupt("a row in use belongs to no key space"))?;
        let (mut number, mut bytes) = (first, 0);
        let mut changes = BTreeMap::new();
        while let Some(row) = writer.rows.get(number)
            && number <= last
            && row.generation == space.generation
            && (number == first || bytes + row.bytes <= bytes_max)
        {
            let needed = self.needed(writer, &space, number)?;
            if needed.len() != row.live_pairs as usize {
                let (want, found) = (row.live_pairs, needed.len());
                let detail = format!("of row {number}, {want} pairs are needed and {found} there");
                return Err(self.corrupt(detail));
            }
            changes.extend(needed);
            bytes += row.bytes;
            number += 1;
        }
        self.append(writer, &space, changes.into_iter().collect())?;
        self.forget_useless(writer)?;
        Ok(bytes)
    }

    /// The pairs of a row that no later one has changed.
    fn needed(&self, writer: &Writer, space: &KeySpace, number: u64) -> Result<Vec<Change>, Error> {
        let read = writer.log.read(number, number + 1, 1)?;
        let row = read.into_iter().next();
        let payload = row.ok_or_else(|| self.corrupt(format!("row {number} is gone")))?.payload;
        let row = row::decode(&payload).map_err(|detail| self.corrupt(detail))?;
        let mut needed = Vec::new();
        for (key, extent) in row.changes {
            let Some(extent) = extent else { continue };
            if space.index.get(key)?.is_some_and(|place| place.row == number) {
                let start = extent.offset as usize;
                let value = payload.slice(start..start + extent.len as usize);
                needed.push((key.to_vec(), Some(value)));
            }
        }
        Ok(needed)
    }

    /// Nobody needs the pairs of a generation any more.
    fn abandon(&self, writer: &mut Writer, generation: u64) -> Result<(), Error> {
        writer.spaces.remove(&generation);
        writer.rows.abandon(generation);
        self.forget_useless(writer)
    }

    /// An empty key space of a generation that never was.
    fn begin_space(&self, writer: &mut Writer) -> Result<Arc<KeySpace>, Error> {
        let generation = writer.next_generation;
        writer.next_generation += 1;
        let space = Arc::new(KeySpace::empty(generation, &self.indexes)?);
        writer.spaces.insert(generation, space.clone());
        Ok(space)
    }
}

impl Writer {
    fn files(&self) -> BTreeMap<u64, Arc<dyn DiskFile>> {
        self.log.segments().map(|(number, file)| (number, Arc::clone(file))).collect()
    }

    fn sync(&mut self) -> Result<(), Error> {
        self.log.sync()?;
        self.log.note_synced()
    }
}

impl Engine for DiskEngine {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        self.read(|space| match space.index.get(key)? {
            Some(place) => self.value(space, key, place),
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
        self.read(|space| {
            let mut pairs = Vec::new();
            let mut from = range.0.map(<[u8]>::to_vec);
            loop {
                let rest = (from.as_ref().map(Vec::as_slice), range.1);
                let found = space.index.scan(rest, limit - pairs.len())?;
                let is_last = found.len() < limit - pairs.len();
                let last = found.last().map(|(key, _)| key.to_vec());
                for (key, place) in found {
                    if let Some(value) = self.value(space, &key, place)? {
                        pairs.push((key, value));
                    }
                }
                // Pairs that were removed at this moment leave room: the page ends only where the range does.
                match last.filter(|_| !is_last && pairs.len() < limit) {
                    Some(last) => from = Bound::Excluded(last),
                    None => return Ok(pairs),
                }
            }
        })
    }

    fn last_at_or_below(&self, key: &[u8]) -> Result<Option<(Bytes, Bytes)>, Error> {
        self.read(|space| {
            while let Some((found, place)) = space.index.last_at_or_below(key)? {
                // Removed at this moment: the one before it is the last then.
                if let Some(value) = self.value(space, &found, place)? {
                    return Ok(Some((found, value)));
                }
            }
            Ok(None)
        })
    }

    fn write(&self, batch: WriteBatch) -> Result<(), Error> {
        let changes: BTreeMap<_, _> = batch.writes.into_iter().collect();
        let mut writer = self.store.writer();
        let space = self.space();
        let written = self.store.append(&mut writer, &space, changes.into_iter().collect())?;
        self.store.forget_useless(&mut writer)?;
        let mut left = MOVED_BYTES + 2 * written;
        while left > 0 && writer.rows.is_wasteful(self.store.waste_bytes) {
            let last = writer.rows.next();
            let moved = self.store.move_oldest(&mut writer, last, left.min(MOVED_ROW_BYTES))?;
            left = left.saturating_sub(moved.max(1));
        }
        Ok(())
    }

    fn sync(&self) -> Result<(), Error> {
        self.store.writer().sync()
    }

    /// Bytes of all rows, useless ones among them, but not the space reserved for those to come.
    fn size_bytes(&self) -> Result<u64, Error> {
        Ok(self.store.bytes.load(Ordering::Relaxed))
    }

    fn clear(&self) -> Result<(), Error> {
        let next = self.store.begin_space(&mut self.store.writer())?;
        self.put_in_use(next)
    }

    fn give_back_space(&self) -> Result<(), Error> {
        let last = self.store.writer().rows.next().saturating_sub(1);
        let mut unsynced = 0;
        loop {
            // Others may write between two steps.
            let mut writer = self.store.writer();
            let is_left = writer.rows.oldest().is_some_and(|(number, _)| number <= last);
            if !is_left {
                writer.sync()?;
                return writer.log.release_spare();
            }
            unsynced += self.store.move_oldest(&mut writer, last, MOVED_ROW_BYTES)?;
            if unsynced >= SYNC_BYTES {
                // Only then are the segments it went through used again.
                writer.sync()?;
                unsynced = 0;
            }
        }
    }

    fn close(&self) {
        self.store.writer().log.close();
    }

    fn successor(&self) -> Result<Box<dyn Successor + '_>, Error> {
        let space = self.store.begin_space(&mut self.store.writer())?;
        let filled =
            Self { store: self.store.clone(), space: RwLock::new(space), is_in_use: false };
        Ok(Box::new(Next::new(self, Arc::new(filled))))
    }
}

#[cfg(test)]
mod tests;
