//! A value that is reloaded when its source files change.
//!
//! The files are checked on use, at most once per interval. If a reload fails, the previous value
//! stays in use, the error is logged once, and every later check retries, because a certificate and
//! its key are rarely replaced atomically.

use std::{
    fmt, fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tokio::sync::watch;

use super::Error;

/// Minimum interval between checks for changed files.
pub const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// File metadata used to detect changes, including replacement by rename.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct FileStamp {
    inode: u64,
    length: u64,
    modified: (i64, i64),
    changed: (i64, i64),
}

impl FileStamp {
    fn read(path: &Path) -> Option<Self> {
        let meta = fs::metadata(path).ok()?;
        Some(Self {
            inode: meta.ino(),
            length: meta.size(),
            modified: (meta.mtime(), meta.mtime_nsec()),
            changed: (meta.ctime(), meta.ctime_nsec()),
        })
    }
}

type Load<T> = Box<dyn Fn() -> Result<T, Error> + Send + Sync>;

/// A value loaded from files and kept up to date with them.
pub(super) struct Reloadable<T> {
    paths: Vec<PathBuf>,
    interval: Duration,
    load: Load<T>,
    state: Mutex<State<T>>,
    /// The number of successful reloads.
    generation: watch::Sender<u64>,
    /// Held by the one caller of [`Self::changed`] that checks the files for all of them.
    polling: tokio::sync::Mutex<()>,
}

struct State<T> {
    current: Arc<T>,
    stamps: Vec<Option<FileStamp>>,
    checked_at: Instant,
    /// The last reload error, kept so that it is logged only once.
    last_error: Option<String>,
}

impl<T> fmt::Debug for Reloadable<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reloadable").field("paths", &self.paths).finish_non_exhaustive()
    }
}

impl<T> Reloadable<T> {
    /// Loads the initial value. Empty paths are ignored.
    ///
    /// # Errors
    /// Returns the error from `load`, since there is no previous value to fall back on.
    pub(super) fn new(
        paths: Vec<PathBuf>,
        interval: Duration,
        now: Instant,
        load: Load<T>,
    ) -> Result<Self, Error> {
        let paths: Vec<PathBuf> =
            paths.into_iter().filter(|path| !path.as_os_str().is_empty()).collect();
        // Stat before loading, so that the next check detects a concurrent change.
        let stamps = paths.iter().map(|path| FileStamp::read(path)).collect();
        let current = Arc::new(load()?);
        let state = State { current, stamps, checked_at: now, last_error: None };
        let (generation, polling) = (watch::Sender::new(0), tokio::sync::Mutex::new(()));
        Ok(Self { paths, interval, load, state: Mutex::new(state), generation, polling })
    }

    /// Returns a number that changes with each reload. Does not check the files.
    pub(super) fn generation(&self) -> u64 {
        *self.generation.borrow()
    }

    /// Returns why the last reload failed, if it did.
    pub(super) fn last_error(&self) -> Option<String> {
        self.state.lock().last_error.clone()
    }

    /// Waits until the value is no longer `known`, and returns the new one.
    pub(super) async fn changed(&self, known: &Arc<T>) -> Arc<T> {
        let mut reloads = self.generation.subscribe();
        loop {
            let current = self.current(Instant::now());
            if !Arc::ptr_eq(&current, known) {
                return current;
            }
            let poll = async {
                let _turn = self.polling.lock().await;
                loop {
                    // Also before the first sleep, because the turn may pass on quickly.
                    self.current(Instant::now());
                    tokio::time::sleep(RELOAD_INTERVAL).await;
                }
            };
            tokio::select! {
                _ = reloads.changed() => {}
                () = poll => {}
            }
        }
    }

    /// Returns the latest valid value, reloading it if needed.
    pub(super) fn current(&self, now: Instant) -> Arc<T> {
        let mut state = self.state.lock();
        if now.saturating_duration_since(state.checked_at) < self.interval {
            return Arc::clone(&state.current);
        }
        state.checked_at = now;
        let stamps: Vec<_> = self.paths.iter().map(|path| FileStamp::read(path)).collect();
        if stamps == state.stamps && state.last_error.is_none() {
            return Arc::clone(&state.current);
        }
        match (self.load)() {
            Ok(new) => {
                tracing::info!(files = ?self.paths, "reloaded certificate files");
                state.current = Arc::new(new);
                state.stamps = stamps;
                state.last_error = None;
                self.generation.send_modify(|generation| *generation += 1);
            }
            Err(error) => {
                let message = error.display_chain();
                if state.last_error.as_ref() != Some(&message) {
                    tracing::error!(
                        reason = message,
                        "failed to reload certificate files; keeping the previous configuration"
                    );
                    state.last_error = Some(message);
                }
            }
        }
        Arc::clone(&state.current)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reloads_on_change_and_keeps_last_valid_value() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let path = file.path().to_owned();
        fs::write(&path, "one").unwrap();
        let load_path = path.clone();
        let load: Load<String> = Box::new(move || {
            let text = fs::read_to_string(&load_path).unwrap_or_default();
            if text.is_empty() { Err(Error::Settings("empty".into())) } else { Ok(text) }
        });
        let start = Instant::now();
        let second = Duration::from_secs(1);
        let reloadable = Reloadable::new(vec![path.clone()], second, start, load).unwrap();
        fs::write(&path, "second").unwrap();
        assert_eq!(*reloadable.current(start + second / 2), "one", "not checked yet");
        assert_eq!(*reloadable.current(start + second), "second");
        fs::write(&path, "").unwrap();
        assert_eq!(*reloadable.current(start + 2 * second), "second", "invalid file");
        fs::remove_file(&path).unwrap();
        assert_eq!(*reloadable.current(start + 3 * second), "second", "missing file");
        fs::write(&path, "three").unwrap();
        assert_eq!(*reloadable.current(start + 4 * second), "three");
    }
}
