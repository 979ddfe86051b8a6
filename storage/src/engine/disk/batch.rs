//! Encoding of a write batch as a log entry.
//!
//! ```text
//! format u8 | generation | count | count times: key length | key | 0, or value length + 1 and
//! crc32c u32 | values
//! ```
//! Numbers without a type are varints. Values are concatenated at the end so that each can be read
//! and verified individually. The format byte is a [`Part`].

use bytes::Bytes;

use crate::keys::{put_varint, take_varint};

/// Upper bound of the header bytes per entry, and per change apart from its key.
const OVERHEAD_BYTES: usize = 24;

/// The position of an entry in its batch. A batch takes effect with its `Whole` or `Last` entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Part {
    Whole = 1,
    First = 2,
    Middle = 3,
    Last = 4,
}

/// Divides `changes` into log entries: one if they fit in `entry_bytes_max`, or else parts of about
/// `part_bytes`.
pub(super) fn split(
    changes: &[Change],
    entry_bytes_max: usize,
    part_bytes: usize,
) -> Vec<(Part, &[Change])> {
    let size =
        |(key, value): &Change| OVERHEAD_BYTES + key.len() + value.as_ref().map_or(0, Bytes::len);
    if OVERHEAD_BYTES + changes.iter().map(size).sum::<usize>() <= entry_bytes_max {
        return vec![(Part::Whole, changes)];
    }
    let mut parts = Vec::new();
    let (mut start, mut bytes) = (0, 0);
    for (i, change) in changes.iter().enumerate() {
        if i > start && bytes + size(change) > part_bytes {
            parts.push((if start == 0 { Part::First } else { Part::Middle }, &changes[start..i]));
            (start, bytes) = (i, 0);
        }
        bytes += size(change);
    }
    parts.push((if start == 0 { Part::Whole } else { Part::Last }, &changes[start..]));
    parts
}

/// A key and its new value, or `None` for a delete.
pub(super) type Change = (Vec<u8>, Option<Bytes>);

/// The position and checksum of a value within the entry's payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Extent {
    pub(super) offset: u32,
    pub(super) len: u32,
    pub(super) crc: u32,
}

/// The decoded header of a batch.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Batch<'a> {
    pub(super) part: Part,
    /// Generation of the keyspace that the batch changes.
    pub(super) generation: u64,
    /// Unique keys, with the extents of their new values.
    pub(super) changes: Vec<(&'a [u8], Option<Extent>)>,
    pub(super) header_bytes: usize,
    /// Size of the header and the values.
    bytes: usize,
}

/// Returns the encoded header and the extent of each value. The values must follow the header in
/// the order of `changes`. Returns `None` if the entry would exceed 4 GiB.
pub(super) fn encode(
    part: Part,
    generation: u64,
    changes: &[Change],
) -> Option<(Vec<u8>, Vec<Option<Extent>>)> {
    let mut header = vec![part as u8];
    put_varint(&mut header, generation);
    put_varint(&mut header, changes.len() as u64);
    let mut extents = Vec::with_capacity(changes.len());
    let mut offset = 0;
    for (key, value) in changes {
        put_varint(&mut header, key.len() as u64);
        header.extend_from_slice(key);
        let Some(value) = value else {
            header.push(0);
            extents.push(None);
            continue;
        };
        put_varint(&mut header, value.len() as u64 + 1);
        let crc = crc32c::crc32c(value);
        header.extend_from_slice(&crc.to_le_bytes());
        let len = u32::try_from(value.len()).ok()?;
        extents.push(Some(Extent { offset, len, crc }));
        offset = offset.checked_add(len)?;
    }
    let start = u32::try_from(header.len()).ok()?;
    offset.checked_add(start)?;
    for extent in extents.iter_mut().flatten() {
        extent.offset += start;
    }
    Some((header, extents))
}

/// Decodes the batch of a log entry of `bytes` bytes. `payload` need only have the header.
pub(super) fn decode(payload: &[u8], bytes: usize) -> Result<Batch<'_>, String> {
    let batch = decode_header(payload).filter(|batch| batch.bytes == bytes);
    batch.ok_or_else(|| "malformed write batch".to_owned())
}

