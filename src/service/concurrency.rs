//! Locks and elections, implemented as queues of leased keys.
//!
//! Each contender writes `NAME/LEASE`, with the lease ID in hexadecimal. The key with the lowest
//! create revision under `NAME/` holds the lock or leads. Every other contender waits for its
//! predecessor's key to be deleted, so a release wakes only one waiter.
//!
//! Invariants:
//! - a waiter succeeds only after linearizable reads show that no older key exists and its own key
//!   still has the same create revision, because its lease may have expired meanwhile (see the
//!   Jepsen report on etcd 3.4.3). etcd checks this only for locks, so its candidates can win with
//!   a deleted key;
//! - a call canceled while waiting deletes its key. If it is canceled or fails before learning its
//!   create revision, the key may remain, because it could belong to another call with the same
//!   lease;
//! - there is no in-memory state: every step goes through the [`Service`], so all members behave the
//!   same.
//!
//! Fencing is left to the holder, which may be paused beyond its lease. It must guard its
//! transactions by comparing the key's create revision.
//!
//! Source: etcd `v3lock` and `v3election`, observed on 3.5.1.

mod contender;
mod election;
mod lock;

use std::time::Duration;

use bytes::Bytes;
pub(crate) use contender::{Contender, Patience};
pub use election::{ElectionObserver, LeaderKey};
use tripod_common::durability::Durability;
use tripod_storage::{
    KeyValue, LeaseId, Revision,
    auth::Caller,
    command::{
        Compare, CompareTarget, DeleteRange, Put, Range, Txn, TxnOp, TxnOpResponse, TxnResponse,
    },
};

use super::{
    ClientResult, Error, Header, Service, prefix_end,
    watch::{WatchError, WatchRequest, WatchUpdate, dispatcher::Filters},
};

/// TTL of the lease granted to a caller that passes none, as in etcd.
const DEFAULT_TTL_S: i64 = 60;
/// Timeout for deleting a canceled waiter's key. The key expires with its lease regardless.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(10);
/// etcd's enum values for comparisons and sorting.
const EQUAL: i32 = 0;
const ASCEND: i32 = 1;
const DESCEND: i32 = 2;
const BY_CREATE_REVISION: i32 = 2;

/// A contender's key in a queue.
#[derive(Clone, Debug)]
struct QueueEntry {
    /// `NAME/`.
    prefix: Bytes,
    /// `NAME/LEASE`.
    key: Bytes,
    create_revision: Revision,
}

/// The result of joining a queue.
struct Enqueued {
    header: Header,
    entry: QueueEntry,
    /// The key that this lease already had in the queue, if any.
    existing: Option<KeyValue>,
    /// The key at the head of the queue.
    first: Option<KeyValue>,
}

fn queue_prefix(name: &[u8]) -> Bytes {
    let mut prefix = name.to_vec();
    prefix.push(b'/');
    prefix.into()
}

/// Returns the key for `lease` under `prefix`. Negative IDs have a minus sign, as in Go.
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

/// Selects the oldest key under `prefix`.
fn queue_head(prefix: &Bytes) -> Range {
    Range {
        key: prefix.clone(),
        range_end: prefix_end(prefix),
        limit: 1,
        sort_order: ASCEND,
        sort_target: BY_CREATE_REVISION,
        ..Range::default()
    }
}

/// Selects the newest key under `prefix` created before `create_revision`.
fn predecessor(prefix: &Bytes, create_revision: Revision) -> Range {
    Range { sort_order: DESCEND, max_create_revision: create_revision - 1, ..queue_head(prefix) }
}

/// Returns the first pair read by the operation at `index`.
fn first_kv(response: &TxnResponse, index: usize) -> Option<KeyValue> {
    match response.responses.get(index) {
        Some(TxnOpResponse::Range(range)) => range.kvs.first().cloned(),
        _ => None,
    }
}

impl Service {
    /// Returns `lease`, or if it is 0 grants a new lease that is not kept alive.
    async fn lease_or_new(&self, lease: LeaseId) -> Result<LeaseId, Error> {
        if lease != 0 {
            return Ok(lease);
        }
        let (_, (id, _)) = self.lease_grant(0, DEFAULT_TTL_S).await?;
        Ok(id)
    }

