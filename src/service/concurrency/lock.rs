//! Lease-based distributed locks.

use bytes::Bytes;
use tripod_storage::{LeaseId, command::DeleteRange};

use super::{
    super::{ClientResult, Error, Service},
    EntryGuard,
};

impl Service {
    /// Acquires the lock `name` for `lease` and returns the ownership key.
    ///
    /// The lock is held while the key exists, so compare its create revision in the transactions
    /// that the lock guards. A `lease` of 0 grants a 60-second lease that is not kept alive.
    /// Calling again with the same lease reuses its queue position. Dropping the future leaves the
    /// queue.
    ///
    /// # Errors
    /// Returns [`Error::LockLost`] if the lease or key disappears while waiting, and
    /// [`Rejected::LeaseNotFound`](tripod_storage::Rejected::LeaseNotFound) for an unknown lease.
    /// Also fails if the cluster is unavailable. After [`Error::Timeout`] the key may exist, so
    /// retry or revoke the lease.
    ///
    /// Source: etcd `LockRequest`.
    pub async fn lock(&self, name: &[u8], lease: LeaseId) -> ClientResult<Bytes> {
        let requested = self.operation_durability()?;
        let lease = self.lease_or_new(lease).await?;
        let enqueued = self.enqueue(name, lease, Bytes::new()).await?;
        let entry = enqueued.entry;
        if enqueued.first.is_none_or(|first| first.create_revision == entry.create_revision) {
            return Ok((self.confirm_queue(requested, enqueued.header).await?, entry.key));
        }
        let guard = EntryGuard::new(self, &entry);
        self.wait_for_turn(&entry).await?;
        let (header, current) = self.get_entry(&entry).await?;
        if current.is_none() {
            // If the key exists again, it belongs to another call.
            guard.disarm();
            return Err(Error::LockLost);
        }
        guard.disarm();
        Ok((self.confirm_queue(requested, header).await?, entry.key))
    }

    /// Releases a lock by deleting `key`. The key is not checked to be a lock key.
    ///
    /// # Errors
    /// Same as [`Service::delete_range`].
    ///
    /// Source: etcd `UnlockRequest`.
    pub async fn unlock(&self, key: Bytes) -> ClientResult<()> {
        let requested = self.release_durability()?;
        let delete = DeleteRange { key, ..DeleteRange::default() };
        let (header, _) = self.quorum_client().delete_range(delete).await?;
        Ok((self.confirm_queue(requested, header).await?, ()))
    }
}
