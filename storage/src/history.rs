//! All uncompacted changes, in revision order.
//!
//! Changes are encoded into a [`Block`] as they are applied. A full block is sealed and stays in
//! memory until a flush writes it to the engine as a single value.
//!
//! Invariants:
//! - blocks are disjoint and ordered by revision;
//! - a stored block is never extended, and only compaction replaces or deletes it;
//! - a change is readable from when it is pushed until compaction drops it.

mod deletion_vector;
mod outline;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::{Arc, Mutex, PoisonError},
};

use bytes::Bytes;

pub(crate) use self::{
    deletion_vector::{ALL_DEAD, DeletionVector},
    outline::Outline,
};
pub(crate) use crate::block::{Block, Builder as BlockBuilder, ChangeRef};
use crate::{
    Error, KeyValue,
    engine::Engine,
    keys::{self, corrupt, rev_key},
    types::Rev,
};

/// Number of decoded blocks cached for reads of nearby revisions.
const CACHED_BLOCKS_MAX: usize = 8;

/// In-memory metadata of a sealed or stored block.
#[derive(Debug)]
pub(crate) struct BlockInfo {
    /// Number of changes.
    pub(crate) count: u32,
    /// Encoded size.
    pub(crate) bytes: u32,
    /// Changes that compaction dropped.
    pub(crate) dead: DeletionVector,
}

impl BlockInfo {
    /// Estimates the size of the live changes, assuming that dead ones are of average size.
    fn live_bytes(&self) -> u64 {
        let average_bytes = u64::from(self.bytes / self.count.max(1));
        u64::from(self.bytes).saturating_sub(average_bytes * self.dead.len() as u64)
    }

    /// Returns the most that the live changes can take.
    fn live_bytes_max(&self) -> u64 {
        if self.dead.len() < self.count as usize { self.bytes.into() } else { 0 }
    }
}

/// The change history: stored blocks, sealed blocks waiting for a flush, and one open block.
#[derive(Debug)]
pub(crate) struct History {
    engine: Arc<dyn Engine>,
    /// The block being filled.
    builder: BlockBuilder,
    /// Full blocks that are not known to be in the engine, ascending.
    sealed: Vec<Arc<Block>>,
    /// Number of leading `sealed` blocks that are being flushed.
    flushing: usize,
    /// Whether the current flush rewrites stored blocks, which can move block boundaries.
    pub(crate) is_rewriting: bool,
    /// Size of the sealed blocks that are not being flushed.
    sealed_bytes: u64,
    /// All sealed and stored blocks by first change.
    pub(crate) blocks: BTreeMap<Rev, BlockInfo>,
    /// Blocks whose deletion vectors have changed since the last [`Self::take_dirty`].
    dirty: BTreeSet<Rev>,
    /// LRU cache of stored blocks, most recently used last.
    cache: Mutex<Vec<Arc<Block>>>,
    /// Estimated size of all live changes.
    pub(crate) live_bytes: u64,
    /// The sum of [`BlockInfo::live_bytes_max`].
    block_bytes: u64,
}

impl History {
    pub(crate) fn new(engine: Arc<dyn Engine>) -> Self {
        Self {
            engine,
            builder: BlockBuilder::default(),
            sealed: Vec::new(),
            flushing: 0,
            is_rewriting: false,
            sealed_bytes: 0,
            blocks: BTreeMap::new(),
            dirty: BTreeSet::new(),
            cache: Mutex::new(Vec::new()),
            live_bytes: 0,
            block_bytes: 0,
        }
    }

    /// Appends a change. Revisions must be increasing.
    pub(crate) fn push(&mut self, change: ChangeRef<'_>) {
        if self.builder.must_seal_before(&change) {
            self.seal();
        }
        self.live_bytes += self.builder.push(change);
        if self.builder.is_full() {
            self.seal();
        }
    }

    /// Closes the block being filled.
    pub(crate) fn seal(&mut self) {
        self.live_bytes -= self.builder.bytes();
        let Some(block) = self.builder.take() else { return };
        self.sealed_bytes += block.bytes().len() as u64;
        self.register(&block);
        self.sealed.push(Arc::new(block));
    }

    /// Registers a sealed or stored block and accounts for its live bytes.
    pub(crate) fn register(&mut self, block: &Block) {
        self.register_stored(
            block.first(),
            block.len(),
            block.bytes().len(),
            DeletionVector::default(),
        );
    }

    /// Like [`Self::register`], for a block of `count` changes and `bytes` bytes that was not read.
    pub(crate) fn register_stored(
        &mut self,
        first: Rev,
        count: usize,
        bytes: usize,
        dead: DeletionVector,
    ) {
        let [count, bytes] = [count, bytes].map(|it| u32::try_from(it).unwrap_or(u32::MAX));
        let info = BlockInfo { count, bytes, dead };
        self.live_bytes += info.live_bytes();
        self.block_bytes += info.live_bytes_max();
        self.blocks.insert(first, info);
    }

