//! Log access for disaster recovery, and for the check that a history has not diverged.

use std::collections::BTreeSet;

use serde::de::DeserializeOwned;
use tripod_storage::codec;

use super::{
    LogStore, META_ABANDONED, META_DIVERGENCE, META_EPOCH_TERM, META_LANDMARKS, META_OWNER,
    META_VOTE,
};
use crate::{
    Error,
    fatal::Divergence,
    log::landmarks::Landmarks,
    types::{Entry, LogId, NodeId, Vote},
};

/// Bytes of entries read at a time.
const SCAN_BYTES: usize = 4 << 20;

impl LogStore {
    /// Returns the ID of the last entry, even if it is purged.
    pub(crate) fn last_log_id(&self) -> Option<LogId> {
        self.shared.inner.lock().last
    }

    /// Returns the term of the stored vote, and the last entry known to be committed.
    pub(crate) fn term_and_committed(&self) -> (u64, Option<LogId>) {
        let inner = self.shared.inner.lock();
        (inner.vote.map_or(0, |vote| vote.leader_id.term), inner.committed.min(inner.last))
    }

    /// Returns the last index that is followed by at least `bytes` of entries.
    pub(crate) fn index_before(&self, bytes: u64) -> Option<u64> {
        self.shared.inner.lock().wal().ok()?.index_before(bytes)
    }

    /// Returns the entry at `index`, if the log has it.
    pub(crate) fn entry(&self, index: u64) -> Result<Option<Entry>, Error> {
        Ok(self.read(index, index.saturating_add(1))?.pop())
    }

    /// Returns the term of the entry at `index`, if the log has it.
    pub(crate) fn term_at(&self, index: u64) -> Result<Option<u64>, Error> {
        let log_id = self.entry(index)?.map(|entry| entry.log_id).or(self.purged());
        Ok(log_id.filter(|log_id| log_id.index == index).map(|log_id| log_id.leader_id.term))
    }

    /// Passes each entry after `applied` to `visit`, in order.
    pub(crate) fn scan_after(
        &self,
        applied: Option<LogId>,
        mut visit: impl FnMut(Entry) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let mut next = applied.map_or(0, |log_id| log_id.index + 1);
        loop {
            let entries = self.read(next, u64::MAX)?;
            let Some(last) = entries.last() else { return Ok(()) };
            next = last.log_id.index + 1;
            entries.into_iter().try_for_each(&mut visit)?;
        }
    }

    /// Durably gives the log a new `(cluster, member)` owner and a vote for `(term, candidate)`,
    /// and appends `entries`.
    pub(crate) fn enter_cluster(
        &self,
        owner: (u64, NodeId),
        (term, candidate): (u64, NodeId),
        entries: Vec<Entry>,
    ) -> Result<(), Error> {
        let mut inner = self.shared.inner.lock();
        let vote = Vote::new(term, candidate);
        inner.wal()?.set_meta(META_EPOCH_TERM, &codec::encode(&term))?;
        inner.wal()?.set_meta(META_OWNER, &codec::encode(&owner))?;
        inner.wal()?.set_meta(META_VOTE, &codec::encode(&vote))?;
        inner.vote = Some(vote);
        inner.append(entries)?;
        Ok(inner.wal()?.sync()?)
    }

    /// Durably makes a new log continue after `applied`. The member has then voted in its term.
    pub(crate) fn restart_after(&self, applied: LogId, node_id: NodeId) -> Result<(), Error> {
        let vote = Vote::new(applied.leader_id.term, node_id);
        self.shared.inner.lock().wal()?.set_meta(META_VOTE, &codec::encode(&vote))?;
        self.start_after(applied)
    }

    /// Returns the first term of the epoch that this member was promoted into, or 0.
    pub(crate) fn epoch_term(&self) -> u64 {
        self.meta(META_EPOCH_TERM)
    }

    /// Returns the members that were left behind when this member forced a new cluster.
    pub(crate) fn abandoned(&self) -> BTreeSet<NodeId> {
        self.meta(META_ABANDONED)
    }

    /// Returns why this member must not start, if its history has diverged.
    pub(crate) fn divergence(&self) -> Option<Divergence> {
        self.meta(META_DIVERGENCE)
    }

    /// Durably sets or clears [`LogStore::divergence`].
    pub(crate) fn set_divergence(&self, divergence: Option<Divergence>) -> Result<(), Error> {
        let mut inner = self.shared.inner.lock();
        inner.wal()?.set_meta(META_DIVERGENCE, &codec::encode(&divergence))?;
        Ok(inner.wal()?.sync()?)
    }

    /// Returns the cluster and member that own the log.
    pub(crate) fn owner(&self) -> Option<(u64, NodeId)> {
        let bytes = self.shared.inner.lock().wal().ok()?.meta(META_OWNER)?;
        codec::decode(&bytes).ok()
    }

    pub(crate) fn landmarks(&self) -> Landmarks {
        self.meta(META_LANDMARKS)
    }

    /// Fails if a peer's `landmarks` show that it lacks the last committed entry.
    pub(crate) fn check_contained_in(&self, landmarks: &Landmarks) -> std::io::Result<()> {
        let is_lost = |it: &LogId| landmarks.lack(*it, &self.landmarks()) == Some(true);
        self.term_and_committed().1.filter(is_lost).map_or(Ok(()), |committed| {
            Err(std::io::Error::other(format!("peer lacks the committed entry {committed}")))
        })
    }

    /// They become durable with the next sync.
    pub(crate) fn set_landmarks(&self, landmarks: &Landmarks) -> Result<(), tripod_storage::Error> {
        self.shared.inner.lock().wal()?.set_meta(META_LANDMARKS, &codec::encode(landmarks))
    }

    /// Durably drops the landmarks, before a snapshot replaces the store that they describe. If it has
    /// another history, they would stop the healthy members that later get a snapshot from this one.
    pub(crate) fn forget_landmarks(&self) -> Result<(), tripod_storage::Error> {
        self.set_landmarks(&Landmarks::default())?;
        self.shared.inner.lock().wal()?.sync()
    }

    fn meta<T: DeserializeOwned + Default>(&self, kind: u8) -> T {
        let bytes = self.shared.inner.lock().wal.as_ref().and_then(|wal| wal.meta(kind));
        bytes.and_then(|bytes| codec::decode(&bytes).ok()).unwrap_or_default()
    }

    fn read(&self, from: u64, to: u64) -> Result<Vec<Entry>, Error> {
        let entries = self.shared.inner.lock().entries(from, to, SCAN_BYTES);
        entries.map_err(|error| Error::Bootstrap(format!("failed to read the log: {error}")))
    }
}
