//! An ordered map from keys to value locations, rebuilt at every startup.
//!
//! The index is never synced, and leftovers from a crash are deleted. It is stored in sled so that
//! it need not stay in memory after startup, which builds all of it in memory first.

use std::{
    fmt, fs, io,
    ops::Bound,
    path::PathBuf,
    sync::{Arc, PoisonError, RwLock, RwLockReadGuard},
};

use bytes::Bytes;

use crate::Error;

/// The location and checksum of a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Location {
    /// Index of the log entry.
    pub(super) entry: u64,
    /// Segment file and offset in it.
    pub(super) segment: u64,
    pub(super) offset: u32,
    /// Length in bytes.
    pub(super) len: u32,
    /// crc32c of the value.
    pub(super) crc: u32,
}

const LOCATION_BYTES: usize = 28;

impl Location {
    fn encode(self) -> [u8; LOCATION_BYTES] {
        let mut out = [0; LOCATION_BYTES];
        out[..8].copy_from_slice(&self.entry.to_le_bytes());
        out[8..16].copy_from_slice(&self.segment.to_le_bytes());
        out[16..20].copy_from_slice(&self.offset.to_le_bytes());
        out[20..24].copy_from_slice(&self.len.to_le_bytes());
        out[24..].copy_from_slice(&self.crc.to_le_bytes());
        out
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (entry, rest) = bytes.split_first_chunk()?;
        let (segment, rest) = rest.split_first_chunk()?;
        let (offset, rest) = rest.split_first_chunk()?;
        let (len, rest) = rest.split_first_chunk()?;
        Some(Self {
            entry: u64::from_le_bytes(*entry),
            segment: u64::from_le_bytes(*segment),
            offset: u32::from_le_bytes(*offset),
            len: u32::from_le_bytes(*len),
            crc: u32::from_le_bytes(rest.try_into().ok()?),
        })
    }
}

/// A key and its new location, or `None` if it was deleted.
pub(super) type IndexUpdate = (Vec<u8>, Option<Location>);

/// The index of one keyspace. Supports one writer and many readers.
pub(super) trait Index: fmt::Debug + Send + Sync {
    fn get(&self, key: &[u8]) -> Result<Option<Location>, Error>;

    /// Returns up to `limit` keys in order. The range must not be empty or inverted.
    fn scan(
        &self,
        range: (Bound<&[u8]>, Bound<&[u8]>),
        limit: usize,
    ) -> Result<Vec<(Bytes, Location)>, Error>;

    fn last_at_or_below(&self, key: &[u8]) -> Result<Option<(Bytes, Location)>, Error>;

    /// Applies `changes` atomically.
    fn write(&self, changes: &[IndexUpdate]) -> Result<(), Error>;
}

/// Creates and removes the index of each keyspace.
pub(super) trait Indexes: fmt::Debug + Send + Sync {
    /// Creates an empty index.
    fn create(&self, generation: u64) -> Result<Arc<dyn Index>, Error>;

    /// Removes an index that is no longer used.
    fn remove(&self, generation: u64) -> Result<(), Error>;
}

/// Size of sled's page cache, enough for about 50,000 keys.
const CACHE_BYTES: u64 = 4 << 20;
const SEGMENT_BYTES: usize = 512 << 10;
/// Keys per sled batch. sled keeps a copy of a page for each key until the batch ends.
const BATCH_KEYS_MAX: usize = 256;
/// Each collection frees up to 512 objects, and each write retires a few.
const WRITES_PER_COLLECTION: usize = 64;
/// Garbage can be collected only after the epoch has advanced twice.
const COLLECTIONS_MIN: usize = 8;
/// Name prefix of index directories.
const PREFIX: &str = "index-";

/// A sled database with one tree per index.
pub(super) struct SledIndexes {
    db: sled::Db,
}

impl fmt::Debug for SledIndexes {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        // sled's own Debug prints every pair.
        formatter.debug_struct("SledIndexes").finish_non_exhaustive()
    }
}

