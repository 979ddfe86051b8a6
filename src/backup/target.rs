//! Where backups are kept.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

use tripod_storage::Revision;

#[cfg(feature = "s3")]
use super::s3::S3;
use super::{Error, Name, Output, Series, Throttle, directory, file};
use crate::config::Backup;

/// A directory or an S3 prefix. All methods block.
#[derive(Debug)]
pub struct Target {
    location: String,
    kind: Kind,
}

#[derive(Debug)]
enum Kind {
    Directory(PathBuf),
    #[cfg(feature = "s3")]
    S3(Box<S3>),
}

/// A backup in a target.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Entry {
    /// Its file name.
    pub name: Name,
    /// Its size, including the checksum.
    pub size_bytes: u64,
}

/// The state of the store that an export holds.
#[derive(Clone, Copy, Debug)]
pub struct Exported {
    /// Its revision, or a lower bound of it.
    pub revision: Revision,
    /// When the export started, in seconds since the Unix epoch.
    pub time_s: u64,
}

/// A backup to take.
#[derive(Clone, Copy, Debug)]
pub struct Job<'a> {
    /// The cluster.
    pub series: &'a Series,
    /// The current time, in seconds since the Unix epoch.
    pub time_s: u64,
    /// Whether the scheduler runs it. Scheduled backups run one at a time.
    pub is_scheduled: bool,
    /// Holds the file until it is uploaded to S3, or copied to another file system.
    pub staging_dir: &'a Path,
    /// Free space to leave on the disk.
    pub reserve_bytes: u64,
    /// Paces all I/O.
    pub throttle: &'a Throttle,
}

impl Job<'_> {
    /// Creates a file without a name, whose space is freed when it is closed.
    pub(super) fn create_staging_file(&self) -> io::Result<File> {
        let (path, file) = file::create_part(self.staging_dir, &self.series.name)?;
        fs::remove_file(path).map(|()| file)
    }

    /// Fills `file` with the database from `write` and its checksum, and verifies it.
    pub(super) fn fill(
        &self,
        file: &File,
        dir: &Path,
        write: impl FnOnce(&mut Output<'_>) -> io::Result<Exported>,
    ) -> Result<Entry, Error> {
        let failed = || Error::io(format!("write a backup to {}", dir.display()));
        let mut output = Output::new(file, self.throttle, self.reserve_bytes);
        let Exported { revision, time_s } = write(&mut output).map_err(failed())?;
        let size_bytes = output.finish().map_err(failed())?;
        let mut name = Name { time_s, revision, series: self.series.clone() };
        name.revision =
            revision.max(file::verify(file, &name.to_string(), self.throttle)?.revision);
        Ok(Entry { name, size_bytes })
    }
}

impl Target {
    /// Prepares access to the target of `settings`, and reads its credentials.
    ///
    /// # Errors
    /// Fails if the settings, the credentials file or the CA file are invalid.
    pub fn open(settings: &Backup) -> Result<Self, Error> {
        settings.validate().map_err(Error::Settings)?;
        let kind = match settings.s3_location() {
            None => Kind::Directory(PathBuf::from(&settings.target)),
            #[cfg(feature = "s3")]
            Some((bucket, prefix)) => Kind::S3(Box::new(S3::open(settings, bucket, prefix)?)),
            #[cfg(not(feature = "s3"))]
            Some(_) => return Err(Error::Settings("S3 requires the `s3` feature".to_owned())),
        };
        Ok(Self { location: settings.target.trim_end_matches('/').to_owned(), kind })
    }

    /// Returns the directory or the `s3://` URL.
    #[must_use]
    pub fn location(&self) -> &str {
        &self.location
    }

    /// Lists the complete backups of all clusters, oldest first. A missing directory has none.
    ///
    /// # Errors
    /// Fails if the target cannot be read.
    pub fn list(&self) -> Result<Vec<Entry>, Error> {
        let entries = match &self.kind {
            Kind::Directory(dir) => directory::list(dir),
            #[cfg(feature = "s3")]
            Kind::S3(s3) => s3.list(),
        };
        let mut entries = entries.map_err(Error::io(format!("list {}", self.location)))?;
        entries.sort();
        Ok(entries)
    }

    /// Stores the database that `write` produces, reads it back, and only then lists it.
    ///
    /// # Errors
    /// Fails without changing the list of backups.
    pub fn store(
        &self,
        job: &Job<'_>,
        write: impl FnOnce(&mut Output<'_>) -> io::Result<Exported>,
    ) -> Result<Entry, Error> {
        match &self.kind {
            Kind::Directory(dir) => directory::store(dir, job, write),
            #[cfg(feature = "s3")]
            Kind::S3(s3) => {
                let action = format!("create a file in {}", job.staging_dir.display());
                let staged = job.create_staging_file().map_err(Error::io(action))?;
                let entry = job.fill(&staged, job.staging_dir, write)?;
                let action = format!("upload {} to {}", entry.name, self.location);
                s3.upload(&staged, &entry, job).map_err(Error::io(action))?;
                Ok(entry)
            }
        }
    }

    /// Removes what interrupted backups of the job's cluster left behind. Pass `has_stored` only
    /// after the job's own backup succeeded: it also removes complete but unverified objects.
    ///
    /// # Errors
    /// Fails if the target cannot be read or changed.
    pub fn clean(&self, job: &Job<'_>, has_stored: bool) -> Result<(), Error> {
        let cleaned = match &self.kind {
            Kind::Directory(_) if has_stored => Ok(()),
            Kind::Directory(dir) => directory::clean(dir, &job.series.name),
            #[cfg(feature = "s3")]
            Kind::S3(s3) => s3.clean(job, has_stored),
        };
        cleaned.map_err(Error::io(format!("remove interrupted backups from {}", self.location)))
    }

    /// Deletes a backup.
    ///
    /// # Errors
    /// Fails if the target refuses.
    pub fn delete(&self, name: &Name) -> Result<(), Error> {
        let deleted = match &self.kind {
            Kind::Directory(dir) => fs::remove_file(dir.join(name.to_string())),
            #[cfg(feature = "s3")]
            Kind::S3(s3) => s3.delete(&name.to_string()),
        };
        deleted.map_err(Error::io(format!("delete {name} from {}", self.location)))
    }

    /// Returns the path of a local file with the backup, and whether it is a download in
    /// `download_dir` that the caller must delete. Does not verify it.
    ///
    /// # Errors
    /// Fails, and leaves no file, if the download fails.
    #[cfg_attr(not(feature = "s3"), expect(unused_variables, reason = "only S3 downloads"))]
    pub fn fetch(
        &self,
        entry: &Entry,
        download_dir: &Path,
        throttle: &Throttle,
    ) -> Result<(PathBuf, bool), Error> {
        match &self.kind {
            Kind::Directory(dir) => Ok((dir.join(entry.name.to_string()), false)),
            #[cfg(feature = "s3")]
            Kind::S3(s3) => {
                let download = || {
                    let (path, mut file) = file::create_part(download_dir, "tripod-download")?;
                    let write = |bytes: &[u8]| io::Write::write_all(&mut file, bytes);
                    let result = s3.download(entry, throttle, write);
                    result.inspect_err(|_| drop(fs::remove_file(&path)))?;
                    Ok::<_, io::Error>((path, true))
                };
                let (name, dir) = (&entry.name, download_dir.display());
                download().map_err(Error::io(format!("download {name} to {dir}")))
            }
        }
    }
}