    /// Creates the caller's key if it does not exist, and reads the head of the queue.
    async fn enqueue(&self, name: &[u8], lease: LeaseId, value: Bytes) -> Result<Enqueued, Error> {
        let prefix = queue_prefix(name);
        let key = queue_key(&prefix, lease);
        self.enqueue_key(prefix, key, lease, value).await
    }

    async fn enqueue_key(
        &self,
        prefix: Bytes,
        key: Bytes,
        lease: LeaseId,
        value: Bytes,
    ) -> Result<Enqueued, Error> {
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

    /// Waits for an event on `key` at or after revision `from`, optionally ignoring puts.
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
                // The caller rereads the current state after a compaction.
                Err(WatchError::Compacted { .. }) => return Ok(()),
                Err(WatchError::Stopped) => return Err(Error::Stopped),
                Err(WatchError::Rejected(reason)) => {
                    tracing::warn!(
                        ?reason,
                        "failed to watch predecessor key in lock or election queue"
                    );
                    return Err(Error::TooManyRequests);
                }
            }
        }
    }

    /// Reads the entry's key, returning `None` if it was deleted or recreated.
    async fn get_entry(&self, entry: &QueueEntry) -> Result<(Header, Option<KeyValue>), Error> {
        let range = Range { key: entry.key.clone(), ..Range::default() };
        let (header, response) = self.range(range, false).await?;
        let current = response.kvs.into_iter().next();
        let is_same_entry = |kv: &KeyValue| kv.create_revision == entry.create_revision;
        Ok((header, current.filter(is_same_entry)))
    }

    /// Returns a client for queue operations. They never wait for the remote site, because a failed
    /// release would block all other contenders.
    fn quorum_client(&self) -> Self {
        self.with_durability(Durability::Quorum)
    }

    /// Returns the durability of a release. For the same reason, only an explicit request counts,
    /// and not the configured default. A release that a promotion loses ends with its lease.
    fn release_durability(&self) -> Result<Durability, Error> {
        self.durability.map_or(Ok(Durability::Quorum), |_| self.operation_durability())
    }

    /// Waits until the outcome of a lock or election call has the requested durability. That
    /// includes the release by the previous holder.
    async fn confirm_queue(&self, requested: Durability, header: Header) -> Result<Header, Error> {
        Ok(Header { durability: self.confirm_applied(requested).await?, ..header })
    }

    /// Deletes `key` if its create revision matches.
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

/// Deletes a waiter's key on drop unless disarmed, since the call may be canceled at any await.
struct EntryGuard<'a> {
    client: &'a Service,
    entry: &'a QueueEntry,
    is_disarmed: bool,
}

impl<'a> EntryGuard<'a> {
    fn new(client: &'a Service, entry: &'a QueueEntry) -> Self {
        Self { client, entry, is_disarmed: false }
    }

    /// Skips the cleanup, because the key must remain or is already deleted.
    fn disarm(mut self) {
        self.is_disarmed = true;
    }
}

impl Drop for EntryGuard<'_> {
    fn drop(&mut self) {
        if self.is_disarmed {
            return;
        }
        // Delete as the system, because the caller's permissions may have been revoked.
        let (client, entry) = (self.client.with_caller(Caller::System), self.entry.clone());
        let task = move || -> futures::future::LocalBoxFuture<'static, ()> {
            Box::pin(async move {
                let delete = client.delete_if_created_at(&entry.key, entry.create_revision);
                match tokio::time::timeout(CLEANUP_TIMEOUT, delete).await {
                    Ok(Ok(_)) => {}
                    Ok(Err(error)) => {
                        tracing::debug!(%error, "failed to delete waiter key; it will expire with its lease");
                    }
                    Err(_) => tracing::debug!(
                        "timed out deleting waiter key; it will expire with its lease"
                    ),
                }
            })
        };
        // If the member has stopped, the key expires with its lease.
        let _ = self.client.node().spawn_on_consensus(task);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected keys were recorded from etcd 3.5.1.
    #[test]
    fn formats_lease_id_like_go() {
        let cases = [(1001, "L/3e9"), (-1001, "L/-3e9"), (i64::MIN, "L/-8000000000000000")];
        for (lease, want) in cases {
            assert_eq!(queue_key(&queue_prefix(b"L"), lease), want, "{lease}");
        }
    }
}
