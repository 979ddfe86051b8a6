//! Fills the cache of current values after a start that has not read them.

use std::sync::Arc;

use super::StateMachine;
use crate::{
    Error,
    history::{Block, next_rev},
};

/// History read in one step.
const STEP_BYTES: usize = 512 << 10;

/// A part of the history whose values may be worth caching.
#[derive(Debug, Default)]
pub struct ColdBlocks(Vec<Arc<Block>>);

impl StateMachine {
    /// Reads the next blocks for [`StateMachine::warm`]. Returns `None` once the cache is warm.
    ///
    /// # Errors
    /// Returns any engine error. Pass no blocks to `warm` to give up.
    pub fn cold_blocks(&self) -> Result<Option<ColdBlocks>, Error> {
        let Some(cold) = &self.cold else { return Ok(None) };
        let (mut from, mut blocks, mut bytes) = (*cold.start(), Vec::new(), 0);
        while bytes < STEP_BYTES
            && from <= *cold.end()
            && let Some(block) = self.history_block(from)?
        {
            (from, bytes) = (next_rev(block.last()), bytes + block.bytes().len());
            blocks.push(block);
        }
        Ok(Some(ColdBlocks(blocks)))
    }

    /// Caches the current values in `blocks`, as far as there is room.
    pub fn warm(&mut self, ColdBlocks(blocks): &ColdBlocks) {
        let (index, bytes_max) = (&mut self.store.index, self.options.cache_bytes);
        let changes =
            blocks.iter().flat_map(|it| (0..it.len()).filter_map(|at| it.change_at(at).ok()));
        for change in changes {
            if index.cached_bytes < bytes_max {
                index.cache(&change);
            }
        }
        let is_done = index.cached_bytes >= bytes_max || index.is_fully_cached();
        let rest = self.cold.take().filter(|_| !is_done).zip(blocks.last());
        self.cold = rest.map(|(cold, last)| next_rev(last.last())..=*cold.end());
    }
}
