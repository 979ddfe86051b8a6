//! Snapshot export.

use std::{collections::VecDeque, sync::Arc};

use super::{CHUNK_BYTES_TARGET, HEADER, Header, ROWS, TRAILER, encode_chunk};
use crate::{
    Error,
    apply::StateMachine,
    history::{Block, BlockBuilder, next_rev},
    keys::{HISTORY, rev_key},
    types::Rev,
};

/// Key and value of an engine row.
type Row = (Vec<u8>, Vec<u8>);

/// A point-in-time view of a state machine. It blocks pruning of compacted history, so finish or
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
    pin: Arc<()>,
}

impl Export {
    pub(crate) fn new(header: Header, rows: impl IntoIterator<Item = Row>, pin: Arc<()>) -> Self {
        Self {
            header,
            rows: rows.into_iter().collect(),
            from: Rev::default(),
            sequence: 0,
            rows_written: 0,
            bytes_written: 0,
            done: false,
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
            return Ok(Some(self.finish_chunk(HEADER, &self.header.encode())));
        }
        let mut payload = vec![0; 4];
        let mut count = 0_u32;
        while payload.len() < CHUNK_BYTES_TARGET {
            let Some((key, value)) = self.next_row(machine)? else { break };
            for part in [&key, &value] {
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
                return Ok(Some((rev_key(HISTORY, block.first()), block.bytes().to_vec())));
            }
        }
    }

    /// Copies `block`, omitting changes that are already exported, newer than the snapshot, or
    /// dead.
    fn trim_block(
        &self,
        machine: &StateMachine,
        block: &Block,
        from: Rev,
    ) -> Result<Option<Block>, Error> {
        let mut builder = BlockBuilder::default();
        for i in block.position(from)..block.len() {
            let change = block.change_at(i)?;
            if change.rev.main <= self.header.revision && !machine.is_dead(change.rev) {
                builder.push(change);
            }
        }
        Ok(builder.take())
    }
}