    /// Unregisters a block that was removed from the engine.
    pub(crate) fn unregister(&mut self, first: Rev) -> Option<BlockInfo> {
        let info = self.blocks.remove(&first)?;
        self.live_bytes = self.live_bytes.saturating_sub(info.live_bytes());
        self.block_bytes -= info.live_bytes_max();
        Some(info)
    }

    /// Returns by how much `live_bytes` can grow without a write, as blocks are rewritten.
    pub(crate) fn uncertain_bytes(&self) -> u64 {
        (self.block_bytes + self.builder.bytes()).saturating_sub(self.live_bytes)
    }

    pub(crate) fn engine(&self) -> &Arc<dyn Engine> {
        &self.engine
    }

    /// Switches to `engine`, which must contain the same blocks.
    pub(crate) fn set_engine(&mut self, engine: Arc<dyn Engine>) {
        self.engine = engine;
    }

    /// Returns true if the block's deletion vector has changed since the last [`Self::take_dirty`].
    pub(crate) fn is_dirty(&self, first: Rev) -> bool {
        self.dirty.contains(&first)
    }

    pub(crate) fn dirty_blocks(&self) -> usize {
        self.dirty.len()
    }

    /// Returns the number of sealed blocks waiting for the next flush.
    pub(crate) fn pending_blocks(&self) -> usize {
        self.sealed.len() - self.flushing
    }

    /// Returns the oldest block whose deletion vector has changed since it was last returned.
    pub(crate) fn take_dirty(&mut self) -> Option<Rev> {
        self.dirty.pop_first()
    }

    /// Returns the bytes pushed and not yet taken by a flush.
    pub(crate) fn pending_bytes(&self) -> u64 {
        self.sealed_bytes + self.builder.bytes()
    }

    /// Returns the first unflushed revision. Values below it can be evicted from memory.
    pub(crate) fn unflushed_from(&self) -> Rev {
        let unsealed = self.builder.first().unwrap_or(Rev { main: i64::MAX, sub: u32::MAX });
        self.sealed.first().map_or(unsealed, |block| block.first())
    }

    /// Returns all pending blocks for a flush. They stay readable from memory until
    /// [`Self::end_flush`].
    pub(crate) fn begin_flush(&mut self) -> Vec<Arc<Block>> {
        self.seal();
        let blocks = self.sealed[self.flushing..].to_vec();
        self.flushing = self.sealed.len();
        self.sealed_bytes = 0;
        blocks
    }

    /// Releases the first `count` sealed blocks, which are now in the engine.
    pub(crate) fn end_flush(&mut self, count: usize) {
        let count = count.min(self.flushing);
        self.sealed.drain(..count);
        self.flushing -= count;
    }

    /// Returns the version written at exactly `rev`.
    ///
    /// # Errors
    /// Returns [`Error::Corrupt`] if it is missing, because `rev` comes from the index.
    pub(crate) fn get(&self, rev: Rev) -> Result<KeyValue, Error> {
        let mut found = None;
        self.get_many(std::iter::once(rev), |_, kv| found = Some(kv))?;
        found.ok_or_else(|| missing(rev))
    }

    /// Batch version of [`Self::get`]. Reads each block once if `revs` is sorted.
    pub(crate) fn get_many(
        &self,
        revs: impl Iterator<Item = Rev>,
        mut visit: impl FnMut(Rev, KeyValue),
    ) -> Result<(), Error> {
        let mut current: Option<Arc<Block>> = None;
        for rev in revs {
            if self.builder.covers(rev) {
                let change = self.builder.get(rev).ok_or_else(|| missing(rev))?;
                visit(rev, change.to_key_value());
                continue;
            }
            let block = match current.take().filter(|block| block.covers(rev)) {
                Some(block) => block,
                None => self.block_at(rev)?.ok_or_else(|| missing(rev))?,
            };
            let change = block.get(rev)?.ok_or_else(|| missing(rev))?;
            visit(rev, block.key_value(change));
            current = Some(block);
        }
        Ok(())
    }

    /// Returns the sealed or stored block that would hold `rev`.
    fn block_at(&self, rev: Rev) -> Result<Option<Arc<Block>>, Error> {
        let after = self.sealed.partition_point(|block| block.first() <= rev);
        if let Some(block) = after.checked_sub(1).and_then(|i| self.sealed.get(i)) {
            return Ok(Some(Arc::clone(block)));
        }
        self.stored_block_at(rev)
    }

    fn stored_block_at(&self, rev: Rev) -> Result<Option<Arc<Block>>, Error> {
        let mut cache = self.cache.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(i) = cache.iter().position(|block| block.covers(rev)) {
            let block = cache.remove(i);
            cache.push(Arc::clone(&block));
            return Ok(Some(block));
        }
        drop(cache);
        let key = rev_key(keys::HISTORY, rev);
        let Some((key, bytes)) = self.engine.last_at_or_below(&key)? else { return Ok(None) };
        if key.first() != Some(&keys::HISTORY) {
            return Ok(None);
        }
        let block = Arc::new(Block::decode(keys::decode_rev_key(&key)?, bytes)?);
        let mut cache = self.cache.lock().unwrap_or_else(PoisonError::into_inner);
        if cache.len() >= CACHED_BLOCKS_MAX {
            cache.remove(0);
        }
        cache.push(Arc::clone(&block));
        Ok(Some(block))
    }

