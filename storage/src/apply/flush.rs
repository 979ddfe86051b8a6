//! Write-behind: flushes applied changes to the engine in large atomic batches.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, PoisonError},
};

use super::{
    Pin, StateMachine,
    open::{FORMAT, encode_last_applied},
    tables::Rows,
};
use bytes::Bytes;

use crate::{
    Error, Revision,
    engine::{Engine, WriteBatch},
    etcd_wire::auth::AuthTables,
    history::{ALL_DEAD, Block, BlockBuilder, ChangeRef, DeletionVector, History},
    keys::{self, rev_key},
    mvcc::compact::{PruneStep, is_sparse},
    quota::Quotas,
    types::Rev,
    v2::Tree,
};

/// Maximum number of blocks rewritten per flush. Bounds memory and time, because the engine holds
/// all pages of a batch until it completes.
const REWRITE_BLOCKS_MAX: usize = 64;
/// Maximum number of blocks removed per flush, plus two for each block written, so that dead blocks
/// cannot accumulate.
const REMOVE_BLOCKS_MAX: usize = 512;
/// Maximum number of deletion vectors per flush, likewise plus two for each block. They are encoded
/// under the write lock.
const VECTORS_MAX: usize = if cfg!(test) { 32 } else { 1024 };

/// Engine cleanup that is pending after compaction.
#[derive(Debug, Default)]
pub(super) struct Maintenance {
    /// A pruning pass has finished and its deletion vectors have yet to be written.
    pass_is_done: bool,
    /// Blocks without live changes whose deletion vectors are already stored.
    empty: BTreeSet<Rev>,
    /// Blocks worth rewriting.
    sparse: BTreeSet<Rev>,
    /// A flush is in progress.
    flushing: bool,
    /// The format version has been written to the engine.
    format_is_stored: bool,
    /// The value of [`keys::RELEASED_ROW`] as of the last flush.
    pub(super) held_from: Option<Revision>,
}

/// A block to rewrite, with its deletion vector as of the start of the flush.
#[derive(Debug)]
struct MergeSource {
    first: Rev,
    dead: DeletionVector,
    /// Whether this block directly follows the previous source.
    joins_previous: bool,
}

/// A batch of changes for the engine. Built under the write lock and written without it.
#[derive(Debug)]
pub struct Flush {
    index: u64,
    blocks: Vec<Arc<Block>>,
    rows: Rows,
    /// Sparse blocks to merge with their neighbors.
    sources: Vec<MergeSource>,
    /// Whole blocks that this flush removes.
    removed: Vec<Rev>,
    /// The blocks that replace `sources`. Set by `write`.
    merged: Mutex<Vec<Block>>,
}

impl Flush {
    /// Writes the batch without syncing. The log may be purged up to `index()` only after a later
    /// `engine.sync()`.
    ///
    /// # Errors
    /// Any [`Error`] is fatal.
    pub fn write(&self, engine: &dyn Engine) -> Result<(), Error> {
        let mut batch = WriteBatch::default();
        for block in &self.blocks {
            batch.put(rev_key(keys::HISTORY, block.first()), block.bytes().clone());
        }
        for (key, row) in &self.rows {
            batch.writes.push((key.clone(), row.clone().map(Bytes::from)));
        }
        let merged = self.merge(engine)?;
        for source in &self.sources {
            batch.delete(rev_key(keys::HISTORY, source.first));
            batch.delete(rev_key(keys::DELETION_VECTOR, source.first));
        }
        for block in &merged {
            batch.put(rev_key(keys::HISTORY, block.first()), block.bytes().clone());
        }
        engine.write(batch)?;
        *self.merged.lock().unwrap_or_else(PoisonError::into_inner) = merged;
        Ok(())
    }

    /// Returns the applied index that this flush persists.
    #[must_use]
    pub fn index(&self) -> u64 {
        self.index
    }

    fn merge(&self, engine: &dyn Engine) -> Result<Vec<Block>, Error> {
        let mut merged = Vec::new();
        let mut builder = BlockBuilder::default();
        for source in &self.sources {
            let Some(block) = History::load(engine, source.first)? else { continue };
            if !source.joins_previous {
                merged.extend(builder.take());
            }
            for i in 0..block.len() {
                let change = block.change_at(i)?;
                if source.dead.contains(change.rev) {
                    continue;
                }
                if builder.must_seal_before(&change) {
                    merged.extend(builder.take());
                }
                builder.push(change);
            }
        }
        merged.extend(builder.take());
        Ok(merged)
    }
}

