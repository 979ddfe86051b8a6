//! Snapshot import.

use std::sync::Arc;

use super::{
    COMPRESSED, HEADER, Header, Progress, ROWS, START, Start, TRAILER, corrupt_snapshot,
    decode_chunk, decode_first, decompress, fingerprint,
};
use crate::{
    Error,
    apply::{FORMAT, LastApplied, encode_last_applied},
    engine::{Engine, WriteBatch},
    history::{Block, next_rev},
    keys,
    types::Rev,
};

/// Fills an engine from a snapshot. Until [`Importer::finish`] the engine is marked as
/// incomplete and [`StateMachine::open`](crate::apply::StateMachine::open) rejects it.
#[derive(Debug)]
pub struct Importer {
    engine: Arc<dyn Engine>,
    header: Option<Header>,
    /// What is still missing, if the snapshot is resumable.
    start: Option<Start>,
    /// Of the last change.
    fingerprint: u32,
    /// The keys of the rows that a continuation replaces.
    metadata: Vec<Vec<u8>>,
    sequence: u32,
    rows: u64,
    bytes: u64,
    complete: bool,
}

impl Importer {
    /// Clears `engine` and starts an import.
    ///
    /// # Errors
    /// Returns any engine error.
    pub fn new(engine: Arc<dyn Engine>) -> Result<Self, Error> {
        // A crash leaves the old data, an empty engine, or the incomplete marker.
        engine.clear()?;
        mark_incomplete(&*engine)?;
        let (header, start, metadata) = (None, None, Vec::new());
        Ok(Self {
            engine,
            header,
            start,
            fingerprint: 0,
            metadata,
            sequence: 0,
            rows: 0,
            bytes: 0,
            complete: false,
        })
    }

    /// Returns the snapshot's header, once the first chunk has been imported.
    #[must_use]
    pub fn header(&self) -> Option<&Header> {
        self.header.as_ref()
    }

    /// Returns what another export needs to continue this import, if one can.
    #[must_use]
    pub fn progress(&self) -> Option<Progress> {
        let start = self.start.filter(|start| start.from != Rev::default())?;
        let LastApplied { index, payload } = self.header.as_ref()?.last_applied.clone()?;
        let (pruned_revision, from) = (start.pruned_revision, (start.from.main, start.from.sub));
        Some(Progress { index, payload, pruned_revision, from, fingerprint: self.fingerprint })
    }

    fn begin(&mut self, chunk: &[u8]) -> Result<(), Error> {
        let (header, start) = decode_first(chunk)?;
        let from = start.map(|start| start.from).filter(|from| *from != Rev::default());
        let is_valid = match from {
            Some(from) => self.start.is_some_and(|start| start.from == from),
            None => self.header.is_none(),
        };
        if !is_valid {
            return Err(corrupt_snapshot("a header does not match the chunks before it"));
        }
        self.engine.write(WriteBatch {
            writes: self.metadata.drain(..).map(|key| (key, None)).collect(),
        })?;
        (self.header, self.start) = (Some(header), start);
        (self.sequence, self.rows, self.bytes, self.complete) = (1, 0, 0, false);
        Ok(())
    }

    /// Imports the next chunk, or the first of a continuation.
    ///
    /// # Errors
    /// Returns [`Error::Corrupt`] if the chunk is invalid or out of sequence, or an engine error.
    /// The import must then be restarted.
    pub fn add_chunk(&mut self, chunk: &[u8]) -> Result<(), Error> {
        if matches!(chunk.first(), Some(&(HEADER | START))) {
            return self.begin(chunk);
        }
        if self.complete {
            return Err(corrupt_snapshot("unexpected chunk after the trailer"));
        }
        let (kind, payload) = decode_chunk(chunk, self.sequence)?;
        match (kind, self.header.is_some()) {
            (COMPRESSED, true) => self.write_rows(&decompress(payload)?)?,
            (ROWS, true) => self.write_rows(payload)?,
            (TRAILER, true) => {
                let totals = [self.rows.to_le_bytes(), self.bytes.to_le_bytes()].concat();
                if payload != totals {
                    return Err(corrupt_snapshot("trailer totals do not match"));
                }
                self.complete = true;
            }
            _ => {
                return Err(corrupt_snapshot(&format!(
                    "chunk {} has an unexpected kind",
                    self.sequence
                )));
            }
        }
        self.sequence += 1;
        Ok(())
    }

