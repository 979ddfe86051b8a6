//! A member's directories: private when they are made, and not those of another program.

use std::{
    fs::{self, File, TryLockError},
    io::{self, Read as _},
    os::unix::fs::DirBuilderExt as _,
    path::Path,
    time::Duration,
};

use tripod_storage::disk::sync_above;

use super::StartError;
use crate::config::Config;

/// File whose lock marks a member's directory as taken.
const LOCK_FILE: &str = "lock";
/// Time between attempts to take a directory that another process has.
const LOCK_RETRY: Duration = Duration::from_millis(100);

/// Makes a directory and those above it that are missing, durably and for this user alone, as etcd does: keys,
/// values and password hashes lie there.
pub(super) fn make_private(dir: &Path) -> io::Result<()> {
    if dir.is_dir() {
        return Ok(());
    }
    fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    sync_above(dir)
}

/// Takes a member's directory, which it makes if there is none, for as long as the file is open.
/// Waits for another process that has it, as etcd does: the one before may still be stopping.
pub(super) async fn take(member_dir: &Path) -> io::Result<File> {
    make_private(member_dir)?;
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
        tokio::time::sleep(LOCK_RETRY).await;
    }
}

/// First bytes of a segment of our log.
const OWN_LOG: &[u8] = b"tripodwl";

/// The member has a log here, and not one of etcd.
pub(super) fn has_own_log(config: &Config, member_dir: &Path) -> bool {
    let inside = member_dir.join("wal");
    let files = fs::read_dir(config.separate_wal_dir().unwrap_or(&inside));
    files.into_iter().flatten().flatten().any(|file| {
        let mut magic = [0; OWN_LOG.len()];
        let read = File::open(file.path()).and_then(|mut file| file.read_exact(&mut magic));
        read.is_ok() && magic == OWN_LOG
    })
}

/// Refuses a first start on data of the real etcd: a new, empty member beside it would look as if
/// everything were lost.
pub(super) fn refuse_etcds(config: &Config, member_dir: &Path) -> Result<(), StartError> {
    let has_log = |dir: &Path| {
        let files = fs::read_dir(dir).into_iter().flatten().flatten();
        files.map(|file| file.file_name()).any(|name| name.to_string_lossy().ends_with(".wal"))
    };
    let is_etcds = member_dir.join("snap/db").is_file()
        || has_log(&member_dir.join("wal"))
        || config.separate_wal_dir().is_some_and(has_log);
    if is_etcds {
        return Err(StartError::OfEtcd { dir: config.data_dir.clone() });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn directories_are_private_from_the_first_one_made() {
        let dir = tempfile::tempdir().unwrap();
        make_private(&dir.path().join("data/member")).unwrap();
        for made in ["data", "data/member"] {
            let mode = fs::metadata(dir.path().join(made)).unwrap().permissions().mode();
            assert_eq!(mode & 0o777, 0o700, "{made}");
        }
    }

    #[tokio::test]
    async fn a_directory_in_use_is_waited_for() {
        let dir = tempfile::tempdir().unwrap();
        let first = take(dir.path()).await.unwrap();
        let mut second = std::pin::pin!(take(dir.path()));
        let waited = tokio::time::timeout(3 * LOCK_RETRY, &mut second).await;
        assert!(waited.is_err(), "taken twice");
        drop(first);
        second.await.unwrap();
    }

    #[test]
    fn data_of_etcd_is_not_taken_for_an_empty_directory() {
        let wal = "0000000000000000-0000000000000000.wal";
        let cases = [
            ("member/snap/db".to_owned(), true),
            (format!("member/wal/{wal}"), true),
            (format!("apart/{wal}"), true),
            ("member/wal/0000000000000001.log".to_owned(), false),
            ("lost+found/x".to_owned(), false),
        ];
        for (file, is_etcds) in cases {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join(&file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, "x").unwrap();
            let config = Config {
                data_dir: dir.path().to_owned(),
                wal_dir: dir.path().join("apart"),
                ..Config::default()
            };
            let refused = refuse_etcds(&config, &dir.path().join("member"));
            assert_eq!(refused.is_err(), is_etcds, "{file}");
        }
    }
}
