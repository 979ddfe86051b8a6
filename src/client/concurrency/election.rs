//! Leader election among the holders of leases.

use bytes::Bytes;
use tripod_storage::{
    KeyValue, LeaseId, Revision,
    command::{EventKind, Put, Txn, TxnOp},
};

use super::{
    super::{
        Client, ClientResult, Error, Header, prefix_end,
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
    /// Revision that made it.
    pub revision: Revision,
    /// Lease it is attached to.
    pub lease: LeaseId,
}

impl Client {
    /// Waits until the holder of `lease` leads the election `name`; 0 makes a lease of 60 seconds
    /// that nobody renews. The leader publishes `value`. The header is that of the step which put
    /// the key.
    ///
    /// Dropping the call while it waits gives the place up.
    ///
    /// # Errors
    /// [`Error::NotElected`] if the lease or the key went away while waiting,
    /// [`Rejected::LeaseNotFound`](tripod_storage::Rejected::LeaseNotFound), the availability
    /// errors: after [`Error::Timeout`] the place may be taken all the same, until the lease ends.
    ///
    /// Source: etcd `CampaignRequest`.
    pub async fn campaign(
        &self,
        name: &[u8],
        lease: LeaseId,
        value: Bytes,
    ) -> ClientResult<LeaderKey> {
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
        Ok((enqueued.header, leader))
    }

    /// Changes the value that a leader, or somebody who waits, has published.
    ///
    /// # Errors
    /// [`Error::NotElected`] if the key is gone or another one's, the availability errors.
    ///
    /// Source: etcd `ProclaimRequest`.
    pub async fn proclaim(&self, leader: &LeaderKey, value: Bytes) -> ClientResult<()> {
        let lease = self.lease_or_new(leader.lease).await?;
        self.publish(leader, lease, value).await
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

    /// The leader's pair.
    ///
    /// # Errors
    /// [`Error::NoElectionLeader`], the availability errors.
    ///
    /// Source: etcd `LeaderRequest`.
    pub async fn election_leader(&self, name: &[u8]) -> ClientResult<KeyValue> {
        let (header, response) = self.range(queue_head(&queue_prefix(name)), false).await?;
        let first = response.kvs.into_iter().next().ok_or(Error::NoElectionLeader)?;
        Ok((header, first))
    }

    /// Gives leadership, or the wait for it, up. Somebody else's key stays; that is no error.
    ///
    /// # Errors
    /// The availability errors.
    ///
    /// Source: etcd `ResignRequest`.
    pub async fn resign(&self, leader: &LeaderKey) -> ClientResult<()> {
        // As etcd, which makes a session even here.
        self.lease_or_new(leader.lease).await?;
        let (header, _) = self.delete_if_created_at(&leader.key, leader.revision).await?;
        Ok((header, ()))
    }

    /// Follows the leaders of an election and what they publish.
    #[must_use]
    pub fn observe(&self, name: &[u8]) -> ElectionObserver {
        ElectionObserver { client: self.clone(), prefix: queue_prefix(name), leader_watch: None }
    }
}

/// The leaders of an election as they come (etcd's `Observe`).
#[derive(Debug)]
pub struct ElectionObserver {
    client: Client,
    prefix: Bytes,
    /// Changes of the present leader's key.
    leader_watch: Option<Watcher>,
}

impl ElectionObserver {
    /// The present leader's pair at first; then each change of it, and each new leader.
    ///
    /// Values that a leader published in quick succession all come; between two leaders nothing
    /// is told.
    ///
    /// # Errors
    /// The availability errors.
    pub async fn next(&mut self) -> Result<Vec<(Header, KeyValue)>, Error> {
        loop {
            let Some(watcher) = &mut self.leader_watch else { return self.find_leader().await };
            let events = match watcher.next().await {
                Ok(WatchUpdate::Events(events)) => events,
                Ok(WatchUpdate::Progress(_)) => continue,
                // Looks at the present state again.
                Err(WatchError::Compacted { .. }) => {
                    self.leader_watch = None;
                    continue;
                }
                Err(WatchError::Stopped) => return Err(Error::Stopped),
                Err(WatchError::Rejected(_)) => return Err(Error::TooManyRequests),
            };
            let current_header = self.client.current_header();
            let mut changes = Vec::new();
            for event in events {
                if event.kind == EventKind::Delete {
                    self.leader_watch = None;
                    break;
                }
                // As of the event, whatever was written since.
                changes
                    .push((Header { revision: event.kv.mod_revision, ..current_header }, event.kv));
            }
            if !changes.is_empty() {
                return Ok(changes);
            }
        }
    }

    /// Waits until there is a leader and follows it.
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

    /// The first key put under the prefix from revision `from` on; none to look again.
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