    fn write_rows(&mut self, payload: &[u8]) -> Result<(), Error> {
        let mut batch = WriteBatch::default();
        let rows = decode_rows(payload).ok_or_else(|| corrupt_snapshot("a row is malformed"))?;
        for (key, value) in rows {
            let value = bytes::Bytes::copy_from_slice(value);
            match key.first() {
                Some(&keys::HISTORY) => {
                    let block = Block::decode(keys::decode_rev_key(key)?, value.clone())?;
                    self.fingerprint = fingerprint(&block.change_at(block.len() - 1)?);
                    self.start.iter_mut().for_each(|start| start.from = next_rev(block.last()));
                }
                Some(
                    &(keys::LEASE
                    | keys::ALARM
                    | keys::MEMBER
                    | keys::USER
                    | keys::ROLE
                    | keys::QUOTA
                    | keys::STAGED
                    | keys::V2_NODE
                    | keys::V2_EVENT),
                ) => {}
                _ if [
                    keys::COMPACT_ROW,
                    keys::AUTH_ROW,
                    keys::V2_ROW,
                    keys::PROMOTIONS_ROW,
                    keys::MIGRATION_ROW,
                    keys::REMOTE_MEMBERS_ROW,
                ]
                .contains(&key) => {}
                _ => return Err(corrupt_snapshot("row has an unknown table prefix")),
            }
            self.metadata.extend((key[0] != keys::HISTORY).then(|| key.to_vec()));
            self.rows += 1;
            self.bytes += (key.len() + value.len()) as u64;
            batch.put(key, value);
        }
        self.engine.write(batch)
    }

    /// Finishes the import. The engine is then durable and ready to open.
    ///
    /// # Errors
    /// Returns [`Error::Corrupt`] if the trailer is missing, or an engine error.
    pub fn finish(self) -> Result<Header, Error> {
        let header = self.header.filter(|_| self.complete);
        let header = header.ok_or_else(|| corrupt_snapshot("missing trailer"))?;
        mark_complete(&*self.engine, header.last_applied.as_ref())?;
        Ok(header)
    }
}

/// Syncs the imported data and durably marks the engine as complete.
pub(crate) fn mark_complete(
    engine: &dyn Engine,
    last_applied: Option<&LastApplied>,
) -> Result<(), Error> {
    engine.sync()?;
    let mut batch = WriteBatch::default();
    batch.delete(keys::IMPORTING_ROW);
    batch.put(keys::FORMAT_ROW, vec![FORMAT]);
    if let Some(last_applied) = last_applied {
        batch.put(keys::LAST_APPLIED_ROW, encode_last_applied(last_applied));
    }
    engine.write(batch)?;
    engine.sync()
}

/// Durably marks the engine as incomplete. It cannot be opened until [`mark_complete`].
pub(crate) fn mark_incomplete(engine: &dyn Engine) -> Result<(), Error> {
    let mut batch = WriteBatch::default();
    batch.put(keys::IMPORTING_ROW, Vec::new());
    engine.write(batch)?;
    engine.sync()
}

/// Decodes the rows of a payload. Returns `None` if it is malformed.
fn decode_rows(payload: &[u8]) -> Option<Vec<(&[u8], &[u8])>> {
    let (count, mut rest) = payload.split_first_chunk::<4>()?;
    let mut rows = Vec::new();
    for _ in 0..u32::from_le_bytes(*count) {
        let mut len = || {
            let (len, tail) = rest.split_first_chunk::<4>()?;
            rest = tail;
            Some(u32::from_le_bytes(*len) as usize)
        };
        let (key_len, value_len) = (len()?, len()?);
        let (key, tail) = rest.split_at_checked(key_len)?;
        let (value, tail) = tail.split_at_checked(value_len)?;
        rest = tail;
        rows.push((key, value));
    }
    rest.is_empty().then_some(rows)
}
