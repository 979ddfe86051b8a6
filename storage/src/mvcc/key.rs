//! An index key with small-size optimization.
//!
//! Inline keys live in the B-tree nodes, so they need no allocation and comparing them follows no
//! pointer.

use std::{borrow::Borrow, cmp::Ordering, ops::Deref};

/// Maximum inline length. With the length byte and the tag, a `Key` takes 24 bytes.
const INLINE_BYTES_MAX: usize = 22;

/// A key that is stored inline if it is short. Ordered bytewise.
#[derive(Clone, Debug)]
pub(super) enum Key {
    Inline { len: u8, bytes: [u8; INLINE_BYTES_MAX] },
    Boxed(Box<[u8]>),
}

impl From<&[u8]> for Key {
    fn from(key: &[u8]) -> Self {
        let mut bytes = [0; INLINE_BYTES_MAX];
        match (bytes.get_mut(..key.len()), u8::try_from(key.len())) {
            (Some(buffer), Ok(len)) => {
                buffer.copy_from_slice(key);
                Self::Inline { len, bytes }
            }
            _ => Self::Boxed(Box::from(key)),
        }
    }
}

impl Deref for Key {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Self::Inline { len, bytes } => bytes.get(..usize::from(*len)).unwrap_or(bytes),
            Self::Boxed(key) => key,
        }
    }
}

impl Borrow<[u8]> for Key {
    fn borrow(&self) -> &[u8] {
        self
    }
}

impl PartialEq for Key {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

impl Eq for Key {}

impl PartialOrd for Key {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Key {
    fn cmp(&self, other: &Self) -> Ordering {
        (**self).cmp(&**other)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_round_trip_and_sort_bytewise() {
        let bytes: Vec<u8> = (0..60).map(|i| i % 3).collect();
        let mut plain: Vec<&[u8]> = (0..30).flat_map(|i| [&bytes[..i], &bytes[i..]]).collect();
        let mut keys: Vec<Key> = plain.iter().map(|&key| Key::from(key)).collect();
        keys.sort();
        plain.sort_unstable();
        let sorted: Vec<&[u8]> = keys.iter().map(|key| &**key).collect();
        assert_eq!(sorted, plain);
        assert_eq!(size_of::<Key>(), 24);
    }
}
