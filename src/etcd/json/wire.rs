//! The subset of the protobuf wire format that the transcoder needs.

use prost::encoding;

use super::encode::WireError;

/// Wire type of numbers, bools and enums.
pub(super) const VARINT: u64 = 0;
/// Wire type of bytes, strings, messages and packed numbers.
pub(super) const DELIMITED: u64 = 2;

const FIXED64: u64 = 1;
const FIXED32: u64 = 5;

const VARINT_BYTES_MAX: usize = 10;

/// Appends `value` as a varint.
pub(super) fn put_varint(out: &mut Vec<u8>, value: u64) {
    encoding::encode_varint(value, out);
}

/// Returns the encoded length of `value` as a varint.
pub(super) fn varint_len(value: usize) -> usize {
    encoding::encoded_len_varint(value as u64)
}

/// Opens a length-delimited record, reserving a prefix for an estimated length of `hint`. Pass the
/// returned slot to [`close`].
pub(super) fn open(out: &mut Vec<u8>, tag: &[u8], hint: usize) -> LengthSlot {
    out.extend_from_slice(tag);
    let offset = out.len();
    let reserved = varint_len(hint);
    out.resize(offset + reserved, 0);
    LengthSlot { offset, reserved }
}

/// The location of an open record's length prefix.
pub(super) struct LengthSlot {
    offset: usize,
    reserved: usize,
}

/// Writes the record's length into `slot`, moving its content if the reserved prefix has the wrong
/// size.
///
/// Once `move_budget` bytes have been moved, a short prefix is padded instead, which all decoders
/// accept. Otherwise every level of a deep message would move its content.
pub(super) fn close(out: &mut Vec<u8>, slot: &LengthSlot, move_budget: &mut usize) {
    let content = slot.offset + slot.reserved;
    let length = out.len() - content;
    let mut prefix = [0; VARINT_BYTES_MAX];
    encoding::encode_varint(length as u64, &mut &mut prefix[..]);
    let used = varint_len(length);
    if used == slot.reserved {
        out[slot.offset..content].copy_from_slice(&prefix[..used]);
    } else if length > *move_budget && used < slot.reserved && slot.reserved <= VARINT_BYTES_MAX {
        prefix[used - 1] |= 0x80;
        prefix[used..slot.reserved - 1].fill(0x80);
        prefix[slot.reserved - 1] = 0;
        out[slot.offset..content].copy_from_slice(&prefix[..slot.reserved]);
    } else {
        *move_budget = move_budget.saturating_sub(length);
        out.splice(slot.offset..content, prefix[..used].iter().copied());
    }
}

/// An encoded field value.
#[derive(Clone, Copy, Debug)]
pub(super) enum Value<'a> {
    Varint(u64),
    Delimited(&'a [u8]),
    /// A fixed-width number. No etcd message has one, so it belongs to an unknown field.
    Other,
}

/// Consumes the next field number and value, or returns `None` at the end of `wire`.
pub(super) fn take_field<'a>(wire: &mut &'a [u8]) -> Result<Option<(u64, Value<'a>)>, WireError> {
    if wire.is_empty() {
        return Ok(None);
    }
    let tag = take_varint(wire)?;
    let value = match tag & 7 {
        VARINT => Value::Varint(take_varint(wire)?),
        DELIMITED => {
            let length = take_varint(wire)?;
            Value::Delimited(take_bytes(wire, length)?)
        }
        FIXED64 => take_bytes(wire, 8).map(|_| Value::Other)?,
        FIXED32 => take_bytes(wire, 4).map(|_| Value::Other)?,
        _ => return Err(WireError::WireType),
    };
    Ok(Some((tag >> 3, value)))
}

/// Consumes a varint.
pub(super) fn take_varint(wire: &mut &[u8]) -> Result<u64, WireError> {
    encoding::decode_varint(wire).map_err(|_| WireError::Truncated)
}

fn take_bytes<'a>(wire: &mut &'a [u8], length: u64) -> Result<&'a [u8], WireError> {
    let length = usize::try_from(length).map_err(|_| WireError::Truncated)?;
    let (bytes, rest) = wire.split_at_checked(length).ok_or(WireError::Truncated)?;
    *wire = rest;
    Ok(bytes)
}