pub(super) fn decode_header(payload: &[u8]) -> Option<Batch<'_>> {
    let (&format, mut rest) = payload.split_first()?;
    let parts = [Part::Whole, Part::First, Part::Middle, Part::Last];
    let part = parts.into_iter().find(|&part| part as u8 == format)?;
    let generation = take_varint(&mut rest)?;
    let count = take_varint(&mut rest)?;
    let mut changes = Vec::new();
    let mut values_len = 0_u32;
    for _ in 0..count {
        let key_len = usize::try_from(take_varint(&mut rest)?).ok()?;
        let (key, tail) = rest.split_at_checked(key_len)?;
        rest = tail;
        let Some(len) = take_varint(&mut rest)?.checked_sub(1) else {
            changes.push((key, None));
            continue;
        };
        let (crc, tail) = rest.split_first_chunk::<4>()?;
        rest = tail;
        let len = u32::try_from(len).ok()?;
        changes
            .push((key, Some(Extent { offset: values_len, len, crc: u32::from_le_bytes(*crc) })));
        values_len = values_len.checked_add(len)?;
    }
    let start = u32::try_from(payload.len() - rest.len()).ok()?;
    let bytes = start.checked_add(values_len)? as usize;
    for extent in changes.iter_mut().filter_map(|(_, extent)| extent.as_mut()) {
        extent.offset += start;
    }
    Some(Batch { part, generation, changes, header_bytes: start as usize, bytes })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_round_trips() {
        let changes: Vec<Change> = vec![
            (b"a".to_vec(), Some(Bytes::from_static(b"one"))),
            (b"bb".to_vec(), None),
            (vec![], Some(Bytes::new())),
            (b"c".to_vec(), Some(vec![7; 300].into())),
        ];
        let (header, extents) = encode(Part::Whole, 9, &changes).unwrap();
        let values = changes.iter().flat_map(|(_, value)| value.iter().flatten().copied());
        let payload: Vec<u8> = header.into_iter().chain(values).collect();
        let batch = decode(&payload, payload.len()).unwrap();
        assert_eq!(batch.generation, 9);
        for (((key, value), (decoded, extent)), expected) in
            changes.iter().zip(&batch.changes).zip(extents)
        {
            assert_eq!((&key[..], *extent), (*decoded, expected));
            let decoded =
                extent.map(|extent| &payload[extent.offset as usize..][..extent.len as usize]);
            assert_eq!(decoded, value.as_deref());
            assert_eq!(extent.map(|extent| extent.crc), value.as_deref().map(crc32c::crc32c));
        }
        for end in 0..payload.len() {
            assert!(decode(&payload[..end], end).is_err(), "truncated at {end}");
        }
        let longer = [&payload[..], b"x"].concat();
        assert!(decode(&longer, longer.len()).is_err());
    }

    #[test]
    fn splits_only_batches_that_exceed_an_entry() {
        let change = |len: usize| (vec![], Some(Bytes::from(vec![0; len])));
        let changes = [10, 10, 500, 10].map(change);
        let shape = |changes, entry_bytes_max| -> Vec<(Part, usize)> {
            let parts = split(changes, entry_bytes_max, 100);
            parts.into_iter().map(|(part, changes)| (part, changes.len())).collect()
        };
        assert_eq!(shape(&changes[..], 1000), [(Part::Whole, 4)]);
        assert_eq!(
            shape(&changes[..], 600),
            [(Part::First, 2), (Part::Middle, 1), (Part::Last, 1)]
        );
        assert_eq!(shape(&changes[2..3], 100), [(Part::Whole, 1)]);
    }

    #[test]
    fn encoding_is_stable() {
        let changes = [(b"k".to_vec(), Some(Bytes::from_static(b"v"))), (b"x".to_vec(), None)];
        let (header, _) = encode(Part::Whole, 300, &changes).unwrap();
        assert_eq!(header, [1, 0xac, 2, 2, 1, b'k', 2, 0xb4, 0xe0, 0x44, 5, 1, b'x', 0]);
    }
}
