//! The files of one container's log: it is put aside while it grows.

use std::{
    fs, io,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

use serde_json::Value;
use tripod_kube_api::meta::text;

/// Where programs that collect logs look for them.
const POD_LOGS_DIR: &str = "/var/log/pods";
const CONTAINER_LOGS_DIR: &str = "/var/log/containers";

/// Makes the folder of a pod's logs where everybody looks for it, with `own` as a link to it; its place.
///
/// # Errors
/// Neither there nor here can one be made.
pub(crate) fn create_pod_dir(local_dir: &Path, pod: &Value) -> io::Result<PathBuf> {
    if let Ok(existing) = fs::canonicalize(local_dir) {
        return Ok(existing);
    }
    local_dir.parent().map_or(Ok(()), fs::create_dir_all)?;
    let get = |field: &str| text(pod, field);
    let (namespace, name) = (get("metadata.namespace"), get("metadata.name"));
    let target =
        Path::new(POD_LOGS_DIR).join(format!("{namespace}_{name}_{}", get("metadata.uid")));
    if fs::create_dir_all(&target).is_ok() {
        // It may lead to a folder that somebody has removed.
        let _ = fs::remove_file(local_dir);
        symlink(&target, local_dir)?;
        return Ok(target);
    }
    fs::create_dir_all(local_dir)?;
    Ok(local_dir.to_owned())
}

/// Shows the log of a container that has started under the name that collectors read its pod from.
pub(crate) fn link_container_log(dir: &Path, pod: &Value, container: &str, attempt: u32, id: &str) {
    let (namespace, name) = (text(pod, "metadata.namespace"), text(pod, "metadata.name"));
    let link =
        Path::new(CONTAINER_LOGS_DIR).join(format!("{name}_{namespace}_{container}-{id}.log"));
    let log = dir.join(container).join(format!("{attempt}.log"));
    if link.symlink_metadata().is_ok() {
        return;
    }
    if let Err(error) = fs::create_dir_all(CONTAINER_LOGS_DIR).and_then(|()| symlink(log, &link)) {
        tracing::debug!(%error, link = %link.display(), "log collectors do not find a container");
    }
}

/// Removes the links to some logs.
fn unlink(should_remove: impl Fn(&Path) -> bool) {
    for link in fs::read_dir(CONTAINER_LOGS_DIR).into_iter().flatten().flatten() {
        if fs::read_link(link.path()).is_ok_and(|log| should_remove(&log)) {
            let _ = fs::remove_file(link.path());
        }
    }
}

/// Removes all logs of a pod, by the folder that [`create_pod_dir`] was given.
pub(crate) fn remove_all(local_dir: &Path) {
    if let Ok(target) = fs::canonicalize(local_dir) {
        unlink(|linked| linked.starts_with(&target));
        let _ = fs::remove_dir_all(target);
    }
    // Nothing is left where it was no link.
    let _ = fs::remove_file(local_dir);
}

/// The attempts of a container that have a log, in order.
pub(crate) fn attempts(dir: &Path) -> Vec<u32> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let mut attempts: Vec<u32> = entries
        // For a moment there may be only files that were put aside.
        .filter_map(|entry| entry.file_name().to_str()?.split_once(".log")?.0.parse().ok())
        .collect();
    attempts.sort_unstable();
    attempts.dedup();
    attempts
}

/// The files of one attempt, the oldest first.
pub(crate) fn files(dir: &Path, attempt: u32) -> Vec<PathBuf> {
    let prefix = format!("{attempt}.log.");
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let mut paths: Vec<PathBuf> = entries
        .filter(|entry| entry.file_name().to_string_lossy().starts_with(&prefix))
        .map(|entry| entry.path())
        .collect();
    paths.sort();
    paths.push(dir.join(format!("{attempt}.log")));
    paths
}

/// Removes the log of one attempt, and what leads to it.
pub(crate) fn remove(dir: &Path, attempt: u32) {
    let log = fs::canonicalize(dir).unwrap_or_default().join(format!("{attempt}.log"));
    unlink(|linked| linked == log);
    for file in files(dir, attempt) {
        // Gone already.
        let _ = fs::remove_file(file);
    }
}
