//! Reads the live keys of a file in key order, without importing it.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::{
    KeyValue,
    bbolt::{Error, Reader, Source},
    etcd_wire::{bucket, decode_change},
};

/// Memory counted per pair, in addition to its key and value.
const PAIR_OVERHEAD_BYTES: usize = 256;

/// Returns the first live pairs of `start..end` in key order, and the key at which to continue.
/// An `end` of `\0` is unbounded.
///
/// Cost: the file is in revision order, so each call reads all of it. Memory: about `bytes_max`.
///
/// # Errors
/// Returns [`Error`] if the file is corrupt or not an etcd backend.
pub fn read_pairs<S: Source>(
    reader: &Reader<S>,
    start: &[u8],
    end: &[u8],
    bytes_max: usize,
) -> Result<(Vec<KeyValue>, Option<Bytes>), Error> {
    let size = |pair: &KeyValue| pair.key.len() + pair.value.len() + PAIR_OVERHEAD_BYTES;
    let mut pairs = BTreeMap::<Bytes, KeyValue>::new();
    let (mut bytes, mut next) = (0, None::<Bytes>);
    let has_keys = reader.pairs(bucket::KEY, |key, value| {
        let change = decode_change(key, value);
        let change = change.ok_or_else(|| Error::NotEtcd("a change is malformed".into()))?;
        let is_past_end = end != b"\0" && change.key >= end
            || next.as_ref().is_some_and(|next| change.key >= &next[..]);
        if change.key.is_empty() || change.key < start || is_past_end {
            return Ok(true);
        }
        bytes -= pairs.remove(change.key).as_ref().map_or(0, size);
        if !change.tombstone {
            let pair = KeyValue {
                key: Bytes::copy_from_slice(change.key),
                value: Bytes::copy_from_slice(change.value),
                create_revision: change.create_revision,
                mod_revision: change.rev.main,
                version: change.version,
                lease: change.lease,
            };
            bytes += size(&pair);
            pairs.insert(pair.key.clone(), pair);
        }
        // One pair always stays, so that `next` is past `start`.
        while bytes > bytes_max && pairs.len() > 1 {
            let Some((key, pair)) = pairs.pop_last() else { break };
            (bytes, next) = (bytes - size(&pair), Some(key));
        }
        Ok::<_, Error>(true)
    })?;
    if !has_keys {
        return Err(Error::NotEtcd("missing bucket `key`".into()));
    }
    Ok((pairs.into_values().collect(), next))
}