impl StateMachine {
    /// Collects pending changes into a flush. They remain readable. Returns `None` if nothing is
    /// pending or a flush is in progress.
    pub fn begin_flush(&mut self) -> Option<Flush> {
        if self.maintenance.flushing {
            return None;
        }
        let mut rows = self.tables.take_dirty();
        self.v2.take_dirty(|key, row| drop(rows.insert(key, row)));
        let held_from = self.held_from();
        if std::mem::replace(&mut self.maintenance.held_from, held_from) != held_from {
            rows.insert(keys::RELEASED_ROW.to_vec(), held_from.map(|it| it.to_le_bytes().to_vec()));
        }
        let stored_below = self.store.history.unflushed_from();
        let removed = self.take_empty(&mut rows);
        self.write_deletion_vectors(&mut rows);
        let sources = self.take_sparse(stored_below);
        let blocks = self.store.history.begin_flush();
        let is_idle = blocks.is_empty() && rows.is_empty() && sources.is_empty();
        if is_idle && !self.last_applied_dirty {
            return None;
        }
        if !self.maintenance.format_is_stored {
            rows.insert(keys::FORMAT_ROW.to_vec(), Some(vec![FORMAT]));
        }
        if let Some(last_applied) = self.last_applied.as_ref().filter(|_| self.last_applied_dirty) {
            rows.insert(keys::LAST_APPLIED_ROW.to_vec(), Some(encode_last_applied(last_applied)));
        }
        self.last_applied_dirty = false;
        self.store.history.is_rewriting = !sources.is_empty();
        self.maintenance.flushing = true;
        let index = self.last_applied.as_ref().map_or(0, |last_applied| last_applied.index);
        Some(Flush { index, blocks, rows, sources, removed, merged: Mutex::default() })
    }

    /// Adds some deletion vectors of a finished pruning pass to `rows`. The oldest go first, or a crash
    /// could drop a tombstone but keep an older version of its key. Blocks are removed or rewritten
    /// only afterward.
    fn write_deletion_vectors(&mut self, rows: &mut Rows) {
        if !self.maintenance.pass_is_done {
            return;
        }
        for _ in 0..VECTORS_MAX + 2 * self.store.history.pending_blocks() {
            let Some(first) = self.store.history.take_dirty() else {
                self.maintenance.pass_is_done = false;
                return;
            };
            let Some(info) = self.store.history.blocks.get(&first) else { continue };
            // The block was already rewritten without its dead changes. An empty row would mark all
            // of it dead.
            if info.dead.len() == 0 {
                continue;
            }
            let is_empty = info.dead.len() >= info.count as usize;
            let row = if is_empty { ALL_DEAD.to_vec() } else { info.dead.encode() };
            rows.insert(rev_key(keys::DELETION_VECTOR, first), Some(row));
            self.queue_cleanup(first);
        }
    }

    /// Queues a block for removal if it is empty, or for rewriting if it is sparse. Its deletion
    /// vector must be stored.
    pub(super) fn queue_cleanup(&mut self, first: Rev) {
        let Some(info) = self.store.history.blocks.get(&first) else { return };
        if info.dead.len() >= info.count as usize {
            self.maintenance.sparse.remove(&first);
            self.maintenance.empty.insert(first);
        } else if is_sparse(info.count, &info.dead) {
            self.maintenance.sparse.insert(first);
        }
    }

    fn take_empty(&mut self, rows: &mut Rows) -> Vec<Rev> {
        let mut removed = Vec::new();
        let limit = REMOVE_BLOCKS_MAX + 2 * self.store.history.pending_blocks();
        while removed.len() < limit {
            let Some(first) = self.maintenance.empty.pop_first() else { break };
            rows.insert(rev_key(keys::HISTORY, first), None);
            rows.insert(rev_key(keys::DELETION_VECTOR, first), None);
            removed.push(first);
        }
        removed
    }

    fn take_sparse(&mut self, stored_below: Rev) -> Vec<MergeSource> {
        let mut sources: Vec<MergeSource> = Vec::new();
        let history = &self.store.history;
        let blocks = &history.blocks;
        // Skip blocks whose deletion vectors are not stored yet: a tombstone must not be removed
        // before the versions it shadows.
        let ready = self.maintenance.sparse.range(..stored_below);
        let ready = ready.filter(|first| !history.is_dirty(**first)).take(REWRITE_BLOCKS_MAX);
        for first in ready.copied().collect::<Vec<_>>() {
            self.maintenance.sparse.remove(&first);
            let Some(info) = blocks.get(&first) else { continue };
            let previous = blocks.range(..first).next_back().map(|(&previous, _)| previous);
            let joins_previous =
                previous.is_some() && previous == sources.last().map(|source| source.first);
            sources.push(MergeSource { first, dead: info.dead.clone(), joins_previous });
        }
        sources
    }

    /// Completes a flush that has been written to the engine, and frees its memory.
    pub fn end_flush(&mut self, flush: Flush) {
        let history = &mut self.store.history;
        history.end_flush(flush.blocks.len());
        history.is_rewriting = false;
        for first in &flush.removed {
            history.unregister(*first);
        }
        // Changes in the source blocks that were pruned during the flush.
        let mut newly_dead = Vec::new();
        for source in &flush.sources {
            if let Some(info) = history.unregister(source.first) {
                newly_dead.extend(info.dead.iter().filter(|&rev| !source.dead.contains(rev)));
            }
        }
        for block in flush.merged.into_inner().unwrap_or_else(PoisonError::into_inner) {
            history.register(&block);
        }
        for rev in newly_dead {
            history.mark_dead(rev);
        }
        if !(flush.removed.is_empty() && flush.sources.is_empty()) {
            history.clear_cache();
        }
        self.maintenance.flushing = false;
        self.maintenance.format_is_stored = true;
        let unflushed = self.store.history.unflushed_from();
        self.store.index.evict(self.options.cache_bytes, unflushed);
    }

