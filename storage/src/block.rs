//! A history block: many individually readable changes stored as one engine value.
//!
//! ```text
//! format u8 | crc32c of the rest u32 | count u32 | main of the first u64      (little endian)
//! count x (main - first main u32 | sub u32 | offset of the record u32)
//! records: flags u8 | key length varint | key
//!          and for a put: version varint | main - create varint | lease i64 if flagged | value
//! ```
//! A record ends where the next one starts, so the value length is implicit.

use bytes::Bytes;

use crate::{
    Error, KeyValue, LeaseId, Revision,
    keys::{corrupt, put_varint, take_varint},
    types::Rev,
};

/// Maximum number of changes per block.
pub(crate) const CHANGES_MAX: usize = 256;
/// Size of the records at which a block is full. Reading one old change loads its whole block, so
/// larger blocks make writes cheaper and historical point reads more expensive.
pub(crate) const RECORDS_BYTES_TARGET: usize = 7 << 10;
/// Buffer capacity retained between blocks. The last change of a block can overshoot the target.
const RECORDS_CAPACITY: usize = 2 * RECORDS_BYTES_TARGET;

/// A change of at least this size gets its own block. Its space can then be reclaimed
/// independently, and the changes within a block stay similar in size.
const LARGE_BYTES: usize = 2 << 10;

const FORMAT: u8 = 1;
const CRC_OFFSET: usize = 1;
const COUNT_OFFSET: usize = 5;
const MAIN_OFFSET: usize = 9;
const HEADER_BYTES: usize = 17;
const ENTRY_BYTES: usize = 12;

const TOMBSTONE: u8 = 1;
const LEASED: u8 = 2;

/// A borrowed change. For a tombstone, only `rev` and `key` are set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ChangeRef<'a> {
    pub(crate) rev: Rev,
    pub(crate) tombstone: bool,
    pub(crate) key: &'a [u8],
    pub(crate) value: &'a [u8],
    pub(crate) create_revision: Revision,
    pub(crate) version: i64,
    pub(crate) lease: LeaseId,
}

impl ChangeRef<'_> {
    /// Returns an owned copy.
    pub(crate) fn to_key_value(self) -> KeyValue {
        KeyValue {
            key: Bytes::copy_from_slice(self.key),
            value: Bytes::copy_from_slice(self.value),
            create_revision: self.create_revision,
            mod_revision: self.rev.main,
            version: self.version,
            lease: self.lease,
        }
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let leased = if self.lease == 0 { 0 } else { LEASED };
        out.push(if self.tombstone { TOMBSTONE } else { leased });
        put_varint(out, self.key.len() as u64);
        out.extend_from_slice(self.key);
        if self.tombstone {
            return;
        }
        put_varint(out, self.version.cast_unsigned());
        put_varint(out, self.rev.main.wrapping_sub(self.create_revision).cast_unsigned());
        if self.lease != 0 {
            out.extend_from_slice(&self.lease.to_le_bytes());
        }
        out.extend_from_slice(self.value);
    }

    pub(crate) fn decode(rev: Rev, mut bytes: &[u8]) -> Option<ChangeRef<'_>> {
        let (&flags, rest) = bytes.split_first()?;
        bytes = rest;
        let key_len = usize::try_from(take_varint(&mut bytes)?).ok()?;
        let (key, rest) = bytes.split_at_checked(key_len)?;
        bytes = rest;
        if flags & TOMBSTONE != 0 {
            return Some(ChangeRef { rev, tombstone: true, key, ..ChangeRef::default() });
        }
        let version = take_varint(&mut bytes)?.cast_signed();
        let create_revision = rev.main.wrapping_sub(take_varint(&mut bytes)?.cast_signed());
        let mut lease = 0;
        if flags & LEASED != 0 {
            let (id, rest) = bytes.split_first_chunk::<8>()?;
            lease = i64::from_le_bytes(*id);
            bytes = rest;
        }
        Some(ChangeRef {
            rev,
            tombstone: false,
            key,
            value: bytes,
            create_revision,
            version,
            lease,
        })
    }
}

