//! Encoding of a write batch as a log entry.
//!
//! ```text
//! format u8 | generation | count | count times: key length | key | 0, or value length + 1 and
//! crc32c u32 | values ``` Numbers without a type are varints. Values are concatenated at the end
//! so that each can be read and verified individually.

use bytes::Bytes;

use crate::keys::{put_varint, take_varint};

const FORMAT: u8 = 1;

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
    /// Generation of the keyspace that the batch changes.
    pub(super) generation: u64,
    /// Unique keys, with the extents of their new values.
    pub(super) changes: Vec<(&'a [u8], Option<Extent>)>,
}

/// Returns the encoded header and the extent of each value. The values must follow the header in
/// the order of `changes`. Returns `None` if the entry would exceed 4 GiB.
pub(super) fn encode(
    generation: u64,
    changes: &[Change],
) -> Option<(Vec<u8>, Vec<Option<Extent>>)> {
    let mut header = vec![FORMAT];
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

/// Decodes a batch from the payload of a log entry.
pub(super) fn decode(payload: &[u8]) -> Result<Batch<'_>, String> {
    parse(payload).ok_or_else(|| "malformed write batch".to_owned())
}

fn parse(payload: &[u8]) -> Option<Batch<'_>> {
    let (&FORMAT, mut rest) = payload.split_first()? else { return None };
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
    if rest.len() != values_len as usize {
        return None;
    }
    let start = u32::try_from(payload.len() - rest.len()).ok()?;
    start.checked_add(values_len)?;
    for extent in changes.iter_mut().filter_map(|(_, extent)| extent.as_mut()) {
        extent.offset += start;
    }
    Some(Batch { generation, changes })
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
        let (header, extents) = encode(9, &changes).unwrap();
        let values = changes.iter().flat_map(|(_, value)| value.iter().flatten().copied());
        let payload: Vec<u8> = header.into_iter().chain(values).collect();
        let batch = decode(&payload).unwrap();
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
            assert!(decode(&payload[..end]).is_err(), "truncated at {end}");
        }
        let longer = [&payload[..], b"x"].concat();
        assert!(decode(&longer).is_err());
    }

    #[test]
    fn encoding_is_stable() {
        let changes = [(b"k".to_vec(), Some(Bytes::from_static(b"v"))), (b"x".to_vec(), None)];
        let (header, _) = encode(300, &changes).unwrap();
        assert_eq!(header, [1, 0xac, 2, 2, 1, b'k', 2, 0xb4, 0xe0, 0x44, 5, 1, b'x', 0]);
    }
}
