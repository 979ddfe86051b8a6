//! Safe `subPath` mounts.
//!
//! Containers can create symlinks in volumes, and following one on the host would expose host files
//! (CVE-2017-1002101). The path is therefore resolved with `RESOLVE_IN_ROOT` and mounted by file
//! descriptor, so it cannot be swapped in between.

use std::{
    fs::{self, File, Permissions},
    io,
    os::{
        fd::{AsRawFd as _, OwnedFd},
        unix::fs::PermissionsExt as _,
    },
    path::Path,
};

use rustix::{
    fs::{CWD, Mode, OFlags, ResolveFlags, fstat, mkdirat, openat, openat2},
    io::Errno,
    mount::{MountPropagationFlags, UnmountFlags, mount_bind, mount_change, unmount},
};

/// Bind-mounts `subpath` of the volume at `root` onto `target`. Missing directories are created
/// with the volume's mode.
pub(super) fn bind_mount(root: &Path, subpath: &str, target: &Path) -> io::Result<()> {
    let source = File::from(open(root, subpath)?);
    // Detach the previous container's mount. That container keeps its own copy.
    let _ = detach(target);
    // Not recursive, in case something is still mounted there.
    let _ = fs::remove_dir(target).or_else(|_| fs::remove_file(target));
    target.parent().map_or(Ok(()), fs::create_dir_all)?;
    if source.metadata()?.is_dir() {
        fs::create_dir(target)?;
    } else {
        File::create_new(target)?;
    }
    Ok(mount_bind(format!("/proc/self/fd/{}", source.as_raw_fd()), target)?)
}

/// Unmounts `target` without propagation. Host mounts under a shared directory also appear here and
/// would otherwise be unmounted too.
fn detach(target: &Path) -> io::Result<()> {
    mount_change(target, MountPropagationFlags::DOWNSTREAM)?;
    Ok(unmount(target, UnmountFlags::DETACH)?)
}

fn open(volume: &Path, subpath: &str) -> io::Result<OwnedFd> {
    const RESOLVE_IN_VOLUME: ResolveFlags =
        ResolveFlags::IN_ROOT.union(ResolveFlags::NO_MAGICLINKS);
    let root =
        openat(CWD, volume, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
    let find = |path: &str| {
        openat2(&root, path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), RESOLVE_IN_VOLUME)
    };
    match find(subpath) {
        Err(Errno::NOENT) => {}
        result => return Ok(result?),
    }
    // Allow absolute symlinks that point back into the volume.
    if let Ok(target) = volume.join(subpath).canonicalize()
        && let Ok(relative) = target.strip_prefix(volume.canonicalize()?)
    {
        // The relative path is empty for the volume root.
        let relative = Path::new(".").join(relative);
        return Ok(openat2(
            &root,
            relative,
            OFlags::PATH | OFlags::CLOEXEC,
            Mode::empty(),
            RESOLVE_IN_VOLUME,
        )?);
    }
    let mode = fstat(&root)?.st_mode & 0o7777;
    let mut prefix = ".".to_owned();
    for component in subpath.split('/').filter(|component| !component.is_empty()) {
        let parent = find(&prefix)?;
        match mkdirat(&parent, component, Mode::RWXU) {
            Ok(()) => {
                let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
                let created = openat(&parent, component, flags, Mode::empty())?;
                File::from(created).set_permissions(Permissions::from_mode(mode))?;
            }
            Err(Errno::EXIST) => {}
            Err(error) => return Err(error.into()),
        }
        prefix = format!("{prefix}/{component}");
    }
    Ok(find(subpath)?)
}

/// Unmounts everything under `dir`.
///
/// # Errors
/// On error, `dir` must not be removed: that would delete the contents of the remaining mounts.
pub(super) fn unmount_all(dir: &Path) -> io::Result<()> {
    let dir = match dir.canonicalize() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        dir => dir?,
    };
    // Unmount in reverse order because mounts can be stacked.
    for target in mount_points(&fs::read_to_string("/proc/self/mountinfo")?, &dir).iter().rev() {
        detach(Path::new(target))?;
    }
    Ok(())
}

/// Returns the mount points under `dir`.
fn mount_points(mountinfo: &str, dir: &Path) -> Vec<String> {
    let targets = mountinfo.lines().filter_map(|line| line.split(' ').nth(4));
    // Whitespace and backslashes are octal-escaped.
    let unescaped = targets.map(|target| {
        [("\\040", " "), ("\\011", "\t"), ("\\012", "\n"), ("\\134", "\\")]
            .iter()
            .fold(target.to_owned(), |target, (escape, character)| {
                target.replace(escape, character)
            })
    });
    unescaped.filter(|target| Path::new(target).starts_with(dir)).collect()
}

#[cfg(test)]
mod tests {
    use std::{io::Read as _, os::unix::fs::symlink};

    use super::*;

    #[test]
    fn symlinks_cannot_escape_volume() {
        let dir = tempfile::tempdir().unwrap();
        let volume = dir.path().join("volume");
        fs::create_dir_all(volume.join("..data")).unwrap();
        fs::set_permissions(&volume, Permissions::from_mode(0o777)).unwrap();
        fs::write(volume.join("..data/app.conf"), "inside").unwrap();
        fs::write(dir.path().join("secret"), "outside").unwrap();
        symlink("..data/app.conf", volume.join("app.conf")).unwrap();
        symlink("../secret", volume.join("up")).unwrap();
        symlink("/", volume.join("all")).unwrap();
        symlink(volume.join("..data/app.conf"), volume.join("whole")).unwrap();
        symlink(&volume, volume.join("self")).unwrap();
        let read = |subpath: &str| {
            let source = open(&volume, subpath).unwrap();
            let mut text = String::new();
            let path = format!("/proc/self/fd/{}", source.as_raw_fd());
            File::open(path).unwrap().read_to_string(&mut text).map(|_| text)
        };
        assert_eq!(read("app.conf").unwrap(), "inside", "ConfigMap-style symlink");
        assert_eq!(read("whole").unwrap(), "inside", "absolute symlink into the volume");
        assert!(open(&volume, "self").is_ok());
        assert!(open(&volume, "up").is_err(), "symlink dangles inside the volume");
        assert!(open(&volume, "all/etc/passwd").is_ok() && volume.join("etc/passwd").is_dir());
        open(&volume, "new/deep").unwrap();
        let mode =
            |path: &str| fs::metadata(volume.join(path)).unwrap().permissions().mode() & 0o777;
        assert_eq!(
            (mode("new"), mode("new/deep")),
            (0o777, 0o777),
            "directories inherit the volume's mode"
        );
        assert_eq!(fs::read_to_string(dir.path().join("secret")).unwrap(), "outside");
    }

    #[test]
    fn parses_mount_points() {
        let mountinfo = "36 35 98:0 / /data/pods/a\\040b/volumes/x rw,noatime shared:1 - tmpfs tmpfs rw\n\
                    37 35 98:0 / /data/podsother rw - ext4 /dev/sda rw\n";
        assert_eq!(mount_points(mountinfo, Path::new("/data/pods")), ["/data/pods/a b/volumes/x"]);
    }
}
