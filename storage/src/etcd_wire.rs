//! Minimal protobuf encoding for the messages in an etcd backend.

pub(crate) mod auth;

use crate::{
    history::ChangeRef,
    keys::{put_varint, take_varint},
    types::Rev,
};

/// Bucket names, in sorted order.
pub(crate) mod bucket {
    pub(crate) const ALARM: &[u8] = b"alarm";
    pub(crate) const AUTH: &[u8] = b"auth";
    pub(crate) const AUTH_ROLES: &[u8] = b"authRoles";
    pub(crate) const AUTH_USERS: &[u8] = b"authUsers";
    pub(crate) const CLUSTER: &[u8] = b"cluster";
    pub(crate) const KEY: &[u8] = b"key";
    pub(crate) const LEASE: &[u8] = b"lease";
    pub(crate) const MEMBERS: &[u8] = b"members";
    pub(crate) const MEMBERS_REMOVED: &[u8] = b"members_removed";
    pub(crate) const META: &[u8] = b"meta";
    pub(crate) const TRIPOD: &[u8] = b"tripod";
    pub(crate) const TRIPOD_QUOTAS: &[u8] = b"tripodQuotas";
    pub(crate) const TRIPOD_V2: &[u8] = b"tripodV2";
}

/// Size of a revision key without the tombstone suffix.
pub(crate) const REV_BYTES: usize = 17;
/// Suffix of the revision key of a delete.
const TOMBSTONE: u8 = b't';

const VARINT: u64 = 0;
const FIXED64: u64 = 1;
const BYTES: u64 = 2;
const FIXED32: u64 = 5;

/// Appends a varint field unless it is zero.
pub(crate) fn put_number(out: &mut Vec<u8>, field: u64, value: i64) {
    if value != 0 {
        put_varint(out, field << 3 | VARINT);
        put_varint(out, value.cast_unsigned());
    }
}

/// Appends a length-delimited field unless it is empty.
pub(crate) fn put_bytes(out: &mut Vec<u8>, field: u64, value: &[u8]) {
    if !value.is_empty() {
        put_varint(out, field << 3 | BYTES);
        put_varint(out, value.len() as u64);
        out.extend_from_slice(value);
    }
}

/// One field of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Value<'a> {
    Number(i64),
    Bytes(&'a [u8]),
    /// A wire type that these messages do not use.
    Other,
}

/// Consumes the next field and returns its number and value, or `None` if it is malformed.
fn take_field<'a>(rest: &mut &'a [u8]) -> Option<(u64, Value<'a>)> {
    let tag = take_varint(rest)?;
    let skip_fixed = |rest: &mut &'a [u8], len: usize| {
        let (_, tail) = rest.split_at_checked(len)?;
        *rest = tail;
        Some(Value::Other)
    };
    let value = match tag & 7 {
        VARINT => Value::Number(take_varint(rest)?.cast_signed()),
        BYTES => {
            let len = usize::try_from(take_varint(rest)?).ok()?;
            let (bytes, tail) = rest.split_at_checked(len)?;
            *rest = tail;
            Value::Bytes(bytes)
        }
        FIXED64 => skip_fixed(rest, 8)?,
        FIXED32 => skip_fixed(rest, 4)?,
        _ => return None,
    };
    Some((tag >> 3, value))
}

/// Visits the fields of a message. Returns `None` if it is malformed.
pub(crate) fn for_each_field<'a>(
    mut message: &'a [u8],
    mut visit: impl FnMut(u64, Value<'a>) -> Option<()>,
) -> Option<()> {
    while !message.is_empty() {
        let (field, value) = take_field(&mut message)?;
        visit(field, value)?;
    }
    Some(())
}

/// Appends a revision key of the `key` bucket.
pub(crate) fn put_rev_key(out: &mut Vec<u8>, rev: Rev, tombstone: bool) {
    out.extend_from_slice(&rev.main.to_be_bytes());
    out.push(b'_');
    out.extend_from_slice(&i64::from(rev.sub).to_be_bytes());
    if tombstone {
        out.push(TOMBSTONE);
    }
}

/// Decodes a revision key into the revision and the tombstone flag.
pub(crate) fn decode_rev_key(key: &[u8]) -> Option<(Rev, bool)> {
    let (rev, suffix) = key.split_first_chunk::<REV_BYTES>()?;
    let tombstone = match suffix {
        [] => false,
        [TOMBSTONE] => true,
        _ => return None,
    };
    let main = i64::from_be_bytes(*rev.first_chunk()?);
    let sub = i64::from_be_bytes(*rev.last_chunk()?);
    let sub = u32::try_from(sub).ok().filter(|&sub| sub < 1 << 31)?;
    (rev[8] == b'_' && main >= 0).then_some((Rev { main, sub }, tombstone))
}

/// Appends a change as an `mvccpb.KeyValue`. A tombstone has only the key.
pub(crate) fn put_change(out: &mut Vec<u8>, change: &ChangeRef<'_>) {
    put_bytes(out, 1, change.key);
    if change.tombstone {
        return;
    }
    put_number(out, 2, change.create_revision);
    put_number(out, 3, change.rev.main);
    put_number(out, 4, change.version);
    put_bytes(out, 5, change.value);
    put_number(out, 6, change.lease);
}

/// Decodes a pair of the `key` bucket. Returns `None` if it is malformed.
pub(crate) fn decode_change<'a>(key: &[u8], value: &'a [u8]) -> Option<ChangeRef<'a>> {
    // Revision 0 is valid only as a compact revision.
    let (rev, tombstone) = decode_rev_key(key).filter(|(rev, _)| rev.main > 0)?;
    let mut change = ChangeRef { rev, tombstone, ..ChangeRef::default() };
    let mut main = None;
    for_each_field(value, |field, value| {
        match (field, value) {
            (1, Value::Bytes(key)) => change.key = key,
            (2, Value::Number(create)) => change.create_revision = create,
            (3, Value::Number(revision)) => main = Some(revision),
            (4, Value::Number(version)) => change.version = version,
            (5, Value::Bytes(value)) => change.value = value,
            (6, Value::Number(lease)) => change.lease = lease,
            (1..=6, _) => return None,
            _ => {}
        }
        Some(())
    })?;
    if tombstone {
        return Some(ChangeRef { rev, tombstone, key: change.key, ..ChangeRef::default() });
    }
    main.is_none_or(|main| main == rev.main).then_some(change)
}

/// Encodes a `leasepb.Lease`.
pub(crate) fn encode_lease(id: i64, ttl_s: i64, remaining_s: i64) -> Vec<u8> {
    let mut out = Vec::new();
    put_number(&mut out, 1, id);
    put_number(&mut out, 2, ttl_s);
    put_number(&mut out, 3, remaining_s);
    out
}

/// Decodes the integer fields 1, 2 and 3 of a message. Missing fields are 0.
pub(crate) fn decode_three_ints(message: &[u8]) -> Option<[i64; 3]> {
    let mut numbers = [0; 3];
    for_each_field(message, |field, value| {
        let index = usize::try_from(field).ok().and_then(|field| field.checked_sub(1));
        let Some(slot) = index.and_then(|index| numbers.get_mut(index)) else { return Some(()) };
        let Value::Number(number) = value else { return None };
        *slot = number;
        Some(())
    })?;
    Some(numbers)
}

/// Encodes an `etcdserverpb.AlarmMember`.
pub(crate) fn encode_alarm(member_id: u64, alarm: u8) -> Vec<u8> {
    let mut out = Vec::new();
    put_number(&mut out, 1, member_id.cast_signed());
    put_number(&mut out, 2, i64::from(alarm));
    out
}
