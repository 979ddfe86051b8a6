//! Backups in a directory, which may be local or shared.
//!
//! A backup is written to a hidden file that is renamed once it is verified. The writer locks that
//! file, so one without a lock was left by a process that died.

use std::{
    fs::{self, DirBuilder, DirEntry, File},
    io::{self, BufReader, Seek as _},
    os::unix::fs::{DirBuilderExt as _, MetadataExt as _},
    path::Path,
};

use tripod_storage::disk::sync_ancestors;

use super::{Entry, Error, Exported, Job, Name, Output, error::unless_missing, file};

pub(super) fn list(dir: &Path) -> io::Result<Vec<Entry>> {
    let mut entries = Vec::new();
    for file in files(dir)? {
        let Some(name) = file.file_name().to_str().and_then(Name::parse) else { continue };
        if let Some(metadata) = unless_missing(fs::metadata(file.path()))? {
            entries.push(Entry { name, size_bytes: metadata.len() });
        }
    }
    Ok(entries)
}

pub(super) fn store(
    dir: &Path,
    job: &Job<'_>,
    write: impl FnOnce(&mut Output<'_>) -> io::Result<Exported>,
) -> Result<Entry, Error> {
    let failed = || Error::io(format!("write a backup to {}", dir.display()));
    DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(failed())?;
    let (part, file) = file::create_part(dir, &job.series.name).map_err(failed())?;
    // On a file system without locks, `clean` cannot lock either, and keeps the file.
    drop(file.try_lock());
    let write = |output: &mut Output<'_>| {
        // An export keeps the member from pruning history, so it must not wait for a hung mount.
        if !job.is_scheduled || file.metadata()?.dev() == fs::metadata(job.staging_dir)?.dev() {
            return write(output);
        }
        let mut staged = job.create_staging_file()?;
        let exported = write(&mut Output::new(&staged, job.throttle, job.reserve_bytes))?;
        staged.rewind()?;
        io::copy(&mut BufReader::with_capacity(file::CHUNK_BYTES, staged), output)?;
        Ok(exported)
    };
    let stored = job.fill(&file, dir, write).and_then(|entry| {
        let path = dir.join(entry.name.to_string());
        fs::rename(&part, &path).and_then(|()| sync_ancestors(&path)).map_err(failed())?;
        Ok(entry)
    });
    // If this fails too, the next `clean` reports it.
    stored.inspect_err(|_| drop(fs::remove_file(&part)))
}

/// Removes the temporary files of `cluster` that no process is writing.
pub(super) fn clean(dir: &Path, cluster: &str) -> io::Result<()> {
    for entry in files(dir)? {
        if !entry.file_name().to_str().is_some_and(|name| file::is_part(name, cluster)) {
            continue;
        }
        // NFS locks only files that are open for writing.
        let part = unless_missing(File::options().write(true).open(entry.path()))?;
        if part.is_some_and(|part| part.try_lock().is_ok()) {
            unless_missing(fs::remove_file(entry.path()))?;
            tracing::info!(file = %entry.path().display(), "removed an interrupted backup");
        }
    }
    Ok(())
}

fn files(dir: &Path) -> io::Result<Vec<DirEntry>> {
    unless_missing(fs::read_dir(dir))?.into_iter().flatten().collect()
}
