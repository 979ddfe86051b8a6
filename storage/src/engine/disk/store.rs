//! Reads, appends and garbage collection on the log that all keyspaces share.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, MutexGuard, PoisonError, atomic::Ordering},
};

use bytes::Bytes;

use super::{
    KeySpace, Sizes, Store,
    batch::{self, Change},
    first_and_last,
    index::Location,
    pair_bytes,
    writer::Writer,
};
use crate::{Error, disk::DiskFile, keys::corrupt, log::Digest};

impl Store {
    // No update panics midway, so the state is consistent even if the lock is poisoned.
    pub(super) fn writer(&self) -> MutexGuard<'_, Writer> {
        let _turn = self.turn.lock().unwrap_or_else(PoisonError::into_inner);
        self.writer.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn file(&self, sequence: u64) -> Option<Arc<dyn DiskFile>> {
        self.files.read().unwrap_or_else(PoisonError::into_inner).get(&sequence).cloned()
    }

    fn corrupt(&self, detail: impl Into<String>) -> Error {
        corrupt(format!("the store in {}", self.dir), detail)
    }

    /// Reads the value at `location`. Returns `None` if it is missing or fails its checksum.
    pub(super) fn read(&self, location: Location) -> Result<Option<Bytes>, Error> {
        let Some(file) = self.file(location.segment) else { return Ok(None) };
        let mut value = vec![0; location.len as usize];
        match file.read_at(&mut value, u64::from(location.offset)) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
            read => read.map_err(|source| Error::Io {
                action: format!(
                    "read segment {:016x} of the store in {}",
                    location.segment, self.dir
                ),
                source,
            })?,
        }
        Ok((crc32c::crc32c(&value) == location.crc).then(|| value.into()))
    }

    /// Appends a batch to the log and updates the index. Keys in `changes` must be unique.
    pub(super) fn append(
        &self,
        writer: &mut Writer,
        keyspace: &KeySpace,
        changes: Vec<Change>,
    ) -> Result<u64, Error> {
        let mut previous = Vec::with_capacity(changes.len());
        let mut effective = Vec::with_capacity(changes.len());
        for change in changes {
            let location = keyspace.index.get(&change.0)?;
            // Skip deletes of keys that do not exist.
            if location.is_some() || change.1.is_some() {
                previous.push(location);
                effective.push(change);
            }
        }
        if effective.is_empty() {
            return Ok(0);
        }
        // Nothing may be purged between the parts: until the last one, a restart needs the old values.
        let mut locations = Vec::with_capacity(effective.len());
        let before = writer.usage.bytes();
        let Sizes { entry_bytes_max, part_bytes, .. } = self.sizes;
        for (part, changes) in batch::split(&effective, entry_bytes_max, part_bytes) {
            locations.extend(writer.append(part, keyspace.generation, changes)?);
        }
        let bytes = writer.usage.bytes() - before;
        self.publish_files(writer);
        let mut updates = Vec::with_capacity(effective.len());
        for (((key, _), location), old) in effective.into_iter().zip(locations).zip(previous) {
            if let Some(previous) = old {
                writer.usage.remove_live(previous.entry, pair_bytes(&key, previous.len));
            }
            if let Some(location) = location {
                writer.usage.add_live(location.entry, pair_bytes(&key, location.len));
            }
            updates.push((key, location));
        }
        keyspace.index.write(&updates)?;
        self.bytes.store(writer.usage.bytes(), Ordering::Relaxed);
        Ok(bytes)
    }

    /// Publishes the current set of segments to readers.
    fn publish_files(&self, writer: &Writer) {
        // Sequence numbers are contiguous, so comparing the first and last is enough.
        let old = first_and_last(
            self.files.read().unwrap_or_else(PoisonError::into_inner).keys().copied(),
        );
        let new = first_and_last(writer.log.segments().map(|(sequence, _)| sequence));
        if old != new {
            *self.files.write().unwrap_or_else(PoisonError::into_inner) = writer.files();
        }
        for purged in old.zip(new).into_iter().flat_map(|((old, _), (new, _))| old..new) {
            // The next start tries again.
            let _ = Digest::remove(&*self.disk, purged);
        }
    }

    /// Purges the leading entries that hold no live pairs.
    pub(super) fn purge_dead(&self, writer: &mut Writer) -> Result<(), Error> {
        if let Some(last) = writer.usage.pop_dead() {
            writer.log.purge_to(last, &[])?;
            self.publish_files(writer);
        }
        self.bytes.store(writer.usage.bytes(), Ordering::Relaxed);
        Ok(())
    }

    /// Re-appends the live pairs of the oldest entries, stopping after entry `last` or about
    /// `bytes_max`. Returns the size of the entries processed.
    pub(super) fn relocate_oldest(
        &self,
        writer: &mut Writer,
        last: u64,
        bytes_max: u64,
    ) -> Result<u64, Error> {
        let Some((first, oldest)) = writer.usage.oldest() else { return Ok(0) };
        let keyspace = writer.keyspaces.get(&oldest.generation).cloned();
        let keyspace = keyspace.ok_or_else(|| self.corrupt("live entry belongs to no keyspace"))?;
        let (mut index, mut bytes) = (first, 0);
        let mut changes = BTreeMap::new();
        while let Some(entry) = writer.usage.get(index)
            && index <= last
            && entry.generation == keyspace.generation
            && (index == first || bytes + entry.bytes <= bytes_max)
        {
            let live = self.live_changes(writer, &keyspace, index)?;
            if live.len() != entry.live_pairs as usize {
                let (expected, actual) = (entry.live_pairs, live.len());
                let detail = format!("entry {index} has {actual} live pairs, expected {expected}");
                return Err(self.corrupt(detail));
            }
            changes.extend(live);
            bytes += entry.bytes;
            index += 1;
        }
        self.append(writer, &keyspace, changes.into_iter().collect())?;
        self.purge_dead(writer)?;
        Ok(bytes)
    }

    /// Returns the pairs of an entry that have not been overwritten or deleted.
    fn live_changes(
        &self,
        writer: &Writer,
        keyspace: &KeySpace,
        index: u64,
    ) -> Result<Vec<Change>, Error> {
        let entries =
            writer.log.read(index, index + 1, 1).map_err(|it| self.noting_corruption(it))?;
        let entry = entries.into_iter().next();
        let payload =
            entry.ok_or_else(|| self.corrupt(format!("entry {index} is missing")))?.payload;
        let batch =
            batch::decode(&payload, payload.len()).map_err(|detail| self.corrupt(detail))?;
        let mut live = Vec::new();
        for (key, extent) in batch.changes {
            let Some(extent) = extent else { continue };
            if keyspace.index.get(key)?.is_some_and(|location| location.entry == index) {
                let start = extent.offset as usize;
                let value = payload.slice(start..start + extent.len as usize);
                live.push((key.to_vec(), Some(value)));
            }
        }
        Ok(live)
    }

    /// Discards all pairs of a generation.
    pub(super) fn discard(&self, writer: &mut Writer, generation: u64) -> Result<(), Error> {
        writer.keyspaces.remove(&generation);
        writer.usage.discard(generation);
        self.purge_dead(writer)
    }

    /// Creates an empty keyspace with a new generation.
    pub(super) fn new_keyspace(&self, writer: &mut Writer) -> Result<Arc<KeySpace>, Error> {
        let generation = writer.next_generation;
        writer.next_generation += 1;
        let keyspace = Arc::new(KeySpace::empty(generation, &self.indexes)?);
        writer.keyspaces.insert(generation, keyspace.clone());
        Ok(keyspace)
    }
}