    /// Clears the block cache after stored blocks were replaced.
    pub(crate) fn clear_cache(&self) {
        self.cache.lock().unwrap_or_else(PoisonError::into_inner).clear();
    }

    /// Returns the sealed or stored block that contains the first change at or after `from`. `None`
    /// means that only the open block can contain it.
    pub(crate) fn next_block(&self, from: Rev) -> Result<Option<Arc<Block>>, Error> {
        if self.sealed.first().is_none_or(|block| from < block.first()) {
            if let Some(block) = self.stored_block_at(from)?.filter(|block| block.last() >= from) {
                return Ok(Some(block));
            }
            // Read blocks that are being flushed from memory: the engine may expose them out of
            // order.
            let unflushed = self.unflushed_from();
            let next = Self::load_page(&*self.engine, from, 1)?.pop();
            let next = next.filter(|block| block.first() < unflushed);
            if self.is_rewriting {
                // A concurrent merge may have extended the previous block since the lookup above.
                let bound = next.as_ref().map_or(unflushed, Block::first);
                let merged = self.stored_block_at(prev_rev(bound))?;
                if let Some(merged) = merged.filter(|merged| merged.last() >= from) {
                    return Ok(Some(merged));
                }
            }
            if let Some(block) = next {
                return Ok(Some(Arc::new(block)));
            }
        }
        let i = self.sealed.partition_point(|block| block.last() < from);
        Ok(self.sealed.get(i).cloned())
    }

    /// Visits changes in order starting at `from`, including dead ones not yet removed, until
    /// `visit` returns false.
    pub(crate) fn scan(
        &self,
        mut from: Rev,
        mut visit: impl FnMut(ChangeRef<'_>) -> Result<bool, Error>,
    ) -> Result<(), Error> {
        while let Some(block) = self.next_block(from)? {
            for i in block.position(from)..block.len() {
                if !visit(block.change_at(i)?)? {
                    return Ok(());
                }
            }
            from = next_rev(block.last());
        }
        for change in self.builder.changes(self.builder.position(from)) {
            if !visit(change)? {
                return Ok(());
            }
        }
        Ok(())
    }

    /// Returns true if compaction dropped the change at `rev`.
    pub(crate) fn is_dead(&self, rev: Rev) -> bool {
        let block = self.blocks.range(..=rev).next_back();
        block.is_some_and(|(_, info)| info.dead.contains(rev))
    }

    /// Marks the change at `rev` as dropped by compaction, sealing its block if needed.
    pub(crate) fn mark_dead(&mut self, rev: Rev) {
        if self.builder.covers(rev) {
            self.seal();
        }
        let Some((&first, info)) = self.blocks.range_mut(..=rev).next_back() else { return };
        let average_bytes = u64::from(info.bytes / info.count.max(1));
        let before = info.live_bytes_max();
        if info.dead.insert(rev) {
            self.block_bytes -= before - info.live_bytes_max();
            self.dirty.insert(first);
            self.live_bytes = self.live_bytes.saturating_sub(average_bytes);
        }
    }

    /// Loads the stored block that starts at `first`.
    pub(crate) fn load(engine: &dyn Engine, first: Rev) -> Result<Option<Block>, Error> {
        let bytes = engine.get(&rev_key(keys::HISTORY, first))?;
        bytes.map(|bytes| Block::decode(first, bytes)).transpose()
    }

    /// Loads up to `max` stored blocks that start at or after `from`.
    pub(crate) fn load_page(
        engine: &dyn Engine,
        from: Rev,
        max: usize,
    ) -> Result<Vec<Block>, Error> {
        let key = rev_key(keys::HISTORY, from);
        let end = [keys::HISTORY + 1];
        let range = (Bound::Included(&key[..]), Bound::Excluded(&end[..]));
        let rows: Vec<(Bytes, Bytes)> = engine.scan(range, max)?;
        rows.into_iter()
            .map(|(key, bytes)| Block::decode(keys::decode_rev_key(&key)?, bytes))
            .collect()
    }
}

/// Returns the successor of `rev`.
pub(crate) fn next_rev(rev: Rev) -> Rev {
    match rev.sub.checked_add(1) {
        Some(sub) => Rev { main: rev.main, sub },
        None => Rev { main: rev.main.saturating_add(1), sub: 0 },
    }
}

/// Returns the predecessor of `rev`.
fn prev_rev(rev: Rev) -> Rev {
    match rev.sub.checked_sub(1) {
        Some(sub) => Rev { main: rev.main, sub },
        None => Rev { main: rev.main - 1, sub: u32::MAX },
    }
}

fn missing(rev: Rev) -> Error {
    corrupt(format!("history at {}.{}", rev.main, rev.sub), "referenced by the index but not found")
}
