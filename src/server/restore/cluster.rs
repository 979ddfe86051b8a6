//! Creates the data directories of all members of a new cluster from one snapshot file.

use std::{
    collections::BTreeSet,
    fs::File,
    path::{Path, PathBuf},
    sync::Arc,
};

use tripod_storage::{
    Revision,
    apply::REVISION_JUMP,
    bbolt::Reader,
    command::AlarmKind,
    disk::{DirDisk, sync_ancestors},
    engine::{DiskEngine, Engine},
    etcd::{self, ImportSummary, RevisionBump},
};

use super::{RestoreError, ensure_empty, io_error};
use crate::{
    config::{Config, InitialCluster, member_id},
    server::{
        MEMBER_DIR, dirs, identity,
        initial_cluster::{initial_peers, named_peers},
        startup::raft_config,
        store, supervisor,
    },
};

/// A restore of a whole cluster. The cluster starts in epoch 0, without promotions or alarms.
#[derive(Clone, Debug)]
pub struct ClusterRestore {
    /// The snapshot file, whose checksum the caller has verified.
    pub file: PathBuf,
    /// The cluster token.
    pub token: String,
    /// The voters.
    pub voters: InitialCluster,
    /// The learners. They get data as well, because the primary site waits for remote members
    /// that have some.
    pub learners: InitialCluster,
    /// The time of the restore, in microseconds since 1970. It also identifies the restore.
    pub time_us: u64,
    /// The cluster ID, or `None` for a new one.
    pub cluster_id: Option<u64>,
    /// Bumps the revision and marks all earlier revisions as compacted.
    pub bump: Option<RevisionBump>,
}

/// Returns a bump past any revision that clients can have seen since a backup at `revision`.
///
/// A constant would not do: promotions and other restores since the backup have made jumps of
/// their own. The revision therefore becomes the time in microseconds, which grows faster than any
/// cluster writes.
#[must_use]
pub fn default_bump(revision: Revision, time_us: u64) -> RevisionBump {
    let to_time = time_us.saturating_sub(revision.cast_unsigned());
    RevisionBump { amount: to_time.max(REVISION_JUMP.cast_unsigned()) }
}

impl ClusterRestore {
    /// Returns the ID of the restored cluster.
    #[must_use]
    pub fn restored_cluster_id(&self) -> u64 {
        let voters: Vec<u64> = initial_peers(&self.config("", Path::new(""))).into_keys().collect();
        let new_id = || member_id::restored_cluster_id(&voters, &self.time_us.to_be_bytes());
        self.cluster_id.unwrap_or_else(new_id)
    }

    fn config(&self, name: &str, data_dir: &Path) -> Config {
        Config {
            name: name.to_owned(),
            data_dir: data_dir.to_owned(),
            initial_cluster_token: self.token.clone(),
            initial_cluster: self.voters.clone(),
            ..Config::default()
        }
    }

    /// Fills the empty `data_dir` for member `name`, durably. Also returns the alarms that the file
    /// had. Blocks while it reads the file.
    ///
    /// # Errors
    /// Returns a [`RestoreError`]. The directory must then be removed.
    pub fn create_member(
        &self,
        name: &str,
        data_dir: &Path,
    ) -> Result<(ImportSummary, BTreeSet<AlarmKind>), RestoreError> {
        ensure_empty(data_dir)?;
        let mut config = self.config(name, data_dir);
        if let Some(urls) = self.learners.peer_urls(name) {
            config.initial_advertise_peer_urls = urls.clone();
        }
        let reader = Reader::open(File::open(&self.file).map_err(io_error("open", &self.file))?)?;
        let dir = data_dir.join(MEMBER_DIR);
        let identity = dirs::create_private(&dir)
            .and_then(|()| DirDisk::open(&dir))
            .and_then(|disk| identity::write_restored(&config, &disk, self.restored_cluster_id()))
            .map_err(io_error("write", &dir))?;
        let learners = named_peers(&config, &self.learners);
        let last_applied = tripod_raft::bootstrap_restored_with_learners(
            &raft_config(&config, &identity, dir.clone()),
            initial_peers(&config),
            learners.into_iter().map(|(id, (_, peer))| (id, peer)).collect(),
        )?;
        let engine: Arc<dyn Engine> = Arc::new(DiskEngine::open(&dir.join(store::DIR))?);
        let summary = etcd::import(&reader, &engine, &last_applied, self.bump)?;
        // They name members by IDs that the new members have too. A full store raises its own.
        let alarms = etcd::clear_alarms(&reader, &*engine)?;
        supervisor::record_restore(&config, self.time_us)
            .map_err(std::io::Error::other)
            .and_then(|()| sync_ancestors(&dir.join(store::DIR)))
            .map_err(io_error("write", data_dir))?;
        Ok((summary, alarms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_restore_of_an_older_backup_reaches_a_higher_revision() {
        let restored = |revision: u64, time_us| {
            revision + default_bump(revision.cast_signed(), time_us).amount
        };
        let now_us = 1_800_000_000_000_000;
        let first = restored(2_000_000_500, now_us);
        assert!(restored(100, now_us + 60_000_000) > first + 1_000_000);
        assert!(restored(first, 0) > first, "the clock is wrong");
    }
}
