//! A [`Disk`] backed by a real directory.

use std::{
    fs::{self, File, OpenOptions},
    hash::{BuildHasher as _, Hasher as _, RandomState},
    io,
    num::NonZeroU64,
    os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
    sync::Arc,
    thread,
    time::Duration,
};

use rustix::{
    fs::{Advice, FallocateFlags, FlockOperation},
    io::Errno,
};

use super::{Disk, DiskFile, DiskLock};

/// File mode for snapshots and backups.
const PRIVATE_MODE: u32 = 0o600;
/// The file whose `flock` locks the directory.
const LOCK_FILE: &str = "lock";
/// Locking is retried because a process that closes and reopens a store may have threads that have
/// not released it yet.
const LOCK_ATTEMPTS_MAX: u32 = 40;
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(25);
/// Minimum memory page size. A shorter write never covers a whole page.
const PAGE_BYTES: u64 = 4096;

/// A directory of the file system.
#[derive(Debug)]
pub struct DirDisk {
    path: PathBuf,
    /// Directory handle, used for fsync.
    dir: File,
}

impl DirDisk {
    /// Opens `path`, durably creating it and its parents if needed.
    ///
    /// # Errors
    /// Returns any I/O error.
    pub fn open(path: &Path) -> io::Result<Self> {
        if !path.is_dir() {
            fs::create_dir_all(path)?;
            sync_ancestors(path)?;
        }
        Ok(Self { path: path.to_owned(), dir: File::open(path)? })
    }

    fn file_path(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }
}

/// Syncs all ancestors of `path`. Any of them may be new, and syncing a clean directory is cheap.
///
/// # Errors
/// Returns any I/O error.
pub fn sync_ancestors(path: &Path) -> io::Result<()> {
    let device = path.metadata()?.dev();
    for dir in path.ancestors().skip(1) {
        let dir = if dir.as_os_str().is_empty() { Path::new(".") } else { dir };
        // Stop at the mount point. Nothing above it is new, and a read-only root image may not
        // support fsync.
        if dir.metadata()?.dev() != device {
            break;
        }
        match File::open(dir) {
            Ok(dir) => dir.sync_all()?,
            // The directory is searchable but not readable. Sync the whole file system instead.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                return Ok(rustix::fs::syncfs(File::open(path)?)?);
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Holds the lock until the file is closed.
#[derive(Debug)]
struct Flock(#[expect(dead_code, reason = "only held to keep the lock")] File);
impl DiskLock for Flock {}

impl Disk for DirDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.path)? {
            // Skip non-UTF-8 names, which we never create.
            names.extend(entry?.file_name().into_string());
        }
        names.sort_unstable();
        Ok(names)
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let file = OpenOptions::new().read(true).write(true).open(self.file_path(name))?;
        Ok(Arc::new(RealFile(file)))
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let file =
            OpenOptions::new().read(true).write(true).create_new(true).open(self.file_path(name));
        Ok(Arc::new(RealFile(file?)))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.file_path(from), self.file_path(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.file_path(name))
    }

    fn sync(&self) -> io::Result<()> {
        self.dir.sync_all()
    }

    fn lock(&self) -> io::Result<Box<dyn DiskLock>> {
        let options = OpenOptions::new().write(true).create(true).truncate(false).clone();
        let file = options.open(self.file_path(LOCK_FILE))?;
        for _ in 1..LOCK_ATTEMPTS_MAX {
            match rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive) {
                Err(Errno::WOULDBLOCK) => thread::sleep(LOCK_RETRY_INTERVAL),
                locked => return Ok(locked.map(|()| Box::new(Flock(file)))?),
            }
        }
        Err(io::ErrorKind::WouldBlock.into())
    }

    fn salt(&self) -> u64 {
        // `RandomState` is seeded by the OS.
        RandomState::new().build_hasher().finish()
    }

    fn allows_threads(&self) -> bool {
        true
    }

    fn path(&self) -> String {
        self.path.display().to_string()
    }
}

#[derive(Debug)]
struct RealFile(File);

impl DiskFile for RealFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.0.read_exact_at(buffer, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.0.write_all_at(bytes, offset)
    }

    fn reserve(&self, bytes: u64) -> io::Result<()> {
        match rustix::fs::fallocate(&self.0, FallocateFlags::empty(), 0, bytes) {
            Err(Errno::OPNOTSUPP | Errno::NOSYS) => self.zero_fill(0, bytes),
            reserved => Ok(reserved?),
        }
    }

    /// `POSIX_FADV_DONTNEED` makes Linux start writeback and then drop fully covered pages, which
    /// is slow for pages under writeback. It is therefore used only for writes shorter than a page.
    fn start_writeback(&self, offset: u64, bytes: u64) {
        if let Some(bytes) = NonZeroU64::new(bytes).filter(|bytes| bytes.get() < PAGE_BYTES) {
            // Best effort: not every file system supports fadvise.
            let _ = rustix::fs::fadvise(&self.0, offset, Some(bytes), Advice::DontNeed);
        }
    }

    fn sync(&self) -> io::Result<()> {
        self.0.sync_data()
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.0.set_len(bytes)
    }
}

/// Creates an empty file, replacing any existing one. It is owner-only from creation because it
/// will hold all keys and password hashes.
///
/// # Errors
/// Returns any I/O error.
pub fn create_private_file(path: &Path) -> io::Result<File> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    OpenOptions::new().read(true).write(true).create_new(true).mode(PRIVATE_MODE).open(path)
}
