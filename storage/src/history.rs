//! Every change ever made and not yet compacted away, in revision order.
//!
//! Changes are encoded into a [`block`] as they are applied. A full block is sealed and waits in
//! memory until a flush hands it to the engine: one engine record holds many changes.
//!
//! Invariants:
//! - blocks are disjoint and ordered: every change of a block is below the first of the next;
//! - a block in the engine is replaced or deleted only by compaction, never extended;
//! - a change stays readable from the moment it is pushed until compaction drops it.

pub(crate) mod block;
mod dead;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::{Arc, Mutex, PoisonError},
};

use bytes::Bytes;

pub(crate) use self::{
    block::{Block, Builder as BlockBuilder, ChangeRef},
    dead::{ALL_DROPPED, DeadSet},
};
use crate::{
    Error, KeyValue,
    engine::Engine,
    keys::{self, corrupt, rev_key},
    types::Rev,
};

/// Decoded engine blocks kept for neighbouring reads.
const CACHED_BLOCKS_MAX: usize = 8;

/// What is remembered of a block in the engine or on its way there.
#[derive(Debug)]
pub(crate) struct BlockInfo {
    /// Changes in it.
    pub(crate) count: u32,
    /// Bytes of it.
    pub(crate) bytes: u32,
    /// Changes that compaction dropped.
    pub(crate) dead: DeadSet,
}

impl BlockInfo {
    /// Bytes of its live changes, about: dead ones count as the average.
    fn live_bytes(&self) -> u64 {
        let average_bytes = u64::from(self.bytes / self.count.max(1));
        u64::from(self.bytes).saturating_sub(average_bytes * self.dead.len() as u64)
    }
}

