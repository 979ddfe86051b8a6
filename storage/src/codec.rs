//! The codec for stored records, log entries and peer frames: a format byte followed by bincode.
//!
//! Invariants:
//! - the first byte identifies the format, so the body encoding can be replaced;
//! - decoding allocates at most a small multiple of the input size, because length prefixes are
//!   never trusted beyond the available bytes;
//! - nesting is limited to [`DEPTH_MAX`], so crafted input cannot overflow the stack;
//! - trailing bytes are an error.
//!
//! Layout of the body: bincode 2, little endian, variable-length integers, fields in the order
//! of declaration and enum variants by position. Adding a field or reordering variants changes
//! the format: bump [`FORMAT`] and keep decoding the old one.

mod guard;

use serde::{Serialize, de::DeserializeOwned};

/// The format version, written as the first byte.
pub const FORMAT: u8 = 1;

/// Maximum nesting depth when decoding. Each nested transaction uses about 5 levels.
pub const DEPTH_MAX: u32 = 256;

/// A decoding error.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The input is empty.
    #[error("empty record")]
    Empty,
    /// The input was written by another version of Tripod.
    #[error("unknown record format {0}, this version reads {FORMAT}")]
    Format(u8),
    /// The input exceeds the caller's limit.
    #[error("record of {len} bytes is over the limit of {limit}")]
    TooLong {
        /// Input size in bytes.
        len: usize,
        /// Limit in bytes.
        limit: usize,
    },
    /// The body is invalid.
    #[error("malformed record: {0}")]
    Malformed(String),
    /// Bytes remain after the value.
    #[error("{0} trailing bytes after record")]
    TrailingBytes(usize),
}

/// Encodes `value`, prefixed with the format byte.
///
/// # Panics
/// Panics if `Serialize` fails (a sequence of unknown length, or a custom error). The derived
/// implementations in this workspace never do.
pub fn encode<T: Serialize + ?Sized>(value: &T) -> Vec<u8> {
    let mut out = Vec::with_capacity(64);
    encode_into(value, &mut out);
    out
}

/// Appends the encoding of `value` to `out`, format byte first.
///
/// # Panics
/// Same as [`encode`].
pub fn encode_into<T: Serialize + ?Sized>(value: &T, out: &mut Vec<u8>) {
    out.push(FORMAT);
    bincode::serde::encode_into_writer(value, guard::Appender(out), guard::CONFIG)
        .expect("derived serialization into memory does not fail");
}

/// Decodes a value from all of `bytes`.
///
/// Cost: O(bytes) time and memory, regardless of the length prefixes in the input.
///
/// # Errors
/// [`Error`] if the bytes are not exactly one value of this format.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Error> {
    let (&format, body) = bytes.split_first().ok_or(Error::Empty)?;
    if format != FORMAT {
        return Err(Error::Format(format));
    }
    guard::decode(body)
}

/// Like [`decode`], but rejects input longer than `limit` bytes up front.
///
/// # Errors
/// Same as [`decode`], and [`Error::TooLong`].
pub fn decode_limited<T: DeserializeOwned>(bytes: &[u8], limit: usize) -> Result<T, Error> {
    if bytes.len() > limit {
        return Err(Error::TooLong { len: bytes.len(), limit });
    }
    decode(bytes)
}

#[cfg(test)]
mod tests;
