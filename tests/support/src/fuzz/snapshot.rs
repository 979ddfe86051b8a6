//! Receives arbitrary snapshot chunks. They may be accepted or rejected, but must not cause a
//! panic.

/// Runs the harness on one input.
pub fn run(chunks: &[&[u8]]) {
    tripod_storage::snapshot::fuzz_chunks(chunks);
}
