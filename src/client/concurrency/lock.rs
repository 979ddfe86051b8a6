//! Mutual exclusion among the holders of leases.

use bytes::Bytes;
use tripod_storage::{LeaseId, command::DeleteRange};

use super::{
    super::{Client, ClientResult, Error},
    EntryGuard,
};

impl Client {
    /// Waits until the lock `name` belongs to `lease`; 0 makes a lease of 60 seconds that nobody
    /// renews. Answers the key that proves it: the lock is held for as long as the key exists,
    /// so compare its creation revision in the transactions that the lock guards.
    ///
    /// Asking again with a lease that holds or waits takes the same place. Dropping the call
    /// while it waits gives the place up.
    ///
    /// # Errors
    /// [`Error::LockLost`] if the lease or the key went away while waiting,
    /// [`Rejected::LeaseNotFound`](tripod_storage::Rejected::LeaseNotFound), the availability
    /// errors. After [`Error::Timeout`] the place may be taken all the same: ask again, or revoke the lease.
    ///
    /// Source: etcd `LockRequest`.
    pub async fn lock(&self, name: &[u8], lease: LeaseId) -> ClientResult<Bytes> {
        let lease = self.lease_or_new(lease).await?;
        let enqueued = self.enqueue(name, lease, Bytes::new()).await?;
        let entry = enqueued.entry;
        if enqueued.first.is_none_or(|first| first.create_revision == entry.create_revision) {
            return Ok((enqueued.header, entry.key));
        }
        let guard = EntryGuard::new(self, &entry);
        self.wait_for_turn(&entry).await?;
        let (header, current) = self.get_entry(&entry).await?;
        if current.is_none() {
            // What is there now, if anything, is not this call's to delete.
            guard.disarm();
            return Err(Error::LockLost);
        }
        guard.disarm();
        Ok((header, entry.key))
    }

    /// Gives a lock's key back: a plain deletion of whatever key it is.
    ///
    /// # Errors
    /// As [`Client::delete_range`].
    ///
    /// Source: etcd `UnlockRequest`.
    pub async fn unlock(&self, key: Bytes) -> ClientResult<()> {
        let delete = DeleteRange { key, ..DeleteRange::default() };
        let (header, _) = self.quorum_client().delete_range(delete).await?;
        Ok((header, ()))
    }
}
