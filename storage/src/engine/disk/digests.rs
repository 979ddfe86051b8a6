//! What the store keeps in the [`Digest`] of a segment, and the scrub that verifies the rest.
//!
//! An entry keeps the header of its batch. For each value, a varint length and the outline of a
//! history block follow. The length is 0 for other values.
//!
//! Invariant: once corruption has been found, the segment has no digest. The next start therefore
//! finds it too, and can repair it.

use std::{
    collections::BTreeMap,
    sync::{PoisonError, atomic::Ordering},
};

use bytes::Bytes;

use super::{Store, batch, index::Location};
use crate::{
    Error,
    block::Block,
    engine::Scrubbed,
    keys::{self, put_varint, take_varint},
    log::Digest,
};

/// The newest segments have no digests, so a small store is verified in full at every start.
pub(super) const RECENT_SEGMENTS: u64 = 8;

fn condense(payload: &[u8], out: &mut Vec<u8>) {
    // Replay rejects the empty result, as it would the payload.
    let Ok(batch) = batch::decode(payload, payload.len()) else { return };
    out.extend_from_slice(&payload[..batch.header_bytes]);
    let mut outline = Vec::new();
    for (key, extent) in batch.changes {
        let Some(extent) = extent else { continue };
        let value = &payload[extent.offset as usize..][..extent.len as usize];
        outline.clear();
        if key.first() == Some(&keys::HISTORY)
            && let Ok(first) = keys::decode_rev_key(key)
            && let Ok(block) = Block::decode(first, Bytes::copy_from_slice(value))
            && let Ok(changes) = block.outline()
        {
            changes.encode(&mut outline);
        }
        put_varint(out, outline.len() as u64);
        out.extend_from_slice(&outline);
    }
}

impl Store {
    /// Verifies the first sealed segment from `sequence` on, and writes its digest if one is due.
    pub(super) fn scrub(&self, sequence: u64) -> Option<Scrubbed> {
        let files = self.files.read().unwrap_or_else(PoisonError::into_inner);
        let last = *files.last_key_value()?.0;
        let (&sequence, file) = files.range(sequence..).next().filter(|(it, _)| **it < last)?;
        let file = file.clone();
        drop(files);
        let is_due = sequence + RECENT_SEGMENTS <= last
            && Digest::load(&*self.disk, sequence, &*file).is_none();
        let built = match is_due {
            true => Digest::build(&self.dir, sequence, &*file, condense),
            false => Digest::build(&self.dir, sequence, &*file, |_, _| {}),
        };
        let bytes = file.len().unwrap_or_default();
        // The lock keeps the segment from being purged. One that was is being overwritten.
        let writer = self.writer();
        let is_in_use = writer.log.is_open() && self.file(sequence).is_some();
        let result = built.map(|digest| {
            // With tiny values, a digest would save little time, and take much space.
            if is_due
                && is_in_use
                && digest.0.len() as u64 <= bytes / 2
                && let Err(error) = digest.store(&*self.disk, sequence)
            {
                tracing::warn!(%error, sequence, "failed to write a digest; the next start reads the whole segment");
            }
        });
        let error = result.err().filter(|_| is_in_use).map(|error| self.noting_corruption(error));
        if error.is_some() {
            // A start must not hide an unreadable sector either.
            let _ = Digest::remove(&*self.disk, sequence);
        }
        Some(Scrubbed { next: sequence + 1, bytes, error })
    }

    /// Removes all digests if `error` is corruption.
    pub(super) fn noting_corruption(&self, error: Error) -> Error {
        self.has_found_corruption.fetch_or(error.is_corruption(), Ordering::Relaxed);
        if error.is_corruption()
            && let Err(error) = self.remove_digests(|_| true).and_then(|()| self.disk.sync())
        {
            tracing::warn!(%error, "failed to remove the digests of a corrupt store");
        }
        error
    }

    pub(super) fn remove_digests(&self, is_unwanted: impl Fn(u64) -> bool) -> std::io::Result<()> {
        let mut unwanted = Digest::list(&*self.disk)?.into_iter().filter(|it| is_unwanted(*it));
        unwanted.try_for_each(|sequence| Digest::remove(&*self.disk, sequence))
    }
}

/// The offset of a value in its segment, and the extent of its outline in the digest.
type Row = (u32, batch::Extent);

/// Finds the outlines of values. It parses each digest once, and keeps only the last in memory.
pub(super) struct OutlineReader<'a> {
    store: &'a Store,
    tables: BTreeMap<u64, Option<Vec<Row>>>,
    last: Option<(u64, Digest)>,
}

impl<'a> OutlineReader<'a> {
    pub(super) fn new(store: &'a Store) -> Self {
        Self { store, tables: BTreeMap::new(), last: None }
    }

    /// Returns the outline of the value at `location`, or `None` if the value must be read.
    pub(super) fn get(&mut self, location: Location) -> Option<Vec<u8>> {
        let (Self { store, tables, last }, sequence) = (self, location.segment);
        let table = tables.entry(sequence).or_insert_with(|| {
            let digest = Digest::load(&*store.disk, sequence, &*store.file(sequence)?)?;
            table(&last.insert((sequence, digest)).1)
        });
        let table = table.as_deref()?;
        let (_, extent) = table[table.binary_search_by_key(&location.offset, |it| it.0).ok()?];
        let (start, len) = (extent.offset as usize, extent.len as usize);
        if let Some((_, digest)) = last.as_ref().filter(|(it, _)| *it == sequence) {
            return Some(digest.0[start..][..len].to_vec());
        }
        let (file, mut outline) = (store.disk.open(&Digest::name(sequence)).ok()?, vec![0; len]);
        file.read_at(&mut outline, start as u64).ok()?;
        (crc32c::crc32c(&outline) == extent.crc).then_some(outline)
    }
}

fn table(digest: &Digest) -> Option<Vec<Row>> {
    let mut rows = Vec::new();
    for (start, kept) in digest.entries() {
        let batch = batch::decode_header(kept)?;
        let mut rest = &kept[batch.header_bytes..];
        for value in batch.changes.into_iter().filter_map(|(_, extent)| extent) {
            let len = u32::try_from(take_varint(&mut rest)?).ok()?;
            let offset = u32::try_from(rest.as_ptr().addr() - digest.0.as_ptr().addr()).ok()?;
            let crc = crc32c::crc32c(rest.split_off(..len as usize)?);
            let extent = batch::Extent { offset, len, crc };
            rows.extend((len > 0).then_some((start.checked_add(value.offset)?, extent)));
        }
    }
    Some(rows)
}
