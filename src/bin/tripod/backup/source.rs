//! Selects a backup on the command line, and makes it available as a verified local file.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use tokio::task::spawn_blocking;
use tripod::{
    backup::Name,
    centers::deploy::{backup, manifest::CLIENT_DIR},
    config::Backup,
    operations::backup::{Catalog, LATEST, LocalBackup, Progress},
};

use crate::{center, output::note};

/// Prints the progress of a long operation on stderr.
pub(super) fn report(progress: Progress) {
    note!("{progress}");
}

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
            return Ok(spawn_blocking(|| LocalBackup::open(name, report)).await??);
        }
        let settings = self.target.settings(deployment)?;
        let fetch = move || {
            let catalog = Catalog::read(&settings)?;
            catalog.fetch(catalog.find(&name)?, report)
        };
        Ok(spawn_blocking(fetch).await??)
    }
}
