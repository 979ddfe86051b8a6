//! Creates, locks and checks a member's directories.

use std::{
    fs::{self, File, TryLockError},
    io::{self, Read as _},
    os::unix::fs::DirBuilderExt as _,
    path::Path,
    time::Duration,
};

use tripod_storage::disk::{Disk, sync_ancestors};

use super::StartError;
use crate::config::Config;

/// The file that is locked while a member directory is in use.
const LOCK_FILE: &str = "lock";
/// Interval between attempts to lock a directory that another process holds.
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Durably creates a directory and its missing parents with mode 0700, as etcd does. They hold
/// keys, values and password hashes.
pub(super) fn create_private(dir: &Path) -> io::Result<()> {
    if dir.is_dir() {
        return Ok(());
    }
    fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    sync_ancestors(dir)
}

/// Replaces the file `name` atomically and durably.
pub(super) fn write_atomic(disk: &dyn Disk, name: &str, contents: &[u8]) -> io::Result<()> {
    let part = Path::new(name).with_extension("tmp").to_string_lossy().into_owned();
    match disk.remove(&part) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let file = disk.create(&part)?;
    file.write_at(contents, 0)?;
    file.sync()?;
    disk.rename(&part, name)?;
    disk.sync()
}

/// Creates the member directory if necessary and locks it until the returned file is closed. Like
/// etcd, waits if it is locked, since the previous process may still be stopping.
pub(super) async fn lock(member_dir: &Path) -> io::Result<File> {
    create_private(member_dir)?;
    let mut options = File::options();
    let file = options.write(true).create(true).truncate(false).open(member_dir.join(LOCK_FILE))?;
    let mut has_waited = false;
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(file),
            Err(TryLockError::Error(error)) => return Err(error),
            Err(TryLockError::WouldBlock) if has_waited => {}
            Err(TryLockError::WouldBlock) => {
                has_waited = true;
                let dir = member_dir.display();
                tracing::warn!(%dir, "another process uses the data directory; waiting for it");
            }
        }
        tokio::time::sleep(LOCK_RETRY_INTERVAL).await;
    }
}

/// Magic bytes of a Tripod log segment.
const WAL_MAGIC: &[u8] = b"tripodwl";

/// Returns whether the member has a Tripod log, as opposed to an etcd log or none.
pub(super) fn has_tripod_log(config: &Config, member_dir: &Path) -> bool {
    let default_dir = member_dir.join("wal");
    let files = fs::read_dir(config.separate_wal_dir().unwrap_or(&default_dir));
    files.into_iter().flatten().flatten().any(|file| {
        let mut magic = [0; WAL_MAGIC.len()];
        let read = File::open(file.path()).and_then(|mut file| file.read_exact(&mut magic));
        read.is_ok() && magic == WAL_MAGIC
    })
}

/// Rejects a first start on an etcd data directory, where a new, empty member would look like total
/// data loss.
pub(super) fn reject_etcd_data(config: &Config, member_dir: &Path) -> Result<(), StartError> {
    let has_log = |dir: &Path| {
        let files = fs::read_dir(dir).into_iter().flatten().flatten();
        files.map(|file| file.file_name()).any(|name| name.to_string_lossy().ends_with(".wal"))
    };
    let is_etcd_data = member_dir.join("snap/db").is_file()
        || has_log(&member_dir.join("wal"))
        || config.separate_wal_dir().is_some_and(has_log);
    if is_etcd_data {
        return Err(StartError::EtcdDataDir { dir: config.data_dir.clone() });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn all_created_directories_are_private() {
        let dir = tempfile::tempdir().unwrap();
        create_private(&dir.path().join("data/member")).unwrap();
        for created in ["data", "data/member"] {
            let mode = fs::metadata(dir.path().join(created)).unwrap().permissions().mode();
            assert_eq!(mode & 0o777, 0o700, "{created}");
        }
    }

    #[tokio::test]
    async fn waits_for_locked_directory() {
        let dir = tempfile::tempdir().unwrap();
        let first = lock(dir.path()).await.unwrap();
        let mut second = std::pin::pin!(lock(dir.path()));
        let waited = tokio::time::timeout(3 * LOCK_RETRY_INTERVAL, &mut second).await;
        assert!(waited.is_err(), "locked twice");
        drop(first);
        second.await.unwrap();
    }

    #[test]
    fn rejects_etcd_data_directory() {
        let wal = "0000000000000000-0000000000000000.wal";
        let cases = [
            ("member/snap/db".to_owned(), true),
            (format!("member/wal/{wal}"), true),
            (format!("apart/{wal}"), true),
            ("member/wal/0000000000000001.log".to_owned(), false),
            ("lost+found/x".to_owned(), false),
        ];
        for (file, is_etcd_data) in cases {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join(&file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, "x").unwrap();
            let config = Config {
                data_dir: dir.path().to_owned(),
                wal_dir: dir.path().join("apart"),
                ..Config::default()
            };
            let result = reject_etcd_data(&config, &dir.path().join("member"));
            assert_eq!(result.is_err(), is_etcd_data, "{file}");
        }
    }
}
