//! The promises and unfinished changes of a supervised member, and their file.

use std::{fs, io};

use serde::{Deserialize, Serialize};
use tripod_storage::disk::DirDisk;

use crate::{
    centers::{
        protocol::{Archive, Decision, Primary},
        rules::promotion::Promise,
    },
    config::Config,
    server::{StartError, dirs},
};

/// Name of the file in the data directory. It is outside the member directory, so it stays when
/// that is set aside.
const FILE: &str = "recovery.json";

/// The contents of [`FILE`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Stored {
    pub(super) promise: Promise,
    /// Set from the creation of a member directory until the member first serves. Until then, it
    /// may lack writes that were confirmed under its ID.
    pub(super) is_catching_up: bool,
    /// A change of the data directory that is not known to be complete.
    pub(super) pending: Option<Transition>,
    pub(super) archives: Vec<Archive>,
    /// See [`MemberReport::restored_us`](crate::centers::protocol::MemberReport::restored_us).
    pub(super) restored_us: u64,
    pub(super) primary: Primary,
    /// How the member knows that it has lost its data, until it has other data.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) lost_data: Option<String>,
}

impl Stored {
    /// Returns whether the member must not run.
    pub(super) fn is_interrupted(&self) -> bool {
        self.promise.is_fenced() || self.pending.is_some()
    }
}

/// A move out of the member's cluster, or into another one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
pub(super) enum Transition {
    /// Keep the data and become a voter of the new epoch.
    Activate(Decision),
    /// Set the data aside and join with a new ID.
    Rejoin { cluster_id: u64, member_id: u64, archive: Option<Archive> },
    /// Move unusable data to this directory, and wait for a new ID.
    SetAside { dir: String },
}

/// Fails if the data directory is fenced, so that removing `--center-members` does not revive it.
pub(in crate::server) fn check_not_fenced(config: &Config) -> Result<(), StartError> {
    let stored = read(config)?;
    if stored.is_interrupted() {
        return Err(StartError::Fenced { epoch: stored.promise.fenced_epoch });
    }
    Ok(())
}

/// Records in a new data directory that its cluster was restored at `restored_us`.
pub(in crate::server) fn record_restore(
    config: &Config,
    restored_us: u64,
) -> Result<(), StartError> {
    write(config, &Stored { restored_us, ..Stored::default() })
}

/// Returns whether `error` is that of [`read`] for a corrupt file, and not for one of another release.
pub(super) fn is_corrupt(error: &StartError) -> bool {
    let StartError::Io { source, .. } = error else { return false };
    let cause = source.get_ref().and_then(|it| it.downcast_ref::<serde_json::Error>());
    cause.is_some_and(|it| it.is_syntax() || it.is_eof())
}

pub(super) fn read(config: &Config) -> Result<Stored, StartError> {
    let path = config.data_dir.join(FILE);
    let parsed = match fs::read(&path) {
        Ok(bytes) => serde_json::from_slice(&bytes).map_err(io::Error::other),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Stored::default()),
        Err(error) => Err(error),
    };
    parsed.map_err(|source| StartError::Io { action: format!("read {}", path.display()), source })
}

pub(super) fn write(config: &Config, stored: &Stored) -> Result<(), StartError> {
    let dir = &config.data_dir;
    let write = || {
        dirs::create_private(dir)?;
        dirs::write_atomic(&DirDisk::open(dir)?, FILE, &serde_json::to_vec(stored)?)
    };
    let action = format!("write {}", dir.join(FILE).display());
    write().map_err(|source| StartError::Io { action, source })
}
