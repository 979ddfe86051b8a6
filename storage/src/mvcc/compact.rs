//! Compaction and hashing of history.
//!
//! A compaction takes effect as soon as it is applied: older reads are rejected, and hashes and
//! watchers see only the retained changes. The index and the stored history are pruned
//! incrementally.
//!
//! A compaction at revision C retains every change above C, and each key's newest change at or
//! below C unless it is a tombstone older than C. A tombstone at C is retained so that a watch from
//! C sees the delete.

use super::{RangeEnd, Store};
use crate::{
    Error, Rejected, Revision,
    command::Compact,
    etcd_wire::{bucket, put_change, put_rev_key},
    history::{ChangeRef, DeletionVector, next_rev},
    types::Rev,
};

/// Approximate maximum number of changes covered by one pruning pass.
const PASS_CHANGES_MAX: usize = if cfg!(test) { 5_000 } else { 5_000_000 };

/// Progress of pruning the index.
#[derive(Debug, Default)]
pub(crate) struct PruneState {
    /// Target revision and next key of the current pass.
    pass: Option<(Revision, Box<[u8]>)>,
    /// Revision up to which the whole index has been pruned.
    pub(crate) pruned_revision: Revision,
    /// Revision up to which it is to be pruned. At most the compact revision.
    pub(crate) released_revision: Revision,
    /// Revision at which readers make it stop for now. No pass is beyond it.
    pub(crate) pinned_revision: Option<Revision>,
}

impl PruneState {
    /// Returns true if a pass is in progress or due.
    pub(crate) fn is_behind(&self) -> bool {
        self.pass.is_some() || self.pruned_revision < self.goal()
    }

    fn goal(&self) -> Revision {
        self.released_revision.min(self.pinned_revision.unwrap_or(Revision::MAX))
    }

    /// Returns the highest revision to which any key has been pruned.
    pub(crate) fn reached(&self) -> Revision {
        self.pass.as_ref().map_or(self.pruned_revision, |(revision, _)| *revision)
    }

    /// Starts a single pass all the way, for callers that do not flush between passes.
    pub(crate) fn start_full_pass(&mut self) {
        if self.pruned_revision < self.released_revision {
            self.pass = Some((self.released_revision, Box::default()));
        }
    }
}

/// Outcome of one step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PruneStep {
    /// Nothing was left to do.
    Idle,
    /// More keys remain in this pass.
    More,
    /// The pass has reached the end of the index.
    PassDone,
}

impl Store {
    /// Sets the compact revision.
    pub(crate) fn compact(&mut self, compact: Compact) -> Result<(), Rejected> {
        if compact.revision <= self.compact_revision {
            return Err(Rejected::Compacted { compact_revision: self.compact_revision });
        }
        if compact.revision > self.revision {
            return Err(Rejected::FutureRevision);
        }
        self.set_compact_revision(compact.revision);
        Ok(())
    }

    pub(crate) fn set_compact_revision(&mut self, revision: Revision) {
        self.compact_revision = revision;
        self.index.quotas.compact(revision);
    }

    /// Drops compacted changes of up to `keys_max` keys from the index.
    pub(crate) fn prune_step(&mut self, pruning: &mut PruneState, keys_max: usize) -> PruneStep {
        if !pruning.is_behind() {
            return PruneStep::Idle;
        }
        let (pruned, goal) = (pruning.pruned_revision, pruning.goal());
        let new_pass = || (self.next_pass_revision(pruned, goal), Box::default());
        let (revision, from) = pruning.pass.take().unwrap_or_else(new_pass);
        let Self { index, history, .. } = self;
        let next = index.prune_step(&from, keys_max.max(1), revision, |rev| history.mark_dead(rev));
        match next {
            Some(next) => {
                pruning.pass = Some((revision, next));
                PruneStep::More
            }
            None => {
                pruning.pruned_revision = revision;
                PruneStep::PassDone
            }
        }
    }

    /// Returns the target revision of the next pass. Its deletion vectors stay in memory until
    /// it has ended, so a long history is split into several passes.
    fn next_pass_revision(&self, pruned: Revision, released: Revision) -> Revision {
        let mut changes = 0;
        let unpruned = Rev { main: pruned, sub: u32::MAX }..Rev { main: released, sub: u32::MAX };
        for (first, info) in self.history.blocks.range(unpruned) {
            changes += info.count as usize - info.dead.len();
            if changes > PASS_CHANGES_MAX && first.main > pruned + 1 {
                return released.min(first.main - 1);
            }
        }
        released
    }

