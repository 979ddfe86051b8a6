//! The files of one container's log: it is put aside while it grows.

use std::{
    fs, io,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

use serde_json::Value;
use tripod_kube_api::meta::text;

/// Where programs that collect logs look for them.
const PODS: &str = "/var/log/pods";
const CONTAINERS: &str = "/var/log/containers";

/// Makes the folder of a pod's logs where everybody looks for it, with `own` as a link to it; its place.
///
/// # Errors
/// Neither there nor here can one be made.
pub(crate) fn make(own: &Path, pod: &Value) -> io::Result<PathBuf> {
    if let Ok(there) = fs::canonicalize(own) {
        return Ok(there);
    }
    own.parent().map_or(Ok(()), fs::create_dir_all)?;
    let part = |field: &str| text(pod, field);
    let (namespace, name) = (part("metadata.namespace"), part("metadata.name"));
    let place = Path::new(PODS).join(format!("{namespace}_{name}_{}", part("metadata.uid")));
    if fs::create_dir_all(&place).is_ok() {
        // It may lead to a folder that somebody has removed.
        let _ = fs::remove_file(own);
        symlink(&place, own)?;
        return Ok(place);
    }
    fs::create_dir_all(own)?;
    Ok(own.to_owned())
}

/// Shows the log of a container that has started under the name that collectors read its pod from.
pub(crate) fn show(folder: &Path, pod: &Value, container: &str, attempt: u32, id: &str) {
    let (namespace, name) = (text(pod, "metadata.namespace"), text(pod, "metadata.name"));
    let link = Path::new(CONTAINERS).join(format!("{name}_{namespace}_{container}-{id}.log"));
    let log = folder.join(container).join(format!("{attempt}.log"));
    if link.symlink_metadata().is_ok() {
        return;
    }
    if let Err(error) = fs::create_dir_all(CONTAINERS).and_then(|()| symlink(log, &link)) {
        tracing::debug!(%error, link = %link.display(), "log collectors do not find a container");
    }
}

/// Removes the links to some logs.
fn unlink(is_meant: impl Fn(&Path) -> bool) {
    for link in fs::read_dir(CONTAINERS).into_iter().flatten().flatten() {
        if fs::read_link(link.path()).is_ok_and(|log| is_meant(&log)) {
            let _ = fs::remove_file(link.path());
        }
    }
}

/// Removes all logs of a pod, by the folder that [`make`] was given.
pub(crate) fn remove_all(own: &Path) {
    if let Ok(place) = fs::canonicalize(own) {
        unlink(|known| known.starts_with(&place));
        let _ = fs::remove_dir_all(place);
    }
    // Nothing is left where it was no link.
    let _ = fs::remove_file(own);
}

/// The attempts of a container that have a log, in order.
pub(crate) fn attempts(dir: &Path) -> Vec<u32> {
    let names = fs::read_dir(dir).into_iter().flatten().flatten();
    let mut all: Vec<u32> = names
        // For a moment there may be only files that were put aside.
        .filter_map(|entry| entry.file_name().to_str()?.split_once(".log")?.0.parse().ok())
        .collect();
    all.sort_unstable();
    all.dedup();
    all
}

/// The files of one attempt, the oldest first.
pub(crate) fn files(dir: &Path, attempt: u32) -> Vec<PathBuf> {
    let start = format!("{attempt}.log.");
    let names = fs::read_dir(dir).into_iter().flatten().flatten();
    let mut old: Vec<PathBuf> = names
        .filter(|entry| entry.file_name().to_string_lossy().starts_with(&start))
        .map(|entry| entry.path())
        .collect();
    old.sort();
    old.push(dir.join(format!("{attempt}.log")));
    old
}

/// Removes the log of one attempt, and what leads to it.
pub(crate) fn remove(dir: &Path, attempt: u32) {
    let log = fs::canonicalize(dir).unwrap_or_default().join(format!("{attempt}.log"));
    unlink(|known| known == log);
    for file in files(dir, attempt) {
        // Gone already.
        let _ = fs::remove_file(file);
    }
}
