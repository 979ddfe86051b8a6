//! Selects a backup on the command line, and makes it available as a verified local file.

use std::{
    cell::Cell,
    fs::{self, File},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::{Context as _, bail, ensure};
use tokio::task::spawn_blocking;
use tripod::{
    backup::{Entry, Name, Target, Throttle, verify},
    centers::deploy::{backup, manifest::CLIENT_DIR},
    config::Backup,
};

use crate::{center, output::note};

const LATEST: &str = "latest";
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// The flags that name a target.
#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct TargetArgs {
    /// Directory or s3://BUCKET/PREFIX that holds the backups [default: the manifest's]
    #[arg(long, value_name = "TARGET")]
    target: Option<String>,
    /// URL of the S3 service
    #[arg(long, value_name = "URL", requires = "target")]
    s3_endpoint: Option<String>,
    /// Region for which S3 requests are signed [default: us-east-1]
    #[arg(long, value_name = "REGION", requires = "target")]
    s3_region: Option<String>,
    /// File with the S3 keys, in the format of ~/.aws/credentials
    #[arg(long, value_name = "FILE", requires = "target")]
    s3_credentials_file: Option<PathBuf>,
    /// CA bundle for --s3-endpoint [default: the system's]
    #[arg(long, value_name = "FILE", requires = "target")]
    s3_ca_file: Option<PathBuf>,
}

impl TargetArgs {
    pub(super) fn is_set(&self) -> bool {
        self.target.is_some()
    }

    /// Returns the settings of each place that holds backups. There are several if the manifest's
    /// target is relative to each member's directory.
    pub(super) fn settings(&self, deployment: Option<&Path>) -> anyhow::Result<Vec<Backup>> {
        let Self { target, s3_endpoint, s3_region, s3_credentials_file, s3_ca_file } = self.clone();
        if let Some(target) = target {
            ensure!(!target.is_empty(), "--target must not be empty");
            let default = Backup::default();
            return Ok(vec![Backup {
                target,
                s3_endpoint: s3_endpoint.unwrap_or_default(),
                s3_region: s3_region.unwrap_or_else(|| default.s3_region.clone()),
                s3_credentials_file: s3_credentials_file.unwrap_or_default(),
                s3_ca_file: s3_ca_file.unwrap_or_default(),
                ..default
            }]);
        }
        let dir = deployment.unwrap_or(Path::new(crate::DEFAULT_DIR));
        let (manifest, _) = center::read_deployment(dir)
            .context("pass --target, or the directory of a manifest")?;
        let settings = backup::settings(&manifest, &dir.join(CLIENT_DIR)).with_context(|| {
            format!("the manifest in {} has no 'backup' section; pass --target", dir.display())
        })?;
        if settings.s3_location().is_some() || Path::new(&settings.target).is_absolute() {
            return Ok(vec![settings]);
        }
        let of_member = |name: &str| {
            let target = dir.join(name).join(&settings.target).to_string_lossy().into_owned();
            Backup { target, ..settings.clone() }
        };
        Ok(manifest.members().map(|(_, member)| of_member(&member.name)).collect())
    }
}

/// The backups in some targets. Its methods block.
pub(super) struct Catalog {
    targets: Vec<Target>,
    /// Each backup with the index of its target, oldest first.
    pub(super) entries: Vec<(Entry, usize)>,
}

impl Catalog {
    /// Lists the targets. If the settings have a name, backups with another one are left out.
    pub(super) fn read(settings: &[Backup]) -> anyhow::Result<Self> {
        let (mut targets, mut entries) = (Vec::new(), Vec::new());
        for (index, settings) in settings.iter().enumerate() {
            let target = Target::open(settings)?;
            let mut found = target.list()?;
            found.retain(|it| settings.name.is_empty() || it.name.series.name == settings.name);
            entries.extend(found.into_iter().map(|entry| (entry, index)));
            targets.push(target);
        }
        let locations = targets.iter().map(Target::location).collect::<Vec<_>>().join(", ");
        ensure!(!entries.is_empty(), "there are no backups in {locations}");
        entries.sort();
        Ok(Self { targets, entries })
    }