/// Changes collected for the next block.
#[derive(Debug, Default)]
pub(crate) struct Builder {
    entries: Vec<(Rev, u32)>,
    records: Vec<u8>,
}

impl Builder {
    /// Appends a change and returns its encoded size. Revisions must be increasing.
    pub(crate) fn push(&mut self, change: ChangeRef<'_>) -> u64 {
        if self.entries.is_empty() {
            self.entries.reserve_exact(CHANGES_MAX);
            self.records.reserve(RECORDS_CAPACITY);
        }
        let offset = self.records.len();
        // A full block is sealed before the next push, so offsets stay far below 4 GiB.
        self.entries.push((change.rev, u32::try_from(offset).unwrap_or(u32::MAX)));
        change.encode(&mut self.records);
        (self.records.len() - offset + ENTRY_BYTES) as u64
    }

    pub(crate) fn is_full(&self) -> bool {
        self.entries.len() >= CHANGES_MAX
            || self.records.len() >= RECORDS_BYTES_TARGET
            || self.entries.len() == 1 && self.records.len() >= LARGE_BYTES
    }

    /// Returns true if `change` needs a new block: this one is full, the change is large, or its
    /// revision delta overflows.
    pub(crate) fn must_seal_before(&self, change: &ChangeRef<'_>) -> bool {
        let Some(first) = self.first() else { return false };
        self.is_full()
            || change.key.len() + change.value.len() >= LARGE_BYTES
            || u32::try_from(change.rev.main - first.main).is_err()
    }

    pub(crate) fn bytes(&self) -> u64 {
        (self.records.len() + self.entries.len() * ENTRY_BYTES) as u64
    }

    pub(crate) fn first(&self) -> Option<Rev> {
        self.entries.first().map(|entry| entry.0)
    }

    pub(crate) fn covers(&self, rev: Rev) -> bool {
        self.first().is_some_and(|first| first <= rev)
    }

    /// Returns the change at exactly `rev`.
    pub(crate) fn get(&self, rev: Rev) -> Option<ChangeRef<'_>> {
        let index = self.entries.binary_search_by_key(&rev, |entry| entry.0).ok()?;
        self.change_at(index)
    }

    fn change_at(&self, index: usize) -> Option<ChangeRef<'_>> {
        let (rev, start) = *self.entries.get(index)?;
        let end = self.entries.get(index + 1).map_or(self.records.len(), |next| next.1 as usize);
        ChangeRef::decode(rev, self.records.get(start as usize..end)?)
    }

    /// Returns the position of the first change at or after `rev`.
    pub(crate) fn position(&self, rev: Rev) -> usize {
        self.entries.partition_point(|entry| entry.0 < rev)
    }

    /// Iterates over the changes starting at `index`.
    pub(crate) fn changes(&self, index: usize) -> impl Iterator<Item = ChangeRef<'_>> {
        (index..self.entries.len()).filter_map(|index| self.change_at(index))
    }

    /// Builds the block and resets the builder. Returns `None` if it is empty.
    pub(crate) fn take(&mut self) -> Option<Block> {
        let block = self.block();
        self.entries.clear();
        self.records.clear();
        self.records.shrink_to(RECORDS_CAPACITY);
        block
    }

    fn block(&self) -> Option<Block> {
        let first = self.first()?;
        let last = self.entries.last()?.0;
        let count = self.entries.len();
        let mut bytes = Vec::with_capacity(HEADER_BYTES + count * ENTRY_BYTES + self.records.len());
        bytes.push(FORMAT);
        bytes.extend_from_slice(&[0; 4]);
        bytes.extend_from_slice(&u32::try_from(count).ok()?.to_le_bytes());
        bytes.extend_from_slice(&first.main.to_le_bytes());
        for (rev, offset) in &self.entries {
            let delta = u32::try_from(rev.main - first.main).ok()?;
            bytes.extend_from_slice(&delta.to_le_bytes());
            bytes.extend_from_slice(&rev.sub.to_le_bytes());
            bytes.extend_from_slice(&offset.to_le_bytes());
        }
        bytes.extend_from_slice(&self.records);
        let crc = crc32c::crc32c(&bytes[COUNT_OFFSET..]);
        bytes[CRC_OFFSET..COUNT_OFFSET].copy_from_slice(&crc.to_le_bytes());
        Some(Block { bytes: Bytes::from(bytes), count, first, last })
    }
}

