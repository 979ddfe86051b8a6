//! An ordered key-value engine with atomic batches, on disk or in memory.
//!
//! | engine | use |
//! |---|---|
//! | [`DiskEngine`] | a member's data directory: a log, with sled as its index |
//! | [`MemoryEngine`] | tests and simulation; can lose its unsynced tail on demand |
//!
//! Invariants, checked for both engines by a shared test suite:
//! - a batch is visible immediately and is atomic across a crash;
//! - `sync` makes all earlier batches durable; a crash loses only a suffix of the unsynced batches;
//! - a scan concurrent with a write may see a mix of old and new pairs.

mod disk;
mod memory;

use std::{io, ops::Bound, sync::Arc};

use bytes::Bytes;

pub use self::{
    disk::{DiskEngine, DiskOptions},
    memory::MemoryEngine,
};
use crate::{Error, keys};

/// Page size for reading history.
const BLOCKS_PER_SCAN: usize = 16;

/// The bounds of a scan.
pub(crate) type Bounds<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);

/// Calls `visit` with each row of `table`, in the pages that `scan` returns.
pub(crate) fn for_each_row<T>(
    table: u8,
    scan: impl Fn(Bounds<'_>) -> Result<Vec<(Bytes, T)>, Error>,
    mut visit: impl FnMut(&[u8], T) -> Result<(), Error>,
) -> Result<(), Error> {
    let (mut from, end) = (vec![table], [table + 1]);
    loop {
        let rows = scan((Bound::Included(&from[..]), Bound::Excluded(&end[..])))?;
        let Some((last, _)) = rows.last() else { return Ok(()) };
        // Continue at the smallest key after the last one.
        from = [&last[..], &[0]].concat();
        rows.into_iter().try_for_each(|(key, row)| visit(&key, row))?;
    }
}

/// Puts and deletes that are applied atomically. The last write to a key wins.
#[derive(Clone, Debug, Default)]
pub struct WriteBatch {
    /// Key and new value; `None` deletes.
    pub writes: Vec<(Vec<u8>, Option<Bytes>)>,
}

impl WriteBatch {
    /// Sets `key` to `value`.
    pub fn put(&mut self, key: impl Into<Vec<u8>>, value: impl Into<Bytes>) {
        self.writes.push((key.into(), Some(value.into())));
    }

    /// Deletes `key` if it exists.
    pub fn delete(&mut self, key: impl Into<Vec<u8>>) {
        self.writes.push((key.into(), None));
    }
}

/// A history block, as [`Engine::visit_history`] finds it.
#[derive(Debug)]
pub enum Stored {
    /// The whole block.
    Value(Bytes),
    /// The block's changes without their values.
    Outline(Vec<u8>),
}

/// Receives the engine key and the contents of a history block.
pub type HistoryVisitor<'a> = &'a mut dyn FnMut(&[u8], Stored) -> Result<(), Error>;

/// The result of one [`Engine::scrub`] step.
#[derive(Debug)]
pub struct Scrubbed {
    /// The position of the next step.
    pub next: u64,
    /// Bytes read.
    pub bytes: u64,
    /// [`Error::Corrupt`] if the engine will fail to open next time, or a failure to read.
    pub error: Option<Error>,
}

/// An ordered map from byte keys to byte values, shared by one writer and many readers.
pub trait Engine: std::fmt::Debug + Send + Sync + 'static {
    /// Returns the value of `key`.
    ///
    /// # Errors
    /// [`Error::Engine`]. Engine errors are fatal unless a method documents otherwise.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error>;

    /// Returns up to `limit` pairs in key order. An inverted range is empty.
    ///
    /// # Errors
    /// [`Error::Engine`].
    fn scan(
        &self,
        range: (Bound<&[u8]>, Bound<&[u8]>),
        limit: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, Error>;

    /// Returns the pair with the greatest key at or below `key`.
    ///
    /// # Errors
    /// [`Error::Engine`].
    fn last_at_or_below(&self, key: &[u8]) -> Result<Option<(Bytes, Bytes)>, Error>;

    /// Calls `visit` with each history block, in key order, without reading the blocks whose outlines
    /// the engine has. The keys must not change meanwhile.
    ///
    /// # Errors
    /// Returns any error of the engine or of `visit`.
    fn visit_history(&self, visit: HistoryVisitor<'_>) -> Result<(), Error> {
        let scan = |range: Bounds<'_>| self.scan(range, BLOCKS_PER_SCAN);
        for_each_row(keys::HISTORY, scan, |key, value| visit(key, Stored::Value(value)))
    }

    /// Verifies the next few megabytes from `position`, which is 0 at first. Returns `None` at the end.
    /// Blocks, but allows concurrent reads and writes.
    fn scrub(&self, _position: u64) -> Option<Scrubbed> {
        None
    }

    /// Returns whether the engine has come across corruption since the last call.
    fn take_corruption(&self) -> bool {
        false
    }

    /// Writes a batch atomically. It is visible immediately and durable after [`Engine::sync`].
    ///
    /// Temporarily holds a second copy of the batch in memory.
    ///
    /// # Errors
    /// [`Error::Engine`].
    fn write(&self, batch: WriteBatch) -> Result<(), Error>;

    /// Makes all earlier writes durable.
    ///
    /// # Errors
    /// [`Error::Engine`].
    fn sync(&self) -> Result<(), Error>;

    /// Returns the number of bytes in use on disk, or in memory for [`MemoryEngine`].
    ///
    /// # Errors
    /// [`Error::Engine`].
    fn size_bytes(&self) -> Result<u64, Error>;

    /// Removes all keys, atomically and durably.
    ///
    /// # Errors
    /// [`Error::Engine`].
    fn clear(&self) -> Result<(), Error>;

    /// Releases the space of deleted data to the file system. Blocks the caller while it rewrites
    /// all data, but allows concurrent reads and writes.
    ///
    /// # Errors
    /// An error is not fatal: the data is unchanged and the engine keeps serving.
    fn defragment(&self) -> Result<(), Error> {
        Ok(())
    }

    /// Releases the directory lock even if references to the engine remain. Nothing is written
    /// afterward, and reads may fail.
    fn close(&self) {}

    /// Undoes [`Engine::close`] without reading the files, which must not have changed meanwhile.
    ///
    /// # Errors
    /// Fails if a write had failed, or if the directory is locked.
    fn reopen(&self) -> Result<(), Error> {
        Ok(())
    }

    /// Creates an empty engine that can be populated while this one is in use, and then replace it.
    ///
    /// # Errors
    /// On error this engine is unchanged. Always fails if the engine does not support replacement.
    fn stage_replacement(&self) -> Result<Box<dyn Replacement + '_>, Error> {
        Err(Error::Io {
            action: "replace the storage engine".to_owned(),
            source: io::ErrorKind::Unsupported.into(),
        })
    }
}

/// A staged replacement for an engine. Dropping it discards the staged data if uncommitted;
/// otherwise it frees the old data, which can be slow.
pub trait Replacement {
    /// Returns the engine to populate.
    fn engine(&self) -> Arc<dyn Engine>;

    /// Durably switches the original engine to the staged data. Fast if that data is already
    /// synced. The original engine must not be written concurrently.
    ///
    /// # Errors
    /// Any [`Error`] is fatal.
    fn commit(&mut self) -> Result<(), Error>;
}

/// Returns true if the range cannot contain a key. Ordered maps panic or fail on some such ranges.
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
