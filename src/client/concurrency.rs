//! Locks and elections: queues of keys, each attached to its owner's lease.
//!
//! An owner's key is `NAME/LEASE` with the lease in hexadecimal. The key with the lowest creation
//! revision under `NAME/` owns the lock or leads; everybody else waits for the deletion of the
//! key just before its own, so that one departure wakes one waiter.
//!
//! Invariants:
//! - whoever waited is told that it owns only after a linearizable read has shown its key, made
//!   by the same revision, and none before it. (A lease that ended while its owner waited takes the
//!   key with it; see the Jepsen report on etcd 3.4.3.) etcd asks so for locks only: there a
//!   candidate can win an election with a key that is gone;
//! - a call dropped while it waits takes its key back. One dropped, or that fails, before it knows its place may leave
//!   its key: taking back what another call with the same lease may hold would be worse;
//! - nothing is decided in this process's memory: every member answers alike, and every step goes
//!   through the [`Client`] it is called on.
//!
//! What is deliberately absent: fencing. A holder may be paused past the end of its lease, so it
//! has to guard its effects by comparing the key's creation revision in its own transactions.
//!
//! Source: etcd `v3lock` and `v3election`, observed on 3.5.1.

mod election;
mod lock;

use std::time::Duration;

use bytes::Bytes;
pub use election::{ElectionObserver, LeaderKey};
use tripod_storage::{
    KeyValue, LeaseId, Revision,
    auth::Caller,
    command::{
        Compare, CompareTarget, DeleteRange, Put, Range, Txn, TxnOp, TxnOpResponse, TxnResponse,
    },
};

use super::{
    Client, ClientResult, Error, Header, prefix_end,
    watch::{WatchError, WatchRequest, WatchUpdate, dispatcher::Filters},
};
use crate::durability::Durability;

/// TTL of the lease that a caller without one gets, in seconds, as etcd.
const DEFAULT_TTL_S: i64 = 60;
/// How long the key of a waiter that went away is tried to be taken back; its lease ends it in
/// any case.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(10);
/// etcd's numbers of comparison and order.
const EQUAL: i32 = 0;
const ASCEND: i32 = 1;
const DESCEND: i32 = 2;
const BY_CREATION: i32 = 2;

/// A caller's place in a queue.
#[derive(Clone, Debug)]
struct QueueEntry {
    /// `NAME/`.
    prefix: Bytes,
    /// `NAME/LEASE`.
    key: Bytes,
    /// Revision that made the key.
    create_revision: Revision,
}

/// What taking a place found.
struct Enqueued {
    header: Header,
    entry: QueueEntry,
    /// The key that was there before, of the same lease.
    existing: Option<KeyValue>,
    /// The key at the head of the queue.
    first: Option<KeyValue>,
}

fn queue_prefix(name: &[u8]) -> Bytes {
    let mut prefix = name.to_vec();
    prefix.push(b'/');
    prefix.into()
}

/// The key of `lease` under `prefix`; negative ids have a sign, as Go prints them.
fn queue_key(prefix: &[u8], lease: LeaseId) -> Bytes {
    let sign = if lease < 0 { "-" } else { "" };
    let mut key = prefix.to_vec();
    key.extend_from_slice(format!("{sign}{:x}", lease.unsigned_abs()).as_bytes());
    key.into()
}

fn created_at(key: &Bytes, revision: Revision) -> Compare {
    Compare {
        result: EQUAL,
        target: CompareTarget::Create(revision),
        key: key.clone(),
        range_end: Bytes::new(),
    }
}

fn get(key: &Bytes) -> TxnOp {
    TxnOp::Range(Range { key: key.clone(), ..Range::default() })
}

/// The oldest key under `prefix`.
fn queue_head(prefix: &Bytes) -> Range {
    Range {
        key: prefix.clone(),
        range_end: prefix_end(prefix),
        limit: 1,
        sort_order: ASCEND,
        sort_target: BY_CREATION,
        ..Range::default()
    }
}

/// The youngest key under `prefix` that is older than `created`.
fn predecessor(prefix: &Bytes, create_revision: Revision) -> Range {
    Range { sort_order: DESCEND, max_create_revision: create_revision - 1, ..queue_head(prefix) }
}

/// The pair that the `at`th operation read.
fn first_kv(response: &TxnResponse, index: usize) -> Option<KeyValue> {
    match response.responses.get(index) {
        Some(TxnOpResponse::Range(range)) => range.kvs.first().cloned(),
        _ => None,
    }
}

impl Client {
    /// The lease of a caller: its own, or a new one that nobody renews.
    async fn lease_or_new(&self, lease: LeaseId) -> Result<LeaseId, Error> {
        if lease != 0 {
            return Ok(lease);
        }
        let (_, (id, _)) = self.lease_grant(0, DEFAULT_TTL_S).await?;
        Ok(id)
    }

