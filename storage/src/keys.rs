//! Byte layout of engine keys, and the varints of history records.
//!
//! | key | value |
//! |---|---|
//! | `h` + main (u64 BE) + sub (u32 BE) | a history block, keyed by its first change |
//! | `d` + main (u64 BE) + sub (u32 BE) | the deletion vector of that block |
//! | `l` + lease id (i64, order-preserving BE) | a lease row |
//! | `a` + member id (u64 BE) + alarm number | empty: the alarm is raised |
//! | `n` + member id (u64 BE) | attributes of a member; for the highest ID, the cluster version |
//! | `u` + name | a user |
//! | `r` + name | a role |
//! | `q` + 0 + prefix, `q` + 1 + user name | a quota |
//! | `m` + name | singletons: format, applied state, compact revision, auth, v2 counters, remote members, promotions, migration, incomplete import |
//! | `s` + index (u64 BE) | a part of a migration step |
//! | `2` + path | a node of the v2 tree |
//! | `3` + index (u64 BE) | an event of the v2 tree |
//!
//! Integers are big-endian so that byte order matches numeric order. Each table has its own prefix
//! byte.

use crate::{
    Error,
    types::{LeaseId, Rev},
};

/// Table prefixes.
pub(crate) const HISTORY: u8 = b'h';
pub(crate) const DELETION_VECTOR: u8 = b'd';
pub(crate) const LEASE: u8 = b'l';
pub(crate) const ALARM: u8 = b'a';
pub(crate) const MEMBER: u8 = b'n';
pub(crate) const USER: u8 = b'u';
pub(crate) const ROLE: u8 = b'r';
pub(crate) const QUOTA: u8 = b'q';
pub(crate) const STAGED: u8 = b's';
pub(crate) const V2_NODE: u8 = b'2';
pub(crate) const V2_EVENT: u8 = b'3';

/// Keys of singleton rows.
pub(crate) const FORMAT_ROW: &[u8] = b"mformat";
pub(crate) const LAST_APPLIED_ROW: &[u8] = b"mmark";
pub(crate) const COMPACT_ROW: &[u8] = b"mcompact";
/// The revision up to which history may have been pruned, if it is below the compact revision.
pub(crate) const RELEASED_ROW: &[u8] = b"mreleased";
pub(crate) const AUTH_ROW: &[u8] = b"mauth";
pub(crate) const IMPORTING_ROW: &[u8] = b"mimporting";
pub(crate) const V2_ROW: &[u8] = b"mv2";
pub(crate) const PROMOTIONS_ROW: &[u8] = b"mpromotions";
pub(crate) const MIGRATION_ROW: &[u8] = b"mmigration";
pub(crate) const REMOTE_MEMBERS_ROW: &[u8] = b"mremote";

/// Returns the key of a row that belongs to one revision.
pub(crate) fn rev_key(table: u8, rev: Rev) -> Vec<u8> {
    let mut key = Vec::with_capacity(13);
    key.push(table);
    key.extend_from_slice(&rev.main.cast_unsigned().to_be_bytes());
    key.extend_from_slice(&rev.sub.to_be_bytes());
    key
}

/// Decodes a key built by [`rev_key`].
pub(crate) fn decode_rev_key(key: &[u8]) -> Result<Rev, Error> {
    let malformed = || corrupt("engine key", "malformed revision key");
    let body = key.get(1..).ok_or_else(malformed)?;
    let (main, sub) = body.split_at_checked(8).ok_or_else(malformed)?;
    Ok(Rev {
        main: u64::from_be_bytes(main.try_into().map_err(|_| malformed())?).cast_signed(),
        sub: u32::from_be_bytes(sub.try_into().map_err(|_| malformed())?),
    })
}

/// Returns the key of a lease row; negative IDs sort before positive ones.
pub(crate) fn lease_key(id: LeaseId) -> Vec<u8> {
    let mut key = Vec::with_capacity(9);
    key.push(LEASE);
    key.extend_from_slice(&(id.cast_unsigned() ^ (1 << 63)).to_be_bytes());
    key
}

