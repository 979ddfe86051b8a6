//! Ordered bytes on disk or in memory, written in atomic batches.
//!
//! | engine | use |
//! |---|---|
//! | [`DiskEngine`] | a member's data directory: a log, with sled as its index |
//! | [`MemoryEngine`] | tests and simulation; can lose its unsynced tail on demand |
//!
//! Invariants, which one shared test set holds both engines to:
//! - a batch is visible at once and survives a crash as a whole or not at all;
//! - after `sync` every earlier batch survives a crash; without it, batches may be lost, but
//!   only the latest ones: what is found at open is a prefix of what was written;
//! - a scan started during a write may see some pairs from before and some from after it.

mod disk;
mod memory;

use std::{io, ops::Bound, sync::Arc};

use bytes::Bytes;

pub use self::{disk::DiskEngine, memory::MemoryEngine};
use crate::Error;

/// Puts and deletes that become visible and durable together. Of several writes of one key
/// the last wins.
#[derive(Clone, Debug, Default)]
pub struct WriteBatch {
    /// Key and new value; `None` deletes.
    pub writes: Vec<(Vec<u8>, Option<Bytes>)>,
}

impl WriteBatch {
    /// Gives `key` a value.
    pub fn put(&mut self, key: impl Into<Vec<u8>>, value: impl Into<Bytes>) {
        self.writes.push((key.into(), Some(value.into())));
    }

    /// Deletes `key`, if it is there.
    pub fn delete(&mut self, key: impl Into<Vec<u8>>) {
        self.writes.push((key.into(), None));
    }
}

/// One ordered key space of bytes. Shared by the writer thread and readers.
pub trait Engine: std::fmt::Debug + Send + Sync + 'static {
    /// The value of `key`.
    ///
    /// # Errors
    /// [`Error::Engine`] as for every operation here: the node must stop.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error>;

    /// Up to `limit` pairs in ascending order of keys. An inverted range is empty.
    ///
    /// # Errors
    /// [`Error::Engine`].
    fn scan(
        &self,
        range: (Bound<&[u8]>, Bound<&[u8]>),
        limit: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, Error>;

    /// The greatest pair at or below `key`.
    ///
    /// # Errors
    /// [`Error::Engine`].
    fn last_at_or_below(&self, key: &[u8]) -> Result<Option<(Bytes, Bytes)>, Error>;

    /// Writes a batch: atomic, visible at once, durable after [`Engine::sync`].
    ///
    /// Cost: the batch is in memory twice meanwhile.
    ///
    /// # Errors
    /// [`Error::Engine`].
    fn write(&self, batch: WriteBatch) -> Result<(), Error>;

    /// Returns when everything written before is on disk.
    ///
    /// # Errors
    /// [`Error::Engine`].
    fn sync(&self) -> Result<(), Error>;

    /// Bytes in use on disk (memory engine: bytes held).
    ///
    /// # Errors
    /// [`Error::Engine`].
    fn size_bytes(&self) -> Result<u64, Error>;

    /// Removes everything, durably and at once: a crash leaves all of it or nothing.
    ///
    /// # Errors
    /// [`Error::Engine`].
    fn clear(&self) -> Result<(), Error>;

    /// Gives the space of what was removed back to the file system, where the engine keeps it
    /// for itself. Reads and writes go on meanwhile. Blocks: reads and writes everything.
    ///
    /// # Errors
    /// Nothing was changed: the engine serves as before, so the node need not stop.
    fn defragment(&self) -> Result<(), Error> {
        Ok(())
    }

    /// Lets others open what this engine has on disk, whoever still holds it. Nothing is written from now on, and reads
    /// may fail.
    fn close(&self) {}

    /// An empty engine that can be filled and then take this one's place, while this one is in use.
    ///
    /// # Errors
    /// Nothing was changed. An engine that can be read but not replaced always answers one.
    fn stage_replacement(&self) -> Result<Box<dyn Replacement + '_>, Error> {
        Err(Error::Io {
            action: "put another engine in the place of this one".to_owned(),
            source: io::ErrorKind::Unsupported.into(),
        })
    }
}

/// An engine on its way to take another one's place. Dropped before, it leaves nothing; dropped
/// after, it lets go of the one before, which takes a while.
pub trait Replacement {
    /// The engine to fill.
    fn engine(&self) -> Arc<dyn Engine>;

    /// Everybody who has the engine before has this one from now on, also after a crash. Quick where
    /// all was synced. Nothing may be written into the engine before meanwhile.
    ///
    /// # Errors
    /// [`Error`]: the node must stop.
    fn commit(&mut self) -> Result<(), Error>;
}

/// True where no key can lie between the bounds; ordered maps panic or err on some of these.
fn is_empty_range(range: &(Bound<&[u8]>, Bound<&[u8]>)) -> bool {
    use Bound::{Excluded, Included, Unbounded};
    match (range.0, range.1) {
        (Unbounded, Unbounded | Included(_)) | (_, Unbounded) => false,
        (Unbounded, Excluded(end)) => end.is_empty(),
        (Included(start), Included(end)) => start > end,
        (Included(start) | Excluded(start), Excluded(end)) | (Excluded(start), Included(end)) => {
            start >= end
        }
    }
}

#[cfg(test)]
mod tests;