    /// Puts the caller's key unless it is there, and reads the head of the queue.
    async fn enqueue(&self, name: &[u8], lease: LeaseId, value: Bytes) -> Result<Enqueued, Error> {
        let prefix = queue_prefix(name);
        let key = queue_key(&prefix, lease);
        let put = Put { key: key.clone(), value, lease, ..Put::default() };
        let first = TxnOp::Range(queue_head(&prefix));
        let txn = Txn {
            compare: vec![created_at(&key, 0)],
            success: vec![TxnOp::Put(put), first.clone()],
            failure: vec![get(&key), first],
        };
        let (header, response) = self.quorum_client().txn(txn).await?;
        let existing = first_kv(&response, 0);
        let create_revision = existing.as_ref().map_or(header.revision, |kv| kv.create_revision);
        let first = first_kv(&response, 1);
        Ok(Enqueued { header, entry: QueueEntry { prefix, key, create_revision }, existing, first })
    }

    /// Waits until no older key is in the queue.
    async fn wait_for_turn(&self, entry: &QueueEntry) -> Result<(), Error> {
        loop {
            let (header, older) =
                self.range(predecessor(&entry.prefix, entry.create_revision), false).await?;
            let Some(older) = older.kvs.into_iter().next() else { return Ok(()) };
            self.wait_for_change(older.key, header.revision + 1, true).await?;
        }
    }

    /// Waits for one change of `key` from revision `from` on, a deletion if `deletion`.
    async fn wait_for_change(
        &self,
        key: Bytes,
        from: Revision,
        delete_only: bool,
    ) -> Result<(), Error> {
        let mut watcher = self.watch(WatchRequest {
            key,
            start_revision: from,
            filters: Filters { no_put: delete_only, no_delete: false },
            ..WatchRequest::default()
        });
        loop {
            match watcher.next().await {
                Ok(WatchUpdate::Events(_)) => return Ok(()),
                Ok(WatchUpdate::Progress(_)) => {}
                // Compacted meanwhile: the caller reads the present state again.
                Err(WatchError::Compacted { .. }) => return Ok(()),
                Err(WatchError::Stopped) => return Err(Error::Stopped),
                Err(WatchError::Rejected(reason)) => {
                    tracing::warn!(reason, "a waiter's watch was refused");
                    return Err(Error::TooManyRequests);
                }
            }
        }
    }

    /// The caller's key, if it is still the one that waited.
    async fn get_entry(&self, entry: &QueueEntry) -> Result<(Header, Option<KeyValue>), Error> {
        let range = Range { key: entry.key.clone(), ..Range::default() };
        let (header, response) = self.range(range, false).await?;
        let current = response.kvs.into_iter().next();
        let is_same_entry = |kv: &KeyValue| kv.create_revision == entry.create_revision;
        Ok((header, current.filter(is_same_entry)))
    }

    /// This client, for places in queues: they are taken and given back without asking another site, since whoever could
    /// not give his back would hold up all others.
    fn quorum_client(&self) -> Self {
        self.with_durability(Durability::Quorum)
    }

    /// Deletes `key` if it was made by revision `created`.
    async fn delete_if_created_at(
        &self,
        key: &Bytes,
        create_revision: Revision,
    ) -> ClientResult<bool> {
        let delete = DeleteRange { key: key.clone(), ..DeleteRange::default() };
        let txn = Txn {
            compare: vec![created_at(key, create_revision)],
            success: vec![TxnOp::DeleteRange(delete)],
            failure: Vec::new(),
        };
        let (header, response) = self.quorum_client().txn(txn).await?;
        Ok((header, response.succeeded))
    }
}

/// Takes a waiter's key back unless told that it was kept: the caller may be gone at any await.
struct EntryGuard<'a> {
    client: &'a Client,
    entry: &'a QueueEntry,
    is_disarmed: bool,
}

impl<'a> EntryGuard<'a> {
    fn new(client: &'a Client, entry: &'a QueueEntry) -> Self {
        Self { client, entry, is_disarmed: false }
    }

    /// The key stays, or is gone already.
    fn disarm(mut self) {
        self.is_disarmed = true;
    }
}

impl Drop for EntryGuard<'_> {
    fn drop(&mut self) {
        if self.is_disarmed {
            return;
        }
        // It takes back what it wrote itself, whatever became of the caller's rights meanwhile.
        let (client, entry) = (self.client.with_caller(Caller::System), self.entry.clone());
        let task = move || -> futures::future::LocalBoxFuture<'static, ()> {
            Box::pin(async move {
                let delete = client.delete_if_created_at(&entry.key, entry.create_revision);
                match tokio::time::timeout(CLEANUP_TIMEOUT, delete).await {
                    Ok(Ok(_)) => {}
                    Ok(Err(error)) => {
                        tracing::debug!(%error, "a waiter's key stays until its lease ends");
                    }
                    Err(_) => tracing::debug!("a waiter's key stays until its lease ends"),
                }
            })
        };
        // A member that has stopped leaves it to the lease.
        let _ = self.client.node().spawn_on_consensus(task);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Keys of etcd 3.5.1 for these leases.
    #[test]
    fn formats_lease_id_like_go() {
        let cases = [(1001, "L/3e9"), (-1001, "L/-3e9"), (i64::MIN, "L/-8000000000000000")];
        for (lease, want) in cases {
            assert_eq!(queue_key(&queue_prefix(b"L"), lease), want, "{lease}");
        }
    }
}
