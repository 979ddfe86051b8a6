//! Durable file writes: the one way to replace a file so that a power loss cannot tear or undo it.
//!
//! A member's identity and epoch files go through `tripod_storage::disk::Disk` instead, so that
//! tests can inject faults.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, lchown},
    path::{Path, PathBuf},
};

/// A file cannot be written.
#[derive(Debug, thiserror::Error)]
#[error("cannot {action} {}", path.display())]
pub struct Error {
    /// The operation that failed.
    pub action: &'static str,
    /// The file.
    pub path: PathBuf,
    /// The underlying I/O error.
    #[source]
    pub source: io::Error,
}

/// Creates or replaces a file atomically and durably, with the permissions `mode` less the umask. A
/// replaced file keeps its owner. The content is staged in `PATH.part`, so calls for the same path
/// must not overlap.
///
/// # Errors
/// Fails if the file or its directory cannot be written. The file then has either its old content
/// or the new one.
pub fn replace_file(path: &Path, bytes: &[u8], mode: u32) -> Result<(), Error> {
    let mut part = path.to_owned();
    part.as_mut_os_string().push(".part");
    // An interrupted call may have left it behind.
    let _ = fs::remove_file(&part);
    write_new(&part, bytes, mode)?;
    if let Ok(old) = fs::metadata(path) {
        // Only root can give a file away, and only root needs to. The directory's owner may
        // have put a link in its place.
        let _ = lchown(&part, Some(old.uid()), Some(old.gid()));
    }
    rename_synced(&part, path).map_err(|source| Error {
        action: "replace",
        path: path.to_owned(),
        source,
    })
}

/// The last step of [`replace_file`], for content that is streamed: renames `part`, which must have
/// been synced, to `path` in the same directory, and syncs that directory.
///
/// # Errors
/// Fails if the directory cannot be written.
pub fn rename_synced(part: &Path, path: &Path) -> io::Result<()> {
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    fs::rename(part, path)?;
    File::open(dir)?.sync_all()
}

/// Creates a file and syncs its content, but not its directory. Fails if it already exists.
pub fn write_new(path: &Path, bytes: &[u8], mode: u32) -> Result<(), Error> {
    let write = || {
        let mut file = File::options().write(true).create_new(true).mode(mode).open(path)?;
        file.write_all(bytes)?;
        file.sync_all()
    };
    write().map_err(|source| Error { action: "create", path: path.to_owned(), source })
}

/// Returns the least space that is left on the file systems of `dirs`.
pub fn free_bytes(dirs: &[PathBuf]) -> Option<u64> {
    // Some file systems report no size at all.
    let disks = dirs.iter().flat_map(rustix::fs::statvfs).filter(|disk| disk.f_blocks > 0);
    disks.map(|disk| disk.f_bavail.saturating_mul(disk.f_frsize)).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaces_content_and_mode_despite_a_leftover_part() {
        let dir = tempfile::tempdir().unwrap();
        let (path, part) = (dir.path().join("key.pem"), dir.path().join("key.pem.part"));
        fs::write(&path, "old").unwrap();
        fs::write(&part, "interrupted").unwrap();
        replace_file(&path, b"new", 0o600).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "new");
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
        assert!(!part.exists());
    }
}
