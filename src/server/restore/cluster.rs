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

/// How many promotion jumps a restore stays above the highest revision that it knows of.
const JUMPS_AHEAD: u64 = 10;

/// Returns a bump past any revision that clients can have seen since a backup at `revision`.
/// `restored` is the highest revision that an earlier restore of the cluster started at, or 0.
///
/// A constant would not do: promotions and other restores since the backup have made jumps of
/// their own. The revision therefore becomes the time in microseconds, which grows faster than any
/// cluster writes. The clock takes 17 minutes to pass each promotion that follows a restore, so the
/// revision also stays several such jumps above `revision` and `restored`.
#[must_use]
pub fn default_bump(revision: Revision, restored: Revision, time_us: u64) -> RevisionBump {
    let known = revision.max(restored).cast_unsigned();
    let target = time_us.max(known + JUMPS_AHEAD * REVISION_JUMP.cast_unsigned());
    RevisionBump { amount: target - revision.cast_unsigned() }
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

    const NOW_US: u64 = 1_800_000_000_000_000;

    fn restore(revision: Revision, restored: Revision, time_us: u64) -> Revision {
        revision + default_bump(revision, restored, time_us).amount.cast_signed()
    }

    #[test]
    fn later_restore_of_an_older_backup_reaches_a_higher_revision() {
        let first = restore(2_000_000_500, 0, NOW_US);
        assert!(restore(100, 0, NOW_US + 60_000_000) > first + 1_000_000);
        assert!(restore(first, 0, 0) > first, "the clock is wrong");
    }

    #[test]
    fn restore_passes_the_promotions_since_the_previous_one() {
        let first = restore(100, 0, NOW_US);
        let second = restore(100, first, NOW_US + 1);
        assert!(second > first + 9 * REVISION_JUMP + 1_000_000);
        assert!(restore(first, second, NOW_US + 2) > second + 9 * REVISION_JUMP + 1_000_000);
    }
}