/// A sealed block.
#[derive(Clone, Debug)]
pub(crate) struct Block {
    bytes: Bytes,
    count: usize,
    first: Rev,
    last: Rev,
}

impl Block {
    /// Decodes a block, verifying its checksum and that its first change is `first`.
    ///
    /// # Errors
    /// [`Error::Corrupt`].
    pub(crate) fn decode(first: Rev, bytes: Bytes) -> Result<Self, Error> {
        let corrupt_block =
            |detail: &str| corrupt(format!("history block {}.{}", first.main, first.sub), detail);
        let header: &[u8; HEADER_BYTES] =
            bytes.first_chunk().ok_or_else(|| corrupt_block("truncated header"))?;
        if header[0] != FORMAT {
            return Err(corrupt_block(&format!("unknown format {}", header[0])));
        }
        let crc = u32_at(&bytes, CRC_OFFSET).unwrap_or_default();
        if crc32c::crc32c(&bytes[COUNT_OFFSET..]) != crc {
            return Err(corrupt_block("checksum mismatch"));
        }
        let count = u32_at(&bytes, COUNT_OFFSET).unwrap_or_default() as usize;
        let count_max = bytes.len().saturating_sub(HEADER_BYTES) / ENTRY_BYTES;
        if count == 0 || count > count_max {
            return Err(corrupt_block("invalid change count"));
        }
        let mut block = Self { bytes, count, first, last: first };
        let actual = block.rev(0).ok_or_else(|| corrupt_block("invalid first revision"))?;
        if actual != first {
            return Err(corrupt_block("key does not match the first revision"));
        }
        block.last = block.rev(count - 1).ok_or_else(|| corrupt_block("invalid last revision"))?;
        Ok(block)
    }

    pub(crate) fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    pub(crate) fn len(&self) -> usize {
        self.count
    }

    pub(crate) fn first(&self) -> Rev {
        self.first
    }

    pub(crate) fn last(&self) -> Rev {
        self.last
    }

    pub(crate) fn covers(&self, rev: Rev) -> bool {
        self.first <= rev && rev <= self.last
    }

    pub(crate) fn rev(&self, index: usize) -> Option<Rev> {
        let entry = HEADER_BYTES + index * ENTRY_BYTES;
        let base = i64::from_le_bytes(*self.bytes.get(MAIN_OFFSET..)?.first_chunk()?);
        let main = base.checked_add(i64::from(u32_at(&self.bytes, entry)?))?;
        Some(Rev { main, sub: u32_at(&self.bytes, entry + 4)? })
    }

    /// Returns the byte range of the record at `index`.
    fn span(&self, index: usize) -> Option<(usize, usize)> {
        let records = HEADER_BYTES + self.count * ENTRY_BYTES;
        let offset = |index: usize| u32_at(&self.bytes, HEADER_BYTES + index * ENTRY_BYTES + 8);
        let start = records.checked_add(offset(index)? as usize)?;
        let end = if index + 1 < self.count {
            records.checked_add(offset(index + 1)? as usize)?
        } else {
            self.bytes.len()
        };
        (start <= end && end <= self.bytes.len()).then_some((start, end))
    }

