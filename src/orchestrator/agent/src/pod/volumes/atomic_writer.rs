//! Updates the files of a volume atomically, as the kubelet does: they are written to a new
//! directory, and a symlink is switched to it.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    os::unix::fs::{DirBuilderExt as _, PermissionsExt as _},
    path::{Component, Path, PathBuf},
};

/// Name of the symlink to the current data directory.
pub(super) const DATA_LINK: &str = "..data";
/// Mode bits added to every file when `fsGroup` is set.
const GROUP_READ_MODE: u32 = 0o440;

/// The contents of a file, its permission bits, and its owner if that is not root.
pub(super) type FileData = (Vec<u8>, i64, Option<u32>);
/// Files by their path in the volume.
pub(super) type Files = BTreeMap<String, FileData>;

/// Returns `path` without redundant parts. Fails if it leaves the volume or could collide with the
/// writer's own entries. Objects that were stored before the API checked this may have such paths.
pub(super) fn normalize(path: &str) -> Result<String, String> {
    let parts: Vec<&str> = path.split('/').filter(|part| !["", "."].contains(part)).collect();
    let is_reserved = parts.first().is_none_or(|first| first.starts_with(".."));
    if path.starts_with('/') || is_reserved || parts.contains(&"..") {
        return Err(format!("invalid path {path:?}: it must be relative and not start with '..'"));
    }
    Ok(parts.join("/"))
}

/// Counts the files under `dir` recursively.
fn count_files(dir: &Path) -> io::Result<usize> {
    let mut count = 0;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        count += if entry.file_type()?.is_dir() { count_files(&entry.path())? } else { 1 };
    }
    Ok(count)
}

fn write_files(data_dir: &Path, files: &Files, group: Option<u32>) -> io::Result<()> {
    fs::create_dir(data_dir)?;
    for (path, (bytes, mode, owner)) in files {
        let file = data_dir.join(path);
        file.parent().map_or(Ok(()), fs::create_dir_all)?;
        // The agent's umask must not lock out containers that run as another user.
        for dir in file.ancestors().skip(1).take_while(|dir| dir.starts_with(data_dir)) {
            let mode = fs::metadata(dir)?.permissions().mode();
            fs::set_permissions(dir, fs::Permissions::from_mode(mode | 0o755))?;
        }
        fs::write(&file, bytes)?;
        std::os::unix::fs::chown(&file, *owner, group)?;
        let added = if group.is_some() { GROUP_READ_MODE } else { 0 };
        let mode = u32::try_from(*mode & 0o777).unwrap_or_default() | added;
        fs::set_permissions(&file, fs::Permissions::from_mode(mode))?;
    }
    Ok(())
}

