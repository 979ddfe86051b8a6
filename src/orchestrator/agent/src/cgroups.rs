//! The cgroup of a pod, which exists only to hold its PID limit. The runtime creates
//! the cgroups of containers.
//!
//! Source: the kernel's `Documentation/admin-guide/cgroup-v1/` and `cgroup-v2.rst`.

use std::{
    fs, io,
    num::NonZeroU32,
    path::{Path, PathBuf},
};

const ROOT: &str = "/sys/fs/cgroup";
/// Not `kubepods`, in which a kubelet on the same machine would delete what it does not know.
const PARENT: &str = "tripod-pods";

fn is_v2() -> bool {
    Path::new(ROOT).join("cgroup.controllers").exists()
}

fn hierarchy(controller: &str) -> PathBuf {
    if is_v2() { ROOT.into() } else { Path::new(ROOT).join(controller) }
}

/// Creates or updates the cgroup of a pod. Returns its path within a hierarchy.
///
/// # Errors
/// Fails if the `pids` controller is not available.
pub(crate) fn limit_pids(uid: &str, limit: NonZeroU32) -> io::Result<String> {
    let parent = hierarchy("pids").join(PARENT);
    fs::create_dir_all(parent.join(uid))?;
    // Creating a missing file would succeed outside of a cgroup file system.
    let write = |path: PathBuf, text: &str| {
        io::Write::write_all(&mut fs::File::options().write(true).open(path)?, text.as_bytes())
    };
    if is_v2() {
        for dir in [Path::new(ROOT), &parent] {
            write(dir.join("cgroup.subtree_control"), "+pids")?;
        }
    }
    write(parent.join(uid).join("pids.max"), &limit.to_string())?;
    Ok(format!("/{PARENT}/{uid}"))
}

/// Removes the cgroup of a pod that has no containers, if it has one. With cgroup v1, the runtime
/// has created it in every hierarchy.
pub(crate) fn remove(uid: &str) {
    let hierarchies = fs::read_dir(ROOT).into_iter().flatten().flatten().map(|entry| entry.path());
    for hierarchy in hierarchies.chain([ROOT.into()]) {
        let _ = fs::remove_dir(hierarchy.join(PARENT).join(uid));
    }
}