    /// Returns the change at `index`.
    pub(crate) fn change_at(&self, index: usize) -> Result<ChangeRef<'_>, Error> {
        let decode = || {
            let rev = self.rev(index)?;
            let (start, end) = self.span(index)?;
            ChangeRef::decode(rev, &self.bytes[start..end])
        };
        decode().ok_or_else(|| {
            let first = self.first;
            corrupt(format!("history block {}.{}", first.main, first.sub), "a record is malformed")
        })
    }

    /// Returns the position of the first change at or after `rev`.
    pub(crate) fn position(&self, rev: Rev) -> usize {
        let (mut low, mut high) = (0, self.count);
        while low < high {
            let middle = usize::midpoint(low, high);
            if self.rev(middle).is_some_and(|actual| actual < rev) {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        low
    }

    /// Returns the change at exactly `rev`.
    pub(crate) fn get(&self, rev: Rev) -> Result<Option<ChangeRef<'_>>, Error> {
        let index = self.position(rev);
        if index >= self.count || self.rev(index) != Some(rev) {
            return Ok(None);
        }
        self.change_at(index).map(Some)
    }

    /// Converts a change from this block to a [`KeyValue`] without copying.
    pub(crate) fn key_value(&self, change: ChangeRef<'_>) -> KeyValue {
        let share = |slice: &[u8]| {
            if slice.is_empty() { Bytes::new() } else { self.bytes.slice_ref(slice) }
        };
        KeyValue {
            key: share(change.key),
            value: share(change.value),
            create_revision: change.create_revision,
            mod_revision: change.rev.main,
            version: change.version,
            lease: change.lease,
        }
    }
}

fn u32_at(bytes: &[u8], offset: usize) -> Option<u32> {
    Some(u32::from_le_bytes(*bytes.get(offset..)?.first_chunk()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn changes() -> Vec<ChangeRef<'static>> {
        let put = ChangeRef {
            rev: Rev { main: 7, sub: 0 },
            key: b"a",
            value: b"value",
            create_revision: 3,
            version: 4,
            ..ChangeRef::default()
        };
        vec![
            put,
            ChangeRef { rev: Rev { main: 7, sub: 1 }, key: b"b", value: b"", lease: -5, ..put },
            ChangeRef {
                rev: Rev { main: 8, sub: 0 },
                tombstone: true,
                key: b"a",
                ..ChangeRef::default()
            },
            ChangeRef { rev: Rev { main: 900, sub: 2 }, key: b"", value: &[9; 300], ..put },
        ]
    }

    fn build() -> Block {
        let mut builder = Builder::default();
        for change in changes() {
            builder.push(change);
        }
        for change in changes() {
            assert_eq!(builder.get(change.rev), Some(change));
        }
        builder.take().unwrap()
    }

    #[test]
    fn reads_changes_by_index_and_revision() {
        let built = build();
        let block = Block::decode(built.first(), built.bytes().clone()).unwrap();
        assert_eq!((block.len(), block.last()), (4, Rev { main: 900, sub: 2 }));
        for (index, change) in changes().into_iter().enumerate() {
            assert_eq!(block.change_at(index).unwrap(), change);
            assert_eq!(block.get(change.rev).unwrap(), Some(change));
        }
        assert_eq!(block.get(Rev { main: 8, sub: 1 }).unwrap(), None);
        assert_eq!(block.position(Rev { main: 8, sub: 1 }), 3);
        assert_eq!(block.get(Rev { main: 901, sub: 0 }).unwrap(), None);
    }

    #[test]
    fn detects_bit_flips_and_truncation() {
        let block = build();
        let bytes = block.bytes().to_vec();
        for index in 0..bytes.len() {
            let mut flipped = bytes.clone();
            flipped[index] ^= 1;
            assert!(Block::decode(block.first(), flipped.into()).is_err(), "byte {index}");
            assert!(
                Block::decode(block.first(), bytes[..index].to_vec().into()).is_err(),
                "length {index}"
            );
        }
        assert!(Block::decode(Rev { main: 1, sub: 0 }, bytes.into()).is_err());
    }
}