    /// Returns true if a compaction at `compact_revision` retains `change`. Pruning must not have
    /// gone past that revision.
    pub(crate) fn is_retained(&self, change: &ChangeRef<'_>, compact_revision: Revision) -> bool {
        if change.rev.main > compact_revision {
            return true;
        }
        if change.tombstone && change.rev.main < compact_revision {
            return false;
        }
        // If the key is not in the index, all of its changes were dropped.
        let entry = self.index.get(change.key);
        let retained = entry.and_then(|entry| entry.change_at(compact_revision));
        retained.is_some_and(|(rev, _)| rev == change.rev)
    }

    /// Starts a hash at `revision`, or at the current revision if it is 0.
    pub(crate) fn begin_hash(&self, revision: Revision) -> Result<HashState, Rejected> {
        let compact_revision = self.compact_revision;
        if revision > 0 && revision < compact_revision {
            return Err(Rejected::Compacted { compact_revision });
        }
        if revision > self.revision {
            return Err(Rejected::FutureRevision);
        }
        let revision = if revision == 0 { self.revision } else { revision };
        // As in etcd, if no key is live at the revision, no change is skipped as scheduled for
        // compaction.
        let has_live = self.index.count(&[], RangeEnd::Unbounded, revision) > 0;
        let hash = crc32c::crc32c(bucket::KEY);
        let (from, scratch) = (Rev::default(), Vec::new());
        Ok(HashState { revision, compact_revision, has_live, bump: None, from, hash, scratch })
    }

    /// Returns true if etcd's hash includes `change`. At or below the compact revision, it includes
    /// only versions visible at the hashed revision.
    fn is_hashed(&self, change: &ChangeRef<'_>, state: &HashState) -> bool {
        if change.rev.main > state.compact_revision {
            return true;
        }
        if !state.has_live {
            // A tombstone at the compact revision is retained only for watchers.
            return !change.tombstone && self.is_retained(change, state.compact_revision);
        }
        let newest = self.index.get(change.key).and_then(|entry| entry.change_at(state.revision));
        newest.is_some_and(|(rev, tombstone)| rev == change.rev && !tombstone)
    }

    /// Hashes up to `changes_max` more changes. Returns true when done.
    pub(crate) fn hash_step(&self, state: &mut HashState, changes_max: u64) -> Result<bool, Error> {
        let mut scanned = 0;
        let mut done = true;
        let mut next = state.from;
        self.history.scan(state.from, |change| {
            if change.rev.main > state.revision {
                return Ok(false);
            }
            if scanned >= changes_max.max(1) {
                done = false;
                return Ok(false);
            }
            scanned += 1;
            next = next_rev(change.rev);
            if self.is_hashed(&change, state) {
                state.add(&change);
            }
            Ok(true)
        })?;
        state.from = next;
        if done {
            state.add_bump(Revision::MAX);
        }
        Ok(done)
    }
}

/// An in-progress HashKV: CRC-32C of the bucket name `key` followed by each change as etcd would
/// store it. It matches etcd's hash for the same history, and is equal on all members with the same
/// revision and compact revision.
#[derive(Debug)]
pub(crate) struct HashState {
    pub(crate) revision: Revision,
    pub(crate) compact_revision: Revision,
    /// Whether any key is live at `revision`.
    has_live: bool,
    /// The revision of a row without a key that is still to be hashed.
    bump: Option<Revision>,
    from: Rev,
    pub(crate) hash: u32,
    /// Buffer for encoding a change in etcd's format.
    scratch: Vec<u8>,
}

impl HashState {
    /// Includes the row that `etcdutl snapshot restore --bump-revision` leaves at `revision`. etcd takes
    /// it for a live key.
    pub(crate) fn include_bump(&mut self, revision: Revision) {
        (self.bump, self.has_live) = (Some(revision), true);
    }

    /// Adds that row if it is below `revision`.
    fn add_bump(&mut self, revision: Revision) {
        let Some(main) = self.bump.take_if(|bump| *bump < revision) else { return };
        self.scratch.clear();
        put_rev_key(&mut self.scratch, Rev { main, sub: 0 }, false);
        self.hash = crc32c::crc32c_append(self.hash, &self.scratch);
    }

    fn add(&mut self, change: &ChangeRef<'_>) {
        self.add_bump(change.rev.main);
        self.scratch.clear();
        put_rev_key(&mut self.scratch, change.rev, change.tombstone);
        put_change(&mut self.scratch, change);
        self.hash = crc32c::crc32c_append(self.hash, &self.scratch);
    }
}

/// Returns true if at least three quarters of a block are dead, which makes it worth rewriting.
pub(crate) fn is_sparse(count: u32, dead: &DeletionVector) -> bool {
    dead.len() * 4 >= count as usize * 3
}
