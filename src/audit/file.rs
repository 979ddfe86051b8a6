//! A file of complete lines that is rotated by size.
//!
//! `audit.log` is renamed to `audit-2026-01-31T23-59-59.000.log`, as kube-apiserver does.

use std::{
    ffi::OsStr,
    fs::{self, DirBuilder, File, OpenOptions},
    io::{self, Write as _},
    os::unix::fs::{DirBuilderExt as _, FileExt as _, MetadataExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
};

use jiff::{SignedDuration, Timestamp, civil::DateTime, tz::TimeZone};

use crate::config::AuditLogConfig;

/// The UTC time in the name of a rotated file.
const TIME_FORMAT: &str = "%Y-%m-%dT%H-%M-%S%.3f";

#[derive(Debug)]
pub(super) struct RotatingFile {
    config: AuditLogConfig,
    file: File,
}

impl RotatingFile {
    pub(super) fn open(config: AuditLogConfig) -> io::Result<Self> {
        Ok(Self { file: open(&config.path)?, config })
    }

    /// Appends `lines` and advances it past those that were written. A failed write leaves no
    /// partial line.
    pub(super) fn append(&mut self, lines: &mut &[u8], now: Timestamp) -> io::Result<()> {
        while !lines.is_empty() {
            let size = self.reopen_if_moved()?;
            let room = self.config.max_size_bytes().saturating_sub(size);
            let fitting = &lines[..lines.len().min(usize::try_from(room).unwrap_or(usize::MAX))];
            let end = match fitting.iter().rposition(|byte| *byte == b'\n') {
                Some(last) => last + 1,
                None if size == 0 => lines.len(),
                None => {
                    self.rotate(now)?;
                    continue;
                }
            };
            if let Err(error) = self.file.write_all(&lines[..end]) {
                self.file.set_len(size)?;
                return Err(error);
            }
            *lines = &lines[end..];
        }
        Ok(())
    }

    /// Deletes the rotated files that exceed the limits.
    pub(super) fn prune(&self, now: Timestamp) -> io::Result<()> {
        let AuditLogConfig { max_backups, max_age_days, .. } = self.config;
        let max_age = SignedDuration::from_hours(24 * i64::from(max_age_days));
        for (newer, (time, path)) in (0..).zip(self.rotated()?.into_iter().rev()) {
            if max_backups != 0 && newer >= max_backups
                || max_age_days != 0 && now.duration_since(time) > max_age
            {
                fs::remove_file(path)?;
            }
        }
        Ok(())
    }

    /// Follows an external rotation or a deletion, and returns the size of the file.
    fn reopen_if_moved(&mut self) -> io::Result<u64> {
        let open_file = self.file.metadata()?;
        let identity = |file: &fs::Metadata| (file.dev(), file.ino());
        if fs::metadata(&self.config.path).is_ok_and(|at| identity(&at) == identity(&open_file)) {
            return Ok(open_file.len());
        }
        self.file = open(&self.config.path)?;
        Ok(self.file.metadata()?.len())
    }

    fn rotate(&mut self, now: Timestamp) -> io::Result<()> {
        self.file.sync_data()?;
        // Names must be distinct and ascending even if the clock is set back.
        let after_newest = self
            .rotated()?
            .last()
            .and_then(|(time, _)| time.checked_add(SignedDuration::from_millis(1)).ok());
        let time = after_newest.map_or(now, |earliest| earliest.max(now));
        let (prefix, suffix) = self.affixes();
        let name = format!("{prefix}{}{suffix}", time.strftime(TIME_FORMAT));
        fs::rename(&self.config.path, self.config.path.with_file_name(name))?;
        self.prune(now)?;
        self.file = open(&self.config.path)?;
        Ok(())
    }

    /// Returns the rotated files, oldest first.
    fn rotated(&self) -> io::Result<Vec<(Timestamp, PathBuf)>> {
        let (prefix, suffix) = self.affixes();
        let parse = |entry: fs::DirEntry| {
            let name = entry.file_name();
            let time = name.to_str()?.strip_prefix(&prefix)?.strip_suffix(&suffix)?;
            let time = TimeZone::UTC.to_timestamp(DateTime::strptime(TIME_FORMAT, time).ok()?);
            Some((time.ok()?, entry.path()))
        };
        let entries = fs::read_dir(directory(&self.config.path))?;
        let mut files: Vec<_> = entries.flatten().filter_map(parse).collect();
        files.sort();
        Ok(files)
    }

    /// Returns what precedes and follows the time in the name of a rotated file.
    fn affixes(&self) -> (String, String) {
        let path = &self.config.path;
        let stem = path.file_stem().map(OsStr::to_string_lossy).unwrap_or_default();
        let extension = path.extension().map(|extension| format!(".{}", extension.display()));
        (format!("{stem}-"), extension.unwrap_or_default())
    }
}

fn directory(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Opens `path` for appending, and ends a line that a crash has left incomplete.
fn open(path: &Path) -> io::Result<File> {
    DirBuilder::new().recursive(true).mode(0o700).create(directory(path))?;
    let mut file =
        OpenOptions::new().read(true).append(true).create(true).mode(0o600).open(path)?;
    let metadata = file.metadata()?;
    if !metadata.is_file() {
        // Rotation would rename the device or pipe.
        return Err(io::Error::other("not a regular file; use '-' for standard output"));
    }
    let mut last = [b'\n'];
    if let Some(offset) = metadata.len().checked_sub(1) {
        file.read_exact_at(&mut last, offset)?;
    }
    if last != [b'\n'] {
        // A full disk must not prevent the member from starting; the next write reports it.
        let _ = file.write_all(b"\n");
    }
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(dir: &Path) -> AuditLogConfig {
        let path = dir.join("audit.log");
        AuditLogConfig { path, max_size_mib: 1, max_backups: 2, max_age_days: 3 }
    }

    fn names(dir: &Path) -> Vec<String> {
        let name =
            |entry: io::Result<fs::DirEntry>| entry.unwrap().file_name().into_string().unwrap();
        let mut names: Vec<_> = fs::read_dir(dir).unwrap().map(name).collect();
        names.sort();
        names
    }

    #[test]
    fn rotation_keeps_the_newest_lines_whole_and_in_order() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("audit-notes.log"), "").unwrap();
        let mut file = RotatingFile::open(config(dir.path())).unwrap();
        let lines: String = (0..5000).map(|number| format!("{number:0999}\n")).collect();
        file.append(&mut lines.as_bytes(), Timestamp::UNIX_EPOCH).unwrap();
        let rotated = ["002", "003"].map(|ms| format!("audit-1970-01-01T00-00-00.{ms}.log"));
        assert_eq!(names(dir.path()), [&rotated[0], &rotated[1], "audit-notes.log", "audit.log"]);
        let read = |name: &String| fs::read_to_string(dir.path().join(name)).unwrap();
        let texts: Vec<String> = names(dir.path()).iter().map(read).collect();
        assert!(texts.iter().all(|text| text.len() <= 1 << 20 && text.len() % 1000 == 0));
        assert!(lines.ends_with(&texts.concat()));

        file.prune(Timestamp::UNIX_EPOCH + SignedDuration::from_hours(72)).unwrap();
        assert_eq!(names(dir.path()).len(), 4);
        file.prune(Timestamp::UNIX_EPOCH + SignedDuration::from_hours(73)).unwrap();
        assert_eq!(names(dir.path()), ["audit-notes.log", "audit.log"]);
    }

    #[test]
    fn torn_line_is_ended_and_moved_file_is_recreated() {
        let dir = tempfile::tempdir().unwrap();
        let config = config(dir.path());
        fs::write(&config.path, "torn").unwrap();
        let mut file = RotatingFile::open(config.clone()).unwrap();
        file.append(&mut &b"a\n"[..], Timestamp::UNIX_EPOCH).unwrap();
        fs::rename(&config.path, dir.path().join("moved")).unwrap();
        file.append(&mut &b"b\n"[..], Timestamp::UNIX_EPOCH).unwrap();
        assert_eq!(fs::read_to_string(dir.path().join("moved")).unwrap(), "torn\na\n");
        assert_eq!(fs::read_to_string(&config.path).unwrap(), "b\n");
    }
}