/// Decodes a key built by [`lease_key`].
pub(crate) fn decode_lease_key(key: &[u8]) -> Result<LeaseId, Error> {
    let id = decode_u64_key(key)?;
    Ok((id ^ (1 << 63)).cast_signed())
}

/// Returns the key of a member's attributes.
pub(crate) fn member_key(member_id: u64) -> Vec<u8> {
    let mut key = Vec::with_capacity(9);
    key.push(MEMBER);
    key.extend_from_slice(&member_id.to_be_bytes());
    key
}

/// Returns the key of a raised alarm.
pub(crate) fn alarm_key(member_id: u64, alarm: u8) -> Vec<u8> {
    let mut key = Vec::with_capacity(10);
    key.push(ALARM);
    key.extend_from_slice(&member_id.to_be_bytes());
    key.push(alarm);
    key
}

pub(crate) fn user_key(name: &str) -> Vec<u8> {
    [&[USER], name.as_bytes()].concat()
}

pub(crate) fn role_key(name: &str) -> Vec<u8> {
    [&[ROLE], name.as_bytes()].concat()
}

/// Key of a v2 node. A directory sorts before its children.
pub(crate) fn v2_node_key(path: &[u8]) -> Vec<u8> {
    [&[V2_NODE][..], path].concat()
}

pub(crate) fn v2_event_key(index: u64) -> Vec<u8> {
    [&[V2_EVENT][..], &index.to_be_bytes()].concat()
}

/// Decodes the integer that follows the table prefix.
pub(crate) fn decode_u64_key(key: &[u8]) -> Result<u64, Error> {
    key.get(1..9)
        .and_then(|body| body.try_into().ok())
        .map(u64::from_be_bytes)
        .ok_or_else(|| corrupt("engine key", "key is too short"))
}

/// Appends `value` as an LEB128 varint.
pub(crate) fn put_varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push((value & 0x7f) as u8 | 0x80);
        value >>= 7;
    }
    out.push((value & 0x7f) as u8);
}

/// Consumes a varint from the front of `bytes`.
pub(crate) fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut value = 0_u64;
    for shift in (0..64).step_by(7) {
        let (&byte, rest) = bytes.split_first()?;
        *bytes = rest;
        let group = u64::from(byte & 0x7f);
        if shift == 63 && group > 1 {
            return None;
        }
        value |= group << shift;
        if byte & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}

/// Creates an [`Error::Corrupt`].
pub(crate) fn corrupt(subject: impl Into<String>, detail: impl Into<String>) -> Error {
    Error::Corrupt { subject: subject.into(), detail: detail.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn byte_order_of_keys_is_numeric_order() {
        let revs = [(1, 0), (1, 1), (2, 0), (255, 7), (256, 0), (i64::MAX, u32::MAX)];
        let keys: Vec<_> =
            revs.iter().map(|&(main, sub)| rev_key(HISTORY, Rev { main, sub })).collect();
        assert!(keys.is_sorted());
        for (&(main, sub), key) in revs.iter().zip(&keys) {
            assert_eq!(decode_rev_key(key).unwrap(), Rev { main, sub });
        }
        let ids = [i64::MIN, -1, 1, 77, i64::MAX];
        let keys: Vec<_> = ids.iter().map(|&id| lease_key(id)).collect();
        assert!(keys.is_sorted());
        for (&id, key) in ids.iter().zip(&keys) {
            assert_eq!(decode_lease_key(key).unwrap(), id);
        }
    }

    #[test]
    fn varints_round_trip_and_reject_overflow() {
        for value in [0, 1, 127, 128, 300, u64::from(u32::MAX), u64::MAX] {
            let mut out = Vec::new();
            put_varint(&mut out, value);
            let mut rest = &out[..];
            assert_eq!(take_varint(&mut rest), Some(value));
            assert!(rest.is_empty());
            assert_eq!(take_varint(&mut &out[..out.len() - 1]), None);
        }
        assert_eq!(take_varint(&mut &[0xff; 11][..]), None);
    }
}
