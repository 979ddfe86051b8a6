//! Decodes arbitrary peer frames. Decoding must not panic or allocate based on an untrusted length.

pub(crate) fn run(bytes: &[u8]) {
    tripod_raft::decode_untrusted(bytes);
}
