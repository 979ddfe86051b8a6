//! On-disk layout of container logs, including rotated files.

use std::{
    fs,
    io::{self, Read as _, Seek as _},
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

use k8s_openapi::api::core::v1::Pod;

use crate::informer::key_of;

/// The standard locations that log collectors scan.
const POD_LOGS_DIR: &str = "/var/log/pods";
const CONTAINER_LOGS_DIR: &str = "/var/log/containers";

/// Creates a pod's log directory in the standard location, symlinks `local_dir` to it and returns
/// its path. Falls back to creating `local_dir` itself.
///
/// # Errors
/// Fails if neither directory can be created.
pub(crate) fn create_pod_dir(local_dir: &Path, pod: &Pod) -> io::Result<PathBuf> {
    if let Ok(existing) = fs::canonicalize(local_dir) {
        return Ok(existing);
    }
    local_dir.parent().map_or(Ok(()), fs::create_dir_all)?;
    let ((namespace, name), uid) = (key_of(pod), pod.metadata.uid.as_deref().unwrap_or_default());
    let target = Path::new(POD_LOGS_DIR).join(format!("{namespace}_{name}_{uid}"));
    if fs::create_dir_all(&target).is_ok() {
        // Remove any dangling symlink.
        let _ = fs::remove_file(local_dir);
        symlink(&target, local_dir)?;
        return Ok(target);
    }
    fs::create_dir_all(local_dir)?;
    Ok(local_dir.to_owned())
}

/// Symlinks a container's log under the name from which log collectors derive the pod.
pub(crate) fn link_container_log(dir: &Path, pod: &Pod, container: &str, attempt: u32, id: &str) {
    let (namespace, name) = key_of(pod);
    let link =
        Path::new(CONTAINER_LOGS_DIR).join(format!("{name}_{namespace}_{container}-{id}.log"));
    let log = dir.join(container).join(format!("{attempt}.log"));
    if link.symlink_metadata().is_ok() {
        return;
    }
    if let Err(error) = fs::create_dir_all(CONTAINER_LOGS_DIR).and_then(|()| symlink(log, &link)) {
        tracing::debug!(%error, link = %link.display(), "failed to create container log symlink");
    }
}

/// Removes the log symlinks whose target matches the predicate.
fn unlink(should_remove: impl Fn(&Path) -> bool) {
    for link in fs::read_dir(CONTAINER_LOGS_DIR).into_iter().flatten().flatten() {
        if fs::read_link(link.path()).is_ok_and(|log| should_remove(&log)) {
            let _ = fs::remove_file(link.path());
        }
    }
}

/// Removes all logs of a pod. `local_dir` is the path passed to [`create_pod_dir`].
pub(crate) fn remove_all(local_dir: &Path) {
    if let Ok(target) = fs::canonicalize(local_dir) {
        unlink(|linked| linked.starts_with(&target));
        let _ = fs::remove_dir_all(target);
    }
    // Already removed if it was not a symlink.
    let _ = fs::remove_file(local_dir);
}

/// Returns the container attempts that have a log, in ascending order.
pub(crate) fn attempts(dir: &Path) -> Vec<u32> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let mut attempts: Vec<u32> = entries
        // During rotation, only rotated files may exist.
        .filter_map(|entry| entry.file_name().to_str()?.split_once(".log")?.0.parse().ok())
        .collect();
    attempts.sort_unstable();
    attempts.dedup();
    attempts
}

/// Returns the log files of one attempt, oldest first.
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

/// Returns the end of an attempt's output, within both limits.
///
/// # Errors
/// Fails if the log cannot be read.
pub(crate) fn tail(
    dir: &Path,
    attempt: u32,
    lines_max: usize,
    bytes_max: usize,
) -> io::Result<String> {
    /// Leaves room for the prefixes of the lines, and for a line of 16 KiB that is cut off.
    const READ_BYTES_MAX: u64 = 64 << 10;
    let mut file = fs::File::open(dir.join(format!("{attempt}.log")))?;
    let start = file.metadata()?.len().saturating_sub(READ_BYTES_MAX);
    file.seek(io::SeekFrom::Start(start))?;
    let mut log = Vec::new();
    file.take(READ_BYTES_MAX).read_to_end(&mut log)?;
    let lines: Vec<&[u8]> =
        log.split_inclusive(|byte| *byte == b'\n').skip(usize::from(start > 0)).collect();
    let mut output = Vec::new();
    for line in &lines[lines.len().saturating_sub(lines_max)..] {
        // A line consists of timestamp, stream, partial-line tag and message.
        let mut fields = line.splitn(4, |byte| *byte == b' ').skip(2);
        let (Some(tag), Some(message)) = (fields.next(), fields.next()) else { continue };
        let partial = message.strip_suffix(b"\n").filter(|_| tag.starts_with(b"P"));
        output.extend_from_slice(partial.unwrap_or(message));
    }
    Ok(String::from_utf8_lossy(&output[output.len().saturating_sub(bytes_max)..]).into_owned())
}

/// Removes the log files and symlinks of one attempt.
pub(crate) fn remove(dir: &Path, attempt: u32) {
    let log = fs::canonicalize(dir).unwrap_or_default().join(format!("{attempt}.log"));
    unlink(|linked| linked == log);
    for file in files(dir, attempt) {
        // The file may already be gone.
        let _ = fs::remove_file(file);
    }
}