    /// Returns the number of bytes applied but not yet flushed.
    #[must_use]
    pub fn pending_bytes(&self) -> u64 {
        self.store.history.pending_bytes() + self.tables.dirty_bytes() + self.v2.dirty_bytes()
    }

    /// Prunes the compacted history of up to `keys_max` keys and returns true if more remains. A
    /// compaction waits for the exports and hashes that began before it. Later flushes update the engine.
    ///
    /// # Errors
    /// Any [`Error`] is fatal.
    pub fn compact_step(&mut self, keys_max: usize) -> Result<bool, Error> {
        self.pruning.pinned_revision = self.pins.lowest();
        if !self.options.holds_history {
            self.release_history(Revision::MAX);
        }
        Ok(self.prune(keys_max))
    }

    /// Returns the revision after which compacted history is still held, if any is. See
    /// [`Options::holds_history`](super::Options::holds_history).
    #[must_use]
    pub fn held_from(&self) -> Option<Revision> {
        let released = self.pruning.released_revision;
        (self.options.holds_history && released < self.store.compact_revision).then_some(released)
    }

    /// Allows history that has been compacted by now to be pruned up to `revision`.
    pub fn release_history(&mut self, revision: Revision) {
        let released = &mut self.pruning.released_revision;
        *released = revision.min(self.store.compact_revision).max(*released);
    }

    /// Makes the history that is held readable again, by lowering the compact revision. Only for a
    /// copy of the state to which nothing more is applied.
    pub fn reveal_held_history(&mut self) {
        self.store.compact_revision = self.held_from().unwrap_or(self.store.compact_revision);
    }

    /// Returns the revision up to which [`StateMachine::compact_step`] has pruned every key.
    #[must_use]
    pub fn pruned_revision(&self) -> Revision {
        self.pruning.pruned_revision
    }

    pub(super) fn prune(&mut self, keys_max: usize) -> bool {
        match self.store.prune_step(&mut self.pruning, keys_max) {
            PruneStep::Idle => false,
            PruneStep::More => true,
            PruneStep::PassDone => {
                self.maintenance.pass_is_done = true;
                self.pruning.is_behind()
            }
        }
    }

    pub(crate) fn is_pinned_by(&self, pin: &Pin) -> bool {
        self.pins.contains(pin)
    }

    /// Returns the highest revision to which any key has been pruned.
    pub(crate) fn pruning_reached(&self) -> Revision {
        self.pruning.reached()
    }

    /// Returns the rows of a snapshot, and the pin that keeps its history.
    pub(crate) fn seal_for_export(
        &mut self,
    ) -> (impl IntoIterator<Item = (Vec<u8>, Vec<u8>)> + use<>, Pin) {
        // Seal the open block so that all exported history is immutable.
        self.store.history.seal();
        let mut rows = self.tables.rows(self.store.compact_revision);
        for lease in self.store.leases.iter() {
            if let Some(row) = self.store.leases.row(lease.id) {
                rows.push((keys::lease_key(lease.id), row));
            }
        }
        rows.extend(self.store.index.quotas.rows());
        rows.extend(self.auth.rows());
        rows.extend(self.v2.rows());
        (rows, self.pins.add(self.pruning.released_revision))
    }

    /// Returns the pin that keeps the history of a backup.
    pub(crate) fn seal_for_backup(&mut self) -> Pin {
        self.store.history.seal();
        self.pins.add(self.store.compact_revision)
    }

    /// Returns what a backup holds besides the history and the leases.
    pub(crate) fn backup_tables(&self) -> (AuthTables, &Tree, &Quotas) {
        (self.auth.to_backend(), &self.v2, &self.store.index.quotas)
    }

    /// Returns the number of history blocks waiting to be removed or rewritten, or for their deletion
    /// vectors to be written.
    #[must_use]
    pub fn pending_maintenance(&self) -> usize {
        let Maintenance { empty, sparse, pass_is_done, .. } = &self.maintenance;
        let vectors = if *pass_is_done { 1 + self.store.history.dirty_blocks() } else { 0 };
        // A vector may yet lead to a removal, and the total should fall with each flush.
        empty.len() + sparse.len() + 2 * vectors
    }

    pub(crate) fn is_retained(&self, change: &ChangeRef<'_>, compact_revision: Revision) -> bool {
        self.store.is_retained(change, compact_revision)
    }

    pub(crate) fn history_block(&self, from: Rev) -> Result<Option<Arc<Block>>, Error> {
        self.store.history.next_block(from)
    }

    /// Returns whether the stored block that starts at `first` has no dead change.
    pub(crate) fn is_intact(&self, first: Rev) -> bool {
        self.store.history.blocks.get(&first).is_some_and(|info| info.dead.len() == 0)
    }

    pub(crate) fn is_dead(&self, rev: Rev) -> bool {
        self.store.history.is_dead(rev)
    }
}
