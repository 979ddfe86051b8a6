//! Selects a backup, and makes it available as a verified local file.

use std::{
    fs::{self, File},
    path::PathBuf,
};

use super::{Error, Progress, throttle};
use crate::{
    backup::{Entry, Name, Target, verify},
    config::Backup,
};

/// The name of the newest backup.
pub const LATEST: &str = "latest";

/// The backups in some targets. Its methods block.
pub struct Catalog {
    targets: Vec<Target>,
    /// Each backup with the index of its target, oldest first.
    pub entries: Vec<(Entry, usize)>,
}

impl Catalog {
    /// Lists the targets. If the settings have a name, backups with another one are left out.
    pub fn read(settings: &[Backup]) -> Result<Self, Error> {
        let (mut targets, mut entries) = (Vec::new(), Vec::new());
        for (index, settings) in settings.iter().enumerate() {
            let target = Target::open(settings)?;
            let mut found = target.list()?;
            found.retain(|it| settings.name.is_empty() || it.name.series.name == settings.name);
            entries.extend(found.into_iter().map(|entry| (entry, index)));
            targets.push(target);
        }
        if entries.is_empty() {
            return Err(Error::Empty(targets.iter().map(|it| it.location().to_owned()).collect()));
        }
        entries.sort();
        Ok(Self { targets, entries })
    }

    /// Returns the backup with this `name`, or the [`LATEST`] one if that is beyond doubt.
    pub fn find(&self, name: &str) -> Result<&(Entry, usize), Error> {
        let is_named =
            |(entry, _): &&(Entry, usize)| name == LATEST || entry.name.to_string() == name;
        let found =
            self.entries.iter().rfind(is_named).ok_or_else(|| Error::NotFound(name.to_owned()))?;
        let cluster = &found.0.name.series.name;
        let other = self.entries.iter().find(|(entry, _)| entry.name.series.name != *cluster);
        if let (LATEST, Some((other, _))) = (name, other) {
            return Err(Error::SeveralClusters(cluster.clone(), other.name.series.name.clone()));
        }
        // After a promotion, a primary site that is cut off still takes backups of the old epoch.
        let is_ahead = |(entry, _): &&(Entry, usize)| {
            entry.name.series != found.0.name.series && entry.name.revision > found.0.name.revision
        };
        if let (LATEST, Some((ahead, _))) = (name, self.entries.iter().rfind(is_ahead)) {
            let (newest, ahead) = (found.0.name.to_string(), ahead.name.to_string());
            return Err(Error::SeveralEpochs { newest, ahead });
        }
        Ok(found)
    }

    /// Verifies a backup. One in S3 is first downloaded to `$TMPDIR`.
    pub fn fetch(
        &self,
        (entry, index): &(Entry, usize),
        on_progress: fn(Progress),
    ) -> Result<LocalBackup, Error> {
        let (dir, throttle) = (std::env::temp_dir(), throttle(0, on_progress));
        let (path, is_download) = self.targets[*index].fetch(entry, &dir, &throttle)?;
        LocalBackup::verify(path, entry.name.to_string(), is_download, on_progress)
    }
}

/// A verified backup on this machine. Dropping it deletes the file if it was downloaded.
#[derive(Debug)]
pub struct LocalBackup {
    pub path: PathBuf,
    /// Its name in the target, or the path that the user gave.
    pub name: String,
    /// The revision in its name, or else that of its last change.
    pub revision: i64,
    is_download: bool,
    on_progress: fn(Progress),
}

impl LocalBackup {
    /// Verifies a snapshot file. This blocks.
    pub fn open(path: String, on_progress: fn(Progress)) -> Result<Self, Error> {
        Self::verify(PathBuf::from(&path), path, false, on_progress)
    }

    fn verify(
        path: PathBuf,
        name: String,
        is_download: bool,
        on_progress: fn(Progress),
    ) -> Result<Self, Error> {
        let mut backup = Self { path, name, revision: 0, is_download, on_progress };
        let file = File::open(&backup.path);
        let file = file.map_err(|error| Error::Open(backup.path.clone(), error))?;
        let status = verify(&file, &backup.name, &throttle(0, on_progress))?;
        let named = backup.name.rsplit('/').next().and_then(Name::parse);
        backup.revision = named.map_or(status.revision, |name| name.revision);
        Ok(backup)
    }
}

impl Drop for LocalBackup {
    fn drop(&mut self) {
        if self.is_download
            && let Err(error) = fs::remove_file(&self.path)
        {
            (self.on_progress)(Progress::NotDeleted(self.path.clone(), error));
        }
    }
}
