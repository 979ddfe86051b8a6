//! Mount points inside the volumes that the agent writes. Containers mount those read-only, so the
//! runtime cannot create them.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::{Component, Path, PathBuf},
};

use crate::cri::proto;

/// Linux's `PATH_MAX`. Nothing can be mounted on a longer path.
const PATH_BYTES_MAX: usize = 4096;

/// Creates the mount point of each of a container's `mounts` that lies directly in a volume that the
/// agent writes. `written` has the directories of those volumes.
pub(super) fn create(mounts: &[proto::Mount], written: &BTreeSet<PathBuf>) -> Result<(), String> {
    let usable = mounts.iter().filter(|mount| mount.container_path.len() <= PATH_BYTES_MAX);
    let by_path: BTreeMap<_, _> =
        usable.map(|mount| (Path::new("/").join(&mount.container_path), mount)).collect();
    for (path, mount) in &by_path {
        let outer = path.ancestors().skip(1).find_map(|ancestor| by_path.get_key_value(ancestor));
        let Some((outer_path, outer)) = outer else { continue };
        let volume = Path::new(&outer.host_path);
        if written.contains(volume)
            && let Ok(relative) = path.strip_prefix(outer_path)
        {
            create_in(volume, relative, !Path::new(&mount.host_path).is_file()).map_err(
                |error| format!("failed to create the mount point {}: {error}", path.display()),
            )?;
        }
    }
    Ok(())
}

fn create_in(volume: &Path, relative: &Path, is_dir: bool) -> io::Result<()> {
    // Only the agent writes to such a volume, so no symlink can appear after these checks.
    let is_plain = relative.components().all(|part| matches!(part, Component::Normal(_)));
    // The volume's own files are behind symlinks and in `..` directories, which updates replace.
    let is_free = relative.iter().next().is_some_and(|first| {
        !first.as_encoded_bytes().starts_with(b"..") && !volume.join(first).is_symlink()
    });
    let path = volume.join(relative);
    if !(is_plain && is_free) || path.exists() {
        return Ok(());
    }
    fs::create_dir_all(if is_dir { &path } else { path.parent().unwrap_or(volume) })?;
    if is_dir { Ok(()) } else { fs::File::create_new(path).map(drop) }
}