/// Atomically replaces the volume's files if any has changed. If `group` is set, it gets read
/// access regardless of the file modes.
pub(super) fn write_atomically(
    volume_dir: &Path,
    files: &Files,
    group: Option<u32>,
) -> io::Result<()> {
    if let Some(path) = files.keys().find(|path| normalize(path).as_ref() != Ok(*path)) {
        return Err(io::Error::other(format!("path {path} escapes the volume")));
    }
    let is_unchanged = files.iter().all(|(path, (bytes, ..))| {
        fs::read(volume_dir.join(path)).is_ok_and(|current| current == *bytes)
    });
    let link = volume_dir.join(DATA_LINK);
    // Only trust a link that points to a sibling data directory.
    let is_data_dir = |target: &PathBuf| {
        let mut components = target.components();
        matches!(components.next(), Some(Component::Normal(_)))
            && components.next().is_none()
            && target.to_string_lossy().starts_with("..")
    };
    let previous = fs::read_link(&link).ok().filter(is_data_dir);
    if let Some(previous) = &previous
        && is_unchanged
        && count_files(&volume_dir.join(previous))? == files.len()
    {
        return Ok(());
    }
    fs::DirBuilder::new().recursive(true).mode(0o755).create(volume_dir)?;
    let timestamp = std::time::SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos();
    let data_dir = format!("..{timestamp}");
    // The volume may be in memory, so a write that keeps failing must leave nothing behind.
    write_files(&volume_dir.join(&data_dir), files, group)
        .inspect_err(|_| drop(fs::remove_dir_all(volume_dir.join(&data_dir))))?;
    let temp_link = volume_dir.join("..data_tmp");
    let _ = fs::remove_file(&temp_link);
    std::os::unix::fs::symlink(&data_dir, &temp_link)?;
    fs::rename(&temp_link, &link)?;
    let visible: BTreeSet<&str> = files.keys().filter_map(|path| path.split('/').next()).collect();
    for first in &visible {
        let visible_link = volume_dir.join(first);
        if visible_link.symlink_metadata().is_err() {
            std::os::unix::fs::symlink(Path::new(DATA_LINK).join(first), visible_link)?;
        }
    }
    // Remove earlier data directories, and symlinks to deleted files. The rest are mount points.
    for entry in fs::read_dir(volume_dir)?.flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.starts_with("..") && entry.file_type()?.is_dir() && name != data_dir {
            fs::remove_dir_all(entry.path())?;
        } else if !name.starts_with("..")
            && entry.file_type()?.is_symlink()
            && !visible.contains(&*name)
        {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use super::*;

    fn file(text: &str) -> FileData {
        (text.as_bytes().to_vec(), 0o4600, None)
    }

    #[test]
    fn paths_stay_in_the_volume() {
        for path in ["", ".", "/a/fifo", "../x", "a/../../x", "..data", "./..data/x", "..1"] {
            assert!(normalize(path).is_err(), "{path}");
        }
        assert_eq!(normalize("./a//..b/").as_deref(), Ok("a/..b"));
    }

    #[test]
    fn updates_files_atomically() {
        let dir = tempfile::tempdir().unwrap();
        let volume_dir = dir.path().join("v");
        let files = Files::from([("a".into(), file("1")), ("b/c".into(), file("2"))]);
        write_atomically(&volume_dir, &files, None).unwrap();
        assert_eq!(fs::read_to_string(volume_dir.join("b/c")).unwrap(), "2");
        let first = fs::read_link(volume_dir.join(DATA_LINK)).unwrap();
        write_atomically(&volume_dir, &Files::from([("a".into(), file("3"))]), None).unwrap();
        assert_eq!(fs::read_to_string(volume_dir.join("a")).unwrap(), "3");
        assert!(!volume_dir.join("b").exists() && !volume_dir.join(first).exists());
        write_atomically(
            &volume_dir,
            &Files::from([("a".into(), file("3")), ("b".into(), file("4"))]),
            None,
        )
        .unwrap();
        write_atomically(&volume_dir, &Files::from([("a".into(), file("3"))]), None).unwrap();
        assert!(!volume_dir.join("b").exists(), "a removal alone must trigger an update");
        // A symlink planted by a container must not be followed.
        let outside = dir.path().join("elsewhere");
        fs::create_dir(&outside).unwrap();
        fs::remove_file(volume_dir.join(DATA_LINK)).unwrap();
        std::os::unix::fs::symlink(&outside, volume_dir.join(DATA_LINK)).unwrap();
        write_atomically(&volume_dir, &Files::from([("a".into(), file("5"))]), None).unwrap();
        assert!(outside.exists());
        let mode = || fs::metadata(volume_dir.join("a")).unwrap().permissions().mode() & 0o7777;
        assert_eq!(mode(), 0o600);
        let gid = fs::metadata(&volume_dir).unwrap().gid();
        write_atomically(&volume_dir, &Files::from([("a".into(), file("4"))]), Some(gid)).unwrap();
        assert_eq!(mode(), 0o640, "fsGroup gets read access");
        assert!(
            write_atomically(&volume_dir, &Files::from([("../x".into(), file(""))]), None).is_err()
        );
    }
}
