//! An ordered map that behaves like a disk: batches are lost at a crash unless synced.

use std::{
    collections::BTreeMap,
    ops::Bound,
    sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard},
};

use bytes::Bytes;

use super::{Engine, Replacement, WriteBatch, is_empty_range};
use crate::Error;

/// An in-memory [`Engine`]. [`MemoryEngine::crash`] discards unsynced writes.
#[derive(Debug, Default)]
pub struct MemoryEngine {
    state: RwLock<State>,
}

#[derive(Debug, Default)]
struct State {
    pairs: BTreeMap<Bytes, Bytes>,
    /// The last synced value of each key written since the last sync.
    undo: BTreeMap<Bytes, Option<Bytes>>,
    bytes: u64,
}

impl State {
    fn set(&mut self, key: Bytes, value: Option<Bytes>) {
        let key_bytes = key.len() as u64;
        let previous = match value {
            Some(value) => {
                self.bytes += key_bytes + value.len() as u64;
                self.pairs.insert(key, value)
            }
            None => self.pairs.remove(&key),
        };
        self.bytes -= previous.map_or(0, |previous| key_bytes + previous.len() as u64);
    }

    fn record_undo(&mut self, key: &Bytes) {
        if !self.undo.contains_key(key) {
            self.undo.insert(key.clone(), self.pairs.get(key).cloned());
        }
    }
}

impl MemoryEngine {
    /// Creates an empty engine.
    pub fn new() -> Self {
        Self::default()
    }

    /// Simulates a power loss by discarding all writes since the last sync.
    pub fn crash(&self) {
        let mut state = self.write_lock();
        for (key, value) in std::mem::take(&mut state.undo) {
            state.set(key, value);
        }
    }

    // No update panics midway, so the state is consistent even if the lock is poisoned.
    fn read_lock(&self) -> RwLockReadGuard<'_, State> {
        self.state.read().unwrap_or_else(PoisonError::into_inner)
    }
    fn write_lock(&self) -> RwLockWriteGuard<'_, State> {
        self.state.write().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Engine for MemoryEngine {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        Ok(self.read_lock().pairs.get(key).cloned())
    }

    fn scan(
        &self,
        range: (Bound<&[u8]>, Bound<&[u8]>),
        limit: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, Error> {
        if is_empty_range(&range) {
            return Ok(Vec::new());
        }
        let state = self.read_lock();
        let pairs = state.pairs.range::<[u8], _>(range).take(limit);
        Ok(pairs.map(|(key, value)| (key.clone(), value.clone())).collect())
    }

    fn last_at_or_below(&self, key: &[u8]) -> Result<Option<(Bytes, Bytes)>, Error> {
        let state = self.read_lock();
        let range = (Bound::Unbounded, Bound::Included(key));
        let last = state.pairs.range::<[u8], _>(range).next_back();
        Ok(last.map(|(key, value)| (key.clone(), value.clone())))
    }

    fn write(&self, batch: WriteBatch) -> Result<(), Error> {
        let mut state = self.write_lock();
        for (key, value) in batch.writes {
            let key = Bytes::from(key);
            state.record_undo(&key);
            state.set(key, value);
        }
        Ok(())
    }

    fn sync(&self) -> Result<(), Error> {
        self.write_lock().undo.clear();
        Ok(())
    }

    fn size_bytes(&self) -> Result<u64, Error> {
        Ok(self.read_lock().bytes)
    }

    fn clear(&self) -> Result<(), Error> {
        *self.write_lock() = State::default();
        Ok(())
    }

    fn stage_replacement(&self) -> Result<Box<dyn Replacement + '_>, Error> {
        Ok(Box::new(MemoryReplacement { target: self, staged: Arc::default() }))
    }
}

struct MemoryReplacement<'a> {
    target: &'a MemoryEngine,
    staged: Arc<MemoryEngine>,
}

impl Replacement for MemoryReplacement<'_> {
    fn engine(&self) -> Arc<dyn Engine> {
        Arc::<MemoryEngine>::clone(&self.staged)
    }

    fn commit(&mut self) -> Result<(), Error> {
        self.staged.sync()?;
        *self.target.write_lock() = std::mem::take(&mut *self.staged.write_lock());
        Ok(())
    }
}
