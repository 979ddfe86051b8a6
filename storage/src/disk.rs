//! The file system abstraction under the log: a flat directory with explicit sync operations.
//!
//! | implementation | use |
//! |---|---|
//! | [`DirDisk`] | a directory on the real file system |
//! | `FaultDisk` | tests and simulation: power loss, torn writes, failed syncs, a full disk |
//!
//! Callers may rely only on these guarantees, and `FaultDisk` provides nothing more:
//! - file data is durable only after [`DiskFile::sync`]; on power loss, each 512-byte sector
//!   written since then has either its old or its new contents;
//! - creating, renaming or removing a file is durable after [`Disk::sync`]; on power loss, some
//!   prefix of the later operations survives;
//! - after a failed sync the disk state is unknown, and another sync may succeed without writing
//!   anything, so a sync must never be retried.

mod dir;
#[cfg(any(test, feature = "testing"))]
mod fault;

use std::{fmt, io, sync::Arc};

pub use self::dir::{DirDisk, create_private_file, sync_ancestors};
#[cfg(any(test, feature = "testing"))]
pub use self::fault::{FaultDisk, Faults};

/// An exclusive lock on a directory, released on drop.
pub trait DiskLock: fmt::Debug + Send + Sync {}

/// A directory. Names are plain file names without separators.
pub trait Disk: fmt::Debug + Send + Sync + 'static {
    /// Returns the names of all files, sorted.
    ///
    /// # Errors
    /// Returns any I/O error.
    fn list(&self) -> io::Result<Vec<String>>;

    /// Opens an existing file for reading and writing.
    ///
    /// # Errors
    /// Returns an I/O error such as `NotFound`.
    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>>;

    /// Creates an empty file.
    ///
    /// # Errors
    /// Returns an I/O error such as `AlreadyExists`.
    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>>;

    /// Renames a file, replacing `to` if it exists.
    ///
    /// # Errors
    /// Returns an I/O error such as `NotFound`.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Removes a file. Open handles stay usable.
    ///
    /// # Errors
    /// Returns an I/O error such as `NotFound`.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Makes all directory entries durable.
    ///
    /// # Errors
    /// Returns any I/O error. Never retry a failed sync.
    fn sync(&self) -> io::Result<()>;

    /// Locks the directory for exclusive use.
    ///
    /// # Errors
    /// Returns `WouldBlock` if this or another process holds the lock.
    fn lock(&self) -> io::Result<Box<dyn DiskLock>>;

    /// Returns an unpredictable checksum seed, which keeps client-chosen bytes from being mistaken
    /// for a valid record.
    fn salt(&self) -> u64;

    /// Returns whether slow work may run on a background thread. Simulated disks return false to
    /// keep fault injection deterministic.
    fn allows_threads(&self) -> bool;

    /// Returns the path, for error messages.
    fn path(&self) -> String;
}

/// An open file.
pub trait DiskFile: fmt::Debug + Send + Sync + 'static {
    /// Reads exactly `buffer.len()` bytes at `offset`.
    ///
    /// # Errors
    /// Returns `UnexpectedEof` if the file is too short.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;

    /// Writes all of `bytes` at `offset`, extending the file if needed.
    ///
    /// # Errors
    /// Returns an I/O error such as `StorageFull`, possibly after a partial write.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;

    /// Writes zeros to `from..to`, so that later writes to the range need no block allocation.
    ///
    /// # Errors
    /// Same as [`DiskFile::write_at`].
    fn zero_fill(&self, from: u64, to: u64) -> io::Result<()> {
        static ZEROS: [u8; 1 << 16] = [0; 1 << 16];
        let mut offset = from;
        while offset < to {
            // The result is at most `ZEROS.len()`, so it fits in `usize`.
            let len = usize::try_from(to - offset)
                .map_or(ZEROS.len(), |remaining| remaining.min(ZEROS.len()));
            self.write_at(&ZEROS[..len], offset)?;
            offset += len as u64;
        }
        Ok(())
    }

    /// Extends an empty file to `bytes` zeros, preallocating the space without writing it if
    /// possible.
    ///
    /// # Errors
    /// Same as [`DiskFile::write_at`].
    fn reserve(&self, bytes: u64) -> io::Result<()> {
        self.zero_fill(0, bytes)
    }

    /// Hints that the `bytes` written at `offset` will be synced soon, so writeback can start. Does
    /// not guarantee durability.
    fn start_writeback(&self, _offset: u64, _bytes: u64) {}

    /// Makes the file's data and length durable.
    ///
    /// # Errors
    /// Returns any I/O error. Never retry a failed sync.
    fn sync(&self) -> io::Result<()>;

    /// Returns the length in bytes.
    ///
    /// # Errors
    /// Returns any I/O error.
    fn len(&self) -> io::Result<u64>;

    /// Returns true if the file is empty.
    ///
    /// # Errors
    /// Returns any I/O error.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }

    /// Truncates the file, or extends it sparsely.
    ///
    /// # Errors
    /// Returns any I/O error.
    fn set_len(&self, bytes: u64) -> io::Result<()>;
}

/// Reads or writes a [`DiskFile`] sequentially.
#[derive(Clone, Debug)]
pub struct FileCursor {
    file: Arc<dyn DiskFile>,
    offset: u64,
}

impl FileCursor {
    /// Creates a cursor at the start of `file`.
    #[must_use]
    pub fn new(file: Arc<dyn DiskFile>) -> Self {
        Self { file, offset: 0 }
    }

    /// Returns the underlying file.
    #[must_use]
    pub fn file(&self) -> &dyn DiskFile {
        &*self.file
    }
}

impl io::Read for FileCursor {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let remaining =
            usize::try_from(self.file.len()?.saturating_sub(self.offset)).unwrap_or(usize::MAX);
        let len = buffer.len().min(remaining);
        self.file.read_at(&mut buffer[..len], self.offset)?;
        self.offset += len as u64;
        Ok(len)
    }
}

impl io::Write for FileCursor {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write_at(bytes, self.offset)?;
        self.offset += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests;
