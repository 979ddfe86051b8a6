//! A directory of the real file system.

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

/// Mode of files that hold a whole state.
const PRIVATE_MODE: u32 = 0o600;
/// File whose `flock` marks the directory as taken.
const LOCK_FILE: &str = "lock";
/// A program that closes a store and opens it again may have threads that still let go of it: so often,
/// and so far apart, a taken lock is tried.
const LOCK_ATTEMPTS_MAX: u32 = 40;
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(25);
/// Smallest page of memory. What is shorter never covers one whole.
const PAGE_BYTES: u64 = 4096;

/// A directory of the file system.
#[derive(Debug)]
pub struct DirDisk {
    path: PathBuf,
    /// Open for its sync.
    dir: File,
}

impl DirDisk {
    /// Opens `path`, making it (and what leads to it) durably if need be.
    ///
    /// # Errors
    /// What the system says.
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

/// Makes all names that lead to `path` durable. Each may be new; a sync of one that is not costs nothing.
///
/// # Errors
/// What the system says.
pub fn sync_ancestors(path: &Path) -> io::Result<()> {
    let device = path.metadata()?.dev();
    for dir in path.ancestors().skip(1) {
        let dir = if dir.as_os_str().is_empty() { Path::new(".") } else { dir };
        // Nothing above a mount is new, and not every file system knows a sync: a system's read-only image does not.
        if dir.metadata()?.dev() != device {
            break;
        }
        match File::open(dir) {
            Ok(dir) => dir.sync_all()?,
            // This user may pass it and not read it: the whole file system instead, with all that is above.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                return Ok(rustix::fs::syncfs(File::open(path)?)?);
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// The lock goes with the open file.
#[derive(Debug)]
struct Flock(#[expect(dead_code, reason = "held, not used")] File);
impl DiskLock for Flock {}

impl Disk for DirDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.path)? {
            // A name that is no text is not one of ours.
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
        // std seeds this from the system's randomness.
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

    /// Linux begins to write what it is told is not needed, and then drops the pages covered whole,
    /// which takes it long for those on their way to the disk. So only short writes are announced.
    fn start_writeback(&self, offset: u64, bytes: u64) {
        if let Some(bytes) = NonZeroU64::new(bytes).filter(|bytes| bytes.get() < PAGE_BYTES) {
            // A file system that takes no advice does without.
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

/// A new, empty file that its owner alone may open, from its first moment on: it is to hold every
/// key and password hash. Whatever had that name is gone.
///
/// # Errors
/// What the system says.
pub fn create_private_file(path: &Path) -> io::Result<File> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    OpenOptions::new().read(true).write(true).create_new(true).mode(PRIVATE_MODE).open(path)
}