/// See the module.
#[derive(Debug)]
pub(crate) struct History {
    engine: Arc<dyn Engine>,
    /// The block being filled.
    builder: BlockBuilder,
    /// Full blocks that are not known to be in the engine, ascending.
    sealed: Vec<Arc<Block>>,
    /// How many of `sealed`, from the front, a flush has taken.
    flushing: usize,
    /// A flush under way replaces stored blocks by others, which may begin elsewhere.
    pub(crate) is_rewriting: bool,
    /// Bytes in `sealed` beyond `flushing`.
    sealed_bytes: u64,
    /// All sealed and stored blocks by first change.
    pub(crate) blocks: BTreeMap<Rev, BlockInfo>,
    /// Blocks from which changes were dropped since the last [`Self::take_dirty`].
    dirty: BTreeSet<Rev>,
    /// Recently read engine blocks, latest last.
    cache: Mutex<Vec<Arc<Block>>>,
    /// Bytes of all live changes, about (dead ones count at their block's average).
    pub(crate) live_bytes: u64,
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
        }
    }

    /// Adds a change; revisions only grow.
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
        self.register(&block, DeadSet::default());
        self.sealed.push(Arc::new(block));
    }

    /// Registers a sealed or stored block, and counts what lives in it.
    pub(crate) fn register(&mut self, block: &Block, dead: DeadSet) {
        let info = BlockInfo {
            count: u32::try_from(block.len()).unwrap_or(u32::MAX),
            bytes: u32::try_from(block.bytes().len()).unwrap_or(u32::MAX),
            dead,
        };
        self.live_bytes += info.live_bytes();
        self.blocks.insert(block.first(), info);
    }

    /// A block that is no longer in the engine.
    pub(crate) fn unregister(&mut self, first: Rev) -> Option<BlockInfo> {
        let info = self.blocks.remove(&first)?;
        self.live_bytes = self.live_bytes.saturating_sub(info.live_bytes());
        Some(info)
    }

    /// Reads from `engine` from now on, which has the same blocks.
    pub(crate) fn set_engine(&mut self, engine: Arc<dyn Engine>) {
        self.engine = engine;
    }

    /// Changes were dropped from the block since the last [`Self::take_dirty`].
    pub(crate) fn is_dirty(&self, first: Rev) -> bool {
        self.dirty.contains(&first)
    }

    /// Blocks that the next flush writes.
    pub(crate) fn pending_blocks(&self) -> usize {
        self.sealed.len() - self.flushing
    }

    /// Blocks from which changes were dropped since the last call.
    pub(crate) fn take_dirty(&mut self) -> BTreeSet<Rev> {
        std::mem::take(&mut self.dirty)
    }

    /// Bytes pushed and not yet taken by a flush.
    pub(crate) fn pending_bytes(&self) -> u64 {
        self.sealed_bytes + self.builder.bytes()
    }

    /// Revisions below this one are in the engine; values at them may leave memory.
    pub(crate) fn unflushed_from(&self) -> Rev {
        let unsealed = self.builder.first().unwrap_or(Rev { main: i64::MAX, sub: u32::MAX });
        self.sealed.first().map_or(unsealed, |block| block.first())
    }

    /// Hands everything pending to a flush; it stays readable until [`Self::end_flush`].
    pub(crate) fn begin_flush(&mut self) -> Vec<Arc<Block>> {
        self.seal();
        let blocks = self.sealed[self.flushing..].to_vec();
        self.flushing = self.sealed.len();
        self.sealed_bytes = 0;
        blocks
    }

    /// The first `count` blocks that flushes hold are in the engine now.
    pub(crate) fn end_flush(&mut self, count: usize) {
        let count = count.min(self.flushing);
        self.sealed.drain(..count);
        self.flushing -= count;
    }

    /// The version written at exactly `rev`.
    ///
    /// # Errors
    /// [`Error::Corrupt`] if it is not there: the index said it is.
    pub(crate) fn get(&self, rev: Rev) -> Result<KeyValue, Error> {
        let mut found = None;
        self.get_many(std::iter::once(rev), |_, kv| found = Some(kv))?;
        found.ok_or_else(|| missing(rev))
    }

    /// As [`Self::get`] for many; each block is read once where `revs` ascend.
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

    /// The sealed or stored block that would hold `rev`.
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

    /// Drops what was read from engine blocks that are being replaced.
    pub(crate) fn clear_cache(&self) {
        self.cache.lock().unwrap_or_else(PoisonError::into_inner).clear();
    }

    /// The sealed or stored block with the first change at or after `from`; it may begin
    /// before. `None`: only the block being filled can have any.
    pub(crate) fn next_block(&self, from: Rev) -> Result<Option<Arc<Block>>, Error> {
        if self.sealed.first().is_none_or(|block| from < block.first()) {
            if let Some(block) = self.stored_block_at(from)?.filter(|block| block.last() >= from) {
                return Ok(Some(block));
            }
            // What a flush is writing is whole here; there a later block may show before an earlier one.
            let unflushed = self.unflushed_from();
            let next = Self::load_page(&*self.engine, from, 1)?.pop();
            let next = next.filter(|block| block.first() < unflushed);
            if self.is_rewriting {
                // The one before may have grown since we looked at it.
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

    /// Changes from `from` on that are physically there, in order, until `each` returns false.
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

    /// True where compaction dropped the change at `rev`.
    pub(crate) fn is_dead(&self, rev: Rev) -> bool {
        let block = self.blocks.range(..=rev).next_back();
        block.is_some_and(|(_, info)| info.dead.contains(rev))
    }

    /// Notes that compaction dropped the change at `rev`. The block must be sealed.
    pub(crate) fn mark_dead(&mut self, rev: Rev) {
        if self.builder.covers(rev) {
            self.seal();
        }
        let Some((&first, info)) = self.blocks.range_mut(..=rev).next_back() else { return };
        let average_bytes = u64::from(info.bytes / info.count.max(1));
        if info.dead.insert(rev) {
            self.dirty.insert(first);
            self.live_bytes = self.live_bytes.saturating_sub(average_bytes);
        }
    }

    /// A stored block.
    pub(crate) fn load(engine: &dyn Engine, first: Rev) -> Result<Option<Block>, Error> {
        let bytes = engine.get(&rev_key(keys::HISTORY, first))?;
        bytes.map(|bytes| Block::decode(first, bytes)).transpose()
    }

    /// Blocks in the engine, `max` of them, whose first change is at or after `from`.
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

/// The least revision above `rev`.
pub(crate) fn next_rev(rev: Rev) -> Rev {
    match rev.sub.checked_add(1) {
        Some(sub) => Rev { main: rev.main, sub },
        None => Rev { main: rev.main.saturating_add(1), sub: 0 },
    }
}

/// The greatest revision below `rev`.
fn prev_rev(rev: Rev) -> Rev {
    match rev.sub.checked_sub(1) {
        Some(sub) => Rev { main: rev.main, sub },
        None => Rev { main: rev.main - 1, sub: u32::MAX },
    }
}

fn missing(rev: Rev) -> Error {
    corrupt(format!("history at {}.{}", rev.main, rev.sub), "the index names it and it is gone")
}
