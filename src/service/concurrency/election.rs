//! Lease-based leader election.

use bytes::Bytes;
use tripod_storage::{
    KeyValue, LeaseId, Revision,
    command::{EventKind, Put, Txn, TxnOp},
};

use super::{
    super::{
        ClientResult, Error, Header, Service, prefix_end,
        watch::{WatchError, WatchRequest, WatchUpdate, Watcher, dispatcher::Filters},
    },
    EntryGuard, QueueEntry, created_at, queue_head, queue_prefix,
};

/// Proof of leadership (etcd `LeaderKey`).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeaderKey {
    /// Name of the election.
    pub name: Bytes,
    /// The leader's key.
    pub key: Bytes,
    /// Create revision of the key.
    pub revision: Revision,
    /// Lease attached to the key.
    pub lease: LeaseId,
}

impl Service {
    /// Campaigns in the election `name` and waits until elected, with `value` as the leader's
    /// value.
    ///
    /// A `lease` of 0 grants a 60-second lease that is not kept alive. The returned header is from
    /// the write that created the key. Dropping the future withdraws the candidacy.
    ///
    /// # Errors
    /// Returns [`Error::NotElected`] if the lease or key disappears while waiting, and
    /// [`Rejected::LeaseNotFound`](tripod_storage::Rejected::LeaseNotFound) for an unknown lease.
    /// Also fails if the cluster is unavailable. After [`Error::Timeout`], the key may exist until
    /// the lease expires.
    ///
    /// Source: etcd `CampaignRequest`.
    pub async fn campaign(
        &self,
        name: &[u8],
        lease: LeaseId,
        value: Bytes,
    ) -> ClientResult<LeaderKey> {
        let requested = self.operation_durability()?;
        let lease = self.lease_or_new(lease).await?;
        let enqueued = self.enqueue(name, lease, value.clone()).await?;
        let entry = enqueued.entry;
        let guard = EntryGuard::new(self, &entry);
        let QueueEntry { key, create_revision, .. } = entry.clone();
        let leader =
            LeaderKey { name: Bytes::copy_from_slice(name), key, revision: create_revision, lease };
        if enqueued.existing.is_some_and(|existing| existing.value != value) {
            self.publish(&leader, lease, value).await?;
        }
        if enqueued.first.is_some_and(|first| first.create_revision != create_revision) {
            self.wait_for_turn(&entry).await?;
            if self.get_entry(&entry).await?.1.is_none() {
                guard.disarm();
                return Err(Error::NotElected);
            }
        }
        guard.disarm();
        Ok((self.confirm_queue(requested, enqueued.header).await?, leader))
    }

    /// Updates the value of a leader or candidate without a new election.
    ///
    /// # Errors
    /// Returns [`Error::NotElected`] if the key was deleted or recreated. Also fails if the cluster
    /// is unavailable.
    ///
    /// Source: etcd `ProclaimRequest`.
    pub async fn proclaim(&self, leader: &LeaderKey, value: Bytes) -> ClientResult<()> {
        let requested = self.release_durability()?;
        let lease = self.lease_or_new(leader.lease).await?;
        let (header, ()) = self.publish(leader, lease, value).await?;
        Ok((self.confirm_queue(requested, header).await?, ()))
    }

    async fn publish(&self, leader: &LeaderKey, lease: LeaseId, value: Bytes) -> ClientResult<()> {
        let put = Put { key: leader.key.clone(), value, lease, ..Put::default() };
        let txn = Txn {
            compare: vec![created_at(&leader.key, leader.revision)],
            success: vec![TxnOp::Put(put)],
            failure: Vec::new(),
        };
        let (header, response) = self.quorum_client().txn(txn).await?;
        if response.succeeded { Ok((header, ())) } else { Err(Error::NotElected) }
    }

    /// Returns the key and value of the election's current leader.
    ///
    /// # Errors
    /// Returns [`Error::NoElectionLeader`] if there is no leader. Also fails if the cluster is
    /// unavailable.
    ///
    /// Source: etcd `LeaderRequest`.
    pub async fn election_leader(&self, name: &[u8]) -> ClientResult<KeyValue> {
        let (header, response) = self.range(queue_head(&queue_prefix(name)), false).await?;
        let first = response.kvs.into_iter().next().ok_or(Error::NoElectionLeader)?;
        Ok((header, first))
    }

