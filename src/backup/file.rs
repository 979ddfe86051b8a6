//! Writes and verifies snapshot files: a database in etcd's format, followed by its SHA-256.

use std::{
    fs::{File, OpenOptions},
    hash::{BuildHasher as _, RandomState},
    io::{self, Seek, SeekFrom, Write},
    os::unix::fs::{FileExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
};

use sha2::{Digest as _, Sha256};
use tripod_storage::{
    bbolt::{self, Reader, Source},
    etcd::{FileStatus, file_status},
};

use super::{Error, Throttle};

const CHECKSUM_BYTES: u64 = 32;
/// The database size is a multiple of this.
const SECTOR_BYTES: u64 = 512;
/// Size of one read or write. Small, so that the store's threads never wait long for a core.
pub(super) const CHUNK_BYTES: usize = 64 << 10;
/// Bytes between syncs. One large sync would delay those of a write-ahead log on the same disk.
const SYNC_BYTES: usize = 1 << 20;

/// The destination of a new backup's database. Writes are throttled, and fail before they would
/// take the disk's reserve.
#[derive(Debug)]
pub struct Output<'a> {
    file: &'a File,
    throttle: &'a Throttle,
    reserve_bytes: u64,
    unsynced_bytes: usize,
}

impl<'a> Output<'a> {
    pub(super) fn new(file: &'a File, throttle: &'a Throttle, reserve_bytes: u64) -> Self {
        Self { file, throttle, reserve_bytes, unsynced_bytes: 0 }
    }

    /// Appends the checksum and syncs the file. Returns its size.
    pub(super) fn finish(mut self) -> io::Result<u64> {
        let len = self.seek(SeekFrom::End(0))?;
        let checksum = digest(self.file, len, self.throttle)?;
        self.write_all(&checksum)?;
        self.file.sync_all()?;
        // Drop the cached pages, so that verification reads what the disk has stored.
        #[cfg(target_os = "linux")]
        rustix::fs::fadvise(self.file, 0, None, rustix::fs::Advice::DontNeed)?;
        Ok(len + CHECKSUM_BYTES)
    }

    fn check_space(&self, bytes: usize) -> io::Result<()> {
        let disk = rustix::fs::fstatvfs(self.file)?;
        let (free, reserve) = (disk.f_bavail.saturating_mul(disk.f_frsize), self.reserve_bytes);
        // Some network file systems report no size at all.
        if disk.f_blocks == 0 || free >= reserve.saturating_add(bytes as u64) {
            return Ok(());
        }
        let message = format!(
            "the disk is full: {free} bytes are free, and reserve-bytes is {reserve}; free some \
             space or keep fewer backups"
        );
        Err(io::Error::new(io::ErrorKind::StorageFull, message))
    }
}

impl Write for Output<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let bytes = &bytes[..bytes.len().min(CHUNK_BYTES)];
        self.throttle.pass(bytes.len())?;
        self.check_space(bytes.len())?;
        if self.unsynced_bytes >= SYNC_BYTES {
            self.file.sync_data()?;
            self.unsynced_bytes = 0;
        }
        self.unsynced_bytes += bytes.len();
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Seek for Output<'_> {
    fn seek(&mut self, position: SeekFrom) -> io::Result<u64> {
        self.file.seek(position)
    }
}

/// Creates the owner-only file `.CLUSTER.RANDOM.part` in `dir`.
pub(super) fn create_part(dir: &Path, cluster: &str) -> io::Result<(PathBuf, File)> {
    let path = dir.join(format!(".{cluster}.{:016x}.part", RandomState::new().hash_one(0)));
    let file =
        OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(&path)?;
    Ok((path, file))
}

/// Returns whether [`create_part`] chose `file_name` for `cluster`.
pub(super) fn is_part(file_name: &str, cluster: &str) -> bool {
    let rest = file_name.strip_prefix(&format!(".{cluster}."));
    let id = rest.and_then(|rest| rest.strip_suffix(".part"));
    id.is_some_and(|id| id.len() == 16 && u64::from_str_radix(id, 16).is_ok())
}

/// Checks a snapshot file's checksum and the structure of its database. Reads the file twice.
/// `name` identifies it in errors.
///
/// # Errors
/// [`Error::Corrupt`] if a check fails, and [`Error::Io`] if the file cannot be read.
pub fn verify(file: &File, name: &str, throttle: &Throttle) -> Result<FileStatus, Error> {
    let corrupt = |reason: String| Error::Corrupt { name: name.to_owned(), reason };
    let unreadable = || Error::io(format!("read backup {name}"));
    let len = file.metadata().map_err(unreadable())?.len();
    if len % SECTOR_BYTES != CHECKSUM_BYTES {
        return Err(corrupt(format!("it ends after {len} bytes without a checksum")));
    }
    let mut stored = [0; 32];
    file.read_exact_at(&mut stored, len - CHECKSUM_BYTES).map_err(unreadable())?;
    if digest(file, len - CHECKSUM_BYTES, throttle).map_err(unreadable())? != stored {
        return Err(corrupt("its SHA-256 checksum does not match".to_owned()));
    }
    let status = Reader::open(Throttled { file, throttle }).and_then(|reader| file_status(&reader));
    status.map_err(|error| match error {
        bbolt::Error::Io(source) => unreadable()(source),
        error => corrupt(error.to_string()),
    })
}

/// Returns the SHA-256 of the first `len` bytes.
fn digest(file: &File, len: u64, throttle: &Throttle) -> io::Result<[u8; 32]> {
    let (mut hash, mut buffer) = (Sha256::new(), vec![0; CHUNK_BYTES]);
    for offset in (0..len).step_by(CHUNK_BYTES) {
        let chunk_len = usize::try_from(len - offset).unwrap_or(CHUNK_BYTES).min(CHUNK_BYTES);
        Throttled { file, throttle }.read_at(&mut buffer[..chunk_len], offset)?;
        hash.update(&buffer[..chunk_len]);
    }
    Ok(hash.finalize().into())
}

struct Throttled<'a> {
    file: &'a File,
    throttle: &'a Throttle,
}

impl Source for Throttled<'_> {
    fn read_at(&self, out: &mut [u8], offset: u64) -> io::Result<()> {
        self.throttle.pass(out.len())?;
        self.file.read_exact_at(out, offset)
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }
}
