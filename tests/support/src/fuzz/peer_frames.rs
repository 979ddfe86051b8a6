//! Decodes arbitrary peer frames. Decoding must not panic or allocate based on an untrusted length.

/// Runs the harness on one input.
pub fn run(bytes: &[u8]) {
    tripod_raft::decode_untrusted(bytes);
}
