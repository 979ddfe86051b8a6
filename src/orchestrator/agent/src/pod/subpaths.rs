//! Parts of a volume that a container sees alone.
//!
//! Containers write in volumes, links too, and whoever follows such a link outside of them sees this machine's files
//! (CVE-2017-1002101). So the kernel looks the path up as if nothing lay outside the volume, and what it finds is mounted by its
//! descriptor: nobody can put something else in its place meanwhile.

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

/// Puts what is at `below` in the volume at `root` to `place`, for as long as that is mounted. Folders that are missing on
/// the way are made, as open as the volume.
pub(super) fn show(root: &Path, below: &str, place: &Path) -> io::Result<()> {
    let found = File::from(open(root, below)?);
    // What an earlier container had; it keeps its own.
    let _ = leave(place);
    // Only what is empty goes, should something still be mounted there.
    let _ = fs::remove_dir(place).or_else(|_| fs::remove_file(place));
    place.parent().map_or(Ok(()), fs::create_dir_all)?;
    if found.metadata()?.is_dir() {
        fs::create_dir(place)?;
    } else {
        File::create_new(place)?;
    }
    Ok(mount_bind(format!("/proc/self/fd/{}", found.as_raw_fd()), place)?)
}

/// Unmounts a place, and nothing of this machine: what was mounted in a shared folder since then is here as well, and would
/// go there, too.
fn leave(place: &Path) -> io::Result<()> {
    mount_change(place, MountPropagationFlags::DOWNSTREAM)?;
    Ok(unmount(place, UnmountFlags::DETACH)?)
}

fn open(volume: &Path, below: &str) -> io::Result<OwnedFd> {
    const WITHIN: ResolveFlags = ResolveFlags::IN_ROOT.union(ResolveFlags::NO_MAGICLINKS);
    let root =
        openat(CWD, volume, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
    let find =
        |path: &str| openat2(&root, path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), WITHIN);
    match find(below) {
        Err(Errno::NOENT) => {}
        found => return Ok(found?),
    }
    // A whole path of this machine in a link, and it leads back into the volume.
    if let Ok(place) = volume.join(below).canonicalize()
        && let Ok(inside) = place.strip_prefix(volume.canonicalize()?)
    {
        // The volume itself has no name in itself.
        let inside = Path::new(".").join(inside);
        return Ok(openat2(&root, inside, OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), WITHIN)?);
    }
    let mode = fstat(&root)?.st_mode & 0o7777;
    let mut known = ".".to_owned();
    for part in below.split('/').filter(|part| !part.is_empty()) {
        let parent = find(&known)?;
        match mkdirat(&parent, part, Mode::RWXU) {
            Ok(()) => {
                let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
                let made = openat(&parent, part, flags, Mode::empty())?;
                File::from(made).set_permissions(Permissions::from_mode(mode))?;
            }
            Err(Errno::EXIST) => {}
            Err(error) => return Err(error.into()),
        }
        known = format!("{known}/{part}");
    }
    Ok(find(below)?)
}

/// Unmounts everything below a folder.
///
/// # Errors
/// Something stays: the folder must not be removed, as what is mounted there would go with it.
pub(super) fn clear(dir: &Path) -> io::Result<()> {
    let dir = match dir.canonicalize() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        dir => dir?,
    };
    // The last one first, as it may lie on another.
    for place in mounted(&fs::read_to_string("/proc/self/mountinfo")?, &dir).iter().rev() {
        leave(Path::new(place))?;
    }
    Ok(())
}

/// The places below `dir` in the system's list.
fn mounted(list: &str, dir: &Path) -> Vec<String> {
    let places = list.lines().filter_map(|line| line.split(' ').nth(4));
    // Blanks and the like are written as numbers.
    let plain = places.map(|place| {
        [("\\040", " "), ("\\011", "\t"), ("\\012", "\n"), ("\\134", "\\")]
            .iter()
            .fold(place.to_owned(), |place, (number, character)| place.replace(number, character))
    });
    plain.filter(|place| Path::new(place).starts_with(dir)).collect()
}

#[cfg(test)]
mod tests {
    use std::{io::Read as _, os::unix::fs::symlink};

    use super::*;

    #[test]
    fn no_link_leads_out_of_a_volume() {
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
        let read = |below: &str| {
            let found = open(&volume, below).unwrap();
            let mut text = String::new();
            let path = format!("/proc/self/fd/{}", found.as_raw_fd());
            File::open(path).unwrap().read_to_string(&mut text).map(|_| text)
        };
        assert_eq!(read("app.conf").unwrap(), "inside", "as ConfigMaps have it");
        assert_eq!(read("whole").unwrap(), "inside", "a whole path may lead back into it");
        assert!(open(&volume, "self").is_ok());
        assert!(open(&volume, "up").is_err(), "within the volume it leads nowhere");
        assert!(open(&volume, "all/etc/passwd").is_ok() && volume.join("etc/passwd").is_dir());
        open(&volume, "new/deep").unwrap();
        let mode =
            |path: &str| fs::metadata(volume.join(path)).unwrap().permissions().mode() & 0o777;
        assert_eq!((mode("new"), mode("new/deep")), (0o777, 0o777), "as open as the volume");
        assert_eq!(fs::read_to_string(dir.path().join("secret")).unwrap(), "outside");
    }

    #[test]
    fn mounts_are_found_by_their_place() {
        let list = "36 35 98:0 / /data/pods/a\\040b/volumes/x rw,noatime shared:1 - tmpfs tmpfs rw\n\
                    37 35 98:0 / /data/podsother rw - ext4 /dev/sda rw\n";
        assert_eq!(mounted(list, Path::new("/data/pods")), ["/data/pods/a b/volumes/x"]);
    }
}
