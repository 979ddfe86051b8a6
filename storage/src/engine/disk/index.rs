//! Where the value of each key lies: an ordered map that is made anew at every start.
//!
//! Nothing in it is needed after the process ends, so it is never synced, and what a crash leaves of
//! it is removed. Members keep it in sled, whose memory does not grow with the number of keys.

use std::{fmt, fs, io, ops::Bound, path::PathBuf, sync::Arc};

use bytes::Bytes;

use crate::Error;

/// Where a value lies, and what it must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Location {
    /// Row of the log.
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

/// A key with its new place; `None` where it is removed.
pub(super) type IndexUpdate = (Vec<u8>, Option<Location>);

/// The places of one key space. One writer, many readers.
pub(super) trait Index: fmt::Debug + Send + Sync {
    fn get(&self, key: &[u8]) -> Result<Option<Location>, Error>;

    /// Up to `limit` keys in ascending order. The range is none of those that hold nothing.
    fn scan(
        &self,
        range: (Bound<&[u8]>, Bound<&[u8]>),
        limit: usize,
    ) -> Result<Vec<(Bytes, Location)>, Error>;

    fn last_at_or_below(&self, key: &[u8]) -> Result<Option<(Bytes, Location)>, Error>;

    /// All of them become visible at once.
    fn write(&self, changes: &[IndexUpdate]) -> Result<(), Error>;
}

/// Makes the index of each key space.
pub(super) trait Indexes: fmt::Debug + Send + Sync {
    /// An empty one.
    fn create(&self, generation: u64) -> Result<Arc<dyn Index>, Error>;

    /// Nobody needs it any more.
    fn remove(&self, generation: u64) -> Result<(), Error>;
}

/// Memory for sled's pages, in bytes: places of some 50,000 keys.
const CACHE_BYTES: u64 = 4 << 20;
const SEGMENT_BYTES: usize = 512 << 10;
/// One collection frees up to 512 objects; a write leaves a few behind.
const WRITES_PER_COLLECTION: usize = 64;
/// Two advances of the epoch make garbage free for collection.
const COLLECTIONS_MIN: usize = 8;
/// What folders of indexes are called.
const PREFIX: &str = "index-";

/// All indexes in one sled store, a tree each.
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
    /// Makes a store in a new folder of `dir`, and removes those of former lives. `salt` makes its name
    /// one that no other has: sled removes its folder some time after the last handle is gone.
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
                // Its former owner, in this process, removes it at this moment.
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
        Ok(Arc::new(SledIndex(tree)))
    }

    fn remove(&self, generation: u64) -> Result<(), Error> {
        let removed = self.db.drop_tree(tree_name(generation));
        removed.map(drop).map_err(engine_error("remove a tree"))
    }
}

struct SledIndex(sled::Tree);

impl fmt::Debug for SledIndex {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("SledIndex").finish_non_exhaustive()
    }
}

fn decode_location(bytes: &[u8]) -> Result<Location, Error> {
    Location::decode(bytes).ok_or_else(|| Error::Corrupt {
        subject: "the index of the store".to_owned(),
        detail: "a place is malformed; a restart makes it anew".to_owned(),
    })
}

fn decode_pair(pair: sled::Result<(sled::IVec, sled::IVec)>) -> Result<(Bytes, Location), Error> {
    let (key, value) = pair.map_err(engine_error("read the index"))?;
    // Copied: a sled slice may hold on to the whole page it comes from.
    Ok((Bytes::copy_from_slice(&key), decode_location(&value)?))
}

impl Index for SledIndex {
    fn get(&self, key: &[u8]) -> Result<Option<Location>, Error> {
        let value = self.0.get(key).map_err(engine_error("read the index"))?;
        value.map(|value| decode_location(&value)).transpose()
    }

    fn scan(
        &self,
        range: (Bound<&[u8]>, Bound<&[u8]>),
        limit: usize,
    ) -> Result<Vec<(Bytes, Location)>, Error> {
        self.0.range::<&[u8], _>(range).take(limit).map(decode_pair).collect()
    }

    fn last_at_or_below(&self, key: &[u8]) -> Result<Option<(Bytes, Location)>, Error> {
        self.0.range::<&[u8], _>(..=key).next_back().map(decode_pair).transpose()
    }

    /// sled leaves what it replaced to `crossbeam-epoch`, which collects a little at every 128th
    /// operation. A batch counts as one however large it is, so this collects, too.
    fn write(&self, changes: &[IndexUpdate]) -> Result<(), Error> {
        let mut batch = sled::Batch::default();
        for (key, location) in changes {
            match location {
                Some(location) => batch.insert(&key[..], &location.encode()),
                None => batch.remove(&key[..]),
            }
        }
        self.0.apply_batch(batch).map_err(engine_error("write the index"))?;
        for _ in 0..COLLECTIONS_MIN + changes.len() / WRITES_PER_COLLECTION {
            crossbeam_epoch::pin().flush();
        }
        Ok(())
    }
}
