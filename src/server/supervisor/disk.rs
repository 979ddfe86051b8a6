//! Tests the member's disks, because an idle member would not notice that they have failed.

use std::{
    collections::BTreeSet,
    fs::File,
    io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::{Arc, mpsc},
    thread,
    time::Duration,
};

use rustix::fs::{Timespec, Timestamps, UTIME_NOW};
use tokio::sync::oneshot;

use super::Recovery;
use crate::{centers::protocol::Phase, config::Config, server::MEMBER_DIR};

/// The pause between tests.
const INTERVAL: Duration = Duration::from_secs(4);
/// A disk that takes this long for one sync has stalled.
const SYNC_TIME_MAX: Duration = Duration::from_secs(5);
/// With less space than this, even small files may fail.
const FREE_BYTES_MIN: u64 = 1 << 20;
/// The number of [`dirs`] that exist for as long as a member serves. A snapshot replaces the last.
const PERMANENT_DIRS: usize = 3;

/// The result of the last test.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct DiskState {
    /// See [`MemberReport::free_disk_bytes`](crate::centers::protocol::MemberReport::free_disk_bytes).
    pub(super) free_bytes: Option<u64>,
    /// Why a disk cannot be written.
    pub(super) error: Option<String>,
    /// One of the [`PERMANENT_DIRS`], if it does not exist.
    missing: Option<PathBuf>,
}

/// Runs until dropped.
pub(super) async fn monitor(recovery: Arc<Recovery>) {
    let record = |state: DiskState| {
        let previous = std::mem::replace(&mut *recovery.disk.lock(), state.clone());
        match state.error {
            error if error == previous.error => {}
            Some(error) => tracing::warn!(error, "disk test failed"),
            None => tracing::info!("disk test succeeded again"),
        }
    };
    let (dirs, (requests, received)) = (dirs(&recovery.config), mpsc::channel());
    // A runtime that shuts down would wait for a blocking task.
    let thread = thread::Builder::new().name("disk-test".into()).spawn(move || {
        received.iter().for_each(|it: oneshot::Sender<_>| drop(it.send(test(&dirs))));
    });
    if let Err(error) = thread {
        return tracing::warn!(%error, "failed to start a thread; the disk is not tested");
    }
    let is_serving = || recovery.state().phase == Phase::Serving;
    loop {
        let was_serving = is_serving();
        let (sender, mut running) = oneshot::channel();
        let Ok(()) = requests.send(sender) else { return };
        let result = match tokio::time::timeout(SYNC_TIME_MAX, &mut running).await {
            Ok(result) => result,
            Err(_) => {
                let error = format!("a sync has taken over {} s", SYNC_TIME_MAX.as_secs());
                record(DiskState { error: Some(error), ..DiskState::default() });
                // A disk that is always this slow must not look good in between.
                let _ = running.await;
                continue;
            }
        };
        let mut state: DiskState = result.unwrap_or_default();
        // Writes to deleted files succeed, but a restart would lose them.
        if let Some(dir) = state.missing.as_ref().filter(|_| was_serving && is_serving()) {
            let advice = "has been deleted or moved; put it back, or restart the member";
            state.error = Some(format!("{} {advice}", dir.display()));
        }
        record(state);
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Returns the directories that may each have a file system of their own.
fn dirs(config: &Config) -> [PathBuf; 4] {
    let member_dir = config.data_dir.join(MEMBER_DIR);
    let wal_dir = config.separate_wal_dir().map_or_else(|| member_dir.join("wal"), Path::to_owned);
    let store_dir = member_dir.join("store");
    [config.data_dir.clone(), member_dir, wal_dir, store_dir]
}

/// Syncs a change to each file system of those `dirs` that exist. Blocks.
fn test(dirs: &[PathBuf]) -> DiskState {
    let mut devices = BTreeSet::new();
    let mut touch = |path: &Path| {
        let dir = File::open(path)?;
        if devices.insert(dir.metadata()?.dev()) {
            // Unlike a file, a new timestamp needs no space and leaves nothing behind.
            let now = Timespec { tv_sec: 0, tv_nsec: UTIME_NOW };
            rustix::fs::futimens(&dir, &Timestamps { last_access: now, last_modification: now })?;
            dir.sync_all()?;
        }
        io::Result::Ok(())
    };
    let mut missing = None;
    let error = dirs.iter().enumerate().find_map(|(index, dir)| {
        let error = touch(dir).err()?;
        if error.kind() != io::ErrorKind::NotFound {
            return Some(format!("{}: {error}", dir.display()));
        }
        if index < PERMANENT_DIRS {
            missing.get_or_insert_with(|| dir.clone());
        }
        None
    });
    let free_bytes = tripod_common::fs::free_bytes(dirs);
    let is_full = free_bytes.is_some_and(|bytes| bytes < FREE_BYTES_MIN);
    let error = error.or_else(|| is_full.then(|| "no space left".to_owned()));
    DiskState { free_bytes, error, missing }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn test_skips_missing_directories_and_names_unusable_ones() {
        let dir = tempfile::tempdir().unwrap();
        let state = test(&["missing", ""].map(|name| dir.path().join(name)));
        assert!(state.error.is_none() && state.free_bytes.is_some(), "{state:?}");
        assert_eq!(state.missing, Some(dir.path().join("missing")));
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
        std::fs::write(dir.path().join("file"), "").unwrap();
        let error = test(&[dir.path().join("file/wal")]).error.unwrap();
        assert!(error.contains("file/wal: Not a directory"), "{error}");
    }

    #[test]
    fn member_directory_must_exist_beside_a_separate_log() {
        let (data, wal) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (data_dir, wal_dir) = (data.path().to_owned(), wal.path().to_owned());
        let dirs = dirs(&Config { data_dir, wal_dir, ..Config::default() });
        let member_dir = data.path().join(MEMBER_DIR);
        assert_eq!(test(&dirs).missing.as_ref(), Some(&member_dir));
        std::fs::create_dir(member_dir).unwrap();
        assert_eq!(test(&dirs).missing, None);
    }
}