    /// Gives up leadership or candidacy. Does nothing if the key was deleted or recreated.
    ///
    /// # Errors
    /// Fails if the cluster is unavailable.
    ///
    /// Source: etcd `ResignRequest`.
    pub async fn resign(&self, leader: &LeaderKey) -> ClientResult<()> {
        let requested = self.release_durability()?;
        // etcd creates a session even to resign.
        self.lease_or_new(leader.lease).await?;
        let (header, _) = self.delete_if_created_at(&leader.key, leader.revision).await?;
        Ok((self.confirm_queue(requested, header).await?, ()))
    }

    /// Observes the leaders of an election and their proclaimed values.
    #[must_use]
    pub fn observe(&self, name: &[u8]) -> ElectionObserver {
        ElectionObserver { client: self.clone(), prefix: queue_prefix(name), leader_watch: None }
    }
}

/// A stream of an election's leader changes (etcd `Observe`).
#[derive(Debug)]
pub struct ElectionObserver {
    client: Service,
    prefix: Bytes,
    /// Watch on the current leader's key.
    leader_watch: Option<Watcher>,
}

impl ElectionObserver {
    /// Returns the current leader on the first call, and then waits for new values and new leaders.
    ///
    /// A leader that is gone by the time it is looked up is skipped. Nothing is reported while
    /// there is no leader. The call after an error may repeat the current leader.
    ///
    /// # Errors
    /// Fails if the cluster is unavailable.
    pub async fn next(&mut self) -> Result<Vec<(Header, KeyValue)>, Error> {
        loop {
            let Some(watcher) = &mut self.leader_watch else { return self.find_leader().await };
            let events = match watcher.next().await {
                Ok(WatchUpdate::Events(events)) => events,
                Ok(WatchUpdate::Progress(_)) => continue,
                // Reread the current leader.
                Err(WatchError::Compacted { .. }) => {
                    self.leader_watch = None;
                    continue;
                }
                Err(WatchError::Stopped) => return Err(Error::Stopped),
                Err(WatchError::Rejected(_)) => {
                    // A rejected watch yields nothing more, so the next call has to start over.
                    self.leader_watch = None;
                    return Err(Error::TooManyRequests);
                }
            };
            let current_header = self.client.current_header();
            let mut changes = Vec::new();
            for event in events {
                if event.kind == EventKind::Delete {
                    self.leader_watch = None;
                    break;
                }
                // The header carries the event's revision, not the current one.
                changes
                    .push((Header { revision: event.kv.mod_revision, ..current_header }, event.kv));
            }
            if !changes.is_empty() {
                return Ok(changes);
            }
        }
    }

    /// Makes the next call continue at the first change that the last one returned.
    pub(crate) fn rewind(&mut self, (header, kv): &(Header, KeyValue)) {
        // An older value comes from a read, which is repeated.
        self.leader_watch = (header.revision == kv.mod_revision).then(|| {
            let (key, start_revision) = (kv.key.clone(), kv.mod_revision);
            self.client.watch(WatchRequest { key, start_revision, ..WatchRequest::default() })
        });
    }

    /// Waits for a leader and starts watching its key.
    async fn find_leader(&mut self) -> Result<Vec<(Header, KeyValue)>, Error> {
        loop {
            let (header, response) = self.client.range(queue_head(&self.prefix), false).await?;
            let leader = match response.kvs.into_iter().next() {
                Some(kv) => Some((header, kv)),
                None => self.first_put(header.revision + 1).await?,
            };
            let Some((header, kv)) = leader else { continue };
            self.leader_watch = Some(self.client.watch(WatchRequest {
                key: kv.key.clone(),
                start_revision: header.revision + 1,
                ..WatchRequest::default()
            }));
            return Ok(vec![(header, kv)]);
        }
    }

    /// Waits for the first put under the prefix at or after `from`. Returns `None` if that revision
    /// was compacted.
    async fn first_put(&self, from: Revision) -> Result<Option<(Header, KeyValue)>, Error> {
        let mut watcher = self.client.watch(WatchRequest {
            key: self.prefix.clone(),
            range_end: prefix_end(&self.prefix),
            start_revision: from,
            filters: Filters { no_put: false, no_delete: true },
            ..WatchRequest::default()
        });
        loop {
            match watcher.next().await {
                Ok(WatchUpdate::Events(events)) => {
                    let Some(event) = events.into_iter().next() else { continue };
                    let header = self.client.header(event.kv.mod_revision);
                    return Ok(Some((header, event.kv)));
                }
                Ok(WatchUpdate::Progress(_)) => {}
                Err(WatchError::Compacted { .. }) => return Ok(None),
                Err(WatchError::Stopped) => return Err(Error::Stopped),
                Err(WatchError::Rejected(_)) => return Err(Error::TooManyRequests),
            }
        }
    }
}
