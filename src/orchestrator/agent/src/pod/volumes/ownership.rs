//! Applies `fsGroup` to a volume.
//!
//! Another pod may change the volume meanwhile, so every entry is opened relative to its parent
//! without following symlinks, and changed through its descriptor.

use std::{
    fs::{self, File, Permissions},
    io,
    os::{
        fd::AsRawFd as _,
        unix::fs::{MetadataExt as _, PermissionsExt as _, chown},
    },
    path::Path,
};

use rustix::{
    fs::{Mode, OFlags, open, openat},
    io::Errno,
};

/// Maximum depth of directories. Each level takes two descriptors and a stack frame.
const DEPTH_MAX: usize = 256;
/// Bits added to files: read and write for the owner and the group.
const FILE_MODE: u32 = 0o660;
/// Bits added to directories. With setgid, new files inherit the group.
const DIRECTORY_MODE: u32 = 0o2770;

/// Gives `group` access to everything under `root`. With `trusts_root`, which is the policy
/// `OnRootMismatch`, does nothing if `root` itself is already right.
pub(super) fn apply(root: &Path, group: u32, trusts_root: bool) -> io::Result<()> {
    let root = File::from(open(root, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?);
    let metadata = root.metadata()?;
    let is_right = metadata.gid() == group && metadata.mode() & DIRECTORY_MODE == DIRECTORY_MODE;
    if trusts_root && is_right { Ok(()) } else { visit(&root, group, 0) }
}

fn visit(entry: &File, group: u32, depth: usize) -> io::Result<()> {
    let (metadata, path) = (entry.metadata()?, format!("/proc/self/fd/{}", entry.as_raw_fd()));
    if metadata.is_symlink() {
        return Ok(());
    } else if depth > DEPTH_MAX {
        return Err(io::Error::other(format!("directories are over {DEPTH_MAX} levels deep")));
    }
    // Children come first, so that the root of an interrupted run does not look finished.
    if metadata.is_dir() {
        for child in fs::read_dir(&path)? {
            let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            match openat(entry, child?.file_name(), flags, Mode::empty()) {
                Err(Errno::NOENT) => {}
                child => visit(&File::from(child?), group, depth + 1)?,
            }
        }
    }
    let added = if metadata.is_dir() { DIRECTORY_MODE } else { FILE_MODE };
    if metadata.gid() != group || metadata.mode() & added != added {
        chown(&path, None, Some(group))?;
        fs::set_permissions(&path, Permissions::from_mode((metadata.mode() & 0o7777) | added))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn group_gets_access_to_the_volume_but_not_through_its_symlinks() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let mode = |name: &str| fs::metadata(path(name)).unwrap().mode() & 0o7777;
        let restrict = |name: &str| fs::set_permissions(path(name), Permissions::from_mode(0o700));
        fs::create_dir_all(path("volume/sub")).unwrap();
        for file in ["volume/sub/file", "outside"] {
            fs::write(path(file), "").unwrap();
        }
        for name in ["", "volume/sub", "volume/sub/file", "outside"] {
            restrict(name).unwrap();
        }
        std::os::unix::fs::symlink(path("outside"), path("volume/file-link")).unwrap();
        std::os::unix::fs::symlink(dir.path(), path("volume/directory-link")).unwrap();
        let group = fs::metadata(dir.path()).unwrap().gid();
        apply(&path("volume"), group, true).unwrap();
        let modes = ["volume/sub", "volume/sub/file", "outside", ""].map(mode);
        assert_eq!(modes, [0o2770, 0o760, 0o700, 0o700]);
        restrict("volume/sub/file").unwrap();
        for (trusts_root, expected) in [(true, 0o700), (false, 0o760)] {
            apply(&path("volume"), group, trusts_root).unwrap();
            assert_eq!(mode("volume/sub/file"), expected);
        }
        fs::create_dir_all(path("volume").join("d/".repeat(DEPTH_MAX + 1))).unwrap();
        assert!(apply(&path("volume"), group, false).is_err());
    }
}
