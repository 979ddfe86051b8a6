//! `tripod backup`: works with the backups in a directory or in S3.

mod create;
mod restore;
mod source;

use std::{path::PathBuf, process::ExitCode, time::Duration};

use anyhow::ensure;
use tokio::task::spawn_blocking;
use tripod::{
    backup::Entry,
    config::duration,
    operations::backup::{Catalog, LocalBackup},
};

pub(crate) use self::source::SourceArgs;
use self::source::{TargetArgs, report};
use super::{EXIT_FAILURE, output, runtime};
use crate::output::note;

/// Subcommands of `backup`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum BackupCommand {
    /// List the backups, oldest first; fails if there are none
    List {
        /// Directory created by 'center render', whose manifest names the target [default: tripod-centers]
        #[arg(long, value_name = "DIR")]
        dir: Option<PathBuf>,
        #[command(flatten)]
        target: TargetArgs,
    },
    /// Take a backup now, from a follower if there is one; deletes no older backup
    Create(create::CreateArgs),
    /// Check the checksum and structure of a backup, by default the latest
    Verify {
        /// Directory created by 'center render', whose manifest names the target [default: tripod-centers]
        #[arg(long, value_name = "DIR")]
        dir: Option<PathBuf>,
        /// Check every backup in the target
        #[arg(long, conflicts_with = "backup")]
        all: bool,
        #[command(flatten)]
        source: SourceArgs,
    },
    /// Restore every member of a rendered deployment from a backup, by default the latest
    Restore(restore::RestoreArgs),
}

/// Runs a subcommand.
pub(crate) fn run(command: BackupCommand) -> ExitCode {
    match runtime().and_then(|runtime| runtime.block_on(Box::pin(execute(command)))) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            note!("{error:#}");
            ExitCode::from(EXIT_FAILURE)
        }
    }
}

async fn execute(command: BackupCommand) -> anyhow::Result<()> {
    match command {
        BackupCommand::List { dir, target } => {
            let settings = target.settings(dir.as_deref())?;
            list(&spawn_blocking(move || Catalog::read(&settings)).await??);
            Ok(())
        }
        BackupCommand::Create(args) => Box::pin(create::run(args)).await,
        BackupCommand::Restore(args) => Box::pin(restore::run(args)).await,
        BackupCommand::Verify { dir, all: true, source } => {
            let settings = source.target.settings(dir.as_deref())?;
            spawn_blocking(move || verify_all(&Catalog::read(&settings)?)).await?
        }
        BackupCommand::Verify { dir, source, .. } => {
            print_intact(&source.fetch(dir.as_deref()).await?);
            Ok(())
        }
    }
}

fn list(catalog: &Catalog) {
    let now_s = jiff::Timestamp::now().as_second().cast_unsigned();
    let row = |(Entry { name, size_bytes }, _): &(Entry, usize)| {
        let age = duration::format(Duration::from_secs(now_s.saturating_sub(name.time_s)));
        vec![name.to_string(), age, name.revision.to_string(), size_bytes.to_string()]
    };
    let rows: Vec<_> = catalog.entries.iter().map(row).collect();
    output::print_line(output::table(&["NAME", "AGE", "REVISION", "BYTES"], &rows).trim_end());
}

fn verify_all(catalog: &Catalog) -> anyhow::Result<()> {
    let mut failed = 0;
    for entry in &catalog.entries {
        match catalog.fetch(entry, report) {
            Ok(backup) => print_intact(&backup),
            Err(error) => {
                note!("{:#}", anyhow::Error::from(error));
                failed += 1;
            }
        }
    }
    ensure!(failed == 0, "{failed} of {} backups failed verification", catalog.entries.len());
    Ok(())
}

fn print_intact(backup: &LocalBackup) {
    output::print_line(&format!("{} is intact, at revision {}", backup.name, backup.revision));
}
