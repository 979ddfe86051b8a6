//! Contenders with a key of their own, for the guards of the public API.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use parking_lot::Mutex;
use tripod_storage::{LeaseId, Revision, command::Range};

use super::{
    super::{Error, Service},
    queue_key, queue_prefix,
};

/// Interval between reads of a held key that cannot be watched.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// One attempt to get a lock or to lead.
#[derive(Clone, Debug)]
pub(crate) struct Contender {
    pub(crate) name: Bytes,
    /// `NAME/LEASE-N`.
    pub(crate) key: Bytes,
    pub(crate) lease: LeaseId,
    value: Bytes,
    enqueues: Arc<Mutex<Enqueues>>,
}

/// What is known about the writes that create a contender's key.
#[derive(Debug, Default)]
struct Enqueues {
    /// Those in flight, canceled or with an unknown outcome. They can be applied at any later time.
    unanswered: u64,
    has_succeeded: bool,
}

/// What a contender does if another is ahead of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Patience {
    Wait,
    GiveUp,
}

impl Contender {
    /// `number` must be unique among the contenders with this lease.
    pub(crate) fn new(name: Bytes, lease: LeaseId, number: u64, value: Bytes) -> Self {
        let key =
            [&queue_key(&queue_prefix(&name), lease), format!("-{number}").as_bytes()].concat();
        Self { name, key: key.into(), lease, value, enqueues: Arc::default() }
    }

    /// Returns whether the key can still be created after its first deletion, which found it if
    /// `was_found`.
    pub(crate) fn can_reappear(&self, was_found: bool) -> bool {
        let enqueues = self.enqueues.lock();
        // If no write is known to have created the key, an unanswered one has.
        enqueues.unanswered > u64::from(was_found && !enqueues.has_succeeded)
    }
}

impl Service {
    /// Joins the queue, and returns the create revision of the key once it is at the head. Returns
    /// `None` if it gives up or the key is deleted first.
    ///
    /// A repeated call keeps the position. Deleting the key is left to the caller.
    pub(crate) async fn contend(
        &self,
        contender: &Contender,
        patience: Patience,
    ) -> Result<Option<Revision>, Error> {
        let requested = self.operation_durability()?;
        let Contender { name, key, lease, value, enqueues } = contender.clone();
        enqueues.lock().unanswered += 1;
        let enqueued = self.enqueue_key(queue_prefix(&name), key, lease, value).await;
        if !matches!(enqueued, Err(Error::Timeout | Error::LeaderLost | Error::Stopped)) {
            let mut enqueues = enqueues.lock();
            enqueues.unanswered -= 1;
            enqueues.has_succeeded |= enqueued.is_ok();
        }
        let enqueued = enqueued?;
        let entry = enqueued.entry;
        if enqueued.first.is_some_and(|first| first.key != entry.key) {
            if patience == Patience::GiveUp {
                return Ok(None);
            }
            self.wait_for_turn(&entry).await?;
            if self.get_entry(&entry).await?.1.is_none() {
                return Ok(None);
            }
        }
        self.confirm_applied(requested).await?;
        Ok(Some(entry.create_revision))
    }

    /// Returns whether `key` exists in this member's state.
    pub(crate) fn has_key(&self, key: &Bytes) -> Result<bool, Error> {
        Ok(!self.read_unpaged(&Range::key(key.clone()))?.kvs.is_empty())
    }

    /// Returns whether `key` exists in this member's state with this create revision.
    pub(crate) fn is_created_at(&self, key: &Bytes, revision: Revision) -> Result<bool, Error> {
        let kvs = self.read_unpaged(&Range::key(key.clone()))?.kvs;
        Ok(kvs.first().is_some_and(|kv| kv.create_revision == revision))
    }

    /// Waits until this member has applied the deletion of `key`, whose creation at
    /// `create_revision` it has applied already. Fails only if the member stops.
    pub(crate) async fn wait_until_deleted(
        &self,
        key: &Bytes,
        create_revision: Revision,
    ) -> Result<(), Error> {
        loop {
            let from = self.current_header().revision + 1;
            if !self.is_created_at(key, create_revision)? {
                return Ok(());
            }
            match self.wait_for_change(key.clone(), from, true).await {
                // No watcher is available, so poll.
                Err(Error::TooManyRequests) => tokio::time::sleep(POLL_INTERVAL).await,
                changed => changed?,
            }
        }
    }
}
