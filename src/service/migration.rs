//! The target's side of `tripod migrate`.

use tripod_storage::{
    Rejected, Revision,
    auth::AccessRequest,
    command::Command,
    migration::{Migration, Part},
};

use super::{
    AuthStatus, ClientResult, ENTRY_OVERHEAD_BYTES, Error, KvHash, Service,
    maintenance::hash_with_bump,
};

/// How far a migration has got, apart from the revision.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MigrationStatus {
    pub(crate) migration: Option<Migration>,
    pub(crate) compact_revision: Revision,
    pub(crate) auth: AuthStatus,
    pub(crate) part_bytes_max: usize,
}

impl Service {
    /// Applies `part`, if there is one, and returns the linearizable state of the migration.
    ///
    /// # Errors
    /// Returns [`Rejected::Migration`], or fails if the cluster is unavailable.
    pub(crate) async fn migrate(&self, part: Option<Part>) -> ClientResult<MigrationStatus> {
        self.check_permission_synced(&AccessRequest::Admin).await?;
        self.check_reserved_access()?;
        match part {
            Some(part) => {
                self.check_size(part.data.len())?;
                self.propose(Command::Migrate(Box::new(part))).await?;
            }
            None => self.read_index().await?,
        }
        let state = self.node.state().read();
        let auth = AuthStatus { enabled: state.is_auth_enabled(), revision: state.auth_revision() };
        let (migration, compact_revision) = (state.migration(), state.compact_revision());
        let part_bytes_max = self.part_bytes_max();
        let status = MigrationStatus { migration, compact_revision, auth, part_bytes_max };
        Ok((self.header(state.revision()), status))
    }

    /// Returns the most data that this member accepts in one [`Part`].
    pub(crate) fn part_bytes_max(&self) -> usize {
        self.limits.max_request_bytes.saturating_sub(ENTRY_OVERHEAD_BYTES)
    }

    /// Returns the hash at `revision` of an etcd that has this history, and the row of a revision `bump`.
    pub(crate) async fn hash_as_source(
        &self,
        revision: Revision,
        bump: Revision,
    ) -> Result<KvHash, Error> {
        hash_with_bump(&self.node, revision, Some(bump).filter(|bump| *bump > 0)).await
    }

    /// Fails until the cutover of a migration. A member that lags catches up first.
    pub(crate) async fn check_open(&self) -> Result<(), Error> {
        let is_migrating = self.node.state().read().is_migrating();
        if is_migrating { Box::pin(self.sync_keys()).await } else { Ok(()) }
    }

    /// Waits until a read of keys is linearizable. Until a cutover, the latest ones are in etcd.
    pub(super) async fn sync_keys(&self) -> Result<(), Error> {
        self.submitter.read_index().await?;
        if self.node.state().read().is_migrating() {
            Err(Rejected::Migrating.into())
        } else {
            Ok(())
        }
    }
}