impl SledIndexes {
    /// Creates a database in a new subdirectory of `dir` and removes those of earlier runs. `salt`
    /// makes the name unique, because sled deletes its directory asynchronously after the last
    /// handle is dropped.
    pub(super) fn open(dir: &str, salt: u64) -> Result<Self, Error> {
        let path = PathBuf::from(dir).join(format!("{PREFIX}{salt:016x}"));
        remove_stale_indexes(dir).map_err(|source| Error::Io {
            action: format!("remove old indexes in {dir}"),
            source,
        })?;
        let config = sled::Config::new()
            .path(path)
            .temporary(true)
            .cache_capacity(CACHE_BYTES)
            .segment_size(SEGMENT_BYTES)
            .flush_every_ms(None);
        let db = config.open().map_err(engine_error(&format!("create an index in {dir}")))?;
        Ok(Self { db })
    }
}

fn remove_stale_indexes(dir: &str) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with(PREFIX) {
            match fs::remove_dir_all(entry.path()) {
                // A previous sled instance in this process is removing it concurrently.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                removed => removed?,
            }
        }
    }
    Ok(())
}

fn engine_error(action: &str) -> impl FnOnce(sled::Error) -> Error {
    move |source| Error::Engine { action: action.to_owned(), source: Box::new(source) }
}

fn tree_name(generation: u64) -> [u8; 8] {
    generation.to_be_bytes()
}

impl Indexes for SledIndexes {
    fn create(&self, generation: u64) -> Result<Arc<dyn Index>, Error> {
        let tree =
            self.db.open_tree(tree_name(generation)).map_err(engine_error("create a tree"))?;
        Ok(Arc::new(SledIndex(RwLock::new(tree))))
    }

    fn remove(&self, generation: u64) -> Result<(), Error> {
        let removed = self.db.drop_tree(tree_name(generation));
        removed.map(drop).map_err(engine_error("remove a tree"))
    }
}

/// The lock makes a write atomic although it takes several sled batches.
struct SledIndex(RwLock<sled::Tree>);

impl SledIndex {
    fn tree(&self) -> RwLockReadGuard<'_, sled::Tree> {
        self.0.read().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for SledIndex {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("SledIndex").finish_non_exhaustive()
    }
}

fn decode_location(bytes: &[u8]) -> Result<Location, Error> {
    Location::decode(bytes).ok_or_else(|| Error::Corrupt {
        subject: "the store index".to_owned(),
        detail: "malformed location (a restart rebuilds the index)".to_owned(),
    })
}

fn decode_pair(pair: sled::Result<(sled::IVec, sled::IVec)>) -> Result<(Bytes, Location), Error> {
    let (key, value) = pair.map_err(engine_error("read the index"))?;
    // Copy the key, because a sled slice can keep its whole page alive.
    Ok((Bytes::copy_from_slice(&key), decode_location(&value)?))
}

impl Index for SledIndex {
    fn get(&self, key: &[u8]) -> Result<Option<Location>, Error> {
        let value = self.tree().get(key).map_err(engine_error("read the index"))?;
        value.map(|value| decode_location(&value)).transpose()
    }

    fn scan(
        &self,
        range: (Bound<&[u8]>, Bound<&[u8]>),
        limit: usize,
    ) -> Result<Vec<(Bytes, Location)>, Error> {
        self.tree().range::<&[u8], _>(range).take(limit).map(decode_pair).collect()
    }

    fn last_at_or_below(&self, key: &[u8]) -> Result<Option<(Bytes, Location)>, Error> {
        self.tree().range::<&[u8], _>(..=key).next_back().map(decode_pair).transpose()
    }

    /// sled frees replaced data through `crossbeam-epoch`, which collects a little on every 128th
    /// operation. A batch of any size counts as one operation, so this method also collects
    /// explicitly.
    fn write(&self, changes: &[IndexUpdate]) -> Result<(), Error> {
        let tree = self.0.write().unwrap_or_else(PoisonError::into_inner);
        for changes in changes.chunks(BATCH_KEYS_MAX) {
            let mut batch = sled::Batch::default();
            for (key, location) in changes {
                match location {
                    Some(location) => batch.insert(&key[..], &location.encode()),
                    None => batch.remove(&key[..]),
                }
            }
            tree.apply_batch(batch).map_err(engine_error("write the index"))?;
            for _ in 0..COLLECTIONS_MIN + changes.len() / WRITES_PER_COLLECTION {
                crossbeam_epoch::pin().flush();
            }
        }
        Ok(())
    }
}
