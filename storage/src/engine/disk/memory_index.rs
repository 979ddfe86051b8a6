//! An index in memory, for simulated disks. sled uses real files, and threads of its own.

use std::{
    collections::BTreeMap,
    ops::Bound,
    sync::{Arc, PoisonError, RwLock},
};

use bytes::Bytes;

use super::index::{Index, IndexUpdate, Indexes, Location};
use crate::Error;

#[derive(Debug, Default)]
struct MemoryIndex(RwLock<BTreeMap<Vec<u8>, Location>>);

impl Index for MemoryIndex {
    fn get(&self, key: &[u8]) -> Result<Option<Location>, Error> {
        Ok(self.0.read().unwrap_or_else(PoisonError::into_inner).get(key).copied())
    }

    fn scan(
        &self,
        range: (Bound<&[u8]>, Bound<&[u8]>),
        limit: usize,
    ) -> Result<Vec<(Bytes, Location)>, Error> {
        let locations = self.0.read().unwrap_or_else(PoisonError::into_inner);
        let entries = locations.range::<[u8], _>(range).take(limit);
        Ok(entries.map(|(key, location)| (Bytes::copy_from_slice(key), *location)).collect())
    }

    fn last_at_or_below(&self, key: &[u8]) -> Result<Option<(Bytes, Location)>, Error> {
        let locations = self.0.read().unwrap_or_else(PoisonError::into_inner);
        let range = (Bound::Unbounded, Bound::Included(key));
        let last = locations.range::<[u8], _>(range).next_back();
        Ok(last.map(|(key, location)| (Bytes::copy_from_slice(key), *location)))
    }

    fn write(&self, changes: &[IndexUpdate]) -> Result<(), Error> {
        let mut locations = self.0.write().unwrap_or_else(PoisonError::into_inner);
        for (key, location) in changes {
            match location {
                Some(location) => locations.insert(key.clone(), *location),
                None => locations.remove(key),
            };
        }
        Ok(())
    }
}

#[derive(Debug)]
pub(super) struct MemoryIndexes;

impl Indexes for MemoryIndexes {
    fn create(&self, _: u64) -> Result<Arc<dyn Index>, Error> {
        Ok(Arc::new(MemoryIndex::default()))
    }

    fn remove(&self, _: u64) -> Result<(), Error> {
        Ok(())
    }
}
