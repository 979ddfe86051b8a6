//! Injectable operating system services: wall clock, randomness, threads and files.
//!
//! Monotonic time comes from tokio's clock, which tests can pause. Blocking work moves off the
//! consensus thread if the [`Disk`] allows threads.

use std::{fmt::Debug, io, path::Path, sync::Arc, thread::JoinHandle, time::Duration};

use tripod_storage::{
    Error,
    disk::{DirDisk, Disk},
};

/// The operating system services that a member uses.
pub trait Platform: Debug + Send + Sync + 'static {
    /// Returns the time since the Unix epoch.
    fn unix_time(&self) -> Duration;

    /// Returns a random number.
    fn random(&self) -> u64;

    /// Opens the directory `path`, creating it if necessary.
    ///
    /// # Errors
    /// Returns the underlying I/O error.
    fn disk(&self, path: &Path) -> io::Result<Arc<dyn Disk>>;

    /// Runs `work` on a new named thread.
    ///
    /// # Errors
    /// Fails if the thread cannot be spawned.
    fn spawn(&self, name: &str, work: Box<dyn FnOnce() + Send>) -> io::Result<JoinHandle<()>> {
        #[expect(clippy::disallowed_methods, reason = "all threads are spawned here")]
        std::thread::Builder::new().name(name.to_owned()).spawn(work)
    }
}

/// The real operating system.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemPlatform;

impl Platform for SystemPlatform {
    fn unix_time(&self) -> Duration {
        std::time::SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
    }

    fn random(&self) -> u64 {
        use std::hash::{BuildHasher as _, RandomState};
        // The standard library seeds its hasher from the system's randomness.
        RandomState::new().hash_one(std::process::id())
    }

    fn disk(&self, path: &Path) -> io::Result<Arc<dyn Disk>> {
        Ok(Arc::new(DirDisk::open(path)?))
    }
}

/// Like [`Platform::disk`], but includes the path in the error.
pub(crate) fn open_disk(platform: &dyn Platform, path: &Path) -> Result<Arc<dyn Disk>, Error> {
    let action = || format!("open the directory {}", path.display());
    platform.disk(path).map_err(|source| Error::Io { action: action(), source })
}

/// Runs `work` on the blocking pool if `disk` allows threads, and inline otherwise.
pub(crate) async fn run_blocking<T: Send + 'static>(
    disk: &dyn Disk,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    if disk.allows_threads() {
        return tokio::task::spawn_blocking(work).await.map_err(io::Error::other);
    }
    Ok(work())
}
