//! The outline of a history block: its changes without their values, which is all the index needs.
//!
//! ```text
//! size of the block | for each change: main - previous main | sub | value length | record length | record
//! ```
//! All numbers are varints. A record is that of the block, without the value. The digest that holds an
//! outline has the format version.

use super::{Block, ChangeRef};
use crate::{
    Error,
    keys::{put_varint, take_varint},
    types::Rev,
};

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Outline<'a> {
    /// Encoded size of the block.
    pub(crate) block_bytes: usize,
    /// Each change, and the length of its value. The change itself may lack the value.
    pub(crate) changes: Vec<(ChangeRef<'a>, usize)>,
}

impl Block {
    /// Returns the outline, with the values still in it.
    pub(crate) fn outline(&self) -> Result<Outline<'_>, Error> {
        let changes = (0..self.len()).map(|at| self.change_at(at).map(|it| (it, it.value.len())));
        Ok(Outline { block_bytes: self.bytes().len(), changes: changes.collect::<Result<_, _>>()? })
    }
}

impl<'a> Outline<'a> {
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        put_varint(out, self.block_bytes as u64);
        let (mut main, mut record) = (0, Vec::new());
        for &(change, value_len) in &self.changes {
            record.clear();
            ChangeRef { value: &[], ..change }.encode(&mut record);
            let delta = change.rev.main.wrapping_sub(std::mem::replace(&mut main, change.rev.main));
            let numbers = [
                delta.cast_unsigned(),
                change.rev.sub.into(),
                value_len as u64,
                record.len() as u64,
            ];
            numbers.into_iter().for_each(|number| put_varint(out, number));
            out.extend_from_slice(&record);
        }
    }

    pub(crate) fn decode(mut bytes: &'a [u8]) -> Option<Self> {
        let block_bytes = take_varint(&mut bytes)?.try_into().ok()?;
        let (mut changes, mut main) = (Vec::new(), 0_i64);
        while !bytes.is_empty() {
            let mut next = || take_varint(&mut bytes);
            main = main.wrapping_add_unsigned(next()?);
            let rev = Rev { main, sub: next()?.try_into().ok()? };
            let (value_len, record_len) = (next()?.try_into().ok()?, next()?.try_into().ok()?);
            changes.push((ChangeRef::decode(rev, bytes.split_off(..record_len)?)?, value_len));
        }
        Some(Self { block_bytes, changes })
    }
}
