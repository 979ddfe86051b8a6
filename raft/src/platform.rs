//! What a member has of the machine it runs on, as a parameter: wall time, randomness, threads and files.
//!
//! Time that only passes is tokio's clock, which a paused runtime holds still. Slow work leaves the
//! consensus thread where the files' [`Disk`] allows threads.

use std::{fmt::Debug, io, path::Path, sync::Arc, thread::JoinHandle, time::Duration};

use tripod_storage::{
    Error,
    disk::{DirDisk, Disk},
};

/// See the module.
pub trait Platform: Debug + Send + Sync + 'static {
    /// Time since the beginning of 1970.
    fn unix_time(&self) -> Duration;

    /// A number that is hard to meet twice.
    fn random(&self) -> u64;

    /// The directory `path`, made if need be.
    ///
    /// # Errors
    /// What the system says.
    fn disk(&self, path: &Path) -> io::Result<Arc<dyn Disk>>;

    /// Runs `work` on a thread of this name.
    ///
    /// # Errors
    /// What the system says.
    fn spawn(&self, name: &str, work: Box<dyn FnOnce() + Send>) -> io::Result<JoinHandle<()>> {
        #[expect(clippy::disallowed_methods, reason = "this is the one place")]
        std::thread::Builder::new().name(name.to_owned()).spawn(work)
    }
}

/// The machine itself.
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

/// As [`Platform::disk`], with an error that names the directory.
pub(crate) fn open_disk(platform: &dyn Platform, path: &Path) -> Result<Arc<dyn Disk>, Error> {
    let action = || format!("open the directory {}", path.display());
    platform.disk(path).map_err(|source| Error::Io { action: action(), source })
}

/// Runs what may take long away from the calling thread, where `disk` allows threads.
pub(crate) async fn run_blocking<T: Send + 'static>(
    disk: &dyn Disk,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    if disk.allows_threads() {
        return tokio::task::spawn_blocking(work).await.map_err(io::Error::other);
    }
    Ok(work())
}
