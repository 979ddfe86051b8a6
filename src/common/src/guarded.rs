//! Ties a guard, such as a memory permit, to the bytes that it accounts for.

use bytes::Bytes;

/// Returns `bytes`, and drops `guard` with their last slice.
pub fn bytes(bytes: Bytes, guard: impl Send + 'static) -> Bytes {
    Bytes::from_owner(Guarded { bytes, _guard: guard })
}

struct Guarded<G> {
    bytes: Bytes,
    _guard: G,
}

impl<G> AsRef<[u8]> for Guarded<G> {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
