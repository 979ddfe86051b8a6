//! Snapshot export.

use std::collections::VecDeque;

use bytes::Bytes;

use super::{
    CHUNK_BYTES_TARGET, HEADER, Header, Progress, ROWS, START, Start, TRAILER, encode_chunk,
};
use crate::{
    Error,
    apply::{Pin, StateMachine},
    history::{Block, BlockBuilder, next_rev},
    keys::{HISTORY, rev_key},
    types::Rev,
};

/// Key and value of an engine row.
type Row = (Vec<u8>, Bytes);

/// A point-in-time view of a state machine. It blocks pruning of later compactions, so finish or
/// drop it promptly.
#[derive(Debug)]
pub struct Export {
    header: Header,
    /// Metadata rows not yet written.
    rows: VecDeque<Row>,
    from: Rev,
    sequence: u32,
    rows_written: u64,
    bytes_written: u64,
    done: bool,
    is_resumable: bool,
    /// The size at which a chunk is closed.
    pub(crate) chunk_bytes: usize,
    pin: Pin,
}

impl StateMachine {
    /// Starts exporting a snapshot of the current state. See [`Export`].
    pub fn export(&mut self) -> Export {
        let (rows, pin) = self.seal_for_export();
        let header = Header {
            revision: self.revision(),
            compact_revision: self.compact_revision(),
            last_applied: self.last_applied().cloned(),
        };
        Export::new(header, rows, pin)
    }
}

impl Export {
    pub(crate) fn new(
        header: Header,
        rows: impl IntoIterator<Item = (Vec<u8>, Vec<u8>)>,
        pin: Pin,
    ) -> Self {
        Self {
            header,
            rows: rows.into_iter().map(|(key, row)| (key, row.into())).collect(),
            from: Rev::default(),
            sequence: 0,
            rows_written: 0,
            bytes_written: 0,
            done: false,
            is_resumable: false,
            chunk_bytes: CHUNK_BYTES_TARGET,
            pin,
        }
    }

    /// Returns the snapshot's header.
    #[must_use]
    pub fn header(&self) -> &Header {
        &self.header
    }

    /// Returns true if the export was started on `machine`. Installing a snapshot makes this false.
    #[must_use]
    pub fn belongs_to(&self, machine: &StateMachine) -> bool {
        machine.is_pinned_by(&self.pin)
    }

    /// Makes the snapshot resumable, and continues the import with this
    /// `progress` if possible. Returns whether it does. Call it before the first chunk, and only with
    /// the progress of the same history.
    ///
    /// It is impossible if the importer's last change differs here, or if a compaction since then may have
    /// dropped a tombstone that the importer needs. Keep [`Export::pin`] for a while to prevent that.
    pub fn resume(&mut self, machine: &StateMachine, progress: Option<&Progress>) -> bool {
        self.is_resumable = true;
        let Some(&Progress { index, pruned_revision, from: (main, sub), fingerprint, .. }) =
            progress
        else {
            return false;
        };
        let revision = pruned_revision.max(main);
        let last = Rev { main, sub: sub.wrapping_sub(1) };
        let block = machine.history_block(last).ok().flatten();
        let change = block.as_ref().and_then(|block| block.get(last).ok()?);
        let can_continue = machine.pruning_reached() <= revision
            && change.is_some_and(|change| super::fingerprint(&change) == fingerprint)
            && self.header.last_applied.as_ref().is_some_and(|applied| index <= applied.index);
        if can_continue {
            self.pin.lower(revision);
            self.from = Rev { main, sub };
        }
        can_continue
    }

    /// Returns what keeps the history of this snapshot from being pruned.
    #[must_use]
    pub fn pin(&self) -> Pin {
        self.pin.clone()
    }

    /// Returns the next chunk of about [`CHUNK_BYTES_TARGET`] bytes, or `None` at the end.
    /// `machine` must be the one that started the export, and may change between calls.
    ///
    /// # Errors
    /// Any [`Error`] is fatal.
    pub fn next_chunk(&mut self, machine: &StateMachine) -> Result<Option<Vec<u8>>, Error> {
        if self.done {
            return Ok(None);
        }
        if self.sequence == 0 {
            let start = Start { pruned_revision: self.pin.revision(), from: self.from };
            return Ok(Some(match self.is_resumable {
                true => self.finish_chunk(START, &start.encode(&self.header)),
                false => self.finish_chunk(HEADER, &self.header.encode()),
            }));
        }
        let mut payload = vec![0; 4];
        let mut count = 0_u32;
        while count == 0 || payload.len() < self.chunk_bytes {
            let Some((key, value)) = self.next_row(machine)? else { break };
            for part in [&key[..], &value[..]] {
                let len = u32::try_from(part.len()).unwrap_or(u32::MAX);
                payload.extend_from_slice(&len.to_le_bytes());
            }
            payload.extend_from_slice(&key);
            payload.extend_from_slice(&value);
            count += 1;
            self.bytes_written += (key.len() + value.len()) as u64;
        }
        if count == 0 {
            self.done = true;
            let totals =
                [self.rows_written.to_le_bytes(), self.bytes_written.to_le_bytes()].concat();
            return Ok(Some(self.finish_chunk(TRAILER, &totals)));
        }
        self.rows_written += u64::from(count);
        payload[..4].copy_from_slice(&count.to_le_bytes());
        Ok(Some(self.finish_chunk(ROWS, &payload)))
    }

    fn finish_chunk(&mut self, kind: u8, payload: &[u8]) -> Vec<u8> {
        let chunk = encode_chunk(kind, self.sequence, payload);
        self.sequence += 1;
        chunk
    }

    fn next_row(&mut self, machine: &StateMachine) -> Result<Option<Row>, Error> {
        if let Some(row) = self.rows.pop_front() {
            return Ok(Some(row));
        }
        loop {
            let Some(block) = machine.history_block(self.from)? else { return Ok(None) };
            if block.last() < self.from || block.first().main > self.header.revision {
                return Ok(None);
            }
            let from = std::mem::replace(&mut self.from, next_rev(block.last()));
            if let Some(block) = self.trim_block(machine, &block, from)? {
                return Ok(Some((rev_key(HISTORY, block.first()), block.bytes().clone())));
            }
        }
    }

    /// Copies `block`, omitting changes that are already exported, newer than the snapshot, or
    /// pruned by the time that pruning has reached the pin.
    fn trim_block(
        &self,
        machine: &StateMachine,
        block: &Block,
        from: Rev,
    ) -> Result<Option<Block>, Error> {
        let (pinned, revision) = (self.pin.revision(), self.header.revision);
        let is_pruned = machine.pruned_revision() >= pinned || block.first().main > pinned;
        if is_pruned
            && from <= block.first()
            && block.last().main <= revision
            && machine.is_intact(block.first())
        {
            return Ok(Some(block.clone()));
        }
        let mut builder = BlockBuilder::default();
        for i in block.position(from)..block.len() {
            let change = block.change_at(i)?;
            let is_kept =
                !machine.is_dead(change.rev) && (is_pruned || machine.is_retained(&change, pinned));
            if change.rev.main <= revision && is_kept {
                builder.push(change);
            }
        }
        Ok(builder.take())
    }
}