    fn find(&self, name: &str) -> anyhow::Result<&(Entry, usize)> {
        let is_named =
            |(entry, _): &&(Entry, usize)| name == LATEST || entry.name.to_string() == name;
        let found = self.entries.iter().rfind(is_named).with_context(|| {
            format!("{name} is neither a file nor a backup that 'tripod backup list' shows")
        })?;
        let cluster = &found.0.name.series.name;
        let other = self.entries.iter().find(|(entry, _)| entry.name.series.name != *cluster);
        if let (LATEST, Some((other, _))) = (name, other) {
            bail!(
                "the target has backups of both {cluster} and {}; select one with --backup",
                other.name.series.name
            );
        }
        // After a promotion, a primary site that is cut off still takes backups of the old epoch.
        let is_ahead = |(entry, _): &&(Entry, usize)| {
            entry.name.series != found.0.name.series && entry.name.revision > found.0.name.revision
        };
        if let (LATEST, Some((ahead, _))) = (name, self.entries.iter().rfind(is_ahead)) {
            bail!(
                "{} is the newest backup, but {} has a higher revision and another cluster ID, as \
                 after a promotion; select one with --backup",
                found.0.name,
                ahead.name
            );
        }
        Ok(found)
    }

    /// Verifies a backup. One in S3 is first downloaded to `$TMPDIR`.
    pub(super) fn fetch(&self, (entry, index): &(Entry, usize)) -> anyhow::Result<LocalBackup> {
        let (dir, throttle) = (std::env::temp_dir(), progress(0));
        let (path, is_download) = self.targets[*index].fetch(entry, &dir, &throttle)?;
        LocalBackup::verify(path, entry.name.to_string(), is_download)
    }
}

/// The flags that select one backup.
#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct SourceArgs {
    /// A snapshot file, a name that 'tripod backup list' shows, or 'latest'
    #[arg(long, value_name = "FILE|NAME")]
    backup: Option<String>,
    #[command(flatten)]
    pub(super) target: TargetArgs,
}

impl SourceArgs {
    /// Returns whether a backup or a target was given.
    pub(crate) fn is_set(&self) -> bool {
        self.backup.is_some() || self.target.target.is_some()
    }

    /// Returns whether the backup can only be found through a deployment's manifest.
    pub(crate) fn needs_deployment(&self) -> bool {
        self.target.target.is_none() && !self.is_file()
    }

    fn is_file(&self) -> bool {
        self.backup.as_deref().filter(|name| *name != LATEST).is_some_and(|name| {
            Name::parse(name).is_none()
                || (self.target.target.is_none() && Path::new(name).exists())
        })
    }

    /// Returns the selected backup, or else the latest. The manifest in `deployment` supplies the
    /// default target.
    ///
    /// # Errors
    /// Fails if the backup is missing or corrupt. It never falls back to an older one.
    pub(crate) async fn fetch(&self, deployment: Option<&Path>) -> anyhow::Result<LocalBackup> {
        let name = self.backup.clone().unwrap_or_else(|| LATEST.to_owned());
        if self.is_file() {
            return spawn_blocking(|| LocalBackup::verify(PathBuf::from(&name), name, false))
                .await?;
        }
        let settings = self.target.settings(deployment)?;
        let fetch = move || {
            let catalog = Catalog::read(&settings)?;
            catalog.fetch(catalog.find(&name)?)
        };
        spawn_blocking(fetch).await?
    }
}

/// A verified backup on this machine. Dropping it deletes the file if it was downloaded.
#[derive(Debug)]
pub(crate) struct LocalBackup {
    pub(crate) path: PathBuf,
    /// Its name in the target, or the path that the user gave.
    pub(crate) name: String,
    /// The revision in its name, or else that of its last change.
    pub(crate) revision: i64,
    is_download: bool,
}

impl LocalBackup {
    fn verify(path: PathBuf, name: String, is_download: bool) -> anyhow::Result<Self> {
        let mut backup = Self { path, name, revision: 0, is_download };
        let file = File::open(&backup.path);
        let file = file.with_context(|| format!("cannot open backup {}", backup.path.display()))?;
        let status = verify(&file, &backup.name, &progress(0))?;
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
            note!("warning: cannot delete {}: {error}", self.path.display());
        }
    }
}

/// Returns a throttle that reports the progress of a long operation on stderr.
pub(super) fn progress(bytes_per_second: u64) -> Throttle {
    let reported = Cell::new(Instant::now());
    Throttle::new(bytes_per_second, move |bytes| {
        if reported.get().elapsed() >= PROGRESS_INTERVAL {
            reported.set(Instant::now());
            note!("{} MiB read and written so far", bytes >> 20);
        }
        true
    })
}
